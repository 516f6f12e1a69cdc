//! Loads a directory of CRDs, one per manifest, into the API server: `cargo run -p kube-apiserver --example definitions
//! -- DIR` creates them and reports memory and times; `… -- --dry-run DIR` prints each response as a line of JSON, to
//! compare with those of another API server.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use apimachinery::user::UserInfo;
use etcd::{Directory, Engine, Options};
use http::{Method, Request, Response};
use kube_apiserver::{Body, Handle};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(tracing::Level::WARN).init();
    let mut args: Vec<String> = std::env::args().skip(1).collect();
    let dry_run = args.first().is_some_and(|a| a == "--dry-run");
    args.drain(..usize::from(dry_run));
    let [directory] = args.as_slice() else { anyhow::bail!("usage: definitions [--dry-run] DIR") };
    let mut files: Vec<PathBuf> =
        std::fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<_>>()?;
    files.sort();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async { if dry_run { check(&files).await } else { measure(&files).await } })
}

struct Server {
    handle: Handle,
    stop: CancellationToken,
    running: JoinHandle<anyhow::Result<()>>,
}

impl Server {
    async fn start(data: &Path) -> anyhow::Result<Server> {
        let engine = Engine::open(Arc::new(Directory::open(data)?), Options::default())?;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()])?.self_signed(&key)?;
        let mut config = kube_apiserver::Config::new(
            Arc::new(engine),
            certificate.pem().into_bytes(),
            key.serialize_pem().into_bytes(),
        );
        config.bind_address = IpAddr::from([127, 0, 0, 1]);
        config.secure_port = 0;
        config.security.service_account_signing_key =
            Some(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem().into_bytes());
        config.security.advertise_address = IpAddr::from([192, 0, 2, 1]);
        let (handle, prepared) = kube_apiserver::prepare(config).await?;
        let stop = CancellationToken::new();
        let running = tokio::spawn(prepared.run(stop.clone()));
        handle.ready().await;
        Ok(Server { handle, stop, running })
    }

    async fn end(self) -> anyhow::Result<()> {
        self.stop.cancel();
        self.running.await?
    }

    async fn call(&self, request: Request<Body>) -> Response<Body> {
        self.handle.call(request, UserInfo::new("admin", &["system:masters"])).await
    }

    async fn get(&self, path: &str) -> anyhow::Result<(u16, usize)> {
        let request = Request::get(path).header("Accept-Encoding", "gzip").body(Body::Empty)?;
        let response = self.call(request).await;
        let code = response.status().as_u16();
        Ok((code, response.into_body().collect(usize::MAX).await.map_err(|e| anyhow::anyhow!("{e}"))?.len()))
    }

    /// Creates the CRD in a file. Returns the response and its warnings.
    async fn create(&self, file: &Path, query: &str) -> anyhow::Result<(Value, Vec<String>)> {
        let json = file.extension().is_some_and(|e| e == "json");
        let request = Request::builder()
            .method(Method::POST)
            .uri(format!("{DEFINITIONS}{query}"))
            .header("Content-Type", if json { "application/json" } else { "application/yaml" })
            .header("Accept", "application/json")
            .body(std::fs::read(file)?.into())?;
        let response = self.call(request).await;
        let warnings = response.headers().get_all("warning").iter();
        let warnings = warnings.map(|w| String::from_utf8_lossy(w.as_bytes()).into_owned()).collect();
        let body = response.into_body().collect(usize::MAX).await.map_err(|e| anyhow::anyhow!("{e}"))?;
        Ok((serde_json::from_slice(&body)?, warnings))
    }
}

async fn check(files: &[PathBuf]) -> anyhow::Result<()> {
    let data = tempfile::tempdir()?;
    let server = Server::start(data.path()).await?;
    for file in files {
        let (answer, warnings) = server.create(file, "?dryRun=All").await?;
        let status = Some(answer).filter(|a| a["kind"] == "Status");
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        println!("{}", json!({"file": name, "status": status, "warnings": warnings}));
    }
    server.end().await
}

/// Resident memory in MB.
fn resident() -> anyhow::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line =
        status.lines().find_map(|l| l.strip_prefix("VmRSS:")).context("no VmRSS in /proc/self/status")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? / 1024)
}

async fn report(what: &str, since: Instant) -> anyhow::Result<()> {
    let took = since.elapsed();
    tokio::time::sleep(Duration::from_secs(2)).await;
    println!("{what}: {:.2} s, {} MB resident", took.as_secs_f64(), resident()?);
    Ok(())
}

async fn measure(files: &[PathBuf]) -> anyhow::Result<()> {
    let data = tempfile::tempdir()?;
    let start = Instant::now();
    let server = Server::start(data.path()).await?;
    report("start of an empty server", start).await?;
    let start = Instant::now();
    let mut created = 0;
    for file in files {
        let (answer, _) = server.create(file, "").await?;
        if answer["kind"] == "Status" {
            println!("{}: {}", file.display(), answer["message"]);
        } else {
            created += 1;
        }
    }
    report(&format!("{created} definitions created"), start).await?;
    documents(&server).await?;
    server.end().await?;
    let start = Instant::now();
    let server = Server::start(data.path()).await?;
    report("start with them", start).await?;
    documents(&server).await?;
    server.end().await
}

async fn documents(server: &Server) -> anyhow::Result<()> {
    for path in ["/openapi/v2", "/openapi/v2", "/openapi/v3", "/apis"] {
        let start = Instant::now();
        let (code, length) = server.get(path).await?;
        report(&format!("{path}: {code}, {length} bytes"), start).await?;
    }
    Ok(())
}
