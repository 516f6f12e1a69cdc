//! Gathers the facts about an application as a whole, and about who deploys it.

use std::collections::BTreeSet;

use api::value::Read;
use application::advice;
use application::{Application, Deployer, DeployerKind, ObjectRef};
use history::{Action, Entry};
use jiff::{SignedDuration, Timestamp};
use recovery::object::{Id, NAMESPACE, controller, is_terminating, kind, namespace, uid};
use recovery::recreate::outcome::is_workload;
use recovery::writes::UNDO_MANAGER;
use serde_json::Value;
use terminal::command;

use super::{Survey, Target, releases};
use crate::error::Error;
use crate::plan::still_terminating;
use crate::target::Deletion;
use changes::Reversal;
use changes::story::read::{self, KINDS, Reading, includes};
use changes::story::{Story, additions, project};
use changes::timeline::{self, COMMAND_DURATION, local};

/// Whether one of the application's workloads owns the object, as a Deployment does its revisions.
fn is_made_by(application: &Application, object: &Value) -> bool {
    controller(object).is_some_and(|owner| {
        application.contains(&ObjectRef::new(kind(owner).1, namespace(object), owner.text("name")))
    })
}

/// Fails if a write in `story` lacks the object's earlier state, or if one of the objects is still being deleted.
fn require_complete(story: &Story) -> Result<(), Error> {
    if let Some(object) = story.live.values().find(|object| is_terminating(object)) {
        return Err(still_terminating(object));
    }

    match story.entries.iter().find(|entry| entry.action != Action::Created && entry.before.is_none()) {
        Some(entry) => Err(Error::Refused(format!(
            "the history lacks a part of what happened to {}",
            timeline::id(entry)
        ))),
        None => Ok(()),
    }
}

impl Survey<'_> {
    /// Whether the undo of the Namespace `live` is to be treated as the undo of its Compose project. It is not if the
    /// Namespace was created anew or, without `--to`, if another tool made its last change. `entries` are the writes of
    /// the Namespace object.
    pub(super) fn means_project(target: &Target, entries: &[Entry], live: &Value) -> bool {
        if kind(live) != NAMESPACE || !project::is_member(live) {
            return false;
        }

        // A deleted namespace returns with all that it held, and other tools' changes are undone one by one.
        let mut writes = entries.iter().filter(|entry| target.to.is_none_or(|time| entry.time > time));
        if writes
            .clone()
            .any(|entry| entry.uid != uid(live) || entry.action == Action::Created && target.to.is_some())
        {
            return false;
        }
        let is_foreign = |entry: &Entry| !project::is_by_compose(entry) && entry.client != UNDO_MANAGER;
        target.to.is_some() || !writes.rfind(|entry| timeline::is_users_change(entry)).is_some_and(is_foreign)
    }

    /// Plans the undo of an existing application. Adds the objects to edit and to remove to the facts, and returns the
    /// deleted objects that are to be recreated.
    pub(super) async fn read_application(
        &mut self,
        application: &Application,
        target: &Target,
    ) -> Result<Vec<Value>, Error> {
        let (to, reversal) = (target.to, target.reversal.as_ref());
        let Reading { mut story, others, unlisted } =
            read::read(self.api, &mut self.records, application).await?;
        changes::upgrade_from_0_7::stamp_writes(&mut story.entries, &[]);
        require_complete(&story)?;

        let Application { name, namespace, .. } = application;
        for kind in unlisted {
            self.facts.losses.push(format!("any earlier {kind}: you may not list that kind in {namespace}"));
        }

        let what = match &application.deployer {
            Some(deployer) if story.is_project => deployer.to_string(),
            _ => format!("{name} in the namespace {namespace}"),
        };
        let history = advice::isopod(command!("history -n", namespace, name));

        let position = match (to, reversal) {
            (Some(time), _) => story.entries.partition_point(|entry| entry.time <= time),
            (None, Some(Reversal { id, revision, .. })) => story.position_of(*revision).ok_or_else(|| {
                Error::Refused(format!("the history no longer has the change {id} of {what}"))
            })?,
            (None, None) => story.last_change().ok_or_else(|| {
                Error::Refused(format!(
                    "the history has no change of {what} by a user. To see what it has, run: {history}"
                ))
            })?,
        };
        self.moment = to.unwrap_or_else(|| story.entries[position].time - SignedDuration::from_millis(1));
        self.check_reach(&Target { to, ..Target::default() })?;
        self.check_story_is_known(application, &story, to)?;

        let mut steps =
            story.steps(position, self.moment, reversal.and_then(|reversal| reversal.only.as_ref()));
        let has_workload = steps.outcome.iter().any(is_workload);
        if !has_workload && (!steps.removals.is_empty() || !steps.added.is_empty()) {
            return Err(Error::Refused(format!(
                "nothing was changed: {what} had no workload at {}, and undo removes no application. To see its changes, run: {history}",
                local(self.moment)
            )));
        }

        let is_idle = steps.removals.is_empty() && steps.creations.is_empty() && steps.reverts.is_empty();
        if to.is_none()
            && is_idle
            && let Some((id, _)) = steps.kept.first()
        {
            let undo = advice::isopod(command!("undo -n", namespace, id));
            return Err(Error::Refused(format!(
                "nothing was changed: the last change of {what} added these fields, which its undo keeps:{}\n\
                 To undo those additions, run: {undo}\n\
                 To undo an earlier change, pass --change with an ID from: {history}",
                additions::describe(&steps.kept)
            )));
        }

        let goes_forward =
            !reversal.is_some_and(|reversal| reversal.may_overwrite_undo) && story.is_reversal(&steps);
        if to.is_none() && (is_idle && steps.added.is_empty() || goes_forward) {
            let change =
                reversal.map_or("last change".to_owned(), |reversal| format!("change {}", reversal.id));
            self.facts.title = format!(
                "The {change} of {what} is undone already. For another one, pass --change with an ID from: {history}"
            );
            self.facts.application = is_idle.then_some(steps.outcome);
            return Ok(Vec::new());
        }

        if !steps.lost.is_empty() {
            return Err(Error::Refused(format!(
                "nothing was changed, because the undo would drop what was added to these objects:{}\n\
                 To do without it, first delete the object, or undo its own change",
                additions::describe(&steps.lost)
            )));
        }

        if releases::can_rewind(application) {
            if reversal.is_some_and(|reversal| reversal.only.is_some()) {
                return Err(Error::Refused(format!(
                    "nothing was changed: {what} has later changes, and a Helm release returns only as a whole. Undo \
                     those first, or pass --to with a time from: {history}"
                )));
            }
            let began =
                reversal.map_or(Timestamp::MAX, |reversal| reversal.began - SignedDuration::from_millis(1));
            releases::rewind(
                self.api,
                &mut self.records,
                application,
                &story,
                self.moment.min(began),
                &mut steps,
            )
            .await?;
        }

        self.facts.title = match (to, story.entries.get(position)) {
            (None, Some(first)) => {
                format!("Undo the change of {what} by {} at {}:", first.author(), local(first.time))
            }
            _ => format!("Return {what} to its state at {}:", local(self.moment)),
        };

        if self.records.omits_secrets {
            self.check_secrets_reach(self.moment);
        }
        if !is_idle {
            self.facts.warnings.extend(project::file_warning(&story, position, &steps));
        }
        if to.is_none() && !story.is_project {
            self.note_same_command(&story.entries[position], &others);
        }
        self.facts.warnings.extend(steps.added.iter().map(|id| format!("{id} was created since, and stays")));

        self.facts.reverts = steps.reverts;
        self.facts.removals = steps.removals;
        self.facts.application = Some(steps.outcome);
        Ok(steps.creations)
    }

    /// Returns the objects to recreate for an application that has no workload left: all that was deleted since the
    /// target's time, of the application and of the applications that it needs.
    pub(super) async fn read_deleted_application(
        &mut self,
        application: &Application,
        deletion: &Deletion,
        target: &Target,
    ) -> Result<Vec<Value>, Error> {
        let namespace = &application.namespace;
        let returning = Vec::from_iter([application].into_iter().chain(&deletion.needed));
        let is_foreign =
            |object: &Value| !returning.iter().any(|own| includes(own, object) || is_made_by(own, object));
        let deleted = self.deleted_in_namespace_since(namespace, self.moment, is_foreign).await?;
        self.check_reach(target)?;

        // Other applications may be the busy ones. A workload names its ConfigMaps and Secrets, but not its Services.
        self.note_dropped_deletions(namespace, self.moment, |omission| match omission.kind.as_str() {
            "ConfigMap" | "Secret" | "Job" => {
                let mut parts = returning.iter().flat_map(|own| &own.parts);
                parts.any(|part| omission.may_concern(&part.kind, &part.namespace, &part.name))
            }
            other => KINDS.iter().any(|(_, kind)| *kind == other),
        });

        for Application { name, .. } in &deletion.others {
            let undo = advice::isopod(command!("undo -n", namespace, name));
            self.facts.warnings.push(format!(
                "{name} was deleted at the same time, but is no part of this application. To restore it, run: {undo}"
            ));
        }

        // Nothing shows whether there was such a workload, so a refusal would stop every user with a narrow role.
        if !deletion.unlisted.is_empty() {
            self.facts.warnings.push(format!(
                "you may not list {} in {namespace}, so this undo leaves out any that were deleted with {}, such as \
                 its database. Ask a cluster administrator to check: {}",
                deletion.unlisted.join(", "),
                application.name,
                advice::isopod(command!("history -n", namespace))
            ));
        }

        let names = Vec::from_iter(returning.iter().map(|own| own.name.as_str())).join(" with ");
        self.facts.title =
            format!("Restore {names} in the namespace {namespace}, as it was at {}:", local(self.moment));
        Ok(deleted)
    }

    /// Warns about the objects of other applications that the undone command may have changed too. `first` is the
    /// command's first write, and `others` are the writes to objects outside the application.
    fn note_same_command(&mut self, first: &Entry, others: &[Entry]) {
        let mut named = BTreeSet::new();
        for entry in others.iter().filter(|entry| timeline::is_users_change(entry)) {
            let is_simultaneous = entry.time.duration_since(first.time).abs() <= COMMAND_DURATION;
            let id = timeline::id(entry);

            if is_simultaneous
                && (&entry.user, &entry.client) == (&first.user, &first.client)
                && named.insert(id.clone())
            {
                let command = history::undo_command(&id.group, &id.kind, &id.namespace, &id.name)
                    .append(&advice::selector());
                self.facts.warnings.push(format!(
                    "{id} was changed at the same time, but is no part of this application. To undo that change, run: {command}"
                ));
            }
        }
    }

    /// Sets `facts.deployer` if a deploying controller, such as Argo CD, will overwrite an edited object or prune one
    /// of the `returning` objects. `returning` are the objects to recreate. Only the first object whose labels or
    /// annotations name such a controller is examined.
    pub(super) async fn read_deployer(&mut self, returning: &[Value]) {
        let prunes = |deployer: &Deployer| {
            matches!(
                deployer.kind,
                DeployerKind::ArgoCd | DeployerKind::FluxKustomization | DeployerKind::FluxHelmRelease
            )
        };
        let reverted = self.facts.reverts.iter().map(|revert| (&revert.live, true));
        let mut marked = reverted.chain(returning.iter().map(|object| (object, false))).filter_map(
            |(object, is_reverted)| {
                let deployer =
                    Deployer::of_object(object).filter(|deployer| deployer.kind != DeployerKind::Compose)?;
                (is_reverted || prunes(&deployer)).then_some((object, deployer))
            },
        );
        let Some((object, marks)) = marked.next() else { return };

        // Only the deployer's own resource says whether it is paused, or is a HelmChart. If that resource is not found,
        // the object's labels and annotations count.
        let scope = Some(namespace(object)).filter(|scope| !scope.is_empty());
        let listing = application::list(self.api, scope).await.unwrap_or_default();
        let owner = listing.applications.into_iter().find(|application| {
            application.deployer.as_ref().is_some_and(|deployer| deployer.name == marks.name)
                && includes(application, object)
        });

        let deployer = owner.and_then(|application| application.deployer).unwrap_or(marks);
        self.facts.deployer = deployer.overwrites_changes().then(|| (deployer, Id::of(object)));
    }
}
