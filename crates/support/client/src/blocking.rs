//! Long work and long waits inside a task. The runtime's threads also serve the API and renew Leases, so another thread
//! takes over their tasks meanwhile.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A wait for a lock that takes longer is a long one.
const SHORT_WAIT: Duration = Duration::from_millis(20);

/// Whether the current runtime has other threads to hand its tasks to.
pub fn is_multi_threaded() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs `work`. If it `is_long`, the other tasks of this thread go on elsewhere.
pub fn run<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    if is_long && is_multi_threaded() { tokio::task::block_in_place(work) } else { work() }
}

/// Takes a lock that is sometimes held for seconds.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.try_lock_for(SHORT_WAIT).unwrap_or_else(|| run(true, || mutex.lock()))
}
