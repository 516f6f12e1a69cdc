//! Compares the runtime with what the workers know of it, now and then. Events get lost when the runtime restarts, and a
//! call that has timed out may still create something.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cri::POD_UID_LABEL;
use cri::api::{ContainerState, PodSandboxState};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::pod::Dependencies;

const PERIOD: Duration = Duration::from_secs(60);
/// No worker can act without the lists. After this long the node is not ready, so that its pods go elsewhere.
const UNLISTED_MAX: Duration = Duration::from_secs(180);
/// The period from then on, so that the node is soon ready again.
const RETRY: Duration = Duration::from_secs(2);

/// Notifies `orphans` when the runtime has something of an unknown pod.
pub async fn run(deps: Arc<Dependencies>, orphans: Arc<Notify>) {
    let (mut listed_at, mut period) = (Instant::now(), PERIOD);
    while deps.tasks.pause(period).await {
        let problem = match deps.tasks.shutdown.run_until_cancelled(compare(&deps)).await {
            None => return,
            Some(Ok(has_orphans)) => {
                if has_orphans {
                    orphans.notify_one();
                }
                listed_at = Instant::now();
                None
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "failed to list the runtime's containers");
                (listed_at.elapsed() >= UNLISTED_MAX)
                    .then(|| format!("container runtime does not list its pods: {error}"))
            }
        };
        period = if problem.is_some() { RETRY } else { PERIOD };
        if std::mem::replace(&mut *deps.node.listing_problem.lock(), problem.clone()) != problem {
            deps.node.changed.notify_one();
        }
    }
}

/// Wakes the workers that are behind. Returns whether there are orphans.
async fn compare(deps: &Dependencies) -> cri::Result<bool> {
    let (sandboxes, containers) =
        (deps.cri.list_sandboxes(None).await?, deps.cri.list_containers(None).await?);
    let sandboxes = sandboxes.iter().map(|s| (&s.labels, &s.id, s.state() == PodSandboxState::Ready));
    let containers = containers.iter().map(|c| (&c.labels, &c.id, c.state() == ContainerState::Running));
    let mut by_pod: BTreeMap<&String, BTreeSet<(&String, bool)>> = BTreeMap::new();
    for (labels, id, runs) in sandboxes.chain(containers) {
        if let Some(uid) = labels.get(POD_UID_LABEL) {
            by_pod.entry(uid).or_default().insert((id, runs));
        }
    }
    for handle in deps.pods.list() {
        let observed = handle.observed();
        let sandboxes = observed.sandboxes.iter().map(|s| (&s.id, s.ready));
        let known: BTreeSet<_> =
            sandboxes.chain(observed.instances.iter().map(|i| (&i.id, i.running()))).collect();
        if by_pod.get(&handle.uid).map_or(!known.is_empty(), |listed| *listed != known) {
            handle.observe_again();
        }
    }
    Ok(by_pod.keys().any(|uid| deps.pods.get(uid).is_none()))
}
