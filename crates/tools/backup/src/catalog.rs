//! The backups in a repository, as the tags of its restic snapshots describe them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;

use crate::index::{self, Index};
use crate::output::Progress;
use crate::restic::{Restic, Snapshot};
use crate::volumes::{Volume, short_hash};

pub const LATEST: &str = "latest";
/// A smaller volume is read in less time than the additional calls of restic take.
const REUSE_BYTES_MIN: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Complete,
    /// All is there, but some volume is not as of one instant.
    NotConsistent,
    Partial,
    /// It has no index, so it is running or was interrupted, and is no backup.
    Unfinished,
}

#[derive(Clone, Debug)]
pub struct Backup {
    pub name: String,
    /// The UID of the cluster's namespace `kube-system`. A restored cluster keeps it, and a new one does not.
    pub cluster: String,
    pub began: Timestamp,
    pub snapshots: Vec<Snapshot>,
}

impl Backup {
    pub fn begin(cluster: String, began: Timestamp) -> Backup {
        let unique = short_hash(&[&cluster, &began.to_string()]);
        let name = format!("{}-{}", began.strftime("%Y%m%d-%H%M%S"), &unique[..4]);
        Backup { name, cluster, began, snapshots: Vec::new() }
    }

    pub fn tags(&self) -> Vec<String> {
        vec![
            format!("backup={}", self.name),
            format!("cluster={}", self.cluster),
            format!("began={}", self.began),
        ]
    }

    pub fn volume_tags(&self, volume: &Volume, bytes: u64, fingerprint: Option<u64>) -> Vec<String> {
        [
            self.tags(),
            vec![format!("claim={volume}"), format!("volume={}", volume.name()), format!("bytes={bytes}")],
            Vec::from_iter(fingerprint.map(|fingerprint| format!("fingerprint={fingerprint}"))),
        ]
        .concat()
    }

    pub fn images_tags(&self, node: &str) -> Vec<String> {
        [self.tags(), vec![format!("images={node}")]].concat()
    }

    /// These summarize the index, so that a list of backups takes one call of restic.
    pub fn index_tags(&self, index: &Index) -> Vec<String> {
        let summary = vec![
            format!("bytes={}", index.files().map(|(_, bytes)| bytes).sum::<u64>()),
            format!("files={}", index.files().count()),
            format!("objects={}", index.objects),
            format!("failures={}", index.failures.len()),
            format!("inconsistent={}", index.inconsistent().count()),
        ];
        [self.tags(), summary].concat()
    }

    /// One of the numbers in [`Backup::index_tags`].
    pub fn count(&self, key: &str) -> Option<u64> {
        self.find(index::FILE)?.tag(key)?.parse().ok()
    }

    /// The approximate size of each volume, by the name of its PersistentVolume.
    pub fn volumes(&self) -> BTreeMap<&str, u64> {
        self.snapshots
            .iter()
            .filter_map(|part| Some((part.tag("volume")?, part.tag("bytes")?.parse().ok()?)))
            .collect()
    }

    pub fn state(&self) -> State {
        let has_all_files = self.count("files").is_some_and(|files| self.snapshots.len() as u64 > files);
        if self.find(index::FILE).is_none() {
            State::Unfinished
        } else if self.count("failures") != Some(0) || !has_all_files {
            State::Partial
        } else if self.count("inconsistent") != Some(0) {
            State::NotConsistent
        } else {
            State::Complete
        }
    }

    fn find(&self, file: &str) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.file() == file)
    }

    pub fn snapshot(&self, file: &str) -> Result<&Snapshot> {
        self.find(file)
            .with_context(|| format!("backup {} is damaged: the repository has lost its {file}", self.name))
    }

    pub fn index(&self, restic: &Restic) -> Result<Index> {
        let unreadable = || format!("cannot read the index of backup {}", self.name);
        let json = io::read_to_string(restic.read(self.snapshot(index::FILE)?)?).with_context(unreadable)?;
        let index: serde_json::Value = serde_json::from_str(&json).with_context(unreadable)?;
        ensure!(index["format"] == index::FORMAT, "backup {} needs a later release of Isopod", self.name);
        serde_json::from_value(index).with_context(unreadable)
    }

    /// Copies one of its files, which must have the length that the index gives.
    pub fn copy(&self, restic: &Restic, file: &str, bytes: u64, out: &mut dyn io::Write) -> Result<()> {
        let copied =
            volume_copy::client::copy(Progress::new(restic.read(self.snapshot(file)?)?, file, bytes), out);
        let copied = copied.with_context(|| format!("cannot get {file} from backup {}", self.name))?;
        ensure!(copied == bytes, "backup {} is damaged: {file} has {copied} bytes, not {bytes}", self.name);
        Ok(())
    }
}

/// Oldest first, with the unfinished ones.
pub struct Catalog(pub Vec<Backup>);

impl Catalog {
    pub fn read(restic: &Restic) -> Result<Catalog> {
        let snapshots = restic
            .snapshots()?
            .with_context(|| format!("there is no repository at {}", restic.location()))?;
        Ok(Catalog::of(snapshots))
    }

    pub fn of(snapshots: Vec<Snapshot>) -> Catalog {
        let mut grouped: BTreeMap<(Timestamp, String, String), Vec<Snapshot>> = BTreeMap::new();
        for snapshot in snapshots {
            if let Some(began) = snapshot.tag("began").and_then(|time| time.parse().ok())
                && let (Some(name), Some(cluster)) = (snapshot.tag("backup"), snapshot.tag("cluster"))
            {
                grouped.entry((began, name.into(), cluster.into())).or_default().push(snapshot);
            }
        }
        let backups = grouped.into_iter().map(|((began, name, cluster), snapshots)| Backup {
            name,
            cluster,
            began,
            snapshots,
        });
        Catalog(backups.collect())
    }

    pub fn finished(&self) -> impl DoubleEndedIterator<Item = &Backup> {
        self.0.iter().filter(|backup| backup.state() != State::Unfinished)
    }

    /// The fingerprint and snapshot of a file in the cluster's newest backup, if it is worth saving again. After an
    /// unfinished or partial backup there is none, because its snapshots may be truncated.
    pub fn reusable(&self, cluster: &str, file: &str) -> Option<(u64, &Snapshot)> {
        let newest = self.0.iter().rfind(|backup| backup.cluster == cluster)?;
        let snapshot =
            newest.find(file).filter(|_| matches!(newest.state(), State::Complete | State::NotConsistent))?;
        let bytes: u64 = snapshot.tag("bytes")?.parse().ok()?;
        (bytes >= REUSE_BYTES_MIN).then_some((snapshot.tag("fingerprint")?.parse().ok()?, snapshot))
    }

    /// The backup of this name. [`LATEST`] is the newest of `own_cluster`, or else of the repository's only cluster.
    pub fn select(&self, name: &str, own_cluster: Option<&str>) -> Result<&Backup> {
        if name != LATEST {
            let named = self.finished().find(|backup| backup.name == name);
            return named.with_context(|| format!("there is no backup {name}. See isopod backup list"));
        }
        if let Some(own) = self.finished().rfind(|backup| Some(&*backup.cluster) == own_cluster) {
            return Ok(own);
        }

        let clusters: BTreeSet<&str> = self.finished().map(|backup| &*backup.cluster).collect();
        ensure!(
            clusters.len() <= 1,
            "the repository has backups of {} clusters. Name one of the backups in isopod backup list",
            clusters.len()
        );
        self.finished().next_back().context("the repository has no backup")
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn day(number: i64) -> Timestamp {
        "2026-01-01T03:30:00Z".parse::<Timestamp>().unwrap() + jiff::SignedDuration::from_hours(24 * number)
    }

    /// The snapshots of a backup named after its day, with tags as they are stored. Earlier tags override later ones.
    pub fn stored(cluster: &str, number: i64, volume_tags: &str, index_tags: Option<&str>) -> Vec<Snapshot> {
        let snapshot = |path: &str, tags: String| {
            let tags = format!("{tags} isopod backup={number} cluster={cluster} began={}", day(number));
            Snapshot {
                id: String::new(),
                paths: vec![path.into()],
                tags: tags.split(' ').map(Into::into).collect(),
            }
        };
        let volume = snapshot("/v.tar", format!("{volume_tags} volume=pvc-1 bytes=1000"));
        let index = index_tags.map(|tags| {
            snapshot("/index.json", format!("{tags} files=1 objects=90 failures=0 inconsistent=0"))
        });
        index.into_iter().chain([volume]).collect()
    }

    #[test]
    fn latest_is_never_an_interrupted_backup_or_a_guess_between_clusters() {
        let mut snapshots = [stored("a", 1, "", Some("")), stored("a", 2, "", None)].concat();
        assert_eq!(Catalog::of(snapshots.clone()).select(LATEST, Some("new")).unwrap().name, "1");

        snapshots.extend(stored("b", 3, "", Some("")));
        let catalog = Catalog::of(snapshots);
        assert_eq!(catalog.select(LATEST, Some("a")).unwrap().name, "1");
        assert!(catalog.select(LATEST, None).is_err() && catalog.select("2", None).is_err());
    }

    #[test]
    fn only_an_archive_of_the_clusters_last_whole_backup_is_saved_again() {
        for (cluster, index, expected) in [
            ("a", Some(""), Some(7)),
            ("b", Some(""), None),
            ("a", None, None),
            ("a", Some("failures=1"), None),
        ] {
            let catalog = Catalog::of(stored(cluster, 1, "bytes=1000000000 fingerprint=7", index));
            assert_eq!(catalog.reusable("a", "v.tar").map(|(fingerprint, _)| fingerprint), expected);
        }
    }
}
