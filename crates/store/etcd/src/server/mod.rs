//! `isopod etcd`: a member as a process of its own.

mod access;
mod compaction;
mod gateway;
mod http;
mod rejection_log;
mod websocket;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ::http::header::CONTENT_TYPE;
use ::http::{Method, Request, Response, StatusCode};
use anyhow::{Context, Result, bail};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::accept::Connections;
use transport::authority::AnyAuthority;
use transport::calls::{CallQueue, WithCalls};
use transport::gather::{Gather, gathered};

pub use crate::access::Access;
pub use crate::cluster::Peering;
pub use crate::tls::Tls;
pub use compaction::Retention;

use crate::auth::Auth;
use crate::auth::token::Tokens;
use crate::cluster::Replication;
use crate::cluster::identity::Identity;
use crate::cluster::start::Start;
use crate::listener::listen;
use crate::rpc::grpc::Body;
use crate::rpc::{Limits, Member};
use crate::tls;
use crate::{Alarm, AlarmKind, Directory, Engine, Options};
use rejection_log::RejectionLog;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECTIONS_MAX: usize = 50_000;
const H2_STREAM_WINDOW: u32 = 1 << 20;
const H2_CONNECTION_WINDOW: u32 = 4 << 20;
const H2_SEND_BUFFER: usize = 1 << 20;
/// The limit on streams reset before they are accepted. A client may cancel all its requests at once; beyond this the
/// connection is closed.
const H2_GIVEN_UP_MAX: usize = 1 << 16;
/// The idle time before TCP keepalive probes start, as in etcd.
const QUIET: Duration = Duration::from_secs(30);
/// How long calls in flight may take to finish on shutdown.
const GRACE: Duration = Duration::from_secs(5);
/// Shortest lease: one and a half election timeouts of one second, rounded up.
const LEASE_SECONDS_MIN: i64 = 2;

/// Everything a member is configured with.
#[derive(Clone, Debug)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    pub sync: bool,
    pub token: String,
    pub peer_urls: Vec<String>,
    pub advertise_client_urls: Vec<String>,
    pub listen_client_urls: Vec<String>,
    pub listen_metrics_urls: Vec<String>,
    pub tls: Option<Tls>,
    pub gateway: bool,
    pub auth_token: String,
    pub auth_token_ttl: Duration,
    pub bcrypt_cost: u32,
    pub limits: Limits,
    pub retention: Retention,
    pub streams_max: u32,
    /// The HTTP/2 ping interval; if `None`, only TCP keepalive detects dead peers.
    pub keepalive_interval: Option<Duration>,
    pub keepalive_timeout: Duration,
}

impl Config {
    /// A standalone member that serves only in-process clients.
    pub fn alone(data_dir: PathBuf) -> Config {
        Config {
            name: "default".into(),
            data_dir,
            sync: true,
            token: "etcd-cluster".into(),
            peer_urls: vec!["http://localhost:2380".into()],
            advertise_client_urls: Vec::new(),
            listen_client_urls: Vec::new(),
            listen_metrics_urls: Vec::new(),
            tls: None,
            gateway: false,
            auth_token: "simple".into(),
            auth_token_ttl: Duration::from_secs(300),
            bcrypt_cost: 10,
            limits: Limits { quota_bytes: 0, ..Limits::default() },
            retention: Retention::Everything,
            streams_max: u32::MAX,
            keepalive_interval: None,
            keepalive_timeout: Duration::from_secs(20),
        }
    }
}

/// A member that listens but does not serve yet.
pub struct Prepared {
    member: Arc<Member>,
    config: Config,
    access: Arc<Access>,
    listeners: Vec<Listening>,
    replication: Arc<Replication>,
    /// Cancelled when the data directory is free.
    released: CancellationToken,
}

struct Listening {
    listener: TcpListener,
    tls: Option<tokio_rustls::TlsAcceptor>,
    /// Serves health and metrics only.
    metrics_only: bool,
}

/// Opens the data directory and the sockets. All configuration errors are reported here.
pub async fn prepare(config: Config) -> Result<Prepared> {
    prepare_member(config, Peering::default()).await
}

/// [`prepare`] for a member that may have peers.
pub async fn prepare_member(config: Config, peering: Peering) -> Result<Prepared> {
    let directory =
        Directory::open(&config.data_dir).with_context(|| format!("open {}", config.data_dir.display()))?;
    let released = directory.released();
    let given = Identity::new(
        &config.name,
        &config.token,
        config.peer_urls.clone(),
        config.advertise_client_urls.clone(),
    );
    let options = Options {
        sync: config.sync,
        quota_bytes: config.limits.quota_bytes,
        member_id: given.member_id,
        lease_ttl_seconds_min: LEASE_SECONDS_MIN,
        history_events_max: peering.history_events_max,
        frees_disk: peering.history_events_max > 0,
        patient_prefix: peering.patient_prefix,
        // etcd's request timeout.
        read_timeout: Duration::from_secs(5) + 2 * peering.election,
        ..Options::default()
    };
    let engine = Engine::open(Arc::new(directory), options).context("open the store")?;
    let access = peering.access.clone();
    let Start { identity, cluster } = Start::plan(given, &config.token, &peering, &engine).await?;
    engine.shared.member.store(identity.member_id, std::sync::atomic::Ordering::Relaxed);
    let replication = Replication::new(peering, engine.clone(), cluster.is_some()).await?;
    match &cluster {
        Some((owner, members)) => replication.begin(*owner, members, &identity).await?,
        None if Identity::read(&engine).as_ref() != Some(&identity) => {
            identity.write(&engine).await.context("write the member's record")?;
        }
        None => {}
    }
    let replication = Arc::new(replication);
    let tokens = Tokens::new(&config.auth_token, config.auth_token_ttl).context("--auth-token")?;
    let auth =
        Auth::open(engine.clone(), tokens, config.bcrypt_cost).await.context("open users and roles")?;
    let tls = match &config.tls {
        Some(tls) => Some(tokio_rustls::TlsAcceptor::from(Arc::new(tls::config(tls, &access)?))),
        None => None,
    };
    let mut listeners = Vec::new();
    let urls = config.listen_client_urls.iter().map(|url| (url, false));
    for (url, metrics_only) in urls.chain(config.listen_metrics_urls.iter().map(|url| (url, true))) {
        let tls = match url.split_once("://") {
            Some(("http", _)) => None,
            Some(("https", _)) => {
                Some(tls.clone().with_context(|| format!("{url} needs --cert-file and --key-file"))?)
            }
            _ => bail!("{url}: expected http://HOST:PORT or https://HOST:PORT"),
        };
        let authority = &url[url.find("://").map_or(0, |at| at + 3)..];
        let listener = listen(authority).await.with_context(|| format!("listen on {url}"))?;
        listeners.push(Listening { listener, tls, metrics_only });
    }
    let member = Member::new(
        engine,
        auth,
        identity,
        config.limits.clone(),
        config.data_dir.clone(),
        CancellationToken::new(),
    );
    let _ = member.replication.set(replication.clone());
    Ok(Prepared { member, config, access: Arc::new(access), listeners, replication, released })
}

impl Prepared {
    /// The client listen addresses, in the order of the URLs.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.listeners.iter().filter_map(|l| l.listener.local_addr().ok()).collect()
    }

    pub fn member(&self) -> Arc<Member> {
        self.member.clone()
    }

    /// Serves until `shutdown`, the member's removal or a fatal error of the store, then drains in-flight calls.
    pub async fn run(self, shutdown: CancellationToken) -> Result<()> {
        let Prepared { member, config, access, listeners, replication, released } = self;
        tracing::info!(
            name = %config.name,
            member = format!("{:x}", member.header.member_id),
            revision = member.engine.current_revision(),
            urls = %config.listen_client_urls.join(","),
            "serving client traffic"
        );
        let ending = member.shutdown.clone();
        let background = TaskTracker::new();
        let beside = |work: BoxFuture<'static, ()>| {
            let (engine, ending) = (member.engine.clone(), ending.clone());
            background.spawn(async move {
                if let Some(Err(panic)) =
                    ending.run_until_cancelled(AssertUnwindSafe(work).catch_unwind()).await
                {
                    engine.shared.crashed(&*panic);
                }
            });
        };
        let engine = member.engine.clone();
        beside(async move { engine.run_leases(std::future::pending()).await }.boxed());
        beside(compaction::run(member.engine.clone(), config.retention).boxed());
        beside(crate::cluster::check::run(member.engine.clone(), replication.compare()).boxed());
        let follower = member.clone();
        beside(async move { follower.follow_terms().await }.boxed());
        beside(contain_damage(member.clone()).boxed());
        // The feed ends its watches itself.
        let (feed, feed_ending) = (member.feed.clone(), ending.clone());
        background.spawn(async move { feed.run(feed_ending.cancelled_owned()).await });
        let refusals = Arc::new(RejectionLog::default());
        let accepting = TaskTracker::new();
        let connections = Arc::new(Connections::new(CONNECTIONS_MAX));
        let config = Arc::new(config);
        for listening in listeners {
            let front = Front {
                member: member.clone(),
                config: config.clone(),
                access: access.clone(),
                metrics_only: listening.metrics_only,
                refusals: refusals.clone(),
            };
            let connections = connections.clone();
            let shutdown = shutdown.clone();
            accepting.spawn(async move {
                let Listening { listener, tls, .. } = listening;
                let serve = |stream| front.clone().connection(stream, tls.clone(), shutdown.clone()).boxed();
                shutdown.run_until_cancelled(connections.accept(listener, "etcd's client port", serve)).await;
            });
        }
        accepting.close();
        let outcome = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            () = member.engine.left() => {
                tracing::error!("this etcd member has been permanently removed from the cluster; exiting");
                Ok(())
            }
            error = member.engine.failure() => Err(error),
        };
        shutdown.cancel();
        if outcome.is_ok() && member.engine.leads() && member.engine.is_replicated() {
            // Transfer leadership, so that the peers need not wait for an election timeout.
            member.hand_over().await;
        }
        ending.cancel();
        accepting.wait().await;
        connections.close(GRACE).await;
        background.close();
        background.wait().await;
        replication.stop().await;
        drop(replication);
        drop(member);
        // Wait until the data directory is unlocked, so that it can be reopened.
        if tokio::time::timeout(GRACE, released.cancelled()).await.is_err() {
            tracing::warn!("timed out waiting for etcd to release its data directory during shutdown");
        }
        outcome.context("the store has stopped")
    }
}

/// Raises the alarm when reads find damage. A damaged member gives up the lead, because the others copy the leader's
/// state.
async fn contain_damage(member: Arc<Member>) {
    let (mut found, mut leadership) = (member.engine.found_damage(), member.engine.leadership());
    loop {
        if *found.borrow_and_update() > 0 {
            let alarm = Alarm { member: member.header.member_id, kind: AlarmKind::Corrupt };
            if let Err(error) = member.raise(alarm).await {
                tracing::warn!(%error, "failed to raise etcd's CORRUPT alarm after finding damaged data");
            }
            if member.engine.is_replicated() && member.engine.leads() {
                member.hand_over().await;
            }
        }
        let changed = tokio::select! {
            changed = found.changed() => changed,
            changed = leadership.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Runs a member until `shutdown`.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<()> {
    prepare(config).await?.run(shutdown).await
}

/// [`run`] for a member that may have peers.
pub async fn run_member(config: Config, peering: Peering, shutdown: CancellationToken) -> Result<()> {
    let outcome = async { prepare_member(config, peering).await?.run(shutdown).await }.await;
    match outcome {
        Err(error) if is_damage(&error) => bail!(
            "{error:#}. If the other members have a quorum, remove this one and let it join as a new member; otherwise \
             restore a snapshot"
        ),
        outcome => outcome,
    }
}

/// Whether a member failed to start or has stopped because its files are damaged.
pub fn is_damage(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| matches!(cause.downcast_ref(), Some(storage::Error::Corrupt(_))))
}

/// The shared state for serving connections.
#[derive(Clone)]
struct Front {
    member: Arc<Member>,
    config: Arc<Config>,
    access: Arc<Access>,
    metrics_only: bool,
    refusals: Arc<RejectionLog>,
}

/// The properties of a client's connection.
#[derive(Clone, Debug, Default)]
struct Caller {
    is_secure: bool,
    /// The common name of its certificate.
    common_name: Option<Arc<str>>,
}

impl Front {
    async fn connection(
        self,
        stream: TcpStream,
        tls: Option<tokio_rustls::TlsAcceptor>,
        shutdown: CancellationToken,
    ) {
        transport::socket::tune(&stream, QUIET);
        let Some(acceptor) = tls else { return self.serve(stream, Caller::default(), shutdown).await };
        let peer = stream.peer_addr().ok();
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
            Ok(Ok(stream)) => {
                let shown =
                    stream.get_ref().1.peer_certificates().and_then(|certificates| certificates.first());
                let common_name = shown.and_then(|certificate| tls::common_name(certificate));
                self.serve(stream, Caller { is_secure: true, common_name }, shutdown).await;
            }
            Ok(Err(error)) => self.refusals.log(peer, &error),
            Err(_) => self.refusals.log(peer, &"the client did not finish the handshake in time"),
        }
    }

    async fn serve<S>(self, stream: S, caller: Caller, shutdown: CancellationToken)
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let queue = CallQueue::default();
        let mut builder = auto::Builder::new(queue.clone());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.config.streams_max)
            .initial_stream_window_size(H2_STREAM_WINDOW)
            .initial_connection_window_size(H2_CONNECTION_WINDOW)
            .max_send_buf_size(H2_SEND_BUFFER)
            .max_pending_accept_reset_streams(H2_GIVEN_UP_MAX)
            .auto_date_header(false)
            .keep_alive_interval(self.config.keepalive_interval)
            .keep_alive_timeout(self.config.keepalive_timeout);
        let service = Service { front: self, caller: Arc::new(caller) };
        let ended = gathered(Gather::new(AnyAuthority::new(stream)), |stream| async move {
            let connection = Box::pin(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
            let mut serving = WithCalls::new(connection, queue);
            tokio::select! {
                ended = &mut serving => ended,
                () = shutdown.cancelled() => {
                    serving.connection.as_mut().graceful_shutdown();
                    serving.await
                }
            }
        })
        .await;
        if let Err(error) = ended {
            tracing::debug!(%error, "connection ended");
        }
    }

    /// Plain HTTP.
    async fn plain(self, request: Request<Incoming>, caller: &Caller) -> Response<Body> {
        if !caller.is_secure
            && let Some(refusal) = access::refuse(&self.access, request.uri(), request.headers())
        {
            return refusal;
        }
        let headers = request.headers().clone();
        let access = self.access.clone();
        let mut response = match *request.method() {
            Method::OPTIONS => Response::new(Body::Empty),
            _ => self.answer(request, caller).await,
        };
        access::open(&access, &headers, &mut response);
        response
    }

    async fn answer(&self, mut request: Request<Incoming>, caller: &Caller) -> Response<Body> {
        let upgrade = websocket::is_asked_for(request.headers()).then(|| hyper::upgrade::on(&mut request));
        let (parts, body) = request.into_parts();
        let path = parts.uri.path();
        let query = parts.uri.query().unwrap_or_default();
        if let Some(response) = http::answer(&self.member, &parts.method, path, query).await {
            return response;
        }
        let path = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"));
        match path {
            Some(path) if self.config.gateway && !self.metrics_only => {
                // A client that authenticates by certificate would otherwise have a different identity here than in
                // gRPC.
                let named = caller.common_name.as_ref().is_some_and(|name| !name.is_empty());
                if named && self.member.limits.certificate_users && self.member.auth.enabled() {
                    let why = "CommonName of client sending a request against gateway will be ignored and not used as \
                               expected\n";
                    return http::text(StatusCode::BAD_REQUEST, "text/plain; charset=utf-8", why);
                }
                match upgrade {
                    Some(upgrade) => websocket::answer(&self.member, path, &parts.headers, upgrade)
                        .unwrap_or_else(|status| gateway::failed(&status)),
                    None => gateway::answer(&self.member, &parts.method, path, &parts.headers, body).await,
                }
            }
            _ => http::text(StatusCode::NOT_FOUND, "text/plain; charset=utf-8", "404 page not found\n"),
        }
    }
}

struct Service {
    front: Front,
    caller: Arc<Caller>,
}

impl hyper::service::Service<Request<Incoming>> for Service {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let is_grpc = request
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if is_grpc && !self.front.metrics_only {
            let (member, common_name) = (self.front.member.clone(), self.caller.common_name.clone());
            // Build the future inside the box: it is large and expensive to move.
            return Box::pin(async move { Ok(member.call(request, common_name).await) });
        }
        let (front, caller) = (self.front.clone(), self.caller.clone());
        Box::pin(async move { Ok(front.plain(request, &caller).await) })
    }
}
