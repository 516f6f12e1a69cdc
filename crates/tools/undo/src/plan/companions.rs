//! Finds the objects that were deleted with a custom resource although it did not own them: a HelmChart's release, or
//! the objects that an operator cleaned up. Pure.

use api::value::Read;
use history::Entry;
use jiff::{SignedDuration, Timestamp};
use recovery::object::{
    CLAIM, HELM_NAMESPACE, Id, NAMESPACE, SECRET, annotation, kind, name, namespace, owners, uid,
};
use serde_json::Value;

use changes::timeline;

/// How long after a custom resource is gone its operator may still be deleting the objects that belonged to it.
const CLEANUP_DURATION: SignedDuration = SignedDuration::from_mins(10);
/// How long after a custom resource is gone an operator's deletion of a claim is suspected to be part of the cleanup,
/// even if the claim does not bear the resource's name.
const SUSPICION_DURATION: SignedDuration = SignedDuration::from_mins(1);

pub fn release_namespace(chart: &Value) -> &str {
    match chart.text("spec.targetNamespace") {
        "" => namespace(chart),
        target => target,
    }
}

/// Returns the deleted objects of a HelmChart's release, Helm's records of the release, and the objects that these
/// owned. `deletions` are all deletions since the chart's deletion began, and `end` is the last write of the chart's
/// deletion.
pub fn of_chart(chart: &Value, end: &Entry, deletions: Vec<Entry>) -> Vec<Value> {
    let scope = release_namespace(chart);
    let is_part = |object: &Value| {
        if recovery::helm::is_record(object) {
            return namespace(object) == scope && object["metadata"]["labels"]["name"] == name(chart);
        }
        annotation(object, HELM_NAMESPACE) == Some(scope)
            && annotation(object, "meta.helm.sh/release-name") == Some(name(chart))
    };

    let candidates = timeline::deleted(&timeline::caused_by(end, deletions), None);
    let (parts, others): (Vec<Value>, Vec<Value>) = candidates.into_iter().partition(is_part);
    let owned = parts.iter().flat_map(|part| timeline::dependents(part, others.clone())).collect();
    [parts, owned].concat()
}

/// The objects that an operator may have deleted together with a custom resource, by how certain the connection is.
#[derive(Default)]
pub struct Cleanup {
    /// The claims, Secrets and ConfigMaps that have the custom resource's name in their own name or in a label, and are
    /// in its namespace. Claims of any namespace count for a cluster-wide resource; Secrets and ConfigMaps count only
    /// if an operator deleted them. They are recreated with the resource.
    pub related: Vec<Value>,
    /// The other claims that an operator deleted at that time, and that have some link to the custom resource, such as
    /// its namespace. They are not recreated, and the undo needs `--partial` to go on without them.
    pub doubtful: Vec<Value>,
    /// The claims that an operator deleted at that time, but that have no other link to the custom resource. They only
    /// cause a warning.
    pub coincident: Vec<Value>,
}

/// Finds the objects among `deletions` that an operator may have deleted together with the custom `resource`. `end` is
/// the last write of the resource's deletion. Only objects that existed at `moment` count.
pub fn of_operator<'a>(
    resource: &Value,
    end: &Entry,
    deletions: impl IntoIterator<Item = &'a Entry>,
    moment: Timestamp,
) -> Cleanup {
    let deletions: Vec<Entry> =
        deletions.into_iter().filter(|entry| entry.time <= end.time + CLEANUP_DURATION).cloned().collect();

    let mut cleanup = Cleanup::default();
    for object in timeline::deleted(&deletions, Some(moment)) {
        let Some(deletion) = timeline::deletion(&deletions, uid(&object)) else { continue };
        let is_beside = namespace(&object) == namespace(resource);
        let is_named = bears_name(&object, name(resource));
        let is_suspect = |entry: &Entry| {
            is_by_operator(entry)
                && (is_named || entry.time <= end.time + SUSPICION_DURATION)
                && takes_along(entry, &object)
        };

        match (kind(&object), is_named) {
            // In another namespace, the same name may be that of another tenant's application.
            (CLAIM, true) if is_beside || namespace(resource).is_empty() => cleanup.related.push(object),
            (CLAIM, _) if deletions.iter().any(is_suspect) => {
                let is_linked = is_beside
                    || is_named
                    || is_annotated_with(&object, name(resource))
                    || names_namespace(resource, false, namespace(&object));
                let list = if is_linked { &mut cleanup.doubtful } else { &mut cleanup.coincident };
                list.push(object);
            }
            // A person may have deleted a Secret to revoke access.
            (SECRET | ("", "ConfigMap"), true) if is_by_operator(deletion) && is_beside => {
                cleanup.related.push(object)
            }
            _ => {}
        }
    }
    cleanup
}

fn is_by_operator(entry: &Entry) -> bool {
    entry.user.starts_with("system:serviceaccount:") && !entry.is_automatic()
}

/// Whether this is the deletion of `object`, of its owner or of its namespace.
fn takes_along(deletion: &Entry, object: &Value) -> bool {
    deletion.uid == uid(object)
        || owners(object).iter().any(|owner| owner["uid"] == deletion.uid)
        || timeline::id(deletion) == Id::new(NAMESPACE, "", namespace(object))
}

/// Whether `wanted` is the value of a label, or whole words of the object's name.
fn bears_name(object: &Value, wanted: &str) -> bool {
    let words = |text: &str| format!("-{}-", text.replace('.', "-"));
    let labels = object["metadata"]["labels"].as_object();

    words(name(object)).contains(&words(wanted))
        || labels.is_some_and(|labels| labels.values().any(|value| value == wanted))
}

/// Whether an annotation of the object contains `wanted` as a whole word, as Argo CD's `NAME:GROUP/KIND:…` contains the
/// name of its Application.
fn is_annotated_with(object: &Value, wanted: &str) -> bool {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !matches!(letter, '-' | '.');
    let annotations = object["metadata"]["annotations"].as_object().into_iter().flatten();

    // Kubernetes' own annotations name nodes, provisioners and fields.
    let values = annotations
        .filter(|(key, _)| !key.contains("kubernetes.io/"))
        .filter_map(|(_, value)| value.as_str());
    values.flat_map(|value| value.split(is_separator)).any(|word| word == wanted)
}

/// Whether a field such as `namespace` or `targetNamespaces`, at any depth, has the value `wanted`.
/// `is_namespace_field` is true if `value` is within such a field already.
fn names_namespace(value: &Value, is_namespace_field: bool, wanted: &str) -> bool {
    match value {
        Value::Object(fields) => fields.iter().any(|(key, field)| {
            names_namespace(field, is_namespace_field || key.to_lowercase().contains("namespace"), wanted)
        }),
        Value::Array(items) => items.iter().any(|item| names_namespace(item, is_namespace_field, wanted)),
        _ => is_namespace_field && value.as_str() == Some(wanted),
    }
}

#[cfg(test)]
mod tests {
    use history::Action;
    use serde_json::json;

    use super::*;
    use changes::testing::{at, entry};
    use recovery::testing::{object, owned_by};

    #[test]
    fn a_chart_returns_with_its_own_release() {
        let chart = object("helm.cattle.io/v1 HelmChart notes", json!({}));
        let part = |head: &str, release: &str| {
            let annotations = json!({HELM_NAMESPACE: "shop", "meta.helm.sh/release-name": release});
            object(head, json!({"metadata": {"annotations": annotations}}))
        };
        let set = part("apps/v1 StatefulSet set", "notes");
        let deleted = [
            owned_by(object("v1 PersistentVolumeClaim owned", json!({})), &set),
            set,
            part("v1 PersistentVolumeClaim other", "wiki"),
            object(
                "v1 Secret record",
                json!({"type": "helm.sh/release.v1", "metadata": {"labels": {"name": "notes"}}}),
            ),
        ];

        let deletions = deleted.map(|object| entry(2, Action::Deleted, &object));
        let parts = of_chart(&chart, &entry(3, Action::Deleted, &chart), deletions.into());
        assert_eq!(parts.iter().map(name).collect::<Vec<_>>(), ["record", "set", "owned"]);
    }

    #[test]
    fn a_claim_that_an_operator_removed_from_another_namespace_is_named() {
        let mut application = object("argoproj.io/v1alpha1 Application notes", json!({}));
        application["metadata"]["namespace"] = "argocd".into();
        application["spec"] = json!({"destination": {"namespace": "shop"}});
        let operator = "system:serviceaccount:argocd:controller";
        let set = object("apps/v1 StatefulSet db", json!({}));

        for head in ["v1 PersistentVolumeClaim data", "v1 PersistentVolumeClaim notes"] {
            let claim = owned_by(object(head, json!({})), &set);
            for (deleted, user, expected) in [
                (&claim, operator, 1),
                (&claim, "alice", 0),
                (&set, operator, 1),
                (&object("v1 Namespace shop", json!({})), operator, 1),
                (&object("v1 Namespace other", json!({})), operator, 0),
            ] {
                let cause = Entry { user: user.into(), ..entry(2, Action::Deleting, deleted) };
                let deletions = [cause, entry(3, Action::Deleted, &claim)];

                let cleanup =
                    of_operator(&application, &entry(4, Action::Deleted, &application), &deletions, at(1));
                assert_eq!(
                    (cleanup.related.len(), cleanup.doubtful.len()),
                    (0, expected),
                    "{user} {deleted}"
                );
            }
        }
    }

    #[test]
    fn a_claim_that_an_operator_deleted_returns_or_is_named() {
        let database = object("example.org/v1 Database orders", json!({}));
        let operator = "system:serviceaccount:shop:operator";

        for (head, user, second, expected) in [
            ("v1 PersistentVolumeClaim data-orders-0", operator, 200, (1, 0)),
            ("v1 PersistentVolumeClaim data-orders-0", operator, 9000, (0, 0)),
            ("v1 PersistentVolumeClaim borders", operator, 2, (0, 1)),
            ("v1 PersistentVolumeClaim borders", "alice", 2, (0, 0)),
            ("v1 Secret admin.orders", operator, 2, (1, 0)),
            ("v1 Secret admin.orders", "alice", 2, (0, 0)),
        ] {
            let deletion =
                Entry { user: user.into(), ..entry(second, Action::Deleted, &object(head, json!({}))) };
            let cleanup = of_operator(&database, &entry(1, Action::Deleted, &database), &[deletion], at(1));
            assert_eq!((cleanup.related.len(), cleanup.doubtful.len()), expected, "{head} {user} {second}");
        }
    }

    #[test]
    fn a_claim_in_another_namespace_stops_an_undo_only_if_it_has_a_link_to_the_resource() {
        for (spec, metadata, expected) in [
            (json!({"project": "shop"}), json!({}), (0, 1)),
            (json!({"targetNamespaces": ["shop"]}), json!({}), (1, 0)),
            (json!({}), json!({"labels": {"instance": "notes"}}), (1, 0)),
            (json!({}), json!({"annotations": {"id": "notes:/PersistentVolumeClaim:shop/data"}}), (1, 0)),
            (json!({}), json!({"annotations": {"id": "notes-2:/PersistentVolumeClaim:shop/data"}}), (0, 1)),
        ] {
            let mut resource = object("example.org/v1 Application notes", json!({"spec": spec}));
            resource["metadata"]["namespace"] = "deploy".into();
            let claim = object("v1 PersistentVolumeClaim data", json!({"metadata": metadata}));
            let deletion =
                Entry { user: "system:serviceaccount:ci:runner".into(), ..entry(2, Action::Deleted, &claim) };

            let cleanup = of_operator(&resource, &entry(1, Action::Deleted, &resource), &[deletion], at(1));
            assert_eq!((cleanup.doubtful.len(), cleanup.coincident.len()), expected, "{spec} {metadata}");
        }
    }
}
