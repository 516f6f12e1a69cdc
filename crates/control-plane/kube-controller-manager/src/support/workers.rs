//! The workers of a controller. They report a request that its role does not allow as a Warning event, because
//! retries cannot help, and the object would otherwise be stuck with no visible reason.

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use client::{Informer, WorkQueue, reference_to};
use futures::TryFutureExt;
use k8s_openapi::api::core::v1::ObjectReference;

use super::errors::message;
use crate::Context;

/// Part of every refusal by an authorizer. Admission also answers 403, as for a full quota, and controllers report
/// that with upstream's events, such as `FailedCreate`.
const UNAUTHORIZED: &str = "forbidden: User \"";

/// Finds the object that a key of a work queue names.
type Subject<K> = Box<dyn Fn(&K) -> Option<ObjectReference> + Send + Sync>;

/// The controller that workers belong to, and the objects that get their events.
pub(crate) struct Scope<K> {
    ctx: Context,
    subject: Subject<K>,
}

impl Context {
    /// For workers whose events go to the controller's service account.
    pub(crate) fn scope<K>(&self) -> Scope<K> {
        Scope { ctx: self.clone(), subject: Box::new(|_| None) }
    }

    /// For workers whose keys name the objects of `informer`, which get the events.
    pub(crate) fn scope_of<O: kube::Resource<DynamicType = ()>>(
        &self,
        informer: &Informer<O>,
    ) -> Scope<String> {
        let objects = client::RawInformer::clone(informer);
        let api_version = O::api_version(&()).into_owned();
        let kind = O::kind(&()).into_owned();

        let subject = move |key: &String| Some(reference_to(&*objects.get_key(key)?, &api_version, &kind));
        Scope { ctx: self.clone(), subject: Box::new(subject) }
    }
}

impl<K> Scope<K> {
    fn report(&self, key: &K, error: &anyhow::Error) {
        let Some(refusal) = refusal(error) else { return };

        let subject = (self.subject)(key).unwrap_or_else(|| ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("ServiceAccount".to_owned()),
            namespace: Some("kube-system".to_owned()),
            name: Some(self.ctx.account.to_owned()),
            ..ObjectReference::default()
        });
        self.ctx.refusals.warning(&subject, "Forbidden", refusal);
    }
}

/// The authorizer's message, if that is the cause of `error`.
fn refusal(error: &anyhow::Error) -> Option<String> {
    let mut texts =
        error.chain().map(|cause| cause.downcast_ref().map_or_else(|| cause.to_string(), message));
    texts.find(|text| text.contains(UNAUTHORIZED))
}

/// As [`client::run_workers`], until the controller stops.
pub(crate) async fn run_workers<K, F, Fut, E>(queue: WorkQueue<K>, n: usize, scope: Scope<K>, work: F)
where
    K: Clone + Eq + Hash + Debug + Send + Sync + 'static,
    F: Fn(K) -> Fut,
    Fut: Future<Output = Result<Option<Duration>, E>> + Send + 'static,
    E: Into<anyhow::Error> + 'static,
{
    let shutdown = scope.ctx.shutdown.clone();
    let scope = Arc::new(scope);

    client::run_workers(queue, n, shutdown, move |key: K| {
        let scope = scope.clone();
        work(key.clone()).map_err(move |error| {
            let error: anyhow::Error = error.into();
            scope.report(&key, &error);
            error
        })
    })
    .await;
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::StatefulSet;
    use serde_json::json;

    use super::*;
    use crate::support::fake_api::FakeApi;

    const REFUSAL: &str = r#"persistentvolumeclaims "data" is forbidden: User "a" cannot update resource"#;

    fn forbidden(message: &str) -> kube::Error {
        kube::Error::Api(kube::core::Status::failure(message, "Forbidden").with_code(403).into())
    }

    #[tokio::test]
    async fn a_refused_request_becomes_a_warning_about_the_object_or_else_the_service_account() {
        let set = json!({"metadata": {"namespace": "default", "name": "db", "uid": "set"}});
        for (key, namespace, kind, name) in [
            ("default/db", "default", "StatefulSet", "db"),
            ("default/gone", "kube-system", "ServiceAccount", "test"),
        ] {
            let api = FakeApi::with(vec![("statefulsets", set.clone())]).await;
            let sets = api.ctx.client.informer::<StatefulSet>();
            sets.synced().await;

            let queue = WorkQueue::new();
            queue.add(key.to_owned());
            tokio::spawn(run_workers(queue, 1, api.ctx.scope_of(&sets), |_| async {
                Err(forbidden(REFUSAL))
            }));

            let event = api.expect(&format!("POST /api/v1/namespaces/{namespace}/events")).await;
            let subject = &event.body["involvedObject"];
            assert_eq!([&subject["kind"], &subject["name"]], [kind, name]);
            assert_eq!(event.accept_event().await, format!("Warning Forbidden {REFUSAL}"));
            api.ctx.shutdown.cancel();
        }
    }

    #[test]
    fn only_an_authorizers_refusal_is_reported() {
        let wrapped = anyhow::Error::new(client::ApiError::from(forbidden(REFUSAL))).context("write");
        assert_eq!(refusal(&wrapped).as_deref(), Some(REFUSAL));
        assert_eq!(refusal(&forbidden(r#"pods "p" is forbidden: exceeded quota"#).into()), None);
    }
}
