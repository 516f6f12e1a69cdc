//! Updates of the status subresource of namespaced objects.

use std::fmt::Debug;

use client::Api;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use kube::api::PostParams;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decoding;
use super::errors::{ApiError, IgnoreNotFound};
use crate::Context;

/// Writes the status of `object`. Returns the updated object, or `None` if it no longer exists.
pub(crate) async fn update_status<K>(ctx: &Context, object: &K) -> kube::Result<Option<K>>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + Serialize
        + DeserializeOwned,
{
    let (api, name) = api_and_name(ctx, object);
    api.replace_status(name, &PostParams::default(), object).await.ignore_not_found()
}

/// Like [`update_status`], but returns only the name and the new resource version.
pub(crate) async fn send_status<K>(ctx: &Context, object: &K) -> kube::Result<Option<ObjectMeta>>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Serialize,
{
    let meta = object.meta();
    let objects = kube::core::Request::new(client::Resource::of::<K>().path(meta.namespace.as_deref()));
    let name = meta.name.as_deref().unwrap_or_default();
    let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
    let request = objects
        .replace_subresource("status", name, &PostParams::default(), body)
        .map_err(kube::Error::BuildRequest)?;

    let saved = decoding::write(&ctx.client.kube(), request, meta.name.as_deref()).await;
    saved.map(|saved| saved.metadata).ignore_not_found()
}

/// Like [`send_status`], with one retry after a conflict: `reapply` sets the status on the live object. An
/// object that was recreated under the same name is left alone.
pub(crate) async fn update_status_with_retry<K>(
    ctx: &Context,
    object: &K,
    reapply: impl FnOnce(K) -> K,
) -> kube::Result<Option<ObjectMeta>>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + Serialize
        + DeserializeOwned,
{
    match send_status(ctx, object).await {
        Err(error) if error.is_conflict() => {}
        result => return result,
    }
    let (api, name) = api_and_name(ctx, object);
    match api.get_opt(name).await?.filter(|live| live.meta().uid == object.meta().uid).map(reapply) {
        Some(live) => send_status(ctx, &live).await,
        None => Ok(None),
    }
}

fn api_and_name<'a, K>(ctx: &Context, object: &'a K) -> (Api<K>, &'a str)
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    let meta = object.meta();
    let api = ctx.client.namespaced(meta.namespace.as_deref().unwrap_or_default());
    (api, meta.name.as_deref().unwrap_or_default())
}
