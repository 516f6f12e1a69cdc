//! Takes a cluster through one event, and records what the visitors saw.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::addresses::only_holder;
use super::counters::{self, Counters};
use super::events::{Cargo, Event, Victim};
use super::faults::Fault;
use super::stage::{Stage, Timing, Visitors};
use super::visitors::{Tally, Target};
use crate::waiting::{until_true, within};
use crate::{api, problems};

/// A list of problems that is asked for so long after a fault must name it.
const NAMED_AFTER: Duration = Duration::from_secs(60);
/// Bounds each wait for what an event expects. It is shorter than the five minutes after which Kubernetes evicts a pod.
const RECOVERS_WITHIN: Duration = Duration::from_secs(150);
/// Each `isopod status` starts a pod, which would load the machine in a tight loop.
pub const PAUSE_BETWEEN_CHECKS: Duration = Duration::from_secs(3);
const SITES: [&str; 2] = ["web", "single"];
/// The applications whose pods may get spares.
const STATELESS: [&str; 2] = ["single", counters::IN_MEMORY];
/// The applications that must never get a further pod.
const WRITERS: [&str; 4] = ["web", "postgres", "writer", counters::ON_DISK];

pub struct Outcome {
    /// From the fault until all was well again in both clusters.
    pub tallies: BTreeMap<Target, Tally>,
    /// From the fault until the beginning of the repair.
    pub lasted: Duration,
    /// The load average at the beginning of the repair.
    pub load: f64,
    /// The event's expectations that were not met. Lost writes and a cluster that does not recover are panics instead.
    pub complaints: Vec<String>,
}

/// A pod from before the fault.
struct Original {
    app: &'static str,
    uid: String,
    node: usize,
}

impl Original {
    /// The path on its machine of a file in the `emptyDir` of the site with two replicas.
    fn note(&self) -> Option<String> {
        let path =
            format!("/var/lib/isopod/kubelet/pods/{}/volumes/kubernetes.io~empty-dir/work/note", self.uid);
        (self.app == "web").then_some(path)
    }
}

struct Trial<'a> {
    event: &'a Event,
    victim: usize,
    visitors: Visitors,
    counters: Counters,
    originals: Vec<Original>,
    complaints: Vec<String>,
}

/// The fault begins and ends at the same time as in the other cluster.
pub fn run(stage: &mut Stage<'_>, event: &Event) -> Outcome {
    let victim = prepare(stage, event);
    let visitors = stage.invite_visitors();
    let counters = Counters::start(&stage.door);
    let mut trial =
        Trial { event, victim, visitors, counters, originals: mark_pods(stage), complaints: Vec::new() };

    stage.meet();
    stage.cluster.note(format!("{}: the victim is {}", event.name, stage.name(victim)));
    let began = Timestamp::now();
    event.fault.inject(stage, victim);
    if stage.timing == Timing::Fast && !event.served.is_empty() {
        trial.endure(stage);
    } else {
        std::thread::sleep(event.lasts);
    }

    stage.meet();
    stage.cluster.note("the fault is mended");
    let lasted = Timestamp::now().duration_since(began).unsigned_abs();
    let load = load_average();
    event.fault.mend(stage, victim);
    trial.expect_recovery(stage);

    stage.meet();
    let tallies = trial.tally(stage, began);
    event.fault.clean_up(stage);
    if let Some(manifest) = event.manifest {
        stage.delete(manifest);
    }
    Outcome { tallies, lasted, load, complaints: trial.complaints }
}

/// Chooses the victim, and gives it its cargo. The machines have the same roles in both clusters, whichever leads.
fn prepare(stage: &mut Stage<'_>, event: &Event) -> usize {
    let layout = stage.layout;
    let leader = stage.leader();
    let mut servers = layout.servers().to_vec();
    servers.sort_by_key(|at| *at == leader);

    let victim = match event.victim {
        Victim::Leader => leader,
        Victim::Follower if servers.len() > 2 => servers[0],
        Victim::Follower | Victim::DatabaseNode => layout.database_node(),
    };
    stage.witness = servers.into_iter().find(|at| *at != victim).unwrap_or(victim);
    stage.open_door_beside(victim);

    let others = layout.nodes_but(victim);
    let place = |cargo| if event.cargo.contains(&cargo) { victim } else { stage.witness };
    let [replica, single, holder] = [Cargo::Replica, Cargo::SinglePod, Cargo::Addresses].map(place);
    let mut replicas = vec![replica];
    replicas.extend(others.into_iter().rfind(|at| *at != replica));
    stage.arrange(&replicas, single, holder);

    if let Some(manifest) = event.manifest {
        stage.apply(manifest);
        let writers = manifest.matches("app: writer").count();
        until_true("the event's own pods", || {
            stage.pods("writer").into_iter().filter(api::is_ready).count() == writers
        });
    }
    victim
}

/// Lists the applications' pods, and leaves a file in the `emptyDir` of each pod of `web`.
fn mark_pods(stage: &Stage<'_>) -> Vec<Original> {
    let mut originals = Vec::new();
    for app in STATELESS.into_iter().chain(WRITERS) {
        for (uid, node) in stage.living(app) {
            originals.push(Original { app, uid, node: node.expect("the pod has a node") });
        }
    }

    for pod in &originals {
        let Some(note) = pod.note() else { continue };
        // Syncing the whole disk would leave a power cut nothing to lose.
        let path = stage.cluster.machines[pod.node].file(&note);
        std::fs::write(&path, &pod.uid).expect("write into an emptyDir");
        std::fs::File::open(path).and_then(|file| file.sync_all()).expect("sync a file");
    }
    originals
}

impl Trial<'_> {
    /// Those of the targets that the cluster has the means to serve during the fault.
    fn possible(&self, stage: &Stage<'_>, targets: &[Target]) -> Vec<Target> {
        let layout = stage.layout;
        let survives = |target: Target, lost: usize| match target {
            Target::Ingress => layout.servers() != [lost],
            Target::Balancer | Target::Ipv6 => layout.nodes != [lost],
            Target::Single | Target::Api => layout.has_quorum_without(lost),
            Target::Database => layout.database_node() != lost,
        };

        let disabled = self.event.fault.disabled(stage, self.victim);
        targets.iter().copied().filter(|target| disabled.iter().all(|at| survives(*target, *at))).collect()
    }

    /// Watches the cluster while the fault is there.
    fn endure(&mut self, stage: &Stage<'_>) {
        let injected = Timestamp::now();
        let clock = Instant::now();
        let served = self.possible(stage, self.event.served);
        let has_api = served.contains(&Target::Api);

        // The only server cannot be asked about its own failure.
        if stage.witness != self.victim {
            self.expect_named(stage, clock);
        }
        for target in &served {
            let left = RECOVERS_WITHIN.saturating_sub(clock.elapsed());
            match within(left, || self.visitors[target].recovered(injected)) {
                Ok(recovered) if has_api => self.expect_early(stage, *target, recovered),
                Ok(_) => {}
                Err(why) => self.complaints.push(format!("{target:?} did not recover: {why}")),
            }
        }
        std::thread::sleep(self.event.lasts.saturating_sub(clock.elapsed()));

        // A target that was served at first may have failed since.
        let now = Timestamp::now();
        for target in served.iter().filter(|_| !self.event.lasts.is_zero()) {
            let left = (self.event.lasts + RECOVERS_WITHIN).saturating_sub(clock.elapsed());
            let served = within(left, || self.visitors[target].recovered(now));
            self.complaints.extend(served.err().map(|why| format!("{target:?} failed later: {why}")));
        }

        if served.contains(&Target::Ingress) {
            self.expect_one_holder(stage);
        }
        if has_api {
            self.complaints.extend(self.has_only_originals(stage, &WRITERS).err());
        }
    }

    fn expect_recovery(&mut self, stage: &Stage<'_>) {
        stage.await_calm(&self.visitors);
        self.expect_one_holder(stage);
        stage.rows.judge();
        stage.cluster.assert_writes();

        let settled = within(RECOVERS_WITHIN, || self.has_only_originals(stage, &STATELESS));
        self.complaints.extend(settled.err());
        self.complaints.extend(self.has_only_originals(stage, &WRITERS).err());

        let verdict = within(RECOVERS_WITHIN, || {
            problems::are_none(&stage.cluster.machines[stage.witness])
                .inspect_err(|_| std::thread::sleep(PAUSE_BETWEEN_CHECKS))
        });
        self.complaints.extend(verdict.err());

        for pod in &self.originals {
            let Some(note) = pod.note().filter(|_| self.must_stay(stage, pod)) else { continue };
            let text = std::fs::read_to_string(stage.cluster.machines[pod.node].file(&note));
            if !text.is_ok_and(|text| text == pod.uid) {
                self.complaints.push(format!("{} lost its emptyDir on {}", pod.app, stage.name(pod.node)));
            }
        }

        let must_keep_files =
            self.originals.iter().any(|pod| pod.app == counters::ON_DISK && self.must_stay(stage, pod));
        self.complaints.extend(self.counters.complaints(must_keep_files));
    }

    fn must_stay(&self, stage: &Stage<'_>, pod: &Original) -> bool {
        let is_updated = self.event.fault == Fault::RollingUpdates && SITES.contains(&pod.app);
        let may_move = stage.timing == Timing::Fast
            && STATELESS.contains(&pod.app)
            && pod.node == self.victim
            && self.event.fault.may_silence_victim()
            && !(pod.app == "single" && self.event.outruns_spare);

        !is_updated && !may_move && !self.event.fault.deletes_pods(stage, self.victim, pod.node)
    }

    /// Whether the applications have all pods that must stay, and no more pods than before.
    fn has_only_originals(&self, stage: &Stage<'_>, apps: &[&str]) -> Result<(), String> {
        for app in apps {
            let living = stage.living(app);
            let originals = Vec::from_iter(self.originals.iter().filter(|pod| pod.app == *app));

            if originals.iter().any(|pod| self.must_stay(stage, pod) && !living.contains_key(&pod.uid)) {
                return Err(format!("an original pod of {app} was deleted"));
            }
            if living.len() > originals.len() {
                return Err(format!("{app} has {} pods instead of {}", living.len(), originals.len()));
            }
        }
        Ok(())
    }

    fn expect_named(&mut self, stage: &Stage<'_>, injected: Instant) {
        let fault = self.event.fault;
        if fault.causes().is_empty() {
            return;
        }

        let has_quorum = fault != Fault::DeathOfTwo && stage.layout.has_quorum_without(self.victim);
        let causes = if has_quorum { fault.causes() } else { Fault::DeathOfTwo.causes() };
        let machine = has_quorum.then(|| stage.name(self.victim));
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
            let settled = within(RECOVERS_WITHIN, || match [only_holder(address)?, only_holder(address)?] {
                [first, second] if first == second => Ok(()),
                holders => Err(format!("the machines {holders:?} answer for {address} in turn")),
            });
            self.complaints.extend(settled.err());
        }
    }

    fn tally(&mut self, stage: &Stage<'_>, began: Timestamp) -> BTreeMap<Target, Tally> {
        let ended = Timestamp::now();
        let tallies = self.visitors.iter().map(|(target, visitor)| (*target, visitor.tally(began, ended)));
        let tallies = BTreeMap::from_iter(tallies);

        let flawless = if stage.timing == Timing::Fast { self.event.flawless } else { &[] };
        for target in self.possible(stage, flawless) {
            let errors = &tallies[&target].errors;
            if let Some(first) = errors.first() {
                self.complaints.push(format!("{target:?} gave {} errors, first {first:?}", errors.len()));
            }
        }
        tallies
    }
}

/// Of the test machine, over the last minute.
pub fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").expect("read the load average");
    text.split(' ').next().and_then(|first| first.parse().ok()).expect("a load average")
}
