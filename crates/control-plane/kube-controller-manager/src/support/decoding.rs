//! Decodes no more of a response than a controller reads.

use apimachinery::object::metadata_text;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The object in the response to a write.
pub(crate) struct Saved {
    /// Only its name and resource version.
    pub(crate) metadata: ObjectMeta,
    json: String,
}

impl Saved {
    pub(crate) fn decode<K: DeserializeOwned>(&self) -> kube::Result<K> {
        apimachinery::object::read(self.json.as_bytes()).map_err(kube::Error::SerdeError)
    }
}

/// Creates an object, or replaces it if it has a resource version.
pub(crate) async fn save<K>(client: &kube::Client, object: &K) -> kube::Result<Saved>
where
    K: kube::Resource<DynamicType = ()> + Serialize,
{
    let meta = object.meta();
    let objects = kube::core::Request::new(client::Resource::of::<K>().path(meta.namespace.as_deref()));
    let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;

    let replaced = meta.name.as_deref().filter(|_| meta.resource_version.is_some());
    let request = match replaced {
        Some(name) => objects.replace(name, &PostParams::default(), body),
        None => objects.create(&PostParams::default(), body),
    };
    write(client, request.map_err(kube::Error::BuildRequest)?, replaced).await
}

/// Sends a write. `name` is the object's if it exists already: in the response, the name may follow the managed fields.
pub(crate) async fn write(
    client: &kube::Client,
    request: http::Request<Vec<u8>>,
    name: Option<&str>,
) -> kube::Result<Saved> {
    let json = client.request_text(request).await?;
    let field = |name| metadata_text(&json, name).map_err(kube::Error::SerdeError);

    let resource_version = field("resourceVersion")?;
    let name = match name {
        Some(name) => Some(name.to_owned()),
        None => field("name")?,
    };
    Ok(Saved { metadata: ObjectMeta { name, resource_version, ..ObjectMeta::default() }, json })
}
