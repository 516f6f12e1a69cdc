//! Opens TCP connections, directly or through a proxy.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryFutureExt as _};
use http::Uri;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::Service as _;

use crate::proxy::is_socks5;
use crate::url::{host_of, is_https};
use crate::{Error, Timeouts};

/// How long an address may stay silent before the next one is dialled as well.
const HEAD_START: Duration = Duration::from_millis(250);

/// A power failure closes no connection. The kernel notices it within 30 s, without waking the process meanwhile.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5))
    .with_retries(3);

/// Where to connect to. As an extension of a request it takes the place of the URL's host, which the server's certificate
/// still has to name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Addresses {
    /// The endpoints, in the order of preference.
    Known(Vec<SocketAddr>),
    /// A host and a port.
    Lookup(String, u16),
}

impl Addresses {
    pub(crate) fn of(url: &Uri) -> Addresses {
        Addresses::Lookup(host_of(url).to_owned(), port_of(url))
    }
}

fn port_of(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if is_https(url) { 443 } else { 80 })
}

/// Connects to the first address that answers.
pub(crate) async fn direct(addresses: &Addresses, timeouts: Timeouts) -> Result<TcpStream, Error> {
    let addresses: Vec<SocketAddr> = match addresses {
        Addresses::Known(addresses) => addresses.clone(),
        Addresses::Lookup(host, port) => tokio::net::lookup_host((host.as_str(), *port))
            .await
            .map_err(|error| Error::Lookup { host: host.clone(), error })?
            .collect(),
    };
    first_to_answer(addresses, move |address| connect(address, timeouts)).await
}

/// Whether the proxy passes bytes on, rather than requests.
pub(crate) fn tunnels(proxy: &Intercept, url: &Uri) -> bool {
    is_https(url) || is_socks5(proxy)
}

/// Connects to the proxy, and has it open a tunnel if it [`tunnels`].
pub(crate) async fn through(proxy: &Intercept, url: &Uri, timeouts: Timeouts) -> Result<TcpStream, Error> {
    let port = proxy.uri().port_u16().unwrap_or(if is_socks5(proxy) { 1080 } else { 80 });
    let stream = direct(&Addresses::Lookup(host_of(proxy.uri()).to_owned(), port), timeouts).await;
    let stream = stream.map_err(|error| Error::Proxy(error.to_string()))?;
    if !tunnels(proxy, url) {
        return Ok(stream);
    }

    let mut stream = Some(TokioIo::new(stream));
    let connected =
        tower::service_fn(move |_: Uri| std::future::ready(stream.take().ok_or(Error::NoAddress)));
    if is_socks5(proxy) {
        let mut socks = SocksV5::new(proxy.uri().clone(), connected);
        if let Some((user, password)) = proxy.raw_auth() {
            socks = socks.with_auth(user.to_owned(), password.to_owned());
        }
        // Without a port, the connector assumes 443 whatever the scheme is.
        let target = format!("{}:{}", url.host().unwrap_or_default(), port_of(url));
        let target = Uri::try_from(target).map_err(Error::invalid)?;
        return await_tunnel(socks.call(target), timeouts).await;
    }

    let mut tunnel = Tunnel::new(proxy.uri().clone(), connected);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    await_tunnel(tunnel.call(url.clone()), timeouts).await
}

async fn await_tunnel<E: std::fmt::Display>(
    handshake: impl Future<Output = Result<TokioIo<TcpStream>, E>>,
    timeouts: Timeouts,
) -> Result<TcpStream, Error> {
    match timeout(timeouts.handshake, handshake).await {
        Ok(Ok(stream)) => Ok(stream.into_inner()),
        Ok(Err(error)) => Err(Error::Proxy(error.to_string())),
        Err(_) => Err(Error::Proxy("i/o timeout".to_owned())),
    }
}

async fn connect(address: SocketAddr, timeouts: Timeouts) -> io::Result<TcpStream> {
    let stream = timeout(timeouts.dial, TcpStream::connect(address)).await??;

    // The socket still works if these options fail.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
    let _ = SockRef::from(&stream).set_tcp_user_timeout(timeouts.acknowledgement);
    Ok(stream)
}

/// An endpoint on a dead node neither accepts nor refuses, and must not use up the time of the whole call.
async fn first_to_answer<T, F: Future<Output = io::Result<T>>>(
    addresses: Vec<SocketAddr>,
    dial: impl Fn(SocketAddr) -> F,
) -> Result<T, Error> {
    let mut addresses = addresses.into_iter();
    let mut dialling = FuturesUnordered::new();
    let mut last = Error::NoAddress;
    loop {
        if let Some(address) = addresses.next() {
            dialling.push(dial(address).map_err(move |error| Error::Dial { address, error }));
        }
        match tokio::time::timeout(HEAD_START, dialling.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) => last = error,
            Ok(None) => return Err(last),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_address_does_not_keep_the_others_from_being_dialled() {
        let dial = |address: SocketAddr| async move {
            match address.port() {
                1 => std::future::pending::<io::Result<u16>>().await,
                2 => Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
                port => Ok(port),
            }
        };
        let at = |ports: &[u16]| -> Vec<SocketAddr> {
            ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect()
        };
        let answer = tokio::time::timeout(Duration::from_secs(60), first_to_answer(at(&[1, 2, 3]), dial));
        assert_eq!(answer.await.unwrap().unwrap(), 3);
        std::assert_matches!(first_to_answer(at(&[2, 2]), dial).await, Err(Error::Dial { .. }));
        std::assert_matches!(first_to_answer(at(&[]), dial).await, Err(Error::NoAddress));
    }
}
