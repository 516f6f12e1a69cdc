//! Lists the cluster's nodes, workloads and events.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use base64::prelude::*;
use client::path::query_value;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::config::Config;
use crate::fields;
use crate::part::{Content, Part};
use crate::scrub::Secrets;

const PAGE_SIZE: usize = 250;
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
    let api = match Api::connect(config).await {
        Ok(api) => api,
        Err(error) => return vec![Part { name: "cluster".into(), content: None, error: Some(error) }],
    };

    // Secrets are read only to remove their values from logs and messages. Helm's are large, compressed archives.
    let mut parts = Vec::new();
    let listed =
        api.list("api/v1/secrets", "type!=helm.sh/release.v1", |secret| add_secret(&secret, secrets)).await;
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
    api: &Api,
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
    let mut outcome = api.list(&path, "", &mut keep).await;

    // An agent may read only its own node and that node's pods.
    let own = match (resource, node) {
        ("nodes", Some(node)) => Some(format!("metadata.name={node}")),
        ("pods", Some(node)) => Some(format!("spec.nodeName={node}")),
        _ => None,
    };
    if let Some(selector) = own
        && outcome.as_ref().is_err_and(|error| error.is::<Forbidden>())
    {
        outcome = api.list(&path, &selector, &mut keep).await;
    }

    let has_content = outcome.is_ok() || !objects.is_empty();
    let content = has_content.then(|| Content::Json(objects.into()));
    Part { name: format!("cluster/{resource}.json"), content, error: outcome.err() }
}

#[derive(Debug, thiserror::Error)]
#[error("this machine's credentials do not allow it; run isopod report on a server too")]
struct Forbidden;

struct Api {
    client: kube::Client,
    timeout: Duration,
    /// Shared by all requests, so that a server that hangs delays the report only once.
    deadline: Instant,
}

impl Api {
    async fn connect(config: &Config) -> Result<Api> {
        let kubeconfig = client::kubeconfig::read(&config.kubeconfig).map_err(|error| anyhow!("{error}"))?;
        let client = client::connect(client::kubeconfig::config(kubeconfig).await?)?;

        let api = Api { client, timeout: config.timeout, deadline: Instant::now() + config.timeout };
        api.get("/version").await.context("reach the API server")?;
        Ok(api)
    }

    async fn get(&self, path: &str) -> Result<Value> {
        let request = http::Request::get(path).body(Vec::new())?;
        match timeout_at(self.deadline, self.client.request_text(request)).await {
            Ok(Ok(text)) => Ok(serde_json::from_str(&text)?),
            Ok(Err(kube::Error::Api(status))) if status.code == 403 => Err(Forbidden.into()),
            Ok(Err(kube::Error::Api(status))) => bail!("{}", status.message),
            Ok(Err(error)) => bail!("{}", anyhow!(error).root_cause()),
            Err(_) => bail!("no answer within {:?}", self.timeout),
        }
    }

    async fn list(&self, path: &str, selector: &str, mut each: impl FnMut(Value)) -> Result<()> {
        let first_page = format!("/{path}?limit={PAGE_SIZE}&fieldSelector={}", query_value(selector));
        let mut url = first_page.clone();

        for _ in 0..OBJECTS_MAX / PAGE_SIZE {
            let mut page = self.get(&url).await?;
            if let Some(Value::Array(items)) = page.get_mut("items").map(Value::take) {
                items.into_iter().for_each(&mut each);
            }

            match page["metadata"]["continue"].as_str() {
                None | Some("") => return Ok(()),
                Some(position) => url = format!("{first_page}&continue={}", query_value(position)),
            }
        }
        bail!("only the first {OBJECTS_MAX} objects were read")
    }
}
