//! The ConfigMaps, Secrets and service accounts that a pod refers to. Pure.

use std::path::Path;

use serde_json::{Value, json};

use crate::object_ref::ObjectRef;
use crate::workload::Workload;

const CONFIG_MAP: &str = "ConfigMap";
const SECRET: &str = "Secret";
const SERVICE_ACCOUNT: &str = "ServiceAccount";
/// How the name of the volume begins that admission adds for the service account's token.
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";

/// What a pod needs an object for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The containers get its values, as variables or files.
    Values,
    /// The node logs in with it, to pull an image or to mount a volume.
    Login,
    /// The pod runs as this service account.
    Identity,
}

/// One use of an object in the pod's namespace.
#[derive(Clone, Debug)]
pub struct Reference<'a> {
    pub kind: &'static str,
    pub name: &'a str,
    pub purpose: Purpose,
    /// Empty for all keys.
    pub keys: Vec<&'a str>,
    pub is_optional: bool,
    /// Whether a running container misses changes of the object, as with variables and `subPath` mounts.
    pub is_read_once: bool,
}

impl<'a> Reference<'a> {
    /// Reads a field such as `secretRef`, whose member `name_field` names the object. `None` if it names none.
    fn read(
        kind: &'static str,
        purpose: Purpose,
        field: &'a Value,
        name_field: &str,
    ) -> Option<Reference<'a>> {
        Some(Reference {
            kind,
            name: field[name_field].as_str().filter(|name| !name.is_empty())?,
            purpose,
            keys: Vec::from_iter(field["key"].as_str()),
            is_optional: field["optional"] == true,
            is_read_once: false,
        })
    }

    pub fn reads(&self, key: &str) -> bool {
        self.keys.is_empty() || self.keys.contains(&key)
    }

    /// Whether a controller puts the object into every namespace.
    pub fn is_generated(&self) -> bool {
        matches!((self.kind, self.name), (CONFIG_MAP, "kube-root-ca.crt") | (SERVICE_ACCOUNT, "default"))
    }
}

/// Lists each use of an object in a pod's spec. A volume counts with all keys, and even if no container mounts it.
pub fn of_pod(spec: &Value) -> Vec<Reference<'_>> {
    let containers = || list(&spec["initContainers"]).iter().chain(list(&spec["containers"]));
    let mut all =
        Vec::from_iter(Reference::read(SERVICE_ACCOUNT, Purpose::Identity, spec, "serviceAccountName"));
    for secret in list(&spec["imagePullSecrets"]) {
        all.extend(Reference::read(SECRET, Purpose::Login, secret, "name"));
    }

    for volume in list(&spec["volumes"]) {
        let mut mounts = containers().flat_map(|container| list(&container["volumeMounts"]));
        let is_read_once = mounts.any(|mount| mount["name"] == volume["name"] && has_sub_path(mount));
        all.extend(sources(volume).map(|source| Reference { is_read_once, ..source.reference }));
        all.extend(Reference::read(SECRET, Purpose::Login, &volume["flexVolume"]["secretRef"], "name"));
    }

    all.extend(containers().flat_map(of_variables));
    all
}

/// Lists the values that one container of a pod's spec gets, each with the keys that it can see. The volume of the
/// service account's token is left out.
pub fn of_container<'a>(spec: &'a Value, container: &'a Value) -> Vec<Reference<'a>> {
    let mut all = of_variables(container);
    for mount in list(&container["volumeMounts"]) {
        let volume = list(&spec["volumes"]).iter().find(|volume| volume["name"] == mount["name"]);
        let volume = volume.filter(|volume| !text(&volume["name"]).starts_with(TOKEN_VOLUME_PREFIX));

        for source in volume.into_iter().flat_map(sources) {
            let keys = source.keys_below(text(&mount["subPath"]));
            all.push(Reference { keys, is_read_once: has_sub_path(mount), ..source.reference });
        }
    }
    all
}

/// Returns the ConfigMaps and Secrets that the workload's pod template refers to, except generated ones. The list may
/// have repetitions.
pub(crate) fn configuration_of(workload: &Workload) -> Vec<ObjectRef> {
    let spec = json!(workload.template.spec);
    let configuration =
        of_pod(&spec).into_iter().filter(|used| used.purpose != Purpose::Identity && !used.is_generated());
    configuration.map(|used| ObjectRef::new(used.kind, &workload.object.namespace, used.name)).collect()
}

fn of_variables(container: &Value) -> Vec<Reference<'_>> {
    let mut fields = Vec::new();
    for source in list(&container["envFrom"]) {
        fields.extend([(CONFIG_MAP, &source["configMapRef"]), (SECRET, &source["secretRef"])]);
    }
    for variable in list(&container["env"]) {
        let source = &variable["valueFrom"];
        fields.extend([(CONFIG_MAP, &source["configMapKeyRef"]), (SECRET, &source["secretKeyRef"])]);
    }

    let references =
        fields.into_iter().filter_map(|(kind, field)| Reference::read(kind, Purpose::Values, field, "name"));
    references.map(|reference| Reference { is_read_once: true, ..reference }).collect()
}

/// A ConfigMap or Secret whose keys become files of a volume.
struct Source<'a> {
    reference: Reference<'a>,
    /// The chosen keys, with their paths. If there are none, each key is a file with the key's name.
    items: &'a [Value],
}

impl<'a> Source<'a> {
    /// The keys that a mount of `sub_path` shows. Empty for all keys.
    fn keys_below(&self, sub_path: &'a str) -> Vec<&'a str> {
        let shown = self.items.iter().filter(|item| Path::new(text(&item["path"])).starts_with(sub_path));
        let keys: Vec<&str> = shown.map(|item| text(&item["key"])).collect();
        if keys.is_empty() && !sub_path.is_empty() { vec![sub_path] } else { keys }
    }
}

fn sources(volume: &Value) -> impl Iterator<Item = Source<'_>> {
    let mut fields =
        vec![(CONFIG_MAP, &volume["configMap"], "name"), (SECRET, &volume["secret"], "secretName")];
    for source in list(&volume["projected"]["sources"]) {
        fields.extend([(CONFIG_MAP, &source["configMap"], "name"), (SECRET, &source["secret"], "name")]);
    }

    fields.into_iter().filter_map(|(kind, field, name_field)| {
        let reference = Reference::read(kind, Purpose::Values, field, name_field)?;
        Some(Source { reference, items: list(&field["items"]) })
    })
}

fn has_sub_path(mount: &Value) -> bool {
    !text(&mount["subPath"]).is_empty() || !text(&mount["subPathExpr"]).is_empty()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> Value {
        let items = json!([{"key": "a", "path": "conf/a"}, {"key": "b", "path": "config"}]);
        json!({
            "serviceAccountName": "robot",
            "imagePullSecrets": [{"name": "pull"}],
            "initContainers": [{"envFrom": [{"configMapRef": {"name": "setup", "optional": true}}]}],
            "containers": [{
                "env": [{"value": "plain"}, {"valueFrom": {"secretKeyRef": {"name": "db", "key": "password"}}}],
                "volumeMounts": [{"name": "files", "subPath": "conf"}, {"name": "tls"}, {"name": "kube-api-access-x"}],
            }],
            "volumes": [
                {"name": "files", "projected": {"sources": [{"configMap": {"name": "files", "items": items}}]}},
                {"name": "tls", "secret": {"secretName": "tls"}},
                {"name": "nas", "flexVolume": {"secretRef": {"name": "nas"}}},
                {"name": "kube-api-access-x", "projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]}},
            ],
        })
    }

    fn describe(used: &Reference<'_>) -> String {
        let marks = [
            (used.is_optional, " optional"),
            (used.is_read_once, " once"),
            (used.is_generated(), " generated"),
        ];
        let marks: String = marks.into_iter().filter_map(|(applies, mark)| applies.then_some(mark)).collect();
        format!("{:?} {} {} [{}]{marks}", used.purpose, used.kind, used.name, used.keys.join(" "))
    }

    #[test]
    fn a_pod_refers_to_its_account_logins_volumes_and_variables() {
        assert_eq!(
            Vec::from_iter(of_pod(&spec()).iter().map(describe)),
            [
                "Identity ServiceAccount robot []",
                "Login Secret pull []",
                "Values ConfigMap files [] once",
                "Values Secret tls []",
                "Login Secret nas []",
                "Values ConfigMap kube-root-ca.crt [] generated",
                "Values ConfigMap setup [] optional once",
                "Values Secret db [password] once",
            ]
        );
    }

    #[test]
    fn a_container_refers_only_to_the_keys_that_it_can_see() {
        let spec = spec();
        assert_eq!(
            Vec::from_iter(of_container(&spec, &spec["containers"][0]).iter().map(describe)),
            ["Values Secret db [password] once", "Values ConfigMap files [a] once", "Values Secret tls []"]
        );
    }
}
