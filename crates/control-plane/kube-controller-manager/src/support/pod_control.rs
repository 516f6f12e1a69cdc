//! Creates and deletes pods for a controller and records the events.

use std::future::Future;

use client::{EventRecorder, Resource};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{ObjectReference, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::Context;
use crate::support::decoding::{self, Saved};
use crate::support::deletion;
use crate::support::errors::{ApiError, message};
use crate::support::ownership::Owner;

const NAME_MAX: usize = 253;

/// A pod of `template`, named after and controlled by `owner`.
pub(crate) fn pod_from_template(template: &PodTemplateSpec, owner: &Owner) -> Pod {
    let meta = template.metadata.clone().unwrap_or_default();
    // The API server shortens it. Cut here, it could end in a dot, which is refused.
    let prefix = if owner.name.len() < NAME_MAX { format!("{}-", owner.name) } else { owner.name.clone() };
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(prefix),
            namespace: Some(owner.namespace.clone()),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![owner.reference()]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

pub(crate) async fn create_pod(
    ctx: &Context,
    recorder: &EventRecorder,
    regarding: &ObjectReference,
    pod: &Pod,
) -> kube::Result<Saved> {
    match decoding::save(&ctx.client.kube(), pod).await {
        Ok(created) => {
            let name = created.metadata.name.as_deref().unwrap_or_default();
            recorder.normal(regarding, "SuccessfulCreate", format!("Created pod: {name}"));
            Ok(created)
        }
        Err(error) => {
            if !error.is_namespace_terminating() {
                recorder.warning(regarding, "FailedCreate", format!("Error creating: {}", message(&error)));
            }
            Err(error)
        }
    }
}

/// Deletes a pod of the namespace of `regarding`; returns a 404 error if it no longer exists.
pub(crate) async fn delete_pod(
    ctx: &Context,
    recorder: &EventRecorder,
    regarding: &ObjectReference,
    name: &str,
    uid: &str,
) -> kube::Result<()> {
    delete_pod_at(ctx, recorder, regarding, name, uid, None).await
}

/// As [`delete_pod`]. With a resource `version`, it returns a 409 error if the pod has changed since.
pub(crate) async fn delete_pod_at(
    ctx: &Context,
    recorder: &EventRecorder,
    regarding: &ObjectReference,
    name: &str,
    uid: &str,
    version: Option<u64>,
) -> kube::Result<()> {
    let expected = ObjectMeta {
        uid: Some(uid.to_owned()),
        resource_version: version.map(|version| version.to_string()),
        ..ObjectMeta::default()
    };

    let pods = kube::core::Request::new(Resource::of::<Pod>().path(regarding.namespace.as_deref()));
    let request = pods.delete(name, &deletion::if_unchanged(&expected));
    match ctx.client.write(request.map_err(kube::Error::BuildRequest)?).await {
        Ok(()) => {
            recorder.normal(regarding, "SuccessfulDelete", format!("Deleted pod: {name}"));
            Ok(())
        }
        Err(error) => {
            if !error.is_not_found() && !error.is_conflict() {
                recorder.warning(regarding, "FailedDelete", format!("Error deleting: {}", message(&error)));
            }
            Err(error)
        }
    }
}

/// Runs `count` calls in batches that double while all succeed, so that a systematic error costs only one call.
/// Returns the number of successes and the first error.
pub(crate) async fn slow_start<F, Fut, E>(count: usize, call: F) -> (usize, Option<E>)
where
    F: Fn(usize) -> Fut,
    Fut: Future<Output = Result<(), E>>,
{
    let (mut done, mut size) = (0, 1.min(count));
    while size > 0 {
        let mut batch: FuturesUnordered<Fut> = (done..done + size).map(&call).collect();
        let mut succeeded = 0;
        let mut failure = None;
        while let Some(result) = batch.next().await {
            match result {
                Ok(()) => succeeded += 1,
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        done += succeeded;
        if failure.is_some() {
            return (done, failure);
        }
        size = (size * 2).min(count - done);
    }
    (done, None)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn batches_double_until_something_fails() {
        for (count, fails_at, want_calls, want_done) in
            [(10, 99, 10, 10), (10, 0, 1, 0), (10, 2, 3, 2), (0, 0, 0, 0), (100, 5, 7, 6)]
        {
            let calls = RefCell::new(0);
            let (done, error) = slow_start(count, |i| {
                *calls.borrow_mut() += 1;
                async move { if i == fails_at { Err(()) } else { Ok(()) } }
            })
            .await;
            assert_eq!((*calls.borrow(), done), (want_calls, want_done), "{count} {fails_at}");
            assert_eq!(error.is_some(), fails_at < count);
        }
    }

    #[test]
    fn a_long_owner_name_is_not_cut_at_a_dot() {
        let (dotted, longest) = ("a".repeat(57) + ".example", "a".repeat(253));
        for (name, want) in [(dotted.clone(), dotted + "-"), (longest.clone(), longest)] {
            let owner = Owner { name, ..Owner::of(&Pod::default()) };
            let pod = pod_from_template(&PodTemplateSpec::default(), &owner);
            assert_eq!(pod.metadata.generate_name, Some(want));
        }
    }
}
