//! Two clusters go through the same failures and maintenance at the same time, while visitors keep coming. One has the
//! default failover, and the other `--failover upstream`.
//!
//! In no event may an application lose files, or clearly more requests than with upstream's timing, and no replica may
//! move back. Both clusters must recover: each address has one holder, each replica has one pod, and
//! `isopod status --check` passes. Only the stateless pods of a silent machine may have moved. Each of the `events` also
//! says what the default failover must serve while the fault lasts.

mod addresses;
mod benchmark;
mod comparison;
mod counters;
mod events;
mod faults;
mod layout;
mod network;
mod overload;
mod runbook;
mod stage;
mod trial;
mod visitors;

use crate::sandbox::runner::Test;
use crate::test;
use events::SEQUENCES;

pub fn tests() -> Vec<Test> {
    let mut tests = Vec::new();
    for sequence in &SEQUENCES {
        let events = events::chosen(sequence.events);
        if events.is_empty() {
            continue;
        }

        let test = test(&format!("visitors_are_served::{}", sequence.name), move |sandbox, program| {
            let rows = comparison::run(sandbox, program, sequence.layout, &events);
            rows.iter().all(|row| row.as_ref().is_some_and(|row| row.complaints().is_empty()))
        });
        tests.push(Test { ignored: Some("make test-all and make disasters run it"), ..test });
    }

    let benchmarks =
        [test("benchmark::failover", benchmark::run), test("benchmark::overload", overload::run)];
    tests.extend(benchmarks.map(|test| Test { ignored: Some("make bench runs it"), ..test }));
    tests
}
