//! The snapshot file: a gzip-compressed tar archive with the store in etcd's snapshot format, the cluster's keys and
//! its immutable flags. Read access to it gives full control of the cluster.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path};

use anyhow::{Context, Result, bail, ensure};
use etcd::backup::BackupFile;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use tar::{Archive, Builder, EntryType, Header};

/// The store in the archive.
const STORE: &str = "etcd.db";
/// The other entries of the data directory that a snapshot includes.
const KEPT: &[&str] = &["pki", crate::data_dir::MARKER];

fn header(size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o600);
    header.set_size(size);
    header
}

/// Atomically writes an archive of the store's snapshot and the included entries of `data_dir`.
pub fn write(path: &Path, store: BackupFile, data_dir: &Path) -> Result<()> {
    let temporary = path.with_extension("tmp");
    let written = write_to(&temporary, store, data_dir);
    let renamed = written.and_then(|()| {
        std::fs::rename(&temporary, path).with_context(|| format!("write {}", path.display()))
    });
    if renamed.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }
    renamed
}

fn write_to(path: &Path, store: BackupFile, data_dir: &Path) -> Result<()> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    let file = file.with_context(|| format!("write {}", path.display()))?;
    let mut archive = Builder::new(GzEncoder::new(file, Compression::fast()));
    let store = store.with_checksum();
    archive.append_data(&mut header(store.len()), STORE, store).context("write the store")?;
    for name in KEPT {
        let kept = data_dir.join(name);
        let files = match kept.is_dir() {
            true => {
                std::fs::read_dir(&kept)?.map(|entry| entry.map(|e| e.path())).collect::<Result<_, _>>()?
            }
            false => vec![kept],
        };
        for file in files.iter().filter(|file| file.is_file()) {
            let text = std::fs::read(file).with_context(|| format!("read {}", file.display()))?;
            let name = file.strip_prefix(data_dir)?;
            archive.append_data(&mut header(text.len() as u64), name, &*text)?;
        }
    }
    let mut file = archive.into_inner()?.finish()?;
    file.flush()?;
    file.sync_all().with_context(|| format!("write {}", path.display()))
}

/// Unpacks an archive into a directory that has none of its files. Returns the path of the etcd-format snapshot.
pub fn unpack(path: &Path, data_dir: &Path) -> Result<std::path::PathBuf> {
    let file = File::open(path).with_context(|| format!("read {}", path.display()))?;
    let no_archive = || format!("{} is not a snapshot created by isopod snapshot save", path.display());
    let mut store = None;
    for entry in Archive::new(GzDecoder::new(file)).entries()? {
        let mut entry = entry.with_context(no_archive)?;
        let name = entry.path().with_context(no_archive)?.into_owned();
        let plain = name.components().all(|part| matches!(part, Component::Normal(_)));
        let known = name == Path::new(STORE) || KEPT.iter().any(|kept| name.starts_with(kept));
        ensure!(plain && known && entry.header().entry_type().is_file(), no_archive());
        let target = data_dir.join(&name);
        if let Some(parent) = target.parent() {
            std::fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))?;
        }
        let mut options = OpenOptions::new();
        let out = options.write(true).create_new(true).mode(0o600).open(&target);
        let mut out = out.with_context(|| format!("write {}", target.display()))?;
        std::io::copy(&mut entry.by_ref(), &mut out).with_context(no_archive)?;
        if name == Path::new(STORE) {
            store = Some(target);
        }
    }
    match store {
        Some(store) => Ok(store),
        None => bail!(no_archive()),
    }
}
