//! Checks whether the machine has what a test needs, such as root or a program. A test whose prerequisite is missing is
//! skipped with a notice, which `scripts/test/report` counts. With `ISOPOD_SYSTEM_TESTS=required`, as in CI, the test
//! fails instead.
//!
//! ```no_run
//! if !(prerequisites::root() && prerequisites::program("nft")) {
//!     return;
//! }
//! ```

#![forbid(unsafe_code)]

use std::io::Write;
use std::os::unix::fs::MetadataExt;

const CAP_NET_ADMIN: u64 = 1 << 12;
const CAP_SYS_ADMIN: u64 = 1 << 21;

/// Whether the developer has opted out of the tests with real containers, by `ISOPOD_SYSTEM_TESTS=off`.
pub fn opted_out() -> bool {
    mode_is("off")
}

fn mode_is(mode: &str) -> bool {
    std::env::var("ISOPOD_SYSTEM_TESTS").is_ok_and(|value| value == mode)
}

/// Whether the test runs as a root user who may make mounts, namespaces and networks. If not, also reports the test as
/// skipped, as [`missing`] does.
#[must_use]
#[track_caller]
pub fn root() -> bool {
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    // Capabilities do not show every restriction, so `scripts/test/run-tests` tries the operations once for all tests,
    // and names the failed ones in this variable.
    let tried = std::env::var("ISOPOD_MACHINE_LACKS").unwrap_or_default();

    let lack = if !is_root {
        "root"
    } else if !tried.is_empty() {
        &tried
    } else if !is_privileged(&status) {
        "the capabilities CAP_SYS_ADMIN and CAP_NET_ADMIN"
    } else {
        return true;
    };

    missing(lack);
    false
}

/// Whether `status`, the text of `/proc/PID/status`, shows the effective capabilities `CAP_NET_ADMIN` and
/// `CAP_SYS_ADMIN`.
fn is_privileged(status: &str) -> bool {
    let needed = CAP_NET_ADMIN | CAP_SYS_ADMIN;
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & needed == needed)
}

/// Whether the program `name` is in `PATH`, `/usr/sbin` or `/sbin`. If not, also reports the test as skipped, as
/// [`missing`] does.
#[must_use]
#[track_caller]
pub fn program(name: &str) -> bool {
    let found = is_installed(name);
    if !found {
        missing(&format!("the program {name}"));
    }
    found
}

fn is_installed(name: &str) -> bool {
    search_path::find(name).or_else(|| search_path::find_in(name, ["/usr/sbin", "/sbin"])).is_some()
}

/// Reports that the test is skipped because the machine lacks `what`; the test must then return. Panics instead with
/// `ISOPOD_SYSTEM_TESTS=required`.
#[track_caller]
pub fn missing(what: &str) {
    fail_or_skip(what, !mode_is("required"));
}

#[track_caller]
fn fail_or_skip(what: &str, may_skip: bool) {
    assert!(may_skip, "this test needs {what}, and ISOPOD_SYSTEM_TESTS=required forbids skipping it");
    report(&format!("it needs {what}"));
}

/// Reports that a test skips some checks because this kernel lacks `feature`. This never fails the test, since no
/// package would help.
pub fn kernel_lacks(feature: &str) {
    report(&format!("this kernel lacks {feature}"));
}

/// Prints the notice that the current test is skipped. It writes to standard error directly, because the test harness
/// hides the `eprintln!` of a test that passes.
fn report(why: &str) {
    let thread = std::thread::current();
    let _ = writeln!(std::io::stderr(), "SKIPPED in {}: {why}", thread.name().unwrap_or("a test"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "this test needs a unicorn")]
    fn a_missing_prerequisite_fails_a_required_test() {
        fail_or_skip("a unicorn", false);
    }

    #[test]
    fn programs_are_looked_up_in_the_path() {
        assert!(is_installed("sh"));
        assert!(!is_installed("no-such-program"));
    }

    #[test]
    fn root_in_an_ordinary_container_is_not_privileged() {
        assert!(is_privileged("CapEff:\t000001ffffffffff\n"));
        // Docker's default set, and that set with only one of the two capabilities.
        for mask in ["00000000a80425fb", "00000000a80435fb", "00000000a82425fb"] {
            assert!(!is_privileged(&format!("CapPrm:\t000001ffffffffff\nCapEff:\t{mask}\n")), "{mask}");
        }
    }
}
