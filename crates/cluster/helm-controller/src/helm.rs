//! Helm's commands. Text from a spec is always the value in `--option=value`, or follows `--`.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::Client;
use serde_json::Value;

use crate::chart::Chart;
use crate::config::Config;
use crate::identity;
use crate::inputs::{Credentials, Inputs};
use crate::source::Source;
use crate::spec::{ServerSide, Spec};
use crate::workspace::{self, Workspace};

/// The name under which a chart's repository is added.
const REPOSITORY: &str = "repo";

/// The time after which a command is killed. Helm's own `timeout` applies to each hook.
pub fn time_limit(timeout: Duration) -> Duration {
    timeout * 4 + Duration::from_secs(600)
}

pub fn find_program(config: &Config) -> Result<PathBuf> {
    let directories = search_path::directories().into_iter().filter(|directory| directory.is_absolute());
    search_path::find_in("helm", directories).with_context(|| {
        format!(
            "helm is not installed on the server {}. Install it as /usr/local/bin/helm on every server: https://helm.sh/docs/intro/install/",
            config.server_name
        )
    })
}

/// Helm's error, with the field that cures it if it is a conflict of server-side apply.
fn with_advice(error: &str) -> String {
    // Helm passes on the API's message as text.
    let mut after_count = error.split("Apply failed with ").skip(1).filter_map(|rest| rest.split_once(' '));
    if !after_count.any(|(_, rest)| rest.starts_with("conflict")) {
        return error.to_owned();
    }

    // The advice comes first, because an event cuts a long message short.
    format!(
        "fields of the release were changed without Helm. To overwrite them, set forceConflicts: true in the \
         HelmChart's spec. {error}"
    )
}

/// Helm, set up for one release.
pub struct Helm {
    program: PathBuf,
    workspace: Workspace,
    variables: Vec<(&'static str, String)>,
    release: String,
    timeout: Duration,
}

impl Helm {
    pub async fn prepare(
        config: &Config,
        admin: &Client,
        chart: &Chart,
        namespace: &str,
        timeout: Duration,
    ) -> Result<Helm> {
        let program = find_program(config)?;
        let workspace = Workspace::create(config)?;
        let kubeconfig = identity::kubeconfig(config, admin, time_limit(timeout)).await?;
        let variables = vec![
            ("KUBECONFIG", workspace.write("kubeconfig", kubeconfig)?),
            ("HELM_NAMESPACE", namespace.into()),
            ("HELM_DRIVER", if chart.stores_in_config_maps() { "configmap" } else { "secret" }.into()),
        ];
        Ok(Helm { program, workspace, variables, release: chart.name().into(), timeout })
    }

    async fn run(&self, verb: &str, options: &[String], operands: &[&str]) -> Result<Vec<u8>> {
        self.run_with_input(verb, options, operands, Stdio::null()).await
    }

    async fn run_with_input(
        &self,
        verb: &str,
        options: &[String],
        operands: &[&str],
        input: Stdio,
    ) -> Result<Vec<u8>> {
        tracing::debug!(release = self.release, "running helm {verb}");
        let mut command = self.workspace.command(&self.program);
        command.envs(self.variables.clone()).stdin(input);
        command.args(verb.split(' ')).args(options).arg("--").args(operands);

        let limit = time_limit(self.timeout);
        let output = tokio::time::timeout(limit, workspace::output(command))
            .await
            .with_context(|| format!("helm {verb} did not end within {} s", limit.as_secs()))?
            .with_context(|| {
                format!("start {}, which every user must be able to run", self.program.display())
            })?;
        if output.status.success() {
            return Ok(output.stdout);
        }

        let errors = self.workspace.without_paths(&String::from_utf8_lossy(&output.stderr));
        match errors.split_once("Error: ") {
            Some((_warnings, error)) => bail!("helm {verb}: {}", with_advice(error.trim())),
            None => bail!("helm {verb} ended with {}. {}", output.status, errors.trim()),
        }
    }

    /// Puts the chart's archive into the workspace, and returns its path.
    pub async fn fetch(&self, config: &Config, inputs: &Inputs, credentials: &Credentials) -> Result<String> {
        let spec = &inputs.spec;
        let mut options =
            Vec::from_iter(spec.insecure_skip_tls_verify.then(|| "--insecure-skip-tls-verify".to_owned()));
        if !credentials.ca.trim().is_empty() {
            options.push(format!("--ca-file={}", self.workspace.write("repoCA", &credentials.ca)?));
        }

        let reference = match &inputs.source {
            Source::Archive(archive) => return self.workspace.write("chart.tgz", archive),
            Source::Static(path) => {
                let path = config.static_dir.join(path);
                let archive = tokio::fs::read(&path).await;
                let archive = archive.with_context(|| {
                    format!("read {} on the server {}", path.display(), config.server_name)
                })?;
                return self.workspace.write("chart.tgz", archive);
            }
            Source::Url(url) | Source::Registry(url) => url.clone(),
            Source::Repository { url, chart } => {
                self.add_repository(url, spec, credentials, options.clone()).await?;
                format!("{REPOSITORY}/{chart}")
            }
        };

        let registries = self.workspace.write("registries.json", credentials.registries.to_string())?;
        options.extend([format!("--registry-config={registries}"), format!("--version={}", spec.version)]);
        options.extend(spec.plain_http.then(|| "--plain-http".into()));
        self.run("pull", &options, &[&reference]).await?;

        // Everything else that Helm keeps in its home is in directories.
        let mut entries = std::fs::read_dir(self.workspace.home())?.flatten();
        let archive = entries.find(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
        Ok(archive.context("helm pull saved no archive")?.path().display().to_string())
    }

    async fn add_repository(
        &self,
        url: &str,
        spec: &Spec,
        credentials: &Credentials,
        mut options: Vec<String>,
    ) -> Result<()> {
        let key = |name: &str| credentials.repository.get(name).map(|value| value.0.as_slice());
        let mut input = Stdio::null();
        if let Some((user, password)) = key("username").zip(key("password")) {
            options.push(format!("--username={}", String::from_utf8_lossy(user).trim_end()));
            options.push("--password-stdin".into());
            input = std::fs::File::open(self.workspace.write("password", password)?)?.into();
        } else if let Some((certificate, private_key)) = key("tls.crt").zip(key("tls.key")) {
            options.push(format!("--cert-file={}", self.workspace.write("tls.crt", certificate)?));
            options.push(format!("--key-file={}", self.workspace.write("tls.key", private_key)?));
        } else {
            ensure!(
                spec.auth_secret.is_none(),
                "spec.authSecret needs the keys username and password, or tls.crt and tls.key"
            );
        }

        options.extend(spec.auth_pass_credentials.then(|| "--pass-credentials".into()));
        self.run_with_input("repo add", &options, &[REPOSITORY, url], input).await.map(drop)
    }

    /// The `Chart.yaml` of an archive.
    pub async fn metadata(&self, archive: &str) -> Result<Value> {
        let text = self.run("show chart", &[], &[archive]).await?;
        let (json, _) = apimachinery::codec::yaml::to_json(&text)
            .map_err(|error| anyhow::anyhow!("Chart.yaml: {error}"))?;
        Ok(serde_json::from_slice(&json)?)
    }

    fn values_options(&self, inputs: &Inputs) -> Result<Vec<String>> {
        let mut options =
            inputs.spec.set_options(|index, text| self.workspace.write(&format!("set.{index}"), text))?;
        for (index, file) in inputs.values.iter().enumerate() {
            let path = self.workspace.write(&format!("{}.{index}", file.origin), &file.content)?;
            options.push(format!("--values={path}"));
        }
        Ok(options)
    }

    async fn deploy_options(&self, inputs: &Inputs, defaults_to_server_side: bool) -> Result<Vec<String>> {
        let mut options = self.values_options(inputs)?;
        options.push(self.timeout_option());
        options.extend(inputs.spec.take_ownership.then(|| "--take-ownership".into()));

        let server_side = match inputs.server_side {
            Some(ServerSide::True) => Some(true),
            Some(ServerSide::False) => Some(false),
            Some(ServerSide::Auto) | None => None,
        };
        if server_side.is_none() && !inputs.force_conflicts {
            return Ok(options);
        }

        // Helm 3 applies on the client's side, where there are no conflicts.
        if self.is_version_3().await? {
            ensure!(server_side != Some(true), "spec.serverSide needs Helm 4 on the server");
            return Ok(options);
        }
        let server_side = server_side.unwrap_or(defaults_to_server_side);
        options.push(format!("--server-side={server_side}"));
        options.push(format!("--force-conflicts={}", server_side && inputs.force_conflicts));
        Ok(options)
    }

    async fn is_version_3(&self) -> Result<bool> {
        Ok(self.run("version", &["--short".into()], &[]).await?.starts_with(b"v3."))
    }

    /// The record of a revision, by default the last, with those of its objects that exist in `info.resources`.
    pub async fn status(&self, revision: Option<u64>) -> Result<Value> {
        let mut options = vec!["--output=json".to_owned()];
        options.extend(revision.map(|revision| format!("--revision={revision}")));
        options.extend(self.is_version_3().await?.then(|| "--show-resources".to_owned()));
        Ok(serde_json::from_slice(&self.run("status", &options, &[&self.release]).await?)?)
    }

    fn timeout_option(&self) -> String {
        format!("--timeout={}ms", self.timeout.as_millis())
    }

    /// Installs the release, over the objects of a failed attempt if there was one.
    pub async fn install(&self, inputs: &Inputs, archive: &str) -> Result<()> {
        let mut options = self.deploy_options(inputs, true).await?;
        options.push("--replace".into());
        options.extend(inputs.spec.create_namespace.then(|| "--create-namespace".into()));
        self.run("install", &options, &[&self.release, archive]).await.map(drop)
    }

    async fn upgrade_options(&self, inputs: &Inputs, was_server_side: bool) -> Result<Vec<String>> {
        let mut options = self.deploy_options(inputs, was_server_side).await?;
        // Without any values Helm would reuse those of its record, which others may have written.
        options.push("--reset-values".into());
        Ok(options)
    }

    pub async fn upgrade(&self, inputs: &Inputs, archive: &str, was_server_side: bool) -> Result<()> {
        let options = self.upgrade_options(inputs, was_server_side).await?;
        self.run("upgrade", &options, &[&self.release, archive]).await.map(drop)
    }

    /// The record that [`Helm::upgrade`] would write.
    pub async fn preview_upgrade(
        &self,
        inputs: &Inputs,
        archive: &str,
        was_server_side: bool,
    ) -> Result<Value> {
        let mut options = self.upgrade_options(inputs, was_server_side).await?;
        options.extend(["--dry-run=server", "--output=json"].map(String::from));
        let output = self.run("upgrade", &options, &[&self.release, archive]).await?;
        serde_json::from_slice(&output).context("read the result of Helm's dry run")
    }

    pub async fn uninstall(&self, runs_hooks: bool) -> Result<()> {
        let options = [self.timeout_option(), format!("--no-hooks={}", !runs_hooks)];
        self.run("uninstall", &options, &[&self.release]).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_conflict_of_server_side_apply_names_force_conflicts() {
        for (error, is_conflict) in [
            (
                r#"UPGRADE FAILED: Apply failed with 1 conflict: conflict with "kubectl": .spec.replicas"#,
                true,
            ),
            (r#"UPGRADE FAILED: Apply failed with 2 conflicts: conflicts with "kubectl-patch""#, true),
            ("INSTALLATION FAILED: rendered manifests contain an existing resource conflict", false),
        ] {
            let message = with_advice(error);
            assert_eq!(message.contains("forceConflicts: true"), is_conflict, "{message}");
            assert!(message.ends_with(error));
        }
    }
}
