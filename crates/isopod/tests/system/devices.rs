//! Device plugins: a test plugin registers with the node's kubelet, and pods get its devices.

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures::{Stream, StreamExt as _};
use http::{Request, Response};
use hyper::body::Incoming;
use kubelet::devices::api::{
    AllocateRequest, AllocateResponse, ContainerAllocateResponse, ContainerPreferredAllocationResponse,
    Device, DeviceSpec, Empty, ListAndWatchResponse, Mount, Options, PreStartContainerRequest,
    PreferredAllocationRequest, PreferredAllocationResponse, RegisterRequest, VERSION,
};
use kubelet::grpc::{self, Plugin};
use kubelet::pod_resources;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::machine::output;

const RESOURCE: &str = "example.com/lamp";

/// A plugin with lamps: files on the host that containers see.
struct Lamps {
    directory: PathBuf,
    devices: watch::Sender<Vec<Device>>,
    stop: CancellationToken,
    runtime: tokio::runtime::Runtime,
}

fn lamps(health: &[(&str, &str)]) -> Vec<Device> {
    let one = |(id, health): &(&str, &str)| Device {
        id: (*id).to_owned(),
        health: (*health).to_owned(),
        topology: None,
    };
    health.iter().map(one).collect()
}

impl Lamps {
    fn start(cluster: &Cluster) -> Lamps {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let lamps = Lamps {
            directory: cluster.data_dir().join("kubelet/device-plugins"),
            devices: watch::Sender::new(lamps(&[("one", "Healthy"), ("two", "Healthy")])),
            stop: CancellationToken::new(),
            runtime: runtime.expect("a runtime"),
        };
        lamps.serve();
        lamps
    }

    /// Listens and registers, as plugins do at their start and whenever the kubelet has started.
    fn serve(&self) {
        let _guard = self.runtime.enter();
        let socket = self.directory.join("lamps.sock");
        let listener = grpc::listen(&socket).expect("listen");
        let (devices, stop) = (self.devices.subscribe(), self.stop.child_token());
        self.runtime.spawn(grpc::serve(listener, stop, move |request| answer(request, devices.clone())));
        let request = RegisterRequest {
            version: VERSION.into(),
            endpoint: "lamps.sock".into(),
            resource_name: RESOURCE.into(),
            options: None,
        };
        let kubelet = Plugin::new(&self.directory.join("kubelet.sock"));
        let registered =
            self.runtime.block_on(kubelet.call::<_, Empty>("/v1beta1.Registration/Register", request));
        registered.expect("register");
    }
}

impl Drop for Lamps {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

async fn answer(
    request: Request<Incoming>,
    devices: watch::Receiver<Vec<Device>>,
) -> Response<tonic::body::Body> {
    match request.uri().path().rsplit('/').next().unwrap_or_default() {
        "GetDevicePluginOptions" => {
            let options = Options { pre_start_required: true, get_preferred_allocation_available: true };
            grpc::unary(request, move |_: Empty| async move { Ok(options) }).await
        }
        "GetPreferredAllocation" => {
            let last = |r: PreferredAllocationRequest| async move {
                let offered = r.container_requests[0].available_device_ids.clone();
                let device_ids = offered.into_iter().rev().take(1).collect();
                let answer = ContainerPreferredAllocationResponse { device_ids };
                Ok(PreferredAllocationResponse { container_responses: vec![answer] })
            };
            grpc::unary(request, last).await
        }
        "Allocate" => {
            let allocate = |r: AllocateRequest| async move {
                Ok(AllocateResponse {
                    container_responses: vec![allocated(&r.container_requests[0].devices_ids)],
                })
            };
            grpc::unary(request, allocate).await
        }
        "PreStartContainer" => {
            grpc::unary(request, |_: PreStartContainerRequest| async move { Ok(Empty {}) }).await
        }
        "ListAndWatch" => {
            type Lists = std::pin::Pin<Box<dyn Stream<Item = Result<ListAndWatchResponse, Status>> + Send>>;
            let service = tower::service_fn(move |_: tonic::Request<Empty>| {
                let lists = tokio_stream::wrappers::WatchStream::new(devices.clone());
                let lists: Lists = Box::pin(lists.map(|devices| Ok(ListAndWatchResponse { devices })));
                async move { Ok::<_, Status>(tonic::Response::new(lists)) }
            });
            let codec = tonic_prost::ProstCodec::<ListAndWatchResponse, Empty>::default();
            tonic::server::Grpc::new(codec).server_streaming(service, request).await
        }
        other => grpc::unimplemented(other),
    }
}

/// A variable, a file and a device node for the lamps that a container gets.
fn allocated(ids: &[String]) -> ContainerAllocateResponse {
    ContainerAllocateResponse {
        envs: BTreeMap::from([("LAMPS".to_owned(), ids.join(","))]),
        mounts: vec![Mount {
            container_path: "/lamp/name".into(),
            host_path: "/etc/hostname".into(),
            read_only: true,
        }],
        devices: vec![DeviceSpec {
            container_path: "/dev/lamp".into(),
            host_path: "/dev/null".into(),
            permissions: "rw".into(),
        }],
        annotations: BTreeMap::from([("example.com/lamps".to_owned(), ids.join(","))]),
        cdi_devices: vec![],
    }
}

fn pod(name: &str, more: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  terminationGracePeriodSeconds: 1\n{more}  containers:\n  \
         - name: main\n    image: {BUSYBOX}\n    command: [sleep, '1000']\n    resources: {{limits: {{{RESOURCE}: 1}}}}\n"
    )
}

/// What the pod-resources API lists for the containers of a pod.
fn listed(cluster: &Cluster, lamps: &Lamps, pod: &str) -> Vec<String> {
    let socket = cluster.data_dir().join("kubelet/pod-resources/kubelet.sock");
    let list = async {
        let empty = pod_resources::api::Empty {};
        Plugin::new(&socket)
            .call::<_, pod_resources::api::ListResponse>("/v1.PodResourcesLister/List", empty)
            .await
    };
    let list = lamps.runtime.block_on(list).expect("list");
    let pods = list.pod_resources.into_iter().filter(|p| p.name == pod);
    pods.flat_map(|p| p.containers).flat_map(|c| c.devices).flat_map(|d| d.device_ids).collect()
}

pub fn plugins_give_devices_to_containers(cluster: &Cluster) {
    let lamps = Lamps::start(cluster);
    let space = cluster.namespace("devices");
    let counts = |want: &str| {
        until(&format!("{want} lamps on the node"), || {
            let path =
                r"jsonpath={.status.capacity.example\.com/lamp} {.status.allocatable.example\.com/lamp}";
            let seen = output(&mut cluster.kubectl_command(&["get", "node", "node-1", "-o", path]));
            (seen == want).then_some(())
        });
    };
    counts("2 2");
    space.apply(&pod("first", ""));
    space.wait("condition=Ready", "pod/first");
    // The plugin prefers the last.
    let seen = space.exec("first", "echo $LAMPS; test -c /dev/lamp && test -s /lamp/name && echo there");
    assert_eq!(seen, "two\nthere\n");
    assert_eq!(listed(cluster, &lamps, "first"), ["two"]);

    space.apply(&pod("second", ""));
    space.wait("condition=Ready", "pod/second");

    let health = |want: &str| {
        let path = "{.status.containerStatuses[0].allocatedResourcesStatus}";
        until(&format!("the status {want}"), || (space.field("pod/first", path) == want).then_some(()));
    };
    health(r#"[{"name":"example.com/lamp","resources":[{"health":"Healthy","resourceID":"two"}]}]"#);
    lamps.devices.send_replace(self::lamps(&[("one", "Healthy"), ("two", "Unhealthy")]));
    health(r#"[{"name":"example.com/lamp","resources":[{"health":"Unhealthy","resourceID":"two"}]}]"#);
    counts("2 1");

    // Bound by hand, to a node without a lamp to spare.
    space.apply(&pod("third", "  nodeName: node-1\n"));
    space.wait("jsonpath={.status.phase}=Failed", "pod/third");
    assert_eq!(
        space.field("pod/third", "{.status.reason}: {.status.message}"),
        "UnexpectedAdmissionError: Pod was rejected: Allocate failed due to requested number of devices unavailable for \
         example.com/lamp. Requested: 1, Available: 0, which is unexpected"
    );

    // A restarted kubelet remembers its allocations, but advertises no lamps until the plugin registers.
    lamps.devices.send_replace(self::lamps(&[("one", "Healthy"), ("two", "Healthy")]));
    counts("2 2");
    let pid = cluster.server_pid();
    kill(Pid::from_raw(pid), Signal::SIGKILL).expect("kill the server");
    until("the end of the server", || (!PathBuf::from(format!("/proc/{pid}")).exists()).then_some(()));
    cluster.up();
    counts("0 0");
    lamps.serve();
    counts("2 2");
    assert_eq!(listed(cluster, &lamps, "first"), ["two"]);
    space.kubectl("delete pod first");
    space.apply(&pod("fourth", ""));
    space.wait("condition=Ready", "pod/fourth");
    assert_eq!(space.exec("fourth", "echo $LAMPS"), "two\n");
    assert_eq!(space.field("pod/second", "{.status.containerStatuses[0].restartCount}"), "0");
}
