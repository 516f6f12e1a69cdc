//! The paths whose files a restore has yet to bring back. Each is recorded in a file on its node, and the kubelet starts
//! no pod on such a path.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use crate::host_paths::is_empty;
pub use crate::protocol::Hold;

/// The directory of the records, within the data directory.
pub const RECORDS: &str = "backup-state/awaited-paths";

impl Hold {
    /// How the name of its record ends.
    fn suffix(self) -> &'static str {
        match self {
            Hold::UntilFilled => ".empty",
            Hold::UntilReleased => ".writing",
            Hold::UntilPresent | Hold::Released => "",
        }
    }
}

struct Record {
    file: PathBuf,
    awaited: PathBuf,
    hold: Hold,
}

fn read(records: &Path) -> io::Result<Vec<Record>> {
    let entries = match fs::read_dir(records) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut found = Vec::new();
    for entry in entries {
        let file = entry?.path();
        let awaited = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            bytes => PathBuf::from(OsStr::from_bytes(&bytes?)),
        };
        let hold = [Hold::UntilFilled, Hold::UntilReleased]
            .into_iter()
            .find(|hold| file.to_string_lossy().ends_with(hold.suffix()));

        // An interrupted write can leave an empty file, and every path begins with the empty one.
        if awaited.is_absolute() {
            found.push(Record { file, awaited, hold: hold.unwrap_or(Hold::UntilPresent) });
        }
    }
    Ok(found)
}

/// Replaces the hold on `path`, durably.
pub fn set(records: &Path, path: &Path, hold: Hold) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(records)?;
    let earlier = read(records)?;

    if hold != Hold::Released {
        let mut record =
            tempfile::Builder::new().prefix("path-").suffix(hold.suffix()).tempfile_in(records)?;
        record.write_all(path.as_os_str().as_bytes())?;
        record.keep()?.0.sync_all()?;
    }
    for record in earlier.iter().filter(|record| record.awaited == path) {
        match fs::remove_file(&record.file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }

    ["", "..", "../.."].iter().try_for_each(|directory| File::open(records.join(directory))?.sync_all())
}

/// Fails if no pod may start on `path` now.
pub fn check(records: &Path, path: &Path) -> io::Result<()> {
    check_holds(records, path)?;
    crate::guarded::check(records, path)
}

/// Fails if `path` is an awaited one or lies within one. Forgets the paths that are back.
pub fn check_holds(records: &Path, path: &Path) -> io::Result<()> {
    for Record { file, awaited, hold } in read(records)? {
        if !path.starts_with(&awaited) {
            continue;
        }

        if hold == Hold::UntilReleased {
            return Err(io::Error::other(format!(
                "the files in {} are being restored. If isopod backup restore, undo or trash restore was interrupted, repeat it",
                awaited.display()
            )));
        }
        if !awaited.try_exists()? || hold == Hold::UntilFilled && is_empty(&awaited).unwrap_or(false) {
            return Err(io::Error::other(explain(&awaited)));
        }

        // A record that stays does no harm while its path has files.
        let _ = fs::remove_file(file);
    }
    Ok(())
}

pub fn explain(awaited: &Path) -> String {
    format!(
        "{} lacks the files that it had before the restore, and its pods wait for them. If a backup has them, run \
         isopod backup restore with --host-paths. Otherwise move your own copy there, or any file to start without them",
        awaited.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_file_system_is_empty_also_with_the_directories_of_nested_mounts() {
        let disk = tempfile::tempdir().unwrap();
        fs::create_dir(disk.path().join("lost+found")).unwrap();
        fs::create_dir_all(disk.path().join("a/b")).unwrap();
        assert!(is_empty(disk.path()).unwrap());

        fs::write(disk.path().join("a/b/photo"), "").unwrap();
        assert!(!is_empty(disk.path()).unwrap());
    }

    #[test]
    fn each_hold_ends_at_its_own_condition() {
        for (hold, expected) in [
            (Hold::UntilPresent, [false, true, true]),
            (Hold::UntilFilled, [false, false, true]),
            (Hold::UntilReleased, [false, false, false]),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let records = directory.path().join(RECORDS);
            let data = directory.path().join("data");
            let is_allowed = || check(&records, &data.join("inner")).is_ok();
            set(&records, &data, hold).unwrap();
            assert!(check(&records, &directory.path().join("database")).is_ok());

            let while_missing = is_allowed();
            fs::create_dir(&data).unwrap();
            let while_empty = is_allowed();
            fs::write(data.join("file"), "").unwrap();
            assert_eq!([while_missing, while_empty, is_allowed()], expected);

            fs::remove_dir_all(&data).unwrap();
            assert_eq!(is_allowed(), hold != Hold::UntilReleased);
            set(&records, &data, Hold::Released).unwrap();
            assert!(is_allowed());
        }
    }

    #[test]
    fn the_first_format_of_each_record_is_read() {
        for (name, hold) in [
            ("0f3a", Hold::UntilPresent),
            ("path-a.empty", Hold::UntilFilled),
            ("path-a.writing", Hold::UntilReleased),
        ] {
            let records = tempfile::tempdir().unwrap();
            fs::write(records.path().join(name), "/srv/data").unwrap();

            let record = read(records.path()).unwrap().remove(0);
            assert_eq!((record.awaited.to_str(), record.hold), (Some("/srv/data"), hold));
        }
    }

    #[test]
    fn a_held_path_that_is_not_unicode_keeps_no_pod_from_other_paths() {
        let directory = tempfile::tempdir().unwrap();
        let (records, held) = (directory.path().join(RECORDS), Path::new(OsStr::from_bytes(b"/caf\xe9")));
        set(&records, held, Hold::UntilReleased).unwrap();

        assert!(check_holds(&records, held).is_err());
        check_holds(&records, Path::new("/other")).unwrap();
    }
}
