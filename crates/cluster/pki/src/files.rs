//! Files of keys: an error is never taken for absence, and writes are atomic and durable, also those of several files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use atomic_file::sync_parent;
use nix::fcntl::{Flock, FlockArg};

/// CAs that API servers trust for clients, and that nobody trusts for servers: k3s has such a CA.
pub const CLIENT_CA: &str = "adopted-client-ca.crt";
/// Signs service account tokens.
pub const SA_KEY: &str = "sa.key";
/// The public keys that verify them.
pub const SA_PUBLIC: &str = "sa.pub";
/// The keys with which Isopod encrypts Secrets in the store.
pub const SECRETS_ENCRYPTION: &str = "secrets-encryption.json";
/// The settings that all servers share, with their passwords.
pub const CLUSTER_SETTINGS: &str = "settings.json";
/// The settings for admission, audit and authentication that all servers share, with their files.
pub const PROTECTIONS: &str = "protections.json";
/// The secret part of the server token.
pub const SERVER_PASSWORD: &str = "server-password";

/// The changes of a commit that has begun. Whoever locks the directory next completes it.
const PENDING: &str = "pending.json";

/// New contents by file name; `None` deletes.
pub type Changes = BTreeMap<String, Option<String>>;

/// A file's text. `None` only if there is no such name: a link that leads nowhere is an error.
pub fn read(path: &Path) -> Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Whether a PEM block begins after the last whole one. The first block of such a bundle still reads well.
fn is_cut_short(text: &str) -> bool {
    let Some((_, last)) = text.rsplit_once("-----END ") else { return false };
    last.split_once("-----").is_none_or(|(_, rest)| rest.lines().any(|line| line.starts_with('-')))
}

/// Creates a key directory that only its owner can access.
pub fn make_directory(directory: &Path) -> Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    let made = builder.create(directory).and_then(|()| sync_parent(directory));
    made.with_context(|| format!("create {}", directory.display()))
}

/// Writes a file that only its owner can read, atomically and durably.
pub fn write_private(path: &Path, contents: &str) -> Result<()> {
    atomic_file::write(path, contents, 0o600).with_context(|| format!("write {}", path.display()))
}

fn remove(path: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Makes all of the changes in `directory`, or none.
pub fn commit(directory: &Path, changes: &Changes) -> Result<()> {
    Locked::open(directory)?.commit(changes)
}

/// A key directory that no other thread or process commits to meanwhile.
pub struct Locked {
    directory: PathBuf,
    _lock: Flock<File>,
}

impl Locked {
    /// Waits for the lock, and completes an interrupted commit.
    pub fn open(directory: &Path) -> Result<Locked> {
        let lock = File::open(directory)
            .and_then(|file| Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into()))
            .with_context(|| format!("open {}", directory.display()))?;
        let locked = Locked { directory: directory.to_owned(), _lock: lock };
        if let Some(changes) = locked.read_json(PENDING)? {
            locked.complete(&changes)?;
        }
        Ok(locked)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub fn read(&self, name: &str) -> Result<Option<String>> {
        read(&self.path(name))
    }

    pub fn read_json<T: serde::de::DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let parsed = self.read(name)?.map(|text| serde_json::from_str(&text)).transpose();
        parsed.with_context(|| format!("read {}", self.path(name).display()))
    }

    /// A file that the cluster has had.
    pub fn require(&self, name: &str) -> Result<String> {
        let state = match self.read(name)? {
            Some(text) if is_cut_short(&text) => "cut short",
            Some(text) => return Ok(text),
            None => "missing",
        };
        anyhow::bail!(
            "{} is {state}, and a new one would lock out whoever relies on it. Copy it back from another server or from \
             a snapshot, which is a tar archive",
            self.path(name).display()
        )
    }

    pub fn commit(&self, changes: &Changes) -> Result<()> {
        let mut due = Changes::new();
        for (name, contents) in changes {
            let plain = Path::new(name).file_name().is_some_and(|file| file == name.as_str());
            ensure!(plain && name != PENDING, "{name:?} is not the name of a key file");
            if self.read(name)? != *contents {
                due.insert(name.clone(), contents.clone());
            }
        }

        if due.is_empty() {
            return Ok(());
        }

        write_private(&self.path(PENDING), &serde_json::to_string(&due)?)?;
        self.complete(&due)
    }

    fn complete(&self, changes: &Changes) -> Result<()> {
        for (name, contents) in changes {
            let path = self.path(name);
            match contents {
                Some(contents) => write_private(&path, contents)?,
                None => remove(&path).with_context(|| format!("delete {}", path.display()))?,
            }
        }
        let pending = self.path(PENDING);
        let done = sync_parent(&pending).and_then(|()| remove(&pending)).and_then(|()| sync_parent(&pending));
        done.with_context(|| format!("delete {}", pending.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_commit_is_completed() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let pair = |text: &str| ["a.crt", "a.key"].map(|name| (name.to_owned(), Some(text.to_owned())));
        commit(directory.path(), &pair("old").into()).unwrap();
        // Makes the write of the second file fail.
        std::fs::create_dir(path(".a.key.tmp")).unwrap();
        commit(directory.path(), &pair("new").into()).unwrap_err();
        assert_eq!(read(&path("a.key")).unwrap().unwrap(), "old");
        std::fs::remove_dir(path(".a.key.tmp")).unwrap();
        let locked = Locked::open(directory.path()).unwrap();
        assert_eq!([locked.require("a.crt").unwrap(), locked.require("a.key").unwrap()], ["new", "new"]);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    #[test]
    fn commits_stay_within_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        let inner = directory.path().join("pki");
        make_directory(&inner).unwrap();
        for name in ["../token", "a/b", "", "..", PENDING] {
            assert!(commit(&inner, &[(name.to_owned(), Some("x".to_owned()))].into()).is_err(), "{name}");
        }
    }
}
