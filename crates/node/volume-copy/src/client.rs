//! A server's requests to a node. Each takes a connection of its own; when that closes, the node stops and cleans up.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use crate::protocol::ArchiveReader;
use crate::protocol::{Connection, Images, Message, Placed, unexpected};

/// A node that works says so every second.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

fn request(stream: UnixStream, message: &Message) -> io::Result<Connection> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let connection = Connection::new(stream);
    connection.send(message)?;
    Ok(connection)
}

/// Whether the node has the directory of the volume with this path.
pub fn exists(stream: UnixStream, path: &Path) -> io::Result<bool> {
    match request(stream, &Message::Find { path: path.to_owned() })?.receive()? {
        Message::Found { exists } => Ok(exists),
        _ => Err(unexpected()),
    }
}

/// `None` if the node's release cannot copy images.
pub fn images(stream: UnixStream) -> io::Result<Option<Images>> {
    match request(stream, &Message::ListImages)?.receive() {
        Ok(Message::Images(images)) => Ok(Some(images)),
        Ok(_) => Err(unexpected()),
        Err(error) if error.to_string().starts_with("unknown variant") => Ok(None),
        Err(error) => Err(error),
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
    /// An archive for each volume, as of one instant. `known` are the fingerprints of archives that the caller has.
    pub fn volumes(stream: UnixStream, paths: Vec<PathBuf>, known: Vec<u64>) -> io::Result<Download> {
        request(stream, &Message::Read { paths, known }).map(Download)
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
        Message::Ready => {}
        answer => return Ok(answer),
    }

    let hang_up = || drop(connection.stream.shutdown(Shutdown::Both));
    std::thread::scope(|scope| {
        // The node may give up long before all is sent.
        let answer = scope.spawn(|| connection.receive().inspect_err(|_| hang_up()));

        if let Err(error) = connection.send_archive(write)
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            hang_up();
            return Err(error);
        }
        answer.join().map_err(|_| unexpected())?
    })
}
