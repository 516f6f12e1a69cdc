//! What a test needs of its machine. A test whose prerequisite is missing fails, unless `ISOPOD_SYSTEM_TESTS=off`
//! allows it to be skipped:
//!
//! ```no_run
//! if !(prerequisites::root() && prerequisites::program("nft")) {
//!     return;
//! }
//! ```

#![forbid(unsafe_code)]

use std::io::Write;
use std::os::unix::fs::MetadataExt;

/// Whether the developer has opted out of the tests that need more than a compiler.
pub fn opted_out() -> bool {
    std::env::var("ISOPOD_SYSTEM_TESTS").is_ok_and(|value| value == "off")
}

/// Whether the test runs as root.
#[must_use]
#[track_caller]
pub fn root() -> bool {
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
    if !is_root {
        missing("root");
    }
    is_root
}

/// Whether a program is installed.
#[must_use]
#[track_caller]
pub fn program(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    let found = directories.any(|directory| directory.join(name).is_file());
    if !found {
        missing(&format!("the program {name}, which scripts/install-dependencies installs"));
    }
    found
}

/// Fails the test for the lack of something. Returns if the developer has opted out; the test must then end.
#[track_caller]
pub fn missing(what: &str) {
    fail_or_skip(what, opted_out());
}

#[track_caller]
fn fail_or_skip(what: &str, may_skip: bool) {
    assert!(may_skip, "this test needs {what}; ISOPOD_SYSTEM_TESTS=off skips it");
    report(&format!("it needs {what}"));
}

/// Reports that a test leaves out what this kernel cannot do. That is no failure, since no package would help.
pub fn kernel_lacks(feature: &str) {
    report(&format!("this kernel lacks {feature}"));
}

/// Unlike `eprintln!`, this is shown for a test that passes.
fn report(why: &str) {
    let thread = std::thread::current();
    let _ = writeln!(std::io::stderr(), "SKIPPED in {}: {why}", thread.name().unwrap_or("a test"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "this test needs a unicorn; ISOPOD_SYSTEM_TESTS=off skips it")]
    fn a_missing_prerequisite_fails_the_test() {
        fail_or_skip("a unicorn", false);
    }

    #[test]
    fn programs_are_looked_up_in_the_path() {
        assert!(program("sh"));
        let absent = std::panic::catch_unwind(|| program("no-such-program")).ok();
        assert_eq!(absent, opted_out().then_some(false));
    }
}
