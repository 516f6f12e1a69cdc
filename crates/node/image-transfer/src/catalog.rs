//! The servers' part: which image each loaded name means, and the relay of blobs between nodes.
//!
//! The bindings are keys of the store, not API objects, so that no role for a namespace or a resource reaches them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::status::Status;
use bytes::Bytes;
use client::JsonApi;
use futures::StreamExt;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use serde_json::json;
use storage::{Change, Expect, KeyRange, RangeRequest, Store, WriteOutcome, WriteRequest};

use crate::image::{Binding, Image, Variant, full_name};
use crate::protocol::{self, Call, Edit, STALL_LIMIT};

const PREFIX: &str = "/registry/isopod-images/";
const PROBE_LIMIT: Duration = Duration::from_secs(10);
const PROBES_AT_ONCE: usize = 16;
const HOLDERS_MAX: usize = 3;

type Result<T> = std::result::Result<T, Status>;

/// Answers [`CATALOG_PATH`](crate::CATALOG_PATH). The API server must let only administrators post there.
///
/// | query of a GET | answer |
/// | --- | --- |
/// | none | all bindings |
/// | `name` | its binding, or null |
/// | `name`, `architecture` | some nodes that have all its blobs |
/// | `name`, `node`, `digest`, `offset` | a part of one of its blobs, from that node |
pub struct Catalog {
    store: Arc<dyn Store>,
    nodes: Mutex<Option<JsonApi>>,
}

impl Catalog {
    /// `admin` is the client with which it reaches the nodes.
    pub fn new(store: Arc<dyn Store>, admin: kube::Client) -> Catalog {
        Catalog { store, nodes: Mutex::new(Some(JsonApi::new(admin))) }
    }

    /// Drops the client. One that calls the API server in this process would keep that server and its store open.
    pub fn close(&self) {
        self.nodes.lock().take();
    }

    /// Returns a content type and a body.
    pub async fn answer(&self, method: &Method, query: &str, body: &[u8]) -> Result<(&'static str, Bytes)> {
        let query: BTreeMap<String, String> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let [name, architecture, node, digest, offset] = ["name", "architecture", "node", "digest", "offset"]
            .map(|key| query.get(key).map(String::as_str));

        let answer = match (method, name, architecture, node.zip(digest).zip(offset)) {
            (&Method::POST, name, None, None) => {
                let edit: Edit = serde_json::from_slice(body).map_err(bad_request)?;
                if edit.name() != name {
                    return Err(bad_request("the query and the body name different images"));
                }
                self.edit(edit).await?;
                json!(null)
            }
            (&Method::GET, None, None, None) => json!(self.all().await?),
            (&Method::GET, Some(name), None, None) => json!(self.find(name).await?),
            (&Method::GET, Some(name), Some(architecture), None) => {
                let image = self.image(name).await?;
                json!(self.holders(image.variant(architecture).map_err(bad_request)?).await?)
            }
            (&Method::GET, Some(name), None, Some(((node, digest), offset))) => {
                let part = self.relay(name, node, digest, offset.parse().map_err(bad_request)?).await?;
                return Ok(("application/octet-stream", part));
            }
            _ => return Err(Status::no_such_method()),
        };
        Ok(("application/json", answer.to_string().into()))
    }

    async fn read(&self, range: KeyRange) -> Result<Vec<Binding>> {
        let found = self.store.range(RangeRequest::new(range)).await.map_err(Status::internal)?;
        found
            .kvs
            .iter()
            .map(|stored| serde_json::from_slice(&stored.value).map_err(Status::internal))
            .collect()
    }

    async fn all(&self) -> Result<Vec<Binding>> {
        self.read(KeyRange::prefix(PREFIX)).await
    }

    async fn find(&self, name: &str) -> Result<Option<Binding>> {
        Ok(self.read(KeyRange::key(key(name))).await?.pop())
    }

    async fn image(&self, name: &str) -> Result<Image> {
        Ok(self.find(name).await?.ok_or_else(|| Status::not_found("loaded image", "", name))?.image)
    }

    async fn edit(&self, edit: Edit) -> Result<()> {
        match edit {
            Edit::Nothing => Ok(()),
            Edit::Bind(image) => self.bind(image).await,
            Edit::Unbind(name) => {
                let request =
                    WriteRequest { key: key(&name), expect: Expect::Anything, change: Change::Delete };
                self.store.write(request).await.map_err(Status::internal)?;
                tracing::info!(image = name, "an image is being deleted from the cluster");
                Ok(())
            }
        }
    }

    async fn bind(&self, image: Image) -> Result<()> {
        let name = image.name.clone();
        if full_name(&name).map_err(bad_request)? != name || image.variants.is_empty() {
            return Err(bad_request("an image needs its full name and at least one variant"));
        }

        let mut binding = Binding { image, loaded_at: Timestamp::now() };
        let mut expect = Expect::Absent;
        for _ in 0..10 {
            let change = Change::Put { value: json!(binding).to_string().into(), lease: 0 };
            let written = self.store.write(WriteRequest { key: key(&name), expect, change }).await;
            let WriteOutcome::Unmet { current, .. } = written.map_err(Status::internal)? else {
                tracing::info!(image = name, id = binding.image.variants[0].id(), "an image was loaded");
                return Ok(());
            };

            expect =
                current.as_ref().map_or(Expect::Absent, |current| Expect::ModRevision(current.mod_revision));
            if let Some(earlier) =
                current.and_then(|current| serde_json::from_slice::<Binding>(&current.value).ok())
            {
                binding.loaded_at = binding.loaded_at.max(earlier.loaded_at + SignedDuration::from_millis(1));
            }
        }
        Err(Status::conflict("loaded image", "", &name, "others are loading it too"))
    }

    fn api(&self) -> Result<JsonApi> {
        self.nodes.lock().clone().ok_or_else(|| Status::service_unavailable("the server is stopping"))
    }

    async fn holders(&self, variant: &Variant) -> Result<Vec<String>> {
        let api = &self.api()?;
        let mut nodes = protocol::nodes(api).await.map_err(Status::internal)?;
        nodes.retain(|(_, is_ready)| *is_ready);
        // This spreads the load, and gets a retry past nodes whose blobs are damaged.
        nodes.shuffle(&mut rand::rng());

        let call = &Call::Missing(variant.clone());
        let probes = futures::stream::iter(nodes).map(|(node, _)| async move {
            let missing = protocol::call(api, &node, call, PROBE_LIMIT).await;
            missing.is_ok_and(|missing| missing == "[]").then_some(node)
        });
        Ok(probes.buffered(PROBES_AT_ONCE).filter_map(std::future::ready).take(HOLDERS_MAX).collect().await)
    }

    async fn relay(&self, name: &str, node: &str, digest: &str, offset: u64) -> Result<Bytes> {
        // The node's other blobs may come from a private registry.
        let image = self.image(name).await?;
        let blob = image.variants.iter().flat_map(Variant::blobs).find(|blob| blob.digest.as_str() == digest);
        let blob =
            blob.ok_or_else(|| Status::forbidden("blob", "", digest, format!("it is no part of {name}")))?;
        // The proxy would take `NODE:PORT` for another service of that machine.
        if node.contains(':') {
            return Err(bad_request(format!("{node:?} is not the name of a node")));
        }

        let call = Call::Read { digest: blob.digest.clone(), offset };
        let part = protocol::call(&self.api()?, node, &call, STALL_LIMIT).await;
        part.map_err(|error| Status::internal(format!("{error:#}")))
    }
}

fn key(name: &str) -> Bytes {
    format!("{PREFIX}{name}").into()
}

fn bad_request(why: impl std::fmt::Display) -> Status {
    Status::bad_request(why.to_string())
}
