//! Sends the archives of volumes as of one instant, or says why they are not.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::freezer::Frozen;
use crate::pack::pack;
use crate::priority;
use crate::protocol::{Connection, Message, Proceed, Report};
use crate::room::{Room, WorkDir};
use crate::staging::{Pass, Scope, Staged, Survey, survey};
use crate::tree::Tree;
use crate::users::{HookOutcome, RemoteUsers};

const FREEZE_LIMIT: Duration = Duration::from_secs(10);

impl Report {
    fn add(&mut self, hooks: HookOutcome) {
        self.failed_hooks.extend(hooks.failures);
        self.notes.extend(hooks.notes);
    }
}

/// By the position of their volumes. A volume whose archive the server has needs none.
type Copies<'a> = BTreeMap<usize, Staged<'a>>;

struct Volume {
    tree: Tree,
    /// From before any file was read.
    survey: Survey,
    /// Whether the server has the archive of that state.
    is_known: bool,
}

impl Volume {
    fn open(directory: &Path, known: &[u64], proceed: Proceed<'_>) -> io::Result<Volume> {
        let tree = Tree::open(directory)?;
        let survey = survey(&tree, proceed)?;
        Ok(Volume { tree, is_known: known.contains(&survey.fingerprint), survey })
    }

    fn has_changed(&self, proceed: Proceed<'_>) -> io::Result<bool> {
        Ok(survey(&self.tree, proceed)?.fingerprint != self.survey.fingerprint)
    }

    /// If the volume has changed since the survey, it never has that fingerprint again.
    fn begin(&self, is_left_out: bool) -> Message {
        let has_fingerprint = if self.is_known { is_left_out } else { self.survey.is_conclusive };
        Message::Begin {
            bytes: self.survey.bytes,
            fingerprint: has_fingerprint.then_some(self.survey.fingerprint),
        }
    }

    fn stage<'a>(
        &'a self,
        position: usize,
        work_dir: &Path,
        room: &'a Room,
        scope: Scope,
    ) -> io::Result<Staged<'a>> {
        Staged::new(&self.tree, work_dir.join(position.to_string()), room, self.survey.bytes, scope)
    }
}

pub struct Reading<'a> {
    pub connection: &'a Connection,
    pub users: RemoteUsers,
    pub proceed: Proceed<'a>,
}

impl Reading<'_> {
    pub fn send(
        &mut self,
        directories: &[PathBuf],
        known: &[u64],
        work_dir: Result<WorkDir, String>,
    ) -> io::Result<()> {
        let volumes = directories.iter().map(|directory| Volume::open(directory, known, self.proceed));
        let volumes = volumes.collect::<io::Result<Vec<_>>>()?;
        if self.users.cgroups()?.is_empty() {
            return self.send_unused(&volumes);
        }

        match work_dir.map(|work_dir| self.send_as_room_allows(&volumes, &work_dir)) {
            // Only staging writes to the disk, so nothing has been sent yet.
            Ok(Err(error)) if is_unwritable(&error) => self.send_live(&volumes, &error.to_string()),
            Ok(sent) => sent,
            Err(why) => self.send_live(&volumes, &why),
        }
    }

    /// Volumes without pods need no copy, only proof that they did not change while they were read.
    fn send_unused(&mut self, volumes: &[Volume]) -> io::Result<()> {
        std::thread::sleep(volumes.iter().map(|volume| volume.survey.settles_in).max().unwrap_or_default());

        for volume in volumes {
            self.connection.send(&volume.begin(volume.is_known))?;
            let notes = match volume.is_known {
                true => volume.survey.omissions.clone(),
                false => pack(&volume.tree, self.connection.archive_writer())?,
            };

            let has_changed = volume.has_changed(self.proceed)?;
            let inconsistent = has_changed.then(|| "its files changed while they were read".to_owned());
            let in_use = !self.users.cgroups()?.is_empty();
            self.connection.send(&Message::End(Report {
                inconsistent,
                in_use,
                notes,
                ..Report::default()
            }))?;
        }
        Ok(())
    }

    fn send_live(&mut self, volumes: &[Volume], why: &str) -> io::Result<()> {
        let connection = self.connection;
        for volume in volumes {
            let inconsistent =
                Some(format!("it was read while in use, as it could not be copied first: {why}"));
            let mut report = Report { inconsistent, in_use: true, ..Report::default() };
            connection.send(&volume.begin(false))?;

            report.add(connection.await_hooks(|| self.users.run_pre_hooks())?);
            let packed = pack(&volume.tree, connection.archive_writer());
            // Only now, because a post hook may delete the dump that a pre hook has made.
            report.add(connection.await_hooks(|| self.users.run_post_hooks())?);

            report.notes.extend(packed?);
            connection.send(&Message::End(report))?;
        }
        Ok(())
    }

    fn send_as_room_allows(&mut self, volumes: &[Volume], work_dir: &WorkDir) -> io::Result<()> {
        let lack = match self.send_staged(volumes, work_dir, Scope::All) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => error,
            sent => return sent,
        };

        // The other half is for what pods and hooks write meanwhile.
        let bytes = work_dir.room()?.available()? / 2;
        let trees: Vec<&Tree> = volumes.iter().map(|volume| &volume.tree).collect();
        match Scope::fitting(&trees, bytes, self.proceed)? {
            Scope::All => Err(lack),
            scope => self.send_staged(volumes, work_dir, scope),
        }
    }

    fn send_staged(&mut self, volumes: &[Volume], work_dir: &WorkDir, scope: Scope) -> io::Result<()> {
        let room = work_dir.room()?;
        let mut copies = Copies::new();
        for (position, volume) in volumes.iter().enumerate().filter(|(_, volume)| !volume.is_known) {
            copies.insert(position, volume.stage(position, &work_dir.path, &room, scope)?);
        }
        update(&mut copies, Pass::Early, self.proceed)?;

        let pre_hooks = self.connection.await_hooks(|| self.users.run_pre_hooks())?;
        let completed = self.complete_all(volumes, &mut copies, &work_dir.path, &room, scope);
        let post_hooks = self.connection.await_hooks(|| self.users.run_post_hooks())?;
        let mut report = completed?;
        report.add(pre_hooks);
        report.add(post_hooks);

        for (position, volume) in volumes.iter().enumerate() {
            let copy = copies.remove(&position);
            self.connection.send(&volume.begin(copy.is_none()))?;
            let mut report = report.clone();
            match &copy {
                Some(copy) => copy.pack(self.connection.archive_writer(), &mut report)?,
                None => report.notes.extend(volume.survey.omissions.iter().cloned()),
            }
            self.connection.send(&Message::End(report))?;
        }
        Ok(())
    }

    /// Completes the copies. If a volume without a copy has changed by then, it gets one, and all are completed again.
    fn complete_all<'a>(
        &mut self,
        volumes: &'a [Volume],
        copies: &mut Copies<'a>,
        work_dir: &Path,
        room: &'a Room,
        scope: Scope,
    ) -> io::Result<Report> {
        loop {
            let report = self.complete(copies, work_dir)?;

            let mut added = Copies::new();
            for (position, volume) in volumes.iter().enumerate() {
                if !copies.contains_key(&position) && volume.has_changed(self.proceed)? {
                    added.insert(position, volume.stage(position, work_dir, room, scope)?);
                }
            }
            if added.is_empty() {
                return Ok(report);
            }
            update(&mut added, Pass::Early, self.proceed)?;
            copies.append(&mut added);
        }
    }

    /// Brings the copies to one instant, or else says in the report why not.
    fn complete(&mut self, copies: &mut Copies<'_>, work_dir: &Path) -> io::Result<Report> {
        // Catches up with the hooks, and with what was written during the long first pass.
        update(copies, Pass::Early, self.proceed)?;

        self.users.set_frozen(true)?;
        let began = Instant::now();
        // The pods wait for this pass.
        let outcome = priority::raised(|| self.update_frozen(copies, work_dir));
        let frozen_millis = began.elapsed().min(FREEZE_LIMIT).as_millis() as u64;
        self.users.set_frozen(false)?;

        let inconsistent = outcome.err().map(|error| error.to_string());
        if inconsistent.is_some() {
            update(copies, Pass::Last, self.proceed)?;
        }
        Ok(Report { inconsistent, in_use: true, frozen_millis, ..Report::default() })
    }

    fn update_frozen(&mut self, copies: &mut Copies<'_>, work_dir: &Path) -> io::Result<()> {
        let deadline = Instant::now() + FREEZE_LIMIT;
        let too_slow = || {
            io::Error::other(format!(
                "its changes could not be copied in a freeze of {} s",
                FREEZE_LIMIT.as_secs()
            ))
        };
        let cgroups = self.users.cgroups()?;
        let frozen = Frozen::new(&cgroups, FREEZE_LIMIT, work_dir)
            .map_err(|error| io::Error::other(format!("its pods could not be frozen: {error}")))?;

        update(copies, Pass::Last, &|| {
            if Instant::now() < deadline { (self.proceed)() } else { Err(too_slow()) }
        })?;

        if !frozen.holds() {
            return Err(too_slow());
        }
        if self.users.cgroups()?.iter().any(|cgroup| !cgroups.contains(cgroup)) {
            return Err(io::Error::other("a pod started on it during the freeze"));
        }
        Ok(())
    }
}

fn update(copies: &mut Copies<'_>, pass: Pass, proceed: Proceed<'_>) -> io::Result<()> {
    copies.values_mut().try_for_each(|copy| copy.update(pass, proceed))
}

fn is_unwritable(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
}
