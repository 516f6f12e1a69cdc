//! A server's configuration and an S3 service, for tests.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};

use fixtures::{Failure, Hiccups};
use membership::Settings;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::config::Config;
use crate::flags::SnapshotFlags;

pub const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
pub const NO_ENCRYPTION: &str = r#"{"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
    "resources": [{"resources": ["secrets"], "providers": [{"identity": {}}]}]}"#;

pub fn flags_of(line: &str) -> SnapshotFlags {
    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        flags: SnapshotFlags,
    }

    <Line as clap::Parser>::parse_from(std::iter::once("isopod").chain(line.split_whitespace())).flags
}

pub fn settings(pairs: &[(&str, &str)]) -> Settings {
    pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

/// A single server on the host `n`.
pub fn machine(data_dir: &Path) -> Config {
    Config {
        flags: flags_of(""),
        data_dir: data_dir.to_owned(),
        kubeconfig: data_dir.join("kubeconfig"),
        version: "1.0.0".into(),
        is_on_trial: false,
        token: None,
        token_file: None,
        backup_password_file: None,
        node_name: "n".into(),
        has_node_name_flag: false,
        tls_san: Vec::new(),
        is_replicated: false,
        has_external_datastore: false,
        encryption_provider_config: None,
        fixed_flags: settings(&[("service-cidr", "10.96.0.0/16"), ("cluster-domain", "cluster.local")]),
        shared_flags: settings(&[("disable", "")]),
        check_flags: |flags| {
            anyhow::ensure!(flags["service-cidr"].contains('/'));
            Ok(())
        },
        managed_encryption: |_| Ok(NO_ENCRYPTION.into()),
    }
}

pub fn response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} Status\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

pub fn error_response(status: u16, code: &str) -> String {
    response(status, &format!("<Error><Code>{code}</Code></Error>"))
}

/// An HTTP server on loopback that records its requests.
pub struct MockService {
    pub address: SocketAddr,
    /// A request that fails in one is not recorded, and uses up no response.
    pub hiccups: Hiccups,
    requests: Arc<Mutex<Vec<String>>>,
}

impl MockService {
    /// Gives the responses in order, and then repeats the last. An empty response closes the connection.
    pub async fn start(responses: &[&str]) -> MockService {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hiccups = Hiccups::from_environment();
        let service = MockService {
            address: listener.local_addr().unwrap(),
            hiccups: hiccups.clone(),
            requests: Arc::default(),
        };
        let responses: Vec<String> = responses.iter().map(ToString::to_string).collect();
        let requests = service.requests.clone();

        tokio::spawn(async move {
            for response in responses.iter().chain(responses.last().into_iter().cycle()) {
                let (mut stream, request) = next_request(&listener, &hiccups).await;
                requests.lock().unwrap().push(request);
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        service
    }

    /// The flags, other than `--s3`, for the bucket `b` of this service.
    pub fn flags(&self) -> String {
        format!(
            "--s3-bucket b --s3-insecure --s3-endpoint {} --s3-access-key a --s3-secret-key s",
            self.address
        )
    }

    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}

/// Returns the first request that does not fail in a hiccup, with its connection.
async fn next_request(listener: &TcpListener, hiccups: &Hiccups) -> (BufReader<TcpStream>, String) {
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let request = read_request(&mut stream).await;

        // A repetition has a new signature, so its text does not identify it. But it is always the next request.
        match hiccups.before("S3").await {
            None => return (stream, request),
            Some(Failure::Status(status)) => stream.write_all(response(status, "").as_bytes()).await.unwrap(),
            Some(Failure::NoAnswer) => {}
        }
    }
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> String {
    let mut head = String::new();
    while stream.read_line(&mut head).await.unwrap() > 2 {}

    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await.unwrap();
    format!("{head}{}", String::from_utf8_lossy(&body))
}
