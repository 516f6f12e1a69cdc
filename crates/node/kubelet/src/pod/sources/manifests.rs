//! Static pods: manifests in a directory or behind a URL. Each runs whether or not there is an API server; if there is
//! one, the kubelet maintains a mirror pod in it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::Informer;
use component::inotify::Watcher;
use futures::future::join_all;
use http_body_util::{BodyExt as _, Limited};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, PostParams, Preconditions};
use nix::sys::inotify::AddWatchFlags;
use outbound::{Proxy, Reuse, Trust};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::static_pod::{self, Manifest, Origin};
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::pod::Dependencies;

const MANIFEST_BYTES_MAX: u64 = 10 << 20;
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The retry interval for creating a mirror pod.
const MIRROR_RETRY: Duration = Duration::from_secs(2);
/// How long the mirrors may hold up the next reading of the manifests. Admission webhooks take up to 30 seconds.
const MIRROR_WAIT: Duration = Duration::from_secs(40);
/// How long static pods wait for the services of their environment variables. The API server may itself be a static pod.
const API_WAIT: Duration = Duration::from_secs(2);

/// Cancels `all_read` once the static pods of every source are known to the kubelet.
pub async fn run(deps: Arc<Dependencies>, pods: Informer<Pod>, all_read: CancellationToken) {
    let (path, url) = (deps.config.manifest_path.clone(), deps.config.manifest_url.clone());
    if path.is_none() && url.is_none() {
        all_read.cancel();
        return;
    }
    let watch = path.as_deref().and_then(|p| match watch(p) {
        Ok(watch) => Some(watch),
        Err(error) => {
            tracing::warn!(
                path = %p.display(),
                %error,
                "failed to watch the static pod path; polling it instead"
            );
            None
        }
    });
    let _ = tokio::time::timeout(API_WAIT, deps.services.synced()).await;
    let mut mirror_lost = deps.mirror_lost.subscribe();
    let mut known: BTreeMap<String, Arc<PodHandle>> = BTreeMap::new();
    // Manifests are reread periodically; each error is logged only once.
    let mut reported: BTreeSet<String> = BTreeSet::new();
    let (mut local, mut remote) = (Source::default(), Source::default());
    let refusals = Refusals::default();
    loop {
        let node = &deps.config.node_name;
        let mut errors = path.as_deref().map(|path| local.read(node, path)).unwrap_or_default();
        let mut found = local.pods.clone();
        if let Some(url) = &url {
            let answer = fetch(url, &deps.config.manifest_url_header).await;
            errors.extend(remote.update(node, url, answer));
            errors.extend(remote.pods.values().filter_map(|pod| add(&mut found, url, pod.clone())));
        }
        for error in errors.difference(&reported) {
            tracing::warn!("failed to load {error}");
        }
        reported = errors;
        // A manifest that states its UID keeps it when it changes. Its pod and mirror go before they are made anew.
        let wanted = found.len();
        found.retain(|uid, pod| {
            let old = known.get(uid).and_then(|handle| handle.decode());
            old.is_none_or(|old| {
                have_one_name(&old, pod) && old.spec == pod.spec && old.metadata.labels == pod.metadata.labels
            })
        });
        known.retain(|uid, handle| {
            let keep = found.contains_key(uid);
            if !keep {
                handle.set_gone();
            }
            keep
        });
        for (uid, pod) in &found {
            if known.contains_key(uid) {
                continue;
            }
            // A changed manifest yields a new pod with the same name or UID, which must wait for the old one to terminate.
            let same_name = deps
                .pods
                .list()
                .iter()
                .any(|p| p.is_static && p.name == spec::name(pod) && p.namespace == spec::namespace(pod));
            if same_name || deps.pods.get(uid).is_some() {
                continue;
            }
            let Ok(text) = serde_json::to_string(pod) else { continue };
            let Ok(encoded) = crate::pod::dependencies::encoded(&text) else { continue };
            let handle = Arc::new(PodHandle::new(Arc::new(encoded), true));
            known.insert(uid.clone(), handle.clone());
            crate::pod::worker::start(&deps, handle);
        }
        if (path.is_none() || local.is_read) && (url.is_none() || remote.is_read) {
            all_read.cancel();
        }
        let waiting = wanted > known.len();
        let mirrors = async {
            if !pods.raw().has_synced() {
                return false;
            }
            refusals.0.lock().retain(|uid, _| known.contains_key(uid));
            // At the same time, because admission may hang for one of them.
            let each = known.iter().map(|(uid, handle)| mirror(&deps, handle, &found[uid], &pods, &refusals));
            let (outcomes, ()) = tokio::join!(join_all(each), sweep(&deps, &found, &pods));
            outcomes.into_iter().all(|is_current| is_current)
        };
        let round = async {
            // The API server may hang for want of the very pod that waits, such as its store.
            let limit = if waiting { MIRROR_RETRY } else { MIRROR_WAIT };
            let Ok(is_complete) = tokio::time::timeout(limit, mirrors).await else {
                return tracing::debug!("the API server is slow to update mirror pods");
            };
            // The watch misses new links, and ends if the directory is replaced.
            let pause = if waiting || !is_complete { MIRROR_RETRY } else { deps.config.http_check_frequency };
            let _ = tokio::time::timeout(pause, mirror_lost.changed()).await;
        };
        tokio::select! {
            _ = deps.tasks.shutdown.cancelled() => return,
            _ = changed(watch.as_ref()) => {}
            _ = round => {}
        }
    }
}

fn watch(path: &Path) -> std::io::Result<Watcher> {
    if !path.exists() {
        std::fs::create_dir_all(path)?;
    }
    let flags = AddWatchFlags::IN_CLOSE_WRITE
        | AddWatchFlags::IN_MOVED_TO
        | AddWatchFlags::IN_MOVED_FROM
        | AddWatchFlags::IN_DELETE
        | AddWatchFlags::IN_ATTRIB;
    let watcher = Watcher::new()?;
    watcher.add(path, flags)?;
    Ok(watcher)
}

async fn changed(watch: Option<&Watcher>) {
    let Some(watch) = watch else { return std::future::pending().await };
    watch.changed().await;
    // Editors write in several steps.
    tokio::time::sleep(Duration::from_millis(50)).await;
}

/// Source, name, and the content or a read error.
type Text = (&'static str, String, Result<Vec<u8>, String>);

fn read_all(path: &Path) -> std::io::Result<Vec<Text>> {
    let mut files = if path.is_file() { vec![path.to_path_buf()] } else { mounts::entries(path)? };
    files.sort();
    let read = |path: &Path| -> Result<Vec<u8>, String> {
        let size = std::fs::metadata(path).map_err(|e| e.to_string())?.len();
        if size > MANIFEST_BYTES_MAX {
            return Err(format!("{size} bytes are too many for a manifest"));
        }
        std::fs::read(path).map_err(|e| e.to_string())
    };
    Ok(files
        .into_iter()
        .filter(|p| p.is_file() && !p.file_name().is_some_and(|n| n.to_string_lossy().starts_with('.')))
        .map(|p| ("file", p.to_string_lossy().into_owned(), read(&p)))
        .collect())
}

/// The pods at the path, or behind the URL.
#[derive(Default)]
struct Source {
    pods: BTreeMap<String, Pod>,
    /// Whether there has been a valid answer.
    is_read: bool,
}

impl Source {
    /// Returns the answer's errors.
    fn update(&mut self, node: &str, url: &str, answer: Result<Vec<u8>, String>) -> BTreeSet<String> {
        let (pods, errors, is_complete) = collect(node, vec![("http", url.to_owned(), answer)]);
        self.replace(pods, is_complete);
        errors
    }

    /// Returns the manifests' errors. An invalid file in a directory is skipped; a single one is an invalid answer.
    fn read(&mut self, node: &str, path: &Path) -> BTreeSet<String> {
        let (pods, mut errors, is_complete) = match read_all(path) {
            Ok(texts) => collect(node, texts),
            Err(error) => return BTreeSet::from([format!("static pods of {}: {error}", path.display())]),
        };
        let is_valid = !path.is_file() || is_complete && !pods.is_empty();
        if !is_valid && errors.is_empty() {
            errors.insert(format!("static pods of {}: the file has no pod", path.display()));
        }
        self.replace(pods, is_valid);
        errors
    }

    /// Only a valid answer removes pods, because their volumes are deleted with them.
    fn replace(&mut self, pods: BTreeMap<String, Pod>, is_valid: bool) {
        self.is_read |= is_valid;
        if is_valid || self.pods.is_empty() {
            self.pods = pods;
        }
    }
}

/// The pods of all manifests by their identity, the manifests' errors, and whether every pod could be read.
fn collect(node: &str, texts: Vec<Text>) -> (BTreeMap<String, Pod>, BTreeSet<String>, bool) {
    let mut is_complete = true;
    let (mut found, mut errors) = (BTreeMap::new(), BTreeSet::new());
    for (source, name, text) in texts {
        let manifest = match text {
            Ok(text) => static_pod::read(&text, Origin { node, source, name: &name }),
            Err(why) => Manifest { errors: vec![why], is_incomplete: true, ..Manifest::default() },
        };
        is_complete &= !manifest.is_incomplete;
        errors.extend(manifest.errors.iter().map(|why| format!("static pods of {name}: {why}")));
        errors.extend(manifest.pods.into_iter().filter_map(|pod| add(&mut found, &name, pod)));
    }
    (found, errors, is_complete)
}

fn have_one_name(a: &Pod, b: &Pod) -> bool {
    (spec::namespace(a), spec::name(a)) == (spec::namespace(b), spec::name(b))
}

/// Adds a pod of the manifest `origin`. Returns an error instead if an earlier pod has its name or UID.
fn add(found: &mut BTreeMap<String, Pod>, origin: &str, pod: Pod) -> Option<String> {
    if found.contains_key(spec::uid(&pod)) || found.values().any(|other| have_one_name(other, &pod)) {
        let (namespace, name) = (spec::namespace(&pod), spec::name(&pod));
        return Some(format!(
            "static pods of {origin}: {namespace}/{name} is ignored: an earlier manifest has its name or UID"
        ));
    }
    found.insert(spec::uid(&pod).to_owned(), pod);
    None
}

/// Over HTTPS the server's certificate must be trusted by the host, because its manifests run here as root.
async fn fetch(url: &str, headers: &[(String, String)]) -> Result<Vec<u8>, String> {
    fn text(error: impl std::fmt::Display) -> String {
        error.to_string()
    }
    let uri: http::Uri = url.parse().map_err(text)?;
    let tls = (uri.scheme_str() == Some("https")).then(|| Trust::System.tls_config());
    let tls = tls.transpose().map_err(text)?.map(Arc::new);
    let client = outbound::Client::new(outbound::Config {
        tls,
        proxy: Proxy::EnvironmentIfPublic,
        reuse: Reuse::Never,
        ..Default::default()
    });

    let mut request = http::Request::get(uri);
    for (name, value) in headers {
        request = request.header(name, value.as_bytes());
    }
    let request = request.body(outbound::Body::empty()).map_err(text)?;

    let exchange = async {
        let response = client.send(request).await.map_err(text)?;
        if response.status() != http::StatusCode::OK {
            return Err(format!("status {}", response.status()));
        }
        let body = Limited::new(response.into_body(), MANIFEST_BYTES_MAX as usize).collect().await;
        Ok(body.map_err(text)?.to_bytes().to_vec())
    };
    let late = || Err("the server did not answer in time".to_owned());
    tokio::time::timeout(FETCH_TIMEOUT, exchange).await.unwrap_or_else(|_| late())
}

/// The status code with which the API server last refused each static pod's mirror, by the pod's UID.
#[derive(Default)]
struct Refusals(Mutex<BTreeMap<String, u16>>);

impl Refusals {
    /// Whether a refusal is worth a warning. A conflict only shows that the cache is behind.
    fn is_news(&self, uid: &str, code: u16) -> bool {
        code != 409 && self.0.lock().insert(uid.to_owned(), code) != Some(code)
    }
}

/// Reconciles a static pod's mirror pod. Returns true if it is up to date.
async fn mirror(
    deps: &Dependencies,
    handle: &Arc<PodHandle>,
    pod: &Pod,
    pods: &Informer<Pod>,
    refusals: &Refusals,
) -> bool {
    let api = deps.client.namespaced::<Pod>(&handle.namespace);
    if let Some(existing) = pods.raw().get(&handle.namespace, &handle.name) {
        if super::mirrored(&existing).as_deref() == Some(&handle.uid) && !existing.attributes.deleting {
            handle.set_mirror(Some(existing));
            return true;
        }
        if is_replaceable(&existing) {
            remove_mirror(deps, &existing).await;
        }
        return false;
    }
    let mut mirror = pod.clone();
    mirror.metadata.uid = None;
    mirror.metadata.resource_version = None;
    mirror
        .metadata
        .annotations
        .get_or_insert_default()
        .insert(spec::MIRROR_ANNOTATION.into(), handle.uid.clone());
    if let Some(node) = deps.node_informer.get("", &deps.config.node_name) {
        mirror.metadata.owner_references = Some(vec![OwnerReference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: node.name().to_owned(),
            uid: node.uid().to_owned(),
            controller: Some(true),
            block_owner_deletion: None,
        }]);
    }
    match api.create(&PostParams::default(), &mirror).await {
        Ok(_) => {
            refusals.0.lock().remove(&handle.uid);
            true
        }
        Err(kube::Error::Api(status)) if refusals.is_news(&handle.uid, status.code) => {
            let (pod, namespace, error) = (&handle.name, &handle.namespace, &status.message);
            tracing::warn!(
                pod,
                namespace,
                error,
                "failed to create the mirror pod; the static pod runs, but kubectl does not show it"
            );
            false
        }
        Err(error) => {
            let text = crate::model::api_error::api_message(&error);
            tracing::debug!(pod = handle.name, error = text, "failed to create a mirror pod");
            false
        }
    }
}

/// Whether a pod that has a mirror's name may be deleted for it. An ordinary pod is a user's.
fn is_replaceable(existing: &Encoded) -> bool {
    super::mirrored(existing).is_some()
}

/// Deletes mirror pods whose static pods no longer exist.
async fn sweep(deps: &Dependencies, found: &BTreeMap<String, Pod>, pods: &Informer<Pod>) {
    let all = pods.raw().list(None);
    let stale = all.iter().filter(|pod| super::mirrored(pod).is_some_and(|uid| !found.contains_key(&uid)));
    join_all(stale.map(|pod| remove_mirror(deps, pod))).await;
}

async fn remove_mirror(deps: &Dependencies, mirror: &Encoded) {
    let api = deps.client.namespaced::<Pod>(mirror.namespace());
    // The cache may be behind, and the name taken by another pod.
    let preconditions = Some(Preconditions { uid: Some(mirror.uid().to_owned()), resource_version: None });
    let params = DeleteParams { grace_period_seconds: Some(0), preconditions, ..DeleteParams::default() };
    if let Err(error) = api.delete(mirror.name(), &params).await {
        tracing::debug!(pod = mirror.name(), %error, "failed to delete a mirror pod");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const URL: &str = "http://manifests.invalid/";

    fn list(names: &[&str]) -> Vec<u8> {
        let pod = |name: &&str| {
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
                "spec": {"containers": [{"name": "c", "image": "i"}]}})
        };
        let items: Vec<_> = names.iter().map(pod).collect();
        json!({"apiVersion": "v1", "kind": "PodList", "items": items}).to_string().into_bytes()
    }

    #[test]
    fn only_a_valid_answer_removes_the_pods_of_a_url() {
        let mut remote = Source::default();
        for (answer, pods) in [
            (Ok(list(&["a", "b"])), 2),
            (Err("status 503".to_owned()), 2),
            (Ok(b"{".to_vec()), 2),
            (Ok(list(&["a", ""])), 2),
            (Ok(list(&["a"])), 1),
            (Ok(list(&[])), 0),
        ] {
            let errors = remote.update("n", URL, answer);
            assert_eq!(remote.pods.len(), pods, "{errors:?}");
        }
    }

    #[test]
    fn the_second_file_with_a_pods_name_is_ignored_with_an_error() {
        let directory = tempfile::tempdir().unwrap();
        for file in ["web.yaml.old", "web.yaml"] {
            std::fs::write(directory.path().join(file), list(&["web"])).unwrap();
        }
        let (pods, errors, _) = collect("n", read_all(directory.path()).unwrap());
        assert_eq!((pods.len(), errors.len()), (1, 1));
        assert!(errors.iter().all(|e| e.contains("web.yaml.old: default/web-n is ignored")), "{errors:?}");
    }

    #[test]
    fn a_url_counts_as_read_from_its_first_valid_answer() {
        let mut remote = Source::default();
        let down = || Err("status 503".to_owned());
        for (answer, is_read) in
            [(down(), false), (Ok(list(&[""])), false), (Ok(list(&[])), true), (down(), true)]
        {
            let errors = remote.update("n", URL, answer);
            assert_eq!(remote.is_read, is_read, "{errors:?}");
        }
    }

    #[test]
    fn an_ordinary_pod_is_not_deleted_for_a_mirror_of_its_name() {
        for (annotations, want) in [(json!({}), false), (json!({(spec::MIRROR_ANNOTATION): "old"}), true)] {
            let pod = json!({"metadata": {"namespace": "a", "name": "p-n", "annotations": annotations}});
            let pod = Encoded::new(pod.to_string().into(), 1, |_| vec![]).unwrap();
            assert_eq!(is_replaceable(&pod), want);
        }
    }

    #[test]
    fn a_refused_mirror_is_reported_once() {
        let refusals = Refusals::default();
        let answers = [("a", 409), ("a", 403), ("a", 403), ("b", 403), ("a", 404)];
        assert_eq!(answers.map(|(uid, code)| refusals.is_news(uid, code)), [false, true, false, true, true]);
    }

    #[test]
    fn a_path_that_cannot_be_read_keeps_its_pods_and_a_missing_one_does_not() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut local) = (directory.path().join("manifests"), Source::default());
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join("web.yaml"), list(&["web"])).unwrap();
        assert_eq!((local.read("n", &path).len(), local.pods.len()), (0, 1));
        // A loop of links fails for root too, as a broken mount does.
        std::fs::rename(&path, directory.path().join("away")).unwrap();
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert_eq!((local.read("n", &path).len(), local.pods.len()), (1, 1));
        let mut restarted = Source::default();
        assert_eq!((restarted.read("n", &path).len(), restarted.is_read), (1, false));
        std::fs::remove_file(&path).unwrap();
        assert_eq!((local.read("n", &path).len(), local.pods.len()), (0, 0));
    }
}
