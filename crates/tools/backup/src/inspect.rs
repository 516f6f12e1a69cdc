//! `isopod backup list` and `verify`. They need no cluster, and write nothing to the repository.

use anyhow::{Context, Result, anyhow, bail, ensure};
use application::advice;
use recovery::connection::Connection;
use recovery::say;
use serde_json::{Value, json};
use terminal::size;

use crate::catalog::{Backup, Catalog, LATEST, SINGLE_FILES, State};
use crate::config::Config;
use crate::create::save_remainders;
use crate::files::Files;
use crate::index::{Content, Index};
use crate::lineage::Lineage;
use crate::repository_use::RepositoryUse;
use crate::restic::Restic;
use crate::status::Status;

#[derive(Clone, Debug, clap::Args)]
pub struct ListOptions {
    /// A backup's name, or latest
    pub backup: Option<String>,
    #[command(flatten)]
    pub output: terminal::Output,
}

/// Where a server answers, [`LATEST`] is the latest backup of its cluster.
fn select<'a>(catalog: &'a Catalog, api: Option<&Connection>, name: &str) -> Result<&'a Backup> {
    let own = api.filter(|_| name == LATEST).and_then(|api| Lineage::load(api).ok());
    catalog.select(name, own.as_ref())
}

/// Lists all backups, or what one of them holds.
pub fn list(config: &Config, api: Option<&Connection>, options: &ListOptions) -> Result<()> {
    let restic = Restic::new(config)?;
    save_remainders(&restic);
    let catalog = Catalog::read(&restic)?;
    if let Some(name) = &options.backup {
        let backup = select(&catalog, api, name)?;
        let index = backup.index(&restic)?;
        return options.output.print(&details(backup, &index), || describe(&index));
    }

    options.output.print_list(&catalog.listed().map(summary).collect::<Vec<_>>(), || table(&catalog))
}

fn state(backup: &Backup) -> &'static str {
    match backup.state() {
        State::Complete => "complete",
        State::NotConsistent => "not consistent",
        State::Partial => "partial",
        State::Unfinished => "unfinished",
    }
}

fn table(catalog: &Catalog) -> String {
    let mut lines =
        vec!["NAME                  BEGAN                 CLUSTER   VOLUMES      SIZE  STATE".to_owned()];
    for backup in catalog.listed() {
        let began = backup.began.strftime("%F %R UTC");
        let size = size(backup.count("bytes").unwrap_or_default());
        let single_files = backup.count(SINGLE_FILES).unwrap_or(0);
        let volumes = backup.volumes().len().saturating_sub(single_files as usize);
        let scope = backup.application.iter().map(|label| match backup.has_replaced_files {
            true => format!(", before a restore of {}", terminal::printable(label)),
            false => format!(", only {}", terminal::printable(label)),
        });
        let scope: String = scope.collect();
        lines.push(format!(
            "{}  {began}  {:8.8}  {volumes:>7}  {size:>8}  {}{scope}",
            backup.name,
            backup.lineage.cluster,
            state(backup)
        ));
    }
    lines.join("\n")
}

fn describe(index: &Index) -> String {
    let mut lines: Vec<String> = index.volumes.iter().map(|saved| saved.describe()).collect();
    lines.extend(index.paths.iter().map(|saved| saved.describe()));
    lines.extend(index.archive_notes());
    lines.extend(index.images.iter().map(|saved| format!("images on {}: {:?}", saved.node, saved.names)));
    lines.extend(index.failures.iter().map(|line| format!("FAILED: {line}")));
    lines.extend(index.not_covered.iter().map(|line| format!("not covered: {line}")));
    Vec::from_iter(lines.iter().map(|line| terminal::printable(line))).join("\n")
}

fn summary(backup: &Backup) -> Value {
    json!({
        "name": backup.name,
        "began": backup.began,
        "cluster": backup.lineage.cluster,
        "application": backup.application,
        "beforeRestore": backup.has_replaced_files,
        "volumeCount": backup.volumes().len(),
        "bytes": backup.count("bytes"),
        "state": state(backup),
    })
}

fn details(backup: &Backup, index: &Index) -> Value {
    let root = |name: String, node: &str, path: &str, content: &Content| {
        let tree = content.tree.as_ref();
        json!({
            "name": name,
            "node": node,
            "path": path,
            "format": if tree.is_some() { "files" } else { "tar" },
            "bytes": content.bytes,
            "files": tree.map(|tree| tree.files),
            "sentBytes": tree.map(|tree| tree.sent_bytes),
            "report": content.report,
        })
    };
    let volumes = index.volumes.iter().map(|saved| {
        root(saved.volume.to_string(), saved.volume.node(), saved.volume.path(), &saved.content)
    });
    let paths = index
        .paths
        .iter()
        .map(|saved| root(saved.host.to_string(), &saved.host.node, &saved.host.path, &saved.content));

    let mut details = summary(backup);
    details["volumes"] = volumes.collect();
    details["hostPaths"] = paths.collect();
    details["images"] = json!(index.images);
    details["readBack"] = json!(index.read_back);
    details["failures"] = json!(index.failures);
    details["notCovered"] = json!(index.not_covered);
    details
}

/// Reads all of the repository's data, or that of one backup.
pub fn verify(config: &Config, api: Option<&Connection>, name: Option<&str>) -> Result<()> {
    let restic = Restic::new(config)?;
    let _reading = RepositoryUse::read(config)?;
    save_remainders(&restic);
    let catalog = Catalog::read(&restic)?;
    if let Some(name) = name {
        let backup = select(&catalog, api, name)?;
        let index = read_all(&restic, backup)
            .inspect_err(|_| record(api, &restic, false))
            .map_err(|error| anyhow!("{error:#}\n{}", next_steps(&restic)))?;

        if let Some(flaw) = index.flaw() {
            bail!("backup {} is readable, but {flaw}", backup.name);
        }
        say!("backup {} is intact", backup.name);
        return Ok(());
    }

    let outcome = verify_repository(&restic, &catalog);
    record(api, &restic, outcome.is_ok());
    outcome?;
    ensure!(catalog.listed().next().is_some(), "the repository has no backup");
    Ok(())
}

/// Keeps damage in the list of a running cluster's problems, until the whole repository is found intact.
fn record(api: Option<&Connection>, restic: &Restic, is_intact: bool) {
    if let Some(api) = api
        && let Err(error) = Status::record_verification(api, &restic.location(), is_intact)
    {
        terminal::note!("note: isopod status will not show this result: {error:#}");
    }
}

fn verify_repository(restic: &Restic, catalog: &Catalog) -> Result<()> {
    // Restic's exclusive lock would make a backup fail that starts meanwhile.
    if let Err(error) = restic.run(&["check", "--no-lock", "--read-data"]) {
        name_damaged_files(restic, catalog);
        bail!(
            "the repository {} is damaged, unless a backup was changing it: {error:#}\n{}",
            restic.location(),
            next_steps(restic)
        );
    }

    let mut damage = Vec::new();
    for backup in catalog.listed() {
        let remark = match backup.state() {
            State::Partial => ", but partial",
            State::NotConsistent => ", but not consistent",
            State::Complete | State::Unfinished => "",
        };
        match check_files(restic, backup) {
            Ok(()) => say!("backup {} is intact{remark}", backup.name),
            Err(error) => damage.push(format!("{error:#}")),
        }
    }
    ensure!(damage.is_empty(), "{}\n{}", damage.join("\n"), next_steps(restic));
    Ok(())
}

/// Reads a backup as a restore would. An error names all that is damaged.
fn read_all(restic: &Restic, backup: &Backup) -> Result<Index> {
    let index = backup.index(restic)?;
    let copy = |(file, bytes)| backup.copy(restic, file, bytes, &mut std::io::sink());
    let read = |(label, content)| read_files(&Files { restic, backup, content }, label);

    let outcomes = index.cluster_files().map(copy).chain(index.contents().map(read));
    let damage: Vec<String> = outcomes.filter_map(|outcome| Some(format!("{:#}", outcome.err()?))).collect();
    ensure!(damage.is_empty(), "{}", damage.join("\n"));
    Ok(index)
}

/// Restic names only its own files. This takes long, so each result is shown at once.
fn name_damaged_files(restic: &Restic, catalog: &Catalog) {
    say!("restic's check has failed. Reading each backup to find the damaged files, the newest first");
    for backup in catalog.listed().rev() {
        match read_all(restic, backup) {
            Ok(_) => say!("backup {} is readable", backup.name),
            Err(error) => format!("{error:#}").lines().for_each(|line| say!("{line}")),
        }
    }
}

fn next_steps(restic: &Restic) -> String {
    format!(
        "With --partial, you can restore the intact files. New backups may share the damage in this repository, so \
         {}. Then run {}",
        restic.repair_advice(),
        advice::isopod("backup create")
    )
}

/// Finds what restic's own check cannot: files that were forgotten, or shortened by a repair.
fn check_files(restic: &Restic, backup: &Backup) -> Result<()> {
    let check_length = |file: &str, bytes| match backup.snapshot(file)? {
        snapshot if snapshot.is_rewritten() => {
            backup.check_length(file, restic.list_file(snapshot)?.size, bytes)
        }
        _ => Ok(()),
    };

    let index = backup.index(restic)?;
    index.cluster_files().try_for_each(|(file, bytes)| check_length(file, bytes))?;
    index.listings().try_for_each(|(file, bytes)| check_length(&file, bytes))?;
    for (label, content) in index.contents() {
        match &content.tree {
            Some(tree) if backup.tree(&content.file, tree)?.is_rewritten() => {
                read_files(&Files { restic, backup, content }, label)?
            }
            Some(_) => {}
            None => check_length(&content.file, content.bytes)?,
        }
    }
    Ok(())
}

fn read_files(files: &Files<'_>, label: String) -> Result<()> {
    files.refuse_damage(&files.check()?).context(label)
}

/// Checks what a backup needs on this machine, if backups are on. It does not reach the repository.
pub fn check(config: &Config) -> Result<()> {
    if config.flags.repository().is_some() {
        Restic::new(config)?.check_installed()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_from_a_workload_neither_adds_lines_nor_controls_the_terminal() {
        let index = Index { failures: vec!["nfs:/a\n\x1b[2J".into()], ..Index::default() };
        assert!(!describe(&index).contains(char::is_control));
    }
}
