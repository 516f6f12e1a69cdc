//! Checks that a server could run on an unpacked snapshot.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use apimachinery::clock::Clock;
use data_dir::Marker;
use kube_apiserver::encryption::{self, Encrypted};
use membership::{ENCRYPTION_FLAG, life, token};
use pki::files::Locked;
use pki::generation::Generation;
use pki::{Pki, SA_KEY};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

use crate::archive::{self, ENCRYPTION};
use crate::config::Config;

/// Reads the keys, the encryption configuration and the flags as a starting server does.
pub fn check_files(staged: &Path, marker: &Marker, config: &Config) -> Result<()> {
    // This comes first, because `Pki::open` generates the keys that a new cluster lacks.
    let directory = staged.join("pki");
    let keys = Locked::open(&directory)?;
    Generation::read(&keys)?.files(&keys)?;
    drop(keys);

    let pki = Pki::open(&directory)?;
    PrivateKeyDer::from_pem_slice(pki.service_account_key().as_bytes())
        .with_context(|| format!("pki/{SA_KEY} is damaged"))?;
    token::password(staged, &pki)?;

    encryption::check(&saved_encryption(staged, marker, config)?).context("its encryption configuration")?;
    (config.check_flags)(&marker.flags).context("its flags")
}

/// Whether the snapshot has the file of `--encryption-provider-config`.
fn has_provider_config(staged: &Path, marker: &Marker) -> bool {
    marker.flags.contains_key(ENCRYPTION_FLAG) && staged.join(ENCRYPTION).exists()
}

fn saved_encryption(staged: &Path, marker: &Marker, config: &Config) -> Result<Vec<u8>> {
    if has_provider_config(staged, marker) {
        archive::read(&staged.join(ENCRYPTION))
    } else {
        (config.managed_encryption)(staged)
    }
}

/// Checks an unpacked snapshot by opening its store and decrypting every object. If the snapshot has no encryption keys,
/// `config` supplies them.
pub async fn check_store(staged: &Path, marker: &Marker, config: &Config) -> Result<()> {
    let has_keys =
        has_provider_config(staged, marker) || staged.join("pki").join(pki::SECRETS_ENCRYPTION).exists();
    let encryption = match &config.encryption_provider_config {
        Some(path) if !has_keys => archive::read(path)?,
        _ => saved_encryption(staged, marker, config)?,
    };

    let disk = Arc::new(life::lock_store(staged)?);
    let released = disk.released();
    let options = etcd::Options { sync: false, ..etcd::Options::default() };
    let engine = etcd::Engine::open(disk, options).context("open its store")?;

    let earlier = Some((config.managed_encryption)(staged)?);
    let outcome =
        decrypt_all(engine, encryption::Config { earlier, ..encryption::Config::new(encryption) }).await;
    released.cancelled().await;
    outcome
}

async fn decrypt_all(engine: etcd::Engine, config: encryption::Config) -> Result<()> {
    if needs_kms_plugin(&config.text) {
        tracing::warn!(
            "skipped the check that the snapshot's objects can be decrypted, because that needs a KMS plugin"
        );
        return Ok(());
    }

    let store =
        Encrypted::new(Arc::new(engine), &config, Clock::system(), &metrics::Families::default()).await?;
    let census = store.census("/registry/").await;
    // A cluster runs without these, so a key that only they need must not prevent a restore.
    let earlier_secrets = store.census(encryption::EARLIER_SECRETS).await;
    store.end();

    let unreadable = census?.unreadable - earlier_secrets?.unreadable;
    ensure!(
        unreadable == 0,
        "it lacks the keys of {unreadable} encrypted objects. If you have them, name them with --{ENCRYPTION_FLAG}"
    );
    Ok(())
}

fn needs_kms_plugin(config: &[u8]) -> bool {
    let json = apimachinery::codec::yaml::to_json(config).map(|(json, _)| json).unwrap_or_default();
    let config: Value = serde_json::from_slice(&json).unwrap_or_default();

    let resources = config["resources"].as_array().into_iter().flatten();
    resources
        .filter_map(|entry| entry["providers"].as_array())
        .flatten()
        .any(|provider| provider["kms"].is_object())
}
