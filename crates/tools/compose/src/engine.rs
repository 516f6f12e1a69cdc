//! Runs the commands of Docker or Podman, and builds images with them.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::child_input::allow_unread;
use crate::file::{Build, FileDefinition, Project};
use crate::source::Source;
use crate::time_limit::output_within;

/// How long an engine may take to answer a question. Docker may have to start first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
const NO_ANSWER: &str = "no answer";

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Engine(&'static str);

impl std::fmt::Display for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if *self == Engine::DOCKER { "Docker" } else { "Podman" })
    }
}

impl Engine {
    pub const DOCKER: Engine = Engine("docker");
    pub const PODMAN: Engine = Engine("podman");
    pub const ALL: [Engine; 2] = [Engine::DOCKER, Engine::PODMAN];

    pub fn program(self) -> &'static str {
        self.0
    }

    /// The first that answers.
    pub fn find() -> Result<Engine> {
        let mut failures = String::new();
        for engine in Engine::ALL {
            match engine.output(&["version"]) {
                Ok(_) => return Ok(engine),
                Err(error) => failures += &format!("\n  {error:#}"),
            }
        }
        anyhow::bail!("neither Docker nor Podman answers (apt-get install podman):{failures}")
    }

    /// Whether the engine runs although a question has failed with `error`. Docker's command may be installed alone.
    pub fn seems_to_run(&self, error: &anyhow::Error) -> bool {
        // A directory in `PATH` that is closed to this user also denies the permission.
        if error.is::<std::io::Error>() {
            return false;
        }

        let text = format!("{error:#}").to_lowercase();
        text.contains("permission denied") || text.contains(NO_ANSWER) || self.output(&["version"]).is_ok()
    }

    /// Runs one of the engine's commands, and returns what it has printed.
    pub fn output(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(self.0);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = output_within(command.spawn().context(self.0)?, String::new(), ANSWER_TIMEOUT)?;
        let output = output.with_context(|| format!("{}: {NO_ANSWER} within {ANSWER_TIMEOUT:?}", self.0))?;

        ensure!(output.status.success(), "{}: {}", self.0, String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    pub fn build(&self, source: &Source, project: &Project, build: &Build, image: &str) -> Result<()> {
        let mut command = Command::new(self.0);
        command.args(["build", "--tag", image]).args(build_flags(project, build));
        // Podman's default format drops HEALTHCHECK.
        command.env("BUILDAH_FORMAT", "docker");
        for secret in &build.secrets {
            let FileDefinition { file, environment, .. } = project.file("secrets", &secret.source);
            let id = secret.target.as_ref().unwrap_or(&secret.source);
            match environment {
                None => command.arg(format!("--secret=id={id},src={}", file.unwrap_or_default())),
                Some(name) => {
                    command.arg(format!("--secret=id={id},env={name}")).env(&name, source.variable(&name)?)
                }
            };
        }

        command.args(["--", &build.context]).stdin(Stdio::piped()).stdout(std::io::stderr());
        let mut child = command.spawn().context(self.0)?;
        if let Some(mut stdin) = child.stdin.take() {
            allow_unread(stdin.write_all(build.dockerfile_inline.as_deref().unwrap_or_default().as_bytes()))?;
        }
        ensure!(child.wait()?.success(), "{} build failed", self.0);
        Ok(())
    }
}

fn build_flags(project: &Project, build: &Build) -> Vec<String> {
    let mut flags = Vec::new();
    let mut add = |flag: &str, values: Vec<String>| {
        flags.extend(values.iter().map(|value| format!("--{flag}={value}")))
    };
    let arguments = build.args.iter().filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?)));
    add("build-arg", arguments.collect());
    add("cache-from", build.cache_from.clone());
    add("cache-to", build.cache_to.clone());
    add("allow", build.entitlements.clone());
    add("add-host", build.extra_hosts.iter().map(|(host, address)| format!("{host}:{address}")).collect());
    add("label", build.labels.iter().map(|(name, value)| format!("{name}={value}")).collect());
    add("network", Vec::from_iter(build.network.clone()));
    for (flag, is_set) in [("no-cache", build.no_cache), ("pull", build.pull), ("quiet", build.quiet)] {
        add(flag, Vec::from_iter(is_set.then(|| "true".to_owned())));
    }
    add("shm-size", build.shm_size.iter().map(|size| size.0.clone()).collect());
    add("ssh", build.ssh.clone());
    add("tag", build.tags.clone());
    add("target", Vec::from_iter(build.target.clone()));

    for (name, context) in &build.additional_contexts {
        let image = context.strip_prefix("service:").map(|other| project.image_of(other));
        let context = image.map_or(context.clone(), |image| format!("docker-image://{image}"));
        flags.push(format!("--build-context={name}={context}"));
    }

    let context = Path::new(&build.context);
    match build.dockerfile.as_str() {
        _ if build.dockerfile_inline.is_some() => flags.push("--file=-".into()),
        "" | "Dockerfile" => {}
        file if context.is_absolute() => flags.push(format!("--file={}", context.join(file).display())),
        file => flags.push(format!("--file={file}")),
    }
    flags
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn each_build_value_stays_one_argument() {
        let build = json!({"context": "/app", "dockerfile": "ci/File", "target": "-x", "args": {"A": "b $c", "UNSET": null}});
        assert_eq!(
            build_flags(&Project::default(), &typed(build)),
            ["--build-arg=A=b $c", "--target=-x", "--file=/app/ci/File"]
        );
    }
}
