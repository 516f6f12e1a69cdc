//! The backups in a repository, as the tags of its restic snapshots describe them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use anyhow::{Context, Result, ensure};
use application::advice;
use jiff::Timestamp;
use recovery::latest_backup::NAME_FORMAT;
pub use recovery::latest_backup::time_in_name;
use recovery::roots::Root;
use recovery::volumes::short_hash;
use terminal::Progress;

use crate::index::{self, Content, Index, StoredTree};
use crate::lineage::Lineage;
use crate::restic::{Restic, Snapshot};

pub const LATEST: &str = "latest";
/// The tag with the name of an application's backup. Only a backup of the whole cluster has the tag `backup`.
const APPLICATION_BACKUP: &str = "application-backup";
/// The tag with the name of a backup of the files that a restore has replaced.
const REPLACED_BACKUP: &str = "replaced-backup";
/// The tag with the namespace and name of that application.
const APPLICATION: &str = "application";
/// Restic prints so much of a snapshot's ID.
const SHORT_ID_CHARS: usize = 8;
/// A tag of an index.
pub const MANUAL: &str = "manual=true";
/// The tag of an index with the number of its failures that are places which it did not try to save.
pub const UNCOVERED: &str = "uncovered";
/// The tag of an index with the number of transfers from nodes that broke off.
pub const BROKEN_UPLOADS: &str = "broken-uploads";
/// The tag of an index with the number of its host paths that are single files.
pub const SINGLE_FILES: &str = "single-files";
/// Restoring a cluster's earlier backup leaves backups that nothing descends from. Once they are this much older, they
/// no longer compete for [`LATEST`].
const ABANDONED_AFTER: jiff::SignedDuration = jiff::SignedDuration::from_hours(7 * 24);
/// A smaller volume is read in less time than the additional calls of restic take.
const REUSE_BYTES_MIN: u64 = 64 << 20;
/// The tag with a volume's fingerprint. Snapshots that have it as `fingerprint` may stem from a damaged archive.
const FINGERPRINT: &str = "content";
/// The tag of a listing with the snapshot that it describes.
pub const TREE: &str = "tree";
/// The tag of an index with the turn of its read-back, if that succeeded.
const READ_BACK: &str = "read-back";
const READ_BACK_INTERVAL: jiff::SignedDuration = jiff::SignedDuration::from_hours(12);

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
    pub lineage: Lineage,
    pub began: Timestamp,
    /// `NAMESPACE/NAME`, if it holds only the data of that application.
    pub application: Option<String>,
    /// Whether it holds what a restore has replaced. Such a backup is used only by its name.
    pub has_replaced_files: bool,
    pub snapshots: Vec<Snapshot>,
}

impl Backup {
    pub fn begin(lineage: Lineage, began: Timestamp) -> Backup {
        let unique = short_hash(&[&lineage.cluster, &began.to_string()]);
        let name = format!("{}-{}", began.strftime(NAME_FORMAT), &unique[..4]);
        Backup { name, lineage, began, application: None, has_replaced_files: false, snapshots: Vec::new() }
    }

    pub fn tags(&self) -> Vec<String> {
        let identity = match &self.application {
            Some(label) => {
                let kind = if self.has_replaced_files { REPLACED_BACKUP } else { APPLICATION_BACKUP };
                vec![format!("{kind}={}", self.name), format!("{APPLICATION}={label}")]
            }
            None => vec![format!("backup={}", self.name)],
        };
        [identity, vec![format!("began={}", self.began)], self.lineage.tags()].concat()
    }

    pub fn is_of_whole_cluster(&self) -> bool {
        self.application.is_none()
    }

    /// The namespace and name of its application. `None` for a backup of the whole cluster.
    pub fn owner(&self) -> Option<(&str, &str)> {
        self.application.as_deref()?.split_once('/')
    }

    /// The command that restores an application from this backup.
    pub fn restore_command(&self, namespace: &str, application: &str) -> String {
        advice::isopod(terminal::command!("backup restore", self.name, "-n", namespace, application))
    }

    /// `None` for a backup of the whole cluster.
    pub fn namespace(&self) -> Option<&str> {
        self.application.as_deref()?.split('/').next()
    }

    /// Whether it holds an earlier state of that cluster: as its own backup, or as an ancestor's up to the restored one.
    pub fn is_past_of(&self, other: &Lineage) -> bool {
        let cluster = &self.lineage.cluster;
        *cluster == other.cluster
            || other
                .ancestors
                .iter()
                .any(|(ancestor, restored)| ancestor == cluster && self.began <= *restored)
    }

    pub fn root_tags(&self, root: &Root, bytes: u64, fingerprint: Option<u64>) -> Vec<String> {
        let (label, key) = match root {
            Root::Volume(volume) => (format!("claim={volume}"), volume.name().to_owned()),
            // Restic divides tags at commas, so a path could otherwise add tags of its own.
            Root::Host(host) => (format!("path={host}").replace(',', "%2C"), host.key()),
        };
        [
            self.tags(),
            vec![label, format!("volume={key}"), format!("bytes={bytes}")],
            Vec::from_iter(fingerprint.map(|fingerprint| format!("{FINGERPRINT}={fingerprint}"))),
        ]
        .concat()
    }

    pub fn listing_tags(&self, tree: &str) -> Vec<String> {
        [self.tags(), vec![format!("{TREE}={tree}")]].concat()
    }

    pub fn images_tags(&self, node: &str) -> Vec<String> {
        [self.tags(), vec![format!("images={node}")]].concat()
    }

    /// These summarize the index, so that a list of backups takes one call of restic.
    pub fn index_tags(&self, index: &Index) -> Vec<String> {
        let summary = vec![
            format!("bytes={}", index.files().map(|(_, bytes)| bytes).sum::<u64>()),
            format!("files={}", index.files().count() + index.listings().count()),
            format!("{SINGLE_FILES}={}", index.single_files()),
            format!("objects={}", index.objects),
            format!("failures={}", index.failures.len()),
            format!("inconsistent={}", index.inconsistent().count()),
        ];
        let read_back = index.read_back.iter().filter(|read| read.damaged.is_empty());
        [self.tags(), summary, read_back.map(|read| format!("{READ_BACK}={}", read.turn)).collect()].concat()
    }

    /// Whether a user has asked for it. Such a backup never expires.
    pub fn is_manual(&self) -> bool {
        self.find(index::FILE).is_some_and(|index| index.tags.iter().any(|tag| tag == MANUAL))
    }

    /// One of the numbers in [`Backup::index_tags`].
    pub fn count(&self, key: &str) -> Option<u64> {
        self.find(index::FILE)?.tag(key)?.parse().ok()
    }

    /// The approximate size of each volume, by the name of its PersistentVolume, and of each host path by its key.
    pub fn volumes(&self) -> BTreeMap<&str, u64> {
        self.snapshots
            .iter()
            .filter_map(|part| Some((part.tag("volume")?, part.tag("bytes")?.parse().ok()?)))
            .collect()
    }

    /// The names of the saved PersistentVolumes, by those of their claims in the namespace.
    pub fn claims_in(&self, namespace: &str) -> BTreeMap<&str, &str> {
        let claims = self.snapshots.iter().filter_map(|part| {
            let (scope, claim) = part.tag("claim")?.split_once('/')?;
            (scope == namespace).then_some((claim, part.tag("volume")?))
        });
        claims.collect()
    }

    pub fn state(&self) -> State {
        self.state_despite(0)
    }

    /// Its state without the places that make every backup of a cluster partial, such as a claim on NFS.
    pub fn state_of_covered(&self) -> State {
        self.state_despite(self.count(UNCOVERED).unwrap_or(0))
    }

    fn state_despite(&self, failures: u64) -> State {
        let has_all_files = self.count("files").is_some_and(|files| self.snapshots.len() as u64 > files);
        if self.find(index::FILE).is_none() {
            State::Unfinished
        } else if self.count("failures") != Some(failures) || !has_all_files {
            State::Partial
        } else if self.count("inconsistent") != Some(0) {
            State::NotConsistent
        } else {
            State::Complete
        }
    }

    /// Whether `name` is its name, or the ID of one of its snapshots, which `restic find` prints.
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name
            || (name.len() >= SHORT_ID_CHARS
                && self.snapshots.iter().any(|snapshot| snapshot.id.starts_with(name)))
    }

    pub fn find(&self, file: &str) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.file() == file)
    }

    pub fn snapshot(&self, file: &str) -> Result<&Snapshot> {
        self.find(file).with_context(|| self.explain_loss(file))
    }

    /// The snapshot with a tree, or what `restic repair` or `restic copy` has made of it.
    pub fn tree(&self, name: &str, tree: &StoredTree) -> Result<&Snapshot> {
        let named = || self.snapshots.iter().filter(|snapshot| snapshot.file() == name);
        let stems_from_it = |snapshot: &&Snapshot| {
            snapshot.original.as_ref().unwrap_or(&snapshot.id).starts_with(&tree.snapshot)
        };

        // A second repair forgets the first origin. The checksums still tell whether a file is right.
        let found = named().find(stems_from_it).or_else(|| named().rfind(|snapshot| snapshot.is_rewritten()));
        found.with_context(|| self.explain_loss(name))
    }

    fn explain_loss(&self, file: &str) -> String {
        format!("backup {} is damaged: the repository has lost its {file}", self.name)
    }

    pub fn index(&self, restic: &Restic) -> Result<Index> {
        let unreadable = || format!("cannot read the index of backup {}", self.name);
        let json = io::read_to_string(restic.read(self.snapshot(index::FILE)?)?).with_context(unreadable)?;
        let index: serde_json::Value = serde_json::from_str(&json).with_context(unreadable)?;
        let is_known = (1..=index::FORMAT).any(|format| index["format"] == format);
        ensure!(is_known, "backup {} needs a later release of Isopod", self.name);
        serde_json::from_value(index).with_context(unreadable)
    }

    /// Copies one of its files, which must have the length that the index gives.
    pub fn copy(&self, restic: &Restic, file: &str, bytes: u64, out: &mut dyn io::Write) -> Result<()> {
        let progress = Progress::bytes(file, Some(bytes));
        let copied = volume_copy::client::copy(progress.reader(restic.read(self.snapshot(file)?)?), out);
        let copied = copied.with_context(|| format!("cannot get {file} from backup {}", self.name))?;
        self.check_length(file, copied, bytes)
    }

    /// Reads a volume's archive as a restore would, and writes nothing.
    pub fn check_archive(&self, restic: &Restic, content: &Content) -> Result<()> {
        let Content { file, bytes, .. } = content;
        let progress = Progress::bytes(file, Some(*bytes));
        let mut archive = progress.reader(restic.read(self.snapshot(file)?)?).take(u64::MAX);

        volume_copy::check_archive(&mut archive)
            .with_context(|| format!("cannot get {file} from backup {}", self.name))?;
        self.check_length(file, u64::MAX - archive.limit(), *bytes)
    }

    pub fn check_length(&self, file: &str, found: u64, saved: u64) -> Result<()> {
        ensure!(found == saved, "backup {} is damaged: {file} has {found} bytes, not {saved}", self.name);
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
                && let Some(name) = ["backup", APPLICATION_BACKUP, REPLACED_BACKUP]
                    .into_iter()
                    .find_map(|key| snapshot.tag(key))
                && let Some(cluster) = snapshot.tag("cluster")
            {
                grouped.entry((began, name.into(), cluster.into())).or_default().push(snapshot);
            }
        }
        let backups = grouped.into_iter().map(|((began, name, cluster), snapshots)| Backup {
            name,
            lineage: Lineage::from_tags(cluster, snapshots.iter().find_map(|part| part.tag("ancestors"))),
            began,
            application: snapshots.iter().find_map(|part| part.tag(APPLICATION)).map(str::to_owned),
            has_replaced_files: snapshots.iter().any(|part| part.tag(REPLACED_BACKUP).is_some()),
            snapshots,
        });
        Catalog(backups.collect())
    }

    /// All that a user can restore by name.
    pub fn listed(&self) -> impl DoubleEndedIterator<Item = &Backup> {
        self.0.iter().filter(|backup| backup.state() != State::Unfinished)
    }

    /// The listed backups, without those of replaced files. A restore may choose among these by itself.
    pub fn finished(&self) -> impl DoubleEndedIterator<Item = &Backup> {
        self.listed().filter(|backup| !backup.has_replaced_files)
    }

    /// The finished backups with earlier states of the cluster `lineage`, the newest first.
    pub fn past_of<'a>(&'a self, lineage: &Lineage) -> impl Iterator<Item = &'a Backup> {
        self.finished().rev().filter(|backup| backup.is_past_of(lineage))
    }

    /// The finished backups of the same cluster that began before `later`, the newest first.
    pub fn before<'a>(&'a self, later: &Backup) -> impl Iterator<Item = &'a Backup> {
        self.past_of(&later.lineage).filter(|backup| backup.began < later.began)
    }

    /// The finished backups, without those of single applications.
    pub fn of_whole_clusters(&self) -> impl DoubleEndedIterator<Item = &Backup> {
        self.finished().filter(|backup| backup.is_of_whole_cluster())
    }

    /// Whether the cluster's last attempt may have uploaded data that is in no snapshot.
    pub fn has_interrupted_upload(&self, cluster: &str) -> bool {
        let newest =
            self.0.iter().rfind(|backup| backup.lineage.cluster == cluster && !backup.has_replaced_files);
        newest.is_some_and(|backup| {
            backup.state() == State::Unfinished || backup.count(BROKEN_UPLOADS).unwrap_or(0) > 0
        })
    }

    /// The turn of the read-back that follows this new backup, unless one has succeeded a few hours before.
    pub fn due_read_back(&self, new: &Backup) -> Option<u64> {
        let mut own = self.0.iter().rev().filter(|backup| backup.lineage.cluster == new.lineage.cluster);
        match own.find_map(|backup| Some((backup.began, backup.count(READ_BACK)?))) {
            Some((began, turn)) => {
                (new.began.duration_since(began).abs() > READ_BACK_INTERVAL).then_some(turn + 1)
            }
            None => Some(0),
        }
    }

    /// The fingerprint and snapshot of a tar archive in the cluster's newest backup, if it is worth saving again. After an
    /// unfinished or flawed backup there is none, because its snapshots may be truncated or torn.
    pub fn reusable(&self, cluster: &str, file: &str) -> Option<(u64, &Snapshot)> {
        let is_relevant = |backup: &&Backup| backup.is_of_whole_cluster() || backup.find(file).is_some();
        let newest = self.0.iter().filter(is_relevant).rfind(|backup| backup.lineage.cluster == cluster)?;
        let snapshot = newest.find(file).filter(|_| newest.state_of_covered() == State::Complete)?;
        let bytes: u64 = snapshot.tag("bytes")?.parse().ok()?;
        (bytes >= REUSE_BYTES_MIN && !snapshot.is_rewritten())
            .then_some((snapshot.tag(FINGERPRINT)?.parse().ok()?, snapshot))
    }

    /// The one backup, perhaps unfinished, that has this name or a snapshot with this ID.
    pub fn named(&self, name: &str) -> Result<&Backup> {
        let list = advice::isopod("backup list");
        let mut found = self.0.iter().filter(|backup| backup.is_called(name));

        let backup = found.next().with_context(|| format!("there is no backup {name}. See {list}"))?;
        ensure!(found.next().is_none(), "{name} stands for several backups. See {list}");
        Ok(backup)
    }

    /// The backups that [`LATEST`] can mean for a namespace, the newest first. They are those in the past of the `own`
    /// cluster, and then those of the cluster that [`Catalog::select`] chooses if the own one has no whole backup.
    pub fn candidates(&self, own: Option<&Lineage>, namespace: &str) -> impl Iterator<Item = &Backup> {
        let is_own = |backup: &Backup| own.is_some_and(|own| backup.is_past_of(own));
        let other = self.select(LATEST, own).ok().filter(|whole| !is_own(whole));
        let is_of_other = |backup: &Backup| other.is_some_and(|whole| backup.is_past_of(&whole.lineage));
        let has_namespace = |backup: &&Backup| backup.namespace().is_none_or(|scope| scope == namespace);

        let (own, others): (Vec<&Backup>, Vec<&Backup>) =
            self.finished().rev().filter(has_namespace).partition(|backup| is_own(backup));
        let others: Vec<&Backup> = others.into_iter().filter(|backup| is_of_other(backup)).collect();
        own.into_iter().chain(others)
    }

    /// The backup of this name. [`LATEST`] is the newest of a whole cluster in the past of the `own` cluster, or else the one that
    /// all others have led to.
    pub fn select(&self, name: &str, own: Option<&Lineage>) -> Result<&Backup> {
        if name != LATEST {
            let backup = self.named(name)?;
            ensure!(
                backup.state() != State::Unfinished,
                "backup {} is still running, or was interrupted. Choose another from {}",
                backup.name,
                advice::isopod("backup list")
            );
            return Ok(backup);
        }
        if let Some(own) =
            self.of_whole_clusters().rfind(|backup| own.is_some_and(|own| backup.is_past_of(own)))
        {
            return Ok(own);
        }

        let newest = self
            .of_whole_clusters()
            .next_back()
            .context("the repository has no backup of a whole cluster")?;
        let is_abandoned = |backup: &Backup| {
            backup.lineage.root() == newest.lineage.root()
                && newest.began.duration_since(backup.began) > ABANDONED_AFTER
        };
        ensure!(
            self.of_whole_clusters().all(|backup| backup.is_past_of(&newest.lineage) || is_abandoned(backup)),
            "the repository has backups of several clusters. Name one instead of {LATEST}. The newest of each are:\n  {}",
            self.newest_of_each_cluster().join("\n  ")
        );
        Ok(newest)
    }

    fn newest_of_each_cluster(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let newest = self.of_whole_clusters().rev().filter(|backup| seen.insert(&backup.lineage.cluster));
        let describe =
            |backup: &Backup| format!("{} of the cluster {:.8}", backup.name, backup.lineage.cluster);
        newest.map(describe).collect()
    }

    /// The newest backup before `later` in which a claim of the namespace had another volume, as before a reinstallation.
    pub fn before_claims_were_recreated(&self, later: &Backup, namespace: &str) -> Option<&Backup> {
        let present = later.claims_in(namespace);
        let differs = |backup: &Backup| {
            let mut claims = backup.claims_in(namespace).into_iter();
            claims.any(|(claim, volume)| present.get(claim).is_some_and(|other| *other != volume))
        };
        self.of_whole_clusters().rfind(|backup| backup.began < later.began && differs(backup))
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
                original: None,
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

    /// As [`stored`], for a backup of the application `home/blog`.
    pub fn of_application(number: i64, index_tags: &str) -> Vec<Snapshot> {
        let mut snapshots = stored("a", number, "", Some(index_tags));
        for snapshot in &mut snapshots {
            snapshot.tags.retain(|tag| !tag.starts_with("backup="));
            snapshot.tags.extend([format!("application-backup={number}"), "application=home/blog".into()]);
        }
        snapshots
    }

    /// As [`of_application`], for the files that a restore has replaced.
    pub fn of_replaced_files(number: i64) -> Vec<Snapshot> {
        let mut snapshots = of_application(number, "");
        for tag in snapshots.iter_mut().flat_map(|snapshot| &mut snapshot.tags) {
            *tag = tag.replace("application-backup=", "replaced-backup=");
        }
        snapshots
    }

    fn candidates(catalog: &Catalog, own: &str, namespace: &str) -> Vec<String> {
        catalog
            .candidates(Some(&Lineage::original(own)), namespace)
            .map(|backup| backup.name.clone())
            .collect()
    }

    #[test]
    fn the_files_that_a_restore_has_replaced_are_never_the_latest_but_have_a_name() {
        let catalog = Catalog::of([stored("a", 1, "", Some("")), of_replaced_files(2)].concat());

        assert_eq!(candidates(&catalog, "a", "home"), ["1"]);
        assert!(catalog.select("2", None).unwrap().has_replaced_files);
        let is_known_to_0_5_0 =
            |tag: &String| tag.starts_with("backup=") || tag.starts_with("application-backup=");
        assert!(!catalog.0[1].tags().iter().any(is_known_to_0_5_0));
    }

    #[test]
    fn a_stored_backup_of_replaced_files_is_found_and_keeps_its_tags() {
        let snapshots: Vec<Snapshot> =
            serde_json::from_str(include_str!("../released/replaced-snapshots.json")).unwrap();
        let catalog = Catalog::of(snapshots);
        let backup = catalog.select("20270102-095958-3c4d", None).unwrap();

        assert!(backup.has_replaced_files && backup.state() == State::Complete);
        assert_eq!(backup.claims_in("home"), BTreeMap::from([("posts", "pvc-1")]));
        assert!(backup.tags().iter().all(|tag| backup.snapshots[0].tags.contains(tag)));
    }

    #[test]
    fn another_clusters_backups_are_candidates_only_without_a_whole_one_of_the_own() {
        let backups = [stored("b", 1, "", Some("")), of_application(2, ""), stored("b", 3, "", Some(""))];
        let catalog = Catalog::of(backups.concat());

        assert_eq!(candidates(&catalog, "a", "home"), ["2", "3", "1"]);
        assert_eq!(candidates(&catalog, "b", "home"), ["3", "1"]);
    }

    #[test]
    fn after_a_reinstallation_the_messages_name_the_backup_from_before_it() {
        let backups = [("old", 1, "pvc-a"), ("old", 2, "pvc-a"), ("new", 3, "pvc-b"), ("new", 4, "pvc-b")];
        let snapshots = backups.map(|(cluster, number, volume)| {
            stored(cluster, number, &format!("claim=shop/data volume={volume}"), Some("manual=true"))
        });
        let catalog = Catalog::of(snapshots.concat());

        let earlier = |name, scope| catalog.before_claims_were_recreated(catalog.named(name).unwrap(), scope);
        assert_eq!(earlier("4", "shop").unwrap().name, "2");
        assert!(earlier("2", "shop").is_none() && earlier("4", "blog").is_none());

        let refusal = catalog.select(LATEST, None).unwrap_err().to_string();
        assert!(refusal.ends_with("4 of the cluster new\n  2 of the cluster old"), "{refusal}");
    }

    #[test]
    fn an_applications_backup_can_be_the_latest_only_in_its_namespace() {
        let catalog = Catalog::of([stored("a", 1, "", Some("")), of_application(2, "")].concat());
        let own = Lineage::original("a");

        assert_eq!(catalog.select(LATEST, Some(&own)).unwrap().name, "1");
        assert_eq!(catalog.select(LATEST, None).unwrap().name, "1");
        assert_eq!(candidates(&catalog, "a", "home"), ["2", "1"]);
        assert_eq!(candidates(&catalog, "a", "work"), ["1"]);
        assert!(catalog.0[1].tags().iter().all(|tag| !tag.starts_with("backup=")));
    }

    #[test]
    fn latest_is_never_an_interrupted_backup_or_a_guess_between_clusters() {
        let mut snapshots = [stored("a", 1, "", Some("")), stored("a", 2, "", None)].concat();
        assert_eq!(
            Catalog::of(snapshots.clone()).select(LATEST, Some(&Lineage::original("new"))).unwrap().name,
            "1"
        );

        snapshots.extend(stored("b", 3, "", Some("")));
        let catalog = Catalog::of(snapshots);
        assert_eq!(catalog.select(LATEST, Some(&Lineage::original("a"))).unwrap().name, "1");
        assert!(catalog.select(LATEST, None).is_err() && catalog.select("2", None).is_err());
    }

    #[test]
    fn only_an_archive_of_the_clusters_last_whole_backup_is_saved_again() {
        for (cluster, index, expected) in [
            ("a", Some(""), Some(7)),
            ("b", Some(""), None),
            ("a", None, None),
            ("a", Some("failures=1 uncovered=1"), Some(7)),
            ("a", Some("failures=1"), None),
        ] {
            let catalog = Catalog::of(stored(cluster, 1, "bytes=1000000000 content=7", index));
            assert_eq!(catalog.reusable("a", "v.tar").map(|(fingerprint, _)| fingerprint), expected);
        }
    }

    #[test]
    fn an_archive_that_a_repair_may_have_cut_is_not_saved_again() {
        let mut repaired = stored("a", 1, "bytes=1000000000 content=7", Some(""));
        repaired[1].original = Some("damaged".into());
        let unchecked = stored("a", 1, "bytes=1000000000 fingerprint=7", Some(""));

        for snapshots in [repaired, unchecked] {
            assert!(Catalog::of(snapshots).reusable("a", "v.tar").is_none());
        }
    }

    #[test]
    fn a_read_back_is_due_once_a_night_and_moves_on_only_after_a_success() {
        let catalog =
            Catalog::of([stored("a", 1, "", Some("read-back=4")), stored("a", 2, "", Some(""))].concat());
        let due =
            |cluster, number| catalog.due_read_back(&Backup::begin(Lineage::original(cluster), day(number)));
        assert_eq!([due("a", 1), due("a", 3), due("b", 3)], [None, Some(5), Some(0)]);
    }

    #[test]
    fn a_restored_cluster_and_its_original_each_have_their_own_latest() {
        let original = Lineage::original("a");
        let restored = original.child(day(1), day(3));
        let latest = |days: &[i64], own: Option<&Lineage>| {
            let snapshots = days.iter().flat_map(|day| {
                let tags = if *day < 3 { original.tags() } else { restored.tags() }.join(" ");
                stored("", *day, &tags, Some(&tags))
            });
            Catalog::of(snapshots.collect())
                .select(LATEST, own)
                .map_or("none".into(), |backup| backup.name.clone())
        };

        assert_eq!(latest(&[1, 2, 3], Some(&original)), "2");
        assert_eq!(latest(&[1, 2, 3], Some(&restored)), "3");
        assert_eq!(latest(&[1, 2], Some(&restored)), "1");
        assert_eq!(latest(&[1, 3], None), "3");
        assert_eq!(latest(&[1, 2, 3], None), "none");
        assert_eq!(latest(&[1, 2, 3, 10], None), "10");
    }

    #[test]
    fn the_stored_count_of_uncovered_places_excuses_only_those_failures() {
        for (tags, covered) in
            [("failures=2 uncovered=2", State::Complete), ("failures=2 uncovered=1", State::Partial)]
        {
            let backup = Catalog::of(stored("a", 1, "", Some(tags))).0.remove(0);
            assert_eq!([backup.state(), backup.state_of_covered()], [State::Partial, covered]);
        }
    }

    #[test]
    fn only_the_clusters_last_attempt_is_continued() {
        for (index, expected) in [(None, true), (Some("broken-uploads=1"), true), (Some("failures=1"), false)]
        {
            let attempts = [stored("a", 1, "", None), stored("a", 2, "", index), stored("b", 3, "", None)];
            assert_eq!(Catalog::of(attempts.concat()).has_interrupted_upload("a"), expected, "{index:?}");
        }
    }

    #[test]
    fn a_snapshots_id_stands_for_its_backup_unless_it_is_short_ambiguous_or_of_an_unfinished_one() {
        let mut snapshots = [stored("a", 1, "", Some("")), stored("a", 2, "", None)].concat();
        for (snapshot, id) in snapshots.iter_mut().zip(["aaaaaaaa1", "bbbbbbbb1", "aaaaaaaa2"]) {
            snapshot.id = id.into();
        }
        let catalog = Catalog::of(snapshots);

        assert_eq!(catalog.select("bbbbbbbb", None).unwrap().name, "1");
        for id in ["b", "aaaaaaaa", "aaaaaaaa2"] {
            assert!(catalog.select(id, None).is_err(), "{id}");
        }
    }
}
