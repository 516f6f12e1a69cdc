//! A server's side of writing files to a node, or to its own disk.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use tempfile::TempDir;

use crate::aside::{Records, Replaced, Site};
use crate::checksums;
use crate::client::{Conversation, Upload, send_and_await};
use crate::content::{self, Contents, Outcome};
use crate::listing::{Listing, ROOT, check_path, join};
use crate::plan::{Keeping, Plan, Step};
use crate::protocol::{Connection, DataLocation, Message, Placed, unexpected};
use crate::room::Reserve;
use crate::source::receive_changes;
use crate::wire::write_bytes;
use crate::writing::{self, CREATE, KEEP_COPY, LINK, MARK_EXACT, REMOVE, SET_METADATA};

/// Nothing changes before [`Target::apply`]. A directory that did not exist appears only with [`Target::commit`].
pub struct Target {
    conversation: Conversation,
    /// The path of a single file in listings, if the target is one.
    pub single_file: Option<Vec<u8>>,
    /// The name that a new volume's directory must have.
    name: Option<String>,
    /// Does a node's part for a path on this machine.
    local: Option<JoinHandle<io::Result<()>>>,
    /// Where it records the replaced files, of which no node knows.
    records: Option<(Records, TempDir)>,
}

pub enum NewVolume {
    Empty(Target),
    Exists(Placed),
}

impl Target {
    pub fn new_volume(stream: UnixStream, volume: &Upload<'_>) -> io::Result<NewVolume> {
        let name = volume.name.to_owned();
        let request = Message::Create { name: name.clone(), bytes: volume.bytes, capacity: volume.capacity };
        let conversation = Conversation::begin(stream, &request)?;
        match conversation.receive()? {
            Message::Placed(placed) if placed.path.ends_with(&name) => Ok(NewVolume::Exists(placed)),
            Message::Writable { .. } => Ok(NewVolume::Empty(Target {
                conversation,
                single_file: None,
                name: Some(name),
                local: None,
                records: None,
            })),
            _ => Err(unexpected()),
        }
    }

    pub fn on_node(stream: UnixStream, place: DataLocation, is_file: bool) -> io::Result<Target> {
        let conversation = Conversation::begin(stream, &Message::Update { place, is_file })?;
        let single_file = match conversation.receive()? {
            Message::Writable { file, .. } if file.is_some() == is_file => file.map(|name| join(ROOT, &name)),
            _ => return Err(unexpected()),
        };
        single_file.as_deref().map(check_path).transpose()?;
        Ok(Target { conversation, single_file, name: None, local: None, records: None })
    }

    pub fn local(path: &Path, is_file: bool) -> io::Result<Target> {
        let path = crate::host_paths::resolve(&std::path::absolute(path)?)?;
        let scratch = tempfile::tempdir()?;
        let records = Records::at(scratch.path());
        // Like a mounted volume, the directory keeps its replaced files itself. The user has named no other.
        let place =
            if is_file { DataLocation::Host(path.clone()) } else { DataLocation::Mounted("local".into()) };
        let keeping = Some(writing::Keeping {
            records: records.clone(),
            site: Site { place, path: path.clone(), is_file },
            reserve: Reserve::default(),
        });

        let job = writing::Job {
            path: path.clone(),
            is_file,
            unfinished: None,
            reserve: Reserve::default(),
            keeping,
        };
        let (ours, theirs) = UnixStream::pair()?;
        let local = std::thread::spawn(move || {
            let connection = Connection::new(theirs);
            connection.attend(|proceed| {
                connection.receive().and_then(|_| writing::serve(&connection, job, proceed))
            })
        });

        let mut target = Target::on_node(ours, DataLocation::Host(path), is_file)?;
        target.local = Some(local);
        target.records = Some((records, scratch));
        Ok(target)
    }

    /// The directory to which a [`Target::local`] has moved the replaced files.
    pub fn kept_locally(&self) -> io::Result<Option<PathBuf>> {
        let Some((records, _)) = &self.records else { return Ok(None) };
        Ok(records.list()?.first().map(Replaced::directory))
    }

    /// What the target has at and below these paths, and the directories above them. Empty if it does not exist.
    ///
    /// The files that may equal a wanted one get a checksum, unless the caller `trusts_versions` and those are the same.
    pub fn list_for_comparison(
        &self,
        wanted: &Listing,
        tops: &[Vec<u8>],
        trusts_versions: bool,
    ) -> io::Result<Listing> {
        self.conversation.send(&Message::List { paths: tops.to_vec() })?;
        let Message::Found { exists } = self.conversation.receive()? else { return Err(unexpected()) };

        let mut listing = Listing::default();
        if exists {
            receive_changes(&self.conversation, std::slice::from_mut(&mut listing))?;
        }

        let doubtful = listing.files().filter(|(_, file)| {
            let other = wanted.position(file.path()).map(|position| &wanted.records[position]);
            other.is_some_and(|other| {
                let is_unchanged = other.version == file.version && other.identity == file.identity;
                other.length == file.length && !(trusts_versions && is_unchanged)
            })
        });
        let doubtful: Vec<usize> = doubtful.map(|(position, _)| position).collect();
        let found = checksums::ask(&self.conversation, &Message::Checksums, &listing, &doubtful)?;
        for (position, checksum) in doubtful.into_iter().zip(found) {
            // A file that the target cannot read equals no other.
            listing.records[position].checksum = Some(checksum.unwrap_or_default());
        }
        Ok(listing)
    }

    /// Whether the first bytes of these files allow that they are a SQLite database and its log.
    pub fn may_be_sqlite(&self, paths: [&[u8]; 2]) -> io::Result<bool> {
        self.conversation.send(&Message::FindDatabase { paths: paths.map(<[u8]>::to_vec).into() })?;
        let Message::Found { exists } = self.conversation.receive()? else { return Err(unexpected()) };
        Ok(exists)
    }

    fn measure(&self, request: &Message) -> io::Result<u64> {
        self.conversation.send(request)?;
        let Message::Room { bytes } = self.conversation.receive()? else { return Err(unexpected()) };
        Ok(bytes)
    }

    /// Fails unless the plan fits on the target's disk. Returns the files for which the old one must be deleted first.
    pub fn check_room(&self, plan: &Plan, wanted: &Listing) -> io::Result<Vec<usize>> {
        let crowded = plan.fit(wanted, self.measure(&Message::Measure)?)?;
        let Some(keeping) = plan.keeping.as_ref().filter(|keeping| keeping.displaces) else {
            return Ok(crowded);
        };

        let copied_bytes = keeping.staying.as_ref().map_or(0, |(_, bytes)| *bytes);
        match (keeping.bytes + copied_bytes).max(1).saturating_sub(self.measure(&Message::MeasureKeeping)?) {
            0 => Ok(Vec::new()),
            lacking => Err(io::Error::other(format!(
                "not enough space to keep the replaced files: at least {} MB more must be free. To erase them \
                 instead, add --overwrite",
                lacking.div_ceil(1_000_000)
            ))),
        }
    }

    /// Carries out a plan, and waits until that is on the disk. Returns the positions of the files that `contents` did
    /// not deliver intact, which are left as they were. An existing database and its logs fail together.
    pub fn apply(
        &self,
        plan: &Plan,
        wanted: &Listing,
        contents: &mut dyn Contents,
    ) -> io::Result<Vec<usize>> {
        // An old file gives way only to one that is known to be readable.
        let crowded = self.check_room(plan, wanted)?;
        let sources = plan.databases.iter().flat_map(|database| &database.sources);
        let read_first: BTreeSet<usize> = crowded.iter().chain(sources).copied().collect();
        let mut failed = BTreeSet::new();
        contents.announce(read_first.iter().copied().collect())?;
        for position in &read_first {
            if contents.copy_next(&mut |_| Ok(()))? != Outcome::Intact {
                failed.insert(*position);
            }
        }

        let mut kept_logs = BTreeSet::new();
        for database in &plan.databases {
            if database.sources.iter().any(|source| failed.contains(source)) {
                failed.extend(database.written.iter().copied());
                kept_logs.extend(database.removed.iter().cloned());
            }
        }

        let created = plan.steps.iter().filter_map(|step| match step {
            Step::Create { position, .. } => Some(*position),
            _ => None,
        });
        contents
            .announce(created.filter(|at| wanted.records[*at].is_file() && !failed.contains(at)).collect())?;

        let keeping = plan.keeping.as_ref();
        let copies = keeping.and_then(|keeping| keeping.staying.as_ref()).map(|(paths, _)| &paths[..]);
        self.conversation.send(&match keeping {
            Some(&Keeping { displaces, is_whole, .. }) => Message::ApplyKeeping { displaces, is_whole },
            None => Message::Apply,
        })?;

        let mut sender = StepSender { wanted, contents, crowded, failed, kept_logs };
        match send_and_await(&self.conversation, |out| {
            send_paths(out, KEEP_COPY, copies.unwrap_or_default())?;
            plan.steps.iter().try_for_each(|step| sender.send(step, out))?;

            // A file that stays in place of a damaged one has no copy.
            let exact = keeping.filter(|_| copies.is_some() && sender.failed.is_empty());
            exact.map_or(Ok(()), |keeping| send_paths(out, MARK_EXACT, &keeping.tops))
        })? {
            Message::End(_) => Ok(sender.failed.into_iter().collect()),
            _ => Err(unexpected()),
        }
    }

    pub fn commit(self) -> io::Result<Placed> {
        self.conversation.send(&Message::Commit)?;
        match self.conversation.receive()? {
            // The path goes into a PersistentVolume, so a node must not name just any directory.
            Message::Placed(placed) if self.name.as_ref().is_none_or(|name| placed.path.ends_with(name)) => {
                Ok(placed)
            }
            _ => Err(unexpected()),
        }
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        // The command must not end before its unfinished files are deleted.
        self.conversation.hang_up();
        let _ = self.local.take().map(JoinHandle::join);
    }
}

fn send_paths(out: &mut dyn Write, step: u8, paths: &[Vec<u8>]) -> io::Result<()> {
    paths.iter().try_for_each(|path| out.write_all(&[step]).and_then(|()| write_bytes(out, path)))
}

struct StepSender<'a> {
    wanted: &'a Listing,
    contents: &'a mut dyn Contents,
    crowded: Vec<usize>,
    failed: BTreeSet<usize>,
    /// The logs of the databases that cannot be replaced.
    kept_logs: BTreeSet<Vec<u8>>,
}

impl StepSender<'_> {
    fn send(&mut self, step: &Step, out: &mut dyn Write) -> io::Result<()> {
        let records = &self.wanted.records;
        match step {
            Step::Remove(path) if self.kept_logs.contains(path) => {}
            Step::Remove(path) => {
                out.write_all(&[REMOVE])?;
                write_bytes(out, path)?;
            }
            Step::SetMetadata(position) => {
                out.write_all(&[SET_METADATA])?;
                records[*position].write(out)?;
            }
            Step::Link { position, first }
                if self.failed.contains(first) || self.failed.contains(position) =>
            {
                self.failed.insert(*position);
            }
            Step::Link { position, first } => {
                out.write_all(&[LINK])?;
                records[*position].write(out)?;
                write_bytes(out, records[*first].path())?;
            }
            Step::Create { position, .. } if self.failed.contains(position) => {}
            Step::Create { position, .. } => {
                let record = &records[*position];
                if self.crowded.binary_search(position).is_ok() {
                    self.send(&Step::Remove(record.path().to_vec()), out)?;
                }
                out.write_all(&[CREATE])?;
                record.write(out)?;
                if record.is_file()
                    && content::send(out, |sink| self.contents.copy_next(sink))? != Outcome::Intact
                {
                    self.failed.insert(*position);
                }
            }
        }
        Ok(())
    }
}
