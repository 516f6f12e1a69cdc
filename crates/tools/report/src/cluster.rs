//! Lists the cluster's nodes, workloads and events.

use anyhow::{Result, anyhow, ensure};
use base64::prelude::*;
use client::path::query_value;
use client::{ApiError, JsonApi};
use serde_json::Value;
use tokio::time::Instant;

use crate::config::Config;
use crate::fields;
use crate::part::{Content, Part};
use crate::scrub::Secrets;

const OBJECTS_MAX: usize = 5000;

const RESOURCES: [(&str, &[&str]); 6] = [
    (
        "api/v1",
        &["nodes", "pods", "events", "namespaces", "services", "persistentvolumes", "persistentvolumeclaims"],
    ),
    ("apis/apps/v1", &["deployments", "replicasets", "statefulsets", "daemonsets"]),
    ("apis/batch/v1", &["jobs", "cronjobs"]),
    ("apis/discovery.k8s.io/v1", &["endpointslices"]),
    ("apis/networking.k8s.io/v1", &["ingresses", "networkpolicies"]),
    ("apis/storage.k8s.io/v1", &["storageclasses"]),
];

pub(crate) async fn read(config: &Config, secrets: &mut Secrets) -> Vec<Part> {
    let api = match connect(config).await {
        Ok(api) => api,
        Err(error) => return vec![Part { name: "cluster".into(), content: None, error: Some(error) }],
    };

    // Secrets are read only to remove their values from logs and messages. Helm's are large, compressed archives.
    let mut parts = Vec::new();
    let listed =
        list(&api, "api/v1/secrets", "type!=helm.sh/release.v1", |secret| add_secret(&secret, secrets)).await;
    parts.push(Part {
        name: "the search for values of Secrets in the logs".into(),
        content: None,
        error: listed.err(),
    });

    for (group, resources) in RESOURCES {
        for resource in resources {
            parts.push(read_resource(&api, group, resource, config.node.as_deref(), secrets).await);
        }
    }
    parts
}

fn add_secret(secret: &Value, secrets: &mut Secrets) {
    for encoded in
        secret["data"].as_object().into_iter().flat_map(|data| data.values()).filter_map(Value::as_str)
    {
        secrets.add(encoded);
        secrets.add_document(&String::from_utf8_lossy(&BASE64_STANDARD.decode(encoded).unwrap_or_default()));
    }
}

async fn read_resource(
    api: &JsonApi,
    group: &str,
    resource: &str,
    node: Option<&str>,
    secrets: &mut Secrets,
) -> Part {
    let mut objects = Vec::new();
    let mut keep = |mut object: Value| {
        fields::keep_allowed(&mut object, secrets);
        objects.push(object);
    };

    let path = format!("{group}/{resource}");
    let mut outcome = list(api, &path, "", &mut keep).await;

    // An agent may read only its own node and that node's pods.
    let own = match (resource, node) {
        ("nodes", Some(node)) => Some(format!("metadata.name={node}")),
        ("pods", Some(node)) => Some(format!("spec.nodeName={node}")),
        _ => None,
    };
    if let Some(selector) = own
        && outcome.as_ref().is_err_and(|error| error.downcast_ref().and_then(ApiError::code) == Some(403))
    {
        outcome = list(api, &path, &selector, &mut keep).await;
    }

    let has_content = outcome.is_ok() || !objects.is_empty();
    let content = has_content.then(|| Content::Json(objects.into()));
    Part { name: format!("cluster/{resource}.json"), content, error: outcome.err() }
}

async fn connect(config: &Config) -> Result<JsonApi> {
    let kubeconfig = client::kubeconfig::read(&config.kubeconfig).map_err(|error| anyhow!("{error}"))?;
    let client = client::connect(client::kubeconfig::config(kubeconfig).await?)?;

    let api = JsonApi::new(client).with_deadline(Instant::now() + config.timeout);
    api.get("/version").await?;
    Ok(api)
}

async fn list(api: &JsonApi, path: &str, selector: &str, mut each: impl FnMut(Value)) -> Result<()> {
    let mut pages = api.pages(&format!("/{path}?fieldSelector={}", query_value(selector)));
    let mut count = 0;
    while let Some(page) = pages.next().await.map_err(with_advice)? {
        ensure!(count < OBJECTS_MAX, "only the first {count} objects were read");
        count += page.len();
        page.into_iter().for_each(&mut each);
    }
    Ok(())
}

fn with_advice(error: ApiError) -> ApiError {
    let advice = "this machine's credentials do not allow it; run isopod report on a server too";
    match error.code() {
        Some(code @ 403) => ApiError::Refused { code, message: advice.into() },
        _ => error,
    }
}
