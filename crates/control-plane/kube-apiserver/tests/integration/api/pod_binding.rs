//! What a Binding may add to the metadata of its pod.

use serde_json::{Value, json};

use crate::common::cluster;
use crate::common::raw::ADMIN;

const NAMESPACE: &str = "/api/v1/namespaces/default";

#[tokio::test]
async fn a_binding_adds_only_what_an_update_of_the_pod_could() {
    let cluster = cluster().await;
    cluster.add_pod("p", "").await;
    let binding = |field: &str, key: &str, value: &str| {
        json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "p", field: {key: value}},
            "target": {"name": "node"}})
    };

    for (binding, code) in [
        (binding("annotations", "container.apparmor.security.beta.kubernetes.io/c", "unconfined"), 422),
        (binding("annotations", "kubernetes.io/config.mirror", "x"), 422),
        (binding("annotations", "controller.kubernetes.io/pod-deletion-cost", "much"), 422),
        (binding("annotations", "not valid", "x"), 500),
        (binding("labels", "not valid", "x"), 500),
    ] {
        for path in ["pods/p/binding", "pods/p/binding?dryRun=All", "bindings"] {
            let reply = cluster.send(ADMIN, &format!("POST {NAMESPACE}/{path}"), &[], &binding).await;
            assert_eq!(reply.code, code, "{path} {binding}: {}", reply.text);
        }
    }

    let harmless = binding("annotations", "example.com/note", "fine");
    let reply = cluster.send(ADMIN, &format!("POST {NAMESPACE}/pods/p/binding"), &[], &harmless).await;
    assert_eq!(reply.code, 201, "{}", reply.text);
    let pod = cluster.send(ADMIN, &format!("GET {NAMESPACE}/pods/p"), &[], &Value::Null).await.json();
    assert_eq!(pod["metadata"]["annotations"], json!({"example.com/note": "fine"}));
    assert_eq!((&pod["metadata"]["labels"], &pod["spec"]["nodeName"]), (&Value::Null, &json!("node")));
}
