//! Recognizes the refusals of nodes that do not state their protocol version. Nothing else reads the text of a decoder's
//! error.

/// The version of those nodes.
pub const VERSION: u32 = 1;

/// Whether the text of a node's failure says that it does not know the request. These nodes pass on serde's message.
pub fn is_unknown_request(failure: &str) -> bool {
    failure.starts_with("unknown variant")
}
