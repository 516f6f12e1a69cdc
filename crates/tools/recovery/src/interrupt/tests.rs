use std::process::Command;

use serde_json::json;

use super::*;
use crate::entry::OpenEntry;
use crate::testing::with_store;

const CHILD: &str = "ISOPOD_TEST_SIGNAL";

/// Opens an entry with one unfinished step, sends this process the signal, and goes on making requests.
fn interrupt_a_restore(signal: &str, has_changed: bool) {
    with_store(|api| {
        let stored = journal::testing::entry(json!({
            "change-1": {"kind": "restore", "command": ["backup", "restore", "7"]},
            "replaced-1": {"kind": "restore", "partOf": "change-1", "hasChanged": has_changed, "backup": {}, "places": [{}]},
        }));
        let entry =
            OpenEntry::open(api, Entry::new(stored.work.clone(), stored.command.clone(), [].into())).unwrap();
        let mut step = stored.steps().next().unwrap().clone();
        step.part_of = Some(entry.entry().id.clone());
        let _step = Interruptible::new(api, Running::Step(step.clone()), true, None).unwrap();
        Journal::edit(api, |journal| journal.put_step(&step, &[].into())).unwrap();

        let kill = format!("kill -{signal} {}", std::process::id());
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
        loop {
            Journal::load(api).unwrap();
        }
    })
}

#[test]
fn a_signal_cancels_work_that_has_changed_nothing_and_else_names_both_ways_on() {
    if let Ok(case) = std::env::var(CHILD) {
        let (signal, state) = case.split_once(' ').unwrap();
        return interrupt_a_restore(signal, state == "changed");
    }

    let cancelled = ["cancelled: nothing was changed"].as_slice();
    let unfinished =
        ["To continue it, run: isopod backup restore 7\n", "To undo it, run: isopod "].as_slice();
    for (case, status, expected) in [
        ("INT unchanged", 130, cancelled),
        ("TERM unchanged", 143, cancelled),
        ("HUP unchanged", 129, cancelled),
        ("INT changed", 130, unfinished),
    ] {
        let output = Command::new("env")
            .arg("--default-signal")
            .arg(std::env::current_exe().unwrap())
            .args(["--nocapture", "interrupt::tests::a_signal_cancels"])
            .env(CHILD, case)
            .output()
            .unwrap();

        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(status), "{case}: {said}");
        assert!(expected.iter().all(|text| said.contains(text)), "{case}: {said}");
    }
}
