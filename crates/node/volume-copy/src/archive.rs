//! The headers of a POSIX (pax) tar archive, with GNU tar's records for extended attributes and sparse files (1.0).
//!
//! The crate `tar` encodes the blocks. Its reader is not used: it cannot read values that contain a line break, as binary
//! attributes do, knows no pax sparse files, and takes a truncated archive for a complete one.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::ops::Range;

use tar::{EntryType, Header};

const BLOCK: usize = 512;
const RECORDS_BYTES_MAX: u64 = 16 << 20;
pub const EXTENTS_MAX: usize = 1 << 20;
const XATTR: &[u8] = b"SCHILY.xattr.";
const NANOS: u32 = 1_000_000_000;

#[derive(Clone, Debug, PartialEq, Hash)]
pub enum Kind {
    File,
    Directory,
    Symlink(Vec<u8>),
    /// Another name of the file at an earlier path.
    HardLink(Vec<u8>),
    Fifo,
    /// The device 0:0, by which overlay file systems mark deleted files. No other device is copied.
    Whiteout,
}

/// All about a file except its content.
#[derive(Clone, Debug, PartialEq, Hash)]
pub struct Entry {
    /// `.` or `./a/b`.
    pub path: Vec<u8>,
    pub kind: Kind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Seconds and nanoseconds.
    pub modified: (i64, u32),
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Where in a file the bytes belong that follow its header.
#[derive(Debug, Default)]
pub struct Layout {
    pub length: u64,
    pub extents: Vec<Range<u64>>,
}

impl Layout {
    pub fn stored_bytes(&self) -> u64 {
        self.extents.iter().map(|extent| extent.end - extent.start).sum()
    }
}

/// Writes what precedes an entry's content. That content and [`write_padding`] must follow.
pub fn write_header(out: &mut impl Write, entry: &Entry, layout: &Layout) -> io::Result<()> {
    let mut records = Vec::new();
    let mut sparse_map = Vec::new();
    let mut name = &entry.path[..];
    if layout.stored_bytes() < layout.length {
        add_record(&mut records, b"GNU.sparse.major", b"1");
        add_record(&mut records, b"GNU.sparse.minor", b"0");
        add_record(&mut records, b"GNU.sparse.name", name);
        add_record(&mut records, b"GNU.sparse.realsize", layout.length.to_string().as_bytes());
        // A tar that does not know the format must not pass the encoded content off as the file.
        name = b"./GNUSparseFile.0/file";
        sparse_map = encode_sparse_map(layout)?;
    } else {
        add_record(&mut records, b"path", name);
    }
    add_record(&mut records, b"mtime", format_time(entry.modified).as_bytes());
    for (name, value) in &entry.xattrs {
        let name = replace(&replace(name, b"%", b"%25"), b"=", b"%3D");
        add_record(&mut records, &[XATTR, &name].concat(), value);
    }
    let (kind, target) = match &entry.kind {
        Kind::File => (EntryType::Regular, None),
        Kind::Directory => (EntryType::Directory, None),
        Kind::Symlink(target) => (EntryType::Symlink, Some(target)),
        Kind::HardLink(target) => (EntryType::Link, Some(target)),
        Kind::Fifo => (EntryType::Fifo, None),
        Kind::Whiteout => (EntryType::Char, None),
    };
    if let Some(target) = target {
        add_record(&mut records, b"linkpath", target);
    }
    if records.len() as u64 > RECORDS_BYTES_MAX {
        return Err(io::Error::other("its extended attributes are too large"));
    }

    let block = |kind, name: &[u8], size| {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_mode(entry.mode);
        header.set_uid(entry.uid.into());
        header.set_gid(entry.gid.into());
        header.set_mtime(entry.modified.0.max(0) as u64);
        copy_truncated(&mut header.as_old_mut().name, name);
        copy_truncated(&mut header.as_old_mut().linkname, target.map_or(&[], Vec::as_slice));
        header.set_cksum();
        header
    };
    out.write_all(block(EntryType::XHeader, b"./PaxHeaders/file", records.len() as u64).as_bytes())?;
    out.write_all(&records)?;
    write_padding(out, records.len() as u64)?;
    out.write_all(block(kind, name, sparse_map.len() as u64 + layout.stored_bytes()).as_bytes())?;
    out.write_all(&sparse_map)
}

pub fn write_padding(out: &mut impl Write, written: u64) -> io::Result<()> {
    out.write_all(&[0; BLOCK][..padding(written)])
}

pub fn write_end(out: &mut impl Write) -> io::Result<()> {
    out.write_all(&[0; 2 * BLOCK])
}

/// Reads what [`write_header`] wrote; `None` at the mark that ends an archive.
pub fn read_header(input: &mut impl Read) -> io::Result<Option<(Entry, Layout)>> {
    let Some(extended) = read_block(input)? else { return Ok(None) };
    let size = extended.entry_size()?;
    if extended.entry_type() != EntryType::XHeader || size > RECORDS_BYTES_MAX {
        return Err(damaged("a pax header"));
    }
    let mut bytes = vec![0; size as usize];
    input.read_exact(&mut bytes)?;
    skip_padding(input, size)?;
    let records = parse_records(&bytes).ok_or_else(|| damaged("a pax header"))?;
    let record = |key: &str| records.get(key.as_bytes()).copied().ok_or_else(|| damaged(key));

    let header = read_block(input)?.ok_or_else(|| damaged("a header"))?;
    let kind = match header.entry_type() {
        EntryType::Regular => Kind::File,
        EntryType::Directory => Kind::Directory,
        EntryType::Symlink => Kind::Symlink(record("linkpath")?.to_vec()),
        EntryType::Link => Kind::HardLink(record("linkpath")?.to_vec()),
        EntryType::Fifo => Kind::Fifo,
        EntryType::Char => Kind::Whiteout,
        _ => return Err(damaged("a file's type")),
    };
    let size = header.entry_size()?;
    let layout = match record("GNU.sparse.realsize") {
        _ if kind != Kind::File && size > 0 => return Err(damaged("a file's size")),
        Ok(length) => read_sparse_map(input, number(length).ok_or_else(|| damaged("a file's size"))?, size)?,
        Err(_) => Layout { length: size, extents: std::iter::once(0..size).collect() },
    };

    let xattrs = records.iter().filter_map(|(key, value)| {
        let name = replace(&replace(key.strip_prefix(XATTR)?, b"%3D", b"="), b"%25", b"%");
        Some((name, value.to_vec()))
    });
    let entry = Entry {
        path: record("GNU.sparse.name").or_else(|_| record("path"))?.to_vec(),
        kind,
        mode: header.mode()? & 0o7777,
        uid: header.uid()?.try_into().map_err(|_| damaged("an owner"))?,
        gid: header.gid()?.try_into().map_err(|_| damaged("a group"))?,
        modified: parse_time(record("mtime")?).ok_or_else(|| damaged("mtime"))?,
        xattrs: xattrs.collect(),
    };
    Ok(Some((entry, layout)))
}

/// Reads the rest of the mark that ends an archive. If anything else follows, a header has been overwritten by zeros.
pub fn read_end(input: &mut impl Read) -> io::Result<()> {
    let is_end = read_block(input)?.is_none() && input.read(&mut [0])? == 0;
    if is_end { Ok(()) } else { Err(damaged("a header")) }
}

/// Reads a volume's archive to its end, and fails if a part of it is missing or out of place.
pub fn check_archive(input: &mut impl Read) -> io::Result<()> {
    while let Some((_, layout)) = read_header(input)? {
        io::copy(&mut input.by_ref().take(layout.stored_bytes()), &mut io::sink())?;
        skip_padding(input, layout.stored_bytes())?;
    }
    read_end(input)
}

pub fn skip_padding(input: &mut impl Read, read: u64) -> io::Result<()> {
    input.read_exact(&mut [0; BLOCK][..padding(read)])
}

pub fn damaged(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the archive is damaged: {what} is missing or invalid"),
    )
}

fn padding(length: u64) -> usize {
    (length.wrapping_neg() % BLOCK as u64) as usize
}

fn copy_truncated(field: &mut [u8], value: &[u8]) {
    let length = value.len().min(field.len());
    field[..length].copy_from_slice(&value[..length]);
}

fn read_block(input: &mut impl Read) -> io::Result<Option<Header>> {
    let mut header = Header::new_old();
    input.read_exact(header.as_mut_bytes())?;
    if header.as_bytes() == &[0; BLOCK] {
        return Ok(None);
    }

    let stated = header.cksum()?;
    header.set_cksum();
    if header.cksum()? == stated { Ok(Some(header)) } else { Err(damaged("a checksum")) }
}

/// Appends `LENGTH KEY=VALUE\n`, where the length counts its own digits too.
fn add_record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let digits = |number: usize| number.ilog10() as usize + 1;
    let rest = key.len() + value.len() + 3;
    let length = rest + digits(rest + digits(rest));
    records.extend([length.to_string().as_bytes(), b" ", key, b"=", value, b"\n"].concat());
}

fn parse_records(mut bytes: &[u8]) -> Option<BTreeMap<&[u8], &[u8]>> {
    let mut records = BTreeMap::new();
    while !bytes.is_empty() {
        let (record, rest) = bytes.split_at_checked(number(split(bytes, b' ')?.0)?)?;
        let (key, value) = split(split(record, b' ')?.1.strip_suffix(b"\n")?, b'=')?;
        records.insert(key, value);
        bytes = rest;
    }
    Some(records)
}

fn encode_sparse_map(layout: &Layout) -> io::Result<Vec<u8>> {
    let mut map = Vec::new();
    writeln!(map, "{}", layout.extents.len() + 1)?;
    // GNU tar takes the file's length from a last, empty extent.
    for extent in layout.extents.iter().chain([&(layout.length..layout.length)]) {
        writeln!(map, "{}\n{}", extent.start, extent.end - extent.start)?;
    }
    map.resize(map.len().next_multiple_of(BLOCK), 0);
    Ok(map)
}

/// `size` is that of the map and the data together.
fn read_sparse_map(input: &mut impl Read, length: u64, size: u64) -> io::Result<Layout> {
    let invalid = || damaged("the map of a sparse file");
    let mut consumed = 0;
    let mut next = || -> io::Result<u64> {
        let mut line = [0; 21];
        for at in 0..line.len() {
            input.read_exact(&mut line[at..=at])?;
            consumed += 1;
            if line[at] == b'\n' {
                return number(&line[..at]).ok_or_else(invalid);
            }
        }
        Err(invalid())
    };

    let mut extents: Vec<Range<u64>> = Vec::new();
    for _ in 0..next()? {
        let start = next()?;
        let end = start.checked_add(next()?).ok_or_else(invalid)?;
        if end > length || extents.last().is_some_and(|last| last.end > start) || extents.len() == EXTENTS_MAX
        {
            return Err(invalid());
        }
        extents.push(start..end);
    }
    skip_padding(input, consumed)?;

    let layout = Layout { length, extents };
    let data_bytes = size.checked_sub(consumed + padding(consumed) as u64);
    if data_bytes == Some(layout.stored_bytes()) { Ok(layout) } else { Err(invalid()) }
}

fn format_time((seconds, nanos): (i64, u32)) -> String {
    let total = i128::from(seconds) * i128::from(NANOS) + i128::from(nanos);
    let sign = if total < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", total.abs() / i128::from(NANOS), total.abs() % i128::from(NANOS))
}

fn parse_time(text: &[u8]) -> Option<(i64, u32)> {
    let (seconds, fraction) = split(text, b'.').filter(|(_, fraction)| fraction.len() == 9)?;
    let total: i128 = number(&[seconds, fraction].concat())?;
    Some((total.div_euclid(NANOS.into()).try_into().ok()?, total.rem_euclid(NANOS.into()) as u32))
}

fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn split(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..at], &bytes[at + 1..]))
}

fn replace(mut bytes: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut replaced = Vec::new();
    while !bytes.is_empty() {
        let (written, rest) = bytes.strip_prefix(from).map_or(bytes.split_at(1), |rest| (to, rest));
        replaced.extend(written);
        bytes = rest;
    }
    replaced
}
