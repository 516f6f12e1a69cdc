//! Server-side apply of null, which charts send for every key that a template leaves empty.

use k8s_openapi::api::core::v1::Service;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;

use crate::common::{WAIT, cluster};

#[tokio::test]
async fn applying_nulls_again_changes_nothing_where_the_server_fills_them_in() {
    let cluster = cluster().await;
    let services: Api<Service> = Api::namespaced(cluster.client.clone(), "default");
    let service = Patch::Apply(json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "creationTimestamp": null},
        "spec": {"type": "NodePort", "clusterIP": null, "sessionAffinity": null,
            "ports": [{"port": 80, "nodePort": null}]}}));
    let apply = async || services.patch("web", &PatchParams::apply("chart"), &service).await.unwrap();
    let first = apply().await;

    // Managed fields keep their times in whole seconds.
    let second = jiff::Timestamp::now().as_second();
    WAIT.until("the next second", async || jiff::Timestamp::now().as_second() > second).await;

    assert_eq!(apply().await, first);
}
