//! Decodes no more of a response than a controller reads.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
struct Object<M> {
    metadata: M,
}

/// Creates an object, or replaces it if it has a resource version. Returns what [`write()`] does.
pub(crate) async fn save<K>(client: &kube::Client, object: &K) -> kube::Result<ObjectMeta>
where
    K: kube::Resource<DynamicType = ()> + Serialize,
{
    let meta = object.meta();
    let objects = kube::core::Request::new(client::Resource::of::<K>().path(meta.namespace.as_deref()));
    let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
    let request = match (&meta.name, &meta.resource_version) {
        (Some(name), Some(_)) => objects.replace(&client::path::segment(name)?, &PostParams::default(), body),
        _ => objects.create(&PostParams::default(), body),
    };
    write(client, request.map_err(kube::Error::BuildRequest)?).await
}

/// Sends a write, and returns the name and resource version of the object in the response.
pub(crate) async fn write(
    client: &kube::Client,
    request: http::Request<Vec<u8>>,
) -> kube::Result<ObjectMeta> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        name: Option<String>,
        resource_version: Option<String>,
    }

    let Metadata { name, resource_version } = client.request::<Object<Metadata>>(request).await?.metadata;
    Ok(ObjectMeta { name, resource_version, ..ObjectMeta::default() })
}
