//! The files: two for each workload, with a JSON record on each line. All calls block, and there is one writer.
//!
//! A file of failures is replaced durably. Usage is appended without waiting for the disk, so a power cut may tear the
//! last line. Readers skip such a line, and each append begins a new one.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use erased::Sort;
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use crate::budget::{self, File};
use crate::query::Query;
use crate::record::{Evidence, Failure, Point};
use crate::workload::{Kind, Name};

const KEPT_FOR: SignedDuration = SignedDuration::from_hours(7 * 24);
const FAILURES_PER_WORKLOAD: usize = 5;
const FAILURES: &str = ".failures-v1";
const USAGE: &str = ".usage-v1";
/// Even a small file takes this much of a disk.
const BLOCK: u64 = 4096;

/// A point, after the creation time of the oldest pod that it counts.
pub type UsageLine = (Timestamp, Point);

#[derive(Clone)]
pub struct Store(pub PathBuf);

/// Names are hashed, because they are users' text, and may be too long for a file.
fn hash(text: &str) -> String {
    format!("{:.24}", hex::encode(Sha256::digest(text)))
}

fn file_name(namespace: &str, Name { kind, name }: &Name, ending: &str) -> String {
    let first_word = name.split(|c: char| !c.is_ascii_alphabetic()).next().unwrap_or_default();
    let [family, own] = [first_word, name].map(|name| hash(&format!("{kind:?}/{name}")));
    format!("{}.{family}.{own}{ending}", hash(namespace))
}

fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// The failure that says the least: a repetition between the first and the last of its sort, or else an old one.
fn most_dispensable(oldest_first: &[Failure]) -> usize {
    let is_alike = |a: &Failure, b: &Failure| a.container == b.container && a.exit_code == b.exit_code;
    let rank = |index: &usize| {
        let is_among = |others: &[Failure]| others.iter().any(|other| is_alike(other, &oldest_first[*index]));
        match (is_among(&oldest_first[..*index]), is_among(&oldest_first[index + 1..])) {
            (true, true) => 0,
            (false, true) => 1,
            (_, false) => 2,
        }
    };
    (0..oldest_first.len()).min_by_key(rank).unwrap_or_default()
}

impl Store {
    pub fn add_failure(&self, failure: Failure) -> io::Result<()> {
        let name = file_name(&failure.origin.namespace, &failure.origin.workload(), FAILURES);
        let before: Vec<Failure> = self.read(&name)?;

        // A kubelet that restarts sees the same dead containers again.
        let is_same = |other: &Failure| {
            other.finished == failure.finished
                && other.origin.pod == failure.origin.pod
                && other.container == failure.container
        };
        if before.iter().any(is_same) {
            return Ok(());
        }

        let mut after = before.clone();
        after.push(failure);
        after.order_by_key(|failure| failure.finished);
        while after.len() > FAILURES_PER_WORKLOAD {
            after.remove(most_dispensable(&after));
        }
        if after == before { Ok(()) } else { self.replace(&name, &after) }
    }

    pub fn add_usage(&self, namespace: &str, workload: &Name, line: &UsageLine) -> io::Result<()> {
        self.create()?;
        let path = self.0.join(file_name(namespace, workload, USAGE));
        let mut file = fs::OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        file.write_all(format!("\n{}", serde_json::to_string(line)?).as_bytes())
    }

    /// `unsaved` is the object's usage in the current quarter.
    pub fn find(&self, query: &Query, unsaved: Option<UsageLine>, now: Timestamp) -> io::Result<Evidence> {
        let is_wanted = |pod_created, time| pod_created >= query.pods_since && time > now - KEPT_FOR;
        let mut found = Evidence::default();

        if query.failures {
            for name in self.files_of_failures(query)? {
                found.failures.extend(self.read::<Failure>(&name)?.into_iter().filter(|failure| {
                    failure.origin.is_part_of(&query.object)
                        && is_wanted(failure.origin.pod_created, failure.finished)
                }));
            }
        }

        if query.usage {
            let saved = self.read::<UsageLine>(&file_name(&query.namespace, &query.object, USAGE))?;
            let lines =
                saved.into_iter().chain(unsaved).filter(|(created, point)| is_wanted(*created, point.time));
            found.usage.extend(lines.map(|(_, point)| point));
        }

        found.arrange(Point::raise);
        Ok(found)
    }

    /// The failures of what may have an owner can be in any file of the namespace.
    fn files_of_failures(&self, query: &Query) -> io::Result<Vec<String>> {
        if !matches!(query.object.kind, Kind::Pod | Kind::Job | Kind::ReplicaSet) {
            return Ok(vec![file_name(&query.namespace, &query.object, FAILURES)]);
        }

        let namespace = hash(&query.namespace);
        let mut names = self.names()?;
        names.retain(|name| name.starts_with(&namespace) && name.ends_with(FAILURES));
        Ok(names)
    }

    /// Deletes the records that are too old, and what an interrupted write has left.
    pub fn expire(&self, now: Timestamp) -> io::Result<()> {
        let mut outcome = Ok(());
        for name in self.names()? {
            let expired = if name.ends_with(FAILURES) {
                self.retain(&name, |failure: &Failure| failure.finished > now - KEPT_FOR)
            } else if name.ends_with(USAGE) {
                self.retain(&name, |(_, point): &UsageLine| point.time > now - KEPT_FOR)
            } else if atomic_file::target_name(&name).is_some() {
                unless_absent(fs::remove_file(self.0.join(name))).map(drop)
            } else {
                Ok(())
            };
            outcome = outcome.and(expired);
        }
        outcome
    }

    /// Deletes whole files, which works on a full disk too.
    pub fn shrink_to(&self, limit: u64) -> io::Result<()> {
        let (mut files, mut outcome) = (vec![], Ok(()));
        for name in self.names()? {
            let file = fs::symlink_metadata(self.0.join(&name)).and_then(|metadata| {
                let bytes = metadata.len().max(1).next_multiple_of(BLOCK);
                Ok(File { name, bytes, modified: metadata.modified()? })
            });
            outcome = outcome.and(file.map(|file| files.push(file)));
        }

        for name in budget::excess(&mut files, limit) {
            tracing::debug!(file = name, limit, "deleting evidence for lack of space");
            outcome = outcome.and(fs::remove_file(self.0.join(name)));
        }
        outcome
    }

    fn retain<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        keep: impl Fn(&T) -> bool,
    ) -> io::Result<()> {
        let (kept, expired): (Vec<T>, Vec<T>) = self.read(name)?.into_iter().partition(keep);
        if kept.is_empty() {
            return fs::remove_file(self.0.join(name));
        }
        if expired.is_empty() { Ok(()) } else { self.replace(name, &kept) }
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let entries = unless_absent(fs::read_dir(&self.0))?.into_iter().flatten();
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> io::Result<Vec<T>> {
        let bytes = unless_absent(fs::read(self.0.join(name)))?.unwrap_or_default();
        // A power cut may leave zeros in the place of an append.
        let lines = bytes.split(|byte| matches!(byte, b'\n' | 0));
        Ok(lines.filter_map(|line| serde_json::from_slice(line).ok()).collect())
    }

    fn replace(&self, name: &str, records: &[impl Serialize]) -> io::Result<()> {
        self.create()?;
        let lines = records.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
        atomic_file::write(&self.0.join(name), lines.join("\n"), 0o600)
    }

    fn create(&self) -> io::Result<()> {
        if self.0.exists() {
            return Ok(());
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        atomic_file::sync_parent(&self.0)
    }
}
