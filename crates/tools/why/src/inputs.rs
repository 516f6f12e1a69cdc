//! What a container is given: its variables and its mounts, with the ConfigMaps and Secrets behind them.

use application::references::{Reference, of_container};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::answer::Object;
use crate::facts::{Facts, Flow, Optional, Stop};
use crate::json::{Json, Read};
use crate::kinds::{CONFIG_MAP, Kind, SECRET};
use crate::secrets;

pub struct Variable {
    pub name: String,
    /// `None` if it is not known here.
    pub value: Option<String>,
    /// The ConfigMap or Secret, and the key.
    pub origin: Option<(Object, String)>,
    /// Whether it is from a Compose file. Those are all kept in a Secret, though most are not secret.
    pub is_from_compose: bool,
}

/// A key of a ConfigMap or Secret in a volume.
pub struct File {
    /// Within the volume.
    pub path: String,
    pub content: String,
    pub mode: i64,
    pub origin: Object,
}

pub struct Mount<'a> {
    pub spec: &'a Value,
    pub volume: &'a Value,
    /// `None` unless all of the volume's files are known.
    pub files: Option<Vec<File>>,
}

pub struct Inputs<'a> {
    /// In order of definition: of two with one name, the later counts.
    pub variables: Vec<Variable>,
    /// Whether every `envFrom` could be read.
    pub has_all_variables: bool,
    pub mounts: Vec<Mount<'a>>,
}

pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    pod.list("spec.initContainers").iter().chain(pod.list("spec.containers"))
}

/// The container's `command` and `args`.
pub fn command(container: &Value) -> Vec<&str> {
    [container.texts("command"), container.texts("args")].concat()
}

/// The rest of `path` if it is in `directory`; empty for the directory itself.
pub fn below<'p>(path: &'p str, directory: &str) -> Option<&'p str> {
    let rest = path.strip_prefix(directory.trim_end_matches('/'))?;
    (rest.is_empty() || rest.starts_with('/')).then(|| rest.trim_matches('/'))
}

/// The keys of a ConfigMap or Secret, with their decoded values.
pub fn data(object: &Value) -> Vec<(String, String)> {
    let entry = |(key, value): (&String, &Value), is_encoded: bool| {
        let text = value.as_str().unwrap_or_default();
        let bytes = if is_encoded { STANDARD.decode(text).unwrap_or_default() } else { text.into() };
        (key.clone(), String::from_utf8_lossy(&bytes).into_owned())
    };
    let plain = object.entries("data").map(|pair| entry(pair, object.kind() == SECRET.name));
    plain.chain(object.entries("binaryData").map(|pair| entry(pair, true))).collect()
}

/// The key of a ConfigMap or Secret that a path in its history is about.
pub fn data_key(path: &str) -> Option<&str> {
    path.strip_prefix("data.").or_else(|| path.strip_prefix("data[")?.strip_suffix(']'))
}

/// The one of two fields that is set, with the kind and name of the object that it refers to.
fn either<'a>(config_map: &'a Value, secret: &'a Value) -> Option<(Kind<'static>, &'a str, &'a Value)> {
    let (kind, field) =
        [(CONFIG_MAP, config_map), (SECRET, secret)].into_iter().find(|(_, field)| !field.is_null())?;
    Some((kind, field["secretName"].as_str().unwrap_or(field.text("name")), field))
}

fn sources(volume: &Value) -> &[Value] {
    if volume.has("projected") { volume.list("projected.sources") } else { std::slice::from_ref(volume) }
}

pub fn volume_of<'a>(pod: &'a Value, mount: &Value) -> Option<&'a Value> {
    pod.list("spec.volumes").iter().find(|volume| volume["name"] == mount["name"])
}

/// The ConfigMaps and Secrets whose values a container gets.
pub fn references<'a>(pod: &'a Value, container: &'a Value) -> Vec<Reference<'a>> {
    of_container(&pod["spec"], container)
}

/// The kind of one of the [`references`].
pub fn kind_of(used: &Reference<'_>) -> Kind<'static> {
    if used.kind == SECRET.name { SECRET } else { CONFIG_MAP }
}

impl Variable {
    pub fn text(&self) -> &str {
        self.value.as_deref().unwrap_or_default()
    }

    pub fn is_secret(&self) -> bool {
        if self.is_from_compose {
            return !secrets::is_plain_setting(&self.name, self.text());
        }
        self.origin.as_ref().is_some_and(|(object, _)| object.kind == SECRET.name)
    }

    /// `variable MODE (key mode of ConfigMap shop/web)`.
    pub fn title(&self) -> String {
        match &self.origin {
            Some((object, key)) if !self.is_from_compose => {
                format!("variable {} (key {key} of {object})", self.name)
            }
            _ => format!("variable {}", self.name),
        }
    }
}

impl Mount<'_> {
    pub fn path(&self) -> &str {
        self.spec.text("mountPath").trim_end_matches('/')
    }

    pub fn sub_path(&self) -> &str {
        self.spec.text("subPath").trim_start_matches("./").trim_end_matches('/')
    }

    pub fn is_read_only(&self) -> bool {
        self.spec.flag("readOnly") || self.volume.flag("persistentVolumeClaim.readOnly")
    }

    /// Whether the kubelet makes its files from objects.
    pub fn is_projected(&self) -> bool {
        ["configMap", "secret", "projected", "downwardAPI"].iter().any(|kind| self.volume.has(kind))
    }

    /// The known files, each with its path in the container.
    pub fn visible(&self) -> Vec<(String, &File)> {
        let place = |file: &File| match self.sub_path() {
            "" | "." => Some(format!("{}/{}", self.path(), file.path)),
            part => below(&file.path, part)
                .map(|rest| format!("{}/{rest}", self.path()).trim_end_matches('/').to_owned()),
        };
        self.files.iter().flatten().filter_map(|file| Some((place(file)?, file))).collect()
    }

    pub fn title(&self) -> String {
        volume_title(self.volume)
    }
}

/// `volume settings (ConfigMap web)`.
pub fn volume_title(volume: &Value) -> String {
    let what = match either(&volume["configMap"], &volume["secret"]) {
        Some((kind, name, _)) => format!(" ({} {name})", kind.name),
        None if volume.has("hostPath") => format!(" (hostPath {})", volume.text("hostPath.path")),
        None if volume.has("persistentVolumeClaim") => {
            format!(" (claim {})", volume.text("persistentVolumeClaim.claimName"))
        }
        None if volume.has("emptyDir") => " (emptyDir)".to_owned(),
        None => String::new(),
    };
    format!("volume {}{what}", volume.text("name"))
}

/// The keys and values of an object: empty if it does not exist, and `None` if it cannot be read.
fn read(facts: &Facts, pod: &Value, kind: Kind<'_>, name: &str) -> Flow<Option<Vec<(String, String)>>> {
    Ok(facts.get(kind, pod.namespace(), name).optional()?.map(|found| found.map(data).unwrap_or_default()))
}

/// Whether a Secret holds the `environment` of a Compose service. A report that others will read, who may have no right
/// to Secrets, treats it as any other Secret. So does a server, whose answers go to the console's browsers.
fn is_compose_environment(facts: &Facts, pod: &Value, name: &str) -> Flow<bool> {
    if facts.is_for_others || application::vantage::is_api_only() || !name.ends_with(".environment") {
        return Ok(false);
    }

    let secret = facts.get(SECRET, pod.namespace(), name).optional()?.flatten();
    Ok(secret.is_some_and(|secret| !secret.label(pod_options::GROUP_LABEL).is_empty()))
}

/// The files of a volume, if all of them are known.
pub fn files(facts: &Facts, pod: &Value, volume: &Value) -> Flow<Option<Vec<File>>> {
    let mut files = vec![];
    for source in sources(volume) {
        let Some((kind, name, field)) = either(&source["configMap"], &source["secret"]) else {
            return Ok(None);
        };
        let Some(entries) = read(facts, pod, kind, name)? else { return Ok(None) };
        let default_mode =
            field.maybe_int("defaultMode").or(volume.maybe_int("projected.defaultMode")).unwrap_or(0o644);

        for (key, content) in entries {
            let file = |path: &str, mode: Option<i64>| File {
                path: path.trim_start_matches("./").to_owned(),
                content: content.clone(),
                mode: mode.unwrap_or(default_mode),
                origin: pod.beside(kind.name, name),
            };
            match field.list("items") {
                [] => files.push(file(&key, None)),
                items => files.extend(
                    items
                        .iter()
                        .filter(|item| item.text("key") == key)
                        .map(|item| file(item.text("path"), item.maybe_int("mode"))),
                ),
            }
        }
    }
    Ok(Some(files))
}

impl<'a> Inputs<'a> {
    pub fn of(facts: &Facts, pod: &'a Value, container: &'a Value) -> Flow<Inputs<'a>> {
        // Counted, so that all are asked for at once.
        let is_wanted = |used: &&Reference<'_>| {
            matches!(facts.get(kind_of(used), pod.namespace(), used.name), Err(Stop::Wanted))
        };
        if references(pod, container).iter().filter(is_wanted).count() > 0 {
            return Err(Stop::Wanted);
        }

        let mut inputs = Inputs { variables: vec![], has_all_variables: true, mounts: vec![] };
        for from in container.list("envFrom") {
            let Some((kind, name, _)) = either(&from["configMapRef"], &from["secretRef"]) else { continue };
            let entries = read(facts, pod, kind, name)?;
            inputs.has_all_variables &= entries.is_some();
            let is_from_compose = kind == SECRET && is_compose_environment(facts, pod, name)?;
            inputs.variables.extend(entries.into_iter().flatten().map(|(key, value)| Variable {
                name: format!("{}{key}", from.text("prefix")),
                value: Some(value),
                origin: Some((pod.beside(kind.name, name), key)),
                is_from_compose,
            }));
        }

        for entry in container.list("env") {
            let name = entry.text("name").to_owned();
            let mut variable = Variable { name, value: None, origin: None, is_from_compose: false };
            if let Some((kind, name, field)) =
                either(entry.at("valueFrom.configMapKeyRef"), entry.at("valueFrom.secretKeyRef"))
            {
                if let Some(entries) = read(facts, pod, kind, name)? {
                    variable.value =
                        entries.into_iter().find(|(key, _)| key == field.text("key")).map(|(_, value)| value);
                    if variable.value.is_none() && field.flag("optional") {
                        continue;
                    }
                }
                variable.origin = Some((pod.beside(kind.name, name), field.text("key").to_owned()));
            } else if entry.has("valueFrom") {
                variable.value =
                    pod.at(entry.text("valueFrom.fieldRef.fieldPath")).as_str().map(str::to_owned);
            } else {
                variable.value = Some(entry.text("value").to_owned());
            }
            inputs.variables.push(variable);
        }

        for spec in container.list("volumeMounts") {
            let Some(volume) = volume_of(pod, spec) else { continue };
            let files = if spec.has("subPathExpr") { None } else { files(facts, pod, volume)? };
            inputs.mounts.push(Mount { spec, volume, files });
        }
        Ok(inputs)
    }

    pub fn variable(&self, name: &str) -> Option<&Variable> {
        self.variables.iter().rfind(|variable| variable.name == name)
    }

    /// The variables that no later one replaces.
    pub fn effective(&self) -> Vec<&Variable> {
        let mut seen = std::collections::HashSet::new();
        let mut all: Vec<&Variable> =
            self.variables.iter().rev().filter(|variable| seen.insert(variable.name.as_str())).collect();
        all.reverse();
        all
    }

    /// The innermost mount that covers a path.
    pub fn mount_at(&self, path: &str) -> Option<&Mount<'a>> {
        self.mounts
            .iter()
            .filter(|mount| below(path, mount.path()).is_some())
            .max_by_key(|mount| mount.path().len())
    }

    /// The known files of all mounts, each with its path in the container.
    pub fn files(&self) -> Vec<(String, &File)> {
        self.mounts.iter().flat_map(|mount| mount.visible()).collect()
    }

    /// Replaces the values of the container's Secrets in what it has written.
    pub fn redact(&self, text: &str) -> String {
        let variables = self.variables.iter().filter(|variable| variable.is_secret());
        let variables = variables.map(|variable| (variable.name.as_str(), variable.text()));
        let files = self.mounts.iter().flat_map(|mount| mount.files.iter().flatten());
        let files = files.filter(|file| file.origin.kind == SECRET.name);
        secrets::redact(text, variables.chain(files.map(|file| (file.path.as_str(), file.content.as_str()))))
    }
}
