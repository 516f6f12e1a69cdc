//! PodSecurity's defaults for unlabelled namespaces, and its exemptions.

use anyhow::{Result, anyhow, ensure};
use serde::Deserialize;

use super::{Policy, Wanted, level};
use crate::admission::configuration_file::decode;

/// A PodSecurityConfiguration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub(super) defaults: Policy,
    pub(super) exemptions: Exemptions,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Exemptions {
    pub usernames: Vec<String>,
    pub runtime_classes: Vec<String>,
    pub namespaces: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Defaults {
    enforce: String,
    enforce_version: String,
    audit: String,
    audit_version: String,
    warn: String,
    warn_version: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct File {
    #[serde(default)]
    defaults: Defaults,
    #[serde(default)]
    exemptions: Exemptions,
}

fn wanted(mode: &str, name: &str, version: String) -> Result<Wanted> {
    let name = if name.is_empty() { "privileged" } else { name };
    let level = level(name).ok_or_else(|| {
        anyhow!("defaults.{mode}: {name:?} must be one of privileged, baseline, restricted")
    })?;
    let version = super::version(if version.is_empty() { "latest" } else { &version })
        .ok_or_else(|| anyhow!("defaults.{mode}-version: {version:?} must be \"latest\" or \"v1.x\""))?;
    Ok(Wanted { level, version })
}

impl Settings {
    pub fn parse(text: &[u8]) -> Result<Settings> {
        const KIND: &str = "PodSecurityConfiguration";
        let kinds = [
            ("pod-security.admission.config.k8s.io/v1", KIND),
            ("pod-security.admission.config.k8s.io/v1beta1", KIND),
            ("pod-security.admission.config.k8s.io/v1alpha1", KIND),
        ];
        let File { defaults, exemptions } = decode(text, &kinds)?;
        for (list, names) in [
            ("usernames", &exemptions.usernames),
            ("runtimeClasses", &exemptions.runtime_classes),
            ("namespaces", &exemptions.namespaces),
        ] {
            // The empty name would exempt every pod without a runtime class.
            ensure!(!names.contains(&String::new()), "exemptions.{list}: a name must not be empty");
        }
        let defaults = Policy {
            enforce: wanted("enforce", &defaults.enforce, defaults.enforce_version)?,
            audit: wanted("audit", &defaults.audit, defaults.audit_version)?,
            warn: wanted("warn", &defaults.warn, defaults.warn_version)?,
        };
        Ok(Settings { defaults, exemptions })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_their_field() {
        let head = "apiVersion: pod-security.admission.config.k8s.io/v1\nkind: PodSecurityConfiguration\n";
        for (text, want) in [
            ("defaults: {enforce: strict}", "defaults.enforce: \"strict\" must be one of"),
            ("defaults: {warn-version: v2}", "defaults.warn-version: \"v2\" must be"),
            ("exemption: {}", "exemption"),
            ("exemptions: {runtimeClasses: ['']}", "exemptions.runtimeClasses"),
            ("defaults: {warn-version: v1.01}", "defaults.warn-version"),
        ] {
            let error = Settings::parse(format!("{head}{text}\n").as_bytes()).unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
        }
        assert!(Settings::parse(b"apiVersion: v1\nkind: Pod\n").is_err());
    }
}
