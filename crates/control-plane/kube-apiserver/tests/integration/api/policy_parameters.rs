//! Who may name parameters in admission policies and their bindings.

use serde_json::{Value, json};

use crate::common::raw::ALICE;
use crate::common::{Cluster, cluster};

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

/// A server on which alice may write policies, get all ConfigMaps, and list those in the namespace `default`.
async fn cluster_with_author() -> Cluster {
    let cluster = cluster().await;
    let rules = json!([{"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["*"]},
        {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]}]);
    cluster
        .add(&format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "author"}, "rules": rules}))
        .await;
    let binding = json!({"metadata": {"name": "author"}, "subjects": [{"kind": "User", "name": "alice"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "author"}});
    cluster.add(&format!("{RBAC}/clusterrolebindings"), binding).await;
    cluster.grant(json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list"]}])).await;
    cluster
}

/// A policy that is named after the kind of its parameters.
fn policy(kind: &str) -> Value {
    let rule =
        json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    json!({"metadata": {"name": kind.to_lowercase()}, "spec": {"paramKind": {"apiVersion": "v1", "kind": kind},
        "matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "true"}]}})
}

#[tokio::test]
async fn a_policy_can_take_only_a_kind_of_parameters_that_its_author_may_read() {
    let cluster = cluster_with_author().await;
    let policies = format!("{ADMISSION}/validatingadmissionpolicies");

    for (kind, code) in [("ConfigMap", 201), ("Secret", 422), ("Unknown", 422)] {
        let reply = cluster.send(ALICE, &format!("POST {policies}"), &[], &policy(kind)).await;
        assert_eq!(reply.code, code, "{}", reply.text);
    }

    cluster.add(&policies, policy("Secret")).await;
    let merge = [("content-type", "application/merge-patch+json")];
    for (name, spec, code) in [
        ("secret", json!({"failurePolicy": "Ignore"}), 200),
        ("configmap", json!({"paramKind": {"kind": "Secret"}}), 422),
    ] {
        let reply =
            cluster.send(ALICE, &format!("PATCH {policies}/{name}"), &merge, &json!({"spec": spec})).await;
        assert_eq!(reply.code, code, "{}", reply.text);
    }
}

#[tokio::test]
async fn a_binding_can_refer_only_to_parameters_that_its_author_may_read() {
    let cluster = cluster_with_author().await;
    for kind in ["ConfigMap", "Secret"] {
        cluster.add(&format!("{ADMISSION}/validatingadmissionpolicies"), policy(kind)).await;
    }

    for (policy, mut reference, code) in [
        ("configmap", json!({"name": "limits"}), 201),
        ("configmap", json!({"selector": {}, "namespace": "default"}), 201),
        ("configmap", json!({"selector": {}}), 422),
        ("secret", json!({"name": "limits", "namespace": "default"}), 422),
        ("absent", json!({"name": "limits"}), 422),
    ] {
        reference["parameterNotFoundAction"] = "Allow".into();
        let binding = json!({"metadata": {"generateName": "b-"},
            "spec": {"policyName": policy, "paramRef": reference, "validationActions": ["Deny"]}});

        let line = format!("POST {ADMISSION}/validatingadmissionpolicybindings");
        let reply = cluster.send(ALICE, &line, &[], &binding).await;

        assert_eq!(reply.code, code, "{binding}: {}", reply.text);
    }
}
