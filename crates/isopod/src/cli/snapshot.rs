//! `isopod snapshot`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;

use crate::cli::status;
use crate::host::output::print_line;
use crate::host::run_dir;
use crate::server::snapshots::restore::{Scratch, restore, verify};
use crate::server::snapshots::retention::Series;
use crate::server::snapshots::s3::Bucket;
use crate::server::snapshots::{PATH, SCHEDULED, Saved, Snapshot, list};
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
    },
}

pub async fn run(flags: &ServerFlags, command: &Command) -> Result<()> {
    let directory = flags.snapshots.directory(&flags.data_dir);
    flags.snapshots.s3.source()?;
    match command {
        Command::Save { prefix } => save(flags, prefix).await?,
        Command::List => {
            show(list(&directory)?, &directory);
            if let Some(bucket) = Bucket::configured(flags).await? {
                show(bucket.list().await?, &bucket.path(""));
            }
        }
        Command::Verify { file } => {
            let (path, _scratch) = fetch(flags, file).await?;
            let revision = verify(&path, flags).await?;
            print_line!("{} is intact, at revision {revision}", file.display());
        }
        Command::Delete { files } => delete(flags, &directory, files).await?,
        Command::Prune { prefix } => {
            let (series, bucket) = (Series::of(flags, prefix)?, Bucket::configured(flags).await?);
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
                print_line!("the server {} has no snapshots named {prefix} to delete", flags.node_name()?);
            }
        }
        Command::Restore { file, force } => {
            if let Some(pid) = run_dir::server(&flags.run_dir) {
                bail!("the server is running (process {pid}). Stop it first: isopod down");
            }
            let (path, _scratch) = fetch(flags, file).await?;
            if let Some(aside) = restore(&path, flags, *force)? {
                print_line!("moved the previous state to {}", aside.display());
            }
            print_line!(
                "restored {} into {}. Stop the cluster's other servers, if any, and start this one: isopod up",
                file.display(),
                flags.data_dir.display()
            );
        }
    }
    Ok(())
}

/// The server uploads only to its own bucket, so that no caller of the API can have the cluster's keys sent elsewhere.
/// For another bucket, this process reads the file.
async fn save(flags: &ServerFlags, name: &str) -> Result<()> {
    let client = status::client(flags).await?;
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
    let Snapshot { path, bytes, .. } = &saved.snapshot;
    print_line!("{} ({} KB)", path.display(), bytes.div_ceil(1000));
    if let Some(copy) = &saved.uploaded {
        print_line!("{}", copy.display());
    }
    let only_here = "the snapshot was saved, but not uploaded";
    let bucket = Bucket::configured(flags).await.context(only_here)?;
    if let Some(bucket) = bucket.filter(|bucket| Some(bucket.url()) != saved.bucket) {
        let copy = bucket.upload(path).await.context(only_here)?;
        print_line!("{}", copy.display());
    }
    match saved.upload_failure {
        Some(why) => bail!("{only_here}: {why}"),
        None => Ok(()),
    }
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
async fn fetch(flags: &ServerFlags, file: &Path) -> Result<(PathBuf, Option<Scratch>)> {
    if !is_in_bucket(file) && (file.exists() || !is_name(file)) {
        return Ok((file.to_owned(), None));
    }
    let Some(bucket) = Bucket::configured(flags).await? else {
        ensure!(is_name(file), "{} needs --etcd-s3 and the bucket's flags", file.display());
        return Ok((flags.snapshots.directory(&flags.data_dir).join(file), None));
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
async fn delete(flags: &ServerFlags, directory: &Path, files: &[PathBuf]) -> Result<()> {
    let mut snapshots = list(directory)?;
    let needs_bucket = files.iter().any(|file| is_name(file) || is_in_bucket(file));
    let bucket = if needs_bucket { Bucket::configured(flags).await? } else { None };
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
