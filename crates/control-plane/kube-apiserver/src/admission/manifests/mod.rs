//! Webhook configurations and admission policies from files: a plugin's `staticManifestsDir`.
//!
//! They are in force from the first request, and nobody can change them through the API.

mod objects;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::Value;

use crate::config_file::{self, Reloads};
use crate::file_watch::FileWatch;
use crate::metrics::Families;
use crate::tasks::Tasks;

/// The most that the manifests of one directory may hold together.
const BYTES_MAX: u64 = 16 << 20;

const METRICS: [&str; 3] = [
    "apiserver_manifest_admission_config_controller_automatic_reloads_total",
    "apiserver_manifest_admission_config_controller_automatic_reload_last_timestamp_seconds",
    "apiserver_manifest_admission_config_controller_last_config_info",
];

/// An admission plugin that can read its objects from files.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plugin {
    pub name: &'static str,
    /// The kind of its settings in the admission configuration.
    settings: &'static str,
    /// The kinds that its directory may hold.
    kinds: &'static [&'static str],
    pub mutates: bool,
}

static PLUGINS: [Plugin; 4] = [
    Plugin {
        name: "MutatingAdmissionPolicy",
        settings: "MutatingAdmissionPolicyConfiguration",
        kinds: &["MutatingAdmissionPolicy", "MutatingAdmissionPolicyBinding"],
        mutates: true,
    },
    Plugin {
        name: "MutatingAdmissionWebhook",
        settings: WEBHOOK_SETTINGS,
        kinds: &["MutatingWebhookConfiguration"],
        mutates: true,
    },
    Plugin {
        name: "ValidatingAdmissionPolicy",
        settings: "ValidatingAdmissionPolicyConfiguration",
        kinds: &["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"],
        mutates: false,
    },
    Plugin {
        name: "ValidatingAdmissionWebhook",
        settings: WEBHOOK_SETTINGS,
        kinds: &["ValidatingWebhookConfiguration"],
        mutates: false,
    },
];

const WEBHOOK_SETTINGS: &str = "WebhookAdmissionConfiguration";

impl Plugin {
    pub(super) fn find(name: &str) -> Option<&'static Plugin> {
        PLUGINS.iter().find(|plugin| plugin.name == name)
    }

    pub(super) fn calls_webhooks(&self) -> bool {
        self.settings == WEBHOOK_SETTINGS
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Settings {
    kube_config_file: String,
    static_manifests_dir: String,
}

/// The directory with the manifests of one plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Directory {
    pub plugin: &'static Plugin,
    path: PathBuf,
}

/// The paths and contents of manifests, sorted by path.
type Files = Vec<(PathBuf, String)>;

impl Directory {
    /// Reads a plugin's settings, and checks the manifests in the directory that they name, if any.
    pub(super) fn from_settings(plugin: &'static Plugin, text: &[u8]) -> Result<Option<Directory>> {
        let settings: Settings = config_file::decode(text, plugin.settings, &["v1"])?;
        ensure!(settings.kube_config_file.is_empty(), "kubeConfigFile is not supported");
        if settings.static_manifests_dir.is_empty() {
            return Ok(None);
        }

        let path = PathBuf::from(settings.static_manifests_dir);
        ensure!(path.is_absolute(), "staticManifestsDir must be an absolute path");
        objects::parse(&read(&path)?, plugin.kinds)?;
        Ok(Some(Directory { plugin, path }))
    }

    /// Passes the directory's objects to `install`, now and after every change. While any file is invalid, the previous
    /// objects stay in force.
    pub(super) fn follow(
        self,
        families: &Families,
        tasks: &Tasks,
        install: impl Fn(&[Value]) + Send + 'static,
    ) -> Result<()> {
        let Directory { plugin, path } = self;
        let watch = FileWatch::of_directory(&path);
        let mut in_force = read(&path)?;
        install(&objects::parse(&in_force, plugin.kinds)?);
        let reloads = Reloads::of_plugin(families, METRICS, Some(plugin.name), &joined(&in_force));

        tasks.spawn(async move {
            loop {
                watch.changed().await;
                let path = path.clone();
                let files = erased::spawn_blocking(move || read(&path)).await;
                let loaded = match files.unwrap_or_else(|error| Err(error.into())) {
                    Ok(files) if files == in_force => continue,
                    Ok(files) => objects::parse(&files, plugin.kinds).map(|objects| (files, objects)),
                    Err(error) => Err(error),
                };

                match loaded {
                    Ok((files, objects)) => {
                        install(&objects);
                        reloads.succeeded(&joined(&files));
                        in_force = files;
                        tracing::info!(
                            plugin = plugin.name,
                            objects = objects.len(),
                            "loaded new admission manifests"
                        );
                    }
                    Err(error) => {
                        reloads.failed();
                        tracing::error!(
                            plugin = plugin.name,
                            error = format!("{error:#}"),
                            "failed to reload the admission manifests; keeping the previous ones"
                        );
                    }
                }
            }
        });
        Ok(())
    }
}

/// The text whose hash shows whether two servers have the same manifests.
fn joined(files: &Files) -> Vec<u8> {
    files.iter().flat_map(|(_, text)| text.bytes().chain([0])).collect()
}

fn read(directory: &Path) -> Result<Files> {
    let reading = |path: &Path| format!("read {}", path.display());
    let mut files = Files::new();
    let mut bytes = 0;

    for entry in std::fs::read_dir(directory).with_context(|| reading(directory))? {
        let path = entry.with_context(|| reading(directory))?.path();
        let extension = path.extension().unwrap_or_default();
        if !["yaml", "yml", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known)) || path.is_dir()
        {
            continue;
        }

        let metadata = path.metadata().with_context(|| reading(&path))?;
        ensure!(metadata.is_file(), "{} is not a regular file", path.display());
        bytes += metadata.len();
        ensure!(
            bytes <= BYTES_MAX,
            "the manifests in {} exceed {} MiB",
            directory.display(),
            BYTES_MAX >> 20
        );

        let text = std::fs::read_to_string(&path).with_context(|| reading(&path))?;
        files.push((path, text));
    }

    files.sort();
    Ok(files)
}
