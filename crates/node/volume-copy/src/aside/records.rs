//! What a node remembers about restores. It is outside the cluster's store, which a restore can replace.
//!
//! ```text
//! HASH.json      a `Replaced`, by its name
//! HASH.draft     a `Replaced` whose files are an unfinished copy; see `update_copy`
//! HASH.paths     the further paths that must make way for its files, each as a zero byte, the path and "//"
//! HASH.receipt   where a place has got its files; see `occupant`
//! HASH.lock      locked while a place's files are changed
//! ```

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use terminal::command;

use super::{Replaced, Site, Stage};
use crate::host_paths::record_of;
use crate::listing::check_path;
use crate::node::Node;

/// The directory of a node's records about replaced files.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct Records(PathBuf);

fn unless_absent<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

fn read(file: &Path) -> io::Result<Option<Replaced>> {
    let Some(json) = unless_absent(fs::read(file))? else { return Ok(None) };
    serde_json::from_slice(&json)
        .map_err(|error| io::Error::other(format!("{} is damaged: {error}", file.display())))
}

impl Records {
    /// `awaited` is the directory of [`crate::awaited::RECORDS`].
    pub fn beside(awaited: &Path) -> Records {
        Records(awaited.with_file_name("replaced-files"))
    }

    pub(crate) fn at(directory: &Path) -> Records {
        Records(directory.to_owned())
    }

    pub(crate) fn of(node: &dyn Node) -> Records {
        Records::beside(&node.awaited_path_records())
    }

    fn file(&self, key: impl AsRef<Path>, extension: &str) -> io::Result<PathBuf> {
        Ok(record_of(key.as_ref(), &self.0)?.with_extension(extension))
    }

    fn create_directory(&self) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)
    }

    /// Oldest first.
    pub fn list(&self) -> io::Result<Vec<Replaced>> {
        self.read_all("json")
    }

    pub(super) fn drafts(&self) -> io::Result<Vec<Replaced>> {
        self.read_all("draft")
    }

    fn read_all(&self, wanted_extension: &str) -> io::Result<Vec<Replaced>> {
        let mut all = Vec::new();
        for entry in unless_absent(fs::read_dir(&self.0))?.into_iter().flatten() {
            let file = entry?.path();
            if file.extension().is_some_and(|extension| extension == wanted_extension) {
                all.extend(read(&file)?);
            }
        }

        all.sort_by_key(|replaced| replaced.began);
        Ok(all)
    }

    pub(super) fn unfinished(&self, site: &Site) -> io::Result<Vec<Replaced>> {
        let mut all = self.list()?;
        all.retain(|replaced| replaced.stage == Stage::Filling && replaced.site.key() == site.key());
        all.iter_mut().for_each(|replaced| replaced.follow_mount(&site.path));
        Ok(all)
    }

    /// The files that are on their way back into the place, which then has a part of two states.
    pub(super) fn under_way(&self, site: &Site) -> io::Result<Option<Replaced>> {
        Ok(self.list()?.into_iter().find(|replaced| {
            matches!(replaced.stage, Stage::Vacating | Stage::Returning) && replaced.site.key() == site.key()
        }))
    }

    /// Fails while files are [`Records::under_way`].
    pub(crate) fn check_settled(&self, site: &Site) -> io::Result<()> {
        let Some(returning) = self.under_way(site)? else { return Ok(()) };
        Err(io::Error::other(format!(
            "files are returning to {}. If that was interrupted, run: {}{}",
            site.path.display(),
            command!("isopod trash restore", returning.short_name()),
            self.way_back(site)
        )))
    }

    /// The end of a message, which says how to give up an unfinished return.
    pub(super) fn way_back(&self, site: &Site) -> String {
        let displaced = self.unfinished(site).unwrap_or_default().pop();
        displaced.map_or(String::new(), |displaced| {
            format!(
                ". To restore the files from before, run: {}",
                command!("isopod trash restore", displaced.short_name())
            )
        })
    }

    /// Waits until no other request changes the place. The lock lasts until the file is closed.
    pub(crate) fn lock(&self, site: &Site) -> io::Result<File> {
        self.create_directory()?;
        let file = File::create(self.file(site.key(), "lock")?)?;
        file.lock()?;
        Ok(file)
    }

    pub(super) fn load(&self, name: &str) -> io::Result<Option<Replaced>> {
        read(&self.file(name, "json")?)
    }

    pub(super) fn save(&self, replaced: &Replaced) -> io::Result<()> {
        self.create_directory()?;
        atomic_file::write(&self.file(&replaced.name, "json")?, serde_json::to_vec(replaced)?, 0o600)
    }

    pub(super) fn save_draft(&self, draft: &Replaced) -> io::Result<()> {
        self.create_directory()?;
        atomic_file::write(&self.file(&draft.name, "draft")?, serde_json::to_vec(draft)?, 0o600)
    }

    pub(super) fn remove_draft(&self, name: &str) -> io::Result<()> {
        unless_absent(fs::remove_file(self.file(name, "draft")?)).map(drop)
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        for extension in ["json", "paths"] {
            unless_absent(fs::remove_file(self.file(name, extension)?))?;
        }
        File::open(&self.0)?.sync_all()
    }

    pub(super) fn paths(&self, name: &str) -> io::Result<BTreeSet<Vec<u8>>> {
        let stored = unless_absent(fs::read(self.file(name, "paths")?))?.unwrap_or_default();

        // A path whose writing was interrupted lacks its final slashes.
        let paths = stored.split(|byte| *byte == 0).filter_map(|path| path.strip_suffix(b"//"));
        Ok(paths.filter(|path| check_path(path).is_ok()).map(<[u8]>::to_vec).collect())
    }

    pub(super) fn path_list(&self, name: &str) -> io::Result<PathList> {
        File::options().append(true).create(true).open(self.file(name, "paths")?).map(PathList)
    }

    /// Where a place has got its files. `key` is a host path without links, or the name of a volume's directory.
    pub fn receipt(&self, key: &Path) -> io::Result<Option<String>> {
        let stored = unless_absent(fs::read_to_string(self.file(key, "receipt")?))?;
        Ok(stored.filter(|receipt| !receipt.is_empty()))
    }

    pub(crate) fn set_receipt(&self, key: &Path, receipt: Option<&str>) -> io::Result<()> {
        self.create_directory()?;
        atomic_file::write(&self.file(key, "receipt")?, receipt.unwrap_or_default(), 0o600)
    }
}

/// Appends to what [`Records::paths`] reads.
pub(super) struct PathList(File);

impl PathList {
    pub fn add(&self, path: &[u8]) -> io::Result<()> {
        (&self.0).write_all(&[b"\0", path, b"//"].concat())
    }

    pub fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_of_the_records_is_read() {
        let directory = tempfile::tempdir().unwrap();
        let records = Records(directory.path().into());
        let json = r#"{"name":"replaced-1","site":{"place":{"host":"/srv/a"},"path":"/srv/a","isFile":false},
            "holder":"/srv","began":1,"bytes":2,"isWhole":true,"isExact":false,"receipt":null,"expires":false,
            "stage":"kept"}"#;
        for (extension, content) in
            [("json", json), ("paths", "\0./a//\0./torn/\0./b//"), ("receipt", "2 from 1")]
        {
            fs::write(records.file("key", extension).unwrap(), content).unwrap();
        }

        assert_eq!(
            records.list().unwrap()[0].directory(),
            Path::new("/srv/.isopod-replaced/replaced-1/files")
        );
        assert_eq!(Vec::from_iter(records.paths("key").unwrap()), [b"./a", b"./b"]);
        assert_eq!(records.receipt(Path::new("key")).unwrap().unwrap(), "2 from 1");
    }
}
