//! Whether this process may look at applications from its own machine.
//!
//! A command runs on its user's machine, so it may request a site's address and read a mounted file. A server that
//! answers for the console's logins must not: its files and its place in the network are not theirs. The rule holds for
//! the whole process, so that no task can escape it.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_API_ONLY: AtomicBool = AtomicBool::new(false);

/// From now on, verdicts and `why` learn everything through the API server, with the rights of their client.
pub fn restrict_to_api() {
    IS_API_ONLY.store(true, Ordering::Relaxed);
}

/// Whether [`restrict_to_api`] has been called.
pub fn is_api_only() -> bool {
    IS_API_ONLY.load(Ordering::Relaxed)
}
