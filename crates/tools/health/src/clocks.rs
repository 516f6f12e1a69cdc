//! Finds the machines whose clocks differ from the others' by enough to break tokens and Leases.
//!
//! Servers and kubelets date the answers that a check requests anyway. An answer was dated at some moment between the
//! request and its arrival, so a reading is a range. A slow link or a stalled machine widens that range, and only what
//! is wrong for all of the range counts. The clock of the machine that runs the check only breaks ties.

use std::collections::BTreeMap;
use std::time::Duration;

use erased::Sort;
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;
use why::words::span;
use why::{Object, Step};

use crate::clock_reading::Reading;
use crate::findings::Findings;
use crate::node::Node;

pub const CAUSE: &str = "wrong-clock";
/// A server refuses a token that is dated a minute ahead, and two clocks may be wrong in opposite directions. A node's
/// Lease lasts 40 seconds.
const DIFFERENCE_MAX: SignedDuration = SignedDuration::from_secs(30);
/// An answer that took longer is too vague to judge the other clocks by, unless all are.
const PRECISE_WITHIN: Duration = Duration::from_secs(10);

impl Reading {
    fn clock(&self, now: Timestamp, instant: Instant) -> Clock<'_> {
        let uncertainty = self.duration() / 2;
        let signed = |duration| SignedDuration::try_from(duration).unwrap_or_default();
        let age = signed(instant - (self.asked + uncertainty));
        Clock {
            machine: &self.machine,
            lead: self.shown.duration_since(now) + age,
            uncertainty: signed(uncertainty),
            is_precise: self.duration() < PRECISE_WITHIN,
        }
    }
}

/// A machine's clock, compared with that of the machine that runs the check.
#[derive(Clone, Copy)]
struct Clock<'a> {
    machine: &'a str,
    /// How far it is ahead, give or take `uncertainty`.
    lead: SignedDuration,
    uncertainty: SignedDuration,
    is_precise: bool,
}

/// The clock that the others are compared with: the median, which is right if most are.
fn reference<'a>(clocks: &[Clock<'a>]) -> Option<Clock<'a>> {
    let has_precise = clocks.iter().any(|clock| clock.is_precise);
    let mut voters: Vec<_> = clocks.iter().filter(|clock| clock.is_precise || !has_precise).collect();
    voters.order_by_key(|clock| clock.lead);

    let middle = voters.get(voters.len().checked_sub(1)? / 2..=voters.len() / 2)?;
    middle.iter().min_by_key(|clock| clock.lead.abs()).map(|clock| **clock)
}

fn key(machine: &str) -> String {
    format!("node/{machine}/{CAUSE}/")
}

/// Adds a problem for each wrong clock. A server that is a node too may have two `readings`. The clocks of the `nodes`
/// and `servers` without one stay undecided.
pub fn add(findings: &mut Findings, readings: &[Reading], nodes: &[Node], servers: &[String]) {
    let mut best = BTreeMap::<&str, &Reading>::new();
    for reading in readings {
        let known = best.entry(&reading.machine).or_insert(reading);
        if reading.duration() < known.duration() {
            *known = reading;
        }
    }

    let names = nodes.iter().map(Node::name).chain(servers.iter().map(String::as_str));
    findings.notices.undecided.extend(names.filter(|name| !best.contains_key(name)).map(key));

    let (now, instant) = (Timestamp::now(), Instant::now());
    let clocks: Vec<_> = best.values().map(|reading| reading.clock(now, instant)).collect();
    let Some(reference) = reference(&clocks) else { return };

    for clock in clocks.iter().filter(|clock| clock.machine != reference.machine) {
        let lead = clock.lead - reference.lead;
        let uncertainty = clock.uncertainty + reference.uncertainty;
        if lead.abs() + uncertainty <= DIFFERENCE_MAX {
            continue;
        }

        let node = nodes.iter().find(|node| node.name() == clock.machine);
        if lead.abs() - uncertainty <= DIFFERENCE_MAX {
            findings.notices.undecided.push(key(clock.machine));
        } else if !node.is_some_and(|node| node.ignores(CAUSE)) {
            let machine = node.map_or_else(|| Object::new("Server", None, clock.machine), Node::id);
            findings.add(key(clock.machine), problem(machine, lead, reference.machine));
        }
    }
}

fn problem(machine: Object, lead: SignedDuration, reference: &str) -> Step {
    let direction = if lead.is_positive() { "ahead of" } else { "behind" };
    // Half a second is added, so that 599.9 seconds are called 10 minutes.
    let difference = span(lead.abs() + SignedDuration::from_millis(500));
    let text = format!("The clock of {machine} is {difference} {direction} the clock of {reference}.");

    Step::broken(CAUSE, machine, text)
        .with(["Machines whose clocks differ refuse each other's tokens, and misjudge Leases."])
        .fix("Check the time on both machines with timedatectl, and turn on NTP where it is wrong.")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An answer from a clock that is `lead` seconds ahead. Its request took `there` seconds, and it took `back`.
    fn answer(machine: &str, lead: i64, there: u64, back: u64) -> Reading {
        let answered = Instant::now();
        let shown = Timestamp::now() + SignedDuration::from_secs(lead - back as i64);
        Reading {
            machine: machine.into(),
            shown,
            asked: answered - Duration::from_secs(there + back),
            answered,
        }
    }

    fn prompt(leads: &[i64]) -> Vec<Reading> {
        leads.iter().zip(["a", "b", "c"]).map(|(lead, machine)| answer(machine, *lead, 0, 0)).collect()
    }

    fn judge(readings: &[Reading]) -> Findings {
        let mut findings = Findings::default();
        add(&mut findings, readings, &[], &["a".into(), "b".into(), "c".into()]);
        findings
    }

    fn blamed(readings: &[Reading]) -> Vec<String> {
        judge(readings).problems.into_iter().map(|problem| problem.step.object.name).collect()
    }

    #[test]
    fn the_machine_that_differs_from_most_is_named_even_if_it_runs_the_check() {
        for (leads, want) in [
            (&[0, 20, -20][..], &[][..]),
            (&[600, 600, 600], &[]),
            (&[600], &[]),
            (&[0, 0, 600], &["c"]),
            (&[0, -45, 0], &["b"]),
            (&[0, -600, -600], &["a"]),
            (&[-600, 0], &["a"]),
            (&[0, 600], &["b"]),
            (&[-90, 0, 90], &["a", "c"]),
        ] {
            assert_eq!(blamed(&prompt(leads)), want, "{leads:?}");
        }
    }

    #[test]
    fn a_slow_answer_is_no_wrong_clock_and_hides_none_that_is_far_off() {
        for (late, want) in [
            (answer("c", 0, 0, 90), &[][..]),
            (answer("c", 0, 90, 0), &[]),
            (answer("c", 600, 0, 90), &["c"]),
        ] {
            assert_eq!(blamed(&[prompt(&[0, 0]), vec![late]].concat()), want);
        }
    }

    #[test]
    fn a_server_that_is_a_node_too_has_one_vote() {
        let twice = [answer("c", 600, 0, 0), answer("c", 600, 1, 0), answer("c", 600, 0, 1)];
        assert_eq!(blamed(&[&prompt(&[0, 0])[..], &twice].concat()), ["c"]);
    }

    #[test]
    fn a_clock_that_was_not_read_or_only_vaguely_does_not_count_as_corrected() {
        let findings = judge(&[answer("a", 0, 0, 0), answer("b", 40, 0, 20)]);
        assert!(findings.problems.is_empty());
        assert_eq!(findings.notices.undecided, ["node/c/wrong-clock/", "node/b/wrong-clock/"]);
    }
}
