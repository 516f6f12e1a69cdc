//! A server's requests to a node. Each takes a connection of its own; when that closes, the node stops and cleans up.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::aside::{BringBack, Replaced};
use crate::exclusions::Exclusions;
pub use crate::protocol::ArchiveReader;
use crate::protocol::{Connection, DataLocation, HostPathState, Images, Message, Placed, unexpected};

/// A node that works says so every second.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// Longer than a node takes to report that its disk hangs.
const WRITE_TIMEOUT: Duration = Duration::from_secs(35 * 60);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

fn request(stream: UnixStream, message: &Message) -> io::Result<Connection> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let connection = Connection::new(stream);
    connection.send(message)?;
    Ok(connection)
}

/// Makes a request whose answer says only that it has succeeded.
fn command(stream: UnixStream, message: &Message) -> io::Result<()> {
    request(stream, message)?.receive_end().map(drop)
}

/// A connection for several requests, between which the server may be busy for hours.
pub(crate) struct Conversation {
    connection: Arc<Connection>,
    _alive: mpsc::Sender<()>,
}

impl Conversation {
    pub fn begin(stream: UnixStream, message: &Message) -> io::Result<Conversation> {
        let connection = Arc::new(request(stream, message)?);
        let (alive, ended) = mpsc::channel();
        let shared = connection.clone();
        std::thread::spawn(move || {
            while ended.recv_timeout(KEEP_ALIVE_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout)
                && shared.send(&Message::Working).is_ok()
            {}
        });
        Ok(Conversation { connection, _alive: alive })
    }
}

impl std::ops::Deref for Conversation {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl Drop for Conversation {
    fn drop(&mut self) {
        self.connection.hang_up();
    }
}

/// Keeps pods from starting on a volume's or host path, or lets them again.
pub fn hold(stream: UnixStream, path: &Path, hold: crate::awaited::Hold) -> io::Result<()> {
    command(stream, &Message::Hold { path: path.to_owned(), hold })
}

/// Sets whether the node's pods wait for a path whenever it is missing.
pub fn guard(stream: UnixStream, path: &Path, is_guarded: bool) -> io::Result<()> {
    command(stream, &Message::Guard { path: path.into(), is_guarded })
}

/// Fails if [`move_aside`] would. It changes nothing.
pub fn check_move_aside(stream: UnixStream, path: &Path, bytes: u64) -> io::Result<()> {
    command(stream, &Message::CheckMoveAside { path: path.into(), bytes })
}

/// Renames the host path with this identity, so that `bytes` of other files can take its place.
pub fn move_aside(stream: UnixStream, path: &Path, identity: &str, bytes: u64) -> io::Result<Placed> {
    let message = Message::MoveAside { path: path.into(), identity: identity.into(), bytes };
    match request(stream, &message)?.receive()? {
        Message::Placed(placed) => Ok(placed),
        _ => Err(unexpected()),
    }
}

fn ask_for_replaced(stream: UnixStream, message: &Message) -> io::Result<Vec<Replaced>> {
    match request(stream, message)?.receive()? {
        Message::Replaced(replaced) => Ok(replaced),
        _ => Err(unexpected()),
    }
}

/// Ends a restore that keeps what it replaces, and returns that. The first has the state before the first attempt.
pub fn finish_keeping(stream: UnixStream, place: DataLocation) -> io::Result<Vec<Replaced>> {
    ask_for_replaced(stream, &Message::FinishKeeping { place })
}

/// Fails if [`bring_back`] would, and else describes the files that would return. It changes nothing.
pub fn check_bring_back(stream: UnixStream, request: &BringBack) -> io::Result<Replaced> {
    ask_for_replaced(stream, &Message::CheckBringBack(request.clone()))?.pop().ok_or_else(unexpected)
}

/// Moves replaced files or those of a deleted volume into a place, and returns what has made way for them.
pub fn bring_back(stream: UnixStream, request: &BringBack) -> io::Result<Vec<Replaced>> {
    ask_for_replaced(stream, &Message::BringBack(request.clone()))
}

/// Erases replaced files that are not in the trash of the volumes.
pub fn erase_replaced(stream: UnixStream, name: &str) -> io::Result<()> {
    ask_for_replaced(stream, &Message::EraseReplaced { name: name.into() }).map(drop)
}

/// Records where a place has got its files.
pub fn set_receipt(stream: UnixStream, place: DataLocation, receipt: &str) -> io::Result<()> {
    command(stream, &Message::SetReceipt { place, receipt: receipt.into() })
}

fn ask_for_state(stream: UnixStream, message: &Message) -> io::Result<HostPathState> {
    match request(stream, message)?.receive()? {
        Message::HostPath(state) => Ok(state),
        _ => Err(unexpected()),
    }
}

pub fn find_host_path(stream: UnixStream, path: &Path) -> io::Result<HostPathState> {
    ask_for_state(stream, &Message::FindHostPath { path: path.to_owned() })
}

/// Examines a pod's mount of the PersistentVolume of this name.
pub fn find_mounted(stream: UnixStream, volume: &str) -> io::Result<HostPathState> {
    ask_for_state(stream, &Message::FindMounted { volume: volume.into() })
}

/// Whether the node has the directory of the volume with this path.
pub fn exists(stream: UnixStream, path: &Path) -> io::Result<bool> {
    match request(stream, &Message::Find { path: path.to_owned() })?.receive()? {
        Message::Found { exists } => Ok(exists),
        _ => Err(unexpected()),
    }
}

/// The images that the node's runtime has.
pub fn images(stream: UnixStream) -> io::Result<Images> {
    match request(stream, &Message::ListImages)?.receive()? {
        Message::Images(images) => Ok(images),
        _ => Err(unexpected()),
    }
}

/// Imports the OCI archive that `write` produces into the node's runtime.
pub fn import_images(
    stream: UnixStream,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    match upload(stream, &Message::WriteImages, write)? {
        Message::End(_) => Ok(()),
        _ => Err(unexpected()),
    }
}

/// The archives that a node sends.
pub struct Download(Connection);

pub struct Archive<'a> {
    /// Approximate.
    pub bytes: u64,
    /// If this is one of the known ones, the content is empty.
    pub fingerprint: Option<u64>,
    pub content: ArchiveReader<'a>,
}

impl Download {
    /// An archive for each place, as of one instant. `known` are the fingerprints of archives that the caller has.
    pub fn places(
        stream: UnixStream,
        places: Vec<DataLocation>,
        known: Vec<u64>,
        excluded: Vec<Exclusions>,
    ) -> io::Result<Download> {
        request(stream, &Message::ReadPlaces { places, known, excluded }).map(Download)
    }

    /// One OCI archive with imported images.
    pub fn images(stream: UnixStream, names: Vec<String>) -> io::Result<Download> {
        request(stream, &Message::ReadImages { names }).map(Download)
    }

    /// The archive before it must have been read to its end.
    pub fn next_archive(&mut self) -> io::Result<Archive<'_>> {
        match self.0.receive()? {
            Message::Begin { bytes, fingerprint } => {
                Ok(Archive { bytes, fingerprint, content: self.0.archive_reader() })
            }
            _ => Err(unexpected()),
        }
    }
}

/// A volume to create.
pub struct Upload<'a> {
    /// The name of its directory.
    pub name: &'a str,
    /// Roughly the room that its files need.
    pub bytes: u64,
    /// Its quota, where the node enforces those.
    pub capacity: u64,
}

impl Upload<'_> {
    /// Creates the volume from an archive, unless it exists. It appears whole, or on any error not at all.
    pub fn send(&self, stream: UnixStream, archive: &mut dyn Read) -> io::Result<Placed> {
        let message =
            Message::Write { name: self.name.to_owned(), bytes: self.bytes, capacity: self.capacity };
        match upload(stream, &message, |out| copy(archive, out).map(drop))? {
            // The path goes into a PersistentVolume, so a node must not name just any directory.
            Message::Placed(placed) if placed.path.ends_with(self.name) => Ok(placed),
            _ => Err(unexpected()),
        }
    }
}

/// Like [`io::copy`], which would make a system call for every 8 KiB.
pub fn copy(from: impl Read, to: &mut dyn Write) -> io::Result<u64> {
    io::copy(&mut io::BufReader::with_capacity(crate::tree::CHUNK_BYTES, from), to)
}

/// Makes a request, and sends an archive if the node asks for it. Returns the node's last message.
fn upload(
    stream: UnixStream,
    message: &Message,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<Message> {
    let connection = request(stream, message)?;
    match connection.receive()? {
        Message::Ready => send_and_await(&connection, write),
        answer => Ok(answer),
    }
}

/// Sends what `write` produces, and returns the node's answer.
pub(crate) fn send_and_await(
    connection: &Connection,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<Message> {
    std::thread::scope(|scope| {
        // The node may give up long before all is sent.
        let answer = scope.spawn(|| connection.receive().inspect_err(|_| connection.hang_up()));

        let sent = connection.send_archive(write).inspect_err(|_| connection.hang_up());
        match (sent, answer.join().map_err(|_| unexpected())?) {
            (Err(error), _) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            (_, answer) => answer,
        }
    })
}
