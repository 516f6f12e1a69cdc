//! Gathers the facts about the Secrets and ConfigMaps that exist, and the pods that read them.

use std::collections::BTreeSet;

use history::Category;
use jiff::{SignedDuration, Timestamp};
use recovery::claims::needed_claims;
use recovery::helm::omit_installed_releases;
use recovery::object::{CLAIM, Id, SECRET, core, kind, namespace, uid};
use recovery::references::references;
use recovery::typed::Pod;
use recovery::values::{Live, Versions, differ, has_values, reads};
use serde_json::Value;

use super::{Survey, Target, query};
use crate::error::Error;
use changes::records::names_secrets;
use changes::timeline;

impl Survey<'_> {
    /// Gathers the facts for `--values-from`: reads the Secret or ConfigMap named `copy`, and `target`, which is to get
    /// the values of `copy`. Both must exist, with the same kind and namespace. This needs no history.
    pub(super) async fn read_copy(&mut self, target: &Target, copy: &str) -> Result<(), Error> {
        let kind = match target.kind.to_lowercase().as_str() {
            "cm" | "configmap" | "configmaps" => "ConfigMap",
            other if names_secrets(other) => "Secret",
            _ => return Err(Error::Refused("--values-from is for a Secret or a ConfigMap".into())),
        };
        let source = self.require(core(kind, &target.namespace, copy)).await?;
        let present = self.require(core(kind, &target.namespace, &target.name)).await?;

        self.facts.title = format!("Give {} the values saved in {}:", Id::of(&present), Id::of(&source));
        self.facts.live = Live::read(self.api, [target.namespace.as_str()].into()).await?;
        self.facts.replacement = Some((source, present));
        Ok(())
    }

    async fn require(&self, object: Value) -> Result<Value, Error> {
        let id = Id::of(&object);
        self.get(&object)
            .await?
            .ok_or_else(|| Error::Refused(format!("there is no {id} in {}", id.namespace)))
    }

    pub(super) async fn read_values(&mut self, deleted: &mut Vec<Value>) -> Result<(), Error> {
        let written = deleted.iter().chain(self.facts.reverts.iter().map(|revert| &revert.live));
        let namespaces =
            written.filter(|object| has_values(object) || kind(object) == CLAIM).map(namespace).collect();
        let live = Live::read(self.api, namespaces).await?;

        // A user who names a single Helm record wants it added to the revisions of the installed release.
        if deleted.len() > 1 {
            self.facts.warnings.extend(omit_installed_releases(deleted, &live.objects));
        }

        self.facts.saved_at =
            deleted.iter().map(|object| (Id::of(object), just_before(self.moment))).collect();

        self.read_values_of_claims(deleted, &live).await?;
        self.facts.live = live;
        Ok(())
    }

    /// Adds to `facts.related` the existing pods that use the `deleted` claims, and the deleted Secrets and ConfigMaps
    /// with the names that these pods read. Also adds each client pod, with the deleted version of its Secret. A client
    /// is a pod whose Secret contained an old value of these pods' Secrets and now contains the new value, such as a
    /// password in a URL.
    ///
    /// A claim may be recreated without its workload. Its present pods then show which Secrets go with its data.
    async fn read_values_of_claims(&mut self, deleted: &[Value], live: &Live) -> Result<(), Error> {
        let mut known: BTreeSet<Id> = deleted.iter().map(Id::of).collect();
        let (users, others): (Vec<&Value>, Vec<&Value>) = live
            .pods
            .iter()
            .map(Pod::json)
            .partition(|pod| needed_claims(pod).iter().any(|claim| known.contains(&claim.id)));

        let own = self.earlier_values(&users, live, &mut known).await?;
        let secrets = deleted.iter().chain(own.iter().map(|(saved, _)| saved));
        let changed: Vec<Versions<'_>> = secrets
            .filter(|saved| kind(saved) == SECRET && !users.is_empty())
            .filter_map(|saved| Some(Versions { saved, live: live.find(&Id::of(saved))? }))
            .filter(|versions| differ(versions.saved, versions.live))
            .collect();

        let mut of_clients = Vec::new();
        if !changed.is_empty() {
            of_clients = self.earlier_values(&others, live, &mut known).await?;
            of_clients.retain(|(saved, _)| {
                let client = live.find(&Id::of(saved)).map(|live| Versions { saved, live });
                client.is_some_and(|client| changed.iter().any(|server| client.follows(*server)))
            });
        }

        let is_client = |pod: &&Value| of_clients.iter().any(|(saved, _)| reads(pod, &Id::of(saved)));
        self.facts.related.extend(users.into_iter().chain(others.into_iter().filter(is_client)).cloned());
        for (saved, deletion) in own.into_iter().chain(of_clients) {
            self.facts.saved_at.insert(Id::of(&saved), just_before(deletion));
            self.facts.related.push(saved);
        }
        Ok(())
    }

    /// For each existing Secret or ConfigMap that `pods` use, returns its deleted predecessor of the same name that was
    /// in use at `self.moment`, if any, with the time of its deletion. Skips the objects in `known`, which were handled
    /// already, and adds the others to `known`.
    async fn earlier_values(
        &mut self,
        pods: &[&Value],
        live: &Live,
        known: &mut BTreeSet<Id>,
    ) -> Result<Vec<(Value, Timestamp)>, Error> {
        let ids: Vec<Id> = pods.iter().flat_map(|pod| references(pod)).map(|used| used.id).collect();

        let mut found = Vec::new();
        for id in ids {
            let Some(present) = live.find(&id).filter(|_| known.insert(id.clone())) else { continue };
            let deletions = query(Category::Deletions, &id.kind, &id.namespace, &id.name);
            let entries = match self.records.read(deletions).await {
                // Only administrators can read the earlier values of Secrets.
                Err(changes::Error::Refused(_)) => continue,
                entries => entries?,
            };

            if let Some(saved) = timeline::in_use_at(self.moment, &entries, Some(present))
                && let Some(deletion) = timeline::deletion(&entries, uid(&saved))
            {
                found.push((saved, deletion.time));
            }
        }
        Ok(found)
    }
}

fn just_before(time: Timestamp) -> Timestamp {
    time - SignedDuration::from_millis(1)
}
