//! ServiceAccount: every pod runs as an account, with its pull secrets and a mounted token.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::value::{Read, Write};
use apimachinery::object::Encoded;
use apimachinery::status::Status;
use memchr::memmem::Finder;
use serde_json::{Value, json};

use super::{Context, array, creates, is_mirror_pod, items, refuse};
use crate::interfaces::AdmissionRequest;
use crate::tokens::request::PROJECTED_EXPIRATION_SECONDS;

const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";
/// The default account of a new namespace appears a moment after the namespace.
const DEFAULT_ACCOUNT_WAIT: Duration = Duration::from_secs(1);

pub(super) async fn admit(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if !creates(request, "", "pods") || is_mirror_pod(request.object) {
        return Ok(());
    }
    let Some(spec) = request.object.find_mut("spec").filter(|spec| spec.is_object()) else { return Ok(()) };
    const NAMES: [&str; 2] = ["serviceAccountName", "serviceAccount"];
    let given = NAMES.iter().map(|field| spec.text(field)).find(|name| !name.is_empty());
    let account_name = given.unwrap_or("default").to_owned();
    for field in NAMES {
        spec.put(field, account_name.as_str());
    }
    let Some(account) = find(context, request.namespace, &account_name).await else {
        return Err(refuse(
            request,
            format!(
                "error looking up service account {}/{account_name}: serviceaccount {account_name:?} not found",
                request.namespace
            ),
        ));
    };
    // Most accounts have neither field that matters, and need not be decoded.
    static FIELDS: LazyLock<[Finder<'_>; 2]> =
        LazyLock::new(|| ["imagePullSecrets", "automountServiceAccountToken"].map(Finder::new));
    let account = match FIELDS.iter().any(|field| field.find(&account.body).is_some()) {
        true => serde_json::from_slice(&account.body).unwrap_or_default(),
        false => Value::Null,
    };
    apply(request.object, &account);
    Ok(())
}

/// Mirror pods only reflect static pods; they must not grant the node additional access.
pub(super) fn validate(request: &AdmissionRequest<'_>) -> Result<(), Status> {
    if !creates(request, "", "pods") || !is_mirror_pod(request.object) {
        return Ok(());
    }
    let spec = &request.object["spec"];
    if spec["serviceAccountName"].as_str().is_some_and(|n| !n.is_empty()) {
        return Err(refuse(request, "a mirror pod may not reference service accounts"));
    }
    for volume in items(spec, "volumes") {
        for (field, what) in [
            ("secret", "secrets"),
            ("configMap", "configmaps"),
            ("persistentVolumeClaim", "persistentvolumeclaims"),
            ("projected", "projected volumes"),
        ] {
            if !volume[field].is_null() {
                return Err(refuse(request, format!("a mirror pod may not reference {what}")));
            }
        }
    }
    Ok(())
}

async fn find(context: &Context, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
    let get = || context.objects.get("", "serviceaccounts", namespace, name);
    if let Some(account) = get() {
        return Some(account);
    }
    if let Ok(account) = context.writer.read("", "serviceaccounts", namespace, name).await {
        return Some(account);
    }
    if name != "default" {
        return None;
    }
    let mut changes = context.objects.changes("", "serviceaccounts");
    let appears = async {
        loop {
            if let Some(account) = get() {
                return Some(account);
            }
            changes.changed().await.ok()?;
        }
    };
    Box::pin(tokio::time::timeout(DEFAULT_ACCOUNT_WAIT, appears)).await.ok().flatten()
}

fn apply(pod: &mut Value, account: &Value) {
    let pull_secrets = items(account, "imagePullSecrets").cloned().collect::<Vec<_>>();
    let Some(spec) = pod.find_mut("spec") else { return };
    if !pull_secrets.is_empty() && spec.list("imagePullSecrets").is_empty() {
        spec.put("imagePullSecrets", pull_secrets);
    }
    let automount = spec
        .at("automountServiceAccountToken")
        .as_bool()
        .or_else(|| account["automountServiceAccountToken"].as_bool())
        .unwrap_or(true);
    if automount {
        mount_token(spec);
    }
}

fn mount_token(spec: &mut Value) {
    let existing = items(spec, "volumes").find_map(|volume| {
        let name = volume["name"].as_str()?;
        let is_token = name.starts_with(TOKEN_VOLUME_PREFIX)
            && items(&volume["projected"], "sources").any(|s| s["serviceAccountToken"].is_object());
        is_token.then(|| name.to_owned())
    });
    let is_new = existing.is_none();
    let volume = existing.unwrap_or_else(|| apimachinery::names::generate(TOKEN_VOLUME_PREFIX));
    let mut used = false;
    for field in ["initContainers", "containers"] {
        for container in spec.list_mut(field) {
            if items(container, "volumeMounts").any(|m| m["mountPath"] == MOUNT_PATH) {
                continue;
            }
            let mount = json!({"name": volume, "readOnly": true, "mountPath": MOUNT_PATH});
            array(container, "volumeMounts").push(mount);
            used = true;
        }
    }
    if used && is_new {
        // Cloning compares no keys, which building it would.
        static TOKEN_VOLUME: LazyLock<Value> = LazyLock::new(|| {
            json!({"projected": {"defaultMode": 420, "sources": [
                {"serviceAccountToken": {"expirationSeconds": PROJECTED_EXPIRATION_SECONDS, "path": "token"}},
                {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
                {"downwardAPI": {"items": [
                    {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
            ]}})
        });
        let mut token_volume = TOKEN_VOLUME.clone();
        token_volume.put("name", volume);
        array(spec, "volumes").push(token_volume);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_once_where_nothing_is_mounted() {
        let pod = |spec: Value| json!({"spec": spec});
        let own = json!({"name": "b", "volumeMounts": [{"name": "x", "mountPath": MOUNT_PATH}]});
        for (spec, account, volumes, mounts) in [
            (
                json!({"containers": [{"name": "a"}, own], "initContainers": [{"name": "i"}]}),
                json!({}),
                1,
                [1, 1, 1],
            ),
            (json!({"containers": [own, own]}), json!({}), 0, [1, 1, 0]),
            (
                json!({"containers": [{}, {}], "automountServiceAccountToken": false}),
                json!({"automountServiceAccountToken": true}),
                0,
                [0, 0, 0],
            ),
            (json!({"containers": [{}, {}]}), json!({"automountServiceAccountToken": false}), 0, [0, 0, 0]),
        ] {
            let mut pod = pod(spec);
            apply(&mut pod, &account);
            let spec = &pod["spec"];
            assert_eq!(items(spec, "volumes").count(), volumes, "{spec}");
            let counts = [&spec["containers"][0], &spec["containers"][1], &spec["initContainers"][0]]
                .map(|c| items(c, "volumeMounts").count());
            assert_eq!(counts, mounts, "{spec}");
            let before = pod.clone();
            apply(&mut pod, &account);
            assert_eq!(pod, before, "a second time changes nothing");
        }
    }

    #[test]
    fn pull_secrets_are_those_of_the_account_unless_given() {
        let account = json!({"imagePullSecrets": [{"name": "a"}], "automountServiceAccountToken": false});
        let mut pod = json!({"spec": {"containers": []}});
        apply(&mut pod, &account);
        assert_eq!(pod["spec"]["imagePullSecrets"], json!([{"name": "a"}]));
        let mut pod = json!({"spec": {"imagePullSecrets": [{"name": "b"}]}});
        apply(&mut pod, &account);
        assert_eq!(pod["spec"]["imagePullSecrets"], json!([{"name": "b"}]));
    }
}
