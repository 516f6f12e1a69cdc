//! Restores a whole cluster on one machine: first the server's state, and once the server runs, the volumes of lost
//! nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use application::advice;
use application::check::Check;
use journal::lock::Lock;
use recovery::volumes::Volume;
use recovery::{executor, say};
use terminal::{CommandLine, Steps, WithoutTerminal, command};

use super::latest::{self, Known};
use super::machine::Machine;
use super::marker::read_marker;
use super::plan::{self, Plan};
use super::request::Request;
use super::server::restore_server;
use super::source::{Repository, Restore, Source};
use super::{execute, images, lost_nodes, occupied, original, proposal, sequence, survey};
use crate::catalog::LATEST;
use crate::config::Config;
use crate::status::Status;

/// The text that is put before an error of a whole cluster's restore once the datastore snapshot is in the data
/// directory.
const UNFINISHED: &str = "the restore is unfinished; remove the cause and repeat the command";

/// Restores the whole cluster on this machine, or continues such a restore if one is unfinished.
pub fn run(config: &Config, machine: &dyn Machine, request: &Request) -> Result<()> {
    let Repository { restic, catalog, .. } = &Repository::open(config)?;
    let force = request.replaces_cluster();
    let starts_anew = force && !machine.is_running();
    let unfinished = read_marker(config)?.map(|marker| marker.backup).filter(|_| !starts_anew);
    let name = unfinished.as_deref().unwrap_or(&request.backup);
    ensure!(
        request.backup == LATEST || catalog.select(name, None)?.is_called(&request.backup),
        "the restore of backup {name} is unfinished. Repeat it, or run {} and add --force",
        advice::isopod("down")
    );

    let backup = catalog.select(name, None)?;
    if unfinished.is_none() {
        Known::of_stored(&machine.stored_records()).check_is_latest(
            backup,
            &restic.location(),
            catalog,
            request,
        )?;
    }

    let source = Source::open(restic, catalog, backup, request)?;
    lost_nodes::check_kept_nodes(&source.index, request)?;
    let occupied = match unfinished {
        Some(_) => occupied::Paths::default(),
        None => {
            machine.check_restorable(force)?;
            original::check_is_stopped(&source)?;
            occupied::on_this_machine(&source, config, request)?
        }
    };

    if !approve(config, machine, &source, request, &occupied.movable, unfinished.is_some())? {
        return Ok(());
    }

    if unfinished.is_none() {
        restore_server(config, machine, &source, request, occupied.all)?;
    }
    start_and_finish(config, machine, &source, request)
}

/// Shows the plan for a whole cluster's restore, and asks for the user's consent. Returns false after a dry run.
///
/// `occupied` lists the host paths whose present files will be moved aside. `resumes` is true if an earlier attempt has
/// put the snapshot in place already.
fn approve(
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
        steps.extend(images::look_ahead(source, &config.node_name)?.steps);
    }

    if request.replaces_cluster() && !resumes {
        steps.push(format!(
            "lose every namespace and object of that cluster that the backup lacks; their volumes' files stay on the \
             nodes. To be able to restore them, first start that cluster and run: {}",
            advice::isopod("backup create")
        ));
    }

    let rule = if occupied.is_empty() { WithoutTerminal::Proceed } else { WithoutTerminal::Refuse };
    request.approve(&Steps::new("Restore the cluster?", steps).with_rule(rule))
}

/// Starts the restored server, restores the files of lost nodes, and waits until the applications answer.
fn start_and_finish(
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

    let digests = images::Digests::from_pods(&source.pods().context(UNFINISHED)?);
    let outcome = Check::around_blocking(api, request.promise(), request.wait_timeout, |check| {
        let lock = &Lock::take(api, config.prepared_data_dir()?)?;
        let request = &Request {
            keep_node: lost_nodes::kept_nodes(config, api, request)?,
            cluster: machine.name(),
            ..request.clone()
        };
        let restore = Restore { config, api, lock, entry: &RefCell::default(), check, source, request };
        source.conclude(restore_files(&restore))
    });

    digests.report(api, request);
    outcome
}

/// Plans and carries out the restore of volumes and host paths in the running cluster, as one journal entry, and
/// reports the result.
fn restore_files(restore: &Restore<'_>) -> Result<()> {
    let Restore { api, lock, source, .. } = *restore;
    restore.recall_readiness(source.workloads().context(UNFINISHED)?.iter().map(|workload| &workload.object));

    executor::clean_up(api, lock).context(UNFINISHED)?;

    let finish = || {
        let plan = plan_volumes(restore)?;
        lost_nodes::refuse_returned(restore, &plan)?;
        sequence::run(restore, &plan, Vec::new())?;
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
fn plan_volumes(restore: &Restore<'_>) -> Result<Plan> {
    let Restore { config, api, source, request, .. } = *restore;
    let (lost, kept_nodes) = lost_nodes::find_lost_and_kept(config, api, request)?;

    let contents = survey::contents(source);
    let facts = plan::Facts { kept_nodes, ..survey::facts(restore, &contents, None, lost)? };
    let mut plan = plan::decide(&contents, &facts, None, request)?;
    images::judge_cluster(restore, &contents, &facts, &mut plan)?;

    if plan.removed_nodes.is_empty() && plan.displaced.is_empty() {
        // Each place gets a line when it is restored.
        plan.notes.iter().for_each(|note| say!("note: {note}"));
        plan.warnings.iter().for_each(|warning| say!("warning: {warning}"));
    } else {
        proposal::approve(request, &plan)?;
    }
    Ok(Plan { pods: source.pods()?, ..plan })
}

/// Records that the restore is complete: stores the cluster's new lineage (its identity in backups) and its backup
/// status, and removes the marker file, so that backups can run again.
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use recovery::testing::typed;
    use recovery::typed::Node;

    #[test]
    fn each_volume_that_was_not_restored_is_named_with_its_command() {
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
