//! Forgets old revisions, in the store and in the watch cache.

use std::sync::Arc;
use std::time::Duration;

use storage::Revision;
use tokio_util::sync::CancellationToken;

use super::Registry;

/// History is kept for two to three of these, so for at least the five minutes that upstream promises.
const INTERVAL: Duration = Duration::from_secs(150);

/// Compacts to where the store stood two intervals ago, every interval, until `shutdown`. Other periodic clean-ups go
/// into `clean_up`, so that they do not wake an idle server again.
pub async fn run(registry: Arc<Registry>, clean_up: impl Fn(), shutdown: CancellationToken) {
    let mut schedule = Schedule::default();
    while shutdown.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        if let Err(error) = compact(&registry, &mut schedule).await {
            tracing::warn!(%error, "failed to compact the datastore; old revisions use space until the next compaction");
        }
        clean_up();
        registry.cache.freed().notify_one();
    }
}

async fn compact(registry: &Registry, schedule: &mut Schedule) -> Result<(), storage::Error> {
    let Some(revision) = schedule.tick(registry.store.revision().await?) else { return Ok(()) };
    match registry.store.compact(revision).await {
        // Another server of the cluster may have been here.
        Ok(()) | Err(storage::Error::Compacted { .. }) => schedule.compacted = revision,
        Err(error) => return Err(error),
    }
    registry.cache.expire_history(revision as u64);
    Ok(())
}

#[derive(Default)]
struct Schedule {
    /// The store's revisions at the last two ticks, the older one first.
    earlier: [Revision; 2],
    compacted: Revision,
}

impl Schedule {
    /// The revision to compact to, unless that is done already.
    fn tick(&mut self, now: Revision) -> Option<Revision> {
        let [due, next] = self.earlier;
        self.earlier = [next, now];
        (due > self.compacted).then_some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_without_new_writes_is_compacted_once() {
        let mut schedule = Schedule::default();
        assert_eq!([5, 9, 9, 9].map(|now| schedule.tick(now)), [None, None, Some(5), Some(9)]);
        schedule.compacted = 9;
        assert_eq!(schedule.tick(9), None);
    }
}
