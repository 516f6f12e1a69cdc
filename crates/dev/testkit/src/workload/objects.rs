//! The workload's objects. No two applications are equal.

use serde_json::{Value, json};

pub fn name(app: u16) -> String {
    format!("app-{app}")
}

pub fn image(app: u16, version: u8) -> String {
    format!("registry.example.test/shop/{}:{version}", name(app))
}

pub fn config_map(app: u16) -> Value {
    json!({"metadata": {"name": name(app)}, "data": {"app.conf": format!("listen 8080\nshard {app}\n")}})
}

pub fn service(app: u16) -> Value {
    json!({"metadata": {"name": name(app)},
        "spec": {"selector": {"app": name(app)}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}]}})
}

pub fn deployment(app: u16, replicas: u16) -> Value {
    let labels = json!({"app": name(app), "team": format!("team-{}", app % 7)});
    let container = json!({
        "name": "app", "image": image(app, 1),
        "ports": [{"name": "http", "containerPort": 8080}],
        "env": [{"name": "SHARD", "value": app.to_string()}, {"name": "LOG_LEVEL", "value": "info"},
            {"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "resources": {"requests": {"cpu": format!("{}m", 50 + app % 50), "memory": format!("{}Mi", 64 + app % 97)}},
        "readinessProbe": {"httpGet": {"path": "/ready", "port": "http"}},
        "volumeMounts": [{"name": "config", "mountPath": "/etc/app"}],
    });
    json!({
        "metadata": {"name": name(app), "labels": labels},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": name(app)}},
            "template": {"metadata": {"labels": labels},
                "spec": {"containers": [container], "volumes": [{"name": "config", "configMap": {"name": name(app)}}]}}},
    })
}

/// The patch that rolls a Deployment to the second version.
pub fn new_image(app: u16) -> Value {
    json!({"spec": {"template": {"spec": {"containers": [{"name": "app", "image": image(app, 2)}]}}}})
}

pub fn job(app: u16) -> Value {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "app", "image": image(app, 1)}]});
    json!({"metadata": {"name": name(app)}, "spec": {"template": {"spec": pod}}})
}

/// The CRD of the resource `widgets` in `group`.
pub fn definition(group: &str) -> Value {
    let spec = json!({"type": "object", "properties": {"size": {"type": "integer", "default": 1}},
        "x-kubernetes-validations": [{"rule": "self.size > 0"}]});
    let version = json!({"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}});
    json!({"metadata": {"name": format!("widgets.{group}")}, "spec": {"group": group, "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"}, "versions": [version]}})
}

pub fn widget(group: &str) -> Value {
    json!({"apiVersion": format!("{group}/v1"), "kind": "Widget", "metadata": {"name": "widget"}, "spec": {}})
}

/// A policy and a webhook that match nothing of the workload, each with its resource's name.
pub fn admission() -> [(&'static str, Value); 3] {
    let rules = json!([{"apiGroups": ["networking.k8s.io"], "apiVersions": ["v1"], "resources": ["ingresses"],
        "operations": ["CREATE", "UPDATE"]}]);
    let metadata = json!({"name": "ingresses"});
    let policy = json!({"matchConstraints": {"resourceRules": rules}, "validations": [{"expression": "has(object.spec.tls)"}]});
    let binding = json!({"policyName": "ingresses", "validationActions": ["Deny"]});
    let webhook = json!({"name": "ingresses.example.test", "rules": rules, "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1/"}});
    [
        ("validatingadmissionpolicies", json!({"metadata": metadata, "spec": policy})),
        ("validatingadmissionpolicybindings", json!({"metadata": metadata, "spec": binding})),
        ("validatingwebhookconfigurations", json!({"metadata": metadata, "webhooks": [webhook]})),
    ]
}
