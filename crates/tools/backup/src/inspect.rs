//! `isopod backup list` and `verify`. They need no cluster, and write nothing to the repository.

use anyhow::{Context, Result, ensure};

use crate::catalog::{Catalog, State};
use crate::config::Config;
use crate::output::{say, size};
use crate::restic::Restic;

/// Lists all backups, or what one of them holds.
pub fn list(config: &Config, name: Option<&str>) -> Result<()> {
    let restic = Restic::new(config)?;
    let catalog = Catalog::read(&restic)?;
    if let Some(name) = name {
        let index = catalog.select(name, None)?.index(&restic)?;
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
            backup.cluster,
            backup.volumes().len()
        );
    }
    Ok(())
}

/// Reads all of the repository's data, or that of one backup.
pub fn verify(config: &Config, name: Option<&str>) -> Result<()> {
    let restic = Restic::new(config)?;
    let catalog = Catalog::read(&restic)?;
    if let Some(name) = name {
        let backup = catalog.select(name, None)?;
        let index = backup.index(&restic)?;
        index
            .files()
            .try_for_each(|(file, bytes)| backup.copy(&restic, file, bytes, &mut std::io::sink()))?;
        ensure!(
            index.failures.is_empty(),
            "backup {} is readable, but partial: {}",
            backup.name,
            index.failures.join("; ")
        );
        say!("backup {} is intact", backup.name);
        return Ok(());
    }

    // Restic's exclusive lock would make a backup fail that starts meanwhile.
    let checked = restic.run(&["check", "--no-lock", "--read-data"]);
    checked.with_context(|| {
        format!("the repository {} is damaged, unless a backup was changing it", restic.location())
    })?;
    ensure!(catalog.finished().next().is_some(), "the repository has no backup");
    for backup in catalog.finished() {
        backup.index(&restic)?.files().try_for_each(|(file, _)| backup.snapshot(file).map(drop))?;
        say!(
            "backup {} is intact{}",
            backup.name,
            if backup.state() == State::Partial { ", but partial" } else { "" }
        );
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
