//! Requests that name an object instead of a path.
//!
//! A typed object lacks the fields that its type does not know, so no method here replaces an object by one: changes
//! are patches.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{ApiError, JsonApi, Result};
use crate::path::query_value;
use crate::{Resource, Selection};

/// A typed object whose resource is known without discovery, such as a `Pod`.
pub trait Kind: DeserializeOwned {
    fn resource() -> Resource;
    fn object_meta(&self) -> &ObjectMeta;
}

impl<K: kube::Resource<DynamicType = ()> + DeserializeOwned> Kind for K {
    fn resource() -> Resource {
        Resource::of::<K>()
    }

    fn object_meta(&self) -> &ObjectMeta {
        kube::Resource::meta(self)
    }
}

/// Reads an object through a type, and leaves it whole. The error names the object.
pub fn view<T: DeserializeOwned>(object: &Value) -> Result<T> {
    apimachinery::object::typed(object).map_err(|error| {
        let kind = object["kind"].as_str().unwrap_or("object").to_lowercase();
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        ApiError::Undecodable { object: format!("{kind}/{name}"), error }
    })
}

fn typed_path<K: Kind>(object: &K) -> Result<String> {
    let ObjectMeta { namespace, name, .. } = object.object_meta();
    Ok(K::resource().object_path(namespace.as_deref(), name.as_deref().unwrap_or_default())?)
}

impl JsonApi {
    /// Gets a typed object, and fails if it does not exist. `namespace` is `None` for a kind without namespaces.
    pub async fn get_object<K: Kind>(&self, namespace: Option<&str>, name: &str) -> Result<K> {
        view(&self.get(&K::resource().object_path(namespace, name)?).await?)
    }

    /// As [`JsonApi::get_object`], with `None` if the object does not exist.
    pub async fn find_object<K: Kind>(&self, namespace: Option<&str>, name: &str) -> Result<Option<K>> {
        super::unless_absent(self.get_object(namespace, name).await)
    }

    /// This very object as it is now: `None` if it is gone, or if a later one has its name.
    pub async fn refresh<K: Kind>(&self, object: &K) -> Result<Option<K>> {
        let live: Option<K> = self.find(&typed_path(object)?).await?.as_ref().map(view).transpose()?;
        Ok(live.filter(|live| live.object_meta().uid == object.object_meta().uid))
    }

    /// The objects of a kind in all namespaces.
    pub async fn list_all<K: Kind>(&self) -> Result<Vec<K>> {
        self.list_objects(&Selection::all()).await
    }

    /// The objects of a kind in one namespace.
    pub async fn list_in<K: Kind>(&self, namespace: &str) -> Result<Vec<K>> {
        self.list_objects(&Selection::namespace(namespace)).await
    }

    /// The selected objects of a kind.
    pub async fn list_objects<K: Kind>(&self, selection: &Selection) -> Result<Vec<K>> {
        self.list_selected(&K::resource(), selection).await
    }

    /// The selected objects of any resource, as a type of the caller's choice, which may be `Value`.
    pub async fn list_selected<T: DeserializeOwned>(
        &self,
        resource: &Resource,
        selection: &Selection,
    ) -> Result<Vec<T>> {
        let mut path = resource.path(selection.namespace.as_deref());
        let mut separator = '?';
        for (parameter, selector) in
            [("labelSelector", &selection.labels), ("fieldSelector", &selection.fields)]
        {
            if let Some(selector) = selector {
                path = format!("{path}{separator}{parameter}={}", query_value(selector));
                separator = '&';
            }
        }
        self.list_as(&path).await
    }

    /// Creates a typed object in the namespace that its metadata names.
    pub async fn create_object<K: Kind + Serialize>(&self, object: &K) -> Result<K> {
        let path = K::resource().path(object.object_meta().namespace.as_deref());
        let body = serde_json::to_value(object).map_err(ApiError::Malformed)?;
        view(&self.post(&path, &body).await?)
    }

    /// Sends a merge patch to the object that has the namespace and name of `object`.
    pub async fn patch_object<K: Kind>(&self, object: &K, patch: &Value) -> Result<K> {
        view(&self.merge_patch(&typed_path(object)?, patch).await?)
    }

    /// Sends a merge patch to an object by its name. Returns whether it exists.
    pub async fn patch_named<K: Kind>(
        &self,
        namespace: Option<&str>,
        name: &str,
        patch: &Value,
    ) -> Result<bool> {
        let path = K::resource().object_path(namespace, name)?;
        Ok(super::unless_absent(self.merge_patch(&path, patch).await)?.is_some())
    }

    /// Begins to delete whichever object has this name. Returns whether one existed.
    pub async fn delete_named<K: Kind>(&self, namespace: Option<&str>, name: &str) -> Result<bool> {
        self.delete(&K::resource().object_path(namespace, name)?, None).await
    }

    /// As [`JsonApi::delete_exactly`], for a typed object.
    pub async fn delete_object<K: Kind>(&self, object: &K, options: Value) -> Result<()> {
        let uid = object.object_meta().uid.as_deref().unwrap_or_default();
        self.delete_exactly(&typed_path(object)?, uid, options).await
    }

    /// The object that has the `apiVersion`, `kind`, namespace and name of `object` now, whole.
    pub async fn live(&self, object: &Value) -> Result<Option<Value>> {
        self.find(&self.path_of(object).await?).await
    }

    /// As [`JsonApi::delete_exactly`], for an object of any kind.
    pub async fn delete_any(&self, object: &Value, options: Value) -> Result<()> {
        let uid = object["metadata"]["uid"].as_str().unwrap_or_default();
        self.delete_exactly(&self.path_of(object).await?, uid, options).await
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use k8s_openapi::api::core::v1::Pod;
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    fn api() -> JsonApi {
        let answer = |request: Request<Body>| async move {
            let (code, body) = match request.uri().to_string().as_str() {
                "/api/v1/namespaces/a/pods/web" => (200, r#"{"metadata":{"name":"web","uid":"2"}}"#),
                "/api/v1/namespaces/a/pods/odd" => (200, r#"{"spec":{"containers":1}}"#),
                "/api/v1/namespaces/a/pods?labelSelector=b%3Dc&fieldSelector=d%3De&limit=250" => {
                    (200, r#"{"apiVersion":"v1","kind":"PodList","items":[{}]}"#)
                }
                _ => (404, "no such page"),
            };
            Response::builder().status(code).body(Body::from(body.as_bytes().to_vec()))
        };
        JsonApi::new(kube::Client::new(tower::service_fn(answer), "default"))
    }

    #[tokio::test]
    async fn an_object_that_cannot_be_decoded_does_not_count_as_absent() {
        assert_eq!(api().find_object::<Pod>(Some("a"), "gone").await.unwrap(), None);
        assert!(api().find_object::<Pod>(Some("a"), "odd").await.is_err());

        let error = view::<Pod>(&json!({"kind": "Pod", "metadata": {"name": "odd"}, "spec": 1})).unwrap_err();
        assert!(error.to_string().starts_with("pod/odd cannot be decoded: "), "{error}");
    }

    #[tokio::test]
    async fn a_later_object_of_the_same_name_is_not_the_same_object() {
        for (uid, is_same) in [("1", false), ("2", true)] {
            let pod: Pod = view(&json!({"metadata": {"namespace": "a", "name": "web", "uid": uid}})).unwrap();
            assert_eq!(api().refresh(&pod).await.unwrap().is_some(), is_same);
        }
    }

    #[tokio::test]
    async fn a_list_sends_both_selectors() {
        let selection = Selection::namespace("a").with_labels("b=c").with_fields("d=e");
        assert_eq!(api().list_objects::<Pod>(&selection).await.unwrap().len(), 1);
    }
}
