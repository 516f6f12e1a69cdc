//! Implements `isopod backup restore`.
//!
//! The `flags` become a `request`, whose subject chooses the planner: `chosen_files`, `whole_application`, `namespace`,
//! `lost_volumes` or `cluster`. Each makes one `plan`, from the facts of `survey`. `proposal` shows it, and `sequence`
//! carries it out within one `entry` of the journal, with the steps in `in_place`, `execute`, `creation`, `lost_nodes`,
//! `mending` and `mounted`. A restore in place is a plan without objects. An update takes the steps of such a plan
//! itself, through `for_update`.
//!
//! A node creates a volume only if it has no volume of that name, and only when all of the volume's files have arrived.
//! `volume_copy::occupant` decides whether the present files in a volume or host path stay. `in_place` replaces them,
//! once `keeping` has saved them for an undo ([`UndoRestore`]). Each restore does only the work that is still to be
//! done, so that it can be repeated.

mod application;
mod chosen_files;
mod cluster;
mod creation;
mod entry;
mod execute;
mod extraction;
mod flags;
mod for_update;
mod hooks;
mod images;
mod in_place;
mod isolation;
mod keeping;
mod lacking;
mod latest;
mod lost_nodes;
mod lost_volumes;
mod machine;
mod marker;
mod mending;
mod mounted;
mod namespace;
mod occupied;
mod original;
mod other_claims;
mod own_storage;
mod plan;
mod project_folders;
mod proposal;
mod provisioning;
mod request;
mod role_bindings;
mod running_cluster;
mod saved_application;
mod saved_files;
mod sequence;
mod server;
mod source;
mod survey;
mod targets;
mod undo;
mod whole_application;

use anyhow::Result;
pub use flags::Flags;
pub(crate) use for_update::BackupRestore;
pub use for_update::find_backup_of_data;
pub(crate) use in_place::UPDATED_FILES;
use latest::Known;
pub use machine::Machine;
pub use original::find_original;
pub use plan::in_place::Caller;
use plan::in_place::Purpose;
use request::{ChosenFiles, Subject};
pub(crate) use source::RESTORED_FROM;
pub(crate) use source::Repository;
pub use undo::UndoRestore;

use crate::catalog::Catalog;
use crate::config::Config;
use crate::lineage::Lineage;
use crate::restic::Restic;
pub use crate::update_data::{UpdateRestore, saved_data_state};
use recovery::connection::Connection;
pub use recovery::update_copy::SavedDataState;
use running_cluster::with_chosen_backup;
use source::Source;

/// Runs `isopod backup restore`. The `flags` can name an application, claims, host paths, values or a namespace to
/// restore. If they name none, this restores the lost volumes of a running cluster, or, without a running server,
/// restores the whole cluster and starts it.
pub fn run(config: &Config, machine: &dyn Machine, flags: Flags) -> Result<()> {
    let is_stopped = || Ok(!machine.is_running() || marker::read_marker(config)?.is_some());
    let request = &flags.into_request(is_stopped)?.on_server(config, &machine.name())?;

    match &request.subject {
        Subject::Files(files @ ChosenFiles { application: Some(name), .. }) if !files.has_places() => {
            whole_application::run(config, &machine.connect()?, request, name)
        }
        Subject::Files(files @ ChosenFiles { application: Some(name), .. }) => {
            application::run(config, &machine.connect()?, request, name, files)
        }
        Subject::Files(files @ ChosenFiles { to_dir: Some(directory), .. }) => {
            let Repository { restic, catalog, .. } = &Repository::open(config)?;
            let known = machine.connect().and_then(|api| Known::load(&api));
            let known = known.unwrap_or_else(|_| Known::of_stored(&machine.stored_records()));
            let has_all = |source: &Source<'_>| saved_files::has_selected_files(source, request, files);
            let source = latest::open(restic, catalog, &known, request, has_all)?;
            extraction::run(&source, directory, request, files)
        }
        Subject::Files(files) => with_chosen_backup(config, machine, request, |restore| {
            chosen_files::run(restore, files, Purpose::Restore)
        }),
        Subject::Values(_) | Subject::Namespace => {
            with_chosen_backup(config, machine, request, namespace::restore)
        }
        Subject::LostVolumes => with_chosen_backup(config, machine, request, lost_volumes::restore_all),
        Subject::WholeCluster { .. } => cluster::run(config, machine, request),
    }
}

/// The name of the newest backup that has the files of all these `claims`, among those that `latest` can mean for this
/// cluster. `None` if no backup has them all.
pub fn find_backup_of_claims(
    config: &Config,
    api: &Connection,
    namespace: &str,
    claims: &[&str],
) -> Result<Option<String>> {
    let catalog = Catalog::read(&Restic::new(config)?)?;
    Ok(latest::with_claims(&catalog, &Lineage::load(api)?, namespace, claims))
}
