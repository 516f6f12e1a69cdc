//! Keeps deleted volumes for a while, beside the others, so that deleting and restoring are one rename each.
//!
//! ```text
//! .trash/7/NAME           the volume; the numbers of the slots give the order of deletion
//! .trash/7/.record.json   when it was deleted, and for how long it has been kept
//! .trash/5.erasing/       being erased; never offered again, as it may be incomplete
//! ```
//!
//! A volume ages only while a kubelet runs, by the monotonic clock. The wall clock is merely displayed: on a machine
//! without a battery it jumps by years. All methods that touch the disk block.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use atomic_file::at;
use erased::Sort;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::directories::{self, directory, exists};

const DIRECTORY: &str = ".trash";
const RECORD: &str = ".record.json";
const ERASING: &str = "erasing";
/// How often a volume's age is written to the disk. A restart forgets the time since.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    deleted: Timestamp,
    kept_seconds: u64,
    /// Counted when it is first asked for.
    bytes: Option<u64>,
}

impl Record {
    /// A volume whose record is lost or damaged starts its time anew.
    fn read(slot: &Path) -> Record {
        let stored = fs::read(slot.join(RECORD)).ok().and_then(|json| serde_json::from_slice(&json).ok());
        stored.unwrap_or_else(|| Record { deleted: Timestamp::now(), kept_seconds: 0, bytes: None })
    }

    /// A failure is only logged, because the trash must work on a full disk.
    fn write(&self, slot: &Path) {
        let json = serde_json::to_vec(self).map_err(io::Error::from);
        if let Err(error) = json.and_then(|json| atomic_file::replace(&slot.join(RECORD), &json)) {
            tracing::warn!(directory = %slot.display(), %error, "failed to save the metadata of a deleted local-path volume in the trash");
        }
    }
}

/// A volume in the trash.
#[derive(Debug)]
pub struct Entry {
    /// The name of the volume's directory.
    pub name: String,
    /// The time until it is erased.
    pub remaining: Duration,
    age: Duration,
    slot: PathBuf,
    record: Record,
}

impl Entry {
    pub fn deleted(&self) -> Timestamp {
        self.record.deleted
    }

    /// The directory that holds it.
    pub fn slot(&self) -> &Path {
        &self.slot
    }

    fn path(&self) -> PathBuf {
        self.slot.join(&self.name)
    }
}

#[derive(Default)]
struct State {
    /// By slot: when this process first saw it, and its age at that time.
    first_seen: HashMap<PathBuf, (Instant, Duration)>,
    /// No number is used twice in a process, so an [`Entry`] never comes to mean another volume.
    highest_number: u64,
}

#[derive(Default)]
pub struct Trash {
    volumes_dir: PathBuf,
    retention: Duration,
    /// Held while slots are read, made or renamed.
    state: Mutex<State>,
    /// Held while files are erased, which may take minutes and must not hold up a restore.
    erasing: Mutex<()>,
    /// Notified when a volume enters the trash.
    pub filled: tokio::sync::Notify,
}

impl Trash {
    /// With a `retention` of zero, volumes are erased at once.
    pub fn new(volumes_dir: PathBuf, retention: Duration) -> Trash {
        Trash { volumes_dir, retention, ..Trash::default() }
    }

    /// The directory of the volumes that are not deleted.
    pub fn volumes_dir(&self) -> &Path {
        &self.volumes_dir
    }

    /// Moves a volume into the trash; one that is gone is no error.
    pub fn put(&self, name: &str) -> io::Result<()> {
        if self.retention.is_zero() {
            return directories::delete(&self.volumes_dir, name);
        }
        match self.move_in(name) {
            // Deleting a claim must be able to free a disk, once all older trash has gone.
            Err(error) if error.kind() == io::ErrorKind::StorageFull && self.entries()?.is_empty() => {
                tracing::warn!(
                    volume = name,
                    "the disk is full, so the deleted local-path volume is erased instead of moved to the trash"
                );
                directories::delete(&self.volumes_dir, name)
            }
            outcome => outcome,
        }
    }

    /// As [`Trash::put`], but it fails rather than erase the volume.
    fn move_in(&self, name: &str) -> io::Result<()> {
        let path = directory(&self.volumes_dir, name)?;
        let mut state = self.state.lock();
        if !exists(&path)? {
            return Ok(());
        }
        directories::refuse_mounts(&path)?;

        let trash = self.volumes_dir.join(DIRECTORY);
        atomic_file::create_directories(&trash)
            .and_then(|()| atomic_file::make_private(&trash))
            .map_err(at(&trash))?;
        self.slots(&mut state)?;
        // The time keeps apart the numbers of nodes that share the directory; their order does not depend on it.
        let time = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0);
        state.highest_number = state.highest_number.saturating_add(1).max(time);
        let slot = trash.join(state.highest_number.to_string());
        fs::create_dir(&slot).map_err(at(&slot))?;
        self.filled.notify_one();
        Record { deleted: Timestamp::now(), kept_seconds: 0, bytes: None }.write(&slot);
        fs::File::open(&trash)?.sync_all()?;

        rename_durably(&path, &slot.join(name))?;
        tracing::info!(volume = name, "moved a deleted volume to the trash");
        Ok(())
    }

    /// Moves the latest deleted volume of this name back, unless one is in place. Returns `None` if there is neither.
    pub fn restore(&self, name: &str) -> io::Result<Option<PathBuf>> {
        let path = directory(&self.volumes_dir, name)?;
        let mut state = self.state.lock();
        if exists(&path)? {
            return Ok(Some(path));
        }
        let entries = self.read_entries(&mut state, Instant::now())?;
        let Some(entry) = entries.iter().rfind(|entry| entry.name == name) else { return Ok(None) };

        // Should a directory appear meanwhile, the kernel replaces it only if it is empty.
        rename_durably(&entry.path(), &path)?;
        tracing::info!(volume = name, "restored a volume from the trash");
        Ok(Some(path))
    }

    /// The volumes in the trash, oldest first.
    pub fn entries(&self) -> io::Result<Vec<Entry>> {
        self.read_entries(&mut self.state.lock(), Instant::now())
    }

    /// The disk space that a volume takes.
    pub fn bytes(&self, entry: &Entry) -> u64 {
        if let Some(bytes) = entry.record.bytes {
            return bytes;
        }
        let (bytes, _) = crate::volumes::usage::files(&entry.path());

        let _state = self.state.lock();
        if entry.path().exists() {
            Record { bytes: Some(bytes), ..Record::read(&entry.slot) }.write(&entry.slot);
        }
        bytes
    }

    /// Erases a volume for good. Returns false if it has left the trash meanwhile.
    pub fn erase(&self, entry: &Entry) -> io::Result<bool> {
        let _erasing = self.erasing.lock();
        let condemned = entry.slot.with_extension(ERASING);
        {
            let _state = self.state.lock();
            if !exists(&entry.path())? {
                return Ok(false);
            }
            rename_durably(&entry.slot, &condemned)?;
        }

        erase_slot(&condemned)?;
        tracing::info!(volume = entry.name, "erased a volume in the trash");
        Ok(true)
    }

    /// Waits for an erasure that is under way, completes interrupted ones, and removes slots without a volume.
    pub fn remove_leftovers(&self) -> io::Result<()> {
        let _erasing = self.erasing.lock();
        let slots = self.slots(&mut self.state.lock())?;

        let mut outcome = Ok(());
        for slot in slots {
            if is_condemned(&slot) {
                outcome = outcome.and(erase_slot(&slot));
            } else if directories::list(&slot)?.is_empty() {
                outcome = outcome.and(remove_vacant_slot(&slot));
            }
        }
        outcome
    }

    /// Erases what has expired and saves the age of the rest. Returns when to do so again, unless the trash is empty.
    pub fn expire(&self, now: Instant) -> io::Result<Option<Duration>> {
        let mut state = self.state.lock();
        let entries = self.read_entries(&mut state, now)?;
        let (expired, kept): (Vec<_>, Vec<_>) = entries.iter().partition(|entry| entry.remaining.is_zero());
        for entry in &kept {
            let kept_seconds = entry.age.as_secs();
            if kept_seconds.saturating_sub(entry.record.kept_seconds) >= SAVE_INTERVAL.as_secs() {
                Record { kept_seconds, ..entry.record.clone() }.write(&entry.slot);
            }
        }
        drop(state);

        // One volume that cannot be erased must not keep the others.
        let mut outcome = self.remove_leftovers();
        for entry in expired {
            outcome = outcome.and(self.erase(entry).map(drop));
        }
        outcome.map(|()| kept.iter().map(|entry| entry.remaining.min(SAVE_INTERVAL)).min())
    }

    /// All slots by rising number. Brings `state` up to date with them.
    fn slots(&self, state: &mut State) -> io::Result<Vec<PathBuf>> {
        let trash = self.volumes_dir.join(DIRECTORY);
        let mut slots = mounts::entries(&trash).map_err(at(&trash))?;
        slots.retain(|slot| number(slot).is_some());
        slots.order_by_key(|slot| number(slot));

        let highest = slots.last().and_then(|slot| number(slot)).unwrap_or(0);
        state.highest_number = state.highest_number.max(highest);
        state
            .first_seen
            .retain(|seen, _| slots.binary_search_by_key(&number(seen), |slot| number(slot)).is_ok());
        Ok(slots)
    }

    fn read_entries(&self, state: &mut State, now: Instant) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for slot in self.slots(state)?.into_iter().filter(|slot| !is_condemned(slot)) {
            let Some(name) = directories::list(&slot)?.pop() else { continue };
            let record = Record::read(&slot);
            let saved_age = Duration::from_secs(record.kept_seconds);
            let (seen_at, age_then) = *state.first_seen.entry(slot.clone()).or_insert((now, saved_age));
            let age = age_then.saturating_add(now.saturating_duration_since(seen_at));
            entries.push(Entry { name, remaining: self.retention.saturating_sub(age), age, slot, record });
        }
        Ok(entries)
    }
}

/// The number of a slot; `None` for a file that somebody else put into the trash.
fn number(slot: &Path) -> Option<u64> {
    let name = if is_condemned(slot) { slot.file_stem() } else { slot.file_name() };
    name?.to_str()?.parse().ok()
}

fn is_condemned(slot: &Path) -> bool {
    slot.extension().is_some_and(|extension| extension == ERASING)
}

fn erase_slot(slot: &Path) -> io::Result<()> {
    for name in directories::list(slot)? {
        directories::delete(slot, &name).map_err(at(slot))?;
    }
    mounts::remove_tree(slot).map_err(at(slot))
}

/// Deletes no directory's content: another node that shares the trash may be moving a volume into the slot.
fn remove_vacant_slot(slot: &Path) -> io::Result<()> {
    for record in mounts::entries(slot)? {
        fs::remove_file(&record).map_err(at(&record))?;
    }
    fs::remove_dir(slot).map_err(at(slot))
}

fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to).map_err(at(from))?;
    for parent in [to, from].into_iter().filter_map(Path::parent) {
        match fs::File::open(parent) {
            // A slot may be removed as soon as its volume has left.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => opened?.sync_all()?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
