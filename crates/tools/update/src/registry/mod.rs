//! Asks registries whether a tag still points to the images that run, and which other tags there are.
//!
//! A tag that has not moved costs one HEAD request, which Docker Hub does not count as a pull. An index also gets a new
//! digest when only another platform's image changes, so indexes whose digests differ are read and compared.
//! The images' version labels are read only if the tag has moved, and only once for each image.

mod endpoints;
mod session;
mod tags;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use application::image_version::Label;
use application::newer_tags::is_version;
use bytes::Bytes;
pub use cri::api::AuthConfig as Login;
use futures::{StreamExt, stream};
use http::{Method, Response, StatusCode};
use image_sources::{DockerConfig, Registries};
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use self::session::{FailingHosts, Session, header};
pub use self::tags::TagList;
use crate::labels::version_in;
use crate::reference::Tag;

/// How many tags of one registry are asked about at once.
const TAGS_AT_ONCE: usize = 4;
const REGISTRIES_AT_ONCE: usize = 32;
/// The time limit for reading one image's version label. An image whose label was not read is shown by its digest.
const LABEL_TIMEOUT: Duration = Duration::from_secs(15);

/// The mirrors, TLS settings and logins with which this machine's node reaches registries. The default is empty, for a
/// machine without a node.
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

/// An image that a pod runs, on a node of one architecture.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Running {
    pub digest: String,
    /// The CPU architecture of the node that runs the image, such as `amd64`. `None` if it is not known.
    pub architecture: Option<String>,
}

/// Everything that is needed to ask a registry about one tag, gathered from all workloads that use the tag.
#[derive(Default)]
pub struct Query {
    /// The registry logins of each Kubernetes namespace that uses the tag, by the namespace's name. A namespace without
    /// logins has an empty entry.
    pub logins: BTreeMap<String, Vec<Login>>,
    /// The images that pods run under this tag, to be compared with the tag's present image. Empty if only the
    /// repository's other tags are wanted.
    pub running: BTreeSet<Running>,
    /// The digests of the images whose version labels are known already, and need not be downloaded.
    pub labelled: BTreeSet<String>,
}

/// A registry's answer about a tag: the image that the tag points to now, and which running images differ from it.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The digest that the tag points to now.
    pub digest: String,
    /// The running images that differ from the tag's present image for their architecture.
    pub outdated: BTreeSet<Running>,
    /// The version labels that were read, of the outdated images and of the tag's present image. Empty if no running
    /// image is outdated.
    pub labels: Vec<Label>,
}

/// For each image tag whose registry was asked to which digest the tag points now: that digest and the running images
/// that differ from it, or the text of the error that prevented an answer.
pub type Answers = BTreeMap<Tag, Result<Answer, String>>;

/// All tags that a registry lists for an image repository, by repository and Kubernetes namespace. Each namespace has
/// its own entry, because its registry logins decide what it may see.
pub type TagLists = BTreeMap<ListKey, Arc<TagList>>;

/// The key of a list of image tags: a repository in a registry, and a Kubernetes namespace that uses an image from it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListKey {
    pub namespace: String,
    /// The repository with its registry, such as `docker.io/library/nginx`.
    pub repository: String,
}

/// Asks the registries where each tag points now. Skips the queries that have no running images.
pub async fn ask(settings: &NodeSettings, queries: &BTreeMap<Tag, Query>) -> Answers {
    // Requests for labels record their failures separately, so that a rate limit on them leaves no image unchecked.
    let (hosts, label_hosts) = (&FailingHosts::default(), &FailingHosts::default());

    let wanted = queries.iter().filter(|(_, query)| !query.running.is_empty());
    let asking = wanted.map(|(tag, query)| {
        let question = async move |mut session: Session<'_>, logins: &[Login]| {
            let head = session.open(logins).await?;
            let (mut answer, images) = compare(&session, tag, &head, &query.running).await?;
            answer.labels = read_labels(&session.noting_failures_in(label_hosts), tag, query, &images).await;
            Ok(answer)
        };
        let mut logins = Vec::new();
        add_logins(&mut logins, query.logins.values().flatten());
        let answer =
            async move { (tag.clone(), ask_endpoints(settings, hosts, tag, &logins, question).await) };
        (tag, answer)
    });
    run_queued_by_registry(asking).await.into_iter().collect()
}

/// Lists all tags of each repository from which a tag that names a version is in use. A namespace's list is requested
/// with its own logins and the node's, never with those of another namespace, because its users can read the result.
/// Namespaces with the same logins share one request.
pub async fn list_tags(settings: &NodeSettings, queries: &BTreeMap<Tag, Query>) -> TagLists {
    let hosts = &FailingHosts::default();
    let listing = list_requests(queries).into_iter().map(|ListRequest { tag, logins, keys }| {
        let question =
            async |mut session: Session<'_>, logins: &[Login]| tags::list(&mut session, logins).await;
        let lists = async move {
            let list = ask_endpoints(settings, hosts, tag, &logins, question).await;
            let list =
                Arc::new(list.unwrap_or_else(|reason| TagList { tags: Vec::new(), problem: Some(reason) }));
            keys.into_iter().map(|key| (key, list.clone())).collect::<Vec<_>>()
        };
        (tag, lists)
    });
    run_queued_by_registry(listing).await.into_iter().flatten().collect()
}

/// One request for a repository's tags, shared by the namespaces that have exactly these logins.
struct ListRequest<'a> {
    /// Any tag of the repository.
    tag: &'a Tag,
    logins: Vec<Login>,
    keys: Vec<ListKey>,
}

/// Groups the queries for tags that name a version into one request for a list of tags per repository and set of
/// logins.
fn list_requests(queries: &BTreeMap<Tag, Query>) -> Vec<ListRequest<'_>> {
    let mut wanted: BTreeMap<ListKey, (&Tag, Vec<Login>)> = BTreeMap::new();
    for (tag, query) in queries.iter().filter(|(tag, _)| is_version(&tag.tag)) {
        for (namespace, own) in &query.logins {
            let key = ListKey { namespace: namespace.clone(), repository: tag.repository_name() };
            add_logins(&mut wanted.entry(key).or_insert((tag, Vec::new())).1, own);
        }
    }

    let mut requests: Vec<ListRequest<'_>> = Vec::new();
    for (key, (tag, logins)) in wanted {
        match requests
            .iter_mut()
            .find(|same| same.keys[0].repository == key.repository && same.logins == logins)
        {
            Some(same) => same.keys.push(key),
            None => requests.push(ListRequest { tag, logins, keys: vec![key] }),
        }
    }
    requests
}

/// Appends the `new` logins that are not among the `known` ones.
pub fn add_logins<'a>(known: &mut Vec<Login>, new: impl IntoIterator<Item = &'a Login>) {
    for login in new {
        if !known.contains(login) {
            known.push(login.clone());
        }
    }
}

/// Runs the requests concurrently, and returns their results in any order. Each request comes with the tag that it is
/// about. Each registry has its own queue, so that a failing registry delays no other.
async fn run_queued_by_registry<'a, F: Future>(
    requests: impl Iterator<Item = (&'a Tag, F)>,
) -> Vec<F::Output> {
    let mut queues: BTreeMap<&str, Vec<F>> = BTreeMap::new();
    for (tag, request) in requests {
        queues.entry(&tag.registry).or_default().push(request);
    }

    let queues = queues
        .into_values()
        .map(|queue| stream::iter(queue).buffer_unordered(TAGS_AT_ONCE).collect::<Vec<_>>());
    stream::iter(queues).buffer_unordered(REGISTRIES_AT_ONCE).concat().await
}

/// Runs `question`, a series of registry requests, against each endpoint (mirror or the registry itself) of the tag's
/// registry in turn, until one succeeds. `question` gets `own_logins`, those of the tag's users, followed by the node's
/// logins. If all endpoints fail, returns the error of the first, which is the administrator's first choice.
async fn ask_endpoints<'a, T>(
    settings: &NodeSettings,
    hosts: &'a FailingHosts,
    tag: &'a Tag,
    own_logins: &[Login],
    question: impl AsyncFn(Session<'a>, &[Login]) -> Result<T>,
) -> Result<T, String> {
    let endpoints = endpoints::of_registry(settings.hosts_dir.as_deref(), &tag.registry);
    let mut first_error = None;

    for endpoint in endpoints.map_err(|error| format!("{error:#}"))? {
        let host = endpoint.host.clone();
        let mut logins = own_logins.to_vec();
        logins.extend(settings.docker_config.logins(&tag.to_string()));
        logins.extend(settings.registries.login(&host));

        match async { question(Session::new(endpoint, tag, hosts)?, &logins).await }.await {
            Ok(answer) => return Ok(answer),
            Err(error) => first_error = first_error.or(Some(format!("{host}: {error:#}"))),
        }
    }
    Err(first_error.unwrap_or_else(|| format!("no endpoint of {} may resolve tags", tag.registry)))
}

/// An image whose version label is wanted: an outdated image, or the image that would replace it.
struct ComparedImage {
    /// The digest of the image's index, or of its manifest if it has no index.
    digest: String,
    /// The digest of the image's manifest for the node's architecture.
    manifest: String,
    /// The annotations that the image's index has for that manifest. Null if there are none.
    annotations: Value,
}

/// Compares the `running` images with the image that the tag points to, whose HEAD response is `head`. Returns the
/// tag's digest and which running images are outdated, still without version labels. The second value has the images
/// whose labels are to be read: the outdated ones and their replacements.
async fn compare(
    session: &Session<'_>,
    tag: &Tag,
    head: &Response<Bytes>,
    running: &BTreeSet<Running>,
) -> Result<(Answer, Vec<ComparedImage>)> {
    let digest = match header(head, "docker-content-digest") {
        "" => format!("sha256:{}", hex::encode(Sha256::digest(download_manifest(session, &tag.tag).await?))),
        digest => digest.to_owned(),
    };
    ensure!(is_digest(&digest), "its answer has no SHA-256 digest");

    let others: Vec<&Running> = running.iter().filter(|image| image.digest != digest).collect();
    let mut answer = Answer { digest, outdated: BTreeSet::new(), labels: Vec::new() };
    let mut differing = Vec::new();
    if others.is_empty() {
        return Ok((answer, differing));
    }

    let newest = Manifest::read(session, &answer.digest, head).await?;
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
        if !is_same_image(&offered, &present.images_for(architecture)) {
            answer.outdated.insert(image.clone());
            differing.extend(present.image_for(&image.digest, architecture));
            differing.extend(newest.image_for(&answer.digest, architecture));
        }
    }
    Ok((answer, differing))
}

/// Whether `text` is `sha256:` and 64 hexadecimal digits.
fn is_digest(text: &str) -> bool {
    let is_hash = |hash: &str| hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    text.strip_prefix("sha256:").is_some_and(is_hash)
}

/// Reads the version label of each image. A version among an index's annotations is preferred, because it costs no
/// further request. Leaves out the labels that cannot be read, and downloads none that the query knows already.
async fn read_labels(
    session: &Session<'_>,
    tag: &Tag,
    query: &Query,
    images: &[ComparedImage],
) -> Vec<Label> {
    let mut labels: Vec<Label> = Vec::new();
    for ComparedImage { digest, manifest, annotations } in images {
        let mut version = version_in(annotations, &tag.repository);
        if labels.iter().any(|label| label.digest == *digest)
            || version.is_none() && query.labelled.contains(digest)
        {
            continue;
        }

        if version.is_none() {
            let reading = tokio::time::timeout(LABEL_TIMEOUT, read_configuration(session, manifest));
            let Ok(Ok(configuration)) = reading.await else { continue };
            version = version_in(&configuration["config"]["Labels"], &tag.repository);
        }
        labels.push(Label { digest: digest.clone(), version });
    }
    labels
}

/// Downloads the configuration of the image whose manifest has the digest `manifest`.
async fn read_configuration(session: &Session<'_>, manifest: &str) -> Result<Value> {
    ensure!(is_digest(manifest), "its index has an invalid digest");
    let manifest: Value = serde_json::from_slice(&download_manifest(session, manifest).await?)?;
    let digest = manifest["config"]["digest"].as_str().filter(|digest| is_digest(digest));
    let digest = digest.context("the manifest names no configuration")?;

    let response = session.get(session.url(&format!("blobs/{digest}"))?).await?.response;
    ensure!(response.status().is_success(), "it answers {} for a configuration", response.status());
    Ok(serde_json::from_slice(response.body())?)
}

/// Whether the registry's (`offered`) and the running (`present`) manifest digests stand for the same image. A subset
/// counts as the same: one side may be an index with several variants of an architecture, and the other side one of
/// those variants.
fn is_same_image(offered: &BTreeSet<&str>, present: &BTreeSet<&str>) -> bool {
    !present.is_empty() && (present.is_subset(offered) || offered.is_subset(present))
}

/// Downloads a manifest or an index. `reference` is a tag or a digest.
async fn download_manifest(session: &Session<'_>, reference: &str) -> Result<Bytes> {
    let response = session.manifest(Method::GET, reference).await?;
    ensure!(response.status().is_success(), "it answers {} for a manifest", response.status());
    Ok(response.into_body())
}

/// What a digest or a tag points to in a registry.
enum Manifest {
    /// A single image, with the digest of its manifest.
    Image(String),
    /// An index, with an entry for each platform's image.
    Index(Vec<IndexEntry>),
}

#[derive(Deserialize)]
struct IndexEntry {
    digest: String,
    platform: Option<Platform>,
    #[serde(default)]
    annotations: Value,
}

#[derive(Deserialize)]
struct Platform {
    os: String,
    architecture: String,
}

impl Manifest {
    /// Finds out from the HEAD response `head` whether `digest` is a single image or an index. Only an index is
    /// downloaded.
    async fn read(session: &Session<'_>, digest: &str, head: &Response<Bytes>) -> Result<Manifest> {
        let media_type = header(head, "content-type");
        if !media_type.contains("image.index") && !media_type.contains("manifest.list") {
            return Ok(Manifest::Image(digest.to_owned()));
        }

        #[derive(Deserialize)]
        struct Index {
            manifests: Vec<IndexEntry>,
        }
        let index: Index =
            serde_json::from_slice(&download_manifest(session, digest).await?).context("read an index")?;
        Ok(Manifest::Index(index.manifests))
    }

    /// Returns the first image that a node of this architecture could run, or `None` if there is no such image.
    /// `digest` is the digest of `self`.
    fn image_for(&self, digest: &str, architecture: Option<&str>) -> Option<ComparedImage> {
        let manifest = self.images_for(architecture).pop_first()?;
        let annotations = match self {
            Manifest::Image(_) => Value::Null,
            Manifest::Index(entries) => {
                entries.iter().find(|entry| entry.digest == manifest)?.annotations.clone()
            }
        };
        Some(ComparedImage { digest: digest.to_owned(), manifest: manifest.to_owned(), annotations })
    }

    /// Returns the manifest digests of the Linux images that a node of this architecture could run. `None` stands for
    /// any architecture. A single image always counts.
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
