//! Asks a server for its history.

use client::{ApiError, JsonApi};
use serde::de::DeserializeOwned;

use crate::entry::{Page, Past};
use crate::query::{PATH, Query};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "this server keeps no history: it is not Isopod's, is of an earlier release, or has it turned off"
    )]
    NotKept,
    /// The server's answer, with its HTTP status code.
    #[error("{message}")]
    Refused { code: u16, message: String },
    #[error(transparent)]
    Request(ApiError),
}

/// Gets what the user of its connection may read.
#[derive(Clone)]
pub struct Client(JsonApi);

impl Client {
    pub fn new(kube: kube::Client) -> Client {
        Client(JsonApi::new(kube))
    }

    pub async fn page(&self, query: &Query) -> Result<Page, Error> {
        self.page_from(PATH, query).await
    }

    /// As [`Client::page`], from another path of the server that answers such queries.
    pub async fn page_from(&self, path: &str, query: &Query) -> Result<Page, Error> {
        self.ask(path, &Query { at: None, ..query.clone() }).await
    }

    /// An object as it was at a time.
    pub async fn at(
        &self,
        kind: &str,
        namespace: &str,
        name: &str,
        time: jiff::Timestamp,
    ) -> Result<Past, Error> {
        self.ask(PATH, &Query { at: Some(time), ..Query::object(kind, namespace, name) }).await
    }

    async fn ask<T: DeserializeOwned>(&self, path: &str, query: &Query) -> Result<T, Error> {
        self.0.get_as(&format!("{path}?{}", query.encode())).await.map_err(|error| match error {
            // The history itself answers "gone" for what it does not have.
            ApiError::Refused { code: 404, .. } => Error::NotKept,
            ApiError::Refused { code, message } => Error::Refused { code, message },
            error => Error::Request(error),
        })
    }
}
