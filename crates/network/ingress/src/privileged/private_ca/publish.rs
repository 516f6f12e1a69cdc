//! Keeps copies of the CA's certificates: one for nodes, so that they can pull from a registry behind it, and one for all
//! users.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use client::Client;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;

use super::authority::Authority;
use crate::NAMESPACE;
use crate::config::overview::HttpsOverview;

/// In `kube-system`.
pub const CONFIG_MAP: &str = "isopod-private-ca";
/// On that ConfigMap: when an earlier certificate of the CA expires, which browsers may still have. The administrator
/// removes it after importing the present one.
pub const EARLIER_EXPIRES: &str = "isopod.io/earlier-certificate-expires";

/// Nodes trust the CA for the registries within `listed`. Without a list they trust it for none, and the ConfigMap only
/// keeps track of expiries.
pub async fn for_nodes(client: &Client, authority: &Authority, listed: &BTreeSet<String>) -> Result<()> {
    let mut data = BTreeMap::from([("ca.crt".to_owned(), authority.narrow.pem.clone())]);
    if !listed.is_empty() {
        data.insert("domains".to_owned(), Vec::from_iter(listed.iter().map(String::as_str)).join(","));
    }

    let config_maps = client.namespaced::<ConfigMap>(NAMESPACE);
    let present = config_maps.get_opt(CONFIG_MAP).await.context("read the published private CA")?;
    if present.as_ref().and_then(|present| present.data.as_ref()) == Some(&data) {
        return Ok(());
    }

    let earlier = present.and_then(|present| first_to_expire(&present, Timestamp::now()));
    let annotations = BTreeMap::from_iter(earlier.map(|time| (EARLIER_EXPIRES, time.to_string())));
    let metadata = json!({"name": CONFIG_MAP, "annotations": annotations});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
    let params = PatchParams::apply("isopod-private-ca").force();
    config_maps.patch(CONFIG_MAP, &params, &Patch::Apply(object)).await.context("publish the private CA")?;
    Ok(())
}

/// Replaces the `present` overview if it differs.
pub async fn for_users(client: &Client, overview: &HttpsOverview, present: Option<ConfigMap>) -> Result<()> {
    let data = overview.data()?;
    if present.and_then(|present| present.data).as_ref() == Some(&data) {
        return Ok(());
    }

    let name = HttpsOverview::CONFIG_MAP;
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
    let config_maps = client.namespaced::<ConfigMap>(HttpsOverview::NAMESPACE);
    let params = PatchParams::apply(name).force();
    config_maps.patch(name, &params, &Patch::Apply(object)).await.context("publish the HTTPS settings")?;
    Ok(())
}

/// When an earlier certificate of the CA expires, according to the published ConfigMap.
pub fn earlier_expiry(published: &ConfigMap) -> Option<Timestamp> {
    published.metadata.annotations.as_ref()?.get(EARLIER_EXPIRES)?.parse().ok()
}

/// The next expiry among the certificate that is being replaced and its predecessors.
fn first_to_expire(published: &ConfigMap, now: Timestamp) -> Option<Timestamp> {
    let pem = published.data.as_ref()?.get("ca.crt")?;
    let replaced = x509::Certificate::parse(&x509::pem::blocks(pem).first()?.der).ok()?.not_after;
    Some(earlier_expiry(published).filter(|time| *time > now).unwrap_or(replaced))
}

/// Ends the nodes' trust, for a CA that issues for nothing any more.
pub async fn withdraw(client: &Client) -> Result<()> {
    let config_maps = kube::Api::<ConfigMap>::namespaced(client.kube(), NAMESPACE);
    if config_maps.get_opt(CONFIG_MAP).await.context("read the published private CA")?.is_some() {
        config_maps.delete(CONFIG_MAP, &DeleteParams::default()).await.context("withdraw the private CA")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_certificate_is_remembered_unless_an_earlier_one_expires_before_it() {
        let now: Timestamp = "2030-01-01T00:00:00Z".parse().unwrap();
        let authority = Authority::new(&["home.arpa".to_owned()].into(), now.as_second()).unwrap();

        for (noted, expected) in [
            (None, "2039-12-30T00:00:00Z"),
            (Some("2029-01-01T00:00:00Z"), "2039-12-30T00:00:00Z"),
            (Some("2031-01-01T00:00:00Z"), "2031-01-01T00:00:00Z"),
        ] {
            let annotations = noted.map(|time| json!({"isopod.io/earlier-certificate-expires": time}));
            let published =
                json!({"metadata": {"annotations": annotations}, "data": {"ca.crt": authority.narrow.pem}});
            let found = first_to_expire(&apimachinery::object::typed(&published).unwrap(), now);
            assert_eq!(found, expected.parse().ok(), "{noted:?}");
        }
    }
}
