//! ServiceAccount: every pod runs as an account, with its pull secrets and a mounted token.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::value::{Read, Write};
use apimachinery::object::Encoded;
use apimachinery::status::Status;
use serde_json::{Value, json};

use super::{
    Context, adds_ephemeral_containers, array, creates, is_mirror_pod, items, pod_references, refuse,
};
use crate::interfaces::AdmissionRequest;
use crate::tokens::request::PROJECTED_EXPIRATION_SECONDS;

const MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";
/// The default account of a new namespace appears a moment after the namespace.
const DEFAULT_ACCOUNT_WAIT: Duration = Duration::from_secs(1);

pub(super) async fn admit(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if !creates(request, "", "pods") {
        return Ok(());
    }
    if is_mirror_pod(request.object) {
        return validate_mirror_pod(request);
    }
    let Some(spec) = request.object.find_mut("spec").filter(|spec| spec.is_object()) else { return Ok(()) };
    const NAMES: [&str; 2] = ["serviceAccountName", "serviceAccount"];
    let given = NAMES.iter().map(|field| spec.text(field)).find(|name| !name.is_empty());
    let account_name = given.unwrap_or("default").to_owned();
    for field in NAMES {
        spec.put(field, account_name.as_str());
    }
    let account = account_of(context, request).await?;
    apply(request.object, &account);
    Ok(())
}

/// Runs after webhooks, which may have changed the account or added secrets.
pub(super) async fn validate(context: &Context, request: &AdmissionRequest<'_>) -> Result<(), Status> {
    let is_new = creates(request, "", "pods");
    if is_new && is_mirror_pod(request.object) {
        return validate_mirror_pod(request);
    }
    if !is_new && !adds_ephemeral_containers(request) {
        return Ok(());
    }
    let account = account_of(context, request).await?;
    let enforces = account["metadata"]["annotations"][MOUNTABLE_SECRETS].as_str();
    if !matches!(enforces, Some("1" | "t" | "T" | "true" | "True" | "TRUE")) {
        return Ok(());
    }
    match unlisted_secret(request.object.at("spec"), &account, is_new) {
        Some((reference, what)) => {
            let name = account.text("metadata.name");
            let why = format!(
                "{reference} is not allowed because service account {name} does not reference that {what}"
            );
            Err(refuse(request, why))
        }
        None => Ok(()),
    }
}

/// The first reference to a secret that the account does not list, and the kind of that list. For an existing pod, only
/// ephemeral containers count.
fn unlisted_secret(spec: &Value, account: &Value, is_new: bool) -> Option<(String, &'static str)> {
    let is_listed =
        |list: &str, name: &str| account.list(list).iter().any(|secret| secret.text("name") == name);
    let unlisted = |holder: &Value, path: &str| {
        let name = holder.at(path).as_str().filter(|name| !is_listed("secrets", name))?;
        Some(format!("secret.secretName=\"{name}\""))
    };
    let in_containers = |list: &str, kind: &str| {
        spec.list(list).iter().find_map(|container| {
            let variable = container.list("env").iter().find_map(|variable| {
                Some((
                    format!("envVar {}", variable.text("name")),
                    unlisted(variable, "valueFrom.secretKeyRef.name")?,
                ))
            });
            let mut sources = container.list("envFrom").iter();
            let whole = || {
                sources.find_map(|source| Some(("envFrom".to_owned(), unlisted(source, "secretRef.name")?)))
            };
            let (through, secret) = variable.or_else(whole)?;
            Some((format!("{kind} {} with {through} referencing {secret}", container.text("name")), "secret"))
        })
    };
    if !is_new {
        return in_containers("ephemeralContainers", "ephemeral container");
    }
    let volume = spec.list("volumes").iter().find_map(|volume| unlisted(volume, "secret.secretName"));
    let pull_secret = || {
        let mut names = spec.list("imagePullSecrets").iter().map(|secret| secret.text("name")).enumerate();
        let (i, name) = names.find(|(_, name)| !is_listed("imagePullSecrets", name))?;
        Some((format!("imagePullSecrets[{i}].name=\"{name}\""), "imagePullSecret"))
    };
    volume
        .map(|secret| (format!("volume with {secret}"), "secret"))
        .or_else(|| in_containers("initContainers", "init container"))
        .or_else(|| in_containers("containers", "container"))
        .or_else(pull_secret)
}

/// Mirror pods only reflect static pods; they must not grant the node additional access.
fn validate_mirror_pod(request: &AdmissionRequest<'_>) -> Result<(), Status> {
    let spec = request.object.at("spec");
    let what = if !spec.text("serviceAccountName").is_empty() {
        "reference service accounts"
    } else if pod_references::has_secrets(spec) {
        "reference secrets"
    } else if pod_references::has_projection(spec, "serviceAccountToken") {
        "use ServiceAccountToken volume projections"
    } else {
        return Ok(());
    };
    Err(refuse(request, format!("a mirror pod may not {what}")))
}

async fn account_of(context: &Context, request: &AdmissionRequest<'_>) -> Result<Value, Status> {
    let (namespace, name) = (request.namespace, request.object.text("spec.serviceAccountName"));
    if name.is_empty() {
        return Err(refuse(
            request,
            format!("no service account specified for pod {namespace}/{}", request.name),
        ));
    }
    let why = match find(context, namespace, name).await {
        Ok(account) => return account.to_value().map_err(Status::internal),
        Err(status) if status.reason == "NotFound" => format!("serviceaccount {name:?} not found"),
        Err(status) => status.message,
    };
    Err(refuse(request, format!("error looking up service account {namespace}/{name}: {why}")))
}

async fn find(context: &Context, namespace: &str, name: &str) -> Result<Arc<Encoded>, Status> {
    let missing = match context.find("", "serviceaccounts", namespace, name).await {
        Err(status) if status.reason == "NotFound" && name == "default" => status,
        outcome => return outcome,
    };
    let mut changes = context.objects.changes("", "serviceaccounts");
    let appears = async {
        loop {
            if let Some(account) = context.objects.get("", "serviceaccounts", namespace, name) {
                return Some(account);
            }
            changes.changed().await.ok()?;
        }
    };
    tokio::time::timeout(DEFAULT_ACCOUNT_WAIT, appears).await.ok().flatten().ok_or(missing)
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
