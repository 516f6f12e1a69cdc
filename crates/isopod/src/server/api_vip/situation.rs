//! Decides whether a server competes for the API's address, what it writes to the Lease, and what it reports as wrong.
//!
//! A server of 0.7.0 negotiates nothing on the link: it takes the address once it has won the Lease, and no machine
//! answers for the address. Only such a server gives the Lease a duration. While it renews the Lease, later releases
//! leave the address to it. Their own Lease has no duration, so any ready server of 0.7.0 takes it over.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use service_lb::{Fitness, Holding, Mac};

pub const LEASE: &str = "isopod-api-vip";

/// A server counts as ready for this long after it was last seen to be, which bridges an election in the store.
const READY_FOR: Duration = Duration::from_secs(4);
/// How long a holder that is not ready keeps the address, if no other server is ready either.
const KEPT_FOR: Duration = Duration::from_secs(12);
/// The Lease's duration in 0.7.0. By then, a holder that has not renewed it has lost the address.
const ELECTED_FOR: Duration = Duration::from_secs(7);
const RENEW_EVERY: Duration = Duration::from_secs(10);
/// A Lease that has not changed for this long names a holder that is gone.
const BELIEVED_FOR: Duration = Duration::from_secs(30);
/// Two holders overwrite each other's name in the Lease more often than this.
const RIVAL_FOR: Duration = Duration::from_secs(4);
/// Longer than a move of the address takes, and than one write counts as a rival's.
const TROUBLE_AFTER: Duration = Duration::from_secs(5);

/// Why clients cannot rely on the address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trouble {
    Taken(Mac),
    /// With the name of the other server that holds it.
    Shared(String),
    NoLink,
    Unheld,
}

impl Trouble {
    pub fn describe(&self, address: IpAddr) -> String {
        match self {
            Trouble::Taken(mac) => format!("Another machine ({mac}) answers for {address}."),
            Trouble::Shared(server) => {
                format!(
                    "Server {server} acts as the holder of {address} too, so the two share no link that works."
                )
            }
            Trouble::NoLink => {
                format!("This server's link to {address} is down, and no other server holds the address.")
            }
            Trouble::Unheld => format!("No server has reported that it holds {address}."),
        }
    }
}

/// What one server knows. All times are from its monotonic clock, so a wrong date changes nothing.
pub struct Situation {
    name: String,
    pub holding: Holding,
    /// When the server was last seen to be ready.
    ready_at: Option<Instant>,
    lease: Option<Lease>,
    /// When the Lease was first seen as it is.
    changed_at: Option<Instant>,
    /// The last other server that has written its name to the Lease, and when.
    rival: Option<(String, Instant)>,
    /// The present trouble, and since when there has been any.
    trouble: Option<(Trouble, Instant)>,
}

fn is_within(time: Option<Instant>, duration: Duration, now: Instant) -> bool {
    time.is_some_and(|time| now.duration_since(time) < duration)
}

impl Situation {
    pub fn new(name: String) -> Situation {
        Situation {
            name,
            holding: Holding::default(),
            ready_at: None,
            lease: None,
            changed_at: None,
            rival: None,
            trouble: None,
        }
    }

    /// Takes in that the server is ready, and has read this Lease.
    pub fn note_ready(&mut self, lease: Option<Lease>, now: Instant) {
        self.ready_at = Some(now);
        self.note_lease(lease, now);
    }

    pub fn note_lease(&mut self, lease: Option<Lease>, now: Instant) {
        let earlier = std::mem::replace(&mut self.lease, lease);
        if earlier.and_then(|lease| lease.spec).as_ref() == self.spec() {
            return;
        }

        self.changed_at = Some(now);
        if let Some(other) = self.other_holder() {
            self.rival = Some((other.to_owned(), now));
        }
    }

    /// Takes in the outcome of competing with `fitness`.
    pub fn note_holding(&mut self, holding: Holding, fitness: Fitness, now: Instant) {
        self.holding = holding;
        let since = self.trouble.take().map_or(now, |(_, since)| since);
        self.trouble = self.find_trouble(fitness, now).map(|trouble| (trouble, since));
    }

    pub fn fitness(&self, is_alone: bool, now: Instant) -> Fitness {
        if is_alone {
            Fitness::Alone
        } else if self.has_elected_holder(now) {
            Fitness::Unfit
        } else if is_within(self.ready_at, READY_FOR, now) {
            Fitness::Ready
        } else if self.holding.is_here && is_within(self.ready_at, KEPT_FOR, now) {
            Fitness::Doubtful
        } else {
            Fitness::Unfit
        }
    }

    pub fn lasting_trouble(&self, now: Instant) -> Option<&Trouble> {
        let (trouble, since) = self.trouble.as_ref()?;
        (now.duration_since(*since) >= TROUBLE_AFTER).then_some(trouble)
    }

    /// The Lease as it should be, unless it is so already. It has the version that was read, as a precondition.
    pub fn lease_to_write(&self, now: Instant) -> Option<Lease> {
        let is_named = self.holder() == Some(self.name.as_str());
        let is_due = match self.holding.is_here {
            true => !is_named || !is_within(self.changed_at, RENEW_EVERY, now),
            false => is_named,
        };
        if !is_due || self.ready_at.is_none() || self.has_elected_holder(now) {
            return None;
        }

        let mut lease = self.lease.clone().unwrap_or_default();
        lease.metadata.name = Some(LEASE.into());
        lease.spec = Some(LeaseSpec {
            holder_identity: self.holding.is_here.then(|| self.name.clone()),
            renew_time: Some(MicroTime(Timestamp::now())),
            ..LeaseSpec::default()
        });
        Some(lease)
    }

    fn find_trouble(&self, fitness: Fitness, now: Instant) -> Option<Trouble> {
        let Holding { is_here, has_link, conflict } = self.holding;

        // The holder judges the address. Where a switch drops its heartbeats, the others take it for a stranger.
        let is_held_elsewhere =
            self.other_holder().is_some() && is_within(self.changed_at, BELIEVED_FOR, now);
        let knows_cluster = fitness == Fitness::Alone || is_within(self.ready_at, READY_FOR, now);
        if !is_here && (is_held_elsewhere && fitness != Fitness::Alone || !knows_cluster) {
            return None;
        }

        if let Some(mac) = conflict {
            Some(Trouble::Taken(mac))
        } else if !has_link {
            Some(Trouble::NoLink)
        } else if !is_here {
            Some(Trouble::Unheld)
        } else {
            let (rival, seen) = self.rival.as_ref()?;
            is_within(Some(*seen), RIVAL_FOR, now).then(|| Trouble::Shared(rival.clone()))
        }
    }

    /// Whether a server of 0.7.0 holds the Lease.
    fn has_elected_holder(&self, now: Instant) -> bool {
        self.other_holder().is_some()
            && self.spec().is_some_and(|spec| spec.lease_duration_seconds.is_some())
            && is_within(self.changed_at, ELECTED_FOR, now)
    }

    fn spec(&self) -> Option<&LeaseSpec> {
        self.lease.as_ref()?.spec.as_ref()
    }

    fn holder(&self) -> Option<&str> {
        self.spec()?.holder_identity.as_deref().filter(|holder| !holder.is_empty())
    }

    fn other_holder(&self) -> Option<&str> {
        self.holder().filter(|holder| *holder != self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Holding = Holding { is_here: true, has_link: true, conflict: None };
    const NOT_HERE: Holding = Holding { is_here: false, ..HERE };
    const STRANGER: Mac = Mac([2, 0, 0, 0, 0, 9]);

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    /// The Lease after `holder` has written it for the `count`th time.
    fn written_by(holder: &str, count: u64) -> Option<Lease> {
        let spec = LeaseSpec {
            holder_identity: Some(holder.into()),
            renew_time: Some(MicroTime(Timestamp::from_second(count as i64).unwrap())),
            ..LeaseSpec::default()
        };
        Some(Lease { spec: Some(spec), ..Lease::default() })
    }

    /// What the ready server `a` reports after `duration` seconds, with the Lease of each second.
    fn trouble_after(duration: u64, holding: Holding, lease: fn(u64) -> Option<Lease>) -> Option<Trouble> {
        let start = Instant::now();
        let mut situation = Situation::new("a".into());
        for second in 0..=duration {
            situation.note_ready(lease(second), start + seconds(second));
            situation.note_holding(holding, Fitness::Ready, start + seconds(second));
        }
        situation.lasting_trouble(start + seconds(duration)).cloned()
    }

    #[test]
    fn the_address_is_left_to_a_server_of_0_7_0_for_as_long_as_that_renews_the_lease() {
        let released: Lease =
            serde_json::from_str(include_str!("../../../tests/released/api-vip-lease-0.7.0.json")).unwrap();
        let start = Instant::now();
        let mut situation = Situation::new("a".into());
        situation.holding = HERE;

        for (second, want) in [(0, Fitness::Unfit), (6, Fitness::Unfit), (7, Fitness::Ready)] {
            let now = start + seconds(second);
            situation.note_ready(Some(released.clone()), now);
            assert_eq!(situation.fitness(false, now), want, "at {second} s");
            assert_eq!(situation.lease_to_write(now).is_some(), want == Fitness::Ready, "at {second} s");
        }

        let own = situation.lease_to_write(start + seconds(7)).unwrap();
        let mut peer = Situation::new("c".into());
        peer.note_ready(Some(own), start);
        assert_eq!(peer.fitness(false, start), Fitness::Ready, "the link decides between later releases");
    }

    #[test]
    fn a_holder_outlasts_a_short_outage_of_the_store_during_which_no_other_server_takes_over() {
        let start = Instant::now();
        for (holding, second, want) in [
            (HERE, 3, Fitness::Ready),
            (HERE, 5, Fitness::Doubtful),
            (NOT_HERE, 5, Fitness::Unfit),
            (HERE, 12, Fitness::Unfit),
        ] {
            let mut situation = Situation::new("a".into());
            assert_eq!(situation.fitness(false, start), Fitness::Unfit, "before it has been ready");
            situation.note_ready(None, start);
            situation.holding = holding;
            assert_eq!(situation.fitness(false, start + seconds(second)), want, "{holding:?} at {second} s");
        }
    }

    #[test]
    fn the_lease_names_the_holder_and_is_rarely_written() {
        let start = Instant::now();
        for (holding, holder, age, want) in [
            (HERE, "b", 0, Some(Some("a"))),
            (HERE, "a", 9, None),
            (HERE, "a", 10, Some(Some("a"))),
            (NOT_HERE, "a", 0, Some(None)),
            (NOT_HERE, "b", 60, None),
        ] {
            let mut situation = Situation::new("a".into());
            situation.note_ready(written_by(holder, 0), start);
            situation.holding = holding;

            let spec = situation.lease_to_write(start + seconds(age)).and_then(|lease| lease.spec);
            assert_eq!(spec.as_ref().map(|spec| spec.holder_identity.as_deref()), want, "{holder} {age}");
        }
    }

    #[test]
    fn an_address_that_nobody_holds_is_trouble_once_a_move_would_have_ended() {
        let unplugged = Holding { has_link: false, ..NOT_HERE };

        assert_eq!(trouble_after(4, NOT_HERE, |_| None), None);
        assert_eq!(trouble_after(5, NOT_HERE, |_| None), Some(Trouble::Unheld));
        assert_eq!(trouble_after(5, unplugged, |_| None), Some(Trouble::NoLink));
        assert_eq!(trouble_after(60, unplugged, |second| written_by("b", second / 10)), None);
        assert_eq!(trouble_after(60, unplugged, |_| written_by("gone", 0)), Some(Trouble::NoLink));
    }

    #[test]
    fn another_machine_that_answers_is_trouble_unless_it_may_be_the_holder() {
        let (contested, blocked) =
            (Holding { conflict: Some(STRANGER), ..HERE }, Holding { conflict: Some(STRANGER), ..NOT_HERE });

        assert_eq!(trouble_after(5, contested, |_| written_by("a", 0)), Some(Trouble::Taken(STRANGER)));
        assert_eq!(trouble_after(5, blocked, |_| None), Some(Trouble::Taken(STRANGER)));
        assert_eq!(trouble_after(60, blocked, |second| written_by("b", second / 10)), None);
    }

    #[test]
    fn a_second_holder_is_trouble_but_a_predecessor_is_not() {
        let in_turns = |second| written_by(if second % 2 == 0 { "b" } else { "a" }, second);

        assert_eq!(trouble_after(6, HERE, in_turns), Some(Trouble::Shared("b".into())));
        assert_eq!(trouble_after(6, HERE, |_| written_by("b", 0)), None);
    }
}
