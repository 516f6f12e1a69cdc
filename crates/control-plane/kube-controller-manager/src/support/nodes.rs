//! Changes of nodes.

use kube::api::{Patch, PatchParams};
use serde_json::Value;

use super::errors::IgnoreNotFound;
use crate::Context;

/// Patches a node unless it is gone, without decoding the response.
pub(crate) async fn patch_node(ctx: &Context, name: &str, patch: &Patch<Value>) -> kube::Result<()> {
    let name = client::path::segment(name)?;
    let request = kube::core::Request::new("/api/v1/nodes").patch(&name, &PatchParams::default(), patch);
    ctx.client.write(request.map_err(kube::Error::BuildRequest)?).await.ignore_not_found().map(drop)
}
