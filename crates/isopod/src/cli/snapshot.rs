//! `isopod snapshot`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use snapshots::{
    Bucket, Config, PATH, RestoreOptions, SCHEDULED, Saved, Scratch, Series, Snapshot, list, verify,
};

use crate::cli::installation::{Installation, Outage};
use crate::cli::rehearsal;
use crate::host::output::print_line;
use crate::host::run_dir;
use crate::server::snapshots_config;
use crate::settings::ServerFlags;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Save a snapshot of the running server
    Save {
        /// Prefix of the file name
        #[arg(default_value = "on-demand")]
        prefix: String,
    },
    /// List the snapshots on this machine and in the bucket
    List,
    /// Check that a snapshot can be restored
    Verify {
        /// Path or file name, as listed by isopod snapshot list
        file: PathBuf,
    },
    /// Delete snapshots; a file name means the copies on this machine and in the bucket
    Delete {
        /// Paths or file names, as listed by isopod snapshot list
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Delete all but the newest --etcd-snapshot-retention snapshots that this server saved under a name
    Prune {
        /// The name that they were saved with
        #[arg(default_value = SCHEDULED)]
        prefix: String,
    },
    /// Restore a server's state from a snapshot; the server must be stopped
    Restore {
        /// Path or file name, as listed by isopod snapshot list
        file: PathBuf,
        /// Move existing state in the data directory aside
        #[arg(long)]
        force: bool,
        /// Make a copy to try the snapshot on, which runs no pods and cannot reach the live cluster
        #[arg(long)]
        rehearse: bool,
    },
}

impl Command {
    /// Whether the command adds or deletes snapshots.
    fn changes_snapshots(&self) -> bool {
        matches!(self, Command::Save { .. } | Command::Delete { .. } | Command::Prune { .. })
    }
}

/// Adds advice for those who know `--name` from k3s to the error about an unknown cluster.
pub fn explain_name(error: anyhow::Error, name: Option<&str>) -> anyhow::Error {
    match (error.downcast_ref::<Outage>(), name) {
        (Some(outage), Some(name)) if outage.cause == "no-cluster" => anyhow::anyhow!(
            "{outage}\n  Unlike in k3s, --name chooses a cluster; to name a snapshot, run: isopod snapshot save {name}"
        ),
        _ => error,
    }
}

pub async fn run(installation: &Installation, command: &Command) -> Result<()> {
    let mut flags = match command {
        Command::Save { .. } => installation.readable_server_flags()?,
        _ => installation.server_flags()?,
    };
    if let Some(plan) = &installation.readable_local()?.plan {
        ensure!(
            !matches!(command, Command::Restore { rehearse: true, .. }),
            "a cluster uses {}. Give the rehearsal a --run-dir, --data-dir and --write-kubeconfig of its own",
            plan.data_dir.display()
        );
    }
    if command.changes_snapshots() && rehearsal::is_marked(&flags.data_dir) {
        rehearsal::restrict(&mut flags);
    }
    if !matches!(command, Command::List | Command::Verify { .. }) {
        installation.announce();
    }

    let flags = &flags;
    let config = &snapshots_config(flags)?;
    let directory = config.directory();
    flags.snapshots.s3.source()?;

    match command {
        Command::Save { prefix } => save(installation, flags, config, prefix).await?,
        Command::List => {
            show(list(&directory)?, &directory);
            if let Some(bucket) = Bucket::configured(config).await? {
                show(bucket.list().await?, &bucket.path(""));
            }
        }
        Command::Verify { file } => {
            let (path, _scratch) = fetch(config, file).await?;
            let revision = verify(&path, config).await?;
            print_line!("{} is intact, at revision {revision}", file.display());
        }
        Command::Delete { files } => delete(config, &directory, files).await?,
        Command::Prune { prefix } => {
            let (series, bucket) = (Series::of(config, prefix)?, Bucket::configured(config).await?);
            let kept = flags.snapshots.etcd_snapshot_retention;
            let mut deleted = series.prune(&directory, kept)?;
            deleted.iter().for_each(|snapshot| print_line!("deleted {}", snapshot.path.display()));
            if let Some(bucket) = bucket {
                for snapshot in series.prune_bucket(&bucket, kept).await? {
                    print_line!("deleted {}", snapshot.path.display());
                    deleted.push(snapshot);
                }
            }
            if deleted.is_empty() {
                print_line!("the server {} has no snapshots named {prefix} to delete", config.node_name);
            }
        }
        Command::Restore { file, force, rehearse } => {
            restore(flags, config, file, RestoreOptions { force: *force, rehearse: *rehearse }).await?;
        }
    }
    Ok(())
}

async fn restore(flags: &ServerFlags, config: &Config, file: &Path, options: RestoreOptions) -> Result<()> {
    if options.rehearse {
        rehearsal::check_run_dir(flags)?;
    }
    if let Some(pid) = run_dir::server(&flags.run_dir) {
        ensure!(
            !options.rehearse || rehearsal::is_marked(&flags.data_dir),
            "a live server (process {pid}) uses {}. Give the rehearsal a --run-dir, --data-dir and --write-kubeconfig of its own",
            flags.run_dir.display()
        );
        bail!("the server is running (process {pid}). Stop it first: isopod down");
    }

    let (path, _scratch) = fetch(config, file).await?;
    let restored = snapshots::restore(&path, config, options)?;
    if let Some(directory) = restored.previous_state {
        print_line!("moved the previous state to {}", directory.display());
    }
    for note in restored.notes {
        print_line!("{note}");
    }

    let next = if options.rehearse {
        "Start the rehearsal with isopod up and the same directories"
    } else {
        "Stop the cluster's other servers, if any, and start this one: isopod up"
    };
    print_line!("restored {} into {}. {next}", file.display(), flags.data_dir.display());
    Ok(())
}

/// The server uploads only to its own bucket, so that no caller of the API can have the cluster's keys sent elsewhere.
/// For another bucket or directory, this process reads the file.
async fn save(installation: &Installation, flags: &ServerFlags, config: &Config, name: &str) -> Result<()> {
    let client = installation.client().await?;
    let body = serde_json::to_vec(&json!({"name": name}))?;
    let request =
        http::Request::post(PATH).header(http::header::CONTENT_TYPE, "application/json").body(body)?;
    let saved: Saved = match client.request(request).await {
        Err(kube::Error::Api(status)) if status.code == 404 => {
            bail!("this server uses an external datastore; save a snapshot with its tools")
        }
        Err(kube::Error::Api(status)) => bail!("{}", status.message),
        saved => saved.context("save a snapshot")?,
    };

    if saved.without_quorum {
        eprintln!(
            "isopod: warning: this server has no quorum, so the snapshot may lack the latest changes. If the other servers \
             are healthy, save a snapshot on one of them"
        );
    }

    let Snapshot { path, bytes, .. } = &saved.snapshot;
    print_line!("{} ({} KB)", path.display(), bytes.div_ceil(1000));
    if let Some(copy) = &saved.uploaded {
        print_line!("{}", copy.display());
    }

    if flags.snapshots.etcd_snapshot_dir.is_some() {
        let directory = config.directory();
        let copy = copy_into(&directory, path)
            .with_context(|| format!("the snapshot was saved, but not copied to {}", directory.display()))?;
        if let Some(copy) = copy {
            print_line!("{}", copy.display());
        }
    }

    let only_here = "the snapshot was saved, but not uploaded";
    let bucket = Bucket::configured(config).await.context(only_here)?;
    if let Some(bucket) = bucket.filter(|bucket| Some(bucket.url()) != saved.bucket) {
        let copy = bucket.upload(path).await.context(only_here)?;
        print_line!("{}", copy.display());
    }
    match saved.upload_failure {
        Some(why) => bail!("{only_here}: {why}. The server keeps trying"),
        None => Ok(()),
    }
}

/// Returns the path of the copy; `None` if the snapshot is in that directory already.
fn copy_into(directory: &Path, snapshot: &Path) -> Result<Option<PathBuf>> {
    let target = directory.join(snapshot.file_name().unwrap_or_default());
    if target == snapshot || target.canonicalize().ok() == Some(snapshot.canonicalize()?) {
        return Ok(None);
    }

    std::fs::create_dir_all(directory)?;
    let mut copy = atomic_file::Replacement::begin(&target, 0o600)?;
    std::io::copy(&mut std::fs::File::open(snapshot)?, &mut copy)?;
    copy.commit()?;
    Ok(Some(target))
}

fn show(snapshots: Vec<Snapshot>, place: &Path) {
    if snapshots.is_empty() {
        print_line!("no snapshots in {}", place.display());
    }
    for Snapshot { path, bytes, saved } in snapshots {
        print_line!("{}  {:>9} KB  {}", saved.strftime("%F %T UTC"), bytes.div_ceil(1000), path.display());
    }
}

fn is_name(file: &Path) -> bool {
    file.file_name() == Some(file.as_os_str())
}

fn is_in_bucket(file: &Path) -> bool {
    file.to_string_lossy().starts_with("s3://")
}

/// The file of a snapshot, and the directory that it was downloaded to. A name that is no file here means the bucket's
/// copy, or without a bucket the one in the snapshot directory.
async fn fetch(config: &Config, file: &Path) -> Result<(PathBuf, Option<Scratch>)> {
    if !is_in_bucket(file) && (file.exists() || !is_name(file)) {
        return Ok((file.to_owned(), None));
    }
    let Some(bucket) = Bucket::configured(config).await? else {
        ensure!(is_name(file), "{} needs --etcd-s3 and the bucket's flags", file.display());
        return Ok((config.directory().join(file), None));
    };
    let name = file.file_name().unwrap_or_default();
    let copy = bucket.path(&name.to_string_lossy());
    ensure!(
        is_name(file) || file == copy,
        "{} is not in {}: set --etcd-s3-bucket and --etcd-s3-folder",
        file.display(),
        bucket.path("").display()
    );
    let scratch = Scratch::create()?;
    let path = scratch.0.join(name);
    bucket.download(&copy, &path).await?;
    Ok((path, Some(scratch)))
}

/// Deletes nothing unless all of `files` exist.
async fn delete(config: &Config, directory: &Path, files: &[PathBuf]) -> Result<()> {
    let mut snapshots = list(directory)?;
    let needs_bucket = files.iter().any(|file| is_name(file) || is_in_bucket(file));
    let bucket = if needs_bucket { Bucket::configured(config).await? } else { None };
    if let Some(bucket) = &bucket {
        snapshots.extend(bucket.list().await?);
    }
    let means = |file: &PathBuf, path: &Path| path == file || path.file_name() == Some(file.as_os_str());
    for file in files {
        let exists = snapshots.iter().any(|snapshot| means(file, &snapshot.path));
        ensure!(exists, "{} is not among the snapshots of isopod snapshot list", file.display());
    }
    snapshots.retain(|snapshot| files.iter().any(|file| means(file, &snapshot.path)));
    for Snapshot { path, .. } in &snapshots {
        match bucket.as_ref().filter(|_| is_in_bucket(path)) {
            Some(bucket) => bucket.delete(path).await?,
            None => std::fs::remove_file(path).with_context(|| format!("delete {}", path.display()))?,
        }
        print_line!("deleted {}", path.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_copied_into_a_directory_other_than_the_servers() {
        let directory = tempfile::tempdir().unwrap();
        let snapshot = directory.path().join("saved");
        std::fs::write(&snapshot, "state").unwrap();
        assert_eq!(copy_into(directory.path(), &snapshot).unwrap(), None);

        copy_into(&directory.path().join("usb"), &snapshot).unwrap();
        assert_eq!(std::fs::read(directory.path().join("usb/saved")).unwrap(), b"state");
    }
}
