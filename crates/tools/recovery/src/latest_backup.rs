//! What the latest backup has of each volume and host path. This is the part of the backups' status that readers need;
//! the crate `backup` writes it. Pure.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::roots::HostPath;
use crate::typed::{Claim, PersistentVolume};
use crate::volumes;

/// The name of the ConfigMap in `kube-system` that has the status of the backups.
pub const CONFIG_MAP: &str = "isopod-backup";

/// The format of the time, in UTC, with which the name of a backup begins.
pub const NAME_FORMAT: &str = "%Y%m%d-%H%M%S";

/// When the backup of this name began, to the second.
pub fn time_in_name(name: &str) -> Option<Timestamp> {
    let time = jiff::civil::DateTime::strptime(NAME_FORMAT, name.rsplit_once('-')?.0).ok()?;
    jiff::tz::Offset::UTC.to_timestamp(time).ok()
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LatestBackup {
    /// When backups were turned on.
    pub since: Option<Timestamp>,
    /// Why the latest attempt made no backup. `None` if it made one.
    pub failure: Option<String>,
    /// When the latest backup began, even if that backup is partial.
    pub last_backup: Option<Timestamp>,
    /// The names of the PersistentVolumes in the latest backup.
    pub volumes: BTreeSet<String>,
    /// The claims whose copy in the latest backup is not consistent.
    pub inconsistent: Vec<String>,
    /// The volumes and host paths that the latest backup knew, each with the state of its copy. To fit into a
    /// ConfigMap, this leaves out the PersistentVolumes that were saved without a problem; `volumes` has their names.
    pub inventory: Vec<Entry>,
}

/// Whether and when the latest backup has saved one volume or host path.
#[derive(Clone, Debug, Serialize)]
pub struct VolumeBackup {
    /// When the latest backup began. `None` if that backup lacks the volume or host path, or reports a problem with its
    /// copy.
    pub time: Option<Timestamp>,
    /// Why the volume is not in the latest backup, or what is wrong with its copy. `None` if the copy is sound.
    pub remark: Option<String>,
}

impl LatestBackup {
    /// Parses the ConfigMap [`CONFIG_MAP`], which is given as JSON.
    pub fn of(config_map: &Value) -> LatestBackup {
        let status = config_map["data"]["status"].as_str().unwrap_or_default();
        serde_json::from_str(status).unwrap_or_else(LatestBackup::damaged)
    }

    /// Stands for a status that cannot be parsed, and reports a failed backup.
    pub fn damaged(error: impl std::fmt::Display) -> LatestBackup {
        let failure = Some(format!("the ConfigMap kube-system/{CONFIG_MAP} is damaged: {error}"));
        LatestBackup { failure, ..LatestBackup::default() }
    }

    pub fn is_on(&self) -> bool {
        self.since.is_some() || self.last_backup.is_some() || self.failure.is_some()
    }

    /// Returns the state of a volume's or host path's copy in the latest backup. `key` is its key in the inventory, or
    /// the name of its PersistentVolume. `None` if the backup did not know it.
    pub fn state_of(&self, key: &str) -> Option<State> {
        let entry = self.inventory.iter().find(|entry| entry.has_volume(key));
        entry.map(|entry| entry.state.clone()).or(self.volumes.contains(key).then_some(State::Saved))
    }

    pub fn of_place(&self, key: &str) -> VolumeBackup {
        let state = self.state_of(key);
        let remark = match &state {
            Some(State::Saved) => None,
            Some(State::Excluded(why) | State::Problem(why)) => Some(why.as_str()),
            None if !self.is_on() => Some("backups are off"),
            None if self.last_backup.is_none() => Some("no backup has been made yet"),
            None => Some("it is not in the latest backup"),
        };
        VolumeBackup {
            time: self.last_backup.filter(|_| remark.is_none()),
            remark: remark.map(str::to_owned),
        }
    }

    /// Returns whether and when the latest backup has saved a PersistentVolume. The volume and its claim are given as
    /// JSON.
    pub fn of_volume(&self, volume: &Value, claim: &Value) -> VolumeBackup {
        let (volume, claim) = match (PersistentVolume::new(volume.clone()), Claim::new(claim.clone())) {
            (Ok(volume), Ok(claim)) => (volumes::Volume::stored(&volume), claim),
            (Err(error), _) | (_, Err(error)) => {
                return VolumeBackup { time: None, remark: Some(error.to_string()) };
            }
        };

        let mut backup = self.of_place(volume.name());
        if volumes::has_opted_out(&claim.metadata) {
            backup.remark = Some("its claim opts out".into());
        } else if self.inconsistent.contains(&volume.to_string()) {
            backup.remark.get_or_insert("the copy is not consistent".into());
        }
        backup
    }

    /// Returns whether and when the latest backup has saved a host path that a workload of this namespace mounts, on
    /// whichever node. The copy of a directory above the path counts.
    pub fn of_host_path(&self, namespace: &str, path: &str) -> VolumeBackup {
        let places = self.inventory.iter().filter(|entry| entry.namespaces.contains(namespace));
        let containing = places
            .filter_map(|entry| Some((entry, entry.host.as_ref()?)))
            .filter(|(_, host)| std::path::Path::new(path).starts_with(&host.path));

        // Of the copies on several nodes, the worst counts.
        let nearest = containing.max_by_key(|(entry, host)| (host.path.len(), entry.state != State::Saved));
        self.of_place(nearest.map_or(path, |(entry, _)| entry.key.as_str()))
    }

    /// Lists the host paths that the latest backup knew and that are behind no PersistentVolume, for one namespace or
    /// for all. Each comes with its label, such as `node-1:/srv/shop`, and with whether the latest backup has saved it.
    pub fn of_host_paths(&self, namespace: Option<&str>) -> Vec<(&str, VolumeBackup)> {
        let unclaimed =
            self.inventory.iter().filter(|entry| entry.host.is_some() && entry.volumes.is_empty());
        unclaimed
            .filter(|entry| namespace.is_none_or(|namespace| entry.namespaces.contains(namespace)))
            .map(|entry| (entry.label.as_str(), self.of_place(&entry.key)))
            .collect()
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    Saved,
    Excluded(String),
    /// It is not covered, its copy failed, or its copy is torn.
    Problem(String),
}

/// What a backup holds of one place.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    pub key: String,
    pub label: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostPath>,
    pub namespaces: BTreeSet<String>,
    /// The names of the static PersistentVolumes that lead to `host`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    pub state: State,
}

impl Entry {
    pub fn has_volume(&self, name: &str) -> bool {
        self.key == name || self.volumes.iter().any(|volume| volume == name)
    }

    pub fn problem(&self) -> Option<String> {
        match &self.state {
            State::Problem(why) => Some(format!("{}: {why}", self.label)),
            _ => None,
        }
    }
}
