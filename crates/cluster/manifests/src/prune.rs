//! Deletes the objects that are no longer in any manifest, unless they hold data or another server has them.

use std::collections::HashSet;

use anyhow::{Context, Result};
use client::Client;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ObjectMeta, Preconditions, PropagationPolicy,
};
use membership::claims::{Claims, Subject};

use crate::apply::{Kinds, api, is_missing_kind};
use crate::directory::Wanted;
use crate::record::Applied;

/// The annotation that overrides whether an object is pruned: `"true"` allows its deletion, and `"false"` forbids it.
const PRUNE_ANNOTATION: &str = "isopod.io/prune";
/// Kinds whose deletion destroys data, and which are pruned only with the annotation.
const HOLD_DATA: [&str; 8] = [
    "CustomResourceDefinition",
    "HelmChart",
    "HelmChartConfig",
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "VolumeSnapshot",
    "VolumeSnapshotContent",
];

/// Previously applied objects that are no longer in any file.
pub fn stale(recorded: &[Applied], wanted: &Wanted) -> Vec<Applied> {
    let is_held = |old: &Applied| {
        let mut named = wanted.objects.iter().map(|(new, _)| new).chain(&wanted.skipped);
        !wanted.unreadable.is_empty() || named.any(|new| new.is(old)) || wanted.unread.contains(&old.file)
    };
    recorded.iter().filter(|old| !is_held(old)).cloned().collect()
}

/// The name of another server whose manifests have the object, or `None` if no other server has it. Fails if a server
/// has not published its objects yet.
pub async fn other_holder(claims: &Claims, object: &Applied) -> Result<Option<String>> {
    for (server, claimed) in claims.of_others(Subject::Objects).await? {
        let claimed = claimed.with_context(|| format!("server {server} may have it: it is starting"))?;
        if object.claims().any(|claim| claimed.contains(&claim)) {
            return Ok(Some(server));
        }
    }
    Ok(None)
}

/// Whether an object of this `kind` may be deleted. `annotation` is the value of its [`PRUNE_ANNOTATION`], if any.
pub fn may_prune(kind: &str, annotation: Option<&str>) -> bool {
    annotation.map_or(!HOLD_DATA.contains(&kind), |value| value == "true")
}

/// The objects whose deletion makes the garbage collector delete a claim, such as a database operator's resources.
#[derive(Default)]
pub struct ClaimOwners {
    uids: HashSet<String>,
}

impl ClaimOwners {
    pub async fn read(admin: &Client) -> Result<ClaimOwners> {
        let claims = list(admin, GroupVersionKind::gvk("", "v1", "PersistentVolumeClaim")).await?;
        let stateful_sets = list(admin, GroupVersionKind::gvk("apps", "v1", "StatefulSet")).await?;
        Ok(ClaimOwners::new(&claims, &stateful_sets))
    }

    /// The owners of the `claims`, and the owners of those `stateful_sets` that own one.
    pub fn new(claims: &[ObjectMeta], stateful_sets: &[ObjectMeta]) -> ClaimOwners {
        let mut uids: HashSet<String> = claims.iter().flat_map(owners).collect();

        let with_claims =
            stateful_sets.iter().filter(|set| set.uid.as_ref().is_some_and(|uid| uids.contains(uid)));
        let indirect: Vec<String> = with_claims.flat_map(owners).collect();
        uids.extend(indirect);
        ClaimOwners { uids }
    }

    pub fn contains(&self, uid: &str) -> bool {
        self.uids.contains(uid)
    }
}

/// The UIDs of an object's owners. A pod does not count, because its own claims are ephemeral volumes.
fn owners(object: &ObjectMeta) -> impl Iterator<Item = String> {
    object
        .owner_references
        .iter()
        .flatten()
        .filter(|owner| owner.kind != "Pod")
        .map(|owner| owner.uid.clone())
}

async fn list(admin: &Client, kind: GroupVersionKind) -> Result<Vec<ObjectMeta>> {
    let api = kube::Api::<DynamicObject>::all_with(admin.kube(), &ApiResource::from_gvk(&kind));
    Ok(api.list(&Default::default()).await?.into_iter().map(|object| object.metadata).collect())
}

/// Deletes an object that is no longer in this server's manifests, unless [`may_prune`] forbids that, it is one of
/// the `claim_owners`, or another server's manifests have it.
pub async fn prune(
    admin: &Client,
    claims: &Claims,
    kinds: &mut Kinds,
    claim_owners: &ClaimOwners,
    object: &Applied,
) -> Result<()> {
    // Never applied, so an object of that name is not ours.
    let Some(uid) = &object.uid else { return Ok(()) };
    let api = match api(admin, kinds, object).await {
        Ok(api) => api,
        // The kind was removed, and its objects with it.
        Err(error) if error.downcast_ref::<kube::Error>().is_some_and(is_missing_kind) => return Ok(()),
        Err(error) => return Err(error),
    };

    // The object may be gone, or replaced by another object of that name.
    let live = api.get_opt(&object.name).await?.filter(|live| live.metadata.uid.as_ref() == Some(uid));
    let Some(metadata) = live.map(|live| live.metadata) else { return Ok(()) };

    let (kind, name, namespace, file) =
        (&object.kind, &object.name, &metadata.namespace, object.file.display());
    let annotation = metadata.annotations.as_ref().and_then(|all| all.get(PRUNE_ANNOTATION));
    if !may_prune(kind, annotation.map(String::as_str)) || annotation.is_none() && claim_owners.contains(uid)
    {
        tracing::warn!(
            namespace,
            "kept {kind} {name}, which is no longer in {file}; delete it with kubectl if you no longer need it"
        );
        return Ok(());
    }
    if let Some(server) = other_holder(claims, object).await? {
        tracing::info!(
            namespace,
            "kept {kind} {name}, which is no longer in {file}: server {server} has it, too"
        );
        return Ok(());
    }

    let params = DeleteParams {
        preconditions: Some(Preconditions { uid: Some(uid.clone()), resource_version: None }),
        propagation_policy: Some(PropagationPolicy::Background),
        ..DeleteParams::default()
    };
    match api.delete(name, &params).await {
        Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => {}
        Err(error) => return Err(error.into()),
        Ok(_) => tracing::info!(namespace, "deleted {kind} {name}, which is no longer in {file}"),
    }
    Ok(())
}
