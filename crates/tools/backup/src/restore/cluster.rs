//! Restores a whole cluster on one machine: first the server's state, and once the server runs, the volumes of lost
//! nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use application::advice;
use application::check::Check;
use data_dir::RESTORED_IMAGES;
use k8s_openapi::api::core::v1::ConfigMap;
use mounts::Space;
use recovery::connection::Connection;
use recovery::executor;
use recovery::journal::Journal;
use recovery::lock::Lock;
use recovery::object::Id;
use recovery::pods::delete_pod;
use recovery::rebind;
use recovery::roots::HostPath;
use recovery::say;
use recovery::server::make_private_directory;
use recovery::typed::{Node, Pod};
use recovery::volumes::Volume;
use recovery::wait::Wait;
use recovery::workloads::Workload;
use terminal::{CommandLine, command, size};
use terminal::{Steps, WithoutTerminal};
use volume_copy::mounted::awaited_path;
use volume_copy::{HostPathState, awaited};

use super::pins::Pins;
use super::plan::{self, Plan, host_paths};
use super::request::Request;
use super::sequence::{self, Arrivals};
use super::source::{Restore, Source};
use super::versions::Versions;
use super::{entry, execute, hooks, images, latest, older_images, survey};
use crate::cluster_archive::{self, FILES, SETTINGS, SNAPSHOT, USER_DIRECTORIES};
use crate::config::Config;
use crate::index::{CLUSTER_FILE, IMAGES_FILE, Index};
use crate::settings::{self, Settings};
use crate::status::Status;

/// How long a whole cluster's restore waits for another node's kubelet to answer, before that machine counts as lost.
/// An agent that has lost its server pauses for up to 15 s between its attempts to connect.
const NODE_ANSWER_TIMEOUT: Duration = Duration::from_secs(40);
/// The pause between two rounds of probing the nodes that have not answered yet.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The text that is put before an error of a whole cluster's restore once the datastore snapshot is in the data
/// directory.
const UNFINISHED: &str = "the restore is unfinished; remove the cause and repeat the command";

/// The Isopod installation on this machine, which a restore can inspect, give a datastore snapshot, start and connect
/// to.
pub trait Machine {
    /// The cluster's name, as it is shown in plans.
    fn name(&self) -> String;
    /// Whether the server runs on this machine.
    fn is_running(&self) -> bool;
    /// Whether this machine is an agent (a worker node) whose Isopod is stopped. Restoring a snapshot makes the machine
    /// a server, with the same Node.
    fn is_agent(&self) -> bool;
    /// Fails if the data directory cannot take a snapshot, as when it holds a cluster and `force` is not set.
    fn check_restorable(&self, force: bool) -> Result<()>;
    /// Fails if the snapshot would make an agent the server of another cluster than its own, and `force` is not set.
    fn check_snapshot(&self, snapshot: &Path, force: bool) -> Result<()>;
    /// The directory in which this machine's node will keep volumes, given the backup's `saved` settings.
    fn volumes_dir(&self, saved: &Settings) -> PathBuf;
    /// Isopod's ConfigMaps in `kube-system`, from the store of the stopped server. Empty if that cannot be read.
    fn stored_records(&self) -> Vec<ConfigMap>;
    /// Puts the snapshot's state into the data directory, and pauses the destinations among the backup's `saved`
    /// settings. With `force`, a cluster that is there is moved aside.
    fn restore_snapshot(&self, snapshot: &Path, saved: &Settings, force: bool) -> Result<()>;
    /// Makes later starts of the server use the backup's server flags in `settings`, except for flags that the machine
    /// sets itself.
    fn adopt(&self, settings: Settings) -> Result<()>;
    /// Starts the server, as `isopod up` does. Returns the name of the server's node, which may come from the snapshot.
    /// With `None`, the configured node name applies.
    fn start(&self) -> Result<Option<String>>;
    /// Connects to the API server on this machine.
    fn connect(&self) -> Result<Connection>;
}

/// The contents of the marker file, which exists while a whole cluster's restore has put its snapshot in place and has
/// not ended.
///
/// While the API server runs, the journal records the restore. The marker has only the facts that are needed without an
/// API server: between the snapshot and the first start, and whenever the server is stopped again before the restore
/// has ended. The marker tells a repeated command to start the restored server instead of replacing it. It tells a
/// command that does replace the server which host paths pods are still waiting for. So the marker is written once, and
/// removed just before the journal entry is closed.
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreMarker {
    /// The name of the backup that is being restored.
    pub backup: String,
    /// The nodes that the first attempt named with `--keep-node`, which keep their files even if they do not answer.
    /// The nodes that later attempts name are in the journal entry. Isopod 0.6.0 added them to this field instead.
    kept_nodes: Vec<String>,
    /// True if the machine was a server of this very cluster before the restore. Nodes that do not answer are then
    /// probably only stopped, so no node is treated as lost.
    keeps_all_nodes: bool,
    /// The paths on this machine that have, or may have, other files than the backup. Pods that mount these paths wait
    /// until the restore has dealt with them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    occupied_paths: Vec<String>,
}

impl RestoreMarker {
    fn save(&self, config: &Config) -> Result<()> {
        Ok(atomic_file::write(&config.restore_marker(), serde_json::to_vec(self)?, 0o600)?)
    }
}

/// Reads this machine's [`RestoreMarker`] file. Returns `None` if no restore of a whole cluster is unfinished on this
/// machine.
pub fn read_marker(config: &Config) -> Result<Option<RestoreMarker>> {
    let failed = || format!("read {}", config.restore_marker().display());
    match fs::read(config.restore_marker()) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        json => serde_json::from_slice(&json.with_context(failed)?).with_context(failed),
    }
}

/// Fails if `--keep-node` names a node that the backup does not know. After a typo, the restore could treat the
/// intended node as lost.
pub fn check_kept_nodes(index: &Index, request: &Request) -> Result<()> {
    for node in &request.keep_node {
        let mut volumes = index.volumes.iter().map(|saved| &saved.volume).chain(&index.missing);
        let is_known = index.nodes.contains(node) || volumes.any(|volume| volume.node() == node);
        ensure!(is_known, "--keep-node {node}: the backup knows no node of that name");
    }
    Ok(())
}

/// Shows the plan for a whole cluster's restore, and asks for the user's consent. Returns false after a dry run.
///
/// `occupied` lists the host paths whose present files will be moved aside. `resumes` is true if an earlier attempt has
/// put the snapshot in place already.
pub fn approve(
    config: &Config,
    machine: &dyn Machine,
    source: &Source<'_>,
    request: &Request,
    occupied: &[String],
    resumes: bool,
) -> Result<bool> {
    let mut steps = if resumes {
        vec![format!(
            "start the server, and complete the unfinished restore of backup {}",
            source.backup.name
        )]
    } else {
        plan::of_server(&survey::contents(source), &source.index.nodes, occupied, &config.data_dir, request)
    };
    if machine.is_agent() {
        steps.insert(
            0,
            format!("make the agent {} the cluster's only server; its volumes stay", config.node_name),
        );
    }
    if !resumes {
        steps.extend(older_images::look_ahead(source, &config.node_name)?.steps);
    }

    if request.replaces_cluster() && !resumes {
        steps.push(format!(
            "lose every namespace and object of that cluster that the backup lacks; their volumes' files stay on the \
             nodes. To be able to restore them, first start that cluster and run: {}",
            advice::isopod("backup create")
        ));
    }

    let rule = if occupied.is_empty() { WithoutTerminal::Proceed } else { WithoutTerminal::Refuse };
    request.consent.approve(&machine.name(), &Steps::new("Restore the cluster?", steps).with_rule(rule))
}

/// Makes pods wait for the saved workloads' host paths that are missing on this machine, or empty although the backup
/// has files. This must precede the server's start, because the machine's pods start with the server, before a plan can
/// tell the node to hold them back.
fn hold_unfilled_host_paths(config: &Config, source: &Source<'_>) -> Result<()> {
    let contents = survey::contents(source);
    let mut paths = host_paths::used_by(source.workloads()?.iter().filter_map(Workload::pod_with_files));
    paths.extend(source.index.host_paths.iter().map(|path| recovery::volumes::normalized(path)));

    for path in &paths {
        let is_empty = volume_copy::host_paths::is_empty(Path::new(path)).unwrap_or(false);
        let found = HostPathState { exists: Path::new(path).exists(), is_empty, ..HostPathState::default() };
        if let Some(hold) = host_paths::hold_for(&contents, path, &found) {
            set_local_hold(config, path, hold)?;
        }
    }
    Ok(())
}

/// Sets how long this machine's pods wait for `path`. It writes the node's records directly, and needs no server.
fn set_local_hold(config: &Config, path: &str, hold: awaited::Hold) -> Result<()> {
    let records = config.data_dir.join(awaited::RECORDS);
    awaited::set(&records, Path::new(path), hold).with_context(|| format!("write to {}", records.display()))
}

/// Lets pods use the paths in [`RestoreMarker::occupied_paths`] again, except for paths that the `plan` may leave with
/// the wrong files, or whose write the journal shows as unfinished.
fn release_occupied_paths(config: &Config, api: &Connection, plan: &Plan) -> Result<()> {
    let journal = Journal::load(api)?;
    for path in read_marker(config)?.into_iter().flat_map(|marker| marker.occupied_paths) {
        let host = HostPath { node: config.node_name.clone(), path };
        if journal.unfinished(&host.key()).is_none() && !plan.blocked.contains(&host) {
            set_local_hold(config, &host.path, awaited::Hold::Released)?;
        }
    }
    Ok(())
}

/// Puts the backup's snapshot, settings and server files into the data directory, and writes the [`RestoreMarker`]. It
/// does not start the server. Pods will wait for the `occupied_paths`, which have other files than the backup.
pub fn restore_server(
    config: &Config,
    machine: &dyn Machine,
    source: &Source<'_>,
    request: &Request,
    mut occupied_paths: Vec<String>,
) -> Result<()> {
    machine.check_restorable(request.replaces_cluster())?;

    // The paths that an abandoned restore has held must be released by this restore.
    occupied_paths.extend(read_marker(config)?.into_iter().flat_map(|earlier| earlier.occupied_paths));
    occupied_paths.extend(older_images::look_ahead(source, &config.node_name)?.held_paths);
    // Whether CSI and NFS volumes still have their files shows only once they are mounted.
    let unexamined =
        source.copies.iter().map(|copy| &copy.saved.volume).filter(|volume| volume.needs_mount());
    occupied_paths.extend(unexamined.map(|volume| awaited_path(volume.name()).display().to_string()));

    let existed = config.data_dir.exists();
    let state_dir = config.server().state_dir()?;
    let unpacked = state_dir.join("unpacked");
    let _ = fs::remove_dir_all(&unpacked);
    let outcome = unpack_and_verify(machine, source, request, &unpacked).and_then(|saved| {
        if unpacked.join(RESTORED_IMAGES).exists() {
            let _ = fs::remove_file(config.data_dir.join(RESTORED_IMAGES));
        }

        // These files must precede the snapshot: a server that started without its manifests would delete their
        // objects.
        for directory in USER_DIRECTORIES {
            move_missing(&unpacked.join(directory), &config.data_dir.join(directory))?;
        }
        move_missing(&unpacked.join(FILES), &state_dir.join(FILES))?;

        hold_unfilled_host_paths(config, source)?;
        machine.adopt(settings::portable(saved.clone(), &state_dir.join(FILES)))?;

        let authority = || fs::read(config.data_dir.join("pki/ca.crt")).ok();
        // An agent has the CA too, but is restored because other machines are lost. A repeated restore knows no more
        // about those machines than its first attempt did.
        let was_server =
            !machine.is_agent() && read_marker(config)?.is_none_or(|earlier| earlier.keeps_all_nodes);
        let earlier_authority = authority();
        machine.restore_snapshot(&unpacked.join(SNAPSHOT), &saved, request.replaces_cluster())?;

        let marker = RestoreMarker {
            backup: source.backup.name.clone(),
            kept_nodes: request.keep_node.clone(),
            keeps_all_nodes: was_server && authority() == earlier_authority,
            occupied_paths,
        };
        marker.save(config)?;
        marker
            .occupied_paths
            .iter()
            .try_for_each(|path| set_local_hold(config, path, awaited::Hold::UntilReleased))
    });

    let _ = fs::remove_dir_all(&unpacked);
    if fs::remove_dir(&state_dir).is_ok() && !existed {
        let _ = fs::remove_dir(&config.data_dir);
    }
    outcome
}

/// Unpacks the server's files into `unpacked`, and checks that the saved volumes that this machine may have to take
/// over are readable and fit on the disk. Returns the saved settings.
fn unpack_and_verify(
    machine: &dyn Machine,
    source: &Source<'_>,
    request: &Request,
    unpacked: &Path,
) -> Result<Settings> {
    let Source { restic, backup, index, .. } = source;
    make_private_directory(&unpacked.join("images"))?;
    cluster_archive::unpack(restic.read(backup.snapshot(CLUSTER_FILE)?)?, unpacked)
        .with_context(|| format!("cannot unpack {CLUSTER_FILE} of backup {}", backup.name))?;
    ensure!(
        unpacked.join(SNAPSHOT).exists(),
        "this cluster had an external datastore. Restore that with its tools, start the server, and repeat the command"
    );

    machine.check_snapshot(&unpacked.join(SNAPSHOT), request.replaces_cluster())?;
    let saved =
        serde_json::from_slice(&fs::read(unpacked.join(SETTINGS))?).context("read the backup's settings")?;

    // An image archive that an earlier restore left in the backup is out of date, and would be imported over newer
    // images of the same names.
    let images = unpacked.join(RESTORED_IMAGES);
    let _ = fs::remove_file(&images);
    if let Some(bytes) = index.images_bytes
        && request.tolerate(backup.copy(restic, IMAGES_FILE, bytes, &mut File::create(&images)?))?.is_none()
    {
        fs::remove_file(&images)?;
    }

    for (backup, images) in source.images.iter().filter(|(_, images)| images.file != IMAGES_FILE) {
        request.tolerate(backup.copy(restic, &images.file, images.bytes, &mut std::io::sink()))?;
    }

    let volumes_dir = machine.volumes_dir(&saved);
    let needed = source.copies.iter().filter(|copy| {
        let volume = &copy.saved.volume;
        !request.keep_node.iter().any(|node| node == volume.node())
            && !volume.needs_mount()
            && !volumes_dir.join(volume.directory()).exists()
    });

    if request.to.is_none() {
        request
            .tolerate(check_space(&volumes_dir, needed.clone().map(|copy| copy.saved.content.bytes).sum()))?;
    }
    for copy in needed {
        source.verify(copy, request)?;
    }
    Ok(saved)
}

/// Fails unless the disk of `directory`, which need not exist yet, has room for volumes of this many `bytes`.
fn check_space(directory: &Path, bytes: u64) -> Result<()> {
    let disk = Space::of(directory.ancestors().find(|path| path.exists()).unwrap_or(directory))?;
    // By default, a node evicts pods below 5 %, and takes no volume that would leave it less than 7 %.
    let room = disk.free_bytes.saturating_sub(disk.bytes / 100 * 7);
    ensure!(
        bytes <= room,
        "not enough space in {}: the volumes need {}, and there is room for {}",
        directory.display(),
        size(bytes),
        size(room)
    );
    Ok(())
}

/// Moves the files of the tree `from` to `to`, except for files that exist in `to` already.
fn move_missing(from: &Path, to: &Path) -> Result<()> {
    if from.is_dir() {
        make_private_directory(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            move_missing(&from.join(&name), &to.join(&name))?;
        }
        File::open(to)?.sync_all()?;
    } else if from.exists() && to.symlink_metadata().is_err() {
        let unfinished = to.with_file_name(".restoring");
        let moved = fs::rename(from, &unfinished)
            .or_else(|_| fs::copy(from, &unfinished).map(drop))
            .and_then(|()| File::open(&unfinished)?.sync_all())
            .and_then(|()| fs::rename(&unfinished, to));
        moved.with_context(|| format!("write {}", to.display()))?;
    }
    Ok(())
}

/// Starts the restored server, restores the files of lost nodes, and waits until the applications answer.
pub fn start_and_finish(
    config: &Config,
    machine: &dyn Machine,
    source: &Source<'_>,
    request: &Request,
) -> Result<()> {
    let node_name = machine.start().context(UNFINISHED)?.unwrap_or_else(|| config.node_name.clone());
    let config = &Config { node_name, ..config.clone() };
    let api = &machine.connect().context(UNFINISHED)?;
    ensure!(
        api.cluster_id()? == source.backup.lineage.root(),
        "another cluster runs here by now; delete {}",
        config.restore_marker().display()
    );
    Lock::remove_restored(api)?;

    let versions = Versions::from_pods(&source.pods().context(UNFINISHED)?);
    let outcome = Check::around_blocking(api, request.promise(), request.wait_timeout, |check| {
        let lock = &Lock::take(api, config.server())?;
        let request = &Request { keep_node: kept_nodes(config, api, request)?, ..request.clone() };
        let restore = Restore { config, api, lock, entry: &RefCell::default(), check, source, request };
        source.conclude(restore_files(&restore, machine))
    });

    versions.report(api, request);
    outcome
}

/// Reads this machine's [`RestoreMarker`] file. Fails if the file is gone, because another command has finished the
/// restore.
fn require_marker(config: &Config) -> Result<RestoreMarker> {
    read_marker(config)?.context("another command has finished the restore")
}

/// The nodes that any attempt at this restore has named with `--keep-node`.
fn kept_nodes(config: &Config, api: &Connection, request: &Request) -> Result<Vec<String>> {
    let mut nodes = require_marker(config)?.kept_nodes;
    nodes.extend_from_slice(&request.keep_node);

    let journal = Journal::load(api)?;
    for attempt in entry::interrupted(&journal.jobs, &[entry::CLUSTER.to_owned()].into()) {
        let flags = attempt.command.windows(2).filter(|pair| pair[0] == "--keep-node");
        nodes.extend(flags.map(|pair| pair[1].clone()));
    }

    nodes.sort();
    nodes.dedup();
    Ok(nodes)
}

/// Plans and carries out the restore of volumes and host paths in the running cluster, as one journal entry, and
/// reports the result.
fn restore_files(restore: &Restore<'_>, machine: &dyn Machine) -> Result<()> {
    let Restore { api, lock, source, .. } = *restore;
    restore.recall_readiness(source.workloads().context(UNFINISHED)?.iter().map(|workload| &workload.object));

    executor::clean_up(api, lock).context(UNFINISHED)?;

    let finish = || {
        let plan = plan_volumes(restore, &machine.name())?;
        carry_out(restore, &machine.name(), &plan)?;
        record_completion(restore).map(|()| plan)
    };
    let plan = restore.in_entry(restore.extent(true), finish).context(UNFINISHED)?;

    source.index.not_covered.iter().for_each(|line| say!("not in the backup: {line}"));
    let is_whole = execute::check_files(restore, &plan).with_context(|| {
        format!(
            "the cluster runs. For the rest, run {} without --force",
            advice::isopod(command!("backup restore", source.backup.name))
        )
    })?;

    say!(
        "restored the cluster from backup {}{}",
        source.backup.name,
        if is_whole { "" } else { ", in part" }
    );

    let saved = source.copies.iter().map(|copy| &copy.saved.volume);
    advise_on_kept_volumes(&source.backup.name, saved, &plan).iter().for_each(|line| say!("{line}"));
    for command in latest::restores_of_applications(&latest::backups_after(source, &source.backup.lineage)) {
        say!("an application has a newer backup of its own. For its files, run: {command}");
    }
    Ok(())
}

/// After a whole cluster's restore, returns a sentence for each namespace with `saved` local volumes that the plan has
/// not given the backup's files, with the command that restores their files. A volume that its node still has keeps its
/// newer files, which surprises a user who wants yesterday's state.
fn advise_on_kept_volumes<'a>(
    backup: &str,
    saved: impl Iterator<Item = &'a Volume>,
    plan: &Plan,
) -> Vec<String> {
    let is_written = |volume: &Volume| {
        plan.lost_volumes
            .iter()
            .any(|transfer| transfer.volume.name() == volume.name() && transfer.saved().is_some())
    };

    let mut claims: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for volume in saved.filter(|volume| !volume.needs_mount() && !is_written(volume)) {
        let (scope, claim) = volume.claim();
        claims.entry(scope).or_default().push(claim);
    }

    let advise = |(scope, claims): (&str, Vec<&str>)| {
        let flags = CommandLine::flags("--claim", claims);
        let command = advice::isopod(command!("backup restore", backup, "-n", scope, ..flags));
        format!(
            "volumes in {scope} were not restored in place, as their nodes still have them. For the backup's files, run: {command}"
        )
    };
    claims.into_iter().map(advise).collect()
}

/// Finds the lost nodes, and plans the restore of volumes and host paths. The user has agreed to the restore already,
/// and is asked again only before a node is removed or files are moved aside.
fn plan_volumes(restore: &Restore<'_>, cluster: &str) -> Result<Plan> {
    let Restore { config, api, source, request, .. } = *restore;
    let (lost, kept_nodes) = find_lost_and_kept_nodes(config, api, request)?;

    let contents = survey::contents(source);
    let facts = plan::Facts { kept_nodes, ..survey::facts(restore, &contents, None, lost)? };
    let mut plan = plan::decide(&contents, &facts, None, request)?;
    older_images::settle_cluster(restore, &contents, &facts, &mut plan)?;

    if plan.removed_nodes.is_empty() && plan.displaced.is_empty() {
        // Each place gets a line when it is restored.
        plan.notes.iter().for_each(|note| say!("note: {note}"));
        plan.warnings.iter().for_each(|warning| say!("warning: {warning}"));
    } else {
        execute::approve(request.consent, cluster, &plan)?;
    }
    Ok(plan)
}

/// Carries out a whole cluster's `plan`. Fails before any change if a node that was taken for lost answers by now.
fn carry_out(restore: &Restore<'_>, cluster: &str, plan: &Plan) -> Result<()> {
    let Restore { config, api, source, .. } = *restore;
    let own = api.node(&config.node_name)?.unwrap_or_default();
    for lost in &plan.removed_nodes {
        let Some(node) = api.node(lost)? else { continue };
        ensure!(
            shares_address(&node, &own) || !api.kubelet_answers(&node)?,
            "node {lost} answers now, and keeps its files"
        );
    }

    older_images::stop_live(restore, plan)?;
    let pins = pin_images(restore, plan)?;
    let pods = source.pods()?;
    sequence::run(restore, cluster, plan, &pods, |earlier_pods| {
        release_occupied_paths(config, api, plan)?;
        let mut arrivals = give_up_lost_nodes(restore, plan, &pods, earlier_pods)?;
        pins.apply(&mut arrivals.objects, &[]);
        Ok(arrivals)
    })
    .map(drop)
}

/// Deletes the lost Nodes and their pods. Returns the saved `pods` that must be created again on other nodes, after
/// running their init hooks. `earlier_pods` are the live pods from before this attempt's changes.
fn give_up_lost_nodes<'a>(
    restore: &Restore<'_>,
    plan: &Plan,
    pods: &'a [Pod],
    earlier_pods: &[Pod],
) -> Result<Arrivals<'a>> {
    let Restore { config, api, source, request, .. } = *restore;
    for lost in &plan.removed_nodes {
        api.delete_named::<Node>(None, lost).wait()?;
        say!("removed node {lost}, which does not answer");
    }

    let nodes = api.list_all::<Node>().wait()?;
    let is_stranded = |pod: &Pod| pod.node().is_some() && !nodes.iter().any(|node| pod.is_on(node.name()));
    let target = request.to.as_ref().unwrap_or(&config.node_name);
    if nodes.iter().any(|node| node.name() == target) {
        images::restore(restore, target, source.workloads()?.iter().map(|workload| &workload.pod));
    }

    // The hooks of pods that an earlier run has replaced do not run again.
    let stranded = pods.iter().filter(|pod| is_stranded(pod));
    let is_present = |pod: &&Pod| earlier_pods.iter().any(|live| live.uid() == pod.uid());
    let returning: Vec<&Pod> = stranded.clone().filter(is_present).collect();
    hooks::run_init(restore, target, &hooks::due(pods, &[], |pod| returning.contains(&pod)));
    for pod in api.list_all::<Pod>().wait()?.iter().filter(|pod| is_stranded(pod)) {
        delete_pod(api, pod, Some(0))?;
    }

    let objects = stranded.map(|pod| rebind::unassigned(pod.clone()).into()).collect();
    Ok(Arrivals { objects, pods: returning, ..Arrivals::default() })
}

/// Adds the backup's digest (a pin) to each image tag that has moved, in the live workloads that get the backup's
/// files. Their pods are still waiting for the files. Returns the pins, for pods that are created later.
fn pin_images(restore: &Restore<'_>, plan: &Plan) -> Result<Pins> {
    let mut workloads = restore.source.workloads()?.to_vec();
    workloads.retain(|workload| plan.on_saved_files.contains(&Id::of(&workload.object)));

    let pins = Pins::find(restore, &restore.source.pods()?, &workloads, &plan.removed_nodes)?;
    let target = restore.request.to.as_ref().unwrap_or(&restore.config.node_name);
    pins.apply_to_live(restore.api, &workloads, target).wait()?;
    Ok(pins)
}

/// Records that the restore is complete: stores the cluster's new lineage (its identity in backups) and its backup
/// status, and removes the [`RestoreMarker`] file, so that backups can run again.
fn record_completion(restore: &Restore<'_>) -> Result<()> {
    let Restore { config, api, source, .. } = *restore;

    // The lineage is saved only now, because a webhook for namespaces may need its pod and its volume back first.
    source.backup.lineage.child(source.backup.began, jiff::Timestamp::now()).save(api)?;

    // The snapshot is older than the record of its own backup.
    let mut status = Status::load(api)?;
    status.usual_repository = Some(source.restic.location());
    status.record_backup(source.backup, &source.index, source.restic.location());
    status.record_attempt(source.backup.began, None);
    status.update_deadlines(config.flags.schedule()?.as_ref(), jiff::Timestamp::now());
    status.save(api)?;

    fs::remove_file(config.restore_marker())?;
    // A marker that reappeared after a power cut would block all backups.
    Ok(File::open(config.server().state_dir()?)?.sync_all()?)
}

fn shares_address(node: &Node, other: &Node) -> bool {
    node.internal_addresses().any(|address| other.internal_addresses().any(|theirs| theirs == address))
}

/// Divides the names of the other nodes into `(lost, kept)`. A node is lost if it does not answer or this machine has
/// its address, unless `--keep-node` or [`RestoreMarker::keeps_all_nodes`] protects it. A kept node keeps its files,
/// which are newer than the backup.
fn find_lost_and_kept_nodes(
    config: &Config,
    api: &Connection,
    request: &Request,
) -> Result<(Vec<String>, Vec<String>)> {
    let own = api.node(&config.node_name)?.unwrap_or_default();

    let keeps_all_nodes = require_marker(config)?.keeps_all_nodes;

    let mut others = api.list_all::<Node>().wait()?;
    others.retain(|node| node.name() != config.node_name);
    let doubtful = others
        .iter()
        .filter(|node| !keeps_all_nodes && !request.keep_node.iter().any(|kept| kept == node.name()));
    // A node whose address this machine has taken is lost. A probe of that node would be answered by this machine.
    let (mut lost, asked): (Vec<&Node>, Vec<&Node>) = doubtful.partition(|node| shares_address(node, &own));
    lost.extend(silent_nodes(asked, NODE_ANSWER_TIMEOUT, |node| api.kubelet_answers(node))?);

    let names = others.iter().map(|node| node.name().to_owned());
    Ok(names.partition(|other| lost.iter().any(|node| node.name() == other)))
}

/// Probes the `nodes` repeatedly with `answers`, and returns the nodes that never answer. The last round of probes
/// begins once `patience` has passed.
fn silent_nodes(
    mut nodes: Vec<&Node>,
    patience: Duration,
    mut answers: impl FnMut(&Node) -> Result<bool>,
) -> Result<Vec<&Node>> {
    let began = Instant::now();
    for node in &nodes {
        say!("waiting up to {} s for node {} to answer", patience.as_secs(), node.name());
    }

    loop {
        let is_last_round = began.elapsed() >= patience;
        for node in std::mem::take(&mut nodes) {
            if !answers(node)? {
                nodes.push(node);
            }
        }

        if nodes.is_empty() || is_last_round {
            return Ok(nodes);
        }
        std::thread::sleep(PROBE_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use recovery::testing::typed;

    #[test]
    fn the_first_format_of_an_unfinished_restore_is_read() {
        let stored = r#"{"backup":"20261229-094303-73d5","keptNodes":["b"],"keepsAllNodes":false}"#;
        let marker: RestoreMarker = serde_json::from_str(stored).unwrap();
        assert_eq!(marker.kept_nodes, ["b"]);
        assert_eq!(serde_json::to_string(&marker).unwrap(), stored);
    }

    #[test]
    fn restored_files_replace_none_that_the_machine_has() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["saved/both", "saved/inner/lost", "present/both"] {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            fs::write(path(name), name).unwrap();
        }

        move_missing(&path("saved"), &path("present")).unwrap();
        assert_eq!(fs::read_to_string(path("present/both")).unwrap(), "present/both");
        assert_eq!(fs::read_to_string(path("present/inner/lost")).unwrap(), "saved/inner/lost");
    }

    #[test]
    fn volumes_that_cannot_fit_are_refused_before_their_directory_exists() {
        let directory = tempfile::tempdir().unwrap();
        let refusal = check_space(&directory.path().join("data/volumes"), u64::MAX).unwrap_err();
        assert!(refusal.to_string().starts_with("not enough space"));
    }

    #[test]
    fn a_node_that_misses_a_probe_is_not_lost() {
        let node = Node::default();
        let mut answers = [false, true].into_iter();

        assert!(
            silent_nodes(vec![&node], NODE_ANSWER_TIMEOUT, |_| Ok(answers.next().unwrap()))
                .unwrap()
                .is_empty()
        );
        assert_eq!(silent_nodes(vec![&node], Duration::ZERO, |_| Ok(false)).unwrap(), [&node]);
    }

    #[test]
    fn each_volume_that_was_not_rolled_back_is_named_with_its_command() {
        let volumes = [("shop", "db"), ("shop", "photos"), ("wiki", "db")].map(|(scope, claim)| {
            Volume(typed(json!({"metadata": {"name": format!("{scope}-{claim}")},
                "spec": {"local": {"path": "/v"}, "claimRef": {"namespace": scope, "name": claim}}})))
        });
        let saved = plan::Saved {
            place: volumes[2].clone(),
            backup: "7".into(),
            began: jiff::Timestamp::UNIX_EPOCH,
            bytes: 1,
            identity: None,
            is_single_file: false,
        };
        let written = plan::Transfer {
            volume: volumes[2].clone(),
            origin: plan::Origin::Backup(saved),
            node: Node::default(),
        };
        let plan = Plan { lost_volumes: vec![written], ..Plan::default() };

        let advice = advise_on_kept_volumes("7", volumes.iter(), &plan);
        assert_eq!(advice.len(), 1);
        assert!(advice[0].ends_with("backup restore 7 -n shop --claim db --claim photos"), "{advice:?}");
    }
}
