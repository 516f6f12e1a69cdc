use std::process::Command;

use application::jobs::{Kind, Place, ReplacedBackup};

use super::*;
use crate::entry::Entry;
use crate::testing::with_store;

const CHILD: &str = "ISOPOD_TEST_SIGNAL";

/// Opens an entry with one unfinished step, sends this process the signal, and goes on making requests.
fn interrupt_a_restore(signal: &str, has_changed: bool) {
    with_store(|api| {
        let command: Vec<String> = ["backup", "restore", "7"].map(Into::into).into();
        let entry = Entry::open(api, Job { kind: Kind::Restore, command: command.clone(), ..Job::default() })
            .unwrap();
        let step = Job {
            id: "replaced-1".into(),
            kind: Kind::Restore,
            command,
            part_of: Some(entry.job().id.clone()),
            has_changed,
            backup: Some(ReplacedBackup::default()),
            places: vec![Place::default()],
            ..Job::default()
        };
        let _step = Interruptible::new(api, &step, true, None).unwrap();
        let mut journal = Journal::load(api).unwrap();
        journal.put(&step);
        journal.save(api).unwrap();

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
