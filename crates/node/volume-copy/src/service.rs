//! The kubelet's side of a connection: checks a request, and has a worker or `ctr` carry it out.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;

use crate::aside::update_copy::Draft;
use crate::aside::{Records, Site, bring_back};
use crate::capture::Root;
use crate::client::copy;
use crate::editing::nearest_directory;
use crate::exclusions::Exclusions;
use crate::node::Node;
use crate::process::Process;
use crate::protocol::{Connection, DataLocation, Message, Placed, Proceed, Report, unexpected};
use crate::room::{Reserve, Room, WorkDir};
use crate::users::{Control, answer_calls};
use crate::worker::Job;
use crate::{aside, awaited, freezer, guarded, host_paths, mounted, writing};

/// Beside the volumes, because reflinks and renames work only within a file system.
const COPIES: &str = ".copies";
/// Longer than restic waits for a repository that does not answer.
const STALL_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// One request's thaw or last hook must not fall into another request's copy.
static READING: Mutex<()> = Mutex::new(());

/// Thaws the pods that a killed process left frozen. Returns its work directories, for the caller to delete. Must be
/// called before [`serve`].
pub fn clean_up(root: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(root.join(COPIES)).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).inspect(|directory| freezer::thaw_recorded(directory)).collect()
}

/// Answers one request. An error is also sent to the client.
pub fn serve(stream: UnixStream, node: &dyn Node) -> io::Result<()> {
    stream.set_read_timeout(Some(STALL_TIMEOUT))?;
    stream.set_write_timeout(Some(STALL_TIMEOUT))?;
    let connection = &Connection::new(stream);
    let mut session = Session {
        connection,
        node,
        work_dirs: Vec::new(),
        read_sites: Vec::new(),
        _draft: None,
        _reading: None,
        _writing: None,
    };

    // This heartbeat ends before the worker starts, because the frames of two processes would get mixed up.
    let job = connection.attend(|proceed| session.answer(proceed))?;
    job.map_or(Ok(()), |job| session.supervise(&job))
}

struct Session<'a> {
    connection: &'a Connection,
    node: &'a dyn Node,
    /// Deleted here, so that a worker that is killed leaves nothing.
    work_dirs: Vec<TempDir>,
    read_sites: Vec<Site>,
    _draft: Option<Draft<'a>>,
    _reading: Option<MutexGuard<'static, ()>>,
    _writing: Option<fs::File>,
}

impl Session<'_> {
    /// Returns what is left for a worker to do.
    fn answer(&mut self, proceed: Proceed<'_>) -> io::Result<Option<Job>> {
        let records = &Records::of(self.node);
        match self.connection.receive()? {
            Message::Open { places, is_urgent, excluded } => {
                return Ok(Some(Job::ReadFiles {
                    roots: self.prepare_reading(&places, excluded)?,
                    is_urgent,
                }));
            }
            Message::ReadPlaces { places, known, excluded } => {
                return Ok(Some(Job::ReadArchives {
                    roots: self.prepare_reading(&places, excluded)?,
                    known,
                }));
            }
            Message::Write { name, bytes, capacity } => {
                let prepared = self.prepare_volume(&name, bytes, capacity)?;
                return Ok(prepared.map(|(unfinished, path)| Job::WriteArchive { unfinished, path }));
            }
            Message::Create { name, bytes, capacity } => {
                let Some((work_dir, path)) = self.prepare_volume(&name, bytes, capacity)? else {
                    return Ok(None);
                };
                let job = writing::Job {
                    path,
                    is_file: false,
                    unfinished: Some(work_dir.path),
                    reserve: work_dir.reserve,
                    keeping: None,
                };
                return Ok(Some(Job::WriteFiles(job)));
            }
            Message::Update { place, is_file } => return self.prepare_update(&place, is_file).map(Some),
            Message::CopyForUpdate { place, excluded, update } => {
                let site = self.site(&place)?;
                self.refuse_own_directories(&site.path)?;
                let draft = self._draft.insert(Draft::begin(self.node, &site, excluded, update, proceed)?);
                let job = Job::CopyForUpdate(draft.job()?);
                self.read_sites.push(site);
                return Ok(Some(job));
            }
            Message::FindHostPath { path } => {
                let mut state = host_paths::examine(&path)?;
                state.is_held = awaited::check_holds(&self.node.awaited_path_records(), &path).is_err();
                state.projects = host_paths::projects_of(&state.real_path, &self.node.host_path_records())?;
                state.receipt = records.receipt(&state.real_path)?;
                state.is_admitted = self.locate(&DataLocation::Host(path)).is_ok();
                self.connection.send(&Message::HostPath(state))?;
            }
            Message::FindMounted { volume } => {
                let found = self.node.mount_of(&volume)?.map(|path| mounted::examine(&path)).transpose()?;
                let mut state = found.unwrap_or_default();
                let site = Site {
                    place: DataLocation::Mounted(volume),
                    path: state.real_path.clone(),
                    is_file: false,
                };
                state.is_held = records.check_settled(&site).is_err();
                self.connection.send(&Message::HostPath(state))?;
            }
            Message::Hold { path, hold } => {
                awaited::set(&self.node.awaited_path_records(), &path, hold)?;
                self.node.retry_waiting_pods();
                self.connection.send(&Message::End(Report::default()))?;
            }
            Message::Guard { path, is_guarded } => {
                guarded::set(
                    &self.node.awaited_path_records(),
                    &path,
                    is_guarded && !guarded::is_temporary(&path),
                )?;
                self.connection.send(&Message::End(Report::default()))?;
            }
            Message::CheckMoveAside { path, bytes } => {
                self.check_move_aside(&host_paths::resolve(&path)?, bytes)?;
                self.connection.send(&Message::End(Report::default()))?;
            }
            Message::MoveAside { path, identity, bytes } => {
                let site = self.site(&DataLocation::Host(path))?;
                let _lock = records.lock(&site)?;
                records.check_settled(&site)?;
                self.check_move_aside(&site.path, bytes)?;
                if host_paths::examine(&site.path)?.identity != Some(identity) {
                    return Err(io::Error::other("it has been replaced meanwhile"));
                }

                let path = aside::host_path::rename(records, &site)?.directory();
                self.connection.send(&Message::Placed(Placed { path, existed: false }))?;
            }
            Message::FinishKeeping { place } => {
                let site = self.site(&place)?;
                let _lock = records.lock(&site)?;
                records.check_settled(&site)?;
                self.connection.send(&Message::Replaced(aside::finish(self.node, &site, None, proceed)?))?;
            }
            Message::CheckBringBack(request) => {
                let source = bring_back::check(self.node, &request, self.locate(&request.place)?, proceed)?;
                self.connection.send(&Message::Replaced(vec![source]))?;
            }
            Message::BringBack(request) => {
                // Once begun, it goes on without the user's command, because pods wait for its end.
                let proceed = &|| proceed().or(Ok(()));
                let displaced = bring_back::run(self.node, &request, self.locate(&request.place)?, proceed)?;
                self.node.retry_waiting_pods();
                self.connection.send(&Message::Replaced(displaced))?;
            }
            Message::EraseReplaced { name } => {
                aside::erase(self.node, &name)?;
                self.connection.send(&Message::Replaced(Vec::new()))?;
            }
            Message::SetReceipt { place, receipt } => {
                // A path that keeps its files need not have been admitted.
                let key = match &place {
                    DataLocation::Host(path) => host_paths::resolve(path)?,
                    _ => self.site(&place)?.key().to_owned(),
                };
                records.set_receipt(&key, Some(&receipt))?;
                self.connection.send(&Message::End(Report::default()))?;
            }
            Message::Find { path } => {
                self.connection.send(&Message::Found { exists: self.node.locate(&path)?.try_exists()? })?;
            }
            Message::ListImages => self.connection.send(&Message::Images(self.node.images()?))?,
            Message::ReadImages { names } => self.export_images(&names)?,
            Message::WriteImages => self.import_images()?,
            _ => return Err(unexpected()),
        }
        Ok(None)
    }

    fn locate(&self, place: &DataLocation) -> io::Result<PathBuf> {
        match place {
            DataLocation::Volume(path) => self.node.locate(path),
            DataLocation::Mounted(volume) => self
                .node
                .mount_of(volume)?
                .ok_or_else(|| io::Error::other("no pod on the node mounts it any longer")),
            DataLocation::Host(path) => {
                host_paths::admit(path, &self.node.mounted_paths(), &self.node.host_path_records())
            }
        }
    }

    fn site(&self, place: &DataLocation) -> io::Result<Site> {
        let path = self.locate(place)?;
        Ok(Site { place: place.clone(), is_file: path.is_file(), path })
    }

    fn check_move_aside(&self, path: &Path, bytes: u64) -> io::Result<()> {
        self.refuse_own_directories(path)?;
        aside::check(path, bytes, |bytes, inodes| self.node.reserve(bytes, inodes))
    }

    fn refuse_own_directories(&self, path: &Path) -> io::Result<()> {
        for own in [self.node.root(), &self.node.host_path_records()] {
            if host_paths::resolve(own)?.starts_with(path) {
                return Err(io::Error::other("it contains the node's volumes or its data directory"));
            }
        }
        Ok(())
    }

    /// Without a volume, it is in the node's usual directory of volumes: nothing is put among a user's own files.
    fn make_work_dir(&mut self, volume: Option<&Path>) -> io::Result<WorkDir> {
        let copies = volume.and_then(Path::parent).unwrap_or(self.node.root()).join(COPIES);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&copies)?;
        let reserve = Room::of(&copies, |bytes, inodes| self.node.reserve(bytes, inodes))?.reserve;
        let directory = tempfile::tempdir_in(copies)?;
        let path = directory.path().to_owned();
        self.work_dirs.push(directory);
        Ok(WorkDir { path, reserve })
    }

    fn prepare_reading(
        &mut self,
        places: &[DataLocation],
        excluded: Vec<Exclusions>,
    ) -> io::Result<Vec<Root>> {
        let paths: Vec<PathBuf> = places.iter().map(|place| self.locate(place)).collect::<io::Result<_>>()?;
        for (place, path) in places.iter().zip(&paths) {
            self.read_sites.push(Site { place: place.clone(), path: path.clone(), is_file: false });
        }
        self.check_read_sites()?;
        self._reading = Some(READING.lock());

        let mut excluded = excluded.into_iter();
        let prepare = |(path, place): (PathBuf, &DataLocation)| {
            let volume =
                Some(&*path).filter(|path| matches!(place, DataLocation::Volume(_)) && path.exists());
            Root {
                work_dir: self.make_work_dir(volume).map_err(|error| error.to_string()),
                path,
                excluded: excluded.next().unwrap_or_default(),
            }
        };
        Ok(paths.into_iter().zip(places).map(prepare).collect())
    }

    /// An undo does not wait for a backup, so it can begin at any time while a place is read.
    fn check_read_sites(&self) -> io::Result<()> {
        let records = Records::of(self.node);
        self.read_sites.iter().try_for_each(|site| records.check_settled(site))
    }

    fn prepare_update(&mut self, place: &DataLocation, is_file: bool) -> io::Result<Job> {
        let path = self.locate(place)?;
        let exists = path.try_exists()?;
        if matches!(place, DataLocation::Volume(_)) && !exists {
            return Err(io::Error::other(format!("{} is missing", path.display())));
        }

        // Files that were on a nearly full disk must fit there again, so most of the usual reserve may be used.
        let room = Room::of(nearest_directory(&path), |bytes, inodes| match exists {
            true => Reserve { bytes: bytes / 100, inodes: 0 },
            false => self.node.reserve(bytes, inodes),
        })?;

        let records = Records::of(self.node);
        let site = Site { place: place.clone(), path: path.clone(), is_file };
        self._writing = Some(records.lock(&site)?);
        records.check_settled(&site)?;

        // A node that is short of space erases its trash.
        let reserve = match site.is_volume() {
            true => Room::of(&path, |bytes, inodes| self.node.reserve(bytes, inodes))?.reserve,
            false => room.reserve,
        };
        let keeping = Some(writing::Keeping { records, site, reserve });
        Ok(Job::WriteFiles(writing::Job { path, is_file, unfinished: None, reserve: room.reserve, keeping }))
    }

    /// The empty directory to fill, and the path that it gets then. `None` if the volume exists.
    fn prepare_volume(
        &mut self,
        name: &str,
        bytes: u64,
        capacity: u64,
    ) -> io::Result<Option<(WorkDir, PathBuf)>> {
        let path = self.node.place(name)?;
        if path.try_exists()? {
            self.connection.send(&Message::Placed(Placed { path, existed: true }))?;
            return Ok(None);
        }

        let mut unfinished = self.make_work_dir(Some(&path))?;
        unfinished.room()?.require(bytes)?;
        unfinished.path.push("volume");
        fs::create_dir(&unfinished.path)?;
        self.node.limit(&unfinished.path, capacity);
        Ok(Some((unfinished, path)))
    }

    fn supervise(&self, job: &Job) -> io::Result<()> {
        let node = self.node;
        let server = self.connection.stream.try_clone()?;
        let (ours, theirs) = UnixStream::pair()?;

        std::thread::scope(|scope| {
            let worker = scope.spawn(move || node.run_worker(server, theirs));
            let mut control = Control::new(ours);
            let sent = control.send(job);
            if sent.is_ok() && !self.read_sites.is_empty() {
                let paths: Vec<PathBuf> = self.read_sites.iter().map(|site| site.path.clone()).collect();
                let thaw =
                    || self.work_dirs.iter().for_each(|directory| freezer::thaw_recorded(directory.path()));
                answer_calls(control, &mut *node.users(&paths), || self.check_read_sites(), thaw);
            } else {
                drop(control);
            }
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(sent)
        })
    }

    fn export_images(&self, names: &[String]) -> io::Result<()> {
        let imported = self.node.images()?.imported;
        if let Some(name) = names.iter().find(|name| !imported.contains(name)) {
            return Err(io::Error::other(format!("{name:?} is not an imported image")));
        }

        let mut export = self.node.ctr();
        export.args(["images", "export", "-"]).args(names);
        let archive = Process::start(export, Stdio::null())?;
        self.connection.send(&Message::Begin { bytes: 0, fingerprint: None })?;
        self.connection.send_archive(|out| copy(archive, out).map(drop))
    }

    fn import_images(&self) -> io::Result<()> {
        let mut import = self.node.ctr();
        import.args(["images", "import", "-"]);
        let mut import = Process::start(import, Stdio::piped())?;
        self.connection.send(&Message::Ready)?;

        // If ctr has stopped reading, its own message says why.
        if let Err(error) = copy(self.connection.archive_reader(), import.input()?)
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            return Err(error);
        }
        io::copy(&mut import, &mut io::sink())?;
        self.node.sync_images()?;
        self.connection.send(&Message::End(Report::default()))
    }
}
