//! `isopod backup list` and `verify`. They need no cluster, and write nothing to the repository.

use anyhow::{Context, Result, bail, ensure};

use crate::api::Api;
use crate::catalog::{Backup, Catalog, LATEST, State};
use crate::config::Config;
use crate::lineage::Lineage;
use crate::output::{say, size};
use crate::restic::Restic;

/// Where a server answers, [`LATEST`] is the latest backup of its cluster.
fn select<'a>(catalog: &'a Catalog, api: Option<&Api>, name: &str) -> Result<&'a Backup> {
    let own = api.filter(|_| name == LATEST).and_then(|api| Lineage::load(api).ok());
    catalog.select(name, own.as_ref())
}

/// Lists all backups, or what one of them holds.
pub fn list(config: &Config, api: Option<&Api>, name: Option<&str>) -> Result<()> {
    let restic = Restic::new(config)?;
    let catalog = Catalog::read(&restic)?;
    if let Some(name) = name {
        let index = select(&catalog, api, name)?.index(&restic)?;
        index.volumes.iter().for_each(|saved| say!("{}", saved.describe()));
        index.images.iter().for_each(|saved| say!("images on {}: {:?}", saved.node, saved.names));
        index.failures.iter().for_each(|line| say!("FAILED: {line}"));
        index.not_covered.iter().for_each(|line| say!("not covered: {line}"));
        return Ok(());
    }

    say!("NAME                  BEGAN                 CLUSTER   VOLUMES      SIZE  STATE");
    for backup in &catalog.0 {
        let state = match backup.state() {
            State::Complete => "complete",
            State::NotConsistent => "not consistent",
            State::Partial => "partial",
            State::Unfinished => continue,
        };
        let began = backup.began.strftime("%F %R UTC");
        let size = size(backup.count("bytes").unwrap_or_default());
        say!(
            "{}  {began}  {:8.8}  {:>7}  {size:>8}  {state}",
            backup.name,
            backup.lineage.cluster,
            backup.volumes().len()
        );
    }
    Ok(())
}

/// Reads all of the repository's data, or that of one backup.
pub fn verify(config: &Config, api: Option<&Api>, name: Option<&str>) -> Result<()> {
    let restic = Restic::new(config)?;
    let catalog = Catalog::read(&restic)?;
    if let Some(name) = name {
        let backup = select(&catalog, api, name)?;
        let index = backup.index(&restic)?;
        for (file, bytes) in index.files() {
            match index.volumes.iter().find(|saved| saved.file == file) {
                Some(saved) => backup.check_volume(&restic, saved)?,
                None => backup.copy(&restic, file, bytes, &mut std::io::sink())?,
            }
        }

        if let Some(flaw) = index.flaw() {
            bail!("backup {} is readable, but {flaw}", backup.name);
        }
        say!("backup {} is intact", backup.name);
        return Ok(());
    }

    // Restic's exclusive lock would make a backup fail that starts meanwhile.
    let checked = restic.run(&["check", "--no-lock", "--read-data"]);
    checked.with_context(|| {
        format!("the repository {} is damaged, unless a backup was changing it", restic.location())
    })?;
    ensure!(catalog.finished().next().is_some(), "the repository has no backup");

    let mut damage = Vec::new();
    for backup in catalog.finished() {
        let remark = match backup.state() {
            State::Partial => ", but partial",
            State::NotConsistent => ", but not consistent",
            State::Complete | State::Unfinished => "",
        };
        match check_files(&restic, backup) {
            Ok(()) => say!("backup {} is intact{remark}", backup.name),
            Err(error) => damage.push(format!("{error:#}")),
        }
    }
    ensure!(damage.is_empty(), "{}", damage.join("\n"));
    Ok(())
}

/// Finds what restic's own check cannot: files that were forgotten, or shortened by a repair.
fn check_files(restic: &Restic, backup: &Backup) -> Result<()> {
    for (file, bytes) in backup.index(restic)?.files() {
        let snapshot = backup.snapshot(file)?;
        if snapshot.is_rewritten() {
            backup.check_length(file, restic.list_file(snapshot)?.size, bytes)?;
        }
    }
    Ok(())
}

/// Checks what a backup needs on this machine, if backups are on. It does not reach the repository.
pub fn check(config: &Config) -> Result<()> {
    if config.flags.repository().is_some() {
        Restic::new(config)?.check_installed()?;
    }
    Ok(())
}
