//! Lists, uploads, downloads and deletes the snapshots in a bucket.

use std::io::{BufRead, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use backoff::Backoff;
use base64::Engine as _;
use futures::TryStreamExt;
use http::header::CONTENT_LENGTH;
use http::{Request, Response};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use outbound::{Body, Client};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::actions::list_objects_v2::{ListObjectsContent, ListObjectsV2Response};
use rusty_s3::{Credentials, S3Action};
use tokio_util::io::ReaderStream;

use super::retry::{self, ConnectionError, ServiceError};
use super::{connection, credentials, endpoint};
use crate::config::Config;
use crate::directory::{SUFFIX, Snapshot, file_name, sort_by_age};
use crate::flags::s3::{S3Flags, Source};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// A request has to begin within this time, by the service's clock.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);
/// S3's limit for an object that is uploaded in one request.
const MAX_UPLOAD_BYTES: u64 = 5 << 30;
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const CHUNK_BYTES: usize = 256 << 10;
const AMAZON_XML_NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// A folder in a bucket. Each request is repeated after a failure that may pass.
pub struct Bucket {
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
    /// Empty, or ends with a slash.
    folder: String,
    client: Client,
    timeout: Duration,
    pub(super) backoff: Backoff,
    /// `--etcd-s3-retention`.
    pub(crate) retention: Option<usize>,
}

impl Bucket {
    /// Checks the flags, without a request.
    pub fn check(flags: &S3Flags) -> Result<()> {
        if flags.source()? == Source::Flags {
            Bucket::new(flags, credentials::environment)?;
        }
        Ok(())
    }

    /// The bucket that the flags name, if any. A secret is read at each call, so a change needs no restart.
    pub async fn configured(config: &Config) -> Result<Option<Bucket>> {
        let flags = &config.flags.s3;
        match flags.source()? {
            Source::Off => Ok(None),
            Source::Flags => {
                if flags.etcd_s3_config_secret.is_some() {
                    tracing::warn!("--etcd-s3-config-secret is not read, because --etcd-s3-bucket is set");
                }
                Bucket::new(flags, credentials::environment).map(Some)
            }
            Source::Secret(name) => {
                let entries = credentials::read_secret(&config.kubeconfig, name).await.with_context(|| {
                    format!("read the secret kube-system/{name} (without a running server, pass its entries as flags)")
                })?;
                S3Flags::from_secret(entries)
                    .and_then(|flags| Bucket::new(&flags, credentials::environment))
                    .map(Some)
                    .with_context(|| format!("the secret kube-system/{name}"))
            }
        }
    }

    pub(super) fn new(flags: &S3Flags, variable: impl Fn(&str) -> Option<String>) -> Result<Bucket> {
        let bucket = endpoint::bucket(flags)?;
        let origin = bucket.base_url().origin().ascii_serialization().parse()?;

        let mut folder = String::new();
        for part in flags.etcd_s3_folder.iter().flat_map(|folder| folder.split('/')) {
            ensure!(part != "." && part != "..", "--etcd-s3-folder must not have . or .. in it");
            if !part.is_empty() {
                folder += &format!("{part}/");
            }
        }

        Ok(Bucket {
            bucket,
            credentials: credentials::find(flags, variable)?,
            folder,
            client: connection::client(flags, origin)?,
            timeout: flags.etcd_s3_timeout.unwrap_or(DEFAULT_TIMEOUT),
            backoff: retry::BACKOFF,
            retention: flags.etcd_s3_retention,
        })
    }

    /// Identifies this folder among those of all services and buckets.
    pub fn url(&self) -> String {
        format!("{}{}", self.bucket.base_url(), self.folder)
    }

    /// The `s3://` path that users see for a snapshot with this file name.
    pub fn path(&self, name: &str) -> PathBuf {
        format!("s3://{}/{}{name}", self.bucket.name(), self.folder).into()
    }

    fn key(&self, snapshot: &Path) -> String {
        format!("{}{}", self.folder, file_name(snapshot))
    }

    /// The snapshots in the folder, in the order of their upload.
    pub async fn list(&self) -> Result<Vec<Snapshot>> {
        let folder = self.path("");
        let mut snapshots = Vec::new();
        let mut token: Option<String> = None;

        loop {
            let page = self.retry("list", &folder, || self.get_page(token.clone())).await?;
            snapshots.extend(page.contents.into_iter().filter_map(|object| self.describe(object)));

            let Some(next) = page.next_continuation_token else { break };
            ensure!(token.as_ref() != Some(&next), "list {}: the service repeats a page", folder.display());
            token = Some(next);
        }

        sort_by_age(&mut snapshots);
        Ok(snapshots)
    }

    async fn get_page(&self, token: Option<String>) -> Result<ListObjectsV2Response> {
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        // Services differ in how they encode, and in whether that includes the continuation token.
        action.query_mut().remove("encoding-type");
        action.with_delimiter("/");
        if !self.folder.is_empty() {
            action.with_prefix(self.folder.clone());
        }
        if let Some(token) = token {
            action.with_continuation_token(token);
        }

        let request = Request::get(action.sign(SIGNATURE_LIFETIME).as_str()).body(Body::empty())?;
        let page = read_text(self.send(request).await?.into_body()).await?;
        ListObjectsV2::parse_response(&with_amazon_namespace(page))
            .context("the answer is not a list of objects")
    }

    /// `None` for an object that is not a snapshot in this folder.
    fn describe(&self, object: ListObjectsContent) -> Option<Snapshot> {
        let name = object.key.strip_prefix(&self.folder)?;
        if !name.ends_with(SUFFIX) || name.contains('/') {
            return None;
        }

        // The S3 library has another version of jiff.
        let saved = object
            .last_modified
            .and_then(|time| jiff::Timestamp::from_nanosecond(time.as_nanosecond()).ok())
            .unwrap_or_default();
        Some(Snapshot { path: self.path(name), bytes: object.size.unwrap_or(0), saved })
    }

    /// The secret key with which requests are signed.
    pub(crate) fn secret_key(&self) -> &str {
        self.credentials.secret()
    }

    /// Uploads a file as it is, with a checksum that the service verifies. Returns its path in the bucket.
    pub(crate) async fn upload(&self, file: &Path, name: &str) -> Result<PathBuf> {
        let reading = || format!("read {}", file.display());
        let bytes = std::fs::metadata(file).with_context(reading)?.len();
        ensure!(bytes <= MAX_UPLOAD_BYTES, "upload {name}: it is larger than 5 GiB");

        let source = file.to_owned();
        let checksum = erased::spawn_blocking(move || checksum(&source)).await?.with_context(reading)?;

        let path = self.path(name);
        self.retry("upload", &path, || self.put_object(&path, file, bytes, &checksum)).await?;
        Ok(path)
    }

    async fn put_object(&self, snapshot: &Path, file: &Path, bytes: u64, checksum: &str) -> Result<()> {
        let key = self.key(snapshot);
        let mut action = self.bucket.put_object(Some(&self.credentials), &key);
        action.headers_mut().insert("content-md5", checksum);
        let url = action.sign(SIGNATURE_LIFETIME);

        let chunks = ReaderStream::with_capacity(tokio::fs::File::open(file).await?, CHUNK_BYTES);
        let request = Request::put(url.as_str())
            .header("content-md5", checksum)
            .header(CONTENT_LENGTH, bytes)
            .body(Body::stream(StreamBody::new(chunks.map_ok(Frame::data))))?;
        self.send(request).await.map(drop)
    }

    /// Downloads a snapshot into a new file that only its owner can read.
    pub async fn download(&self, snapshot: &Path, target: &Path) -> Result<()> {
        let file = std::fs::File::options().append(true).create_new(true).mode(0o600).open(target);
        let file = file.with_context(|| format!("write {}", target.display()))?;

        self.retry("download", snapshot, || self.get_object(snapshot, &file, target)).await
    }

    async fn get_object(&self, snapshot: &Path, mut file: &std::fs::File, target: &Path) -> Result<()> {
        let url =
            self.bucket.get_object(Some(&self.credentials), &self.key(snapshot)).sign(SIGNATURE_LIFETIME);
        let request = Request::get(url.as_str()).body(Body::empty())?;
        let mut body = self.send(request).await?.into_body();

        let writing = || format!("write {}", target.display());
        // An earlier attempt may have written a part.
        file.set_len(0).with_context(writing)?;
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| ConnectionError(error.into()))?;
            file.write_all(&frame.into_data().unwrap_or_default()).with_context(writing)?;
        }
        Ok(())
    }

    /// Deletes a snapshot. It is no error if the snapshot is gone already.
    pub async fn delete(&self, snapshot: &Path) -> Result<()> {
        self.retry("delete", snapshot, || self.delete_object(snapshot)).await
    }

    async fn delete_object(&self, snapshot: &Path) -> Result<()> {
        let url =
            self.bucket.delete_object(Some(&self.credentials), &self.key(snapshot)).sign(SIGNATURE_LIFETIME);
        let request = Request::delete(url.as_str()).header(CONTENT_LENGTH, 0).body(Body::empty())?;

        match self.send(request).await {
            // An attempt whose response was lost may have deleted the object, and not all services accept a repeat.
            Err(error) if error.downcast_ref().is_some_and(ServiceError::is_missing_object) => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    async fn retry<T, F>(&self, verb: &str, path: &Path, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let operation = format!("{verb} {} at {}", path.display(), self.bucket.base_url().authority());
        retry::run(&operation, self.backoff, self.timeout, attempt).await
    }

    async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>> {
        let response = self.client.send(request).await.map_err(|error| ConnectionError(error.into()))?;
        if response.status().is_success() {
            return Ok(response);
        }

        let (head, body) = response.into_parts();
        let body = read_text(body).await.unwrap_or_default();
        Err(ServiceError::new(&head, &body, self.bucket.region()).into())
    }
}

/// Puts a listing into the only XML namespace that the parser accepts. Google and others use their own, or none.
fn with_amazon_namespace(mut listing: String) -> String {
    const ROOT: &str = "<ListBucketResult";

    if let Some(start) = listing.find(ROOT)
        && let Some(length) = listing[start..].find('>')
    {
        listing.replace_range(start..start + length, &format!("{ROOT} xmlns=\"{AMAZON_XML_NAMESPACE}\""));
    }
    listing
}

/// The value of the header `Content-MD5` for a file.
fn checksum(file: &Path) -> std::io::Result<String> {
    let mut reader = std::io::BufReader::with_capacity(CHUNK_BYTES, std::fs::File::open(file)?);
    let mut digest = md5::Context::new();

    loop {
        let chunk = reader.fill_buf()?;
        let length = chunk.len();
        if length == 0 {
            return Ok(base64::engine::general_purpose::STANDARD.encode(digest.finalize().0));
        }
        digest.consume(chunk);
        reader.consume(length);
    }
}

async fn read_text(body: Incoming) -> Result<String, ConnectionError> {
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(|error| ConnectionError(anyhow::Error::from_boxed(error)))?;
    Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
}
