//! Sends a request over a pooled connection or a new one.

use std::sync::Arc;
use std::time::Duration;

use http::header::{HOST, PROXY_AUTHORIZATION, UPGRADE};
use http::request::Parts;
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use socket2::{SockRef, Socket};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::body::Boxed;
use crate::dial;
use crate::pool::{Connection, Destination, Pool};
use crate::url::{host_of, is_https};
use crate::{Addresses, Body, Config, Error, Reuse};

/// How long the peer's kernel may take to acknowledge a request on a pooled connection. A dead node neither answers nor
/// refuses, and must leave the call time for another endpoint.
const STALE_TIMEOUT: Duration = Duration::from_secs(1);

/// An HTTP client. Its clones share their connections, and the idle ones close when the last clone is dropped.
#[derive(Clone)]
pub struct Client {
    pub(crate) config: Arc<Config>,
    pool: Pool,
}

impl Client {
    pub fn new(config: Config) -> Client {
        Client { config: Arc::new(config), pool: Pool::default() }
    }

    /// Sends a request that has an absolute URL, and returns the head of the response. Dropping the future, or a response
    /// that is still arriving, closes the connection.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, Error> {
        let (mut head, body) = request.into_parts();
        let destination = Destination { url: head.uri.clone(), addresses: head.extensions.remove() };
        let proxy = match destination.addresses {
            Some(_) => None,
            None => self.config.proxy.select(&head.uri)?,
        };
        address_request(&mut head, proxy.as_ref())?;

        let may_reuse = self.config.reuse != Reuse::Never && !head.headers.contains_key(UPGRADE);
        let whole = match &body {
            Body::Whole(bytes) if may_reuse => Some(bytes.clone()),
            _ => None,
        };
        let is_pooled = whole.is_some();
        if let Some(bytes) = whole
            && let Some(connection) = self.pool.take(&destination)
        {
            let copy = Request::from_parts(head.clone(), Body::Whole(bytes).into_boxed());
            if let Some(response) = self.send_pooled(connection, copy).await? {
                return Ok(response);
            }
        }

        // The state of a handshake is large, and would otherwise be part of every caller's future.
        let mut connection = Box::pin(self.connect(destination, proxy, is_pooled)).await?;
        let response = connection.sender.send_request(Request::from_parts(head, body.into_boxed())).await?;
        if is_pooled {
            self.pool.put(connection);
        }
        Ok(response)
    }

    /// Returns `None` if the connection was stale and the request may be sent again.
    async fn send_pooled(
        &self,
        mut connection: Connection,
        request: Request<Boxed>,
    ) -> Result<Option<Response<Incoming>>, Error> {
        let may_repeat = request.method().is_safe() || self.config.reuse == Reuse::RepeatingAll;
        let socket = connection.socket.upgrade().filter(|_| may_repeat);
        let limit_acknowledgement = |limit: Option<Duration>| {
            if let Some(socket) = &socket {
                let _ = socket.set_tcp_user_timeout(limit);
            }
        };

        limit_acknowledgement(Some(STALE_TIMEOUT));
        let mut failure = match connection.sender.try_send_request(request).await {
            Ok(response) => {
                limit_acknowledgement(None);
                self.pool.put(connection);
                return Ok(Some(response));
            }
            Err(failure) => failure,
        };

        self.pool.discard_like(&connection);
        let is_unsent = failure.take_message().is_some();
        let error = failure.into_error();
        if !is_unsent && !may_repeat {
            return Err(error.into());
        }
        tracing::debug!(peer = ?connection.peer, %error, "a pooled connection was stale; opening a new one");
        Ok(None)
    }

    async fn connect(
        &self,
        destination: Destination,
        proxy: Option<Intercept>,
        is_pooled: bool,
    ) -> Result<Connection, Error> {
        let stream = self.dial(&destination, proxy).await?;
        let peer = stream.peer_addr().ok();
        let duplicate = is_pooled.then(|| self.for_stale_timeout(&stream)).flatten();
        let socket = duplicate.as_ref().map(Arc::downgrade).unwrap_or_default();

        let url = &destination.url;
        let sender = match is_https(url) {
            true => start_http(self.start_tls(stream, url, &[]).await?, duplicate).await?,
            false => start_http(stream, duplicate).await?,
        };
        Ok(Connection { sender, destination, peer, socket })
    }

    /// Connects to the server of an `https` URL, and offers it HTTP/2. If the server chooses HTTP/1.1, the connection
    /// goes into the pool, and the result is `None`.
    pub(crate) async fn offer_http2(&self, url: &Uri) -> Result<Option<TlsStream<TcpStream>>, Error> {
        let destination = Destination { url: url.clone(), addresses: None };
        let stream = self.dial(&destination, self.config.proxy.select(url)?).await?;
        let stream = self.start_tls(stream, url, &[b"h2", b"http/1.1"]).await?;
        let (tcp, tls) = stream.get_ref();
        if tls.alpn_protocol() == Some(b"h2") {
            return Ok(Some(stream));
        }

        let (peer, duplicate) = (tcp.peer_addr().ok(), self.for_stale_timeout(tcp));
        let socket = duplicate.as_ref().map(Arc::downgrade).unwrap_or_default();
        if let Ok(mut sender) = start_http(stream, duplicate).await
            && sender.ready().await.is_ok()
        {
            self.pool.put(Connection { sender, destination, peer, socket });
        }
        Ok(None)
    }

    async fn dial(&self, destination: &Destination, proxy: Option<Intercept>) -> Result<TcpStream, Error> {
        let (url, timeouts) = (&destination.url, self.config.timeouts);
        match (&proxy, &destination.addresses) {
            (Some(proxy), _) => dial::through(proxy, url, timeouts).await,
            (None, Some(addresses)) => dial::direct(addresses, timeouts).await,
            (None, None) => dial::direct(&Addresses::of(url), timeouts).await,
        }
    }

    /// A duplicate of the socket through which [`STALE_TIMEOUT`] is set, unless the client has a limit of its own.
    fn for_stale_timeout(&self, stream: &TcpStream) -> Option<Arc<Socket>> {
        match self.config.timeouts.acknowledgement {
            Some(_) => None,
            None => SockRef::from(stream).try_clone().ok().map(Arc::new),
        }
    }

    /// `protocols` replace those that the TLS settings offer, if there are any.
    async fn start_tls(
        &self,
        stream: TcpStream,
        url: &Uri,
        protocols: &[&[u8]],
    ) -> Result<TlsStream<TcpStream>, Error> {
        let mut tls =
            self.config.tls.clone().ok_or_else(|| Error::invalid("the client has no TLS settings"))?;
        if !protocols.is_empty() {
            Arc::make_mut(&mut tls).alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        }
        let name = match &self.config.server_name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host_of(url).to_owned()).map_err(Error::invalid)?,
        };

        let handshake = TlsConnector::from(tls).connect(name, stream);
        let outcome = tokio::time::timeout(self.config.timeouts.handshake, handshake).await;
        outcome.map_err(|_| Error::HandshakeTimeout)?.map_err(Error::of_handshake)
    }
}

/// Moves the URL's host to the Host header. Only a proxy that forwards plain HTTP gets the whole URL.
fn address_request(head: &mut Parts, proxy: Option<&Intercept>) -> Result<(), Error> {
    let (Some("http" | "https"), Some(authority)) = (head.uri.scheme_str(), head.uri.authority()) else {
        return Err(Error::invalid("the URL starts with neither http:// nor https://"));
    };
    if !head.headers.contains_key(HOST) {
        let host = authority.as_str().rsplit('@').next().unwrap_or_default();
        head.headers.insert(HOST, HeaderValue::from_bytes(host.as_bytes()).map_err(Error::invalid)?);
    }

    match proxy.filter(|proxy| !dial::tunnels(proxy, &head.uri)) {
        Some(proxy) => {
            head.headers.extend(proxy.basic_auth().map(|value| (PROXY_AUTHORIZATION, value.clone())))
        }
        None => {
            let target = head.uri.path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string);
            head.uri = Uri::try_from(target).map_err(Error::invalid)?;
        }
    }
    Ok(())
}

/// Spawns the task that drives a connection. The task owns the `duplicate` of the socket, so both close together.
async fn start_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    duplicate: Option<Arc<Socket>>,
) -> Result<SendRequest<Boxed>, Error> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    erased::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "an outbound connection failed");
        }
        drop(duplicate);
    });
    Ok(sender)
}
