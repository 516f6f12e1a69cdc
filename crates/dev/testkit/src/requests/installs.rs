//! Installs many objects of a kind, one after another as Helm does, and times requests among them. A size is their number.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::client::{Client, TABLE};
use super::objects::{self, DEFINITIONS, many, named};
use super::sizes;
use super::stopwatch::Stopwatch;
use crate::load::connection::{JSON, MERGE_PATCH};

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
/// Upstream's policies and webhooks take effect within a second.
const IN_FORCE_AFTER: Duration = Duration::from_millis(1500);

pub async fn run(client: &Client, stopwatch: &Stopwatch) -> Result<()> {
    for size in sizes(100) {
        let namespace = &client.namespace(&format!("installs-{size}")).await?;
        policies(client, stopwatch, namespace, size / 10).await?;
        webhooks(client, stopwatch, namespace, size / 10).await?;
        bindings(client, stopwatch, namespace, size).await?;
        services(client, stopwatch, namespace, size / 2).await?;
        scaling(client, stopwatch, namespace, size / 2).await?;
        job(client, stopwatch, namespace, size).await?;

        let deletion = async {
            let path = format!("/api/v1/{namespace}");
            client.delete(&path).await?;
            client.until(&path, |namespace| namespace.is_none()).await
        };
        stopwatch.once("delete a namespace with all that", size, deletion).await?;
    }

    for size in sizes(10) {
        definitions(client, stopwatch, size).await?;
    }
    Ok(())
}

async fn install(client: &Client, path: &str, objects: impl Iterator<Item = Value>) -> Result<()> {
    for object in objects {
        client.create(path, &object).await?;
    }
    Ok(())
}

async fn try_pod(client: &Client, namespace: &str) -> Result<()> {
    client.create(&format!("/api/v1/{namespace}/pods?dryRun=All"), &named("pod", objects::pod(0))).await
}

fn pod_rules() -> Value {
    json!([{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}])
}

async fn policies(client: &Client, stopwatch: &Stopwatch, namespace: &str, size: usize) -> Result<()> {
    let (policies, bindings) = (
        &format!("{ADMISSION}/validatingadmissionpolicies"),
        &format!("{ADMISSION}/validatingadmissionpolicybindings"),
    );
    let installation = async {
        for number in 0..size {
            let check = |word| {
                let is_harmless =
                    format!("!e.name.lowerAscii().contains('token{number}{word}') || has(e.valueFrom)");
                json!({"expression": format!("object.spec.containers.all(c, !has(c.env) || c.env.all(e, {is_harmless}))")})
            };
            let name = format!("policy-{number}");
            let policy =
                json!({"matchConstraints": {"resourceRules": pod_rules()}, "validations": many(3, check)});
            let binding = json!({"policyName": name, "validationActions": ["Deny"]});
            client.create(policies, &named(&name, json!({"spec": policy}))).await?;
            client.create(bindings, &named(&name, json!({"spec": binding}))).await?;
        }

        // A server may put off compiling them until a request needs them.
        tokio::time::sleep(IN_FORCE_AFTER).await;
        try_pod(client, namespace).await
    };
    stopwatch.once("install admission policies", size, installation).await?;
    stopwatch.each("create a pod under policies", size, async |_| try_pod(client, namespace).await).await?;

    client.delete(bindings).await?;
    client.delete(policies).await
}

async fn webhooks(client: &Client, stopwatch: &Stopwatch, namespace: &str, size: usize) -> Result<()> {
    let path = &format!("{ADMISSION}/validatingwebhookconfigurations");
    let configuration = |number| {
        let webhook = json!({"name": "never.example.test", "rules": pod_rules(), "sideEffects": "None",
            "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1/"},
            "matchConditions": [{"name": "never", "expression": format!("object.metadata.name == 'other-{number}'")}]});
        named(format!("webhook-{number}"), json!({"webhooks": [webhook]}))
    };

    stopwatch.once("install webhooks", size, install(client, path, (0..size).map(configuration))).await?;
    tokio::time::sleep(IN_FORCE_AFTER).await;
    stopwatch
        .each("create a pod past webhooks' conditions", size, async |_| try_pod(client, namespace).await)
        .await?;
    client.delete(path).await
}

async fn bindings(client: &Client, stopwatch: &Stopwatch, namespace: &str, size: usize) -> Result<()> {
    let binding = |number| {
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"});
        named(
            format!("user-{number}"),
            json!({"roleRef": role, "subjects": [{"kind": "User", "name": format!("user-{number}")}]}),
        )
    };
    let path = &format!("/apis/rbac.authorization.k8s.io/v1/{namespace}/rolebindings");
    stopwatch.once("install RoleBindings", size, install(client, path, (0..size).map(binding))).await?;

    let attributes = json!({"namespace": namespace.rsplit('/').next(), "verb": "get", "resource": "pods"});
    let review = json!({"spec": {"user": "stranger", "resourceAttributes": attributes}});
    let token = json!({"spec": {"expirationSeconds": 3600}});
    for (name, path, body) in [
        (
            "review access among RoleBindings",
            "/apis/authorization.k8s.io/v1/subjectaccessreviews".to_owned(),
            review,
        ),
        ("kubectl create token", format!("/api/v1/{namespace}/serviceaccounts/default/token"), token),
    ] {
        stopwatch.each(name, size, async |_| client.create(&path, &body).await).await?;
    }
    Ok(())
}

async fn services(client: &Client, stopwatch: &Stopwatch, namespace: &str, size: usize) -> Result<()> {
    let quota = named("quota", json!({"spec": {"hard": {"services": "10000", "configmaps": "10000"}}}));
    let quotas = &format!("/api/v1/{namespace}/resourcequotas");
    client.create(quotas, &quota).await?;
    client
        .until(&format!("{quotas}/quota"), |quota| quota.is_some_and(|it| it["status"]["used"].is_object()))
        .await?;

    let config_maps = &format!("/api/v1/{namespace}/configmaps");
    let of_apps = |object: fn(u16) -> Value| (0..size as u16).map(object);
    let installation = install(client, config_maps, of_apps(crate::workload::objects::config_map));
    stopwatch.once("install ConfigMaps under a quota", size, installation).await?;
    client.delete(quotas).await?;
    stopwatch.once("delete a collection of ConfigMaps", size, client.delete(config_maps)).await?;

    let services = &format!("/api/v1/{namespace}/services");
    stopwatch
        .once("install Services", size, install(client, services, of_apps(crate::workload::objects::service)))
        .await
}

async fn scaling(client: &Client, stopwatch: &Stopwatch, namespace: &str, size: usize) -> Result<()> {
    let deployments = &format!("/apis/apps/v1/{namespace}/deployments");
    client.create(deployments, &objects::pending_deployment(0, 0)).await?;

    let path = &format!("{deployments}/app-0");
    for (name, replicas) in [("kubectl scale up", size), ("kubectl scale down", 0)] {
        let scaling = async {
            client
                .patch(&format!("{path}/scale"), MERGE_PATCH, &json!({"spec": {"replicas": replicas}}))
                .await?;
            let present = |deployment: Value| deployment["status"]["replicas"].as_u64().unwrap_or(0);
            client.until(path, |deployment| deployment.map(present) == Some(replicas as u64)).await
        };
        stopwatch.once(name, size, scaling).await?;
    }
    Ok(())
}

/// A Job whose pods succeed as soon as they exist, 20 at a time.
async fn job(client: &Client, stopwatch: &Stopwatch, namespace: &str, size: usize) -> Result<()> {
    let mut template = objects::pod(60_000);
    template["spec"]["restartPolicy"] = "Never".into();
    let spec =
        json!({"completions": size, "parallelism": 20, "completionMode": "Indexed", "template": template});
    let (jobs, pods) = (&format!("/apis/batch/v1/{namespace}/jobs"), &format!("/api/v1/{namespace}/pods"));

    let work = async {
        let mut pending = client.api.watch(pods, "status.phase%3DPending");
        client.create(jobs, &named("job", json!({"spec": spec}))).await?;

        let mut left = size;
        while left > 0 {
            let (kind, pod) = pending.next().await?;
            if kind == "ADDED" {
                let name = pod["metadata"]["name"].as_str().context("a pod has no name")?;
                client
                    .patch(
                        &format!("{pods}/{name}/status"),
                        MERGE_PATCH,
                        &json!({"status": {"phase": "Succeeded"}}),
                    )
                    .await?;
                left -= 1;
            }
        }
        client
            .until(&format!("{jobs}/job"), |job| job.is_some_and(|job| job["status"]["succeeded"] == size))
            .await
    };
    stopwatch.once("run a Job", size, work).await
}

async fn definitions(client: &Client, stopwatch: &Stopwatch, size: usize) -> Result<()> {
    let group = |number: usize| format!("g{number}.of{size}.test");
    let installation = async {
        install(client, DEFINITIONS, (0..size).map(|number| objects::definition(&group(number), 100)))
            .await?;
        client.until(&format!("/openapi/v3/apis/{}/v1", group(size - 1)), |document| document.is_some()).await
    };
    stopwatch.once("install CRDs", size, installation).await?;

    for (name, path, accept) in [
        ("kubectl get: CRDs", DEFINITIONS, TABLE),
        ("discovery among CRDs", "/apis", DISCOVERY),
        ("OpenAPI's index among CRDs", "/openapi/v3", JSON),
        ("OpenAPI of apps/v1 among CRDs", "/openapi/v3/apis/apps/v1", JSON),
        (
            "OpenAPI v2 among CRDs",
            "/openapi/v2",
            "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
        ),
        ("scrape metrics among CRDs", "/metrics", "text/plain"),
    ] {
        stopwatch.each(name, size, async |_| client.get(path, accept).await).await?;
    }

    let deletion = async {
        client.delete(DEFINITIONS).await?;
        client.until(DEFINITIONS, |list| list.is_some_and(|list| list["items"] == json!([]))).await
    };
    stopwatch.once("delete CRDs", size, deletion).await
}
