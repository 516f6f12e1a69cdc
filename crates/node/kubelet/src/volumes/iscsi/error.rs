//! Failures of iSCSI volumes.

use std::io;

use crate::volumes::csi::volumes::SecretError;
use crate::volumes::disk;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the volume names no portal")]
    NoPortal,
    #[error("iscsi: {0:?} is not a valid portal or interface")]
    InvalidName(String),
    #[error("iscsi: iscsiInterface must not be {0} if initiatorName is set")]
    InterfaceIsTemplate(String),
    #[error("iscsi: interface {0} is in use with another initiator; rename the volume")]
    InterfaceInUse(String),
    #[error("iscsi: failed to attach disk at {portal}: {error}")]
    Attach { portal: String, error: Box<Error> },
    #[error("iscsiadm refused {name} with exit code {code}")]
    SettingRefused { name: String, code: i32 },
    #[error("there is no session after the login")]
    NoSession,
    #[error("the session has no SCSI host")]
    NoScsiHost,
    #[error("LUN {lun} of {iqn} did not appear")]
    NoDevice { lun: i32, iqn: String },
    #[error("LUN {lun} of {iqn} is still being formatted or checked")]
    BeingPrepared { lun: i32, iqn: String },
    #[error("LUN {lun} of {iqn} is still being set up or released")]
    Busy { lun: i32, iqn: String },
    #[error("listing the block devices of pods: {0}")]
    Listing(io::Error),
    /// The node may not use the disk yet.
    #[error(transparent)]
    Attachment(#[from] crate::volumes::csi::Error),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Disk(#[from] disk::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}
