//! Dynamic resource allocation: a test driver publishes a device (a lamp) and prepares it for pods that claim it.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kubelet::dra::api::{Device, PrepareResponse, Prepared, Request, UnprepareResponse, Unprepared};
use kubelet::grpc;
use kubelet::plugins::{Empty, PluginInfo, RegistrationStatus};
use tokio_util::sync::CancellationToken;

use crate::cluster::{BUSYBOX, Cluster, until};

const DRIVER: &str = "lamps.example.com";

/// The number of claims prepared and unprepared.
#[derive(Default)]
struct Counts {
    prepared: AtomicUsize,
    unprepared: AtomicUsize,
}

struct Driver {
    files: Vec<PathBuf>,
    stop: CancellationToken,
    counts: Arc<Counts>,
    _runtime: tokio::runtime::Runtime,
}

impl Driver {
    fn start(cluster: &Cluster) -> Driver {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let (stop, counts) = (CancellationToken::new(), Arc::new(Counts::default()));
        let kubelet = cluster.data_dir().join("kubelet");
        let devices = PathBuf::from(format!("/var/run/cdi/isopod-test-{}.json", std::process::id()));
        std::fs::create_dir_all("/var/run/cdi").expect("make the directory of devices");
        let spec = r#"{"cdiVersion": "0.3.0", "kind": "example.com/lamp", "devices": [
            {"name": "any", "containerEdits": {"env": ["LAMP=on"]}}]}"#;
        std::fs::write(&devices, spec).expect("describe the device");
        let _guard = runtime.enter();
        let endpoint = kubelet.join("plugins").join(DRIVER).join("dra.sock");
        let listener = grpc::listen(&endpoint).expect("listen");
        let own = counts.clone();
        runtime.spawn(grpc::serve(listener, stop.child_token(), move |request| {
            let counts = own.clone();
            async move {
                match request.uri().path().rsplit('/').next().unwrap_or_default() {
                    "NodePrepareResources" => {
                        grpc::unary(request, move |r: Request| async move { Ok(prepare(&counts, r)) }).await
                    }
                    "NodeUnprepareResources" => {
                        grpc::unary(request, move |r: Request| async move { Ok(unprepare(&counts, r)) }).await
                    }
                    other => grpc::unimplemented(other),
                }
            }
        }));
        let registration = kubelet.join("plugins_registry").join(format!("{DRIVER}-reg.sock"));
        let info = PluginInfo {
            r#type: "DRAPlugin".into(),
            name: DRIVER.into(),
            endpoint: endpoint.display().to_string(),
            supported_versions: vec!["v1.DRAPlugin".into()],
        };
        let listener = grpc::listen(&registration).expect("listen");
        runtime.spawn(grpc::serve(listener, stop.child_token(), move |request| {
            let info = info.clone();
            async move {
                match request.uri().path().rsplit('/').next().unwrap_or_default() {
                    "GetInfo" => grpc::unary(request, move |_: Empty| async move { Ok(info) }).await,
                    _ => grpc::unary(request, |_: RegistrationStatus| async move { Ok(Empty {}) }).await,
                }
            }
        }));
        Driver { files: vec![devices, registration], stop, counts, _runtime: runtime }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.stop.cancel();
        for file in &self.files {
            let _ = std::fs::remove_file(file);
        }
    }
}

fn prepare(counts: &Counts, request: Request) -> PrepareResponse {
    counts.prepared.fetch_add(request.claims.len(), Ordering::Relaxed);
    let lamp = Device {
        request_names: vec!["lamp".into()],
        pool_name: "node-1".into(),
        device_name: "one".into(),
        cdi_device_ids: vec!["example.com/lamp=any".into()],
        share_id: None,
    };
    let prepared = Prepared { devices: vec![lamp], error: String::new() };
    PrepareResponse { claims: request.claims.into_iter().map(|c| (c.uid, prepared.clone())).collect() }
}

fn unprepare(counts: &Counts, request: Request) -> UnprepareResponse {
    counts.unprepared.fetch_add(request.claims.len(), Ordering::Relaxed);
    let done = |claim: kubelet::dra::api::Claim| (claim.uid, Unprepared::default());
    UnprepareResponse { claims: request.claims.into_iter().map(done).collect() }
}

fn pod(name: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  terminationGracePeriodSeconds: 1\n  resourceClaims:\n  \
         - {{name: light, resourceClaimTemplateName: lamp}}\n  containers:\n  - name: main\n    image: {BUSYBOX}\n    \
         command: [sleep, '1000']\n    resources: {{claims: [{{name: light}}]}}\n"
    )
}

pub fn drivers_prepare_claimed_devices(cluster: &Cluster) {
    let driver = Driver::start(cluster);
    let space = cluster.namespace("claims");
    let device = "{name: one, attributes: {bright: {bool: true}}}";
    let publish = format!(
        "apiVersion: resource.k8s.io/v1\nkind: ResourceSlice\nmetadata: {{name: lamps}}\nspec:\n  driver: {DRIVER}\n  nodeName: \
         node-1\n  pool: {{name: node-1, generation: 1, resourceSliceCount: 1}}\n  devices: [{device}]\n"
    );
    cluster.apply(&publish);
    cluster.apply(&format!(
        "apiVersion: resource.k8s.io/v1\nkind: DeviceClass\nmetadata: {{name: lamps}}\nspec:\n  selectors:\n  - cel: {{expression: \
         \"device.driver == '{DRIVER}'\"}}\n"
    ));
    space.apply(&format!(
        "apiVersion: resource.k8s.io/v1\nkind: ResourceClaimTemplate\nmetadata: {{name: lamp}}\nspec:\n  spec:\n    devices:\n      \
         requests:\n      - name: lamp\n        exactly:\n          deviceClassName: lamps\n          selectors:\n          - cel: \
         {{expression: \"device.attributes['{DRIVER}'].bright\"}}\n"
    ));
    space.apply(&pod("first"));
    space.wait("condition=Ready", "pod/first");
    assert_eq!(space.exec("first", "echo $LAMP"), "on\n");
    let claim = space.field("pod/first", "{.status.resourceClaimStatuses[0].resourceClaimName}");
    let claim = format!("resourceclaim/{claim}");
    assert_eq!(space.field(&claim, "{.status.allocation.devices.results[0].device}"), "one");
    assert_eq!(space.field(&claim, "{.status.reservedFor[*].name}"), "first");
    assert_eq!(
        space.field("pod/first", "{.status.containerStatuses[0].allocatedResourcesStatus}"),
        r#"[{"name":"claim:light","resources":[{"health":"Unknown","resourceID":"example.com/lamp=any"}]}]"#
    );

    // There is one lamp; a pending pod gets it as soon as it is released.
    space.apply(&pod("second"));
    until("the second pod waits", || {
        let why = space.field("pod/second", "{.status.conditions[?(@.type==\"PodScheduled\")].message}");
        why.contains("cannot allocate all claims").then_some(())
    });
    assert_eq!(driver.counts.unprepared.load(Ordering::Relaxed), 0);
    space.kubectl("delete pod first");
    space.wait("condition=Ready", "pod/second");
    assert_eq!(driver.counts.prepared.load(Ordering::Relaxed), 2);
    assert_eq!(driver.counts.unprepared.load(Ordering::Relaxed), 1);
    space.kubectl("delete pod second");
    until("the claims go with their pods", || {
        space.kubectl("get resourceclaims -o name").trim().is_empty().then_some(())
    });
    cluster.kubectl("delete resourceslice/lamps deviceclass/lamps");
}

pub fn pods_of_an_absent_driver_can_be_deleted(cluster: &Cluster) {
    let space = cluster.namespace("absent-driver");
    cluster.apply(
        "apiVersion: resource.k8s.io/v1\nkind: ResourceSlice\nmetadata: {name: absent}\nspec:\n  driver: absent.example.com\n  \
         nodeName: node-1\n  pool: {name: node-1, generation: 1, resourceSliceCount: 1}\n  devices: [{name: one}]\n---\n\
         apiVersion: resource.k8s.io/v1\nkind: DeviceClass\nmetadata: {name: absent}\nspec:\n  selectors:\n  \
         - cel: {expression: \"device.driver == 'absent.example.com'\"}\n",
    );
    space.apply(
        "apiVersion: resource.k8s.io/v1\nkind: ResourceClaimTemplate\nmetadata: {name: lamp}\n\
         spec: {spec: {devices: {requests: [{name: lamp, exactly: {deviceClassName: absent}}]}}}\n",
    );
    space.apply(&pod("waiting"));
    until("the kubelet misses the driver", || {
        space.kubectl("get events").contains("absent.example.com is not registered").then_some(())
    });
    space.kubectl("delete pod waiting --wait=false");
    until("the pod is gone", || space.kubectl("get pods -o name").trim().is_empty().then_some(()));
    cluster.kubectl("delete resourceslice/absent deviceclass/absent");
}
