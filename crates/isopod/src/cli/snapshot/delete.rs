//! `isopod snapshot delete` and `prune`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use snapshots::{Bucket, Config, Series, Snapshot};
use terminal::{Consent, Plan, count, print_line};

use super::{config_for_changes, describe, is_in_bucket, is_name};
use crate::cli::installation::Installation;

/// Deletes nothing unless all of `files` exist.
pub async fn by_name(installation: &Installation, files: &[PathBuf], consent: Consent) -> Result<()> {
    let config = config_for_changes(installation.server()?)?;
    let needs_bucket = files.iter().any(|file| is_name(file) || is_in_bucket(file));
    let bucket = if needs_bucket { Bucket::configured(&config).await? } else { None };
    let storage = Storage { config, bucket };

    let plan = Deletion::of_files(storage.list().await?, files)?;
    storage.carry_out(installation, &plan, consent).await
}

pub async fn surplus(installation: &Installation, prefix: &str, consent: Consent) -> Result<()> {
    let config = config_for_changes(installation.server()?)?;
    ensure!(
        config.data_dir.try_exists()? || config.directory().try_exists()?,
        "there is no server in {}. Run the command on the server that saved the snapshots",
        config.data_dir.display()
    );

    let series = Series::of(&config, prefix)?;
    let bucket = Bucket::configured(&config).await?;

    let kept = config.flags.etcd_snapshot_retention;
    let mut snapshots = series.surplus_in_directory(&config.directory(), kept)?;
    if let Some(bucket) = &bucket {
        snapshots.extend(series.surplus_in_bucket(bucket, kept).await?);
    }

    if snapshots.is_empty() && !consent.dry_run {
        print_line!("the server {} has no snapshots named {prefix} to delete", config.node_name);
        return Ok(());
    }
    Storage { config, bucket }.carry_out(installation, &Deletion { snapshots }, consent).await
}

#[derive(Serialize)]
struct Deletion {
    snapshots: Vec<Snapshot>,
}

impl Deletion {
    fn of_files(mut snapshots: Vec<Snapshot>, files: &[PathBuf]) -> Result<Deletion> {
        let means = |file: &PathBuf, path: &Path| path == file || path.file_name() == Some(file.as_os_str());
        for file in files {
            let exists = snapshots.iter().any(|snapshot| means(file, &snapshot.path));
            ensure!(exists, "{} is not among the snapshots of isopod snapshot list", file.display());
        }

        snapshots.retain(|snapshot| files.iter().any(|file| means(file, &snapshot.path)));
        Ok(Deletion { snapshots })
    }
}

impl Plan for Deletion {
    fn lines(&self) -> Vec<String> {
        self.snapshots.iter().map(|snapshot| format!("  - Delete {}", describe(snapshot))).collect()
    }

    fn question(&self) -> String {
        format!("Delete {}? This cannot be undone.", count(self.snapshots.len(), "snapshot"))
    }

    fn is_empty(&self) -> bool {
        self.snapshots.is_empty()
    }
}

/// The server's directory, and its bucket if the command concerns that.
struct Storage {
    config: Config,
    bucket: Option<Bucket>,
}

impl Storage {
    async fn list(&self) -> Result<Vec<Snapshot>> {
        let mut snapshots = snapshots::list(&self.config.directory())?;
        if let Some(bucket) = &self.bucket {
            snapshots.extend(bucket.list().await?);
        }
        Ok(snapshots)
    }

    async fn carry_out(&self, installation: &Installation, plan: &Deletion, consent: Consent) -> Result<()> {
        let cluster = installation.name_for_plan();
        consent
            .carry_out(&cluster, plan, async || self.delete(plan).await, async |_| self.check(plan).await)
            .await?;
        Ok(())
    }

    async fn delete(&self, plan: &Deletion) -> Result<()> {
        for Snapshot { path, .. } in &plan.snapshots {
            match self.bucket.as_ref().filter(|_| is_in_bucket(path)) {
                Some(bucket) => bucket.delete(path).await?,
                None => std::fs::remove_file(path).with_context(|| format!("delete {}", path.display()))?,
            }
            print_line!("deleted {}", path.display());
        }
        Ok(())
    }

    async fn check(&self, plan: &Deletion) -> Result<()> {
        for Snapshot { path, .. } in self.list().await? {
            ensure!(
                plan.snapshots.iter().all(|deleted| deleted.path != path),
                "{} is still there",
                path.display()
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_every_copy_and_an_unknown_one_stops_the_deletion() {
        let all = ["/d/a", "/d/b", "s3://bucket/a"].map(|path| Snapshot {
            path: path.into(),
            bytes: 1,
            saved: jiff::Timestamp::UNIX_EPOCH,
        });
        let plan = |files: &[PathBuf]| Deletion::of_files(all.to_vec(), files).map(|plan| plan.snapshots);

        assert_eq!(plan(&["a".into()]).unwrap(), [all[0].clone(), all[2].clone()]);
        assert_eq!(plan(&["/d/a".into()]).unwrap(), all[..1]);
        assert!(plan(&["a".into(), "c".into()]).is_err());
    }
}
