//! Carries the addresses of Services from `down` to the next `up`. A proxy such as nginx resolves a name only once.

use std::net::IpAddr;

use anyhow::Result;
use client::JsonApi;
use k8s_openapi::api::core::v1;
use serde_json::{Map, json};

use super::changes::{self, find_live};
use super::project::Namespace;
use crate::names::ADDRESS_PREFIX;
use crate::object::{Meta, Object};

fn key(service: &impl Meta) -> String {
    format!("{ADDRESS_PREFIX}{}", service.name())
}

/// It is the word `None` for a headless Service, and empty if the server is to choose one.
fn cluster_ip(service: &v1::Service) -> &str {
    service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()).unwrap_or_default()
}

/// Records the addresses of the Services. Whoever may not annotate the namespace can still remove them.
pub async fn remember(namespace: &Namespace, services: &[v1::Service]) {
    let addressed = services
        .iter()
        .filter(|service| !service.is_one_off() && cluster_ip(service).parse::<IpAddr>().is_ok());
    let annotations = Map::from_iter(addressed.map(|service| (key(service), cluster_ip(service).into())));

    if !annotations.is_empty()
        && let Err(error) = namespace.remember(annotations).await
    {
        terminal::note!("note: the next up gives the services new addresses: {error:#}");
    }
}

/// Creates a missing Service at the address that `record`, the Namespace object, has for it. One that is to become
/// headless, or to cease to be, is deleted.
pub async fn prepare(api: &JsonApi, record: &Object, planned: &Object) -> Result<()> {
    let is_headless = cluster_ip(&client::view(&json!(planned))?) == "None";
    let address = record.annotation(&key(planned));

    match find_live::<v1::Service>(api, planned).await? {
        Some(live) if (cluster_ip(&live) == "None") != is_headless => changes::delete(api, &[live]).await?,
        None if !is_headless && !address.is_empty() => {
            let mut addressed = planned.clone();
            addressed.body["spec"]["clusterIP"] = json!(address);
            if let Err(error) = changes::apply(api, &addressed).await {
                let name = planned.name();
                terminal::note!(
                    "note: {name} gets a new address, so restart the proxies that use it: {error:#}"
                );
            }
        }
        _ => {}
    }
    Ok(())
}
