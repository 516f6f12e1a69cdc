//! Gathers the facts for a plan, from the past and the present. It changes nothing.

mod applications;
mod needs;
mod omissions;
pub mod releases;
mod values;

use std::collections::BTreeSet;

use api::value::Read;
use application::advice;
use application::check::ReadyResource;
use client::{ApiError, JsonApi};
use history::{Action, Category, Entry, Query};
use jiff::{SignedDuration, Timestamp};
use recovery::local_volumes::{ListedDirectory, LocalVolumes};
use recovery::object::{
    CLAIM, DEFINITION, HELM_NAMESPACE, Id, NAMESPACE, annotation, core, has_manager, is_custom,
    is_terminating, kind, namespace, uid,
};
use recovery::recreate;
use recovery::typed::PersistentVolume;
use recovery::values::is_withheld;
use recovery::writes::UNDO_MANAGER;
use serde_json::Value;
use terminal::command;

use crate::error::{Error, cannot};
use crate::plan::releases::{before_uninstall, is_uninstalling};
use crate::plan::volumes::{self, Directory, VolumeFacts};
use crate::plan::{Facts, Present, Revert, still_terminating};
use crate::target::Target;
use changes::images::with_replaced_images;
use changes::project_in;
use changes::records::{Records, names_secrets};
use changes::story::project;
use changes::timeline::{self, Goal, local};

/// How far the clocks of servers may differ. Within this margin, revisions tell the order of writes.
const CLOCK_MARGIN: SignedDuration = SignedDuration::from_secs(60);

/// The state of gathering the facts for one undo.
struct Survey<'a> {
    api: &'a JsonApi,
    records: Records,
    facts: Facts,
    /// The past time to whose state the undo returns the objects. `Timestamp::MAX` until that time is known.
    moment: Timestamp,
    /// For the undo of a namespace or a deleted application: the first deletion by a user that is undone.
    first_deletion: Option<Entry>,
}

/// Reads from the history and the cluster all facts that the plan for undoing `target` needs.
pub async fn survey(api: &JsonApi, records: Records, target: &Target) -> Result<Facts, Error> {
    let mut survey = Survey {
        api,
        records,
        facts: Facts::default(),
        moment: target.to.unwrap_or(Timestamp::MAX),
        first_deletion: None,
    };

    if let Some(copy) = &target.values_from {
        survey.read_copy(target, copy).await?;
        return Ok(survey.facts);
    }

    let mut deleted = match (&target.application, &target.deletion) {
        (Some(application), Some(deletion)) => {
            survey.read_deleted_application(application, deletion, target).await?
        }
        (Some(application), None) => survey.read_application(application, target).await?,
        (None, _) => survey.read_past(target).await?,
    };
    survey.add_companions(&mut deleted).await?;
    survey.rewind_releases(&mut deleted).await?;
    survey.add_needed_claims(&mut deleted).await?;
    survey.add_needed_configuration(&mut deleted).await?;
    survey.note_cluster_wide_deletions(&deleted).await?;
    survey.read_values(&mut deleted).await?;

    survey.facts.ready_resources = ReadyResource::among(&deleted);
    let selection = recreate::select(deleted);
    survey.read_deployer(&selection.objects).await;

    survey.facts.since = Some(survey.moment).filter(|moment| *moment != Timestamp::MAX);
    survey.facts.skipped = selection.skipped;
    for stored in selection.objects {
        survey.read_present(stored).await?;
    }

    survey.facts.warnings.extend(survey.records.warnings);
    survey.facts.warnings.extend(survey.records.secret_gaps);
    Ok(survey.facts)
}

fn query(only: Category, kind: &str, namespace: &str, name: &str) -> Query {
    Query { only: vec![only], ..Query::object(kind, namespace, name) }
}

impl Survey<'_> {
    async fn look_up(&self, object: &Value) -> Result<Present, Error> {
        match self.api.live(object).await {
            Ok(live) => Ok(live.map_or(Present::Absent, Present::Exists)),
            Err(ApiError::NotServed { .. }) => Ok(Present::NotServed),
            Err(error) => Err(cannot(format!("read {}", Id::of(object)))(error)),
        }
    }

    async fn get(&self, object: &Value) -> Result<Option<Value>, Error> {
        Ok(self.look_up(object).await?.live().cloned())
    }

    async fn last_deleted(
        &mut self,
        kind: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, Error> {
        let entries = self.records.read(query(Category::Deletions, kind, namespace, name)).await?;
        Ok(timeline::last_deletion(&entries).and_then(|entry| entry.before.clone()))
    }

    /// Reads the history of a target that is a single object or a namespace. Adds the edits of existing objects to the
    /// facts, and returns the deleted objects that are to be recreated.
    async fn read_past(&mut self, target: &Target) -> Result<Vec<Value>, Error> {
        let entries = self
            .records
            .read(query(Category::Changes, &target.kind, &target.namespace, &target.name))
            .await?;
        self.check_reach(target)?;

        let live = match entries.iter().rev().find_map(|entry| entry.before.as_ref()) {
            Some(known) => self.get(known).await?,
            // The history may have a project's changes, but no write of its namespace.
            None if target.is_namespace() => {
                self.get(&core("Namespace", "", &target.name)).await?.filter(project::is_member)
            }
            None => None,
        };
        if let Some(live) = live.as_ref().filter(|live| is_terminating(live)) {
            return Err(still_terminating(live));
        }

        if live.as_ref().is_some_and(|live| Survey::means_project(target, &entries, live)) {
            let mut deleted = self.read_application(&project_in(&target.name), target).await?;
            if let Some(time) = target.to {
                deleted
                    .extend(self.deleted_in_namespace_since(&target.name, time, project::is_member).await?);
                self.note_dropped_deletions(&target.name, time, |_| true);
            }
            return Ok(deleted);
        }

        let what = format!("{}/{}", target.kind, target.name);
        let goal = timeline::goal(&what, &entries, live.as_ref(), target.to);
        self.check_object_is_known(target, &entries, goal.as_ref().ok())?;

        let mut deleted = Vec::new();
        match goal? {
            Goal::Before(write) => deleted = self.return_to(target, &entries, write, live).await?,
            Goal::Unchanged => {
                self.check_exists(target).await?;
                self.facts.title = format!("The history has no change of {what} since then.");
            }
            Goal::AlreadyUndone => {
                self.facts.title =
                    format!("The last change of {what} is an undo; --to TIME chooses another state.");
                if let Some(live) = live.filter(|live| has_manager(live, UNDO_MANAGER)) {
                    let states = entries.iter().rev().filter_map(|entry| entry.before.clone());
                    let mut reverts = states.map(|earlier| Revert {
                        earlier: with_replaced_images(&earlier, &live),
                        live: live.clone(),
                    });
                    self.facts.reverts.extend(reverts.find(|revert| revert.changes().is_empty()));
                }
            }
        }

        if let Some(time) = target.to.filter(|_| target.is_namespace()) {
            self.facts.title = format!("Restore what was deleted in {what} since {}:", local(time));
            deleted.extend(self.deleted_in_namespace_since(&target.name, time, |_| false).await?);
            self.note_dropped_deletions(&target.name, time, |_| true);
        }
        Ok(deleted)
    }

    /// Fails if the target object did not exist at the requested time or, for a Secret, does not exist now. A mistyped
    /// name has no changes either, and must not pass for an unchanged object.
    async fn check_exists(&self, target: &Target) -> Result<(), Error> {
        let Target { kind, namespace, name, to, .. } = target;
        if !names_secrets(kind) {
            self.records.history.at(kind, namespace, name, to.unwrap_or_else(Timestamp::now)).await?;
        } else if self.get(&core("Secret", namespace, name)).await?.is_none() {
            return Err(Error::Refused(format!("there is no secret/{name}, and no earlier value of it")));
        }
        Ok(())
    }

    /// Fails if the time of `--to` is in the future, or before the beginning of the history.
    fn check_reach(&self, target: &Target) -> Result<(), Error> {
        let (source, begins) = match self.records.secrets_begin.filter(|_| names_secrets(&target.kind)) {
            Some(begins) => ("earlier values of Secrets reach", begins),
            None => ("the history reaches", self.records.begins),
        };
        match target.to {
            Some(time) if time < begins => {
                Err(Error::Refused(format!("{source} back only to {}", local(begins))))
            }
            Some(time) if time > Timestamp::now() + CLOCK_MARGIN => {
                Err(Error::Refused(format!("{} is in the future", local(time))))
            }
            _ => Ok(()),
        }
    }

    /// Plans the return of the target to its state just before `write`. Adds the edit of an existing object to the
    /// facts, and returns the deleted objects that are to be recreated.
    async fn return_to(
        &mut self,
        target: &Target,
        entries: &[Entry],
        write: &Entry,
        live: Option<Value>,
    ) -> Result<Vec<Value>, Error> {
        self.moment = target.to.unwrap_or(write.time);
        let id = timeline::id(write);
        let unknown = || Error::Refused(format!("the history lacks a part of what happened to {id}"));
        let earlier = write.before.clone().ok_or_else(unknown)?;

        let action = if write.action.is_deletion() { "deletion" } else { "change" };
        self.facts.title = match target.to {
            Some(time) => format!("Return {id} to its state at {}:", local(time)),
            None => format!("Undo the {action} of {id} by {} at {}:", write.author(), local(write.time)),
        };

        if let Some(live) = live {
            if uid(&live) == write.uid {
                let previous =
                    entries.iter().rfind(|entry| entry.revision < write.revision && !entry.is_automatic());
                let since = previous.map_or(write.time - timeline::COMMAND_DURATION, |entry| entry.time);
                self.note_changed_configuration(&earlier, target.to.unwrap_or(since)).await?;
                self.facts.reverts.push(Revert { earlier: with_replaced_images(&earlier, &live), live });
                return Ok(Vec::new());
            }
            // Deleting and creating is a common way to change an object.
            let is_repetition = has_manager(&live, recreate::MANAGER)
                || target.to.is_none() && timeline::is_restored(entries, &live);
            if !is_repetition && !matches!(kind(&live), CLAIM | NAMESPACE) {
                self.facts.reverts.push(Revert { earlier, live });
            }
        }

        let deletion = timeline::deletion(entries, &write.uid).ok_or_else(unknown)?;
        let root = timeline::returning_state(write, deletion).ok_or_else(unknown)?;
        let mut deleted = match (kind(&root), target.to) {
            (NAMESPACE, Some(_)) => Vec::new(),
            (NAMESPACE, None) => self.deleted_with_namespace(entries, deletion).await?,
            _ => self.deleted_with_owner(&root, entries, deletion).await?,
        };
        deleted.push(root);
        Ok(deleted)
    }

    /// Reads the other deletions in `namespace`, or in all namespaces if it is empty. Returns two lists: the deletions
    /// shortly before `deletion` began, and the deletions since.
    async fn deletions_around(
        &mut self,
        namespace: &str,
        deletion: &Entry,
    ) -> Result<(Vec<Entry>, Vec<Entry>), Error> {
        // If the object has a deletion timestamp already, the history lacks the start of its deletion.
        let marked: Option<Timestamp> = deletion
            .before
            .as_ref()
            .and_then(|object| object.text("metadata.deletionTimestamp").parse().ok());
        let began = marked.unwrap_or(deletion.time);
        if began < self.records.begins {
            let begins = local(self.records.begins);
            self.facts.losses.push(format!("whatever was deleted before the history begins at {begins}"));
        }

        let since = Some(began - CLOCK_MARGIN);
        let entries =
            self.records.read(Query { since, ..query(Category::Deletions, "", namespace, "") }).await?;
        Ok(entries.into_iter().filter(|entry| entry.uid != deletion.uid).partition(|entry| match marked {
            Some(marked) => entry.time < marked,
            None => entry.revision < deletion.revision,
        }))
    }

    async fn deleted_with_owner(
        &mut self,
        root: &Value,
        entries: &[Entry],
        deletion: &Entry,
    ) -> Result<Vec<Value>, Error> {
        let (_, since) = self.deletions_around(namespace(root), deletion).await?;
        if is_custom(root) || kind(root) == DEFINITION {
            self.check_secrets_reach(deletion.time);
        }

        let caused =
            match entries.iter().find(|entry| entry.uid == deletion.uid && entry.action == Action::Deleted) {
                Some(end) => timeline::caused_by(end, since.clone()),
                None => since.clone(),
            };
        let mut dependents = timeline::dependents(root, timeline::deleted(&caused, None));
        timeline::take_latest_runs(&mut dependents, &since);

        if !namespace(root).is_empty() {
            // A user who may not read the namespace learns of its absence when the creation fails.
            let scope = core("Namespace", "", namespace(root));
            if matches!(self.api.live(&scope).await, Ok(None)) {
                let scope = Id::of(&scope);
                return Err(Error::Refused(format!(
                    "{scope} is gone. Create it, or run: {}",
                    advice::isopod(command!("undo", scope))
                )));
            }
        }
        Ok(dependents)
    }

    async fn deleted_with_namespace(
        &mut self,
        entries: &[Entry],
        deletion: &Entry,
    ) -> Result<Vec<Value>, Error> {
        self.first_deletion = Some(deletion.clone());
        let (earlier, since) = self.deletions_around(&deletion.name, deletion).await?;
        self.check_secrets_reach(deletion.time);

        let find = |action| entries.iter().find(|entry| entry.uid == deletion.uid && entry.action == action);
        let end = find(Action::Deleted);
        self.note_dropped_deletions(&deletion.name, deletion.time, |omission| {
            end.is_none_or(|end| omission.since <= end.time)
        });
        let (during, later): (Vec<Entry>, Vec<Entry>) = since.into_iter().partition(|entry| {
            end.is_none_or(|end| entry.revision < end.revision && entry.time < end.time + CLOCK_MARGIN)
        });
        let mut deleted = timeline::deleted(&during, None);
        timeline::take_latest_runs(&mut deleted, &later);

        let start = find(Action::Created);
        let returning: BTreeSet<Id> = deleted.iter().map(Id::of).collect();
        let is_left_out = |entry: &&Entry| {
            entry.user == deletion.user
                && start.is_none_or(|start| entry.revision > start.revision)
                && !returning.contains(&timeline::id(entry))
                && recreate::select(Vec::from_iter(entry.before.clone())).skipped.is_empty()
        };
        if let Some(first) = earlier.iter().find(is_left_out) {
            self.facts.warnings.push(format!(
                "{} was deleted at {}, shortly before the namespace. --to with an earlier time includes it",
                timeline::id(first),
                local(first.time),
            ));
        }
        Ok(deleted)
    }

    /// Returns the objects that existed in the namespace `scope` at `time` and were deleted since, with the parts of
    /// their Helm releases that are cluster-wide or in `kube-system`. `is_planned` returns true for the objects of the
    /// namespace to leave out, because the caller handles them or does not want them.
    async fn deleted_in_namespace_since(
        &mut self,
        scope: &str,
        time: Timestamp,
        is_planned: impl Fn(&Value) -> bool,
    ) -> Result<Vec<Value>, Error> {
        let since = Some(time + SignedDuration::from_millis(1));
        let mut inside =
            self.records.read(Query { since, ..query(Category::Changes, "", scope, "") }).await?;
        inside.retain(|entry| !entry.before.as_ref().is_some_and(&is_planned));
        self.first_deletion =
            inside.iter().find(|entry| entry.action.is_deletion() && !entry.is_automatic()).cloned();

        let mut deleted = timeline::deleted(&inside, Some(time));
        deleted.retain(|object| namespace(object) == scope);
        timeline::take_latest_runs(&mut deleted, &inside);
        self.facts.note_later_writes(&inside, &deleted);
        self.note_unknown_states(&deleted, &inside, time);
        self.check_secrets_reach(time);

        // A Helm release also has objects outside its namespace, such as ClusterRoles.
        if deleted.iter().any(|object| annotation(object, HELM_NAMESPACE).is_some()) {
            let everywhere =
                self.records.read(Query { since, ..query(Category::Deletions, "", "", "") }).await?;
            deleted
                .extend(self.facts.release_parts_outside(scope, timeline::deleted(&everywhere, Some(time))));
        }
        Ok(deleted)
    }

    /// Adds a warning if the values that Secrets had at `time` may be missing. Normally the history names the Secrets
    /// that lack values. With encrypted Secrets it does not, and then any doubt goes to the plan's `losses` instead, so
    /// that the undo needs `--partial`.
    fn check_secrets_reach(&mut self, time: Timestamp) {
        let mut reasons = std::mem::take(&mut self.records.secret_gaps);
        reasons.extend(match self.records.secrets_begin {
            Some(begins) if begins <= time => None,
            Some(begins) => Some(format!("their earlier values reach back only to {}", local(begins))),
            None => Some("only cluster administrators can restore them".to_owned()),
        });

        for reason in reasons {
            if self.records.omits_secrets {
                self.facts.losses.push(format!("all Secrets for certain: {reason}"));
            } else {
                self.facts.warnings.push(format!("Secrets may be missing: {reason}"));
            }
        }
    }

    /// Replaces each of Helm's release records in `deleted` by its state before `helm uninstall`. Helm marks a release
    /// as uninstalling before it deletes anything, and refuses to upgrade a release with that mark.
    async fn rewind_releases(&mut self, deleted: &mut [Value]) -> Result<(), Error> {
        for record in deleted.iter_mut().filter(|object| is_uninstalling(object) && !is_withheld(object)) {
            let id = Id::of(record);
            let entries =
                self.records.read(query(Category::Changes, &id.kind, &id.namespace, &id.name)).await?;
            if let Some(installed) = before_uninstall(record, entries) {
                *record = installed;
            }
        }
        Ok(())
    }

    async fn read_present(&mut self, stored: Value) -> Result<(), Error> {
        let is_replaced = self.facts.removals.iter().any(|live| Id::of(live) == Id::of(&stored));
        let present = if is_replaced { Present::Absent } else { self.look_up(&stored).await? };

        // Anybody can name a volume in a claim. Only a claim that was bound has a right to the volume.
        if let Some(volume) = volumes::volume_of(&stored).filter(|_| stored["status"]["phase"] != "Pending") {
            let mut facts = self.read_volume(volume).await?;
            if let Some(live) = present.live() {
                if volumes::volume_of(live) != Some(volume) {
                    self.read_successor(live, &mut facts).await?;
                }

                let id = Id::of(&stored);
                let entries =
                    self.records.read(query(Category::Deletions, &id.kind, &id.namespace, &id.name)).await?;
                facts.claim_deleted = timeline::deletion(&entries, uid(&stored)).map(|entry| entry.time);
            }
            self.facts.volumes.insert(volume.to_owned(), facts);
        }
        self.facts.deleted.push((stored, present));
        Ok(())
    }

    /// Sets `facts.successor` to the volume directory of `live`, a claim that was created again under a deleted claim's
    /// name. Also reads the node's record of where that directory got its files.
    async fn read_successor(&self, live: &Value, facts: &mut VolumeFacts) -> Result<(), Error> {
        let Some(name) = volumes::volume_of(live) else { return Ok(()) };
        let volume = self.volume(name).await?.filter(|volume| volume.claim_uid() == uid(live));
        let Some(directory) = volume.as_ref().and_then(Directory::of) else { return Ok(()) };

        match self.list_volumes(&directory).await {
            Ok(listing) => {
                facts.receipt = listing.find(&directory.name).and_then(|listed| listed.receipt.clone())
            }
            Err(why) => facts.node_error = Some(why),
        }
        facts.successor = Some(directory);
        Ok(())
    }

    async fn volume(&self, name: &str) -> Result<Option<PersistentVolume>, Error> {
        self.api.find_object(None, name).await.map_err(cannot(format!("read persistentvolume/{name}")))
    }

    /// Lists the `local-path` volumes and the trash of the directory's node. The error is a sentence for the user.
    async fn list_volumes(&self, Directory { node, .. }: &Directory) -> Result<LocalVolumes, String> {
        let listing = LocalVolumes::read(self.api, node).await;
        listing.map_err(|error| format!("the node {node} does not list its volumes ({error})"))
    }

    async fn read_volume(&mut self, volume: &str) -> Result<VolumeFacts, Error> {
        let live = self.volume(volume).await?;
        let stored = self
            .last_deleted("PersistentVolume", "", volume)
            .await?
            .map(PersistentVolume::new)
            .transpose()?;
        let mut facts = VolumeFacts { live, stored, ..VolumeFacts::default() };

        if let Some(directory) = facts.live.as_ref().or(facts.stored.as_ref()).and_then(Directory::of)
            && self.get(&core("Node", "", &directory.node)).await?.is_some()
        {
            match self.list_volumes(&directory).await {
                Ok(listing) => {
                    let is_among =
                        |list: &[ListedDirectory]| list.iter().any(|listed| listed.name == directory.name);
                    let in_place = listing.find(&directory.name).map(|listed| listed.path.clone());
                    facts.files = in_place.or(is_among(&listing.trash).then(|| "the trash".to_owned()));
                    facts.is_in_transit = is_among(&listing.replaced);
                }
                Err(why) => facts.node_error = Some(why),
            }
        }
        Ok(facts)
    }
}
