//! Plans the host paths that applications need. A path that lacks its files gets them if the user allows that. Until
//! then, its pods wait.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use erased::Sort;
use recovery::holds::writes_to;
use recovery::projects::{Project, malformed_settings};
use recovery::roots::{HostPath, Root};
use recovery::typed::{Namespace, Node, Pod};
use recovery::volumes::{Volume, host_mounts, normalized, serves_machine};
use recovery::workloads::Workload;
use terminal::{command, shell_word};
use volume_copy::HostPathState;
use volume_copy::awaited::Hold;

use super::occupant::Verdict;
use super::{Contents, Planner, Saved, Stored, immovable};
use crate::inventory::inner_disks::is_below;
use crate::inventory::{Objects, State, is_excluded};

/// The host paths in which these pods and templates expect their files, on whichever node they start. A DaemonSet's
/// paths are left out: its pod on a new node begins without files, and waits only where its node's files were saved.
pub fn used_by<'a>(pods: impl IntoIterator<Item = &'a Pod>) -> BTreeSet<String> {
    pods.into_iter().filter(|pod| !pod.is_daemon()).flat_map(data_paths).collect()
}

/// The host paths that a pod mounts for an application's files.
fn data_paths(pod: &Pod) -> impl Iterator<Item = String> {
    host_mounts(pod).into_iter().map(|mount| mount.path).filter(|path| !serves_machine(pod, path))
}

/// The host paths in which the DaemonSets of the restored namespace `stored`, or with `None` those of the `live`
/// cluster, keep each node's own files.
fn of_daemon_sets(live: &Objects, stored: Option<&Stored>) -> BTreeSet<String> {
    let pods: Vec<&Pod> = match stored {
        Some(stored) => stored.workloads.iter().map(|workload| &workload.pod).collect(),
        None => live.templates().collect(),
    };
    pods.into_iter().filter(|pod| pod.is_daemon()).flat_map(data_paths).collect()
}

/// Which pods mount a saved host path after the restore.
#[derive(Clone, Copy, PartialEq)]
enum Users {
    Nobody,
    /// Only a DaemonSet's pods, which have other files on each node.
    Daemons,
    /// Pods that expect the saved files on whichever node they start.
    Workloads,
}

/// The host paths that pods need after the restore, directly or through static volumes. These are the pods of the
/// restored namespace `stored`, or with `None` those of the `live` cluster. Paths that an application's restore handles
/// outside this plan are left out.
pub fn expected(contents: &Contents, live: &Objects, stored: Option<&Stored>) -> BTreeSet<String> {
    let (mut paths, claims) = match stored {
        Some(stored) => {
            (used_by(stored.workloads.iter().filter_map(Workload::pod_with_files)), &stored.claims)
        }
        None => (used_by(live.templates()), &live.claims),
    };

    let is_claimed = |volume: &&Volume| claims.iter().any(|claim| claim.volume_name() == volume.name());
    paths.extend(contents.static_volumes.iter().filter(is_claimed).map(|volume| normalized(volume.path())));
    paths.retain(|path| contents.share.as_ref().is_none_or(|share| !share.settled_paths.contains(path)));
    paths
}

/// Returns until when pods must wait for a host path that is in the state `found`, and that no restore is writing to:
/// until it has files, or until it exists. `None` if they need not wait: the path exists, and either has files or had
/// none in the backup.
pub fn hold_for(contents: &Contents, path: &str, found: &HostPathState) -> Option<Hold> {
    let had_files = contents.paths.iter().any(|saved| saved.place.path == path && saved.bytes > 0);
    match had_files {
        true => (!found.exists || found.is_empty).then_some(Hold::UntilFilled),
        false => (!found.exists).then_some(Hold::UntilPresent),
    }
}

impl Planner<'_> {
    pub(super) fn add_host_paths(&mut self, stored: Option<&Stored>) -> Result<()> {
        let Planner { contents, facts, request, .. } = *self;
        let expected = expected(contents, &facts.live, stored);
        let per_node = &of_daemon_sets(&facts.live, stored) - &expected;

        let returning = stored.iter().flat_map(|stored| &stored.namespaces);
        let returning =
            returning.filter(|scope| self.plan.created.contains(&recovery::object::Id::of(scope.json())));
        let scopes: Vec<&Namespace> = facts
            .live
            .namespaces
            .iter()
            .filter(|scope| request.covers(scope.name()))
            .chain(returning)
            .collect();

        let mut seen = BTreeSet::new();
        for scope in scopes {
            let pinned = self.add_project(scope)?;
            for saved in contents
                .paths_in(scope.name())
                .filter(|saved| !request.is_copy() && seen.insert(&saved.place))
            {
                let users = match &saved.place.path {
                    path if expected.contains(path) => Users::Workloads,
                    path if per_node.contains(path) => Users::Daemons,
                    _ => Users::Nobody,
                };
                self.add_saved_path(saved, pinned.as_deref(), users)?;
            }
        }

        self.plan.paths.order_by(|(_, a), (_, b)| a.cmp(b));
        self.settle_nested_paths();
        self.skip_paths_within_held();
        self.settle_kept_paths();
        per_node.iter().for_each(|path| self.release_without_own_files(path));

        for live in contents.static_volumes.iter().filter_map(|volume| facts.volume(volume.name())) {
            let volume = Volume::stored(live);
            if request.covers(volume.claim().0) {
                let moved = self.relocated(&volume)?;
                self.plan.moved_volumes.extend(moved);
            }
        }

        contents.denied.iter().for_each(|(path, owner)| self.add_denied_path(path, owner));
        for path in &expected {
            let is_settled =
                seen.iter().any(|place| place.path == *path) || contents.denied.contains_key(path);
            self.add_holds(path, is_settled, stored);
        }
        Ok(())
    }

    /// Reports a host path that the namespace may not get from the backup, because it was saved for the namespace
    /// `owner`. The restore does not write the path, so it counts as unresolved unless its files are still there.
    fn add_denied_path(&mut self, path: &str, owner: &str) {
        let Planner { contents, facts, request, .. } = *self;
        let has_files = |saved: &Saved<HostPath>| {
            let mut states = facts.paths.iter().filter(|(host, found)| host.path == path && !found.is_held);
            states.any(|(host, found)| match facts.verdict(saved, host, found) {
                Verdict::Vacant => false,
                Verdict::Foreign => request.keeps(host),
                Verdict::Same | Verdict::Edited | Verdict::Equivalent => true,
            })
        };

        if !request.is_copy() && contents.paths.iter().filter(|saved| saved.place.path == path).all(has_files)
        {
            self.plan.notes.push(format!("{path} exists, and keeps the files that it has"));
        } else {
            self.plan.unresolved.push(format!(
                "{path} is left out, because no pod of this namespace had mounted it at the backup. To get its files, \
                 restore with {}", command!("--namespace", owner, "--bind-mount", path, "--to-dir DIR")
            ));
        }
    }

    /// Adds the Compose project in the namespace `scope` to the plan, and returns the node on which the project will
    /// run. `None` if the namespace has no project that is tied to a node.
    fn add_project(&mut self, scope: &Namespace) -> Result<Option<String>> {
        let project = match Project::read(&scope.metadata) {
            Ok(project) => project.unwrap_or_default(),
            Err(error) => {
                self.plan.warnings.push(format!(
                    "{} is not restored as a Compose project, because in the backup {}",
                    scope.name(),
                    malformed_settings(&error)
                ));
                return Ok(None);
            }
        };

        self.plan.compose_files.extend(project.compose_file().map(str::to_owned));
        self.plan.project_files.extend(project.files.iter().cloned());

        let Some(node) = project.node else { return Ok(None) };
        if self.facts.node(&node).is_some() {
            return Ok(Some(node));
        }

        let node = self.target(&node)?.name().to_owned();
        self.plan.moved_projects.push((scope.name().to_owned(), node.clone()));
        Ok(Some(node))
    }

    /// Returns a saved static volume rewritten for another node, if none of the nodes that it allows is left. `None` if
    /// the volume can stay, or if the backup lacks its host path.
    pub(super) fn relocated(&self, volume: &Volume) -> Result<Option<Volume>> {
        let has_node = self.facts.live.nodes.iter().any(|node| volume.may_be_on(node));
        match self.contents.path_of(volume.name()).filter(|_| !has_node) {
            Some(saved) => Ok(Some(volume.placed(self.target(&saved.place.node)?, Path::new(volume.path())))),
            None => Ok(None),
        }
    }

    /// Plans whether one saved host path is written, kept or reported. `pinned` is the node of the path's Compose
    /// project. A path that may not be written is a failure if it has `users`, and otherwise only a note.
    fn add_saved_path(&mut self, saved: &Saved<HostPath>, pinned: Option<&str>, users: Users) -> Result<()> {
        let is_needed = users != Users::Nobody;
        let Planner { contents, facts, request, .. } = *self;
        let HostPath { node: former, path } = &saved.place;
        let present = facts.node(former).map(Node::name);
        // The files that no pod mounts do not move with their project.
        let preferred = if is_needed { pinned.or(present) } else { present.or(pinned) };
        let node = match preferred {
            Some(node) => node,
            None => self.target(former)?.name(),
        };
        let target = HostPath { node: node.to_owned(), path: path.clone() };

        let Some(found) = facts.paths.get(&target) else {
            self.add_unknown(path, node);
            self.plan.blocked.insert(target);
            return Ok(());
        };

        let has_rival = contents.paths.iter().any(|other| other.place == target)
            || self.plan.paths.iter().any(|(_, other)| *other == target);
        if target != saved.place && has_rival && users == Users::Daemons {
            self.plan.notes.push(format!(
                "{} stays in the backup, because its node is gone, and {node} has the DaemonSet's files of its own. To \
                 get it, restore with {}",
                saved.place,
                command!("--bind-mount", saved.place, "--to-dir DIR")
            ));
            return Ok(());
        }
        if target != saved.place && has_rival {
            self.plan
                .unresolved
                .push(format!("{}: {node} needs that path for other files. Use --to", saved.place));
            return Ok(());
        }

        let verdict = facts.verdict(saved, &target, found);
        // A hold alone does not show an unfinished restore, because the hold may be on a directory above.
        let is_unfinished = found.is_held && facts.unfinished.contains(&target.key());
        let stays = match verdict {
            Verdict::Vacant => false,
            Verdict::Same | Verdict::Edited => !is_unfinished,
            Verdict::Equivalent => !is_unfinished || request.keeps(&target),
            Verdict::Foreign => request.keeps(&target),
        };
        tracing::debug!(%target, ?verdict, is_unfinished, stays, "judged the files in a host path");

        if users == Users::Daemons && verdict == Verdict::Vacant && !found.is_held {
            self.plan.holds.extend(hold_for(contents, path, found).map(|hold| (target.clone(), hold)));
        }

        if stays {
            let pair = (saved.place.clone(), target.clone());
            self.plan.adopted.extend(facts.equal.get(&pair).cloned());
            self.plan.kept.push((target, verdict));
        } else if verdict == Verdict::Foreign {
            self.displace(saved, target, found, is_needed);
        } else if request.allows(path) {
            self.plan.paths.push((saved.clone(), target));
        } else if is_needed {
            self.plan.withheld.push(path.clone());
        } else {
            self.plan
                .notes
                .push(format!("{target} is missing. To restore it, add --host-paths={}", shell_word(path)));
        }
        Ok(())
    }

    /// Plans to move aside the other files at `target` and to write the saved files, or reports why that cannot be
    /// done. `is_needed` is true if pods mount the path after the restore. If they do not, and `--host-paths` does not
    /// allow the path, the report is only a note and does not fail the restore.
    fn displace(
        &mut self,
        saved: &Saved<HostPath>,
        target: HostPath,
        found: &HostPathState,
        is_needed: bool,
    ) {
        let path = &target.path;
        let is_allowed = self.request.allows(path);
        let problems = if is_needed || is_allowed { &mut self.plan.unresolved } else { &mut self.plan.notes };

        if let Some(why) = self.facts.immovable.get(&target) {
            problems.push(immovable(&target, why));
            self.block(target);
        } else if !is_allowed {
            problems.push(format!(
                "{target} has other files than the backup. To move them aside, add --host-paths={0}. To keep them, \
                 add --keep-path {0}", shell_word(path)
            ));
            self.block(target);
        } else {
            self.plan.displaced.insert(target.clone(), found.identity.clone().unwrap_or_default());
            self.plan.paths.push((saved.clone(), target));
        }
    }

    /// Records that a host path is left with other files than the backup's. In the restore of a whole cluster, pods
    /// also wait for the path if the request allows writing it, because the cluster must not start its applications on
    /// those files.
    fn block(&mut self, host: HostPath) {
        if self.request.is_whole_cluster() && self.request.allows(&host.path) {
            self.plan.holds.push((host.clone(), Hold::UntilReleased));
        }
        self.plan.blocked.insert(host);
    }

    /// Adjusts the plan for paths within a directory that is moved aside, since the directory takes along all that is
    /// in it. If an inner path must stay, the directory is not moved.
    fn settle_nested_paths(&mut self) {
        for outer in self.plan.displaced.clone().into_keys() {
            let plan = &mut self.plan;
            let is_inner = |host: &HostPath| host.node == outer.node && is_below(&host.path, &outer.path);
            let original =
                plan.kept.iter().find(|(host, verdict)| is_inner(host) && *verdict == Verdict::Same);
            let staying =
                original.map(|(host, _)| host.path.as_str()).or(self.request.kept_within(&outer.path));

            if let Some(inner) = staying {
                plan.unresolved.push(immovable(&outer, &format!("it contains {inner}, which stays")));
                plan.displaced.remove(&outer);
                plan.paths.retain(|(_, target)| *target != outer);
                self.block(outer);
            } else {
                plan.displaced.retain(|host, _| !is_inner(host));
                plan.kept.retain(|(host, _)| !is_inner(host));
            }
        }
    }

    /// Drops the planned writes within a directory that must stay held (closed to pods). The end of a write also
    /// releases the mounts above its path, and so would release that directory.
    fn skip_paths_within_held(&mut self) {
        let plan = &mut self.plan;
        for (outer, _) in plan.holds.iter().filter(|(_, hold)| *hold == Hold::UntilReleased) {
            let within = plan
                .paths
                .extract_if(.., |(_, host)| host.node == outer.node && is_below(&host.path, &outer.path));
            for (_, inner) in within {
                plan.unresolved.push(format!("{inner} waits for the restore of {}", outer.path));
                plan.displaced.remove(&inner);
                plan.blocked.insert(inner);
            }
        }
    }

    fn settle_kept_paths(&mut self) {
        for (host, verdict) in &self.plan.kept {
            self.plan.notes.push(match verdict {
                Verdict::Edited => format!(
                    "{host} was replaced since the backup, and stays as it is. For the saved file, use {}",
                    command!("--bind-mount", host.path)
                ),
                _ => format!("{host} exists, and keeps the files that it has"),
            });
            if self.facts.paths[host].is_held {
                self.plan.released.push(host.clone());
            }
        }
    }

    /// Lets a DaemonSet's pod start on this machine if the backup has `path` only for other nodes. A whole cluster's
    /// restore has made pods wait for every saved path, before it knew which nodes are lost.
    fn release_without_own_files(&mut self, path: &str) {
        let Planner { contents, facts, request, .. } = *self;
        let host = HostPath { node: facts.own_node.clone(), path: path.to_owned() };

        let mut copies = contents.paths.iter().filter(|saved| saved.place.path == path).peekable();
        let is_for_others = copies.peek().is_some()
            && copies.all(|saved| saved.place != host && facts.node(&saved.place.node).is_some());
        if request.is_whole_cluster()
            && is_for_others
            && facts.paths.get(&host).is_some_and(|found| !found.exists || found.is_empty)
        {
            self.plan.released.push(host);
        }
    }

    /// Plans holds (marks that make pods wait) for `path` on each node that lacks it, because a pod may start on any
    /// node. Does nothing if a running pod writes to the path already. `is_settled` is true if the plan already writes,
    /// keeps or reports the path. Otherwise, this also reports the path. `stored` is the restored namespace, if there
    /// is one.
    fn add_holds(&mut self, path: &str, is_settled: bool, stored: Option<&Stored>) {
        let Planner { contents, facts, .. } = *self;
        let states = || facts.paths.iter().filter(|(host, _)| host.path == path);
        let is_in_use = |host: &HostPath| {
            let root = Root::Host(host.clone());
            facts
                .live
                .pods
                .iter()
                .any(|pod| pod.is_running() && writes_to(pod, &root, &contents.static_volumes))
        };
        // An application that runs has its files, or has emptied the directory itself.
        if states().any(|(host, found)| found.exists && !found.is_held && is_in_use(host)) {
            return;
        }

        for (host, found) in states().filter(|(_, found)| !found.is_held) {
            self.plan.holds.extend(hold_for(contents, path, found).map(|hold| (host.clone(), hold)));
        }

        let is_saved = contents.paths.iter().any(|saved| saved.place.path == path);
        if is_settled || is_saved && self.plan.paths.iter().any(|(_, outer)| is_below(path, &outer.path)) {
            return;
        }

        let why = if is_saved { "was saved for another namespace" } else { "is not in the backup" };
        if states().any(|(_, found)| hold_for(contents, path, found).is_none()) {
            self.plan.notes.push(format!("{path} {why}; its pods get the files that are there now"));
            return;
        }

        let was_excluded = contents.inventory.iter().any(|entry| {
            matches!(entry.state, State::Excluded(_))
                && entry.host.as_ref().is_some_and(|host| host.path == path)
        });
        let may_be_kept = facts.kept_nodes.iter().any(|node| facts.silent.contains_key(node));
        let is_accepted = was_excluded || may_be_kept || self.is_excluded_by_annotation(path, stored);
        let list = if is_accepted { &mut self.plan.notes } else { &mut self.plan.unresolved };
        let advice = if is_saved {
            "Restore that namespace with --host-paths"
        } else {
            "Move your own copy there, or create it"
        };
        list.push(format!("{path} {why}, and its pods wait for it. {advice}"));
    }

    /// Whether a pod or template that uses `path`, or its namespace, has an annotation that excludes the path from
    /// backups. The annotations decide, because the inventory does not list the paths that pods only read.
    fn is_excluded_by_annotation(&self, path: &str, stored: Option<&Stored>) -> bool {
        let live = &self.facts.live;
        let scopes = live.namespaces.iter().chain(stored.into_iter().flat_map(|stored| &stored.namespaces));
        let returning =
            stored.into_iter().flat_map(|stored| &stored.workloads).filter_map(Workload::pod_with_files);

        returning.chain(live.templates()).filter(|user| used_by([*user]).contains(path)).any(|user| {
            let own =
                scopes.clone().filter(|scope| scope.name() == user.namespace()).map(|scope| &scope.metadata);
            is_excluded(&Vec::from_iter(own.chain([&user.metadata])), path)
        })
    }
}
