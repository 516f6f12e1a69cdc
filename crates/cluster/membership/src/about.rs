//! What a server adds to the report of its member of the store, which the other servers ask for.

use data_dir::Marker;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::capacity::Capacity;
use crate::expiries::Expiry;
use crate::tasks::Task;
use crate::{Config, Settings};

/// What a server reports about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct About {
    pub version: Option<String>,
    /// While that version is on trial: the installed one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub installed: Option<String>,
    /// The cluster-wide flags that it runs with.
    pub settings: Settings,
    /// A digest of the protections that it runs with, such as its audit policy. `None` for 0.7.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protections: Option<String>,
    /// Always true, and read only by 0.7.0, which otherwise holds back every change of the flags.
    pub follows_flags: bool,
    /// Always true, and read only by 0.7.0, which otherwise refuses to publish the console.
    pub serves_console: bool,
    /// Whether its flags forbid Isopod to begin encrypting Secrets with a key of its own.
    pub declines_encryption: bool,
    /// What its clock showed when it made this report. `None` for 0.7.0.
    pub time: Option<Timestamp>,
    pub last_snapshot: Option<Timestamp>,
    /// Why its latest snapshot was not saved or uploaded.
    pub snapshot_failure: Option<String>,
    /// When the API server's certificate expires.
    pub certificate_expires: Option<Timestamp>,
    /// The names and addresses that its flags add to that certificate.
    pub names: Vec<String>,
    pub tasks: Vec<Task>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expiries: Vec<Expiry>,
    pub capacity: Capacity,
}

impl About {
    pub fn this_server(config: &Config) -> About {
        let certificate = std::fs::read_to_string(config.pki_dir().join("apiserver.crt")).unwrap_or_default();
        About {
            version: Some(config.version.clone()),
            installed: config.installed_version.clone(),
            settings: config.shared_flags.clone(),
            protections: config.protections.digest.clone(),
            follows_flags: true,
            serves_console: true,
            declines_encryption: config.declines_encryption,
            time: Some(Timestamp::now()),
            last_snapshot: (config.last_snapshot)(),
            snapshot_failure: Marker::read(&config.data_dir)
                .ok()
                .flatten()
                .and_then(|marker| marker.snapshot_failure),
            certificate_expires: pki::expires(&certificate),
            names: config.extra_names.clone(),
            tasks: config.tasks.list(),
            expiries: config.expiries.list(),
            capacity: config.capacity.read(),
        }
    }

    pub fn of(report: &etcd::cluster::Report) -> About {
        About::deserialize(&report.about).unwrap_or_default()
    }
}
