//! The registry's HTTP API.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HOST, LOCATION, RANGE};
use http::response::Builder;
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::io::ReaderStream;

use super::access::Access;
use super::node_copies;
use super::pusher::Connection;
use super::store::{Digest, Name, Store};
use crate::plan::Plan;

const MANIFEST_BYTES_MAX: usize = 4 << 20;
const CHUNK_BYTES: usize = 1 << 18;
const DIGEST_HEADER: &str = "docker-content-digest";

type Body = UnsyncBoxBody<Bytes, io::Error>;
type Answer = Result<Response<Body>, Refusal>;

/// An error in the form of the distribution API.
struct Refusal {
    status: StatusCode,
    code: &'static str,
    message: String,
}

impl Refusal {
    fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Refusal {
        Refusal { status, code, message: message.into() }
    }

    fn invalid(code: &'static str, message: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::BAD_REQUEST, code, message)
    }

    fn unknown(code: &'static str) -> Refusal {
        Refusal::new(StatusCode::NOT_FOUND, code, "the registry does not have it")
    }

    /// Turns a missing file into the error `code`.
    fn if_missing(code: &'static str) -> impl Fn(io::Error) -> Refusal {
        move |error| if error.kind() == ErrorKind::NotFound { Refusal::unknown(code) } else { error.into() }
    }

    fn into_response(self) -> Response<Body> {
        let errors = json!({"errors": [{"code": self.code, "message": self.message}]});
        let mut response = Response::new(full(errors.to_string()));
        *response.status_mut() = self.status;
        response.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
        response
    }
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN", error.to_string())
    }
}

fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(io::Error::other).boxed_unsync()
}

fn finish(response: Builder, body: Body) -> Answer {
    Ok(response.body(body).map_err(io::Error::other)?)
}

fn json_answer(value: &Value) -> Answer {
    let response = Response::builder().header("docker-distribution-api-version", "registry/2.0");
    finish(response.header(CONTENT_TYPE, "application/json"), full(value.to_string()))
}

fn header(request: &Request<Incoming>, name: http::HeaderName) -> &str {
    request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn parse_digest(text: &str) -> Result<Digest, Refusal> {
    Digest::parse(text).ok_or_else(|| Refusal::invalid("DIGEST_INVALID", "expected a digest of sha256"))
}

fn parse_name(text: &str) -> Result<Name, Refusal> {
    Name::parse(text).ok_or_else(|| Refusal::invalid("NAME_INVALID", format!("{text:?} is no valid name")))
}

/// The `digest` in a request's query, with which a client ends an upload.
fn final_digest(request: &Request<Incoming>) -> Result<Option<Digest>, Refusal> {
    let mut query = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
    query.find(|(key, _)| key == "digest").map(|(_, text)| parse_digest(&text)).transpose()
}

/// The other end of a connection.
struct Caller {
    is_admitted: bool,
    access: Access,
    connection: Connection,
}

pub struct Registry {
    store: Arc<Store>,
    plan: Plan,
}

impl Registry {
    pub fn open(directory: PathBuf, plan: Plan) -> io::Result<Registry> {
        Ok(Registry { store: Arc::new(Store::open(directory)?), plan })
    }

    /// Serves the clients of `listener` until the future is dropped.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, access: Access) {
        let mut connections = JoinSet::new();
        loop {
            let (stream, peer) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "the registry failed to accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };

            let _ = stream.set_nodelay(true);
            let Ok(own) = stream.local_addr() else { continue };
            let connection = Connection { peer, own };
            let caller = Arc::new(Caller {
                is_admitted: access.admits(connection),
                access: access.clone(),
                connection,
            });
            let registry = self.clone();
            connections.spawn(transport::http1::serve(stream, transport::http1::options(), move |request| {
                let (registry, caller) = (registry.clone(), caller.clone());
                async move { registry.answer(request, &caller).await.unwrap_or_else(Refusal::into_response) }
            }));
            while connections.try_join_next().is_some() {}
        }
    }

    async fn answer(&self, request: Request<Incoming>, caller: &Caller) -> Answer {
        // A web page can make a browser connect to the loopback, but only under the page's own name.
        let host = header(&request, HOST).split(':').next().unwrap_or_default();
        if !caller.is_admitted
            || !(host == "127.0.0.1" || host == "localhost" || host.ends_with(".localhost"))
        {
            let why = "only root, the user who started the cluster and the owner of its kubeconfig may use this \
                       registry, at localhost";
            return Err(Refusal::new(StatusCode::FORBIDDEN, "DENIED", why));
        }

        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let is_read = method == Method::GET || method == Method::HEAD;
        if !is_read && let Some(why) = caller.access.refusal_of_pushes(caller.connection) {
            return Err(Refusal::new(StatusCode::FORBIDDEN, "DENIED", why));
        }

        match &path.split('/').collect::<Vec<_>>()[..] {
            ["", "v2"] | ["", "v2", ""] if is_read => json_answer(&json!({})),
            ["", "v2", name @ .., "tags", "list"] if is_read => self.list_tags(&name.join("/")),
            ["", "v2", name @ .., "manifests", reference] if is_read => {
                self.manifest(&name.join("/"), reference).await
            }
            ["", "v2", name @ .., "manifests", reference] if method == Method::PUT => {
                self.put_manifest(&name.join("/"), reference, request).await
            }
            ["", "v2", name @ .., "blobs", "uploads", ""] if method == Method::POST => {
                self.upload(&name.join("/"), &self.store.begin_upload()?, request).await
            }
            ["", "v2", name @ .., "blobs", "uploads", id] => self.upload(&name.join("/"), id, request).await,
            ["", "v2", _, .., "blobs", digest] if is_read => {
                self.blob(&parse_digest(digest)?, "application/octet-stream").await
            }
            _ if is_read => Err(Refusal::unknown("NAME_UNKNOWN")),
            _ => Err(Refusal::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "UNSUPPORTED",
                "the registry only pushes and pulls",
            )),
        }
    }

    fn list_tags(&self, repository: &str) -> Answer {
        let tags = self.store.tags(&parse_name(repository)?)?;
        if tags.is_empty() {
            return Err(Refusal::unknown("NAME_UNKNOWN"));
        }
        json_answer(&json!({"name": repository, "tags": tags}))
    }

    async fn blob(&self, digest: &Digest, media_type: &str) -> Answer {
        let file = tokio::fs::File::open(self.store.blob(digest))
            .await
            .map_err(Refusal::if_missing("BLOB_UNKNOWN"))?;
        let response = Response::builder()
            .header(CONTENT_LENGTH, file.metadata().await?.len())
            .header(CONTENT_TYPE, media_type)
            .header(DIGEST_HEADER, digest.to_string());

        let chunks = ReaderStream::with_capacity(file, CHUNK_BYTES).map_ok(Frame::data);
        finish(response, StreamBody::new(chunks).boxed_unsync())
    }

    async fn manifest(&self, repository: &str, reference: &str) -> Answer {
        let digest = match Digest::parse(reference) {
            Some(digest) => Some(digest),
            None => self.store.tagged(&parse_name(repository)?, &parse_name(reference)?)?,
        };

        let digest = digest.ok_or_else(|| Refusal::unknown("MANIFEST_UNKNOWN"))?;
        let media_type =
            self.store.media_type(&digest)?.ok_or_else(|| Refusal::unknown("MANIFEST_UNKNOWN"))?;
        self.blob(&digest, &media_type).await
    }

    async fn put_manifest(&self, repository: &str, reference: &str, request: Request<Incoming>) -> Answer {
        let name = parse_name(repository)?;
        let media_type = header(&request, CONTENT_TYPE).to_owned();
        let content = Limited::new(request.into_body(), MANIFEST_BYTES_MAX).collect().await;
        let content = content
            .map_err(|error| Refusal::invalid("MANIFEST_INVALID", format!("{error} (4 MiB)")))?
            .to_bytes();
        self.check_manifest(&content)?;

        let digest = Digest::of(&content[..])?;
        let tag = match Digest::parse(reference) {
            Some(claimed) if claimed == digest => None,
            Some(_) => {
                return Err(Refusal::invalid(
                    "DIGEST_INVALID",
                    format!("the manifest has the digest {digest}"),
                ));
            }
            None => Some(parse_name(reference)?),
        };

        self.store.put_manifest(&digest, &media_type, &content)?;
        if let Some(tag) = tag {
            self.store.put_tag(&name, &tag, &digest)?;
            let forgotten = node_copies::forget(&self.plan, repository, reference).await;
            forgotten.map_err(|error| io::Error::other(format!("{error:#}")))?;
        }
        created(&format!("/v2/{repository}/manifests/{digest}"), &digest)
    }

    /// Refuses a manifest that names a blob or another manifest that the registry lacks.
    fn check_manifest(&self, content: &[u8]) -> Result<(), Refusal> {
        let manifest =
            serde_json::from_slice(content).ok().filter(|manifest: &Value| manifest["schemaVersion"] == 2);
        let manifest = manifest
            .ok_or_else(|| Refusal::invalid("MANIFEST_INVALID", "expected JSON of schema version 2"))?;

        let lists =
            ["layers", "manifests"].into_iter().filter_map(|list| manifest[list].as_array()).flatten();
        for part in lists.chain(manifest.get("config")).filter(|part| part["urls"].is_null()) {
            let digest = parse_digest(part["digest"].as_str().unwrap_or_default())?;
            if !self.store.blob(&digest).exists() {
                return Err(Refusal::invalid(
                    "MANIFEST_BLOB_UNKNOWN",
                    format!("{digest} has not been pushed"),
                ));
            }
        }
        Ok(())
    }

    /// Adds the request's body to an upload, and ends the upload if the request has its digest.
    async fn upload(&self, repository: &str, id: &str, request: Request<Incoming>) -> Answer {
        parse_name(repository)?;
        let (upload, digest) = (parse_name(id)?, final_digest(&request)?);
        let path = self.store.upload(&upload);
        let unknown = Refusal::if_missing("BLOB_UPLOAD_UNKNOWN");
        if request.method() == Method::DELETE {
            std::fs::remove_file(path).map_err(unknown)?;
            return finish(Response::builder().status(StatusCode::NO_CONTENT), full(""));
        }
        if request.method() == Method::PUT && digest.is_none() {
            return Err(Refusal::invalid("DIGEST_INVALID", "the last request of an upload needs its digest"));
        }

        let status =
            if request.method() == Method::GET { StatusCode::NO_CONTENT } else { StatusCode::ACCEPTED };
        let file = tokio::fs::File::options().append(true).open(path).await.map_err(unknown)?;
        let length = append(file, request).await?;
        let Some(digest) = digest else {
            let response = Response::builder()
                .status(status)
                .header(LOCATION, format!("/v2/{repository}/blobs/uploads/{id}"))
                .header(RANGE, format!("0-{}", length.saturating_sub(1)))
                .header("docker-upload-uuid", id);
            return finish(response, full(""));
        };

        let (store, expected) = (self.store.clone(), digest.clone());
        let finished = erased::spawn_blocking(move || store.finish_upload(&upload, &expected));
        if !finished.await.map_err(io::Error::other)?? {
            return Err(Refusal::invalid("DIGEST_INVALID", "the content has another digest"));
        }
        created(&format!("/v2/{repository}/blobs/{digest}"), &digest)
    }
}

/// Appends a request's body to the `file` of an upload, and returns the file's new length.
async fn append(mut file: tokio::fs::File, request: Request<Incoming>) -> Result<u64, Refusal> {
    let mut length = file.metadata().await?.len();
    let begins =
        header(&request, CONTENT_RANGE).split_once('-').and_then(|(first, _)| first.parse::<u64>().ok());
    if begins.is_some_and(|begins| begins != length) {
        let why = format!("the upload has {length} bytes");
        return Err(Refusal::new(StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID", why));
    }

    let mut chunks = request.into_body().into_data_stream().map_err(io::Error::other);
    while let Some(chunk) = chunks.try_next().await? {
        file.write_all(&chunk).await?;
        length += chunk.len() as u64;
    }
    file.flush().await?;
    Ok(length)
}

fn created(location: &str, digest: &Digest) -> Answer {
    let response = Response::builder().status(StatusCode::CREATED).header(LOCATION, location);
    finish(response.header(DIGEST_HEADER, digest.to_string()), full(""))
}
