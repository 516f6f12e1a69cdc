//! JSON requests and watches on one connection.

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;

use crate::load::connection::{Connection, JSON};
use crate::load::{Request, Target};

pub struct Api(Connection);

impl Api {
    pub async fn connect(target: &Target) -> Result<Api> {
        Connection::open(target).await.map(Api)
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.get_bytes(path).await?)?)
    }

    pub async fn get_bytes(&self, path: &str) -> Result<Bytes> {
        Ok(self.open(path).await?.collect().await?.to_bytes())
    }

    pub async fn create(&self, path: &str, object: &Value) -> Result<()> {
        self.write(Method::POST, path, JSON, object.to_string().into()).await
    }

    /// An object that is gone needs no patch.
    pub async fn patch(&self, path: &str, patch: &Value) -> Result<()> {
        let strategic = "application/strategic-merge-patch+json";
        self.write(Method::PATCH, path, strategic, patch.to_string().into()).await
    }

    pub async fn delete(&self, path: &str) -> Result<()> {
        self.write(Method::DELETE, path, JSON, Bytes::new()).await
    }

    /// The objects of a collection, and then their changes.
    pub fn watch(&self, path: &str, field_selector: &str) -> Watch<'_> {
        let path = format!("{path}?watch=true&fieldSelector={field_selector}");
        Watch { api: self, path, version: String::new(), body: None, buffer: Vec::new() }
    }

    async fn open(&self, path: &str) -> Result<Incoming> {
        let response = self.0.open_stream(Request::get(path.to_owned(), JSON)).await?;
        ensure!(response.status().is_success(), "GET {path}: {}", response.status());
        Ok(response.into_body())
    }

    async fn write(&self, method: Method, path: &str, content_type: &'static str, body: Bytes) -> Result<()> {
        let request =
            Request { method: method.clone(), content_type, body, ..Request::get(path.to_owned(), JSON) };
        let (code, answer) = self.0.send(request).await?;
        let gone = code == StatusCode::NOT_FOUND && method != Method::POST;
        ensure!(code.is_success() || gone, "{method} {path}: {code} {}", String::from_utf8_lossy(&answer));
        Ok(())
    }
}

pub struct Watch<'a> {
    api: &'a Api,
    path: String,
    version: String,
    body: Option<Incoming>,
    buffer: Vec<u8>,
}

impl Watch<'_> {
    /// The type of the next event, and its object. A watch that the server ends is resumed.
    pub async fn next(&mut self) -> Result<(Value, Value)> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let mut event: Value = serde_json::from_slice(&self.buffer[..end])?;
                self.buffer.drain(..=end);
                let (kind, object) = (event["type"].take(), event["object"].take());
                ensure!(kind != "ERROR", "watch {}: {}", self.path, object["message"]);
                self.version = object["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
                return Ok((kind, object));
            }
            let mut body = match self.body.take() {
                Some(body) => body,
                None => self.api.open(&format!("{}&resourceVersion={}", self.path, self.version)).await?,
            };
            if let Some(frame) = body.frame().await {
                self.buffer.extend_from_slice(&frame?.into_data().unwrap_or_default());
                self.body = Some(body);
            }
        }
    }
}
