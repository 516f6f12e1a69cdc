//! Resources whose newest version is not the stored one, and `--emulated-version`.

use apimachinery::version::Minor;
use component::feature_gates::FeatureGates;
use serde_json::{Value, json};
use storage::{KeyRange, RangeRequest, Store};

use super::pod_certificates::send;
use crate::common::{cluster_on, engine};

#[tokio::test]
async fn an_emulating_server_hides_the_new_versions_everywhere() {
    for (emulated, has_rules) in [(Minor(37), true), (Minor(36), false)] {
        let data = tempfile::tempdir().unwrap();
        let gates = FeatureGates::default().emulating(emulated);
        let cluster = cluster_on(engine(&data), |config| config.security.feature_gates = gates).await;
        let get = async |path: &str| send(&cluster.client, "GET", path, Value::Null).await;

        let version = get("/version").await.unwrap();
        assert_eq!(version["minor"], "37");
        assert_eq!(version["emulationMinor"], emulated.0.to_string());

        assert_eq!(get("/apis/resource.k8s.io/v1/devicetaintrules").await.is_ok(), has_rules);
        for path in ["/apis/resource.k8s.io/v1", "/openapi/v3/apis/resource.k8s.io/v1"] {
            let text = get(path).await.unwrap().to_string();
            assert_eq!(text.contains("devicetaintrules"), has_rules, "{emulated} {path}");
        }
    }
}

#[tokio::test]
async fn a_pod_group_is_stored_in_the_version_that_earlier_releases_read() {
    const GROUPS: &str = "/apis/scheduling.k8s.io/v1beta1/namespaces/default/podgroups";
    let data = tempfile::tempdir().unwrap();
    let store = engine(&data);
    let enabled = vec![("scheduling.k8s.io/v1beta1".to_owned(), true)];
    let cluster = cluster_on(store.clone(), |config| config.runtime_config = enabled).await;

    let group = json!({"metadata": {"name": "g"}, "spec": {"schedulingPolicy": {"gang": {"minCount": 2}},
        "disruptionMode": {"all": {}}, "workloadRef": {"workloadName": "w", "templateName": "t"}}});
    send(&cluster.client, "POST", GROUPS, group.clone()).await.unwrap();
    let larger = json!({"spec": {"schedulingPolicy": {"gang": {"minCount": 3}}}});
    let shown = send(&cluster.client, "PATCH", &format!("{GROUPS}/g"), larger).await.unwrap();
    assert_eq!(shown["spec"]["workloadRef"], group["spec"]["workloadRef"]);

    let key = KeyRange::key("/registry/podgroups/default/g".to_owned());
    let found = store.range(RangeRequest::new(key)).await.unwrap();
    let stored: Value = serde_json::from_slice(&found.kvs[0].value).unwrap();
    assert_eq!(stored["apiVersion"], "scheduling.k8s.io/v1alpha2");
    assert_eq!(
        stored["spec"],
        json!({"schedulingPolicy": {"gang": {"minCount": 3}}, "disruptionMode": "PodGroup", "priority": 0,
            "podGroupTemplateRef": {"workload": {"workloadName": "w", "podGroupTemplateName": "t"}}})
    );
}
