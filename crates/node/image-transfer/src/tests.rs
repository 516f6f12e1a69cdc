//! A real catalog and real runtimes, behind a stand-in for the API server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use client::JsonApi;
use http_body_util::Full;
use image_sources::{ImageSource, Provided};
use kubelet::ImageAccessPolicy;
use kubelet::runtime::containerd::Containerd;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio_util::io::StreamReader;

use crate::image::{Binding, Blob, Image};
use crate::protocol::{Call, Edit, PART_BYTES, Upload, catalog_path};
use crate::runtime::Runtime;
use crate::*;

const NAME: &str = "docker.io/library/web:1";

#[derive(Default)]
struct Server {
    catalog: OnceLock<Catalog>,
    holder: OnceLock<Arc<Node>>,
    is_down: AtomicBool,
    damages_blobs: AtomicBool,
}

impl Server {
    fn start() -> (Arc<Server>, TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let disk = Arc::new(etcd::Directory::open(directory.path()).unwrap());
        let store = etcd::Engine::open(disk, etcd::Options { sync: false, ..Default::default() }).unwrap();
        let server = Arc::new(Server::default());
        server.catalog.get_or_init(|| Catalog::new(Arc::new(store), server.client()));
        (server, directory)
    }

    fn client(self: &Arc<Self>) -> kube::Client {
        let server = self.clone();
        let service = tower::service_fn(move |request| {
            let server = server.clone();
            async move {
                let (code, body) = server.answer(request).await;
                http::Response::builder().status(code).body(Full::new(body))
            }
        });
        kube::Client::new(service, "default")
    }

    async fn answer(&self, request: http::Request<kube::client::Body>) -> (u16, Bytes) {
        let (head, body) = request.into_parts();
        let body = body.collect_bytes().await.unwrap();
        let node = |name| json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});

        match (head.uri.path(), self.holder.get()) {
            _ if self.is_down.load(Ordering::SeqCst) => (503, Bytes::new()),
            (CATALOG_PATH, _) => {
                match self
                    .catalog
                    .get()
                    .unwrap()
                    .answer(&head.method, head.uri.query().unwrap_or(""), &body)
                    .await
                {
                    Ok((_, body)) => (200, body),
                    Err(status) => (status.code, status.message.into()),
                }
            }
            ("/api/v1/nodes", _) => {
                (200, json!({"items": [node("holder"), node("older")]}).to_string().into())
            }
            ("/api/v1/nodes/holder/proxy/loadedImages", Some(holder)) => {
                let call = serde_json::from_slice(&body).unwrap();
                let mut answer = holder.answer(&call).await.unwrap().to_vec();
                if matches!(call, Call::Read { .. }) && self.damages_blobs.load(Ordering::SeqCst) {
                    answer[0] ^= 1;
                }
                (200, answer.into())
            }
            _ => (404, "404 page not found".into()),
        }
    }

    async fn bind(self: &Arc<Self>, image: &Image) {
        JsonApi::new(self.client())
            .post(&catalog_path(NAME), &json!(Edit::Bind(image.clone())))
            .await
            .unwrap();
    }
}

struct Machine {
    node: Arc<Node>,
    runtime: Runtime,
    containerd: Containerd,
    _directory: TempDir,
}

/// The settings of a node that uses this kubelet's own containerd.
fn config_beside(kubelet: &kubelet::Config) -> Config {
    Config {
        runtime_endpoint: kubelet.containerd.endpoint(),
        sandbox_image: kubelet.containerd.sandbox_image.clone(),
        access: kubelet.image_access.clone(),
        record_file: kubelet.root_dir.join("image_manager/loaded.json"),
    }
}

impl Machine {
    async fn start(server: &Arc<Server>) -> Option<Machine> {
        if !(prerequisites::root() && ["containerd", "ctr", "runc"].into_iter().all(prerequisites::program)) {
            return None;
        }

        let directory = tempfile::tempdir().unwrap();
        let kubelet = kubelet::Config::new("n", directory.path(), directory.path().join("run"));
        let config = Config { record_file: directory.path().join("loaded.json"), ..config_beside(&kubelet) };
        let machine = Machine {
            runtime: Runtime::new(&config.runtime_endpoint, ""),
            node: Arc::new(Node::new(config, server.client())),
            containerd: kubelet.containerd,
            _directory: directory,
        };
        machine.containerd.ensure().await.unwrap();
        Some(machine)
    }

    async fn upload(&self, archive: &Archive) -> Upload {
        let variant = archive.images[0].variants[0].clone();
        Upload { name: NAME.into(), blobs: self.runtime.missing(&variant).await.unwrap(), variant }
    }

    async fn receive(&self, archive: &Archive) {
        let upload = self.upload(archive).await;
        self.node.receive(&upload, StreamReader::new(archive.content(&upload.blobs))).await.unwrap();
    }

    async fn assert_runs(&self, archive: &Archive) {
        assert_eq!(self.node.provide(NAME, false).await, Provided::Present);
        assert_eq!(self.runtime.id(NAME).await.unwrap().unwrap(), id(archive));

        let mut ctr = cri::ctr::command(self.containerd.endpoint().trim_start_matches("unix://").as_ref());
        let names = ctr.args(["images", "list", "-q"]).output().unwrap().stdout;
        assert!(String::from_utf8_lossy(&names).contains(id(archive)), "containerd knows it by its ID too");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(pid) = self.containerd.running_pid() {
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::SIGKILL);
        }
    }
}

/// All versions share their one layer, which has two parts.
fn version(version: &str) -> Archive {
    let mut image =
        oci_image::Image::new(oci_image::RunConfig { command: vec![version.into()], ..Default::default() });
    let mut bytes = Vec::new();
    image.file("/program", 0o755, vec![1; PART_BYTES as usize]).write(NAME, &mut bytes).unwrap();
    Archive::from_stream(&bytes[..], None).unwrap()
}

fn id(archive: &Archive) -> &str {
    archive.images[0].variants[0].id()
}

fn released_binding() -> Binding {
    serde_json::from_str(include_str!("../tests/released/binding.json")).unwrap()
}

#[tokio::test]
async fn a_late_node_takes_only_the_bound_image_and_drops_the_one_that_it_replaces() {
    let (server, _store) = Server::start();
    let (Some(holder), Some(late)) = tokio::join!(Machine::start(&server), Machine::start(&server)) else {
        return;
    };
    server.holder.get_or_init(|| holder.node.clone());
    let [first, second] = ["1", "2"].map(version);
    assert_eq!(late.node.provide(NAME, false).await, Provided::Unknown);

    holder.receive(&first).await;
    server.bind(&first.images[0]).await;
    late.assert_runs(&first).await;
    assert_eq!(late.upload(&second).await.blobs.len(), 2, "only the manifest and the configuration");

    server.bind(&second.images[0]).await;
    let failure = async || format!("{:?}", late.node.provide(NAME, true).await);
    assert!(failure().await.contains("no running node has it"));
    holder.receive(&second).await;
    server.damages_blobs.store(true, Ordering::SeqCst);
    assert!(failure().await.contains("does not match its digest"));

    server.damages_blobs.store(false, Ordering::SeqCst);
    late.assert_runs(&second).await;
    assert_eq!(late.runtime.id(id(&first)).await.unwrap(), None);
}

#[tokio::test]
async fn an_unfinished_load_is_undone_and_an_import_during_an_outage_stays() {
    let (server, _store) = Server::start();
    let Some(machine) = Machine::start(&server).await else { return };
    let [first, second] = ["1", "2"].map(version);
    machine.receive(&first).await;
    server.bind(&first.images[0]).await;
    machine.assert_runs(&first).await;

    machine.receive(&second).await;
    machine.assert_runs(&first).await;

    server.is_down.store(true, Ordering::SeqCst);
    import_here(machine.containerd.endpoint().trim_start_matches("unix://").as_ref(), &second).await.unwrap();
    assert_eq!(machine.node.provide(NAME, true).await, Provided::Present);
    std::assert_matches!(machine.node.provide(NAME, false).await, Provided::Refused(_));
    assert_eq!(machine.node.provide("registry.test/other:1", false).await, Provided::Unknown);

    server.is_down.store(false, Ordering::SeqCst);
    machine.assert_runs(&second).await;
}

#[tokio::test]
async fn the_server_relays_only_the_blobs_of_loaded_images() {
    let (server, _store) = Server::start();
    let image = released_binding().image;
    server.bind(&image).await;
    let listed = &image.variants[0].layers[0].digest;
    let private = &Blob::of(b"private").digest;

    for (name, node, digest, code) in [
        (NAME, "holder", private, 403),
        ("private.test/app:1", "holder", private, 404),
        (NAME, "holder:1", listed, 400),
    ] {
        let path = format!("{}&node={node}&digest={digest}&offset=0", catalog_path(name));
        assert_eq!(JsonApi::new(server.client()).get(&path).await.unwrap_err().code(), Some(code), "{path}");
    }
}

#[tokio::test]
async fn a_node_that_must_verify_all_images_with_their_registry_takes_none() {
    let (server, directory) = Server::start();
    let image = released_binding().image;
    server.bind(&image).await;
    let kubelet = kubelet::Config::new("n", directory.path(), directory.path().join("run"));
    let node = Node::new(
        Config { access: ImageAccessPolicy::AlwaysVerify, ..config_beside(&kubelet) },
        server.client(),
    );

    let upload = Upload { name: image.name, variant: image.variants[0].clone(), blobs: Vec::new() };
    let refusal = node.receive(&upload, tokio::io::empty()).await.unwrap_err();
    assert!(refusal.to_string().contains("only from a registry"));
    assert_eq!(node.provide(NAME, false).await, Provided::Unknown);
}

#[tokio::test]
async fn an_older_agent_is_named_with_the_remedy() {
    let (server, _store) = Server::start();
    let error =
        Cluster::survey("test".into(), JsonApi::new(server.client()), None).await.err().unwrap().to_string();
    assert!(error.contains("older is left out") && error.contains("Upgrade its agent"), "{error}");
}

#[test]
fn the_released_binding_opens_whole() {
    let stored: Value = serde_json::from_str(include_str!("../tests/released/binding.json")).unwrap();
    assert_eq!(json!(released_binding()), stored);
}

#[tokio::test]
async fn of_two_loads_of_one_name_at_once_the_one_that_is_bound_last_runs() {
    let (server, _store) = Server::start();
    let Some(machine) = Machine::start(&server).await else { return };
    let [first, second] = ["1", "2"].map(version);
    machine.receive(&second).await;
    machine.receive(&first).await;

    for archive in [&first, &second] {
        server.bind(&archive.images[0]).await;
        machine.node.answer(&Call::Confirm(NAME.into())).await.unwrap();
        assert!(
            futures::FutureExt::now_or_never(machine.node.next_load()).is_some(),
            "pods hear of the load"
        );
        machine.assert_runs(archive).await;
    }
    assert_eq!(machine.runtime.id(id(&first)).await.unwrap(), None);
}

#[tokio::test]
async fn a_loaded_image_is_found_by_its_own_repository_and_digest() {
    let (server, _store) = Server::start();
    let Some(machine) = Machine::start(&server).await else { return };
    let [loaded, other] = ["1", "2"].map(version);
    machine.receive(&loaded).await;
    server.bind(&loaded.images[0]).await;

    let own = NAME.rsplit_once(':').unwrap().0;
    for (repository, archive, want) in [
        (own, &loaded, Provided::PresentAs(id(&loaded).into())),
        (own, &other, Provided::Unknown),
        ("registry.test/other", &loaded, Provided::Unknown),
    ] {
        let name = format!("{repository}@{}", archive.images[0].variants[0].manifest.digest);
        assert_eq!(machine.node.provide(&name, false).await, want, "{name}");
    }
}
