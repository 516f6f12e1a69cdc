//! Gives a claim or host path files from its node's trash, for `isopod undo` and `isopod trash restore`.
//!
//! It needs no repository, and runs on any machine. The node records the work, and refuses backups and restores of a
//! half-changed place. No claim is deleted and no workload is scaled, so a controller that deploys them has nothing to undo.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use application::advice;
use application::check::Check;
use recovery::connection::Connection;
use recovery::mounts::{self, Holder, Mount};
use recovery::pods::stop_all;
use recovery::rebind;
use recovery::rebind::find_claim;
use recovery::roots::{HostPath, Root};
use recovery::say;
use recovery::typed::{PersistentVolume, Pod};
use recovery::volumes::Volume;
use recovery::wait::Wait;
use serde_json::Value;
use terminal::command;
use volume_copy::aside::{BringBack, Replaced, Stage};
use volume_copy::awaited::Hold;
use volume_copy::client;

use super::in_place;
use super::plan::occupant::{Verdict, judge_directory};
use crate::status::{Refill, Status};

/// Files in a node's trash, and the place that gets them. The node has confirmed that they fit.
pub struct Return {
    root: Root,
    request: BringBack,
    files: Replaced,
}

impl Return {
    /// For replaced files of a host path.
    pub fn to_host_path(api: &Connection, node: &str, name: &str, path: &str) -> Result<Return> {
        Return::new(api, name, Root::Host(HostPath { node: node.into(), path: path.into() }))
    }

    /// For replaced files of a CSI or NFS volume.
    pub fn to_mounted(api: &Connection, node: &str, name: &str, volume: &str) -> Result<Return> {
        let volume = find_volume(api, node, volume)?
            .with_context(|| format!("{name} was deleted with the volume {volume}"))?;
        ensure!(
            in_place::outlasts_pods(&mounts::claim_of(api, &volume)?),
            "the claim {volume} would be deleted as soon as its pods stop"
        );

        let _holders = mount_all(api, [&volume])?;
        Return::new(api, name, Root::Volume(volume))
    }

    /// For a deleted volume's `directory`, or replaced files. `None` unless the claim has another `local-path` volume.
    pub fn to_claim(
        api: &Connection,
        node: &str,
        directory: &str,
        scope: &str,
        claim: &str,
    ) -> Result<Option<Return>> {
        let live = find_claim(api, (scope, claim))?.filter(|live| live.phase() == "Bound");
        let Some(live) = live else { return Ok(None) };
        let bound = api.get_object(None, live.volume_name()).wait()?;
        let Some(volume) =
            Volume::of(&bound).filter(|volume| judge_directory(volume, directory) == Verdict::Foreign)
        else {
            return Ok(None);
        };

        ensure!(
            in_place::outlasts_pods(&live),
            "the claim {volume} would be deleted as soon as its pods stop"
        );
        ensure!(volume.node() == node, "{}", advice::move_claim(scope, claim, node));
        Return::new(api, directory, Root::Volume(volume)).map(Some)
    }

    fn new(api: &Connection, name: &str, root: Root) -> Result<Return> {
        let keeps_source = api
            .list_all::<PersistentVolume>()
            .wait()?
            .iter()
            .filter_map(Volume::of)
            .any(|other| other.directory() == name);
        let request = BringBack {
            name: name.into(),
            place: root.place(),
            keeps_source,
            refuses_mix: false,
            held: Vec::new(),
        };
        Ok(Return { files: check_fit(api, &root, &request)?, root, request })
    }

    /// Fails, now and once the pods have stopped, if the place would get a mix of two states.
    pub fn refuse_mix(&mut self, api: &Connection) -> Result<()> {
        self.request.refuses_mix = true;
        if self.files.is_exact {
            return Ok(());
        }

        let _holders = mount_all(api, self.root.mounted())?;
        check_fit(api, &self.root, &self.request).map(drop)
    }

    /// Whether an interrupted command has left pods waiting for the place.
    pub fn is_awaited(&self, api: &Connection) -> Result<bool> {
        in_place::is_held(api, &self.root)
    }
}

fn check_fit(api: &Connection, root: &Root, request: &BringBack) -> Result<Replaced> {
    if let Root::Volume(volume) = root
        && root.mounted().is_none()
    {
        let live = api.get_object::<PersistentVolume>(None, volume.name()).wait()?;
        ensure!(live.path() == volume.path(), "{root} has moved meanwhile. Repeat the command");
    }
    let files = client::check_bring_back(api.connect(root.node())?, request)
        .with_context(|| format!("cannot bring back the files of {root}"))?;

    // Only the files that a restore has displaced can take back its unfinished work.
    ensure!(
        files.stage != Stage::Kept || !Status::load(api)?.rewrites.contains_key(&root.key()),
        "a restore of {root} is unfinished. Repeat that first"
    );
    Ok(files)
}

fn find_volume(api: &Connection, node: &str, volume: &str) -> Result<Option<Volume>> {
    let live = api.find_object(None, volume).wait()?;
    Ok(live.map(|live| Volume::stored(&live).mounted_on(Some(node))))
}

/// Mounts each volume on the node that has the record of its replaced files.
fn mount_all<'a, 'v>(
    api: &'a Connection,
    volumes: impl IntoIterator<Item = &'v Volume>,
) -> Result<Vec<Holder<'a>>> {
    let mut holders = Vec::new();
    for volume in volumes {
        let node = volume.node();
        Mount::hold(api, volume, Some(node), &mut holders).with_context(|| {
            format!("cannot use {volume} on {node}. If pods on another node have it, stop them first")
        })?;
    }
    Ok(holders)
}

fn users(api: &Connection, returns: &[Return]) -> Result<Vec<Pod>> {
    let pods = in_place::users_of(api, &Vec::from_iter(returns.iter().map(|planned| &planned.root)))?;
    in_place::refuse_static_pods(&pods).map(|()| pods)
}

/// A sentence for each thing that [`run`] would do.
pub fn steps(api: &Connection, returns: &[Return]) -> Result<Vec<String>> {
    let mut steps = Vec::new();
    for Return { root, files, .. } in returns {
        steps.push(format!(
            "Give {root} the files of {}. Those in their place go to the trash.",
            files.short_name()
        ));
        if !files.is_exact && files.stage == Stage::Kept {
            steps.push(format!(
                "Warning: these are only the files that the restore changed. If a database has run on {root} since, \
                 they no longer fit to the others. Then stop it, and repeat that restore first, with --claim or \
                 --bind-mount."
            ));
        }
    }

    let shared = mounts::sharing::check(api, returns.iter().map(|planned| &planned.root))?;
    steps.extend(shared.iter().map(|warning| format!("Warning: {warning}.")));

    let pods = users(api, returns)?;
    steps
        .extend(pods.iter().map(|pod| format!("Stop the pod {}/{} meanwhile.", pod.namespace(), pod.name())));
    Ok(steps)
}

/// Stops the pods, and has the nodes move the files. Returns the pods that it has stopped.
pub fn run(api: &Connection, check: &Check, returns: &[Return]) -> Result<Vec<Value>> {
    let lock = recovery::lock::take_as_client(api)?;
    let pods = users(api, returns)?;
    mounts::check_nodes(api, returns.iter().map(|planned| &planned.root))?;
    let _holders = mount_all(api, returns.iter().filter_map(|planned| planned.root.mounted()))?;
    // Another command may have had the lock since the plan.
    for Return { root, request, .. } in returns {
        check_fit(api, root, request)?;
    }

    // A user who may not take the lock must not write the status either.
    if lock.is_some() {
        record(api, returns)?;
    }

    let mut displaced = Vec::new();
    let outcome = move_files(api, check, returns, &pods, &mut displaced);
    super::source::advise(check, &displaced);
    outcome.context(
        "not all files are back, and pods may wait for them. Remove the cause and repeat the command",
    )?;

    if let Some(last) = returns.last().filter(|_| lock.is_some()) {
        forget(api, last.files.short_name())?;
    }
    Ok(pods.into_iter().map(Value::from).collect())
}

/// Precedes the first hold. A held place looks sound until its pod is replaced, which may be days later.
fn record(api: &Connection, returns: &[Return]) -> Result<()> {
    let allows_mix = returns.iter().any(|planned| !planned.request.refuses_mix && !planned.files.is_exact);
    let names = returns.iter().map(|planned| planned.files.short_name());
    let trash: Vec<String> =
        allows_mix.then_some("--allow-mixed").into_iter().chain(names).map(str::to_owned).collect();

    let mut status = Status::load(api)?;
    for Return { root, .. } in returns {
        status.refills.insert(
            root.key(),
            Refill { label: root.to_string(), location: root.location(), trash: trash.clone() },
        );
    }
    status.save(api)
}

/// Removes the records of the command that names this entry of the trash.
fn forget(api: &Connection, name: &str) -> Result<()> {
    let mut status = Status::load(api)?;
    status.refills.retain(|_, refill| refill.trash.iter().all(|other| other != name));
    status.save(api)
}

/// For a `name` that has left the trash: whether the nodes have finished its restore after the command was interrupted.
/// If so, this ends that restore.
pub fn conclude_interrupted(api: &Connection, check: &Check, name: &str) -> Result<bool> {
    let mut refills = Status::load(api)?.refills;
    refills.retain(|_, refill| refill.trash.iter().any(|other| other == name));
    if refills.is_empty() {
        return Ok(false);
    }

    let _lock = recovery::lock::take_as_client(api)?;
    for Refill { location, .. } in refills.into_values() {
        if super::survey::find(api, &location)?.is_held {
            return Ok(false);
        }
        for pod in in_place::users_of(api, &[&Root::Host(location)])? {
            check.cover(pod.namespace()).wait()?;
        }
    }
    forget(api, name).map(|()| true)
}

fn move_files(
    api: &Connection,
    check: &Check,
    returns: &[Return],
    pods: &[Pod],
    displaced: &mut Vec<String>,
) -> Result<()> {
    let rewrites = Status::load(api)?.rewrites;
    let held_for = |root: &Root| -> BTreeSet<String> {
        let abandoned =
            rewrites.get(&root.key()).into_iter().flat_map(|rewrite| rewrite.held.iter().cloned());
        abandoned.chain(in_place::paths_to_hold(root, pods)).collect()
    };
    for Return { root, .. } in returns {
        if let Some(volume) = root.mounted() {
            mounts::set_restoring(api, volume.claim(), true)?;
        }
        held_for(root)
            .iter()
            .try_for_each(|path| in_place::hold(api, root.node(), path, Hold::UntilReleased))?;
    }

    // A pod may have started before the hold.
    let running = users(api, returns)?;
    let journal = in_place::journal_for(api, &running)?;
    for pod in &journal.pods {
        let command = advice::isopod(command!("undo -n", pod.namespace(), format!("pod/{}", pod.name())));
        say!(
            "no controller replaces the pod {}. If an interruption leaves it deleted, run: {command}",
            pod.name()
        );
    }
    stop_all(api, check, &running)?;
    rebind::apply(api, journal)?;

    for (position, Return { root, request, files }) in returns.iter().enumerate() {
        let mut held = held_for(root);
        for later in returns[position + 1..].iter().filter(|later| later.root.node() == root.node()) {
            held = &held - &held_for(&later.root);
        }

        if let Some(volume) = root.mounted() {
            mounts::await_handover(api, volume)?;
            if files.is_whole {
                mounts::set_receipt(api, volume, None)?;
            }
        }

        let request = BringBack { held: held.into_iter().map(PathBuf::from).collect(), ..request.clone() };
        let kept = client::bring_back(api.connect(root.node())?, &request)
            .with_context(|| format!("cannot bring back the files of {root}"))?;
        // They are taken back in the opposite order.
        displaced.splice(..0, kept.iter().map(|kept| kept.short_name().to_owned()));

        let mut status = Status::load(api)?;
        if status.rewrites.remove(&root.key()).is_some() {
            status.save(api)?;
        }
        if let Some(volume) = root.mounted() {
            mounts::set_restoring(api, volume.claim(), false)?;
        }
        say!("restored {root} from {}", files.short_name());
    }
    Ok(())
}

/// Erases the replaced files of a host path, or those in a CSI or NFS `volume`.
pub fn erase(api: &Connection, node: &str, name: &str, volume: Option<&str>) -> Result<()> {
    let volume = volume.map(|volume| find_volume(api, node, volume)).transpose()?.flatten();
    let _holders = mount_all(api, &volume)?;
    Ok(client::erase_replaced(api.connect(node)?, name)?)
}
