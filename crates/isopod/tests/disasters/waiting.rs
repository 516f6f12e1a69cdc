//! Waits on conditions.

use std::time::Duration;

use fixtures::Wait;

/// Generous, because test machines are busy, and longer than `isopod up` waits.
const WAIT: Wait = at_most(Duration::from_secs(300));

const fn at_most(limit: Duration) -> Wait {
    Wait::at_most(limit).pausing_millis(10, 400)
}

/// Polls until there is a value. Panics with the last reason why there was none.
#[track_caller]
pub fn until<T>(what: &str, poll: impl FnMut() -> Result<T, String>) -> T {
    WAIT.block_until(what, poll)
}

/// Polls until there is a value, or returns the last reason why there was none.
pub fn within<T>(limit: Duration, poll: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    at_most(limit).try_block_until(poll)
}

#[track_caller]
pub fn until_true(what: &str, poll: impl FnMut() -> bool) {
    WAIT.block_until(what, poll);
}
