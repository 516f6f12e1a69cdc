//! OpenAPI documents: generated when first requested, kept compressed until the resources they describe change.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;

use apimachinery::codec::partial::{write_json, write_name};
use apimachinery::openapi::{self, Api, CustomResource};
use apimachinery::status::Status;
use apimachinery::version::GIT_VERSION;
use http::{HeaderValue, Response, StatusCode, header};
use sha2::{Digest, Sha256};

use super::documents::Document;
use crate::http::Body;
use crate::http::call::Call;
use crate::http::compression;
use crate::http::negotiation;
use crate::http::respond;
use crate::registry::Table;
use crate::server::Server;

fn customs<'a>(
    table: &'a Table,
    group: &'a str,
    version: &'a str,
) -> impl Iterator<Item = CustomResource> + 'a {
    let resources = table.version(group, version);
    resources.into_iter().flatten().filter_map(|(_, e)| e.strategy.open_api(e))
}

fn path_of(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// Fingerprints a group version's document without generating it.
fn fingerprint(table: &Table, group: &str, version: &str) -> String {
    let mut hash = Sha256::new();
    hash.update(GIT_VERSION);
    hash.update([table.emulated.0]);
    hash.update(path_of(group, version));
    for entry in table.version(group, version).into_iter().flatten().map(|(_, e)| e) {
        hash.update(&entry.resource);
        hash.update(entry.strategy.fingerprint());
    }
    hex::encode_upper(hash.finalize())
}

fn send(call: &Call, document: Document, content_type: &'static str, immutable: bool) -> Response<Body> {
    let etag = format!("\"{}\"", document.fingerprint);
    let unchanged = call.headers.get(header::IF_NONE_MATCH).is_some_and(|v| v.as_bytes() == etag.as_bytes());
    let mut response = if unchanged {
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else if negotiation::gzip(&call.headers) {
        let mut response = respond::bytes_response(StatusCode::OK, content_type, document.body);
        response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response
    } else {
        let mut response = Response::new(compression::gunzip(document.body));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        response
    };
    let headers = response.headers_mut();
    if let Ok(etag) = HeaderValue::from_bytes(etag.as_bytes()) {
        headers.insert(header::ETAG, etag);
    }
    headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding, Accept"));
    if immutable {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
    }
    response
}

/// The documents of groups and of the server itself.
fn others_paths(table: &Table) -> Vec<String> {
    let own = ["api", "apis", "version", ".well-known/openid-configuration", "openid/v1/jwks"];
    let groups = table.groups().map(|(group, _)| group).filter(|g| !g.is_empty());
    own.iter().map(|p| (*p).to_owned()).chain(groups.map(|g| format!("apis/{g}"))).collect()
}

fn others_fingerprint(table: &Table) -> String {
    let mut hash = Sha256::new();
    hash.update(GIT_VERSION);
    hash.update([table.emulated.0]);
    hash.update(others_paths(table).join(" "));
    hex::encode_upper(hash.finalize())
}

/// `/openapi/v3`: the index of documents.
pub fn index(server: &Server) -> Response<Body> {
    let table = server.registry.table.load();
    let mut paths: BTreeMap<String, String> = BTreeMap::new();
    let hash = others_fingerprint(&table);
    for path in others_paths(&table) {
        let url = format!("/openapi/v3/{path}?hash={hash}");
        paths.insert(path, url);
    }
    for (group, versions) in table.groups() {
        for version in versions.keys() {
            let (path, hash) = (path_of(group, version), fingerprint(&table, group, version));
            let url = format!("/openapi/v3/{path}?hash={hash}");
            paths.insert(path, url);
        }
    }
    for (group, version) in crate::aggregation::available(&server.aggregator.known()) {
        let path = path_of(&group, &version);
        let url = format!("/openapi/v3/{path}");
        paths.entry(path).or_insert(url);
    }

    // kubectl asks before each apply. A tree of values would cost more than all the fingerprints.
    let mut json = br#"{"paths":{"#.to_vec();
    for (position, (path, url)) in paths.into_iter().enumerate() {
        json.extend((position > 0).then_some(b','));
        write_name(&mut json, &path);
        json.extend_from_slice(br#"{"serverRelativeURL":"#);
        write_json(&mut json, &url.into());
        json.push(b'}');
    }
    json.extend_from_slice(b"}}\n");
    respond::bytes_response(StatusCode::OK, "application/json", json)
}

/// `/openapi/v3/api/v1`, `/openapi/v3/apis/apps/v1`, `/openapi/v3/apis/apps`, `/openapi/v3/version`.
pub async fn v3(server: &Arc<Server>, call: &mut Call, parts: &[&str]) -> Result<Response<Body>, Status> {
    let table = server.registry.table.load_full();
    let path = parts.join("/");
    let version = match parts {
        ["api", version] => Some(("", *version)),
        ["apis", group, version] => Some((*group, *version)),
        _ => None,
    };
    let fingerprint = match version {
        Some((group, version)) if table.version(group, version).is_some() => {
            fingerprint(&table, group, version)
        }
        _ if others_paths(&table).contains(&path) => others_fingerprint(&table),
        _ => {
            let mut response = Response::new(Body::Empty);
            *response.status_mut() = StatusCode::NOT_FOUND;
            return Ok(response);
        }
    };
    if let Some(wanted) = call.query.non_empty("hash")
        && wanted != fingerprint
    {
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
        let location = format!("/openapi/v3/{path}?hash={fingerprint}");
        let location = HeaderValue::from_bytes(location.as_bytes()).map_err(Status::internal)?;
        response.headers_mut().insert(header::LOCATION, location);
        return Ok(response);
    }
    let version = version.map(|(group, version)| (group.to_owned(), version.to_owned()));
    let at = path.clone();
    let write = move |out: &mut dyn Write| {
        let api = Api { version: table.emulated, serves: &|info| table.serves(info) };
        let document = match &version {
            Some((group, version)) => {
                let customs: Vec<CustomResource> = customs(&table, group, version).collect();
                if customs.is_empty() {
                    openapi::v3_for_group(api, group, version)
                } else {
                    Some(openapi::v3_for_custom(api, group, version, &customs))
                }
            }
            None => {
                let groups: Vec<&str> = table.groups().map(|(group, _)| group).collect();
                openapi::v3_others(api, &groups).into_iter().find(|(path, _)| *path == at).map(|(_, d)| d)
            }
        };
        document.map_or(Ok(false), |d| out.write_all(&d).map(|()| true))
    };
    let document = server.documents.open_api.document(&path, false, &fingerprint, write).await?;
    let document = document.ok_or_else(Status::no_such_resource)?;
    Ok(send(call, document, "application/json", call.query.non_empty("hash").is_some()))
}

/// `/openapi/v2`: everything in one document.
pub async fn v2(server: &Arc<Server>, call: &mut Call) -> Result<Response<Body>, Status> {
    let accept = negotiation::accept_header(&call.headers);
    let Some(form) = FormV2::chosen(&accept) else {
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::NOT_ACCEPTABLE;
        return Ok(response);
    };
    let table = server.registry.table.load_full();
    let mut hash = Sha256::new();
    for (group, versions) in table.groups() {
        for version in versions.keys() {
            hash.update(fingerprint(&table, group, version));
        }
    }
    let fingerprint = hex::encode_upper(hash.finalize());
    let write = move |out: &mut dyn Write| {
        let api = Api { version: table.emulated, serves: &|info| table.serves(info) };
        let versions = table.groups().flat_map(|(group, versions)| versions.keys().map(move |v| (group, v)));
        let mut all = versions.flat_map(|(group, version)| customs(&table, group, version));
        match form {
            FormV2::Json => openapi::write_v2(out, &mut all, api)?,
            FormV2::Protobuf => openapi::write_v2_protobuf(out, &mut all, api)?,
        }
        Ok(true)
    };
    let document = server.documents.open_api.document(form.key(), true, &fingerprint, write).await?;
    let document = document.ok_or_else(Status::no_such_resource)?;
    Ok(send(call, document, form.content_type(), false))
}

/// The encodings of OpenAPI v2. Go clients accept only protobuf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FormV2 {
    Json,
    Protobuf,
}

impl FormV2 {
    fn chosen(accept: &str) -> Option<FormV2> {
        if accept.is_empty() {
            return Some(FormV2::Json);
        }
        negotiation::clauses(accept).iter().find_map(|clause| match clause.media_type {
            "application/json" | "application/*" | "*/*" => Some(FormV2::Json),
            "application/com.github.proto-openapi.spec.v2.v1.0+protobuf"
            | "application/com.github.proto-openapi.spec.v2@v1.0+protobuf" => Some(FormV2::Protobuf),
            _ => None,
        })
    }

    fn key(self) -> &'static str {
        match self {
            FormV2::Json => "v2",
            FormV2::Protobuf => "v2 protobuf",
        }
    }

    fn content_type(self) -> &'static str {
        match self {
            FormV2::Json => "application/json",
            FormV2::Protobuf => "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FormV2;

    #[test]
    fn negotiates_the_openapi_v2_encoding() {
        const OLD: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
        const NEW: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
        for (accept, want) in [
            ("", Some(FormV2::Json)),
            ("*/*", Some(FormV2::Json)),
            ("application/json", Some(FormV2::Json)),
            (OLD, Some(FormV2::Protobuf)),
            (NEW, Some(FormV2::Protobuf)),
            ("text/plain, application/json;q=0.5", Some(FormV2::Json)),
            ("application/yaml", None),
            ("application/vnd.kubernetes.protobuf", None),
        ] {
            assert_eq!(FormV2::chosen(accept), want, "{accept}");
        }
    }
}
