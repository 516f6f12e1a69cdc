//! Webhooks and policies that the server reads from files.

use std::path::Path;

use fixtures::{Answer, Service};
use kube_apiserver::admission::PluginSettings;
use serde_json::{Value, json};

use crate::common::raw::ADMIN;
use crate::common::{Cluster, WAIT, cluster_on, engine};

const CREATE_MAP: &str = "POST /api/v1/namespaces/default/configmaps?dryRun=All";
const CREATE_WEBHOOKS: &str = "POST /apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
const NAME: &str = "rule.static.k8s.io";

fn write(directory: &Path, objects: &[(&str, &str, Value)]) {
    let document = |(kind, field, value): &(&str, &str, Value)| {
        let object = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
            "metadata": {"name": NAME}, *field: value});
        format!("---\n{object}\n")
    };
    std::fs::write(directory.join("new"), objects.iter().map(document).collect::<String>()).unwrap();
    std::fs::rename(directory.join("new"), directory.join("rule.yaml")).unwrap();
}

fn rules() -> Value {
    json!([{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["*"]}])
}

async fn start(plugin: &str, settings: &str, directory: &Path) -> (Cluster, tempfile::TempDir) {
    let version = "apiserver.config.k8s.io/v1";
    let settings = json!({"apiVersion": version, "kind": settings, "staticManifestsDir": directory});
    let text = json!({"apiVersion": version, "kind": "AdmissionConfiguration",
        "plugins": [{"name": plugin, "configuration": settings}]});
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text.to_string()).unwrap();

    let data = tempfile::tempdir().unwrap();
    let plugins = PluginSettings::read(file.path()).unwrap();
    (cluster_on(engine(&data), |config| config.security.plugins = plugins).await, data)
}

async fn create(cluster: &Cluster, line: &str, name: &str) -> u16 {
    cluster.send(ADMIN, line, &[], &json!({"metadata": {"name": name}})).await.code
}

#[tokio::test]
async fn a_policy_follows_its_file_and_outlasts_a_mistake_in_it() {
    let directory = tempfile::tempdir().unwrap();
    let require = |expression: &str| {
        let policy = json!({"matchConstraints": {"resourceRules": rules()},
            "validations": [{"expression": expression, "reason": "Forbidden"}]});
        let binding = json!({"policyName": NAME, "validationActions": ["Deny"]});
        write(
            directory.path(),
            &[
                ("ValidatingAdmissionPolicy", "spec", policy),
                ("ValidatingAdmissionPolicyBinding", "spec", binding),
            ],
        );
    };
    require("request.name != 'a'");
    let (cluster, _data) =
        start("ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyConfiguration", directory.path()).await;
    assert_eq!(create(&cluster, CREATE_MAP, "a").await, 403);
    assert_eq!(create(&cluster, CREATE_WEBHOOKS, "a").await, 403);
    assert_eq!(create(&cluster, CREATE_WEBHOOKS, "b").await, 201);
    assert_eq!(create(&cluster, CREATE_WEBHOOKS, NAME).await, 422);

    require("request.name !=");
    WAIT.until("the failure to be counted", async || {
        let metrics = cluster.send(ADMIN, "GET /metrics", &[], &Value::Null).await.text;
        metrics.lines().any(|line| line.starts_with("apiserver_manifest") && line.contains("failure"))
    })
    .await;
    assert_eq!(create(&cluster, CREATE_MAP, "a").await, 403);

    require("request.name != 'b'");
    WAIT.until("a denial", async || create(&cluster, CREATE_MAP, "b").await == 403).await;
    assert_eq!(create(&cluster, CREATE_MAP, "a").await, 201);

    std::fs::remove_file(directory.path().join("rule.yaml")).unwrap();
    WAIT.until("an admission", async || create(&cluster, CREATE_MAP, "b").await == 201).await;
}

#[tokio::test]
async fn a_policy_from_a_file_mutates_objects() {
    let directory = tempfile::tempdir().unwrap();
    let expression = "[JSONPatch{op: 'add', path: '/metadata/labels', value: {'seen': 'yes'}}]";
    let policy = json!({"matchConstraints": {"resourceRules": rules()}, "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}]});
    let binding = json!({"policyName": NAME});
    write(
        directory.path(),
        &[("MutatingAdmissionPolicy", "spec", policy), ("MutatingAdmissionPolicyBinding", "spec", binding)],
    );

    let (cluster, _data) =
        start("MutatingAdmissionPolicy", "MutatingAdmissionPolicyConfiguration", directory.path()).await;
    let reply = cluster.send(ADMIN, CREATE_MAP, &[], &json!({"metadata": {"name": "a"}})).await;
    assert_eq!(reply.json()["metadata"]["labels"]["seen"], "yes", "{}", reply.text);
}

#[tokio::test]
async fn a_webhook_from_a_file_judges_webhook_configurations_but_no_reviews() {
    let webhook = Service::https(|received| {
        let mut review = received.json();
        review["response"] =
            json!({"uid": review["request"]["uid"], "allowed": false, "status": {"code": 418}});
        Answer::json(&review)
    });
    let authority = webhook.ca_bundle();
    let webhooks = json!([{"name": "no.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "rules": rules(), "clientConfig": {"url": webhook.url, "caBundle": authority}}]);

    for phase in ["Mutating", "Validating"] {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path(), &[(&format!("{phase}WebhookConfiguration"), "webhooks", webhooks.clone())]);
        let (cluster, _data) =
            start(&format!("{phase}AdmissionWebhook"), "WebhookAdmissionConfiguration", directory.path())
                .await;

        assert_eq!(create(&cluster, CREATE_MAP, "a").await, 418);
        assert_eq!(create(&cluster, CREATE_WEBHOOKS, "a").await, 418);
        assert_eq!(create(&cluster, "POST /apis/authentication.k8s.io/v1/selfsubjectreviews", "").await, 201);
    }
}
