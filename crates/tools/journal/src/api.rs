//! The connection through which a command takes locks.

use anyhow::Result;
use client::{ApiError, JsonApi};
use http::header;

/// The namespace of the journal and the locks, in the form that the client's methods take.
pub(crate) const SYSTEM: Option<&str> = Some("kube-system");

/// A client of the API server, which remembers its configuration. It dereferences to the client.
#[derive(Clone)]
pub struct Api {
    client: JsonApi,
    /// The client configuration, for opening further connections. File copies and lock renewals use their own
    /// connections, so that they do not stall or fail with the main connection.
    pub config: kube::Config,
}

impl Api {
    /// Connects, and sends all requests through the client that `wrap` makes of the plain one.
    pub fn new(config: kube::Config, wrap: fn(kube::Client) -> kube::Client) -> Result<Api> {
        // By this user agent, `isopod history` separates moves and restores from the changes that a user may undo.
        let mut named = config.clone();
        named.headers.push((header::USER_AGENT, header::HeaderValue::from_static("isopod-backup")));
        Ok(Api { client: JsonApi::new(wrap(client::connect(named)?)), config })
    }
}

impl std::ops::Deref for Api {
    type Target = JsonApi;

    fn deref(&self) -> &JsonApi {
        &self.client
    }
}

/// Whether the API server has refused a request because the user lacks the right.
pub fn is_forbidden(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ApiError>().and_then(ApiError::code) == Some(403)
}
