//! Collects what a release is made of, from the chart, its `HelmChartConfig` and the objects that they name.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::Client;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::ResourceExt;
use kube::api::{DynamicObject, Patch, PatchParams};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use terminal::command;

use crate::chart::Chart;
use crate::definitions::{CHARTS, CONFIGS, Kind};
use crate::guard::{SYSTEM_NAMESPACE, UNREVIEWED, VALUES_LABEL};
use crate::source::Source;
use crate::spec::{self, FailurePolicy, Reference, ServerSide, SharedSpec, Spec, ValuesSecret};

type SecretData = BTreeMap<String, ByteString>;

pub struct Inputs {
    pub spec: Spec,
    pub source: Source,
    /// Later files override earlier ones.
    pub values: Vec<ValuesFile>,
    pub timeout: Duration,
    pub failure_policy: FailurePolicy,
    pub server_side: Option<ServerSide>,
    pub force_conflicts: bool,
    /// Fields that are set and have no effect.
    pub unused: Vec<String>,
    /// Changes exactly when the release must be upgraded.
    pub digest: String,
    /// Changes with every edit that may mend a failure.
    pub revision: String,
}

pub struct ValuesFile {
    /// The field that it came from, which Helm's errors then name.
    pub origin: String,
    pub content: Vec<u8>,
    is_followed: bool,
}

impl Inputs {
    pub async fn read(client: &Client, chart: &Chart) -> Result<Inputs> {
        check_reviewed(CHARTS, &chart.0)?;
        let spec: Spec = spec::read(&chart.0.data["spec"])?;
        ensure!(["", "v3"].contains(&spec.helm_version.as_str()), "spec.helmVersion must be v3 or empty");
        let source = Source::of(&spec)?;

        let config = CONFIGS.within(client, chart.namespace()).get_opt(chart.name()).await?;
        let mut overrides = SharedSpec::default();
        if let Some(config) = &config {
            check_reviewed(CONFIGS, config)?;
            overrides = spec::read(&config.data["spec"]).context(CONFIGS.name)?;
        }

        let mut values = values_files(client, chart, CHARTS, &spec.shared).await?;
        values.extend(values_files(client, chart, CONFIGS, &overrides).await?);
        let digest = digest(chart.target_namespace(), &spec, &values);
        let generations = (chart.0.metadata.generation, config.and_then(|config| config.metadata.generation));

        Ok(Inputs {
            timeout: spec.timeout()?,
            failure_policy: overrides.failure_policy.or(spec.shared.failure_policy).unwrap_or_default(),
            server_side: overrides.server_side.or(spec.shared.server_side),
            force_conflicts: overrides.force_conflicts.or(spec.shared.force_conflicts).unwrap_or_default(),
            unused: unused_fields(&spec, &overrides, &source),
            revision: format!("{digest} {:?} {generations:?} {:?}", chart.0.uid(), chart.deletable_claims()),
            digest,
            spec,
            source,
            values,
        })
    }
}

fn check_reviewed(kind: Kind, object: &DynamicObject) -> Result<()> {
    ensure!(
        !object.annotations().contains_key(UNREVIEWED),
        "the {} was written before it was reserved for administrators. Review it, then run: {}",
        kind.name,
        command!(
            "kubectl -n",
            object.namespace().unwrap_or_default(),
            "annotate",
            kind.definition_name(),
            object.name_any(),
            format!("{UNREVIEWED}-")
        )
    );
    Ok(())
}

fn unused_fields(spec: &Spec, overrides: &SharedSpec, source: &Source) -> Vec<String> {
    let by_source = [
        ("authSecret", spec.auth_secret.is_some() && !matches!(source, Source::Repository { .. })),
        ("dockerRegistrySecret", spec.docker_registry_secret.is_some() && source.chart_name().is_none()),
        ("repo", !spec.repo.is_empty() && source.chart_name().is_none()),
        ("version", !spec.version.is_empty() && source.chart_name().is_none()),
    ];
    let by_source = by_source.into_iter().filter_map(|(name, is_unused)| is_unused.then_some(name));
    spec.shared
        .unused_fields()
        .chain(overrides.unused_fields())
        .chain(by_source)
        .map(|name| format!("spec.{name}"))
        .collect()
}

/// The digest is stored, so a change of this function would upgrade every release.
fn digest(namespace: &str, spec: &Spec, values: &[ValuesFile]) -> String {
    let mut hash = Sha256::new();
    hash.update(
        json!([namespace, spec.repo, spec.chart, spec.version, spec.chart_content, spec.set]).to_string(),
    );
    for file in values.iter().filter(|file| file.is_followed) {
        hash.update(Sha256::digest(&file.content));
    }
    hex::encode(hash.finalize())
}

async fn values_files(
    client: &Client,
    chart: &Chart,
    kind: Kind,
    spec: &SharedSpec,
) -> Result<Vec<ValuesFile>> {
    let mut files = Vec::new();
    let mut add = |field: &str, content: &[u8], is_followed: bool| {
        files.push(ValuesFile {
            origin: format!("{}.{field}", kind.name),
            content: content.to_vec(),
            is_followed,
        });
    };

    if !spec.values_content.is_empty() {
        add("valuesContent", spec.values_content.as_bytes(), true);
    }
    if !spec.values.is_null() {
        add("values", spec.values.to_string().as_bytes(), true);
    }
    for secret in spec.values_secrets.iter().filter(|secret| !secret.keys.is_empty()) {
        let data = read_values_secret(client, chart.namespace(), secret).await?;
        for key in &secret.keys {
            match data.get(key) {
                Some(content) => add("valuesSecrets", &content.0, !secret.ignore_updates),
                None => ensure!(secret.ignore_updates, "the Secret {} has no key {key}", secret.name),
            }
        }
    }
    Ok(files)
}

/// Values can make a chart create any object, so they are read only from Secrets that the admission policy covers.
async fn read_values_secret(
    client: &Client,
    namespace: &str,
    reference: &ValuesSecret,
) -> Result<SecretData> {
    let name = &reference.name;
    let api = client.namespaced::<Secret>(namespace);
    let Some(secret) = api.get_opt(name).await? else {
        ensure!(reference.ignore_updates, "the Secret {namespace}/{name} does not exist");
        return Ok(SecretData::new());
    };

    if !secret.labels().contains_key(VALUES_LABEL) {
        ensure!(
            namespace == SYSTEM_NAMESPACE,
            "the Secret {name} is not reserved for administrators. Review it, then run: {}",
            command!("kubectl -n", namespace, "label secret", name, format!("{VALUES_LABEL}=true"))
        );
        let metadata =
            json!({"resourceVersion": secret.resource_version(), "labels": {VALUES_LABEL: "true"}});
        api.patch(name, &PatchParams::default(), &Patch::Merge(json!({"metadata": metadata}))).await?;
    }
    Ok(secret.data.unwrap_or_default())
}

/// What the download of a chart needs.
pub struct Credentials {
    pub ca: String,
    pub repository: SecretData,
    /// In the format of Docker's `config.json`.
    pub registries: Value,
}

impl Credentials {
    pub async fn read(client: &Client, namespace: &str, spec: &Spec) -> Result<Credentials> {
        let mut authorities = vec![spec.repo_ca.clone()];
        if let Some(Reference { name }) = &spec.repo_ca_config_map {
            let map = client.namespaced::<ConfigMap>(namespace).get_opt(name).await?;
            let map = map.with_context(|| format!("the ConfigMap {namespace}/{name} does not exist"))?;
            authorities.extend(map.data.unwrap_or_default().into_values());
        }

        let mut repository = SecretData::new();
        if let Some(Reference { name }) = &spec.auth_secret {
            repository = read_secret(client, namespace, name).await?;
        }

        let mut registries = json!({"auths": {}});
        if let Some(Reference { name }) = &spec.docker_registry_secret {
            let data = read_secret(client, namespace, name).await?;
            let file =
                data.get(".dockerconfigjson").and_then(|text| serde_json::from_slice::<Value>(&text.0).ok());
            let auths = file.as_ref().and_then(|file| file.get("auths"));
            // The file's other keys name programs that Helm would run.
            registries["auths"] = auths
                .with_context(|| format!("the Secret {name} has no .dockerconfigjson with auths"))?
                .clone();
        }
        Ok(Credentials { ca: authorities.join("\n"), repository, registries })
    }
}

async fn read_secret(client: &Client, namespace: &str, name: &str) -> Result<SecretData> {
    let secret = client.namespaced::<Secret>(namespace).get_opt(name).await?;
    Ok(secret
        .with_context(|| format!("the Secret {namespace}/{name} does not exist"))?
        .data
        .unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_digest_covers_chart_and_followed_values_only() {
        let spec = spec::read(&json!({"repo": "r", "chart": "c", "set": {"a": 1}, "timeout": "1m"})).unwrap();
        let file = |is_followed| ValuesFile { origin: String::new(), content: b"b: 2".to_vec(), is_followed };
        assert_eq!(
            digest("shop", &spec, &[file(true), file(false)]),
            "6de173efd8bc4af9cb3c00c65cae118c6d65e263985d950615ae3b45c01c1e3a"
        );
    }
}
