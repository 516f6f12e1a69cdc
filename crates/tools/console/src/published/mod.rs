//! The console at its permanent address, inside each server's process.
//!
//! The Ingress proxy connects to the API server's port with the console's ALPN protocol, and the API server hands that
//! connection over. `headers` judges where a request comes from, `admission` whether it has a login, and `limits`
//! whether there is room for it. Then it takes the common `route`, or gets the `small_page`. `management` answers
//! the commands that make and revoke logins.

mod admission;
mod headers;
mod limits;
mod management;
mod small_page;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::status::Status;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::BodyExt as _;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::Ingress;
use kube_apiserver::interfaces::Objects as _;
use kube_apiserver::registry::access::Access;
use kube_apiserver::{Body, Delegate, Handle};
use parking_lot::Mutex;
use storage::Store;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use transport::http1;

use self::admission::Refusal;
use self::limits::{Busy, Connection, IdleConnections, Shares, Strangers};
use crate::api::{Viewer, ViewerLogin};
use crate::logins::record::{Publication, Record};
use crate::logins::store::{Logins, Stored};
use crate::reply::{self, Failure, Reply};
use crate::restart::OwnCommand;
use crate::{logins, route};

/// The size of a request's head. It includes the cookies that other hosts have set for the whole site.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// This also closes idle connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(90);
const ONLY_HTTPS: HeaderValue = HeaderValue::from_static("max-age=31536000");
/// Removes a service worker that an earlier site at the console's host has left in the browser.
const CLEAR_STORAGE: HeaderValue = HeaderValue::from_static("\"storage\"");

/// Adds the published console and the route for logins to an API server, until `shutdown`. The logins are kept in
/// `store` under `prefix`. Nothing runs before the first request.
///
/// From then on, this process looks at applications only through the API: see [`application::vantage`].
pub fn serve_published(
    api: &Handle,
    store: Arc<dyn Store>,
    prefix: &'static str,
    own_command: OwnCommand,
    shutdown: CancellationToken,
) {
    Published::start(api, Logins::new(store, prefix), own_command, shutdown);
}

/// The published console of one server.
struct Published {
    api: Handle,
    logins: Logins,
    own_command: OwnCommand,
    /// Held while a login is made, so that this server's requests cannot pass the limits together.
    creating: tokio::sync::Mutex<()>,
    strangers: Mutex<Strangers>,
    idle_connections: Arc<Mutex<IdleConnections>>,
    shares: Mutex<Shares>,
    shutdown: CancellationToken,
}

impl Published {
    fn start(
        api: &Handle,
        logins: Logins,
        own_command: OwnCommand,
        shutdown: CancellationToken,
    ) -> Arc<Published> {
        application::vantage::restrict_to_api();
        let console = Arc::new(Published {
            api: api.clone(),
            logins,
            own_command,
            creating: tokio::sync::Mutex::default(),
            strangers: Mutex::default(),
            idle_connections: Arc::default(),
            shares: Mutex::default(),
            shutdown: shutdown.clone(),
        });

        // The API server would never be dropped if its handlers owned the console, which has its handle.
        let owned = console.clone();
        erased::spawn(shutdown.cancelled_owned().map(move |()| drop(owned)));

        let weak = Arc::downgrade(&console);
        let serve = move |stream| match weak.upgrade() {
            Some(console) => console.serve(stream),
            None => std::future::ready(()).boxed(),
        };
        api.add_protocol(ingress::console::PROTOCOL, Box::new(serve));

        let weak = Arc::downgrade(&console);
        let answer = move |asked| {
            let console = weak.upgrade();
            async move {
                let console = console.ok_or_else(|| Status::service_unavailable("the server is stopping"))?;
                let answer = management::answer(&console, &asked).await?;
                Ok(("application/json", answer.to_string().into()))
            }
            .boxed()
        };
        api.add_reader(logins::PATH, Box::new(answer));
        console
    }

    /// The API server's time, by which it also judges certificates.
    fn now(&self) -> Timestamp {
        self.api.registry().clock.now()
    }

    /// Where the console is published, by the Ingress in the API server's memory.
    fn publication(&self) -> Option<Publication> {
        use ingress::console::{INGRESS, NAMESPACE};

        let found =
            Access(self.api.registry().clone()).get("networking.k8s.io", "ingresses", NAMESPACE, INGRESS)?;
        let ingress: Ingress = apimachinery::object::typed(&found.to_value().ok()?).ok()?;
        let host = ingress::console::host(&ingress)?.to_owned();
        Some(Publication { host, uid: ingress.metadata.uid?, generation: ingress.metadata.generation? })
    }

    fn serve(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> BoxFuture<'static, ()> {
        let closer = self.shutdown.child_token();
        let connection = Connection::new(self.idle_connections.clone(), closer.clone());
        let answer = move |request: Request<hyper::body::Incoming>| {
            let (console, connection) = (self.clone(), connection.clone());
            // No request has a body, so none is read.
            let (request, _) = request.into_parts();
            async move { Box::pin(console.answer(&request, &connection)).await }
        };

        let mut options = http1::options();
        options.max_header_size(HEAD_BYTES_MAX).header_read_timeout(HEAD_TIMEOUT);
        let serving = http1::serve(stream, options, answer);
        async move { closer.run_until_cancelled(serving).await.unwrap_or_default() }.boxed()
    }

    async fn answer(self: &Arc<Self>, request: &Parts, connection: &Arc<Connection>) -> Reply {
        if !self.api.registry().cache.synced() {
            return Failure::new(StatusCode::SERVICE_UNAVAILABLE, "the server is starting").reply();
        }
        let publication = self.publication().filter(|own| headers::is_https_for(&request.headers, &own.host));
        let Some(publication) = publication else {
            return Failure::new(StatusCode::NOT_FOUND, "no console is published at this address").reply();
        };

        let answer = self.answer_login(request, &publication, connection).await;
        let clears_storage =
            matches!(answer, Err(Refusal::Stranger)) || request.headers.contains_key("service-worker");

        let mut reply = match answer {
            Ok(reply) => reply,
            Err(Refusal::Failed(failure)) => failure.reply(),
            Err(Refusal::Stranger) => self.answer_stranger(request),
        };
        reply.headers_mut().insert(header::STRICT_TRANSPORT_SECURITY, ONLY_HTTPS);
        if clears_storage {
            reply.headers_mut().insert("clear-site-data", CLEAR_STORAGE);
        }
        reply
    }

    fn answer_stranger(&self, request: &Parts) -> Reply {
        let opens_link = request.method == Method::GET && request.uri.path() == "/";
        if self.strangers.lock().admit(headers::client(&request.headers), opens_link, self.now()) {
            return small_page::reply();
        }

        let mut reply =
            Failure::new(StatusCode::TOO_MANY_REQUESTS, "too many requests without a login").reply();
        reply.headers_mut().insert(header::RETRY_AFTER, limits::WINDOW_SECONDS.into());
        reply
    }

    async fn answer_login(
        self: &Arc<Self>,
        request: &Parts,
        publication: &Publication,
        connection: &Arc<Connection>,
    ) -> Result<Reply, Refusal> {
        let is_from_page = headers::is_from_page(&request.headers);
        if route::is_for_session(request) {
            let secret = headers::link_secret(&request.headers).filter(|_| is_from_page);
            let cookie = self.redeem(secret.ok_or(Refusal::Stranger)?, publication, connection).await?;

            let mut reply = reply::value(&serde_json::json!({}));
            headers::set_cookie(reply.headers_mut(), &cookie);
            return Ok(reply);
        }

        let cookie = headers::cookie(&request.headers).ok_or(Refusal::Stranger)?;
        let recognized = self.recognize(cookie, publication).await?;
        let is_for_cluster = route::is_for_cluster(request);
        if is_for_cluster && !is_from_page {
            return Err(Failure::new(StatusCode::FORBIDDEN, "the console answers only its own page").into());
        }

        let busy = connection.busy();
        let login = self.admit(&recognized, cookie).await?;
        if !is_for_cluster {
            return Ok(route::file(request)?);
        }

        // Only the page's own requests count as a use, so another site cannot keep a forgotten login alive.
        let is_renewed = self.note_use(&login, cookie).await;
        let mut reply = self.ask_cluster(request, login, cookie, busy).await.unwrap_or_else(Failure::reply);
        if is_renewed {
            headers::set_cookie(reply.headers_mut(), cookie);
        }
        Ok(reply)
    }

    /// Answers with the rights of a login and within its share, for as long as it has access.
    async fn ask_cluster(
        self: &Arc<Self>,
        request: &Parts,
        Stored { key, record, .. }: Stored,
        cookie: &str,
        busy: Busy,
    ) -> Result<Reply, Failure> {
        let share = self.shares.lock().of(&record.maker);
        let open = share.open(&key).ok_or_else(|| {
            Failure::new(
                StatusCode::TOO_MANY_REQUESTS,
                "your logins have too many requests open; close some tabs",
            )
        })?;

        // Closing the connection also ends a stream that its client has stopped reading.
        let delegate = Arc::new(self.api.delegate(record.chain()));
        let closer = busy.closer();
        let lost = self.clone().access_lost(key, cookie.to_owned(), delegate.clone());
        let watching = AbortOnDropHandle::new(erased::spawn(lost.map(move |()| closer.cancel())));

        let working = share.working.acquire().await;
        let reply = route::cluster(&viewer(record, delegate, self.own_command.clone()), request).await?;
        drop(working);

        let held_by_body = (open, busy, watching);
        Ok(reply.map(|body| {
            let keep = move |frame| {
                let _ = &held_by_body;
                frame
            };
            body.map_frame(keep).boxed_unsync()
        }))
    }
}

/// The viewer whose requests go to the API server in this process, as the maker of the login.
fn viewer(record: Record, delegate: Arc<Delegate>, own_command: OwnCommand) -> Viewer {
    // It names the login in the audit log.
    let agent = format!("isopod-console/{} (login {})", env!("CARGO_PKG_VERSION"), record.name);
    let agent =
        HeaderValue::from_bytes(agent.as_bytes()).unwrap_or(HeaderValue::from_static("isopod-console"));

    let service = tower::service_fn(move |mut request: Request<kube::client::Body>| {
        request.headers_mut().entry(header::USER_AGENT).or_insert_with(|| agent.clone());
        let delegate = delegate.clone();
        async move { Ok::<_, Infallible>(delegate.call(request.map(Body::wrap)).await) }
    });
    Viewer {
        cluster: kube::Client::new(service, record.namespace),
        cluster_name: record.publication.host,
        login: Some(ViewerLogin { name: record.name, may_restart: record.may_restart, own_command }),
    }
}
