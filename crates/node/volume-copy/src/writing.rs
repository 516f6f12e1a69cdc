//! A worker's answers to a [`crate::target::Target`]. Each file is written under another name, and renamed when whole.

use std::fs::{self, File};
use std::io::{self, BufRead};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use rustix::fs::AtFlags;
use serde::{Deserialize, Serialize};

use crate::aside::keeper::Keeper;
use crate::aside::{Records, Site};
use crate::content::{self, Outcome, Piece, ZEROS};
use crate::editing::{UNFINISHED, create_parents, nearest_directory, remove, reset_metadata};
use crate::listing::{Change, Entry, Kind, Record, ancestors, join, read_path};
use crate::protocol::{Connection, Message, Placed, Proceed, Report, unexpected};
use crate::reading::send_changes;
use crate::room::{Reserve, Room};
use crate::stamp::{self, Stamps};
use crate::tree::{Depth, Tree, at};
use crate::unpack::{create, split};
use crate::wire::read_tag;
use crate::{checksums, sqlite};

pub const REMOVE: u8 = b'-';
pub const CREATE: u8 = b'+';
pub const LINK: u8 = b'l';
pub const SET_METADATA: u8 = b'm';
pub const KEEP_COPY: u8 = b'c';
pub const MARK_EXACT: u8 = b'e';

const HOLE_BYTES: u64 = 4096;

#[derive(Serialize, Deserialize)]
pub struct Job {
    pub path: PathBuf,
    pub is_file: bool,
    /// The directory to fill and then rename to `path`, if that does not exist.
    pub unfinished: Option<PathBuf>,
    pub reserve: Reserve,
    pub keeping: Option<Keeping>,
}

/// What a worker needs to move replaced files aside.
#[derive(Serialize, Deserialize)]
pub struct Keeping {
    pub records: Records,
    pub site: Site,
    pub reserve: Reserve,
}

struct Writer<'a> {
    connection: &'a Connection,
    job: Job,
    proceed: Proceed<'a>,
}

pub fn serve(connection: &Connection, job: Job, proceed: Proceed<'_>) -> io::Result<()> {
    if fs::metadata(&job.path).is_ok_and(|present| present.is_dir() == job.is_file) {
        let kind = if job.is_file { "a file" } else { "a directory" };
        return Err(io::Error::other(format!("{} is not {kind}. Move it away first", job.path.display())));
    }
    let file = job.path.file_name().filter(|_| job.is_file).map(|name| name.as_bytes().to_vec());
    connection.send(&Message::Writable { file, can_keep: true })?;

    let mut writer = Writer { connection, job, proceed };
    while let Some(request) = connection.next_request()? {
        match request {
            Message::List { paths } => writer.list(&paths)?,
            Message::Checksums => writer.send_checksums()?,
            Message::Measure => connection.send(&Message::Room { bytes: writer.room()?.available()? })?,
            Message::MeasureKeeping => {
                let reserve = writer.keeping()?.reserve;
                let room = Room::of(nearest_directory(&writer.job.path), |_, _| reserve)?;
                connection.send(&Message::Room { bytes: room.available()? })?;
            }
            Message::FindDatabase { paths } => {
                let tree = writer.tree()?;
                let exists = !paths.iter().all(|path| sqlite::is_other_file(&tree, path));
                connection.send(&Message::Found { exists })?;
            }
            Message::Apply => writer.apply(None)?,
            Message::ApplyKeeping { displaces, is_whole } => {
                let Keeping { records, site, .. } = writer.keeping()?;
                let keeper = match site.path.try_exists()? {
                    true => Keeper::open(records, site, displaces, is_whole)?,
                    false => None,
                };
                writer.apply(keeper)?;
            }
            Message::Commit => return writer.commit(),
            _ => return Err(unexpected()),
        }
    }
    Ok(())
}

impl Writer<'_> {
    fn keeping(&self) -> io::Result<&Keeping> {
        self.job.keeping.as_ref().ok_or_else(unexpected)
    }

    fn tree(&self) -> io::Result<Tree> {
        match &self.job.unfinished {
            Some(directory) => Tree::open(directory),
            None if self.job.is_file => Tree::of_file(&self.job.path),
            None => Tree::open(&self.job.path),
        }
    }

    fn room(&self) -> io::Result<Room> {
        Room::of(nearest_directory(&self.job.path), |_, _| self.job.reserve)
    }

    fn list(&self, tops: &[Vec<u8>]) -> io::Result<()> {
        let exists = self.job.path.try_exists()?;
        self.connection.send(&Message::Found { exists })?;
        if !exists {
            return Ok(());
        }

        let tree = self.tree()?;
        let stamps = Stamps::of(&tree)?;
        send_changes(self.connection, |receiver| {
            for top in tops {
                // From the root down: on a share, visiting a directory invalidates its outdated cached entries.
                for path in ancestors(top).collect::<Vec<_>>().into_iter().rev() {
                    tree.walk_from(path, if path == top { Depth::All } else { Depth::Top }, |found| {
                        (self.proceed)()?;
                        receiver(0, Change::Put(stamps.record(&found)))
                    })?;
                }
            }
            Ok(Report::default())
        })
    }

    fn send_checksums(&self) -> io::Result<()> {
        let tree = self.tree()?;
        checksums::answer(self.connection, self.proceed, |record, sink| match tree.open_file(record.path()) {
            Ok(file) => content::read_file(&file, record.length, sink),
            Err(_) => Ok(Outcome::Lost),
        })
    }

    /// A missing directory is filled under another name, so that no pod starts on a part of its files.
    fn prepare_missing_path(&mut self) -> io::Result<()> {
        let parent = self.job.path.parent().ok_or_else(unexpected)?;
        create_parents(&self.job.path)?;
        if self.job.is_file {
            return Ok(());
        }

        let unfinished = parent.join(format!("{UNFINISHED}-{:x}", stamp::hash(&self.job.path)));
        let _ = fs::remove_dir_all(&unfinished);
        fs::DirBuilder::new().mode(0o700).create(&unfinished)?;
        self.job.unfinished = Some(unfinished);
        Ok(())
    }

    fn apply(&mut self, mut keeper: Option<Keeper>) -> io::Result<()> {
        if self.job.unfinished.is_none() && !self.job.path.try_exists()? {
            self.prepare_missing_path()?;
        }
        let tree = self.tree()?;
        let room = self.room()?;

        let mut input = self.connection.buffered_reader();
        while !input.fill_buf()?.is_empty() {
            (self.proceed)()?;
            let step = read_tag(&mut input)?;
            if matches!(step, REMOVE | KEEP_COPY | MARK_EXACT) {
                let path = read_path(&mut input)?;
                let done = tree.admit(&path).and_then(|()| match (step, &mut keeper) {
                    (REMOVE, keeper) => displace(keeper, &path).and_then(|()| remove(&tree, &path)),
                    (KEEP_COPY, Some(keeper)) => keeper.copy(&path),
                    (MARK_EXACT, Some(keeper)) => keeper.mark_exact(&path),
                    _ => Ok(()),
                });
                done.map_err(|error| at(&path, error))?;
                continue;
            }

            let mut record = Record::read(&mut input)?;
            tree.admit(record.path())?;
            if step == LINK {
                let first = read_path(&mut input)?;
                tree.admit(&first)?;
                record.entry.kind = Kind::HardLink(first);
            }
            // Files that replace others are also written to a disk that is fuller than it should be.
            if self.job.unfinished.is_some() {
                room.require(0)?;
            }
            let done = match step {
                CREATE if record.is_directory() => {
                    displace(&mut keeper, record.path()).and_then(|()| create(&tree, &record.entry).map(drop))
                }
                CREATE | LINK => replace(&tree, &record, &mut input, &mut keeper),
                SET_METADATA => reset_metadata(&tree, &record.entry),
                _ => Err(unexpected()),
            };
            done.map_err(|error| at(record.path(), error))?;
        }

        tree.sync()?;
        keeper.as_ref().map(Keeper::finish).transpose()?;
        self.connection.send(&Message::End(Report::default()))
    }

    fn commit(&mut self) -> io::Result<()> {
        if let Some(unfinished) = &self.job.unfinished {
            publish(unfinished, &self.job.path)?;
        }
        let existed = self.job.unfinished.take().is_none();
        self.connection.send(&Message::Placed(Placed { path: self.job.path.clone(), existed }))
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        if let Some(unfinished) = &self.job.unfinished {
            let _ = fs::remove_dir_all(unfinished);
        }
    }
}

/// Gives a finished directory its name. This cannot replace a directory that has files.
pub fn publish(finished: &Path, path: &Path) -> io::Result<()> {
    fs::rename(finished, path)?;
    File::open(path.join(".."))?.sync_all()
}

fn displace(keeper: &mut Option<Keeper>, path: &[u8]) -> io::Result<()> {
    keeper.as_mut().map_or(Ok(()), |keeper| keeper.displace(path))
}

/// Creates anything but a directory. If its content does not arrive intact, the name keeps what it has.
fn replace(
    tree: &Tree,
    record: &Record,
    input: &mut impl BufRead,
    keeper: &mut Option<Keeper>,
) -> io::Result<()> {
    let (parent, name) = split(record.path())?;
    let unfinished = Entry { path: join(parent, UNFINISHED.as_bytes()), ..record.entry.clone() };
    let parent = tree.resolve(parent)?;
    let discard = || {
        let _ = rustix::fs::unlinkat(&parent, UNFINISHED, AtFlags::empty());
    };

    discard();
    let mut write = || -> io::Result<()> {
        if let Some(file) = create(tree, &unfinished)?
            && fill(&file, record, input)? != Outcome::Intact
        {
            return Ok(());
        }
        if !matches!(unfinished.kind, Kind::HardLink(_)) {
            reset_metadata(tree, &unfinished)?;
        }
        displace(keeper, record.path())?;
        Ok(rustix::fs::renameat(&parent, UNFINISHED, &parent, name)?)
    };
    let written = write();
    discard();
    written
}

fn fill(file: &File, record: &Record, input: &mut impl BufRead) -> io::Result<Outcome> {
    // A repository delivers holes as zeros.
    let is_sparse = record.allocated < record.length;
    let mut offset = 0;
    let outcome = content::receive(input, record.length, &mut |piece| {
        match piece {
            Piece::Data(mut bytes) => {
                while !bytes.is_empty() {
                    let limit =
                        if is_sparse { (HOLE_BYTES - offset % HOLE_BYTES) as usize } else { usize::MAX };
                    let (block, rest) = bytes.split_at(limit.min(bytes.len()));
                    if !(is_sparse && ZEROS.starts_with(block)) {
                        file.write_all_at(block, offset)?;
                    }
                    offset += block.len() as u64;
                    bytes = rest;
                }
            }
            Piece::Hole(length) => offset += length,
            Piece::Restart => {
                offset = 0;
                file.set_len(0)?;
            }
        }
        Ok(())
    })?;
    file.set_len(record.length)?;
    Ok(outcome)
}
