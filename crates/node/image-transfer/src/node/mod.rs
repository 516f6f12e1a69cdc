//! A node's part: keeps each loaded name at the image that the catalog binds it to. It works only when it is called.

mod records;
mod service;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use client::JsonApi;
use client::path::query_value;
use futures::StreamExt;
use hyper::body::Incoming;
use image_name::ImageName;
use image_sources::access::Policy as ImageAccessPolicy;
use image_sources::{ImageSource, Provided};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio_util::io::StreamReader;

use self::records::Records;
use crate::image::{Binding, Variant};
use crate::protocol::{self, CATALOG_PATH, Upload, catalog_path};
use crate::runtime::{CONTAINERD, Runtime};

const LOOKUP_LIMIT: Duration = Duration::from_secs(10);
/// How long a server that hangs may delay the restart of a container whose image is not known to be a loaded one.
const SHORT_LOOKUP_LIMIT: Duration = Duration::from_secs(2);
/// How long a received image waits for its load to reach the other nodes.
const HOLD_LIMIT: Duration = Duration::from_secs(3600);

pub struct Config {
    pub runtime_endpoint: String,
    /// It is never removed.
    pub sandbox_image: String,
    /// A name for which this demands a registry's consent is left to the kubelet.
    pub access: ImageAccessPolicy,
    pub record_file: PathBuf,
}

/// The kubelet's source of loaded images.
pub struct Node {
    runtime: Runtime,
    api: JsonApi,
    access: ImageAccessPolicy,
    records: Records,
    turns: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// The IDs of received images that a load may still bind, even if another load has taken their name.
    unconfirmed: Mutex<HashMap<String, Instant>>,
    /// Notified when a load has ended on this node.
    loaded: tokio::sync::Notify,
}

#[async_trait::async_trait]
impl ImageSource for Node {
    async fn provide(&self, name: &str, must_start: bool) -> Provided {
        if !self.access.opens_import(name) {
            return Provided::Unknown;
        }

        let is_known = self.keeps(name);
        let limit = if must_start && !is_known { SHORT_LOOKUP_LIMIT } else { LOOKUP_LIMIT };
        let provided = match self.api.with_timeout(limit).get_as::<Option<Binding>>(&catalog_path(name)).await
        {
            Ok(Some(binding)) => {
                self.follow(&binding).await.unwrap_or_else(|error| Provided::Refused(format!("{error:#}")))
            }
            Ok(None) if is_known => {
                self.forget(name).await;
                Provided::Unknown
            }
            Ok(None) => self.find_by_digest(name, limit).await.map_or(Provided::Unknown, Provided::PresentAs),
            Err(_) if !is_known => Provided::Unknown,
            Err(_) if must_start && self.followed(name).is_some() => Provided::Present,
            Err(error) => Provided::Refused(format!("cannot check whether it was loaded again: {error}")),
        };
        tracing::debug!(image = name, ?provided, "looked for the image among the loaded ones");
        provided
    }

    fn keeps(&self, name: &str) -> bool {
        self.records.read(|state| state.names.contains_key(name))
    }

    async fn next_load(&self) {
        self.loaded.notified().await;
    }

    async fn serve(self: Arc<Self>, request: http::Request<Incoming>) -> http::Response<Bytes> {
        service::serve(self, request).await
    }
}

impl Node {
    /// `client` has the node's identity.
    pub fn new(config: Config, client: kube::Client) -> Node {
        Node {
            runtime: Runtime::new(&config.runtime_endpoint, &config.sandbox_image),
            api: JsonApi::new(client),
            access: config.access,
            records: Records::open(config.record_file),
            turns: Mutex::default(),
            unconfirmed: Mutex::default(),
            loaded: tokio::sync::Notify::new(),
        }
    }

    fn followed(&self, name: &str) -> Option<Timestamp> {
        self.records.read(|state| state.names.get(name).copied().flatten())
    }

    async fn set_followed(&self, name: &str, loaded_at: Option<Timestamp>) {
        self.records.update(|state| _ = state.names.insert(name.to_owned(), loaded_at)).await;
    }

    async fn forget(&self, name: &str) {
        self.records.update(|state| _ = state.names.remove(name)).await;
    }

    /// Waits until nothing else changes this name, so that the replicas of a workload share one transfer.
    async fn turn(&self, name: &str) -> tokio::sync::OwnedMutexGuard<()> {
        let lock = {
            let mut turns = self.turns.lock();
            turns.retain(|_, lock| lock.strong_count() > 0);
            let lock = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(name.to_owned(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// What has the name after a binding was followed is newer than that binding: it was imported on this node alone,
    /// or the catalog was restored from a snapshot.
    async fn is_current(&self, binding: &Binding) -> Result<bool> {
        let name = &binding.image.name;
        Ok(self.followed(name) >= Some(binding.loaded_at) && self.runtime.id(name).await?.is_some())
    }

    async fn follow(&self, binding: &Binding) -> Result<Provided> {
        let name = &binding.image.name;
        if self.is_current(binding).await? {
            return Ok(Provided::Present);
        }
        if self.runtime.name().await? != CONTAINERD {
            return Ok(Provided::Unknown);
        }
        let variant = match binding.image.variant(oci_image::architecture()) {
            Err(_) if !self.keeps(name) => return Ok(Provided::Unknown),
            variant => variant?,
        };

        let _turn = self.turn(name).await;
        if self.is_current(binding).await? {
            return Ok(Provided::Present);
        }
        if self.runtime.id(name).await?.as_deref() != Some(variant.id()) {
            self.set_followed(name, None).await;
            if let Err(error) = self.fetch(name, variant).await {
                return Ok(Provided::Missing { id: variant.id().to_owned(), why: format!("{error:#}") });
            }
        }

        self.set_followed(name, Some(binding.loaded_at)).await;
        self.unconfirmed.lock().remove(variant.id());
        Ok(Provided::Present)
    }

    /// For `repository@digest`, brings the loaded image of that repository with that manifest here. Returns its ID.
    async fn find_by_digest(&self, name: &str, limit: Duration) -> Option<String> {
        let (repository, digest) = name.split_once('@')?;
        let bindings: Vec<Binding> = self.api.with_timeout(limit).get_as(CATALOG_PATH).await.ok()?;

        for binding in &bindings {
            if ImageName::new(&binding.image.name).repository() == repository
                && let Ok(variant) = binding.image.variant(oci_image::architecture())
                && variant.manifest.digest.as_str() == digest
                && matches!(self.follow(binding).await, Ok(Provided::Present))
            {
                return Some(variant.id().to_owned());
            }
        }
        None
    }

    async fn fetch(&self, name: &str, variant: &Variant) -> Result<()> {
        let blobs = self.runtime.missing(variant).await?;
        let upload = Upload { name: name.to_owned(), variant: variant.clone(), blobs };
        // The image that loses the name here may be that of a load in progress, so it is not released.
        if upload.blobs.is_empty() {
            return self.install(&upload, tokio::io::empty()).await;
        }

        let holders = format!("{}&architecture={}", catalog_path(name), query_value(&variant.architecture));
        let holders: Vec<String> = self.api.get_as(&holders).await.context("look for nodes that have it")?;
        let mut failure = anyhow!("no running node has it");
        for holder in holders {
            match self.install(&upload, self.download(&upload, &holder)).await {
                Ok(()) => {
                    tracing::info!(image = name, from = holder, "fetched a loaded image");
                    self.release_replaced(name).await;
                    return Ok(());
                }
                Err(error) => failure = error.context(format!("fetch it from {holder}")),
            }
            tracing::warn!(image = name, error = format!("{failure:#}"), "failed to fetch a loaded image");
        }
        Err(failure)
    }

    fn download(&self, upload: &Upload, holder: &str) -> impl AsyncRead + Unpin + use<> {
        let api = self.api.clone();
        let source = format!("{}&node={}", catalog_path(&upload.name), query_value(holder));
        let parts =
            futures::stream::iter(protocol::parts(upload.blobs.clone())).then(move |(blob, offset)| {
                let api = api.clone();
                let path = format!("{source}&digest={}&offset={offset}", blob.digest);
                async move {
                    let body = api.stream(&path).await.map_err(std::io::Error::other)?;
                    body.collect_bytes().await.map_err(std::io::Error::other)
                }
            });
        StreamReader::new(parts.boxed())
    }

    async fn install(&self, upload: &Upload, content: impl AsyncRead + Unpin) -> Result<()> {
        if let Some(id) = self.runtime.id(&upload.name).await?.filter(|id| id != upload.variant.id()) {
            self.records
                .update(|state| _ = state.replaced.entry(upload.name.clone()).or_default().insert(id))
                .await;
        }
        self.runtime.install(upload, content).await
    }

    /// Removes the unused images that had this name, or a name that has been deleted since.
    async fn release_replaced(&self, name: &str) {
        let mut replaced = self.records.read(|state| state.replaced.clone());
        replaced.retain(|former, _| former == name || !self.keeps(former));
        self.unconfirmed.lock().retain(|_, since| since.elapsed() < HOLD_LIMIT);

        for (former, mut ids) in replaced {
            ids.retain(|id| !self.unconfirmed.lock().contains_key(id));
            let mut released = Vec::new();
            for id in ids {
                match self.runtime.release(&id).await {
                    Ok(is_released) => released.extend(is_released.then_some(id)),
                    Err(error) => tracing::warn!(image = id, %error, "failed to remove a replaced image"),
                }
            }

            let updating = self.records.update(|state| {
                state.replaced.entry(former).or_default().retain(|id| !released.contains(id));
                state.replaced.retain(|_, ids| !ids.is_empty());
            });
            updating.await;
        }
    }
}
