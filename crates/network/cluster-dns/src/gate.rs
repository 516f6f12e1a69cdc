//! What the server gets to see when it runs confined.

use std::collections::HashMap;

use client::{Resource, Selection, SourceEvent, reference_to};
use k8s_openapi::api::core::v1::ObjectReference;
use privsep::{Gate, WatchId};

use crate::following;

pub fn new_gate() -> Box<dyn Gate> {
    Box::<DnsGate>::default()
}

#[derive(Default)]
struct DnsGate {
    /// The watches of ConfigMaps, each with the object that it has shown.
    maps: HashMap<WatchId, Option<ObjectReference>>,
}

impl Gate for DnsGate {
    fn open(&mut self, watch: WatchId, resource: &Resource, selection: &Selection) -> bool {
        match (resource.group.as_str(), resource.plural.as_str()) {
            ("", "services" | "namespaces" | "nodes") | ("discovery.k8s.io", "endpointslices") => true,
            ("", "configmaps")
                if [following::selection(), following::custom_selection()].contains(selection) =>
            {
                self.maps.insert(watch, None);
                true
            }
            _ => false,
        }
    }

    fn close(&mut self, watch: WatchId) {
        self.maps.remove(&watch);
    }

    fn pass(&mut self, watch: WatchId, event: SourceEvent) -> Vec<(WatchId, SourceEvent)> {
        let object = match &event {
            SourceEvent::Replace { items, .. } => items.first(),
            SourceEvent::Applied(object) => Some(object),
            _ => None,
        };
        if let Some((map, shown)) = object.zip(self.maps.get_mut(&watch)) {
            *shown = Some(ObjectReference { resource_version: None, ..reference_to(map, "v1", "ConfigMap") });
        }
        vec![(watch, event)]
    }

    fn may_report(&self, about: &ObjectReference) -> bool {
        self.maps.values().flatten().any(|map| map == about)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_secret_pod_or_other_config_map_is_shown() {
        for (plural, selection, want) in [
            ("services", Selection::all(), true),
            ("configmaps", following::selection(), true),
            ("configmaps", following::custom_selection(), true),
            ("configmaps", Selection::namespace("kube-system"), false),
            ("secrets", following::selection(), false),
            ("pods", Selection::all(), false),
        ] {
            assert_eq!(
                new_gate().open(1, &Resource::new("", "v1", plural), &selection),
                want,
                "{plural} {selection:?}"
            );
        }
    }
}
