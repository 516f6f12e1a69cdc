//! Setup and teardown of CSI volumes against a driver that mounts nothing.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::csi::api::{Empty, NodePublishVolumeRequest, NodeUnpublishVolumeRequest};
use super::csi::{Capabilities, staging};
use super::sync_tests::{Node, pod_handle};
use super::{PodVolumes, teardown, volume_dir};
use crate::plugins::{Handler as _, PluginInfo, grpc};

struct Driver {
    info: PluginInfo,
    /// The target of each call to publish.
    published: Arc<Mutex<Vec<String>>>,
    _stop: DropGuard,
}

impl Driver {
    /// Registers a driver of inline volumes whose manifest names `root` as the kubelet's directory.
    async fn start(node: &Node, name: &str, root: &Path, republishes: bool) -> Driver {
        let spec = json!({"volumeLifecycleModes": ["Ephemeral"], "fsGroupPolicy": "File", "requiresRepublish": republishes});
        node.put(
            &format!("/apis/storage.k8s.io/v1/csidrivers/{name}"),
            json!({"metadata": {}, "spec": spec}),
        );
        node.put("/api/v1/nodes/node", json!({"metadata": {"name": "node", "uid": "1"}}));
        let (published, stop) = (Arc::new(Mutex::new(Vec::new())), CancellationToken::new());
        let targets = published.clone();
        let answer = move |request: http::Request<hyper::body::Incoming>| {
            let targets = targets.clone();
            async move {
                if !request.uri().path().ends_with("/NodePublishVolume") {
                    return grpc::unary(request, |empty: Empty| async move { Ok(empty) }).await;
                }
                let publish = move |call: NodePublishVolumeRequest| async move {
                    targets.lock().push(call.target_path);
                    Ok(Empty {})
                };
                grpc::unary(request, publish).await
            }
        };
        let socket = format!("plugins/{name}/csi.sock");
        let listener = grpc::listen(&node.deps.paths.root.join(&socket)).unwrap();
        tokio::spawn(grpc::serve(listener, stop.clone(), answer));
        let info = PluginInfo {
            name: name.into(),
            endpoint: root.join(socket).display().to_string(),
            supported_versions: vec!["1.0.0".into()],
            ..PluginInfo::default()
        };
        node.deps.csi.clone().register(&info).await.unwrap();
        Driver { info, published, _stop: stop.drop_guard() }
    }
}

/// A driver of one persistent volume, which it stages, measures and expands.
#[derive(Default)]
struct DiskDriver {
    /// The method of each call, without `Node`.
    calls: Mutex<Vec<String>>,
    unpublished: Mutex<Vec<String>>,
    hangs_at: Mutex<&'static str>,
    refuses: Mutex<&'static str>,
}

impl DiskDriver {
    fn start(node: &Node) -> Arc<DiskDriver> {
        let (driver, socket) = (Arc::new(DiskDriver::default()), node.deps.paths.root.join("d/csi.sock"));
        let own = driver.clone();
        let answer = move |request| own.clone().answer(request);
        tokio::spawn(grpc::serve(grpc::listen(&socket).unwrap(), CancellationToken::new(), answer));
        let capabilities =
            Capabilities { stages: true, measures: true, expands: true, ..Capabilities::default() };
        node.deps.csi.add_driver(
            "d",
            super::csi::Driver { plugin: grpc::Plugin::new(&socket), capabilities, root: None },
        );
        require_republish(node, false);
        driver
    }

    async fn answer(
        self: Arc<Self>,
        request: http::Request<hyper::body::Incoming>,
    ) -> http::Response<tonic::body::Body> {
        let method = request.uri().path().trim_start_matches("/csi.v1.Node/Node").to_owned();
        self.calls.lock().push(method.clone());
        if method == *self.hangs_at.lock() {
            std::future::pending::<()>().await;
        }
        let result =
            if method == *self.refuses.lock() { Err(tonic::Status::internal("no")) } else { Ok(Empty {}) };
        if method != "UnpublishVolume" {
            return grpc::unary(request, |_: Empty| async { result }).await;
        }
        grpc::unary(request, move |call: NodeUnpublishVolumeRequest| async move {
            self.unpublished.lock().push(call.target_path);
            result
        })
        .await
    }

    fn count(&self, method: &str) -> usize {
        self.calls.lock().iter().filter(|call| *call == method).count()
    }
}

fn require_republish(node: &Node, required: bool) {
    let spec = json!({"attachRequired": false, "requiresRepublish": required});
    node.put("/apis/storage.k8s.io/v1/csidrivers/d", json!({"metadata": {}, "spec": spec}));
}

/// The claim of a [`DiskDriver`]'s volume, which counts as mounted from now on.
fn mounted_disk(node: &Node) -> [Value; 1] {
    let target = volume_dir(&node.deps.paths.root, "u", "csi", "pv/mount");
    node.mounts.mounted.lock().push((target, "ext4".into()));
    node.claim(json!({"csi": {"driver": "d", "volumeHandle": "h"}, "capacity": {"storage": "2Gi"}}))
}

/// Well below the time that a driver has for a call.
const SOON: Duration = Duration::from_secs(15);

async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(SOON, work).await.expect("still waiting")
}

async fn until(condition: impl Fn() -> bool) {
    fixtures::Wait::at_most(SOON)
        .pausing_millis(5, 5)
        .until("the driver or its volume", async || condition())
        .await;
}

/// Every background task of a volume has a reference.
async fn until_idle(node: &Node) {
    until(|| Arc::strong_count(&node.deps.csi) == 1).await;
}

fn volume_of(driver: &str) -> Value {
    json!({"name": driver, "csi": {"driver": driver}})
}

#[tokio::test]
async fn a_driver_gets_paths_below_the_directory_that_its_endpoint_names() {
    for case in 0..3 {
        let (node, elsewhere) = (Node::new(), tempfile::tempdir().unwrap());
        let link = elsewhere.path().join("link");
        std::os::unix::fs::symlink(&node.deps.paths.root, &link).unwrap();
        let root = [Path::new("/var/lib/kubelet"), &node.deps.paths.root, &link][case];
        let driver = Driver::start(&node, "d", root, false).await;
        node.sync(&mut PodVolumes::default(), &[volume_of("d")]).await.unwrap();
        assert_eq!(Path::new(&driver.published.lock()[0]), volume_dir(root, "u", "csi", "d/mount"));
    }
}

#[tokio::test]
async fn a_volume_whose_driver_is_gone_keeps_no_other_volume_of_its_pod() {
    // Either may be listed first.
    for (gone, healthy) in [("a", "b"), ("b", "a")] {
        let node = Node::new();
        let root = &node.deps.paths.root;
        let driver = Driver::start(&node, gone, root, false).await;
        let _other = Driver::start(&node, healthy, root, false).await;
        node.sync(&mut PodVolumes::default(), &[volume_of("a"), volume_of("b")]).await.unwrap();
        for (plugin, name) in [("csi", format!("{gone}/mount")), ("iscsi", "disk".into())] {
            let point = volume_dir(root, "u", plugin, &name);
            std::fs::create_dir_all(&point).unwrap();
            node.mounts.mounted.lock().push((point, plugin.into()));
        }
        node.deps.csi.clone().deregister(&driver.info).await;
        assert!(teardown::pod(&node.deps, "u").await.is_err());
        let left = super::csi::volumes::recorded(root);
        assert!(matches!(&left[..], [(only, _)] if only.ends_with(gone)), "{left:?}");
        assert_eq!(node.file_systems(), ["csi"]);
    }
}

#[tokio::test]
async fn empty_dirs_are_ready_before_a_driver_that_may_write_to_them_is_called() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let driver = DiskDriver::start(&node);
    *driver.hangs_at.lock() = "PublishVolume";
    let [disk] = node.claim(json!({"csi": {"driver": "d", "volumeHandle": "h"}}));
    let volumes = [disk, json!({"name": "sockets", "emptyDir": {"medium": "Memory"}})];
    tokio::select! {
        outcome = node.sync(&mut state, &volumes) => panic!("{outcome:?}"),
        () = until(|| driver.count("PublishVolume") > 0) => assert_eq!(node.file_systems(), ["tmpfs"]),
    }
}

#[tokio::test]
async fn a_volume_that_is_no_mount_is_published_once() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let driver = Driver::start(&node, "d", &node.deps.paths.root, false).await;
    std::fs::create_dir_all(volume_dir(&node.deps.paths.root, "u", "csi", "d/mount")).unwrap();
    for _ in 0..2 {
        node.sync(&mut state, &[volume_of("d")]).await.unwrap();
    }
    until_idle(&node).await;
    assert_eq!(driver.published.lock().len(), 1);
}

#[tokio::test]
async fn files_that_a_driver_renews_in_an_inline_volume_are_given_to_the_group() {
    use std::os::unix::fs::PermissionsExt as _;
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let _driver = Driver::start(&node, "d", &node.deps.paths.root, true).await;
    let target = volume_dir(&node.deps.paths.root, "u", "csi", "d/mount");
    std::fs::create_dir_all(&target).unwrap();
    node.mounts.mounted.lock().push((target.clone(), "tmpfs".into()));
    let container = json!({"name": "c", "volumeMounts": [{"name": "d", "mountPath": "/d"}]});
    let context = json!({"fsGroup": nix::unistd::getegid().as_raw()});
    let spec = json!({"volumes": [volume_of("d")], "containers": [container], "securityContext": context});
    let handle = pod_handle("u", spec);
    for file in ["first", "renewed"].map(|name| target.join(name)) {
        atomic_file::replace(&file, b"key").unwrap();
        state.sync(&node.deps, &handle, &handle.decode().unwrap(), &[]).await.unwrap();
        until(|| file.metadata().unwrap().permissions().mode() & 0o777 == 0o660).await;
    }
}

#[tokio::test]
async fn a_call_whose_driver_dies_has_no_final_result() {
    let directory = tempfile::tempdir().unwrap();
    let (socket, stop) = (directory.path().join("csi.sock"), CancellationToken::new());
    let listener = grpc::listen(&socket).unwrap();
    tokio::spawn(grpc::serve(listener, stop.clone(), move |_| {
        stop.cancel();
        std::future::pending()
    }));
    let answer =
        grpc::Plugin::new(&socket).try_call::<_, Empty>("/csi.v1.Node/NodeStageVolume", Empty {}).await;
    let status = answer.unwrap_err();
    assert!(!super::csi::staging::is_final(&status), "{status:?}");
}

#[tokio::test]
async fn a_volume_of_an_earlier_kubelet_is_staged_and_published_again_and_usable_meanwhile() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let (volume, root) = (mounted_disk(&node), &node.deps.paths.root);
    let record = br#"{"driverName": "d", "volumeHandle": "h", "volumeLifecycleMode": "Persistent"}"#;
    atomic_file::replace(&volume_dir(root, "u", "csi", "pv/vol_data.json"), record).unwrap();
    node.sync(&mut state, &volume).await.expect("usable before its driver has registered");
    let driver = DiskDriver::start(&node);
    for (refused, method, count) in [("StageVolume", "StageVolume", 2), ("", "PublishVolume", 1)] {
        *driver.refuses.lock() = refused;
        soon(async {
            while driver.count(method) < count {
                node.sync(&mut state, &volume).await.unwrap();
                assert!(driver.count("StageVolume") == 0 || staging::volumes(root).len() == 1);
            }
        })
        .await;
    }
}

#[tokio::test]
async fn a_driver_that_begins_to_require_republishing_gets_it_for_running_pods() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let (driver, volume) = (DiskDriver::start(&node), mounted_disk(&node));
    node.sync(&mut state, &volume).await.unwrap();
    require_republish(&node, true);
    node.sync(&mut state, &volume).await.unwrap();
    until(|| driver.count("PublishVolume") == 2).await;
    assert_eq!(driver.count("StageVolume"), 1);
}

#[tokio::test]
async fn a_driver_that_hangs_does_not_hold_up_the_refresh_of_a_pods_volumes() {
    for (method, calls) in [("PublishVolume", 2), ("ExpandVolume", 1)] {
        let (node, mut state) = (Node::new(), PodVolumes::default());
        let (driver, volume) = (DiskDriver::start(&node), mounted_disk(&node));
        require_republish(&node, true);
        node.sync(&mut state, &volume).await.unwrap();
        let claim = json!({"metadata": {"name": "c", "uid": "1"}, "spec": {"volumeName": "pv"},
            "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
        node.put("/api/v1/namespaces/n/persistentvolumeclaims/c", claim);
        *driver.hangs_at.lock() = method;
        for _ in 0..2 {
            soon(node.sync(&mut state, &volume)).await.unwrap();
            until(|| driver.count(method) == calls).await;
        }
    }
}

#[tokio::test]
async fn no_refresh_publishes_a_volume_after_its_teardown() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let (driver, volume) = (DiskDriver::start(&node), mounted_disk(&node));
    require_republish(&node, true);
    for _ in 0..2 {
        node.sync(&mut state, &volume).await.unwrap();
    }
    node.mounts.mounted.lock().clear();
    teardown::pod(&node.deps, "u").await.unwrap();
    until_idle(&node).await;
    assert_eq!(driver.calls.lock().last().unwrap(), "UnstageVolume");
}

#[tokio::test]
async fn a_driver_that_hangs_does_not_hold_up_statistics() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let (driver, volume) = (DiskDriver::start(&node), mounted_disk(&node));
    node.sync(&mut state, &volume).await.unwrap();
    *driver.hangs_at.lock() = "GetVolumeStats";
    for _ in 0..2 {
        assert_eq!(soon(node.deps.usages.of(&node.deps.csi, &state.mounted()["data"])).await, None);
    }
    until(|| driver.count("GetVolumeStats") == 1).await;
}

#[tokio::test]
async fn a_block_volume_is_unpublished_from_its_own_target_after_that_is_gone() {
    let node = Node::new();
    let driver = DiskDriver::start(&node);
    let volumes = node.claim(json!({"csi": {"driver": "d", "volumeHandle": "h"}, "volumeMode": "Block"}));
    let container = json!({"name": "c", "volumeDevices": [{"name": "data", "devicePath": "/d"}]});
    let handle = pod_handle("u", json!({"volumes": volumes, "containers": [container]}));
    PodVolumes::default().sync(&node.deps, &handle, &handle.decode().unwrap(), &[]).await.unwrap();
    teardown::pod(&node.deps, "u").await.unwrap();
    assert!(driver.unpublished.lock()[0].ends_with("/pv/device"));
}

#[tokio::test]
async fn a_block_volume_with_a_damaged_record_is_unpublished_from_its_own_target() {
    let node = Node::new();
    let driver = DiskDriver::start(&node);
    let directory = volume_dir(&node.deps.paths.root, "u", "csi", "pv");
    node.mounts.mounted.lock().push((directory.join("device"), "devtmpfs".into()));
    let volumes = node.claim(json!({"csi": {"driver": "d", "volumeHandle": "h"}, "volumeMode": "Block"}));
    let container = json!({"name": "c", "volumeDevices": [{"name": "data", "devicePath": "/d"}]});
    let handle = pod_handle("u", json!({"volumes": volumes, "containers": [container]}));
    let mut state = PodVolumes::default();
    state.sync(&node.deps, &handle, &handle.decode().unwrap(), &[]).await.unwrap();
    handle.set_volumes(state.mounted());
    node.deps.pods.insert(handle);
    std::fs::write(directory.join("vol_data.json"), "").unwrap();

    super::csi::volumes::tear_down(&node.deps.csi, "u").await.expect_err("this driver unmounts nothing");

    assert!(driver.unpublished.lock()[0].ends_with("/pv/device"));
}

#[tokio::test]
async fn a_staged_volume_is_torn_down_when_no_record_can_be_written() {
    let node = Node::new();
    let (_driver, volume) = (DiskDriver::start(&node), mounted_disk(&node));
    node.sync(&mut PodVolumes::default(), &volume).await.unwrap();
    let staged = staging::volumes(&node.deps.paths.root)[0].directory(&node.deps.paths.root);
    // Fails a write as a full disk does.
    std::fs::create_dir(staged.with_file_name(".vol_data.json.tmp")).unwrap();
    node.mounts.mounted.lock().clear();
    teardown::pod(&node.deps, "u").await.unwrap();
}

#[tokio::test]
async fn a_pods_disk_space_and_memory_are_freed_while_its_driver_fails() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let (driver, [disk]) = (DiskDriver::start(&node), mounted_disk(&node));
    let memory = json!({"name": "memory", "emptyDir": {"medium": "Memory"}});
    node.sync(&mut state, &[disk, memory, json!({"name": "scratch", "emptyDir": {}})]).await.unwrap();
    *driver.refuses.lock() = "UnpublishVolume";
    assert!(teardown::pod(&node.deps, "u").await.is_err());
    assert!(!state.mounted()["scratch"].path.exists());
    assert_eq!(node.file_systems(), ["ext4"]);
}

#[tokio::test]
async fn a_volume_is_unstaged_after_its_driver_has_removed_the_staging_directory() {
    for during_unstage in [true, false] {
        let node = Node::new();
        let (driver, volume) = (DiskDriver::start(&node), mounted_disk(&node));
        node.sync(&mut PodVolumes::default(), &volume).await.unwrap();
        let staged = staging::volumes(&node.deps.paths.root)[0].directory(&node.deps.paths.root);
        node.mounts.mounted.lock().clear();
        if during_unstage {
            *driver.refuses.lock() = "UnstageVolume";
            teardown::pod(&node.deps, "u").await.unwrap();
            until(|| driver.count("UnstageVolume") > 0).await;
        }
        std::fs::remove_dir(staged).unwrap();
        *driver.refuses.lock() = "";
        driver.calls.lock().clear();
        teardown::pod(&node.deps, "u").await.unwrap();
        until_idle(&node).await;
        assert_eq!((driver.count("UnstageVolume"), node.deps.csi.in_use()), (1, vec![]), "{during_unstage}");
    }
}

#[tokio::test]
async fn a_pod_waits_for_a_free_attachment_slot_before_it_fails() {
    for (waited, fails) in [(0, false), (130, true)] {
        let node = Node::new();
        let _driver = DiskDriver::start(&node);
        let spec = json!({"nodeAllocatableUpdatePeriodSeconds": 10});
        node.put("/apis/storage.k8s.io/v1/csidrivers/d", json!({"metadata": {}, "spec": spec}));
        let name = super::csi::volumes::attachment_name("h", "d", "node");
        let attachment = json!({"metadata": {}, "spec": {"attacher": "d", "nodeName": "node", "source": {}},
            "status": {"attached": false, "attachError": {"errorCode": 8}}});
        node.put(&format!("/apis/storage.k8s.io/v1/volumeattachments/{name}"), attachment);
        let volumes = node.claim(json!({"csi": {"driver": "d", "volumeHandle": "h"}}));
        let mut handle = pod_handle("u", json!({"containers": []}));
        Arc::get_mut(&mut handle).unwrap().seen_since -= Duration::from_secs(waited);
        node.deps.pods.insert(handle.clone());
        node.sync(&mut PodVolumes::default(), &volumes).await.unwrap_err();
        assert_eq!(handle.has_verdict(), fails, "after {waited} seconds");
    }
}

#[tokio::test]
async fn only_a_file_system_with_labels_is_relabelled() {
    for (kind, wanted) in [("ext4", true), ("nfs4", false)] {
        let (node, mut state) = (Node::new(), PodVolumes::default());
        let _driver = DiskDriver::start(&node);
        let volumes = mounted_disk(&node);
        node.mounts.mounted.lock()[0].1 = kind.into();
        node.sync(&mut state, &volumes).await.unwrap();
        assert_eq!(state.mounted()["data"].relabel, wanted, "{kind}");
    }
}

#[tokio::test]
async fn a_staged_volume_is_released_after_its_driver_stops_staging() {
    let node = Node::new();
    let (driver, volume) = (DiskDriver::start(&node), mounted_disk(&node));
    node.sync(&mut PodVolumes::default(), &volume).await.unwrap();
    let root = &node.deps.paths.root;
    node.mounts.mounted.lock()[0].0 = staging::volumes(root)[0].directory(root);
    let mut upgraded = node.deps.csi.driver("d").unwrap();
    upgraded.capabilities.stages = false;
    node.deps.csi.add_driver("d", upgraded);
    teardown::pod(&node.deps, "u").await.unwrap();
    until_idle(&node).await;
    assert_eq!((driver.count("UnstageVolume"), node.deps.csi.in_use()), (0, vec![]));
    assert!(node.file_systems().is_empty());
}

#[tokio::test]
async fn only_a_pod_that_never_got_its_volume_ends_without_the_driver() {
    for (refused, ends) in
        [("StageVolume", true), ("GetCapabilities", true), ("PublishVolume", true), ("", false)]
    {
        let node = Node::new();
        *DiskDriver::start(&node).refuses.lock() = refused;
        let volume = node.claim(json!({"csi": {"driver": "d", "volumeHandle": "h"}}));
        assert_eq!(node.sync(&mut PodVolumes::default(), &volume).await.is_err(), ends, "{refused}");
        let mut dead = node.deps.csi.driver("d").unwrap();
        dead.plugin = grpc::Plugin::new(&node.deps.paths.root.join("absent.sock"));
        node.deps.csi.add_driver("d", dead);
        assert_eq!(teardown::pod(&node.deps, "u").await.is_ok(), ends, "{refused}");
    }
}

#[tokio::test]
async fn a_mounted_volume_with_a_damaged_record_is_torn_down_and_unstaged() {
    for damaged in ["", "\0\0", "{}"] {
        let node = Node::new();
        let driver = DiskDriver::start(&node);
        node.sync(&mut PodVolumes::default(), &mounted_disk(&node)).await.unwrap();
        std::fs::write(volume_dir(&node.deps.paths.root, "u", "csi", "pv/vol_data.json"), damaged).unwrap();

        teardown::pod(&node.deps, "u").await.unwrap();
        assert!(node.file_systems().is_empty());
        until(|| driver.count("UnstageVolume") == 1).await;
    }
}
