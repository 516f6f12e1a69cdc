//! Decides when a silent node counts as dead. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use erased::Sort;
use k8s_openapi::api::coordination::v1::Lease;

use crate::report::Report;

/// The least time between two reads of a suspect's Lease.
pub const READ_EVERY: Duration = Duration::from_secs(1);
/// A Lease is late after this many steps beyond its renewal interval. Steps in which Leases could be read are counted in
/// place of time, because no kubelet can renew while the API is unavailable.
const EXTRA_STEPS: i64 = 5;
const DEFAULT_LEASE_SECONDS: i32 = 40;
/// Nodes that fall silent within this time of each other point to a fault of the network.
const TOGETHER: Duration = Duration::from_secs(60);
/// So many steps after a Lease became late, the node controller's default grace period is over too.
const STEPS_TO_END_OF_GRACE: i64 = 40;
/// So many passes over a dead node's pods follow each other at once.
const FIRST_PASSES: u32 = 3;
/// Passes go on, because a kubelet that gets through for a moment cancels the requests for spares.
const STEPS_PER_LATER_PASS: i64 = 10;
/// Bounds the requests of a step. Further nodes take turns.
const TURNS_PER_STEP: usize = 32;
/// So long after a node's pods were first visited, its taint is about to evict them.
const GIVE_UP_AFTER: Duration = Duration::from_secs(300);
/// A node can wait long for its taint, or only have lost its pod network. After this silence, it gets fewer turns.
const SLOW_DOWN_AFTER: Duration = Duration::from_secs(300);
const SLOW_TURN_EVERY: Duration = Duration::from_secs(10);
/// Stands for the version of a Lease that was deleted with its Node.
pub const DELETED: &str = "deleted";

/// What a read of a node's Lease has found.
#[derive(Clone, Debug)]
pub enum Heartbeat {
    Lease {
        version: String,
        duration_seconds: i32,
    },
    /// A node without a Lease is never late.
    NoLease,
    /// A deleted Node has no heartbeat to wait for.
    NodeDeleted,
}

impl Heartbeat {
    pub fn of(Lease { metadata, spec }: Lease) -> Heartbeat {
        Heartbeat::Lease {
            version: metadata.resource_version.unwrap_or_default(),
            duration_seconds: spec
                .and_then(|spec| spec.lease_duration_seconds)
                .unwrap_or(DEFAULT_LEASE_SECONDS),
        }
    }
}

/// What is known of a suspect since its last heartbeat. Times are numbers of steps.
struct Absence {
    lease_version: String,
    late_at: i64,
    /// When the Lease was last seen to be unchanged.
    read_at: i64,
    /// How often the node's pods were visited.
    passes: u32,
    last_pass_at: i64,
    first_pass: Option<Instant>,
}

impl Absence {
    /// For how many steps the Lease is known to be late. Negative while it is not.
    fn lateness(&self) -> i64 {
        self.read_at - self.late_at
    }
}

struct Suspect {
    silent_since: Instant,
    last_turn: Option<Instant>,
    /// `None` until its Lease has been read.
    absence: Option<Absence>,
}

impl Suspect {
    /// Whether its pods may yet get spares.
    fn is_candidate(&self, now: Instant) -> bool {
        let first_pass = self.absence.as_ref().and_then(|absence| absence.first_pass);
        first_pass.is_none_or(|first| now - first < GIVE_UP_AFTER)
    }

    fn wants_turn(&self, now: Instant) -> bool {
        let is_resting = now - self.silent_since >= SLOW_DOWN_AFTER
            && self.last_turn.is_some_and(|last| now - last < SLOW_TURN_EVERY);
        self.is_candidate(now) && !is_resting
    }
}

/// The nodes that are silent for this server.
#[derive(Default)]
pub struct Suspects {
    nodes: BTreeMap<String, Suspect>,
    /// The number of steps in which Leases could be read.
    steps: i64,
}

impl Suspects {
    pub fn follow(&mut self, silent: &BTreeSet<String>, now: Instant) {
        self.nodes.retain(|name, _| silent.contains(name));
        for name in silent {
            self.nodes.entry(name.clone()).or_insert(Suspect {
                silent_since: now,
                last_turn: None,
                absence: None,
            });
        }
    }

    /// Whether the pods of any node may yet get spares.
    pub fn has_candidates(&self, now: Instant) -> bool {
        self.nodes.values().any(|suspect| suspect.is_candidate(now))
    }

    /// The nodes to handle in this step: the candidates that have waited longest.
    pub fn take_turns(&mut self, now: Instant) -> Vec<String> {
        let mut waiting: Vec<_> =
            self.nodes.iter_mut().filter(|(_, suspect)| suspect.wants_turn(now)).collect();
        waiting.order_by_key(|(_, suspect)| suspect.last_turn);

        let mut turns = Vec::new();
        for (name, suspect) in waiting.into_iter().take(TURNS_PER_STEP) {
            suspect.last_turn = Some(now);
            turns.push(name.clone());
        }
        turns
    }

    /// Takes the successful reads of one step.
    pub fn note_heartbeats(&mut self, reads: &[(&str, Heartbeat)]) {
        self.steps += i64::from(!reads.is_empty());
        let step = self.steps;

        for (node, heartbeat) in reads {
            let Some(suspect) = self.nodes.get_mut(*node) else { continue };
            let (version, steps_to_late) = match heartbeat {
                // A kubelet renews its Lease four times within the duration.
                Heartbeat::Lease { version, duration_seconds } => {
                    (version.as_str(), i64::from(duration_seconds / 4) + EXTRA_STEPS)
                }
                Heartbeat::NodeDeleted => (DELETED, 0),
                Heartbeat::NoLease => {
                    suspect.absence = None;
                    continue;
                }
            };

            suspect.absence.take_if(|absence| absence.lease_version != version);
            let absence = suspect.absence.get_or_insert_with(|| Absence {
                lease_version: version.to_owned(),
                late_at: step + steps_to_late,
                read_at: step,
                passes: 0,
                last_pass_at: step,
                first_pass: None,
            });
            absence.read_at = step;
        }
    }

    /// No heartbeat can reach a server whose own link is down, so none is late. The count begins again with the link.
    pub fn note_link_down(&mut self) {
        self.nodes.values_mut().for_each(|suspect| suspect.absence = None);
    }

    pub fn note_pass(&mut self, node: &str, now: Instant) {
        if let Some(absence) = self.nodes.get_mut(node).and_then(|suspect| suspect.absence.as_mut()) {
            absence.passes += 1;
            absence.last_pass_at = self.steps;
            absence.first_pass.get_or_insert(now);
        }
    }

    fn absence(&self, node: &str) -> Option<&Absence> {
        self.nodes.get(node)?.absence.as_ref()
    }

    pub fn is_in_first_passes(&self, node: &str) -> bool {
        self.absence(node).is_none_or(|absence| absence.passes < FIRST_PASSES)
    }

    /// Whether the node's Lease is late, and it is time for a pass over its pods.
    pub fn is_due(&self, node: &str) -> bool {
        self.absence(node).is_some_and(|absence| {
            absence.lateness() >= 0
                && (absence.passes < FIRST_PASSES
                    || self.steps - absence.last_pass_at >= STEPS_PER_LATER_PASS)
        })
    }

    /// Whether the node vanished together with another, and Kubernetes' own timers would still count it as ready.
    pub fn needs_second_witness(&self, node: &str) -> bool {
        let Some(Suspect { silent_since: since, absence: Some(absence), .. }) = self.nodes.get(node) else {
            return false;
        };
        let is_close = |other: Instant| other.max(*since) - other.min(*since) < TOGETHER;

        absence.lease_version != DELETED
            && absence.lateness() < STEPS_TO_END_OF_GRACE
            && self.nodes.iter().any(|(name, other)| name != node && is_close(other.silent_since))
    }

    pub fn report(&self, server: &str) -> Report {
        let absences =
            self.nodes.iter().filter_map(|(name, suspect)| Some((name, suspect.absence.as_ref()?)));
        let late = absences.filter(|(_, absence)| absence.lateness() >= 0);
        Report {
            server: server.to_owned(),
            silent: self.nodes.keys().cloned().collect(),
            late: late.map(|(name, absence)| (name.clone(), absence.lease_version.clone())).collect(),
            ..Report::default()
        }
    }
}

/// The servers that share the view of `own` that `node` is dead, if they are a majority of `servers`.
pub fn majority<'a>(
    node: &str,
    own: &Report,
    reports: &[Report],
    servers: &'a [String],
) -> Option<Vec<&'a str>> {
    let version = own.late.get(node)?;
    let agrees = |server: &&String| {
        // A server that has died since cannot have withdrawn its report.
        !own.silent.contains(*server)
            && reports
                .iter()
                .any(|report| report.server == **server && report.late.get(node) == Some(version))
    };

    let agreeing: Vec<&str> = servers.iter().filter(agrees).map(String::as_str).collect();
    (agreeing.len() * 2 > servers.len()).then_some(agreeing)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names<T: FromIterator<String>>(text: &str) -> T {
        text.split_whitespace().map(String::from).collect()
    }

    fn lease(version: &str) -> Heartbeat {
        let mut lease = Lease::default();
        lease.metadata.resource_version = Some(version.into());
        Heartbeat::of(lease)
    }

    fn is_late_after(suspects: &mut Suspects, reads: u32, version: Option<&str>) -> bool {
        (0..reads)
            .for_each(|_| suspects.note_heartbeats(&[("a", version.map_or(Heartbeat::NoLease, lease))]));
        suspects.report("s1").late.contains_key("a")
    }

    #[test]
    fn a_lease_is_late_once_it_was_seen_to_miss_a_renewal() {
        let mut suspects = Suspects::default();
        suspects.follow(&names("a"), Instant::now());

        assert!(!is_late_after(&mut suspects, 100, None));
        assert!(!is_late_after(&mut suspects, 15, Some("1")));
        assert!(is_late_after(&mut suspects, 1, Some("1")));
        assert!(!is_late_after(&mut suspects, 1, Some("2")));
    }

    #[test]
    fn only_heartbeats_that_were_missed_since_the_own_link_returned_make_a_lease_late() {
        let mut suspects = Suspects::default();
        suspects.follow(&names("a"), Instant::now());
        assert!(is_late_after(&mut suspects, 16, Some("1")));

        suspects.note_link_down();
        assert!(!suspects.is_due("a") && suspects.report("s1").late.is_empty());

        assert!(!is_late_after(&mut suspects, 15, Some("1")));
        assert!(is_late_after(&mut suspects, 1, Some("1")));
    }

    #[test]
    fn a_deleted_node_is_late_until_it_registers_again() {
        let mut suspects = Suspects::default();
        suspects.follow(&names("a"), Instant::now());

        suspects.note_heartbeats(&[("a", Heartbeat::NodeDeleted)]);
        assert_eq!(suspects.report("s1").late["a"], "deleted");
        assert!(!is_late_after(&mut suspects, 1, None));
    }

    #[test]
    fn each_of_many_dead_nodes_is_handled_soon_after_its_taint_until_the_taint_evicts() {
        let start = Instant::now();
        let at = |second: u64| start + Duration::from_secs(second);
        let mut suspects = Suspects::default();
        suspects.follow(&(0..100).map(|number| number.to_string()).collect(), start);

        // The node controller taints one node in ten seconds.
        let tainted_at = |node: &str| 20 + 10 * node.parse::<u64>().unwrap();
        let mut delays = BTreeMap::new();
        for second in 0..1400 {
            let turns = suspects.take_turns(at(second));
            assert!(turns.len() <= TURNS_PER_STEP);
            suspects
                .note_heartbeats(&turns.iter().map(|node| (node.as_str(), lease("1"))).collect::<Vec<_>>());

            for node in turns {
                if suspects.is_due(&node) && second >= tainted_at(&node) {
                    suspects.note_pass(&node, at(second));
                    delays.entry(node.clone()).or_insert(second - tainted_at(&node));
                }
            }
        }

        assert_eq!(delays.len(), 100);
        assert!(delays.values().all(|seconds| *seconds <= 10), "{delays:?}");
        assert!(!suspects.has_candidates(at(1400)));
    }

    #[test]
    fn steps_without_a_successful_read_make_no_lease_late() {
        let mut suspects = Suspects::default();
        suspects.follow(&names("a"), Instant::now());

        assert!(!is_late_after(&mut suspects, 1, Some("1")));
        (0..100).for_each(|_| suspects.note_heartbeats(&[]));
        assert!(!is_late_after(&mut suspects, 14, Some("1")));
    }

    #[test]
    fn only_current_reports_of_living_servers_make_a_majority() {
        let report = |server: &str, version: &str| Report {
            server: server.into(),
            silent: names("a dead"),
            late: [("a".into(), version.into())].into(),
            ..Report::default()
        };
        for (servers, other, is_majority) in [
            ("s1", Report::default(), true),
            ("s1 s2", Report::default(), false),
            ("s1 s2 a", report("s2", "7"), true),
            ("s1 s2 a", report("s2", "6"), false),
            ("s1 s2 a", report("s1", "7"), false),
            ("s1 s2 a", report("agent", "7"), false),
            ("s1 s2 dead", report("dead", "7"), false),
            ("s1 s2 s3 s4 a", report("s2", "7"), false),
        ] {
            let reports = [report("s1", "7"), other];
            let servers: Vec<String> = names(servers);
            assert_eq!(
                majority("a", &reports[0], &reports, &servers).is_some(),
                is_majority,
                "{servers:?} {reports:?}"
            );
        }
    }

    #[test]
    fn a_node_that_sends_one_heartbeat_during_its_silence_is_handled_again() {
        let mut suspects = Suspects::default();
        suspects.follow(&names("a"), Instant::now());

        for version in ["1", "2"] {
            let mut passes = Vec::new();
            for read in 0..40 {
                is_late_after(&mut suspects, 1, Some(version));
                if suspects.is_due("a") {
                    suspects.note_pass("a", Instant::now());
                    passes.push(read);
                }
            }
            assert_eq!(passes, [15, 16, 17, 27, 37]);
        }
    }

    #[test]
    fn one_witness_is_not_enough_at_first_for_nodes_that_vanish_together() {
        for (silent, reads, expected) in [("a", 20, false), ("a b", 50, true), ("a b", 60, false)] {
            let mut suspects = Suspects::default();
            suspects.follow(&names(silent), Instant::now());

            assert!(is_late_after(&mut suspects, reads, Some("1")));
            assert_eq!(suspects.needs_second_witness("a"), expected, "{silent}: {reads}");
        }
    }
}
