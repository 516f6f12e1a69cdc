//! What a server and a node send each other. A frame is a byte for its type, a big-endian 32-bit length, and either a
//! [`Message`] in JSON or a part of an archive. A message ends each archive, so a broken connection never looks like its
//! end. Listings and the contents of files travel like archives, in the encoding of [`crate::wire`].

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::exclusions::Exclusions;
use crate::listing::{Listing, Record};
pub use crate::place::DataLocation;
use crate::replaced::{BringBack, Replaced};
use crate::tree::CHUNK_BYTES;
use crate::wire::printable;

/// The value of the `Upgrade` header that opens a connection.
pub const PROTOCOL: &str = "isopod-volume-copy/1";
/// Rises with each release that adds a request. The last release's requests are always served, so [`PROTOCOL`] stays.
const VERSION: u32 = 3;

const MESSAGE: u8 = b'm';
const DATA: u8 = b'd';
const FRAME_BYTES_MAX: usize = 1 << 20;
/// How many files one request may name.
pub const BATCH_FILES_MAX: usize = 4096;
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Generous, because one step can be the flush of a whole file system.
const IDLE_HEARTBEATS_MAX: u32 = 30 * 60;
/// Servers recognize a stalled node by this text.
pub const STALLED: &str = "the node made no progress for 30 minutes; check its disk";

/// Called between small steps of the work, which ends if it fails.
pub type Proceed<'a> = &'a (dyn Fn() -> io::Result<()> + Sync);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Message {
    /// Asks whether a volume's directory exists. The answer is `Found`.
    Find {
        path: PathBuf,
    },
    /// Asks to create a volume. The answer is `Placed`, or else `Ready`, and `Placed` after an archive and `End`.
    Write {
        name: String,
        bytes: u64,
        capacity: u64,
    },
    /// The answer is `HostPath`.
    FindHostPath {
        path: PathBuf,
    },
    /// Asks about a [`DataLocation::Mounted`]. The answer is `HostPath`, which exists only while a pod mounts the volume.
    FindMounted {
        volume: String,
    },
    HostPath(HostPathState),
    /// Keeps pods from starting on a path, or lets them again. The answer is `End`.
    Hold {
        path: PathBuf,
        hold: Hold,
    },
    /// Sets whether pods wait for a path whenever it is missing. The answer is `End`.
    Guard {
        path: PathBuf,
        is_guarded: bool,
    },
    /// Asks whether `MoveAside` would work. The answer is `End`.
    CheckMoveAside {
        path: PathBuf,
        bytes: u64,
    },
    /// Renames a host path, if it still has this identity and `bytes` more fit on its disk. The answer is `Placed`.
    MoveAside {
        path: PathBuf,
        identity: String,
        bytes: u64,
    },
    /// Follows a restore with `ApplyKeeping`. The answer is `Replaced`.
    FinishKeeping {
        place: DataLocation,
    },
    /// Asks whether `BringBack` would work. The answer is `Replaced`, with the files that would return.
    CheckBringBack(BringBack),
    /// The answer is `Replaced`, with the files that have made way.
    BringBack(BringBack),
    /// The answer is `Replaced`, and empty.
    EraseReplaced {
        name: String,
    },
    Replaced(Vec<Replaced>),
    /// Begins to copy a place within its node. `CatchUp`, `Capture`, and `Commit` or `Release` may follow, which
    /// [`crate::aside::update_copy::UpdateCopy`] explains. Each answer is `End`.
    CopyForUpdate {
        place: DataLocation,
        excluded: Exclusions,
        update: String,
    },
    /// Records where a place has got its files. The answer is `End`.
    SetReceipt {
        place: DataLocation,
        receipt: String,
    },
    /// Asks for volumes and host paths as of one instant. For each, the answer is `Begin`, an archive and `End`.
    ReadPlaces {
        places: Vec<DataLocation>,
        known: Vec<u64>,
        #[serde(default)]
        excluded: Vec<Exclusions>,
    },

    /// Begins to read file by file. The answer is `Opened` and the listings. The next six requests may follow, which
    /// [`crate::source::Source`] explains.
    Open {
        places: Vec<DataLocation>,
        /// Whether the node is to read at normal priority.
        #[serde(default)]
        is_urgent: bool,
        /// For each place, or empty.
        #[serde(default)]
        excluded: Vec<Exclusions>,
    },
    CatchUp,
    Stage {
        root: usize,
    },
    Capture {
        copies: bool,
    },
    FetchChecksums {
        root: usize,
    },
    Fetch {
        root: usize,
    },
    Release,
    Opened {
        in_use: bool,
        has_hooks: bool,
    },

    /// Begins to write a new volume file by file. The answer is `Placed` if it exists, or else as for `Update`.
    Create {
        name: String,
        bytes: u64,
        capacity: u64,
    },
    /// Begins to change files. The answer is `Writable`. The requests up to `Commit` may follow, which
    /// [`crate::target::Target`] explains.
    Update {
        place: DataLocation,
        is_file: bool,
    },
    List {
        paths: Vec<Vec<u8>>,
    },
    Checksums,
    Measure,
    /// Like `Measure`, but leaves enough free for the node not to erase its trash.
    MeasureKeeping,
    /// Asks whether any of these files may be SQLite's. The answer is `Found`.
    FindDatabase {
        paths: Vec<Vec<u8>>,
    },
    Apply,
    /// Like `Apply`, but what is replaced or removed is moved aside.
    ApplyKeeping {
        displaces: bool,
        is_whole: bool,
    },
    Commit,
    Writable {
        /// The name of a single file.
        file: Option<Vec<u8>>,
        /// Always true, and read only by 0.7.0, which otherwise refuses to restore onto the node.
        #[serde(default)]
        can_keep: bool,
    },
    Room {
        bytes: u64,
    },

    /// The answer is `Images`.
    ListImages,
    /// Asks for imported images. The answer is `Begin`, an OCI archive and `End`.
    ReadImages {
        names: Vec<String>,
    },
    /// Asks to import images. The answer is `Ready`, and `End` after an OCI archive and `End`.
    WriteImages,
    Images(Images),
    Found {
        exists: bool,
    },
    Begin {
        bytes: u64,
        /// As long as the volume has this fingerprint, it has the same archive.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fingerprint: Option<u64>,
    },
    End(Report),
    Ready,
    Placed(Placed),
    /// Tells a busy node from one that is gone.
    Working,
    Failed(String),
    /// The node cannot read the request, and states its version. Only a newer server sends such a request, so no server
    /// is too old for this answer.
    UnknownRequest {
        version: u32,
    },
}

/// The error with which a node of this protocol version has refused a request that it does not know.
#[derive(Debug, thiserror::Error)]
#[error(
    "the node speaks version {0} of the protocol for copies, and does not know this request; upgrade the node"
)]
struct UnknownRequest(u32);

fn unknown_request(version: u32) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, UnknownRequest(version))
}

/// The peer has sent a message that this release cannot decode.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the peer's message with version {VERSION} of the protocol for copies: {0}")]
struct Unreadable(serde_json::Error);

/// Whether an error was made from an `E`.
fn is_caused_by<E: std::error::Error + 'static>(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<E>())
}

/// What a node tells the server about an error.
fn failure(error: &io::Error) -> Message {
    match is_caused_by::<Unreadable>(error) {
        true => Message::UnknownRequest { version: VERSION },
        false => Message::Failed(error.to_string()),
    }
}

fn decode(payload: &[u8]) -> io::Result<Message> {
    serde_json::from_slice(payload).map_err(|error| match error.is_data() {
        true => io::Error::new(io::ErrorKind::InvalidData, Unreadable(error)),
        false => error.into(),
    })
}

/// For how long pods wait for a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hold {
    /// Until the path exists.
    UntilPresent,
    /// Until it is more than an empty directory, such as the mount point of a new disk.
    UntilFilled,
    /// Until a restore has written all of its files.
    UntilReleased,
    Released,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HostPathState {
    pub exists: bool,
    pub is_file: bool,
    /// A socket, pipe or device.
    pub is_special: bool,
    pub is_network: bool,
    /// An empty directory.
    pub is_empty: bool,
    /// Where its symbolic links lead.
    pub real_path: PathBuf,
    /// Whether pods wait for a restore of it.
    pub is_held: bool,
    /// Whether the node lets a server read and write it: a pod there mounts it, or did at an earlier request.
    pub is_admitted: bool,
    /// The namespaces of the Compose projects whose own file it is, as root on the node has declared.
    pub projects: Vec<String>,
    /// Stays the same while files come and go, but not if another directory or disk takes its place.
    pub identity: Option<String>,
    /// Of an NFS share, whose `identity` a rebuilt one can have too: values that no other directory has. Each lasts as
    /// long as one of its entries.
    pub witnesses: Vec<String>,
    /// The [`crate::occupant::path_receipt`] of its last restore.
    pub receipt: Option<String>,
    /// The mount points below it, relative to it, whose file systems keep files.
    pub inner_mounts: Vec<String>,
}

/// The names of the images that a node has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Images {
    /// Those that no registry has supplied.
    pub imported: Vec<String>,
    pub others: Vec<String>,
    /// The runtime's IDs of the imported ones, by name.
    #[serde(default)]
    pub ids: BTreeMap<String, String>,
}

/// How a volume was copied.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// Why the copy is not that of one instant.
    pub inconsistent: Option<String>,
    /// Whether pods were running on the volume.
    pub in_use: bool,
    pub frozen_millis: u64,
    /// Failures of hooks that had to succeed.
    pub failed_hooks: Vec<String>,
    /// Files and hooks that were left out.
    pub notes: Vec<String>,
}

/// A volume's directory on a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Placed {
    pub path: PathBuf,
    /// It was there before, and was not touched.
    pub existed: bool,
}

/// One end of a connection. Several threads may send, and one may receive.
pub struct Connection {
    pub stream: UnixStream,
    sending: Mutex<()>,
    /// The heartbeats since the work last made progress.
    idle_heartbeats: AtomicU32,
    awaits_hooks: AtomicBool,
    is_idle: AtomicBool,
}

enum Frame {
    Message(Message),
    /// So many bytes of an archive follow.
    Data(usize),
}

impl Connection {
    pub fn new(stream: UnixStream) -> Connection {
        Connection {
            stream,
            sending: Mutex::new(()),
            idle_heartbeats: AtomicU32::new(0),
            awaits_hooks: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
        }
    }

    pub fn send(&self, message: &Message) -> io::Result<()> {
        self.send_frame(MESSAGE, &serde_json::to_vec(message)?)
    }

    /// The next message. `Failed` and `UnknownRequest` are returned as errors.
    pub fn receive(&self) -> io::Result<Message> {
        match self.receive_frame()? {
            Frame::Message(message) => Ok(message),
            Frame::Data(_) => Err(unexpected()),
        }
    }

    pub fn receive_end(&self) -> io::Result<Report> {
        match self.receive()? {
            Message::End(report) => Ok(report),
            _ => Err(unexpected()),
        }
    }

    /// The server's next request; `None` once it has closed the connection.
    ///
    /// No heartbeat is sent meanwhile, because the server does not read, and they would fill the connection.
    pub fn next_request(&self) -> io::Result<Option<Message>> {
        self.is_idle.store(true, Ordering::Relaxed);
        let request = self.receive();
        self.is_idle.store(false, Ordering::Relaxed);
        self.note_progress();

        match request {
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(None),
            request => request.map(Some),
        }
    }

    /// Sends a request about at most [`BATCH_FILES_MAX`] files.
    pub fn send_records(&self, request: &Message, listing: &Listing, positions: &[usize]) -> io::Result<()> {
        self.send(request)?;
        self.send_archive(|out| {
            positions.iter().try_for_each(|position| listing.records[*position].write(out))
        })
    }

    pub fn receive_records(&self) -> io::Result<Vec<Record>> {
        let mut input = self.buffered_reader();
        let mut records = Vec::new();
        while !input.fill_buf()?.is_empty() {
            if records.len() == BATCH_FILES_MAX {
                return Err(unexpected());
            }
            records.push(Record::read(&mut input)?);
        }
        Ok(records)
    }

    pub fn hang_up(&self) {
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }

    /// Does a node's `work`, and tells the server meanwhile whether it goes on. An error is also sent to the server.
    pub fn attend<T>(&self, work: impl FnOnce(Proceed<'_>) -> io::Result<T>) -> io::Result<T> {
        let is_abandoned = &AtomicBool::new(false);
        let proceed = || match is_abandoned.load(Ordering::Relaxed) {
            true => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the server has closed the connection")),
            false => {
                self.note_progress();
                Ok(())
            }
        };

        let outcome = std::thread::scope(|scope| {
            let (_working, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(HEARTBEAT) == Err(RecvTimeoutError::Timeout) {
                    if self.send_heartbeat().is_err() {
                        is_abandoned.store(true, Ordering::Relaxed);
                        break;
                    }
                }
            });
            work(&proceed)
        });

        if let Err(error) = &outcome
            && self.send(&failure(error)).is_ok()
        {
            // Closing a connection with unread data would reset it, and could lose the message.
            let _ = io::copy(&mut &self.stream, &mut io::sink());
        }
        outcome
    }

    /// Hooks have time limits of their own, so the wait for them is no stall.
    pub fn await_hooks<T>(&self, run: impl FnOnce() -> T) -> T {
        self.awaits_hooks.store(true, Ordering::Relaxed);
        let outcome = run();
        self.awaits_hooks.store(false, Ordering::Relaxed);
        outcome
    }

    fn note_progress(&self) {
        self.idle_heartbeats.store(0, Ordering::Relaxed);
    }

    /// Work that waits for a hung disk cannot be interrupted, so the heartbeat reports the failure in its place.
    fn send_heartbeat(&self) -> io::Result<()> {
        if self.is_idle.load(Ordering::Relaxed) {
            return Ok(());
        }
        if self.awaits_hooks.load(Ordering::Relaxed)
            || self.idle_heartbeats.fetch_add(1, Ordering::Relaxed) < IDLE_HEARTBEATS_MAX
        {
            return self.send(&Message::Working);
        }

        self.send(&Message::Failed(STALLED.to_owned()))?;
        Err(io::Error::other(STALLED))
    }

    /// Sends what `write` produces, and then the message that declares it complete.
    pub fn send_archive(&self, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let mut out = self.archive_writer();
        write(&mut out)?;
        out.flush()?;
        self.send(&Message::End(Report::default()))
    }

    pub fn archive_writer(&self) -> impl Write + Send {
        BufWriter::with_capacity(CHUNK_BYTES, ArchiveWriter(self))
    }

    pub fn archive_reader(&self) -> ArchiveReader<'_> {
        ArchiveReader { connection: self, left_in_frame: 0, report: None }
    }

    pub fn buffered_reader(&self) -> BufReader<ArchiveReader<'_>> {
        BufReader::with_capacity(CHUNK_BYTES, self.archive_reader())
    }

    fn send_frame(&self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let [a, b, c, d] = (payload.len() as u32).to_be_bytes();
        let _sending = self.sending.lock();
        (&self.stream).write_all(&[kind, a, b, c, d])?;
        (&self.stream).write_all(payload)
    }

    fn receive_frame(&self) -> io::Result<Frame> {
        loop {
            let mut head = [0; 5];
            self.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            let length = u32::from_be_bytes(length) as usize;
            if kind == DATA {
                return Ok(Frame::Data(length));
            }
            if kind != MESSAGE || length > FRAME_BYTES_MAX {
                return Err(unexpected());
            }

            let mut payload = vec![0; length];
            self.read_exact(&mut payload)?;
            match decode(&payload)? {
                Message::Working => self.note_progress(),
                Message::UnknownRequest { version } => return Err(unknown_request(version)),
                Message::Failed(why) => return Err(io::Error::other(printable(&why))),
                Message::End(mut report) => {
                    let texts = report
                        .inconsistent
                        .iter_mut()
                        .chain(&mut report.failed_hooks)
                        .chain(&mut report.notes);
                    texts.for_each(|text| *text = printable(text));
                    return Ok(Frame::Message(Message::End(report)));
                }
                message => return Ok(Frame::Message(message)),
            }
        }
    }

    fn read_exact(&self, buffer: &mut [u8]) -> io::Result<()> {
        (&self.stream).read_exact(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                io::Error::new(io::ErrorKind::ConnectionReset, "the connection between server and node broke")
            }
            io::ErrorKind::WouldBlock => io::Error::other("the connection between server and node timed out"),
            _ => error,
        })
    }
}

pub fn unexpected() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the peer does not follow the protocol {PROTOCOL}"))
}

struct ArchiveWriter<'a>(&'a Connection);

impl Write for ArchiveWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(FRAME_BYTES_MAX);
        self.0.send_frame(DATA, &bytes[..length])?;
        self.0.note_progress();
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads one archive. It reports the end of input only if the sender has declared the archive complete.
pub struct ArchiveReader<'a> {
    connection: &'a Connection,
    left_in_frame: usize,
    report: Option<Report>,
}

impl ArchiveReader<'_> {
    /// The sender's report, once the archive has been read to its end.
    pub fn report(&self) -> Option<&Report> {
        self.report.as_ref()
    }
}

impl Read for ArchiveReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.left_in_frame == 0 && self.report.is_none() {
            match self.connection.receive_frame()? {
                Frame::Data(length) => self.left_in_frame = length,
                Frame::Message(Message::End(report)) => self.report = Some(report),
                Frame::Message(_) => return Err(unexpected()),
            }
        }

        let length = buffer.len().min(self.left_in_frame);
        self.connection.read_exact(&mut buffer[..length])?;
        self.connection.note_progress();
        self.left_in_frame -= length;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose next heartbeat would report a stall, and its server.
    fn nearly_stalled() -> (Connection, Connection) {
        let (node, server) = UnixStream::pair().unwrap();
        let node = Connection::new(node);
        node.idle_heartbeats.store(IDLE_HEARTBEATS_MAX, Ordering::Relaxed);
        (node, Connection::new(server))
    }

    #[test]
    fn the_server_gets_a_failure_while_the_work_still_hangs() {
        let (node, server) = nearly_stalled();

        let received = node.attend(|_| Ok(server.receive())).unwrap();
        assert_eq!(received.unwrap_err().to_string(), STALLED);
    }

    #[test]
    fn a_node_states_its_version_only_for_a_request_that_it_does_not_know() {
        for (request, is_unknown) in [
            (r#"{"future":{"path":"/a"}}"#, true),
            (r#"{"hold":{"path":"/a","hold":"Future"}}"#, true),
            (r#"{"hold":"#, false),
        ] {
            let (node, server) = UnixStream::pair().unwrap();
            let node = Connection::new(node);
            let server = Connection::new(server);
            server.send_frame(MESSAGE, request.as_bytes()).unwrap();
            server.stream.shutdown(std::net::Shutdown::Write).unwrap();

            node.attend(|_| node.receive()).unwrap_err();
            let refusal = server.receive().unwrap_err();
            assert_eq!(is_caused_by::<UnknownRequest>(&refusal), is_unknown, "{request}");
            assert_eq!(refusal.to_string().contains(&format!("version {VERSION}")), is_unknown, "{refusal}");
        }
    }

    #[test]
    fn steps_transfers_and_hooks_are_no_stall() {
        let (node, _server) = nearly_stalled();
        node.await_hooks(|| node.send_heartbeat()).unwrap();
        assert!(node.send_heartbeat().is_err());

        let (node, _server) = nearly_stalled();
        node.attend(|proceed| proceed()).unwrap();
        node.send_heartbeat().unwrap();

        let (node, _server) = nearly_stalled();
        node.send_archive(|out| out.write_all(b"data")).unwrap();
        node.send_heartbeat().unwrap();

        let (node, server) = nearly_stalled();
        server.send_archive(|out| out.write_all(b"data")).unwrap();
        io::read_to_string(node.archive_reader()).unwrap();
        node.send_heartbeat().unwrap();
    }
}
