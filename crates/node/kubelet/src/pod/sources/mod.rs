//! Where pods come from: the API, and manifests on disk or behind a URL.

mod inbox;
mod manifests;
mod orphans;
mod relist;
mod static_pod;

use std::sync::Arc;

use apimachinery::object::Encoded;
use client::{Delta, Selection};
use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use self::inbox::{Inbox, News};
use super::Dependencies;
use crate::host::heartbeat;
use crate::model::pods::{PodHandle, Pods};

pub async fn run(deps: Arc<Dependencies>) {
    // A kubelet may read only the pods that are bound to its node.
    let own = Selection::all().with_fields(format!("spec.nodeName={}", deps.config.node_name));
    let pods = deps.client.informer_selected::<Pod>(own);
    let statics_read = CancellationToken::new();
    let statics = deps.tasks.spawn(manifests::run(deps.clone(), pods.clone(), statics_read.clone()));
    // Even the first container must get the Service environment variables.
    let ready = async {
        deps.services.synced().await;
        // Admission needs the node's labels and taints.
        deps.node_informer.synced().await;
    };
    tokio::select! {
        _ = deps.tasks.shutdown.cancelled() => return,
        _ = ready => {}
    }
    let inbox = Arc::new(Inbox::default());
    // Informers outlive a kubelet that is restarted within the process.
    let receiver = Arc::downgrade(&inbox);
    pods.subscribe(move |delta| {
        let Some(inbox) = receiver.upgrade() else { return };
        inbox.add(match delta {
            Delta::Added(pod) | Delta::Updated { new: pod, .. } => News::Present(pod.clone()),
            Delta::Deleted(pod) => News::Gone(pod.clone()),
        });
    });
    let found = deps.leftovers.clone();
    let orphans = deps.tasks.spawn(orphans::run(deps.clone(), pods.clone(), statics_read, found.clone()));
    deps.tasks.spawn(relist::run(deps.clone(), found));
    deps.tasks.spawn(super::own_files::sweep::run(deps.clone(), pods.clone()));
    loop {
        deps.config.heartbeat.beat();
        let news = tokio::select! {
            _ = deps.tasks.shutdown.cancelled() => break,
            _ = tokio::time::sleep(heartbeat::PERIOD) => {
                // This takes the locks that all workers share, so a deadlock among them stops the beat.
                deps.pods.list().iter().for_each(|pod| drop(pod.claims()));
                continue;
            }
            news = inbox.take() => news,
        };
        for item in news {
            match item {
                News::Present(pod) => present(&deps, pod),
                News::Gone(pod) => gone(&deps, &pod),
            }
        }
    }
    deps.config.heartbeat.stop();
    let _ = statics.await;
    let _ = orphans.await;
}

/// The uid of the static pod that an API object mirrors.
fn mirrored(pod: &Encoded) -> Option<String> {
    let value = pod.to_value().ok()?;
    let hash = value["metadata"]["annotations"][crate::model::spec::MIRROR_ANNOTATION].as_str()?;
    Some(hash.to_owned())
}

/// The static pod behind a mirror. Whoever may create a pod can write the annotation, so the names must agree too.
fn original(pods: &Pods, mirror: &Encoded) -> Option<Arc<PodHandle>> {
    let handle = pods.get(&mirrored(mirror)?)?;
    (handle.is_static && handle.namespace == mirror.namespace() && handle.name == mirror.name())
        .then_some(handle)
}

fn present(deps: &Arc<Dependencies>, pod: Arc<Encoded>) {
    if let Some(handle) = deps.pods.get(pod.uid()) {
        handle.update(pod);
        return;
    }
    if mirrored(&pod).is_some() {
        if pod.attributes.deleting {
            deps.mirror_lost.send_replace(());
        }
        if let Some(handle) = original(&deps.pods, &pod) {
            handle.set_mirror(Some(pod));
        }
        return;
    }
    if !crate::model::spec::is_plain_uid(pod.uid()) {
        return tracing::error!(
            namespace = pod.namespace(),
            pod = pod.name(),
            uid = pod.uid(),
            "ignoring a pod whose UID is not a valid directory name"
        );
    }
    super::worker::start(deps, Arc::new(PodHandle::new(pod, false)));
}

fn gone(deps: &Arc<Dependencies>, pod: &Arc<Encoded>) {
    if let Some(handle) = deps.pods.get(pod.uid()) {
        handle.update(pod.clone());
        handle.set_gone();
    } else if let Some(handle) = original(&deps.pods, pod) {
        handle.set_mirror(None);
        deps.mirror_lost.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_a_pod_of_the_same_namespace_and_name_mirrors_a_static_pod() {
        let encoded = |metadata: Value| {
            Encoded::new(json!({"metadata": metadata}).to_string().into(), 1, |_| vec![]).unwrap()
        };
        let pods = Pods::default();
        for (uid, is_static) in [("static", true), ("ordinary", false)] {
            let pod = encoded(json!({"namespace": "system", "name": "p", "uid": uid}));
            pods.insert(Arc::new(PodHandle::new(Arc::new(pod), is_static)));
        }
        for (namespace, name, uid, want) in [
            ("system", "p", "static", true),
            ("tenant", "p", "static", false),
            ("system", "other", "static", false),
            ("system", "p", "ordinary", false),
        ] {
            let annotations = json!({(crate::model::spec::MIRROR_ANNOTATION): uid});
            let mirror = encoded(json!({"namespace": namespace, "name": name, "annotations": annotations}));
            assert_eq!(original(&pods, &mirror).is_some(), want, "{namespace}/{name} {uid}");
        }
    }
}
