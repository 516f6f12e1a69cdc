//! Non-resource endpoints: discovery, OpenAPI, health, version, metrics.

pub mod documents;
pub mod groups;
pub mod health;
pub(crate) mod leftovers;
pub mod openapi;
mod zpages;

use std::sync::{Arc, OnceLock};

use apimachinery::status::Status;
use apimachinery::version::{GIT_VERSION, Minor, RELEASE};
use http::{HeaderValue, Method, Response, StatusCode};
use serde_json::json;

use crate::http::Body;
use crate::http::call::Call;
use crate::http::negotiation::{self, Encoding};
use crate::http::respond;
use crate::server::Server;

/// The paths that `/` lists.
fn paths(server: &Server) -> Vec<String> {
    let table = server.registry.table.load();
    let mut paths: Vec<String> = [
        "/api",
        "/apis",
        "/apis/",
        "/flagz",
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/openapi/v3/",
        "/openid/v1/jwks",
        "/readyz",
        "/statusz",
        "/version",
        "/.well-known/openid-configuration",
    ]
    .map(str::to_owned)
    .to_vec();
    for (group, versions) in table.groups() {
        let base = if group.is_empty() { "/api".to_owned() } else { format!("/apis/{group}") };
        if !group.is_empty() {
            paths.push(base.clone());
        }
        paths.extend(versions.keys().map(|v| format!("{base}/{v}")));
    }
    paths.extend(health::paths());
    paths.sort();
    paths
}

/// Whether a path accepts any HTTP method, as upstream's paths do unless they are routed by method.
fn takes_any_method(server: &Server, call: &Call) -> bool {
    let parts: Vec<&str> = call.info.path.split('/').filter(|p| !p.is_empty()).collect();
    match parts.as_slice() {
        ["healthz" | "livez" | "readyz" | "metrics" | "statusz" | "flagz", ..]
        | ["openapi", "v2" | "v3", ..]
        | ["apis"] => true,
        ["apis", group] => server.registry.table.load().groups().any(|(known, _)| known == *group),
        _ => false,
    }
}

/// Metrics in the format that the scraper prefers.
fn scraped(server: &Server, call: &Call, rendered: &str) -> Response<Body> {
    let page = ::metrics::Page::new(rendered, call.headers.get(http::header::ACCEPT));
    let kind = if page.is_text() {
        "text/plain; version=0.0.4; charset=utf-8; escaping=underscores"
    } else {
        page.content_type
    };

    let mut response = respond::bytes_response(StatusCode::OK, kind, page.body);
    let began = server.metrics.process.started().as_second();
    response.headers_mut().insert(PROCESS_START.clone(), HeaderValue::from(began));
    response
}

static PROCESS_START: http::HeaderName = http::HeaderName::from_static("process-start-time-unix");

/// Answers a non-resource request.
pub async fn serve(server: &Arc<Server>, call: &mut Call) -> Result<Response<Body>, Status> {
    if call.method != Method::GET && call.method != Method::HEAD && !takes_any_method(server, call) {
        let table = server.registry.table.load();
        let mut parts = call.info.path.split('/').filter(|p| !p.is_empty());
        return match (parts.next(), parts.next(), parts.next()) {
            (Some("api"), Some(version), _) if table.version("", version).is_none() => {
                Err(Status::no_such_resource())
            }
            (Some("apis"), Some(group), version) => match version {
                _ if !table.groups().any(|(known, _)| known == group) => Ok(no_such_page()),
                Some(version) if table.version(group, version).is_none() => Err(Status::no_such_resource()),
                _ => Err(Status::no_such_method()),
            },
            _ => Err(Status::no_such_method()),
        };
    }
    let path = call.info.path.trim_end_matches('/').to_owned();
    let exact = ["/statusz", "/flagz", "/metrics", "/metrics/slis"];
    if exact.contains(&path.as_str()) && call.info.path != path {
        return Ok(no_such_page());
    }
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    match parts.as_slice() {
        [] => {
            let paths = paths(server);
            let accept = negotiation::Accept { pretty: true, ..Default::default() };
            Ok(respond::value(StatusCode::OK, &json!({"paths": paths}), accept))
        }
        ["api"] | ["apis"] => groups::root(server, call, parts[0] == "apis"),
        ["api", version] => groups::version(server, call, "", version),
        ["apis", group] => groups::group(server, call, group),
        ["apis", group, version] => groups::version(server, call, group, version),
        ["openapi", "v2"] => openapi::v2(server, call).await,
        ["openapi", "v3"] => {
            call.routed = true;
            Ok(openapi::index(server))
        }
        ["openapi", "v3", rest @ ..] => {
            call.routed = true;
            openapi::v3(server, call, rest).await
        }
        ["version"] => {
            let accept = negotiation::Accept { pretty: true, encoding: Encoding::Json, ..Default::default() };
            Ok(respond::value(
                StatusCode::OK,
                &version_emulating(server.registry.table.load().emulated),
                accept,
            ))
        }
        ["healthz" | "livez" | "readyz", rest @ ..] => {
            let plugins = match &server.encrypted {
                Some(encrypted) => encrypted.health().await,
                None => None,
            };
            call.routed = rest.is_empty();
            Ok(health::serve(server, &call.query, parts[0], rest, plugins).await)
        }
        ["statusz"] => {
            call.routed = true;
            zpages::statusz(server, call, &paths(server))
        }
        ["flagz"] => {
            call.routed = true;
            zpages::flagz(server, call)
        }
        ["metrics"] | ["metrics", "slis"] if call.method == Method::DELETE => {
            match parts.len() {
                1 => server.metrics.reset(),
                _ => server.metrics.health.reset(),
            }
            Ok(respond::text(StatusCode::OK, "metrics reset\n"))
        }
        ["metrics"] => {
            leftovers::forget(server);
            let mut out = String::new();
            server.metrics.render(&mut out);
            server.metrics.render_connections(&mut out, crate::server::CONNECTIONS_MAX);
            server.flow_control.render(&mut out);
            server.backlog.render(&mut out);
            health::render(server, &mut out);
            health::render_store_size(server, &mut out).await;
            let sources: Vec<_> = server.metric_sources.read().iter().map(|source| source()).collect();
            out.extend(futures::future::join_all(sources).await);
            Ok(scraped(server, call, &out))
        }
        ["metrics", "slis"] => {
            let mut out = String::new();
            server.metrics.health.render(&mut out);
            server.metrics.process.render_start(&mut out);
            Ok(scraped(server, call, &out))
        }
        [".well-known", "openid-configuration"] => {
            match server.registry.policy()?.reviews.openid_configuration() {
                Some(value) => Ok(for_an_hour(respond::value(StatusCode::OK, &value, Default::default()))),
                None => Err(Status::no_such_resource()),
            }
        }
        ["openid", "v1", "jwks"]
            if !negotiation::is_routable(&negotiation::accept_header(&call.headers), &[KEY_SET]) =>
        {
            Err(Status::not_routable(&[KEY_SET]))
        }
        ["openid", "v1", "jwks"] => match server.registry.policy()?.reviews.jwks() {
            Some(value) => {
                let bytes = serde_json::to_vec(&value).unwrap_or_default();
                Ok(for_an_hour(respond::bytes_response(StatusCode::OK, KEY_SET, bytes)))
            }
            None => Err(Status::no_such_resource()),
        },
        ["api" | "version", ..] => Err(Status::no_such_resource()),
        _ => Ok(no_such_page()),
    }
}

const KEY_SET: &str = "application/jwk-set+json";

/// Lets clients cache a rarely changing response for an hour.
fn for_an_hour(mut response: Response<Body>) -> Response<Body> {
    let header = HeaderValue::from_static("public, max-age=3600");
    response.headers_mut().insert(http::header::CACHE_CONTROL, header);
    response
}

/// The 404 response for an unknown path.
pub fn no_such_page() -> Response<Body> {
    respond::text(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// Go's name of this machine's architecture.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

/// An override of the reported version.
static REPORTED_VERSION: OnceLock<String> = OnceLock::new();

/// Why the reported version cannot be overridden.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    #[error("version {0:?} must match major/minor/patch of default version {default:?}", default = GIT_VERSION)]
    OtherRelease(String),
    #[error("the version is set already")]
    AlreadySet,
}

/// Overrides the reported version string within the same release. Call it before the server starts.
pub fn report_version(version: &str) -> Result<(), VersionError> {
    if !is_of_this_release(version) {
        return Err(VersionError::OtherRelease(version.to_owned()));
    }
    REPORTED_VERSION.set(version.to_owned()).map_err(|_| VersionError::AlreadySet)
}

fn is_of_this_release(version: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-+.".contains(c);
    version.strip_prefix(RELEASE).is_some_and(|rest| {
        rest.is_empty() || rest.len() > 1 && rest.starts_with(['-', '+']) && rest.chars().all(plain)
    })
}

/// The version of this program, in the form of `/version`.
pub fn version() -> serde_json::Value {
    version_emulating(Minor::CURRENT)
}

fn version_emulating(emulated: Minor) -> serde_json::Value {
    json!({
        "major": "1",
        "minor": Minor::CURRENT.0.to_string(),
        "emulationMajor": "1",
        "emulationMinor": emulated.0.to_string(),
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": (emulated.0 - 1).to_string(),
        "gitVersion": REPORTED_VERSION.get().map_or(GIT_VERSION, String::as_str),
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "rustc",
        "platform": format!("linux/{}", architecture()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_of_this_release_can_be_reported() {
        for (version, fits) in [
            ("v1.37.0", true),
            ("v1.37.0-mine", true),
            ("v1.37.0+isopod.0.1.0-custom", true),
            ("v1.37.00", false),
            ("v1.37.0-", false),
            ("v1.37.0-a b", false),
            ("v1.35.2", false),
            ("1.37.0", false),
        ] {
            assert_eq!(is_of_this_release(version), fits, "{version}");
        }
    }
}
