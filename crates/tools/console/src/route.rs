//! The way of a request once it is known who sends it. The console on loopback and the published one share it.

use std::collections::HashMap;

use http::request::Parts;
use http::{Method, StatusCode};

use crate::api::{self, Viewer};
use crate::reply::{Failure, Reply};
use crate::{assets, restart};

/// Where the page exchanges the secret of a link for that of a session.
const SESSION: &str = "/session";
const API: &str = "/api/";

/// Whether a request wants to redeem a link.
pub fn is_for_session(request: &Parts) -> bool {
    request.method == Method::POST && request.uri.path() == SESSION
}

/// Whether a request is for the cluster, and not for a file of the page.
pub fn is_for_cluster(request: &Parts) -> bool {
    request.uri.path().starts_with(API)
}

/// Answers a request for a file of the page.
pub fn file(request: &Parts) -> Result<Reply, Failure> {
    only_reads(request)?;
    assets::find(request.uri.path()).ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, "no such file"))
}

/// Answers a request for the cluster, with the rights of `viewer`. Only a restart acts, and it checks the right to.
pub async fn cluster(viewer: &Viewer, request: &Parts) -> Result<Reply, Failure> {
    let question = request.uri.path().strip_prefix(API).unwrap_or_default();
    let query = request.uri.query().unwrap_or_default();
    if request.method == Method::POST && question == "restart" {
        let parameters: HashMap<_, _> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let text = |name: &str| parameters.get(name).map_or("", String::as_str);
        return restart::run(viewer, text("namespace"), text("name")).await;
    }

    only_reads(request)?;
    api::answer(viewer, question, query).await
}

fn only_reads(request: &Parts) -> Result<(), Failure> {
    if request.method != Method::GET {
        return Err(Failure::new(StatusCode::METHOD_NOT_ALLOWED, "this path of the console is read-only"));
    }
    Ok(())
}
