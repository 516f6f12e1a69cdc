//! `isopod backup restore`.
//!
//! No restore overwrites a volume: a node creates a directory only if it has none of that name, and only when all of its
//! files have arrived. Each restore reads all volumes before the first appears, so that a damaged repository changes nothing. It
//! does whatever is still to be done, so that it can be repeated.

mod cluster;
mod hooks;
mod host_paths;
mod images;
mod isolation;
mod lost_volumes;
mod namespace;
mod options;
mod source;

use anyhow::{Context, Result, ensure};
pub use cluster::{Machine, RESTORED_IMAGES};
pub use options::Options;

use crate::api::VOLUMES;
use crate::catalog::{Catalog, LATEST};
use crate::config::Config;
use crate::lineage::Lineage;
use crate::lock::Lock;
use crate::rebind;
use crate::restic::Restic;
use crate::volumes::Volume;
use source::Source;

/// Without a running server, restores the whole cluster and starts it. In a running cluster, restores a namespace or the
/// volumes that are lost.
pub fn run(config: &Config, machine: &dyn Machine, options: &Options) -> Result<()> {
    let restic = Restic::new(config)?;
    let catalog = Catalog::read(&restic)?;
    let unfinished = cluster::unfinished(config)?.map(|unfinished| unfinished.backup);

    if options.namespace.is_none() && (!machine.is_running() || unfinished.is_some()) {
        let starts_anew = options.force && !machine.is_running();
        let unfinished = unfinished.filter(|_| !starts_anew);
        let name = unfinished.as_deref().unwrap_or(&options.backup);
        ensure!(
            [name, LATEST].contains(&&*options.backup),
            "the restore of backup {name} is unfinished. Repeat it, or run isopod down and add --force"
        );
        let source = Source::open(&restic, &catalog, catalog.select(name, None)?)?;
        cluster::check_kept_nodes(&source.index, options)?;
        if unfinished.is_none() {
            cluster::restore_server(config, machine, &source, options)?;
        }
        let finished = cluster::start_and_finish(config, machine, &source, options);
        return finished.context("the restore is unfinished; remove the cause and repeat the command");
    }

    ensure!(!options.force, "the server is running. To replace its cluster, stop it first: isopod down");
    ensure!(
        options.keep_node.is_empty(),
        "--keep-node is for a whole cluster. In a running one, every node keeps its volumes"
    );
    let api = machine.connect()?;
    let own_cluster = Lineage::load(&api)?;
    let backup = catalog.select(&options.backup, Some(&own_cluster))?;
    ensure!(
        options.namespace.is_some() || backup.lineage.root() == own_cluster.root(),
        "backup {} is of another cluster than the one that runs here. Restore a part of it with --namespace, or replace \
         this cluster: isopod down, then repeat the command with --force",
        backup.name
    );

    let mut source = Source::open(&restic, &catalog, backup)?;
    let lock = Lock::take(&api, config)?;
    rebind::complete(&api, &lock)?;
    source.add_origins(&catalog, api.list(VOLUMES)?.iter().filter_map(Volume::of).collect())?;
    let restore = source::Restore { config, api: &api, lock: &lock, source: &source, options };
    match &options.namespace {
        Some(name) => namespace::restore(&restore, name),
        None => lost_volumes::restore_all(&restore),
    }
}
