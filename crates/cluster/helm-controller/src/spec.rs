//! The fields of a `HelmChart` and a `HelmChartConfig`. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Spec {
    pub chart: String,
    pub repo: String,
    pub version: String,
    pub chart_content: String,
    pub create_namespace: bool,
    #[serde(rename = "repoCA")]
    pub repo_ca: String,
    #[serde(rename = "repoCAConfigMap")]
    pub repo_ca_config_map: Option<Reference>,
    pub auth_secret: Option<Reference>,
    pub auth_pass_credentials: bool,
    pub docker_registry_secret: Option<Reference>,
    #[serde(rename = "insecureSkipTLSVerify")]
    pub insecure_skip_tls_verify: bool,
    #[serde(rename = "plainHTTP")]
    pub plain_http: bool,
    pub set: BTreeMap<String, Value>,
    pub take_ownership: bool,
    pub timeout: Option<String>,
    pub back_off_limit: Option<u32>,
    pub helm_version: String,
    #[serde(flatten)]
    pub shared: SharedSpec,
}

/// The fields that both kinds have.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SharedSpec {
    pub values_content: String,
    pub values: Value,
    pub values_secrets: Vec<ValuesSecret>,
    pub failure_policy: Option<FailurePolicy>,
    pub server_side: Option<ServerSide>,
    pub force_conflicts: Option<bool>,
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
pub struct Reference {
    pub name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ValuesSecret {
    pub name: String,
    pub keys: Vec<String>,
    pub ignore_updates: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FailurePolicy {
    Abort,
    #[default]
    Reinstall,
    Retry,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServerSide {
    True,
    False,
    Auto,
}

/// Reads a spec, in which null and empty text mean "not set", as they do in Go.
pub fn read<T: DeserializeOwned>(spec: &Value) -> Result<T> {
    let mut fields = spec.as_object().cloned().unwrap_or_default();
    fields.retain(|_, value| !value.is_null() && *value != "");
    serde_json::from_value(fields.into()).context("invalid spec")
}

impl SharedSpec {
    /// The fields that are set and have no effect: those of k3s' Job, and unknown ones.
    pub fn unused_fields(&self) -> impl Iterator<Item = &str> {
        // `Chart` reads the first two. The third is always met.
        let is_used = |name: &&str| ["targetNamespace", "driver", "bootstrap"].contains(name);
        self.other.keys().map(String::as_str).filter(move |name| !is_used(name))
    }
}

impl Spec {
    pub fn timeout(&self) -> Result<Duration> {
        let Some(text) = &self.timeout else { return Ok(DEFAULT_TIMEOUT) };
        apimachinery::duration::parse(text)
            .with_context(|| format!("spec.timeout {text:?} is not a duration such as 10m"))
    }

    /// Helm's options for `set`. Each is a single word, so that no text can become another option.
    ///
    /// Every user of the machine can read a command line, so text goes to `save`, which returns the path of a file.
    pub fn set_options(&self, save: impl Fn(usize, String) -> Result<String>) -> Result<Vec<String>> {
        let is_keyword =
            |text: &str| ["true", "false", "null"].iter().any(|word| word.eq_ignore_ascii_case(text));
        let option = |(index, (key, value)): (usize, (&String, &Value))| match value {
            Value::String(text) if is_keyword(text) => Ok(format!("--set={key}={text}")),
            Value::String(text) if fits_in_file(key, text) => {
                Ok(format!("--set-file={key}={}", escape_commas(&save(index, unescape(text))?)))
            }
            Value::String(text) => Ok(format!("--set-string={key}={}", escape_commas(text))),
            Value::Array(_) | Value::Object(_) => bail!("spec.set.{key} must be text or a number"),
            scalar => Ok(format!("--set={key}={scalar}")),
        };
        self.set.iter().enumerate().map(option).collect()
    }
}

/// Helm reads braces as a list. An `=` or a final backslash in the key would change which file Helm reads.
fn fits_in_file(key: &str, text: &str) -> bool {
    !text.starts_with('{') && !key.contains('=') && !key.ends_with('\\')
}

/// Resolves backslashes, as Helm does on its command line but not in a file.
fn unescape(text: &str) -> String {
    let mut plain = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        plain.extend(if character == '\\' { characters.next() } else { Some(character) });
    }
    plain
}

/// Escapes the commas that the user has not escaped, at which Helm would begin another key.
fn escape_commas(text: &str) -> String {
    let mut escaped = String::new();
    let mut follows_escape = false;
    for character in text.chars() {
        if character == ',' && !follows_escape {
            escaped.push('\\');
        }
        follows_escape = character == '\\' && !follows_escape;
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn set_keeps_types_and_never_becomes_another_option_or_key() {
        for (set, want) in [
            (json!({"a": 1}), "--set=a=1"),
            (json!({"a": "1"}), "--set-file=a=/0"),
            (json!({"a": "True"}), "--set=a=True"),
            (json!({"a": ""}), "--set-file=a=/0"),
            (json!({"a": r"{x,b=y\,z\\,}"}), r"--set-string=a={x\,b=y\,z\\\,}"),
            (json!({"a=/file,b": "c"}), "--set-string=a=/file,b=c"),
            (json!({"--set-file": "a --debug"}), "--set-file=--set-file=/0"),
        ] {
            let spec: Spec = read(&json!({"set": set})).unwrap();
            assert_eq!(spec.set_options(|index, _| Ok(format!("/{index}"))).unwrap(), [want]);
        }
    }

    #[test]
    fn text_in_set_reaches_helm_through_files_with_its_escapes_resolved() {
        let spec: Spec = read(&json!({"set": {"a": "secret", "b": r"x,y\,z\\w\"}})).unwrap();
        let options = spec.set_options(|index, text| {
            assert_eq!(text, ["secret", r"x,y,z\w"][index]);
            Ok(format!("/{index}"))
        });
        assert_eq!(options.unwrap(), ["--set-file=a=/0", "--set-file=b=/1"]);
    }

    #[test]
    fn fields_without_effect_are_named() {
        let spec = json!({"chart": "a", "repoCA": "b", "valuesContent": "c", "targetNamespace": "d", "failurePolicy": "",
            "authSecret": null, "jobImage": "e", "newInK3s": 1});
        let spec: Spec = read(&spec).unwrap();
        assert_eq!(spec.shared.unused_fields().collect::<Vec<_>>(), ["jobImage", "newInK3s"]);
    }
}
