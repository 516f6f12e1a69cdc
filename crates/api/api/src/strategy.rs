//! Per-resource strategies for the API server's generic handler: each resource is a row of [`Rules`] that overrides the
//! defaults.

use std::borrow::Cow;

use apimachinery::codec::partial::Mask;
use apimachinery::user::UserInfo;
use serde_json::Value;

pub use crate::check::Errors;
use crate::equality;
use crate::features::Features;
use crate::scale::Scale;
use crate::value::{Read, Write};

/// The default propagation policy of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GarbageCollection {
    /// In the background, after the owner is gone.
    DeleteDependents,
    OrphanDependents,
    /// Garbage collection does not apply: the orphan and foreground finalizers are never set.
    Unsupported,
}

/// Which field labels selectors may use, beyond `metadata.name`.
#[derive(Clone, Copy, Debug)]
pub struct FieldLabels {
    /// (label in the selector, stored name)
    pub labels: &'static [(&'static str, &'static str)],
    pub error: fn(group_version: &str, label: &str) -> String,
}

/// A field label that a resource cannot be selected by.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct UnsupportedLabel {
    pub label: String,
    /// Upstream's wording differs by resource.
    message: String,
}

fn unknown_field_selector(_: &str, label: &str) -> String {
    format!("{label:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")
}

pub(crate) fn label_not_supported(_: &str, label: &str) -> String {
    format!("field label not supported: {label}")
}

pub(crate) const METADATA_LABELS: FieldLabels = FieldLabels {
    labels: &[("metadata.name", "metadata.name"), ("metadata.namespace", "metadata.namespace")],
    error: unknown_field_selector,
};

/// The strategy of one resource. `..DEFAULT` supplies the generic behaviour.
pub struct Rules {
    pub group: &'static str,
    pub resource: &'static str,
    pub namespaced: bool,
    pub status: bool,
    /// Whether the status may be given at creation.
    pub status_on_create: bool,
    /// The initial status of a new object, as JSON: the fields that are always serialized.
    pub first_status: &'static str,
    /// A status update leaves labels, annotations, finalizers and owners alone too.
    pub status_keeps_metadata: bool,
    /// The subresources whose updates copy some fields as text, with these fields. Neither the subresource's strategy nor a
    /// built-in admission plugin nor [`Rules::fields`] may read them. `status` has to list `metadata.managedFields`, and
    /// the defaults of the status must follow from the status alone.
    pub partial_updates: &'static [(&'static str, Mask)],
    /// Fields whose change increments the generation; empty if the resource has no generation.
    pub generation: &'static [&'static str],
    /// The path of the pod template, for kinds that have one.
    pub template: &'static str,
    pub create_on_update: bool,
    /// Whether an update may leave out the resource version.
    pub unconditional_update: bool,
    /// The API versions in which it may, although `unconditional_update` is false.
    pub unconditional_in: &'static [&'static str],
    pub garbage_collection: GarbageCollection,
    /// Validates a name or, with `true`, a `generateName` prefix.
    pub name: fn(&str, bool) -> Vec<String>,
    pub defaults: fn(&mut Value),
    /// Whether an object that is created without labels gets those that `prepare_for_create` leaves in its template.
    pub inherits_prepared_labels: bool,
    /// Warnings about what `prepare_for_create` will convert, which [`Rules::warnings`] can no longer see.
    pub warnings_before_create: fn(&Value) -> Vec<String>,
    /// Runs in addition to dropping the status and setting the generation.
    pub prepare_for_create: fn(&mut Value),
    pub record_requester: fn(&mut Value, &UserInfo),
    /// Runs in addition to preserving the status, before the generation is incremented.
    pub prepare_for_update: fn(&mut Value, &Value),
    /// Runs in addition to preserving the spec.
    pub prepare_for_status_update: fn(&mut Value, &Value),
    /// `None` where the subresource is handled as an update.
    pub prepare_for_subresource: Option<fn(&str, &mut Value, &Value)>,
    /// What [`Rules::stamp`] does; the time is RFC 3339.
    pub stamp: Option<fn(&mut Value, &Value, &str)>,
    /// Validates everything except metadata.
    pub validate: fn(&Value) -> Errors,
    /// Rejects values that need a disabled feature; the old object is absent on create.
    pub validate_features: fn(&Value, Option<&Value>, Features) -> Errors,
    /// Whether updates also run the metadata validation of a create.
    pub revalidates: bool,
    pub validate_update: fn(&Value, &Value) -> Errors,
    pub validate_status_update: fn(&Value, &Value) -> Errors,
    pub validate_subresource: Option<fn(&str, &Value, &Value) -> Errors>,
    pub warnings: fn(&Value, Option<&Value>) -> Vec<String>,
    pub fields: fn(&Value) -> Vec<(&'static str, String)>,
    pub field_labels: FieldLabels,
    pub graceful_deletion: fn(&Value, Option<i64>) -> Option<i64>,
    pub scale: Option<&'static Scale>,
    /// The warning sent with every response, if the resource is deprecated.
    pub deprecated: &'static str,
    /// Its objects are namespaces: for admission, each is within itself.
    pub is_namespace: bool,
    /// An object without a name is named by its uid.
    pub named_by_uid: bool,
    /// Objects get addresses and ports from the cluster's ranges.
    pub allocates: bool,
    /// Objects are removed an hour after their last change; an update then creates them again.
    pub expires: bool,
    /// Objects contain CEL expressions, which must compile.
    pub has_expressions: bool,
    /// Why the object of this name cannot be deleted, if so.
    pub protected: fn(&str) -> Option<&'static str>,
    /// For objects with their own termination phases: computes the state after the first delete request, from the
    /// remaining finalizers and the time. `None` for ordinary deletion.
    pub begin_deletion: fn(&Value, &[String], &str) -> Option<Value>,
    /// Whether anything besides metadata finalizers blocks the removal of a terminating object. If `None`, the grace
    /// period decides.
    pub held: Option<fn(&Value) -> bool>,
    /// The warning for a deletion without a propagation policy.
    pub orphan_warning: &'static str,
    /// A deletion returns the object and not a Status, also where the OpenAPI document says otherwise.
    pub returns_deleted: bool,
    pub reset: &'static [&'static [&'static str]],
    pub reset_by_status: &'static [&'static [&'static str]],
    pub decorate: fn(&mut Value),
    pub gated: Option<Gated>,
}

/// The feature that a strategy depends on, and the strategy without it.
#[derive(Clone, Copy)]
pub struct Gated {
    pub is_on: fn(Features) -> bool,
    pub otherwise: &'static Rules,
}

pub const DEFAULT: Rules = Rules {
    group: "",
    resource: "",
    namespaced: true,
    status: false,
    status_on_create: false,
    first_status: "",
    status_keeps_metadata: false,
    partial_updates: &[],
    generation: &[],
    template: "",
    create_on_update: false,
    unconditional_update: true,
    unconditional_in: &[],
    garbage_collection: GarbageCollection::DeleteDependents,
    name: crate::meta::subdomain_name,
    defaults: |_| {},
    inherits_prepared_labels: false,
    warnings_before_create: |_| vec![],
    prepare_for_create: |_| {},
    record_requester: |_, _| {},
    prepare_for_update: |_, _| {},
    prepare_for_status_update: |_, _| {},
    prepare_for_subresource: None,
    stamp: None,
    validate: |_| vec![],
    validate_features: |_, _, _| vec![],
    revalidates: false,
    validate_update: |_, _| vec![],
    validate_status_update: |_, _| vec![],
    validate_subresource: None,
    warnings: |_, _| vec![],
    fields: |_| vec![],
    field_labels: METADATA_LABELS,
    graceful_deletion: |_, _| None,
    scale: None,
    deprecated: "",
    is_namespace: false,
    named_by_uid: false,
    allocates: false,
    expires: false,
    has_expressions: false,
    protected: |_| None,
    begin_deletion: |_, _, _| None,
    held: None,
    orphan_warning: "",
    returns_deleted: false,
    reset: &[],
    reset_by_status: &[],
    decorate: |_| {},
    gated: None,
};

pub(crate) const STATUS: &[&[&str]] = &[&["status"]];
pub(crate) const SPEC: &[&[&str]] = &[&["spec"]];
pub(crate) const SPEC_AND_METADATA: &[&[&str]] = &[&["spec"], &["metadata"]];

/// A resource with a status subresource.
pub const WITH_STATUS: Rules = Rules { status: true, reset: STATUS, reset_by_status: SPEC, ..DEFAULT };

/// System metadata an update cannot change.
fn keep_system_metadata(new: &mut Value, old: &Value) {
    new.copy_from(old, "metadata.generation");
    if new.text("metadata.uid").is_empty() {
        new.copy_from(old, "metadata.uid");
    }
    if old.has("metadata.creationTimestamp") {
        new.copy_from(old, "metadata.creationTimestamp");
    }
    if old.has("metadata.deletionTimestamp") {
        new.copy_from(old, "metadata.deletionTimestamp");
        if !new.has("metadata.deletionGracePeriodSeconds") {
            new.copy_from(old, "metadata.deletionGracePeriodSeconds");
        }
    }
}

impl Rules {
    /// The strategy on a server with these features.
    pub fn with_features(&'static self, features: Features) -> &'static Rules {
        match &self.gated {
            Some(gated) if !(gated.is_on)(features) => gated.otherwise,
            _ => self,
        }
    }

    /// For most built-in kinds, a finalizer without a domain must be a standard one.
    fn finalizers(&self, errors: &mut Errors, object: &Value) {
        let any = matches!(self.resource, "" | "events")
            || matches!(
                self.group,
                "apiextensions.k8s.io"
                    | "apiregistration.k8s.io"
                    | "coordination.k8s.io"
                    | "policy"
                    | "admissionregistration.k8s.io"
            );
        if !any {
            crate::meta::known_finalizers(errors, object.list("metadata.finalizers"));
        }
    }

    /// Drops the fields of disabled features from the pod template.
    fn drop_disabled(&self, object: &mut Value) {
        if !self.template.is_empty()
            && let Some(spec) = object.find_mut(self.template).and_then(|template| template.find_mut("spec"))
        {
            crate::disabled_fields::drop_disabled(spec);
        }
    }

    /// Drops a pod's scheduling group on a server without pod groups, unless it is already stored.
    pub fn drop_scheduling_group(&self, new: &mut Value, old: Option<&Value>) {
        let path = match (self.group, self.resource) {
            ("", "pods") => Cow::Borrowed("spec.schedulingGroup"),
            _ if self.template.is_empty() => return,
            _ => Cow::Owned(format!("{}.spec.schedulingGroup", self.template)),
        };
        if !old.is_some_and(|old| old.has(&path)) {
            new.remove(&path);
        }
    }

    /// Validates an update, except for the invalid values that it keeps. An object that was stored under laxer rules must
    /// stay writable, or it could not even lose its finalizers.
    fn new_errors(&self, validate: impl Fn(&Value, &Value) -> Errors, new: &Value, old: &Value) -> Errors {
        let mut errors = validate(new, old);
        if !errors.is_empty() {
            let mut stored = (self.validate)(old);
            stored.extend((self.validate_status_update)(old, old));
            errors.retain(|error| !stored.contains(error));

            let pod = if self.template.is_empty() { old } else { old.at(self.template) };
            crate::sys_admin::tolerate(&mut errors, pod);
        }
        errors
    }

    fn count_generation(&self, new: &mut Value, old: &Value) {
        if self.generation.iter().any(|path| !equality::same_at(new, old, path)) {
            new.put("metadata.generation", old.int("metadata.generation") + 1);
        }
    }
}

/// The create, update and delete strategy. Objects are in the resource's storage version
/// ([`apimachinery::resources::ResourceInfo::storage_version`]); requests in another version are converted before, and responses after.
impl Rules {
    /// Applies defaults. Runs after decoding, again after mutating admission, and on objects read from storage in an
    /// older shape. Idempotent.
    pub fn defaults(&self, object: &mut Value) {
        (self.defaults)(object);
    }

    /// Records the requesting user, for kinds that store it (certificate signing requests). Runs before
    /// [`Rules::prepare_for_create`].
    pub fn record_requester(&self, object: &mut Value, user: &UserInfo) {
        (self.record_requester)(object, user);
    }

    /// Takes back the labels that the defaults have copied from the template of an object that was sent without any, so
    /// that [`Rules::prepare_for_create`] copies them again with its additions. Labels that admission has changed stay.
    pub fn forget_inherited_labels(&self, object: &mut Value) {
        if self.inherits_prepared_labels
            && object.at("metadata.labels") == object.at(self.template).at("metadata.labels")
        {
            object.remove("metadata.labels");
        }
    }

    /// Prepares an object for creation: clears the status and sets the first generation. Name, uid and creation time
    /// are already set.
    pub fn prepare_for_create(&self, object: &mut Value) {
        if self.status && !self.status_on_create {
            object.remove("status");
            if !self.first_status.is_empty()
                && let Ok(first) = serde_json::from_str::<Value>(self.first_status)
            {
                object.put("status", first);
            }
        }
        object.remove("metadata.deletionTimestamp");
        object.remove("metadata.deletionGracePeriodSeconds");
        if !self.generation.is_empty() {
            object.put("metadata.generation", 1);
        }
        self.drop_disabled(object);
        (self.prepare_for_create)(object);
    }

    /// Preserves the fields that an update of the main resource cannot change (status, system metadata), and increments
    /// the generation.
    pub fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        keep_system_metadata(new, old);
        if self.status {
            new.copy_from(old, "status");
        }
        self.drop_disabled(new);
        (self.prepare_for_update)(new, old);
        self.count_generation(new, old);
    }

    /// Preserves the fields that an update through `status` cannot change (spec and, for some resources, metadata).
    pub fn prepare_for_status_update(&self, new: &mut Value, old: &Value) {
        keep_system_metadata(new, old);
        // Everything but the status: some kinds have no member named spec.
        if let (Some(members), Some(was)) = (new.as_object_mut(), old.as_object()) {
            let kept = |name: &str| matches!(name, "status" | "metadata" | "kind" | "apiVersion");
            members.retain(|name, _| kept(name) || was.contains_key(name));
            for (name, value) in was {
                if !kept(name) && members.get(name) != Some(value) {
                    members.insert(name.clone(), value.clone());
                }
            }
        }
        if self.status_keeps_metadata {
            for path in [
                "metadata.deletionTimestamp",
                "metadata.labels",
                "metadata.annotations",
                "metadata.finalizers",
                "metadata.ownerReferences",
            ] {
                new.copy_from(old, path);
            }
        }
        (self.prepare_for_status_update)(new, old);
    }

    /// As [`Rules::prepare_for_update`] for the other subresources that take the whole object: `resize`,
    /// `ephemeralcontainers` of pods, `finalize` of namespaces, `approval` of certificate signing requests.
    pub fn prepare_for_subresource_update(&self, subresource: &str, new: &mut Value, old: &Value) {
        match (subresource, self.prepare_for_subresource) {
            ("status", _) => self.prepare_for_status_update(new, old),
            ("", _) | (_, None) => self.prepare_for_update(new, old),
            (_, Some(prepare)) => {
                keep_system_metadata(new, old);
                prepare(subresource, new, old);
                self.count_generation(new, old);
            }
        }
    }

    /// Sets timestamps that clients may leave to the server. Runs after the prepare step.
    pub fn stamp(&self, new: &mut Value, old: &Value, now: &dyn Fn() -> String) {
        if let Some(stamp) = self.stamp {
            stamp(new, old, &now());
        }
    }

    pub fn validate(&self, object: &Value) -> Errors {
        let mut errors = crate::meta::validate(object.at("metadata"), self.namespaced, self.name);
        self.finalizers(&mut errors, object);
        errors.extend((self.validate)(object));
        errors
    }

    pub fn validate_update(&self, new: &Value, old: &Value) -> Errors {
        let mut errors = crate::meta::validate_update(new.at("metadata"), old.at("metadata"));
        self.finalizers(&mut errors, new);
        if self.revalidates {
            crate::meta::revalidate(&mut errors, new.at("metadata"), old.at("metadata"), self.name);
        }
        errors.extend(self.new_errors(self.validate_update, new, old));
        errors
    }

    pub fn validate_status_update(&self, new: &Value, old: &Value) -> Errors {
        let mut errors = crate::meta::validate_update(new.at("metadata"), old.at("metadata"));
        self.finalizers(&mut errors, new);
        errors.extend(self.new_errors(self.validate_status_update, new, old));
        errors
    }

    pub fn validate_subresource_update(&self, subresource: &str, new: &Value, old: &Value) -> Errors {
        match (subresource, self.validate_subresource) {
            ("status", _) => self.validate_status_update(new, old),
            ("", _) | (_, None) => self.validate_update(new, old),
            (_, Some(validate)) => {
                let mut errors = crate::meta::validate_update(new.at("metadata"), old.at("metadata"));
                if self.revalidates {
                    crate::meta::revalidate(&mut errors, new.at("metadata"), old.at("metadata"), self.name);
                }
                errors.extend(self.new_errors(|new, old| validate(subresource, new, old), new, old));
                errors
            }
        }
    }

    /// Warnings for the client, sent as Warning headers. `old` is absent on create.
    pub fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        (self.warnings)(object, old)
    }

    /// The fields available to field selectors, besides `metadata.name` and `metadata.namespace`.
    pub fn selectable_fields(&self, object: &Value) -> Vec<(&'static str, String)> {
        (self.fields)(object)
    }

    /// Converts a selector's field label to its stored name, or fails if it is unsupported. `group_version` is that of
    /// the request.
    pub fn field_label(&self, group_version: &str, label: &str) -> Result<&'static str, UnsupportedLabel> {
        if label == "metadata.name" {
            return Ok("metadata.name");
        }
        self.field_labels
            .labels
            .iter()
            .find(|(external, _)| *external == label)
            .map(|(_, stored)| *stored)
            .ok_or_else(|| UnsupportedLabel {
                label: label.to_owned(),
                message: (self.field_labels.error)(group_version, label),
            })
    }

    /// The grace period with which the object is deleted, or `None` when deletion is immediate for all objects of
    /// the resource. `Some(0)` removes it at once. `requested` is the one in the DeleteOptions.
    pub fn graceful_deletion(&self, object: &Value, requested: Option<i64>) -> Option<i64> {
        (self.graceful_deletion)(object, requested)
    }

    /// Whether an update in this API version, such as `v1`, may leave out the resource version.
    pub fn allows_unconditional_update(&self, version: &str) -> bool {
        self.unconditional_update || self.unconditional_in.contains(&version)
    }

    pub fn has_status(&self) -> bool {
        self.status
    }

    pub fn scale(&self) -> Option<&'static Scale> {
        self.scale
    }

    /// The fields a write through the main resource (or `status`, `true`) resets, as paths from the root. Appliers
    /// do not own them.
    pub fn reset_fields(&self, status: bool) -> &'static [&'static [&'static str]] {
        if status { self.reset_by_status } else { self.reset }
    }

    /// Completes an object before it is returned to a client.
    pub fn decorate(&self, object: &mut Value) {
        (self.decorate)(object);
    }
}

/// Field labels that are stored under the name that clients use.
macro_rules! labels {
    ($($label:literal),* $(,)?) => { &[$(($label, $label)),*] };
}
pub(crate) use labels;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::groups::strategy;

    #[test]
    fn splits_status_from_the_rest() {
        let deployments = strategy("apps", "deployments");
        let mut created =
            json!({"metadata": {"name": "a"}, "spec": {"replicas": 1}, "status": {"replicas": 9}});
        deployments.prepare_for_create(&mut created);
        assert_eq!(
            created,
            json!({"metadata": {"name": "a", "generation": 1}, "spec": {"replicas": 1}, "status": {}})
        );

        let old = json!({"metadata": {"generation": 4}, "spec": {"replicas": 1}, "status": {"replicas": 1}});
        let new = json!({"metadata": {"generation": 99}, "spec": {"replicas": 2}, "status": {"replicas": 9}});
        let mut by_main = new.clone();
        deployments.prepare_for_update(&mut by_main, &old);
        assert_eq!(
            by_main,
            json!({"metadata": {"generation": 5}, "spec": {"replicas": 2}, "status": {"replicas": 1}})
        );
        let mut by_status = new;
        deployments.prepare_for_status_update(&mut by_status, &old);
        assert_eq!(
            by_status,
            json!({"metadata": {"generation": 4}, "spec": {"replicas": 1}, "status": {"replicas": 9}})
        );
    }

    #[test]
    fn converts_field_labels_and_rejects_unsupported_ones() {
        for (group, resource, version, label, want) in [
            ("", "pods", "v1", "spec.nodeName", Ok("spec.nodeName")),
            ("", "pods", "v1", "spec.host", Ok("spec.nodeName")),
            ("", "pods", "v1", "spec.x", Err("field label not supported: spec.x")),
            ("events.k8s.io", "events", "events.k8s.io/v1", "regarding.name", Ok("involvedObject.name")),
            ("", "events", "v1", "regarding.name", Err("field label not supported: regarding.name")),
            ("batch", "jobs", "batch/v1", "x", Err("field label \"x\" not supported for Job")),
            (
                "",
                "configmaps",
                "v1",
                "data.x",
                Err(
                    "\"data.x\" is not a known field selector: only \"metadata.name\", \"metadata.namespace\"",
                ),
            ),
        ] {
            let got = strategy(group, resource).field_label(version, label).map_err(|e| e.to_string());
            assert_eq!(got.as_deref().map_err(String::as_str), want.as_deref().map_err(|e: &&str| *e));
        }
    }

    #[test]
    fn running_pods_are_deleted_gracefully() {
        let pods = strategy("", "pods");
        let running = json!({"spec": {"nodeName": "n", "terminationGracePeriodSeconds": 30}, "status": {"phase": "Running"}});
        for (pod, requested, want) in [
            (running.clone(), None, Some(30)),
            (running.clone(), Some(5), Some(5)),
            (running.clone(), Some(-3), Some(1)),
            (json!({"spec": {"terminationGracePeriodSeconds": 30}}), Some(9), Some(0)),
            (json!({"spec": {"nodeName": "n"}, "status": {"phase": "Failed"}}), Some(9), Some(0)),
        ] {
            assert_eq!(pods.graceful_deletion(&pod, requested), want);
        }
        assert_eq!(strategy("", "secrets").graceful_deletion(&json!({}), Some(3)), None);
    }

    #[test]
    fn an_update_may_keep_an_invalid_value_but_add_none() {
        let rules = strategy("", "endpoints");
        let endpoints = |ips: &[&str]| {
            let addresses: Vec<Value> = ips.iter().map(|ip| serde_json::json!({"ip": ip})).collect();
            serde_json::json!({"metadata": {"name": "e", "namespace": "n"}, "subsets": [{"addresses": addresses}]})
        };
        let old = endpoints(&["010.0.0.1"]);
        assert_eq!(rules.validate(&old).len(), 1);
        assert_eq!(rules.validate_update(&endpoints(&["010.0.0.1", "10.0.0.2"]), &old), []);
        assert_eq!(rules.validate_update(&endpoints(&["010.0.0.1", "010.0.0.2"]), &old).len(), 1);
    }
}
