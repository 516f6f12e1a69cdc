//! Calls of containerd's own API, for what the CRI does not offer. Other runtimes answer `Unimplemented`.

use jiff::Timestamp;

use crate::api::*;
use crate::client::{Cri, CriError, Result};

pub(crate) const CONTAINERS: &str = "containerd.services.containers.v1.Containers";
const CONTENT: &str = "containerd.services.content.v1.Content";
const LEASES: &str = "containerd.services.leases.v1.Leases";

impl Cri {
    pub(crate) async fn stored_container(&self, id: &str) -> Result<StoredContainer> {
        let response: GetContainerResponse =
            self.call(CONTAINERS, "Get", IdRequest { id: id.into() }, Some(self.timeout)).await?;
        response.container.ok_or_else(|| CriError::NotFound(format!("container {id} is not stored")))
    }

    /// A container's OCI spec, as JSON.
    pub async fn oci_spec(&self, id: &str) -> Result<Any> {
        let spec = self.stored_container(id).await?.spec;
        spec.ok_or_else(|| CriError::NotFound(format!("container {id} has no spec")))
    }

    /// Takes effect if the container has not started yet.
    pub async fn replace_oci_spec(&self, id: &str, spec: Any) -> Result<()> {
        let request = UpdateContainerRequest {
            container: Some(StoredContainer { id: id.into(), spec: Some(spec), ..Default::default() }),
            update_mask: Some(FieldMask { paths: vec!["spec".into()] }),
        };
        self.call::<_, Empty>(CONTAINERS, "Update", request, Some(self.timeout)).await.map(drop)
    }

    /// Creates a lease, and returns a connection whose calls add what they create to it.
    pub async fn create_lease(&self, id: &str, expires: Timestamp) -> Result<Cri> {
        let labels = [("containerd.io/gc.expire".to_owned(), expires.to_string())].into();
        let request = CreateLeaseRequest { id: id.into(), labels };
        self.call::<_, Empty>(LEASES, "Create", request, Some(self.timeout)).await?;
        Ok(self.clone().with_lease(id))
    }

    pub async fn delete_lease(&self, id: &str) -> Result<()> {
        self.call::<_, Empty>(LEASES, "Delete", IdRequest { id: id.into() }, Some(self.timeout))
            .await
            .map(drop)
    }

    pub async fn leased_resources(&self, id: &str) -> Result<Vec<LeasedResource>> {
        let response: LeasedResources =
            self.call(LEASES, "ListResources", IdRequest { id: id.into() }, Some(self.timeout)).await?;
        Ok(response.resources)
    }

    /// The unfinished downloads of all pulls.
    pub async fn ingests(&self) -> Result<Vec<Ingest>> {
        let response: Ingests = self.call(CONTENT, "ListStatuses", Empty {}, Some(self.timeout)).await?;
        Ok(response.statuses)
    }
}
