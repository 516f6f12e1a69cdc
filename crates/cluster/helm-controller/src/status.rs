//! Reports on a chart, in its conditions and in events.

use anyhow::Result;
use client::{Client, EventRecorder};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use crate::chart::Chart;
use crate::definitions::CHARTS;

const MESSAGE_CHARACTERS_MAX: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Phase {
    Installing,
    Upgrading,
    Deployed,
    Unmanaged,
    Failed,
}

pub fn reference(chart: &Chart) -> ObjectReference {
    ObjectReference {
        api_version: Some(CHARTS.resource().api_version),
        kind: Some(CHARTS.name.into()),
        namespace: Some(chart.namespace().into()),
        name: Some(chart.name().into()),
        uid: chart.0.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}

/// Writes nothing if the chart has this status already.
pub async fn report(
    client: &Client,
    events: &EventRecorder,
    chart: &mut Chart,
    phase: Phase,
    message: &str,
) -> Result<()> {
    let reason = format!("{phase:?}");
    let message: String = message.chars().take(MESSAGE_CHARACTERS_MAX).collect();
    let failed = match phase {
        Phase::Failed => json!({"type": "Failed", "status": "True", "reason": reason, "message": message}),
        _ => json!({"type": "Failed", "status": "False"}),
    };
    let ready = if phase == Phase::Deployed { "True" } else { "False" };
    let conditions =
        json!([{"type": "Ready", "status": ready, "reason": reason, "message": message}, failed]);
    if chart.0.data["status"]["conditions"] == conditions {
        return Ok(());
    }

    if phase == Phase::Failed {
        // Helm's messages can quote values, which do not belong in the log.
        tracing::warn!(
            namespace = chart.namespace(),
            name = chart.name(),
            "failed to reconcile the HelmChart; `kubectl describe helmchart` shows the cause"
        );
        events.warning(&reference(chart), &reason, message);
    } else {
        events.normal(&reference(chart), &reason, message);
    }

    let patch = json!({"status": {"conditions": conditions}});
    let api = CHARTS.within(client, chart.namespace());
    let updated = match api.patch_status(chart.name(), &PatchParams::default(), &Patch::Merge(&patch)).await {
        // Earlier definitions of k3s have no status subresource.
        Err(kube::Error::Api(status)) if status.code == 404 => CHARTS.patch(client, &chart.0, patch).await?,
        updated => updated?,
    };
    chart.0.data["status"] = updated.data["status"].clone();
    Ok(())
}
