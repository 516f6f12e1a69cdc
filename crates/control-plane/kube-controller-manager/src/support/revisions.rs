//! ControllerRevisions: the history of the templates of daemon sets and stateful sets.

use std::collections::BTreeMap;

use erased::Sort;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use kube::api::{Patch, PatchParams, PostParams};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use apimachinery::selector::LabelSelector;
use client::Informer;

use crate::Context;
use crate::deployment::template::{canonical, hash, hashed_name};
use crate::support::deletion;
use crate::support::errors::{ApiError, IgnoreNotFound};
use crate::support::ownership::{self, Owner, Terms};

/// On pods: the revision they were made from.
pub(crate) const POD_REVISION: &str = "controller-revision-hash";

pub(crate) fn name(revision: &ControllerRevision) -> &str {
    revision.metadata.name.as_deref().unwrap_or_default()
}

/// The template a revision holds.
pub(crate) fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision.data.0.pointer("/spec/template")?.clone();
    template.as_object_mut()?.remove("$patch");
    apimachinery::object::typed(&template).ok()
}

fn holds(revision: &ControllerRevision, canonical_template: &Value) -> bool {
    template(revision).is_some_and(|held| canonical(&held) == *canonical_template)
}

/// Whether a revision differs from `wanted` only by defaults. The API server adds the defaults of a new release to
/// sets but not to revisions, and that must not replace pods.
fn holds_with_defaults(revision: &ControllerRevision, wanted: &PodTemplateSpec) -> bool {
    let defaulted = |template: &PodTemplateSpec| {
        let mut set = json!({"spec": {"template": template}});
        api::strategy("apps", "statefulsets").defaults(&mut set);
        apimachinery::object::typed::<PodTemplateSpec>(&set["spec"]["template"]).ok().map(|t| canonical(&t))
    };
    template(revision).and_then(|held| defaulted(&held)).is_some_and(|held| Some(held) == defaulted(wanted))
}

fn data(template: &PodTemplateSpec) -> Value {
    let mut template = serde_json::to_value(template).unwrap_or_default();
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

/// A set's revisions, and the one of its current template.
pub(crate) struct History {
    /// Oldest first, the current one included.
    pub(crate) all: Vec<ControllerRevision>,
    pub(crate) update: ControllerRevision,
    /// Hash collisions with other templates, each of which forced a new name.
    pub(crate) collisions: Option<i32>,
}

/// The inputs of a set's current revision.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    /// The set's annotations, which include `kubernetes.io/change-cause`.
    pub(crate) annotations: Option<&'a BTreeMap<String, String>>,
    pub(crate) template: &'a PodTemplateSpec,
    /// The label that holds a revision's hash.
    pub(crate) hash_label: &'a str,
}

impl Source<'_> {
    fn revision(&self, owner: &Owner, hash: &str, number: i64) -> ControllerRevision {
        let labels = self.template.metadata.as_ref().and_then(|m| m.labels.clone());
        let mut labels = labels.unwrap_or_default();
        labels.insert(self.hash_label.to_owned(), hash.to_owned());
        ControllerRevision {
            metadata: ObjectMeta {
                name: Some(hashed_name(&owner.name, hash)),
                namespace: Some(owner.namespace.clone()),
                labels: Some(labels),
                annotations: self.annotations.cloned(),
                owner_references: Some(vec![owner.reference()]),
                ..ObjectMeta::default()
            },
            data: RawExtension(data(self.template)),
            revision: Some(number),
        }
    }
}

/// Reads the history of `owner`, adding or renumbering the revision of `source` as needed.
pub(crate) async fn ensure<O>(
    ctx: &Context,
    informer: &Informer<ControllerRevision>,
    owner: &Owner,
    selector: &LabelSelector,
    source: Source<'_>,
    mut collisions: Option<i32>,
) -> anyhow::Result<History>
where
    O: kube::Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + DeserializeOwned
        + Clone
        + std::fmt::Debug,
{
    let template = source.template;
    let owned =
        ownership::claim::<O, ControllerRevision>(ctx, informer, owner, selector, Terms::default()).await?;
    let mut all: Vec<ControllerRevision> = owned.iter().filter_map(|r| informer.decode(r)).collect();
    all.order_by_key(|r| (r.revision, r.metadata.creation_timestamp.as_ref().map(|t| t.0)));
    let wanted = canonical(template);
    let same = |r: &ControllerRevision| holds(r, &wanted);
    let newest = all.last().and_then(|r| r.revision).unwrap_or(0);
    let api = ctx.client.namespaced::<ControllerRevision>(&owner.namespace);
    let latest_with_defaults =
        || all.last().filter(|r| holds_with_defaults(r, template)).map(|_| all.len() - 1);
    if let Some(at) = all.iter().rposition(same).or_else(latest_with_defaults) {
        if at + 1 != all.len() {
            // The template was rolled back to an earlier revision.
            let patch = json!({"metadata": {"uid": all[at].metadata.uid}, "revision": newest + 1});
            let moved = api.patch(name(&all[at]), &PatchParams::default(), &Patch::Merge(patch)).await?;
            all.remove(at);
            all.push(moved);
        }
        let update = all[all.len() - 1].clone();
        return Ok(History { all, update, collisions });
    }
    loop {
        // The status turns an absent count into zero, which must not give the same template a second name.
        let hash = hash(template, collisions.filter(|count| *count != 0));
        let revision = source.revision(owner, &hash, newest + 1);
        match api.create(&PostParams::default(), &revision).await {
            Ok(created) => {
                all.push(created.clone());
                return Ok(History { all, update: created, collisions });
            }
            Err(error) if error.is_already_exists() => {
                let taken = api.get(name(&revision)).await?;
                // It may still belong to a deleted set of this name. Another name would replace that set's pods.
                let labelled =
                    taken.metadata.labels.as_ref().is_some_and(|l| l.contains_key(source.hash_label));
                if labelled && same(&taken) {
                    all.push(taken.clone());
                    return Ok(History { all, update: taken, collisions });
                }
                anyhow::ensure!(
                    collisions.unwrap_or(0) < 100,
                    "no free name for a revision of {}",
                    owner.name
                );
                collisions = Some(collisions.unwrap_or(0) + 1);
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Deletes revisions beyond `limit`, oldest first, except those in use. A negative limit keeps all.
pub(crate) async fn clean_up(
    ctx: &Context,
    owner: &Owner,
    history: &History,
    limit: i32,
    in_use: impl Fn(&ControllerRevision) -> bool,
) -> anyhow::Result<()> {
    let idle: Vec<&ControllerRevision> =
        history.all.iter().filter(|r| name(r) != name(&history.update) && !in_use(r)).collect();
    let surplus = idle.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
    let api = ctx.client.namespaced::<ControllerRevision>(&owner.namespace);
    for revision in idle.into_iter().take(surplus) {
        api.delete(name(revision), &deletion::of_uid(revision.metadata.uid.as_deref()))
            .await
            .ignore_not_found()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::DaemonSet;

    use super::*;

    #[test]
    fn revisions_carry_hash_labels_and_change_cause() {
        let set: DaemonSet = apimachinery::object::typed(&json!({
            "metadata": {"name": "d", "namespace": "n", "uid": "u",
                "annotations": {"kubernetes.io/change-cause": "apply"}},
            "spec": {"selector": {}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": []}}}}))
        .unwrap();
        let source = Source {
            annotations: set.metadata.annotations.as_ref(),
            template: &set.spec.template,
            hash_label: POD_REVISION,
        };
        let revision = source.revision(&Owner::of(&set), "5f", 3);
        let encoded = serde_json::to_value(&revision).unwrap();
        assert_eq!(encoded["metadata"]["name"], "d-5f");
        assert_eq!(encoded["metadata"]["labels"], json!({"a": "b", "controller-revision-hash": "5f"}));
        assert_eq!(encoded["metadata"]["annotations"], json!({"kubernetes.io/change-cause": "apply"}));
        assert_eq!(encoded["revision"], 3);
        assert_eq!(encoded["data"]["spec"]["template"]["$patch"], "replace");
    }

    #[test]
    fn a_new_default_does_not_outdate_a_revision() {
        let template = |container: Value| -> PodTemplateSpec {
            apimachinery::object::typed(&json!({"spec": {"containers": [container]}})).unwrap()
        };
        let held = data(&template(json!({"name": "c", "image": "i:1"})));
        let revision = ControllerRevision { data: RawExtension(held), ..ControllerRevision::default() };
        for (policy, want) in [("IfNotPresent", true), ("Always", false)] {
            let wanted = template(json!({"name": "c", "image": "i:1", "imagePullPolicy": policy}));
            assert_eq!(holds_with_defaults(&revision, &wanted), want, "{policy}");
        }
    }
}
