//! Asks registries whether a tag still points to the images that run.
//!
//! A tag that has not moved costs one HEAD request, which Docker Hub does not count as a pull. An index also gets a new
//! digest when only another platform's image changes, so indexes whose digests differ are read and compared.

mod endpoints;
mod session;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use futures::StreamExt;
use http::{Method, Response, StatusCode};
use kubelet::DockerConfig;
pub use kubelet::cri::api::AuthConfig as Login;
use kubelet::runtime::containerd::Registries;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use self::session::{FailingHosts, Session, header};
use crate::reference::Tag;

const TAGS_AT_ONCE: usize = 4;

/// What the node on this machine knows about registries. The default is for a machine without one.
#[derive(Default)]
pub struct NodeSettings {
    /// containerd's directory with a `hosts.toml` for each registry.
    hosts_dir: Option<PathBuf>,
    registries: Registries,
    docker_config: DockerConfig,
}

impl NodeSettings {
    /// Reads the settings of the node with this data directory and `registries.yaml`.
    pub fn read(data_dir: &Path, registries_file: Option<&Path>) -> Result<NodeSettings> {
        let read = |path: &Path| {
            let text = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
            Registries::read(&text).with_context(|| format!("in {}", path.display()))
        };

        Ok(NodeSettings {
            hosts_dir: Some(data_dir.join("containerd/registries")),
            registries: registries_file.map(read).transpose()?.unwrap_or_default(),
            docker_config: DockerConfig::of_node(&data_dir.join("kubelet")),
        })
    }
}

/// An image that runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Running {
    pub digest: String,
    /// That of its node. `None` if it is not known.
    pub architecture: Option<String>,
}

/// All that the cluster wants to know about one tag.
#[derive(Default)]
pub struct Query {
    pub logins: Vec<Login>,
    pub running: BTreeSet<Running>,
}

/// Where a tag points now.
#[derive(Clone, Debug)]
pub struct Answer {
    pub digest: String,
    /// Those of the running images that differ from it.
    pub outdated: BTreeSet<Running>,
}

/// For each tag, the answer or why there is none.
pub type Answers = BTreeMap<Tag, Result<Answer, String>>;

pub async fn ask(settings: &NodeSettings, queries: &BTreeMap<Tag, Query>) -> Answers {
    let hosts = &FailingHosts::default();
    let asking = queries.iter().map(|(tag, query)| async move {
        let answer = ask_endpoints(settings, hosts, tag, query).await;
        (tag.clone(), answer.map_err(|error| format!("{error:#}")))
    });
    futures::stream::iter(asking).buffer_unordered(TAGS_AT_ONCE).collect().await
}

/// The error is that of the first endpoint, which is the one that the administrator has chosen.
async fn ask_endpoints(
    settings: &NodeSettings,
    hosts: &FailingHosts,
    tag: &Tag,
    query: &Query,
) -> Result<Answer> {
    let mut first_error = None;
    for endpoint in endpoints::of_registry(settings.hosts_dir.as_deref(), &tag.registry)? {
        let host = endpoint.host.clone();
        let mut logins = query.logins.clone();
        logins.extend(settings.docker_config.logins(&tag.to_string()));
        logins.extend(settings.registries.login(&host));

        let asking = async {
            let mut session = Session::new(endpoint, tag, hosts)?;
            let head = session.open(&logins).await?;
            compare(&session, tag, &head, &query.running).await
        };
        match asking.await {
            Ok(answer) => return Ok(answer),
            Err(error) => first_error = first_error.or(Some(error.context(host))),
        }
    }
    Err(first_error.unwrap_or_else(|| anyhow!("no endpoint of {} may resolve tags", tag.registry)))
}

async fn compare(
    session: &Session<'_>,
    tag: &Tag,
    head: &Response<Bytes>,
    running: &BTreeSet<Running>,
) -> Result<Answer> {
    let digest = match header(head, "docker-content-digest") {
        "" => format!("sha256:{:x}", Sha256::digest(read(session, &tag.tag).await?)),
        digest => digest.to_owned(),
    };
    let is_hash = |hash: &str| hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    ensure!(digest.strip_prefix("sha256:").is_some_and(is_hash), "its answer has no SHA-256 digest");

    let others: Vec<&Running> = running.iter().filter(|image| image.digest != digest).collect();
    let mut outdated = BTreeSet::new();
    if others.is_empty() {
        return Ok(Answer { digest, outdated });
    }

    let newest = Manifest::read(session, &digest, head).await?;
    for image in others {
        let head = session.manifest(Method::HEAD, &image.digest).await?;
        let present = match head.status() {
            StatusCode::OK => Manifest::read(session, &image.digest, &head).await?,
            StatusCode::NOT_FOUND => Manifest::Image(image.digest.clone()),
            status => anyhow::bail!("it answers {status} for the image that runs"),
        };

        let architecture = image.architecture.as_deref();
        let offered = newest.images_for(architecture);
        ensure!(!offered.is_empty(), "the tag has no image for {}", architecture.unwrap_or("Linux"));
        if !is_same(&offered, &present.images_for(architecture)) {
            outdated.insert(image.clone());
        }
    }
    Ok(Answer { digest, outdated })
}

/// One side may be an index with several variants of an architecture, and the other one of those images.
fn is_same(offered: &BTreeSet<&str>, present: &BTreeSet<&str>) -> bool {
    !present.is_empty() && (present.is_subset(offered) || offered.is_subset(present))
}

async fn read(session: &Session<'_>, reference: &str) -> Result<Bytes> {
    let response = session.manifest(Method::GET, reference).await?;
    ensure!(response.status().is_success(), "it answers {} for a manifest", response.status());
    Ok(response.into_body())
}

enum Manifest {
    /// Its digest.
    Image(String),
    Index(Vec<IndexEntry>),
}

#[derive(Deserialize)]
struct IndexEntry {
    digest: String,
    platform: Option<Platform>,
}

#[derive(Deserialize)]
struct Platform {
    os: String,
    architecture: String,
}

impl Manifest {
    /// Downloads only an index.
    async fn read(session: &Session<'_>, digest: &str, head: &Response<Bytes>) -> Result<Manifest> {
        let media_type = header(head, "content-type");
        if !media_type.contains("image.index") && !media_type.contains("manifest.list") {
            return Ok(Manifest::Image(digest.to_owned()));
        }

        #[derive(Deserialize)]
        struct Index {
            manifests: Vec<IndexEntry>,
        }
        let index: Index = serde_json::from_slice(&read(session, digest).await?).context("read an index")?;
        Ok(Manifest::Index(index.manifests))
    }

    /// The digests of the images that a node of this architecture could run.
    fn images_for(&self, architecture: Option<&str>) -> BTreeSet<&str> {
        let fits = |platform: &Platform| {
            platform.os == "linux" && architecture.is_none_or(|wanted| wanted == platform.architecture)
        };

        match self {
            Manifest::Image(digest) => [digest.as_str()].into(),
            Manifest::Index(entries) => {
                let fitting = entries.iter().filter(|entry| entry.platform.as_ref().is_none_or(fits));
                fitting.map(|entry| entry.digest.as_str()).collect()
            }
        }
    }
}
