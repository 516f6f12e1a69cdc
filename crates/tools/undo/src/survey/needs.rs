//! Finds what the returning workloads need besides the objects that the user has named.

use std::collections::BTreeSet;

use history::{Category, Query};
use serde_json::Value;

use super::{Survey, core, query};
use crate::error::Error;
use crate::object::{Id, NAMESPACE, VOLUME, created, has_manager, is_terminating, kind};
use crate::plan::{references, still_terminating, volumes};
use crate::records::PAGE_SIZE;
use crate::recreate;
use crate::timeline::{self, COMMAND_DURATION};

impl Survey<'_> {
    /// Adds the deleted claims that the returning workloads mount. A StatefulSet would replace them by empty ones.
    pub(super) async fn add_needed_claims(&mut self, deleted: &mut Vec<Value>) -> Result<(), Error> {
        let is_only_revert = deleted.is_empty();
        let returning = recreate::select(deleted.clone()).objects;
        let reverted = self.facts.revert.as_ref().map(|revert| &revert.earlier);
        let mut needed: Vec<_> = returning.iter().chain(reverted).flat_map(volumes::needed_claims).collect();
        needed.sort_by_key(|claim| claim.since);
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
            // A claim that was gone before the workload existed may be that of the namespace's previous tenant.
            let entries = timeline::lasting_until(claim.since, entries);
            match timeline::in_use_at(self.moment, &entries, live.as_ref()) {
                Some(stored) => deleted.push(stored),
                None if claim.would_be_replaced && live.is_none() => {
                    self.facts
                        .losses
                        .push(format!("the files of {}: the history lacks that claim", claim.id));
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Adds the deleted ConfigMaps without which the pods would not start. Secrets and service accounts are only named,
    /// because deleting those is how access is revoked.
    pub(super) async fn add_needed_configuration(&mut self, deleted: &mut Vec<Value>) -> Result<(), Error> {
        let mut workloads = recreate::select(deleted.clone()).objects;
        workloads.extend(self.facts.revert.as_ref().map(|revert| revert.earlier.clone()));
        let mut known: BTreeSet<Id> = deleted.iter().map(Id::of).collect();

        for workload in &workloads {
            for id in references::required(workload).into_iter().filter(|id| known.insert(id.clone())) {
                let Id { kind, namespace, name, .. } = &id;
                let live = match self.cluster.get(&core(kind, namespace, name)).await {
                    Ok(live) if live.as_ref().is_none_or(|live| has_manager(live, recreate::MANAGER)) => live,
                    // The right to change a workload does not include that to read what it uses.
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

    /// Names the cluster-wide objects that went at the same time, as by one `kubectl delete -f`. They do not return
    /// unasked: nothing proves that they belong to the namespace, and they may grant access to the whole cluster.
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
                && !matches!(self.cluster.get(object).await, Ok(Some(_)))
            {
                self.facts
                    .warnings
                    .push(format!("{id} was deleted at the same time, and stays deleted{}", remedy(&id)));
            }
        }
        Ok(())
    }
}

fn remedy(id: &Id) -> String {
    history::undo_command(&id.group, &id.kind, &id.namespace, &id.name)
        .map(|command| format!(". To bring it back, run: {command}"))
        .unwrap_or_default()
}
