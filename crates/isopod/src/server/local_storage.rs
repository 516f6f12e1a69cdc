//! The default StorageClass `local-path` and the RBAC rules of its provisioner.

use anyhow::{Context, Result};
use client::Client;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, PostParams};
use node::addons::{apply_role, is_marked};
use serde_json::json;

const CLASS: &str = "local-path";
const DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const DEFAULT_BETA: &str = "storageclass.beta.kubernetes.io/is-default-class";

/// Creates the class unless it exists, so that user changes are preserved.
pub async fn apply(admin: &Client) -> Result<()> {
    let rules = json!([
        {"apiGroups": [""], "resources": ["persistentvolumeclaims"], "verbs": ["get", "list", "watch", "update"]},
        {"apiGroups": [""], "resources": ["persistentvolumes"], "verbs": ["get", "list", "watch", "create", "update", "delete"]},
        {"apiGroups": ["storage.k8s.io"], "resources": ["storageclasses"], "verbs": ["get", "list", "watch"]},
        {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]},
        // Kubelets allow exec with `create` and `get`; these two verbs only give access to volumes.
        {"apiGroups": [""], "resources": ["nodes/proxy"], "verbs": ["update", "delete"]},
        {"apiGroups": [""], "resources": ["events"], "verbs": ["create", "patch"]},
    ]);
    apply_role(admin, "local-path-provisioner", "system:local-path-provisioner", rules).await?;

    // Of several default classes the newest gets the claims, and that would be this one.
    let classes =
        admin.all::<StorageClass>().list(&ListParams::default()).await.context("list the storage classes")?;
    let has_default = classes
        .items
        .iter()
        .any(|class| is_marked(&class.metadata, DEFAULT) || is_marked(&class.metadata, DEFAULT_BETA));

    let class: StorageClass = apimachinery::object::typed(&json!({
        "metadata": {"name": CLASS, "annotations": {
            DEFAULT: (!has_default).to_string(), "defaultVolumeType": "local"}},
        "provisioner": "rancher.io/local-path",
        "volumeBindingMode": "WaitForFirstConsumer",
        "reclaimPolicy": "Delete",
    }))?;
    match admin.all::<StorageClass>().create(&PostParams::default(), &class).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        made => made.map(drop).with_context(|| format!("create the storage class {CLASS}")),
    }
}
