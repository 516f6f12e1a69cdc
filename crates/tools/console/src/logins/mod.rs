//! The logins of the published console, and how a command makes, lists and revokes them.
//!
//! A login lets one browser act as the client certificate of its _maker_, the user who ran `isopod console login`.
//! `record` is what is stored of it, and `store` reads and writes the records. `published/management.rs` answers the
//! requests that the functions of this module send.

pub(crate) mod record;
pub(crate) mod store;

use client::path::query_value;
use client::{ApiError, JsonApi};
use http::Method;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The API server's route for logins. A user needs the verbs `get`, `post` and `delete` on exactly this path.
pub const PATH: &str = "/isopod/v1/console-logins";

/// How long a link works.
pub const LINK_LIFETIME: SignedDuration = SignedDuration::from_mins(5);
/// How long after its last use a login ends.
pub const IDLE_MAX: SignedDuration = SignedDuration::from_hours(30 * 24);

/// A login that is to be made.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Wanted {
    /// Unique among the logins of one maker, such as `phone`.
    pub name: String,
    pub may_restart: bool,
    /// Where the page opens, unless the maker may see all namespaces.
    pub namespace: String,
}

/// A login as it is listed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Login {
    pub name: String,
    /// The name of the user who has made it.
    pub maker: String,
    pub may_restart: bool,
    pub created: Timestamp,
    /// Up to ten minutes early. `None` until the link is opened.
    pub last_used: Option<Timestamp>,
    /// When the maker's certificate expires, and so the login ends at the latest.
    pub ends: Timestamp,
}

/// A new login. Nothing else ever has the secret of its link.
#[derive(Serialize, Deserialize)]
pub struct Created {
    pub link: String,
    #[serde(flatten)]
    pub login: Login,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Listed {
    pub items: Vec<Login>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Revoked {
    pub count: usize,
}

/// Makes a login with the rights of the client's certificate.
pub async fn create(cluster: &kube::Client, wanted: &Wanted) -> Result<Created, ApiError> {
    JsonApi::new(cluster.clone()).request(Method::POST, PATH, Some(&json!(wanted))).await
}

/// The caller's logins, or everybody's for an administrator. Those that have ended are left out.
pub async fn list(cluster: &kube::Client) -> Result<Vec<Login>, ApiError> {
    Ok(JsonApi::new(cluster.clone()).get_as::<Listed>(PATH).await?.items)
}

/// Revokes one login, and returns whether it existed. Only an administrator may revoke that of another user.
pub async fn revoke(cluster: &kube::Client, maker: &str, name: &str) -> Result<bool, ApiError> {
    Ok(delete(cluster, &format!("maker={}&name={}", query_value(maker), query_value(name))).await? > 0)
}

/// Revokes everybody's logins, and returns their number. Only an administrator may.
pub async fn revoke_all(cluster: &kube::Client) -> Result<usize, ApiError> {
    // A server without the route, such as a rehearsal's, accepts no login.
    Ok(client::unless_absent(delete(cluster, "all=true").await)?.unwrap_or(0))
}

async fn delete(cluster: &kube::Client, query: &str) -> Result<usize, ApiError> {
    let path = format!("{PATH}?{query}");
    Ok(JsonApi::new(cluster.clone()).request::<Revoked>(Method::DELETE, &path, None).await?.count)
}
