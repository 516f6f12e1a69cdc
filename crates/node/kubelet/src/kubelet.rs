//! State shared by all parts of the kubelet.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use apimachinery::object::Encoded;
use bytes::Bytes;
use client::{Client, EventRecorder, Informer};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{DeleteParams, Preconditions};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::alignment::Alignment;
use crate::api_error::RequestError;
use crate::cgroup::Cgroups;
use crate::config::Config;
use crate::cri::Cri;
use crate::csi::Csi;
use crate::devices::Devices;
use crate::dra::Dra;
use crate::images::Images;
use crate::metrics::Metrics;
use crate::node::machine::Machine;
use crate::outage::Outage;
use crate::pod::spec;
use crate::pods::{PodHandle, Pods};
use crate::registry_credentials::Plugins;
use crate::server::rates::Rates;
use crate::volumes::objects::Objects;
use crate::volumes::usage::Usages;

pub struct Kubelet {
    pub config: Config,
    pub cri: Cri,
    pub client: Client,
    pub events: EventRecorder,
    pub cgroups: Cgroups,
    /// The requests that the cgroup of Burstable pods is weighed by.
    pub burstable_milli_cpu: parking_lot::Mutex<i64>,
    pub images: Images,
    pub objects: Objects,
    pub pods: Pods,
    pub csi: Csi,
    pub devices: Devices,
    pub alignment: Alignment,
    pub dra: Dra,
    /// Held while a pod's exclusive devices, CPUs and memory are allocated.
    pub allocation: tokio::sync::Mutex<()>,
    pub services: Informer<Service>,
    pub node: Informer<Node>,
    pub machine: Machine,
    /// Where the runtime keeps images: often on another disk than the kubelet's own files.
    pub image_dir: PathBuf,
    pub host_ips: Vec<String>,
    /// The prefix of container IDs, such as `containerd` or `cri-o`.
    pub runtime_name: String,
    pub runtime_version: String,
    pub started_at: jiff::Timestamp,
    pub metrics: Metrics,
    pub usages: Usages,
    pub outage: Outage,
    pub credential_plugins: Plugins,
    pub rates: Rates,
    /// Set during node shutdown, when no more containers are started.
    pub going_down: AtomicBool,
    /// Signalled when a mirror pod is terminating or deleted.
    pub mirror_lost: tokio::sync::watch::Sender<()>,
    pub shutdown: CancellationToken,
    pub tasks: TaskTracker,
    /// The last observed node pressure conditions.
    pub pressure: parking_lot::Mutex<crate::node::eviction::Pressure>,
    /// Notified when the node's status may have changed.
    pub node_changed: tokio::sync::Notify,
}

/// An error with its chain of causes: the client's own message is rarely specific.
fn sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let more = inner.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        source = inner.source();
    }
    text
}

impl Kubelet {
    /// The node's allocatable resources.
    pub fn allocatable(&self) -> BTreeMap<String, Quantity> {
        self.machine.allocatable(&self.config)
    }

    pub fn service_variables(&self, namespace: &str, links: bool) -> BTreeMap<String, String> {
        let mut services: Vec<Service> = Vec::new();
        if links {
            services.extend(self.services.list_typed(Some(namespace)));
        }
        // Every pod gets the variables of the `kubernetes` Service.
        if (namespace != "default" || !links)
            && let Some(kubernetes) = self.services.get_typed("default", "kubernetes")
        {
            services.insert(0, kubernetes);
        }
        crate::pod::env::service_variables(&services)
    }

    /// Starts the worker of a pod that is not known yet.
    pub fn start_pod(self: &Arc<Kubelet>, handle: Arc<PodHandle>) {
        self.pods.insert(handle.clone());
        let kubelet = self.clone();
        let stop = self.shutdown.child_token();
        self.tasks.spawn(async move {
            let uid = handle.uid.clone();
            crate::pod::worker::run(kubelet.clone(), handle.clone(), stop).await;
            if !kubelet.shutdown.is_cancelled() {
                kubelet.pods.remove(&uid);
                if let Some(pod) = handle.take_returned().filter(|_| kubelet.pods.get(&uid).is_none()) {
                    kubelet.start_pod(Arc::new(PodHandle::new(pod, false)));
                }
            }
        });
    }

    /// Weighs the cgroup of Burstable pods by their CPU requests, against Guaranteed and BestEffort pods.
    pub fn balance_cpu(&self) {
        let mut applied = self.burstable_milli_cpu.lock();
        let claims = self.pods.list().into_iter().filter_map(|pod| pod.claims());
        let wanted =
            claims.filter(|claims| claims.is_burstable).map(|claims| claims.requests.milli_cpu).sum();
        if wanted != *applied {
            match self.cgroups.weigh_burstable(wanted) {
                Ok(()) => *applied = wanted,
                Err(error) => tracing::warn!(%error, "failed to set the CPU weight of Burstable pods"),
            }
        }
    }

    /// Classifies a failed request, and logs it if the API server is unreachable.
    pub fn refusal(&self, error: kube::Error) -> RequestError {
        if let kube::Error::Api(_) = error {
            self.outage.answered();
            return RequestError::Refused(error.into());
        }
        self.outage.failed(&sources(&error));
        RequestError::Unreachable
    }

    /// Writes a pod's status. `None` if that pod is gone already.
    pub async fn patch_status(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
        status: Value,
    ) -> Result<Option<Arc<Encoded>>, RequestError> {
        let body = json!({"metadata": {"uid": uid}, "status": status});
        let request = http::Request::patch(format!("/api/v1/namespaces/{namespace}/pods/{name}/status"))
            .header(http::header::CONTENT_TYPE, "application/strategic-merge-patch+json")
            .body(body.to_string().into_bytes())?;
        match self.client.kube().request_text(request).await {
            Ok(text) => {
                self.outage.answered();
                Ok(Some(Arc::new(encoded(&text)?)))
            }
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(None),
            Err(error) => Err(self.refusal(error)),
        }
    }

    /// Deletes a terminated pod from the API.
    pub async fn delete_pod(&self, pod: &Pod) -> Result<(), RequestError> {
        let pods = self.client.namespaced::<Pod>(spec::namespace(pod));
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(Preconditions {
                uid: Some(spec::uid(pod).to_owned()),
                resource_version: None,
            }),
            ..DeleteParams::default()
        };
        match pods.delete(spec::name(pod), &params).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(()),
            Err(error) => Err(self.refusal(error)),
        }
    }

    /// Sleeps; returns false if shutdown interrupts it.
    pub async fn pause(&self, time: Duration) -> bool {
        tokio::select! {
            _ = self.shutdown.cancelled() => false,
            _ = tokio::time::sleep(time) => true,
        }
    }
}

/// Converts an API response into an encoded object with its resource version.
pub fn encoded(text: &str) -> serde_json::Result<Encoded> {
    let mut value: Value = serde_json::from_str(text)?;
    let version = value["metadata"]["resourceVersion"].as_str().and_then(|v| v.parse().ok()).unwrap_or(0);
    if let Some(metadata) = value["metadata"].as_object_mut() {
        metadata.remove("resourceVersion");
    }
    let body = Bytes::from(value.to_string());
    Ok(Encoded::with_value(body, version, &value, vec![]))
}
