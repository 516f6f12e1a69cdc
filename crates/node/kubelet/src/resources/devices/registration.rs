//! Plugins register at the kubelet's socket, or through `plugins_registry`; then the kubelet watches their device lists.

use std::collections::BTreeSet;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::api::{Empty, ListAndWatchResponse, Options, RegisterRequest, VERSION};
use super::{Devices, Error, FORGOTTEN_AFTER, Resource, state};
use crate::host::tasks::Tasks;
use crate::model::node::NodeState;
use crate::model::pods::Pods;
use crate::plugins::grpc::{self, Plugin};
use crate::plugins::{Handler, PluginInfo, PluginPaths, Refusal};

const SOCKET: &str = "kubelet.sock";
/// How long a plugin that registers may take to listen.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects plugins to [`Devices`], and tells the node and its pods what changes.
pub(crate) struct Registrar {
    pub devices: Arc<Devices>,
    pub pods: Arc<Pods>,
    pub node: Arc<NodeState>,
    pub paths: PluginPaths,
    pub tasks: Tasks,
}

#[async_trait]
impl Handler for Registrar {
    async fn register(self: Arc<Self>, info: &PluginInfo) -> Result<(), Refusal> {
        if !info.supported_versions.iter().any(|version| version == VERSION) {
            return Err(Error::UnsupportedVersions(info.supported_versions.clone()).into());
        }
        let socket = self.paths.host_path(Path::new(&info.endpoint));
        Ok(connect(&self, &info.name, &socket).await?)
    }

    async fn deregister(self: Arc<Self>, info: &PluginInfo) {
        disconnect(&self, &info.name);
    }
}

/// Serves registrations until the kubelet stops.
pub(crate) async fn run(registrar: Arc<Registrar>) {
    let directory = &registrar.devices.directory;
    // Plugins register again when their sockets are deleted.
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|t| t.is_socket()) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    let listener = match grpc::listen(&directory.join(SOCKET)) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(
                %error,
                directory = %directory.display(),
                "failed to open the registration socket; device plugins cannot register"
            );
            return;
        }
    };
    let shutdown = registrar.tasks.shutdown.clone();
    let answer = move |request: http::Request<hyper::body::Incoming>| {
        let registrar = registrar.clone();
        async move {
            match request.uri().path() {
                "/v1beta1.Registration/Register" => {
                    grpc::unary(request, move |r| async move { register(&registrar, r).await }).await
                }
                path => grpc::unimplemented(path),
            }
        }
    };
    grpc::serve(listener, shutdown, answer).await;
}

async fn register(registrar: &Arc<Registrar>, request: RegisterRequest) -> Result<Empty, Status> {
    if request.version != VERSION {
        return Err(Status::unknown(format!(
            "requested API version {:?} is not supported by kubelet. Supported version is [{VERSION:?}]",
            request.version
        )));
    }
    let Some(socket) = socket_in(&registrar.devices.directory, &request.endpoint) else {
        let endpoint = &request.endpoint;
        return Err(Status::unknown(format!(
            "the endpoint {endpoint:?} is not below the plugins' directory"
        )));
    };
    connect(registrar, &request.resource_name, &socket).await.map_err(|e| Status::unknown(e.to_string()))?;
    Ok(Empty {})
}

/// An endpoint is relative to `directory`, even with a leading slash, and must not leave it.
fn socket_in(directory: &Path, endpoint: &str) -> Option<PathBuf> {
    let path = Path::new(endpoint.trim_start_matches('/'));
    let is_below = path.file_name().is_some() && path.components().all(|part| part != Component::ParentDir);
    is_below.then(|| directory.join(path))
}

/// Connects to the device plugin of a resource.
async fn connect(registrar: &Arc<Registrar>, name: &str, socket: &Path) -> Result<(), Error> {
    if !api::core_v1::resources::is_extended(name) {
        return Err(Error::InvalidResourceName(name.to_owned()));
    }
    let reachable = grpc::reachable(socket, CONNECT_TIMEOUT).await;
    reachable.map_err(Error::Dial)?;
    let plugin = Plugin::new(socket);
    let options: Options = plugin
        .call("/v1beta1.DevicePlugin/GetDevicePluginOptions", Empty {})
        .await
        .map_err(Error::Options)?;
    let watch = registrar.tasks.shutdown.child_token();
    {
        let mut state = registrar.devices.state.lock();
        let resource = state.resources.entry(name.to_owned()).or_default();
        resource.watch.cancel();
        resource.watch = watch.clone();
        (resource.plugin, resource.options) = (Some(plugin.clone()), options);
    }
    tracing::info!(resource = name, "a device plugin has registered");
    registrar.tasks.spawn(follow(registrar.clone(), name.to_owned(), plugin, watch));
    Ok(())
}

/// Handles the deregistration of a resource's plugin.
fn disconnect(registrar: &Registrar, name: &str) {
    if let Some(resource) = registrar.devices.state.lock().resources.get_mut(name) {
        resource.watch.cancel();
        resource.stopped_at = Some(Instant::now());
    }
    registrar.node.changed.notify_one();
}

/// Watches a plugin's device list until the plugin disconnects or registers again.
async fn follow(registrar: Arc<Registrar>, name: String, plugin: Plugin, watch: CancellationToken) {
    let lists = async {
        let path = "/v1beta1.DevicePlugin/ListAndWatch";
        let mut lists = plugin.follow::<_, ListAndWatchResponse>(path, Empty {}).await?;
        while let Some(list) = lists.message().await? {
            update(&registrar, &name, list);
        }
        Err(Status::unavailable("the plugin has ended the list"))
    };
    let ended: Result<(), Status> = tokio::select! {
        () = watch.cancelled() => return,
        ended = lists => ended,
    };
    if let Err(status) = ended {
        tracing::warn!(resource = name, error = grpc::describe(&status), "a device plugin has disconnected");
    }
    {
        let mut state = registrar.devices.state.lock();
        if watch.is_cancelled() {
            return;
        }
        if let Some(resource) = state.resources.get_mut(&name) {
            resource.stopped_at = Some(Instant::now());
        }
    }
    registrar.devices.save();
    registrar.node.changed.notify_one();
    tokio::select! {
        () = watch.cancelled() => {}
        () = tokio::time::sleep(FORGOTTEN_AFTER + Duration::from_secs(1)) => {
            registrar.devices.save();
            registrar.node.changed.notify_one();
        }
    }
}

/// Replaces a resource's devices, and syncs the pods whose devices changed health.
fn update(registrar: &Registrar, name: &str, list: ListAndWatchResponse) {
    let mut affected = BTreeSet::new();
    {
        let mut state = registrar.devices.state.lock();
        let state = &mut *state;
        let Some(resource) = state.resources.get_mut(name) else { return };
        let old = std::mem::take(&mut resource.devices);
        resource.devices = list.devices.into_iter().map(|d| (d.id.clone(), d)).collect();
        resource.stopped_at = None;
        let changed = |id: &String, resource: &Resource| {
            old.get(id).map(state::is_healthy) != resource.devices.get(id).map(state::is_healthy)
        };
        for (uid, containers) in &state.allocations {
            let held = containers.values().filter_map(|c| c.get(name));
            if held.flat_map(|a| a.ids()).any(|id| changed(&id, resource)) {
                affected.insert(uid.clone());
            }
        }
    }
    for pod in affected.iter().filter_map(|uid| registrar.pods.get(uid)) {
        pod.notify();
    }
    registrar.devices.save();
    registrar.node.changed.notify_one();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_may_be_anywhere_below_the_plugins_directory() {
        for (endpoint, want) in [
            ("a.sock", Some("/d/a.sock")),
            ("/a.sock", Some("/d/a.sock")),
            ("vendor/a.sock", Some("/d/vendor/a.sock")),
            ("vendor/../../a.sock", None),
            ("", None),
        ] {
            assert_eq!(socket_in(Path::new("/d"), endpoint), want.map(PathBuf::from), "{endpoint}");
        }
    }
}
