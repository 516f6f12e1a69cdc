//! Eviction settings.

use std::time::Duration;

use crate::model::thresholds::{self, Texts, Threshold};

/// Eviction settings other than the hard thresholds. Maps are keyed by signal.
#[derive(Clone, Debug)]
pub struct Eviction {
    pub soft: Texts,
    pub soft_grace_period: Texts,
    pub minimum_reclaim: Texts,
    /// The maximum grace period for soft evictions, in seconds.
    pub pod_grace_max: i64,
    /// How long a pressure condition stays set after the pressure ends.
    pub transition: Duration,
    /// Whether pressure ends sooner if there is clearly room again. An explicit `transition` turns this off.
    pub ends_pressure_early: bool,
    /// Whether the user has set the hard threshold for memory, or has turned it off.
    pub has_chosen_memory_threshold: bool,
}

impl Default for Eviction {
    fn default() -> Eviction {
        Eviction {
            soft: Texts::new(),
            soft_grace_period: Texts::new(),
            minimum_reclaim: Texts::new(),
            pod_grace_max: 0,
            transition: Duration::from_secs(300),
            ends_pressure_early: false,
            has_chosen_memory_threshold: false,
        }
    }
}

impl Eviction {
    pub fn thresholds(&self, hard: &Texts) -> Result<Vec<Threshold>, thresholds::Error> {
        thresholds::parse(hard, &self.soft, &self.soft_grace_period, &self.minimum_reclaim)
    }

    /// The signals that are configured, but have no thresholds of their own.
    pub(super) fn ignored_signals(&self, hard: &Texts) -> Vec<&'static str> {
        let all = [hard, &self.soft, &self.soft_grace_period, &self.minimum_reclaim];
        let is_set = |signal: &&str| all.iter().any(|texts| texts.contains_key(*signal));
        thresholds::DERIVED.into_iter().filter(is_set).collect()
    }
}
