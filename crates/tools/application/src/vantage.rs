//! Whether this process may look at applications from its own machine.
//!
//! A command runs on its user's machine, so it may request a site's address and read a mounted file. A server that acts
//! for users who are logged in to the console must not, because these users have no right to the server's files or to
//! its access to the network. The rule holds for the whole process, so that no task can escape it.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_API_ONLY: AtomicBool = AtomicBool::new(false);

/// Forbids this process to look at applications directly, over the network or in files. From now on, health checks and
/// `why` learn everything through the API server, with the rights of their client.
pub fn restrict_to_api() {
    IS_API_ONLY.store(true, Ordering::Relaxed);
}

/// Whether [`restrict_to_api`] has been called.
pub fn is_api_only() -> bool {
    IS_API_ONLY.load(Ordering::Relaxed)
}
