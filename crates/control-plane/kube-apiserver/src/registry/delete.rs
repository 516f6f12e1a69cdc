//! Removing objects: at once, after a grace period, or when their finalizers are gone.

use std::sync::Arc;

use api::strategy::GarbageCollection;
use apimachinery::clock::rfc3339_seconds;
use apimachinery::object::Encoded;
use apimachinery::status::Status;
use jiff::Timestamp;
use serde_json::Value;

use super::allocation::Allocation;
use super::write::{OwnedWrite, Write, encode_with};
use super::{Entry, Stored, meta, uninterrupted};
use crate::admission::versions::VersionsOf;
use crate::interfaces::{AdmissionRequest, Operation};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// `metav1.DeleteOptions`, read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    pub grace_period_seconds: Option<i64>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
    pub orphan_dependents: Option<bool>,
    pub propagation: Option<String>,
    pub dry_run: bool,
}

impl DeleteOptions {
    /// Reads the options in a body.
    pub fn from_value(value: &Value) -> Result<DeleteOptions, Status> {
        let text = |v: &Value| v.as_str().map(str::to_owned);
        let dry_run: Vec<&str> =
            value["dryRun"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let options = DeleteOptions {
            grace_period_seconds: value["gracePeriodSeconds"].as_i64(),
            uid: text(&value["preconditions"]["uid"]),
            resource_version: text(&value["preconditions"]["resourceVersion"]),
            orphan_dependents: value["orphanDependents"].as_bool(),
            propagation: value["propagationPolicy"].as_str().map(str::to_owned),
            dry_run: !dry_run.is_empty(),
        };
        options.check(&dry_run)?;
        Ok(options)
    }

    /// Refuses an object that is not the one that the client means.
    pub fn check_preconditions(&self, entry: &Entry, object: &Value) -> Result<(), Status> {
        for (precondition, what, is, so) in [
            (&self.uid, "UID", meta::text(object, "uid"), "deleted and then recreated"),
            (&self.resource_version, "ResourceVersion", meta::text(object, "resourceVersion"), "modified"),
        ] {
            if let Some(precondition) = precondition.as_deref().filter(|s| *s != is) {
                let why = format!(
                    "the {what} in the precondition ({precondition}) does not match the {what} in record ({is}). The \
                     object might have been {so}"
                );
                return Err(Status::conflict(&entry.kind, &entry.group, meta::text(object, "name"), why));
            }
        }
        Ok(())
    }

    fn check(&self, dry_run: &[&str]) -> Result<(), Status> {
        use apimachinery::field_path::Path;
        use apimachinery::status::FieldError;
        let mut errors = Vec::new();
        if self.propagation.is_some() && self.orphan_dependents.is_some() {
            errors.push(FieldError::invalid(
                &Path::new("propagationPolicy"),
                self.propagation.clone().unwrap_or_default(),
                "orphanDependents and deletionPropagation cannot be both set",
            ));
        }
        if let Some(policy) = &self.propagation
            && !matches!(policy.as_str(), "Orphan" | "Background" | "Foreground")
        {
            errors.push(FieldError::not_supported(
                &Path::new("propagationPolicy"),
                policy.clone(),
                &["Foreground", "Background", "Orphan", "nil"],
            ));
        }
        if dry_run.iter().any(|d| *d != "All") {
            errors.push(FieldError::not_supported(&Path::new("dryRun"), dry_run.to_vec(), &["All"]));
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Status::invalid("DeleteOptions", "meta.k8s.io", "", errors))
        }
    }
}

/// The action that a delete request results in.
#[derive(Debug, PartialEq)]
pub enum Plan {
    Remove,
    /// Store this state; the object is removed once finalizers and grace period no longer block it.
    Mark(Value),
    /// Store this state, and remove it. A kubelet learns only from it that a running pod's grace period is cancelled.
    MarkAndRemove(Value),
    /// It is going already, at least as fast.
    Wait,
}

/// Decides how an object is deleted.
pub fn plan(entry: &Entry, mut object: Value, options: &DeleteOptions, now: Timestamp) -> Plan {
    let finalizers = meta::finalizers(&object);
    let wanted = finalizers_for(entry.rules.garbage_collection, &finalizers, options);
    let deleting = meta::is_deleting(&object);
    if !deleting && let Some(new) = (entry.rules.begin_deletion)(&object, &wanted, &rfc3339_seconds(now)) {
        return Plan::Mark(new);
    }
    if deleting && let Some(held) = entry.rules.held {
        return if held(&object) || !finalizers.is_empty() { Plan::Wait } else { Plan::Remove };
    }

    let present_grace = object["metadata"]["deletionGracePeriodSeconds"].as_i64();
    let grace = entry.rules.graceful_deletion(&object, options.grace_period_seconds);
    let may_run = entry.rules.graceful_deletion(&object, Some(1)) == Some(1);
    if wanted != finalizers {
        if wanted.is_empty() {
            meta::clear(&mut object, "finalizers");
        } else {
            meta::set(&mut object, "finalizers", wanted.clone());
        }
    }

    if let Some(grace) = grace {
        if deleting {
            match present_grace {
                Some(present) if present > 0 => {
                    // Only a shorter period than the one that runs changes anything.
                    let asked = options.grace_period_seconds.map(|asked| if asked < 0 { 1 } else { asked });
                    let Some(grace) = asked.filter(|asked| *asked < present) else { return Plan::Wait };
                    let goes = grace == 0 && wanted.is_empty();
                    if goes && !may_run {
                        return Plan::Remove;
                    }
                    let end = meta::text(&object, "deletionTimestamp").parse::<Timestamp>().ok();
                    // An end that was cut to the last date does not tell when the period began.
                    let end = end.map(Timestamp::as_second).filter(|end| *end < Timestamp::MAX.as_second());
                    let began = end.and_then(|end| Timestamp::from_second(end.saturating_sub(present)).ok());
                    let began = began.unwrap_or(now);
                    if began.as_second().saturating_add(grace) < now.as_second() {
                        // It is over, but only a period of 0 may remove the object without its kubelet.
                        mark(&mut object, now, 0);
                        meta::set(&mut object, "deletionGracePeriodSeconds", grace.min(1));
                    } else {
                        mark(&mut object, began, grace);
                    }
                    return if goes { Plan::MarkAndRemove(object) } else { Plan::Mark(object) };
                }
                _ => {}
            }
        } else if grace > 0 {
            mark(&mut object, now, grace);
            bump_generation(&mut object);
            return Plan::Mark(object);
        } else if may_run || !wanted.is_empty() {
            mark(&mut object, now, 0);
            bump_generation(&mut object);
            return if wanted.is_empty() { Plan::MarkAndRemove(object) } else { Plan::Mark(object) };
        }
    }
    if wanted.is_empty() {
        return Plan::Remove;
    }
    if !deleting {
        mark(&mut object, now, 0);
        bump_generation(&mut object);
    } else if present_grace != Some(0) {
        meta::set(&mut object, "deletionGracePeriodSeconds", 0);
    } else if wanted == finalizers {
        return Plan::Wait;
    }
    Plan::Mark(object)
}

fn mark(object: &mut Value, since: Timestamp, grace: i64) {
    let end = since.as_second().saturating_add(grace).min(Timestamp::MAX.as_second());
    meta::set(object, "deletionTimestamp", rfc3339_seconds(Timestamp::from_second(end).unwrap_or(since)));
    meta::set(object, "deletionGracePeriodSeconds", grace);
}

fn bump_generation(object: &mut Value) {
    if let Some(generation) = object["metadata"]["generation"].as_i64().filter(|g| *g > 0) {
        meta::set(object, "generation", generation + 1);
    }
}

/// The finalizers that make the garbage collector orphan or remove the dependents first.
fn finalizers_for(default: GarbageCollection, existing: &[String], options: &DeleteOptions) -> Vec<String> {
    let has = |name: &str| existing.iter().any(|f| f == name);
    let (orphan, foreground) = match (default, options.orphan_dependents, options.propagation.as_deref()) {
        (GarbageCollection::Unsupported, ..) => (false, false),
        (_, Some(orphan), _) => (orphan, false),
        (_, None, Some(policy)) => (policy == "Orphan", policy == "Foreground"),
        _ if has(ORPHAN) => (true, false),
        _ if has(FOREGROUND) => (false, true),
        (default, ..) => (default == GarbageCollection::OrphanDependents, false),
    };
    let mut wanted: Vec<String> =
        existing.iter().filter(|f| *f != ORPHAN && *f != FOREGROUND).cloned().collect();
    if orphan {
        wanted.push(ORPHAN.to_owned());
    }
    if foreground {
        wanted.push(FOREGROUND.to_owned());
    }
    // The order of what was there already says nothing new.
    let mut sorted = (wanted.clone(), existing.to_vec());
    sorted.0.sort();
    sorted.1.sort();
    if sorted.0 == sorted.1 { existing.to_vec() } else { wanted }
}

/// The result of a deletion.
pub struct Deleted {
    /// With the resource version of the deletion's last watch event, so that a client can wait for its cache.
    pub object: Arc<Encoded>,
    /// Whether the object is gone.
    pub gone: bool,
}

impl Write<'_> {
    async fn admit_deletion(&mut self, namespace: &str, name: &str, old: &Value) -> Result<(), Status> {
        let Some(policy) = self.policy.clone() else { return Ok(()) };
        let mut nothing = Value::Null;
        let mut request = AdmissionRequest {
            versions: &VersionsOf::new(self.entry),
            operation: Operation::Delete,
            group: &self.entry.group,
            version: &self.entry.version,
            kind: &self.entry.kind,
            resource: &self.entry.resource,
            subresource: self.subresource,
            namespace: self.entry.namespace_of(namespace, name),
            name,
            user: self.user,
            dry_run: self.dry_run,
            options: &self.options,
            object: &mut nothing,
            old_object: Some(old),
            notes: &mut self.notes,
        };
        policy.admission.admit(&mut request).await?;
        policy.admission.validate(&mut request).await
    }

    pub async fn delete(
        &mut self,
        namespace: &str,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Deleted, Status> {
        self.delete_instance(namespace, name, None, options).await
    }

    /// Deletes the object with `uid` or, without one, the first that it finds. One that takes the name later stays.
    pub(super) async fn delete_instance(
        &mut self,
        namespace: &str,
        name: &str,
        mut uid: Option<String>,
        options: &DeleteOptions,
    ) -> Result<Deleted, Status> {
        let (entry, registry) = (self.entry, self.registry);
        let cache = registry.cache_of(entry)?;
        let key = entry.key(namespace, name);
        let missing = || Status::not_found(&entry.resource, &entry.group, name);
        if let Some(why) = (entry.rules.protected)(name) {
            return Err(Status::forbidden(&entry.resource, &entry.group, name, why));
        }
        loop {
            let stored = registry.read(cache, &key).await?.ok_or_else(missing)?;
            if uid.get_or_insert_with(|| stored.uid().to_owned()).as_str() != stored.uid() {
                return Err(missing());
            }

            let (old, managed) = self.decode_stored(Operation::Delete, &stored)?;
            options.check_preconditions(entry, &old)?;
            self.admit_deletion(namespace, name, &old).await?;
            let plan = plan(entry, old, options, registry.clock.now());
            let gone = matches!(plan, Plan::Remove | Plan::MarkAndRemove(_));
            let (object, outcome) = match plan {
                Plan::Wait => return Ok(Deleted { object: stored, gone }),
                Plan::Remove if self.dry_run => return Ok(Deleted { object: stored, gone }),
                Plan::Remove => (Encoded::clone(&stored), self.remove(&key, &stored).await?),
                Plan::Mark(mut new) | Plan::MarkAndRemove(mut new) => {
                    entry.strategy.to_stored(&mut new)?;
                    let encoded = encode_with(entry, &mut new, managed.as_deref());
                    let outcome = if self.dry_run {
                        Stored::Done { revision: stored.resource_version }
                    } else if gone {
                        let both =
                            mark_and_remove(OwnedWrite::new(self)?, key.clone(), stored, encoded.clone());
                        uninterrupted::run(Box::pin(both)).await?
                    } else {
                        self.put(&key, Some(&stored), &encoded, 0, Allocation::default()).await?
                    };
                    (encoded, outcome)
                }
            };

            match outcome {
                Stored::Done { revision } => {
                    let object = Arc::new(Encoded { resource_version: revision, ..object });
                    return Ok(Deleted { object, gone });
                }
                Stored::Changed(None) => return Err(missing()),
                Stored::Changed(Some(_)) => {}
            }
        }
    }
}

/// Stores `marked` and then removes it. Stopped in between, it would leave the pod of a lost node terminating for ever.
async fn mark_and_remove(
    write: OwnedWrite,
    key: String,
    stored: Arc<Encoded>,
    marked: Encoded,
) -> Result<Stored, Status> {
    let write = write.resume();
    let outcome = write.put(&key, Some(&stored), &marked, 0, Allocation::default()).await?;
    let Stored::Done { revision } = outcome else { return Ok(outcome) };

    // Its kubelet may write or remove the object meanwhile, but nobody can give it a finalizer any more.
    let mut current = Arc::new(Encoded { resource_version: revision, ..marked });
    loop {
        match write.remove(&key, &current).await? {
            Stored::Changed(Some(newer)) if newer.uid() == stored.uid() => current = newer,
            Stored::Changed(_) => return Ok(outcome),
            removed @ Stored::Done { .. } => return Ok(removed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_second_deletion_shortens_the_period_only_as_it_asks() {
        let (registry, _data) = crate::registry::testing::lagging_registry();
        let pods = registry.table.load().find_any("", "pods").unwrap().clone();
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        // Deleted at 100 with 60 seconds; it is now 120.
        for phase in ["Running", "Succeeded"] {
            let pod = serde_json::json!({"spec": {"nodeName": "n"}, "status": {"phase": phase},
                "metadata": {"deletionTimestamp": rfc3339_seconds(at(160)), "deletionGracePeriodSeconds": 60}});
            let marked = |end: i64, period: i64| {
                let mut pod = pod.clone();
                meta::set(&mut pod, "deletionTimestamp", rfc3339_seconds(at(end)));
                meta::set(&mut pod, "deletionGracePeriodSeconds", period);
                pod
            };
            let forced = if phase == "Running" { Plan::MarkAndRemove(marked(120, 0)) } else { Plan::Remove };
            for (asked, want) in [
                (None, Plan::Wait),
                (Some(90), Plan::Wait),
                (Some(30), Plan::Mark(marked(130, 30))),
                (Some(10), Plan::Mark(marked(120, 1))),
                (Some(-5), Plan::Mark(marked(120, 1))),
                (Some(0), forced),
            ] {
                let options = DeleteOptions { grace_period_seconds: asked, ..DeleteOptions::default() };
                assert_eq!(plan(&pods, pod.clone(), &options, at(120)), want, "{phase} {asked:?}");
            }
        }
    }
}
