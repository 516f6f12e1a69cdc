//! Writes saved files into a volume or host path while no pod uses it.
//!
//! The cluster's status records the work first, so that no backup saves a half-written place. Then the node refuses to
//! mount the place, so the successors of the stopped pods wait, also after a reboot. Only a finished write ends both,
//! or the user's decision to keep the files that were to be moved aside.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use volume_copy::awaited::Hold;

use super::occupied;
use super::options::Options;
use super::source::Restore;
use crate::api::{Api, PODS, VOLUMES, controller, name, namespace, uid};
use crate::files::{Changes, Destination, Files, Selection};
use crate::inventory::writes_to;
use crate::output::say;
use crate::rebind::{self, Journal};
use crate::roots::{HostPath, Root};
use crate::status::Status;
use crate::volumes::{Volume, host_mounts, is_running};

pub struct Target<'a> {
    pub files: Files<'a>,
    pub root: Root,
    /// The identity of the directory or file that must be moved aside first.
    pub occupant: Option<String>,
}

impl Target<'_> {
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
        let Restore { api, lock, source, options, .. } = *restore;
        lock.check()?;
        self.check_links(restore)?;

        self.move_aside(api)?;
        // Also beforehand, so that a repeated command recognizes a half-written directory.
        self.record(restore, selection)?;

        let changes = self.files.restore(&Destination::Node(api, &self.root), selection);
        let changes = changes.with_context(|| format!("cannot restore {}", self.root))?;
        self.record(restore, selection)?;

        source.damaged.set(source.damaged.get() + changes.damaged.count);
        let label = self.root.to_string();
        report(&label, &label, &self.files, &changes, options)
    }

    fn move_aside(&self, api: &Api) -> Result<()> {
        let Target { files, root, occupant: Some(identity) } = self else { return Ok(()) };
        let connection = api.connect(root.node())?;
        let moved =
            volume_copy::client::move_aside(connection, root.path().as_ref(), identity, files.content.bytes)
                .with_context(|| format!("cannot move {root} aside"))?;

        say!("moved {root} to {}, where it stays until you delete it", moved.path.display());
        Ok(())
    }

    /// A few selected files do not make a directory the saved one.
    fn record(&self, restore: &Restore<'_>, selection: &Selection) -> Result<()> {
        let copy =
            restore.source.paths.iter().find(|copy| copy.saved.content.file == self.files.content.file);
        match (&self.root, copy) {
            (Root::Host(host), Some(copy)) if selection.paths.is_empty() => {
                occupied::record(restore.api, copy, host)
            }
            _ => Ok(()),
        }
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

pub fn hold(api: &Api, node: &str, path: &str, hold: Hold) -> Result<()> {
    volume_copy::client::hold(api.connect(node)?, Path::new(path), hold)
        .with_context(|| format!("cannot tell node {node} whether pods may use {path}"))
}

/// The pods that write to one of the targets, or mount it or a part of it.
pub fn users(api: &Api, targets: &[Target<'_>]) -> Result<Vec<Value>> {
    let volumes: Vec<Volume> = api.list(VOLUMES)?.iter().map(Volume::stored).collect();
    let uses = |pod: &Value, root: &Root| {
        let is_within = |path: &str| Path::new(path).starts_with(root.path());
        let mounts = host_mounts(&pod["spec"]).iter().any(|mount| is_within(&mount.path))
            || volumes.iter().any(|volume| is_within(volume.path()) && volume.is_used_by(pod));
        mounts && pod["spec"]["nodeName"] == root.node() || writes_to(pod, root, &[])
    };

    let mut pods = api.list(PODS)?;
    pods.retain(|pod| pod["status"]["phase"] != "Succeeded" && pod["status"]["phase"] != "Failed");
    pods.retain(|pod| targets.iter().any(|target| uses(pod, &target.root)));
    Ok(pods)
}

pub fn write(restore: &Restore<'_>, targets: &[Target<'_>], selection: &Selection, stop: Stop) -> Result<()> {
    let api = restore.api;
    if targets.is_empty() {
        return Ok(());
    }

    targets.iter().try_for_each(|target| target.check_links(restore))?;
    let work = || {
        hold_all(api, targets, selection, stop)?;
        stop_pods(restore, targets, stop)?;
        targets.iter().try_for_each(|target| target.write(restore, selection))?;
        release_all(api, targets)
    };
    work().context("the restore is unfinished, and pods wait for it. Remove the cause and repeat the command")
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

fn hold_all(api: &Api, targets: &[Target<'_>], selection: &Selection, stop: Stop) -> Result<()> {
    let pods = users(api, targets)?;
    if let Some(pod) = pods.iter().find(|pod| controller(pod).is_some_and(|owner| owner["kind"] == "Node")) {
        anyhow::bail!("the static pod {} uses the files. Move its manifest away first", name(pod));
    }

    let mut status = Status::load(api)?;
    for Target { root, .. } in targets {
        let mounts = pods.iter().flat_map(|pod| host_mounts(&pod["spec"]));
        let above = mounts.filter(|mount| {
            mount.is_writable && mount.reaches(root.path()) && Path::new(root.path()).starts_with(&mount.path)
        });

        let was_empty = stop == Stop::RunningPods;
        ensure!(
            !was_empty || status.rewrites.get(&root.key()).is_none_or(|begun| begun.was_empty),
            "{root} is being rolled back. Finish that first, with --claim or --bind-mount"
        );

        let rewrite = status.rewrites.entry(root.key()).or_default();
        rewrite.was_empty = was_empty;
        rewrite.label = root.to_string();
        rewrite.paths = selection.paths.clone();
        rewrite.held.extend(above.map(|mount| mount.path).chain([root.path().to_owned()]));
    }
    status.save(api)?;

    for Target { root, .. } in targets {
        for path in &status.rewrites[&root.key()].held {
            hold(api, root.node(), path, Hold::UntilReleased)?;
        }
    }
    Ok(())
}

fn stop_pods(restore: &Restore<'_>, targets: &[Target<'_>], stop: Stop) -> Result<()> {
    let api = restore.api;
    let mut pods = users(api, targets)?;
    let displaces = targets.iter().any(|target| target.occupant.is_some());
    pods.retain(|pod| stop == Stop::AllPods || displaces || is_running(pod));

    let bare = pods.iter().filter(|pod| controller(pod).is_none()).cloned().collect();
    let mut jobs = crate::projects::running_jobs(api)?;
    jobs.retain(|job| pods.iter().filter_map(controller).any(|owner| owner["uid"] == uid(job)));
    Journal { pods: bare, jobs, ..Journal::default() }.save(api, restore.lock)?;
    for pod in &pods {
        say!("stopping the pod {}/{}. If this command is interrupted, repeat it", namespace(pod), name(pod));
        // Without a grace period, the object would go before its containers.
        api.delete_pod(pod, (pod["spec"]["terminationGracePeriodSeconds"] == 0).then_some(1))?;
    }

    pods.iter().try_for_each(|pod| rebind::await_deletion(api, pod))?;
    rebind::complete(api, restore.lock)
}

fn release_all(api: &Api, targets: &[Target<'_>]) -> Result<()> {
    let mut status = Status::load(api)?;
    for Target { root, .. } in targets {
        for path in status.rewrites.remove(&root.key()).unwrap_or_default().held {
            hold(api, root.node(), &path, Hold::Released)?;
        }
    }
    status.save(api)
}

/// Lets pods use a path that keeps its files, although an earlier restore meant to move them aside.
pub fn release_kept(api: &Api, host: &HostPath) -> Result<()> {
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
