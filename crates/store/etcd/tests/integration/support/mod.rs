//! A disk in memory that forgets what was not synced, and short ways to use the engine.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use etcd::disk::{AppendFile, Disk, ReadFile, Space};
use etcd::{Engine, Options};
use parking_lot::Mutex;
use storage::{Change, Error, Expect, KeyRange, RangeRequest, Store, WriteOutcome, WriteRequest};

/// Overwritten bytes reach the disk in pieces of this size, in any order. Small, so that most frames have several.
const SECTOR: usize = 32;

/// Files by name. Clones share them.
#[derive(Clone, Default)]
pub struct FakeDisk(pub Arc<Mutex<Files>>);

#[derive(Default)]
pub struct Files {
    pub files: BTreeMap<String, Fake>,
    /// Removed since the directory was last synced.
    removed: BTreeMap<String, Fake>,
    /// The longest that a file may become.
    pub capacity: Option<usize>,
    /// The most that all files may take together.
    pub size: Option<usize>,
    /// The files that were opened for reading. A removed one takes room until it is closed.
    readers: Vec<Weak<FakeRead>>,
    /// Appends, syncs and other changes still allowed; each fails after that, as if the power had gone.
    pub steps_left: Option<u64>,
    pub steps: u64,
    /// Of files, not of the directory.
    pub syncs: u64,
}

#[derive(Clone, Default)]
pub struct Fake {
    pub bytes: Arc<Mutex<Vec<u8>>>,
    /// The content that is durable.
    synced: usize,
    /// The length that is durable: `synced`, and the zeros behind it.
    synced_len: usize,
    /// Whether the directory was synced since the file was created.
    listed: bool,
}

impl Fake {
    fn durable(bytes: Vec<u8>) -> Fake {
        let len = bytes.len();
        Fake { bytes: Arc::new(Mutex::new(bytes)), synced: len, synced_len: len, listed: true }
    }

    fn cut(&mut self, len: usize) {
        self.bytes.lock().resize(len, 0);
        self.synced = self.synced.min(len);
        self.synced_len = self.synced_len.min(len);
    }

    fn after_power_loss(&self, torn: &mut impl FnMut(usize) -> usize) -> Fake {
        let mut bytes = self.bytes.lock().clone();
        let grown = bytes.len() - self.synced_len;
        bytes.truncate(self.synced_len + torn(grown).min(grown));

        for sector in bytes[self.synced..self.synced_len].chunks_mut(SECTOR) {
            if sector.iter().any(|byte| *byte != 0) && torn(1) == 0 {
                sector.fill(0);
            }
        }
        Fake::durable(bytes)
    }
}

impl Files {
    /// The bytes of all files that exist or are open.
    pub fn used(&mut self) -> usize {
        self.readers.retain(|reader| reader.strong_count() > 0);
        let open = self.readers.iter().filter_map(Weak::upgrade).map(|reader| reader.0.clone());
        let all = self.files.values().map(|file| file.bytes.clone()).chain(open);
        let distinct: BTreeMap<_, _> = all.map(|bytes| (Arc::as_ptr(&bytes), bytes)).collect();
        distinct.values().map(|bytes| bytes.lock().len()).sum()
    }

    fn free(&mut self) -> Option<usize> {
        let size = self.size?;
        Some(size.saturating_sub(self.used()))
    }

    fn step(&mut self) -> io::Result<()> {
        self.steps += 1;
        match &mut self.steps_left {
            Some(0) => Err(io::Error::other("the power is gone")),
            Some(n) => {
                *n -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl FakeDisk {
    /// The disk after a power loss: synced bytes, as many appended bytes as `torn` returns, and arbitrary subsets of
    /// the overwritten sectors and of the unsynced directory changes.
    pub fn after_power_loss(&self, mut torn: impl FnMut(usize) -> usize) -> FakeDisk {
        let files = self.0.lock();
        let mut kept = BTreeMap::new();
        for (name, file) in files.files.iter().chain(&files.removed) {
            let lost = !file.listed && torn(1) == 0 && file.synced == 0;
            let gone = !files.files.contains_key(name) && torn(1) == 0;
            if lost || gone {
                continue;
            }
            kept.insert(name.clone(), file.after_power_loss(&mut torn));
        }
        FakeDisk(Arc::new(Mutex::new(Files { files: kept, ..Files::default() })))
    }

    /// The disk after a process crash: nothing is lost.
    pub fn after_kill(&self) -> FakeDisk {
        self.after_power_loss(|unsynced| unsynced)
    }

    pub fn edit(&self, name: &str, f: impl FnOnce(&mut Vec<u8>)) {
        let mut files = self.0.lock();
        let file = files.files.get_mut(name).unwrap();
        let mut bytes = file.bytes.lock();
        f(&mut bytes);
        file.synced = bytes.len();
        file.synced_len = bytes.len();
    }

    pub fn names(&self) -> Vec<String> {
        self.0.lock().files.keys().cloned().collect()
    }

    /// The one file whose name begins with `kind`, or the last of several.
    pub fn last(&self, kind: &str) -> String {
        // One that is still being written does not count.
        self.names().into_iter().rfind(|n| n.starts_with(kind) && !n.ends_with(".tmp")).unwrap()
    }

    pub fn bytes(&self, name: &str) -> Vec<u8> {
        self.0.lock().files[name].bytes.lock().clone()
    }

    pub fn total(&self) -> usize {
        self.0.lock().files.values().map(|f| f.bytes.lock().len()).sum()
    }
}

struct FakeAppend {
    disk: FakeDisk,
    name: String,
    /// The end of the content.
    end: usize,
}

struct FakeRead(Arc<Mutex<Vec<u8>>>);

impl Disk for FakeDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.names())
    }
    fn open(&self, name: &str) -> io::Result<Arc<dyn ReadFile>> {
        let mut files = self.0.lock();
        let file = files.files.get(name).ok_or(io::ErrorKind::NotFound)?;
        let reader = Arc::new(FakeRead(file.bytes.clone()));
        files.readers.push(Arc::downgrade(&reader));
        Ok(reader)
    }
    fn space(&self) -> Option<Space> {
        let mut files = self.0.lock();
        Some(Space { free_bytes: files.free()? as u64, bytes: files.size? as u64, ..Space::default() })
    }
    fn append_to(&self, name: &str, len: u64) -> io::Result<Box<dyn AppendFile>> {
        let mut files = self.0.lock();
        files.step()?;
        files.files.entry(name.into()).or_default().cut(len as usize);
        Ok(Box::new(FakeAppend { disk: self.clone(), name: name.into(), end: len as usize }))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.0.lock();
        files.step()?;
        let mut file = files.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        file.listed = true;
        files.files.insert(to.into(), file);
        Ok(())
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        let mut files = self.0.lock();
        files.step()?;
        let file = files.files.remove(name).ok_or(io::ErrorKind::NotFound)?;
        files.removed.insert(name.into(), file);
        Ok(())
    }
    fn sync(&self) -> io::Result<()> {
        let mut files = self.0.lock();
        files.step()?;
        files.files.values_mut().for_each(|f| f.listed = true);
        files.removed.clear();
        Ok(())
    }
}

impl ReadFile for FakeRead {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.lock().len() as u64)
    }
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        let bytes = self.0.lock();
        let from = bytes.get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl FakeAppend {
    /// Writes behind the content. As with copy-on-write, a full disk refuses to overwrite too.
    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let mut files = self.disk.0.lock();
        let capacity = files.capacity.unwrap_or(usize::MAX);
        let free = files.free().unwrap_or(usize::MAX);
        files.step()?;

        let file = files.files.get_mut(&self.name).ok_or(io::ErrorKind::NotFound)?;
        let mut to = file.bytes.lock();
        let capacity = capacity.min(to.len().saturating_add(free));
        let room = capacity.saturating_sub(self.end).min(bytes.len());
        let len = to.len().max(self.end + room);
        to.resize(len, 0);
        to[self.end..self.end + room].copy_from_slice(&bytes[..room]);
        if room < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

impl AppendFile for FakeAppend {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write(bytes)?;
        self.end += bytes.len();
        Ok(())
    }
    fn sync(&mut self) -> io::Result<()> {
        let mut files = self.disk.0.lock();
        files.step()?;
        files.syncs += 1;
        let file = files.files.get_mut(&self.name).ok_or(io::ErrorKind::NotFound)?;
        file.synced_len = file.bytes.lock().len();
        file.synced = self.end.min(file.synced_len);
        Ok(())
    }
    fn zero_ahead(&mut self, len: usize) -> io::Result<()> {
        self.write(&vec![0; len])
    }
    fn truncate(&mut self, len: u64) -> io::Result<()> {
        let mut files = self.disk.0.lock();
        files.step()?;
        files.files.get_mut(&self.name).ok_or(io::ErrorKind::NotFound)?.cut(len as usize);
        self.end = len as usize;
        Ok(())
    }
}

pub fn open(disk: &FakeDisk, options: &Options) -> Result<Engine, Error> {
    Engine::open(Arc::new(disk.clone()), options.clone())
}

pub async fn put(engine: &Engine, key: &str, value: &str) -> Result<i64, Error> {
    let change = Change::Put { value: value.to_owned().into(), lease: 0 };
    match engine.write(WriteRequest { key: key.to_owned().into(), expect: Expect::Anything, change }).await? {
        WriteOutcome::Written { revision } => Ok(revision),
        other => panic!("{other:?}"),
    }
}

/// Every key with its value and mod revision.
pub async fn dump(engine: &Engine) -> Vec<(String, String, i64)> {
    let text = |b: &[u8]| String::from_utf8(b.to_vec()).unwrap();
    let all = engine.range(RangeRequest::new(KeyRange::prefix(""))).await.unwrap();
    all.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value), kv.mod_revision)).collect()
}

/// A seeded pseudo-random generator.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % n.max(1)
    }
}

/// How many points of failure to try: `ISOPOD_FAULT_POINTS`, or a default suited to CI.
pub fn fault_points(default: u64) -> u64 {
    std::env::var("ISOPOD_FAULT_POINTS").ok().and_then(|n| n.parse().ok()).unwrap_or(default)
}

/// Files roll, are filled with zeros, checkpointed and cleaned after a few writes.
pub fn small() -> Options {
    Options {
        zero_fill_after: Duration::ZERO,
        segment_bytes: 2000,
        checkpoint_bytes: 1000,
        cache_bytes: 2000,
        history_events_max: 0,
        ..Options::default()
    }
}
