//! Recognizes the refusals of nodes up to 0.4.0, which do not state their protocol version, so that the user is told to
//! upgrade them. Nothing else reads the text of a decoder's error.

/// The version of those nodes.
pub const VERSION: u32 = 1;

/// Whether the text of a node's failure says that it does not know the request. These nodes pass on serde's message.
pub fn is_unknown_request(failure: &str) -> bool {
    failure.starts_with("unknown variant")
}
