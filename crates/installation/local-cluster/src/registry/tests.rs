use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::store::Digest;
use super::*;

struct Served {
    address: SocketAddr,
    _server: JoinSet<()>,
    _directory: tempfile::TempDir,
}

impl Served {
    async fn start() -> Served {
        let directory = tempfile::tempdir().unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let access = Access::Administrators { user: Some(nix::unistd::geteuid().as_raw()), kubeconfig: None };

        let mut server = JoinSet::new();
        server.spawn(
            Arc::new(Registry::open(directory.path().join("r"), Default::default()).unwrap())
                .serve(listener, access),
        );
        Served { address, _server: server, _directory: directory }
    }

    /// The whole response to a request such as `GET /v2/`.
    async fn ask(&self, request: &str, body: &str) -> String {
        self.ask_with("Host: localhost:1", request, body).await
    }

    async fn ask_with(&self, headers: &str, request: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let fixed =
            format!("Connection: close\r\nContent-Type: a/manifest\r\nContent-Length: {}", body.len());
        stream
            .write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n{fixed}\r\n\r\n{body}").as_bytes())
            .await
            .unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Begins an upload, and returns its path.
    async fn begin_upload(&self) -> String {
        let response = self.ask("POST /v2/team/web/blobs/uploads/", "").await;
        response.lines().find_map(|line| line.strip_prefix("location: ")).expect(&response).to_owned()
    }
}

fn digest(content: &str) -> String {
    Digest::of(content.as_bytes()).unwrap().to_string()
}

fn manifest_of(layer: &str) -> String {
    json!({"schemaVersion": 2, "layers": [{"digest": digest(layer)}]}).to_string()
}

#[track_caller]
fn assert_has(response: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| response.contains(part)), "expected {parts:?} in {response}");
}

#[tokio::test]
async fn an_image_that_is_pushed_in_chunks_is_pulled_by_tag_and_by_digest() {
    let registry = Served::start().await;
    let (upload, manifest) = (registry.begin_upload().await, manifest_of("layer"));

    assert_has(&registry.ask(&format!("PATCH {upload}"), "lay").await, &[" 202 ", "range: 0-2"]);
    assert_has(&registry.ask(&format!("PUT {upload}?digest={}", digest("layer")), "er").await, &[" 201 "]);
    assert_has(
        &registry.ask("PUT /v2/team/web/manifests/v1", &manifest).await,
        &[" 201 ", &digest(&manifest)],
    );

    for reference in ["v1".to_owned(), digest(&manifest)] {
        let response = registry.ask(&format!("GET /v2/team/web/manifests/{reference}"), "").await;
        assert_has(&response, &[" 200 ", "content-type: a/manifest", &manifest]);
    }
    assert!(
        registry.ask(&format!("GET /v2/team/web/blobs/{}", digest("layer")), "").await.ends_with("\r\nlayer")
    );
    assert_has(
        &registry.ask(&format!("HEAD /v2/a/blobs/{}", digest("layer")), "").await,
        &["content-length: 5"],
    );
    assert_has(&registry.ask("GET /v2/team/web/tags/list", "").await, &[r#"["v1"]"#]);
    assert_has(&registry.ask("GET /v2/team/manifests/v1", "").await, &[" 404 ", "MANIFEST_UNKNOWN"]);
}

#[tokio::test]
async fn nothing_incomplete_or_misnamed_is_stored() {
    let registry = Served::start().await;
    let upload = registry.begin_upload().await;

    let skipping =
        registry.ask_with("Host: localhost\r\nContent-Range: 3-4", &format!("PATCH {upload}"), "er").await;
    assert_has(&skipping, &[" 416 "]);
    assert_has(
        &registry.ask(&format!("PUT {upload}?digest={}", digest("layer")), "other").await,
        &["DIGEST_INVALID"],
    );
    assert_has(&registry.ask(&format!("GET /v2/a/blobs/{}", digest("layer")), "").await, &[" 404 "]);
    assert_has(
        &registry.ask("PUT /v2/a/manifests/v1", &manifest_of("layer")).await,
        &["MANIFEST_BLOB_UNKNOWN"],
    );
    for path in ["/v2/../manifests/v1", "/v2/a/manifests/..", "/v2/manifests/v1"] {
        assert_has(&registry.ask(&format!("PUT {path}"), r#"{"schemaVersion": 2}"#).await, &["NAME_INVALID"]);
    }
}

#[tokio::test]
async fn a_request_for_another_host_is_denied() {
    let registry = Served::start().await;

    assert_has(&registry.ask_with("Host: site.example:5001", "GET /v2/", "").await, &[" 403 "]);
    assert_has(&registry.ask_with("Host: 127.0.0.1:5001", "GET /v2/", "").await, &[" 200 "]);
}

#[test]
fn a_registry_whose_port_is_taken_moves_and_keeps_its_images_names() {
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other.local_addr().unwrap().port();
    let mut plan = Plan { registry_port: Some(taken), ..Plan::default() };
    let running = plan.clone();

    choose_port(&mut plan, WantedPort::Free, Some(&running)).unwrap();
    assert_eq!(plan, running);
    choose_port(&mut plan, WantedPort::Exactly(taken), None).unwrap_err();

    choose_port(&mut plan, WantedPort::Free, None).unwrap();
    assert!(plan.registry_port.is_some_and(|port| port != taken));
    assert_eq!(plan.former_registry_ports, [taken]);
}
