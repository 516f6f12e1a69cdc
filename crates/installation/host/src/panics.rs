//! What a panic does to the process.

use std::io::Write;

use crate::backtrace;

/// As for a panic of the main thread.
const PANIC_EXIT_CODE: i32 = 101;

/// Makes a panic outside of a task end the process, so that a service manager restarts it. A task has an owner that
/// notices its end; a thread would be missing while everything else looks well.
pub fn end_on_thread_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        print_backtrace();
        if tokio::task::try_id().is_none() {
            std::process::exit(PANIC_EXIT_CODE);
        }
    }));
}

fn print_backtrace() {
    let offsets: Vec<String> = backtrace::offsets().iter().map(|offset| format!("{offset:#x}")).collect();
    let line = format!("backtrace of isopod {}: {}\n", env!("CARGO_PKG_VERSION"), offsets.join(" "));

    // A second panic, over a closed stream, would abort the process.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rerun;

    #[test]
    fn addr2line_names_the_functions_of_a_panics_backtrace() {
        #[inline(never)]
        fn faulty_function() {
            panic!("a fault");
        }

        if rerun::is_child() {
            end_on_thread_panic();
            faulty_function();
        }
        let report = String::from_utf8(rerun::this_test().output().unwrap().stderr).unwrap();
        let line = report.lines().find(|line| line.starts_with("backtrace of isopod")).unwrap();

        // The linker's package brings this program.
        let mut addr2line = std::process::Command::new("addr2line");
        addr2line.arg("-Cfpe").arg(std::env::current_exe().unwrap());
        addr2line.args(line.split(' ').filter(|word| word.starts_with("0x")));
        let names = String::from_utf8(addr2line.output().unwrap().stdout).unwrap();
        assert!(names.contains("faulty_function"), "{names}");
    }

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
