//! Shared by the endpoints controllers: finds the Services that select a pod.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::selector::LabelSelector;
use client::{Delta, Informer, WorkQueue};
use k8s_openapi::api::core::v1::{Pod, Service, ServiceSpec};

use crate::support::pod_view::PodView;
use crate::support::selectors::{self, PodSelectors};

/// The selectors of all services.
#[derive(Default)]
pub(crate) struct ServiceSelectors(PodSelectors);

impl ServiceSelectors {
    pub(crate) fn observe(&self, services: &Informer<Service>, delta: &Delta) {
        self.0.observe(delta, |service| selector(services.view::<Service>(service)?.spec.as_ref()?));
    }

    /// Enqueues the Services affected by a pod change, with a delay to batch further changes.
    pub(crate) fn enqueue(
        &self,
        pods: &Informer<Pod>,
        delta: &Delta,
        queue: &WorkQueue<String>,
        delay: Duration,
    ) {
        let mut services = self.0.selecting(delta.object());
        let view = |pod| pods.view::<PodView>(pod).unwrap_or_default();
        match delta {
            Delta::Updated { old, new } if old.attributes.labels != new.attributes.labels => {
                services.extend(self.0.selecting(old));
            }
            _ if services.is_empty() => return,
            Delta::Updated { old, new } if view(old).is_same_endpoint(&view(new)) => return,
            Delta::Added(pod) if !view(pod).is_endpoint(true) => return,
            _ => {}
        }
        services.into_iter().for_each(|key| queue.add_after(key, delay));
    }
}

/// A Service, decoded once for each revision: both controllers read it at every change of one of its pods.
pub(crate) fn find_service(services: &Informer<Service>, key: &str) -> Option<Arc<Service>> {
    services.view(&services.get_key(key)?)
}

/// The service's pod selector, if it has one.
pub(crate) fn selector(spec: &ServiceSpec) -> Option<LabelSelector> {
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector.as_ref().filter(|s| !s.is_empty()).map(selectors::from_map)
}

/// Whether the service has a cluster IP.
pub(crate) fn has_address(spec: &ServiceSpec) -> bool {
    spec.cluster_ip.as_deref().is_some_and(|ip| !ip.is_empty() && ip != "None")
}
