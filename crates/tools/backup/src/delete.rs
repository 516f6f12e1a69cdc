//! `isopod backup delete`.

use anyhow::{Context, Result, ensure};
use application::advice;
use jiff::Timestamp;
use journal::lock::{Extent, Loan, Lock, Overtaken, TransferLock};
use recovery::connection::Connection;
use recovery::say;
use terminal::{Consent, Steps, WithoutTerminal};

use crate::catalog::{Backup, Catalog};
use crate::config::Config;
use crate::lineage::Lineage;
use crate::repository_use::RepositoryUse;
use crate::restic::Restic;
use crate::status::Status;
use crate::{index, retention};

/// `isopod backup list` shows so much of a cluster's identity.
const CLUSTER_CHARS_MIN: usize = 8;

#[derive(Clone, Debug, clap::Args)]
pub struct DeleteOptions {
    /// Names from isopod backup list
    #[arg(value_name = "BACKUP", required_unless_present = "of_cluster")]
    pub names: Vec<String>,
    /// Delete the scheduled backups of this cluster, as isopod backup list shows it
    #[arg(long, value_name = "CLUSTER", conflicts_with = "names")]
    pub of_cluster: Option<String>,
    #[command(flatten)]
    pub consent: Consent,
}

/// `api` is that of the server on this machine, if one runs.
pub fn delete(
    config: &Config,
    api: Option<&Connection>,
    cluster: &str,
    options: &DeleteOptions,
) -> Result<()> {
    let restic = Restic::new(config)?;
    let catalog = Catalog::read(&restic)?;
    let chosen = choose(&catalog, options)?;

    let plan =
        Steps::new(format!("Delete from {} for good?", restic.location()), describe(&catalog, &chosen));
    if !options.consent.approve(cluster, &plan.with_rule(WithoutTerminal::Refuse))? {
        return Ok(());
    }

    let (deleting, locks) = exclude_others(config, api)?;
    let (_transfers, lock) = locks.unzip();
    ensure!(
        !config.restore_marker().exists(),
        "a restore is unfinished, and may need these backups. Repeat it first"
    );
    forget(&restic, &chosen)?;
    chosen.iter().for_each(|backup| say!("deleted the backup {}", backup.name));

    if let Some(api) = api {
        crate::application_status::forget(api, &chosen)?;
        update_status(api, &restic, &chosen)?;
    }

    let loan = api.zip(lock).map(|(api, lock)| lock.lend(api)).transpose()?;
    let is_freed = prune_until_restore(config, &restic, api.zip(loan.as_ref()))
        .context("the backups are deleted, but their space was not freed")?;
    drop(deleting);

    let Some(api) = api.filter(|_| !is_freed) else { return Ok(()) };
    let _lock = journal::lock::take_status(api)?;
    let mut status = Status::load(api)?;
    if status.is_usual(&restic.location()) {
        status.prune_deferred_since.get_or_insert(Timestamp::now());
    }
    status.save(api)
}

/// Waits until nothing reads the repository or changes the cluster. It keeps no lock while it waits for a reader, which
/// may be a restore at its question.
fn exclude_others(
    config: &Config,
    api: Option<&Connection>,
) -> Result<(RepositoryUse, Option<(TransferLock, Lock)>)> {
    loop {
        drop(RepositoryUse::delete(config)?);
        let locks = api
            .map(|api| Lock::take_with_transfers(api, config.prepared_data_dir()?, &Extent::cluster()))
            .transpose()?;
        if let Some(deleting) = RepositoryUse::try_delete(config)? {
            return Ok((deleting, locks));
        }
    }
}

/// Frees the space of deleted backups, which can upload for hours. Returns false if it has made way for a restore.
pub(crate) fn prune_until_restore(
    config: &Config,
    restic: &Restic,
    loan: Option<(&Connection, &Loan)>,
) -> Result<bool> {
    let is_overtaken = |(api, loan): (&Connection, &Loan)| {
        loan.check_unused(api).is_err_and(|error| error.is::<Overtaken>())
    };
    let is_done =
        restic.prune_until(&[], || RepositoryUse::is_awaited(config) || loan.is_some_and(is_overtaken))?;

    if !is_done {
        say!("note: deleted backups keep their space for now, because a restore or a verification has begun");
    }
    Ok(is_done)
}

/// Removes backups from the repository, which frees their space when it is pruned.
pub(crate) fn forget(restic: &Restic, backups: &[&Backup]) -> Result<()> {
    restic.remove_stale_locks()?;

    // Indexes first, so that an interruption leaves nothing that looks like a backup.
    let snapshots = backups.iter().flat_map(|backup| &backup.snapshots);
    let (indexes, others): (Vec<_>, Vec<_>) = snapshots.partition(|snapshot| snapshot.file() == index::FILE);
    restic.forget(&indexes)?;
    restic.forget(&others)
}

fn choose<'a>(catalog: &'a Catalog, options: &DeleteOptions) -> Result<Vec<&'a Backup>> {
    for name in &options.names {
        catalog.named(name)?;
    }

    let cluster = options.of_cluster.as_ref().filter(|cluster| cluster.len() >= CLUSTER_CHARS_MIN);
    let is_chosen = |backup: &&Backup| {
        options.names.iter().any(|name| backup.is_called(name))
            || cluster.is_some_and(|cluster| backup.lineage.cluster.starts_with(cluster))
                && !backup.is_manual()
    };
    let chosen: Vec<&Backup> = catalog.0.iter().filter(is_chosen).collect();
    ensure!(
        !chosen.is_empty(),
        "that cluster has no scheduled backups. See the column CLUSTER of {}",
        advice::isopod("backup list")
    );
    Ok(chosen)
}

fn describe(catalog: &Catalog, chosen: &[&Backup]) -> Vec<String> {
    let kept: Vec<&Backup> =
        catalog.listed().filter(|backup| chosen.iter().all(|other| other.name != backup.name)).collect();
    let describe = |backup: &&Backup| {
        let has_last_copy =
            backup.volumes().keys().any(|key| kept.iter().all(|other| !other.volumes().contains_key(key)));
        format!(
            "delete the backup {} of {}{}",
            backup.name,
            backup.began.strftime("%F %R UTC"),
            if has_last_copy { "; some of its volumes are in no backup that remains" } else { "" }
        )
    };

    chosen
        .iter()
        .map(describe)
        .chain([format!("keep {}", terminal::count(kept.len(), "other backup"))])
        .collect()
}

/// The status must not vouch for a backup that is gone.
fn update_status(api: &Connection, restic: &Restic, deleted: &[&Backup]) -> Result<()> {
    let mut status = Status::load(api)?;
    if !status.is_usual(&restic.location()) || !status.has_used(&restic.location()) {
        return Ok(());
    }
    let catalog = Catalog::read(restic)?;
    let lineage = Lineage::load(api)?;

    if deleted.iter().any(|backup| status.mentions(backup)) {
        status.forget_backups();
        let own = || catalog.of_whole_clusters().filter(|backup| backup.is_past_of(&lineage));
        let complete = own().rfind(|backup| backup.state() == crate::catalog::State::Complete);
        for backup in complete.into_iter().chain(own().next_back()) {
            status.record_backup(backup, &backup.index(restic)?, restic.location());
        }
    }
    status.inherited = retention::inherited(&catalog, &lineage, Timestamp::now());
    status.save(api)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::stored;

    #[test]
    fn a_cluster_stands_only_for_its_own_scheduled_backups() {
        let backups = [("aaaaaaaa-1", 1, ""), ("aaaaaaaa-1", 2, "manual=true"), ("bbbbbbbb-1", 3, "")];
        let catalog =
            Catalog::of(backups.map(|(cluster, day, tags)| stored(cluster, day, "", Some(tags))).concat());
        let chosen = |names: &[&str], cluster: Option<&str>| {
            let names = names.iter().map(ToString::to_string).collect();
            let options = DeleteOptions { names, of_cluster: cluster.map(Into::into), consent: Consent::YES };
            choose(&catalog, &options)
                .ok()
                .map(|all| all.iter().map(|backup| &*backup.name).collect::<String>())
        };

        assert_eq!(chosen(&[], Some("aaaaaaaa")).unwrap(), "1");
        assert_eq!(chosen(&["3", "2", "2"], None).unwrap(), "23");
        assert_eq!([chosen(&[], Some("")), chosen(&["1", "latest"], None)], [None, None]);
    }
}
