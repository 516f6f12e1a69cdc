//! Registration and deregistration of DRA drivers, and cleanup of their ResourceSlices.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use client::Client;
use futures::FutureExt as _;
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::api::{DeleteParams, ListParams};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::api::{Empty, HealthResponse, HealthStatus, SERVICES, Service, WATCH_HEALTH, WATCH_HEALTH_ALPHA};
use super::{Dra, Error, Health};
use crate::host::tasks::Tasks;
use crate::model::api_error::api_message;
use crate::model::node::NodeState;
use crate::model::pods::Pods;
use crate::plugins::grpc::{self, Plugin};
use crate::plugins::{Handler, PluginInfo, PluginPaths, Refusal};

/// How long a driver has to register or answer again, as after an update, before its slices are deleted.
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
    is_connected: bool,
}

/// By driver; of several instances, as during an update, the last that is connected is used.
#[derive(Default)]
pub struct Plugins(BTreeMap<String, Vec<Instance>>);

impl Plugins {
    pub fn find(&self, driver: &str) -> Result<(Plugin, Service), Error> {
        let newest = self.0.get(driver).and_then(|all| all.iter().rfind(|i| i.is_connected).or(all.last()));
        let newest = newest.ok_or_else(|| Error::NotRegistered(driver.into()))?;
        Ok((newest.plugin.clone(), newest.service))
    }

    fn is_connected(&self, driver: &str) -> bool {
        self.0.get(driver).is_some_and(|all| all.iter().any(|instance| instance.is_connected))
    }

    fn set_connected(&mut self, driver: &str, endpoint: &Path, is_connected: bool) {
        for instance in self.0.get_mut(driver).into_iter().flatten().filter(|i| i.endpoint == endpoint) {
            instance.is_connected = is_connected;
        }
    }
}

/// Connects drivers to [`Dra`], and follows their connections and their devices' health.
pub(crate) struct Registrar {
    pub dra: Arc<Dra>,
    pub client: Client,
    pub pods: Arc<Pods>,
    pub node: Arc<NodeState>,
    pub paths: PluginPaths,
    pub tasks: Tasks,
}

#[async_trait]
impl Handler for Registrar {
    async fn register(self: Arc<Self>, info: &PluginInfo) -> Result<(), Refusal> {
        Ok(connect(&self, info).await?)
    }

    async fn deregister(self: Arc<Self>, info: &PluginInfo) {
        disconnect(&self, info);
    }
}

/// Connects to a newly registered driver.
async fn connect(registrar: &Arc<Registrar>, info: &PluginInfo) -> Result<(), Error> {
    let service = SERVICES.into_iter().find(|s| info.supported_versions.iter().any(|v| v == s.name));
    let service = service.ok_or_else(|| Error::UnsupportedVersions {
        driver: info.name.clone(),
        endpoint: info.endpoint.clone(),
        versions: info.supported_versions.clone(),
    })?;
    let endpoint = registrar.paths.host_path(info.endpoint.as_ref());
    let plugin = Plugin::new(&endpoint);
    let stop = registrar.tasks.shutdown.child_token();
    let instance = Instance {
        endpoint: endpoint.clone(),
        plugin: plugin.clone(),
        service,
        stop: stop.clone(),
        is_connected: true,
    };
    registrar.dra.plugins.lock().0.entry(info.name.clone()).or_default().push(instance);
    tracing::info!(driver = info.name, "a DRA driver has registered");
    registrar.pods.retry_starts();
    let connection = follow_connection(registrar.clone(), info.name.clone(), endpoint, plugin.clone());
    registrar.tasks.spawn(stop.clone().run_until_cancelled_owned(connection));
    let (dra, pods) = (registrar.dra.clone(), registrar.pods.clone());
    registrar.tasks.spawn(follow_health(dra, pods, info.name.clone(), plugin, stop));
    Ok(())
}

/// Removes a driver whose socket disappeared, and deletes its slices unless it registers again.
fn disconnect(registrar: &Arc<Registrar>, info: &PluginInfo) {
    let endpoint = registrar.paths.host_path(info.endpoint.as_ref());
    {
        let mut plugins = registrar.dra.plugins.lock();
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
    let (own, name) = (registrar.clone(), info.name.clone());
    registrar.tasks.spawn(async move {
        if own.tasks.pause(SLICES_KEPT_FOR).await && own.dra.plugins.lock().find(&name).is_err() {
            delete_slices(&own, Some(&name)).await;
        }
    });
}

/// Whether a server is behind the socket. Drivers need not implement the method: a refusal is an answer, too.
async fn answers(plugin: &Plugin) -> bool {
    let answer = plugin.try_call::<_, Empty>("/grpc.health.v1.Health/Check", Empty {}).await;
    !answer.is_err_and(|status| status.code() == Code::Unavailable)
}

/// Deletes the slices of a driver that has died and left its socket behind, so that no more pods are scheduled for it.
async fn follow_connection(registrar: Arc<Registrar>, driver: String, endpoint: PathBuf, plugin: Plugin) {
    let probe = async {
        while registrar.tasks.pause(RETRY).await {
            let is_connected = answers(&plugin).await;
            registrar.dra.plugins.lock().set_connected(&driver, &endpoint, is_connected);
        }
    };
    let delete = || async {
        if registrar.tasks.pause(SLICES_KEPT_FOR).await {
            tracing::warn!(driver, "a DRA driver does not answer; deleting its ResourceSlices");
            delete_slices(&registrar, Some(&driver)).await;
        }
    };
    let is_connected = || registrar.dra.plugins.lock().is_connected(&driver);
    tokio::select! {
        () = probe => {}
        () = during_outages(RETRY, is_connected, delete) => {}
    }
}

/// Runs `action` once per outage, and abandons it when the outage ends.
async fn during_outages<F: Future<Output = ()>>(
    period: Duration,
    is_connected: impl Fn() -> bool,
    action: impl Fn() -> F,
) {
    loop {
        while is_connected() {
            tokio::time::sleep(period).await;
        }
        let mut action = std::pin::pin!(action().fuse());
        while !is_connected() {
            tokio::select! {
                biased;
                () = tokio::time::sleep(period) => {}
                () = &mut action => {}
            }
        }
    }
}

/// Deletes this node's ResourceSlices: of one driver, or of all at kubelet startup, after which drivers republish them.
pub(crate) async fn delete_slices(registrar: &Registrar, driver: Option<&str>) {
    let mut selector = format!("spec.nodeName={}", registrar.node.name);
    if let Some(driver) = driver {
        selector += &format!(",{}", apimachinery::selector::FieldSelector::equal("spec.driver", driver));
    }
    let slices = registrar.client.all::<ResourceSlice>();
    let which = ListParams::default().fields(&selector);
    loop {
        let params = DeleteParams::default();
        let deleted = tokio::select! {
            () = registrar.tasks.shutdown.cancelled() => return,
            deleted = slices.delete_collection(&params, &which) => deleted,
        };
        match deleted {
            Ok(_) => return,
            Err(kube::Error::Api(status)) if status.code == 404 => return,
            Err(error) => {
                tracing::debug!(error = api_message(&error), selector, "failed to delete ResourceSlices")
            }
        }
        if !registrar.tasks.pause(RETRY).await {
            return;
        }
    }
}

/// Watches a driver's device health stream, if it has one.
async fn follow_health(
    dra: Arc<Dra>,
    pods: Arc<Pods>,
    driver: String,
    plugin: Plugin,
    stop: CancellationToken,
) {
    let forget = || {
        dra.health.lock().retain(|(owner, ..), _| *owner != driver);
        wake_users(&dra, &pods);
    };
    let follow = async {
        let mut method = WATCH_HEALTH;
        loop {
            let mut has_reported = false;
            let reports = async {
                let mut reports = plugin.follow::<_, HealthResponse>(method, Empty {}).await?;
                while let Some(report) = reports.message().await? {
                    update_health(&dra, &pods, &driver, report);
                    has_reported = true;
                }
                Ok::<_, Status>(())
            };
            match reports.await {
                Err(status) if status.code() == Code::Unimplemented && method == WATCH_HEALTH => {
                    method = WATCH_HEALTH_ALPHA;
                    continue;
                }
                Err(status) if status.code() == Code::Unimplemented => return,
                Err(status) => tracing::debug!(
                    driver,
                    error = grpc::describe(&status),
                    "failed to watch the health of a DRA driver's devices"
                ),
                Ok(()) => {}
            }
            // A dead instance must not keep erasing what its successor reports.
            if has_reported {
                forget();
            }
            tokio::time::sleep(RETRY).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = follow => {}
    }
    forget();
}

/// The API refuses a pod's whole status if a message has too many bytes, and a timeout may be beyond any clock.
fn bounded_health(state: &'static str, message: &str, timeout_seconds: i64) -> Health {
    let fitting = message.char_indices().take_while(|(at, c)| at + c.len_utf8() <= MESSAGE_MAX);
    let known_for = u64::try_from(timeout_seconds.min(i64::from(u32::MAX))).ok().filter(|s| *s > 0);
    let known_for = known_for.map_or(HEALTH_TIMEOUT, Duration::from_secs);
    Health { state, message: fitting.map(|(_, c)| c).collect(), until: Instant::now() + known_for }
}

fn update_health(dra: &Dra, pods: &Pods, driver: &str, report: HealthResponse) {
    {
        let mut health = dra.health.lock();
        for device in report.devices {
            let status = device.health();
            let id = device.device.unwrap_or_default();
            let state = match status {
                HealthStatus::Healthy => "Healthy",
                HealthStatus::Unhealthy => "Unhealthy",
                HealthStatus::Unknown => "Unknown",
            };
            let now = bounded_health(state, &device.message, device.health_check_timeout_seconds);
            health.insert((driver.to_owned(), id.pool_name, id.device_name), now);
        }
    }
    wake_users(dra, pods);
}

/// Has the pods with claims report their devices' health.
fn wake_users(dra: &Dra, pods: &Pods) {
    for pod in dra.pods().iter().filter_map(|uid| pods.get(uid)) {
        pod.notify();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_without_a_server_does_not_answer() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("dra.sock");
        drop(grpc::listen(&socket).unwrap());
        let plugin = Plugin::new(&socket);
        assert!(!answers(&plugin).await);
        let refuse = |_| async { grpc::unimplemented("any") };
        tokio::select! {
            () = grpc::serve(grpc::listen(&socket).unwrap(), CancellationToken::new(), refuse) => unreachable!("nothing stops the server"),
            answered = answers(&plugin) => assert!(answered),
        }
    }

    #[tokio::test]
    async fn a_driver_is_connected_while_any_instance_is() {
        let instance = |endpoint: &str, service| Instance {
            endpoint: endpoint.into(),
            plugin: Plugin::new(Path::new(endpoint)),
            service,
            stop: CancellationToken::new(),
            is_connected: true,
        };
        let instances = vec![instance("old", SERVICES[0]), instance("new", SERVICES[1])];
        let mut plugins = Plugins([("gpu".to_owned(), instances)].into());
        for (lost, is_connected, used) in [("new", true, 0), ("old", false, 1)] {
            plugins.set_connected("gpu", Path::new(lost), false);
            assert_eq!(plugins.is_connected("gpu"), is_connected);
            assert_eq!(plugins.find("gpu").unwrap().1.name, SERVICES[used].name);
        }
    }

    #[tokio::test]
    async fn each_outage_starts_one_deletion_and_its_end_abandons_it() {
        let script = [true, false, false, false, true, true, false, false, true];
        let (states, started) = (parking_lot::Mutex::new(script.into_iter()), std::cell::Cell::new(0));
        let over = CancellationToken::new();
        let is_connected = || {
            states.lock().next().unwrap_or_else(|| {
                over.cancel();
                true
            })
        };
        let action = || {
            started.set(started.get() + 1);
            std::future::pending()
        };
        over.run_until_cancelled(during_outages(Duration::from_millis(1), is_connected, action)).await;
        assert_eq!(started.get(), 2);
    }

    #[tokio::test]
    async fn a_driver_that_hangs_holds_up_only_its_own_claims() {
        use crate::resources::dra::checkpoint::{Claim, Nothing};
        let root = tempfile::tempdir().unwrap();
        let (dra, endpoint) = (Dra::new(root.path()).unwrap(), root.path().join("silent.sock"));
        let _silent = std::os::unix::net::UnixListener::bind(&endpoint).unwrap();
        let (plugin, stop) = (Plugin::new(&endpoint), CancellationToken::new());
        let instance = Instance { endpoint, plugin, service: SERVICES[0], stop, is_connected: true };
        dra.plugins.lock().0.insert("silent".into(), vec![instance]);
        for (pod, driver) in [("a", Some("silent")), ("b", None)] {
            let drivers = driver.into_iter().map(|name| (name.to_owned(), Default::default())).collect();
            let pods = [(pod.to_owned(), Nothing {})].into();
            let claim = Claim { name: pod.into(), pods, drivers, prepared: true, ..Claim::default() };
            dra.claims.lock().insert((String::new(), pod.into()), claim);
        }
        tokio::select! {
            biased;
            ended = dra.unprepare("a") => panic!("{ended:?}"),
            ended = dra.unprepare("b") => ended.unwrap(),
        }
        let left: Vec<_> =
            dra.claims.lock().values().map(|claim| (claim.name.clone(), claim.prepared)).collect();
        assert_eq!(left, [("a".to_owned(), false)]);
    }

    #[test]
    fn a_health_report_of_any_size_and_duration_is_usable() {
        let health = bounded_health("Unhealthy", &"€".repeat(MESSAGE_MAX), i64::MAX);
        assert_eq!(health.message.len(), 1023);
        assert!(health.until > Instant::now() + HEALTH_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn health_is_unknown_once_its_stream_has_ended() {
        let root = tempfile::tempdir().unwrap();
        let (dra, socket) = (Arc::new(Dra::new(root.path()).unwrap()), root.path().join("dra.sock"));
        let calls = Arc::new(tokio::sync::Semaphore::new(0));
        let counted = calls.clone();
        // Each stream ends after one report.
        let answer = move |request| {
            let counted = counted.clone();
            async move {
                counted.add_permits(1);
                let report = HealthResponse { devices: vec![Default::default()] };
                grpc::unary(request, move |_: Empty| async move { Ok(report) }).await
            }
        };
        let (listener, stop) = (grpc::listen(&socket).unwrap(), CancellationToken::new());
        tokio::select! {
            biased;
            _ = calls.acquire_many(2) => assert!(dra.health.lock().is_empty()),
            () = grpc::serve(listener, stop.clone(), answer) => unreachable!("nothing stops the server"),
            () = follow_health(dra.clone(), Arc::default(), "gpu".into(), Plugin::new(&socket), stop.clone()) => unreachable!("nothing stops the watch"),
        }
    }

    #[tokio::test]
    async fn health_is_asked_for_in_v1_and_then_in_v1alpha1() {
        let root = tempfile::tempdir().unwrap();
        let socket = root.path().join("dra.sock");
        let asked = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let calls = asked.clone();
        tokio::spawn(grpc::serve(grpc::listen(&socket).unwrap(), CancellationToken::new(), move |request| {
            calls.lock().push(request.uri().path().to_owned());
            async { grpc::unimplemented("any") }
        }));

        let dra = Arc::new(Dra::new(root.path()).unwrap());
        follow_health(dra, Arc::default(), "gpu".into(), Plugin::new(&socket), CancellationToken::new())
            .await;
        assert_eq!(*asked.lock(), [WATCH_HEALTH, WATCH_HEALTH_ALPHA]);
    }

    #[tokio::test]
    async fn a_missing_driver_does_not_keep_another_from_unpreparing_its_devices() {
        use crate::resources::dra::checkpoint::{Claim, Nothing};
        let root = tempfile::tempdir().unwrap();
        let (dra, endpoint) = (Dra::new(root.path()).unwrap(), root.path().join("dra.sock"));
        let (called, mut calls) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(grpc::serve(
            grpc::listen(&endpoint).unwrap(),
            CancellationToken::new(),
            move |request| {
                called.send(request.uri().path().to_owned()).unwrap();
                async { grpc::unimplemented("any") }
            },
        ));

        let (plugin, stop) = (Plugin::new(&endpoint), CancellationToken::new());
        let instance = Instance { endpoint, plugin, service: SERVICES[0], stop, is_connected: true };
        dra.plugins.lock().0.insert("present".into(), vec![instance]);
        let drivers = ["absent", "present"].map(|name| (name.to_owned(), Default::default())).into();
        let claim = Claim { pods: [("pod".to_owned(), Nothing {})].into(), drivers, ..Claim::default() };
        dra.claims.lock().insert(Default::default(), claim);

        assert!(dra.unprepare("pod").await.is_err());
        assert_eq!(calls.try_recv().unwrap(), SERVICES[0].unprepare);
    }
}
