//! Evictions on a node whose runtime does not answer, or has nothing to say.

use apimachinery::object::Encoded;
use cri::api::{Container, ContainerState, Image};
use cri::{Channel, Cri};
use http_body_util::{BodyExt, Full};
use image_sources::access::ImageAccess;
use serde_json::json;

use super::*;
use crate::model::observed::{Instance, Observed, Sandbox};
use crate::node::gc::{Age, removable};
use crate::resources::cgroup::Cgroups;
use crate::runtime::images::Images;
use crate::volumes::local_path::Roots;

fn node(root: &Path, api: &std::net::TcpListener) -> Arc<ReclaimDependencies> {
    let url = format!("http://{}", api.local_addr().unwrap());
    let client = client::Client::from_config(kube::Config::new(url.parse().unwrap()), "kubelet").unwrap();
    let (cri, events) =
        (Cri::new(&root.join("absent.sock").to_string_lossy()), client.recorder("kubelet", "node"));
    let access = ImageAccess::open(root, Default::default()).unwrap();
    Arc::new(ReclaimDependencies {
        config: Arc::new(Config::new("node", root, root)),
        images: Arc::new(Images::new(cri.clone(), events.clone(), Default::default(), access, 1)),
        cgroups: Cgroups::detect(false, "absent", 1),
        metrics: Arc::default(),
        node: Arc::default(),
        machine: Default::default(),
        pods: Arc::default(),
        volume_roots: Arc::default(),
        runtime: Arc::default(),
        started_at: jiff::Timestamp::UNIX_EPOCH,
        images_in_use: Default::default(),
        compressing_logs: Default::default(),
        tasks: Default::default(),
        events,
        cri,
    })
}

/// A pod that has overfilled its volume, and whose container waits for its restart.
fn add_pod(deps: &ReclaimDependencies, uid: &str, priority: i32, is_static: bool) -> Arc<PodHandle> {
    let pod = json!({"metadata": {"name": uid, "namespace": "n", "uid": uid}, "spec": {"priority": priority,
        "terminationGracePeriodSeconds": 120,
        "containers": [{"name": "c"}], "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Ki"}}]}});
    let encoded = Encoded::new(pod.to_string().into(), 1, |_| vec![]).unwrap();
    let handle = Arc::new(PodHandle::new(Arc::new(encoded), is_static));
    let sandboxes = vec![Sandbox { ready: true, ..Sandbox::default() }];
    handle.set_observed(Arc::new(Observed { sandboxes, ..Observed::default() }));
    let volume = empty_dirs(&deps.config.root_dir, uid).join("v");
    fs::create_dir_all(&volume).unwrap();
    fs::write(volume.join("file"), [1; 1 << 16]).unwrap();
    deps.pods.insert(handle.clone());
    handle
}

#[tokio::test]
async fn storage_limits_spare_critical_and_static_pods_and_are_no_disruption() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let deps = node(root.path(), &api);
    let pods = [("plain", 0, false), ("critical", 2_000_000_000, false), ("static", 0, true)];
    let pods = pods.map(|(uid, priority, is_static)| add_pod(&deps, uid, priority, is_static));
    limits::enforce(&deps).await;
    assert_eq!(
        pods.map(|pod| pod.take().verdict.map(|(verdict, _)| verdict.disruption)),
        [Some(false), None, None]
    );
}

#[tokio::test]
async fn no_pod_is_chosen_for_disk_pressure_while_the_layers_are_unknown() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let deps = node(root.path(), &api);
    add_pod(&deps, "plain", 0, false);
    for (signal, want) in [(Signal::NodeFs, None), (Signal::Pids, Some(1))] {
        let candidates = Measure { signal, one_disk: true }.candidates(&deps).await;
        assert_eq!(candidates.ok().map(|all| all.len()), want);
    }
}

#[tokio::test]
async fn no_other_pod_is_evicted_in_the_round_that_evicts_one_for_its_limit() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let mut deps = node(root.path(), &api);
    let config = Arc::get_mut(&mut Arc::get_mut(&mut deps).unwrap().config).unwrap();
    config.eviction_hard = [("pid.available".to_owned(), "1T".to_owned())].into();
    let pods = ["full", "harmless"].map(|uid| add_pod(&deps, uid, 0, false));
    fs::remove_dir_all(empty_dirs(&deps.config.root_dir, "harmless")).unwrap();
    // One round.
    deps.tasks.shutdown.cancel();
    run(deps).await;
    assert_eq!(pods.map(|pod| pod.has_verdict()), [true, false]);
}

#[tokio::test]
async fn the_image_of_an_evicted_pod_can_be_removed_at_once() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let deps = node(root.path(), &api);
    deps.images.access.begin_pull("example.org/large:1");
    deps.images.access.end_pull("example.org/large:1", Some(("id", None)));
    let count = |containers: &[Container], age| {
        removable(&deps, vec![Image { id: "id".into(), ..Image::default() }], containers, age).len()
    };
    let day = Duration::from_secs(86_400);
    assert_eq!(
        count(&[Container { image_ref: "id".into(), ..Container::default() }], Age::Requested(day)),
        0
    );
    assert_eq!((count(&[], Age::Requested(day)), count(&[], Age::Unused(day))), (1, 0));
    deps.images.used.lock().insert("id".into(), jiff::Timestamp::now());
    assert_eq!(count(&[], Age::Requested(day)), 0, "another pod is about to use it");
}

#[tokio::test]
async fn the_image_of_a_volume_is_kept_until_its_pod_is_gone() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let deps = node(root.path(), &api);
    let name = "docker.io/library/model:1";
    deps.images.access.begin_pull(name);
    deps.images.access.end_pull(name, Some(("id", None)));
    let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "p"},
        "spec": {"containers": [{"name": "c"}], "volumes": [{"name": "v", "image": {"reference": "model:1"}}]}});
    let encoded = Encoded::new(pod.to_string().into(), 1, |_| vec![]).unwrap();
    let handle = Arc::new(PodHandle::new(Arc::new(encoded), false));
    deps.pods.insert(handle.clone());
    let count = || {
        let image = Image { id: "id".into(), repo_tags: vec![name.into()], ..Image::default() };
        removable(&deps, vec![image], &[], Age::Requested(Duration::ZERO)).len()
    };
    assert_eq!(count(), 0);
    handle.set_gone();
    assert_eq!(count(), 1);
}

/// Gives the node a runtime whose answers are all empty. Returns the methods that were called.
fn record_calls(deps: &mut Arc<ReclaimDependencies>) -> Arc<parking_lot::Mutex<Vec<String>>> {
    let calls = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let recorded = calls.clone();
    let service = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
        recorded.lock().push(request.uri().path().rsplit('/').next().unwrap().to_owned());
        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from(0));
        let body = Full::new(bytes::Bytes::from_static(&[0; 5]))
            .with_trailers(std::future::ready(Some(Ok(trailers))));
        let response = http::Response::new(tonic::body::Body::new(body));
        std::future::ready(Ok::<_, tonic::transport::Error>(response))
    });
    Arc::get_mut(deps).unwrap().cri = Cri::over(Channel::new(service), "recorded".into());
    calls
}

/// One attempt to meet a soft threshold that no machine can meet.
async fn reclaim_in_vain(deps: &Arc<ReclaimDependencies>, signal: Signal) -> bool {
    let all = crate::model::thresholds::Amount::Exact(u64::MAX);
    let due = [Threshold { signal, value: all, grace: PERIOD, reclaim: all }];
    reclaim(deps, &Watch::new(due.to_vec(), PERIOD), &due[0], &due, &measure_signals(deps)).await
        == Reclaimed::Pod
}

#[tokio::test(start_paused = true)]
async fn the_next_eviction_waits_out_the_grace_period_of_the_last() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let mut deps = node(root.path(), &api);
    record_calls(&mut deps);
    Arc::get_mut(&mut Arc::get_mut(&mut deps).unwrap().config).unwrap().eviction.pod_grace_max = 100;
    add_pod(&deps, "slow", 0, false);
    let started_at = tokio::time::Instant::now();
    assert!(reclaim_in_vain(&deps, Signal::Pids).await);
    assert!(started_at.elapsed() > Duration::from_secs(100), "{:?}", started_at.elapsed());
}

#[tokio::test]
async fn finished_pods_give_up_their_images_and_logs_before_an_eviction() {
    for (phase, is_removed) in [("Succeeded", true), ("Failed", true), ("Running", false)] {
        let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let mut deps = node(root.path(), &api);
        let calls = record_calls(&mut deps);
        Arc::get_mut(&mut Arc::get_mut(&mut deps).unwrap().runtime).unwrap().image_dir = root.path().into();
        let pod =
            json!({"metadata": {"name": "p", "namespace": "n", "uid": "p"}, "status": {"phase": phase}});
        let encoded = Encoded::new(pod.to_string().into(), 1, |_| vec![]).unwrap();
        let (handle, log) = (Arc::new(PodHandle::new(Arc::new(encoded), false)), root.path().join("0.log"));
        fs::write(&log, "line").unwrap();
        let instance = Instance {
            state: ContainerState::Exited,
            log_path: log.display().to_string(),
            ..Instance::default()
        };
        handle
            .set_observed(Arc::new(Observed { instances: vec![Arc::new(instance)], ..Observed::default() }));
        deps.pods.insert(handle);
        deps.tasks.shutdown.cancel();
        reclaim_in_vain(&deps, Signal::ImageFs).await;
        let calls = calls.lock().join(" ");
        assert_eq!(
            (calls.contains("RemoveContainer ListImages"), !log.exists()),
            (is_removed, is_removed),
            "{phase}: {calls}"
        );
    }
}

#[tokio::test]
async fn unused_images_go_before_the_trash_which_stays_if_it_cannot_end_the_shortage() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let mut deps = node(root.path(), &api);
    let calls = record_calls(&mut deps);
    let own = Arc::get_mut(&mut deps).unwrap();
    Arc::get_mut(&mut own.runtime).unwrap().image_dir = root.path().into();
    own.volume_roots = Arc::new(Roots::open(root.path().join("volumes"), PERIOD, root.path()));
    add_pod(&deps, "runaway", 0, false);

    let deleted = deps.volume_roots.all().remove(0);
    fs::create_dir_all(root.path().join("volumes/db")).unwrap();
    deleted.put("db").unwrap();

    let all = crate::model::thresholds::Amount::Exact(u64::MAX);
    let thresholds = [Threshold { signal: Signal::NodeFs, value: all, grace: Duration::ZERO, reclaim: all }];
    let mut reclaimer = trash::Reclaimer::new(deps.clone(), &thresholds);
    while reclaimer.make_room(false).await {}

    assert!(calls.lock().iter().any(|call| call == "ListImages"));
    assert_eq!(deleted.entries().unwrap().len(), 1);
}

#[tokio::test]
async fn without_capacity_isolation_local_storage_is_neither_limited_nor_offered() {
    for is_on in [true, false] {
        let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let mut deps = node(root.path(), &api);
        let mut flags = crate::Flags::default();
        flags.file_settings.0.insert("localStorageCapacityIsolation".into(), is_on.into());
        flags.apply(Arc::get_mut(&mut Arc::get_mut(&mut deps).unwrap().config).unwrap()).unwrap();
        let pod = add_pod(&deps, "full", 0, false);
        limits::enforce(&deps).await;
        let offered = [deps.machine.capacity(&deps.config), deps.machine.allocatable(&deps.config)]
            .map(|amounts| amounts.contains_key("ephemeral-storage"));
        assert_eq!((pod.has_verdict(), offered), (is_on, [is_on; 2]));
    }
}

#[test]
fn subvolumes_of_one_file_system_are_one_disk() {
    // `/proc` stands for a subvolume: its files have a device number of their own.
    for (mounts, want) in [
        ("", true),
        ("2 1 0:30 /images /proc rw", true),
        ("2 1 8:16 / /proc rw", false),
        ("2 1 0:30 /images /proc rw\n3 2 8:16 / /proc rw", false),
    ] {
        let table = || Ok(MountTable(format!("{mounts}\n1 0 0:30 /root / rw\n").into()));
        assert_eq!(same_disk_in(table, Path::new("/"), Path::new("/proc/self")), want, "{mounts}");
    }
}

#[tokio::test]
async fn an_imported_image_is_kept_although_it_was_also_pulled() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let deps = node(root.path(), &api);
    deps.images.access.end_pull("example.org/app:1", Some(("id", None)));

    let repo_tags = vec!["example.org/app:1".into(), "docker.io/library/app:1".into()];
    let image = Image { id: "id".into(), repo_tags, ..Image::default() };
    assert!(removable(&deps, vec![image], &[], Age::Requested(Duration::from_secs(1))).is_empty());
}

#[tokio::test(start_paused = true)]
async fn memory_pressure_without_a_pod_to_evict_does_not_keep_other_thresholds_from_their_turn() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let mut deps = node(root.path(), &api);
    let calls = record_calls(&mut deps);
    let config = Arc::get_mut(&mut Arc::get_mut(&mut deps).unwrap().config).unwrap();
    config.eviction_hard = ["memory.available", "pid.available"].map(|key| (key.into(), "1P".into())).into();

    // One round, in which each threshold looks for a pod.
    deps.tasks.shutdown.cancel();
    run(deps).await;
    assert_eq!(*calls.lock(), ["ListContainerStats"; 2]);
}

#[tokio::test(start_paused = true)]
async fn statistics_that_hang_hold_up_an_eviction_only_briefly() {
    let (root, api) = (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let mut deps = node(root.path(), &api);
    let silent = tower::service_fn(|_: http::Request<tonic::body::Body>| {
        std::future::pending::<Result<http::Response<tonic::body::Body>, tonic::transport::Error>>()
    });
    Arc::get_mut(&mut deps).unwrap().cri = Cri::over(Channel::new(silent), "silent".into());
    for uid in ["a", "b", "c"] {
        let pod = add_pod(&deps, uid, 0, false);
        let limited = json!({"metadata": {"name": uid, "namespace": "n", "uid": uid},
            "spec": {"containers": [{"name": "c", "resources": {"limits": {"ephemeral-storage": "1Gi"}}}]}});
        pod.update(Arc::new(Encoded::new(limited.to_string().into(), 2, |_| vec![]).unwrap()));
    }

    let started_at = tokio::time::Instant::now();
    limits::enforce(&deps).await;
    let candidates = Measure { signal: Signal::Memory, one_disk: true }.candidates(&deps).await;
    assert_eq!(candidates.unwrap().len(), 3);
    assert!(started_at.elapsed() < STATISTICS_TIMEOUT * 3, "{:?}", started_at.elapsed());
}
