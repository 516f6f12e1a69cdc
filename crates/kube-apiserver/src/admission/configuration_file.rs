//! `--admission-control-config-file`: an AdmissionConfiguration with per-plugin settings.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::pod_security::Settings;
use crate::config_file;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct File {
    #[serde(default)]
    plugins: Vec<Plugin>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Plugin {
    name: String,
    /// The plugin's configuration file; a relative path is resolved against this file.
    path: Option<PathBuf>,
    configuration: Option<Value>,
}

/// The configuration of the admission plugins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginSettings {
    pub pod_security: Settings,
}

impl PluginSettings {
    pub fn read(path: &Path) -> Result<PluginSettings> {
        let text = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
        let directory = path.parent().unwrap_or(Path::new("/"));
        PluginSettings::parse(&text, directory).with_context(|| path.display().to_string())
    }

    fn parse(text: &[u8], directory: &Path) -> Result<PluginSettings> {
        let file: File = config_file::decode(text, "AdmissionConfiguration", &["v1", "v1beta1", "v1alpha1"])?;
        let mut settings = PluginSettings::default();
        for Plugin { name, path, configuration } in file.plugins {
            let text = match (path.filter(|path| !path.as_os_str().is_empty()), configuration) {
                (Some(path), _) => {
                    let path = directory.join(path);
                    std::fs::read(&path).with_context(|| format!("plugin {name}: read {}", path.display()))?
                }
                (None, Some(configuration)) => configuration.to_string().into_bytes(),
                (None, None) => continue,
            };
            match name.as_str() {
                "PodSecurity" => {
                    settings.pod_security =
                        Settings::parse(&text).with_context(|| format!("plugin {name}"))?;
                }
                _ => bail!("plugin {name} cannot be configured; only PodSecurity can"),
            }
        }
        Ok(settings)
    }
}

/// The version and kind of a plugin's configuration.
pub(super) fn check_kind(value: &Value, group: &str, kind: &str) -> Result<()> {
    let (version, declared_kind) = (value["apiVersion"].as_str().unwrap_or_default(), value["kind"].as_str());
    ensure!(
        declared_kind == Some(kind) && version.split('/').next() == Some(group),
        "no kind {:?} is registered for version {version:?}",
        declared_kind.unwrap_or_default()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins:\n";

    #[test]
    fn plugins_are_configured_in_place_or_by_files() {
        let directory = tempfile::tempdir().unwrap();
        let configuration = "apiVersion: pod-security.admission.config.k8s.io/v1\nkind: PodSecurityConfiguration\n\
                             defaults: {enforce: baseline}\nexemptions: {namespaces: [kube-system]}\n";
        std::fs::write(directory.path().join("pss.yaml"), configuration).unwrap();
        let parse =
            |plugins: &str| PluginSettings::parse(format!("{HEAD}{plugins}").as_bytes(), directory.path());
        let by_file = parse("- {name: PodSecurity, path: pss.yaml}\n").unwrap();
        let indented = configuration.replace('\n', "\n    ");
        let in_place = parse(&format!("- name: PodSecurity\n  configuration:\n    {indented}")).unwrap();
        assert_eq!(by_file, in_place);
        assert_ne!(by_file, PluginSettings::default());
        let refused = parse("- {name: EventRateLimit, configuration: {}}\n").unwrap_err().to_string();
        assert!(refused.starts_with("plugin EventRateLimit cannot be configured"), "{refused}");
    }
}
