//! Writes saved files into a volume or host path while no pod uses it.
//!
//! The cluster's status records the work first, so that no backup saves a half-written place. Then the node refuses to
//! mount the place, so the successors of the stopped pods wait, also after a reboot. Only a finished write ends both,
//! or the user's decision to keep the files that were to be moved aside.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use recovery::connection::Connection;
use recovery::mounts::{self, Mount};
use recovery::pods::stop_all;
use recovery::projects::Project;
use recovery::rebind::{self, Journal, patch_volume};
use recovery::roots::{HostPath, Root};
use recovery::say;
use recovery::typed::{Claim, Namespace, PersistentVolume, Pod};
use recovery::volumes::{Volume, host_mounts};
use recovery::wait::Wait;
use serde_json::json;
use volume_copy::awaited::Hold;
use volume_copy::{aside, client};

use super::occupied;
use super::options::Options;
use super::plan::occupant::{path_receipt, volume_receipt};
use super::source::{RESTORED_FROM, Restore};
use crate::files::{Changes, Destination, Files, Selection};
use crate::inventory::writes_to;
use crate::status::Status;

#[derive(Clone)]
pub struct Target<'a> {
    pub files: Files<'a>,
    pub root: Root,
    /// The identity of the directory or file that must be moved aside first.
    pub occupant: Option<String>,
}

/// Selects all saved files, and none that the place has besides.
pub fn everything() -> Selection {
    Selection { remove_extra: true, ..Selection::default() }
}

/// Whether a claim still exists once its pods are stopped.
pub fn outlasts_pods(claim: &Claim) -> bool {
    !claim.is_terminating() && !claim.is_controlled_by("Pod")
}

impl Target<'_> {
    /// Its node keeps what is replaced, unless the user does without that.
    pub fn destination<'a>(&'a self, restore: &Restore<'a>) -> Destination<'a> {
        match restore.options.overwrite {
            true => Destination::Node(restore.api, &self.root),
            false => Destination::NodeWithTrash(restore.api, &self.root),
        }
    }

    /// A pod may have put a link into a host path, to have files written where the user has not allowed it.
    pub fn check_links(&self, restore: &Restore<'_>) -> Result<()> {
        let Root::Host(host) = &self.root else { return Ok(()) };
        let real = super::survey::find(restore.api, host)?.real_path.to_string_lossy().into_owned();
        ensure!(
            real == host.path || restore.options.allows(&real),
            "{host} leads to {real:?}. If that is right, name it in --host-paths"
        );
        Ok(())
    }

    /// Writes the files that differ, whatever pods do.
    pub fn write(&self, restore: &Restore<'_>, selection: &Selection) -> Result<()> {
        let Restore { lock, source, options, .. } = *restore;
        lock.check()?;
        self.check_links(restore)?;

        self.move_aside(restore)?;
        // Also beforehand, so that a repeated command recognizes a half-written directory. A rollback needs no such
        // proof, and its replaced files keep the earlier receipt.
        if !selection.remove_extra {
            self.record(restore, selection)?;
        }

        let changes = self.files.restore(&self.destination(restore), selection);
        let changes = changes.with_context(|| format!("cannot restore {}", self.root))?;
        self.finish_keeping(restore)?;
        self.record(restore, selection)?;

        source.damaged.set(source.damaged.get() + changes.damaged.count);
        let label = self.root.to_string();
        report(&label, &label, &self.files, &changes, options)?;
        self.advise_compose(restore)
    }

    /// Only `compose up` reads a project's Compose files and files of variables.
    fn advise_compose(&self, restore: &Restore<'_>) -> Result<()> {
        let Root::Host(host) = &self.root else { return Ok(()) };
        // A whole cluster returns with the objects that were made from those files.
        if restore.options.is_whole_cluster {
            return Ok(());
        }

        for project in restore
            .api
            .list_all::<Namespace>()
            .wait()?
            .iter()
            .filter_map(|scope| Project::of(&scope.metadata))
        {
            if project.files.iter().any(|file| Path::new(file).starts_with(&host.path)) {
                let command = application::advice::isopod("compose up");
                say!(
                    "note: to apply the settings in {}, run in {}: {command}",
                    host.path,
                    project.directory().display()
                );
            }
        }
        Ok(())
    }

    fn finish_keeping(&self, restore: &Restore<'_>) -> Result<()> {
        let root = &self.root;
        let kept = match client::finish_keeping(restore.api.connect(root.node())?, root.place()) {
            // Such a node has refused to replace files, unless `--overwrite` was given.
            Err(error) if error.kind() == std::io::ErrorKind::Unsupported => Vec::new(),
            kept => {
                kept.with_context(|| format!("cannot put the replaced files of {root} into the trash"))?
            }
        };

        let mut names = kept.iter().map(|kept| kept.short_name().to_owned());
        restore.source.replaced.borrow_mut().extend(names.next());
        for name in names {
            say!("note: the trash also has {name}, with files of {root} from between the attempts");
        }
        Ok(())
    }

    fn move_aside(&self, restore: &Restore<'_>) -> Result<()> {
        let Target { files, root, occupant: Some(identity) } = self else { return Ok(()) };
        let connection = restore.api.connect(root.node())?;
        let moved = client::move_aside(connection, root.path().as_ref(), identity, files.content.bytes)
            .with_context(|| format!("cannot move {root} aside"))?;

        say!("moved {root} to {}, where it stays until you delete it", moved.path.display());
        restore.source.replaced.borrow_mut().extend(aside::name_at(&moved.path).map(str::to_owned));
        Ok(())
    }

    /// A few selected files do not make a directory the saved one.
    fn record(&self, restore: &Restore<'_>, selection: &Selection) -> Result<()> {
        let Restore { api, source, .. } = *restore;
        let file = &self.files.content.file;
        if !selection.paths.is_empty() {
            return Ok(());
        }

        if let Some(volume) = self.root.mounted() {
            let mount = Mount::find(api, volume.clone())?.context("the volume is no longer mounted")?;
            let receipt = path_receipt(self.files.content.identity.as_deref(), &mount.identity());
            return mounts::set_receipt(api, volume, Some(receipt));
        }
        if let Root::Host(host) = &self.root {
            let copy = source.paths.iter().find(|copy| copy.saved.content.file == *file);
            return copy.map_or(Ok(()), |copy| occupied::record(api, copy, host));
        }
        if let Some(copy) = source.copies.iter().find(|copy| copy.saved.content.file == *file) {
            let receipt = volume_receipt(&source.backup.name, copy.saved.volume.name());
            let is_recorded =
                client::set_receipt(api.connect(self.root.node())?, self.root.place(), &receipt)?;

            // An older node keeps no receipts, and without one a repeated restore would overwrite the files again.
            if !is_recorded && let Root::Volume(volume) = &self.root {
                let patch = json!({"metadata": {"annotations": {RESTORED_FROM: receipt}}});
                patch_volume(api, volume.name(), patch)?;
            }
        }
        Ok(())
    }

    /// Reads the selected files, unless the restore would go on without the damaged ones anyway.
    pub fn verify(&self, selection: &Selection, options: &Options) -> Result<()> {
        if !options.partial {
            let damaged = self.files.check_selected(selection)?;
            ensure!(
                damaged.count == 0,
                "the backup of {} has damaged files: {damaged}. To restore the rest, add --partial",
                self.root
            );
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq)]
pub enum Stop {
    AllPods,
    /// For a place that lacks its files. The other pods are waiting for it, unless other files are there.
    RunningPods,
}

pub fn hold(api: &Connection, node: &str, path: &str, hold: Hold) -> Result<()> {
    client::hold(api.connect(node)?, Path::new(path), hold)
        .with_context(|| format!("cannot tell node {node} whether pods may use {path}"))
}

/// Whether pods wait for the place to get its files.
pub fn is_held(api: &Connection, root: &Root) -> Result<bool> {
    Ok(match root.mounted() {
        Some(volume) => mounts::is_restoring(&mounts::claim_of(api, volume)?),
        None => super::survey::find(api, &root.location())?.is_held,
    })
}

/// The pods that write to one of the targets, or mount it or a part of it.
pub fn users(api: &Connection, targets: &[Target<'_>]) -> Result<Vec<Pod>> {
    users_of(api, &Vec::from_iter(targets.iter().map(|target| &target.root)))
}

/// As [`users`], for any places.
pub fn users_of(api: &Connection, roots: &[&Root]) -> Result<Vec<Pod>> {
    let volumes: Vec<Volume> =
        api.list_all::<PersistentVolume>().wait()?.iter().map(Volume::stored).collect();
    let uses = |pod: &Pod, root: &Root| {
        if let Some(volume) = root.mounted() {
            return volume.is_used_by(pod) && !mounts::is_holder(pod);
        }

        let is_within = |path: &str| Path::new(path).starts_with(root.path());
        let mounts = host_mounts(pod).iter().any(|mount| is_within(&mount.path))
            || volumes.iter().any(|volume| is_within(volume.path()) && volume.is_used_by(pod));
        mounts && pod.is_on(root.node()) || writes_to(pod, root, &[])
    };

    let mut pods = api.list_all::<Pod>().wait()?;
    pods.retain(|pod| !pod.has_ended());
    pods.retain(|pod| roots.iter().any(|root| uses(pod, root)));
    Ok(pods)
}

pub fn write(restore: &Restore<'_>, targets: &[Target<'_>], selection: &Selection, stop: Stop) -> Result<()> {
    write_after(restore, targets, selection, stop, &|| Ok(()))
}

/// As [`write`], with a step between the end of the pods and the first write.
pub fn write_after(
    restore: &Restore<'_>,
    targets: &[Target<'_>],
    selection: &Selection,
    stop: Stop,
    while_stopped: &dyn Fn() -> Result<()>,
) -> Result<()> {
    let api = restore.api;
    if targets.is_empty() {
        return Ok(());
    }

    targets.iter().try_for_each(|target| target.check_links(restore))?;
    mounts::check_nodes(api, targets.iter().map(|target| &target.root))?;
    let work = || {
        hold_all(restore, targets, selection, stop)?;
        stop_pods(restore, targets, stop)?;
        while_stopped()?;
        mounted(targets).try_for_each(|volume| mounts::await_handover(api, volume))?;
        targets.iter().try_for_each(|target| target.write(restore, selection))?;
        release_all(api, targets)
    };
    work().context("the restore is unfinished, and pods wait for it. Remove the cause and repeat the command")
}

fn mounted<'a>(targets: &'a [Target<'_>]) -> impl Iterator<Item = &'a Volume> {
    targets.iter().filter_map(|target| target.root.mounted())
}

/// Fails if files were damaged, unless the user accepts that. They were saved from `origin`, and went to `label`.
pub fn report(
    origin: &str,
    label: &str,
    files: &Files<'_>,
    changes: &Changes,
    options: &Options,
) -> Result<()> {
    if changes.damaged.count > 0 {
        options.tolerate::<()>(Err(anyhow::anyhow!(
            "the backup of {origin} has damaged files: {}",
            changes.damaged
        )))?;
    }
    if let Some(why) = &files.content.report.inconsistent {
        say!("warning: the copy of {origin} is not consistent: {why}");
    }

    let extent = if changes.damaged.count > 0 { " in part" } else { "" };
    say!(
        "restored {label}{extent}: {}, as of {}",
        terminal::size(changes.bytes),
        files.backup.began.strftime("%F %R UTC")
    );
    Ok(())
}

/// Deleting a static pod's object would not stop it.
pub fn refuse_static_pods(pods: &[Pod]) -> Result<()> {
    if let Some(pod) = pods.iter().find(|pod| pod.is_controlled_by("Node")) {
        anyhow::bail!("the static pod {} uses the files. Move its manifest away first", pod.name());
    }
    Ok(())
}

/// The place's own path, and those above it through which the pods can write to it.
pub fn paths_to_hold(root: &Root, pods: &[Pod]) -> Vec<String> {
    if root.mounted().is_some() {
        return Vec::new();
    }

    let mounts = pods.iter().flat_map(host_mounts);
    let above = mounts.filter(|mount| {
        mount.is_writable && mount.reaches(root.path()) && Path::new(root.path()).starts_with(&mount.path)
    });
    above.map(|mount| mount.path).chain([root.path().to_owned()]).collect()
}

fn hold_all(restore: &Restore<'_>, targets: &[Target<'_>], selection: &Selection, stop: Stop) -> Result<()> {
    let api = restore.api;
    let pods = users(api, targets)?;
    refuse_static_pods(&pods)?;

    let mut status = Status::load(api)?;
    for Target { root, .. } in targets {
        let was_empty = stop == Stop::RunningPods;
        ensure!(
            !was_empty || status.rewrites.get(&root.key()).is_none_or(|begun| begun.was_empty),
            "{root} is being rolled back. Finish that first, with --claim or --bind-mount"
        );

        let rewrite = status.rewrites.entry(root.key()).or_default();
        rewrite.was_empty = was_empty;
        rewrite.label = root.to_string();
        rewrite.arguments = restore.options.arguments(&restore.source.backup.name);
        rewrite.paths = selection.paths.clone();
        rewrite.held.extend(paths_to_hold(root, &pods));
    }
    status.save(api)?;

    for Target { root, .. } in targets {
        for path in &status.rewrites[&root.key()].held {
            hold(api, root.node(), path, Hold::UntilReleased)?;
        }
    }
    mounted(targets).try_for_each(|volume| mounts::set_restoring(api, volume.claim(), true))
}

fn stop_pods(restore: &Restore<'_>, targets: &[Target<'_>], stop: Stop) -> Result<()> {
    let api = restore.api;
    let mut pods = users(api, targets)?;
    let displaces = targets.iter().any(|target| target.occupant.is_some());
    pods.retain(|pod| stop == Stop::AllPods || displaces || pod.is_running());

    journal_for(api, &pods)?.save(api, restore.lock)?;
    stop_all(api, restore.check, &pods)?;
    rebind::complete(api, restore.lock)
}

/// What no controller would create again after the deletion of these pods.
pub fn journal_for(api: &Connection, pods: &[Pod]) -> Result<Journal> {
    let bare = pods.iter().filter(|pod| pod.controller().is_none()).cloned().collect();
    let mut jobs = recovery::projects::running_jobs(api)?;
    jobs.retain(|job| pods.iter().filter_map(Pod::controller).any(|owner| owner.uid == job.uid()));
    Ok(Journal { pods: bare, jobs, ..Journal::default() })
}

fn release_all(api: &Connection, targets: &[Target<'_>]) -> Result<()> {
    let mut status = Status::load(api)?;
    for Target { root, .. } in targets {
        status.refills.remove(&root.key());
        for path in status.rewrites.remove(&root.key()).unwrap_or_default().held {
            hold(api, root.node(), &path, Hold::Released)?;
        }
    }
    status.save(api)?;

    // Last, because a repeated restore would write an unfinished volume again, whatever pods have put there.
    mounted(targets).try_for_each(|volume| mounts::set_restoring(api, volume.claim(), false))
}

/// Lets pods use a path that keeps its files, although an earlier restore meant to move them aside.
pub fn release_kept(api: &Connection, host: &HostPath) -> Result<()> {
    let mut status = Status::load(api)?;
    for path in abandon(&mut status, host) {
        hold(api, &host.node, &path, Hold::Released)?;
    }
    status.save(api)
}

/// Forgets the restore of `host`, unless it is a rollback, whose files are half written. Returns the paths that no
/// restore holds any longer.
fn abandon(status: &mut Status, host: &HostPath) -> BTreeSet<String> {
    let key = host.key();
    let mut paths = BTreeSet::from([host.path.clone()]);
    if status.rewrites.get(&key).is_some_and(|begun| begun.was_empty) {
        paths.extend(status.rewrites.remove(&key).unwrap_or_default().held);
    }

    paths.retain(|path| !status.rewrites.values().any(|other| other.held.contains(path)));
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Rewrite;

    #[test]
    fn keeping_a_path_ends_its_displacement_but_no_rollback_or_other_restore() {
        let host = HostPath { node: "a".into(), path: "/srv/data".into() };
        for (key, was_empty, released_and_left) in
            [(host.key(), true, [2, 0]), (host.key(), false, [0, 1]), ("other".into(), true, [0, 1])]
        {
            let held = ["/srv".to_owned(), host.path.clone()].into();
            let mut status = Status::default();
            status.rewrites.insert(key, Rewrite { was_empty, held, ..Rewrite::default() });

            assert_eq!([abandon(&mut status, &host).len(), status.rewrites.len()], released_and_left);
        }
    }
}
