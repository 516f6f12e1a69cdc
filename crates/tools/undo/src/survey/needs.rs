//! Finds the objects that the recreated or edited workloads need, besides the objects that the user has named.

use std::collections::BTreeSet;

use application::advice;
use client::ApiError;
use erased::Sort;
use history::{Category, Entry, Query};
use jiff::{SignedDuration, Timestamp};
use recovery::claims::needed_claims;
use recovery::object::{
    HELM_CHART, Id, NAMESPACE, VOLUME, created, has_manager, is_custom, is_terminating, kind, namespace, uid,
};
use recovery::{recreate, references};
use serde_json::Value;
use terminal::command;

use super::{CLOCK_MARGIN, Survey, core, query};
use crate::error::{Error, cannot};
use crate::plan::{companions, still_terminating, volumes};
use changes::records::PAGE_SIZE;
use changes::story::project;
use changes::timeline::{self, COMMAND_DURATION};

impl Survey<'_> {
    /// Adds to `deleted` the objects that controllers deleted together with the custom resources in it. A controller
    /// would otherwise create these objects anew, without their data. Claims with a doubtful connection are not added,
    /// but reported as unrecoverable or in a warning.
    pub(super) async fn add_companions(&mut self, deleted: &mut Vec<Value>) -> Result<(), Error> {
        let resources: Vec<Value> = deleted.iter().filter(|object| is_custom(object)).cloned().collect();
        if resources.is_empty() {
            return Ok(());
        }

        // An operator may deploy into any namespace.
        let since = Some(self.moment - CLOCK_MARGIN);
        let entries = self.records.read(Query { since, ..query(Category::Deletions, "", "", "") }).await?;
        let mut known: BTreeSet<Id> = deleted.iter().map(Id::of).collect();
        let others: Vec<&Entry> =
            entries.iter().filter(|entry| !known.contains(&timeline::id(entry))).collect();

        let mut doubtful = Vec::new();
        let mut coincident = Vec::new();
        for resource in &resources {
            let mut own = entries.iter().filter(|entry| entry.uid == uid(resource));
            let Some(start) = own.next() else { continue };
            let end = own.next_back().unwrap_or(start);
            let later = others.iter().copied().filter(|entry| entry.revision > start.revision);

            let found = if kind(resource) == HELM_CHART {
                self.release_of(resource, end, later.cloned().collect())
            } else {
                let cleanup = companions::of_operator(resource, end, later, self.moment);
                doubtful.extend(cleanup.doubtful);
                coincident.extend(cleanup.coincident);
                cleanup.related
            };
            deleted.extend(found.into_iter().filter(|object| known.insert(Id::of(object))));
        }

        let linked: BTreeSet<Id> = doubtful.iter().map(Id::of).collect();
        for claim in [recreate::select(doubtful).objects, recreate::select(coincident).objects].concat() {
            let id = Id::of(&claim);
            if !known.insert(id.clone()) || self.has_files_again(&claim).await? {
                continue;
            }

            if linked.contains(&id) {
                self.facts.losses.push(format!("{id} unasked: an operator deleted it at that time, and may replace it with an empty one{}", remedy(&id)));
            } else {
                self.facts
                    .warnings
                    .push(format!("{id} was deleted at the same time, and stays deleted{}", remedy(&id)));
            }
        }
        Ok(())
    }

    /// Whether a claim exists under the name of the deleted `claim`, and has the deleted claim's files.
    async fn has_files_again(&self, claim: &Value) -> Result<bool, Error> {
        let Some(live) = self.get(claim).await? else { return Ok(false) };
        let Some(old) = volumes::volume_of(claim).filter(|old| volumes::volume_of(&live) != Some(old)) else {
            return Ok(true);
        };

        // For a user who may not read volumes, there is no proof that the files are there.
        let mut facts = volumes::VolumeFacts::default();
        Ok(self.read_successor(&live, &mut facts).await.is_ok() && facts.is_refilled_from(old))
    }

    fn release_of(&mut self, chart: &Value, end: &Entry, deletions: Vec<Entry>) -> Vec<Value> {
        let scope = companions::release_namespace(chart);
        let (mut parts, outside): (Vec<Value>, Vec<Value>) = companions::of_chart(chart, end, deletions)
            .into_iter()
            .partition(|part| namespace(part) == scope || Id::of(part) == Id::new(NAMESPACE, "", scope));

        parts.extend(self.facts.release_parts_outside(scope, outside));
        parts
    }

    /// Adds to `deleted` the deleted claims that the recreated or edited workloads mount. A StatefulSet would otherwise
    /// replace them by empty claims.
    pub(super) async fn add_needed_claims(&mut self, deleted: &mut Vec<Value>) -> Result<(), Error> {
        let is_only_revert = deleted.is_empty();
        let returning = recreate::select(deleted.clone()).objects;
        let reverted = self.facts.reverts.iter().map(|revert| &revert.earlier);
        let mut needed: Vec<_> = returning.iter().chain(reverted).flat_map(needed_claims).collect();
        needed.order_by_key(|claim| claim.since);
        let mut known: BTreeSet<Id> = deleted.iter().map(Id::of).collect();

        for claim in needed.into_iter().filter(|claim| known.insert(claim.id.clone())) {
            let Id { kind, namespace, name, .. } = &claim.id;
            let live = self.get(&core(kind, namespace, name)).await?;
            match &live {
                Some(live) if is_only_revert && !has_manager(live, recreate::MANAGER) => continue,
                Some(live) if is_terminating(live) => return Err(still_terminating(live)),
                _ => {}
            }

            let entries = self.records.read(query(Category::Deletions, kind, namespace, name)).await?;
            // A claim that was gone before the workload existed may have belonged to the namespace's previous tenant.
            let entries = timeline::lasting_until(claim.since, entries);
            match timeline::in_use_at(self.moment, &entries, live.as_ref()) {
                Some(stored) => deleted.push(stored),
                None if claim.would_be_replaced && live.is_none() => {
                    self.facts
                        .losses
                        .push(format!("the files of {}: the history lacks that claim", claim.id));
                    self.facts.lost_claims.push(claim.id.name);
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Adds to `deleted` the deleted ConfigMaps without which the workloads' pods would not start. Missing Secrets and
    /// service accounts only cause a warning, because deleting them is how access is revoked.
    pub(super) async fn add_needed_configuration(&mut self, deleted: &mut Vec<Value>) -> Result<(), Error> {
        let mut workloads = recreate::select(deleted.clone()).objects;
        workloads.extend(self.facts.reverts.iter().map(|revert| revert.earlier.clone()));
        let mut known: BTreeSet<Id> = deleted.iter().map(Id::of).collect();

        for workload in &workloads {
            for id in references::required(workload).into_iter().filter(|id| known.insert(id.clone())) {
                let Id { kind, namespace, name, .. } = &id;
                let live = match self.api.live(&core(kind, namespace, name)).await {
                    Ok(live) if live.as_ref().is_none_or(|live| has_manager(live, recreate::MANAGER)) => live,
                    // The right to change a workload does not include the right to read the objects that it uses.
                    _ => continue,
                };

                let mut stored = None;
                if kind == "ConfigMap" {
                    let entries =
                        self.records.read(query(Category::Deletions, kind, namespace, name)).await?;
                    let entries = timeline::lasting_until(created(workload), entries);
                    stored = timeline::in_use_at(self.moment, &entries, None);
                }
                if stored.is_none() && live.is_none() {
                    let user = Id::of(workload);
                    self.facts.warnings.push(format!("{user} cannot start without {id}{}", remedy(&id)));
                }
                deleted.extend(stored);
            }
        }
        Ok(())
    }

    /// For the undo of one workload: warns about the ConfigMaps and Secrets that it requires and that have changed
    /// after `since`, because it would run with the newer values. Optional references are skipped, as are objects whose
    /// present or earlier values the user may not read. For a Compose service, the undo needs `--partial` instead. The
    /// values are not undone unasked, because changing a password is how access is revoked.
    pub(super) async fn note_changed_configuration(
        &mut self,
        workload: &Value,
        since: Timestamp,
    ) -> Result<(), Error> {
        for id in references::required(workload).into_iter().filter(|id| id.kind != "ServiceAccount") {
            let Id { group, kind, namespace, name } = &id;
            let live = match self.api.live(&core(kind, namespace, name)).await {
                Ok(Some(live)) => live,
                Ok(None) | Err(ApiError::Refused { code: 403, .. }) => continue,
                Err(error) => {
                    return Err(cannot(format!("read {id}"))(error));
                }
            };

            let changes = Query { since: Some(since), ..query(Category::Changes, kind, namespace, name) };
            let entries = match self.records.read(changes).await {
                // Only administrators can read the earlier values of Secrets.
                Err(changes::Error::Refused(_)) => continue,
                entries => entries?,
            };
            let Some(change) = lasting_change(&entries, &live) else { continue };

            let time = timeline::local(change.time - SignedDuration::from_millis(1));
            let undo = history::undo_command(group, kind, namespace, name);
            let remedy = format!(
                ". To undo that change, first run: {}",
                command!(..undo, "--to", time, ..advice::selector())
            );
            // To its user, a Compose service and its variables are one thing.
            if project::is_member(workload) {
                let whole = advice::isopod(command!("undo", namespace));
                self.facts.losses.push(format!(
                    "the service's earlier settings: {id} has changed too{remedy}. For the whole project, run: {whole}"
                ));
            } else {
                self.facts.warnings.push(format!("{id} has changed too, and keeps its new values{remedy}"));
            }
        }
        Ok(())
    }

    /// Warns about the cluster-wide objects that the same user deleted at the same time as the namespace's objects, as
    /// with one `kubectl delete -f`. They are not recreated unasked: nothing proves that they belong to the namespace,
    /// and they may grant access to the whole cluster.
    pub(super) async fn note_cluster_wide_deletions(&mut self, returning: &[Value]) -> Result<(), Error> {
        let Some(first) = &self.first_deletion else { return Ok(()) };
        let same_time = Query {
            user: first.user.clone(),
            since: Some(first.time - COMMAND_DURATION),
            until: Some(first.time + COMMAND_DURATION),
            with_objects: true,
            limit: PAGE_SIZE,
            ..query(Category::Deletions, "", "", "")
        };
        let entries = self.records.history.page(&same_time).await?.entries;
        let mut known: BTreeSet<Id> = returning.iter().map(Id::of).collect();

        for object in entries.iter().rev().filter_map(|entry| entry.before.as_ref()) {
            let id = Id::of(object);
            if id.namespace.is_empty()
                && !matches!(kind(object), NAMESPACE | VOLUME)
                && known.insert(id.clone())
                && !matches!(self.api.live(object).await, Ok(Some(_)))
            {
                self.facts
                    .warnings
                    .push(format!("{id} was deleted at the same time, and stays deleted{}", remedy(&id)));
            }
        }
        Ok(())
    }
}

/// Returns the first write in `entries` that changed or deleted a ConfigMap or Secret. `None` if there is none, or if
/// `live` has the values from before that write again.
fn lasting_change<'a>(entries: &'a [Entry], live: &Value) -> Option<&'a Entry> {
    let (first, before) = entries.iter().find_map(|entry| Some((entry, entry.before.as_ref()?)))?;
    ["data", "binaryData"].into_iter().any(|field| before[field] != live[field]).then_some(first)
}

fn remedy(id: &Id) -> String {
    let undo = history::undo_command(&id.group, &id.kind, &id.namespace, &id.name);
    format!(". To restore it, run: {}", undo.append(&advice::selector()))
}

#[cfg(test)]
mod tests {
    use history::Action;
    use serde_json::json;

    use super::*;
    use changes::testing::{at, entry};

    #[test]
    fn changed_values_count_until_they_are_reverted() {
        let menu = |soup: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"soup": soup}});
        let entries = [entry(1, Action::Changed, &menu("tomato")), entry(2, Action::Changed, &menu("onion"))];

        assert_eq!(lasting_change(&entries, &menu("leek")).map(|change| change.time), Some(at(1)));
        assert!(lasting_change(&entries, &menu("tomato")).is_none());
    }
}
