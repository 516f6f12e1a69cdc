//! Encryption at rest: a store wrapper that encrypts the values of the configured resources.

mod ciphers;
mod config;
mod kms;
mod kms_api;
mod rewrite;

pub use config::{Context, Rules, check};
pub use rewrite::Census;

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::clock::Clock;
use arc_swap::ArcSwap;
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use storage::{
    Change, Error, Event, EventBatch, KeyRange, KeyValue, LeaseId, RangeRequest, RangeResponse, Revision,
    Store, WatchStream, WriteOutcome, WriteRequest,
};

use crate::config_file::Reloads;
use crate::file_watch::FileWatch;
use crate::metrics::Families;
use crate::tasks::Tasks;

/// Values below this key are encrypted as Secrets are. The embedding program keeps their earlier values there.
pub const EARLIER_SECRETS: &str = "/registry/isopod-earlier-secrets/";

/// The prefix of all encrypted values.
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// How long newly configured KMS plugins have to become healthy.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An `apiserver.config.k8s.io/v1` EncryptionConfiguration, as YAML.
#[derive(Clone, Debug)]
pub struct Config {
    pub text: Vec<u8>,
    /// The file to watch, if automatic reload is enabled.
    pub follow: Option<PathBuf>,
    /// The configuration that Secrets were written with before. Its keys still decrypt them, and encrypt nothing.
    pub earlier: Option<Vec<u8>>,
}

impl Config {
    /// A configuration that is not reloaded.
    pub fn new(text: Vec<u8>) -> Config {
        Config { text, follow: None, earlier: None }
    }
}

/// Why a value could not be read.
#[derive(Debug)]
pub enum Unopened {
    /// Permanent: the configured providers cannot decrypt it.
    Wrong(String),
    /// Transient: a required KMS plugin is unavailable.
    NotNow(String),
}

impl From<String> for Unopened {
    fn from(why: String) -> Unopened {
        Unopened::Wrong(why)
    }
}

pub struct Encrypted {
    inner: Arc<dyn Store>,
    shared: Arc<Shared>,
}

struct Shared {
    rules: ArcSwap<Rules>,
    /// Whether automatic reload is enabled.
    follows: bool,
    /// See [`Config::earlier`].
    earlier: Option<Vec<u8>>,
    /// Keys whose values are not encrypted with the current provider and key.
    stale: Mutex<HashSet<Bytes>>,
    /// Incremented when all values become stale: on a new configuration or a KMS key rotation.
    epoch: Arc<AtomicU64>,
    /// Keys whose values were written, or found to be current, in this epoch.
    fresh: Mutex<(u64, HashSet<Bytes>)>,
    /// Shared by the writes that are under way.
    writing: tokio::sync::RwLock<()>,
    context: Context,
}

impl Encrypted {
    pub async fn new(
        inner: Arc<dyn Store>,
        config: &Config,
        clock: Clock,
        families: &Families,
    ) -> anyhow::Result<Encrypted> {
        let epoch: Arc<AtomicU64> = Arc::default();
        let context =
            Context { clock, families: families.clone(), tasks: Tasks::default(), epoch: epoch.clone() };
        let watch = config.follow.as_deref().map(FileWatch::new);
        let rules = Rules::start(&config.text, config.earlier.as_deref(), &context).await;
        let rules = rules.context("error while parsing file")?;
        let shared = Arc::new(Shared {
            rules: ArcSwap::from_pointee(rules),
            follows: watch.is_some(),
            earlier: config.earlier.clone(),
            stale: Mutex::default(),
            epoch,
            fresh: Mutex::default(),
            writing: tokio::sync::RwLock::default(),
            context,
        });
        if let Some(watch) = watch {
            shared.context.tasks.spawn(shared.clone().follow(watch, config.text.clone()));
        }
        Ok(Encrypted { inner, shared })
    }

    /// Replaces the configuration. When this returns, no write with the previous one is under way.
    pub async fn reconfigure(&self, text: &[u8]) -> anyhow::Result<()> {
        self.shared.replace(text).await
    }

    /// The health of the KMS plugins; `None` if there are none and automatic reload is off.
    pub async fn health(&self) -> Option<Result<(), UnhealthyPlugins>> {
        let rules = self.shared.rules.load_full();
        (self.shared.follows || !rules.plugins.is_empty()).then_some(())?;
        Some(health(&rules).await)
    }

    /// Whether values under this key may be encrypted.
    pub fn encrypts(&self, key: &[u8]) -> bool {
        self.shared.rules.load().of(key).is_some_and(config::Rule::has_keys)
    }

    /// Stops the background tasks.
    pub fn end(&self) {
        self.shared.context.tasks.end();
    }
}

/// A KMS plugin that failed its health check.
#[derive(Debug, thiserror::Error)]
#[error("kms-provider-{index}: {why}")]
pub struct UnhealthyPlugin {
    /// Its position in the configuration.
    pub index: usize,
    pub why: kms::Unhealthy,
}

#[derive(Debug, thiserror::Error)]
#[error("{}", crate::aggregate::aggregate(.plugins))]
pub struct UnhealthyPlugins {
    pub plugins: Vec<UnhealthyPlugin>,
}

async fn health(rules: &Rules) -> Result<(), UnhealthyPlugins> {
    let mut plugins = Vec::new();
    for (index, plugin) in rules.plugins.iter().enumerate() {
        plugins.extend(plugin.health().await.err().map(|why| UnhealthyPlugin { index, why }));
    }
    if plugins.is_empty() { Ok(()) } else { Err(UnhealthyPlugins { plugins }) }
}

impl Shared {
    /// Reloads the configuration whenever the file's content changes.
    async fn follow(self: Arc<Self>, watch: FileWatch, mut last_content: Vec<u8>) {
        let reloads = Reloads::new(
            &self.context.families,
            [
                "apiserver_encryption_config_controller_automatic_reloads_total",
                "apiserver_encryption_config_controller_automatic_reload_last_timestamp_seconds",
                "apiserver_encryption_config_controller_last_config_info",
            ],
            &last_content,
        );
        loop {
            watch.changed().await;
            let fresh = match tokio::fs::read(watch.path()).await {
                Ok(text) if text == last_content => continue,
                Ok(text) => self.replace(&text).await.map(|()| text),
                Err(error) => Err(error.into()),
            };
            match fresh {
                Ok(text) => {
                    tracing::info!("loaded a new encryption configuration");
                    reloads.succeeded(&text);
                    last_content = text;
                }
                Err(error) => {
                    let path = watch.path().display();
                    tracing::error!(
                        %path,
                        error = format!("{error:#}"),
                        "failed to reload the encryption config file; keeping the previous configuration"
                    );
                    reloads.failed();
                }
            }
        }
    }

    async fn replace(&self, text: &[u8]) -> anyhow::Result<()> {
        let rules = Rules::start(text, self.earlier.as_deref(), &self.context).await?;
        let healthy = async {
            loop {
                match health(&rules).await {
                    Ok(()) => return,
                    Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        if tokio::time::timeout(HEALTH_TIMEOUT, healthy).await.is_err() {
            let why = health(&rules).await.err().map(|why| why.to_string()).unwrap_or_default();
            anyhow::bail!(
                "health check for new transformers failed, polling error timed out waiting for the condition: {why}"
            );
        }
        self.rules.store(Arc::new(rules));
        self.epoch.fetch_add(1, Ordering::Release);
        drop(self.writing.write().await);
        Ok(())
    }

    /// Records whether a key's value has stale encryption.
    fn note(&self, key: &Bytes, is_stale: bool) {
        let mut stale = self.stale.lock();
        if is_stale {
            stale.insert(key.clone());
            return;
        }
        if !stale.is_empty() {
            stale.remove(key);
        }
        drop(stale);
        let epoch = self.epoch.load(Ordering::Acquire);
        if epoch > 0 {
            let mut fresh = self.fresh.lock();
            if fresh.0 != epoch {
                *fresh = (epoch, HashSet::new());
            }
            fresh.1.insert(key.clone());
        }
    }

    fn is_stale(&self, key: &[u8]) -> bool {
        if self.stale.lock().contains(key) {
            return true;
        }
        let epoch = self.epoch.load(Ordering::Acquire);
        if epoch == 0 || self.rules.load().of(key).is_none() {
            return false;
        }
        let fresh = self.fresh.lock();
        fresh.0 != epoch || !fresh.1.contains(key)
    }

    /// Decrypts a current value. An unreadable one becomes empty, so that it is not mistaken for the value: reads of
    /// this object fail, and all others still work.
    async fn open(&self, kv: Arc<KeyValue>) -> Result<Arc<KeyValue>, Error> {
        let rules = self.rules.load_full();
        let Some(rule) = rules.of(&kv.key) else { return Ok(kv) };
        match rule.open(&kv.value, &kv.key).await {
            Ok(opened) => {
                self.note(&kv.key, opened.stale);
                Ok(match opened.value {
                    Some(value) => Arc::new(KeyValue { value: value.into(), ..(*kv).clone() }),
                    None => kv,
                })
            }
            Err(Unopened::Wrong(why)) => {
                tracing::error!(
                    key = %String::from_utf8_lossy(&kv.key),
                    %why,
                    "failed to decrypt a stored object; check that the encryption configuration still has \
                     its key"
                );
                Ok(Arc::new(KeyValue { value: Bytes::new(), ..(*kv).clone() }))
            }
            Err(Unopened::NotNow(why)) => Err(Error::Unavailable(format!("decrypting: {why}"))),
        }
    }

    async fn open_event(&self, event: Event) -> Result<Event, Error> {
        Ok(match event {
            Event::Put { kv, previous } => {
                Event::Put { kv: self.open(kv).await?, previous: self.open_previous(previous).await? }
            }
            Event::Delete { key, revision, previous } => {
                self.stale.lock().remove(&key);
                self.fresh.lock().1.remove(&key);
                Event::Delete { key, revision, previous: self.open_previous(previous).await? }
            }
        })
    }

    async fn open_previous(&self, previous: Option<Arc<KeyValue>>) -> Result<Option<Arc<KeyValue>>, Error> {
        match previous {
            Some(kv) => self.open_old(kv).await.map(Some),
            None => Ok(None),
        }
    }

    /// Decrypts a superseded value, without tracking its staleness.
    async fn open_old(&self, kv: Arc<KeyValue>) -> Result<Arc<KeyValue>, Error> {
        let rules = self.rules.load_full();
        let Some(rule) = rules.of(&kv.key) else { return Ok(kv) };
        let value = match rule.open(&kv.value, &kv.key).await {
            Ok(opened) => opened.value,
            Err(Unopened::Wrong(_)) => Some(Vec::new()),
            Err(Unopened::NotNow(why)) => return Err(Error::Unavailable(format!("decrypting: {why}"))),
        };
        Ok(match value {
            Some(value) => Arc::new(KeyValue { value: value.into(), ..(*kv).clone() }),
            None => kv,
        })
    }
}

#[async_trait]
impl Store for Encrypted {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let (bare, now) = (request.keys_only || request.count_only, request.revision.is_none());
        let mut found = self.inner.range(request).await?;
        if !bare {
            for kv in &mut found.kvs {
                let closed = kv.clone();
                *kv =
                    if now { self.shared.open(closed).await? } else { self.shared.open_old(closed).await? };
            }
        }
        Ok(found)
    }

    async fn write(&self, mut request: WriteRequest) -> Result<WriteOutcome, Error> {
        let _writing = self.shared.writing.read().await;
        let (rules, epoch) = (self.shared.rules.load_full(), self.shared.epoch.load(Ordering::Acquire));
        let Some(rule) = rules.of(&request.key) else { return self.inner.write(request).await };
        if let Change::Put { value, .. } = &mut request.change {
            let sealed =
                rule.seal(value, &request.key).map_err(|e| Error::Unavailable(format!("encrypting: {e}")))?;
            if let Some(sealed) = sealed {
                *value = sealed.into();
            }
        }
        let key = request.key.clone();
        Ok(match self.inner.write(request).await? {
            WriteOutcome::Written { revision } => {
                // If the epoch changed during the write, the value is still stale.
                if self.shared.epoch.load(Ordering::Acquire) == epoch {
                    self.shared.note(&key, false);
                }
                WriteOutcome::Written { revision }
            }
            WriteOutcome::Unmet { current, revision } => {
                let current = match current {
                    Some(kv) => Some(self.shared.open(kv).await?),
                    None => None,
                };
                WriteOutcome::Unmet { current, revision }
            }
        })
    }

    async fn watch(&self, range: KeyRange, from: Revision) -> Result<WatchStream, Error> {
        let shared = self.shared.clone();
        let events = self.inner.watch(range, from).await?;
        Ok(Box::pin(events.then(move |batch| {
            let shared = shared.clone();
            async move {
                let EventBatch { events, revision } = batch?;
                let mut opened = Vec::with_capacity(events.len());
                for event in events {
                    opened.push(shared.open_event(event).await?);
                }
                Ok(EventBatch { events: opened, revision })
            }
        })))
    }

    async fn revision(&self) -> Result<Revision, Error> {
        self.inner.revision().await
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.inner.compact(revision).await
    }

    async fn lease_grant(&self, ttl_seconds: i64) -> Result<LeaseId, Error> {
        self.inner.lease_grant(ttl_seconds).await
    }

    async fn lease_keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        self.inner.lease_keep_alive(lease).await
    }

    async fn lease_revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.inner.lease_revoke(lease).await
    }

    async fn size_bytes(&self) -> Result<u64, Error> {
        self.inner.size_bytes().await
    }

    async fn check_health(&self) -> Result<(), Error> {
        self.inner.check_health().await
    }

    fn is_stale(&self, key: &[u8]) -> bool {
        self.shared.is_stale(key)
    }
}
