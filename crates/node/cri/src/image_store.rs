//! containerd's records of images, blobs and snapshots, which the CRI does not show.

use crate::api::{Empty, SnapshotRequest};
use crate::client::{Cri, CriError, Result, SNAPSHOTS};

include!(concat!(env!("OUT_DIR"), "/image_store.rs"));

const IMAGES: &str = "containerd.services.images.v1.Images";
const CONTENT: &str = "containerd.services.content.v1.Content";

impl Cri {
    /// One record for each name of each image. An image's ID is one of its names.
    pub async fn image_records(&self) -> Result<Vec<ImageRecord>> {
        let records: ImageRecords = self.call(IMAGES, "List", Empty {}, Some(self.timeout)).await?;
        Ok(records.images)
    }

    pub async fn remove_image_record(&self, name: &str) -> Result<()> {
        let request = NameRequest { name: name.into() };
        self.call::<_, Empty>(IMAGES, "Delete", request, Some(self.timeout)).await.map(drop)
    }

    /// The digests of the blobs that containerd believes it has.
    pub async fn blob_records(&self) -> Result<Vec<String>> {
        let pages: Vec<Blobs> = self.pages("/containerd.services.content.v1.Content/List", Empty {}).await?;
        Ok(pages.into_iter().flat_map(|page| page.blobs).map(|blob| blob.digest).collect())
    }

    /// Reads up to `size` bytes of a blob.
    pub async fn read_blob(&self, digest: &str, offset: u64, size: u64) -> Result<Vec<u8>> {
        let request = ReadBlobRequest { digest: digest.into(), offset, size };
        let parts: Vec<BlobPart> =
            self.pages("/containerd.services.content.v1.Content/Read", request).await?;
        Ok(Vec::from_iter(parts.into_iter().map(|part| part.data)).concat())
    }

    pub async fn remove_blob_record(&self, digest: &str) -> Result<()> {
        let request = NameRequest { name: digest.into() };
        self.call::<_, Empty>(CONTENT, "Delete", request, Some(self.timeout)).await.map(drop)
    }

    /// Keeps a snapshot from containerd's garbage collector for as long as the blob exists.
    pub async fn tie_snapshot_to_blob(&self, key: &str, digest: &str) -> Result<()> {
        let label = format!("containerd.io/gc.ref.snapshot.{}/{key}", self.snapshotter());
        let request = UpdateBlobRequest {
            update_mask: Some(FieldMask { paths: vec![format!("labels.{label}")] }),
            blob: Some(Blob { digest: digest.into(), labels: [(label, key.into())].into() }),
        };
        self.call::<_, Empty>(CONTENT, "Update", request, Some(self.timeout)).await.map(drop)
    }

    pub async fn snapshots(&self) -> Result<Vec<Snapshot>> {
        self.snapshots_where(None).await
    }

    /// `filter` is in containerd's syntax, such as `labels."a"=="b"`.
    pub(crate) async fn snapshots_where(&self, filter: Option<String>) -> Result<Vec<Snapshot>> {
        let request =
            ListSnapshotsRequest { snapshotter: self.snapshotter(), filters: filter.into_iter().collect() };
        let pages: Vec<Snapshots> =
            self.pages("/containerd.services.snapshots.v1.Snapshots/List", request).await?;
        Ok(pages.into_iter().flat_map(|page| page.snapshots).collect())
    }

    pub async fn snapshot(&self, key: &str) -> Result<Option<Snapshot>> {
        let request = SnapshotRequest { snapshotter: self.snapshotter(), key: key.into() };
        match self.call::<_, StatSnapshotResponse>(SNAPSHOTS, "Stat", request, Some(self.timeout)).await {
            Err(CriError::NotFound(_)) => Ok(None),
            answer => Ok(answer?.snapshot),
        }
    }

    pub async fn label_snapshot(&self, key: &str, labels: &[(&str, &str)]) -> Result<()> {
        let paths = labels.iter().map(|(label, _)| format!("labels.{label}")).collect();
        let labels = labels.iter().map(|(label, value)| (label.to_string(), value.to_string())).collect();
        let request = UpdateSnapshotRequest {
            snapshotter: self.snapshotter(),
            snapshot: Some(Snapshot { name: key.into(), labels, ..Snapshot::default() }),
            update_mask: Some(FieldMask { paths }),
        };
        self.call::<_, Empty>(SNAPSHOTS, "Update", request, Some(self.timeout)).await.map(drop)
    }

    async fn pages<Req, Page>(&self, path: &'static str, request: Req) -> Result<Vec<Page>>
    where
        Req: prost::Message + Send + Sync + 'static,
        Page: prost::Message + Default + Send + Sync + 'static,
    {
        let reading = async {
            let mut stream = self.stream(path, request, Some("k8s.io")).await?;
            let mut pages = Vec::new();
            while let Some(page) = stream.message().await? {
                pages.push(page);
            }
            Ok(pages)
        };
        tokio::time::timeout(self.timeout, reading).await.map_err(|_| CriError::Timeout(path.into()))?
    }
}
