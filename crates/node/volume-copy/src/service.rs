//! The kubelet's side of a connection: checks a request, and has a worker or `ctr` carry it out.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;

use crate::client::copy;
use crate::freezer;
use crate::process::Process;
use crate::protocol::{Connection, Images, Message, Placed, Report, unexpected};
use crate::room::{Reserve, Room, WorkDir};
use crate::users::{Control, Users, answer_calls};
use crate::worker::{self, Job};

/// Below the directory of the volumes, because reflinks and renames work only within a file system.
const COPIES: &str = ".copies";
/// Longer than restic waits for a repository that does not answer.
const STALL_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// One request's thaw or last hook must not fall into another request's copy.
static READING: Mutex<()> = Mutex::new(());

/// What the kubelet knows and decides.
pub trait Node: Sync {
    /// The directory that holds the volumes.
    fn root(&self) -> &Path;
    /// Where the volume with this path in the API is, or would be. Refuses what is not a volume's path.
    fn locate(&self, path: &Path) -> io::Result<PathBuf>;
    /// Where a new volume of this name belongs. Refuses what is not a volume's name.
    fn place(&self, name: &str) -> io::Result<PathBuf>;
    /// Gives an empty directory its quota.
    fn limit(&self, directory: &Path, capacity: u64);
    /// What must stay free of a file system with so many bytes and inodes.
    fn reserve(&self, bytes: u64, inodes: u64) -> Reserve;
    fn users(&self, directories: &[PathBuf]) -> Box<dyn Users + '_>;
    fn images(&self) -> io::Result<Images>;
    /// Waits until the imported images have reached the disk.
    fn sync_images(&self) -> io::Result<()>;
    /// containerd's client, set up for the runtime's images.
    fn ctr(&self) -> Command;

    /// Runs a worker with these connections, until it ends.
    fn run_worker(&self, server: UnixStream, kubelet: UnixStream) -> io::Result<()> {
        worker::run(server, kubelet)
    }
}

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
    let mut session = Session { connection, node, work_dir: None, _reading: None };

    // This heartbeat ends before the worker starts, because the frames of two processes would get mixed up.
    let job = connection.attend(|_| session.answer())?;
    job.map_or(Ok(()), |job| session.supervise(&job))
}

struct Session<'a> {
    connection: &'a Connection,
    node: &'a dyn Node,
    /// Deleted here, so that a worker that is killed leaves nothing.
    work_dir: Option<TempDir>,
    _reading: Option<MutexGuard<'static, ()>>,
}

impl Session<'_> {
    /// Returns what is left for a worker to do.
    fn answer(&mut self) -> io::Result<Option<Job>> {
        match self.connection.receive()? {
            Message::Read { paths, known } => return self.prepare_reading(&paths, known).map(Some),
            Message::Write { name, bytes, capacity } => return self.prepare_writing(&name, bytes, capacity),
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

    fn make_work_dir(&mut self) -> io::Result<WorkDir> {
        let copies = self.node.root().join(COPIES);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&copies)?;
        let reserve = Room::of(&copies, |bytes, inodes| self.node.reserve(bytes, inodes))?.reserve;
        let path = self.work_dir.insert(tempfile::tempdir_in(copies)?).path().to_owned();
        Ok(WorkDir { path, reserve })
    }

    fn prepare_reading(&mut self, paths: &[PathBuf], known: Vec<u64>) -> io::Result<Job> {
        let directories = paths.iter().map(|path| self.node.locate(path)).collect::<io::Result<_>>()?;
        self._reading = Some(READING.lock());
        Ok(Job::Read {
            directories,
            known,
            work_dir: self.make_work_dir().map_err(|error| error.to_string()),
        })
    }

    fn prepare_writing(&mut self, name: &str, bytes: u64, capacity: u64) -> io::Result<Option<Job>> {
        let path = self.node.place(name)?;
        if path.try_exists()? {
            self.connection.send(&Message::Placed(Placed { path, existed: true }))?;
            return Ok(None);
        }

        let mut unfinished = self.make_work_dir()?;
        unfinished.room()?.require(bytes)?;
        unfinished.path.push("volume");
        fs::create_dir(&unfinished.path)?;
        self.node.limit(&unfinished.path, capacity);
        Ok(Some(Job::Write { unfinished, path }))
    }

    fn supervise(&self, job: &Job) -> io::Result<()> {
        let node = self.node;
        let server = self.connection.stream.try_clone()?;
        let (ours, theirs) = UnixStream::pair()?;

        std::thread::scope(|scope| {
            let worker = scope.spawn(move || node.run_worker(server, theirs));
            let mut control = Control::new(ours);
            let sent = control.send(job);
            if let (Ok(()), Job::Read { directories, .. }) = (&sent, job) {
                let thaw =
                    || self.work_dir.iter().for_each(|directory| freezer::thaw_recorded(directory.path()));
                answer_calls(control, &mut *node.users(directories), thaw);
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
