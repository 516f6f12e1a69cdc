//! Builds images and finds volumes, through the commands of Docker or Podman.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use api::value::Read;
use serde_json::Value;

use crate::child_input::allow_unread;
use crate::model::{scalar, texts};
use crate::names::image_of;
use crate::source::Source;

/// Keys of `build` whose values, or `NAME=VALUE` pairs, each follow a flag.
const BUILD_FLAGS: [(&str, &str); 14] = [
    ("args", "build-arg"),
    ("cache_from", "cache-from"),
    ("cache_to", "cache-to"),
    ("entitlements", "allow"),
    ("extra_hosts", "add-host"),
    ("labels", "label"),
    ("network", "network"),
    ("no_cache", "no-cache"),
    ("pull", "pull"),
    ("quiet", "quiet"),
    ("shm_size", "shm-size"),
    ("ssh", "ssh"),
    ("tags", "tag"),
    ("target", "target"),
];

pub struct Engine(&'static str);

impl Engine {
    /// The first that answers.
    pub fn find() -> Result<Engine> {
        let mut failures = String::new();
        for engine in [Engine("docker"), Engine("podman")] {
            match engine.output(&["version"]) {
                Ok(_) => return Ok(engine),
                Err(error) => failures += &format!("\n  {error:#}"),
            }
        }
        anyhow::bail!("neither Docker nor Podman answers (apt-get install podman):{failures}")
    }

    fn output(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new(self.0).args(arguments).output().context(self.0)?;
        ensure!(output.status.success(), "{}: {}", self.0, String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    pub fn build(&self, source: &Source, project: &Value, build: &Value, image: &str) -> Result<()> {
        let mut command = Command::new(self.0);
        command.args(["build", "--tag", image]).args(build_flags(project, build));
        // Podman's default format drops HEALTHCHECK.
        command.env("BUILDAH_FORMAT", "docker");
        for secret in build.list("secrets") {
            let definition = &project["secrets"][secret.text("source")];
            let id = secret["target"].as_str().unwrap_or(secret.text("source"));
            match definition.text("environment") {
                "" => command.arg(format!("--secret=id={id},src={}", definition.text("file"))),
                name => command.arg(format!("--secret=id={id},env={name}")).env(name, source.variable(name)?),
            };
        }

        command.args(["--", build.text("context")]).stdin(Stdio::piped()).stdout(std::io::stderr());
        let mut child = command.spawn().context(self.0)?;
        if let Some(mut stdin) = child.stdin.take() {
            allow_unread(stdin.write_all(build.text("dockerfile_inline").as_bytes()))?;
        }
        ensure!(child.wait()?.success(), "{} build failed", self.0);
        Ok(())
    }

    pub fn volumes(&self) -> Result<Vec<String>> {
        Ok(self.output(&["volume", "ls", "--quiet"])?.lines().map(str::to_owned).collect())
    }

    /// The directory of a volume that no running container uses.
    pub fn idle_volume(&self, name: &str) -> Result<String> {
        let users = self.output(&["ps", "--quiet", "--filter", &format!("volume={name}")])?;
        ensure!(
            users.is_empty(),
            "a running container uses the volume {name}. Stop it first: {} compose stop",
            self.0
        );

        let volumes: Value = serde_json::from_str(&self.output(&["volume", "inspect", "--", name])?)?;
        let volume = &volumes[0];
        ensure!(
            volume["Driver"] == "local" && !volume.has("Options.device"),
            "the volume {name} is not a plain directory, so it cannot be copied"
        );
        Ok(volume.text("Mountpoint").to_owned())
    }
}

fn build_flags(project: &Value, build: &Value) -> Vec<String> {
    let mut flags = Vec::new();
    for (key, flag) in BUILD_FLAGS {
        let values: Vec<String> = match &build[key] {
            Value::Null => continue,
            Value::Object(pairs) => {
                pairs.iter().filter_map(|(name, value)| Some(format!("{name}={}", value.as_str()?))).collect()
            }
            list if key == "extra_hosts" => texts(list).map(|host| host.replacen('=', ":", 1)).collect(),
            Value::Array(values) => values.iter().map(scalar).collect(),
            value => vec![scalar(value)],
        };
        flags.extend(values.iter().map(|value| format!("--{flag}={value}")));
    }

    for (name, context) in build.entries("additional_contexts") {
        let context = scalar(context);
        let image = context
            .strip_prefix("service:")
            .map(|other| image_of(project, other, &project["services"][other]));
        let context = image.map_or(context, |image| format!("docker-image://{image}"));
        flags.push(format!("--build-context={name}={context}"));
    }

    let context = Path::new(build.text("context"));
    match build.text("dockerfile") {
        _ if build.has("dockerfile_inline") => flags.push("--file=-".into()),
        "" | "Dockerfile" => {}
        file if context.is_absolute() => flags.push(format!("--file={}", context.join(file).display())),
        file => flags.push(format!("--file={file}")),
    }
    flags
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn each_build_value_stays_one_argument() {
        let build = json!({"context": "/app", "dockerfile": "ci/File", "target": "-x", "args": {"A": "b $c", "UNSET": null}});
        assert_eq!(
            super::build_flags(&json!({}), &build),
            ["--build-arg=A=b $c", "--target=-x", "--file=/app/ci/File"]
        );
    }
}
