//! The Service `kube-system/isopod-ingress`, by which the administrator puts a load balancer before the proxies.

use std::collections::BTreeSet;

use client::Client;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

use crate::NAMESPACE;

/// The addresses that the load balancer gave the Service, once it has any.
pub fn addresses(service: &Service) -> Option<BTreeSet<String>> {
    let entries = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
    let addresses: BTreeSet<String> = entries.iter().filter_map(|entry| entry.ip.clone()).collect();
    (!addresses.is_empty()).then_some(addresses)
}

/// Makes each proxy as ready as its node, since a lost server cannot withdraw its own. Returns `false` if a retry is needed.
pub async fn write_readiness(
    client: &Client,
    proxies: &[EndpointSlice],
    is_ready: impl Fn(&str) -> bool,
) -> bool {
    let api = client.namespaced::<EndpointSlice>(NAMESPACE);
    let mut fine = true;
    for slice in proxies {
        let Some(patch) = readiness_patch(slice, &is_ready) else { continue };
        let name = slice.metadata.name.as_deref().unwrap_or_default();
        if let Err(error) = api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
            tracing::debug!(slice = name, %error, "failed to write the readiness of a proxy; will be retried");
            fine = false;
        }
    }
    fine
}

fn readiness_patch(slice: &EndpointSlice, is_ready: impl Fn(&str) -> bool) -> Option<Value> {
    let mut endpoints = slice.endpoints.clone();
    for endpoint in endpoints.iter_mut().flatten() {
        let ready = endpoint.node_name.as_deref().is_some_and(&is_ready);
        let conditions = endpoint.conditions.get_or_insert_default();
        conditions.ready = Some(ready);
        conditions.serving = Some(ready);
    }

    let version = &slice.metadata.resource_version;
    (endpoints != slice.endpoints)
        .then(|| json!({"metadata": {"resourceVersion": version}, "endpoints": endpoints}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ports::ports_taken_by;

    #[test]
    fn the_proxy_of_a_lost_node_gets_no_traffic() {
        let endpoint = json!({"addresses": ["192.0.2.1"], "nodeName": "a", "conditions": {"ready": true, "serving": true}});
        let slice =
            apimachinery::object::typed(&json!({"addressType": "IPv4", "endpoints": [endpoint]})).unwrap();

        assert_eq!(readiness_patch(&slice, |_| true), None);
        assert_eq!(readiness_patch(&slice, |_| false).unwrap()["endpoints"][0]["conditions"]["ready"], false);
    }

    #[test]
    fn the_proxies_own_service_gives_an_address_and_takes_no_ports() {
        for (namespace, takes_ports) in [("kube-system", false), ("shop", true)] {
            let service = json!({"metadata": {"namespace": namespace, "name": "isopod-ingress"},
                "spec": {"ports": [{"port": 80}]}, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}}});
            let service = apimachinery::object::typed(&service).unwrap();

            assert_eq!(addresses(&service), Some(["192.0.2.200".to_owned()].into()));
            assert_eq!(
                ports_taken_by(&service, &[[192, 0, 2, 200].into()], [80, 443]).is_some(),
                takes_ports
            );
        }
    }
}
