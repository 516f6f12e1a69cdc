//! Encrypts the Secrets in the store with a key that Isopod manages: by default in the built-in store, and for
//! `isopod secrets-encrypt` and `--secrets-encryption`.
//!
//! A new cluster has its key before its store ([`create_first_key`]). In another, turning encryption on is a rotation from no key to the first key. All servers apply each step of a rotation, through
//! `pki::keyring`, before the next step begins. So no server ever reads a Secret that is encrypted with a key it lacks.

#![forbid(unsafe_code)]

mod keys;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use etcd::Engine;
use kube_apiserver::Handle;
use kube_apiserver::encryption::{self, Census, EARLIER_SECRETS, Encrypted};
use pki::files;
use pki::keyring::{self, Change, Keyring, Wait};
use serde::{Deserialize, Serialize};
use storage::Store;

use keys::{Key, Keys};

/// The name of the file with the encryption keys, in the directory `pki`.
pub const FILE: &str = pki::SECRETS_ENCRYPTION;
/// The name of a marker file in this server's keyring directory. It holds the name of the key after whose rotation the
/// store's files were last defragmented, to erase earlier versions of Secrets. A marker named `secrets-erased` is not
/// trusted, because its rewrite may have missed data that a snapshot was reading.
const ERASED: &str = "secrets-erased-2";
/// The prefix of the Secrets' keys in the store.
const SECRETS: &str = "/registry/secrets/";
/// How long `--secrets-encryption` waits for servers that are starting, this one included.
const STARTED_WITHIN: Duration = Duration::from_secs(20);
/// The pause between attempts to turn on the encryption while a server starts.
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(200);
const OWN_CONFIGURATION: &str =
    "secrets are encrypted as --encryption-provider-config says, whose keys Isopod does not manage";

/// A command of `isopod secrets-encrypt`, as it is sent to the server.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Command {
    Status,
    Enable,
    RotateKeys,
}

fn read_keys(data_dir: &Path) -> Result<Keys> {
    let path = data_dir.join("pki").join(FILE);
    Keys::parse(files::read(&path)?.as_deref()).with_context(|| format!("read {}", path.display()))
}

/// Generates an encryption key, and returns the text of a [`FILE`] with only that key. `isopod adopt` uses it to write
/// a new store with encrypted Secrets from the start.
pub fn file_with_new_key() -> String {
    Keys::only(&Key::generate()).text()
}

/// Gives a cluster that has no store yet its key, unless an interrupted start has done so.
pub async fn create_first_key(data_dir: &Path) -> Result<()> {
    if read_keys(data_dir)?.begun().is_some() {
        return Ok(());
    }

    let key = Key::generate();
    note_erased(data_dir, &key)?;
    // As a generation of the shared files, so that the loss of the file stops the server.
    let keyring = Keyring::single(data_dir);
    let mut change = keyring.begin(Wait::All).await?;
    Ok(change.publish([(FILE.to_owned(), Some(Keys::only(&key).text()))].into()).await?)
}

/// Whether the encryption was never turned on, or that was interrupted.
pub fn allows_plain(data_dir: &Path) -> Result<bool> {
    Ok(read_keys(data_dir)?.allows_plain())
}

/// Whether Secrets are encrypted with a key that Isopod manages (in [`FILE`]), and no rotation is under way.
pub fn has_settled_key(data_dir: &Path) -> Result<bool> {
    let keys = read_keys(data_dir)?;
    Ok(keys.active().is_some() && !keys.is_rotating())
}

/// The API server's encryption configuration. Without the user's `own`, it has the keys that Isopod manages, and stores
/// Secrets unencrypted while there is no key. With `own`, these keys still decrypt the Secrets that they have encrypted.
pub fn config(data_dir: &Path, own: Option<encryption::Config>) -> Result<encryption::Config> {
    let keys = read_keys(data_dir)?;
    let text = keys.text().into_bytes();
    Ok(match own {
        Some(own) => encryption::Config { earlier: keys.begun().map(|_| text), ..own },
        None => encryption::Config::new(text),
    })
}

/// Defragments the store to remove the earlier versions of Secrets from its files, unless that was already done for
/// `key`. The rotation to `key` has compacted those versions.
async fn erase_once(engine: &Engine, data_dir: &Path, key: &Key) -> Result<()> {
    if files::read(&data_dir.join(keyring::DIRECTORY).join(ERASED))?.is_some_and(|name| name == key.name) {
        return Ok(());
    }

    engine.linearize().await?;
    engine.defragment().await.context("remove earlier versions of secrets from the store's files")?;
    note_erased(data_dir, key)
}

/// Records that the store's files have no version of a Secret from before `key`.
fn note_erased(data_dir: &Path, key: &Key) -> Result<()> {
    let directory = data_dir.join(keyring::DIRECTORY);
    pki::make_directory(&directory)?;
    pki::write_private(&directory.join(ERASED), &key.name)
}

/// Manages the encryption of Secrets on a running server: applies, rotates and reports the keys.
pub struct Secrets {
    data_dir: PathBuf,
    api: Handle,
    /// Isopod's own store. `None` with an external datastore.
    engine: Option<Engine>,
    /// True if Isopod manages the keys. False if the user has an `--encryption-provider-config`.
    is_managed: bool,
    /// The keys from [`FILE`] that were last given to the API server.
    applied: tokio::sync::Mutex<Keys>,
    /// A lock that lets only one task at a time defragment the store's files, to erase earlier versions of Secrets.
    erasing: tokio::sync::Mutex<()>,
}

impl Secrets {
    pub fn new(
        data_dir: &Path,
        api: Handle,
        engine: Option<Engine>,
        is_managed: bool,
    ) -> Result<Arc<Secrets>> {
        let applied = read_keys(data_dir)?.into();
        let (data_dir, erasing) = (data_dir.to_owned(), tokio::sync::Mutex::default());
        Ok(Arc::new(Secrets { data_dir, api, engine, is_managed, applied, erasing }))
    }

    fn store(&self) -> Result<&Arc<Encrypted>> {
        self.api.encryption().context("the API server was started without encryption")
    }

    /// Makes the API server use the keys in [`FILE`]. Once a rotation has finished, also removes the earlier versions
    /// of Secrets from the store's files.
    pub async fn apply(self: Arc<Self>) -> Result<()> {
        let (keys, mut applied) = (read_keys(&self.data_dir)?, self.applied.lock().await);
        if keys != *applied {
            ensure!(self.is_managed, "on this server {OWN_CONFIGURATION}");
            // Events that the watch cache has yet to see may need a key that is about to go.
            self.api.registry().cache.catch_up().await?;
            self.store()?.reconfigure(keys.text().as_bytes()).await?;
            *applied = keys.clone();
        }
        drop(applied);
        match keys.active().filter(|_| !keys.is_rotating()).cloned() {
            // A large store takes longer than the keyring waits for one attempt.
            Some(key) => erased::spawn(async move { self.erase_before(&key).await }).await?,
            None => self.forget_erasure(),
        }
    }

    /// A restore can bring back the middle of a rotation whose end this server has seen before.
    fn forget_erasure(&self) -> Result<()> {
        match std::fs::remove_file(self.data_dir.join(keyring::DIRECTORY).join(ERASED)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.context("delete the marker of erased Secrets"),
        }
    }

    async fn erase_before(&self, key: &Key) -> Result<()> {
        let Some(engine) = &self.engine else { return Ok(()) };
        let _one = self.erasing.lock().await;
        erase_once(engine, &self.data_dir, key).await
    }

    /// Performs `command`, and returns the text to print.
    pub async fn perform(&self, keyring: &Keyring, command: Command) -> Result<String> {
        match command {
            Command::Status => self.status().await,
            Command::Enable if self.is_enabled()? => self.status().await,
            Command::Enable | Command::RotateKeys => self.rotate(keyring, Key::generate()).await,
        }
    }

    fn is_enabled(&self) -> Result<bool> {
        Ok(self.is_managed && has_settled_key(&self.data_dir)?)
    }

    /// Turns the encryption on for `--secrets-encryption`, unless a key is active already. It does not finish an
    /// interrupted rotation: that needs all servers, and must not keep a server from starting.
    pub async fn require(&self, keyring: &Keyring) -> Result<()> {
        let began = Instant::now();
        while !self.is_managed || read_keys(&self.data_dir)?.active().is_none() {
            let Err(error) = self.rotate(keyring, Key::generate()).await else { break };
            if !is_transient(&error) || began.elapsed() > STARTED_WITHIN {
                return Err(error).context("--secrets-encryption");
            }
            tracing::warn!("failed to turn on the encryption of Secrets: {error:#}; trying again");
            tokio::time::sleep(TRY_AGAIN_AFTER).await;
        }
        Ok(())
    }

    /// Turns the encryption on, or continues that after an interruption.
    pub async fn turn_on(&self, keyring: &Keyring) -> Result<()> {
        let key = read_keys(&self.data_dir)?.begun().cloned().unwrap_or_else(Key::generate);
        self.rotate(keyring, key).await.map(drop)
    }

    /// Begins a change of the keys on all servers. Fails if Isopod does not manage the keys, if a server cannot take
    /// part, or if a Secret cannot be decrypted.
    pub async fn begin<'a>(&self, keyring: &'a Keyring) -> Result<Change<'a>> {
        ensure!(self.is_managed, OWN_CONFIGURATION);
        let change = keyring.begin(Wait::All).await?;
        all_readable(self.store()?.census(SECRETS).await?)?;
        Ok(change)
    }

    /// Encrypts all Secrets with `key`, and then drops the old keys. Returns the text to print.
    async fn rotate(&self, keyring: &Keyring, key: Key) -> Result<String> {
        let mut change = self.begin(keyring).await?;
        let store = self.store()?;
        publish_step(&mut change, |keys| {
            keys.add(&key);
            Ok(())
        })
        .await?;
        publish_step(&mut change, |keys| keys.activate(&key)).await?;

        all_readable(store.rewrite(SECRETS).await?)?;
        let census = all_readable(store.census(SECRETS).await?)?;
        store.rewrite(EARLIER_SECRETS).await?;
        let earlier = store.census(EARLIER_SECRETS).await?;
        ensure!(
            census.plain + census.outdated + earlier.plain + earlier.outdated == 0,
            "a server still writes secrets with another key; the old keys are kept. Run the command again"
        );

        match store.compact(store.revision().await?).await {
            Ok(()) | Err(storage::Error::Compacted { .. }) => {}
            Err(error) => return Err(error).context("forget earlier versions of secrets"),
        }
        publish_step(&mut change, |keys| keys.keep_only(&key)).await?;

        tracing::info!(key = key.name, secrets = census.current, "encrypted all secrets with a new key");
        let left = match self.engine {
            Some(_) => "Snapshots that were saved before still hold them as they were",
            None => {
                "Defragment the datastore: until then its files hold earlier versions, as do its older snapshots"
            }
        };
        Ok(format!("encrypted {} secrets with the key {}. {left}", census.current, key.name))
    }

    /// The state of the encryption as JSON: the active key, whether a rotation is under way, and counts of Secrets.
    pub async fn state(&self) -> Result<serde_json::Value> {
        let keys = read_keys(&self.data_dir)?;
        let census = self.store()?.census(SECRETS).await?;
        Ok(serde_json::json!({
            "managed": self.is_managed,
            "key": keys.active().map(|key| &key.name),
            "rotating": keys.is_rotating(),
            "secrets": census,
        }))
    }

    /// The state of the encryption as one line for the user.
    async fn status(&self) -> Result<String> {
        let (keys, census) = (read_keys(&self.data_dir)?, self.store()?.census(SECRETS).await?);
        let state = match keys.active() {
            _ if !self.is_managed => "encryption by --encryption-provider-config".to_owned(),
            _ if keys.is_rotating() => {
                "a rotation is unfinished (isopod secrets-encrypt rotate-keys)".to_owned()
            }
            Some(key) => format!("encryption with the key {}", key.name),
            None => "encryption is off (isopod secrets-encrypt enable)".to_owned(),
        };

        let counts = [
            (census.current, "encrypted"),
            (census.outdated, "encrypted with an older key"),
            (census.plain, "not encrypted"),
            (census.unreadable, "that this server CANNOT DECRYPT"),
        ];
        let counts =
            counts.iter().filter(|(count, _)| *count > 0).map(|(count, how)| format!("; {count} {how}"));
        Ok(state + &counts.collect::<String>())
    }
}

/// Whether other servers that are starting at the same time can explain `error`, so that a retry may succeed.
fn is_transient(error: &anyhow::Error) -> bool {
    use keyring::Error::{Overtaken, Stopped, Stranger};
    matches!(
        error.downcast_ref::<keyring::Error>(),
        Some(Stopped(_) | Stranger(_) | Overtaken | keyring::Error::Store(_))
    )
}

/// Makes one step of a rotation: changes the keys with `edit`, and publishes them to all servers, unless an interrupted
/// rotation has made this step.
async fn publish_step(change: &mut Change<'_>, edit: impl FnOnce(&mut Keys) -> Result<()>) -> Result<()> {
    let before = Keys::parse(change.read(FILE)?.as_deref())?;
    let mut keys = before.clone();
    edit(&mut keys)?;
    if keys == before {
        return Ok(());
    }
    Ok(change.publish([(FILE.to_owned(), Some(keys.text()))].into()).await?)
}

/// Returns `census` (the counts of Secrets by how they are stored), or fails if any Secret cannot be decrypted.
fn all_readable(census: Census) -> Result<Census> {
    if census.unreadable > 0 {
        bail!(
            "{} secrets are encrypted with a key that this server lacks; its log names them. Start it with their \
             --encryption-provider-config, and decrypt them first",
            census.unreadable
        );
    }
    Ok(census)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_an_earlier_release_failed_to_erase_is_erased_once() {
        let data_dir = tempfile::tempdir().unwrap();
        let store = data_dir.path().join("etcd");
        let disk = Arc::new(etcd::Directory::open(&store).unwrap());
        let engine = Engine::open(disk, etcd::Options::default()).unwrap();
        let leave_compacted_secret = async || {
            for value in ["password", "sealed"] {
                engine.put(etcd::Put::new("/secret".into(), value.into())).await.unwrap();
            }
            engine.compact_to(engine.current_revision(), true).await.unwrap();
        };
        let has_secret = || {
            let mut files = std::fs::read_dir(&store).unwrap().map(|entry| entry.unwrap().path());
            files.any(|path| String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains("password"))
        };

        let key = Key::generate();
        let own = data_dir.path().join(keyring::DIRECTORY);
        pki::make_directory(&own).unwrap();
        pki::write_private(&own.join("secrets-erased"), &key.name).unwrap();
        leave_compacted_secret().await;
        erase_once(&engine, data_dir.path(), &key).await.unwrap();
        assert!(!has_secret());

        leave_compacted_secret().await;
        erase_once(&engine, data_dir.path(), &key).await.unwrap();
        assert!(has_secret(), "a later start rewrote the files again");
    }

    #[tokio::test]
    async fn a_new_cluster_gets_one_key_whose_loss_stops_the_server() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path();
        pki::Pki::open(&data_dir.join("pki")).unwrap();

        create_first_key(data_dir).await.unwrap();
        let first = read_keys(data_dir).unwrap();
        create_first_key(data_dir).await.unwrap();
        assert!(has_settled_key(data_dir).unwrap() && read_keys(data_dir).unwrap() == first);

        std::fs::remove_file(data_dir.join("pki").join(FILE)).unwrap();
        assert!(pki::Pki::open(&data_dir.join("pki")).is_err());
    }

    #[test]
    fn a_start_waits_for_servers_that_are_starting_too() {
        for (error, waits) in [
            (keyring::Error::Stopped("b".into()), true),
            (keyring::Error::Stranger("b".into()), true),
            (keyring::Error::Overtaken, true),
            (storage::Error::Unavailable("no leader".into()).into(), true),
            (keyring::Error::LeftOut, false),
        ] {
            let error = anyhow::Error::new(error);
            assert_eq!(is_transient(&error), waits, "{error}");
        }
    }
}
