//! The user who has run the command, also through sudo.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use nix::unistd::{Uid, User};

pub fn user() -> Result<User> {
    let through_sudo = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok()).map(Uid::from_raw);
    let uid = through_sudo.filter(|_| Uid::effective().is_root()).unwrap_or_else(Uid::effective);
    let mut user = User::from_uid(uid)?.with_context(|| format!("user {uid} has no home directory"))?;
    if uid == Uid::effective()
        && let Some(home) = std::env::var_os("HOME")
    {
        user.dir = home.into();
    }
    Ok(user)
}

/// As [`hand_over`], but only for a file in one of the user's own directories. The user could replace it there anyway.
pub fn hand_over_if_in_own_directory(file: &Path) -> Result<()> {
    let directory = std::path::absolute(file)?.with_file_name("");
    match super::installation::is_under_sudo() && directory.metadata()?.uid() == user()?.uid.as_raw() {
        true => hand_over(file),
        false => Ok(()),
    }
}

/// Under sudo, makes the user the owner of a file or a tree that the command has written.
pub fn hand_over(path: &Path) -> Result<()> {
    if !super::installation::is_under_sudo() {
        return Ok(());
    }

    let user = user()?;
    let mut paths = vec![path.to_owned()];
    while let Some(path) = paths.pop() {
        if path.symlink_metadata()?.is_dir() {
            paths.extend(mounts::entries(&path)?);
        }
        std::os::unix::fs::lchown(&path, Some(user.uid.as_raw()), Some(user.gid.as_raw()))
            .with_context(|| format!("give {} to {}", path.display(), user.name))?;
    }
    Ok(())
}
