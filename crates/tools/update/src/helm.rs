//! Builds the `helm upgrade` command that gives a release its new images. Helm's record of the release shows which
//! chart values name the images.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use application::image_names::{digest_in, without_digest};
use application::{Application, DeployerKind, advice};
use base64::prelude::*;
use client::{JsonApi, Selection};
use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;
use serde_json::Value;
use terminal::{CommandLine, command};

use crate::record::Change;
use crate::reference::Reference;

/// The most bytes that are decompressed from the Secret in which Helm stores a release. Whoever may write to the
/// namespace can forge such a Secret.
const RECORD_BYTES_MAX: u64 = 32 << 20;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Release {
    chart: Chart,
    /// The values with which the user has overridden the chart's defaults.
    config: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Chart {
    metadata: ChartMetadata,
    values: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ChartMetadata {
    name: String,
    version: String,
}

/// Returns a sentence with the command that saves the data and has Helm apply `changes`. `None` if there are no
/// changes, or if the application was not installed with Helm's command line.
pub async fn advice(api: &JsonApi, application: &Application, changes: &[Change]) -> Option<String> {
    let deployer = application.deployer.as_ref().filter(|deployer| deployer.kind == DeployerKind::Helm)?;
    let (name, namespace) = (deployer.name.as_deref()?, deployer.namespace.as_deref()?);
    if changes.is_empty() {
        return None;
    }

    // Without the record, the user has to find the values.
    let release = read(api, namespace, name).await.unwrap_or_default();
    Some(release.advice(application, namespace, name, changes))
}

async fn read(api: &JsonApi, namespace: &str, name: &str) -> Option<Release> {
    let selection =
        Selection::namespace(namespace).with_labels(format!("owner=helm,status=deployed,name={name}"));
    let record = api.list_objects::<Secret>(&selection).await.ok()?.pop()?;
    let packed = BASE64_STANDARD.decode(record.data?.remove("release")?.0).ok()?;

    let mut text = Vec::new();
    flate2::read::GzDecoder::new(&packed[..]).take(RECORD_BYTES_MAX).read_to_end(&mut text).ok()?;
    serde_json::from_slice(&text).ok()
}

impl Release {
    fn advice(&self, application: &Application, namespace: &str, name: &str, changes: &[Change]) -> String {
        let mut values = BTreeMap::new();
        flatten("", &self.chart.values, &mut values);
        flatten("", &self.config, &mut values);

        let mut assignments = BTreeSet::new();
        let mut has_unknown = false;
        for change in changes {
            let found = assignments_for(&values, change);
            if found.is_empty() {
                has_unknown = true;
                assignments.insert(format!("KEY={}", tag_of(&change.new)));
            }
            assignments.extend(found);
        }

        let ChartMetadata { name: chart, version } = &self.chart.metadata;
        let mut text = "With CHART as you installed it".to_owned();
        let mut command = command!("helm upgrade -n", namespace, name, "CHART --reuse-values");
        if !version.is_empty() {
            text += &format!(" (REPOSITORY/{chart}, or its directory)");
            command = command!(..command, "--version", version);
        }
        if has_unknown {
            let get_values = command!("helm get values --all -n", namespace, name);
            text += &format!(", and the KEY of the image's tag from {get_values}");
        }

        let upgrade = command.append(&CommandLine::flags("--set-string", assignments)).to_string();
        format!("{text}, run: {}", advice::saving_first(&application.namespace, &application.name, &upgrade))
    }
}

/// Adds the strings and numbers in `value` to `values`, under their dotted keys below `key`. Lists are left out, since
/// Helm replaces them whole.
fn flatten(key: &str, value: &Value, values: &mut BTreeMap<String, String>) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                let name = name.replace('.', "\\.");
                flatten(&if key.is_empty() { name } else { format!("{key}.{name}") }, member, values);
            }
        }
        Value::String(text) => drop(values.insert(key.to_owned(), text.clone())),
        Value::Number(number) => drop(values.insert(key.to_owned(), number.to_string())),
        _ => {}
    }
}

/// Returns the image's tag together with any digest, such as `1@sha256:…` for `nginx:1@sha256:…`. Empty if it has no
/// tag.
fn tag_of(image: &str) -> &str {
    let last = image.rsplit('/').next().unwrap_or_default();
    let has_tag = without_digest(last).contains(':');
    last.split_once(':').filter(|_| has_tag).map_or("", |(_, tag)| tag)
}

/// Returns the `KEY=VALUE` arguments for Helm that give the change's container its new image. `values` are the
/// release's chart values by dotted key. Empty if they do not show which keys name the image.
fn assignments_for(values: &BTreeMap<String, String>, change: &Change) -> Vec<String> {
    let Reference::Tag(image) = Reference::parse(&change.written) else { return Vec::new() };
    let new_tag = tag_of(&change.new);

    let mut assignments = Vec::new();
    for (key, value) in values {
        let field = key.rsplit('.').next().unwrap_or_default();
        let sibling = |name: &str| format!("{}{name}", &key[..key.len() - field.len()]);
        // An empty tag stands for the chart's default.
        let has_tag =
            values.get(&sibling("tag")).is_none_or(|tag| tag.is_empty() || without_digest(tag) == image.tag);

        if *value == change.written && !tag_of(value).is_empty() {
            assignments.push(format!("{key}={}", change.new));
        } else if field == "repository" && has_tag && is_repository_of(value, &change.written) {
            let (present_digest, new_digest) = (values.get(&sibling("digest")), digest_in(&change.new));
            if present_digest.is_none() || new_digest.is_none() {
                assignments.push(format!("{}={new_tag}", sibling("tag")));
            }
            // A digest that stays would win over a newer tag.
            if present_digest.is_some_and(|present| new_digest.is_some() || !present.is_empty()) {
                assignments.push(format!("{}={}", sibling("digest"), new_digest.unwrap_or_default()));
            }
        }
    }

    // A chart may have the repository in its templates.
    let is_tag = |(key, value): &(&String, &String)| {
        key.to_lowercase().ends_with("tag") && without_digest(value) == image.tag
    };
    if assignments.is_empty()
        && let [(key, _)] = Vec::from_iter(values.iter().filter(is_tag))[..]
    {
        assignments.push(format!("{key}={new_tag}"));
    }
    assignments
}

/// Whether `repository` is the name of `image` without its tag. It may lack the registry, which a chart can have in
/// another value.
fn is_repository_of(repository: &str, image: &str) -> bool {
    let name = without_digest(image);
    let name = name.strip_suffix(&format!(":{}", tag_of(name))).unwrap_or(name);
    name == repository || name.ends_with(&format!("/{repository}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_newer_tag_replaces_the_present_one_and_its_digest() {
        let change = Change { written: "app:1@sha256:a".into(), new: "app:2".into(), ..Change::default() };

        for (digest, expected) in [("", &["tag=2"][..]), ("sha256:a", &["tag=2", "digest="])] {
            let values = [("repository", "app"), ("tag", "1"), ("digest", digest)];
            let values = values.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            assert_eq!(assignments_for(&values, &change), expected);
        }
    }

    #[test]
    fn the_command_sets_the_value_that_has_the_image() {
        let [written, new] = ["lab:5000/a/app:1", "lab:5000/a/app:1@sha256:b"].map(String::from);
        let changes = [Change { written, new, ..Change::default() }];
        let application = Application { namespace: "home".into(), name: "blog".into(), ..Default::default() };
        let other = json!({"repository": "db", "tag": "1"});

        for (values, config, expected) in [
            (
                json!({"image": {"repository": "lab:5000/a/app", "tag": ""}, "db": other}),
                json!(null),
                "image.tag=1@sha256:b",
            ),
            (
                json!({"image": {"repository": "a/app", "tag": "0", "digest": ""}}),
                json!({"image": {"tag": 1}}),
                "image.digest=sha256:b",
            ),
            (json!({"web": {"image": "lab:5000/a/app:1"}}), json!({}), "web.image=lab:5000/a/app:1@sha256:b"),
            (json!({"tag": "0"}), json!({"tag": "1@sha256:a"}), "tag=1@sha256:b"),
            (json!({"webTag": "1", "dbTag": "1"}), json!({}), "KEY=1@sha256:b"),
        ] {
            let record = json!({"chart": {"metadata": {"name": "wiki", "version": "2.0"}, "values": values}, "config": config});
            let release: Release = serde_json::from_value(record).unwrap();
            let advice = release.advice(&application, "home", "blog", &changes);

            let command = "isopod update -n home blog -- helm upgrade -n home blog CHART --reuse-values --version 2.0 --set-string";
            assert!(advice.ends_with(&format!("{command} {}", terminal::shell_word(expected))), "{advice}");
        }
    }
}
