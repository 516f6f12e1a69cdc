//! Takes a cluster through one event, and records what the visitors saw.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::addresses::only_holder;
use super::events::{Cargo, Event, Victim};
use super::faults::Fault;
use super::stage::{SERVERS, Stage, Timing, Visitors};
use super::visitors::{Tally, Target};
use crate::cluster::WORKER;
use crate::problems;
use crate::waiting::within;

/// A list of problems that is asked for so long after a fault must name it.
const NAMED_AFTER: Duration = Duration::from_secs(60);
/// Kubernetes' own timers evict no pod from a node that returns within this time.
const TOLERATED: Duration = Duration::from_secs(300);

pub struct Outcome {
    /// While the fault lasted.
    pub during: BTreeMap<Target, Tally>,
    /// From the beginning of the repair until all was well.
    pub after: BTreeMap<Target, Tally>,
    pub lasted: Duration,
    /// The event's expectations that were not met. Lost data and a cluster that does not recover are panics instead.
    pub complaints: Vec<String>,
}

struct Trial<'a> {
    event: &'a Event,
    victim: usize,
    visitors: Visitors,
    limit: Duration,
    complaints: Vec<String>,
}

/// `limit` bounds each wait for something that the event expects.
pub fn run(stage: &mut Stage<'_>, event: &Event, limit: Duration) -> Outcome {
    let victim = prepare(stage, event);
    let mut trial = Trial { event, victim, visitors: stage.invite_visitors(), limit, complaints: Vec::new() };
    let writer = stage.living("postgres");
    let sites = ["web", "single"].map(|app| (app, stage.living(app)));

    stage.cluster.note(format!("{}: the victim is {}", event.name, stage.name(victim)));
    let began = Timestamp::now();
    event.fault.inject(stage, victim);
    trial.endure(stage);

    stage.cluster.note("the fault is mended");
    let mended = Timestamp::now();
    event.fault.mend(stage, victim);
    stage.await_calm(&trial.visitors);
    trial.expect_one_holder(stage);
    let ended = Timestamp::now();

    if !event.fault.deletes_pods() && ended < began + TOLERATED {
        for (app, originals) in sites {
            let kept = within(limit, || match stage.living(app) {
                pods if pods == originals => Ok(()),
                pods => Err(format!("{app} has the pods {pods:?} instead of its original {originals:?}")),
            });
            trial.complaints.extend(kept.err());
        }
    }

    let verdict = within(limit, || problems::are_none(&stage.cluster.machines[stage.witness]));
    trial.complaints.extend(verdict.err());

    stage.rows.judge();
    stage.cluster.assert_writes();
    // The kubelet may evict a writer from a full disk, because it has seen the writer end.
    let may_be_evicted = event.fault == Fault::FullDisk && victim == stage.database_node;
    if !may_be_evicted && stage.living("postgres") != writer {
        trial.complaints.push("the database's pod was replaced".into());
    }
    trial.conclude(began, mended, ended)
}

/// Chooses the victim, and gives it its cargo.
fn prepare(stage: &mut Stage<'_>, event: &Event) -> usize {
    let server_but = |others: [usize; 2]| SERVERS.into_iter().find(|at| !others.contains(at)).unwrap();
    let victim = match event.victim {
        Victim::Leader => stage.leader(),
        Victim::Follower => server_but([stage.leader(), stage.database_node]),
        Victim::DatabaseNode => stage.database_node,
    };
    let witness = server_but([victim, stage.database_node]);
    stage.witness = witness;

    let spared = if victim == WORKER { server_but([witness, victim]) } else { WORKER };
    let place = |cargo| if event.cargo.contains(&cargo) { victim } else { witness };
    stage.arrange([place(Cargo::Replica), spared], place(Cargo::SinglePod), place(Cargo::Addresses));
    victim
}

impl Trial<'_> {
    /// Watches the cluster while the fault is there.
    fn endure(&mut self, stage: &Stage<'_>) {
        let injected = Timestamp::now();
        let clock = Instant::now();

        self.expect_named(stage, clock);
        for target in self.event.served {
            let left = self.limit.saturating_sub(clock.elapsed());
            match within(left, || self.visitors[target].recovered(injected)) {
                Ok(recovered) => self.expect_early(stage, *target, recovered),
                Err(why) => self.complaints.push(format!("{target:?} did not recover: {why}")),
            }
        }
        std::thread::sleep(self.event.lasts.saturating_sub(clock.elapsed()));

        // A target that was served at first may have failed since.
        let now = Timestamp::now();
        for target in self.event.served.iter().filter(|_| !self.event.lasts.is_zero()) {
            let served = within(self.limit, || self.visitors[target].recovered(now));
            self.complaints.extend(served.err().map(|why| format!("{target:?} failed later: {why}")));
        }

        if stage.timing == Timing::Fast && !self.event.served.is_empty() {
            self.expect_one_holder(stage);
        }
    }

    fn expect_named(&mut self, stage: &Stage<'_>, injected: Instant) {
        let causes = self.event.fault.causes();
        if causes.is_empty() || stage.timing == Timing::Upstream {
            return;
        }

        let machine = (self.event.fault != Fault::DeathOfTwo).then(|| stage.name(self.victim));
        loop {
            std::thread::sleep(NAMED_AFTER / 6);
            let is_due = injected.elapsed() >= NAMED_AFTER;
            let named = problems::include(&stage.cluster.machines[stage.witness], causes, machine);
            if named.is_ok() || is_due {
                return self.complaints.extend(named.err());
            }
        }
    }

    fn expect_early(&mut self, stage: &Stage<'_>, target: Target, recovered: Timestamp) {
        if !self.event.served_early.contains(&target) {
            return;
        }

        let node = stage.node(self.victim);
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        let ready = conditions.find(|condition| condition["type"] == "Ready").expect("a condition");
        let changed: Timestamp =
            ready["lastTransitionTime"].as_str().expect("a time").parse().expect("a time");
        if ready["status"] != "True" && changed < recovered {
            self.complaints.push(format!(
                "{target:?} recovered at {recovered}, after the Node was given up at {changed}"
            ));
        }
    }

    fn expect_one_holder(&mut self, stage: &Stage<'_>) {
        for address in stage.addresses() {
            // A single look-up could miss a second holder that is slow.
            let settled = within(self.limit, || match [only_holder(address)?, only_holder(address)?] {
                [first, second] if first == second => Ok(()),
                holders => Err(format!("the machines {holders:?} answer for {address} in turn")),
            });
            self.complaints.extend(settled.err());
        }
    }

    fn conclude(mut self, began: Timestamp, mended: Timestamp, ended: Timestamp) -> Outcome {
        for target in self.event.flawless {
            let errors = self.visitors[target].tally(began, ended).errors;
            if let Some(first) = errors.first() {
                self.complaints.push(format!("{target:?} gave {} errors, first {first:?}", errors.len()));
            }
        }

        let tally = |from, to| {
            self.visitors.iter().map(|(target, visitor)| (*target, visitor.tally(from, to))).collect()
        };
        Outcome {
            during: tally(began, mended),
            after: tally(mended, ended),
            lasted: mended.duration_since(began).unsigned_abs(),
            complaints: self.complaints,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "  the fault lasted {:.0?}; the load average is {}", self.lasted, load_average())?;
        for (target, during) in &self.during {
            writeln!(f, "  {:9} {during:32} afterwards {}", format!("{target:?}"), self.after[target])?;
        }
        self.complaints.iter().try_for_each(|complaint| writeln!(f, "  not as expected: {complaint}"))
    }
}

/// Of the test machine, over the last minute.
pub fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").expect("read the load average");
    text.split(' ').next().and_then(|first| first.parse().ok()).expect("a load average")
}
