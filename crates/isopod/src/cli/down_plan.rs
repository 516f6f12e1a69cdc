//! What `isopod down` is about to stop and delete, and the check that it did.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use health::impact::Impact;
use host::purge;
use mounts::entries;
use terminal::WithoutTerminal;

use crate::cli::installation::Local;

#[derive(Default, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Teardown {
    /// The running servers and agents.
    processes: Vec<i32>,
    /// The nodes whose pods may be running.
    nodes: Vec<String>,
    force: bool,
    /// Whether the cluster may go on without this machine.
    #[serde(skip)]
    has_other_servers: bool,
    /// The directories that are purged.
    data_dirs: Vec<PathBuf>,
    pub volumes: Vec<PathBuf>,
    /// The `volumes` with files that no backup is known to have. They are deleted only with the user's consent.
    #[serde(skip)]
    unsaved: Vec<PathBuf>,
    /// What stops with this machine, and which of its volumes have a backup.
    pub impact: Option<Impact>,
}

impl Teardown {
    /// Fails before anything is stopped if a directory to purge is not Isopod's.
    pub fn survey(local: &Local, purge: bool, force: bool) -> Result<Teardown> {
        let mut teardown =
            Teardown { force, has_other_servers: local.has_other_servers(), ..Teardown::default() };
        for machine in &local.machines {
            teardown.processes.extend(machine.process());
            teardown.nodes.extend(machine.name.clone().filter(|_| machine.record.is_some()));
        }
        // Such nodes have lost their records too.
        if let Some(plan) = local.plan.as_ref().filter(|plan| plan.is_lost() && plan.running_nodes() > 0) {
            teardown.nodes = plan.numbers().map(|number| plan.name(number)).collect();
        }
        if !purge {
            return Ok(teardown);
        }

        teardown.data_dirs = match &local.plan {
            Some(plan) => plan.data_dirs(),
            None => {
                purge::check_own(&local.data_dir)?;
                vec![local.data_dir.clone()]
            }
        };
        teardown.data_dirs.retain(|directory| directory.try_exists().unwrap_or(true));
        for directory in &teardown.data_dirs {
            teardown.volumes.extend(volumes(&directory.join("volumes"))?);
        }
        Ok(teardown)
    }

    /// Finds the volumes whose deletion would lose files, after [`Teardown::impact`] has been read.
    pub fn find_unsaved(&mut self) {
        let is_unsaved = |volume: &&PathBuf| match self.saved_at(volume) {
            Some(time) => has_changed_since(volume, time),
            None => has_files(volume),
        };
        self.unsaved = self.volumes.iter().filter(is_unsaved).cloned().collect();
    }

    /// When the latest backup with the directory of a volume began. `None` if no such backup is known.
    fn saved_at(&self, directory: &Path) -> Option<SystemTime> {
        // The name of the directory ends with the namespace and the name of its claim.
        let claim_of = |path: &Path| {
            let (_, claim) = path.file_name()?.to_str()?.split_once('_')?;
            Some(claim.replacen('_', "/", 1))
        };
        let claim = claim_of(directory)?;

        // An earlier claim of the same name may have left a directory too.
        if self.volumes.iter().filter(|other| claim_of(other).as_ref() == Some(&claim)).count() > 1 {
            return None;
        }
        let volume = self.impact.as_ref()?.volumes.iter().find(|volume| volume.name == claim)?;
        volume.backup.time.map(SystemTime::from)
    }

    pub fn is_harmless(&self) -> bool {
        self.processes.is_empty() && self.nodes.is_empty() && self.data_dirs.is_empty()
    }

    pub fn check_outcome(&self, local: &Local) -> Result<()> {
        if let Some(pid) = local.machines.iter().find_map(|machine| machine.process()) {
            bail!("process {pid} is running. Does a service manager start it again?");
        }

        let keys: Vec<PathBuf> =
            self.data_dirs.iter().map(|directory| directory.join("pki/ca.crt")).collect();
        for path in self.volumes.iter().chain(&keys) {
            ensure!(!path.try_exists()?, "{} is still there", path.display());
        }
        Ok(())
    }
}

/// The volumes that a purge deletes. It does not follow a link to another disk.
fn volumes(directory: &Path) -> Result<Vec<PathBuf>> {
    if directory.is_symlink() {
        return Ok(Vec::new());
    }

    let mut volumes = entries(directory).with_context(|| format!("read {}", directory.display()))?;
    let is_empty_trash =
        |path: &Path| path.ends_with(".trash") && entries(path).is_ok_and(|slots| slots.is_empty());
    volumes.retain(|path| !is_empty_trash(path) && !path.ends_with(".copies"));
    volumes.sort();
    Ok(volumes)
}

/// Whether there is anything but directories at or below `path`. What cannot be read may be.
fn has_files(path: &Path) -> bool {
    !is_directory(path) || entries(path).map_or(true, |inner| inner.iter().any(|path| has_files(path)))
}

/// Whether anything at or below `path` was modified after `time`. What cannot be read may have been.
fn has_changed_since(path: &Path, time: SystemTime) -> bool {
    let modified = path.symlink_metadata().and_then(|metadata| metadata.modified());
    if !modified.is_ok_and(|modified| modified <= time) {
        return true;
    }
    is_directory(path)
        && entries(path).map_or(true, |inner| inner.iter().any(|path| has_changed_since(path, time)))
}

fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

impl terminal::Plan for Teardown {
    fn lines(&self) -> Vec<String> {
        let verb = if self.force { "Kill" } else { "Stop" };
        let mut steps: Vec<String> =
            self.processes.iter().map(|pid| format!("Stop Isopod (process {pid}).")).collect();
        steps.extend(self.nodes.iter().map(|node| format!("{verb} the pods of the node {node}.")));
        steps.push("Remove what is left of the cluster's network and mounts.".into());
        steps.extend(
            self.data_dirs
                .iter()
                .map(|path| format!("Delete the objects, keys and images in {}.", path.display())),
        );
        steps.extend(self.volumes.iter().map(|path| {
            let what = if path.ends_with(".trash") { "the deleted volumes in" } else { "the volume" };
            let loss =
                if self.unsaved.contains(path) { ", with files that no backup is known to have" } else { "" };
            format!("Delete {what} {}{loss}.", path.display())
        }));

        let mut lines = Vec::from_iter(steps.iter().map(|step| format!("  - {step}")));
        // That the only machine has the only copy of a volume matters only if the volume is deleted.
        let is_purge = !self.data_dirs.is_empty();
        if let Some(impact) = self.impact.as_ref().filter(|impact| is_purge || !impact.is_only_machine) {
            let losses = impact.lines(jiff::Timestamp::now());
            lines.extend((!losses.is_empty()).then(|| format!("When {} stops:", impact.machine)));
            lines.extend(losses.iter().map(|line| format!("  {line}")));
        }
        lines
    }

    fn asks_when_redirected(&self) -> bool {
        !self.data_dirs.is_empty()
    }

    fn without_terminal(&self) -> WithoutTerminal {
        if self.unsaved.is_empty() { WithoutTerminal::Proceed } else { WithoutTerminal::Refuse }
    }

    fn question(&self) -> String {
        let subject =
            if self.has_other_servers { "this machine's part of the cluster" } else { "the cluster" };
        if self.data_dirs.is_empty() {
            return format!("Stop {subject}? Its objects and volumes stay.");
        }

        let owner = if self.has_other_servers { "this machine's" } else { "the cluster's" };
        let volumes = terminal::count(self.volumes.len(), "volume");
        format!("Delete {owner} state and {volumes}? This cannot be undone.")
    }
}

#[cfg(test)]
mod tests {
    use health::impact::ApiImpact;
    use terminal::Plan as _;

    use super::*;

    /// The only machine, whose claim `shop/db` was last saved at `time`.
    fn impact(time: Option<jiff::Timestamp>) -> Impact {
        let backup = backup::status::VolumeBackup { time, remark: None };
        let volume = backup::NodeVolume { node: "a".into(), name: "shop/db".into(), host_path: None, backup };
        Impact {
            machine: "a".into(),
            is_only_machine: true,
            api: ApiImpact::LosesOnlyServer,
            sites: Vec::new(),
            addresses: Default::default(),
            pods: Default::default(),
            volumes: vec![volume],
            unknown: Vec::new(),
        }
    }

    #[test]
    fn only_files_that_no_backup_has_keep_a_script_from_purging() {
        let hour = jiff::SignedDuration::from_hours(1);
        let (before, after) = (Some(jiff::Timestamp::now() - hour), Some(jiff::Timestamp::now() + hour));

        for (case, paths, saved, rule) in [
            ("an empty volume", &["pvc-1_shop_db/empty/"][..], None, WithoutTerminal::Proceed),
            ("no backup", &["pvc-1_shop_db/rows"], None, WithoutTerminal::Refuse),
            ("a backup", &["pvc-1_shop_db/rows"], after, WithoutTerminal::Proceed),
            ("a write since", &["pvc-1_shop_db/rows"], before, WithoutTerminal::Refuse),
            (
                "an earlier claim",
                &["pvc-1_shop_db/rows", "pvc-2_shop_db/rows"],
                after,
                WithoutTerminal::Refuse,
            ),
            ("the trash", &[".trash/1/pvc-1_shop_db/rows"], after, WithoutTerminal::Refuse),
        ] {
            let directory = tempfile::tempdir().unwrap();
            for path in paths {
                let (parent, file) = path.rsplit_once('/').unwrap();
                std::fs::create_dir_all(directory.path().join(parent)).unwrap();
                if !file.is_empty() {
                    std::fs::write(directory.path().join(path), "1").unwrap();
                }
            }

            let volumes = volumes(directory.path()).unwrap();
            let mut teardown = Teardown { volumes, impact: Some(impact(saved)), ..Teardown::default() };
            teardown.find_unsaved();
            assert_eq!(teardown.without_terminal(), rule, "{case}");
        }
    }

    #[test]
    fn the_only_machine_lists_its_volumes_only_before_a_purge() {
        let mut teardown = Teardown { impact: Some(impact(None)), ..Teardown::default() };
        assert!(!teardown.lines().concat().contains("shop/db"));

        teardown.data_dirs.push("/data".into());
        assert!(teardown.lines().concat().contains("shop/db (no current backup)"));
    }
}
