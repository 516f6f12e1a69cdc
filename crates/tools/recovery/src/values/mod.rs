//! What an undo or a restore does about the values in Secrets and ConfigMaps. Pure, except for `apply`.
//!
//! A database's files work only with the password that they were made with, so a Secret that was created again returns
//! with them. What it had is first copied to another Secret: the server's earlier values may expire before the replaced
//! files do. The copy lists the pods that started with its values, so a repeated command still restarts them.

mod apply;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use api::value::Read;
use application::advice;
use application::check::Check;
use application::jobs::ReplacedValues;
use application::{Deployer, DeployerKind};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use terminal::command;

use crate::claims::needed_claims;
use crate::object::{CONFIG_MAP, Id, SECRET, annotation, controller, kind, name, namespace, uid};
use crate::references::{pod_specs, references};
use crate::typed::Pod;

const FIELDS: [&str; 2] = ["data", "binaryData"];
/// On a copy: the name of the object that had these values.
const COPY_OF: &str = "isopod.io/replaced-values-of";
/// On a copy: the UIDs of the pods that started with these values, separated by commas.
const READERS: &str = "isopod.io/replaced-values-readers";
/// Leaves room for a copy's suffix.
const NAME_LENGTH_MAX: usize = 220;
/// Others issue and renew these, and no files depend on them.
const ISSUED_TYPES: [&str; 4] = [
    "kubernetes.io/dockercfg",
    "kubernetes.io/dockerconfigjson",
    "kubernetes.io/service-account-token",
    "kubernetes.io/tls",
];

/// What the namespaces have now, as far as the user may list it.
#[derive(Debug, Default)]
pub struct Live {
    /// Secrets and ConfigMaps.
    pub objects: Vec<Value>,
    pub pods: Vec<Pod>,
    pub hides_pods: bool,
}

impl Live {
    /// The objects that keep values of `id` which a restore or an undo has replaced.
    pub fn copies_of(&self, id: &Id) -> impl Iterator<Item = &Value> {
        self.objects.iter().filter(move |other| {
            Id::new(kind(other), namespace(other), annotation(other, COPY_OF).unwrap_or_default()) == *id
        })
    }

    /// For workloads that have got files from the trash: a sentence for each copy with other values than they read.
    pub fn other_values(&self, workloads: &[Value]) -> Vec<String> {
        let describe = |copy: &Value| {
            let id = Id::new(kind(copy), namespace(copy), annotation(copy, COPY_OF)?);
            let matters =
                differ(copy, self.find(&id)?) && workloads.iter().any(|workload| reads(workload, &id));
            let time = copy.text("metadata.creationTimestamp");
            let command = way_back(&id, name(copy));
            matters.then(|| format!("these files may need the values that {id} had until {time}. To bring those back, run: {command}"))
        };
        self.objects.iter().filter_map(describe).collect()
    }

    pub fn find(&self, id: &Id) -> Option<&Value> {
        self.objects.iter().find(|object| Id::of(object) == *id)
    }
}

/// The places that get earlier files instead of a new installation's.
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

    /// Whether a Secret with these readers goes with the returning files. A client has no files of its own, whereas
    /// another database needs the password of the files that it keeps.
    fn includes(&self, readers: &[&Value]) -> bool {
        let has_files = !self.claims.is_empty() || !self.host_paths.is_empty();
        readers.iter().any(|reader| self.is_mounted_by(reader))
            || has_files && readers.iter().all(|reader| needed_claims(reader).is_empty())
    }
}

#[derive(Debug)]
struct Replacement {
    saved: Value,
    live: Value,
}

impl Replacement {
    /// It is the same at each attempt to replace the same values.
    fn copy_name(&self) -> String {
        let stem: String = name(&self.live).chars().take(NAME_LENGTH_MAX).collect();
        format!("{}-replaced-{}", stem.trim_end_matches('.'), self.live.text("metadata.resourceVersion"))
    }
}

/// The part of a plan that replaces values and restarts pods. None of its sentences has a value.
#[derive(Debug, Default)]
pub struct Values {
    replacements: Vec<Replacement>,
    /// The objects that this command or an interrupted one replaces, each with the name of its copy.
    copies: Vec<(Id, String)>,
    stale_pods: Vec<Pod>,
    /// The objects that keep other values than the saved ones, each with the command that replaces them.
    pub differing: Vec<(Id, String)>,
    pub warnings: Vec<String>,
}

/// Takes the place of the data of a Secret whose values are unknown. No server would accept it as data.
pub const WITHHELD: &str = "withheld";

/// Whether this is a Secret of which only the history knows, and so one without its values.
pub fn is_withheld(object: &Value) -> bool {
    kind(object) == SECRET && object["data"] == WITHHELD
}

pub fn has_values(object: &Value) -> bool {
    matches!(kind(object), SECRET | CONFIG_MAP)
}

pub fn differ(one: &Value, other: &Value) -> bool {
    FIELDS.iter().any(|field| one[field] != other[field])
}

/// A Secret as it was saved, and the one that has its name now.
#[derive(Clone, Copy)]
pub struct Versions<'a> {
    pub saved: &'a Value,
    pub live: &'a Value,
}

impl Versions<'_> {
    /// Whether one of `other`'s values has changed in this Secret too, as a database's password does in its client's URL.
    pub fn follows(self, other: Versions<'_>) -> bool {
        let has = |secret: &Value, encoded: &Value| {
            let wanted = decoded(encoded);
            let mut values = secret["data"].as_object().into_iter().flat_map(|data| data.values());
            !wanted.is_empty() && values.any(|value| decoded(value).contains(&wanted))
        };

        other.saved["data"].as_object().into_iter().flatten().any(|(key, before)| {
            let now = &other.live["data"][key];
            before != now && has(self.saved, before) && has(self.live, now)
        })
    }
}

fn decoded(value: &Value) -> String {
    let bytes = BASE64_STANDARD.decode(value.as_str().unwrap_or_default()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

pub fn reads(workload: &Value, id: &Id) -> bool {
    references(workload).iter().any(|reference| reference.id == *id)
}

/// Whether a pod has read its values, and goes on using them.
fn has_started(pod: &Pod) -> bool {
    let has_run = pod.statuses().any(|status| status.container_id.is_some());
    !pod.is_terminating() && (pod.phase() == "Running" || pod.phase() == "Pending" && has_run)
}

/// Nothing would replace a pod without a controller, and a Job would count a failure.
fn can_restart(pod: &Pod) -> bool {
    pod.controller().is_some_and(|owner| owner.kind != "Job" || owner.api_version != "batch/v1")
}

fn started_with(pod: &Pod, copy: &Value) -> bool {
    annotation(copy, READERS).is_some_and(|readers| readers.split(',').any(|reader| reader == pod.uid()))
}

fn way_back(id: &Id, copy: &str) -> String {
    advice::isopod(command!("undo -n", id.namespace, id, "--values-from", copy))
}

/// Helm keeps a release's objects in each revision, and a rollback writes them again.
fn helm_warning(replaced: &Value) -> Option<String> {
    let release = annotation(replaced, "meta.helm.sh/release-name")
        .filter(|name| apimachinery::validation::is_dns1123_subdomain(name))?;
    let id = Id::of(replaced);
    Some(format!(
        "the revisions of the Helm release {release} keep their own values of {id}. If a helm rollback brings those \
         back, run: {}",
        advice::isopod(command!("undo -n", id.namespace, id))
    ))
}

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
    /// Decides about the Secrets and ConfigMaps among `saved` that exist, and that the workloads among `saved` read.
    /// `remedy` spells the command that brings back the saved values of one.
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

    /// Gives `present` the values of `saved`. If it has them already, finishes what an interrupted command has left.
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

    /// Restarts the pods that would not notice that `written` is created, or changed from `before`.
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
            references(pod.json()).iter().any(|used| used.id == id && used.is_read_once && changes(used.key))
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

    /// How many objects get other values.
    pub fn replaced(&self) -> usize {
        self.replacements.len()
    }

    pub fn is_empty(&self) -> bool {
        self.replacements.is_empty() && self.stale_pods.is_empty()
    }

    /// The verb of each step, and the rest of its sentence.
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

    /// Whether it replaces values that `isopod compose up` takes from a project's files.
    pub fn replaces_those_of_a_project(&self) -> bool {
        let deployers = self.replacements.iter().map(|replacement| Deployer::of_object(&replacement.live));
        deployers.flatten().any(|deployer| deployer.kind == DeployerKind::Compose)
    }

    /// What the journal needs to take the replacements back.
    pub fn in_journal(&self) -> Vec<ReplacedValues> {
        let describe = |(id, copy): &(Id, String)| ReplacedValues {
            kind: id.kind.clone(),
            namespace: id.namespace.clone(),
            name: id.name.clone(),
            copy: copy.clone(),
        };
        self.copies.iter().map(describe).collect()
    }

    /// The plan that takes back a job's replacements.
    pub fn taking_back(replaced: &[ReplacedValues], live: &Live) -> Values {
        let mut values = Values::default();
        // If an object was replaced twice, its first copy has the values from before the job.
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

    /// For a command that changes nothing but values: their way back is that of the whole command.
    pub fn offer_ways_back(&self, check: &Check) {
        for (id, copy) in &self.copies {
            check.offer_way_back(format!(
                "To bring back the replaced values of {id}, run: {}",
                way_back(id, copy)
            ));
        }
    }

    /// A sentence for each replacement, with the command that takes it back, and one if a project's files would do that.
    pub fn ways_back(&self) -> Vec<String> {
        let describe = |(id, copy): &(Id, String)| {
            let command = way_back(id, copy);
            format!("{id} must match the files. To bring back its replaced values, run: {command}")
        };
        let reminder = self.replaces_those_of_a_project().then(|| {
            "the next isopod compose up takes these values from the project's files again. Put the earlier ones there \
             first, usually in .env, or the application may be locked out of its data"
                .to_owned()
        });
        self.copies.iter().map(describe).chain(reminder).collect()
    }
}
