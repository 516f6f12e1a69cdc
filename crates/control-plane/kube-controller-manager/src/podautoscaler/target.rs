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

/// The resource of a kind in the group's preferred version, regardless of the version in the reference.
pub async fn resource(
    kube: &kube::Client,
    reference: &CrossVersionObjectReference,
) -> Result<client::Resource, String> {
    let version = reference.api_version.as_deref().unwrap_or_default();
    let group = version.split_once('/').map_or("", |(group, _)| group);
    if version.matches('/').count() > 1 {
        return Err(format!("unexpected GroupVersion string: {version}"));
    }
    let known = KNOWN.iter().find(|(g, kind, ..)| *g == group && *kind == reference.kind);
    if let Some((group, _, version, plural)) = known {
        return Ok(client::Resource::new(*group, *version, *plural));
    }
    let all = discovery::discover(kube).await.map_err(|e| e.to_string())?;
    let found = all.resources.into_iter().find(|r| r.resource.group == group && r.kind == reference.kind);
    found
        .map(|r| r.resource)
        .ok_or_else(|| format!("no matches for kind {:?} in group {group:?}", reference.kind))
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
    ) -> Result<(Target, Scale), String> {
        let resource = resource(kube, reference).await?;
        let path = resource.object_path(Some(namespace), &reference.name).map_err(|e| message(&e))?;
        let target = Target { path: path + "/scale" };
        let scale = target.get(kube).await.map_err(|e| message(&e))?;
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
