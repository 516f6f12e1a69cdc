//! The workload an autoscaler scales, through its scale subresource.

use http::Request;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::CrossVersionObjectReference;

use crate::support::discovery;
use crate::support::errors::message;

/// Kinds resolved without discovery: group, kind, version and plural.
const KNOWN: [(&str, &str, &str, &str); 8] = [
    ("apps", "Deployment", "v1", "deployments"),
    ("apps", "StatefulSet", "v1", "statefulsets"),
    ("apps", "ReplicaSet", "v1", "replicasets"),
    ("", "ReplicationController", "v1", "replicationcontrollers"),
    ("", "Service", "v1", "services"),
    ("", "Pod", "v1", "pods"),
    ("", "Namespace", "v1", "namespaces"),
    ("networking.k8s.io", "Ingress", "v1", "ingresses"),
];

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("unexpected GroupVersion string: {0}")]
    GroupVersion(String),
    #[error(transparent)]
    Discovery(anyhow::Error),
    #[error("no matches for kind {kind:?} in group {group:?}")]
    UnknownKind { kind: String, group: String },
    #[error("{}", message(.0))]
    Api(#[from] kube::Error),
}

/// The resource of a kind in the group's preferred version, regardless of the version in the reference.
pub async fn resource(
    kube: &kube::Client,
    reference: &CrossVersionObjectReference,
) -> Result<client::Resource, Error> {
    let version = reference.api_version.as_deref().unwrap_or_default();
    let group = version.split_once('/').map_or("", |(group, _)| group);
    if version.matches('/').count() > 1 {
        return Err(Error::GroupVersion(version.to_owned()));
    }
    let known = KNOWN.iter().find(|(g, kind, ..)| *g == group && *kind == reference.kind);
    if let Some((group, _, version, plural)) = known {
        return Ok(client::Resource::new(*group, *version, *plural));
    }
    let all = discovery::discover(kube).await.map_err(Error::Discovery)?;
    let found = all.resources.into_iter().find(|r| r.resource.group == group && r.kind == reference.kind);
    found
        .map(|r| r.resource)
        .ok_or_else(|| Error::UnknownKind { kind: reference.kind.clone(), group: group.to_owned() })
}

pub struct Target {
    path: String,
}

impl Target {
    /// The workload and its scale.
    pub async fn find(
        kube: &kube::Client,
        namespace: &str,
        reference: &CrossVersionObjectReference,
    ) -> Result<(Target, Scale), Error> {
        let resource = resource(kube, reference).await?;
        let path = resource.object_path(Some(namespace), &reference.name)?;
        let target = Target { path: path + "/scale" };
        let scale = target.get(kube).await?;
        Ok((target, scale))
    }

    pub async fn get(&self, kube: &kube::Client) -> kube::Result<Scale> {
        let request = Request::get(&self.path).body(Vec::new()).map_err(kube::Error::HttpError)?;
        kube.request(request).await
    }

    pub async fn put(&self, kube: &kube::Client, scale: &Scale) -> kube::Result<()> {
        let body = serde_json::to_vec(scale).map_err(kube::Error::SerdeError)?;
        let request = Request::put(&self.path)
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(kube::Error::HttpError)?;
        kube.request::<serde::de::IgnoredAny>(request).await.map(drop)
    }
}
