//! The HTTP and HTTPS listeners.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::StartHandshake;
use tokio_util::sync::CancellationToken;
use transport::relay::drain_and_close;

use crate::config::client_certificates::Presented;
use crate::config::entry::Entry;
use crate::config::settings::within;
use crate::confined::batching::Batched;
use crate::confined::connections::Activity;
use crate::confined::escaping::Escaping;
use crate::confined::handshake::{self, Plan};
use crate::confined::limits::{self, HANDSHAKE_WITHIN, STALLED_MAX};
use crate::confined::protocols::{End, Visitor};
use crate::confined::proxy::{Proxy, client_ip};
use crate::confined::proxy_protocol;
use crate::confined::socket::{Socket, Stream};
use crate::confined::streams::splice;
use crate::confined::workers::Workers;

/// How long a peer may be silent before a keepalive ping is sent.
const QUIET: Duration = Duration::from_secs(60);
/// How long requests may take to finish on shutdown.
const DRAIN: Duration = Duration::from_secs(60);
/// How long a connection stays open for a last request on shutdown. To close it at once would fail one that is on its way.
const LINGER: Duration = Duration::from_secs(5);
/// How long a client may go on sending after the last response. Closing earlier resets the connection, and a client that
/// reads only after its upload would never see why it was refused.
const REFUSED_UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Listens on all addresses, of both families where the machine has them.
pub async fn bind(port: u16) -> io::Result<TcpListener> {
    match privsep::listen_tcp((Ipv6Addr::UNSPECIFIED, port).into()).await {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            privsep::listen_tcp((Ipv4Addr::UNSPECIFIED, port).into()).await
        }
        outcome => outcome,
    }
}

/// Serves until `shutdown`, then drains in-flight requests.
pub async fn serve(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    https_port: u16,
    workers: Arc<Workers>,
    shutdown: CancellationToken,
) {
    let mut connections = JoinSet::new();
    let mut roll_call = privsep::RollCall::join();
    loop {
        tokio::select! {
            () = shutdown.cancelled() => break,
            () = roll_call.answer() => {}
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => {
                let started = async || {
                    let (stream, peer) = accepted?;
                    io::Result::Ok((stream.into_std()?, peer, workers.least_busy().await?))
                };
                let outcome = started().await;
                roll_call.record_accept(outcome.is_ok());
                let Ok((stream, peer, worker)) = outcome else {
                    // Most likely out of file descriptors: wait for some to be closed.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                };
                // A token is locked whenever its task is polled, so threads must not share one.
                let (tls, proxy, shutdown) = (tls.clone(), worker.proxy.clone(), shutdown.child_token());
                workers.connections.admit(limits::connections_max(), |activity| {
                    let serving = async move {
                        if let Ok(mut stream) = TcpStream::from_std(stream)
                            && let Ok(entry) = entry(&mut stream, peer, tls.is_some(), https_port, &proxy).await
                        {
                            let _ = connection(stream, entry, tls, proxy, activity, shutdown).await;
                        }
                    };
                    connections.spawn_on(serving, &worker.runtime)
                });
            }
        }
    }
    drop(listener);
    drop(roll_call);
    let _ = tokio::time::timeout(DRAIN, async { while connections.join_next().await.is_some() {} }).await;
    connections.shutdown().await;
}

/// Sets a new connection up, and finds out whom it is from.
async fn entry(
    stream: &mut TcpStream,
    peer: SocketAddr,
    secure: bool,
    https_port: u16,
    proxy: &Proxy,
) -> io::Result<Entry> {
    transport::socket::tune(stream, QUIET);
    let _ = SockRef::from(&*stream).set_tcp_user_timeout(Some(STALLED_MAX));
    let client = client_ip(peer);
    let port = stream.local_addr().map(|own| own.port()).unwrap_or_default();
    let original = original_destination(stream, client);
    let entry = |client: IpAddr| Entry::new(client.to_canonical(), secure, port, original, https_port);
    let settings = proxy.tables.settings.load_full();
    if settings.proxy_protocol
        && within(&settings.trusted_proxies, client)
        && let Some((client, port)) =
            timeout(HANDSHAKE_WITHIN, Box::pin(proxy_protocol::read(stream))).await??
    {
        return Ok(Entry { client_port: port.into(), ..entry(client) });
    }
    Ok(entry(client))
}

pub async fn connection(
    stream: TcpStream,
    mut entry: Entry,
    tls: Option<TlsAcceptor>,
    proxy: Arc<Proxy>,
    activity: Arc<Activity>,
    shutdown: CancellationToken,
) -> io::Result<()> {
    entry.socket = Some(stream.as_raw_fd());

    // Boxed, so that an idle connection does not keep the memory of its handshake.
    if let Some(stream) = Box::pin(open(stream, &mut entry, tls, &proxy, &activity)).await? {
        requests(stream, Arc::new(entry), proxy, activity, shutdown).await;
    }
    Ok(())
}

/// Returns the stream if it carries requests for this proxy. Any other is passed on until it ends.
async fn open(
    mut stream: TcpStream,
    entry: &mut Entry,
    tls: Option<TlsAcceptor>,
    proxy: &Proxy,
    activity: &Arc<Activity>,
) -> io::Result<Option<Box<dyn Stream>>> {
    // A connection that is passed on counts as a request under way, and is not closed to make room.
    let busy = || Activity::begin_request(&Arc::downgrade(activity));
    let Some(tls) = tls else {
        match handshake::plan_plain(&proxy.tables, entry) {
            Plan::Requests(_) => return Ok(Some(Box::new(Socket::new(stream)))),
            Plan::Pass(backend, _) => {
                let _busy = busy();
                Box::pin(splice(proxy, stream, &[], &backend, backend.tls.as_ref())).await?;
            }
            Plan::Terminate(_) | Plan::Close => {}
        }
        return Ok(None);
    };
    let deadline = tokio::time::Instant::now() + HANDSHAKE_WITHIN;
    let (hello, read) = tokio::time::timeout_at(deadline, Box::pin(handshake::hello(&mut stream))).await??;
    let host =
        hello.client_hello().server_name().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
    let finish = |stream, config| {
        tokio::time::timeout_at(
            deadline,
            Box::pin(StartHandshake::from_parts(hello, Socket::new(stream)).into_stream(config)),
        )
    };
    match handshake::plan_tls(&proxy.tables, entry, &host) {
        Plan::Requests(hints) => {
            drop(read);
            let asking = hints.as_ref().map(|hints| handshake::asking(tls.config(), hints)).transpose()?;
            let stream = finish(stream, asking.unwrap_or_else(|| tls.config().clone())).await??;
            let chain = || stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            entry.server_name = (!host.is_empty()).then(|| host.as_str().into());
            entry.presented = hints.map(|_| Arc::new(Presented::new(host, chain())));
            return Ok(Some(Box::new(stream)));
        }
        Plan::Pass(backend, _slot) => {
            let _busy = busy();
            Box::pin(splice(proxy, stream, &read, &backend, None)).await?;
        }
        Plan::Terminate(backend) => {
            let stream = finish(stream, handshake::without_http(tls.config())).await??;
            let _busy = busy();
            Box::pin(splice(proxy, stream, &[], &backend, backend.tls.as_ref())).await?;
        }
        Plan::Close => {}
    }
    Ok(None)
}

/// The connection's original destination, before kube-proxy's DNAT.
fn original_destination(stream: &TcpStream, client: IpAddr) -> Option<SocketAddr> {
    let socket = SockRef::from(stream);
    let original = if client.is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
    original.ok()?.as_socket()
}

async fn close(stream: Batched, end: End, shutdown: &CancellationToken) {
    if matches!(timeout(STALLED_MAX, stream.sent()).await, Ok(Ok(()))) && end == End::Orderly {
        shutdown.run_until_cancelled(drain_and_close(stream, REFUSED_UPLOAD_TIMEOUT)).await;
    }
}

pub async fn requests(
    stream: Box<dyn Stream>,
    entry: Arc<Entry>,
    proxy: Arc<Proxy>,
    activity: Arc<Activity>,
    shutdown: CancellationToken,
) {
    let visitor =
        Visitor { proxy, entry, activity: Arc::downgrade(&activity), shutdown, is_closing: false.into() };
    let shutdown = &visitor.shutdown;
    let stream = visitor.proxy.pool.batch.join(stream);
    let mut serving = Box::pin(async {
        let end = visitor.serve(Escaping::new(stream.clone())).await;
        stream.stop_deferring();
        end
    });
    tokio::select! {
        biased;
        end = &mut serving => {
            // The stream is still shared if the connection was upgraded.
            if !stream.has_clones() {
                Box::pin(close(stream.clone(), end, shutdown)).await;
            }
            return;
        }
        () = async { shutdown.cancelled().await; tokio::time::sleep(LINGER).await } => {}
        // hyper times only the headers of HTTP/1, and only once it knows that this is the protocol.
        () = activity.idle() => if !activity.had_requests() {
            return;
        }
    }

    visitor.is_closing.store(true, Ordering::Relaxed);
    // A client need not answer the farewell of HTTP/2.
    tokio::select! {
        _ = serving => {}
        () = activity.idle() => {}
    }
}
