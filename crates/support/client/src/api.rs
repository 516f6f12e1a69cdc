//! Typed requests. `kube::Api` accepts any namespace, such as `..`; this one passes it through [`path::checked`].

use std::fmt::Debug;

use either::Either;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::Result;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, ListParams, ObjectList, PartialObjectMeta, Patch, PatchParams,
    PostParams,
};
use kube::core::Status;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::path;

/// The objects of one kind, with the methods of `kube::Api`.
#[derive(Clone)]
pub struct Api<K> {
    inner: kube::Api<K>,
    /// As it was given. If it is no name, every request fails.
    namespace: Option<String>,
}

impl<K: kube::Resource<DynamicType = ()>> Api<K> {
    /// A resource over all namespaces, or a cluster-scoped one.
    pub fn all(client: kube::Client) -> Api<K> {
        Api { inner: kube::Api::all(client), namespace: None }
    }

    pub fn namespaced(client: kube::Client, namespace: &str) -> Api<K>
    where
        K: kube::Resource<Scope = NamespaceResourceScope>,
    {
        Api { inner: kube::Api::namespaced(client, namespace), namespace: Some(namespace.into()) }
    }
}

impl Api<DynamicObject> {
    pub fn all_with(client: kube::Client, resource: &ApiResource) -> Api<DynamicObject> {
        Api { inner: kube::Api::all_with(client, resource), namespace: None }
    }

    pub fn namespaced_with(
        client: kube::Client,
        namespace: &str,
        resource: &ApiResource,
    ) -> Api<DynamicObject> {
        let inner = kube::Api::namespaced_with(client, namespace, resource);
        Api { inner, namespace: Some(namespace.into()) }
    }
}

impl<K: Clone + DeserializeOwned + Debug> Api<K> {
    fn check_namespace(&self) -> Result<()> {
        self.namespace.as_deref().map(path::checked).transpose().map(drop)
    }

    fn name<'a>(&self, name: &'a str) -> Result<&'a str> {
        self.check_namespace()?;
        path::checked(name)
    }

    pub async fn get(&self, name: &str) -> Result<K> {
        self.inner.get(self.name(name)?).await
    }

    pub async fn get_opt(&self, name: &str) -> Result<Option<K>> {
        self.inner.get_opt(self.name(name)?).await
    }

    pub async fn get_metadata_opt(&self, name: &str) -> Result<Option<PartialObjectMeta<K>>> {
        self.inner.get_metadata_opt(self.name(name)?).await
    }

    pub async fn list(&self, params: &ListParams) -> Result<ObjectList<K>> {
        self.check_namespace()?;
        self.inner.list(params).await
    }

    pub async fn list_metadata(&self, params: &ListParams) -> Result<ObjectList<PartialObjectMeta<K>>> {
        self.check_namespace()?;
        self.inner.list_metadata(params).await
    }

    pub async fn create(&self, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        self.check_namespace()?;
        self.inner.create(params, object).await
    }

    pub async fn replace(&self, name: &str, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        self.inner.replace(self.name(name)?, params, object).await
    }

    pub async fn patch<P: Serialize + Debug>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<K> {
        self.inner.patch(self.name(name)?, params, patch).await
    }

    pub async fn delete(&self, name: &str, params: &DeleteParams) -> Result<Either<K, Status>> {
        self.inner.delete(self.name(name)?, params).await
    }

    pub async fn delete_collection(
        &self,
        params: &DeleteParams,
        which: &ListParams,
    ) -> Result<Either<ObjectList<K>, Status>> {
        self.check_namespace()?;
        self.inner.delete_collection(params, which).await
    }

    pub async fn replace_status(&self, name: &str, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        self.inner.replace_status(self.name(name)?, params, object).await
    }

    pub async fn patch_status<P: Serialize + Debug>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<K> {
        self.inner.patch_status(self.name(name)?, params, patch).await
    }

    pub async fn create_subresource<I: Serialize, T: DeserializeOwned>(
        &self,
        subresource: &'static str,
        name: &str,
        params: &PostParams,
        body: &I,
    ) -> Result<T> {
        self.inner.create_subresource(subresource, self.name(name)?, params, body).await
    }

    pub async fn replace_subresource<I: Serialize>(
        &self,
        subresource: &'static str,
        name: &str,
        params: &PostParams,
        body: &I,
    ) -> Result<K> {
        self.inner.replace_subresource(subresource, self.name(name)?, params, body).await
    }

    pub async fn patch_subresource<P: Serialize + Debug>(
        &self,
        subresource: &'static str,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<K> {
        self.inner.patch_subresource(subresource, self.name(name)?, params, patch).await
    }
}

impl Api<ServiceAccount> {
    pub async fn create_token_request(
        &self,
        name: &str,
        params: &PostParams,
        request: &TokenRequest,
    ) -> Result<TokenRequest> {
        self.inner.create_token_request(self.name(name)?, params, request).await
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;
    use crate::Resource;

    /// CVE-2026-126533: an owner's name led the garbage collector, with its token, to a proxy subresource.
    #[tokio::test]
    async fn names_reach_the_server_as_one_segment_or_not_at_all() {
        let echo = tower::service_fn(|request: http::Request<kube::client::Body>| async move {
            let body = serde_json::json!({"metadata": {"name": request.uri().to_string()}}).to_string();
            Ok::<_, std::convert::Infallible>(http::Response::new(kube::client::Body::from(
                body.into_bytes(),
            )))
        });
        let client = kube::Client::new(echo, "default");
        for (namespace, name, want) in [
            ("a", "system:b.c", Some("a/configmaps/system:b.c")),
            ("a", "?watch", Some("a/configmaps/%3Fwatch")),
            ("a#", "b c\n", Some("a%23/configmaps/b%20c%0A")),
            ("a", "", None),
            ("a", ".", None),
            ("a", "..", None),
            ("a", "b/status", None),
            ("a", "b%2Fstatus", None),
            ("", "b", None),
            ("..", "b", None),
            ("a/secrets/b?", "c", None),
        ] {
            let want = want.map(|rest| format!("/api/v1/namespaces/{rest}"));
            let asked = Api::<ConfigMap>::namespaced(client.clone(), namespace).get(name).await;
            assert_eq!(asked.ok().and_then(|map| map.metadata.name), want, "{namespace} {name}");
            assert_eq!(Resource::of::<ConfigMap>().object_path(Some(namespace), name).ok(), want);
        }
        assert!(Api::<ConfigMap>::namespaced(client, "").list(&ListParams::default()).await.is_err());
    }
}
