use recovery::testing::typed;
use recovery::volumes::judge_directory;
use recovery::workloads::Workload;
use serde_json::json;

use super::*;
use crate::inventory::State;
use crate::restore::request::Subject;

const WHOLE_CLUSTER: Subject = Subject::WholeCluster { force: false };

fn saved<T>(place: T) -> Saved<T> {
    Saved {
        place,
        backup: "b".into(),
        began: Timestamp::UNIX_EPOCH,
        bytes: 1,
        identity: Some("saved".into()),
        is_single_file: false,
    }
}

fn host(node: &str, path: &str) -> HostPath {
    HostPath { node: node.into(), path: path.into() }
}

/// A directory with files.
fn filled(identity: &str) -> HostPathState {
    HostPathState { exists: true, identity: Some(identity.into()), ..HostPathState::default() }
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"namespace": "shop", "name": name, "uid": name}, "spec": spec})
}

fn pod(path: &str, is_read_only: bool) -> Value {
    let spec = json!({"volumes": [{"name": "v", "hostPath": {"path": path}}],
        "containers": [{"volumeMounts": [{"name": "v", "readOnly": is_read_only}]}]});
    object("Pod", "app", spec)
}

/// The server `a`, the agent `b`, and the namespace `shop`.
fn cluster() -> Facts {
    let node = |name| json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    let namespaces = vec![typed(json!({"metadata": {"name": "shop"}}))];
    let live = Objects { nodes: ["a", "b"].map(node).map(typed).into(), namespaces, ..Objects::default() };
    Facts { own_node: "a".into(), live, ..Facts::default() }
}

/// The claim `shop/data` has lost its directory on the node `a`.
fn with_lost_volume() -> (Contents, Facts) {
    let mut volume = Volume::for_copy("pvc-1", "a");
    let claim = typed(json!({"namespace": "shop", "name": "data", "uid": "data"}));
    volume.0.set_path("/v/pvc-1_shop_data");
    volume.0.edit(|volume| volume.spec.get_or_insert_default().claim_ref = claim);

    let mut facts = Facts { lost: vec![volume.clone()], ..cluster() };
    facts.live.volumes.push(volume.0.clone());
    facts.live.claims.push(typed(object("PersistentVolumeClaim", "data", json!({"volumeName": "pvc-1"}))));
    (Contents { volumes: vec![saved(volume)], ..Contents::default() }, facts)
}

/// A backup with a path that is also the static volume `static`.
fn with_path(host: HostPath) -> Contents {
    let entry = Entry {
        key: host.key(),
        label: host.to_string(),
        host: Some(host.clone()),
        namespaces: ["shop".to_owned()].into(),
        volumes: vec!["static".into()],
        state: State::Saved,
    };
    Contents { paths: vec![saved(host)], inventory: vec![entry], ..Contents::default() }
}

#[test]
fn a_needed_path_that_is_absent_and_unsaved_is_a_gap_unless_it_was_excluded() {
    for (state, gaps) in [(State::Problem("uncovered".into()), 1), (State::Excluded("a cache".into()), 0)] {
        let mut contents = with_path(host("a", "/srv"));
        contents.paths.clear();
        contents.inventory[0].state = state;
        let mut facts = cluster();
        facts.live.pods.push(typed(pod("/srv", false)));
        facts.paths.insert(host("a", "/srv"), HostPathState::default());

        assert_eq!(decide(&contents, &facts, None, &Request::default()).unwrap().gaps().len(), gaps);
    }
}

#[test]
fn whatever_a_node_has_of_a_lost_volume_comes_before_the_backup() {
    let (contents, mut facts) = with_lost_volume();
    let steps =
        |facts: &Facts, request: &Request| decide(&contents, facts, None, request).unwrap().steps().concat();
    let plain = Request::default();
    assert!(steps(&facts, &plain).starts_with("restore shop/data on a"));

    facts.listings.insert("a".into(), typed(json!({"trash": [{"name": "pvc-1_shop_data"}]})));
    assert_eq!(steps(&facts, &plain), "take shop/data from the trash of a");

    facts.newer.insert("pvc-1".into(), vec![host("b", "/v/moved")]);
    assert_eq!(steps(&facts, &plain), "");
    assert!(decide(&contents, &facts, None, &plain).unwrap().gaps()[0].contains("b:/v/moved"));
    assert!(
        steps(&facts, &Request { keep_node: vec!["b".into()], ..plain }).contains("the files in b:/v/moved")
    );
}

#[test]
fn a_silent_node_keeps_its_volumes_which_is_a_gap_unless_it_was_to_be_kept() {
    let (contents, mut facts) = with_lost_volume();
    facts.lost.clear();
    facts.silent.insert("a".into(), "it is not Ready".into());

    for (kept, gaps) in [("b", 1), ("a", 0)] {
        facts.kept_nodes = vec![kept.into()];
        let plan = decide(&contents, &facts, None, &Request::default()).unwrap();
        assert_eq!((plan.steps().len(), plan.gaps().len()), (0, gaps));
    }
}

#[test]
fn only_an_excluded_claim_gets_an_empty_directory() {
    let (_, mut facts) = with_lost_volume();
    let plan = |facts: &Facts| decide(&Contents::default(), facts, None, &Request::default()).unwrap();
    assert!(plan(&facts).steps().is_empty() && plan(&facts).gaps().len() == 1);

    facts.live.claims[0].annotate("isopod.io/backup", Some("false"));
    std::assert_matches!(plan(&facts).lost_volumes[0].origin, Origin::Empty);
}

#[test]
fn a_host_path_is_written_only_if_the_user_allows_it() {
    for (path, allowed, exists, is_empty, written_held_withheld) in [
        ("/srv/data", "/srv", false, false, [1, 1, 0]),
        ("/srv/data", "/", true, true, [1, 1, 0]),
        ("/srv/data", "/", true, false, [1, 0, 0]),
        ("/srv/data", "/srv/dat", true, true, [0, 1, 1]),
        ("/root/.ssh", "/", false, false, [0, 1, 1]),
        ("/var/spool/cron", "/", false, false, [0, 1, 1]),
        ("/root/.ssh", "/root/.ssh", false, false, [1, 1, 0]),
        ("/srv/isopod/manifests", "/", false, false, [0, 1, 1]),
        ("/srv/isopod/manifests", "/srv/isopod/manifests", false, false, [1, 1, 0]),
        ("/etc/cron.d", "/", false, false, [0, 1, 1]),
        ("/etc/cron.d", "/etc/cron.d", false, false, [1, 1, 0]),
    ] {
        let mut facts = cluster();
        facts.live.pods.push(typed(pod(path, false)));
        facts.paths.insert(host("a", path), HostPathState { exists, is_empty, ..HostPathState::default() });
        let request = Request {
            host_paths: vec![allowed.into()],
            data_dirs: vec!["/srv/isopod".into()],
            ..Request::default()
        };

        let plan = decide(&with_path(host("gone", path)), &facts, None, &request).unwrap();
        assert_eq!(
            [plan.paths.len(), plan.holds.len(), plan.withheld.len()],
            written_held_withheld,
            "{path} {allowed}"
        );
    }
}

#[test]
fn a_whole_cluster_gets_the_host_paths_of_its_applications_by_default() {
    let whole =
        Request { subject: WHOLE_CLUSTER, data_dirs: vec!["/srv/isopod".into()], ..Request::default() };
    let limited = Request { host_paths: vec!["/mnt".into()], ..whole.clone() };
    let written = |path: &str, exists: bool, request: &Request| {
        let mut facts = cluster();
        facts.paths.insert(host("a", path), HostPathState { exists, ..filled("saved") });
        decide(&with_path(host("gone", path)), &facts, None, request).unwrap().paths.len()
    };

    for path in ["/srv/data", "/root/notes/data", "/home/ann/notes/.env"] {
        assert_eq!(written(path, false, &whole), 1, "{path}");
        assert_eq!(written(path, true, &whole), 0, "{path}");
        assert_eq!(written(path, false, &limited), 0, "{path}");
        assert_eq!(written(path, false, &Request::default()), 0, "{path}");
    }
    for path in [
        "/etc/cron.d",
        "/root/.ssh",
        "/home/ann",
        "/home/ann/bin/ls",
        "/var/spool/cron",
        "/srv/isopod/manifests",
    ] {
        assert_eq!(written(path, false, &whole), 0, "{path}");
    }
}

fn used_by(objects: &[Value]) -> BTreeSet<String> {
    host_paths::used_by(Workload::among(objects).unwrap().iter().filter_map(Workload::pod_with_files))
}

#[test]
fn only_the_paths_of_applications_are_expected() {
    let objects = [("StatefulSet", "/srv/data"), ("Job", "/run/lock"), ("DaemonSet", "/var/lib/agent")]
        .map(|(kind, path)| object(kind, "a", json!({"template": pod(path, false)})));
    assert!(used_by(&objects).iter().eq(["/srv/data"]));
}

#[test]
fn a_released_volume_returns_only_to_its_own_claim() {
    for (holder, into, reservations) in [("data", None, 1), ("other", None, 0), ("data", Some("copy"), 0)] {
        let spec = json!({"persistentVolumeReclaimPolicy": "Retain", "claimRef": {"namespace": "shop", "name": holder, "uid": "1"}});
        let mut facts = cluster();
        facts.live.volumes.push(typed(object("PersistentVolume", "static", spec)));
        let request =
            Request { namespace: Some("shop".into()), into: into.map(Into::into), ..Request::default() };
        let claim = object("PersistentVolumeClaim", "data", json!({"volumeName": "static"}));

        let stored = Stored::new(vec![claim], "shop", &Contents::default(), &request).unwrap();
        let plan = decide(&Contents::default(), &facts, Some(&stored), &request).unwrap();
        assert_eq!((plan.reservations.len(), plan.gaps().len()), (reservations, 1 - reservations));
    }
}

#[test]
fn a_copy_gets_a_volume_for_a_saved_directory_and_no_other_host_path() {
    let mut contents = with_path(host("a", "/saved"));
    contents.volumes.push(saved(Volume::for_copy(&host("a", "/saved").key(), "a")));

    for (path, is_read_only, no_isolation, pods_and_volumes) in [
        ("/saved", false, false, [1, 1]),
        ("/other", false, true, [0, 0]),
        ("/other", true, false, [0, 0]),
        ("/other", true, true, [1, 0]),
    ] {
        let request = Request {
            namespace: Some("shop".into()),
            into: Some("copy".into()),
            no_isolation,
            ..Request::default()
        };
        let stored = Stored::new(vec![pod(path, is_read_only)], "shop", &contents, &request).unwrap();

        let plan = decide(&contents, &cluster(), Some(&stored), &request).unwrap();
        assert_eq!([stored.pods.len(), plan.new_volumes.len()], pods_and_volumes);
        assert!(plan.paths.is_empty() && !used_by(&plan.objects).contains("/saved"));
    }
}

#[test]
fn an_absent_path_that_pods_only_read_is_no_gap_once_it_is_excluded() {
    let mut facts = cluster();
    facts.live.pods.push(typed(pod("/films", true)));
    facts.paths.insert(host("a", "/films"), HostPathState::default());

    for (excluded, gaps) in [("/other", 1), ("/films", 0)] {
        facts.live.namespaces[0].annotate("isopod.io/backup-exclude", Some(excluded));
        let plan = decide(&Contents::default(), &facts, None, &Request::default()).unwrap();
        assert_eq!((plan.gaps().len(), plan.holds.len()), (gaps, 1));
    }
}

#[test]
fn a_pod_is_suspected_of_using_a_lost_directory_unless_its_status_is_from_the_backup() {
    let (contents, mut facts) = with_lost_volume();
    let mut user =
        object("Pod", "db", json!({"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}));
    user["status"]["phase"] = "Running".into();
    facts.live.pods.push(typed(user));

    for (subject, suspects) in [(Subject::LostVolumes, 1), (WHOLE_CLUSTER, 0)] {
        let request = Request { subject, ..Request::default() };
        assert_eq!(decide(&contents, &facts, None, &request).unwrap().stale_pods.len(), suspects);
    }
}

#[test]
fn a_copy_gets_its_own_volume_for_another_projects_but_only_if_a_pod_had_it() {
    let (mut contents, _) = with_lost_volume();
    contents.volumes[0].place.0.reserve_for(("wiki", "data"));
    let request = Request { namespace: Some("shop".into()), into: Some("copy".into()), ..Request::default() };
    let borrower = pod(&pod_options::claim_path("wiki", "data"), false);
    let template = object("Deployment", "app", json!({"template": borrower}));

    for (workload, copies) in [(borrower, 1), (template, 0)] {
        let stored = Stored::new(vec![workload], "shop", &contents, &request).unwrap();
        let plan = decide(&contents, &cluster(), Some(&stored), &request).unwrap();

        assert_eq!([stored.pods.len(), plan.new_volumes.len()], [copies; 2]);
        assert!(plan.new_volumes.iter().all(|new| new.volume.claim().0 == "copy"));
        assert!(!json!(plan.objects).to_string().contains("hostPath"));
    }
}

fn plan_namespace(objects: Vec<Value>, contents: &Contents, facts: &Facts) -> Result<Plan> {
    let request = Request { namespace: Some("shop".into()), ..Request::default() };
    decide(contents, facts, Some(&Stored::new(objects, "shop", contents, &request)?), &request)
}

#[test]
fn a_recreated_claim_gets_the_saved_files_unless_it_provably_has_them() {
    let (mut contents, mut facts) = with_lost_volume();
    let stored = vec![facts.live.claims[0].json().clone()];
    contents.backup = "b".into();
    facts.lost.clear();
    facts.live.claims[0].set_volume_name("pvc-2");
    facts.live.volumes[0].edit(|volume| volume.metadata.name = Some("pvc-2".into()));
    facts.live.volumes[0].set_path("/v/pvc-2_shop_data");

    for (receipt, refills) in
        [(None, 1), (Some("other/pvc-1"), 1), (Some("b/pvc-1"), 0), (Some("pvc-1_shop_data"), 0)]
    {
        facts
            .listings
            .insert("a".into(), typed(json!({"volumes": [{"name": "pvc-2_shop_data", "receipt": receipt}]})));
        assert_eq!(
            plan_namespace(stored.clone(), &contents, &facts).unwrap().refills.len(),
            refills,
            "{receipt:?}"
        );
    }

    facts.live.volumes[0].reserve_for(("another", "data"));
    assert!(plan_namespace(stored.clone(), &contents, &facts).is_err());

    facts.live.claims[0].set_volume_name("");
    let plan = plan_namespace(stored, &contents, &facts).unwrap();
    assert_eq!([plan.waiting_claims.len(), plan.new_volumes.len()], [1, 1]);
}

#[test]
fn a_daemon_sets_files_return_to_their_own_nodes_and_no_other_node_waits_for_them() {
    let mut contents = with_path(host("a", "/srv"));
    let of_lost_node = with_path(host("gone", "/srv"));
    contents.paths.extend(of_lost_node.paths);
    contents.inventory.extend(of_lost_node.inventory);

    let mut facts = cluster();
    facts.live.workloads =
        Workload::among(&[object("DaemonSet", "a", json!({"template": pod("/srv", false)}))]).unwrap();
    facts.paths.extend(["a", "b"].map(|node| (host(node, "/srv"), HostPathState::default())));

    let plan = decide(&contents, &facts, None, &Request::default()).unwrap();
    assert_eq!(plan.withheld, ["/srv"]);
    assert!(plan.holds.iter().map(|(held, _)| held).eq([&host("a", "/srv")]));

    let plan =
        decide(&contents, &facts, None, &Request { subject: WHOLE_CLUSTER, ..Request::default() }).unwrap();
    assert!(plan.paths.iter().map(|(saved, _)| &saved.place).eq([&host("a", "/srv")]));
    assert!(plan.gaps().is_empty() && plan.notes[0].starts_with("gone:/srv stays in the backup"));
}

#[test]
fn the_directory_of_an_equally_named_claim_is_not_the_lost_volume() {
    let (_, facts) = with_lost_volume();
    for (path, verdict) in [
        ("/disk/pvc-1_shop_data", Verdict::Same),
        ("/v/pvc-1-0a1b2c_shop_data", Verdict::Same),
        ("/v/pvc-2_shop_data", Verdict::Foreign),
        ("/v/pvc-12_shop_data", Verdict::Foreign),
    ] {
        assert_eq!(judge_directory(&facts.lost[0], path), verdict, "{path}");
    }
}

#[test]
fn files_in_a_host_path_stay_only_with_proof_or_on_request_and_are_never_overwritten() {
    let data = host("a", "/srv/data");
    let written_displaced_gaps = |found: HostPathState, change: &dyn Fn(&mut Facts, &mut Request)| {
        let mut facts = cluster();
        facts.live.pods.push(typed(pod(&data.path, false)));
        facts.paths.insert(data.clone(), found);
        facts.receipts = [(data.key(), "restored from saved".into())].into();
        let mut request = Request { subject: WHOLE_CLUSTER, ..Request::default() };
        change(&mut facts, &mut request);

        let plan = decide(&with_path(data.clone()), &facts, None, &request).unwrap();
        assert!(plan.adopted.iter().eq(&facts.equal));
        [plan.paths.len(), plan.displaced.len(), plan.gaps().len()]
    };

    for (identity, is_held, is_unfinished, expected) in [
        ("saved", false, false, [0, 0, 0]),
        ("restored", false, false, [0, 0, 0]),
        ("cloned", false, false, [1, 1, 0]),
        ("saved", true, false, [0, 0, 0]),
        ("restored", true, true, [1, 0, 0]),
        ("cloned", true, true, [1, 1, 0]),
    ] {
        let found = HostPathState { is_held, ..filled(identity) };
        let outcome = written_displaced_gaps(found, &|facts, _| {
            facts.unfinished.extend(is_unfinished.then(|| data.key()))
        });
        assert_eq!(outcome, expected, "{identity} {is_held} {is_unfinished}");
    }

    let cloned = |change: &dyn Fn(&mut Facts, &mut Request)| written_displaced_gaps(filled("cloned"), change);
    assert_eq!(cloned(&|_, request| request.keep_path.push("/srv".into())), [0, 0, 0]);
    assert_eq!(cloned(&|_, request| request.keep_node.push("a".into())), [0, 0, 0]);
    assert_eq!(cloned(&|facts, _| facts.equal = [(data.clone(), data.clone())].into()), [0, 0, 0]);
    assert_eq!(cloned(&|_, request| request.subject = Subject::LostVolumes), [0, 0, 1]);
    assert_eq!(cloned(&|facts, _| facts.immovable = [(data.clone(), "full".into())].into()), [0, 0, 1]);
}

#[test]
fn a_directory_is_moved_aside_as_a_whole_but_not_with_one_that_must_stay() {
    let mut contents = with_path(host("a", "/srv/app"));
    let inner = with_path(host("a", "/srv/app/data"));
    contents.paths.extend(inner.paths);
    contents.inventory.extend(inner.inventory);
    let request = Request { subject: WHOLE_CLUSTER, ..Request::default() };

    for (identity, written_displaced_gaps) in [("cloned", [2, 1, 0]), ("saved", [0, 0, 1])] {
        let mut facts = cluster();
        facts.paths.insert(host("a", "/srv/app"), filled("cloned"));
        facts.paths.insert(host("a", "/srv/app/data"), filled(identity));

        let plan = decide(&contents, &facts, None, &request).unwrap();
        assert_eq!([plan.paths.len(), plan.displaced.len(), plan.gaps().len()], written_displaced_gaps);

        facts.immovable.insert(host("a", "/srv/app"), "full".into());
        assert!(decide(&contents, &facts, None, &request).unwrap().paths.is_empty());
    }
}

/// How many volumes the namespace `shop` or its copy gets, if the backup has only this object of it.
fn volumes_for(object: Value, mut contents: Contents, into: Option<&str>) -> usize {
    let request =
        Request { namespace: Some("shop".into()), into: into.map(Into::into), ..Request::default() };
    let objects = vec![object];
    contents.narrow("shop", &objects, &request).unwrap();

    let stored = Stored::new(objects, "shop", &contents, &request).unwrap();
    decide(&contents, &cluster(), Some(&stored), &request).unwrap().new_volumes.len()
}

#[test]
fn a_claim_gets_only_a_volume_that_was_bound_in_its_namespace() {
    for (owner, into, volumes) in
        [("shop", None, 1), ("shop", Some("copy"), 1), ("hr", None, 0), ("hr", Some("copy"), 0)]
    {
        let (mut contents, _) = with_lost_volume();
        contents.volumes[0].place.0.reserve_for((owner, "data"));
        let claim = object("PersistentVolumeClaim", "data", json!({"volumeName": "pvc-1"}));

        assert_eq!(volumes_for(claim, contents, into), volumes, "{owner} {into:?}");
    }
}

#[test]
fn a_copy_gets_no_host_path_that_only_a_template_or_an_unbound_claim_names() {
    let path = host("a", "/saved");
    let claim = |volume: &str| object("PersistentVolumeClaim", "data", json!({"volumeName": volume}));

    for (user, owner, volumes) in [
        (pod("/saved", false), "hr", 1),
        (object("Deployment", "app", json!({"template": pod("/saved", false)})), "hr", 0),
        (claim(&path.key()), "hr", 0),
        (claim("static"), "hr", 0),
        (claim("static"), "shop", 1),
    ] {
        let mut contents = with_path(path.clone());
        contents.volumes.push(saved(Volume::for_copy(&path.key(), "a")));
        let spec = json!({"local": {"path": "/saved"}, "claimRef": {"namespace": owner, "name": "data"}});
        contents.static_volumes.push(Volume(typed(object("PersistentVolume", "static", spec))));

        assert_eq!(volumes_for(user.clone(), contents, Some("copy")), volumes, "{user}");
    }
}

#[test]
fn a_saved_path_that_a_namespace_needs_and_does_not_get_is_a_gap() {
    let data = host("a", "/srv/data");
    let scope = json!({"apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": "shop", "labels": {"pod-security.kubernetes.io/enforce": "baseline"}}});

    for (owner, is_read_only, into, found, gaps) in [
        ("shop", false, None, HostPathState::default(), 1),
        ("shop", false, None, filled("cloned"), 1),
        ("shop", false, None, filled("saved"), 0),
        ("shop", false, Some("copy"), filled("saved"), 1),
        ("hr", false, None, HostPathState::default(), 1),
        ("hr", false, Some("copy"), filled("saved"), 1),
        ("hr", true, None, HostPathState { is_empty: true, ..filled("new") }, 1),
        ("hr", true, None, filled("cloned"), 0),
    ] {
        let request = Request {
            namespace: Some("shop".into()),
            into: into.map(Into::into),
            host_paths: vec!["/".into()],
            ..Request::default()
        };
        let workload = object("Deployment", "app", json!({"template": pod(&data.path, is_read_only)}));
        let objects = vec![scope.clone(), workload];
        let mut contents = with_path(data.clone());
        contents.inventory[0].namespaces = [owner.to_owned()].into();
        contents.narrow("shop", &objects, &request).unwrap();
        let facts = Facts { paths: [(data.clone(), found.clone())].into(), ..cluster() };

        let stored = Stored::new(objects, "shop", &contents, &request).unwrap();
        let plan = decide(&contents, &facts, Some(&stored), &request).unwrap();
        assert_eq!([plan.paths.len(), plan.gaps().len()], [0, gaps], "{owner} {into:?} {found:?}");
    }
}

#[test]
fn mending_a_running_cluster_keeps_the_single_files_that_were_edited() {
    let request = Request { host_paths: vec!["/".into()], ..Request::default() };
    for (node, is_file, mends_own_cluster, stays) in [
        ("a", true, true, true),
        ("a", true, false, false),
        ("a", false, true, false),
        ("gone", true, true, false),
    ] {
        let mut contents = with_path(host(node, "/srv/config"));
        contents.paths[0].is_single_file = is_file;
        let mut facts = Facts { mends_own_cluster, ..cluster() };
        facts.paths.insert(host("a", "/srv/config"), HostPathState { is_file, ..filled("edited") });

        let plan = decide(&contents, &facts, None, &request).unwrap();
        assert!(plan.gaps().is_empty());
        assert_eq!([plan.steps().is_empty(), plan.notes.concat().contains("stays as it is")], [stays; 2]);
    }
}

#[test]
fn pods_wait_for_files_that_cannot_be_moved_aside_until_the_user_keeps_them() {
    let data = host("a", "/srv/data");
    let mut facts = cluster();
    facts.paths.insert(data.clone(), HostPathState { is_held: true, ..filled("cloned") });
    facts.immovable.insert(data.clone(), "full".into());
    facts.unfinished.insert(data.key());

    for (keep_path, blocked_held_released) in [(vec![], [1, 1, 0]), (vec!["/srv/data".into()], [0, 0, 1])] {
        let request = Request { subject: WHOLE_CLUSTER, keep_path, ..Request::default() };
        let plan = decide(&with_path(data.clone()), &facts, None, &request).unwrap();
        assert_eq!([plan.blocked.len(), plan.holds.len(), plan.released.len()], blocked_held_released);
    }
}

#[test]
fn a_directory_is_not_moved_aside_with_a_path_that_the_user_keeps() {
    let app = host("a", "/srv/app");
    let facts = Facts { paths: [(app.clone(), filled("cloned"))].into(), ..cluster() };
    let request =
        Request { subject: WHOLE_CLUSTER, keep_path: vec!["/srv/app/data".into()], ..Request::default() };

    let plan = decide(&with_path(app), &facts, None, &request).unwrap();
    assert!(plan.paths.is_empty() && plan.displaced.is_empty());
    assert!(plan.gaps()[0].contains("it contains /srv/app/data"));
}

#[test]
fn a_workload_that_stays_is_named_if_it_differs_from_the_saved_one() {
    let workload = object("ReplicationController", "app", json!({}));
    let id = Id::of(&workload);
    let (contents, request) = (Contents::default(), Request::default());
    let stored = Stored::new(vec![workload], "shop", &contents, &request).unwrap();

    for (changed, warnings) in [(vec![], 0), (vec![id.clone()], 1)] {
        let facts =
            Facts { existing: [id.clone()].into(), changed: changed.into_iter().collect(), ..cluster() };
        let plan = decide(&contents, &facts, Some(&stored), &request).unwrap();
        assert_eq!(plan.warnings.iter().filter(|text| text.contains("other containers")).count(), warnings);
    }
}
