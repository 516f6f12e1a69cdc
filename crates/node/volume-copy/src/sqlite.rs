//! Recognizes the files of a SQLite database by their first bytes.

use std::io::Read as _;

use crate::tree::Tree;

/// How a database, a write-ahead log, its index, a journal and a cleared journal begin. An encrypted database has no
/// such mark, but its logs do.
const MARKS: [&[u8]; 5] =
    [b"SQLite format 3\0", b"\x37\x7f\x06", b"\x18\xe2\x2d\0", b"\xd9\xd5\x05\xf9", &[0; 8]];

/// Whether the file is certainly something else. One that is empty or unreadable may be SQLite's.
pub fn is_other_file(tree: &Tree, path: &[u8]) -> bool {
    let mut head = Vec::new();
    let read = tree.open_file(path).and_then(|file| file.take(16).read_to_end(&mut head));
    read.is_ok_and(|length| length > 0) && !MARKS.iter().any(|mark| head.starts_with(mark))
}
