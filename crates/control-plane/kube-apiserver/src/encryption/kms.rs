//! A KMS v2 provider: values are encrypted with keys derived from a seed that only the plugin can decrypt. The seed is
//! rotated when the plugin's key changes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use apimachinery::clock::{Clock, rfc3339_seconds};
use arc_swap::ArcSwapOption;
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use aws_lc_rs::{aead, digest, hkdf};
use jiff::Timestamp;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;

use super::Unopened;
use super::kms_api::{
    DecryptRequest, EncryptRequest, EncryptedObject, Plugin, SourceType, StatusResponse, key_id_problem,
};
use crate::aggregate::aggregate;
use crate::metrics::{Families, Family, hash};
use crate::tasks::Tasks;

/// How often the health of a healthy plugin is checked, and of an unhealthy one.
const PROBE_INTERVAL_HEALTHY: Duration = Duration::from_secs(60);
const PROBE_INTERVAL_UNHEALTHY: Duration = Duration::from_secs(10);
/// How long health checks reuse the plugin's last status.
const HEALTHY_TTL: Duration = Duration::from_secs(20);
const UNHEALTHY_TTL: Duration = Duration::from_secs(3);
/// How long a seed is used for writes after the plugin last confirmed its key.
const SEED_TTL: Duration = Duration::from_secs(180);
const SEED_BYTES: usize = 32;
const INFO_BYTES: usize = 32;
const SOURCES_MAX: usize = 4096;
const LATENCY_BOUNDS: &[f64] = &[
    0.0001, 0.0002, 0.0004, 0.0008, 0.0016, 0.0032, 0.0064, 0.0128, 0.0256, 0.0512, 0.1024, 0.2048, 0.4096,
    0.8192, 1.6384, 3.2768, 6.5536, 13.1072, 26.2144, 52.4288,
];

/// The DEK source: the key itself, or a seed (HKDF-SHA256, expanded only).
enum Source {
    Key(Box<aead::LessSafeKey>),
    Seed(hkdf::Prk),
}

struct KeyLength;

impl hkdf::KeyType for KeyLength {
    fn len(&self) -> usize {
        32
    }
}

fn gcm(key: &[u8]) -> Result<aead::LessSafeKey> {
    let algorithm = match key.len() {
        16 => &aead::AES_128_GCM,
        32 => &aead::AES_256_GCM,
        n => bail!("crypto/aes: invalid key size {n}"),
    };
    let key = aead::UnboundKey::new(algorithm, key).map_err(|_| anyhow!("not a valid AES key"))?;
    Ok(aead::LessSafeKey::new(key))
}

impl Source {
    fn new(plain: &[u8], is_seed: bool) -> Result<Source> {
        if !is_seed {
            return Ok(Source::Key(Box::new(gcm(plain)?)));
        }
        ensure!(plain.len() >= SEED_BYTES, "invalid seed length {} used for key generation", plain.len());

        // The library panics at a seed that is longer than a block. HMAC would hash such a key anyway.
        let hash = digest::digest(&digest::SHA256, plain);
        let seed = if plain.len() > digest::SHA256.block_len() { hash.as_ref() } else { plain };
        Ok(Source::Seed(hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, seed)))
    }

    fn derive(seed: &hkdf::Prk, info: &[u8]) -> Result<aead::LessSafeKey> {
        let failed = |_: aws_lc_rs::error::Unspecified| anyhow!("failed to derive a key from the seed");
        let mut key = [0; 32];
        let infos = [info];
        seed.expand(&infos, KeyLength).and_then(|okm| okm.fill(&mut key)).map_err(failed)?;
        gcm(&key)
    }

    /// `context` is the storage key.
    fn seal(&self, text: &[u8], context: &[u8]) -> Result<Vec<u8>> {
        let Source::Seed(seed) = self else { bail!("legacy keys can only decrypt") };
        let mut head = [0; INFO_BYTES + aead::NONCE_LEN];
        SystemRandom::new().fill(&mut head).map_err(|_| anyhow!("no randomness"))?;
        let (info, nonce) = head.split_at(INFO_BYTES);
        let key = Source::derive(seed, info)?;
        let nonce = aead::Nonce::try_assume_unique_for_key(nonce).map_err(|_| anyhow!("nonce"))?;
        let mut out = Vec::with_capacity(head.len() + text.len() + aead::MAX_TAG_LEN);
        out.extend_from_slice(text);
        key.seal_in_place_append_tag(nonce, aead::Aad::from(context), &mut out)
            .map_err(|_| anyhow!("the value cannot be encrypted"))?;
        out.splice(0..0, head);
        Ok(out)
    }

    fn open(&self, sealed: &[u8], context: &[u8]) -> Result<Vec<u8>> {
        let short = || anyhow!("the stored data was shorter than the required size");
        let derived;
        let (key, sealed) = match self {
            Source::Key(key) => (&**key, sealed),
            Source::Seed(seed) => {
                let (info, sealed) = sealed.split_at_checked(INFO_BYTES).ok_or_else(short)?;
                derived = Source::derive(seed, info)?;
                (&derived, sealed)
            }
        };
        let (nonce, sealed) = sealed.split_at_checked(aead::NONCE_LEN).ok_or_else(short)?;
        let nonce = aead::Nonce::try_assume_unique_for_key(nonce).map_err(|_| short())?;
        let mut out = sealed.to_vec();
        let opened = key.open_in_place(nonce, aead::Aad::from(context), &mut out);
        let length = opened.map_err(|_| anyhow!("cipher: message authentication failed"))?.len();
        out.truncate(length);
        Ok(out)
    }
}

/// The key material for new writes.
struct Current {
    source: Arc<Source>,
    /// Its name in log lines and errors; without data.
    object: EncryptedObject,
    expires: Timestamp,
}

struct Metrics {
    latency: Arc<Family>,
    key_ids: Arc<Family>,
    key_id_at: Arc<Family>,
    status_at: Arc<Family>,
    invalid: Arc<Family>,
    sources: Arc<Family>,
}

impl Metrics {
    fn new(families: &Families) -> Metrics {
        const KEY: &[&str] = &["transformation_type", "provider_name", "key_id_hash", "apiserver_id_hash"];
        Metrics {
            latency: families.histogram(
                "apiserver_envelope_encryption_kms_operations_latency_seconds",
                "Duration of KMS plugin calls, in seconds.",
                &["provider_name", "method_name", "grpc_status_code"],
                LATENCY_BOUNDS,
            ),
            key_ids: families.counter(
                "apiserver_envelope_encryption_key_id_hash_total",
                "Values encrypted or decrypted, by KMS key ID.",
                KEY,
            ),
            key_id_at: families.gauge(
                "apiserver_envelope_encryption_key_id_hash_last_timestamp_seconds",
                "Time at which a KMS key ID was last used.",
                KEY,
            ),
            status_at: families.gauge(
                "apiserver_envelope_encryption_key_id_hash_status_last_timestamp_seconds",
                "Time at which the KMS plugin's status last reported a key ID.",
                &["provider_name", "key_id_hash", "apiserver_id_hash"],
            ),
            invalid: families.counter(
                "apiserver_envelope_encryption_invalid_key_id_from_status_total",
                "Invalid key IDs reported by the KMS plugin.",
                &["provider_name", "error"],
            ),
            sources: families.gauge(
                "apiserver_envelope_encryption_dek_source_cache_size",
                "Number of cached DEK seeds and keys.",
                &["provider_name"],
            ),
        }
    }
}

/// One provider.
pub struct Kms {
    name: String,
    /// `k8s:enc:kms:v2:<name>:`
    prefix: Vec<u8>,
    plugin: Plugin,
    clock: Clock,
    metrics: Metrics,
    current: ArcSwapOption<Current>,
    known: Mutex<HashMap<Vec<u8>, Arc<Source>>>,
    /// The plugin's health, and when it was checked; concurrent callers share one check.
    health_check: tokio::sync::Mutex<HealthCheck>,
    /// Incremented on seed rotation, which makes earlier values stale.
    epoch: Arc<AtomicU64>,
}

/// Why a plugin failed its health check.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unhealthy {
    #[error(
        "failed to perform status section of the healthz check for KMS Provider {provider}, error: {error}"
    )]
    NoStatus { provider: String, error: String },
    /// Its status reports a fault or is invalid, or its key does not work.
    #[error("kmsv2 Provider {provider} is not healthy, error: {}", aggregate(.problems))]
    Faulty { provider: String, problems: Vec<String> },
}

#[derive(Default)]
struct HealthCheck {
    outcome: Option<(Result<(), Unhealthy>, Instant)>,
    version: Option<String>,
}

impl Kms {
    pub fn new(
        name: &str,
        plugin: Plugin,
        clock: Clock,
        families: &Families,
        epoch: Arc<AtomicU64>,
    ) -> Arc<Kms> {
        Arc::new(Kms {
            name: name.to_owned(),
            prefix: format!("k8s:enc:kms:v2:{name}:").into_bytes(),
            plugin,
            clock,
            metrics: Metrics::new(families),
            current: ArcSwapOption::empty(),
            known: Mutex::default(),
            health_check: tokio::sync::Mutex::default(),
            epoch,
        })
    }

    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Starts probing the plugin: now, then periodically.
    pub async fn start(self: &Arc<Self>, tasks: &Tasks) {
        let mut healthy = self.probe().await;
        let this = self.clone();
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(if healthy { PROBE_INTERVAL_HEALTHY } else { PROBE_INTERVAL_UNHEALTHY })
                    .await;
                healthy = this.probe().await;
            }
        });
    }

    async fn probe(&self) -> bool {
        let outcome = self.health().await;
        if let Err(why) = &outcome {
            tracing::error!(
                provider = self.name,
                why = why.to_string(),
                "kms plugin failed health check probe"
            );
        }
        outcome.is_ok()
    }

    /// Whether the plugin is healthy and the seed current.
    pub async fn health(&self) -> Result<(), Unhealthy> {
        let mut health_check = self.health_check.lock().await;
        if let Some((outcome, at)) = &health_check.outcome {
            let kept = if outcome.is_ok() { HEALTHY_TTL } else { UNHEALTHY_TTL };
            if at.elapsed() < kept {
                return outcome.clone();
            }
        }
        let outcome = match self.timed("Status", self.plugin.status()).await {
            Err(status) => {
                Err(Unhealthy::NoStatus { provider: self.name.clone(), error: rpc_error(&status) })
            }
            Ok(status) => self.take(&status, &mut health_check.version).await,
        };
        health_check.outcome = Some((outcome.clone(), Instant::now()));
        outcome
    }

    async fn timed<T>(
        &self,
        method: &str,
        call: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, tonic::Status> {
        let started = Instant::now();
        let answer = call.await;
        let code = format!("{:?}", answer.as_ref().err().map_or(tonic::Code::Ok, tonic::Status::code));
        let method = format!("/v2.KeyManagementService/{method}");
        self.metrics
            .latency
            .took(&[&self.name, &method, if code == "Ok" { "OK" } else { &code }], started.elapsed());
        answer
    }

    async fn take(&self, status: &StatusResponse, version: &mut Option<String>) -> Result<(), Unhealthy> {
        let mut errors: Vec<String> = Vec::new();
        if status.healthz != "ok" {
            errors.push(format!("got unexpected healthz status: {}", status.healthz));
        }
        if !matches!(status.version.as_str(), "v2" | "v2beta1") {
            errors.push(format!("expected KMSv2 API version v2, got {}", status.version));
        } else {
            let first = version.get_or_insert_with(|| status.version.clone());
            if *first != status.version {
                errors.push(format!(
                    "KMSv2 API version should not change after the initial status response version {first}, got {}",
                    status.version
                ));
            }
        }
        let key_hash = hash(status.key_id.as_bytes());
        match key_id_problem(&status.key_id) {
            Some((code, why)) => {
                self.metrics.invalid.inc(&[&self.name, code]);
                errors.push(format!("got invalid KMSv2 KeyID hash {key_hash:?}: {why}"));
            }
            None => {
                self.metrics.status_at.set_to_now(&[&self.name, &key_hash, crate::server_id::hash()]);
                errors.extend(self.follow_key(&status.key_id).await.err().map(|e| e.to_string()));
            }
        }
        match errors.is_empty() {
            true => Ok(()),
            false => Err(Unhealthy::Faulty { provider: self.name.clone(), problems: errors }),
        }
    }

    /// Rotates the seed if the plugin's key ID has changed.
    async fn follow_key(&self, key_id: &str) -> Result<()> {
        let expires = self.clock.now() + SEED_TTL;
        let current = self.current.load_full();
        if let Some(current) = current.as_ref().filter(|c| c.object.key_id == key_id) {
            let (source, object) = (current.source.clone(), current.object.clone());
            self.current.store(Some(Arc::new(Current { source, object, expires })));
            return Ok(());
        }
        let mut seed = [0; SEED_BYTES];
        SystemRandom::new().fill(&mut seed).map_err(|_| anyhow!("no randomness"))?;
        let uid = apimachinery::names::uid();
        let request = EncryptRequest { plaintext: seed.to_vec(), uid: uid.clone() };
        let answer = self.timed("Encrypt", self.plugin.encrypt(request)).await;
        let answer = answer.map_err(|e| anyhow!("failed to encrypt DEK, error: {}", rpc_error(&e)));
        let made = answer.and_then(|answer| {
            let object = EncryptedObject {
                encrypted_data: Vec::new(),
                key_id: answer.key_id,
                encrypted_dek_source: answer.ciphertext,
                annotations: answer.annotations,
                encrypted_dek_source_type: SourceType::Seed.into(),
            };
            object.check_source()?;
            Ok(object)
        });
        let failure = |object: Option<&EncryptedObject>, why: &str| {
            let old = current.as_ref();
            anyhow!(
                "failed to rotate DEK uid={uid:?}, useSeed=true, errState={}, errGen={why}, statusKeyIDHash={:?}, \
                 encryptKeyIDHash={:?}, stateKeyIDHash={:?}, expirationTimestamp={}",
                if old.is_some() { "<nil>" } else { "got unexpected nil transformer" },
                hash(key_id.as_bytes()),
                object.map(|o| hash(o.key_id.as_bytes())).unwrap_or_default(),
                old.map(|c| hash(c.object.key_id.as_bytes())).unwrap_or_default(),
                old.map_or("0001-01-01T00:00:00Z".to_owned(), |c| rfc3339_seconds(c.expires)),
            )
        };
        let object = made.map_err(|e| failure(None, &e.to_string()))?;
        if object.key_id != key_id {
            return Err(failure(Some(&object), "<nil>"));
        }
        let source = Arc::new(Source::new(&seed, true)?);
        self.remember(source_key(&object), source.clone());
        self.current.store(Some(Arc::new(Current { source, object, expires })));
        if current.is_some() {
            self.epoch.fetch_add(1, Ordering::Release);
        }
        tracing::info!(provider = self.name, uid, "successfully rotated DEK");
        Ok(())
    }

    fn remember(&self, key: Vec<u8>, source: Arc<Source>) {
        let mut known = self.known.lock();
        if known.len() >= SOURCES_MAX {
            known.clear();
        }
        known.insert(key, source);
        self.metrics.sources.set(&[&self.name], known.len() as f64);
    }

    fn used(&self, how: &str, key_id: &str) {
        let key_hash = hash(key_id.as_bytes());
        let labels = [how, &self.name, &key_hash, crate::server_id::hash()];
        self.metrics.key_ids.inc(&labels);
        self.metrics.key_id_at.set_to_now(&labels);
    }

    /// Encrypts a value, without the prefix. The plugin is not called.
    pub fn seal(&self, value: &[u8], context: &[u8]) -> Result<Vec<u8>> {
        let current = self.current.load_full().ok_or_else(|| anyhow!("got unexpected nil transformer"))?;
        let now = self.clock.now();
        ensure!(
            now <= current.expires,
            "encryptedDEKSource with keyID hash {:?} expired at {} (current time is {})",
            hash(current.object.key_id.as_bytes()),
            rfc3339_seconds(current.expires),
            rfc3339_seconds(now)
        );
        let encrypted_data = current.source.seal(value, context)?;
        self.used("to_storage", &current.object.key_id);
        Ok(EncryptedObject { encrypted_data, ..current.object.clone() }.encode_to_vec())
    }

    /// Decrypts a value, and returns whether its encryption is stale.
    pub async fn open(&self, sealed: &[u8], context: &[u8]) -> Result<(Vec<u8>, bool), Unopened> {
        let object = EncryptedObject::decode(sealed).map_err(|e| Unopened::Wrong(e.to_string()))?;
        object.check().map_err(|e| Unopened::Wrong(e.to_string()))?;
        let key = source_key(&object);
        let known = self.known.lock().get(&key).cloned();
        let source = match known {
            Some(source) => source,
            None => {
                let source = self.decrypt_source(&object).await?;
                self.remember(key, source.clone());
                source
            }
        };
        let value =
            source.open(&object.encrypted_data, context).map_err(|e| Unopened::Wrong(e.to_string()))?;
        self.used("from_storage", &object.key_id);
        let current = self.current.load();
        let stale = current.as_ref().is_none_or(|c| {
            c.object.key_id != object.key_id
                || c.object.encrypted_dek_source_type != object.encrypted_dek_source_type
        });
        Ok((value, stale))
    }

    async fn decrypt_source(&self, object: &EncryptedObject) -> Result<Arc<Source>, Unopened> {
        let request = DecryptRequest {
            ciphertext: object.encrypted_dek_source.clone(),
            uid: apimachinery::names::uid(),
            key_id: object.key_id.clone(),
            annotations: object.annotations.clone(),
        };
        let answer = self.timed("Decrypt", self.plugin.decrypt(request)).await.map_err(|status| {
            let failure = format!("failed to decrypt DEK, error: {}", rpc_error(&status));
            match status.code() {
                tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Unknown => {
                    Unopened::NotNow(failure)
                }
                _ => Unopened::Wrong(failure),
            }
        })?;
        let is_seed = object.encrypted_dek_source_type() == SourceType::Seed;
        let source = Source::new(&answer.plaintext, is_seed).map_err(|e| Unopened::Wrong(e.to_string()))?;
        Ok(Arc::new(source))
    }
}

/// The cache key of a DEK source: everything the plugin reported of it.
fn source_key(object: &EncryptedObject) -> Vec<u8> {
    EncryptedObject { encrypted_data: Vec::new(), ..object.clone() }.encode_to_vec()
}

fn rpc_error(status: &tonic::Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn encryption_round_trips() {
        let seed = Source::new(&[7; 32], true).unwrap();
        let sealed = seed.seal(b"secret", b"/registry/secrets/a/b").unwrap();
        assert_ne!(sealed, seed.seal(b"secret", b"/registry/secrets/a/b").unwrap());
        assert_eq!(seed.open(&sealed, b"/registry/secrets/a/b").unwrap(), b"secret");
        assert!(seed.open(&sealed, b"/registry/secrets/a/c").is_err());
        assert!(Source::new(&[8; 32], true).unwrap().open(&sealed, b"/registry/secrets/a/b").is_err());
        assert!(Source::new(&[7; 31], true).is_err());
        assert!(Source::new(&[7; 31], false).is_err());
    }

    /// Made with another implementation of HKDF (RFC 5869) and AES-GCM.
    #[test]
    fn decrypts_known_ciphertexts() {
        let bytes = |hex: &str| -> Vec<u8> {
            (0..hex.len() / 2).map(|i| u8::from_str_radix(&hex[2 * i..2 * i + 2], 16).unwrap()).collect()
        };
        let sealed = bytes(
            "6465666768696a6b6c6d6e6f707172737475767778797a7b7c7d7e7f80818283000102030405060708090a0b\
             c74ba6da836aa81374ff6705306bb2939f15b74eb00ce33089d3c4d4a1d7cac9ee",
        );
        let seed: Vec<u8> = (0..32).collect();
        let opened = Source::new(&seed, true).unwrap().open(&sealed, b"/registry/secrets/default/a").unwrap();
        assert_eq!(opened, b"k8s\0 secret value");

        let long_seed: Vec<u8> = (0..100).collect();
        let sealed = bytes(
            "6465666768696a6b6c6d6e6f707172737475767778797a7b7c7d7e7f80818283000102030405060708090a0b\
             eb31b2892b61f9759b1edb4f4b969e3b7d1be95777",
        );
        assert_eq!(Source::new(&long_seed, true).unwrap().open(&sealed, b"key").unwrap(), b"value");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_fail_to_decrypt(sealed in proptest::collection::vec(any::<u8>(), 0..200)) {
            for source in [Source::new(&[7; 32], true).unwrap(), Source::new(&[7; 32], false).unwrap()] {
                prop_assert!(source.open(&sealed, b"x").is_err());
            }
        }
    }
}
