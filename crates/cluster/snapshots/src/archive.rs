//! The snapshot file: a gzip-compressed tar archive with the store in etcd's snapshot format, the cluster's keys and
//! its flags. Read access to it gives full control of the cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use atomic_file::Replacement;
use data_dir::Marker;
use etcd::backup::BackupFile;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use membership::{ENCRYPTION_FLAG, Settings, life, token};
use pki::files::Locked;
use pki::generation::Generation;
use tar::{Archive, Builder, EntryType, Header};

use crate::config::Config;

/// The entry with the store.
const STORE: &str = "etcd.db";
/// The top-level entries of a snapshot's archive besides the store. Every release refuses an archive with any others,
/// so everything else is below `pki`.
const OTHER_ENTRIES: &[&str] = &["pki", data_dir::MARKER];
/// The entry with the server token.
const TOKEN: &str = "pki/saved-server-token";
/// The entry with the encryption configuration, wherever the server read it from.
pub const ENCRYPTION: &str = "pki/encryption.yaml";

/// Only the sole server of a cluster saves this flag: of several, the one that saved the snapshot may still exist.
pub const NODE_NAME_FLAG: &str = "node-name";
pub const TLS_SAN_FLAG: &str = "tls-san";

/// The cluster's state outside of the store, by its names in the archive.
pub type Entries = BTreeMap<PathBuf, Vec<u8>>;

/// Reads the entries and calls `pin_store` while no key can change, so that these keys decrypt that store's secrets.
pub fn capture<T>(
    config: &Config,
    is_only_server: bool,
    pin_store: impl FnOnce() -> T,
) -> Result<(T, Entries)> {
    let keys = Locked::open(&config.pki_dir())?;
    // Snapshots that lack a lost key would push out those from which it can be copied back.
    Generation::read(&keys)?.files(&keys)?;
    let store = pin_store();

    let mut entries = read_keys(config)?;
    // A copy of the cluster must not write to its repository or notify in its name. The keys' list requires the file.
    if let Some(settings) = entries.get_mut(&Path::new("pki").join(pki::files::CLUSTER_SETTINGS)) {
        *settings = b"{}".to_vec();
    }

    let token = token::file(&config.data_dir);
    if token.try_exists()? {
        entries.insert(TOKEN.into(), read(&token)?);
    }
    if let Some(path) = &config.encryption_provider_config {
        entries.insert(ENCRYPTION.into(), read(path)?);
    }

    let migrations = Some(serde_json::to_value(migrations::snapshot::current_progress())?);
    let marker = Marker { flags: flags_to_save(config, is_only_server), migrations, ..Marker::default() };
    entries.insert(data_dir::MARKER.into(), serde_json::to_vec_pretty(&marker)?);
    Ok((store, entries))
}

pub fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("read {}", path.display()))
}

fn read_keys(config: &Config) -> Result<Entries> {
    let mut entries = Entries::new();
    let mut directories = vec![config.pki_dir()];

    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory).with_context(|| format!("read {}", directory.display()))? {
            let path = entry?.path();
            if path.is_dir() {
                directories.push(path);
            } else if path.is_file() && path.extension().is_none_or(|extension| extension != "tmp") {
                entries.insert(path.strip_prefix(&config.data_dir)?.to_owned(), read(&path)?);
            }
        }
    }
    Ok(entries)
}

fn flags_to_save(config: &Config, is_only_server: bool) -> Settings {
    let mut flags = config.fixed_flags.clone();
    flags.extend(config.shared_flags.clone());
    flags.insert(TLS_SAN_FLAG.into(), config.tls_san.join(","));
    flags.retain(|_, value| !value.is_empty());

    if is_only_server {
        flags.insert(NODE_NAME_FLAG.into(), config.node_name.clone());
    }
    if config.is_replicated {
        flags.insert(life::REPLICATED.into(), "true".into());
    }
    if let Some(path) = &config.encryption_provider_config {
        flags.insert(ENCRYPTION_FLAG.into(), path.to_string_lossy().into_owned());
    }
    flags
}

/// Atomically writes an archive of the store's snapshot and the rest of the cluster's state.
pub fn write(path: &Path, store: BackupFile, entries: Entries) -> io::Result<()> {
    let file = Replacement::begin(path, 0o600)?;
    let mut archive = Builder::new(GzEncoder::new(file, Compression::fast()));

    let store = store.with_checksum();
    archive.append_data(&mut header(store.len()), STORE, store)?;
    for (name, contents) in entries {
        archive.append_data(&mut header(contents.len() as u64), name, &*contents)?;
    }

    archive.into_inner()?.finish()?.commit()
}

pub fn header(size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o600);
    header.set_size(size);
    header
}

/// The text of one entry, if the archive has it and is intact up to there.
pub fn read_entry(path: &Path, name: &str) -> Option<String> {
    let mut archive = Archive::new(GzDecoder::new(File::open(path).ok()?));
    for entry in archive.entries().ok()? {
        let entry = entry.ok()?;
        if *entry.path_bytes() == *name.as_bytes() {
            return io::read_to_string(entry).ok();
        }
    }
    None
}

/// Unpacks an archive into a directory that has none of its files. Returns the path of the etcd-format snapshot.
pub fn unpack(path: &Path, directory: &Path) -> Result<PathBuf> {
    let file = File::open(path).with_context(|| format!("read {}", path.display()))?;
    let damaged = || format!("{} is damaged, or does not come from isopod snapshot create", path.display());
    let mut archive = Archive::new(GzDecoder::new(file));
    let mut store = None;

    for entry in archive.entries()? {
        let mut entry = entry.with_context(damaged)?;
        let name = entry.path().with_context(damaged)?.into_owned();
        ensure!(is_expected(&name) && entry.header().entry_type().is_file(), damaged());

        let target = if name == Path::new(TOKEN) { token::file(directory) } else { directory.join(&name) };
        if let Some(parent) = target.parent() {
            pki::make_directory(parent)?;
        }

        let writing = || format!("write {}", target.display());
        let mut output =
            File::options().write(true).create_new(true).mode(0o600).open(&target).with_context(writing)?;
        io::copy(&mut entry, &mut output).with_context(|| format!("unpack {}", path.display()))?;
        if name == Path::new(STORE) {
            store = Some(target);
        } else {
            output.sync_all().with_context(writing)?;
        }
    }

    // The checksum that covers the keys is at the very end.
    io::copy(&mut archive.into_inner(), &mut io::sink()).with_context(damaged)?;
    store.with_context(damaged)
}

fn is_expected(name: &Path) -> bool {
    let stays_inside = name.components().all(|part| matches!(part, Component::Normal(_)));
    stays_inside && (name == Path::new(STORE) || OTHER_ENTRIES.iter().any(|entry| name.starts_with(entry)))
}
