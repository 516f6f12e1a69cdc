//! Decodes no more of an object than a controller reads.

use apimachinery::object::Encoded;
use client::Informer;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

#[derive(Deserialize)]
struct Object<M> {
    metadata: M,
}

/// As [`Informer::decode`], without the managed fields, which cost more than all the rest. The object can still be
/// written back: an update without managed fields keeps the stored ones.
pub(crate) fn without_managed_fields<K: DeserializeOwned>(
    informer: &Informer<K>,
    object: &Encoded,
) -> Option<K> {
    match blank_managed_fields(&object.body) {
        Some(body) => informer.decode(&Encoded { body: body.into(), ..object.clone() }),
        None => informer.decode(object),
    }
}

fn blank_managed_fields(json: &[u8]) -> Option<Vec<u8>> {
    #[derive(Deserialize)]
    struct Metadata<'a> {
        #[serde(borrow, rename = "managedFields")]
        managed: &'a RawValue,
    }

    let object: Object<Metadata<'_>> = serde_json::from_str(std::str::from_utf8(json).ok()?).ok()?;
    let managed = object.metadata.managed.get();
    let begin = managed.as_ptr().addr() - json.as_ptr().addr();
    Some([&json[..begin], b"null", &json[begin + managed.len()..]].concat())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_objects_own_managed_fields_are_left_out() {
        let own = br#"{"metadata":{"managedFields":[{"manager":"]"}],"name":"a"}}"#;
        assert_eq!(blank_managed_fields(own).unwrap(), br#"{"metadata":{"managedFields":null,"name":"a"}}"#);
        let of_template = br#"{"metadata":{},"spec":{"template":{"metadata":{"managedFields":[{}]}}}}"#;
        assert_eq!(blank_managed_fields(of_template), None);
    }
}
