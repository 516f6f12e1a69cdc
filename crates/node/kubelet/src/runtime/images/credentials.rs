//! Image pull credentials: the pod's secrets first, then the node's credential provider plugins.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use apimachinery::config_file;
use cri::api::AuthConfig;
use erased::Sort;
use image_name::ImageName;
use image_sources::access::Credential;
use image_sources::logins::{SecretData, in_secret, location, matches};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use crate::model::spec;

const PLUGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// For all secrets of a pod together.
const SECRETS_TIMEOUT: Duration = Duration::from_secs(20);

/// The credentials for an image in a pod's secrets.
#[derive(Default)]
pub struct Candidates {
    /// Most specific first.
    pub list: Vec<Credential>,
    /// The API server did not say what one of the pod's secrets holds, or that it does not exist.
    pub is_incomplete: bool,
    /// The names of the pod's secrets that do not exist.
    pub missing: Vec<String>,
}

/// The names of a pod's pull secrets.
pub fn secret_names(pod: &Pod) -> Vec<&str> {
    let names = spec::spec(pod).image_pull_secrets.iter().flatten().map(|secret| secret.name.as_str());
    names.filter(|name| !name.is_empty()).collect()
}

/// `read` takes a secret's namespace and name, and gives its UID and values if it exists.
pub async fn of<'a, E: std::fmt::Display, F: Future<Output = Result<Option<(String, SecretData)>, E>>>(
    pod: &'a Pod,
    image: &str,
    read: impl Fn(&'a str, &'a str) -> F,
) -> Candidates {
    let mut out = Candidates::default();
    let Some(image) = ImageName::new(image).full() else { return out };
    let (namespace, deadline) = (spec::namespace(pod), tokio::time::Instant::now() + SECRETS_TIMEOUT);
    for name in secret_names(pod) {
        let answer = tokio::time::timeout_at(deadline, read(namespace, name)).await;
        match answer.map_err(|e| e.to_string()).and_then(|answer| answer.map_err(|e| e.to_string())) {
            Ok(Some((uid, data))) => {
                let credential = |login| Credential::of_secret(login, &uid, namespace, name);
                out.list.extend(in_secret(&data, &image).into_iter().map(credential));
            }
            Ok(None) => out.missing.push(name.to_owned()),
            Err(error) => {
                tracing::debug!(%error, secret = name, "failed to read an image pull secret");
                out.is_incomplete = true;
            }
        }
    }
    out
}

/// The node's credential provider plugins, as upstream's `CredentialProviderConfig` names them.
#[derive(Default)]
pub struct Plugins {
    directory: PathBuf,
    plugins: Vec<Plugin>,
    /// Cached responses, by plugin and cache key.
    answers: Mutex<HashMap<(String, String), (Instant, Answer)>>,
}

type Answer = BTreeMap<String, Login>;

#[derive(Clone, Deserialize)]
struct Login {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PluginConfig {
    #[serde(default)]
    kind: String,
    #[serde(default)]
    providers: Vec<Plugin>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Plugin {
    name: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    api_version: String,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<Variable>,
    token_attributes: Option<Value>,
}

#[derive(Clone, Deserialize)]
struct Variable {
    name: String,
    value: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: String,
    #[serde(default)]
    cache_key_type: String,
    cache_duration: Option<String>,
    #[serde(default)]
    auth: Option<Answer>,
}

/// The file itself, or a directory's JSON and YAML files by name.
fn config_files(config: &Path) -> Result<Vec<PathBuf>> {
    if !config.is_dir() {
        return Ok(vec![config.to_owned()]);
    }
    let mut files = mounts::entries(config).with_context(|| format!("reading {}", config.display()))?;
    files.retain(|file| {
        !file.is_dir() && file.extension().is_some_and(|e| e == "json" || e == "yaml" || e == "yml")
    });
    ensure!(!files.is_empty(), "{} has no .json, .yaml or .yml file", config.display());
    files.sort();
    Ok(files)
}

fn plugins_in(config: &Path) -> Result<Vec<Plugin>> {
    let text = std::fs::read(config).with_context(|| format!("reading {}", config.display()))?;
    let parsed = config_file::read(&text).and_then(|file| file.decode_whole::<PluginConfig>());
    let parsed = parsed.with_context(|| format!("in {}", config.display()))?;
    for field in parsed.unknown.iter().filter(|field| field.field != "apiVersion") {
        tracing::warn!(
            "ignoring a field of the image credential provider config {}: {field}",
            config.display()
        );
    }
    let parsed = parsed.value;
    ensure!(
        parsed.kind == "CredentialProviderConfig",
        "{}: kind is {:?}, not CredentialProviderConfig",
        config.display(),
        parsed.kind
    );
    Ok(parsed.providers)
}

impl Plugins {
    /// Reads the configuration, and checks that every plugin exists.
    pub fn read(config: &Path, directory: &Path) -> Result<Plugins> {
        let mut plugins = Vec::new();
        for file in config_files(config)? {
            plugins.extend(plugins_in(&file)?);
        }
        for (index, plugin) in plugins.iter().enumerate() {
            ensure!(
                plugins[..index].iter().all(|p| p.name != plugin.name),
                "{}: the provider is configured twice",
                plugin.name
            );
            let program = directory.join(&plugin.name);
            ensure!(
                !plugin.name.contains('/') && program.is_file(),
                "plugin binary {} did not exist",
                program.display()
            );
            ensure!(plugin.token_attributes.is_none(), "{}: tokenAttributes is not supported", plugin.name);
            ensure!(!plugin.match_images.is_empty(), "{}: matchImages is required", plugin.name);
            duration(&plugin.default_cache_duration)
                .with_context(|| format!("{}: defaultCacheDuration", plugin.name))?;
        }
        Ok(Plugins { directory: directory.to_owned(), plugins, answers: Mutex::default() })
    }

    pub(super) async fn ask(&self, image: &str) -> Vec<AuthConfig> {
        let image = ImageName::new(image).repository();
        let mut found: Vec<(usize, AuthConfig)> = Vec::new();
        for plugin in self.plugins.iter().filter(|p| p.match_images.iter().any(|m| matches(m, image))) {
            match self.answer(plugin, image).await {
                Ok(answer) => {
                    let logins = answer.into_iter().map(|(server, login)| (location(&server), login));
                    found.extend(logins.filter(|(l, _)| matches(l, image)).map(|(l, login)| {
                        let Login { username, password } = login;
                        (l.len(), AuthConfig { username, password, ..AuthConfig::default() })
                    }))
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(
                        plugin = plugin.name,
                        image,
                        error,
                        "failed to get credentials from an image credential provider"
                    );
                }
            }
        }
        found.order_by_key(|(length, _)| std::cmp::Reverse(*length));
        found.into_iter().map(|(_, login)| login).collect()
    }

    async fn answer(&self, plugin: &Plugin, image: &str) -> Result<Answer> {
        let registry = image.split('/').next().unwrap_or_default();
        let now = Instant::now();
        {
            let mut answers = self.answers.lock();
            answers.retain(|_, (until, _)| *until > now);
            for key in [image, registry, ""] {
                if let Some((_, answer)) = answers.get(&(plugin.name.clone(), key.to_owned())) {
                    return Ok(answer.clone());
                }
            }
        }
        let response = tokio::time::timeout(PLUGIN_TIMEOUT, run(&self.directory, plugin, image)).await??;
        let key = match response.cache_key_type.as_str() {
            "Image" => image,
            "Registry" => registry,
            "Global" => "",
            other => bail!("the plugin did not return a valid cacheKeyType: {other}"),
        };
        let kept = response.cache_duration.as_deref().unwrap_or(&plugin.default_cache_duration);
        // A plugin that subtracts a margin from its token's lifetime may arrive below zero.
        let kept = Duration::from_nanos(apimachinery::duration::read(kept)?.try_into().unwrap_or(0));
        let answer = response.auth.unwrap_or_default();
        if !kept.is_zero() {
            let key = (plugin.name.clone(), key.to_owned());
            self.answers.lock().insert(key, (now + kept, answer.clone()));
        }
        Ok(answer)
    }
}

async fn run(directory: &Path, plugin: &Plugin, image: &str) -> Result<Response> {
    let mut child = tokio::process::Command::new(directory.join(&plugin.name))
        .args(&plugin.args)
        .envs(plugin.env.iter().map(|v| (&v.name, &v.value)))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("starting it")?;
    let request =
        json!({"apiVersion": plugin.api_version, "kind": "CredentialProviderRequest", "image": image});
    if let Some(mut stdin) = child.stdin.take() {
        // A plugin that does not read its input closes the pipe early.
        let _ = stdin.write_all(request.to_string().as_bytes()).await;
    }
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    // The output may contain credentials, and so may an error that quotes it.
    let Ok(response) = serde_json::from_slice::<Response>(&output.stdout) else {
        bail!("its answer is not a CredentialProviderResponse")
    };
    ensure!(
        response.api_version == plugin.api_version,
        "it answered with apiVersion {}, not {}",
        response.api_version,
        plugin.api_version
    );
    Ok(response)
}

fn duration(text: &str) -> Result<Duration> {
    apimachinery::duration::parse(text).with_context(|| format!("{text:?} is not a duration"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn plugin_credentials_are_cached_for_their_duration() {
        let dir = tempfile::tempdir().unwrap();
        let (program, config) = (dir.path().join("login"), dir.path().join("config.yaml"));
        let script = "#!/bin/sh\nread request\ncase $request in *example.org/a*) ;; *) exit 1;; esac\n\
            echo x >> \"$CALLS\"\necho '{\"kind\":\"CredentialProviderResponse\",\
            \"apiVersion\":\"credentialprovider.kubelet.k8s.io/v1\",\"cacheKeyType\":\"Registry\",\
            \"auth\":{\"*.example.org\":{\"username\":\"u\",\"password\":\"p\"}}}'\n";
        std::fs::write(&program, script).unwrap();
        std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let calls = dir.path().join("calls");
        let text = format!(
            "kind: CredentialProviderConfig\napiVersion: kubelet.config.k8s.io/v1\nproviders:\n- name: login\n  \
             matchImages: ['*.example.org']\n  defaultCacheDuration: 1h30m\n  \
             apiVersion: credentialprovider.kubelet.k8s.io/v1\n  env: [{{name: CALLS, value: '{}'}}]\n",
            calls.display()
        );
        std::fs::write(&config, &text).unwrap();
        let plugins = Plugins::read(&config, dir.path()).unwrap();
        for image in ["r.example.org/a:1", "r.example.org/b:1"] {
            let found = plugins.ask(image).await;
            assert_eq!(found.iter().map(|a| a.username.as_str()).collect::<Vec<_>>(), ["u"], "{image}");
        }
        assert!(plugins.ask("other.org/a:1").await.is_empty());
        assert_eq!(std::fs::read_to_string(&calls).unwrap(), "x\n");
        std::fs::write(&config, text.replace("name: login", "name: absent")).unwrap();
        assert!(Plugins::read(&config, dir.path()).is_err());
    }

    /// CVE-2020-8564
    #[tokio::test]
    async fn malformed_credentials_are_not_logged() {
        let dir = tempfile::tempdir().unwrap();
        let log = std::sync::Arc::new(std::fs::File::create(dir.path().join("log")).unwrap());
        let subscriber = tracing_subscriber::fmt().with_writer(log).with_max_level(tracing::Level::DEBUG);
        let _logging = tracing::subscriber::set_default(subscriber.finish());
        for text in [r#"{"auths": "hunter2"}"#, r#"{"auths": {"r.io": {"password": "hunter2""#] {
            let data: SecretData = [(".dockerconfigjson".to_owned(), text.as_bytes().to_vec())].into();
            assert!(in_secret(&data, "r.io/a:1").is_empty());
        }
        assert!(!std::fs::read_to_string(dir.path().join("log")).unwrap().contains("hunter2"));

        let plugin = json!({"name": "echo", "matchImages": [], "defaultCacheDuration": "0s", "apiVersion": "v1",
            "args": [r#"{"apiVersion": "v1", "auth": "hunter2"}"#]});
        let answer = run(Path::new("/bin"), &apimachinery::object::typed(&plugin).unwrap(), "r.io/a:1").await;
        assert_eq!(format!("{:#}", answer.err().unwrap()), "its answer is not a CredentialProviderResponse");
    }

    #[tokio::test]
    async fn a_plugin_may_name_a_registry_as_a_secret_does() {
        for server in ["https://index.docker.io/v1/", "index.docker.io", "https://docker.io"] {
            let answer =
                json!({"apiVersion": "v1", "cacheKeyType": "Image", "auth": {server: {"username": "u"}}});
            let plugin = json!({"name": "echo", "matchImages": ["docker.io"], "defaultCacheDuration": "0s",
                "apiVersion": "v1", "args": [answer.to_string()]});
            let plugins = vec![apimachinery::object::typed(&plugin).unwrap()];
            let plugins = Plugins { directory: "/bin".into(), plugins, ..Plugins::default() };
            assert_eq!(plugins.ask("docker.io/team/app:1").await.len(), 1, "{server}");
        }
    }

    #[test]
    fn the_configuration_may_be_a_directory_of_files_with_distinct_plugins() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, name: &str| {
            let plugin = json!({"name": name, "matchImages": ["r.io"], "defaultCacheDuration": "0s", "apiVersion": "v1"});
            let config = json!({"kind": "CredentialProviderConfig", "providers": [plugin]});
            std::fs::write(dir.path().join(file), config.to_string()).unwrap();
        };
        let read = || Plugins::read(dir.path(), Path::new("/bin"));
        write("notes.txt", "absent");
        std::fs::create_dir(dir.path().join("nested.yaml")).unwrap();
        assert!(read().is_err());
        write("2.json", "cat");
        write("1.yaml", "echo");
        assert_eq!(read().unwrap().plugins.iter().map(|p| &p.name).collect::<Vec<_>>(), ["echo", "cat"]);
        write("3.yml", "cat");
        assert!(read().is_err());
    }

    #[tokio::test]
    async fn an_answer_whose_cache_duration_is_over_serves_once() {
        let answer = json!({"apiVersion": "v1", "cacheKeyType": "Image", "cacheDuration": "-5s", "auth": {"r.io": {}}});
        let plugin = json!({"name": "echo", "matchImages": ["r.io"], "defaultCacheDuration": "1h",
        "apiVersion": "v1", "args": [answer.to_string()]});
        let plugins = vec![apimachinery::object::typed(&plugin).unwrap()];
        let plugins = Plugins { directory: "/bin".into(), plugins, ..Plugins::default() };
        assert_eq!(plugins.ask("r.io/app:1").await.len(), 1);
        assert!(plugins.answers.lock().is_empty());
    }
}
