//! Where a child logs: through its parent.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};

use nix::fcntl::{FcntlArg, OFlag, fcntl};

const PIPE_BYTES: libc::c_int = 1 << 20;
/// A longer line is passed on in parts.
const LINE_BYTES_MAX: u64 = 128 << 10;

/// A pipe for a child that leads to `own`. With `own` itself the child could truncate a file, shut the journal's socket
/// down, or read from a terminal. Lines are lost while it has no parent, or one that does not keep up: it never waits.
pub fn for_child(own: impl AsFd) -> io::Result<OwnedFd> {
    let mut own = File::from(own.as_fd().try_clone_to_owned()?);
    let (reader, writer) = io::pipe()?;
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    // The usual size works too, for smaller bursts.
    let _ = fcntl(&writer, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES));
    // Ends when the child closes the pipe.
    std::thread::Builder::new().name("child-output".into()).spawn(move || {
        let (mut reader, mut line) = (BufReader::new(reader), vec![]);
        // Whole lines, so that the parent's own do not land within them.
        while let Ok(1..) = reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
            let _ = own.write_all(&line);
            line.clear();
        }
    })?;
    Ok(writer.into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::os::unix::net::UnixStream;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn a_child_can_only_add_to_the_log() {
        let path = std::env::temp_dir().join(format!("privsep-log-{}", std::process::id()));
        let mut log = File::options().create(true).read(true).append(true).open(&path).unwrap();
        std::fs::remove_file(path).unwrap();
        log.write_all(b"parent\n").unwrap();
        let mut given = File::from(for_child(&log).unwrap());
        assert!(given.set_len(0).is_err());
        given.write_all(b"child\n").unwrap();
        let (mut text, began) = ([0; 13], Instant::now());
        while log.read_exact_at(&mut text, 0).is_err() && began.elapsed() < Duration::from_secs(30) {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(&text, b"parent\nchild\n");
    }

    #[test]
    fn a_child_does_not_wait_for_a_log_that_takes_nothing() {
        let (log, _unread) = UnixStream::pair().unwrap();
        let mut given = File::from(for_child(&log).unwrap());
        let error = (0..10_000).find_map(|_| given.write_all(&[b'x'; 4096]).err());
        assert_eq!(error.unwrap().kind(), io::ErrorKind::WouldBlock);
    }
}
