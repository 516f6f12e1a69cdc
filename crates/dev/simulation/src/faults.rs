//! How often things go wrong. Each seed has its own rates, many of them zero: some bugs need one fault without the others.

use std::time::Duration;

use crate::chance::one_of;

const LAG_MAX: Duration = Duration::from_secs(6);
/// How far an API server's watch cache can be behind the store.
pub const CACHE_LAG_MAX: Duration = Duration::from_millis(500);
/// Every informer has shown a change after this time: its lag, a relist, and the sync that was under way.
pub const STALE_FOR: Duration = Duration::from_secs(20);

/// Probabilities, but for `lag` and the crashes that are left.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// A write does not reach the API server; reads fail a quarter as often.
    pub refused: f64,
    /// A write takes effect, and its client gets an error.
    pub answer_lost: f64,
    /// A client hangs up, so that its request is dropped at one of its waits.
    pub hang_ups: f64,
    /// A request or its answer takes up to half a second.
    pub slow: f64,
    /// The store reports an error, before or after it has made a write.
    pub store_fails: f64,
    /// A write reaches an API server's watch cache late, and so do those after it.
    pub cache_lags: f64,
    /// An API server dies at a write.
    pub server_crashes: f64,
    pub server_crashes_left: u32,
    /// An event reaches an informer up to `lag` late, and so do those after it.
    pub lags: f64,
    pub lag: Duration,
    /// An informer misses an event, and lists again.
    pub relists: f64,
    /// The controller manager or the scheduler dies at a write.
    pub crashes: f64,
    pub crashes_left: u32,
    /// A Job's pod fails.
    pub task_fails: f64,
}

impl Faults {
    pub fn random() -> Faults {
        Faults {
            refused: one_of([0.0, 0.03, 0.2]),
            answer_lost: one_of([0.0, 0.03, 0.15]),
            hang_ups: one_of([0.0, 0.03, 0.2]),
            slow: one_of([0.0, 0.05, 0.3]),
            store_fails: one_of([0.0, 0.0, 0.03]),
            cache_lags: one_of([0.0, 0.1, 0.5]),
            server_crashes: one_of([0.0, 0.0, 0.02]),
            server_crashes_left: 2,
            lags: one_of([0.0, 0.05, 0.2, 0.6]),
            lag: one_of([LAG_MAX / 100, LAG_MAX / 6, LAG_MAX]),
            relists: one_of([0.0, 0.02, 0.1]),
            crashes: one_of([0.0, 0.01, 0.03]),
            crashes_left: 3,
            task_fails: one_of([0.0, 0.2, 0.5]),
        }
    }
}
