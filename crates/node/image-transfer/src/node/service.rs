//! The kubelet's route `/loadedImages`, for administrators and servers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use image_sources::{ImageSource, Provided};
use tokio::io::AsyncRead;

use super::Node;
use crate::image::full_name;
use crate::protocol::{
    Call, MESSAGE_BYTES_MAX, STALL_LIMIT, UPLOAD_PROTOCOL, Upload, read_message, within, write_message,
};

const DRAIN_LIMIT: Duration = Duration::from_secs(10);

pub async fn serve(node: Arc<Node>, request: Request<Incoming>) -> Response<Bytes> {
    respond(node, request).await.unwrap_or_else(|error| {
        let mut response = Response::new(Bytes::from(format!("{error:#}")));
        *response.status_mut() = StatusCode::UNPROCESSABLE_ENTITY;
        response
    })
}

async fn respond(node: Arc<Node>, request: Request<Incoming>) -> Result<Response<Bytes>> {
    let Some(protocol) = request.headers().get(header::UPGRADE) else {
        let body = Limited::new(request.into_body(), MESSAGE_BYTES_MAX).collect();
        let body =
            tokio::time::timeout(STALL_LIMIT, body).await?.map_err(anyhow::Error::from_boxed)?.to_bytes();
        let answer = node.answer(&serde_json::from_slice(&body)?).await?;
        return Ok(Response::builder()
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .body(answer)?);
    };
    ensure!(protocol == UPLOAD_PROTOCOL, "this node speaks only {UPLOAD_PROTOCOL}");

    erased::spawn(async move {
        if let Err(error) = serve_upload(&node, request).await {
            tracing::debug!(%error, "the connection of an image's upload broke");
        }
    });
    let response =
        Response::builder().status(StatusCode::SWITCHING_PROTOCOLS).header(header::CONNECTION, "Upgrade");
    Ok(response.header(header::UPGRADE, UPLOAD_PROTOCOL).body(Bytes::new())?)
}

async fn serve_upload(node: &Node, request: Request<Incoming>) -> Result<()> {
    let mut stream = TokioIo::new(within(STALL_LIMIT, hyper::upgrade::on(request)).await?);
    let upload: Upload = within(STALL_LIMIT, read_message(&mut stream)).await?;

    let failure = node.receive(&upload, &mut stream).await.err().map(|error| format!("{error:#}"));
    match &failure {
        None => tracing::info!(image = upload.name, id = upload.variant.id(), "received an image"),
        Some(error) => tracing::warn!(image = upload.name, error, "failed to receive an image"),
    }
    within(STALL_LIMIT, write_message(&mut stream, &failure)).await?;

    // Closing a connection with unread data would reset it, and lose the answer.
    within(DRAIN_LIMIT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await.map(drop)
}

impl Node {
    pub(crate) async fn receive(&self, upload: &Upload, content: impl AsyncRead + Unpin) -> Result<()> {
        let name = &upload.name;
        ensure!(full_name(name)? == *name, "{name} is not a full name");
        ensure!(
            self.access.opens_import(name),
            "its imagePullCredentialsVerificationPolicy lets pods use {name} only from a registry"
        );

        let _turn = self.turn(name).await;
        self.unconfirmed.lock().insert(upload.variant.id().to_owned(), Instant::now());
        let installed = self.install(upload, content).await;
        // If the command ends before it binds the name, the next pod brings back the image that the other nodes run.
        if self.keeps(name) {
            self.set_followed(name, None).await;
        }
        installed
    }

    pub(crate) async fn answer(&self, call: &Call) -> Result<Bytes> {
        match call {
            Call::Confirm(name) => match self.provide(name, false).await {
                Provided::Present => {
                    self.loaded.notify_one();
                    self.release_replaced(name).await;
                }
                Provided::Unknown | Provided::PresentAs(_) => {
                    bail!("it cannot look the image up. Do all servers run, and the same release?")
                }
                Provided::Missing { why, .. } | Provided::Refused(why) => bail!(why),
            },
            Call::Remove(name) => {
                self.forget(name).await;
                self.release_replaced(name).await;
            }
            Call::List | Call::Missing(_) | Call::Read { .. } | Call::Accounts(_) | Call::Tag { .. } => {}
        }
        self.runtime.answer(call).await
    }
}
