//! What clients do in a simulated cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etcd::{Engine, Put};
use futures::StreamExt;
use storage::{Change, Error, Event, Expect, KeyRange, RangeRequest, Store, WriteOutcome, WriteRequest};

use super::cluster::{CALL_TIMEOUT, Cluster};
use super::history::{Action, History, Outcome};

const KEYS: u64 = 4;
/// The longer TTL is always checkpointed, and the shorter one at times.
const LEASE_SECONDS: [i64; 2] = [3, 8];

/// Makes a call to some member; `None` when the outcome is unknown.
async fn ask<T, F>(cluster: &Cluster, call: impl FnOnce(Engine) -> F) -> Option<T>
where
    F: Future<Output = Result<T, Error>>,
{
    let (engine, life) = cluster.any()?;
    let requested = async {
        life.wake().await?;
        let answer = call(engine).await.ok()?;
        // A crash loses the response, and a pause delays it.
        life.wake().await?;
        Some(answer)
    };
    tokio::time::timeout(2 * CALL_TIMEOUT, requested).await.ok().flatten()
}

/// Reads and writes a few keys until the history ends.
pub async fn work(id: u64, cluster: Cluster, history: Arc<History>) {
    let dice = cluster.dice().clone();
    // The last revision that this client knows of each key.
    let mut known = vec![0; KEYS as usize];
    let mut count = 0;
    while !history.has_ended() {
        tokio::time::sleep(Duration::from_millis(dice.below(60))).await;
        let at = dice.below(KEYS) as usize;
        let key = format!("/k{at}");
        let kind = dice.below(10);
        if kind < 4 {
            let begun = history.begin(Action::Read { key: key.clone() });
            let read =
                ask(
                    &cluster,
                    |engine| async move { engine.range(RangeRequest::new(KeyRange::key(key))).await },
                )
                .await;
            if let Some(found) = read {
                known[at] = found.kvs.first().map_or(0, |kv| kv.mod_revision);
                let value = found.kvs.first().map(|kv| (kv.value.clone(), kv.mod_revision));
                history.finish(begun, Outcome::Found { value, revision: found.revision });
            }
            continue;
        }
        count += 1;
        let value = (kind < 9).then(|| format!("{id}-{count}"));
        let expect = match (dice.below(3), known[at]) {
            (0, _) => Expect::Anything,
            (_, 0) => Expect::Absent,
            (_, revision) => Expect::ModRevision(revision),
        };
        let change = match &value {
            Some(value) => Change::Put { value: value.clone().into(), lease: 0 },
            None => Change::Delete,
        };
        let begun = history.begin(Action::Write { key: key.clone(), value, expect });
        let request = WriteRequest { key: key.into(), expect, change };
        match ask(&cluster, |engine| async move { engine.write(request).await }).await {
            Some(WriteOutcome::Written { revision }) => {
                known[at] = revision;
                history.finish(begun, Outcome::Written { revision });
            }
            Some(WriteOutcome::Unmet { current, revision }) => {
                known[at] = current.as_ref().map_or(0, |kv| kv.mod_revision);
                let value = current.map(|kv| (kv.value.clone(), kv.mod_revision));
                history.finish(begun, Outcome::Unmet { value, revision });
            }
            None => {}
        }
    }
}

/// Watches one member, and resumes on another when the watch ends.
pub async fn watch(cluster: Cluster, history: Arc<History>) {
    let range = KeyRange::prefix("/k");
    let mut next = 2;
    while !history.has_ended() {
        tokio::time::sleep(Duration::from_millis(10)).await;
        let Some((engine, life)) = cluster.any() else { continue };
        let Ok(mut events) = engine.watch(range.clone(), next).await else { continue };
        drop(engine);
        let until = tokio::time::Instant::now() + Duration::from_millis(cluster.dice().below(4000));
        while let Ok(Some(Ok(batch))) = tokio::time::timeout_at(until, events.next()).await {
            if !life.alive.load(Ordering::Relaxed) {
                break;
            }
            next = batch.revision + 1;
            history.watched(batch);
        }
    }
}

/// Keeps leases alive for a while and checks that their keys are not deleted early.
pub async fn hold_leases(cluster: Cluster, history: Arc<History>) {
    let dice = cluster.dice().clone();
    for lease in 1.. {
        if history.has_ended() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        let seconds = LEASE_SECONDS[dice.below(2) as usize];
        let time = Duration::from_secs(seconds as u64);
        let mut sure_until = tokio::time::Instant::now() + time;
        if ask(&cluster, |engine| async move { engine.grant(lease, seconds).await }).await.is_none() {
            continue;
        }
        let key = format!("/lease/{lease}");
        let put = Put { lease, ..Put::new(key.clone().into(), "held".into()) };
        if ask(&cluster, |engine| async move { engine.put(put).await }).await.is_none() {
            continue;
        }
        let renewals = dice.below(6);
        for _ in 0..renewals {
            tokio::time::sleep(time.mul_f64(dice.below(100) as f64 / 100.0)).await;
            let requested = tokio::time::Instant::now();
            if requested >= sure_until {
                break;
            }
            if ask(&cluster, |engine| async move { engine.renew(lease).await }).await.is_some() {
                sure_until = requested + time;
            }
        }
        let range = KeyRange::key(key);
        let looked = |engine: Engine| {
            let range = range.clone();
            async move {
                // What this member knows is enough: a key that is gone anywhere was deleted.
                let batch = engine.watch(range, 2).await?.next().await;
                let events = batch.and_then(Result::ok).map(|batch| batch.events).unwrap_or_default();
                Ok::<_, Error>(events.iter().any(|event| matches!(event, Event::Delete { .. })))
            }
        };
        while tokio::time::Instant::now() < sure_until {
            let is_gone = ask(&cluster, looked).await.unwrap_or(false);
            let now = tokio::time::Instant::now();
            assert!(!is_gone || now >= sure_until, "lease {lease} ended {:?} early", sure_until - now);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
