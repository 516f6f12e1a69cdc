//! Sets the owner of the folders that a restore creates in a Compose project.
//!
//! A backup has the project's files, but not the folders around them. The folders that a restore creates on this
//! machine go to the owner of the Compose file, who could not work in them otherwise.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use recovery::say;

/// The folders of Compose projects that a restore is about to create. Maps each folder to its project's Compose file,
/// whose owner gets the folder.
pub struct MissingFolders(BTreeMap<PathBuf, PathBuf>);

impl MissingFolders {
    /// Finds the missing folders above the `written` host paths, which are about to be restored. Only folders within a
    /// project count, and only if the project's file among `compose_files` is written too.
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

    /// Gives each folder to the owner of its Compose file. It begins with the innermost folder, so that no new owner
    /// can put a symbolic link in the way. A failure is only a warning.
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
