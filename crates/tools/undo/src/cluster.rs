//! Reads and writes objects of any kind as JSON.

use std::collections::HashMap;

use api::value::Read;
use client::Resource;
use http::Method;
use parking_lot::Mutex;
use serde_json::Value;

use crate::object::{name, namespace, uid};

/// How often an update is tried while other writers get in between.
const UPDATE_ATTEMPTS: usize = 20;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the server does not serve the kind {kind} in {api_version}")]
    NotServed { api_version: String, kind: String },
    /// The server's answer, with its HTTP status code.
    #[error("{message}")]
    Refused { code: u16, message: String },
    #[error("somebody else changed it meanwhile")]
    Changed,
    /// An object of the same name is in the way.
    #[error("{0}")]
    Occupied(&'static str),
    #[error("the request failed: {0}")]
    Request(Box<kube::Error>),
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Error {
        match error {
            kube::Error::Api(status) => Error::Refused { code: status.code, message: status.message },
            error => Error::Request(Box::new(error)),
        }
    }
}

/// A connection to the API server that finds an object's path from its `apiVersion`, `kind`, namespace and name.
pub struct Cluster {
    kube: kube::Client,
    /// By `apiVersion` and kind: the resource, and whether it has namespaces.
    resources: Mutex<HashMap<(String, String), (Resource, bool)>>,
}

impl Cluster {
    pub fn new(kube: kube::Client) -> Cluster {
        Cluster { kube, resources: Mutex::default() }
    }

    pub async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, Error> {
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(body.map(|body| body.to_string().into_bytes()).unwrap_or_default())
            .map_err(kube::Error::HttpError)?;
        Ok(self.kube.request(request).await?)
    }

    async fn read(&self, path: &str) -> Result<Option<Value>, Error> {
        match self.request(Method::GET, path, None).await {
            Err(Error::Refused { code: 404, .. }) => Ok(None),
            answer => answer.map(Some),
        }
    }

    async fn discover(&self, api_version: &str, kind: &str) -> Result<(Resource, bool), Error> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let path = match group {
            "" => format!("/api/{}", client::path::segment(version)?),
            _ => format!("/apis/{}/{}", client::path::segment(group)?, client::path::segment(version)?),
        };
        let list = self.read(&path).await?.unwrap_or_default();

        let found = list
            .list("resources")
            .iter()
            .find(|resource| resource["kind"] == kind && !resource.text("name").contains('/'))
            .ok_or_else(|| Error::NotServed { api_version: api_version.into(), kind: kind.into() })?;
        Ok((Resource::new(group, version, found.text("name")), found["namespaced"] == true))
    }

    /// The resource of an object, and its namespace if that resource has namespaces.
    async fn locate<'a>(&self, object: &'a Value) -> Result<(Resource, Option<&'a str>), Error> {
        let key = (object.text("apiVersion").to_owned(), object.text("kind").to_owned());
        let known = self.resources.lock().get(&key).cloned();
        let (resource, is_namespaced) = match known {
            Some(known) => known,
            None => {
                let found = self.discover(&key.0, &key.1).await?;
                self.resources.lock().insert(key, found.clone());
                found
            }
        };
        Ok((resource, is_namespaced.then(|| namespace(object))))
    }

    async fn path(&self, object: &Value) -> Result<String, Error> {
        let (resource, namespace) = self.locate(object).await?;
        Ok(resource.object_path(namespace, name(object))?)
    }

    /// The object that has the kind, namespace and name of `object` now.
    pub async fn get(&self, object: &Value) -> Result<Option<Value>, Error> {
        self.read(&self.path(object).await?).await
    }

    pub(crate) async fn create(&self, object: &Value, manager: &str) -> Result<Value, Error> {
        let (resource, namespace) = self.locate(object).await?;
        let path = format!("{}?fieldManager={manager}", resource.path(namespace));
        self.request(Method::POST, &path, Some(object)).await
    }

    /// Writes what `edit` makes of `live`, unless that changes nothing. After a conflict, `edit` gets the newer state
    /// of the same object. `subresource` is empty or begins with a slash.
    pub(crate) async fn update(
        &self,
        mut live: Value,
        subresource: &str,
        manager: &str,
        edit: impl Fn(&mut Value) -> Result<(), Error>,
    ) -> Result<Value, Error> {
        let path = format!("{}{subresource}?fieldManager={manager}", self.path(&live).await?);
        for _ in 0..UPDATE_ATTEMPTS {
            let mut edited = live.clone();
            edit(&mut edited)?;
            if edited == live {
                return Ok(live);
            }

            match self.request(Method::PUT, &path, Some(&edited)).await {
                Err(Error::Refused { code: 409, .. }) => {}
                answer => return answer,
            }
            live = self.get(&live).await?.filter(|newer| uid(newer) == uid(&live)).ok_or(Error::Changed)?;
        }
        Err(Error::Changed)
    }
}
