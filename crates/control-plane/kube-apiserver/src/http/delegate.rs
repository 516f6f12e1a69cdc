//! Calls from within the process on behalf of a user, who has shown a client certificate earlier.
//!
//! Such a call takes the way of a request from the network. So it fails once the certificate has expired or is revoked,
//! and it is subject to flow control, authorization and audit.

use std::sync::Arc;

use apimachinery::status::Status;
use apimachinery::user::UserInfo;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use transport::http1;

use super::body::Body;
use super::filters::{self, Caller};
use super::negotiation::Accept;
use super::request_info::{self, Query};
use super::respond;
use crate::interfaces::{Credentials, Decision, Notes, RequestInfo};
use crate::server::{Asked, Server};

/// The bytes that an upgraded connection buffers in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// Calls the API server as the holder of a client certificate. It remembers the streams that it has opened, so make
/// one for each piece of work.
pub struct Delegate {
    server: Arc<Server>,
    certificates: Arc<[Vec<u8>]>,
    /// The watches, logs and other long requests that were allowed.
    streams: Mutex<Vec<RequestInfo>>,
}

impl Delegate {
    /// `certificates` is a chain in DER. Whoever calls this vouches that its holder has proved to have the key.
    pub fn new(server: Arc<Server>, certificates: Arc<[Vec<u8>]>) -> Delegate {
        Delegate { server, certificates, streams: Mutex::default() }
    }

    /// The user of the certificate. Fails with 401 if the server does not accept the certificate now.
    pub async fn user(&self) -> Result<UserInfo, Status> {
        let policy = self.server.registry.policy()?;
        let headers = HeaderMap::new();
        let credentials = Credentials { headers: &headers, peer_certificates: &self.certificates, path: "" };

        let user = policy.authenticator.authenticate(credentials, &mut Notes::default()).await?;
        if user == UserInfo::anonymous() {
            return Err(Status::unauthorized());
        }
        Ok(user)
    }

    /// Whether the server accepts the certificate now. Unlike [`Delegate::user`], this counts as no use of it.
    pub fn is_accepted(&self) -> Result<bool, Status> {
        let registry = &self.server.registry;
        let authenticator = &registry.policy()?.authenticator;
        Ok(authenticator.recognizes(&HeaderMap::new(), &self.certificates, registry.clock.now()).certificate)
    }

    /// Whether the certificate is still accepted, and its user could open all of this delegate's streams again. The
    /// API server itself authorizes a stream only when it begins.
    pub async fn may_continue(&self) -> bool {
        let (Ok(policy), Ok(user)) = (self.server.registry.policy(), self.user().await) else { return false };

        let streams = self.streams.lock().clone();
        for stream in &streams {
            if policy.authorizer.authorize(&user, stream).await != Decision::Allow {
                return false;
            }
        }
        true
    }

    /// Handles a request, which may ask for an upgrade.
    pub async fn call(&self, request: Request<Body>) -> Response<Body> {
        let query = Query::parse(request.uri().query());
        let info = request_info::parse(request.method(), request.uri().path(), &query);
        let caller = Caller::Wire { certificates: self.certificates.clone(), peer: None, account: None };

        let response = if request.headers().contains_key(header::UPGRADE) {
            let answered = Box::pin(through_pipe(self.server.clone(), request, caller)).await;
            answered.unwrap_or_else(|error| respond::status(&Status::internal(error), Accept::default()))
        } else {
            Box::pin(filters::handle(&self.server, request, caller)).await
        };

        let is_allowed = response.status().is_success() || response.status().is_informational();
        let mut streams = self.streams.lock();
        if is_allowed && filters::is_long(&info) && !streams.contains(&info) {
            streams.push(info);
        }
        response
    }
}

impl Asked {
    /// The client's certificate chain in DER, if that alone makes it `user`. `None` for a client with a token, for a
    /// front proxy, and for an impersonation.
    pub async fn identifying_certificates(&self) -> Option<Arc<[Vec<u8>]>> {
        let certificates = self.certificates.clone().filter(|_| self.impersonation.is_none())?;
        let user = Delegate::new(self.server.clone(), certificates.clone()).user().await.ok()?;
        (user == self.user).then_some(certificates)
    }
}

/// Sends a request over an HTTP/1 connection in memory, because only a connection can be upgraded. The connection's two
/// tasks end with the upgrade, or when the caller drops the request or its response.
async fn through_pipe(
    server: Arc<Server>,
    mut request: Request<Body>,
    caller: Caller,
) -> Result<Response<Body>, hyper::Error> {
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    erased::spawn(http1::serve(far, http1::options(), move |request: Request<Incoming>| {
        let (server, caller) = (server.clone(), caller.clone());
        async move { filters::handle(&server, request.map(Body::Incoming), caller).await }
    }));

    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await?;
    erased::spawn(connection.with_upgrades());
    request.headers_mut().entry(header::HOST).or_insert(HeaderValue::from_static("localhost"));
    Ok(sender.send_request(request).await?.map(Body::Incoming))
}
