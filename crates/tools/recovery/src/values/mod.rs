//! Decides which Secrets and ConfigMaps an undo or a restore gives their earlier values. Pure, except for `apply`.
//!
//! A database's files work only with the password that they were made with, so a Secret that was created again is
//! restored together with the files. Its present values are first copied to another Secret, because the server's record
//! of earlier values may expire before the replaced files do. The copy lists the pods that started with its values, so
//! a repeated command still restarts them.

mod apply;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use api::value::Read;
use application::advice;
use application::check::Check;
use application::{Deployer, DeployerKind};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use journal::ReplacedValues;
use serde_json::Value;
use terminal::command;

use crate::claims::needed_claims;
use crate::object::{CONFIG_MAP, Id, SECRET, annotation, controller, kind, name, namespace, uid};
use crate::references::{pod_specs, references};
use crate::typed::Pod;

/// The fields in which Secrets and ConfigMaps have their values.
const FIELDS: [&str; 2] = ["data", "binaryData"];
/// The annotation on a copy of replaced values that names the Secret or ConfigMap which had those values.
pub const COPY_OF: &str = "isopod.io/replaced-values-of";
/// The annotation on a copy of replaced values that lists the UIDs of the pods which started with those values,
/// separated by commas.
const READERS: &str = "isopod.io/replaced-values-readers";
/// The most characters of an object's name that the name of its copy keeps. This leaves room for the copy's suffix.
const NAME_LENGTH_MAX: usize = 220;
/// The types of Secrets that are not restored together with files. Other systems issue and renew them, and no files
/// depend on them.
const ISSUED_TYPES: [&str; 4] = [
    "kubernetes.io/dockercfg",
    "kubernetes.io/dockerconfigjson",
    "kubernetes.io/service-account-token",
    "kubernetes.io/tls",
];

/// The Secrets, ConfigMaps and pods that some namespaces have now, as far as the user may list them.
#[derive(Debug, Default)]
pub struct Live {
    /// The Secrets and ConfigMaps.
    pub objects: Vec<Value>,
    pub pods: Vec<Pod>,
    /// True if the user may not list the pods of one of the namespaces.
    pub hides_pods: bool,
}

impl Live {
    /// The copies that keep the former values of the Secret or ConfigMap `id`, which a restore or an undo has replaced.
    pub fn copies_of(&self, id: &Id) -> impl Iterator<Item = &Value> {
        self.objects.iter().filter(move |other| {
            Id::new(kind(other), namespace(other), annotation(other, COPY_OF).unwrap_or_default()) == *id
        })
    }

    /// Returns hints to print after `workloads` have got files from the trash, since those files may need an earlier
    /// password or setting. There is a sentence for each kept copy of a Secret's or ConfigMap's former values, if the
    /// workloads read that object and its present values differ.
    pub fn other_values(&self, workloads: &[Value]) -> Vec<String> {
        let describe = |copy: &Value| {
            let id = Id::new(kind(copy), namespace(copy), annotation(copy, COPY_OF)?);
            let matters =
                differ(copy, self.find(&id)?) && workloads.iter().any(|workload| reads(workload, &id));
            let time = copy.text("metadata.creationTimestamp");
            let command = undo_command(&id, name(copy));
            matters.then(|| format!("these files may need the values that {id} had until {time}. To restore those values, run: {command}"))
        };
        self.objects.iter().filter_map(describe).collect()
    }

    pub fn find(&self, id: &Id) -> Option<&Value> {
        self.objects.iter().find(|object| Id::of(object) == *id)
    }
}

/// The claims and host paths to which a restore or an undo gives earlier files, in place of the files of a new
/// installation.
#[derive(Default)]
pub struct Returning {
    pub claims: BTreeSet<Id>,
    pub host_paths: Vec<String>,
}

impl Returning {
    fn is_mounted_by(&self, workload: &Value) -> bool {
        let mut volumes = pod_specs(workload).into_iter().flat_map(|pod| pod.list("volumes"));
        let returns =
            |path: &str| self.host_paths.iter().any(|outer| std::path::Path::new(path).starts_with(outer));

        needed_claims(workload).iter().any(|claim| self.claims.contains(&claim.id))
            || volumes.any(|volume| returns(volume.text("hostPath.path")))
    }

    /// Whether a Secret that the workloads `readers` read must be restored together with the claims and host paths
    /// in `self`. True if a reader mounts one of them, or if `self` is not empty and no reader has any claim. A
    /// database's client has no files of its own, whereas another database needs the password of the files
    /// that it keeps.
    fn includes(&self, readers: &[&Value]) -> bool {
        let has_files = !self.claims.is_empty() || !self.host_paths.is_empty();
        readers.iter().any(|reader| self.is_mounted_by(reader))
            || has_files && readers.iter().all(|reader| needed_claims(reader).is_empty())
    }
}

/// A `live` Secret or ConfigMap that is to get the values of the `saved` object.
#[derive(Debug)]
struct Replacement {
    saved: Value,
    live: Value,
}

impl Replacement {
    /// The name of the copy that keeps the replaced values. It is the same at each attempt to replace the same values.
    fn copy_name(&self) -> String {
        let stem: String = name(&self.live).chars().take(NAME_LENGTH_MAX).collect();
        format!("{}-replaced-{}", stem.trim_end_matches('.'), self.live.text("metadata.resourceVersion"))
    }
}

/// The part of a plan that replaces the values of Secrets and ConfigMaps, and restarts the pods that have read them.
/// Its sentences for the user never show a value.
#[derive(Debug, Default)]
pub struct Values {
    replacements: Vec<Replacement>,
    /// The Secrets and ConfigMaps that this command or an interrupted command replaces, each with the name of the copy
    /// that keeps its former values.
    copies: Vec<(Id, String)>,
    /// The pods to restart, because they have read values that change.
    stale_pods: Vec<Pod>,
    /// The Secrets and ConfigMaps that keep their present values although the saved values differ, each with the
    /// command that would restore the saved values.
    pub differing: Vec<(Id, String)>,
    pub warnings: Vec<String>,
}

/// The placeholder in the `data` field of a Secret that was read from the history, which stores no values of Secrets.
/// No API server would accept it as data.
pub const WITHHELD: &str = "withheld";

/// Whether the object is a Secret with [`WITHHELD`] in place of its values, because only the history knows of it.
pub fn is_withheld(object: &Value) -> bool {
    kind(object) == SECRET && object["data"] == WITHHELD
}

/// Whether the object is a Secret or a ConfigMap.
pub fn has_values(object: &Value) -> bool {
    matches!(kind(object), SECRET | CONFIG_MAP)
}

/// Whether two Secrets or ConfigMaps have different values.
pub fn differ(one: &Value, other: &Value) -> bool {
    FIELDS.iter().any(|field| one[field] != other[field])
}

/// Two versions of a Secret: as it was saved, and the Secret that has its name now.
#[derive(Clone, Copy)]
pub struct Versions<'a> {
    pub saved: &'a Value,
    pub live: &'a Value,
}

impl Versions<'_> {
    /// Whether this Secret contains a value of `other` that has changed, with the old value in its saved version and
    /// the new value in its live version. A client's URL follows a database's password in this way.
    pub fn follows(self, other: Versions<'_>) -> bool {
        let contains_value = |secret: &Value, encoded: &Value| {
            let wanted = decoded(encoded);
            let mut values = secret["data"].as_object().into_iter().flat_map(|data| data.values());
            !wanted.is_empty() && values.any(|value| decoded(value).contains(&wanted))
        };

        other.saved["data"].as_object().into_iter().flatten().any(|(key, before)| {
            let now = &other.live["data"][key];
            before != now && contains_value(self.saved, before) && contains_value(self.live, now)
        })
    }
}

fn decoded(value: &Value) -> String {
    let bytes = BASE64_STANDARD.decode(value.as_str().unwrap_or_default()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Whether the pods of `workload` refer to the object `id`.
pub fn reads(workload: &Value, id: &Id) -> bool {
    references(workload).iter().any(|reference| reference.id == *id)
}

/// Whether a pod has started, and so has read its Secrets and ConfigMaps and goes on using those values.
fn has_started(pod: &Pod) -> bool {
    let has_run = pod.statuses().any(|status| status.container_id.is_some());
    !pod.is_terminating() && (pod.phase() == "Running" || pod.phase() == "Pending" && has_run)
}

/// Whether deleting the pod restarts it safely. Nothing would replace a pod without a controller, and a Job would count
/// a failure.
fn can_restart(pod: &Pod) -> bool {
    pod.controller().is_some_and(|owner| owner.kind != "Job" || owner.api_version != "batch/v1")
}

/// Whether `copy`, the Secret or ConfigMap that keeps another object's replaced values, lists the pod as having started
/// with those values.
fn started_with(pod: &Pod, copy: &Value) -> bool {
    annotation(copy, READERS).is_some_and(|readers| readers.split(',').any(|reader| reader == pod.uid()))
}

/// The command that gives the Secret or ConfigMap `id` the values in `copy` again.
fn undo_command(id: &Id, copy: &str) -> String {
    advice::isopod(command!("undo -n", id.namespace, id, "--values-from", copy))
}

/// A warning that `helm rollback` can overwrite the values of the `replaced` object. `None` if the object belongs to no
/// Helm release. Helm keeps a release's objects in each revision, and a rollback writes them again.
fn helm_warning(replaced: &Value) -> Option<String> {
    let release = annotation(replaced, "meta.helm.sh/release-name")
        .filter(|name| apimachinery::validation::is_dns1123_subdomain(name))?;
    let id = Id::of(replaced);
    Some(format!(
        "the revisions of the Helm release {release} keep their own values of {id}. If a helm rollback restores those \
         values, run: {}",
        advice::isopod(command!("undo -n", id.namespace, id))
    ))
}

/// Why the `live` object keeps its values although the `saved` values differ. `None` if it gets the saved values.
/// `goes_with_files` is true if the restored files need the saved values (see [`Returning::includes`]).
fn reason_to_keep(saved: &Value, live: &Value, goes_with_files: bool) -> Option<&'static str> {
    if kind(live) != SECRET {
        Some("it may hold newer settings")
    } else if controller(live).is_some() {
        Some("a controller owns it, which you must pause first")
    } else if uid(saved) == uid(live) {
        Some("it was changed since")
    } else if saved["type"] != live["type"] {
        Some("it has another type now")
    } else if !goes_with_files {
        Some("other files may need them")
    } else {
        None
    }
}

impl Values {
    /// Compares the Secrets and ConfigMaps among `saved`, the objects from a backup or the history, with the live ones.
    /// Plans to give a Secret its saved values if it was created anew and the restored `files` need them, and warns
    /// about other differences. Objects that are missing, that no workload among `saved` reads, or that have one of the
    /// types for TLS, registries and tokens are skipped. `remedy` returns the command that restores the saved values of
    /// an object.
    pub fn compare(
        &mut self,
        saved: &[Value],
        live: &Live,
        files: &Returning,
        remedy: impl Fn(&Value) -> String,
    ) {
        for object in
            saved.iter().filter(|object| has_values(object) && !ISSUED_TYPES.contains(&object.text("type")))
        {
            let id = Id::of(object);
            let Some(present) = live.find(&id) else { continue };
            let readers: Vec<&Value> = saved.iter().filter(|workload| reads(workload, &id)).collect();
            if readers.is_empty() || self.replaces(&id) {
                continue;
            }

            let goes_with_files = files.includes(&readers);
            if is_withheld(object) {
                self.warnings.extend(goes_with_files.then(|| {
                    format!(
                        "{id} may not match the files that return, and its earlier values are not available"
                    )
                }));
            } else if differ(object, present)
                && let Some(reason) = reason_to_keep(object, present, goes_with_files)
            {
                self.warnings.push(format!(
                    "{id} differs from the saved one, and keeps its values because {reason}. For the saved values, run: {}",
                    remedy(present)
                ));
                self.differing.push((id, remedy(present)));
            } else {
                self.replace(object, present, live);
            }
        }
    }

    /// Plans to give the Secret or ConfigMap `present` the values of `saved`, and to restart the pods that read it. If
    /// `present` has those values already, this plans only the restarts that an interrupted command has left undone.
    pub fn replace(&mut self, saved: &Value, present: &Value, live: &Live) {
        let id = Id::of(present);
        if self.replaces(&id) {
            return;
        }

        if differ(saved, present) {
            let replacement = Replacement { saved: saved.clone(), live: present.clone() };
            self.copies.push((id.clone(), replacement.copy_name()));
            self.replacements.push(replacement);
            self.warnings.extend(helm_warning(present));
            // Most programs read even a mounted password only when they start.
            self.add_restarts(&id, live, |pod| reads(pod.json(), &id));
            return;
        }

        for copy in live.copies_of(&id).filter(|copy| differ(copy, present)) {
            if live.pods.iter().any(|pod| started_with(pod, copy)) {
                self.copies.push((id.clone(), name(copy).to_owned()));
                self.add_restarts(&id, live, |pod| started_with(pod, copy));
            }
        }
    }

    /// Plans to restart the pods that would not notice the write of the Secret or ConfigMap `written`, because they
    /// take changed values from it through environment variables or `subPath` mounts. `before` is the object before the
    /// write. With `None`, as for a creation, all values count as changed.
    pub fn refresh(&mut self, written: &Value, before: Option<&Value>, live: &Live) {
        if !has_values(written) {
            return;
        }

        let id = Id::of(written);
        let changes = |key: &str| match before {
            None => true,
            Some(before) if key.is_empty() => differ(before, written),
            Some(before) => FIELDS.iter().any(|field| before[field][key] != written[field][key]),
        };
        self.add_restarts(&id, live, |pod| {
            let mut uses =
                references(pod.json()).into_iter().filter(|used| used.id == id).map(|used| used.reference);
            uses.any(|used| used.is_read_once && changes(used.keys.first().copied().unwrap_or_default()))
        });
    }

    fn add_restarts(&mut self, id: &Id, live: &Live, is_stale: impl Fn(&Pod) -> bool) {
        if live.hides_pods {
            self.warnings.push(format!("you may not list pods, so those that read {id} are not restarted"));
        }

        for pod in live.pods.iter().filter(|pod| has_started(pod) && is_stale(pod)) {
            if !can_restart(pod) {
                self.warnings.push(format!(
                    "{} keeps the values that it has read from {id} until you replace it",
                    Id::of(pod.json())
                ));
            } else if !self.stale_pods.contains(pod) {
                self.stale_pods.push(pod.clone());
            }
        }
    }

    pub fn replaces(&self, id: &Id) -> bool {
        self.copies.iter().any(|(replaced, _)| replaced == id)
    }

    /// How many Secrets and ConfigMaps the plan gives other values.
    pub fn replaced(&self) -> usize {
        self.replacements.len()
    }

    pub fn is_empty(&self) -> bool {
        self.replacements.is_empty() && self.stale_pods.is_empty()
    }

    /// Describes the plan to the user. Each step has its verb, such as `replace`, and the rest of its sentence.
    pub fn steps(&self) -> Vec<(&'static str, String)> {
        let replacements = self.replacements.iter().map(|replacement| {
            let id = Id::of(&replacement.live);
            let copy = Id { name: replacement.copy_name(), ..id.clone() };
            ("replace", format!("the values of {id} with the saved ones. Its present values go to {copy}"))
        });
        let restarts = self.stale_pods.iter().map(|pod| {
            let has_scratch = pod.volumes().iter().any(|volume| volume.empty_dir.is_some());
            let loss = if has_scratch { ". That erases its emptyDir volumes" } else { "" };
            ("restart", format!("{}, so that it reads the restored values{loss}", Id::of(pod.json())))
        });
        replacements.chain(restarts).collect()
    }

    /// Whether the plan replaces values that `isopod compose up` takes from a Compose project's files.
    pub fn replaces_those_of_a_project(&self) -> bool {
        let deployers = self.replacements.iter().map(|replacement| Deployer::of_object(&replacement.live));
        deployers.flatten().any(|deployer| deployer.kind == DeployerKind::Compose)
    }

    /// The records that the journal needs to undo the replacements: each replaced object, with the name of its copy.
    pub fn in_journal(&self) -> Vec<ReplacedValues> {
        let describe = |(id, copy): &(Id, String)| ReplacedValues {
            kind: id.kind.clone(),
            namespace: id.namespace.clone(),
            name: id.name.clone(),
            copy: copy.clone(),
        };
        self.copies.iter().map(describe).collect()
    }

    /// Makes the plan that undoes an earlier command's replacements of values. `replaced` is the journal's list of the
    /// Secrets and ConfigMaps, each with the copy that keeps its former values. A missing object or copy causes a
    /// warning.
    pub fn undoing(replaced: &[ReplacedValues], live: &Live) -> Values {
        let mut values = Values::default();
        // If an object was replaced twice, its first copy has the values from before the step.
        for ReplacedValues { kind, namespace, name, copy } in replaced {
            let [id, copy] = [name, copy].map(|name| Id::new(("", kind), namespace, name));
            match live.find(&copy).zip(live.find(&id)) {
                Some((saved, present)) => values.replace(saved, present, live),
                None => values
                    .warnings
                    .push(format!("{id} gets no earlier values, because it or {copy} is missing")),
            }
        }
        values
    }

    /// Gives `check` the commands that restore the replaced values, to show if the check fails. This is for a command
    /// that changes nothing but values, so that restoring them undoes the whole command.
    pub fn offer_undo_commands(&self, check: &Check) {
        for (id, copy) in &self.copies {
            check.offer_undo_command(format!(
                "To restore the replaced values of {id}, run: {}",
                undo_command(id, copy)
            ));
        }
    }

    /// Returns a sentence for each replacement, with the command that undoes it. For a Compose project, a last
    /// sentence asks for the same values in its files.
    pub fn undo_commands(&self) -> Vec<String> {
        let describe = |(id, copy): &(Id, String)| {
            let command = undo_command(id, copy);
            format!("{id} must match the files. To restore its replaced values, run: {command}")
        };
        let reminder = self.replaces_those_of_a_project().then(|| {
            "isopod compose up stops while the project's files have the replaced values. Put the earlier ones there, \
             usually in .env"
                .to_owned()
        });
        self.copies.iter().map(describe).chain(reminder).collect()
    }
}
