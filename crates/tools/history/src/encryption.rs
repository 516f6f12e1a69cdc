//! Which resources are encrypted at rest. The history has none of them, also from before they were.

/// The server's encryption as it is now.
pub trait Encryption: Send + Sync + 'static {
    /// Whether any resource may be encrypted. If not, no file needs to be searched for one.
    fn is_used(&self) -> bool;
    fn covers(&self, group: &str, resource: &str) -> bool;
}
