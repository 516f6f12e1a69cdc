//! What a panic does to the process.

/// As for a panic of the main thread.
const PANIC_EXIT_CODE: i32 = 101;

/// Makes a panic outside of a task end the process, so that a service manager restarts it. A task has an owner that
/// notices its end; a thread would be missing while everything else looks well.
pub fn end_on_thread_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        if tokio::task::try_id().is_none() {
            std::process::exit(PANIC_EXIT_CODE);
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rerun;

    #[tokio::test]
    async fn a_panic_ends_the_process_unless_it_is_a_tasks() {
        if rerun::is_child() {
            end_on_thread_panic();
            assert!(tokio::spawn(async { panic!("a task") }).await.is_err());
            assert!(tokio::task::spawn_blocking(|| panic!("a blocking task")).await.is_err());
            let _ = std::thread::spawn(|| panic!("a thread")).join();
            return;
        }
        let child = rerun::this_test().output().unwrap();
        assert_eq!(child.status.code(), Some(PANIC_EXIT_CODE));
        assert!(String::from_utf8_lossy(&child.stderr).contains("a thread"));
    }
}
