//! Restores the files of a claim or host path from its node's trash, for `isopod undo` and `isopod trash restore`.
//!
//! This needs no repository, and runs on any machine. The node records the work, and refuses backups and restores of a
//! half-changed place (volume or host path). No claim is deleted and no workload is scaled, so a controller that
//! deploys them has nothing to undo.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use application::advice;
use application::check::Check;
use journal::{Action, Journal, Place, Source, Step};
use serde_json::Value;
use volume_copy::aside::{BringBack, Replaced, Stage};
use volume_copy::client;
use volume_copy::occupant::Verdict;

use crate::connection::Connection;
use crate::executor::{self, Executor, PlannedStep, Stop};
use crate::local_volumes::LocalVolumes;
use crate::mounts::{self, Holder, Mount};
use crate::rebind::find_claim;
use crate::roots::{HostPath, Root};
use crate::typed::{PersistentVolume, Pod};
use crate::volumes::{Volume, judge_directory};
use crate::wait::Wait;
use crate::{holds, say};

/// A planned restore from the trash: files in a node's trash, and the volume or host path that gets them. The node has
/// confirmed that the files fit there.
pub struct Return {
    root: Root,
    request: BringBack,
    files: Replaced,
}

impl Return {
    /// Plans to restore the replaced files `name`, which are in the trash of `node`, to the host path `path`.
    pub fn to_host_path(api: &Connection, node: &str, name: &str, path: &str) -> Result<Return> {
        Return::new(api, name, Root::Host(HostPath { node: node.into(), path: path.into() }))
    }

    /// Plans to restore the replaced files `name` to the CSI or NFS volume `volume`, through a mount on `node`.
    pub fn to_mounted(api: &Connection, node: &str, name: &str, volume: &str) -> Result<Return> {
        let volume = find_volume(api, node, volume)?
            .with_context(|| format!("{name} was deleted with the volume {volume}"))?;
        ensure!(
            holds::outlasts_pods(&mounts::claim_of(api, &volume)?),
            "the claim {volume} would be deleted as soon as its pods stop"
        );

        let _holders = mount_all(api, [&volume])?;
        Return::new(api, name, Root::Volume(volume))
    }

    /// Plans to restore `directory` of `node`, which has a deleted volume's files or replaced files, to `claim` in the
    /// namespace `scope`. `None` unless the claim is bound to a `local-path` volume that `directory` was not made for.
    /// Fails if that volume is on another node.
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

        ensure!(holds::outlasts_pods(&live), "the claim {volume} would be deleted as soon as its pods stop");
        ensure!(volume.node() == node, "{}", advice::move_claim(scope, claim, node));
        Return::new(api, directory, Root::Volume(volume)).map(Some)
    }

    /// Plans the undo of the journal's `step`: one restore for each volume or host path whose replaced files a node
    /// keeps in its trash. Files that the step has saved in a backup are not covered.
    pub fn of_step(api: &Connection, step: &Step) -> Result<Vec<Return>> {
        let mut returns = Vec::new();
        for Place { key, label, node, path, claim, kept, .. } in &step.places {
            let Some(name) = kept else { continue };
            returns.push(match claim {
                Some(_) if path.is_empty() => Return::to_mounted(api, node, name, key)?,
                Some((scope, claim)) => Return::to_claim(api, node, name, scope, claim)?
                    .with_context(|| format!("the claim {label} no longer has its volume"))?,
                None => Return::to_host_path(api, node, name, path)?,
            });
        }

        if step.is_from_trash() {
            returns.reverse();
        }
        returns.iter_mut().try_for_each(|planned| planned.refuse_mix(api))?;
        Ok(returns)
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

    /// Makes this restore refuse to mix two states: old files from the trash, and other files that were written since.
    /// Fails if that would happen now, and makes the node test it again once the pods have stopped.
    pub fn refuse_mix(&mut self, api: &Connection) -> Result<()> {
        self.request.refuses_mix = true;
        if self.files.is_exact {
            return Ok(());
        }

        let _holders = mount_all(api, self.root.mounted())?;
        check_fit(api, &self.root, &self.request).map(drop)
    }

    pub(crate) fn root(&self) -> &Root {
        &self.root
    }

    /// Whether pods already wait for the target volume or host path, as an interrupted command leaves them.
    pub fn is_awaited(&self, api: &Connection) -> Result<bool> {
        holds::is_held(api, &self.root.in_journal())
    }
}

/// Fails unless the requested files can be restored to `root` now. Returns the node's description of those files in its
/// trash.
fn check_fit(api: &Connection, root: &Root, request: &BringBack) -> Result<Replaced> {
    if let Root::Volume(volume) = root
        && root.mounted().is_none()
    {
        let live = api.get_object::<PersistentVolume>(None, volume.name()).wait()?;
        ensure!(live.path() == volume.path(), "{root} has moved meanwhile. Repeat the command");
    }

    let files = client::check_bring_back(api.connect(root.node())?, request)
        .with_context(|| format!("cannot restore the files of {root}"))?;

    // An unfinished restore can be undone only with the files that it has displaced.
    let journal = Journal::load(api)?;
    let is_half_written =
        journal.unfinished_step(&root.key()).is_some_and(|step| step.has_changed() && !step.is_from_trash());
    let displaced = journal.unfinished(&root.key()).map(|place| find_kept(api, place)).transpose()?.flatten();
    ensure!(
        files.stage != Stage::Kept || !is_half_written || displaced.as_ref() == Some(&files.name),
        "a restore of {root} is unfinished. Repeat that first"
    );
    Ok(files)
}

/// The name in the trash of the files that a step has displaced from `place` (a volume or host path) so far. `None` if
/// the step has not begun with that place.
fn find_kept(api: &Connection, place: &Place) -> Result<Option<String>> {
    let (None, Some(before)) = (&place.kept, &place.kept_before) else { return Ok(place.kept.clone()) };
    let listing = LocalVolumes::read(api, &place.node).wait()?;
    Ok(listing.replaced_in(place).find(|name| !before.contains(name)))
}

/// Returns a copy of `step`, the journal's record of an interrupted restore, in which each unfinished volume or host
/// path has the trash name of the files replaced so far. The nodes are asked for names that the step lacks.
pub fn with_kept_files(api: &Connection, step: &Step) -> Result<Step> {
    let mut step = step.clone();
    for place in step.places.iter_mut().filter(|place| !place.is_finished) {
        place.kept =
            find_kept(api, place).with_context(|| format!("ask node {} for its trash", place.node))?;
        place.kept_before = None;
    }
    Ok(step)
}

/// Replaces the step `earlier` in the journal with `completed`, the result of [`with_kept_files`]. [`run`] can then
/// recognize that a restore of those files undoes the whole step.
pub fn record_kept_files(api: &Connection, earlier: &Step, completed: &Step) -> Result<()> {
    let _lock = journal::lock::take_as_client(api, &[], earlier.extent())?;
    ensure!(
        Journal::load(api)?.step(&earlier.id) == Some(earlier),
        "nothing was changed, because the restore has gone on meanwhile. Repeat the command"
    );
    Journal::edit(api, |journal| journal.name_kept_files(completed)).map(drop)
}

fn find_volume(api: &Connection, node: &str, volume: &str) -> Result<Option<Volume>> {
    let live = api.find_object(None, volume).wait()?;
    Ok(live.map(|live| Volume::stored(&live).mounted_on(Some(node))))
}

/// Mounts each CSI or NFS volume on its [`Volume::node`], which is the node that lists its replaced files. The mounts
/// last until the returned holders are dropped.
pub(crate) fn mount_all<'a, 'v>(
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
    let pods = holds::users_of(api, &Vec::from_iter(returns.iter().map(|planned| &planned.root)))?;
    holds::refuse_static_pods(&pods).map(|()| pods)
}

/// Describes the plan to the user, with a sentence for each thing that [`run`] would do.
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

/// The command, such as `isopod undo`, of which a restore from the trash is only a part. That command does more than
/// restore files, so the restore cannot be undone alone.
#[derive(Clone, Copy)]
pub struct LargerCommand<'a> {
    /// The ID of the journal's record of the whole larger command. `None` if the command has no such record.
    pub entry: Option<&'a str>,
    /// True if the larger command has already changed something that the present files no longer fit. The restore then
    /// cannot be cancelled.
    pub has_changed: bool,
}

/// Carries out restores from the trash: stops the pods that use the target volumes and host paths, and has the nodes
/// move the files. `part_of` is `None` if the restore is a command of its own. `announced` is the ID from
/// [`executor::announce_step`], if any. Returns the stopped pods.
pub fn run(
    api: &Connection,
    check: &Check,
    returns: &[Return],
    part_of: Option<LargerCommand<'_>>,
    announced: Option<String>,
) -> Result<Vec<Value>> {
    let executor = Executor::as_client(api, check)?;
    let pods = users(api, returns)?;
    let _holders = mount_all(api, returns.iter().filter_map(|planned| planned.root.mounted()))?;
    // Another command may have had the lock since the plan.
    for Return { root, request, .. } in returns {
        check_fit(api, root, request)?;
    }

    let names: Vec<&str> = returns.iter().map(|planned| planned.files.short_name()).collect();
    let allows_mix = returns.iter().any(|planned| !planned.request.refuses_mix && !planned.files.is_exact);
    let words = ["trash", "restore"].into_iter().chain(allows_mix.then_some("--allow-mixed"));
    let command = words.chain(names.iter().copied()).map(str::to_owned).collect();

    let journal = Journal::load(api)?;
    let undone = journal.steps().rfind(|step| step.names_in_trash() == names);
    let source = Source::Trash(names.iter().map(ToString::to_string).collect());
    let action = match undone {
        _ if part_of.is_some() => Action::Fill(source),
        Some(_) => Action::Undo(source),
        None => Action::Restore(source),
    };

    let roots = returns.iter().map(|planned| &planned.root).collect();
    let mut planned = PlannedStep::new(action, command, roots, Stop::AllPods);
    let has_all_names = |step: &&Step| step.is_finished() || step.is_undone_by_id() && !step.awaits_names();
    planned.step.id = announced.unwrap_or_default();
    planned.step.undoes = undone.filter(has_all_names).map(|step| step.id.clone());
    planned.step.part_of = part_of.and_then(|command| command.entry).map(str::to_owned);
    if part_of.is_some_and(|command| command.has_changed)
        || returns.iter().any(|own| own.files.stage != Stage::Kept)
    {
        planned.step.begin_changes();
    }

    executor.run(planned, |_, _| Ok(()), |step| move_files(api, returns, step))?;
    Ok(pods.into_iter().map(Value::from).collect())
}

/// Ends an interrupted restore of the files `name`, which have left the trash, if the nodes have finished the work by
/// themselves. Returns true if there was such a restore, and it is now finished.
pub fn conclude_interrupted(api: &Connection, check: &Check, name: &str) -> Result<bool> {
    let find_step = || {
        let is_wanted = |step: &&Step| {
            !step.is_finished()
                && matches!(step.source(), Source::Trash(names) if names.iter().any(|own| own == name))
        };
        anyhow::Ok(Journal::load(api)?.steps().find(is_wanted).cloned())
    };
    let Some(step) = find_step()? else { return Ok(false) };

    executor::cover(api, check, &step)?;
    drop(Executor::as_client(api, check)?);
    Ok(find_step()?.is_none())
}

/// Has the nodes move the files from the trash into their volumes and host paths, and records the displaced files in
/// `step`. Each node itself lets pods use the paths that it has filled, so that a lost response leaves no pod waiting.
pub(crate) fn move_files(api: &Connection, returns: &[Return], step: &mut Step) -> Result<()> {
    for (position, Return { root, request, files }) in returns.iter().enumerate() {
        let later = step.places[position + 1..].iter().filter(|later| later.node == root.node());
        let held_for_later: BTreeSet<&String> = later.flat_map(|later| &later.held).collect();
        let held = step.places[position].held.iter().filter(|path| !held_for_later.contains(path));

        if let Some(volume) = root.mounted().filter(|_| files.is_whole) {
            mounts::set_receipt(api, volume, None)?;
        }
        let request = BringBack { held: held.map(PathBuf::from).collect(), ..request.clone() };
        let displaced = client::bring_back(api.connect(root.node())?, &request)
            .with_context(|| format!("cannot restore the files of {root}"))?;

        holds::release_claim(api, &step.places[position])?;
        note_displaced(&mut step.places[position], &displaced);
        say!("restored {root} from {}", files.update.as_deref().unwrap_or(files.short_name()));
    }
    Ok(())
}

/// Records in `place`, the journal's record of a volume or host path, the trash name of the first `displaced` files,
/// which an undo restores. Files that come after the first recorded name were written between two attempts at the
/// restore, and the user only gets a note about them.
pub fn note_displaced(place: &mut Place, displaced: &[Replaced]) {
    for files in displaced {
        if place.kept.is_none() {
            place.kept = Some(files.name.clone());
        } else {
            say!(
                "note: the trash also has {}, with files of {} from between the attempts",
                files.short_name(),
                place.label
            );
        }
    }
}

/// Erases the replaced files `name` from a node's trash. `volume` names the CSI or NFS volume that has the files, and
/// is `None` if the node itself has them.
pub fn erase(api: &Connection, node: &str, name: &str, volume: Option<&str>) -> Result<()> {
    let volume = volume.map(|volume| find_volume(api, node, volume)).transpose()?.flatten();
    let _holders = mount_all(api, &volume)?;
    Ok(client::erase_replaced(api.connect(node)?, name)?)
}
