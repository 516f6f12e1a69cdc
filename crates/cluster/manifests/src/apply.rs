//! Applies one object of a manifest to the cluster, by server-side apply.

use std::collections::HashMap;

use anyhow::{Context, Result, bail};
use client::{Api, Client};
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::core::GroupVersionKind;
use kube::discovery::{ApiResource, Scope, pinned_kind};
use serde_json::{Value, json};

use crate::derived::DerivedFields;
use crate::record::Applied;
use crate::refusal::for_the_log;

/// The field manager under which manifests are applied.
const MANAGER: &str = "isopod-manifests";
/// k3s applies its manifests as this field manager, followed by the node's name.
const K3S_MANAGER: &str = "deploy@";
/// Metadata that the API server sets for one instance of an object. A file saved by `kubectl get -o yaml` has it.
const INSTANCE_FIELDS: [&str; 8] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// The kinds that were looked up, by API version and kind. Each value is the kind's resource, and whether it is
/// namespaced.
pub type Kinds = HashMap<(String, String), (ApiResource, bool)>;

/// Returns the API client for the kind and namespace of `object`. A kind that is not in the cache `kinds` is looked up
/// by discovery, because the API server may only just have started serving it.
pub async fn api(admin: &Client, kinds: &mut Kinds, object: &Applied) -> Result<Api<DynamicObject>> {
    let key = (object.api_version.clone(), object.kind.clone());
    if !kinds.contains_key(&key) {
        let (group, version) = object.api_version.rsplit_once('/').unwrap_or(("", &object.api_version));
        let kind = GroupVersionKind::gvk(group, version, &object.kind);
        let (resource, capabilities) = pinned_kind(&admin.kube(), &kind).await?;
        kinds.insert(key.clone(), (resource, capabilities.scope == Scope::Namespaced));
    }
    let (resource, namespaced) = &kinds[&key];
    Ok(match (namespaced, object.namespace.as_str()) {
        (false, _) => Api::all_with(admin.kube(), resource),
        (true, "") => Api::namespaced_with(admin.kube(), "default", resource),
        (true, namespace) => Api::namespaced_with(admin.kube(), namespace, resource),
    })
}

/// Applies `value`, the content of `object`, and takes its fields over from k3s. Returns the object's UID.
pub async fn apply(
    admin: &Client,
    kinds: &mut Kinds,
    object: &Applied,
    value: &Value,
) -> Result<Option<String>> {
    let api = match api(admin, kinds, object).await {
        Err(error) if error.downcast_ref::<kube::Error>().is_some_and(is_missing_kind) => {
            if object.is_for_helm() {
                bail!(
                    "Helm charts are not enabled. Check that the file is up to date, then run: isopod enable-helm-charts"
                );
            }
            bail!(
                "the cluster has no kind {} in {}. Check the spelling of kind and apiVersion, or install its \
                 CustomResourceDefinition",
                object.kind,
                object.api_version
            )
        }
        api => api?,
    };

    own_leftovers(&api, object, value).await?;
    let patch = Patch::Apply(without_instance(value));
    let applied = api.patch(&object.name, &PatchParams::apply(MANAGER).force(), &patch).await;
    let applied = applied.map_err(|error| for_the_log(&object.kind, error))?;

    if let Some(patch) = without_k3s_manager(&applied) {
        let patched = api.patch(&object.name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map_err(|error| for_the_log(&object.kind, error)).context("take its fields over from k3s")?;
    }
    Ok(applied.metadata.uid)
}

/// Takes over the fields that the API server has derived from lines which `value` no longer has, so that applying
/// `value` removes them.
async fn own_leftovers(api: &Api<DynamicObject>, object: &Applied, value: &Value) -> Result<()> {
    let Some(derived) = DerivedFields::of_kind(&object.api_version, &object.kind) else { return Ok(()) };
    let live = api.get_opt(&object.name).await.map_err(|error| for_the_log(&object.kind, error))?;

    if let Some(live) = live
        && let Some(patch) = derived.ownership_patch(MANAGER, &serde_json::to_value(live)?, value)
    {
        let patched = api.patch(&object.name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map_err(|error| for_the_log(&object.kind, error)).context("take over its derived fields")?;
    }
    Ok(())
}

/// The object without [`INSTANCE_FIELDS`], which the API server would take for preconditions or refuse.
fn without_instance(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.retain(|field, _| !INSTANCE_FIELDS.contains(&field.as_str()));
    }
    object
}

/// A merge patch that removes k3s from the object's field managers. `None` if k3s manages no field. While k3s owns a
/// field too, removing that field from the file has no effect.
fn without_k3s_manager(object: &DynamicObject) -> Option<Value> {
    let entries = object.metadata.managed_fields.iter().flatten();
    let (of_k3s, others): (Vec<_>, Vec<_>) = entries.partition(|entry| {
        let name = entry.manager.as_deref().unwrap_or_default();
        // Early versions of k3s wrote everything under the program's name.
        name.starts_with(K3S_MANAGER) || (name == "k3s" && entry.subresource.is_none())
    });
    let version = &object.metadata.resource_version;
    (!of_k3s.is_empty()).then(|| json!({"metadata": {"resourceVersion": version, "managedFields": others}}))
}

/// Whether an error of discovery means that the API server does not serve the kind.
pub fn is_missing_kind(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Discovery(_))
        || matches!(error, kube::Error::Api(status) if status.code == 404)
}
