//! Decodes, defaults and validates static pod manifests as the API server would, since a kubelet may run without one.
//! Pure.

use apimachinery::codec::{self, Strictness};
use apimachinery::config_file::{self, File};
use apimachinery::object::typed;
use apimachinery::schema;
use k8s_openapi::api::core::v1::{Pod, Toleration};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// Where a manifest is from.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    pub node: &'a str,
    /// `file` or `http`.
    pub source: &'a str,
    /// The file's path or the URL.
    pub name: &'a str,
}

/// A manifest's valid pods, and its errors.
#[derive(Debug, Default)]
pub struct Manifest {
    pub pods: Vec<Pod>,
    pub errors: Vec<String>,
    /// Whether an error kept some pods from being read.
    pub is_incomplete: bool,
}

/// Reads a manifest: a Pod or a list of pods, from the first non-empty document.
pub fn read(bytes: &[u8], origin: Origin<'_>) -> Manifest {
    let mut manifest = Manifest::default();
    let file = match config_file::read(bytes) {
        Ok(file) => file,
        Err(problem) => {
            manifest.errors.push(problem.to_string());
            manifest.is_incomplete = true;
            return manifest;
        }
    };
    manifest.errors.extend(file.repeated.iter().map(ToString::to_string));
    if let Some(line) = file.next_document {
        manifest.errors.push(format!("line {line}: only the first document is read"));
    }
    let mut take = |pod: Result<Pod, String>| match pod {
        Ok(pod) => manifest.pods.push(pod),
        Err(why) => {
            manifest.errors.push(why);
            manifest.is_incomplete = true;
        }
    };
    let mut warnings = Vec::new();
    match (&file.value, file.text("apiVersion"), file.text("kind")) {
        // An editor has just begun to write, or everything is commented out.
        (Value::Null, ..) => {}
        (_, _, "") => take(Err("Object 'Kind' is missing".to_owned())),
        (value, "v1", "Pod") => take(pod(value, Some(&file), origin, &mut warnings)),
        (value, "v1", "PodList" | "List") => {
            for item in value["items"].as_array().into_iter().flatten() {
                take(pod(item, None, origin, &mut warnings));
            }
        }
        (_, version, kind) => {
            take(Err(format!("no static pod can be made of kind {kind:?} in version {version:?}")))
        }
    }
    manifest.errors.extend(warnings);
    manifest
}

/// `file` is set if the value is the file's whole document, and is used to locate errors.
fn pod(
    value: &Value,
    file: Option<&File>,
    origin: Origin<'_>,
    warnings: &mut Vec<String>,
) -> Result<Pod, String> {
    let schema = schema::for_kind("", "v1", "Pod").ok_or("pods are unknown")?;
    let decoded = codec::normalize(value, schema, Strictness::Warn).map_err(|error| {
        // For a type error, report the field's full path and line.
        let mistyped = file.and_then(|file| file.mistyped(schema));
        mistyped.map_or_else(|| error.message.clone(), |problem| problem.to_string())
    })?;
    warnings.extend(decoded.strict_errors);
    let mut object = decoded.value;
    let typed = |value: &Value| typed::<Pod>(value).map_err(|e| e.to_string());
    // The identity is derived from the manifest before defaulting.
    let written = typed(value).or_else(|_| typed(&object))?;
    let name = written.metadata.name.clone().filter(|n| !n.is_empty());
    let name = name.ok_or("invalid pod: name is needed for the pod")?;
    let strategy = api::strategy("", "pods");
    strategy.defaults(&mut object);
    let mut pod = typed(&object)?;
    settle(&mut pod, &written, &name, origin)?;
    object = serde_json::to_value(&pod).map_err(|e| e.to_string())?;
    let errors: Vec<String> = strategy.validate(&object).iter().map(ToString::to_string).collect();
    if !errors.is_empty() {
        return Err(format!("invalid pod: [{}]", errors.join(", ")));
    }
    match api_reference(&object) {
        Some(resource) => Err(format!("static pods may not reference {resource}")),
        None => Ok(pod),
    }
}

/// Sets the fields that the API server and the scheduler would have set.
fn settle(pod: &mut Pod, written: &Pod, name: &str, origin: Origin<'_>) -> Result<(), String> {
    let Origin { node, source, name: from } = origin;
    let text = serde_json::to_string(written).map_err(|e| e.to_string())?;
    let digest = Sha256::digest(format!("{node}\0{from}\0{text}"));
    let uid = format!("{:.32}", hex::encode(digest));
    let meta = &mut pod.metadata;
    meta.name = Some(format!("{name}-{}", node.to_lowercase()));
    meta.namespace.get_or_insert_with(|| "default".into());
    let uid =
        meta.uid.insert(written.metadata.uid.clone().filter(|own| !own.is_empty()).unwrap_or(uid)).clone();
    if !crate::model::spec::is_plain_uid(&uid) {
        return Err(format!("invalid pod: metadata.uid {uid:?} cannot name a directory"));
    }
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert("kubernetes.io/config.source".into(), source.into());
    annotations.insert("kubernetes.io/config.hash".into(), uid);
    annotations.insert("kubernetes.io/config.seen".into(), jiff::Timestamp::now().to_string());
    pod.status = None;
    let spec = pod.spec.as_mut().ok_or("invalid pod: [spec.containers: Required value]")?;
    spec.node_name = Some(node.to_owned());
    // Static pods are never evicted by taints.
    spec.tolerations.get_or_insert_default().push(Toleration {
        operator: Some("Exists".into()),
        effect: Some("NoExecute".into()),
        ..Toleration::default()
    });
    Ok(())
}

/// An API object that the pod refers to, if any.
fn api_reference(pod: &Value) -> Option<&'static str> {
    let spec = &pod["spec"];
    let items = |value: &'static str, of: &Value| of[value].as_array().cloned().unwrap_or_default();
    let has = |value: &Value| !value.is_null();
    if spec["serviceAccountName"].as_str().is_some_and(|n| !n.is_empty()) {
        return Some("serviceaccounts");
    }
    let containers: Vec<Value> = ["containers", "initContainers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|kind| items(kind, spec))
        .collect();
    let in_environment = |key: &str, all: &str| {
        containers.iter().any(|c| {
            items("env", c).iter().any(|e| has(&e["valueFrom"][key]))
                || items("envFrom", c).iter().any(|e| has(&e[all]))
        })
    };
    if !items("imagePullSecrets", spec).is_empty() || in_environment("secretKeyRef", "secretRef") {
        return Some("secrets");
    }
    if in_environment("configMapKeyRef", "configMapRef") {
        return Some("configmaps");
    }
    if !items("resourceClaims", spec).is_empty() {
        return Some("resourceclaims");
    }
    const VOLUMES: [(&str, &str); 7] = [
        ("configMap", "configmaps (via configmap volumes)"),
        ("secret", "secrets (via secret volumes)"),
        ("csi", "csidrivers (via CSI volumes)"),
        ("glusterfs", "endpoints (via glusterFS volumes)"),
        ("persistentVolumeClaim", "persistentvolumeclaims"),
        ("ephemeral", "persistentvolumeclaims (via ephemeral volumes)"),
        ("azureFile", "secrets (via azureFile volumes)"),
    ];
    const PROJECTED: [(&str, &str); 5] = [
        ("configMap", "configmaps (via projected volumes)"),
        ("secret", "secrets (via projected volumes)"),
        ("serviceAccountToken", "serviceaccounts (via projected volumes)"),
        ("clusterTrustBundle", "clustertrustbundles"),
        ("podCertificate", "podcertificates"),
    ];
    let among = |kinds: &[(&str, &'static str)], of: &Value| {
        kinds.iter().find(|(kind, _)| has(&of[*kind])).map(|(_, resource)| *resource)
    };
    items("volumes", spec).iter().find_map(|volume| {
        let sources = items("sources", &volume["projected"]);
        let logs_in =
            volume.as_object().is_some_and(|kinds| kinds.values().any(|kind| has(&kind["secretRef"])));
        among(&VOLUMES, volume)
            .or_else(|| sources.iter().find_map(|source| among(&PROJECTED, source)))
            .or(logs_in.then_some("secrets"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::spec;

    const ORIGIN: Origin<'_> = Origin { node: "node-1", source: "file", name: "/manifests/a.yaml" };
    const POD: &str = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: a\nspec:\n  containers:\n  - name: a\n    image: a:1\n";

    fn utf16(text: &str) -> Vec<u8> {
        [0xff, 0xfe].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect()
    }

    #[test]
    fn runs_the_first_document_whatever_its_encoding() {
        let second = format!("{POD}---\n{}", POD.replace("name: a", "name: b"));
        for (bytes, errors) in [
            (POD.as_bytes().to_vec(), 0),
            (format!("\u{feff}{}", POD.replace('\n', "\r\n")).into_bytes(), 0),
            (utf16(POD), 0),
            (format!("---\n# by a template\n---\n{POD}---\n").into_bytes(), 0),
            (second.into_bytes(), 1),
        ] {
            let manifest = read(&bytes, ORIGIN);
            let names: Vec<_> = manifest.pods.iter().map(spec::name).collect();
            assert_eq!((names, manifest.errors.len()), (vec!["a-node-1"], errors), "{:?}", manifest.errors);
        }
        assert!(read(b"", ORIGIN).errors.is_empty());
        let list = "apiVersion: v1\nkind: List\nitems:\n- apiVersion: v1\n  kind: Pod\n  metadata: {name: a}\n  spec: {containers: [{name: a, image: a}]}\n";
        assert_eq!(read(list.as_bytes(), ORIGIN).pods.len(), 1);
    }

    #[test]
    fn defaults_are_the_api_servers() {
        let more = "  volumes:\n  - name: info\n    downwardAPI:\n      defaultMode: 0644\n  - {name: tmp, emptyDir: {}}\n";
        let pod = read(format!("{POD}{more}").as_bytes(), ORIGIN).pods.remove(0);
        let spec = pod.spec.unwrap();
        assert_eq!(spec.volumes.unwrap()[0].downward_api.as_ref().unwrap().default_mode, Some(420));
        assert_eq!(
            (spec.restart_policy.as_deref(), spec.termination_grace_period_seconds),
            (Some("Always"), Some(30))
        );
        assert_eq!(spec.containers[0].image_pull_policy.as_deref(), Some("IfNotPresent"));
        assert_eq!(spec.node_name.as_deref(), Some("node-1"));
    }

    #[test]
    fn invalid_manifests_are_rejected_with_a_reason() {
        let latin1 = [POD.as_bytes(), b"  hostname: Z\xfcrich\n"].concat();
        for (bytes, why) in [
            (latin1, "line 9: invalid UTF-8; save the file as UTF-8"),
            (
                format!("{POD}    env:\n    - {{name: A, value: 1}}\n").into_bytes(),
                "line 10: spec.containers[0].env[0].value: expected a string, found an integer",
            ),
            (
                POD.replace("image: a:1", "image: ''").into_bytes(),
                "invalid pod: [spec.containers[0].image: Required value]",
            ),
            (
                POD.replace("  name: a\n", "  namespace: b\n").into_bytes(),
                "invalid pod: name is needed for the pod",
            ),
            (POD.replace("kind: Pod\n", "").into_bytes(), "Object 'Kind' is missing"),
            (
                POD.replace("kind: Pod", "kind: Service").into_bytes(),
                "no static pod can be made of kind \"Service\" in version \"v1\"",
            ),
            (
                format!("{POD}  serviceAccountName: x\n").into_bytes(),
                "static pods may not reference serviceaccounts",
            ),
            (
                format!("{POD}  volumes: [{{name: a, secret: {{secretName: x}}}}]\n").into_bytes(),
                "static pods may not reference secrets (via secret volumes)",
            ),
            (
                format!("{POD}  volumes: [{{name: a, cephfs: {{monitors: [m], secretRef: {{name: x}}}}}}]\n")
                    .into_bytes(),
                "static pods may not reference secrets",
            ),
            (
                POD.replace("metadata:\n", "metadata:\n  uid: ../..\n").into_bytes(),
                "invalid pod: metadata.uid \"../..\" cannot name a directory",
            ),
        ] {
            let manifest = read(&bytes, ORIGIN);
            assert!(manifest.pods.is_empty(), "{why}");
            assert_eq!(manifest.errors.first().map(String::as_str), Some(why));
        }
        let manifest = read(format!("{POD}  hostnetwork: true\n").as_bytes(), ORIGIN);
        assert_eq!(
            (manifest.pods.len(), manifest.errors),
            (1, vec!["unknown field \"spec.hostnetwork\"".to_owned()])
        );
    }
}
