//! Tries the running pods and the user's manifests by Isopod's rules, while the old cluster still runs.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use api::value::Read;
use apimachinery::managed_fields::type_applied;
use apimachinery::schema::{self, Schema};
use serde_json::Value;

use super::draft::Plan;
use crate::config::KubeletSettings;
use crate::workloads::full_name;

const UNAPPLIED: &str = "Until the file is corrected, Isopod also deletes no object that leaves a manifest";

impl Plan<'_> {
    pub fn try_pods(&mut self, kubelet: &dyn KubeletSettings) -> Result<()> {
        for pod in &self.running_pods {
            if let Some(why) = pod_problem(pod, &self.runtime_classes, kubelet)? {
                let name = full_name(pod);
                self.settings.refuse("pods", format!("the pod {name} would not start again: {why}"));
            }
        }
        Ok(())
    }

    /// Returns the manifests' objects. `definitions` are the cluster's CRDs, if this machine can read them.
    pub fn try_manifests(&mut self, definitions: Option<Vec<Value>>) -> Vec<Value> {
        let mut objects: Vec<(&PathBuf, Value)> = Vec::new();
        for (file, _) in self.found.data_files.iter().filter(|(file, place)| is_applied(file, place)) {
            match self.host.read_manifest(file) {
                Ok(found) => objects.extend(found.into_iter().map(|object| (file, object))),
                Err(error) => {
                    let why = format!("{} cannot be read: {error:#}. {UNAPPLIED}", file.display());
                    self.settings.refuse("manifests", why);
                }
            }
        }

        let in_files = objects.iter().map(|(_, object)| object);
        let in_files = in_files.filter(|object| object["kind"] == "CustomResourceDefinition");
        let known: Vec<&Value> = in_files.chain(definitions.iter().flatten()).collect();
        for (file, object) in &objects {
            let name =
                format!("{} {} in {}", object.text("kind"), object.text("metadata.name"), file.display());
            match try_object(object, &known) {
                // The old cluster does not apply it either.
                Ok(Trial::UnknownKind) if definitions.is_some() => self.settings.notes.push(format!(
                    "{name} is applied only once the cluster has that kind in {}",
                    object.text("apiVersion")
                )),
                Ok(_) => {}
                Err(error) => {
                    self.settings
                        .refuse("manifests", format!("{name} cannot be applied: {error:#}. {UNAPPLIED}"));
                }
            }
        }
        objects.into_iter().map(|(_, object)| object).collect()
    }
}

/// A kubelet asks neither for room nor for tolerations when it finds a pod that was running.
fn pod_problem(pod: &Value, classes: &[Value], kubelet: &dyn KubeletSettings) -> Result<Option<String>> {
    let typed =
        apimachinery::object::typed(pod).with_context(|| format!("read the pod {}", full_name(pod)))?;
    if let Some(why) = kubelet.sysctl_refusal(&typed) {
        return Ok(Some(format!(
            "{why}. List the unsafe sysctls of all pods in --set kubelet-arg=allowed-unsafe-sysctls=NAME,NAME"
        )));
    }

    let class = classes.iter().find(|class| class.text("metadata.name") == pod.text("spec.runtimeClassName"));
    let is_missing = |handler: &&str| kubelet.lacks_handler(handler);
    Ok(class.map(|class| class.text("handler")).filter(is_missing).map(|handler| {
        format!("containerd has no runtime {handler}. Install it, or define it in /etc/isopod/containerd.d")
    }))
}

/// Whether the server will apply `file` once it has this `place` in the data directory.
fn is_applied(file: &Path, place: &Path) -> bool {
    let extension = place.extension().unwrap_or_default();
    place.starts_with("manifests")
        && ["yaml", "yml", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known))
        && !place.iter().any(|name| name.to_string_lossy().starts_with('.'))
        && !Path::new(&format!("{}.skip", file.display())).exists()
}

#[derive(Debug)]
enum Trial {
    Passed,
    UnknownKind,
}

/// Makes the checks of server-side apply, which k3s does not use.
fn try_object(object: &Value, definitions: &[&Value]) -> Result<Trial> {
    ensure!(
        object.text("metadata.resourceVersion").is_empty()
            && object.list("metadata.managedFields").is_empty(),
        "remove resourceVersion and managedFields from its metadata"
    );

    let api_version = object.text("apiVersion");
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let kind = object.text("kind");
    let custom = definitions
        .iter()
        .filter(|definition| {
            definition.text("spec.group") == group && definition.text("spec.names.kind") == kind
        })
        .flat_map(|definition| definition.list("spec.versions"))
        .find(|served| served["name"] == version)
        .map(|served| Schema::custom(served.at("schema.openAPIV3Schema")));
    let Some(schema) = custom.as_deref().or(schema::for_kind(group, version, kind)) else {
        return Ok(Trial::UnknownKind);
    };

    let Err(error) = type_applied(object, schema) else { return Ok(Trial::Passed) };
    // The message quotes a value of the wrong type.
    ensure!(
        kind != "Secret" || !error.message.contains(", got "),
        "a value has the wrong type; kubectl apply --server-side --dry-run=server shows which"
    );
    let fields = error.message.split_once("): ").map_or(&*error.message, |(_, fields)| fields);
    bail!("{}", fields.replace("\n ", ""))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    /// Allows the sysctls `net.ipv4.*`, and has only runc.
    struct Kubelet;

    impl KubeletSettings for Kubelet {
        fn sysctl_refusal(&self, pod: &Pod) -> Option<String> {
            let sysctls = pod.spec.as_ref()?.security_context.as_ref()?.sysctls.as_ref()?;
            sysctls.iter().map(|sysctl| sysctl.name.clone()).find(|name| !name.starts_with("net.ipv4."))
        }

        fn lacks_handler(&self, handler: &str) -> bool {
            handler != "runc"
        }
    }

    #[test]
    fn a_pod_needs_its_sysctls_and_its_runtime() {
        let classes = ["runc", "spin"].map(|name| json!({"metadata": {"name": name}, "handler": name}));

        for (sysctl, class, want) in [
            ("net.ipv4.ip_forward", "runc", ""),
            ("net.core.somaxconn", "runc", "net.core.somaxconn"),
            ("net.ipv4.ip_forward", "spin", "no runtime spin"),
        ] {
            let pod = json!({"spec": {"containers": [], "runtimeClassName": class,
                "securityContext": {"sysctls": [{"name": sysctl, "value": "1"}]}}});
            let problem = pod_problem(&pod, &classes, &Kubelet).unwrap().unwrap_or_default();
            assert!(problem.contains(want) && problem.is_empty() == want.is_empty(), "{problem}");
        }
    }

    #[test]
    fn what_only_k3s_tolerates_in_a_manifest_is_named_without_secret_values() {
        let schema = json!({"type": "object", "properties": {"age": {"type": "integer"}}});
        let pandas = json!({"spec": {"group": "zoo.io", "names": {"kind": "Panda"},
            "versions": [{"name": "v1", "schema": {"openAPIV3Schema": schema}}]}});

        for (version, kind, mut object, want) in [
            ("v1", "ConfigMap", json!({"data": {"a": "b"}}), "Passed"),
            ("apps/v1", "Deployment", json!({"spec": {"replica": 1}}), ".spec.replica: field not declared"),
            ("v1", "ConfigMap", json!({"metadata": {"resourceVersion": "5"}}), "remove resourceVersion"),
            ("v1", "Secret", json!({"stringData": {"pin": 1234}}), "a value has the wrong type"),
            ("zoo.io/v1", "Panda", json!({"age": 3}), "Passed"),
            ("zoo.io/v1", "Panda", json!({"aeg": 3}), ".aeg"),
            ("zoo.io/v2", "Panda", json!({}), "UnknownKind"),
        ] {
            object["apiVersion"] = version.into();
            object["kind"] = kind.into();
            let outcome = try_object(&object, &[&pandas]);
            let outcome = outcome.map_or_else(|error| error.to_string(), |trial| format!("{trial:?}"));
            assert!(outcome.starts_with(want), "{outcome}");
        }
    }
}
