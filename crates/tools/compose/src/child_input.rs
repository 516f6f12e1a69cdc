//! Writing to the standard input of another program.

use std::io;

/// A program may end without reading its input. Its exit code and output then say more than the failed write.
pub fn allow_unread(written: io::Result<()>) -> io::Result<()> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => other,
    }
}
