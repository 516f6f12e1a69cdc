//! Decides what an undo will do, from facts about the past and the present. Pure.

pub mod companions;
mod describe;
mod later_writes;
pub mod releases;
#[cfg(test)]
mod tests;
pub mod volumes;

use std::collections::BTreeMap;

use api::value::Read;
use apimachinery::selector::LabelSelector;
use application::Deployer;
use application::check::ReadyResource;
use application::image_version::Labels;
use jiff::Timestamp;
use serde_json::Value;
use terminal::{CommandLine, command};

use crate::error::Error;
pub use changes::story::revert::Revert;
use changes::story::revert::is_retained;
use changes::timeline::local;
use recovery::object::{CLAIM, DEFINITION, Id, NAMESPACE, VOLUME, has_manager, is_terminating, kind, name};
use recovery::recreate::{self, Reason, is_unfinished};
use recovery::typed::{Claim, PersistentVolume};
use recovery::values::is_withheld;
use recovery::values::{Live, Returning, Values};
use recovery::writes::UNDO_MANAGER;
use volumes::{Directory, Recovery, Refill, VolumeFacts};

const NO_VALUES: &str =
    "its values are not available. Only a cluster administrator can undo this, within --trash-retention";

/// What the cluster has now under the name of a deleted object that an undo is to recreate.
#[derive(Clone, Debug)]
pub enum Present {
    Absent,
    Exists(Value),
    /// The server does not know the object's kind or version.
    NotServed,
}

impl Present {
    pub fn live(&self) -> Option<&Value> {
        match self {
            Present::Exists(live) => Some(live),
            _ => None,
        }
    }
}

/// Everything that was read from the history and the cluster, from which [`Plan::new`] makes the plan of an undo.
#[derive(Debug, Default)]
pub struct Facts {
    /// A sentence that says what is undone.
    pub title: String,
    /// The time from which writes are undone. `None` if the undo returns to no earlier state.
    pub since: Option<Timestamp>,
    /// The deleted objects to recreate, each with the object that has its name now, if any.
    pub deleted: Vec<(Value, Present)>,
    /// The deleted objects that are not recreated, each with the reason.
    pub skipped: Vec<(Id, Reason)>,
    /// The custom resources among `deleted` that were ready before their deletion.
    pub ready_resources: Vec<ReadyResource>,
    pub reverts: Vec<Revert>,
    /// The live objects to delete: those that the undone `up` of a Compose project has added, or has put in the place
    /// of a deleted object.
    pub removals: Vec<Value>,
    /// All objects of the application as they are to be after the undo. `None` unless an existing application is undone
    /// as a whole.
    pub application: Option<Vec<Value>>,
    /// A controller, such as Argo CD, that will overwrite the undo, and one of the undo's objects that it deploys.
    pub deployer: Option<(Deployer, Id)>,
    /// The facts about the volume of each claim in `deleted` that was bound, by the volume's name.
    pub volumes: BTreeMap<String, VolumeFacts>,
    /// The present Secrets, ConfigMaps and pods of the namespaces in which the undo writes values or claims.
    pub live: Live,
    /// The objects that show which Secrets must be restored with the claims in `deleted`: the present pods that mount
    /// those claims, their clients (pods with a Secret that contains the same changed password), and the deleted
    /// predecessors of these pods' Secrets and ConfigMaps.
    pub related: Vec<Value>,
    /// For each deleted object, a time at which it still existed. Advice passes that time to `--to`.
    pub saved_at: BTreeMap<Id, Timestamp>,
    /// For `--values-from`: the Secret or ConfigMap to copy the values from, and the object that gets them.
    pub replacement: Option<(Value, Value)>,
    /// A description of each thing that the undo cannot recover.
    pub losses: Vec<String>,
    /// The names of the needed claims that the history lacks, so that only a backup can restore their files.
    pub lost_claims: Vec<String>,
    pub warnings: Vec<String>,
}

/// The steps of an undo of objects. Values are replaced first, then files are recovered, then objects are recreated and
/// edited, and then pods restart.
#[derive(Debug, Default)]
pub struct Plan {
    pub title: String,
    /// See [`Facts::since`].
    pub since: Option<Timestamp>,
    /// The version labels of images, which the printed plan shows in place of digests.
    pub labels: Labels,
    pub values: Values,
    pub refills: Vec<Refill>,
    /// The volume directories to take out of the nodes' trash, each with the claim that it belongs to.
    pub directories: Vec<(Id, Directory)>,
    /// Released volumes that are to be reserved, each with the ID of the recreated claim that gets it.
    pub reservations: Vec<(Id, PersistentVolume)>,
    /// The deleted objects to recreate with [`recreate::create`].
    pub objects: Vec<Value>,
    pub reverts: Vec<Revert>,
    /// The live objects to delete. Workloads, and objects that are replaced, are deleted before any object is
    /// recreated, and the others last. Claims are never among them.
    pub removals: Vec<Value>,
    /// All objects of the application as they are to be after the undo. `None` unless an existing application is undone
    /// as a whole.
    pub application: Option<Vec<Value>>,
    /// A deploying controller, such as Argo CD, that will overwrite what the undo writes. `None` if there is none.
    pub deployer: Option<Deployer>,
    /// The names of the claims whose files are gone.
    pub lost_claims: Vec<String>,
    /// The claims that must be bound afterwards to the volumes that they name.
    pub claims: Vec<Claim>,
    /// The custom resources that must be ready again afterwards.
    pub ready_resources: Vec<ReadyResource>,
    /// The deleted objects that are not recreated, because other objects have their names now.
    pub kept: Vec<Id>,
    pub skipped: Vec<(Id, Reason)>,
    /// A description of each thing that the undo cannot recover. A plan with losses needs `--partial`.
    pub losses: Vec<String>,
    pub warnings: Vec<String>,
}

/// Returns the [`Error::Busy`] for an object that is still being deleted. A deletion cannot be called off, so it has to
/// finish before the object can be recreated.
pub fn still_terminating(live: &Value) -> Error {
    let id = Id::of(live);
    match volumes::volume_of(live) {
        Some(volume) => Error::Busy(format!(
            "{id} is still being deleted, which lasts while a pod uses it. Set the reclaim policy of the volume \
             {volume} to Retain, then stop that pod"
        )),
        None => Error::Busy(format!("{id} is still being deleted")),
    }
}

impl Plan {
    pub fn new(facts: Facts) -> Result<Plan, Error> {
        let Facts {
            title,
            since,
            deleted,
            skipped,
            ready_resources,
            reverts,
            removals,
            application,
            deployer,
            volumes,
            losses,
            lost_claims,
            warnings,
            mut live,
            mut related,
            saved_at,
            replacement,
        } = facts;
        let mut plan = Plan {
            title,
            since,
            skipped,
            ready_resources,
            removals,
            application,
            losses,
            lost_claims,
            warnings,
            ..Plan::default()
        };

        for revert in reverts {
            plan.add_revert(revert)?;
        }

        related.extend(deleted.iter().map(|(stored, _)| stored.clone()));
        for (mut stored, present) in deleted {
            if let Some(live) = present.live().filter(|live| is_terminating(live)) {
                return Err(still_terminating(live));
            }
            if let Some(name) = volumes::volume_of(&stored) {
                let id = Id::of(&stored);
                match volumes.get(name) {
                    Some(volume) => plan.add_volume(&mut stored, present.live(), volume)?,
                    None => plan.warnings.push(format!(
                        "{id} was still waiting for the volume {name}, and returns without files. To recover them, \
                         set --to to a time at which the claim was bound"
                    )),
                }
            }
            plan.add_object(stored, &present);
        }

        plan.objects = recreate::select(plan.objects).objects;
        // A volume may be here both for its own sake and for its claim's.
        plan.objects.dedup_by_key(|object| Id::of(object));

        if let Some((copy, present)) = &replacement {
            plan.values.replace(copy, present, &live);
        }
        live.pods.retain(|pod| !plan.replaces_pod(pod.json()));
        plan.add_values(related, &live, &saved_at);

        // If the undo only restores files into a claim that a controller has created again, nothing is overwritten.
        let writes_objects = !plan.objects.is_empty() || !plan.reverts.is_empty();
        let is_overwritten =
            |id: &Id| writes_objects || id.kind != "PersistentVolumeClaim" && !plan.is_empty();
        if let Some((deployer, id)) = deployer.filter(|(_, id)| is_overwritten(id)) {
            let (when, advice) = (deployer.when_it_overwrites(), deployer.advice());
            plan.warnings
                .push(format!("{deployer} deploys {id}, and will overwrite this undo {when}. {advice}"));
            plan.deployer = Some(deployer);
        }
        Ok(plan)
    }

    /// Whether the plan deletes the pod's workload or changes its template, so that the pod needs no separate restart.
    fn replaces_pod(&self, pod: &Value) -> bool {
        let rolled = self
            .reverts
            .iter()
            .filter(|revert| revert.earlier.at("spec.template") != revert.live.at("spec.template"));

        rolled
            .map(|revert| &revert.live)
            .chain(&self.removals)
            .filter(|workload| workload.has("spec.template"))
            .any(|workload| {
                LabelSelector::from_value(workload.at("spec.selector"))
                    .is_ok_and(|selector| selector.matches_map(pod.at("metadata.labels")))
            })
    }

    /// Whether the plan's first change is to move a deleted claim's files into a new claim of the same name, with no
    /// values of Secrets or ConfigMaps to replace before. The undo can then still be cancelled while the claim's pods
    /// stop.
    pub fn begins_with_files(&self) -> bool {
        !self.refills.is_empty() && self.values.is_empty()
    }

    /// Whether the plan brings back the files of a deleted claim.
    pub fn recovers_files(&self) -> bool {
        !self.directories.is_empty() || !self.reservations.is_empty() || !self.refills.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.directories.is_empty()
            && self.values.is_empty()
            && self.refills.is_empty()
            && self.reservations.is_empty()
            && self.objects.is_empty()
            && self.reverts.is_empty()
            && self.removals.is_empty()
    }

    fn add_values(&mut self, mut saved: Vec<Value>, live: &Live, saved_at: &BTreeMap<Id, Timestamp>) {
        for revert in &self.reverts {
            // After an interrupted undo of this object, it is unknown which values the pods have.
            let before = Some(&revert.live).filter(|live| !has_manager(live, UNDO_MANAGER));
            self.values.refresh(&revert.earlier, before, live);
            saved.retain(|object| Id::of(object) != Id::of(&revert.live));
        }
        for object in &self.objects {
            self.values.refresh(object, None, live);
        }

        let mut files = Returning::default();
        files.claims.extend(self.refills.iter().map(|refill| refill.claim.clone()));
        files.claims.extend(self.directories.iter().map(|(claim, _)| claim.clone()));
        files.claims.extend(self.reservations.iter().map(|(claim, _)| claim.clone()));

        self.values.compare(&saved, live, &files, |present| {
            let id = Id::of(present);
            let time = CommandLine::flags("--to", saved_at.get(&id).map(|time| local(*time)));
            let undo = application::advice::isopod(command!("undo -n", id.namespace, id, ..time));
            match present.flag("immutable") {
                true => format!(
                    "{} && {undo}",
                    application::advice::kubectl(command!("-n", id.namespace, "delete", id))
                ),
                false => undo,
            }
        });
        self.kept.retain(|id| !self.values.replaces(id));
        self.warnings.append(&mut self.values.warnings);
    }

    fn add_revert(&mut self, revert: Revert) -> Result<(), Error> {
        if is_withheld(&revert.earlier) {
            return Err(Error::Refused(format!(
                "cannot undo the change of {}: {NO_VALUES}",
                Id::of(&revert.live)
            )));
        }

        self.warnings.extend(revert.safeguard().map(|(_, why)| why.to_owned()));
        if !revert.changes().is_empty() || has_manager(&revert.live, UNDO_MANAGER) {
            self.reverts.push(revert);
        }
        Ok(())
    }

    fn add_volume(
        &mut self,
        stored: &mut Value,
        live: Option<&Value>,
        facts: &VolumeFacts,
    ) -> Result<(), Error> {
        let id = Id::of(stored);
        let mut claim = Claim::new(stored.clone())?;
        let live = live.cloned().map(Claim::new).transpose()?;

        let recovery = volumes::recovery(&claim, live.as_ref(), facts)?;
        match (&recovery, &live) {
            (Recovery::Refill(_) | Recovery::Refilled, Some(live)) => {
                claim.set_volume_name(live.volume_name())
            }
            (Recovery::Lost(_), _) => claim.set_volume_name(""),
            _ => {}
        }
        stored.clone_from(claim.json());
        if !matches!(recovery, Recovery::Postponed(_) | Recovery::Lost(_)) {
            self.claims.push(claim);
        }

        match recovery {
            Recovery::InPlace | Recovery::Refilled => {}
            Recovery::Refill(Directory { node, name }) => {
                self.refills.push(Refill { claim: id, node, directory: name });
            }
            Recovery::Reserve(volume) => {
                self.directories.extend(Directory::of(&volume).map(|directory| (id.clone(), directory)));
                self.reservations.push((id, volume));
            }
            Recovery::Recreate(volume) => {
                self.directories.extend(Directory::of(&volume).map(|directory| (id, directory)));
                self.objects.push(volume.into());
            }
            Recovery::Postponed(why) => self.losses.push(format!(
                "{id} with its files yet: {why}. With --partial, the claim waits until you run this command again"
            )),
            Recovery::Lost(why) => {
                self.losses.push(format!("the files of {id}: {why}"));
                self.lost_claims.push(id.name);
            }
        }
        Ok(())
    }

    fn add_object(&mut self, stored: Value, present: &Present) {
        let id = Id::of(&stored);
        let defines_it = |object: &Value| {
            let spec = &object["spec"];
            kind(object) == DEFINITION && spec["group"] == id.group && spec["names"]["kind"] == id.kind
        };

        match present {
            Present::Exists(_) if self.reverts.iter().any(|revert| Id::of(&revert.live) == id) => {}
            Present::Exists(live) if !is_unfinished(&stored, live) => {
                if kind(live) == NAMESPACE {
                    self.warnings.push(format!(
                        "{id} exists. Whoever has access to it now can read the restored Secrets and files"
                    ));
                }
                self.kept.push(id);
            }
            Present::NotServed if !self.objects.iter().any(defines_it) => self.losses.push(format!(
                "{id}: the server does not serve that kind in {}. Undo the deletion of its CustomResourceDefinition first",
                stored.text("apiVersion")
            )),
            _ if is_withheld(&stored) => self.losses.push(format!("{id}: {NO_VALUES}")),
            _ if kind(&stored) == VOLUME && !is_retained(&stored) => {
                let claim = Id::new(CLAIM, "", stored.text("spec.claimRef.name"));
                self.losses.push(format!("the volume {} by itself: undo the deletion of {claim} instead", name(&stored)));
            }
            _ => self.objects.push(stored),
        }
    }
}
