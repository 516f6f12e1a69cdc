//! The images in one container runtime.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use cri::{Cri, ctr};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStdin, Command};

use crate::accounts;
use crate::image::{Blob, Digest, Variant, full_name};
use crate::protocol::{Call, Inventory, PART_BYTES, STALL_LIMIT, Stored, UNPACK_LIMIT, Upload, within};
use crate::run_ctr::run_ctr;

pub const CONTAINERD: &str = "containerd";
const BUFFER_BYTES: u64 = 256 << 10;
const TAR_BLOCK: u64 = 512;

pub struct Runtime {
    cri: Cri,
    sandbox_image: String,
}

impl Runtime {
    pub fn new(endpoint: &str, sandbox_image: &str) -> Runtime {
        Runtime { cri: Cri::new(endpoint), sandbox_image: full_name(sandbox_image).unwrap_or_default() }
    }

    pub async fn answer(&self, call: &Call) -> Result<Bytes> {
        let answer = match call {
            Call::Read { digest, offset } => {
                return Ok(self.cri.read_blob(digest.as_str(), *offset, PART_BYTES).await?.into());
            }
            Call::List => json!(self.inventory().await?),
            Call::Missing(variant) => json!(self.missing(variant).await?),
            Call::Confirm(name) => {
                json!(self.find(name).await?.context("the runtime does not list the image")?)
            }
            Call::Remove(name) => self.remove(name).await.map(|()| json!(null))?,
            // In a task of its own, so that the image is unmounted even if the caller hangs up.
            Call::Accounts(id) => {
                json!(erased::spawn(accounts::read(self.cri.socket().to_owned(), id.clone())).await??)
            }
            Call::Tag { id, name } => self.tag(id, name).await.map(|()| json!(null))?,
        };
        Ok(answer.to_string().into())
    }

    async fn inventory(&self) -> Result<Inventory> {
        Ok(Inventory {
            architecture: oci_image::architecture().to_owned(),
            runtime: self.name().await?,
            sandbox_image: self.sandbox_image.clone(),
            images: self.cri.list_images().await?.into_iter().map(stored).collect(),
        })
    }

    pub async fn name(&self) -> Result<String> {
        Ok(self.cri.version().await?.runtime_name)
    }

    pub async fn find(&self, name: &str) -> Result<Option<Stored>> {
        Ok(self.cri.image_status(name).await?.map(stored))
    }

    pub async fn id(&self, name: &str) -> Result<Option<String>> {
        Ok(self.find(name).await?.map(|image| image.id))
    }

    pub async fn missing(&self, variant: &Variant) -> Result<Vec<Blob>> {
        // Inserting also leaves out the second use of a layer.
        let mut present = BTreeSet::from_iter(self.cri.blob_records().await?);
        Ok(variant.blobs().filter(|blob| present.insert(blob.digest.to_string())).cloned().collect())
    }

    /// Imports an image from the runtime's own blobs and those in `content`. The name moves only once all of these have
    /// matched their digests.
    pub async fn install(&self, upload: &Upload, content: impl AsyncRead + Unpin) -> Result<()> {
        let mut command = Command::from(ctr::command(self.cri.socket()));
        command
            .args(["images", "import", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        // Never killed: when its input ends early, it fails and releases what it has stored.
        let mut child = command.spawn().context("run ctr, which comes with containerd")?;

        let written = write_archive(child.stdin.take().context("ctr has no input")?, upload, content).await;
        let output = within(UNPACK_LIMIT, child.wait_with_output()).await.context("unpack the image")?;
        match written {
            Err(error) if !error.is::<CtrStopped>() => return Err(error),
            _ => ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim()),
        }

        ensure!(self.missing(&upload.variant).await?.is_empty(), "a layer was removed meanwhile; try again");
        within(UNPACK_LIMIT, ctr::sync_imports(self.cri.socket()))
            .await
            .context("write the image to the disk")?;
        self.wait_for(&upload.name, Some(upload.variant.id())).await?;
        self.record_id(&upload.name, upload.variant.id()).await
    }

    /// Makes the ID one of the image's names, by which it is unpacked after a power cut and kept for its containers.
    /// containerd 1.6 does so only if the image's own name is new.
    async fn record_id(&self, name: &str, id: &str) -> Result<()> {
        let run = |arguments: &[&str]| {
            let mut command = Command::from(ctr::command(self.cri.socket()));
            within(STALL_LIMIT, command.arg("images").args(arguments).kill_on_drop(true).output())
        };

        // This fails if the ID is a name already.
        let tagged = run(&["tag", name, id]).await?;
        if !tagged.status.success() && run(&["list", "-q", &format!("name=={id}")]).await?.stdout.is_empty() {
            bail!("record the ID of {name}: {}", String::from_utf8_lossy(&tagged.stderr).trim());
        }
        Ok(())
    }

    async fn tag(&self, id: &Digest, name: &str) -> Result<()> {
        ensure!(full_name(name)? == name, "{name} is not a full name");
        run_ctr(self.cri.socket(), &["images", "tag", "--force", id.as_str(), name]).await?;
        self.wait_for(name, Some(id.as_str())).await
    }

    /// Removes a name, and an image with its last tag.
    async fn remove(&self, name: &str) -> Result<()> {
        ensure!(name != self.sandbox_image, "no pod can start without {name}");
        let Some(image) = self.cri.image_status(name).await? else { return Ok(()) };

        // Through the CRI, containerd would remove the image's other names, too.
        if image.repo_tags.iter().any(|tag| tag != name) && self.name().await? == CONTAINERD {
            self.cri.remove_image_record(name).await?;
        } else {
            self.cri.remove_image(name).await?;
        }
        self.wait_for(name, None).await
    }

    /// Removes an image that has lost all its names. Returns false if a container still needs it.
    pub async fn release(&self, id: &str) -> Result<bool> {
        if self.find(id).await?.is_none_or(|image| !image.names.is_empty()) {
            return Ok(true);
        }

        let containers = self.cri.list_containers(None).await?;
        if containers.iter().any(|container| container.image_ref == id || container.image_id == id) {
            return Ok(false);
        }

        self.cri.remove_image(id).await?;
        tracing::debug!(image = id, "removed an image that another has replaced");
        Ok(true)
    }

    /// The CRI learns of a change of names a moment later.
    async fn wait_for(&self, name: &str, id: Option<&str>) -> Result<()> {
        for _ in 0..600 {
            if self.id(name).await?.as_deref() == id {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        bail!("the runtime does not show the change of {name}")
    }
}

fn stored(image: cri::api::Image) -> Stored {
    Stored { id: image.id, names: [image.repo_tags, image.repo_digests].concat(), bytes: image.size }
}

/// Marks an error for which ctr's own message has the reason.
#[derive(Debug)]
struct CtrStopped;

impl std::fmt::Display for CtrStopped {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ctr stopped reading")
    }
}

/// Writes an OCI archive whose last entries make it valid.
async fn write_archive(
    mut out: ChildStdin,
    upload: &Upload,
    mut content: impl AsyncRead + Unpin,
) -> Result<()> {
    for blob in &upload.blobs {
        // containerd hashes each file itself. Under a name that it has seen, it would resume an unverified transfer.
        let path = format!("blobs/sha256/{:032x}", rand::random::<u128>());
        write_entry(&mut out, &path, blob, &mut content).await?;
    }

    let Variant { media_type, manifest, .. } = &upload.variant;
    let index = json!({"schemaVersion": 2, "manifests": [{"mediaType": media_type, "digest": manifest.digest,
        "size": manifest.size, "annotations": {"io.containerd.image.name": upload.name}}]});
    for (path, document) in [("index.json", index), ("oci-layout", json!({"imageLayoutVersion": "1.0.0"}))] {
        let text = document.to_string();
        write_entry(&mut out, path, &Blob::of(text.as_bytes()), &mut text.as_bytes()).await?;
    }
    write(&mut out, &[0; 2 * TAR_BLOCK as usize]).await
}

async fn write_entry(
    out: &mut ChildStdin,
    path: &str,
    blob: &Blob,
    content: &mut (impl AsyncRead + Unpin),
) -> Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_path(path)?;
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(blob.size);
    header.set_cksum();
    write(out, header.as_bytes()).await?;

    let mut hash = Sha256::new();
    let mut left = blob.size;
    let mut buffer = vec![0; left.min(BUFFER_BYTES) as usize];
    while left > 0 {
        let length =
            within(STALL_LIMIT, content.read(&mut buffer[..left.min(BUFFER_BYTES) as usize])).await?;
        ensure!(length > 0, "the transfer ended within the blob {}", blob.digest);
        hash.update(&buffer[..length]);
        write(out, &buffer[..length]).await?;
        left -= length as u64;
    }
    ensure!(Digest::from(hash) == blob.digest, "the blob {} does not match its digest", blob.digest);

    let padding = blob.size.next_multiple_of(TAR_BLOCK) - blob.size;
    write(out, &[0; TAR_BLOCK as usize][..padding as usize]).await
}

async fn write(out: &mut ChildStdin, bytes: &[u8]) -> Result<()> {
    within(UNPACK_LIMIT, out.write_all(bytes)).await.context(CtrStopped)
}
