//! A backup has a Compose project's files, but not the folders around them. Those that a restore creates on this machine
//! go to the owner of the Compose file, who could not work in them otherwise.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use recovery::say;

/// The folders that do not exist yet, each with its project's Compose file.
pub struct MissingFolders(BTreeMap<PathBuf, PathBuf>);

impl MissingFolders {
    /// `written` are the host paths that are about to be restored.
    pub fn find(compose_files: &[&Path], written: &[&Path]) -> MissingFolders {
        let mut folders = BTreeMap::new();
        for file in compose_files.iter().filter(|file| written.contains(file)) {
            let above = written.iter().flat_map(|path| path.ancestors());
            for folder in
                above.filter(|folder| file.parent().is_some_and(|project| folder.starts_with(project)))
            {
                if !folder.exists() && !written.iter().any(|path| folder.starts_with(path)) {
                    folders.insert(folder.to_owned(), file.to_path_buf());
                }
            }
        }
        MissingFolders(folders)
    }

    /// Begins with the innermost, so that no new owner can put a link in the way.
    pub fn give_to_owners(&self) {
        for (folder, file) in self.0.iter().rev() {
            let given = file
                .symlink_metadata()
                .and_then(|file| std::os::unix::fs::lchown(folder, Some(file.uid()), Some(file.gid())));
            if let Err(error) = given {
                say!("warning: cannot give {} to the owner of {}: {error}", folder.display(), file.display());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unsaved_folders_within_a_project_change_their_owner() {
        let written = [
            "/absent/shop/compose.yaml",
            "/absent/shop/data/db",
            "/absent/shop/data/db/a/b",
            "/absent/media/a",
        ]
        .map(Path::new);

        let missing = MissingFolders::find(&written[..1], &written);
        assert!(missing.0.keys().eq(["/absent/shop", "/absent/shop/data"].map(Path::new)));
    }
}
