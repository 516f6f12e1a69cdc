//! An object as it is now, in YAML. A Secret's values never reach the browser.

use api::value::{Read as _, Write as _};
use client::Resource;
use http::StatusCode;
use serde_json::Value;

use crate::reply::Failure;

const HIDDEN: &str = "(hidden)";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

pub async fn current(
    cluster: &kube::Client,
    kind: &str,
    namespace: Option<&str>,
    name: &str,
) -> Result<String, Failure> {
    let path = discover(cluster, kind).await?.object_path(namespace, name)?;
    Ok(yaml(client::JsonApi::new(cluster.clone()).get(&path).await?))
}

/// The resource of a kind, in its group's preferred version. A built-in kind goes before a custom one of the same name.
async fn discover(cluster: &kube::Client, kind: &str) -> Result<Resource, Failure> {
    let builtin = apimachinery::resources::all().iter().find(|info| info.kind == kind);
    if let Some(info) = builtin.filter(|info| info.group.is_empty()) {
        return Ok(Resource::new("", info.version, info.resource));
    }

    for group in cluster.list_api_groups().await?.groups {
        let is_candidate = builtin.is_none_or(|info| info.group == group.name);
        let Some(preferred) = group.preferred_version.filter(|_| is_candidate) else { continue };
        // An aggregated API that is down must not hide the groups after it.
        let Ok(list) = cluster.list_api_group_resources(&preferred.group_version).await else { continue };
        if let Some(found) = list.resources.iter().find(|one| one.kind == kind && !one.name.contains('/')) {
            return Ok(Resource::new(group.name, preferred.version, &found.name));
        }
    }
    Err(Failure::new(StatusCode::NOT_FOUND, format!("the cluster serves no kind {kind:?}")))
}

pub fn yaml(mut object: Value) -> String {
    object.remove("metadata.managedFields");
    if let Some(Value::Object(annotations)) = object.find_mut("metadata.annotations") {
        annotations.retain(|name, _| name != LAST_APPLIED);
    }

    if object.text("kind") == "Secret" {
        // Deployment tools keep copies of the whole object in annotations of their own.
        for path in ["data", "stringData", "metadata.annotations"] {
            if let Some(Value::Object(entries)) = object.find_mut(path) {
                entries.values_mut().for_each(|value| *value = HIDDEN.into());
            }
        }
    }
    String::from_utf8_lossy(&apimachinery::codec::encode_yaml(&object)).into_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_secret_shows_its_keys_and_no_copy_of_its_values() {
        let object = |kind: &str| {
            let annotations = json!({LAST_APPLIED: "c2VzYW1l", "example.test/original": "c2VzYW1l"});
            json!({"kind": kind, "metadata": {"annotations": annotations}, "data": {"password": "c2VzYW1l"}})
        };
        let secret = yaml(object("Secret"));
        assert!(secret.contains("password") && !secret.contains("c2VzYW1l"), "{secret}");
        assert!(yaml(object("ConfigMap")).contains("password: c2VzYW1l"));
    }
}
