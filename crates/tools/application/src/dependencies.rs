//! Finds out which applications use each other, as a site uses its database. Only the configuration of the client
//! application shows that. Pure.

use std::collections::BTreeMap;

use apimachinery::object::typed;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::Value;

use crate::model::Application;
use crate::object_ref::ObjectRef;

/// The values in the data of each ConfigMap and Secret, without their keys.
pub type Settings = BTreeMap<ObjectRef, Vec<String>>;

/// Collects the values of the ConfigMaps and Secrets among `objects`. Skips other kinds, and Secrets whose values are
/// withheld.
pub fn settings_among<'a>(objects: impl IntoIterator<Item = &'a Value>) -> Settings {
    let entry = |object: &Value| match object["kind"].as_str()? {
        "ConfigMap" => {
            let ConfigMap { metadata, data, .. } = typed(object).ok()?;
            Some((ObjectRef::of("ConfigMap", &metadata), data?.into_values().collect()))
        }
        "Secret" => {
            let Secret { metadata, data, .. } = typed(object).ok()?;
            let values = data?.into_values().map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned());
            Some((ObjectRef::of("Secret", &metadata), values.collect()))
        }
        _ => None,
    };
    objects.into_iter().filter_map(entry).collect()
}

/// Whether the application `client` uses the application `server`: its environment variables, arguments, ConfigMaps or
/// Secrets name a Service of `server` that `client` does not share. `settings` has the values of the ConfigMaps and
/// Secrets.
pub fn uses(client: &Application, server: &Application, settings: &Settings) -> bool {
    let services = server.parts.iter().filter(|part| part.kind == "Service" && !client.parts.contains(*part));
    hosts_of(client, settings)
        .any(|host| services.clone().any(|service| leads_to(host, &client.namespace, service)))
}

/// Returns the words in the client's environment variables, arguments, ConfigMaps and Secrets that may be host names.
pub(crate) fn hosts_of<'a>(client: &'a Application, settings: &'a Settings) -> impl Iterator<Item = &'a str> {
    let specs = client.workloads.iter().filter_map(|workload| workload.template.spec.as_ref());
    let containers =
        specs.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let written = containers.flat_map(|container| {
        let values = container.env.iter().flatten().filter_map(|variable| variable.value.as_ref());
        values.chain(container.command.iter().chain(&container.args).flatten())
    });

    let texts = written.chain(client.parts.iter().filter_map(|part| settings.get(part)).flatten());
    texts.flat_map(|text| hosts_in(text))
}

/// Returns the words in `text` that may be host names. The parts of a path and the scheme of a URL are left out.
fn hosts_in(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"-._".contains(letter);
    let mut position = 0;

    text.split_inclusive(is_separator).filter_map(move |piece| {
        let word = piece.trim_end_matches(is_separator);
        let (before, after) = (&text[..position], &text[position + word.len()..]);
        position += piece.len();

        let is_in_path = before.ends_with('/') && !before.ends_with("//");
        (!word.is_empty() && !is_in_path && !after.starts_with("://")).then_some(word)
    })
}

/// Whether `host`, when a pod in `namespace` resolves it, is the name of the Service, or of a StatefulSet's pod behind
/// the Service.
pub(crate) fn leads_to(host: &str, namespace: &str, service: &ObjectRef) -> bool {
    let is_service = |labels: &[&str]| match *labels {
        [name] => name == service.name && namespace == service.namespace,
        [name, scope] | [name, scope, "svc", ..] => name == service.name && scope == service.namespace,
        _ => false,
    };

    let labels: Vec<&str> = host.trim_end_matches('.').split('.').collect();
    is_service(&labels)
        || labels[0].ends_with(|letter: char| letter.is_ascii_digit()) && is_service(&labels[1..])
}
