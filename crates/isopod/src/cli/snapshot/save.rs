//! `isopod snapshot create`.

use std::path::{Path, PathBuf};

use admin_api::{Call, Request};
use anyhow::{Context, Result, bail};
use snapshots::{Bucket, Config, Saved};
use terminal::{note, print_line};

use crate::cli::installation::Installation;
use crate::cli::remote;

const NOT_UPLOADED: &str = "the snapshot was saved, but not uploaded";
const SEALED: &str =
    "isopod: the upload is sealed. Keep a copy of the server's file server-token on another machine";

pub async fn run(installation: &Installation, name: &str) -> Result<()> {
    let request = Request::CreateSnapshot { name: name.to_owned() };
    let own_config = if remote::is_for_this_machine(installation, &request) {
        Some(super::config_for_changes(installation.readable_server()?)?)
    } else {
        remote::refuse_storage_flags(installation, &request)?;
        None
    };

    let client = installation.client().await?;
    installation.announce();
    let call = Call::start(&client, &request).await?;
    let saved: Saved = serde_json::from_value(remote::follow(call).await?)?;

    if saved.without_quorum {
        note!(
            "isopod: warning: this server has no quorum, so the snapshot may lack the latest changes. If the other servers \
             are healthy, save a snapshot on one of them"
        );
    }
    print_line!("{} ({} KB)", saved.snapshot.path.display(), saved.snapshot.bytes.div_ceil(1000));
    if let Some(copy) = &saved.uploaded {
        print_line!("{}", copy.display());
    }
    if saved.is_sealed {
        note!("{SEALED}");
    }

    if let Some(config) = own_config {
        make_copies(&config, &saved).await?;
    }
    match saved.upload_failure {
        Some(why) => bail!("{NOT_UPLOADED}: {why}. The server keeps trying"),
        None => Ok(()),
    }
}

/// The server writes only to its own directory and bucket. For others, this process reads the file.
async fn make_copies(config: &Config, saved: &Saved) -> Result<()> {
    let path = &saved.snapshot.path;
    if config.flags.etcd_snapshot_dir.is_some() {
        let directory = config.directory();
        let copy = copy_into(&directory, path)
            .with_context(|| format!("the snapshot was saved, but not copied to {}", directory.display()))?;
        if let Some(copy) = copy {
            print_line!("{}", copy.display());
        }
    }

    let bucket = Bucket::configured(config).await.context(NOT_UPLOADED)?;
    if let Some(bucket) = bucket.filter(|bucket| Some(bucket.url()) != saved.bucket) {
        let copy = snapshots::upload(config, &bucket, path).await.context(NOT_UPLOADED)?;
        print_line!("{}", copy.display());
        if !saved.is_sealed {
            note!("{SEALED}");
        }
    }
    Ok(())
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
