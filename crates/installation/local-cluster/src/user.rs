//! Distinguishes root's test clusters from those of an ordinary user.

/// The variable that marks the processes of a session, which are root only in its user namespace.
pub const INSIDE: &str = "_ISOPOD_ROOTLESS";

/// Whether this process works for an ordinary user, inside a session or not.
pub fn is_rootless() -> bool {
    !nix::unistd::geteuid().is_root() || std::env::var_os(INSIDE).is_some()
}
