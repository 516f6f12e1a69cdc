//! Asks as Go's clients do: over HTTP/2, with gzip, and in pages.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use apimachinery::codec::protobuf;
use flate2::{read, write};
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode, header};
use http_body_util::BodyExt;
use memchr::memmem;
use serde_json::{Value, json};

use crate::load::connection::{Connection, JSON, PROTOBUF};
use crate::load::{Request, Target};
use crate::workload::api::Api;

pub const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
pub const APPLY: &str = "application/apply-patch+yaml";
pub const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";

const IN_FLIGHT: usize = 16;
const PATIENCE: Duration = Duration::from_secs(600);

pub struct Client {
    connection: Connection,
    /// For watches.
    pub api: Api,
}

impl Client {
    pub async fn connect(target: &Target) -> Result<Client> {
        Ok(Client { connection: Connection::open(target).await?, api: Api::connect(target).await? })
    }

    async fn exchange(&self, request: Request) -> Result<(StatusCode, Vec<u8>)> {
        let (head, body) = self.connection.open_stream(Request { gzip: true, ..request }).await?.into_parts();
        let body = body.collect().await?.to_bytes();

        let mut plain = Vec::new();
        match head.headers.contains_key(header::CONTENT_ENCODING) {
            true => drop(read::MultiGzDecoder::new(&body[..]).read_to_end(&mut plain)?),
            false => plain = body.into(),
        }
        Ok((head.status, plain))
    }

    async fn send(&self, request: Request) -> Result<Vec<u8>> {
        let line = format!("{} {}", request.method, request.path);
        let (code, body) = self.exchange(request).await?;
        ensure!(code.is_success(), "{line}: {code} {:.500}", String::from_utf8_lossy(&body));
        Ok(body)
    }

    pub async fn get(&self, path: &str, accept: &'static str) -> Result<()> {
        self.send(Request::get(path.to_owned(), accept)).await.map(drop)
    }

    /// `None` if there is nothing at the path.
    pub async fn object(&self, path: &str) -> Result<Option<Value>> {
        let (code, body) = self.exchange(Request::get(path.to_owned(), JSON)).await?;
        Ok(code.is_success().then(|| serde_json::from_slice(&body)).transpose()?)
    }

    /// Lists a collection in pages of 500, as kubectl does.
    pub async fn pages(&self, path: &str, accept: &'static str) -> Result<()> {
        const CONTINUE: &[u8] = br#""continue":""#;
        let first = format!("{path}{}limit=500", if path.contains('?') { '&' } else { '?' });

        let mut next = first.clone();
        loop {
            let page = self.send(Request::get(next, accept)).await?;
            let token = memmem::find(&page, CONTINUE)
                .and_then(|at| page[at + CONTINUE.len()..].split(|b| *b == b'"').next());
            let Some(token) = token.filter(|token| !token.is_empty()) else { return Ok(()) };
            next = format!("{first}&continue={}", String::from_utf8_lossy(token));
        }
    }

    /// Watches a collection until all its objects have come, as an informer starts.
    pub async fn stream(&self, path: &str, accept: &'static str) -> Result<()> {
        const END: &[u8] = b"k8s.io/initial-events-end";
        let options =
            "watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
        let request = Request { gzip: true, ..Request::get(format!("{path}?{options}"), accept) };
        let (head, mut body) = self.connection.open_stream(request).await?.into_parts();

        let mut decoder = write::MultiGzDecoder::new(Vec::new());
        while let Some(frame) = body.frame().await {
            let data = frame?.into_data().unwrap_or_default();
            let searched = decoder.get_ref().len().saturating_sub(END.len());
            match head.headers.contains_key(header::CONTENT_ENCODING) {
                true => decoder.write_all(&data).and_then(|()| decoder.flush())?,
                false => decoder.get_mut().extend_from_slice(&data),
            }
            if memmem::find(&decoder.get_ref()[searched..], END).is_some() {
                return Ok(());
            }
        }
        bail!(
            "the watch of {path} has ended: {} {:.500}",
            head.status,
            String::from_utf8_lossy(decoder.get_ref())
        )
    }

    pub async fn create(&self, path: &str, object: &Value) -> Result<()> {
        self.write(Method::POST, path, JSON, object).await
    }

    /// Creates objects several at a time.
    pub async fn create_all(&self, path: &str, objects: impl Iterator<Item = Value>) -> Result<()> {
        let creations = objects.map(|object| async move { self.create(path, &object).await });
        stream::iter(creations).buffer_unordered(IN_FLIGHT).try_collect().await
    }

    pub async fn patch(&self, path: &str, content_type: &'static str, patch: &Value) -> Result<()> {
        self.write(Method::PATCH, path, content_type, patch).await
    }

    /// Replaces an object as controller-runtime does: in protobuf if its kind is built in.
    pub async fn replace(&self, path: &str, object: &Value) -> Result<()> {
        let api_version = object["apiVersion"].as_str().context("the object has no version")?;
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let kind = object["kind"].as_str().unwrap_or_default();
        let Some(schema) = apimachinery::schema::for_kind(group, version, kind) else {
            return self.write(Method::PUT, path, JSON, object).await;
        };

        let body = protobuf::encode(object, schema).into();
        let request = Request {
            method: Method::PUT,
            content_type: PROTOBUF,
            body,
            ..Request::get(path.to_owned(), PROTOBUF)
        };
        self.send(request).await.map(drop)
    }

    pub async fn delete(&self, path: &str) -> Result<()> {
        self.write(Method::DELETE, path, JSON, &json!({})).await
    }

    async fn write(
        &self,
        method: Method,
        path: &str,
        content_type: &'static str,
        body: &Value,
    ) -> Result<()> {
        self.send(Request { method, content_type, ..Request::create(path.to_owned(), body) }).await.map(drop)
    }

    /// Creates a namespace in which pods can be created, and returns its part of a path.
    pub async fn namespace(&self, name: &str) -> Result<String> {
        self.create("/api/v1/namespaces", &json!({"metadata": {"name": name}})).await?;
        self.until(&format!("/api/v1/namespaces/{name}/serviceaccounts/default"), |account| {
            account.is_some()
        })
        .await?;
        Ok(format!("namespaces/{name}"))
    }

    /// Waits until the object at `path`, or its absence, is as wanted.
    pub async fn until(&self, path: &str, is_wanted: impl Fn(Option<Value>) -> bool) -> Result<()> {
        let began = Instant::now();
        while !is_wanted(self.object(path).await?) {
            ensure!(began.elapsed() < PATIENCE, "gave up waiting for {path}");
            tokio::time::sleep((began.elapsed() / 10).max(Duration::from_millis(20))).await;
        }
        Ok(())
    }
}
