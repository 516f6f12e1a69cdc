//! Ends the back-offs of waiting pods when the node gets something that they may have lacked.

use std::sync::Arc;

use apimachinery::object::Encoded;
use client::Delta;
use k8s_openapi::api::core::v1::{AttachedVolume, Node};

use super::Dependencies;

/// What a Node object says of the things that a pod's sandbox can wait for.
#[derive(PartialEq)]
struct Provisions {
    /// True once the runtime and the pod network work.
    is_ready: bool,
    attached: Vec<AttachedVolume>,
}

impl Provisions {
    fn of(node: &Encoded) -> Provisions {
        let status = node.decode::<Node>().ok().and_then(|node| node.status).unwrap_or_default();
        Provisions {
            is_ready: status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True"),
            attached: status.volumes_attached.unwrap_or_default(),
        }
    }
}

/// Watches the Node and the loaded images until the kubelet stops. Drivers report their own registration.
pub async fn run(deps: Arc<Dependencies>) {
    let pods = Arc::downgrade(&deps.pods);
    deps.node_informer.subscribe(move |delta| {
        if let Delta::Updated { old, new } = delta
            && let Some(pods) = pods.upgrade()
            && Provisions::of(old) != Provisions::of(new)
        {
            pods.retry_starts();
        }
    });

    let Some(source) = &deps.images.source else { return };
    while deps.tasks.shutdown.run_until_cancelled(source.next_load()).await.is_some() {
        deps.pods.retry_starts();
    }
}
