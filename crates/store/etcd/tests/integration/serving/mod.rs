//! A member in this process, and plain HTTP to it.

use std::net::SocketAddr;
use std::path::Path;

use etcd::flags::Flags;
use etcd::server;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

#[derive(clap::Parser)]
pub struct Arguments {
    #[command(flatten)]
    pub flags: Flags,
}

pub struct Running {
    pub address: SocketAddr,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<anyhow::Result<()>>,
}

impl Running {
    pub async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.unwrap().unwrap();
    }
}

/// Flags of a member at `scheme://127.0.0.1` and any port.
pub fn flags(data_dir: &Path, scheme: &str, more: &[&str]) -> Flags {
    use clap::Parser;
    let url = format!("{scheme}://127.0.0.1:0");
    let mut arguments = vec!["etcd", "--data-dir", data_dir.to_str().unwrap(), "--bcrypt-cost=4"];
    arguments.extend(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    arguments.extend(more);
    Arguments::parse_from(arguments).flags
}

pub async fn start(data_dir: &Path, more: &[&str]) -> Running {
    serve(&flags(data_dir, "http", more)).await
}

pub async fn serve(flags: &Flags) -> Running {
    let (config, peering) = flags.member().unwrap();
    let prepared = server::prepare_member(config, peering).await.unwrap();
    let (address, shutdown) = (prepared.addresses()[0], CancellationToken::new());
    let task = tokio::spawn(prepared.run(shutdown.clone()));
    Running { address, shutdown, task }
}

/// A request, its headers given as lines, and the whole answer.
pub async fn raw(address: SocketAddr, request: &str, headers: &str, body: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let length = body.len();
    let head = format!(
        "{request} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n"
    );
    stream.write_all(format!("{head}{body}").as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// The body that answers a call of the JSON gateway.
pub async fn call(address: SocketAddr, token: &str, path: &str, body: &str) -> String {
    let headers = if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
    let answer = raw(address, &format!("POST /v3/{path}"), &headers, body).await;
    answer.split_once("\r\n\r\n").unwrap().1.to_owned()
}
