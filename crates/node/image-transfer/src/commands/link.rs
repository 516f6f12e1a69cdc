//! A command's way to one node.

use std::time::Duration;

use anyhow::{Result, bail};
use client::JsonApi;
use futures::TryStreamExt;
use http::header;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use terminal::Progress;
use tokio::io::AsyncWriteExt;
use tokio_util::io::StreamReader;

use crate::archive::Archive;
use crate::image::{Blob, Variant};
use crate::protocol::{
    self, Call, STALL_LIMIT, UNPACK_LIMIT, UPLOAD_PROTOCOL, Upload, read_message, within, write_message,
};
use crate::runtime::Runtime;

pub struct Link {
    pub node: String,
    pub way: Way,
}

pub enum Way {
    Api(JsonApi),
    Socket(Box<Runtime>),
}

impl Link {
    pub async fn ask<T: DeserializeOwned>(&self, call: &Call, limit: Duration) -> Result<T> {
        let answer = match &self.way {
            Way::Api(api) => protocol::call(api, &self.node, call, limit).await?,
            Way::Socket(runtime) => within(limit, runtime.answer(call)).await?,
        };
        Ok(serde_json::from_slice(&answer)?)
    }

    /// Gives the node an image. Returns the size of the blobs that it lacked.
    pub async fn send(&self, archive: &Archive, name: &str, variant: &Variant) -> Result<u64> {
        let mut blobs: Vec<Blob> = self.ask(&Call::Missing(variant.clone()), STALL_LIMIT).await?;
        blobs.retain(|blob| variant.blobs().any(|own| own == blob));
        let bytes = blobs.iter().map(|blob| blob.size).sum();

        let progress = Progress::bytes(&format!("sending to {}", self.node), Some(bytes));
        let mut content = archive.content(&blobs).inspect_ok(|part| progress.advance(part.len() as u64));
        let upload = Upload { name: name.to_owned(), variant: variant.clone(), blobs };
        let api = match &self.way {
            Way::Socket(runtime) => {
                return runtime.install(&upload, StreamReader::new(content)).await.map(|()| bytes);
            }
            Way::Api(api) => api,
        };

        let request = protocol::request_to(&self.node)?.header(header::CONNECTION, "Upgrade");
        let request = request.header(header::UPGRADE, UPLOAD_PROTOCOL).body(Vec::new().into())?;
        let upgraded = within(STALL_LIMIT, hyper::upgrade::on(api.send(request).await?)).await?;
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgraded));
        let sending = async {
            within(STALL_LIMIT, write_message(&mut writer, &upload)).await?;
            while let Some(part) = content.try_next().await? {
                // The node stops reading while it syncs a large layer.
                within(5 * STALL_LIMIT, writer.write_all(&part)).await?;
            }
            within(STALL_LIMIT, writer.flush()).await
        };

        // A refusal may come before everything is sent.
        let mut answer = std::pin::pin!(read_message::<Option<String>>(&mut reader));
        let failure = tokio::select! {
            biased;
            failure = &mut answer => failure?,
            sent = sending => {
                sent?;
                within(UNPACK_LIMIT, answer).await?
            }
        };
        match failure {
            Some(why) => bail!(why),
            None => Ok(bytes),
        }
    }
}
