//! Moves a file or a directory, also to another file system, so that a kill loses nothing.
//!
//! Between file systems, the copy is made under a temporary name. Renaming the source then declares it complete. So neither
//! real name ever has a partial tree.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::{files, program};

/// Does nothing if `from` is missing. It replaces a file or an empty directory, and no directory with files.
pub async fn move_path(from: &Path, to: &Path) -> Result<()> {
    let moved = async {
        settle(to, from)?;
        settle(from, to)?;
        if !files::exists(from)? {
            return Ok(());
        }

        files::create_parent(to)?;
        match rename(from, to) {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => copy_across(from, to).await,
            renamed => Ok(renamed?),
        }
    };
    moved.await.with_context(|| format!("move {} to {}", from.display(), to.display()))
}

pub fn rename(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::rename(from, to)?;
    atomic_file::sync_parent(to)?;
    atomic_file::sync_parent(from)
}

async fn copy_across(from: &Path, to: &Path) -> Result<()> {
    if to.is_dir() {
        std::fs::remove_dir(to)?;
    }

    let copy = temporary(to, "copy");
    program::output(program::command("cp").args(["-a", "--"]).args([from, &copy])).await?;
    program::output(program::command("sync").arg("-f").arg(to.parent().unwrap_or(to))).await?;
    rename(from, &temporary(from, "moved"))?;
    settle(from, to)
}

/// Completes a move whose copy is whole, or deletes a partial copy.
fn settle(from: &Path, to: &Path) -> Result<()> {
    let copy = temporary(to, "copy");
    let moved = temporary(from, "moved");
    if !files::exists(&moved)? {
        return files::remove(&copy);
    }

    // Fails if both are missing, as when the target's disk is not mounted.
    if files::exists(&copy)? || !files::exists(to)? {
        rename(&copy, to)?;
    }
    files::remove(&moved)?;
    Ok(atomic_file::sync_parent(&moved)?)
}

fn temporary(path: &Path, purpose: &str) -> PathBuf {
    path.with_file_name(format!(".{}.isopod-{purpose}", files::name(path)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[tokio::test]
    async fn a_copy_that_was_killed_at_any_point_goes_on_or_back_with_all_data() {
        let states: [&[(&str, &str)]; 5] = [
            &[("old", "whole")],
            &[("old", "whole"), (".new.isopod-copy", "part")],
            &[(".old.isopod-moved", "whole"), (".new.isopod-copy", "whole")],
            &[(".old.isopod-moved", "part"), ("new", "whole")],
            &[("new", "whole")],
        ];
        for state in states {
            for names in [["old", "new"], ["new", "old"]] {
                let directory = tempfile::tempdir().unwrap();
                for (name, text) in state {
                    files::write(&directory.path().join(name).join("rows"), text, 0o600).unwrap();
                }

                let [from, to] = names.map(|name| directory.path().join(name));
                move_path(&from, &to).await.unwrap();
                assert_eq!(files::read_text(&to.join("rows")).unwrap(), "whole", "{state:?}");
                assert_eq!(files::entries(directory.path()).unwrap(), [to], "{state:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_copy_keeps_modes_and_links_and_replaces_no_data() {
        let directory = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| directory.path().join(name));
        files::write(&old.join("rows"), "first", 0o640).unwrap();
        std::fs::hard_link(old.join("rows"), old.join("link")).unwrap();

        copy_across(&old, &new).await.unwrap();
        let copied = new.join("rows").metadata().unwrap();
        assert_eq!((copied.mode() & 0o777, copied.nlink(), old.exists()), (0o640, 2, false));

        files::write(&old.join("rows"), "second", 0o640).unwrap();
        assert!(copy_across(&old, &new).await.is_err() && move_path(&old, &new).await.is_err());
        assert_eq!([old, new].map(|path| files::read_text(&path.join("rows")).unwrap()), ["second", "first"]);
    }
}
