//! Measures the round trips to the other members.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::WeakEngine;
use crate::Engine;

const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// A measurement is the fastest of so many calls, because a lost packet, a new connection or a busy moment slows one.
const CALLS_MAX: usize = 3;
/// A round trip this short changes no timeout, so a single call is enough.
const NEGLIGIBLE: Duration = Duration::from_millis(20);

impl WeakEngine {
    /// Keeps [`Engine::round_trip`] current, until the engine is closed.
    pub async fn measure_round_trips(self) {
        while let Some(engine) = self.upgrade() {
            let own = engine.shared.member.load(Ordering::Relaxed);
            let others = engine.members().into_iter().filter(|record| record.id != own);
            futures::future::join_all(others.map(|record| engine.measure_round_trip(record.id))).await;

            drop(engine);
            sleep(MEASURE_EVERY).await;
        }
    }
}

impl Engine {
    /// The latest measured round trip to another member; `None` if it did not answer.
    pub fn round_trip(&self, member: u64) -> Option<Duration> {
        self.shared.round_trips.get(member)
    }

    async fn measure_round_trip(&self, member: u64) {
        let Ok(network) = self.network() else { return };
        let mut fastest = Duration::MAX;
        for _ in 0..CALLS_MAX {
            let begun = Instant::now();
            let call = network.call(member, json!({ "here": true }));
            if !matches!(timeout(self.shared.options.read_timeout, call).await, Ok(Ok(_))) {
                return self.shared.round_trips.set(member, None);
            }

            fastest = fastest.min(begun.elapsed());
            if fastest <= NEGLIGIBLE {
                break;
            }
        }
        self.shared.round_trips.set(member, Some(fastest));
        self.metrics().peers.round_trip(member, fastest);
    }
}
