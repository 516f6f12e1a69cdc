//! Requests by path, with JSON in both directions, for commands and tools that handle objects of any kind.
//!
//! Callers put names into paths with [`crate::path`] or [`Resource::object_path`]. The methods in `objects` find the
//! path themselves.

mod objects;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, header};
use kube::client::Body;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;

pub use self::objects::{Kind, view};
use crate::Resource;
use crate::path::{query_value, segment};

/// Longer than the API server's own limit, whose refusal says more.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);
const PAGE_SIZE: usize = 250;
const JSON: &str = "application/json";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// Why a request failed. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The server's answer, with its HTTP status code.
    #[error("{message}")]
    Refused { code: u16, message: String },
    #[error("the API server gave no answer within {} s", .0.as_secs_f64().ceil())]
    TimedOut(Duration),
    /// The request could not be made, or its connection broke.
    #[error("{}", describe(.0))]
    Request(Box<kube::Error>),
    #[error("the API server's answer cannot be read: {0}")]
    Malformed(serde_json::Error),
    /// An object does not have the fields of its kind.
    #[error("{object} cannot be decoded: {error}")]
    Undecodable { object: String, error: serde_json::Error },
    #[error("the server does not serve the kind {kind} in {api_version}")]
    NotServed { api_version: String, kind: String },
}

type Result<T> = std::result::Result<T, ApiError>;

impl ApiError {
    /// The HTTP status code, if the server refused the request.
    pub fn code(&self) -> Option<u16> {
        match self {
            ApiError::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }
}

impl From<kube::Error> for ApiError {
    fn from(error: kube::Error) -> ApiError {
        match error {
            kube::Error::Api(status) => ApiError::Refused { code: status.code, message: status.message },
            error => ApiError::Request(Box::new(error)),
        }
    }
}

fn describe(error: &kube::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }

    match error {
        kube::Error::Service(_) | kube::Error::HyperError(_) => {
            format!("cannot reach the API server: {cause}")
        }
        _ => error.to_string(),
    }
}

/// Turns the answer "not found" into `None`.
pub fn unless_absent<T>(answer: Result<T>) -> Result<Option<T>> {
    match answer {
        Err(ApiError::Refused { code: 404, .. }) => Ok(None),
        answer => answer.map(Some),
    }
}

/// A connection to the API server on which every request has a time limit.
#[derive(Clone)]
pub struct JsonApi {
    kube: kube::Client,
    timeout: Duration,
    deadline: Option<Instant>,
    accept: Option<&'static str>,
    /// What discovery has found, by `apiVersion` and kind: the resource, and whether it has namespaces.
    resources: Arc<Mutex<HashMap<(String, String), (Resource, bool)>>>,
}

impl JsonApi {
    pub fn new(kube: kube::Client) -> JsonApi {
        JsonApi { kube, timeout: DEFAULT_TIMEOUT, deadline: None, accept: None, resources: Arc::default() }
    }

    /// Sets the time limit of each request.
    pub fn with_timeout(&self, timeout: Duration) -> JsonApi {
        JsonApi { timeout, ..self.clone() }
    }

    /// Adds a limit that all requests share, so that a server that hangs delays the caller only once.
    pub fn with_deadline(&self, deadline: Instant) -> JsonApi {
        JsonApi { deadline: Some(deadline), ..self.clone() }
    }

    /// Asks for another representation, such as only the metadata.
    pub fn accepting(&self, media_type: &'static str) -> JsonApi {
        JsonApi { accept: Some(media_type), ..self.clone() }
    }

    /// Makes lists return only the metadata of their objects, so that no value of a Secret is sent.
    pub fn listing_metadata(&self) -> JsonApi {
        self.accepting(METADATA_LIST)
    }

    pub fn kube(&self) -> &kube::Client {
        &self.kube
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        self.get_as(path).await
    }

    pub async fn get_as<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.request(Method::GET, path, None).await
    }

    /// `None` if the object does not exist.
    pub async fn find(&self, path: &str) -> Result<Option<Value>> {
        unless_absent(self.get(path).await)
    }

    /// As [`JsonApi::find`], for a typed object.
    pub async fn find_as<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        unless_absent(self.get_as(path).await)
    }

    /// Gets an answer that is not JSON, such as a log.
    pub async fn text(&self, path: &str) -> Result<String> {
        let answer = self.exchange(Method::GET, path, JSON, None).await?;
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }

    /// Gets an answer that may never end. The time limit applies to its beginning.
    pub async fn stream(&self, path: &str) -> Result<Body> {
        Ok(self.send(self.build(Method::GET, path, JSON, None)?).await?.into_body())
    }

    pub async fn post(&self, path: &str, object: &Value) -> Result<Value> {
        self.request(Method::POST, path, Some(object)).await
    }

    pub async fn put(&self, path: &str, object: &Value) -> Result<Value> {
        self.request(Method::PUT, path, Some(object)).await
    }

    pub async fn merge_patch(&self, path: &str, patch: &Value) -> Result<Value> {
        self.request(Method::PATCH, path, Some(patch)).await
    }

    /// Server-side apply. The path's query names the `fieldManager`.
    pub async fn apply(&self, path: &str, object: &Value) -> Result<Value> {
        decode(&self.exchange(Method::PATCH, path, "application/apply-patch+yaml", Some(object)).await?)
    }

    /// Returns whether the object existed.
    pub async fn delete(&self, path: &str, options: Option<&Value>) -> Result<bool> {
        Ok(unless_absent(self.exchange(Method::DELETE, path, JSON, options).await)?.is_some())
    }

    /// Begins to delete the object with this UID, and no later one of its name. It is no error if that object is gone.
    /// `options` are further `DeleteOptions`, or null.
    pub async fn delete_exactly(&self, path: &str, uid: &str, mut options: Value) -> Result<()> {
        options["preconditions"] = json!({"uid": uid});
        match self.delete(path, Some(&options)).await {
            // A conflict means that another object has taken the name.
            Err(ApiError::Refused { code: 409, .. }) => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// Whether the user may do what these `resourceAttributes` of an access review describe.
    pub async fn may(&self, attributes: Value) -> Result<bool> {
        let review = serde_json::json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": attributes}});
        let answer = self.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review).await?;
        Ok(answer["status"]["allowed"] == true)
    }

    /// Any request. A patch is a merge patch, and an empty answer is read as `null`.
    pub async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T> {
        let media_type = if method == Method::PATCH { "application/merge-patch+json" } else { JSON };
        decode(&self.exchange(method, path, media_type, body).await?)
    }

    /// Reads a collection page by page. The path may have a query, such as a selector.
    pub fn pages(&self, path: &str) -> Pages<'_> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let first = format!("{path}{separator}limit={PAGE_SIZE}");
        Pages { api: self, next: Some(first.clone()), first }
    }

    /// All objects of [`JsonApi::pages`].
    pub async fn list(&self, path: &str) -> Result<Vec<Value>> {
        let mut pages = self.pages(path);
        let mut objects = Vec::new();
        while let Some(page) = pages.next().await? {
            objects.extend(page);
        }
        Ok(objects)
    }

    /// As [`JsonApi::list`], for typed objects.
    pub async fn list_as<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        let mut pages = self.pages(path);
        let mut objects = Vec::new();
        while let Some(page) = pages.next().await? {
            for object in &page {
                objects.push(view(object)?);
            }
        }
        Ok(objects)
    }

    /// The path of the collection that has the `apiVersion`, `kind` and namespace of an object.
    pub async fn collection_of(&self, object: &Value) -> Result<String> {
        let (resource, namespace) = self.locate(object).await?;
        Ok(resource.path(namespace))
    }

    /// The path of an object of any kind. Discovery is asked once for each kind.
    pub async fn path_of(&self, object: &Value) -> Result<String> {
        let (resource, namespace) = self.locate(object).await?;
        Ok(resource.object_path(namespace, object["metadata"]["name"].as_str().unwrap_or_default())?)
    }

    /// The resource of an object, and its namespace if that resource has namespaces.
    async fn locate<'a>(&self, object: &'a Value) -> Result<(Resource, Option<&'a str>)> {
        let api_version = object["apiVersion"].as_str().unwrap_or_default().to_owned();
        let kind = object["kind"].as_str().unwrap_or_default().to_owned();
        let key = (api_version.clone(), kind.clone());

        let known = self.resources.lock().get(&key).cloned();
        let (resource, is_namespaced) = match known {
            Some(known) => known,
            None => {
                let found = self.discover(&api_version, &kind).await?;
                let found = found.ok_or(ApiError::NotServed { api_version, kind })?;
                self.resources.lock().insert(key, found.clone());
                found
            }
        };

        let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
        Ok((resource, is_namespaced.then_some(namespace)))
    }

    /// The resource of a kind and whether it has namespaces, or `None` if the server does not serve the kind.
    pub async fn discover(&self, api_version: &str, kind: &str) -> Result<Option<(Resource, bool)>> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let path = match group {
            "" => format!("/api/{}", segment(version)?),
            _ => format!("/apis/{}/{}", segment(group)?, segment(version)?),
        };
        let list = self.find(&path).await?.unwrap_or_default();

        Ok(list["resources"].as_array().into_iter().flatten().find_map(|resource| {
            let plural =
                resource["name"].as_str().filter(|name| resource["kind"] == kind && !name.contains('/'))?;
            Some((Resource::new(group, version, plural), resource["namespaced"] == true))
        }))
    }

    /// Sends a request as it is, and fails unless the answer is a success or an upgrade. The time limit applies until
    /// the answer begins.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<Body>> {
        self.in_time(self.send_and_check(request)).await
    }

    async fn send_and_check(&self, request: Request<Body>) -> Result<Response<Body>> {
        let method = request.method().clone();
        let uri = request.uri().clone();
        let response = self.kube.send(request).await?;
        let status = response.status();
        tracing::debug!(%method, path = uri.path(), code = status.as_u16(), "the API server answered");
        if status.is_success() || status.is_informational() {
            return Ok(response);
        }

        // Kubelets and proxies refuse in plain text.
        let body = response.into_body().collect_bytes().await?;
        let message = match decode::<Value>(&body).unwrap_or_default()["message"].as_str() {
            Some(message) => message.to_owned(),
            None if body.is_empty() => status.to_string(),
            None => String::from_utf8_lossy(&body).trim().to_owned(),
        };
        Err(ApiError::Refused { code: status.as_u16(), message })
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        media_type: &str,
        body: Option<&Value>,
    ) -> Result<Bytes> {
        let request = self.build(method, path, media_type, body)?;
        self.in_time(async { Ok(self.send_and_check(request).await?.into_body().collect_bytes().await?) })
            .await
    }

    fn build(
        &self,
        method: Method,
        path: &str,
        media_type: &str,
        body: Option<&Value>,
    ) -> Result<Request<Body>> {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(accept) = self.accept {
            request = request.header(header::ACCEPT, accept);
        }
        if body.is_some() {
            request = request.header(header::CONTENT_TYPE, media_type);
        }

        let bytes = body.map(Value::to_string).unwrap_or_default().into_bytes();
        Ok(request.body(bytes.into()).map_err(kube::Error::HttpError)?)
    }

    async fn in_time<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let left = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let limit = left.map_or(self.timeout, |left| left.min(self.timeout));
        tokio::time::timeout(limit, work).await.map_err(|_| ApiError::TimedOut(limit))?
    }
}

fn decode<T: DeserializeOwned>(answer: &[u8]) -> Result<T> {
    apimachinery::object::read(if answer.is_empty() { b"null" } else { answer }).map_err(ApiError::Malformed)
}

/// A collection that is being read.
pub struct Pages<'a> {
    api: &'a JsonApi,
    first: String,
    next: Option<String>,
}

impl Pages<'_> {
    /// The objects of the next page, each with its `apiVersion` and `kind`.
    pub async fn next(&mut self) -> Result<Option<Vec<Value>>> {
        let Some(path) = &self.next else { return Ok(None) };
        let mut page = self.api.get(path).await?;

        let position = page["metadata"]["continue"].as_str().filter(|position| !position.is_empty());
        self.next = position.map(|position| format!("{}&continue={}", self.first, query_value(position)));

        let mut objects =
            page.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default();
        objects.retain(Value::is_object);
        for object in objects.iter_mut().filter(|object| object["kind"].is_null()) {
            object["apiVersion"] = page["apiVersion"].clone();
            object["kind"] = page["kind"].as_str().and_then(|kind| kind.strip_suffix("List")).into();
        }
        Ok(Some(objects))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api() -> JsonApi {
        let answer = |request: Request<Body>| async move {
            let (code, body) = match request.uri().to_string().as_str() {
                "/pods?a=b&limit=250" => (
                    200,
                    r#"{"apiVersion":"v1","kind":"PodList","metadata":{"continue":"x&y"},"items":[{}]}"#,
                ),
                "/pods?a=b&limit=250&continue=x%26y" => (200, r#"{"items":[{"kind":"Other"}]}"#),
                "/forbidden" => (403, r#"{"kind":"Status","message":"not yours"}"#),
                "/replaced" => (409, r#"{"kind":"Status","message":"another UID"}"#),
                "/apis/example.test/v1" => {
                    (200, r#"{"resources":[{"name":"geese","kind":"Goose","namespaced":true}]}"#)
                }
                "/silent" => std::future::pending().await,
                _ => (404, "no such page\n"),
            };
            Response::builder().status(code).body(Body::from(body.as_bytes().to_vec()))
        };
        JsonApi::new(kube::Client::new(tower::service_fn(answer), "default"))
    }

    #[tokio::test]
    async fn a_list_keeps_its_selector_on_every_page_and_names_the_kind() {
        let objects = api().list("/pods?a=b").await.unwrap();
        assert_eq!(objects, [json!({"apiVersion": "v1", "kind": "Pod"}), json!({"kind": "Other"})]);
    }

    #[tokio::test]
    async fn a_forbidden_object_does_not_count_as_absent() {
        assert_eq!(api().find("/absent").await.unwrap(), None);
        assert_eq!(api().get("/absent").await.unwrap_err().to_string(), "no such page");

        let error = api().find("/forbidden").await.unwrap_err();
        assert_eq!((error.code(), error.to_string().as_str()), (Some(403), "not yours"));
    }

    #[tokio::test]
    async fn an_objects_path_comes_from_discovery() {
        let object = |kind: &str| json!({"apiVersion": "example.test/v1", "kind": kind, "metadata": {"namespace": "a", "name": "b"}});

        assert_eq!(
            api().path_of(&object("Goose")).await.unwrap(),
            "/apis/example.test/v1/namespaces/a/geese/b"
        );
        std::assert_matches!(api().path_of(&object("Duck")).await, Err(ApiError::NotServed { .. }));
    }

    #[tokio::test]
    async fn an_object_that_is_gone_or_replaced_counts_as_deleted() {
        for (path, is_deleted) in [("/absent", true), ("/replaced", true), ("/forbidden", false)] {
            assert_eq!(api().delete_exactly(path, "1", Value::Null).await.is_ok(), is_deleted, "{path}");
        }
    }

    #[tokio::test]
    async fn a_silent_server_is_given_up_on() {
        for api in [api().with_timeout(Duration::from_millis(1)), api().with_deadline(Instant::now())] {
            std::assert_matches!(api.get("/silent").await, Err(ApiError::TimedOut(_)));
        }
    }
}
