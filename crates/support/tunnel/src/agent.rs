//! The agent's end: keeps a tunnel open to every server, and joins its streams to the kubelet.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use backoff::Backoff;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::rt::Executor as _;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::protocol::{
    CONNECTION_WINDOW, KUBELET, PATH, PING_INTERVAL, PING_TIMEOUT, PROTOCOL, STREAM_WINDOW, STREAMS_MAX,
};
use crate::tasks::Tasks;

/// The wide jitter spreads the TLS handshakes of all agents after a server's restart.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10)).with_jitter(1.0);
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a replaced tunnel still takes new streams, while its successor is being opened.
const HANDOVER: Duration = Duration::from_secs(5);

/// The URL of each server, and a client of it that has the node's certificate.
pub type Servers = Vec<(String, kube::Client)>;

/// The settings of an agent's tunnels.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Where the kubelet listens. A tunnel leads nowhere else.
    pub kubelet: SocketAddr,
}

/// Keeps a tunnel open to each of `servers` until `shutdown`. When they change, as they do with a renewed certificate,
/// new tunnels take over, and the old ones close after their last stream.
pub async fn run(
    config: Config,
    mut servers: watch::Receiver<Servers>,
    shutdown: CancellationToken,
) -> Result<()> {
    let (tasks, _guard) = Tasks::new();
    loop {
        let replaced = CancellationToken::new();
        let current = servers.borrow_and_update().clone();
        for (url, client) in current {
            tasks.execute(keep_open(config, url, client, replaced.clone()));
        }

        let Some(changed) = shutdown.run_until_cancelled(servers.changed()).await else { return Ok(()) };
        changed.context("follow the list of servers")?;
        replaced.cancel();
    }
}

async fn keep_open(config: Config, server: String, client: kube::Client, replaced: CancellationToken) {
    let mut delays = RETRY.delays();
    let mut last_failure = String::new();

    while let Some(opened) = replaced.run_until_cancelled(open(&client)).await {
        match opened {
            Ok(connection) => {
                tracing::info!(server, "opened a tunnel for requests to the kubelet");
                last_failure.clear();

                let began = Instant::now();
                if let Err(error) = serve(config, TokioIo::new(connection), &replaced).await
                    && !replaced.is_cancelled()
                {
                    tracing::info!(server, %error, "the tunnel broke");
                }
                if began.elapsed() > RETRY.max {
                    delays.reset();
                }
            }
            Err(error) => {
                let failure = format!("{error:#}");
                if failure != last_failure {
                    tracing::info!(server, "cannot open a tunnel yet: {failure}");
                }
                last_failure = failure;
            }
        }
        replaced.run_until_cancelled(sleep(delays.next_delay())).await;
    }
}

async fn open(client: &kube::Client) -> Result<Upgraded> {
    let request = Request::get(PATH)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, PROTOCOL)
        .body(kube::client::Body::empty())?;
    let response =
        timeout(OPEN_TIMEOUT, client.send(request)).await.context("the server does not answer")??;

    match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => Ok(hyper::upgrade::on(response).await?),
        status @ (StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) => {
            bail!("the server answered {status}, as those of earlier releases do")
        }
        status => bail!("the server answered {status}"),
    }
}

/// Answers a server's requests until the connection ends.
pub(crate) async fn serve(
    config: Config,
    connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    replaced: &CancellationToken,
) -> hyper::Result<()> {
    let (tasks, _guard) = Tasks::new();
    let mut builder = Builder::new(tasks.clone());
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);

    let service = service_fn(move |request: Request<Incoming>| {
        let tasks = tasks.clone();
        async move {
            let mut response = Response::new(Empty::<Bytes>::new());
            *response.status_mut() = join_to_kubelet(config, request, tasks).await;
            Ok::<_, Infallible>(response)
        }
    });
    let mut serving = pin!(builder.serve_connection(TokioIo::new(connection), service));

    let handed_over = async {
        replaced.cancelled().await;
        sleep(HANDOVER).await;
    };
    tokio::select! {
        outcome = serving.as_mut() => return outcome,
        () = handed_over => {}
    }
    serving.as_mut().graceful_shutdown();
    serving.await
}

async fn join_to_kubelet(config: Config, request: Request<Incoming>, tasks: Tasks) -> StatusCode {
    let destination = request.uri().authority().map(|authority| authority.as_str());
    if request.method() != Method::CONNECT || destination != Some(KUBELET) {
        return StatusCode::FORBIDDEN;
    }

    let kubelet = match TcpStream::connect(config.kubelet).await {
        Ok(kubelet) => kubelet,
        Err(error) => {
            tracing::debug!(address = %config.kubelet, %error, "failed to connect a tunnel to the kubelet");
            return StatusCode::BAD_GATEWAY;
        }
    };
    // The socket still works if this option fails.
    let _ = kubelet.set_nodelay(true);

    tasks.execute(async move {
        if let Ok(stream) = hyper::upgrade::on(request).await {
            transport::relay::relay(TokioIo::new(stream), kubelet).await;
        }
    });
    StatusCode::OK
}
