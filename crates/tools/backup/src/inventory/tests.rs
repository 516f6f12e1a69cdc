use recovery::testing::typed;
use serde_json::{Value, json};

use super::*;
use recovery::roots::HostPath;

fn volume(claim: &str) -> PersistentVolume {
    let annotations = json!({"local.path.provisioner/selected-node": "n", "pv.kubernetes.io/provisioned-by": "rancher.io/local-path"});
    typed(json!({"metadata": {"name": claim, "annotations": annotations},
        "spec": {"claimRef": {"namespace": "shop", "name": claim, "uid": claim}}}))
}

/// A workload with the UID `1`.
fn workload(namespace: &str, template: &Pod) -> Workload {
    let object = json!({"metadata": {"namespace": namespace, "uid": "1"}, "spec": {"template": template}});
    Workload::of(&object).unwrap().unwrap()
}

/// A pod of the namespace `shop`, with mounts such as `/srv` and `/srv:ro`.
fn pod(paths: &[&str], labels: Value) -> Pod {
    let volumes: Value = paths
        .iter()
        .map(|path| json!({"name": path, "hostPath": {"path": path.trim_end_matches(":ro")}}))
        .collect();
    let mounts: Value =
        paths.iter().map(|path| json!({"name": path, "readOnly": path.ends_with(":ro")})).collect();
    typed(json!({"metadata": {"namespace": "shop", "labels": labels},
        "spec": {"nodeName": "n", "volumes": volumes, "containers": [{"volumeMounts": mounts}]}}))
}

fn shop(annotations: Value) -> Vec<Namespace> {
    vec![typed(json!({"metadata": {"name": "shop", "annotations": annotations}}))]
}

fn verdicts(objects: &Objects, earlier: &[Entry]) -> Vec<String> {
    let describe = |place: &InventoryItem| match place.state_if_skipped() {
        Some(State::Problem(_)) => format!("problem {}", place.label),
        Some(_) => format!("exclude {}", place.label),
        None => format!("save {}", place.label),
    };
    Inventory::of(objects, earlier).0.iter().map(describe).collect()
}

fn refusal(code: u16, message: &str) -> PodRefusal {
    client::ApiError::Refused { code, message: message.into() }.into()
}

#[test]
fn a_dry_run_that_fails_for_another_reason_than_pod_security_is_a_problem_that_grants_nothing() {
    for (code, why) in [(403, "exceeded quota"), (500, "failed calling webhook")] {
        let user = pod(&["/srv", "/cache"], Value::Null);
        let mut objects = Objects {
            namespaces: shop(json!({INCLUDE: "/srv", EXCLUDE: "/cache"})),
            workloads: vec![workload("shop", &user)],
            refusals: [("1".to_owned(), refusal(code, why))].into(),
            ..Objects::default()
        };

        let place = Inventory::of(&objects, &[]).0.remove(0);
        let entry = place.entry(place.state_if_skipped().unwrap());
        assert!(entry.host.is_none() && entry.problem().unwrap().contains(why));
        assert_eq!(verdicts(&objects, &[entry]), ["problem hostPath /srv of a workload in shop"]);

        objects.pods.push(user);
        assert_eq!(verdicts(&objects, &[]), ["exclude n:/cache", "save n:/srv"]);
    }
}

#[test]
fn a_nodes_agent_has_its_data_saved_but_not_the_directories_of_the_machine() {
    for (kind, paths, expected) in [
        (
            "DaemonSet",
            &["/srv/filter", "/etc/cni", "/var/lib/calico", "/usr/bin"][..],
            &["save n:/srv/filter"][..],
        ),
        ("Job", &["/"], &[]),
        ("Engine", &["/", "/etc", "/var/lib/longhorn/engine"], &[]),
        ("ReplicaSet", &["/:ro", "/srv/data"], &["save n:/srv/data"]),
        ("ReplicaSet", &["/etc/app", "/srv/data"], &["problem n:/etc/app", "problem n:/srv/data"]),
    ] {
        let owner = json!({"apiVersion": "v1", "kind": kind, "name": "a", "uid": "1", "controller": true});
        let mut pod = pod(paths, Value::Null);
        pod.edit(|pod| pod.metadata.owner_references = Some(vec![serde_json::from_value(owner).unwrap()]));

        let objects = Objects { namespaces: shop(Value::Null), pods: vec![pod], ..Objects::default() };
        assert_eq!(verdicts(&objects, &[]), expected, "{kind} {paths:?}");
    }
}

#[test]
fn a_daemon_set_has_its_data_saved_on_each_node_even_while_it_has_no_pod() {
    let mut template = pod(&["/srv/filter", "/etc"], Value::Null);
    template.edit(|pod| pod.spec.get_or_insert_default().node_name = None);
    let object =
        json!({"kind": "DaemonSet", "metadata": {"namespace": "shop"}, "spec": {"template": template}});

    let objects = Objects {
        nodes: ["a", "b"].map(|name| typed(json!({"metadata": {"name": name}}))).into(),
        namespaces: shop(Value::Null),
        workloads: Workload::among(&[object]).unwrap(),
        ..Objects::default()
    };
    assert_eq!(verdicts(&objects, &[]), ["save a:/srv/filter", "save b:/srv/filter"]);
}

#[test]
fn the_template_of_pods_that_the_cluster_refuses_adds_no_host_path() {
    let workload = workload("shop", &pod(&["/srv"], Value::Null));
    let mut objects = Objects {
        namespaces: shop(json!({INCLUDE: "/srv"})),
        workloads: vec![workload],
        ..Objects::default()
    };
    let earlier = [Inventory::of(&objects, &[]).0[0].entry(State::Saved)];

    objects.refusals.insert("1".into(), refusal(403, "it violates PodSecurity"));
    assert!(verdicts(&objects, &[]).is_empty());
    assert!(Inventory::of(&objects, &[]).refused_paths(&objects)[0].contains("PodSecurity"));
    assert_eq!(verdicts(&objects, &earlier), ["save n:/srv"]);

    for (why, places) in [("its node is down", 1), ("the cluster refuses the pods that would mount it", 0)] {
        let entry = Entry { state: State::Problem(why.into()), ..earlier[0].clone() };
        assert_eq!(verdicts(&objects, &[entry]).len(), places, "{why}");
    }
}

#[test]
fn a_refused_template_gives_its_namespace_no_share_in_the_path_of_another() {
    let user = pod(&["/srv"], Value::Null);
    let workload = workload("team", &user);
    let mut objects = Objects {
        namespaces: shop(json!({INCLUDE: "/srv"})),
        pods: vec![user],
        workloads: vec![workload],
        ..Objects::default()
    };
    let shared = Inventory::of(&objects, &[]).0[0].entry(State::Saved);
    assert!(shared.namespaces.contains("team"));

    objects.refusals.insert("1".into(), refusal(403, "it violates PodSecurity"));
    for earlier in [vec![], vec![shared]] {
        assert_eq!(Vec::from_iter(&Inventory::of(&objects, &earlier).0[0].namespaces), ["shop"]);
    }
}

#[test]
fn a_project_keeps_its_bind_mounts_while_it_is_down_and_those_of_its_last_up_always() {
    let service = |paths| vec![pod(paths, json!({"compose.isopod.io/project": "shop"}))];
    let namespaces =
        shop(json!({"compose.isopod.io/settings": r#"{"node":"n","mounts":["/srv/new","/run/a"]}"#}));
    let mut objects = Objects { namespaces, pods: service(&["/srv/data"][..]), ..Objects::default() };
    let earlier = [Inventory::of(&objects, &[]).0[0].entry(State::Saved)];

    objects.pods.clear();
    assert_eq!(verdicts(&objects, &earlier), ["save n:/srv/data", "save n:/srv/new"]);
    objects.pods = service(&[]);
    assert_eq!(verdicts(&objects, &earlier), ["save n:/srv/new"]);
}

#[test]
fn the_files_of_a_moved_project_are_saved_from_its_first_node_while_that_exists() {
    let stored = r#"{"node":"n","filesNode":"first","files":["/srv/.env"]}"#;
    let mut objects =
        Objects { namespaces: shop(json!({"compose.isopod.io/settings": stored})), ..Objects::default() };
    assert_eq!(verdicts(&objects, &[]), ["save n:/srv/.env"]);

    objects.nodes.push(typed(json!({"metadata": {"name": "first"}})));
    assert_eq!(verdicts(&objects, &[]), ["save first:/srv/.env"]);
}

#[test]
fn a_project_whose_settings_are_malformed_is_a_problem() {
    let problem = ["problem the files of the Compose project shop"];
    for (stored, want) in
        [(r#"{"node":"n","files":"/srv/.env"}"#, &problem[..]), ("{", &problem[..]), ("", &[][..])]
    {
        let namespaces = shop(json!({"compose.isopod.io/settings": stored}));
        assert_eq!(verdicts(&Objects { namespaces, ..Objects::default() }, &[]), want, "{stored}");
    }
}

#[test]
fn every_volume_is_saved_excluded_or_a_problem() {
    let mut volumes = ["db", "retained", "cache", "velero", "nfs", "static"].map(volume);
    volumes[4..].iter_mut().for_each(|volume| volume.edit(|volume| volume.metadata.annotations = None));
    volumes[5].set_path("/mnt/photos/");
    let claims = [
        json!({"metadata": {"uid": "db"}}),
        json!({"metadata": {"uid": "nfs"}}),
        json!({"metadata": {"uid": "static"}}),
        json!({"metadata": {"uid": "cache", "annotations": {"isopod.io/backup": "false"}}}),
        json!({"metadata": {"uid": "velero", "labels": {"velero.io/exclude-from-backup": "true"}}}),
    ];
    let claims = claims.map(typed).into();
    let nodes = vec![typed(json!({"metadata": {"name": "n"}}))];

    assert_eq!(
        verdicts(&Objects { volumes: volumes.into(), claims, nodes, ..Objects::default() }, &[]),
        [
            "save n:/mnt/photos",
            "exclude shop/cache",
            "save shop/db",
            "problem shop/nfs",
            "save shop/retained",
            "exclude shop/velero"
        ]
    );
}

#[test]
fn a_project_is_saved_with_its_configuration_but_without_the_system_or_what_it_only_reads() {
    let settings = r#"{"node":"n","directory":"/srv/p","files":["/srv/p/.env"]}"#;
    let mounts =
        ["/srv/p/data", "/srv/p/nginx.conf:ro", "/films:ro", "/etc", "/var/run/docker.sock", "/cache"];
    let objects = Objects {
        namespaces: shop(json!({"compose.isopod.io/settings": settings, EXCLUDE: "/, /cache,"})),
        pods: vec![pod(&mounts, json!({"compose.isopod.io/project": "shop"}))],
        ..Objects::default()
    };

    assert_eq!(
        verdicts(&objects, &[]),
        [
            "exclude n:/cache",
            "problem n:/etc",
            "save n:/srv/p/.env",
            "save n:/srv/p/data",
            "save n:/srv/p/nginx.conf"
        ]
    );
}

#[test]
fn other_host_paths_are_saved_on_request_and_system_directories_only_by_name() {
    let objects = Objects {
        namespaces: shop(json!({INCLUDE: "/var,/etc/app"})),
        pods: vec![pod(&["/etc/app", "/srv", "/var/lib/docker", "/var/www"], Value::Null)],
        ..Objects::default()
    };

    assert_eq!(
        verdicts(&objects, &[]),
        ["save n:/etc/app", "problem n:/srv", "problem n:/var/lib/docker", "save n:/var/www"]
    );
}

#[test]
fn a_stored_entry_keeps_the_path_of_a_workload_whose_node_is_gone() {
    let stored = r#"[{"key":"k","label":"gone:/srv","host":{"node":"gone","path":"/srv"},"namespaces":["shop"],
        "volumes":["v"],"state":"saved"},{"key":"a","label":"a","namespaces":[],"state":{"problem":"torn"}},
        {"key":"b","label":"b","namespaces":[],"state":{"excluded":"a cache"}}]"#;
    let earlier: Vec<Entry> = serde_json::from_str(stored).unwrap();
    let workloads = vec![workload("shop", &recovery::rebind::unassigned(pod(&["/srv"], Value::Null)))];

    let objects = Objects { namespaces: shop(json!({INCLUDE: "/srv"})), workloads, ..Objects::default() };
    assert_eq!(verdicts(&objects, &earlier), ["save gone:/srv"]);
    assert!(earlier.iter().filter_map(Entry::problem).eq(["a: torn"]));
}

#[test]
fn places_that_pods_connect_are_copied_together() {
    let user = |claim: &str| {
        let mut pod = pod(&[if claim == "a" { "/srv" } else { "/srv:ro" }], Value::Null);
        let volume = typed(json!({"persistentVolumeClaim": {"claimName": claim}}));
        pod.edit(|pod| pod.spec.get_or_insert_default().volumes.get_or_insert_default().push(volume));
        pod
    };
    let objects = Objects {
        volumes: ["a", "b", "c"].map(volume).into(),
        pods: vec![user("a"), user("c")],
        ..Objects::default()
    };

    let inventory = Inventory::of(&objects, &[]);
    let groups = groups(inventory.0.iter().collect(), &objects.pods);
    assert!(groups.iter().map(Vec::len).eq([1, 3]));
    assert_eq!(groups[0][0].to_string(), "shop/b");
}

#[test]
fn the_replicas_of_a_workload_are_copied_together() {
    let replica = |(claim, owner): (&str, &str)| {
        let mut pod = pod(&[], Value::Null);
        let volume = typed(json!({"persistentVolumeClaim": {"claimName": claim}}));
        let owner = typed(json!({"kind": "StatefulSet", "uid": owner, "controller": true}));
        pod.edit(|pod| {
            pod.spec.get_or_insert_default().volumes = Some(vec![volume]);
            pod.metadata.owner_references = Some(vec![owner]);
        });
        pod
    };
    let objects = Objects {
        volumes: ["a", "b", "c"].map(volume).into(),
        pods: [("a", "database"), ("b", "other"), ("c", "database")].map(replica).into(),
        ..Objects::default()
    };

    let inventory = Inventory::of(&objects, &[]);
    let groups = groups(inventory.0.iter().collect(), &objects.pods);
    assert!(groups.iter().map(Vec::len).eq([2, 1]));
}

#[test]
fn a_released_volume_does_not_pass_for_the_claim_that_has_its_name_now() {
    let mut released = volume("db");
    released.edit(|volume| {
        volume.metadata.name = Some("old".into());
        volume.status.get_or_insert_default().phase = Some("Released".into());
    });
    let claims = vec![typed(json!({"metadata": {"namespace": "shop", "name": "db"}}))];

    let objects = Objects { volumes: vec![released, volume("db")], claims, ..Objects::default() };
    assert_eq!(verdicts(&objects, &[]), ["save shop/db", "save shop/db (released)"]);
}

#[test]
fn a_disk_inside_a_host_path_is_a_place_until_its_files_are_on_the_outer_disk() {
    let namespaces = shop(json!({INCLUDE: "/srv", EXCLUDE: "/srv/films"}));
    let objects = Objects { namespaces, pods: vec![pod(&["/srv"], Value::Null)], ..Objects::default() };
    let inventory = Inventory::of(&objects, &[]);
    assert!(inventory.covers("shop", "/srv/photos") && !inventory.covers("shop", "/srv2"));
    let find = |mounts: &[&str], is_empty, earlier: &[Entry]| {
        let examine = |host: &HostPath| {
            let inner_mounts = mounts.iter().map(|mount| mount.to_string()).collect();
            Ok(volume_copy::HostPathState {
                inner_mounts,
                is_empty,
                real_path: host.path.clone().into(),
                ..Default::default()
            })
        };
        inner_disks::find(&inventory.0[0], &objects, earlier, examine).unwrap()
    };

    let disks = find(&["films", "photos", "../opt", "/opt"], false, &[]);
    let saved: Vec<_> = disks.iter().map(|disk| (&*disk.label, disk.rule == Rule::Save)).collect();
    assert_eq!(saved, [("n:/srv/films", false), ("n:/srv/photos", true)]);

    let earlier = [disks[1].entry(State::Saved)];
    assert_eq!(find(&[], true, &earlier).len(), 1);
    assert!(find(&[], false, &earlier).is_empty());
}

#[test]
fn csi_file_systems_are_saved_by_default_shares_on_request_and_raw_devices_never() {
    for (spec, is_requested, expected) in [
        (json!({"csi": {}}), false, None),
        (json!({"nfs": {}}), true, None),
        (json!({"nfs": {}}), false, Some("isopod.io/backup=true")),
        (json!({"csi": {}, "accessModes": ["ReadWriteMany"]}), false, Some("isopod.io/backup=true")),
        (json!({"csi": {}, "volumeMode": "Block"}), true, Some("raw block")),
    ] {
        let mut object = json!({"metadata": {"name": "pv"}, "spec": spec});
        object["spec"]["claimRef"] = json!(volume("db").spec().claim_ref);
        let labels = if is_requested { json!({"isopod.io/backup": "true"}) } else { json!({}) };
        let claims = vec![typed(json!({"metadata": {"uid": "db", "labels": labels}}))];

        let inventory =
            Inventory::of(&Objects { volumes: vec![typed(object)], claims, ..Objects::default() }, &[]);
        assert!(!inventory.covers("shop", "/srv"));
        match (inventory.0[0].state_if_skipped(), expected) {
            (None, None) => assert!(inventory.0[0].root.is_some()),
            (Some(State::Problem(why)), Some(advice)) => assert!(why.contains(advice), "{why}"),
            other => panic!("{spec}: {other:?}"),
        }
    }
}

/// What is left out of the first place, and the warnings.
fn excluded_parts(objects: &Objects) -> (String, Vec<String>) {
    let places = Inventory::of(objects, &[]).0;
    let warnings = exclusions::warnings(&places, objects);
    (exclusions::within(&places[0], objects).to_string(), warnings.into_iter().collect())
}

#[test]
fn only_the_first_hundred_exclusions_count_and_one_warning_says_so() {
    for (count, expected_warnings) in [(100, 0), (101, 1), (20_000, 1)] {
        let list = (0..count).map(|number| format!("d{number}")).collect::<Vec<_>>().join(",");
        let claims = vec![typed(json!({"metadata": {"uid": "db", "annotations": {EXCLUDE: list}}}))];
        let (parts, warnings) =
            excluded_parts(&Objects { volumes: vec![volume("db")], claims, ..Objects::default() });

        assert_eq!(parts.split(", ").count(), 100);
        assert_eq!(warnings.len(), expected_warnings);
        assert!(warnings.iter().all(|warning| warning.contains("d100") && warning.contains("the first 100")));
    }
}

#[test]
fn a_claim_excludes_parts_of_its_volume_and_is_warned_of_a_malformed_pattern() {
    let claims =
        vec![typed(json!({"metadata": {"uid": "db", "annotations": {EXCLUDE: "/cache, ../a\n**/*.tmp"}}}))];
    let (parts, warnings) =
        excluded_parts(&Objects { volumes: vec![volume("db")], claims, ..Objects::default() });

    assert_eq!(parts, "**/*.tmp, cache");
    std::assert_matches!(&warnings[..], [only] if only.contains("../a"));
}

#[test]
fn a_service_excludes_by_its_projects_directory_and_is_warned_of_a_path_in_no_mount() {
    let mut service = pod(&["/srv/p/library"], json!({"compose.isopod.io/project": "shop"}));
    service.annotate(EXCLUDE, Some("./library/thumbs,/data/thumbs"));
    let namespaces = shop(json!({"compose.isopod.io/settings": r#"{"directory":"/srv/p"}"#}));
    let (parts, warnings) =
        excluded_parts(&Objects { namespaces, pods: vec![service], ..Objects::default() });

    assert_eq!(parts, "thumbs");
    std::assert_matches!(&warnings[..], [only] if only.contains("/data/thumbs"));
}

#[test]
fn a_namespace_cannot_exclude_what_another_wants_saved() {
    for (of_team, expected, warnings) in
        [("", "", 1), ("/srv/a/b", "a/b", 1), ("/srv/a", "a", 0), ("/srv", "a", 0)]
    {
        let mut pods = vec![pod(&["/srv"], Value::Null); 2];
        pods[1].edit(|pod| {
            pod.metadata = typed(json!({"namespace": "team", "annotations": {EXCLUDE: of_team}}))
        });
        let namespaces = shop(json!({INCLUDE: "/srv", EXCLUDE: "/srv/a"}));

        let (parts, said) = excluded_parts(&Objects { namespaces, pods, ..Objects::default() });
        assert_eq!((&*parts, said.len()), (expected, warnings), "{of_team}");
    }
}

#[test]
fn a_pod_cannot_exclude_what_another_wants_saved() {
    let mut pods = vec![pod(&["/srv"], Value::Null); 2];
    pods[0].annotate(EXCLUDE, Some("/srv/db,/srv/cache"));
    pods[1].annotate(EXCLUDE, Some("/srv/cache"));
    let namespaces = shop(json!({INCLUDE: "/srv"}));

    let (parts, said) = excluded_parts(&Objects { namespaces, pods, ..Objects::default() });
    assert_eq!((&*parts, said.len()), ("cache", 1));
}

#[test]
fn included_paths_are_separated_by_commas_or_lines() {
    let namespaces = shop(json!({INCLUDE: "/photos\n/music, /films,\n"}));
    let pods = vec![pod(&["/photos:ro", "/music:ro", "/films:ro"], Value::Null)];
    let objects = Objects { namespaces, pods, ..Objects::default() };

    assert_eq!(verdicts(&objects, &[]), ["save n:/films", "save n:/music", "save n:/photos"]);
}

#[test]
fn an_included_path_that_selects_nothing_is_a_warning() {
    for (entry, expected) in [
        ("/srv/photos/", None),
        ("/srv", None),
        ("/etc/app", None),
        ("/etc", Some("exact path")),
        ("/srv/fotos", Some("no mounted host path")),
        ("/srv/photos /etc/app", Some("no mounted host path")),
        ("/srv/photos/2026", Some("a part of the mount /srv/photos")),
        ("./photos", Some("not an absolute path")),
    ] {
        let mut user = pod(&["/srv/photos:ro", "/etc/app:ro"], Value::Null);
        user.annotate(INCLUDE, Some(entry));
        let objects =
            Objects { namespaces: shop(json!({INCLUDE: entry})), pods: vec![user], ..Objects::default() };
        let places = Inventory::of(&objects, &[]).0;

        for only in [None, Some("shop")] {
            let said = inclusions::warnings(&places, &objects, only);
            assert_eq!(said.len(), if expected.is_some() { 2 } else { 0 }, "{entry}: {said:?}");
            assert!(said.iter().all(|warning| warning.contains(expected.unwrap())), "{entry}: {said:?}");
        }
        assert!(inclusions::warnings(&places, &objects, Some("other")).is_empty());
    }
}
