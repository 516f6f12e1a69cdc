//! The API objects that a pod refers to.

use api::core_v1::pod::container;
use api::value::Read;
use serde_json::Value;

/// Whether a container's environment comes from an object, through these fields of `env` and `envFrom`.
fn has_environment_from(spec: &Value, [key, whole]: [&str; 2]) -> bool {
    container::all(spec).any(|container| {
        container.list("env").iter().any(|variable| variable.at("valueFrom").has(key))
            || container.list("envFrom").iter().any(|source| source.has(whole))
    })
}

pub(super) fn has_projection(spec: &Value, kind: &str) -> bool {
    spec.list("volumes")
        .iter()
        .flat_map(|volume| volume.list("projected.sources"))
        .any(|source| source.has(kind))
}

/// The kinds and fields of all volume sources.
fn sources(spec: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let fields = spec.list("volumes").iter().filter_map(Value::as_object).flatten();
    fields.filter(|(kind, source)| *kind != "name" && !source.is_null())
}

pub(super) fn has_secrets(spec: &Value) -> bool {
    let names_secret = |source: &Value| {
        ["secretName", "secretRef", "nodePublishSecretRef"].iter().any(|field| source.has(field))
    };
    spec.list("imagePullSecrets").iter().any(|secret| !secret.text("name").is_empty())
        || has_environment_from(spec, ["secretKeyRef", "secretRef"])
        || has_projection(spec, "secret")
        || sources(spec).any(|(_, source)| names_secret(source))
}

/// The first resource that the pod refers to. Volumes of an unknown kind count as references.
pub(super) fn first(spec: &Value) -> Option<&'static str> {
    let has_config_maps = has_environment_from(spec, ["configMapKeyRef", "configMapRef"])
        || has_projection(spec, "configMap")
        || sources(spec).any(|(kind, _)| kind == "configMap");
    let direct = [
        (!spec.text("serviceAccountName").is_empty(), "serviceaccounts"),
        (has_secrets(spec), "secrets"),
        (has_config_maps, "configmaps"),
        (!spec.list("resourceClaims").is_empty(), "resourceclaims"),
    ];
    let direct = direct.into_iter().find_map(|(refers, resource)| refers.then_some(resource));
    direct.or_else(|| sources(spec).find_map(|(kind, source)| of_volume(kind, source)))
}

fn of_volume(kind: &str, source: &Value) -> Option<&'static str> {
    match kind {
        "awsElasticBlockStore"
        | "azureDisk"
        | "cephfs"
        | "cinder"
        | "downwardAPI"
        | "emptyDir"
        | "fc"
        | "flexVolume"
        | "flocker"
        | "gcePersistentDisk"
        | "gitRepo"
        | "hostPath"
        | "image"
        | "iscsi"
        | "nfs"
        | "photonPersistentDisk"
        | "portworxVolume"
        | "quobyte"
        | "rbd"
        | "scaleIO"
        | "storageos"
        | "vsphereVolume" => None,
        "csi" => Some("csidrivers (via CSI volumes)"),
        "glusterfs" => Some("endpoints (via glusterFS volumes)"),
        "persistentVolumeClaim" => Some("persistentvolumeclaims"),
        "ephemeral" => Some("persistentvolumeclaims (via ephemeral volumes)"),
        "projected" => {
            let mut projections = source.list("sources").iter().filter_map(Value::as_object).flatten();
            projections.find_map(|(kind, _)| match kind.as_str() {
                "downwardAPI" => None,
                "serviceAccountToken" => Some("serviceaccounts (via projected volumes)"),
                "clusterTrustBundle" => Some("clustertrustbundles"),
                "podCertificate" => Some("podcertificates"),
                _ => Some("an unknown source of a projected volume"),
            })
        }
        _ => Some("an unknown type of volume"),
    }
}
