//! Decides when a silent node counts as dead. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;

use crate::report::Report;

/// The least time between two reads of a suspect's Lease.
pub const READ_EVERY: Duration = Duration::from_secs(1);
/// A Lease is late after this many reads beyond its renewal interval. Reads are counted in place of time, because no
/// kubelet can renew while the API is away.
const EXTRA_READS: i32 = 5;
const DEFAULT_LEASE_SECONDS: i32 = 40;
/// Nodes that fall silent within this time of each other point to a fault of the network.
const TOGETHER: Duration = Duration::from_secs(60);
/// So many reads after a Lease became late, the node controller's default grace period is over too.
const READS_TO_END_OF_GRACE: i32 = 40;
/// So many passes over a dead node's pods follow each other at once.
const FIRST_PASSES: u32 = 3;
/// Passes go on, because a kubelet that gets through for a moment cancels the requests for spares.
const READS_PER_LATER_PASS: i32 = 10;
/// Bounds the reads of a step. Kubernetes' own timers apply to further nodes.
const CANDIDATES_MAX: usize = 16;
/// By then, Kubernetes' own timers are about to act.
const GIVE_UP_AFTER: Duration = Duration::from_secs(300);
/// Stands for the version of a Lease that was deleted with its Node.
pub const DELETED: &str = "deleted";

struct Suspect {
    silent_since: Instant,
    lease_version: String,
    reads_until_late: i32,
    /// How often its pods were visited since its last heartbeat.
    passes: u32,
}

impl Suspect {
    fn new(silent_since: Instant) -> Suspect {
        Suspect { silent_since, lease_version: String::new(), reads_until_late: i32::MAX, passes: 0 }
    }
}

/// The nodes that are silent for this server.
#[derive(Default)]
pub struct Suspects(BTreeMap<String, Suspect>);

impl Suspects {
    pub fn follow(&mut self, silent: &BTreeSet<String>, now: Instant) {
        self.0.retain(|name, _| silent.contains(name));
        for name in silent {
            self.0.entry(name.clone()).or_insert_with(|| Suspect::new(now));
        }
    }

    /// The nodes whose pods may yet get spares.
    pub fn candidates(&self, now: Instant) -> Vec<String> {
        self.0
            .iter()
            .filter(|(_, suspect)| now - suspect.silent_since < GIVE_UP_AFTER)
            .take(CANDIDATES_MAX)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// A node without a Lease is never late.
    pub fn note_lease(&mut self, node: &str, lease: Option<Lease>) {
        let Some(suspect) = self.0.get_mut(node) else { return };
        let Lease { metadata, spec } = lease.unwrap_or_default();
        if metadata.resource_version.as_ref() == Some(&suspect.lease_version) {
            suspect.reads_until_late -= 1;
            return;
        }

        // A kubelet renews its Lease four times within the duration.
        let seconds = spec.and_then(|spec| spec.lease_duration_seconds).unwrap_or(DEFAULT_LEASE_SECONDS);
        suspect.reads_until_late = seconds / 4 + EXTRA_READS;
        suspect.passes = 0;
        suspect.lease_version = metadata.resource_version.unwrap_or_default();
    }

    /// A deleted Node has no heartbeat to wait for.
    pub fn note_deleted(&mut self, node: &str) {
        if let Some(suspect) = self.0.get_mut(node) {
            suspect.reads_until_late = (suspect.reads_until_late - 1).min(0);
            suspect.lease_version = DELETED.to_owned();
        }
    }

    /// No heartbeat can reach a server whose own link is down, so none is late. The count begins again with the link.
    pub fn note_link_down(&mut self) {
        for suspect in self.0.values_mut() {
            *suspect = Suspect::new(suspect.silent_since);
        }
    }

    pub fn note_pass(&mut self, node: &str) {
        if let Some(suspect) = self.0.get_mut(node) {
            suspect.passes += 1;
        }
    }

    pub fn is_in_first_passes(&self, node: &str) -> bool {
        self.0.get(node).is_some_and(|suspect| suspect.passes < FIRST_PASSES)
    }

    /// Whether the node's Lease is late, and it is time for a pass over its pods.
    pub fn is_due(&self, node: &str) -> bool {
        self.0.get(node).is_some_and(|suspect| {
            suspect.reads_until_late <= 0
                && (suspect.passes < FIRST_PASSES || suspect.reads_until_late % READS_PER_LATER_PASS == 0)
        })
    }

    /// Whether the node vanished together with another, and Kubernetes' own timers would still count it as ready.
    pub fn needs_second_witness(&self, node: &str) -> bool {
        let Some(suspect) = self.0.get(node) else { return false };
        let since = suspect.silent_since;
        let is_close = |other: Instant| since.max(other) - since.min(other) < TOGETHER;

        suspect.lease_version != DELETED
            && suspect.reads_until_late > -READS_TO_END_OF_GRACE
            && self.0.iter().any(|(name, other)| name != node && is_close(other.silent_since))
    }

    pub fn report(&self, server: &str) -> Report {
        let late = self.0.iter().filter(|(_, suspect)| suspect.reads_until_late <= 0);
        Report {
            server: server.to_owned(),
            silent: self.0.keys().cloned().collect(),
            late: late.map(|(name, suspect)| (name.clone(), suspect.lease_version.clone())).collect(),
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

    fn is_late_after(suspects: &mut Suspects, reads: u32, version: Option<&str>) -> bool {
        let mut lease = Lease::default();
        lease.metadata.resource_version = version.map(String::from);
        (0..reads).for_each(|_| suspects.note_lease("a", version.map(|_| lease.clone())));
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

        suspects.note_deleted("a");
        assert_eq!(suspects.report("s1").late["a"], "deleted");
        assert!(!is_late_after(&mut suspects, 1, None));
    }

    #[test]
    fn nodes_that_vanish_together_are_candidates_until_upstreams_timers_act() {
        for (seconds_apart, candidates) in [(0, "a b"), (61, "a b"), (400, "a")] {
            let start = Instant::now();
            let now = start + Duration::from_secs(seconds_apart);
            let mut suspects = Suspects::default();
            suspects.follow(&names("b"), start);
            suspects.follow(&names("a b"), now);

            assert_eq!(suspects.candidates(now).join(" "), candidates);
            assert!(is_late_after(&mut suspects, 20, Some("1")));
        }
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
                    suspects.note_pass("a");
                    passes.push(read);
                }
            }
            assert_eq!(passes, [15, 16, 17, 25, 35]);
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
