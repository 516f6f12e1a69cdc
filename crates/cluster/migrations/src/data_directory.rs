//! The data directory of a server or an agent. Its progress is in the marker, so a restore, which writes a new marker,
//! begins the steps anew.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::{Outcome, Readers, Step, certificate, progress_file};

const MARKER: &str = "isopod.json";
const MARKER_LOCK: &str = "marker.lock";

const STEPS: &[Step<PathBuf>] = &[
    Step {
        purpose: "write the marker that the first build of 0.1.0 lacked",
        readers: Readers::AlsoEarlier,
        convert: |data_dir| write_marker(data_dir),
    },
    Step {
        purpose: "delete the history's temporary file of 0.2.0",
        readers: Readers::AlsoEarlier,
        convert: |data_dir| Ok(delete_leftover(&data_dir.join("history/rewritten.new"))),
    },
    Step {
        purpose: "delete restic's cache of 0.3.0",
        readers: Readers::AlsoEarlier,
        convert: |data_dir| Ok(delete_leftover(&data_dir.join("backup-state/cache"))),
    },
];

/// Converts `data_dir`, whose server or agent is about to start. Leaves a directory alone that Isopod has not claimed.
pub fn migrate(data_dir: &Path, is_on_trial: bool) -> Result<()> {
    let marker = data_dir.join(MARKER);
    if !marker.exists() && !predates_marker(data_dir) {
        return Ok(());
    }

    let convert = || {
        let _lock = lock_marker(data_dir)?;
        let stored = progress_file::read(&marker)?;
        crate::run(STEPS, &mut data_dir.to_owned(), stored, is_on_trial, |_, progress| {
            progress_file::record(&marker, progress)
        })
    };
    convert().with_context(|| format!("convert the data directory {}", data_dir.display()))
}

/// Keeps commands from changing the marker until the returned file is closed.
fn lock_marker(data_dir: &Path) -> Result<File> {
    let path = data_dir.join(MARKER_LOCK);
    let file = File::options().append(true).create(true).mode(0o600).open(&path);
    file.and_then(|file| file.lock().map(|()| file)).with_context(|| format!("lock {}", path.display()))
}

/// Whether a directory without a marker is a data directory all the same: one of the first build of 0.1.0, which is known
/// by its CA or its containerd's configuration. Changes nothing, so a purge can ask before it has the user's consent.
pub fn predates_marker(data_dir: &Path) -> bool {
    let read = |name: &str| std::fs::read(data_dir.join(name)).unwrap_or_default();

    certificate::has_common_name(&read("pki/ca.crt"), "isopod-ca")
        || read("containerd/config.toml").starts_with(b"# Written by Isopod")
}

fn write_marker(data_dir: &Path) -> Result<Outcome> {
    let marker = data_dir.join(MARKER);
    if !marker.exists() {
        progress_file::write_object(&marker, &Default::default())?;
    }
    Ok(Outcome::Done)
}

/// Deletes what only takes up space, so a failure stops no start.
fn delete_leftover(path: &Path) -> Outcome {
    match mounts::remove_tree(path) {
        Ok(()) => Outcome::Done,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "failed to delete what an earlier release has left");
            Outcome::Unfinished
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Progress;
    use crate::samples::{self, files, write};

    fn progress(data_dir: &Path) -> Progress {
        progress_file::read(&data_dir.join(MARKER)).unwrap()
    }

    #[test]
    fn released_directories_gain_only_their_progress_even_on_trial() {
        for (sample, machine) in
            [("earliest-data", "d"), ("single-server-data", "d"), ("three-servers-data", "b")]
        {
            let directory = samples::unpack(&samples::released(sample));
            let data_dir = directory.path().join(machine).join("data");
            let state = || {
                let mut marker = progress_file::read_object(&data_dir.join(MARKER)).unwrap();
                marker.remove("migrations");
                let mut files = files(&data_dir);
                files.retain(|path, _| !path.ends_with(MARKER) && !path.ends_with(MARKER_LOCK));
                (marker, files)
            };
            let before = state();

            migrate(&data_dir, true).unwrap();

            assert!(state() == before, "{sample}");
            assert_eq!(progress(&data_dir), Progress::after(STEPS), "{sample}");
        }
    }

    #[test]
    fn a_node_of_the_first_build_is_known_by_its_containerd() {
        let directory = tempfile::tempdir().unwrap();
        let config = "# Written by Isopod at every start of containerd.\nroot = \"/d\"\n";
        write(&directory.path().join("containerd/config.toml"), config);

        migrate(directory.path(), false).unwrap();

        assert!(directory.path().join(MARKER).exists());
    }

    #[test]
    fn a_foreign_or_missing_directory_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["pki/ca.crt", "containerd/config.toml", "backup-state/cache/a"] {
            write(&directory.path().join(name), "foreign");
        }
        let before = files(directory.path());

        migrate(directory.path(), false).unwrap();
        migrate(&directory.path().join("new"), false).unwrap();

        assert_eq!(files(directory.path()), before);
    }

    #[test]
    fn leftovers_are_deleted_and_their_neighbours_stay() {
        let directory = tempfile::tempdir().unwrap();
        let paths = [
            MARKER,
            "history/1.v1",
            "backup-state/trees/a",
            "history/rewritten.new",
            "backup-state/cache/a/b",
        ]
        .map(|name| directory.path().join(name));
        paths.iter().for_each(|path| write(path, "{}"));

        migrate(directory.path(), false).unwrap();

        assert_eq!(paths.map(|path| path.exists()), [true, true, true, false, false]);
    }

    #[test]
    fn a_directory_that_requires_a_later_release_is_refused_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let marker = r#"{"migrations": {"done": 99, "required": 99}}"#;
        write(&directory.path().join(MARKER), marker);

        let error = format!("{:#}", migrate(directory.path(), false).unwrap_err());

        assert!(error.contains("a later release"), "{error}");
        assert_eq!(std::fs::read_to_string(directory.path().join(MARKER)).unwrap(), marker);
    }
}
