use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cluster_settings::formats::manifest;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use two_servers::TwoServers;

use crate::apply::{Kinds, apply};
use crate::directory::{Wanted, objects, read};
use crate::may_enable_charts;
use crate::prune::{ClaimOwners, may_prune, stale};
use crate::record::{Applied, RECORD};
use crate::refusal::{for_the_log, for_the_status};
use crate::sync::apply_all;

fn in_file(file: impl AsRef<Path>, text: &str) -> Vec<(Applied, Value)> {
    objects(file.as_ref(), manifest::read(text.as_bytes()).unwrap()).collect()
}

const TWO: &str = "# both\n---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n---\r\n---\napiVersion: v1\nkind: List\n\
                   items:\n- apiVersion: apps/v1\n  kind: Deployment\n  metadata: {name: b, namespace: other}\n";

#[test]
fn the_value_of_a_rejected_secret_stays_out_of_the_log() {
    let logged = |kind, code: u16, message: &str| {
        let status = apimachinery::object::typed(&json!({"code": code, "message": message})).unwrap();
        format!("{:#}", for_the_log(kind, kube::Error::Api(status)))
    };

    for code in [400, 403, 422, 500] {
        assert!(!logged("Secret", code, "expected string, got 987654321").contains("987654321"));
        assert!(logged("ConfigMap", code, "expected string, got 987654321").contains("987654321"));
    }
    assert!(logged("Secret", 404, "namespace shop not found").contains("shop"));
}

#[test]
fn a_rejected_value_of_any_kind_stays_out_of_the_status() {
    let status = apimachinery::object::typed(&json!({"code": 422, "message": "got 987654321"})).unwrap();
    let shown = for_the_status(&for_the_log("Deployment", kube::Error::Api(status)));
    assert!(shown.contains("422") && !shown.contains("987654321"), "{shown}");
}

#[tokio::test]
async fn a_saved_object_is_applied_whether_or_not_it_exists() {
    let servers = TwoServers::start().await;
    let admin = &servers.admin;
    let saved = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": "1"}, "metadata": {
        "name": "saved", "namespace": "default", "uid": "of-another-cluster", "resourceVersion": "1",
        "creationTimestamp": "2020-01-01T00:00:00Z", "managedFields": [{"manager": "kubectl", "operation": "Update"}]}});
    let object = Applied::of(Path::new("saved.yaml"), 1, &saved);

    let created = apply(admin, &mut Kinds::new(), &object, &saved).await.unwrap();
    let updated = apply(admin, &mut Kinds::new(), &object, &saved).await.unwrap();

    assert_eq!(created, updated);
    assert_ne!(created.as_deref(), Some("of-another-cluster"));
}

#[tokio::test]
async fn a_misspelt_kind_or_version_is_named_in_plain_words() {
    let servers = TwoServers::start().await;
    for (version, kind) in [("apps/v1", "Deploymnet"), ("app/v1", "Deployment"), ("v1", "configmap")] {
        let value = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "web"}});
        let object = Applied::of(Path::new("web.yaml"), 1, &value);

        let error = apply(&servers.admin, &mut Kinds::new(), &object, &value).await.unwrap_err();
        let shown = for_the_status(&error);
        assert!(shown.starts_with(&format!("the cluster has no kind {kind} in {version}.")), "{shown}");
    }
}

#[test]
fn a_file_has_any_number_of_objects() {
    let names: Vec<String> =
        in_file("f", TWO).iter().map(|(o, _)| format!("{}/{}/{}", o.kind, o.namespace, o.name)).collect();
    assert_eq!(names, ["ConfigMap//a", "Deployment/other/b"]);
    assert!(in_file("f", "\u{feff}# nothing\n").is_empty());
}

#[test]
fn only_objects_that_no_file_holds_any_more_are_stale() {
    let recorded: Vec<Applied> = in_file("old", TWO).into_iter().map(|(object, _)| object).collect();
    let stale =
        |wanted: &Wanted| -> Vec<String> { stale(&recorded, wanted).into_iter().map(|o| o.name).collect() };
    assert_eq!(stale(&Wanted::default()), ["a", "b"]);
    let unread = Wanted { unread: BTreeSet::from([PathBuf::from("old")]), ..Wanted::default() };
    assert_eq!(stale(&unread), [""; 0]);
    // Moved to another file, and written with its namespace.
    let moved = in_file("new", "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a, namespace: default}\n");
    assert_eq!(stale(&Wanted { objects: moved, ..Wanted::default() }), ["b"]);
}

#[test]
fn directories_are_read_recursively() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    std::fs::create_dir(path.join("more")).unwrap();
    let config_map = |name: &str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n");
    for (file, text) in [
        ("a.yaml", config_map("a")),
        ("more/b.YML", config_map("b")),
        ("c.yaml", "kind: [\n".to_owned()),
        ("d.yaml", config_map("d")),
        ("d.yaml.skip", String::new()),
        (".e.yaml", config_map("e")),
        ("f.yaml~", config_map("f")),
        ("z.json", r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "z"}}"#.to_owned()),
    ] {
        std::fs::write(path.join(file), text).unwrap();
    }
    let wanted = read(path).unwrap();
    let names: Vec<&str> = wanted.objects.iter().map(|(object, _)| object.name.as_str()).collect();
    assert_eq!(names, ["z", "a", "b"]);
    assert_eq!(wanted.unread, BTreeSet::from([path.join("d.yaml")]));
    assert!(wanted.unreadable[0].contains("c.yaml: line 1: "), "{:?}", wanted.unreadable);
    assert!(read(&path.join("none")).is_err());
}

#[test]
fn a_file_that_is_emptied_or_renamed_and_broken_prunes_nothing() {
    for (files, pruned) in [
        (&[][..], 2),
        (&[("old.yaml", "# on purpose\n")], 2),
        (&[("old.yaml", "")], 0),
        (&[("new.yaml", TWO)], 0),
        (&[("new.yaml", "kind: [\n")], 0),
        (&[("new.yaml", TWO), ("new.yaml.skip", "")], 0),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let old = in_file(directory.path().join("old.yaml"), TWO);
        let recorded: Vec<Applied> = old.into_iter().map(|(object, _)| object).collect();
        for (name, text) in files {
            std::fs::write(directory.path().join(name), text).unwrap();
        }
        assert_eq!(stale(&recorded, &read(directory.path()).unwrap()).len(), pruned, "{files:?}");
    }
}

#[test]
fn a_dangling_link_is_reported_and_prunes_nothing() {
    for name in ["file.yaml", "directory"] {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("gone", directory.path().join(name)).unwrap();

        let wanted = read(directory.path()).unwrap();
        assert!(wanted.unreadable[0].contains("(a link to gone)"), "{name}");
        assert!(stale(&[Applied::default()], &wanted).is_empty(), "{name}");
    }
}

#[test]
fn a_chart_that_an_earlier_release_only_logged_does_not_enable_charts() {
    for (api_version, want) in [("helm.cattle.io/v1", false), ("apps/v1", true)] {
        let recorded = Applied { api_version: api_version.into(), ..Applied::default() };
        assert_eq!(may_enable_charts(&[recorded]), want, "{api_version}");
    }
}

#[test]
fn objects_that_hold_data_are_pruned_only_if_they_opt_in() {
    for kind in
        ["PersistentVolumeClaim", "PersistentVolume", "Namespace", "CustomResourceDefinition", "HelmChart"]
    {
        assert!(!may_prune(kind, None) && may_prune(kind, Some("true")), "{kind}");
    }
    assert!(may_prune("ConfigMap", None) && !may_prune("ConfigMap", Some("false")));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_is_pruned_only_when_no_server_has_it() {
    let servers = TwoServers::start().await;
    // Gives a server's file this content. Returns whether that was carried out, and whether the object exists.
    let sync = async |server: usize, text: &str| {
        let [directory, record] = ["manifests", RECORD].map(|name| servers.data_dir(server).join(name));
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("a.yaml"), text).unwrap();
        let (admin, claims) = (&servers.admin, &servers.claims[server]);
        let complete =
            apply_all(admin, claims, &directory, &record, read(&directory).unwrap(), &mut Vec::new()).await;
        let maps = admin.namespaced::<ConfigMap>("default");
        (complete.unwrap(), maps.get_opt("a").await.unwrap().is_some())
    };
    let (with, without) = ("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n", "# gone\n");
    assert_eq!(sync(0, with).await, (true, true));
    assert_eq!(sync(0, without).await, (false, true), "the other has not said what it has");
    assert_eq!(sync(1, with).await, (true, true));
    assert_eq!(sync(0, without).await, (true, true));
    assert_eq!(sync(1, without).await, (true, false));
}

/// Has a server apply a ConfigMap with this `data`, and returns the values that the cluster then has.
async fn sync_data(servers: &TwoServers, server: usize, data: &str) -> String {
    let [directory, record] = ["manifests", RECORD].map(|name| servers.data_dir(server).join(name));
    let text = format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a}}\ndata: {{{data}}}\n");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("a.yaml"), text).unwrap();

    let wanted = read(&directory).unwrap();
    assert!(
        apply_all(&servers.admin, &servers.claims[server], &directory, &record, wanted, &mut Vec::new())
            .await
            .unwrap()
    );
    let map = servers.admin.namespaced::<ConfigMap>("default").get("a").await.unwrap();
    map.data.unwrap().into_values().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unchanged_copy_does_not_undo_an_edit_on_another_server() {
    let servers = TwoServers::start().await;
    for (server, data, want) in [
        (0, "v: old", "old"),
        (1, "v: old", "old"),
        (0, "v: new", "new"),
        (1, "v: old", "new"),
        (1, "v: newer", "newer"),
        (0, "v: new", "newer"),
        (0, "v: old", "old"),
        (1, "v: old", "old"),
    ] {
        assert_eq!(sync_data(&servers, server, data).await, want, "{server} {data}");
    }

    let maps = servers.admin.namespaced::<ConfigMap>("default");
    maps.delete("a", &DeleteParams::default()).await.unwrap();
    assert_eq!(sync_data(&servers, 0, "v: old").await, "old", "an equal copy is still applied");

    let without_editions = r#"[{"apiVersion": "v1", "kind": "ConfigMap", "name": "a", "uid": "1"}]"#;
    std::fs::write(servers.data_dir(0).join(RECORD), without_editions).unwrap();
    assert_eq!(sync_data(&servers, 0, "v: ancient").await, "old");

    servers.claims[0].keyring.leave_out("b").await.unwrap();
    assert_eq!(sync_data(&servers, 0, "v: ancient").await, "old", "an edit outlasts its server");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_line_that_k3s_applied_can_be_removed() {
    let servers = TwoServers::start().await;
    let map = apimachinery::object::typed(&json!({"metadata": {"name": "a"}, "data": {"a": "A", "b": "B"}}))
        .unwrap();
    let as_k3s = PostParams { field_manager: Some("deploy@one".into()), dry_run: false };
    servers.admin.namespaced::<ConfigMap>("default").create(&as_k3s, &map).await.unwrap();

    assert_eq!(sync_data(&servers, 0, "a: A, b: B").await, "AB");
    assert_eq!(sync_data(&servers, 0, "a: A").await, "A");
}

#[test]
fn the_owner_of_a_claim_holds_data_also_through_a_stateful_set() {
    let owned = |uid: &str, owner: &str| -> kube::api::ObjectMeta {
        let owner = serde_json::json!({"apiVersion": "example.org/v1", "kind": "Database", "name": "db", "uid": owner});
        serde_json::from_value(serde_json::json!({"uid": uid, "ownerReferences": [owner]})).unwrap()
    };
    let claims = [owned("first", "database"), owned("second", "set")];
    let stateful_sets = [owned("set", "broker"), owned("stateless", "cache")];

    for (uid, holds_data) in [("database", true), ("broker", true), ("cache", false), ("other", false)] {
        assert_eq!(ClaimOwners::new(&claims, &stateful_sets).contains(uid), holds_data, "{uid}");
    }
}

async fn api_of(servers: &TwoServers, value: &Value) -> client::Api<DynamicObject> {
    let object = Applied::of(Path::new("app.yaml"), 1, value);
    crate::apply::api(&servers.admin, &mut Kinds::new(), &object).await.unwrap()
}

/// Applies a manifest, and returns the object that the cluster then has.
async fn applied(servers: &TwoServers, value: &Value) -> Value {
    let object = Applied::of(Path::new("app.yaml"), 1, value);
    apply(&servers.admin, &mut Kinds::new(), &object, value).await.unwrap();
    json!(api_of(servers, value).await.get(&object.name).await.unwrap())
}

fn workload(kind: &str) -> Value {
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "web"}, "spec": {
        "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "a:1"}]}}}})
}

#[tokio::test]
async fn a_key_that_leaves_string_data_leaves_the_secret_and_other_managers_keep_their_keys() {
    let servers = TwoServers::start().await;
    let secret = |keys: Value| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "stringData": keys});
    let first = secret(json!({"staff": "a", "guest.txt": "b", "taken": "c", "rotated": "c"}));
    applied(&servers, &first).await;

    let api = api_of(&servers, &first).await;
    let of_other = Patch::Apply(secret(json!({"taken": "d", "other": "d"})));
    api.patch("s", &PatchParams::apply("other").force(), &of_other).await.unwrap();
    api.patch("s", &PatchParams::default(), &Patch::Merge(json!({"data": {"rotated": "ZA=="}})))
        .await
        .unwrap();

    let live = applied(&servers, &secret(json!({"staff": "c"}))).await;
    assert_eq!(live["data"], json!({"staff": "Yw==", "taken": "ZA==", "other": "ZA==", "rotated": "ZA=="}));

    let live =
        applied(&servers, &json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}})).await;
    assert_eq!(live["data"], json!({"taken": "ZA==", "other": "ZA==", "rotated": "ZA=="}));
}

#[tokio::test]
async fn an_account_follows_the_manifest_under_both_of_its_names() {
    let servers = TwoServers::start().await;
    for field in ["serviceAccountName", "serviceAccount"] {
        for account in [Some("admin"), Some("reader"), None] {
            let mut manifest = workload("Deployment");
            if let Some(account) = account {
                manifest["spec"]["template"]["spec"][field] = json!(account);
            }

            let live = applied(&servers, &manifest).await;
            let spec = &live["spec"]["template"]["spec"];
            assert_eq!([spec["serviceAccountName"].as_str(), spec["serviceAccount"].as_str()], [account; 2]);
        }
    }
}

#[tokio::test]
async fn a_workload_changes_from_the_default_strategy_to_another_and_back() {
    let servers = TwoServers::start().await;
    for (kind, field, other) in [
        ("Deployment", "strategy", "Recreate"),
        ("StatefulSet", "updateStrategy", "OnDelete"),
        ("DaemonSet", "updateStrategy", "OnDelete"),
    ] {
        let mut changed = workload(kind);
        changed["spec"][field] = json!({"type": other});

        let default = applied(&servers, &workload(kind)).await["spec"][field].clone();
        assert_eq!(applied(&servers, &changed).await["spec"][field], json!({"type": other}), "{kind}");
        assert_eq!(applied(&servers, &workload(kind)).await["spec"][field], default, "{kind}");
    }
}

#[tokio::test]
async fn a_manifest_changes_the_strategy_of_a_deployment_that_somebody_else_has_created() {
    let servers = TwoServers::start().await;
    let mut manifest = workload("Deployment");
    let object = apimachinery::object::typed(&manifest).unwrap();
    api_of(&servers, &manifest).await.create(&PostParams::default(), &object).await.unwrap();

    manifest["spec"]["strategy"] = json!({"type": "Recreate"});
    assert_eq!(applied(&servers, &manifest).await["spec"]["strategy"], json!({"type": "Recreate"}));
}
