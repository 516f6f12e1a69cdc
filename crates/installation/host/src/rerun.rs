//! For tests that change their whole process, and so do their work in a second one.

use std::process::Command;

const CHILD: &str = "ISOPOD_TEST_RERUN";

/// Whether this process was started by [`this_test`].
pub fn is_child() -> bool {
    std::env::var_os(CHILD).is_some()
}

/// A command that runs the calling test again. Panics if it would run no test, which the harness reports as success.
pub fn this_test() -> Command {
    // The harness names each test's thread after the test.
    let thread = std::thread::current();
    let name = thread.name().unwrap_or_default();
    let command = || {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args([name, "--exact", "--nocapture"]).env(CHILD, "1");
        command
    };

    let listed = command().args(["--list", "--format=terse"]).output().expect("list the tests");
    assert_eq!(
        String::from_utf8_lossy(&listed.stdout),
        format!("{name}: test\n"),
        "no test is named {name:?}"
    );

    command()
}

#[test]
fn a_rerun_that_would_run_no_test_is_refused() {
    let thread = std::thread::Builder::new().name("no_such_test".into());
    assert!(thread.spawn(this_test).unwrap().join().is_err());
}
