//! The CRI v1 client, over a unix socket.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use tonic::transport::{Endpoint, Uri};

use crate::api::*;
use crate::cni_cache;
use crate::labels::POD_UID_LABEL;

pub(crate) const SNAPSHOTS: &str = "containerd.services.snapshots.v1.Snapshots";
/// Protects a snapshot that no record names from containerd's garbage collector.
pub(crate) const GC_ROOT_LABEL: &str = "containerd.io/gc.root";
/// The snapshotter that containerd uses unless it is configured otherwise.
const DEFAULT_SNAPSHOTTER: &str = "overlayfs";

/// Image pulls have no timeout; the caller bounds them.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
/// A runtime that takes longer to report its own status is down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
/// Logs and command output may come in one message.
const MAX_MESSAGE: usize = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub enum CriError {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Unimplemented(String),
    #[error("command timed out: {0}")]
    Timeout(String),
    #[error("the container runtime does not answer: {0}")]
    Unavailable(String),
    #[error("{0}")]
    Failed(String),
}

impl CriError {
    pub fn is_not_found(&self) -> bool {
        matches!(self, CriError::NotFound(_))
    }

    /// For `or_else`, where it is no error that the object is gone.
    pub fn unless_not_found(self) -> Result<()> {
        if self.is_not_found() { Ok(()) } else { Err(self) }
    }
}

impl From<tonic::Status> for CriError {
    fn from(status: tonic::Status) -> CriError {
        let message = status.message().to_owned();
        match status.code() {
            tonic::Code::NotFound => CriError::NotFound(message),
            tonic::Code::Unimplemented => CriError::Unimplemented(message),
            tonic::Code::DeadlineExceeded => CriError::Timeout(message),
            tonic::Code::Unavailable => CriError::Unavailable(message),
            code => CriError::Failed(format!("rpc error: code = {code:?} desc = {message}")),
        }
    }
}

pub type Result<T> = std::result::Result<T, CriError>;

/// Carries gRPC requests to the runtime.
pub type Channel = tower::util::BoxCloneSyncService<
    http::Request<tonic::body::Body>,
    http::Response<tonic::body::Body>,
    tonic::transport::Error,
>;

/// containerd passes a deadline on to the shim, which then kills a stuck OCI runtime. A cancellation never gets there.
fn with_deadline<T>(message: T, timeout: Option<Duration>) -> tonic::Request<T> {
    // A pod's grace period can be longer than the header can express.
    const LONGEST: Duration = Duration::from_secs(24 * 3600);
    // The caller's timer must end first, since tonic reports its own as a cancellation.
    const MARGIN: Duration = Duration::from_secs(1);

    let mut request = tonic::Request::new(message);
    if let Some(timeout) = timeout.filter(|timeout| *timeout <= LONGEST) {
        request.set_timeout(timeout + MARGIN);
    }
    request
}

/// Receives a finished CRI call's method, its duration, and whether it failed.
type CallRecorder = Arc<dyn Fn(&str, Duration, bool) + Send + Sync>;

/// A connection to the runtime. Cheap to clone; reconnects by itself.
#[derive(Clone)]
pub struct Cri {
    channel: Channel,
    socket: PathBuf,
    record_call: Option<CallRecorder>,
    pub(crate) timeout: Duration,
    /// The containerd lease that holds what the calls create.
    lease: Option<String>,
}

impl Cri {
    /// Connects on first use.
    pub fn new(endpoint: &str) -> Cri {
        let socket = PathBuf::from(endpoint.strip_prefix("unix://").unwrap_or(endpoint));
        let path = socket.clone();
        let connector = tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { tokio::net::UnixStream::connect(path).await.map(TokioIo::new) }
        });
        // The address is never resolved: the connector above goes to the socket.
        let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector);
        Cri::over(Channel::new(channel), socket)
    }

    pub fn over(channel: Channel, socket: PathBuf) -> Cri {
        Cri { channel, socket, record_call: None, timeout: DEFAULT_TIMEOUT, lease: None }
    }

    pub fn with_timeout(self, timeout: Duration) -> Cri {
        Cri { timeout, ..self }
    }

    /// Returns a connection that reports each finished CRI call to `record`, for metrics: its method, such as
    /// `RunPodSandbox`, its duration, and whether it failed. Calls of containerd's own API are not reported.
    pub fn counted(self, record: impl Fn(&str, Duration, bool) + Send + Sync + 'static) -> Cri {
        Cri { record_call: Some(Arc::new(record)), ..self }
    }

    /// Returns a connection whose calls add what they create to the containerd lease `id`.
    pub(crate) fn with_lease(self, id: &str) -> Cri {
        Cri { lease: Some(id.into()), ..self }
    }

    pub fn socket(&self) -> &std::path::Path {
        &self.socket
    }

    pub(crate) async fn call<Req, Resp>(
        &self,
        service: &'static str,
        method: &'static str,
        request: Req,
        timeout: Option<Duration>,
    ) -> Result<Resp>
    where
        Req: prost::Message + Send + Sync + 'static,
        Resp: prost::Message + Default + Send + Sync + 'static,
    {
        let work = async {
            let mut grpc =
                tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE);
            grpc.ready().await.map_err(|e| CriError::Unavailable(e.to_string()))?;
            let path = http::uri::PathAndQuery::try_from(format!("/{service}/{method}"))
                .map_err(|e| CriError::Failed(e.to_string()))?;
            let codec = tonic_prost::ProstCodec::<Req, Resp>::default();
            let mut request = with_deadline(request, timeout);
            if service.starts_with("containerd.") {
                let namespace = tonic::metadata::MetadataValue::from_static("k8s.io");
                request.metadata_mut().insert("containerd-namespace", namespace);
            }
            if let Some(lease) = self.lease.as_ref().and_then(|lease| lease.parse().ok()) {
                request.metadata_mut().insert("containerd-lease", lease);
            }
            Ok(grpc.unary(request, path, codec).await?.into_inner())
        };
        let started_at = Instant::now();
        let answer = match timeout {
            None => work.await,
            Some(limit) => tokio::time::timeout(limit, work)
                .await
                .unwrap_or_else(|_| Err(CriError::Timeout(format!("{method} took longer than {limit:?}")))),
        };
        if let Some(record) = self.record_call.as_ref().filter(|_| service.starts_with("runtime.")) {
            record(method, started_at.elapsed(), answer.is_err());
        }
        answer
    }

    async fn runtime<Req, Resp>(&self, method: &'static str, request: Req) -> Result<Resp>
    where
        Req: prost::Message + Send + Sync + 'static,
        Resp: prost::Message + Default + Send + Sync + 'static,
    {
        self.call("runtime.v1.RuntimeService", method, request, Some(self.timeout)).await
    }

    async fn image<Req, Resp>(&self, method: &'static str, request: Req) -> Result<Resp>
    where
        Req: prost::Message + Send + Sync + 'static,
        Resp: prost::Message + Default + Send + Sync + 'static,
    {
        self.call("runtime.v1.ImageService", method, request, Some(self.timeout)).await
    }

    pub(crate) async fn stream<Req, Resp>(
        &self,
        path: &'static str,
        request: Req,
        namespace: Option<&'static str>,
    ) -> Result<tonic::Streaming<Resp>>
    where
        Req: prost::Message + Send + Sync + 'static,
        Resp: prost::Message + Default + Send + Sync + 'static,
    {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.map_err(|e| CriError::Unavailable(e.to_string()))?;
        let mut request = tonic::Request::new(request);
        if let Some(namespace) = namespace {
            request
                .metadata_mut()
                .insert("containerd-namespace", tonic::metadata::MetadataValue::from_static(namespace));
        }
        let codec = tonic_prost::ProstCodec::<Req, Resp>::default();
        let path = http::uri::PathAndQuery::from_static(path);
        Ok(grpc.server_streaming(request, path, codec).await?.into_inner())
    }

    pub async fn version(&self) -> Result<VersionResponse> {
        self.call(
            "runtime.v1.RuntimeService",
            "Version",
            VersionRequest { version: "v1".into() },
            Some(Duration::from_secs(5)),
        )
        .await
    }

    pub async fn status(&self, verbose: bool) -> Result<StatusResponse> {
        self.call("runtime.v1.RuntimeService", "Status", StatusRequest { verbose }, Some(STATUS_TIMEOUT))
            .await
    }

    /// Whether the runtime uses the systemd cgroup driver. Older ones only show it in their configuration, some not at
    /// all.
    pub async fn systemd_cgroup(&self) -> Option<bool> {
        if let Ok(answer) = self.runtime::<_, RuntimeConfigResponse>("RuntimeConfig", Empty {}).await
            && let Some(linux) = answer.linux
        {
            return Some(linux.cgroup_driver == CgroupDriver::Systemd as i32);
        }
        systemd_in(self.status(true).await.ok()?.info.get("config")?)
    }

    /// The runtime's CNI directories.
    pub async fn cni_directories(&self) -> Result<CniDirectories> {
        let info = self.status(true).await?.info;
        Ok(info.get("config").and_then(|config| cni_in(config)).unwrap_or_default())
    }

    pub async fn update_pod_cidr(&self, pod_cidr: String) -> Result<()> {
        let config = RuntimeConfig { network_config: Some(NetworkConfig { pod_cidr }) };
        self.runtime::<_, Empty>(
            "UpdateRuntimeConfig",
            UpdateRuntimeConfigRequest { runtime_config: Some(config) },
        )
        .await?;
        Ok(())
    }

    pub async fn run_sandbox(&self, config: PodSandboxConfig, runtime_handler: String) -> Result<String> {
        let response: RunPodSandboxResponse = self
            .call(
                "runtime.v1.RuntimeService",
                "RunPodSandbox",
                RunPodSandboxRequest { config: Some(config), runtime_handler },
                Some(self.timeout * 2),
            )
            .await?;
        Ok(response.pod_sandbox_id)
    }

    pub async fn stop_sandbox(&self, id: &str) -> Result<()> {
        let stop =
            || self.runtime::<_, Empty>("StopPodSandbox", PodSandboxIdRequest { pod_sandbox_id: id.into() });
        let Err(error) = stop().await else { return Ok(()) };

        match cni_cache::remove_damaged(cni_cache::DIRECTORY.as_ref(), id) {
            Ok(true) => return stop().await.map(drop),
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(sandbox = id, %error, "failed to check the cached results of the network plugins")
            }
        }
        Err(error)
    }

    pub async fn remove_sandbox(&self, id: &str) -> Result<()> {
        self.runtime::<_, Empty>("RemovePodSandbox", PodSandboxIdRequest { pod_sandbox_id: id.into() })
            .await?;
        Ok(())
    }

    pub async fn sandbox_status(&self, id: &str) -> Result<PodSandboxStatus> {
        let response: PodSandboxStatusResponse = self
            .runtime(
                "PodSandboxStatus",
                PodSandboxStatusRequest { pod_sandbox_id: id.into(), verbose: false },
            )
            .await?;
        response.status.ok_or_else(|| CriError::NotFound(format!("sandbox {id} has no status")))
    }

    /// A sandbox's status, with what else the runtime says about it.
    pub async fn sandbox_details(&self, id: &str) -> Result<PodSandboxStatusResponse> {
        self.runtime("PodSandboxStatus", PodSandboxStatusRequest { pod_sandbox_id: id.into(), verbose: true })
            .await
    }

    /// All sandboxes, or those of one pod.
    pub async fn list_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<PodSandbox>> {
        let filter = pod_uid.map(|uid| PodSandboxFilter { id: String::new(), label_selector: by_uid(uid) });
        let response: ListPodSandboxResponse =
            self.runtime("ListPodSandbox", ListPodSandboxRequest { filter }).await?;
        Ok(response.items)
    }

    pub async fn create_container(
        &self,
        sandbox: &str,
        config: ContainerConfig,
        sandbox_config: PodSandboxConfig,
    ) -> Result<String> {
        let response: ContainerIdResponse = self
            .runtime(
                "CreateContainer",
                CreateContainerRequest {
                    pod_sandbox_id: sandbox.into(),
                    config: Some(config),
                    sandbox_config: Some(sandbox_config),
                },
            )
            .await?;
        Ok(response.container_id)
    }

    pub async fn start_container(&self, id: &str) -> Result<()> {
        self.runtime::<_, Empty>("StartContainer", ContainerIdRequest { container_id: id.into() }).await?;
        Ok(())
    }

    /// Returns once the container has exited, at the latest some time after `grace` seconds.
    pub async fn stop_container(&self, id: &str, grace: i64) -> Result<()> {
        let grace = grace.max(0);
        let limit = Duration::from_secs(grace as u64) + self.timeout;
        self.call::<_, Empty>(
            "runtime.v1.RuntimeService",
            "StopContainer",
            StopContainerRequest { container_id: id.into(), timeout: grace },
            Some(limit),
        )
        .await?;
        Ok(())
    }

    pub async fn remove_container(&self, id: &str) -> Result<()> {
        self.runtime::<_, Empty>("RemoveContainer", ContainerIdRequest { container_id: id.into() }).await?;
        Ok(())
    }

    /// All containers, or those of one pod.
    pub async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<Container>> {
        let filter = pod_uid.map(|uid| ContainerFilter {
            id: String::new(),
            pod_sandbox_id: String::new(),
            label_selector: by_uid(uid),
        });
        let response: ListContainersResponse =
            self.runtime("ListContainers", ListContainersRequest { filter }).await?;
        Ok(response.containers)
    }

    pub async fn container_status(&self, id: &str) -> Result<ContainerStatus> {
        let response: ContainerStatusResponse = self
            .runtime("ContainerStatus", ContainerStatusRequest { container_id: id.into(), verbose: false })
            .await?;
        response.status.ok_or_else(|| CriError::NotFound(format!("container {id} has no status")))
    }

    /// A container's status, with what else the runtime says about it. That includes the values of its variables.
    pub async fn container_details(&self, id: &str) -> Result<ContainerStatusResponse> {
        self.runtime("ContainerStatus", ContainerStatusRequest { container_id: id.into(), verbose: true })
            .await
    }

    pub async fn update_resources(&self, id: &str, linux: LinuxContainerResources) -> Result<()> {
        let request = UpdateContainerResourcesRequest {
            container_id: id.into(),
            linux: Some(linux),
            annotations: BTreeMap::new(),
        };
        self.runtime::<_, Empty>("UpdateContainerResources", request).await?;
        Ok(())
    }

    /// Writes a running container's state to the archive `location`. Zero `seconds` stand for the default timeout.
    pub async fn checkpoint(&self, id: &str, location: String, seconds: u32) -> Result<()> {
        let limit = if seconds == 0 { self.timeout } else { Duration::from_secs(seconds.into()) };
        let request =
            CheckpointContainerRequest { container_id: id.into(), location, timeout: limit.as_secs() as i64 };
        self.call::<_, Empty>("runtime.v1.RuntimeService", "CheckpointContainer", request, Some(limit))
            .await?;
        Ok(())
    }

    pub async fn reopen_log(&self, id: &str) -> Result<()> {
        self.runtime::<_, Empty>("ReopenContainerLog", ContainerIdRequest { container_id: id.into() })
            .await?;
        Ok(())
    }

    pub async fn exec(&self, request: ExecRequest) -> Result<String> {
        Ok(self.runtime::<_, UrlResponse>("Exec", request).await?.url)
    }

    pub async fn attach(&self, request: AttachRequest) -> Result<String> {
        Ok(self.runtime::<_, UrlResponse>("Attach", request).await?.url)
    }

    pub async fn port_forward(&self, request: PortForwardRequest) -> Result<String> {
        Ok(self.runtime::<_, UrlResponse>("PortForward", request).await?.url)
    }

    pub async fn container_stats(&self) -> Result<Vec<ContainerStats>> {
        let response: ListContainerStatsResponse =
            self.runtime("ListContainerStats", ListContainerStatsRequest { filter: None }).await?;
        Ok(response.stats)
    }

    pub async fn list_images(&self) -> Result<Vec<Image>> {
        let response: ListImagesResponse =
            self.image("ListImages", ListImagesRequest { filter: None }).await?;
        Ok(response.images)
    }

    pub async fn image_status(&self, image: &str) -> Result<Option<Image>> {
        let response: ImageStatusResponse = self
            .image("ImageStatus", ImageStatusRequest { image: Some(image_spec(image)), verbose: false })
            .await?;
        Ok(response.image.filter(|i| !i.id.is_empty()))
    }

    /// An image's status, with what else the runtime says about it.
    pub async fn image_details(&self, image: &str) -> Result<ImageStatusResponse> {
        self.image("ImageStatus", ImageStatusRequest { image: Some(image_spec(image)), verbose: true }).await
    }

    /// The image's chain ID, which is its key in the snapshotter.
    pub async fn image_chain(&self, image: &str) -> Result<String> {
        let response = self.image_details(image).await?;
        let info = response.info.get("info").and_then(|i| serde_json::from_str::<serde_json::Value>(i).ok());
        info.and_then(|i| i["chainID"].as_str().map(str::to_owned)).ok_or_else(|| {
            CriError::Failed(format!("the runtime does not report where image {image} is unpacked"))
        })
    }

    /// Whether this is a containerd that Isopod has configured, for this node or another on the machine.
    pub fn is_managed(&self) -> bool {
        self.socket.with_file_name("snapshotter").exists()
    }

    /// The managed containerd's is named in a file beside its socket.
    pub(crate) fn snapshotter(&self) -> String {
        let named = std::fs::read_to_string(self.socket.with_file_name("snapshotter"));
        named.unwrap_or_else(|_| DEFAULT_SNAPSHOTTER.into())
    }

    /// Creates a read-only view of a containerd snapshot, or returns the existing one.
    pub async fn view_snapshot(&self, key: &str, parent: &str) -> Result<Vec<SnapshotMount>> {
        let request = ViewSnapshotRequest {
            snapshotter: self.snapshotter(),
            key: key.into(),
            parent: parent.into(),
            // Nothing else references the view, so protect it from garbage collection.
            labels: BTreeMap::from([(GC_ROOT_LABEL.to_owned(), "isopod".to_owned())]),
        };
        let made: Result<SnapshotMounts> = self.call(SNAPSHOTS, "View", request, Some(self.timeout)).await;
        match made {
            Ok(made) => Ok(made.mounts),
            Err(_) => {
                let request = SnapshotRequest { snapshotter: self.snapshotter(), key: key.into() };
                let found: SnapshotMounts =
                    self.call(SNAPSHOTS, "Mounts", request, Some(self.timeout)).await?;
                Ok(found.mounts)
            }
        }
    }

    pub async fn remove_snapshot(&self, key: &str) -> Result<()> {
        let request = SnapshotRequest { snapshotter: self.snapshotter(), key: key.into() };
        self.call::<_, Empty>(SNAPSHOTS, "Remove", request, Some(self.timeout)).await?;
        Ok(())
    }

    /// Pulls an image without a timeout, and returns its reference.
    pub async fn pull_image(
        &self,
        image: &str,
        auth: Option<AuthConfig>,
        sandbox_config: Option<PodSandboxConfig>,
    ) -> Result<String> {
        let response: PullImageResponse = self
            .call(
                "runtime.v1.ImageService",
                "PullImage",
                PullImageRequest { image: Some(image_spec(image)), auth, sandbox_config },
                None,
            )
            .await?;
        Ok(response.image_ref)
    }

    pub async fn remove_image(&self, image: &str) -> Result<()> {
        self.image::<_, Empty>("RemoveImage", RemoveImageRequest { image: Some(image_spec(image)) }).await?;
        Ok(())
    }

    pub async fn image_fs_info(&self) -> Result<ImageFsInfoResponse> {
        self.image("ImageFsInfo", Empty {}).await
    }
}

fn image_spec(image: &str) -> ImageSpec {
    ImageSpec { image: image.into(), ..Default::default() }
}

fn by_uid(uid: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(POD_UID_LABEL.to_owned(), uid.to_owned())])
}

/// The directories of CNI plugin binaries and their configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CniDirectories {
    pub programs: PathBuf,
    pub configuration: PathBuf,
}

impl Default for CniDirectories {
    /// CNI's standard directories, which runtimes use unless they are configured otherwise.
    fn default() -> CniDirectories {
        CniDirectories { programs: "/opt/cni/bin".into(), configuration: "/etc/cni/net.d".into() }
    }
}

/// Reads the CNI directories from containerd's configuration.
fn cni_in(config: &str) -> Option<CniDirectories> {
    let config: serde_json::Value = serde_json::from_str(config).ok()?;
    let cni = &config["cni"];
    let named = |value: &serde_json::Value| value.as_str().filter(|path| !path.is_empty()).map(PathBuf::from);
    Some(CniDirectories {
        programs: named(&cni["binDir"]).or_else(|| named(&cni["binDirs"][0]))?,
        configuration: named(&cni["confDir"])?,
    })
}

/// Reads the cgroup driver from containerd's configuration.
fn systemd_in(config: &str) -> Option<bool> {
    let config: serde_json::Value = serde_json::from_str(config).ok()?;
    let containerd = &config["containerd"];
    let name = containerd["defaultRuntimeName"].as_str().unwrap_or("runc");
    containerd["runtimes"][name]["options"]["SystemdCgroup"].as_bool()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_runtime_gets_the_deadline_of_a_call() {
        for (seconds, expected) in [(Some(120), Some("121000m")), (Some(u64::MAX), None), (None, None)] {
            let request = super::with_deadline((), seconds.map(std::time::Duration::from_secs));
            let sent = request.metadata().get("grpc-timeout").map(|value| value.to_str().unwrap());
            assert_eq!(sent, expected, "{seconds:?}");
        }
    }

    #[test]
    fn reads_the_cgroup_driver_of_an_older_containerd() {
        let config = |options: &str| {
            format!(
                r#"{{"containerd":{{"defaultRuntimeName":"runc","runtimes":{{"runc":{{"options":{options}}}}}}}}}"#
            )
        };
        assert_eq!(super::systemd_in(&config(r#"{"SystemdCgroup":true}"#)), Some(true));
        assert_eq!(super::systemd_in(&config(r#"{"SystemdCgroup":false}"#)), Some(false));
        assert_eq!(super::systemd_in(&config("null")), None);
    }

    #[test]
    fn reads_where_containerd_looks_for_network_plugins() {
        let debian =
            super::CniDirectories { programs: "/usr/lib/cni".into(), configuration: "/etc/cni/net.d".into() };
        for (config, want) in [
            (r#"{"cni":{"binDir":"/usr/lib/cni","confDir":"/etc/cni/net.d"}}"#, Some(&debian)),
            (r#"{"cni":{"binDir":"","binDirs":["/usr/lib/cni"],"confDir":"/etc/cni/net.d"}}"#, Some(&debian)),
            (r#"{"cni":{}}"#, None),
            ("[crio.network]", None),
        ] {
            assert_eq!(super::cni_in(config).as_ref(), want, "{config}");
        }
    }
}
