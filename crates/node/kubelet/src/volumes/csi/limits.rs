//! Mutable volume limits of a node: the CSINode is updated periodically, and a pod whose volume exceeded the limit
//! fails, so that its controller replaces it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachmentStatus};
use tokio::time::Instant;
use tonic::Code;

use super::{Csi, Error, registration};
use crate::model::events::pod_reference;
use crate::model::spec;
use crate::model::verdict::Verdict;

/// Half of the shortest period that a CSIDriver may name.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a new pod waits on a full node: the volumes of pods that have just ended may still be detaching.
const SLOT_WAIT: Duration = Duration::from_secs(120);
const EXCEEDED: &str = "VolumeAttachmentLimitExceeded";

/// How often a driver wants its limit updated; `None` where it never changes.
fn period(driver: &CSIDriverSpec) -> Option<Duration> {
    let seconds = driver.node_allocatable_update_period_seconds.filter(|seconds| *seconds > 0)?;
    Some(Duration::from_secs(seconds as u64))
}

/// Updates limits until the kubelet stops.
pub async fn run(csi: Arc<Csi>) {
    let mut updated: HashMap<String, Instant> = HashMap::new();
    while csi.tasks.shutdown.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
        let names: Vec<String> = csi.drivers.lock().keys().cloned().collect();
        updated.retain(|name, _| names.contains(name));
        for name in names {
            let last = *updated.entry(name.clone()).or_insert_with(Instant::now);
            if let Err(error) = update_if_due(&csi, &name, last, &mut updated).await {
                tracing::debug!(
                    driver = name,
                    %error,
                    "failed to update the CSI driver's volume limit for this node"
                );
            }
        }
    }
}

async fn update_if_due(
    csi: &Csi,
    name: &str,
    last: Instant,
    updated: &mut HashMap<String, Instant>,
) -> Result<(), Error> {
    let driver: Option<CSIDriver> = csi.client.all().get_opt(name).await?;
    if driver.and_then(|d| period(&d.spec)).is_some_and(|period| last.elapsed() >= period) {
        updated.insert(name.to_owned(), Instant::now());
        registration::refresh(csi, name).await?;
    }
    Ok(())
}

/// Whether a volume is not attached because the node has as many as it can have.
fn is_exceeded(driver: &CSIDriverSpec, status: &VolumeAttachmentStatus) -> bool {
    let code = status.attach_error.as_ref().and_then(|error| error.error_code);
    period(driver).is_some() && code == Some(Code::ResourceExhausted as i32)
}

/// Ends a pod whose volume cannot be attached to this node.
pub async fn check(csi: &Csi, pod: &Pod, driver: (&str, &CSIDriverSpec), status: &VolumeAttachmentStatus) {
    let Some(handle) = csi.pods.get(spec::uid(pod)) else { return };
    if !is_exceeded(driver.1, status) || handle.seen_since.elapsed() < SLOT_WAIT {
        return;
    }
    let why = status.attach_error.as_ref().and_then(|e| e.message.as_deref()).unwrap_or_default();
    let message =
        format!("Pod was rejected: Node has reached its volume attachment limit, rejecting pod. {why}");
    csi.events.warning(&pod_reference(pod), EXCEEDED, message.clone());
    handle.set_verdict(Verdict { reason: EXCEEDED.into(), message, disruption: false }, None);
    if let Err(error) = registration::refresh(csi, driver.0).await {
        tracing::warn!(
            driver = driver.0,
            %error,
            "failed to update the CSI driver's volume limit for this node"
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_limit_is_exceeded_where_the_driver_says_so() {
        for (seconds, code, want) in [
            (Some(10), Some(8), true),
            (None, Some(8), false),
            (Some(10), Some(13), false),
            (Some(10), None, false),
        ] {
            let driver =
                CSIDriverSpec { node_allocatable_update_period_seconds: seconds, ..CSIDriverSpec::default() };
            let status = json!({"attached": false, "attachError": {"message": "full", "errorCode": code}});
            assert_eq!(
                is_exceeded(&driver, &apimachinery::object::typed(&status).unwrap()),
                want,
                "{seconds:?} {code:?}"
            );
        }
    }
}
