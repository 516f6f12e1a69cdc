//! Measures the cost of creating a custom resource, without webhooks and with non-matching ones.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use kube::api::{DeleteParams, PostParams};
use kube::core::{DynamicObject, GroupVersionKind};
use kube::discovery::ApiResource;
use kube::{Api, Client};
use serde_json::{Value, json};

use crate::load::process::cpu_of;

const GROUP: &str = "bench.example.com";
const WEBHOOKS: usize = 10;
/// The size of the CRD's JSON.
const DEFINITION_BYTES: usize = 1_000_000;

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// Kubeconfig for connecting to the API server
    #[arg(long)]
    kubeconfig: PathBuf,
    /// The server's process, whose CPU time is what is measured
    #[arg(long)]
    server_pid: u32,
    #[arg(long, default_value_t = 2000)]
    objects: usize,
}

fn api(client: &Client, group: &str, version: &str, kind: &str) -> Api<DynamicObject> {
    Api::all_with(client.clone(), &ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind)))
}

fn object(value: Value) -> Result<DynamicObject> {
    Ok(apimachinery::object::typed(&value)?)
}

/// A CRD with enough described fields to reach a megabyte.
fn definition() -> Value {
    let field = json!({"type": "string", "maxLength": 64, "description": "x".repeat(200)});
    let count = DEFINITION_BYTES / (field.to_string().len() + 12);
    let fields: serde_json::Map<String, Value> =
        (0..count).map(|i| (format!("field{i}"), field.clone())).collect();
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("larges.{GROUP}")},
        "spec": {"group": GROUP, "scope": "Cluster", "names": {"plural": "larges", "kind": "Large"}, "versions": [
            {"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}})
}

/// Webhooks that match another group's objects; none of them is ever called.
fn webhooks() -> Value {
    let webhook = |i: usize| {
        json!({"name": format!("w{i}.{GROUP}"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "failurePolicy": "Ignore", "clientConfig": {"url": "https://127.0.0.1:1/"},
            "rules": [{"operations": ["CREATE"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]}]})
    };
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "bench"}, "webhooks": (0..WEBHOOKS).map(webhook).collect::<Vec<_>>()})
}

pub async fn run(flags: Flags) -> Result<()> {
    let client = crate::pods::connect(&flags.kubeconfig).await?;
    let definitions = api(&client, "apiextensions.k8s.io", "v1", "CustomResourceDefinition");
    let configurations = api(&client, "admissionregistration.k8s.io", "v1", "ValidatingWebhookConfiguration");
    let larges = api(&client, GROUP, "v1", "Large");
    let post = PostParams::default();
    definitions.create(&post, &object(definition())?).await.context("create the definition")?;
    let mut tries = 0;
    while larges.list(&Default::default()).await.is_err() {
        tries += 1;
        if tries > 500 {
            bail!("the custom resource is not served");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let create = async |names: &str, count: usize| -> Result<f64> {
        let before = cpu_of(flags.server_pid)?;
        for i in 0..count {
            let large = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "Large",
                "metadata": {"name": format!("{names}{i}")}, "spec": {"field1": "a", "field2": "b"}});
            larges.create(&post, &object(large)?).await.context("create a custom resource")?;
        }
        Ok((cpu_of(flags.server_pid)? - before).as_secs_f64() * 1e6 / count as f64)
    };
    // The first write reads the schema.
    create("warm", 100).await?;
    let alone = create("alone", flags.objects).await?;
    configurations.create(&post, &object(webhooks())?).await.context("create the webhooks")?;
    let beside = create("beside", flags.objects).await?;
    println!(
        "create a custom resource of a 1 MB definition: {alone:.0} µs of server CPU, {beside:.0} µs with {WEBHOOKS} \
         webhooks for others ({:.2} times)",
        beside / alone
    );
    configurations.delete("bench", &DeleteParams::default()).await?;
    definitions.delete(&format!("larges.{GROUP}"), &DeleteParams::default()).await?;
    Ok(())
}
