//! Records an Event for the history, which says that an application has answered after a command.
//!
//! `isopod why` does not advise undoing a change after which the application has answered. The pods' status cannot show
//! that, because a ready pod may answer with errors.

use client::JsonApi;
use serde_json::json;

use crate::model::Application;

/// The `reason` of the Kubernetes Event which records that an application has answered HTTP requests in the health
/// check after a command. The Event is about one of the application's workloads.
pub const REASON: &str = "Answered";

/// Posts the Event which says that the application has answered in the health check after a command. The Event is about
/// its first Deployment, StatefulSet or DaemonSet; without one, nothing is posted. The command has succeeded without
/// the Event, so a failure is only logged.
pub(super) async fn record(api: &JsonApi, application: &Application) {
    let kinds = ["Deployment", "StatefulSet", "DaemonSet"];
    let mut workloads = application.workloads.iter();
    let Some(workload) = workloads.find(|workload| kinds.contains(&workload.object.kind.as_str())) else {
        return;
    };

    let (object, now) = (&workload.object, jiff::Timestamp::now().strftime("%FT%TZ").to_string());
    let event = json!({
        "apiVersion": "v1", "kind": "Event", "metadata": {"generateName": "answered-"},
        "involvedObject": {"apiVersion": "apps/v1", "kind": object.kind, "namespace": object.namespace,
            "name": object.name, "uid": workload.metadata.uid},
        "type": "Normal", "reason": REASON, "message": format!("The application {} answers", application.name),
        "source": {"component": "isopod"}, "firstTimestamp": now, "lastTimestamp": now, "count": 1,
    });
    if let Err(error) = api.post(&format!("/api/v1/namespaces/{}/events", object.namespace), &event).await {
        tracing::debug!(%error, "failed to record that the application answers");
    }
}
