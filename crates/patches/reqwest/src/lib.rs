//! Takes the place of the HTTP client `reqwest` in the library `dns-update`, through `[patch]` in the workspace's
//! manifest.
//!
//! `dns-update` takes neither an HTTP client nor a provider's URL from its caller. With the real client, its requests
//! would bypass `outbound`, with its limits and its verifier of certificates, and no test could answer them.
//!
//! This crate has the few types that `dns-update` uses, and no network code: requests go to the [`Transport`] of the
//! current task. The tests of `dns-challenge` cover this crate.

#![forbid(unsafe_code)]

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use header::{HeaderMap, HeaderValue};
pub use http::{Method, StatusCode, header};
use serde::de::DeserializeOwned;
pub use url::Url;

/// The future of a request that is being sent. It yields the response, or an error message for the user.
pub type Sending = Pin<Box<dyn Future<Output = Result<http::Response<Bytes>, String>> + Send>>;

/// A function that sends one HTTP request. It follows no redirect.
pub type Transport = Arc<dyn Fn(http::Request<Bytes>) -> Sending + Send + Sync>;

tokio::task_local! {
    static TRANSPORT: Transport;
}

/// Runs `work`, and sends the requests that it makes with this crate's [`Client`] through `transport`. Tasks that
/// `work` spawns do not inherit the transport.
pub async fn with_transport<T>(transport: Transport, work: impl Future<Output = T>) -> T {
    TRANSPORT.scope(transport, work).await
}

/// Why a request has no usable response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid request: {0}")]
    Invalid(#[from] http::Error),
    #[error("the task has no transport")]
    NoTransport,
    #[error("{0}")]
    Failed(String),
    #[error("no answer in time")]
    TimedOut,
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
}

pub mod redirect {
    /// What to do with a redirect.
    pub struct Policy(());

    impl Policy {
        /// The policy of not following redirects, but returning them to the caller. It is the only policy.
        pub fn none() -> Policy {
            Policy(())
        }
    }
}

/// A stand-in for `reqwest::Client`, which hands its requests to the [`Transport`] of the current task.
#[derive(Clone, Debug, Default)]
pub struct Client {
    timeout: Option<Duration>,
}

pub struct ClientBuilder(Client);

impl ClientBuilder {
    pub fn redirect(self, _: redirect::Policy) -> ClientBuilder {
        self
    }

    pub fn timeout(self, timeout: Duration) -> ClientBuilder {
        ClientBuilder(Client { timeout: Some(timeout) })
    }

    pub fn build(self) -> Result<Client, Error> {
        Ok(self.0)
    }
}

impl Client {
    pub fn builder() -> ClientBuilder {
        ClientBuilder(Client::default())
    }

    pub fn request(&self, method: Method, url: impl AsRef<str>) -> RequestBuilder {
        let head = http::Request::builder().method(method).uri(url.as_ref());
        RequestBuilder { head, body: Bytes::new(), timeout: self.timeout }
    }

    pub fn post(&self, url: impl AsRef<str>) -> RequestBuilder {
        self.request(Method::POST, url)
    }
}

pub struct RequestBuilder {
    head: http::request::Builder,
    body: Bytes,
    timeout: Option<Duration>,
}

impl RequestBuilder {
    pub fn header(self, name: &str, value: &str) -> RequestBuilder {
        RequestBuilder { head: self.head.header(name, value), ..self }
    }

    pub fn headers(mut self, headers: HeaderMap<HeaderValue>) -> RequestBuilder {
        if let Some(all) = self.head.headers_mut() {
            all.extend(headers);
        }
        self
    }

    pub fn body(self, body: impl Into<Bytes>) -> RequestBuilder {
        RequestBuilder { body: body.into(), ..self }
    }

    pub async fn send(self) -> Result<Response, Error> {
        let request = self.head.body(self.body)?;
        let sending = TRANSPORT.try_with(|send| send(request)).map_err(|_| Error::NoTransport)?;

        let outcome = match self.timeout {
            Some(timeout) => tokio::time::timeout(timeout, sending).await.map_err(|_| Error::TimedOut)?,
            None => sending.await,
        };
        outcome.map(Response).map_err(Error::Failed)
    }
}

#[derive(Debug)]
pub struct Response(http::Response<Bytes>);

impl Response {
    pub fn status(&self) -> StatusCode {
        self.0.status()
    }

    pub fn headers(&self) -> &HeaderMap {
        self.0.headers()
    }

    pub async fn text(self) -> Result<String, Error> {
        Ok(String::from_utf8_lossy(self.0.body()).into_owned())
    }

    pub async fn json<T: DeserializeOwned>(self) -> Result<T, Error> {
        Ok(serde_json::from_slice(self.0.body())?)
    }
}
