//! How the server admits and counts the watches of nodes.

use serde_json::Value;

use crate::common::raw::{ADMIN, NODE};
use crate::common::{Cluster, WAIT, client, cluster_on, engine};

/// The sum of the samples whose line begins with `name` and contains `label`.
pub(super) async fn metric(cluster: &Cluster, name: &str, label: &str) -> f64 {
    let text = cluster.send(ADMIN, "GET /metrics", &[], &Value::Null).await.text;
    let lines = text.lines().filter(|line| line.starts_with(name) && line.contains(label));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

#[tokio::test]
async fn watches_begin_under_flow_control_and_then_count_as_open_without_a_seat() {
    let data = tempfile::tempdir().unwrap();
    let cluster = cluster_on(engine(&data), |config| {
        config.flow_control.reading_max = 1;
        config.flow_control.writing_max = 1;
    })
    .await;
    let open_watches = async || metric(&cluster, "apiserver_longrunning_requests{", r#"verb="WATCH""#).await;

    // Each begins with an object: the Service of the API.
    let node = client(&cluster.handle, Some(NODE));
    let mut watches = Vec::new();
    for _ in 0..20 {
        let request = http::Request::get("/api/v1/services?watch=true").body(Vec::new().into()).unwrap();
        let response = node.send(request).await.unwrap();
        assert_eq!(response.status(), 200);
        assert!(response.headers().contains_key("x-kubernetes-pf-prioritylevel-uid"));
        watches.push(response);
    }

    assert_eq!(open_watches().await, 20.0);
    assert!(metric(&cluster, "isopod_apiserver_connections ", "").await >= 20.0);
    let seats = async || {
        metric(&cluster, "apiserver_flowcontrol_current_executing_seats{", r#"priority_level="system""#).await
    };
    WAIT.until("the seats are free", async || seats().await == 0.0).await;

    drop(watches);
    WAIT.until("the watches count as ended", async || open_watches().await == 0.0).await;
    assert_eq!(metric(&cluster, "apiserver_request_total{", r#"verb="WATCH""#).await, 20.0);
}
