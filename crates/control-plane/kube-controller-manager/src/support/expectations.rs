//! Expectations: a controller's own writes that the informers have not observed yet. Syncing before they do would
//! repeat them, or miss that they are out of date.

use std::collections::{HashMap, HashSet};
use std::fmt::Debug;
use std::time::Duration;

use client::Delta;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::Context;

/// After this long an expectation counts as met: the informer may have missed an add and its delete.
const TIMEOUT: Duration = Duration::from_secs(300);

/// How often a controller whose expectations are not met looks again, since no event announces the timeout.
pub(crate) const RECHECK: Duration = Duration::from_secs(30);

/// An informer that went back in time has listed from a lagging server. If it stays there this long, the store was
/// restored from a snapshot.
const RESTORED_AFTER: Duration = Duration::from_secs(60);

struct Expected {
    creations: usize,
    /// UIDs.
    deletions: HashSet<String>,
    since: Instant,
    written: Written,
}

#[derive(Clone, Copy, Default)]
struct Written {
    /// Of the last pod that was written. An informer that has not reached it is behind, however long ago that was.
    revision: u64,
    /// The informer's revision at the last check.
    observed: u64,
    /// When the informer was seen to go back.
    fell: Option<Instant>,
}

impl Written {
    fn is_reached(&mut self, observed: u64, now: Instant) -> bool {
        if observed < self.observed {
            self.fell = Some(now);
        }
        self.observed = observed;
        if observed >= self.revision {
            self.fell = None;
        } else if self.fell.is_some_and(|fell| now.duration_since(fell) >= RESTORED_AFTER) {
            (self.revision, self.fell) = (0, None);
        }
        observed >= self.revision
    }
}

/// Expectations by controller key.
#[derive(Default)]
pub(crate) struct Expectations {
    by_key: Mutex<HashMap<String, Expected>>,
}

impl Expectations {
    pub(crate) fn expect_creations(&self, key: &str, count: usize) {
        self.set(key, count, HashSet::new());
    }

    pub(crate) fn expect_deletions(&self, key: &str, uids: impl IntoIterator<Item = String>) {
        self.set(key, 0, uids.into_iter().collect());
    }

    /// Both at once, for controllers that create and delete in one go.
    pub(crate) fn set(&self, key: &str, creations: usize, deletions: HashSet<String>) {
        let mut by_key = self.by_key.lock();
        let written = by_key.get(key).map(|earlier| earlier.written).unwrap_or_default();
        by_key.insert(key.to_owned(), Expected { creations, deletions, since: Instant::now(), written });
    }

    /// Records a pod that the API server has created or changed.
    pub(crate) fn wrote(&self, key: &str, pod: &ObjectMeta) {
        let none = || Expected {
            creations: 0,
            deletions: HashSet::new(),
            since: Instant::now(),
            written: Written::default(),
        };
        let mut by_key = self.by_key.lock();
        let expected = by_key.entry(key.to_owned()).or_insert_with(none);
        expected.written.revision = expected.written.revision.max(revision(pod));
    }

    pub(crate) fn creation_observed(&self, key: &str) {
        if let Some(expected) = self.by_key.lock().get_mut(key) {
            expected.creations = expected.creations.saturating_sub(1);
        }
    }

    pub(crate) fn deletion_observed(&self, key: &str, uid: &str) {
        if let Some(expected) = self.by_key.lock().get_mut(key) {
            expected.deletions.remove(uid);
        }
    }

    /// A pod can be new to the informer and terminating at once, after a watch was interrupted.
    pub(crate) fn observe(&self, key: &str, delta: &Delta) {
        if matches!(delta, Delta::Added(_)) {
            self.creation_observed(key);
        }
        if matches!(delta, Delta::Deleted(_)) || delta.object().attributes.deleting {
            self.deletion_observed(key, delta.object().uid());
        }
    }

    /// `observed` is the revision of the informer of pods.
    pub(crate) fn satisfied(&self, key: &str, observed: u64) -> bool {
        self.by_key.lock().get_mut(key).is_none_or(|e| {
            e.written.is_reached(observed, Instant::now())
                && ((e.creations == 0 && e.deletions.is_empty()) || e.since.elapsed() > TIMEOUT)
        })
    }

    pub(crate) fn forget(&self, key: &str) {
        self.by_key.lock().remove(key);
    }
}

/// The revision of the last write of each object, until its informer has caught up.
#[derive(Default)]
pub(crate) struct OwnWrites(Mutex<HashMap<String, (u64, Instant)>>);

impl OwnWrites {
    pub(crate) fn record(&self, key: &str, written: &ObjectMeta) {
        self.0.lock().insert(key.to_owned(), (revision(written), Instant::now()));
    }

    /// As [`OwnWrites::is_after`], for an object whose old copy would create or delete pods. At the timeout the API
    /// server decides: either the cache still lags, or a restore has undone the write.
    pub(crate) async fn lags<K>(&self, ctx: &Context, key: &str, cached: &K) -> kube::Result<bool>
    where
        K: kube::Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + Debug
            + DeserializeOwned,
    {
        let meta = cached.meta();
        let written = self.0.lock().get(key).copied();
        let Some((_, at)) = written.filter(|(wrote, _)| revision(meta) < *wrote) else { return Ok(false) };
        if at.elapsed() < TIMEOUT {
            return Ok(true);
        }
        let api = ctx.client.namespaced::<K>(meta.namespace.as_deref().unwrap_or_default());
        let Some(live) = api.get_opt(meta.name.as_deref().unwrap_or_default()).await? else {
            return Ok(true);
        };
        self.record(key, live.meta());
        Ok(revision(meta) < revision(live.meta()))
    }

    /// Whether the last write came after this revision.
    pub(crate) fn is_after(&self, key: &str, observed: u64) -> bool {
        let mut writes = self.0.lock();
        let stale = writes.get(key).is_some_and(|(wrote, at)| observed < *wrote && at.elapsed() < TIMEOUT);
        if !stale {
            writes.remove(key);
        }
        stale
    }

    pub(crate) fn forget(&self, key: &str) {
        self.0.lock().remove(key);
    }
}

pub(crate) fn revision(metadata: &ObjectMeta) -> u64 {
    metadata.resource_version.as_deref().and_then(|v| v.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn satisfied_once_all_changes_are_observed() {
        let e = Expectations::default();
        assert!(e.satisfied("a", 1));
        e.expect_creations("a", 2);
        e.creation_observed("a");
        assert!(!e.satisfied("a", 1));
        e.creation_observed("a");
        assert!(e.satisfied("a", 1));
        e.expect_deletions("a", ["u".to_owned()]);
        e.deletion_observed("a", "other");
        assert!(!e.satisfied("a", 1));
        e.deletion_observed("a", "u");
        e.deletion_observed("a", "u");
        assert!(e.satisfied("a", 1));
    }

    #[test]
    fn a_pod_that_is_first_seen_terminating_was_created() {
        let body = r#"{"metadata":{"name":"p","deletionTimestamp":"2026-01-01T00:00:00Z"}}"#;
        let pod = apimachinery::object::Encoded::new(body.into(), 1, |_| Vec::new()).unwrap();
        let e = Expectations::default();
        e.expect_creations("a", 1);
        e.observe("a", &Delta::Added(pod.into()));
        assert!(e.satisfied("a", 1));
    }

    #[test]
    fn an_informer_that_is_behind_a_created_pod_satisfies_nothing() {
        let e = Expectations::default();
        e.expect_creations("a", 1);
        e.wrote("a", &ObjectMeta { resource_version: Some("7".into()), ..ObjectMeta::default() });
        // As when a Job fails before its new pod is seen.
        e.expect_deletions("a", []);
        assert!(!e.satisfied("a", 6));
        assert!(e.satisfied("a", 7));
    }

    #[test]
    fn only_a_revision_that_a_restore_has_undone_is_given_up() {
        // The second of a check, the informer's revision, and whether revision 70 counts as reached.
        let lagging = [(0, 68, false), (900, 69, false), (901, 70, true)];
        let relisted = [(0, 70, true), (1, 60, false), (2, 70, true), (900, 60, false)];
        let restored = [(0, 70, true), (1, 5, false), (31, 6, false), (61, 7, true), (62, 7, true)];
        for checks in [&lagging[..], &relisted[..], &restored[..]] {
            let (mut written, start) = (Written { revision: 70, ..Written::default() }, Instant::now());
            for &(second, observed, want) in checks {
                let now = start + Duration::from_secs(second);
                assert_eq!(written.is_reached(observed, now), want, "{checks:?} {second}");
            }
        }
    }

    #[tokio::test]
    async fn an_old_copy_is_used_after_the_timeout_only_if_the_server_has_no_newer_one() {
        use k8s_openapi::api::batch::v1::Job;
        use serde_json::json;

        let job =
            |version: &str| json!({"metadata": {"namespace": "n", "name": "j", "resourceVersion": version}});
        let cached: Job = apimachinery::object::typed(&job("5")).unwrap();
        let api = crate::support::fake_api::FakeApi::with(Vec::new()).await;
        for (live, want) in [("9", true), ("5", false)] {
            let writes = OwnWrites::default();
            writes.0.lock().insert("j".to_owned(), (9, Instant::now() - TIMEOUT));
            let serve = async {
                api.next("GET /apis/batch/v1/namespaces/n/jobs/j").await.answer(200, &job(live)).await;
            };
            let (lags, ()) = tokio::join!(writes.lags(&api.ctx, "j", &cached), serve);
            assert_eq!(lags.unwrap(), want, "{live}");
            assert_eq!(writes.lags(&api.ctx, "j", &cached).await.unwrap(), want, "{live}");
        }
    }
}
