//! `isopod backup restore`.
//!
//! `survey` gathers facts, `plan` decides, and `execute` shows the plan, asks, acts and checks. A node creates a volume
//! only if it has none of that name, and only when all of its files have arrived. `volume_copy::occupant` decides
//! whether the files in a place stay. `in_place` replaces them, once `keeping` has saved them for the [`WayBack`]. Each
//! restore does whatever is still to be done, so that it can be repeated.

mod application;
mod cluster;
mod execute;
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
mod options;
mod own_storage;
mod plan;
mod project_folders;
mod rollback;
mod source;
mod survey;
mod way_back;

use ::application::advice;
use ::application::check::Check;
use anyhow::{Result, ensure};
pub use cluster::Machine;
pub use options::Options;
use options::Request;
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
pub fn run(config: &Config, machine: &dyn Machine, options: &Options) -> Result<()> {
    if let Some(name) = &options.application {
        return application::run(config, &machine.connect()?, &machine.name(), options, name, None);
    }

    let restic = Restic::new(config)?;
    let _reading = RepositoryUse::read(config)?;
    let catalog = Catalog::read(&restic)?;
    if let Request::Extract(directory) = options.request() {
        let own_cluster = machine.connect().and_then(|api| Lineage::load(&api)).ok();
        let has_all = |source: &Source<'_>| latest::has_requested(source, None, options);
        let source = latest::open(&restic, &catalog, own_cluster.as_ref(), options, has_all)?;
        return rollback::extract(&source, &machine.name(), directory, options);
    }

    let options = &options.clone().with_data_dirs(config)?;
    let unfinished = cluster::unfinished(config)?.map(|unfinished| unfinished.backup);

    if options.request() == Request::Cluster && (!machine.is_running() || unfinished.is_some()) {
        let options = &Options { is_whole_cluster: true, ..options.clone() };
        let starts_anew = options.force && !machine.is_running();
        let unfinished = unfinished.filter(|_| !starts_anew);
        let name = unfinished.as_deref().unwrap_or(&options.backup);
        ensure!(
            options.backup == LATEST || catalog.select(name, None)?.is_called(&options.backup),
            "the restore of backup {name} is unfinished. Repeat it, or run {} and add --force",
            advice::isopod("down")
        );
        let source = Source::open(&restic, &catalog, catalog.select(name, None)?, options)?;
        cluster::check_kept_nodes(&source.index, options)?;
        let occupied = match unfinished {
            Some(_) => occupied::Paths::default(),
            None => {
                machine.check_restorable(options.force)?;
                occupied::on_this_machine(&source, config, options)?
            }
        };
        if !cluster::approve(config, machine, &source, options, &occupied.movable, unfinished.is_some())? {
            return Ok(());
        }

        if unfinished.is_none() {
            cluster::restore_server(config, machine, &source, options, occupied.all)?;
        }
        return cluster::start_and_finish(config, machine, &source, options);
    }

    ensure!(
        !options.force,
        "the server is running. To replace its cluster, stop it first: {}",
        advice::isopod("down")
    );
    let api = machine.connect()?;
    let own_cluster = Lineage::load(&api)?;
    let has_all = |source: &Source<'_>| latest::has_requested(source, Some(&api), options);
    let source = latest::open(&restic, &catalog, Some(&own_cluster), options, has_all)?;
    let backup = source.backup;
    ensure!(
        options.namespace.is_some() || backup.lineage.root() == own_cluster.root(),
        "backup {} is of another cluster than the one that runs here. Restore a part of it with --namespace, or replace \
         this cluster: {}, then repeat the command with --force",
        backup.name,
        advice::isopod("down")
    );

    let cluster = &machine.name();
    Check::around_blocking(&api, options.promise(), options.wait_timeout, |check| {
        in_running_cluster(config, &api, check, source, options, |restore| match options.request() {
            Request::Extract(_) | Request::Files => rollback::run(restore, cluster, Purpose::Restore),
            Request::Values | Request::Namespace => namespace::restore(restore, cluster),
            Request::Cluster => lost_volumes::restore_all(restore, cluster),
        })
    })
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
    options: &Options,
    act: impl FnOnce(&source::Restore<'_>) -> Result<()>,
) -> Result<()> {
    let lock = Lock::reserve(api, config.server())?;
    if !options.consent.dry_run {
        if let Some(namespace) = options.scope() {
            check.cover(namespace).wait()?;
        }
        executor::clean_up(api, &lock)?;
    }
    if options.is_copy() {
        source.add_paths_as_volumes();
    }
    source.add_origins(
        source.catalog,
        api.list_all::<PersistentVolume>().wait()?.iter().filter_map(Volume::of).collect(),
    )?;

    let outcome = act(&source::Restore { config, api, lock: &lock, check, source: &source, options });

    if lock.is_taken()
        && !options.consent.dry_run
        && let Err(error) = Status::record_restore(api)
    {
        terminal::note!("warning: failed to postpone a backup that may be due: {error:#}");
    }
    source.conclude(outcome)
}
