//! `isopod backup restore`.
//!
//! The `flags` become a `request`, whose subject chooses the planner. `survey` gathers facts, `plan` decides, and `execute` shows the plan, asks, acts and checks. A node creates a volume
//! only if it has none of that name, and only when all of its files have arrived. `volume_copy::occupant` decides
//! whether the files in a place stay. `in_place` replaces them, once `keeping` has saved them for the [`WayBack`]. Each
//! restore does whatever is still to be done, so that it can be repeated.

mod application;
mod awaited_workloads;
mod cluster;
mod execute;
mod flags;
mod hooks;
mod images;
mod in_place;
mod isolation;
mod keeping;
mod latest;
mod lost_volumes;
mod mounted;
mod namespace;
mod occupied;
mod own_storage;
mod pins;
mod plan;
mod project_folders;
mod request;
mod rollback;
mod source;
mod survey;
mod versions;
mod way_back;

use ::application::advice;
use ::application::check::Check;
use anyhow::{Result, ensure};
pub use cluster::Machine;
pub use flags::Flags;
use request::{ChosenFiles, Request, Subject};
pub use rollback::Handover;
use rollback::Purpose;
pub(crate) use source::RESTORED_FROM;
pub use way_back::WayBack;

pub use self::application::{roll_back, roll_back_application};
use crate::catalog::{Catalog, LATEST};
use crate::config::Config;
use crate::lineage::Lineage;
use crate::repository_use::RepositoryUse;
use crate::restic::Restic;
use crate::status::Status;
use recovery::connection::Connection;
use recovery::executor;
use recovery::lock::Lock;
use recovery::typed::PersistentVolume;
use recovery::volumes::Volume;
use recovery::wait::Wait;
use source::Source;

/// Without a running server, restores the whole cluster and starts it. In a running cluster, restores a namespace or the
/// volumes that are lost.
pub fn run(config: &Config, machine: &dyn Machine, flags: Flags) -> Result<()> {
    let is_stopped = || Ok(!machine.is_running() || cluster::unfinished(config)?.is_some());
    let request = &flags.into_request(is_stopped)?.with_data_dirs(config)?;
    let cluster = &machine.name();

    match &request.subject {
        Subject::Files(files @ ChosenFiles { application: Some(name), .. }) => {
            application::run(config, &machine.connect()?, cluster, request, name, files, None)
        }
        Subject::Files(files @ ChosenFiles { to_dir: Some(directory), .. }) => {
            with_catalog(config, |restic, catalog| {
                let own_cluster = machine.connect().and_then(|api| Lineage::load(&api)).ok();
                let has_all = |source: &Source<'_>| rollback::has_selected_files(source, request, files);
                let source = latest::open(restic, catalog, own_cluster.as_ref(), request, has_all)?;
                rollback::extract(&source, cluster, directory, request, files)
            })
        }
        Subject::Files(files) => into_running_cluster(config, machine, request, |restore| {
            rollback::run(restore, cluster, files, Purpose::Restore)
        }),
        Subject::Values(_) | Subject::Namespace => {
            into_running_cluster(config, machine, request, |restore| namespace::restore(restore, cluster))
        }
        Subject::LostVolumes => into_running_cluster(config, machine, request, |restore| {
            lost_volumes::restore_all(restore, cluster)
        }),
        Subject::WholeCluster { .. } => {
            with_catalog(config, |restic, catalog| whole_cluster(config, machine, restic, catalog, request))
        }
    }
}

/// No backup is deleted during the `work`.
fn with_catalog(config: &Config, work: impl FnOnce(&Restic, &Catalog) -> Result<()>) -> Result<()> {
    let restic = Restic::new(config)?;
    let _reading = RepositoryUse::read(config)?;
    work(&restic, &Catalog::read(&restic)?)
}

fn whole_cluster(
    config: &Config,
    machine: &dyn Machine,
    restic: &Restic,
    catalog: &Catalog,
    request: &Request,
) -> Result<()> {
    let force = request.replaces_cluster();
    let starts_anew = force && !machine.is_running();
    let unfinished =
        cluster::unfinished(config)?.map(|unfinished| unfinished.backup).filter(|_| !starts_anew);
    let name = unfinished.as_deref().unwrap_or(&request.backup);
    ensure!(
        request.backup == LATEST || catalog.select(name, None)?.is_called(&request.backup),
        "the restore of backup {name} is unfinished. Repeat it, or run {} and add --force",
        advice::isopod("down")
    );

    let source = Source::open(restic, catalog, catalog.select(name, None)?, request)?;
    cluster::check_kept_nodes(&source.index, request)?;
    let occupied = match unfinished {
        Some(_) => occupied::Paths::default(),
        None => {
            machine.check_restorable(force)?;
            occupied::on_this_machine(&source, config, request)?
        }
    };
    if !cluster::approve(config, machine, &source, request, &occupied.movable, unfinished.is_some())? {
        return Ok(());
    }

    if unfinished.is_none() {
        cluster::restore_server(config, machine, &source, request, occupied.all)?;
    }
    cluster::start_and_finish(config, machine, &source, request)
}

/// Chooses the backup for a restore that names no application.
fn into_running_cluster(
    config: &Config,
    machine: &dyn Machine,
    request: &Request,
    act: impl FnOnce(&source::Restore<'_>) -> Result<()>,
) -> Result<()> {
    with_catalog(config, |restic, catalog| {
        let api = machine.connect()?;
        let own_cluster = Lineage::load(&api)?;
        let has_all = |source: &Source<'_>| latest::has_requested(source, &api, request);
        let source = latest::open(restic, catalog, Some(&own_cluster), request, has_all)?;
        let backup = source.backup;
        ensure!(
            request.namespace.is_some() || backup.lineage.root() == own_cluster.root(),
            "backup {} is of another cluster than the one that runs here. Restore a part of it with --namespace, or replace \
             this cluster: {}, then repeat the command with --force",
            backup.name,
            advice::isopod("down")
        );

        checked(config, &api, source, request, None, act)
    })
}

/// Ends a restore through the check of the applications. The one that is `required` must answer, even if no pod stops.
fn checked(
    config: &Config,
    api: &Connection,
    source: Source<'_>,
    request: &Request,
    required: Option<&str>,
    act: impl FnOnce(&source::Restore<'_>) -> Result<()>,
) -> Result<()> {
    let versions = versions::Versions::read(&source, request)?;
    let outcome = Check::around_blocking(api, request.promise(), request.wait_timeout, |check| {
        if let Some((namespace, name)) = request.scope().zip(required) {
            check.require(namespace, name);
        }
        in_running_cluster(config, api, check, source, request, act)
    });

    versions.report(api, request);
    outcome
}

/// The name of the newest backup with the files of all these claims.
pub fn find_backup_of_claims(
    config: &Config,
    api: &Connection,
    namespace: &str,
    claims: &[&str],
) -> Result<Option<String>> {
    let catalog = Catalog::read(&Restic::new(config)?)?;
    Ok(latest::with_claims(&catalog, &Lineage::load(api)?, namespace, claims))
}

/// Does what precedes and follows every restore into a running cluster.
fn in_running_cluster(
    config: &Config,
    api: &Connection,
    check: &Check,
    mut source: Source<'_>,
    request: &Request,
    act: impl FnOnce(&source::Restore<'_>) -> Result<()>,
) -> Result<()> {
    let repository = source.restic.location();
    if request.backup == crate::catalog::LATEST
        && let Some(last) = Status::load(api)?.last_backup_missing_from(&repository, source.catalog)
    {
        terminal::note!(
            "warning: the cluster's last backup, of {}, is not in {repository} on this machine, so this restores an \
             older one. If another server has a directory of that name, restore there",
            last.strftime("%Y-%m-%d %H:%M UTC")
        );
    }

    let lock = Lock::reserve(api, config.server())?;
    if !request.consent.dry_run {
        if let Some(namespace) = request.scope() {
            check.cover(namespace).wait()?;
        }
        executor::clean_up(api, &lock)?;
    }
    if request.is_copy() {
        source.add_paths_as_volumes();
    }
    source.add_origins(
        source.catalog,
        api.list_all::<PersistentVolume>().wait()?.iter().filter_map(Volume::of).collect(),
    )?;

    let outcome = act(&source::Restore { config, api, lock: &lock, check, source: &source, request });

    if lock.is_taken()
        && !request.consent.dry_run
        && let Err(error) = Status::record_restore(api)
    {
        terminal::note!("warning: failed to postpone a backup that may be due: {error:#}");
    }
    source.conclude(outcome)
}
