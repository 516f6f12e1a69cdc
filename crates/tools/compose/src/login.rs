//! Finds what `docker login` or `podman login` has saved for a registry. It is used for one pull, and never stored.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::value::Read;
use base64::prelude::*;
use image_name::ImageName;
use nix::unistd::User;
use serde_json::Value;
use tokio::io::AsyncWriteExt;

use crate::child_input::allow_unread;

/// Docker Hub's name in these files.
const HUB: &str = "https://index.docker.io/v1/";
/// A helper may ask for a passphrase.
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Login {
    pub username: String,
    pub password: String,
    pub identity_token: String,
}

fn registry_of(image: &str) -> &str {
    canonical(ImageName::new(image).registry())
}

/// Old entries are URLs.
fn canonical(server: &str) -> &str {
    match server.split_once("://").and_then(|(_, rest)| rest.split('/').next()).unwrap_or(server) {
        "docker.io" | "index.docker.io" | "registry-1.docker.io" => HUB,
        host => host,
    }
}

/// The files to search. Those of the user who called sudo come with that user.
fn files() -> Vec<(PathBuf, Option<User>)> {
    let below =
        |variable: &str, file: &str| std::env::var_os(variable).map(|base| PathBuf::from(base).join(file));
    let caller = crate::sudo::caller();
    if let Some(file) = below("DOCKER_CONFIG", "config.json") {
        return vec![(file, caller)];
    }

    let mut files = Vec::new();
    if let Some(user) = &caller {
        files.push((user.dir.join(".docker/config.json"), caller.clone()));
        files.push((format!("/run/user/{}/containers/auth.json", user.uid).into(), caller.clone()));
    }
    let of_podman =
        below("XDG_RUNTIME_DIR", "containers/auth.json").or(Some("/run/containers/0/auth.json".into()));
    files.extend(
        [below("HOME", ".docker/config.json"), of_podman].into_iter().flatten().map(|file| (file, None)),
    );
    files
}

/// The login of the calling user for the registry of `image`.
pub async fn find(image: &str) -> Result<Option<Login>> {
    let registry = registry_of(image);
    for (file, owner) in files() {
        let reading = || format!("read {}", file.display());
        let config: Value = match std::fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            bytes => serde_json::from_slice(&bytes.with_context(reading)?).with_context(reading)?,
        };

        let login =
            match entry(&config, "credHelpers", registry).as_str().unwrap_or(config.text("credsStore")) {
                "" => saved(&config, registry),
                helper => ask(helper, registry, owner)
                    .await
                    .with_context(|| format!("docker-credential-{helper}"))?,
            };
        if login.is_some() {
            tracing::debug!(registry, file = %file.display(), "found a login");
            return Ok(login);
        }
    }
    Ok(None)
}

fn entry<'a>(config: &'a Value, section: &str, registry: &str) -> &'a Value {
    let found = config.entries(section).find(|(server, _)| canonical(server) == registry);
    found.map_or(&Value::Null, |(_, entry)| entry)
}

fn saved(config: &Value, registry: &str) -> Option<Login> {
    let entry = entry(config, "auths", registry);
    if entry.has("identitytoken") {
        return Some(Login { identity_token: entry.text("identitytoken").into(), ..Login::default() });
    }

    let pair = String::from_utf8(BASE64_STANDARD.decode(entry.text("auth")).ok()?).ok()?;
    let (username, password) =
        pair.split_once(':').unwrap_or((entry.text("username"), entry.text("password")));
    (!username.is_empty()).then(|| Login {
        username: username.into(),
        password: password.into(),
        ..Login::default()
    })
}

async fn ask(helper: &str, registry: &str, owner: Option<User>) -> Result<Option<Login>> {
    ensure!(!helper.contains('/'), "that is not the name of a program");
    let mut command = tokio::process::Command::new(format!("docker-credential-{helper}"));
    command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    if let Some(user) = owner {
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).current_dir("/");
        command.env("HOME", &user.dir).env("XDG_RUNTIME_DIR", format!("/run/user/{}", user.uid));
    }

    let mut child = command.spawn()?;
    allow_unread(child.stdin.take().context("it has no input")?.write_all(registry.as_bytes()).await)?;
    let output = tokio::time::timeout(HELPER_TIMEOUT, child.wait_with_output()).await??;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stdout);
        ensure!(message.starts_with("credentials not found"), "{}", message.trim());
        return Ok(None);
    }

    let answer: Value = serde_json::from_slice(&output.stdout)?;
    Ok(match (answer.text("Username"), answer.text("Secret")) {
        (_, "") => None,
        ("<token>", token) => Some(Login { identity_token: token.into(), ..Login::default() }),
        (username, password) => {
            Some(Login { username: username.into(), password: password.into(), ..Login::default() })
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_goes_only_to_its_own_registry() {
        let config = serde_json::json!({"auths": {
            HUB: {"auth": BASE64_STANDARD.encode("me:a:b")},
            "https://index.docker.io/v1/access-token": {"auth": BASE64_STANDARD.encode("me:token")},
            "git.lan:3000": {"username": "me", "password": "own"}}});

        for (image, password) in [
            ("postgres:17", Some("a:b")),
            ("docker.io/me/app", Some("a:b")),
            ("git.lan:3000/me/app", Some("own")),
            ("git.lan/me/app", None),
            ("docker.io.example.org/app", None),
        ] {
            assert_eq!(
                saved(&config, registry_of(image)).map(|login| login.password).as_deref(),
                password,
                "{image}"
            );
        }
    }
}
