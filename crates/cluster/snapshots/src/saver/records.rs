//! Keeps the outcome of snapshots in the data directory's marker, where `isopod status` and the metrics find it.

use data_dir::Marker;

use crate::config::Config;

/// Changes the marker if that is possible. Snapshots may go to another disk, and must not stop when this one is full.
pub fn update(config: &Config, change: impl FnOnce(&mut Marker)) {
    if let Err(error) = Marker::update(&config.data_dir, change) {
        tracing::warn!("failed to record the outcome of an etcd snapshot: {error:#}");
    }
}

pub fn success(config: &Config) {
    update(config, |marker| {
        marker.snapshot_failure = None;
        marker.snapshots.failed_upload = None;
    });
}

/// `failed_upload` is the file, if the snapshot was saved and only its upload has failed.
pub fn failure(config: &Config, why: String, failed_upload: Option<String>) {
    tracing::error!("failed to save or upload a datastore snapshot: {why}");
    update(config, |marker| {
        marker.snapshot_failure = Some(why);
        marker.snapshots.failed_upload = failed_upload;
    });
}
