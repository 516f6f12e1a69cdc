//! Eviction thresholds, their grace periods, and the resulting node conditions. Pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use apimachinery::quantity::Quantity;
use erased::Sort;

use super::pressure::{Condition, Pressure};

/// How long there must clearly be room before pressure ends early.
const ROOM_LASTS: Duration = Duration::from_secs(15);
/// Pressure that returns this soon is probably caused by the evicted pod, and gets the whole transition period.
const RELAPSE_WITHIN: Duration = Duration::from_secs(30 * 60);
/// Clear room is twice the threshold, or this much above it if that is less.
const MARGIN_MAX: Amount = Amount::Percent(5.0);

/// Why an eviction setting is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Error {
    #[error("unsupported eviction signal {0}")]
    UnknownSignal(String),
    #[error("{signal}: {text:?} is neither a quantity such as 100Mi nor a percentage")]
    NotAnAmount { signal: String, text: String },
    #[error("eviction percentage threshold {signal} must be between 0% and 100%: {text}")]
    PercentOutOfRange { signal: String, text: String },
    #[error("eviction threshold {signal} must be positive: {text}")]
    Negative { signal: String, text: String },
    #[error("invalid eviction grace period specified: {0}, must be a positive value")]
    InvalidGracePeriod(String),
    #[error("grace period must be specified for the soft eviction threshold {0}")]
    NoGracePeriod(String),
}

/// An eviction signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    Memory,
    /// What the cgroup of all pods has left.
    AllocatableMemory,
    NodeFs,
    NodeFsInodes,
    ImageFs,
    ImageFsInodes,
    Pids,
}

impl Signal {
    pub const ALL: [Signal; 7] = [
        Signal::Memory,
        Signal::AllocatableMemory,
        Signal::NodeFs,
        Signal::NodeFsInodes,
        Signal::ImageFs,
        Signal::ImageFsInodes,
        Signal::Pids,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Signal::Memory => "memory.available",
            Signal::AllocatableMemory => "allocatableMemory.available",
            Signal::NodeFs => "nodefs.available",
            Signal::NodeFsInodes => "nodefs.inodesFree",
            Signal::ImageFs => "imagefs.available",
            Signal::ImageFsInodes => "imagefs.inodesFree",
            Signal::Pids => "pid.available",
        }
    }

    /// The starved resource, as named in messages.
    pub fn resource(self) -> &'static str {
        match self {
            Signal::Memory | Signal::AllocatableMemory => "memory",
            Signal::NodeFs | Signal::ImageFs => "ephemeral-storage",
            Signal::NodeFsInodes | Signal::ImageFsInodes => "inodes",
            Signal::Pids => "pids",
        }
    }

    pub fn condition(self) -> Condition {
        match self {
            Signal::Memory | Signal::AllocatableMemory => Condition::Memory,
            Signal::Pids => Condition::Pids,
            _ => Condition::Disk,
        }
    }
}

/// Upstream signals that follow from others: containerfs is always either nodefs or imagefs.
pub const DERIVED: [&str; 2] = ["containerfs.available", "containerfs.inodesFree"];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Amount {
    Exact(u64),
    /// A percentage of the capacity.
    Percent(f64),
}

impl Amount {
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Amount::Exact(amount) => amount,
            Amount::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }

    pub fn parse(signal: &str, text: &str) -> Result<Amount, Error> {
        let wrong = || Error::NotAnAmount { signal: signal.into(), text: text.into() };
        match text.strip_suffix('%') {
            Some(percent) => match percent.trim().parse::<f64>().map_err(|_| wrong())? {
                percent if (0.0..=100.0).contains(&percent) => Ok(Amount::Percent(percent)),
                _ => Err(Error::PercentOutOfRange { signal: signal.into(), text: text.into() }),
            },
            None => match Quantity::parse(text).map_err(|_| wrong())?.value() {
                amount if amount >= 0 => Ok(Amount::Exact(amount as u64)),
                _ => Err(Error::Negative { signal: signal.into(), text: text.into() }),
            },
        }
    }

    /// Zero and 100% disable a threshold.
    pub(super) fn is_off(self) -> bool {
        matches!(self, Amount::Exact(0))
            || matches!(self, Amount::Percent(percent) if percent == 0.0 || percent == 100.0)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Threshold {
    pub signal: Signal,
    pub value: Amount,
    /// How long the threshold must be met before eviction. If zero, pods are evicted at once, without their grace period.
    pub grace: Duration,
    /// The minimum reclaim: how much must be freed beyond the threshold.
    pub reclaim: Amount,
}

impl Threshold {
    pub fn is_hard(&self) -> bool {
        self.grace.is_zero()
    }

    /// Whether less is available than the threshold or, with `reclaimed`, than it and its minimum reclaim.
    pub fn is_passed(&self, seen: &Observations, reclaimed: bool) -> bool {
        let Some(observed) = seen.get(self.signal) else { return false };
        let more = if reclaimed { self.reclaim.of(observed.capacity) } else { 0 };
        self.value.of(observed.capacity).saturating_add(more) > observed.available
    }

    /// Whether the threshold and its minimum reclaim are exceeded by a margin. What is not measured causes no pressure.
    fn has_clear_room(&self, seen: &Observations) -> bool {
        seen.get(self.signal).is_none_or(|Observation { available, capacity }| {
            let value = self.value.of(capacity);
            let margin = value.min(MARGIN_MAX.of(capacity)).max(self.reclaim.of(capacity));
            available >= value.saturating_add(margin)
        })
    }
}

pub type Texts = BTreeMap<String, String>;

/// Reads the settings of these names; an error names the signal.
pub fn parse(hard: &Texts, soft: &Texts, grace: &Texts, reclaim: &Texts) -> Result<Vec<Threshold>, Error> {
    let known = |name: &str| Signal::ALL.into_iter().find(|signal| signal.name() == name);
    for name in [hard, soft, grace, reclaim].into_iter().flat_map(BTreeMap::keys) {
        if known(name).is_none() && !DERIVED.contains(&name.as_str()) {
            return Err(Error::UnknownSignal(name.clone()));
        }
    }
    let mut out = Vec::new();
    for (texts, is_soft) in [(hard, false), (soft, true)] {
        for (name, text) in texts {
            let value = Amount::parse(name, text)?;
            let grace = match grace.get(name) {
                _ if !is_soft => Duration::ZERO,
                Some(text) => {
                    let nanos = apimachinery::duration::parse_nanos(text).and_then(|n| u64::try_from(n).ok());
                    nanos.map(Duration::from_nanos).ok_or_else(|| Error::InvalidGracePeriod(text.clone()))?
                }
                None => {
                    return Err(Error::NoGracePeriod(name.clone()));
                }
            };
            let reclaim = reclaim.get(name).map_or(Ok(Amount::Exact(0)), |text| Amount::parse(name, text))?;
            if let Some(signal) = known(name).filter(|_| !value.is_off()) {
                out.push(Threshold { signal, value, grace, reclaim });
            }
        }
    }
    Ok(out)
}

/// Applies the hard threshold for memory to the pods' cgroup too, whose limit they reach while the machine has its
/// reserved memory left.
pub fn add_allocatable(thresholds: &mut Vec<Threshold>) {
    let hard = thresholds.iter().find(|threshold| threshold.signal == Signal::Memory && threshold.is_hard());
    let derived = hard.map(|hard| Threshold { signal: Signal::AllocatableMemory, ..hard.clone() });
    thresholds.extend(derived);
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Observation {
    pub available: u64,
    pub capacity: u64,
}

/// The observed value of each signal that can be measured.
#[derive(Clone, Debug, Default)]
pub struct Observations(pub Vec<(Signal, Observation)>);

impl Observations {
    pub fn get(&self, signal: Signal) -> Option<Observation> {
        self.0.iter().find(|(s, _)| *s == signal).map(|(_, observation)| *observation)
    }

    /// Adjusts the observations for `bytes` more memory on the machine.
    pub fn with_freed_memory(mut self, bytes: u64) -> Observations {
        let memory = self.0.iter_mut().filter(|(signal, _)| *signal == Signal::Memory);
        memory.for_each(|(_, observed)| observed.available += bytes);
        self
    }

    /// Adjusts the observations for `bytes` more disk usage.
    pub fn with_written(mut self, bytes: u64) -> Observations {
        let disks = self.0.iter_mut().filter(|(signal, _)| signal.resource() == "ephemeral-storage");
        disks.for_each(|(_, observed)| observed.available = observed.available.saturating_sub(bytes));
        self
    }
}

/// Tracks the thresholds over time.
pub struct Watch {
    thresholds: Vec<Threshold>,
    /// The pressure transition period, which keeps a condition from flapping.
    transition: Duration,
    /// Since when each threshold has been met.
    since: Vec<Option<Instant>>,
    /// Whether each threshold is causing evictions; stays set until its minimum reclaim is reached.
    acted_on: Vec<bool>,
    observed: BTreeMap<Condition, Instant>,
    /// Since when all thresholds of a condition have clearly had room.
    room_since: BTreeMap<Condition, Instant>,
    /// When an earlier spell of a condition was last observed.
    earlier: BTreeMap<Condition, Instant>,
}

impl Watch {
    pub fn new(thresholds: Vec<Threshold>, transition: Duration) -> Watch {
        let count = thresholds.len();
        Watch {
            thresholds,
            transition,
            since: vec![None; count],
            acted_on: vec![false; count],
            observed: BTreeMap::new(),
            room_since: BTreeMap::new(),
            earlier: BTreeMap::new(),
        }
    }

    /// Records observations and returns the thresholds that require an eviction, the most urgent first.
    pub fn observe(&mut self, seen: &Observations, now: Instant) -> Vec<Threshold> {
        let mut due = Vec::new();
        for (i, threshold) in self.thresholds.iter().enumerate() {
            let is_passed = threshold.is_passed(seen, self.acted_on[i]);
            self.since[i] = is_passed.then(|| self.since[i].unwrap_or(now));
            if is_passed {
                self.observed.insert(threshold.signal.condition(), now);
            }
            self.acted_on[i] = self.since[i].is_some_and(|since| now - since >= threshold.grace);
            if self.acted_on[i] {
                due.push(threshold.clone());
            }
        }
        due.order_by_key(|threshold| threshold.signal.condition() != Condition::Memory);
        due
    }

    /// Cuts a condition's transition period short if there clearly is room, unless the pressure is a relapse.
    pub fn end_pressure_early(&mut self, seen: &Observations, now: Instant) {
        for condition in [Condition::Memory, Condition::Disk, Condition::Pids] {
            let has_room = self.thresholds_of(condition).all(|threshold| threshold.has_clear_room(seen));
            if !has_room {
                self.room_since.remove(&condition);
            }
            let room_lasts = has_room && now - *self.room_since.entry(condition).or_insert(now) >= ROOM_LASTS;

            let is_relapse = self.earlier.get(&condition).is_some_and(|at| now - *at < RELAPSE_WITHIN);
            if (room_lasts && !is_relapse || !self.has(condition, now))
                && let Some(last) = self.observed.remove(&condition)
            {
                self.earlier.insert(condition, last);
            }
        }
    }

    /// Whether a threshold for memory is met, or its minimum reclaim is not.
    pub fn is_short_of_memory(&self, seen: &Observations) -> bool {
        self.thresholds_of(Condition::Memory).any(|threshold| threshold.is_passed(seen, true))
    }

    fn thresholds_of(&self, condition: Condition) -> impl Iterator<Item = &Threshold> {
        self.thresholds.iter().filter(move |threshold| threshold.signal.condition() == condition)
    }

    /// Whether enough was reclaimed for every threshold.
    pub fn is_resolved(&self, seen: &Observations) -> bool {
        !self.thresholds.iter().any(|threshold| threshold.is_passed(seen, true))
    }

    pub fn pressure(&self, now: Instant) -> Pressure {
        let has = |condition| self.has(condition, now);
        Pressure { memory: has(Condition::Memory), disk: has(Condition::Disk), pids: has(Condition::Pids) }
    }

    fn has(&self, condition: Condition, now: Instant) -> bool {
        self.observed.get(&condition).is_some_and(|at| now - *at < self.transition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(pairs: &[(&str, &str)]) -> Texts {
        pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
    }

    #[test]
    fn settings_are_read_or_refused_by_name() {
        let none = Texts::new();
        let hard =
            texts(&[("memory.available", "100Mi"), ("nodefs.available", "10%"), ("imagefs.available", "0%")]);
        let reclaim = texts(&[("memory.available", "1Gi"), ("containerfs.available", "5%")]);
        let read = parse(&hard, &none, &none, &reclaim).unwrap();
        assert_eq!(read.len(), 2, "{read:?}");
        assert_eq!((read[0].value, read[0].reclaim), (Amount::Exact(100 << 20), Amount::Exact(1 << 30)));
        assert_eq!(read[1].value.of(1000), 100);
        let soft = texts(&[("pid.available", "500")]);
        let read = parse(&none, &soft, &texts(&[("pid.available", "1m30s")]), &none).unwrap();
        assert_eq!(read[0].grace, Duration::from_secs(90));
        for (hard, soft, grace, why) in [
            (&[("memory", "1Gi")][..], &[][..], &[][..], "unsupported eviction signal memory"),
            (&[("memory.available", "lots")], &[], &[], "neither a quantity"),
            (&[("memory.available", "-1Mi")], &[], &[], "must be positive"),
            (&[("nodefs.available", "110%")], &[], &[], "between 0% and 100%"),
            (&[], &[("pid.available", "5")], &[], "grace period must be specified for the soft eviction"),
            (&[], &[("pid.available", "5")], &[("pid.available", "-1s")], "must be a positive value"),
        ] {
            let error = parse(&texts(hard), &texts(soft), &texts(grace), &none).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn pressure_ends_soon_after_there_is_clearly_room_unless_it_is_a_relapse() {
        let (none, signals) = (Texts::new(), [Signal::NodeFs, Signal::Memory, Signal::Pids]);
        let thresholds =
            parse(&texts(&signals.map(|signal| (signal.name(), "5%"))), &none, &none, &none).unwrap();
        let mut watch = Watch::new(thresholds, Duration::from_secs(300));
        let begin = Instant::now();

        for (second, available, has_pressure) in [
            (0, 10, true),
            (10, 99, true),
            (60, 99, true),
            (70, 100, true),
            (90, 100, false),
            (100, 10, true),
            (110, 900, true),
            (399, 900, true),
            (400, 900, false),
            (2000, 10, true),
            (2010, 900, true),
            (2030, 900, false),
        ] {
            let now = begin + Duration::from_secs(second);
            let seen = Observations(
                signals.map(|signal| (signal, Observation { available, capacity: 1000 })).into(),
            );
            watch.observe(&seen, now);
            watch.end_pressure_early(&seen, now);
            let Pressure { memory, disk, pids } = watch.pressure(now);
            assert_eq!([memory, disk, pids], [has_pressure; 3], "second {second}");
        }
    }

    #[test]
    fn thresholds_last_until_enough_is_reclaimed_and_conditions_a_while_longer() {
        let thresholds = parse(
            &texts(&[("nodefs.available", "10%")]),
            &texts(&[("memory.available", "200")]),
            &texts(&[("memory.available", "60s")]),
            &texts(&[("nodefs.available", "5%")]),
        );
        let (mut watch, begin) = (Watch::new(thresholds.unwrap(), Duration::from_secs(300)), Instant::now());
        let free = |memory, disk| {
            let observed = |available| Observation { available, capacity: 1000 };
            Observations(vec![(Signal::Memory, observed(memory)), (Signal::NodeFs, observed(disk))])
        };
        // Seconds, free memory, free disk; then the expected thresholds and conditions.
        for (second, memory, disk, due, pressure) in [
            (0, 500, 500, vec![], ""),
            (10, 199, 500, vec![], "memory"),
            (20, 500, 500, vec![], "memory"),
            (30, 199, 99, vec![Signal::NodeFs], "memory disk"),
            (40, 199, 120, vec![Signal::NodeFs], "memory disk"),
            (90, 199, 149, vec![Signal::Memory, Signal::NodeFs], "memory disk"),
            (100, 500, 150, vec![], "memory disk"),
            (110, 500, 120, vec![], "memory disk"),
            (389, 500, 120, vec![], "memory disk"),
            (390, 500, 120, vec![], ""),
        ] {
            let now = begin + Duration::from_secs(second);
            let signals: Vec<Signal> =
                watch.observe(&free(memory, disk), now).iter().map(|t| t.signal).collect();
            assert_eq!(signals, due, "second {second}");
            let shown = watch.pressure(now);
            let names = [(shown.memory, "memory"), (shown.disk, "disk")];
            let names: Vec<&str> = names.into_iter().filter(|(is, _)| *is).map(|(_, name)| name).collect();
            assert_eq!(names.join(" "), pressure, "second {second}");
        }
        assert!(!watch.is_resolved(&free(500, 149)));
        assert!(watch.is_resolved(&free(500, 150)));
        assert!(!watch.is_resolved(&free(500, 150).with_written(1)));
    }

    #[test]
    fn pods_that_near_their_common_memory_limit_cause_memory_pressure() {
        let (hard, none) = (Texts::from([("memory.available".to_owned(), "100".to_owned())]), Texts::new());
        let mut thresholds = super::parse(&hard, &none, &none, &none).unwrap();
        add_allocatable(&mut thresholds);
        let (mut watch, now) = (Watch::new(thresholds, Duration::from_secs(1)), Instant::now());
        let left = |available| Observation { available, capacity: 1000 };
        let due = watch.observe(
            &Observations(vec![(Signal::Memory, left(500)), (Signal::AllocatableMemory, left(99))]),
            now,
        );
        assert!(
            matches!(&due[..], [only] if only.signal == Signal::AllocatableMemory)
                && watch.pressure(now).memory
        );
    }
}
