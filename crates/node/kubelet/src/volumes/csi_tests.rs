//! Setup and teardown of CSI volumes against a driver that mounts nothing.

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::csi::api::{Empty, NodePublishVolumeRequest};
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
async fn a_volume_that_is_no_mount_is_published_once() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let driver = Driver::start(&node, "d", &node.deps.paths.root, false).await;
    std::fs::create_dir_all(volume_dir(&node.deps.paths.root, "u", "csi", "d/mount")).unwrap();
    for _ in 0..2 {
        node.sync(&mut state, &[volume_of("d")]).await.unwrap();
    }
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
        crate::host::files::replace(&file, b"key").unwrap();
        state.sync(&node.deps, &handle, &handle.decode().unwrap(), &[]).await.unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o660, "{file:?}");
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
