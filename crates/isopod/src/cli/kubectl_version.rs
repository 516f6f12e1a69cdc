//! Checks that the installed kubectl is recent enough for this version of Kubernetes.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use apimachinery::openapi::VERSION;
use host::process::find_program;
use tokio::process::Command;

/// A wrapper script or a version manager in kubectl's place must not hold up the caller.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Describes a kubectl that is missing or too old, and how to get a current one.
pub async fn warning(kubeconfig: &Path) -> Option<String> {
    let Some(kubectl) = find_program("kubectl") else {
        return Some(format!("kubectl was not found in PATH. {}", how_to_install()));
    };

    let mut command = Command::new(&kubectl);
    // Some wrappers choose a kubectl by the server's version, so they get this cluster's kubeconfig.
    command.args(["version", "--client", "--output=json"]).env("KUBECONFIG", kubeconfig);
    let version = client_version(command, TIMEOUT).await?;

    is_too_old(&version, VERSION).then(|| {
        format!(
            "{} is version {version}, which is too old for Kubernetes {VERSION}: some commands may fail or hang. {}",
            kubectl.display(),
            how_to_install()
        )
    })
}

/// The commands that install the Kubernetes project's build of kubectl.
pub fn how_to_install() -> String {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "Install kubectl {VERSION} with:\n  \
         curl -fLO https://dl.k8s.io/release/v{VERSION}.0/bin/linux/{architecture}/kubectl\n  \
         sudo install kubectl /usr/local/bin/"
    )
}

/// The version that `command` prints, such as `v1.20.2`.
async fn client_version(mut command: Command, timeout: Duration) -> Option<String> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(timeout, command.output()).await.ok()?.ok()?;

    let report: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
    report["clientVersion"]["gitVersion"].as_str().map(str::to_owned)
}

/// Kubernetes supports a kubectl that is at most one minor version behind the server.
fn is_too_old(client: &str, server: &str) -> bool {
    minor(client).zip(minor(server)).is_some_and(|(client, server)| server.saturating_sub(client) > 1)
}

fn minor(version: &str) -> Option<u32> {
    version.trim_start_matches('v').strip_prefix("1.")?.split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn a_kubectl_more_than_one_minor_version_behind_is_too_old() {
        for (client, expected) in [
            ("v1.9.11", true),
            ("v1.20.2", true),
            ("v1.32.4-dispatcher", true),
            ("v1.34.9+k3s1", true),
            ("v1.35.0", false),
            ("v1.36.2", false),
            ("v1.100.0", false),
            ("v0.0.0-master+$Format:%H$", false),
            ("", false),
        ] {
            assert_eq!(is_too_old(client, "1.36"), expected, "{client}");
        }
    }

    #[tokio::test]
    async fn the_version_is_read_from_standard_output_or_is_unknown() {
        for (script, expected) in [
            (r#"echo note >&2; echo '{"clientVersion": {"gitVersion": "v1.20.2"}}'"#, Some("v1.20.2")),
            ("echo '[]'", None),
            ("echo unknown flag; exit 1", None),
        ] {
            let version = client_version(shell(script), Duration::from_secs(60)).await;
            assert_eq!(version.as_deref(), expected, "{script}");
        }
    }

    #[tokio::test]
    async fn a_kubectl_that_hangs_is_abandoned() {
        assert_eq!(client_version(shell("exec sleep infinity"), Duration::from_millis(10)).await, None);
    }
}
