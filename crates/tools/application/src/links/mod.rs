//! Remembers which workloads a broken link last led to, so that the link stays in their application.
//!
//! A _link_ is a Service, or one backend of an Ingress or HTTPRoute. A link that selects no workload any more has nothing
//! in it that names its application. So one server runs the [`recorder`], which sees each link while it still works.
//! While a namespace has broken links, their last workloads are in its ConfigMap [`CONFIG_MAP`].
//!
//! The record is in the namespace, so that viewers may read it and backups contain it. It is not on the linked objects,
//! because their deployers would see a difference.

pub mod recorder;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::gateway_api::Backend;
use crate::object_ref::ObjectRef;

/// The name of the ConfigMap that says which workloads the broken links of its namespace last led to.
pub const CONFIG_MAP: &str = "isopod-broken-links";
/// The key in the ConfigMap's data whose value is a list of [`StoredLink`] as JSON.
const KEY: &str = "links";

/// A Service, or one backend of an Ingress or HTTPRoute.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    source: ObjectRef,
    /// For a route, the name of the Service, with `NAMESPACE/` before it if the route is in another namespace.
    backend: Option<String>,
}

impl Link {
    pub fn of_service(service: &ObjectRef) -> Link {
        Link { source: service.clone(), backend: None }
    }

    pub fn of_backend(route: &ObjectRef, backend: &Backend) -> Link {
        let ObjectRef { namespace, name, .. } = &backend.service;
        let name = if *namespace == route.namespace { name.clone() } else { format!("{namespace}/{name}") };
        Link { source: route.clone(), backend: Some(name) }
    }
}

/// The links that lead to no workload, each with the workloads that it last led to. These may have been deleted since.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BrokenLinks(BTreeMap<Link, BTreeSet<ObjectRef>>);

/// An entry of [`BrokenLinks`] in the ConfigMap. It names no namespace, so a forged entry reaches no other.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredLink {
    #[serde(flatten)]
    source: StoredName,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    backend: Option<String>,
    last_led_to: Vec<StoredName>,
}

#[derive(Serialize, Deserialize)]
struct StoredName {
    kind: String,
    name: String,
}

impl StoredName {
    fn of(object: &ObjectRef) -> StoredName {
        StoredName { kind: object.kind.clone(), name: object.name.clone() }
    }

    fn within(&self, namespace: &str) -> ObjectRef {
        ObjectRef::new(&self.kind, namespace, &self.name)
    }
}

impl BrokenLinks {
    /// Adds the links in a ConfigMap called [`CONFIG_MAP`]. A damaged record counts as empty.
    pub(crate) fn add_stored(&mut self, config_map: &Value) {
        let namespace = config_map["metadata"]["namespace"].as_str().unwrap_or_default();
        let text = config_map["data"][KEY].as_str().unwrap_or_default();

        for stored in serde_json::from_str::<Vec<StoredLink>>(text).unwrap_or_default() {
            let link = Link { source: stored.source.within(namespace), backend: stored.backend };
            self.0.insert(link, stored.last_led_to.iter().map(|name| name.within(namespace)).collect());
        }
    }

    /// Returns the ConfigMap that stores these links, which must all be in `namespace`.
    pub(crate) fn to_config_map(&self, namespace: &str) -> Value {
        let stored = self.0.iter().map(|(link, workloads)| StoredLink {
            source: StoredName::of(&link.source),
            backend: link.backend.clone(),
            last_led_to: workloads.iter().map(StoredName::of).collect(),
        });
        let text = serde_json::json!(stored.collect::<Vec<_>>()).to_string();

        serde_json::json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"namespace": namespace, "name": CONFIG_MAP},
            "data": {KEY: text},
        })
    }

    /// Returns the workloads that a broken link last led to. `None` if the link was never seen to work.
    pub(crate) fn last_workloads(&self, link: &Link) -> Option<&BTreeSet<ObjectRef>> {
        self.0.get(link)
    }
}

#[cfg(test)]
mod tests;
