//! Registration and deregistration of DRA drivers, and cleanup of their ResourceSlices.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::api::{DeleteParams, ListParams};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::Health;
use super::api::{Empty, HealthResponse, SERVICES, Service, WATCH_HEALTH};
use crate::grpc::{self, Plugin};
use crate::kubelet::{Kubelet, api_message};
use crate::plugins::PluginInfo;

/// How long a driver has to register again, as after an update, before its slices are deleted.
const SLICES_KEPT_FOR: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(5);
/// How long a health report is valid, unless the driver sets a timeout.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
const MESSAGE_MAX: usize = 1024;

struct Instance {
    endpoint: PathBuf,
    plugin: Plugin,
    service: Service,
    stop: CancellationToken,
}

/// By driver; of several instances, as during an update, the last is used.
#[derive(Default)]
pub struct Plugins(BTreeMap<String, Vec<Instance>>);

impl Plugins {
    pub fn find(&self, driver: &str) -> Result<(Plugin, Service), String> {
        let newest = self.0.get(driver).and_then(|all| all.last());
        let newest = newest.ok_or_else(|| format!("DRA driver {driver} is not registered"))?;
        Ok((newest.plugin.clone(), newest.service))
    }
}

/// Connects to a newly registered driver.
pub async fn connect(kubelet: &Arc<Kubelet>, info: &PluginInfo) -> Result<(), String> {
    let service = SERVICES.into_iter().find(|s| info.supported_versions.iter().any(|v| v == s.name));
    let service = service.ok_or_else(|| {
        format!(
            "invalid supported gRPC versions of DRA driver plugin {} at endpoint {}: none of {:?} is supported",
            info.name, info.endpoint, info.supported_versions
        )
    })?;
    let endpoint = kubelet.csi.host_path(info.endpoint.as_ref());
    let plugin = Plugin::new(&endpoint);
    let stop = kubelet.shutdown.child_token();
    let instance = Instance { endpoint, plugin: plugin.clone(), service, stop: stop.clone() };
    kubelet.dra.plugins.lock().0.entry(info.name.clone()).or_default().push(instance);
    tracing::info!(driver = info.name, "a DRA driver has registered");
    kubelet.tasks.spawn(follow_health(kubelet.clone(), info.name.clone(), plugin, stop));
    Ok(())
}

/// Removes a driver whose socket disappeared, and deletes its slices unless it registers again.
pub fn disconnect(kubelet: &Arc<Kubelet>, info: &PluginInfo) {
    let endpoint = kubelet.csi.host_path(info.endpoint.as_ref());
    {
        let mut plugins = kubelet.dra.plugins.lock();
        let Some(instances) = plugins.0.get_mut(&info.name) else { return };
        if let Some(at) = instances.iter().position(|i| i.endpoint == endpoint) {
            instances.remove(at).stop.cancel();
        }
        if !instances.is_empty() {
            return;
        }
        plugins.0.remove(&info.name);
    }
    tracing::info!(driver = info.name, "a DRA driver has deregistered");
    let (own, name) = (kubelet.clone(), info.name.clone());
    kubelet.tasks.spawn(async move {
        if own.pause(SLICES_KEPT_FOR).await && own.dra.plugins.lock().find(&name).is_err() {
            delete_slices(&own, Some(&name)).await;
        }
    });
}

/// Deletes this node's ResourceSlices: of one driver, or of all at kubelet startup, after which drivers republish them.
pub async fn delete_slices(kubelet: &Kubelet, driver: Option<&str>) {
    let mut selector = format!("spec.nodeName={}", kubelet.config.node_name);
    if let Some(driver) = driver {
        selector += &format!(",spec.driver={driver}");
    }
    let slices = kubelet.client.all::<ResourceSlice>();
    let which = ListParams::default().fields(&selector);
    loop {
        let params = DeleteParams::default();
        let deleted = tokio::select! {
            () = kubelet.shutdown.cancelled() => return,
            deleted = slices.delete_collection(&params, &which) => deleted,
        };
        match deleted {
            Ok(_) => return,
            Err(kube::Error::Api(status)) if status.code == 404 => return,
            Err(error) => tracing::debug!(error = api_message(&error), selector, "deleting ResourceSlices"),
        }
        if !kubelet.pause(RETRY).await {
            return;
        }
    }
}

/// Watches a driver's device health stream, if it has one.
async fn follow_health(kubelet: Arc<Kubelet>, driver: String, plugin: Plugin, stop: CancellationToken) {
    let follow = async {
        loop {
            let reports = async {
                let mut reports = plugin.follow::<_, HealthResponse>(WATCH_HEALTH, Empty {}).await?;
                while let Some(report) = reports.message().await? {
                    update_health(&kubelet, &driver, report);
                }
                Ok::<_, Status>(())
            };
            match reports.await {
                Err(status) if status.code() == Code::Unimplemented => return,
                Err(status) => tracing::debug!(driver, error = grpc::describe(&status), "devices' health"),
                Ok(()) => {}
            }
            tokio::time::sleep(RETRY).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = follow => {}
    }
    kubelet.dra.health.lock().retain(|(owner, ..), _| *owner != driver);
}

fn update_health(kubelet: &Kubelet, driver: &str, report: HealthResponse) {
    {
        let mut health = kubelet.dra.health.lock();
        for device in report.devices {
            let id = device.device.unwrap_or_default();
            let state = match device.health {
                1 => "Healthy",
                2 => "Unhealthy",
                _ => "Unknown",
            };
            let known_for = u64::try_from(device.health_check_timeout_seconds).ok().filter(|s| *s > 0);
            let known_for = known_for.map_or(HEALTH_TIMEOUT, Duration::from_secs);
            let message = device.message.chars().take(MESSAGE_MAX).collect();
            let now = Health { state, message, until: Instant::now() + known_for };
            health.insert((driver.to_owned(), id.pool_name, id.device_name), now);
        }
    }
    for pod in kubelet.dra.pods().iter().filter_map(|uid| kubelet.pods.get(uid)) {
        pod.notify();
    }
}
