//! The requests that nodes and the catalog answer.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::value::Read as _;
use bytes::Bytes;
use client::{ApiError, JsonApi};
use http_body_util::{BodyExt, Limited};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::image::{Blob, Digest, Image, Variant};

/// The API server's path of the [`Catalog`](crate::Catalog).
pub const CATALOG_PATH: &str = "/isopod/v1/images";
/// The upgrade that carries an [`Upload`], its blobs, and then the node's answer: null, or an error's text.
pub const UPLOAD_PROTOCOL: &str = "isopod-images/1";

/// Blobs are read in parts of this size.
pub const PART_BYTES: u64 = 2 << 20;
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// A transfer fails when it makes no progress for this long.
pub const STALL_LIMIT: Duration = Duration::from_secs(120);
/// For unpacking an image and syncing the disk.
pub const UNPACK_LIMIT: Duration = Duration::from_secs(3600);

/// The body of a POST to the catalog.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Edit {
    /// Shows that the caller may edit.
    Nothing,
    Bind(Image),
    Unbind(String),
}

impl Edit {
    /// The request's query repeats it, for the audit log.
    pub fn name(&self) -> Option<&str> {
        match self {
            Edit::Nothing => None,
            Edit::Bind(Image { name, .. }) | Edit::Unbind(name) => Some(name),
        }
    }
}

pub fn catalog_path(name: &str) -> String {
    format!("{CATALOG_PATH}?name={}", client::path::query_value(name))
}

/// The body of a POST to a node.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Call {
    /// Answered with an [`Inventory`].
    List,
    /// Answered with the blobs that the node lacks.
    Missing(Variant),
    /// Answered with up to [`PART_BYTES`] bytes.
    Read {
        digest: Digest,
        offset: u64,
    },
    /// Does for a name what the start of a container does. Answered with the [`Stored`] image.
    Confirm(String),
    Remove(String),
    /// Answered with the [`Accounts`](crate::Accounts) of the image with this ID.
    Accounts(Digest),
    /// Gives the image with this ID a further full name, on this node alone.
    Tag {
        id: Digest,
        name: String,
    },
}

#[derive(Serialize, Deserialize)]
pub struct Upload {
    pub name: String,
    pub variant: Variant,
    /// The blobs that follow, in this order.
    pub blobs: Vec<Blob>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Inventory {
    pub architecture: String,
    pub runtime: String,
    pub sandbox_image: String,
    pub images: Vec<Stored>,
}

/// An image in a runtime.
#[derive(Serialize, Deserialize)]
pub struct Stored {
    pub id: String,
    pub names: Vec<String>,
    pub bytes: u64,
}

/// The names of the cluster's nodes, and whether each is Ready.
pub async fn nodes(api: &JsonApi) -> Result<Vec<(String, bool)>> {
    let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    let mut nodes = Vec::new();
    let mut pages = api.pages("/api/v1/nodes");
    while let Some(page) = pages.next().await.context("list the nodes")? {
        for node in page {
            nodes.push((
                node.text("metadata.name").to_owned(),
                node.list("status.conditions").iter().any(is_ready),
            ));
        }
    }
    Ok(nodes)
}

pub fn request_to(node: &str) -> Result<http::request::Builder> {
    Ok(http::Request::post(format!("/api/v1/nodes/{}/proxy/loadedImages", client::path::segment(node)?)))
}

/// Asks a node through the API server. A refusal is an [`ApiError`].
pub async fn call(api: &JsonApi, node: &str, call: &Call, limit: Duration) -> Result<Bytes> {
    let request = request_to(node)?.body(serde_json::to_vec(call)?.into())?;
    // Not `JsonApi::send`, which would read a refusal of any length.
    let asking = async {
        let (head, body) = api.kube().send(request).await.map_err(ApiError::from)?.into_parts();
        let body = Limited::new(body, MESSAGE_BYTES_MAX)
            .collect()
            .await
            .map_err(anyhow::Error::from_boxed)?
            .to_bytes();
        if head.status.is_success() {
            return anyhow::Ok(body);
        }

        let message = match serde_json::from_slice::<Value>(&body) {
            Ok(status) => status.text("message").to_owned(),
            Err(_) => String::from_utf8_lossy(&body).trim().to_owned(),
        };
        Err(ApiError::Refused { code: head.status.as_u16(), message }.into())
    };
    within(limit, asking).await
}

/// The HTTP status with which a request was refused.
pub fn code(error: &anyhow::Error) -> Option<u16> {
    error.downcast_ref::<ApiError>()?.code()
}

pub async fn within<T, E: Into<anyhow::Error>>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T> {
    let finished = tokio::time::timeout(limit, work).await.ok();
    finished.with_context(|| format!("no answer within {} s", limit.as_secs()))?.map_err(Into::into)
}

pub async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<()> {
    let json = serde_json::to_vec(message)?;
    stream.write_u32(json.len().try_into()?).await?;
    stream.write_all(&json).await?;
    Ok(stream.flush().await?)
}

pub async fn read_message<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Result<T> {
    let length = stream.read_u32().await.context("the connection broke")? as usize;
    ensure!(length <= MESSAGE_BYTES_MAX, "a message of {length} bytes is too long");

    let mut json = vec![0; length];
    stream.read_exact(&mut json).await.context("the connection broke")?;
    Ok(serde_json::from_slice(&json)?)
}

/// Each blob with the offset of each of its parts.
pub fn parts(blobs: Vec<Blob>) -> Box<dyn Iterator<Item = (Blob, u64)> + Send> {
    Box::new(blobs.into_iter().flat_map(|blob| {
        (0..blob.size).step_by(PART_BYTES as usize).map(move |offset| (blob.clone(), offset))
    }))
}
