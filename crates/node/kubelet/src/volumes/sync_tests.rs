//! Setup and teardown of a pod's volumes over a mounter that mounts nothing.

use std::collections::HashMap;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output};
use std::sync::Arc;

use apimachinery::object::Encoded;
use async_trait::async_trait;
use client::Client;
use cri::Cri;
use fixtures::{Answer, Service};
use image_sources::access::ImageAccess;
use mounts::MountTable;
use nix::mount::{MntFlags, MsFlags};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::csi::Csi;
use super::failure::{Failure, event_messages};
use super::local_path::Roots;
use super::mounter::{Mounter, Mounts};
use super::objects::Objects;
use super::{Dependencies, PodVolumes, pod_dir, teardown};
use crate::model::node::NodeState;
use crate::model::pods::PodHandle;
use crate::plugins::{Handler as _, PluginInfo, PluginPaths, grpc};
use crate::runtime::images::Images;

#[derive(Default)]
pub(crate) struct FakeMounts {
    /// Each mount point with its file system type.
    pub mounted: Mutex<Vec<(PathBuf, String)>>,
    /// The file or directory that was last bound to each mount point.
    pub sources: Mutex<HashMap<PathBuf, PathBuf>>,
    /// What the program `mount` says when it fails.
    refusal: Mutex<Option<&'static str>>,
    pub is_busy: Mutex<bool>,
    /// Mount points with this name are busy in any case.
    pub busy_name: Mutex<Option<&'static str>>,
    /// While this is held, an unmount takes effect but does not return.
    pub storage: Mutex<()>,
    /// Every command line so far.
    commands: Mutex<Vec<String>>,
    /// The exit code and output of programs other than `mount`; by default they succeed.
    exits: Mutex<HashMap<&'static str, (i32, &'static str)>>,
}

#[async_trait]
impl Mounts for FakeMounts {
    fn table(&self) -> io::Result<MountTable> {
        let line = |(point, kind): &(PathBuf, String)| {
            let labels = if kind == "ext4" { ",seclabel" } else { "" };
            format!("1 2 0:3 / {} rw - {kind} none rw{labels}\n", point.display())
        };
        Ok(MountTable(self.mounted.lock().iter().map(line).collect::<String>().into_bytes()))
    }

    fn mount(
        &self,
        source: Option<&Path>,
        target: &Path,
        fs_type: Option<&str>,
        _: MsFlags,
        _: Option<&str>,
    ) -> nix::Result<()> {
        if let Some(Ok(source)) = source.map(Path::canonicalize) {
            self.sources.lock().insert(target.to_owned(), source);
        }
        self.mounted.lock().push((target.to_owned(), fs_type.unwrap_or("none").to_owned()));
        Ok(())
    }

    fn unmount(&self, target: &Path, _: MntFlags) -> nix::Result<()> {
        if *self.is_busy.lock() || self.busy_name.lock().is_some_and(|name| target.ends_with(name)) {
            return Err(nix::Error::EBUSY);
        }
        self.mounted.lock().retain(|(point, _)| point != target);
        drop(self.storage.lock());
        Ok(())
    }

    async fn run(&self, program: &Path, arguments: &[&str]) -> io::Result<Output> {
        let program = program.to_str().unwrap();
        self.commands.lock().push(format!("{program} {}", arguments.join(" ")));
        if program != "mount" {
            let (code, said) = self.exits.lock().get(program).copied().unwrap_or_default();
            return Ok(Output {
                status: ExitStatus::from_raw(code << 8),
                stdout: Vec::new(),
                stderr: said.into(),
            });
        }
        let ["-t", kind, .., target] = arguments else { panic!("{arguments:?}") };
        let refusal = *self.refusal.lock();
        if refusal.is_none() {
            self.mounted.lock().push((PathBuf::from(*target), (*kind).to_owned()));
        }
        let status = ExitStatus::from_raw(if refusal.is_some() { 32 << 8 } else { 0 });
        Ok(Output { status, stdout: Vec::new(), stderr: refusal.unwrap_or_default().into() })
    }
}

pub(super) struct Node {
    pub mounts: Arc<FakeMounts>,
    pub deps: Dependencies,
    _root: tempfile::TempDir,
    /// What the API server answers, by path.
    objects: Arc<Mutex<HashMap<String, Value>>>,
}

/// Starts an API server that has these objects, and returns its URL.
fn serve(objects: Arc<Mutex<HashMap<String, Value>>>) -> String {
    let server = Service::http(move |request| {
        let path = request.path.split('?').next().unwrap();
        if request.method == "PUT" || path.ends_with("/csinodes") {
            objects.lock().insert(path.to_owned(), request.json());
        }

        let missing = json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404});
        let found = objects.lock().get(path).map(Answer::json);
        found.unwrap_or_else(|| Answer { code: 404, ..Answer::json(&missing) })
    });
    server.url
}

impl Node {
    pub fn put(&self, path: &str, object: Value) {
        self.objects.lock().insert(path.to_owned(), object);
    }

    /// Binds a claim to a persistent volume with this spec, and returns a pod's volume that uses it.
    pub fn claim(&self, mut spec: Value) -> [Value; 1] {
        spec["claimRef"] = json!({"name": "c", "uid": "1"});
        self.put("/api/v1/persistentvolumes/pv", json!({"metadata": {"name": "pv"}, "spec": spec}));
        let claim = json!({"metadata": {"name": "c", "uid": "1"}, "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
        self.put("/api/v1/namespaces/n/persistentvolumeclaims/c", claim);
        [json!({"name": "data", "persistentVolumeClaim": {"claimName": "c"}})]
    }

    pub fn new() -> Node {
        let (root, objects) = (tempfile::tempdir().unwrap(), Arc::default());
        let url = serve(Arc::clone(&objects));
        let client = Client::from_config(kube::Config::new(url.parse().unwrap()), "kubelet").unwrap();
        let (mounts, events) = (Arc::new(FakeMounts::default()), client.recorder("kubelet", "node"));
        let (paths, mounter) =
            (PluginPaths { root: root.path().canonicalize().unwrap() }, Mounter(mounts.clone()));
        let cri = Cri::new(&root.path().join("cri.sock").to_string_lossy());
        let access = ImageAccess::open(root.path(), Default::default()).unwrap();
        let images = Images::new(cri.clone(), events.clone(), Default::default(), access, 1);
        let node = Arc::new(NodeState { name: "node".into(), ..NodeState::default() });
        let pods = Arc::new(crate::model::pods::Pods::default());
        let csi = Csi::new(
            paths.clone(),
            mounter.clone(),
            client.clone(),
            events.clone(),
            Arc::default(),
            node.clone(),
            pods.clone(),
            Default::default(),
        );
        let deps = Dependencies {
            objects: Objects::new(client.clone()),
            images: Arc::new(images),
            csi: Arc::new(csi),
            metrics: Arc::default(),
            node: node.clone(),
            pods,
            runtime: Arc::default(),
            usages: Default::default(),
            trust_bundles: Default::default(),
            pod_certificates: Default::default(),
            sole_users: Default::default(),
            volume_roots: Arc::new(Roots::open(root.path().join("volumes"), Default::default(), root.path())),
            awaited_paths_dir: root.path().join("awaited"),
            paths,
            mounter,
            client,
            events,
            cri,
        };
        Node { mounts, deps, _root: root, objects }
    }

    /// Syncs the volumes of a pod whose container mounts all of them.
    pub async fn sync(&self, state: &mut PodVolumes, volumes: &[Value]) -> Result<(), Vec<Failure>> {
        let mount =
            |(n, volume): (usize, &Value)| json!({"name": volume["name"], "mountPath": format!("/{n}")});
        let mounts: Vec<Value> = volumes.iter().enumerate().map(mount).collect();
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]}});
        let encoded = Encoded::new(pod.to_string().into(), 1, |_| vec![]).unwrap();
        let handle = Arc::new(PodHandle::new(Arc::new(encoded), false));
        state.sync(&self.deps, &handle, &handle.decode().unwrap(), &[]).await
    }

    pub fn file_systems(&self) -> Vec<String> {
        self.mounts.mounted.lock().iter().map(|(_, kind)| kind.clone()).collect()
    }
}

pub(super) fn pod_handle(uid: &str, spec: Value) -> Arc<PodHandle> {
    let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": uid}, "spec": spec});
    let encoded = Encoded::new(pod.to_string().into(), 1, |_| vec![]).unwrap();
    Arc::new(PodHandle::new(Arc::new(encoded), false))
}

fn volumes() -> [Value; 4] {
    let name = json!({"items": [{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]});
    [
        json!({"name": "disk", "emptyDir": {}}),
        json!({"name": "memory", "emptyDir": {"medium": "Memory"}}),
        json!({"name": "facts", "projected": {"sources": [{"downwardAPI": name}]}}),
        json!({"name": "share", "nfs": {"server": "files.invalid", "path": "/"}}),
    ]
}

#[tokio::test]
async fn volumes_are_mounted_once_across_restarts_and_removed_with_their_pod() {
    let node = Node::new();
    let directory = pod_dir(&node.deps.paths.root, "u");
    for _kubelet in 0..2 {
        let mut state = PodVolumes::default();
        node.sync(&mut state, &volumes()).await.unwrap();
        assert_eq!(node.file_systems(), ["tmpfs", "tmpfs", "nfs"]);
        for (name, plugin) in [("disk", "empty-dir"), ("facts", "projected"), ("share", "nfs")] {
            let mounted = &state.mounted()[name];
            assert_eq!(mounted.plugin, format!("kubernetes.io/{plugin}"));
            assert_eq!(mounted.path, directory.join(format!("volumes/kubernetes.io~{plugin}/{name}")));
        }
        assert_eq!(std::fs::read_to_string(state.mounted()["facts"].path.join("name")).unwrap(), "p");
    }
    teardown::pod(&node.deps, "u").await.unwrap();
    assert!(node.file_systems().is_empty() && !directory.exists());
}

#[tokio::test]
async fn a_failed_mount_is_reported_and_retried_without_holding_up_the_others() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    *node.mounts.refusal.lock() = Some("access denied");
    let messages = event_messages(&node.sync(&mut state, &volumes()).await.unwrap_err());
    let [message] = &messages[..] else { panic!("{messages:?}") };
    let start = r#"MountVolume.SetUp failed for volume "share" : mount failed: exit status: 32"#;
    assert!(message.starts_with(start) && message.ends_with("\nOutput: access denied"), "{message}");
    assert_eq!(state.mounted().len(), 3);

    *node.mounts.refusal.lock() = None;
    node.sync(&mut state, &volumes()).await.unwrap();
    assert_eq!(node.file_systems(), ["tmpfs", "tmpfs", "nfs"]);
}

#[tokio::test]
async fn nothing_is_deleted_while_a_volume_cannot_be_unmounted() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    node.sync(&mut state, &volumes()).await.unwrap();
    let file = state.mounted()["share"].path.join("file");
    std::fs::write(&file, "kept").unwrap();
    *node.mounts.is_busy.lock() = true;
    assert!(teardown::pod(&node.deps, "u").await.is_err());
    assert!(file.exists());
}

#[tokio::test]
async fn a_persistent_host_path_without_a_type_may_be_a_file() {
    let node = Node::new();
    let [file, missing] = ["file", "missing"].map(|name| node.deps.paths.root.join(name));
    std::fs::write(&file, "kept").unwrap();
    let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": {"containers": []}});
    let encoded = Encoded::new(pod.to_string().into(), 1, |_| vec![]).unwrap();
    let handle = Arc::new(PodHandle::new(Arc::new(encoded), false));
    let pod = handle.decode().unwrap();
    for (path, kind, mounts) in [(&file, "", true), (&file, "Directory", false), (&missing, "", true)] {
        let volume = json!({"spec": {"hostPath": {"path": path, "type": kind}}});
        let bound = super::BoundClaim {
            claim: Default::default(),
            volume: apimachinery::object::typed(&volume).unwrap(),
        };
        let mut setup = super::Setup {
            deps: &node.deps,
            handle: &handle,
            pod: &pod,
            pod_ips: &[],
            tokens: &mut Default::default(),
            next_resync: &mut None,
        };
        let outcome = super::set_up(&mut setup, &Default::default(), Some(&bound)).await;
        assert_eq!(outcome.is_ok(), mounts, "{path:?} {kind:?}");
    }
    assert!(file.is_file());
}

#[tokio::test]
async fn a_volume_of_another_node_is_not_mounted() {
    let (node, directory) = (Node::new(), tempfile::tempdir().unwrap());
    let term = json!({"matchExpressions": [{"key": "rack", "operator": "In", "values": ["a"]}]});
    let affinity = json!({"required": {"nodeSelectorTerms": [term]}});
    let volume = node.claim(json!({"local": {"path": directory.path()}, "nodeAffinity": affinity}));
    for (rack, mounts) in [("b", 0), ("a", 1)] {
        node.put("/api/v1/nodes/node", json!({"metadata": {"name": "node", "labels": {"rack": rack}}}));
        let outcome = node.sync(&mut PodVolumes::default(), &volume).await;
        assert_eq!((outcome.is_ok(), node.file_systems().len()), (mounts == 1, mounts), "{outcome:?}");
    }
}

#[tokio::test]
async fn a_local_directory_in_use_is_checked_for_a_new_size() {
    let (node, directory, mut state) = (Node::new(), tempfile::tempdir().unwrap(), PodVolumes::default());
    node.sync(&mut state, &node.claim(json!({"local": {"path": directory.path()}}))).await.unwrap();
    assert!(state.refresh_at().is_some());
}

#[tokio::test]
async fn a_local_directory_gets_its_mount_options() {
    let (node, directory) = (Node::new(), tempfile::tempdir().unwrap());
    let volume = node.claim(json!({"local": {"path": directory.path()}, "mountOptions": ["ro", "noexec"]}));
    node.sync(&mut PodVolumes::default(), &volume).await.unwrap();
    let commands = node.mounts.commands.lock();
    assert!(matches!(&commands[..], [only] if only.contains(" -o bind,ro,noexec")), "{commands:?}");
}

#[tokio::test]
async fn only_a_blank_disk_is_formatted_and_a_damaged_one_is_not_mounted() {
    let (blank, used, unreadable) = ((2, ""), (0, "TYPE=ext4"), (2, "Input/output error"));
    for (blkid, fsck, fs_type, option, want) in [
        (blank, 0, "ext4", "", "mkfs.ext4 -F -m0 /d; mount"),
        (blank, 0, "vfat", "", "mkfs.vfat /d; mount"),
        (blank, 0, "ext4", "noatime,ro", "mount"),
        // A blank partition, and one with a partition table of its own.
        ((0, ""), 0, "ext4", "", "mkfs.ext4 -F -m0 /d; mount"),
        ((0, "DEVNAME=/d\nPTTYPE=dos"), 8, "ext4", "", "fsck -a /d; mount"),
        (unreadable, 0, "ext4", "", ""),
        (used, 1, "ext4", "", "fsck -a /d; mount"),
        (used, 4, "ext4", "", "fsck -a /d"),
    ] {
        let mounts = Arc::new(FakeMounts::default());
        mounts.exits.lock().extend([("blkid", blkid), ("fsck", (fsck, ""))]);
        let (mounter, options) = (Mounter(mounts.clone()), [option.to_owned()]);
        let outcome =
            super::disk::mount_at(&mounter, "/d".as_ref(), "/m".as_ref(), Some(fs_type), &options, false)
                .await;
        let commands = mounts.commands.lock();
        let run = commands.iter().filter(|line| !line.starts_with("blkid"));
        let run: Vec<&str> = run.map(|line| if line.starts_with("mount") { "mount" } else { line }).collect();
        assert_eq!((run.join("; ").as_str(), outcome.is_ok()), (want, want.ends_with("mount")));
    }
}

#[tokio::test]
async fn a_csi_volume_is_not_mounted_before_the_node_has_reported_it_in_use() {
    let node = Node::new();
    let volume = node.claim(json!({"csi": {"driver": "d", "volumeHandle": "h"}}));
    let plugin = super::csi::Plugin::new(&node.deps.paths.root.join("absent.sock"));
    node.deps
        .csi
        .add_driver("d", super::csi::Driver { plugin, capabilities: Default::default(), root: None });
    let name = super::csi::volumes::attachment_name("h", "d", "node");
    let path = format!("/apis/storage.k8s.io/v1/volumeattachments/{name}");
    let spec = json!({"attacher": "d", "nodeName": "node", "source": {}});
    node.put(&path, json!({"metadata": {}, "spec": spec, "status": {"attached": true}}));
    // The controller detaches it just before the node's status arrives.
    let controller = async {
        node.deps.node.changed.notified().await;
        node.objects.lock().remove(&path);
        node.deps.csi.set_reported(node.deps.csi.in_use());
    };
    let mut state = PodVolumes::default();
    let (outcome, ()) = tokio::join!(node.sync(&mut state, &volume), controller);
    assert_eq!(outcome.unwrap_err()[0].step, super::failure::Step::Attach);
}

#[tokio::test]
async fn a_token_that_cannot_be_renewed_serves_until_it_expires() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let volume =
        [json!({"name": "api", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}})];
    node.put("/api/v1/namespaces/n/serviceaccounts/default/token", json!({"status": {"token": "first"}}));
    node.sync(&mut state, &volume).await.unwrap();
    node.objects.lock().clear();
    let long_ago = jiff::Timestamp::UNIX_EPOCH;
    state.tokens.values_mut().for_each(|token| token.refresh_at = long_ago);
    node.sync(&mut state, &volume).await.unwrap();
    assert_eq!(std::fs::read_to_string(state.mounted()["api"].path.join("token")).unwrap(), "first");
    assert!(state.refresh_at() > Some(long_ago));
    state.tokens.values_mut().for_each(|token| (token.refresh_at, token.expires) = (long_ago, long_ago));
    assert!(node.sync(&mut state, &volume).await.is_err());
}

#[tokio::test]
async fn the_downward_api_is_in_memory_and_shows_a_pods_limit_for_a_container_without_one() {
    let node = Node::new();
    let item =
        json!({"path": "limit", "resourceFieldRef": {"containerName": "c", "resource": "limits.memory"}});
    let container = json!({"name": "c", "resources": {"limits": {"memory": "0"}}, "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": {"containers": [container],
        "resources": {"limits": {"memory": "1Ki"}}, "volumes": [{"name": "v", "downwardAPI": {"items": [item]}}]}});
    let encoded = Encoded::new(pod.to_string().into(), 1, |_| vec![]).unwrap();
    let (handle, mut state) = (Arc::new(PodHandle::new(Arc::new(encoded), false)), PodVolumes::default());
    state.sync(&node.deps, &handle, &handle.decode().unwrap(), &[]).await.unwrap();
    assert_eq!(node.file_systems(), ["tmpfs"]);
    assert_eq!(std::fs::read_to_string(state.mounted()["v"].path.join("limit")).unwrap(), "1024");
}

#[tokio::test]
async fn volumes_that_outlive_their_pod_are_flushed() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    node.sync(&mut state, &volumes()).await.unwrap();
    node.mounts.commands.lock().clear();
    teardown::flush(&node.deps.mounter, state.mounted()).await;
    assert_eq!(
        *node.mounts.commands.lock(),
        [format!("sync -f {}", state.mounted()["share"].path.display())]
    );
}

#[tokio::test]
async fn a_driver_registers_once_and_is_entered_in_a_node_that_was_created_again() {
    const CSI_NODE: &str = "/apis/storage.k8s.io/v1/csinodes/node";
    let node = Node::new();
    let socket = node.deps.paths.root.join("driver/csi.sock");
    let answer = |request| grpc::unary(request, |empty: super::csi::api::Empty| async move { Ok(empty) });
    let driver = grpc::serve(grpc::listen(&socket).unwrap(), Default::default(), answer);
    let create_node = |uid: &str| {
        node.put("/api/v1/nodes/node", json!({"metadata": {"name": "node", "uid": uid}}));
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "node", "uid": "earlier"});
        let metadata = json!({"name": "node", "ownerReferences": [owner]});
        node.put(CSI_NODE, json!({"metadata": metadata, "spec": {"drivers": []}}));
    };
    let assert_entered = |uid: &str| {
        let written = node.objects.lock()[CSI_NODE].clone();
        assert_eq!(written["metadata"]["ownerReferences"][0]["uid"], uid);
        assert_eq!(written["spec"]["drivers"][0]["name"], "d");
    };
    let info = PluginInfo {
        name: "d".into(),
        endpoint: socket.display().to_string(),
        supported_versions: vec!["1.0.0".into()],
        ..PluginInfo::default()
    };
    let kubelet = async {
        create_node("first");
        node.deps.csi.clone().register(&info).await.unwrap();
        assert_entered("first");
        assert!(node.deps.csi.clone().register(&info).await.is_err());
        create_node("second");
        super::csi::registration::enter_again(node.deps.csi.clone()).await;
        assert_entered("second");
    };
    tokio::select! {
        () = driver => unreachable!("nothing stops the server"),
        () = kubelet => {}
    }
}

#[tokio::test]
async fn a_refresh_does_not_put_a_directory_where_a_hosts_file_was() {
    let node = Node::new();
    let file = node.deps.paths.root.join("file");
    let inline = [json!({"name": "v", "hostPath": {"path": file}})];
    for volume in [inline, node.claim(json!({"hostPath": {"path": file}}))] {
        let mut state = PodVolumes::default();
        std::fs::write(&file, "").unwrap();
        node.sync(&mut state, &volume).await.unwrap();
        std::fs::remove_file(&file).unwrap();
        node.sync(&mut state, &volume).await.unwrap();
        assert!(!file.exists(), "{volume:?}");
    }
}

#[tokio::test]
async fn the_claim_of_a_local_block_volume_gets_the_size_of_its_volume() {
    use std::os::unix::fs::FileTypeExt as _;
    // It is only linked to, never opened.
    let mut files = std::fs::read_dir("/dev").unwrap().flatten();
    let Some(device) = files.find(|file| file.file_type().is_ok_and(|kind| kind.is_block_device())) else {
        return prerequisites::missing("a block device in /dev");
    };
    let node = Node::new();
    let spec =
        json!({"local": {"path": device.path()}, "volumeMode": "Block", "capacity": {"storage": "2Gi"}});
    let volumes = node.claim(spec);
    let path = "/api/v1/namespaces/n/persistentvolumeclaims/c";
    let mut claim = node.objects.lock()[path].clone();
    claim["metadata"]["namespace"] = json!("n");
    claim["status"]["capacity"] = json!({"storage": "1Gi"});
    node.put(path, claim);
    let container = json!({"name": "c", "volumeDevices": [{"name": "data", "devicePath": "/d"}]});
    let handle = pod_handle("u", json!({"volumes": volumes, "containers": [container]}));
    PodVolumes::default().sync(&node.deps, &handle, &handle.decode().unwrap(), &[]).await.unwrap();
    assert_eq!(node.objects.lock()[&format!("{path}/status")]["status"]["capacity"]["storage"], "2Gi");
}

fn user_of(uid: &str, volumes: &[Value]) -> Arc<PodHandle> {
    let container = json!({"name": "c", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    pod_handle(uid, json!({"volumes": volumes, "containers": [container]}))
}

#[tokio::test]
async fn a_volume_that_cannot_be_refreshed_is_usable_while_it_is_mounted() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let handle = user_of("u", &node.claim(json!({"nfs": {"server": "files.invalid", "path": "/"}})));
    let pod = handle.decode().unwrap();
    assert!(!state.are_usable(&node.deps, &pod));
    state.sync(&node.deps, &handle, &pod, &[]).await.unwrap();
    node.objects.lock().clear();
    assert!(state.sync(&node.deps, &handle, &pod, &[]).await.is_err());
    assert!(state.are_usable(&node.deps, &pod) && state.refresh_at().is_some());
    node.mounts.mounted.lock().clear();
    assert!(!state.are_usable(&node.deps, &pod));
}

#[tokio::test]
async fn a_volume_for_one_pod_is_taken_from_its_setup_until_its_cleanup() {
    let node = Node::new();
    let source = json!({"server": "files.invalid", "path": "/"});
    let volume = node.claim(json!({"nfs": source, "accessModes": ["ReadWriteOncePod"]}));
    let [first, second] = ["first", "second"].map(|uid| user_of(uid, &volume));
    for (handle, is_cleaned, want) in
        [(&first, false, true), (&second, false, false), (&first, false, true), (&second, true, true)]
    {
        if is_cleaned {
            first.cleaned.cancel();
        }
        let outcome = PodVolumes::default().sync(&node.deps, handle, &handle.decode().unwrap(), &[]).await;
        assert_eq!(outcome.is_ok(), want, "{} {outcome:?}", handle.uid);
    }
}

#[tokio::test]
async fn a_node_logs_in_only_to_an_iscsi_volume_that_is_attached_to_it_and_reported_in_use() {
    const NAME: &str = "kubernetes.io/iscsi/192.0.2.1:iqn.2026-01.example:disk:3";
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let source = json!({"targetPortal": "192.0.2.1", "iqn": "iqn.2026-01.example:disk", "lun": 3});
    let volume = node.claim(json!({"iscsi": source}));
    let attach = |list: Value| {
        node.put("/api/v1/nodes/node", json!({"metadata": {}, "status": {"volumesAttached": list}}));
    };
    attach(json!([]));
    assert_eq!(node.sync(&mut state, &volume).await.unwrap_err()[0].step, super::failure::Step::Attach);
    assert!(node.deps.csi.in_use().is_empty());

    attach(json!([{"name": NAME, "devicePath": ""}]));
    // The controller takes it back just before the node's status arrives.
    let controller = async {
        node.deps.node.changed.notified().await;
        attach(json!([]));
        assert_eq!(node.deps.csi.in_use(), [NAME]);
        node.deps.csi.set_reported(node.deps.csi.in_use());
    };
    let (outcome, ()) = tokio::join!(node.sync(&mut state, &volume), controller);
    assert_eq!(outcome.unwrap_err()[0].step, super::failure::Step::Attach);
    assert!(node.mounts.commands.lock().is_empty());
}

#[tokio::test]
async fn an_iscsi_disk_that_cannot_be_released_keeps_no_other_in_use() {
    // Either may be listed first.
    for busy in [1, 2] {
        let node = Node::new();
        let directory = node.deps.paths.root.join("plugins/kubernetes.io/iscsi/iface-default");
        std::fs::create_dir_all(&directory).unwrap();
        for lun in [1, 2] {
            let record =
                json!({"portals": ["192.0.2.1"], "iqn": "iqn.a", "lun": lun, "interface": "default"});
            std::fs::write(directory.join(format!("{lun}.json")), record.to_string()).unwrap();
        }
        node.mounts.mounted.lock().push((directory.join(busy.to_string()), "ext4".into()));
        *node.mounts.is_busy.lock() = true;
        assert!(!teardown::unused_disks(&node.deps).await);
        assert_eq!(node.deps.csi.in_use(), [format!("kubernetes.io/iscsi/192.0.2.1:iqn.a:{busy}")]);
        assert!(node.mounts.commands.lock().is_empty(), "the busy disk needs the session");
        assert!(futures::FutureExt::now_or_never(node.deps.node.changed.notified()).is_some());
    }
}

#[tokio::test]
async fn a_csi_volume_that_is_mounted_is_published_again_until_its_driver_succeeds() {
    let (node, mut state) = (Node::new(), PodVolumes::default());
    let volume = node.claim(json!({"csi": {"driver": "d", "volumeHandle": "h"}}));
    node.put(
        "/apis/storage.k8s.io/v1/csidrivers/d",
        json!({"metadata": {}, "spec": {"attachRequired": false}}),
    );
    let socket = node.deps.paths.root.join("driver/csi.sock");
    let plugin = super::csi::Plugin::new(&socket);
    node.deps
        .csi
        .add_driver("d", super::csi::Driver { plugin, capabilities: Default::default(), root: None });
    let results = Arc::new(Mutex::new(vec![true, false, false]));
    let remaining = results.clone();
    let answer = move |request: http::Request<hyper::body::Incoming>| {
        let succeeds = request.uri().path().ends_with("Capabilities") || remaining.lock().pop() == Some(true);
        grpc::unary(request, move |empty: super::csi::api::Empty| async move {
            if succeeds { Ok(empty) } else { Err(tonic::Status::aborted("in progress")) }
        })
    };
    let driver = grpc::serve(grpc::listen(&socket).unwrap(), Default::default(), answer);
    let kubelet = async {
        assert!(node.sync(&mut state, &volume).await.is_err());
        // The driver has mounted a file system, and has yet to fill it.
        let target = pod_dir(&node.deps.paths.root, "u").join("volumes/kubernetes.io~csi/pv/mount");
        node.mounts.mounted.lock().push((target, "tmpfs".into()));
        for is_ready in [false, true, true] {
            assert_eq!(node.sync(&mut state, &volume).await.is_ok(), is_ready);
        }
        assert!(results.lock().is_empty());
    };
    tokio::select! {
        () = driver => unreachable!("nothing stops the server"),
        () = kubelet => {}
    }
}

#[tokio::test]
async fn a_host_path_with_mount_options_is_refused_unless_it_is_provisioned_or_its_pod_has_run() {
    use crate::model::observed::{Observed, Sandbox};
    let node = Node::new();
    let volume = node.claim(json!({"hostPath": {"path": node.deps.paths.root}, "mountOptions": ["ro"]}));
    for (provisioner, ready, want) in [
        ("other", None, false),
        ("other", Some(false), true),
        ("other", Some(true), true),
        ("rancher.io/local-path", None, true),
    ] {
        let path = "/api/v1/persistentvolumes/pv";
        let mut persistent = node.objects.lock()[path].clone();
        persistent["metadata"]["annotations"] = json!({"pv.kubernetes.io/provisioned-by": provisioner});
        node.put(path, persistent);
        let handle = user_of("u", &volume);
        let sandbox =
            ready.map(|ready| Sandbox { id: "s".into(), ready, attempt: 0, created_at: 0, ips: Vec::new() });
        handle.set_observed(Arc::new(Observed {
            sandboxes: sandbox.into_iter().collect(),
            instances: Vec::new(),
        }));
        let outcome = PodVolumes::default().sync(&node.deps, &handle, &handle.decode().unwrap(), &[]).await;
        assert_eq!(outcome.is_ok(), want, "{provisioner} {ready:?} {outcome:?}");
    }
}

#[tokio::test]
async fn a_node_without_drivers_gets_a_csinode() {
    let node = Node::new();
    node.put("/api/v1/nodes/node", json!({"metadata": {"name": "node", "uid": "1"}}));
    super::csi::registration::enter_again(node.deps.csi.clone()).await;
    let created = node.objects.lock()["/apis/storage.k8s.io/v1/csinodes"].clone();
    assert_eq!(created["metadata"]["name"], "node");
    assert_eq!(created["metadata"]["ownerReferences"][0]["uid"], "1");
}

#[tokio::test]
async fn a_csi_volume_that_was_never_published_does_not_keep_its_pod() {
    use tonic::Code;
    for (publishes, is_mounted, refusal, is_removed) in [
        (false, false, Code::NotFound, true),
        (false, false, Code::Aborted, false),
        (false, true, Code::NotFound, false),
        (true, false, Code::NotFound, false),
    ] {
        let node = Node::new();
        let volume = node.claim(json!({"csi": {"driver": "d", "volumeHandle": "h"}}));
        node.put(
            "/apis/storage.k8s.io/v1/csidrivers/d",
            json!({"metadata": {}, "spec": {"attachRequired": false}}),
        );
        let socket = node.deps.paths.root.join("driver/csi.sock");
        let plugin = super::csi::Plugin::new(&socket);
        node.deps
            .csi
            .add_driver("d", super::csi::Driver { plugin, capabilities: Default::default(), root: None });
        let answer = move |request: http::Request<hyper::body::Incoming>| {
            let path = request.uri().path();
            let succeeds =
                path.ends_with("Capabilities") || (publishes && path.ends_with("/NodePublishVolume"));
            grpc::unary(request, move |empty: super::csi::api::Empty| async move {
                if succeeds { Ok(empty) } else { Err(tonic::Status::new(refusal, "refused")) }
            })
        };
        let driver = grpc::serve(grpc::listen(&socket).unwrap(), Default::default(), answer);
        let kubelet = async {
            assert_eq!(node.sync(&mut PodVolumes::default(), &volume).await.is_ok(), publishes);
            let directory = pod_dir(&node.deps.paths.root, "u");
            if is_mounted {
                let target = directory.join("volumes/kubernetes.io~csi/pv/mount");
                node.mounts.mounted.lock().push((target, "tmpfs".into()));
            }
            let outcome = teardown::pod(&node.deps, "u").await;
            assert_eq!((outcome.is_ok(), directory.exists()), (is_removed, !is_removed), "{outcome:?}");
        };
        tokio::select! {
            () = driver => unreachable!("nothing stops the server"),
            () = kubelet => {}
        }
    }
}

#[tokio::test]
async fn a_pods_cleanup_leaves_iscsi_disks_to_the_background() {
    let node = Node::new();
    assert!(teardown::unused_local_disks(&node.deps).await);
    let directory = node.deps.paths.root.join("plugins/kubernetes.io/iscsi/iface-default");
    std::fs::create_dir_all(&directory).unwrap();
    let record = json!({"portals": ["192.0.2.1"], "iqn": "iqn.a", "lun": 1, "interface": "default"});
    std::fs::write(directory.join("1.json"), record.to_string()).unwrap();
    assert!(!teardown::unused_local_disks(&node.deps).await);
    assert!(node.mounts.commands.lock().is_empty());
    assert!(teardown::unused_disks(&node.deps).await && node.deps.csi.in_use().is_empty());
}

#[tokio::test]
async fn an_empty_dir_whose_setup_was_interrupted_gets_its_mode_but_a_used_one_keeps_its_own() {
    use std::os::unix::fs::PermissionsExt as _;
    for (medium, is_used, want) in [("", false, 0o777), ("Memory", false, 0o777), ("", true, 0o700)] {
        let node = Node::new();
        let volume = [json!({"name": "v", "emptyDir": {"medium": medium}})];
        node.sync(&mut PodVolumes::default(), &volume).await.unwrap();
        let path = super::volume_dir(&node.deps.paths.root, "u", "empty-dir", "v");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
        if is_used {
            std::fs::write(path.join("file"), "").unwrap();
        }
        node.sync(&mut PodVolumes::default(), &volume).await.unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, want, "{medium} {is_used}");
        assert_eq!(node.file_systems().len(), usize::from(!medium.is_empty()), "mounted once");
    }
}

#[tokio::test]
async fn a_missing_host_path_without_a_type_is_left_for_an_init_container_to_create() {
    let node = Node::new();
    let file = node.deps.paths.root.join("file");
    let inline = [json!({"name": "v", "hostPath": {"path": file}})];
    for volume in [inline, node.claim(json!({"hostPath": {"path": file}}))] {
        let mut state = PodVolumes::default();
        node.sync(&mut state, &volume).await.unwrap();
        assert!(!file.exists(), "{volume:?}");
        super::host_path::create_if_missing(state.mounted().values().next().unwrap()).await.unwrap();
        std::fs::remove_dir(&file).expect("a subPath needs a directory");
    }
}

#[tokio::test]
async fn a_local_directory_in_use_through_another_volume_keeps_its_group() {
    use std::os::unix::fs::MetadataExt as _;
    if !prerequisites::root() {
        return;
    }
    let (mut node, directory) = (Node::new(), tempfile::tempdir().unwrap());
    node.deps.mounter = Mounter::default();
    let volumes = node.claim(json!({"local": {"path": directory.path()}}));
    let (users, mut groups) = ([("first", 7), ("second", 8)], Vec::new());
    for (name, group) in users {
        node.objects.lock().get_mut("/api/v1/persistentvolumes/pv").unwrap()["metadata"]["name"] =
            json!(name);
        let container = json!({"name": "c", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        let spec =
            json!({"volumes": volumes, "containers": [container], "securityContext": {"fsGroup": group}});
        let handle = pod_handle(name, spec);
        let outcome = PodVolumes::default().sync(&node.deps, &handle, &handle.decode().unwrap(), &[]).await;
        groups.push(outcome.map(|()| directory.path().metadata().unwrap().gid()));
    }
    for (name, _) in users {
        teardown::pod(&node.deps, name).await.unwrap();
    }
    assert_eq!(groups, [Ok(7), Ok(7)]);
}

#[tokio::test]
async fn an_iscsi_volume_without_chap_does_not_wait_for_its_secret() {
    let node = Node::new();
    let source =
        json!({"targetPortal": "192.0.2.1", "iqn": "iqn.a", "lun": 3, "secretRef": {"name": "absent"}});
    let outcome = node.sync(&mut PodVolumes::default(), &[json!({"name": "v", "iscsi": source})]).await;
    assert!(node.mounts.commands.lock().iter().any(|line| line.ends_with("--login")), "{outcome:?}");
}

#[tokio::test]
async fn a_volume_that_an_earlier_release_left_on_the_disk_causes_one_warning() {
    use crate::model::observed::{Instance, Observed};
    let (node, mut state) = (Node::new(), PodVolumes::default());
    std::fs::create_dir_all(super::volume_dir(&node.deps.paths.root, "u", "downward-api", "data/old"))
        .unwrap();
    let handle = user_of("u", &[json!({"name": "data", "downwardAPI": {}})]);
    let running = Instance { state: cri::api::ContainerState::Running, ..Instance::default() };
    handle.set_observed(Arc::new(Observed { sandboxes: Vec::new(), instances: vec![running.into()] }));
    let log = tempfile::NamedTempFile::new().unwrap();
    let _logging = tracing::subscriber::set_default(
        tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish(),
    );
    for _ in 0..3 {
        state.sync(&node.deps, &handle, &handle.decode().unwrap(), &[]).await.unwrap();
    }
    assert_eq!(std::fs::read_to_string(log).unwrap().matches("stay on disk").count(), 1);
}

#[tokio::test]
async fn a_provisioned_volume_whose_directory_is_gone_does_not_start_empty() {
    for kind in ["hostPath", "local"] {
        let node = Node::new();
        let directory = node.deps.paths.root.join("disk/pvc-1_n_c");
        let volume = node.claim(json!({kind: {"path": directory, "type": "DirectoryOrCreate"}}));
        node.objects.lock().get_mut("/api/v1/persistentvolumes/pv").unwrap()["metadata"]["annotations"] =
            json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"});
        let mut state = PodVolumes::default();

        let failures = node.sync(&mut state, &volume).await.unwrap_err();
        assert!(failures[0].message.contains("is missing. Mount its disk"), "{failures:?}");
        assert!(!directory.exists());

        std::fs::create_dir_all(&directory).unwrap();
        node.sync(&mut state, &volume).await.unwrap();

        // A container restarts. Only a hostPath volume has no mount that holds on to the files.
        std::fs::remove_dir(&directory).unwrap();
        let checked = super::host_path::check_provisioned(&state.mounted()["data"]).await;
        assert_eq!(checked.is_err(), kind == "hostPath");
    }
}
