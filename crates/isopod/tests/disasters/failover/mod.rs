//! Three servers and an agent, all with pods, go through failures and maintenance while visitors keep coming.
//!
//! Each of the `events` says what must answer while the fault lasts, and what must do so while the Node is still
//! Ready. In all of them, each address has one holder, the database's pod stays, and no acknowledged write is lost.
//! `isopod status --check` names the fault within a minute, and nothing after the repair. Once a machine is back, the
//! sites have their original pods and no spare.

mod addresses;
mod benchmark;
mod events;
mod faults;
mod overload;
mod stage;
mod trial;
mod visitors;

use std::time::Duration;

use crate::sandbox::runner::Test;
use crate::test;
use events::{SEQUENCES, Sequence};
use stage::{Stage, Timing};

/// Generous, but shorter than the five minutes after which upstream's timers move a pod.
const RECOVERS_WITHIN: Duration = Duration::from_secs(150);

pub fn tests() -> Vec<Test> {
    let mut tests = Vec::new();
    for sequence in &SEQUENCES {
        let ignored = (!sequence.runs_by_default).then_some("make disasters runs it");
        let test = test(&format!("visitors_are_served::{}", sequence.name), |sandbox, program| {
            stage::run(sandbox, program, sequence.name, Timing::Fast, sequence.database, |stage| {
                judge(stage, sequence)
            })
            .is_some()
        });
        tests.push(Test { ignored, ..test });
    }

    let benchmarks =
        [test("benchmark::failover", benchmark::run), test("benchmark::overload", overload::run)];
    tests.extend(benchmarks.map(|test| Test { ignored: Some("make bench runs it"), ..test }));
    tests
}

fn judge(stage: &mut Stage<'_>, sequence: &Sequence) {
    let mut complaints = Vec::new();
    for event in sequence.events {
        let outcome = trial::run(stage, event, RECOVERS_WITHIN);
        println!("{}\n{outcome}", event.name);
        complaints.extend(outcome.complaints.iter().map(|complaint| format!("{}: {complaint}", event.name)));
    }

    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}
