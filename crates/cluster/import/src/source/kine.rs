//! k3s' SQLite store: one table with a row for each write.
//!
//! SQLite only gets a copy, because even a reader creates and changes files beside a database.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use rusqlite::{Connection, Row};
use storage::KeyValue;

use super::{COPY_ATTEMPTS, Contents, private_directory};

const LOG_HEADER_BYTES: u64 = 32;

/// The newest row is chosen before deletions are left out; otherwise deleted objects would come back.
const PRESENT_ROWS: &str = "
    SELECT CAST(name AS BLOB), CAST(value AS BLOB), id, CASE WHEN created THEN id ELSE create_revision END, lease
    FROM kine WHERE id IN (SELECT MAX(id) FROM kine GROUP BY name) AND NOT deleted";

pub fn read(database: &Path, scratch: &Path) -> Result<Contents> {
    // The log is beside the file that a link leads to.
    let database = fs::canonicalize(database)?;
    for _ in 0..COPY_ATTEMPTS {
        let directory = private_directory(scratch)?;
        let copy = directory.path().join("state.db");

        let before = Epoch::of(&database)?;
        copy_files(&database, &copy).with_context(|| format!("copy it to {}", scratch.display()))?;
        if Epoch::of(&database)? == before {
            return query(&copy);
        }
        tracing::debug!(?database, "the write-ahead log was restarted during the copy; copying again");
    }
    bail!("it changes faster than it can be copied. Try again when the cluster is less busy")
}

/// What must stay the same during a copy for the copy to be consistent.
#[derive(PartialEq)]
enum Epoch {
    /// The header changes when the log starts over. Until then the log has every page that changed in the database.
    LogHeader(Vec<u8>),
    /// Without a log, the database itself must not change.
    Modified(SystemTime),
}

impl Epoch {
    fn of(database: &Path) -> io::Result<Epoch> {
        let mut header = Vec::new();
        if let Some(log) = open_beside(database, "-wal")? {
            log.take(LOG_HEADER_BYTES).read_to_end(&mut header)?;
        }
        if header.is_empty() {
            return Ok(Epoch::Modified(fs::metadata(database)?.modified()?));
        }
        Ok(Epoch::LogHeader(header))
    }
}

/// Copies the database first, so that the log is the newer of the two.
fn copy_files(database: &Path, copy: &Path) -> io::Result<()> {
    io::copy(&mut File::open(database)?, &mut File::create(copy)?)?;
    for suffix in ["-wal", "-journal"] {
        if let Some(mut file) = open_beside(database, suffix)? {
            io::copy(&mut file, &mut File::create(with_suffix(copy, suffix))?)?;
        }
    }
    Ok(())
}

fn open_beside(database: &Path, suffix: &str) -> io::Result<Option<File>> {
    match File::open(with_suffix(database, suffix)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn query(database: &Path) -> Result<Contents> {
    let connection = Connection::open(database)?;
    // The query relies on the indexes, which only the full check compares with the table.
    let verdict: String = connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
    ensure!(verdict == "ok", "the database is damaged: {verdict}");

    let revision = connection.query_row("SELECT COALESCE(MAX(id), 0) FROM kine", [], |row| row.get(0))?;
    let mut statement = connection.prepare(PRESENT_ROWS)?;
    let records = statement.query_map([], record)?.collect::<Result<_, _>>()?;
    Ok(Contents { revision, records })
}

fn record(row: &Row<'_>) -> rusqlite::Result<KeyValue> {
    let bytes =
        |column: usize| row.get(column).map(|blob: Option<Vec<u8>>| Bytes::from(blob.unwrap_or_default()));
    Ok(KeyValue {
        key: bytes(0)?,
        value: bytes(1)?,
        mod_revision: row.get(2)?,
        create_revision: row.get(3)?,
        version: 1,
        lease: row.get(4)?,
    })
}
