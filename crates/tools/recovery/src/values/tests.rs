use serde_json::json;

use super::*;
use crate::object::CLAIM;
use crate::testing::{object, owned_by, typed};

fn secret(uid: &str, password: &str) -> Value {
    let mut secret = object("v1 Secret db", json!({"data": {"password": password, "user": "shop"}}));
    secret["metadata"]["uid"] = uid.into();
    secret["metadata"]["resourceVersion"] = "7".into();
    secret
}

fn with(mut object: Value, field: &str, value: &str) -> Value {
    object[field] = value.into();
    object
}

fn pod(container: Value, volume: Value) -> Value {
    let fields =
        json!({"spec": {"containers": [container], "volumes": [volume]}, "status": {"phase": "Running"}});
    owned_by(object("v1 Pod db-0", fields), &object("apps/v1 StatefulSet db", json!({})))
}

fn database() -> Value {
    let sources = json!([{"secretRef": {"name": "db", "optional": true}}, {"configMapRef": {"name": "db"}}]);
    pod(json!({"envFrom": sources}), json!({"persistentVolumeClaim": {"claimName": "data"}}))
}

fn assert_says(values: &Values, expected: &str) {
    let steps = values.steps().into_iter().map(|(verb, rest)| format!("{verb} {rest}"));
    let text = Vec::from_iter(steps.chain(values.warnings.clone()).chain(values.undo_commands())).join("\n");

    assert!(text.contains(expected) && text.is_empty() == expected.is_empty(), "{expected}: {text}");
    assert!(!text.contains("lion") && !text.contains("tiger"), "{text}");
}

#[test]
fn only_a_recreated_secret_returns_with_the_files_and_other_differences_are_named() {
    let old = || secret("old", "lion");
    let new = || secret("new", "tiger");
    let tls = |secret| with(secret, "type", "kubernetes.io/tls");
    let mut of_helm = new();
    of_helm["metadata"]["annotations"]["meta.helm.sh/release-name"] = "shop".into();
    let settings = |secret| with(secret, "kind", "ConfigMap");

    for (saved, present, claim, replaced, expected) in [
        (old(), new(), "data", 1, "undo -n shop secret/db --values-from db-replaced-7"),
        (old(), new(), "data", 1, "restart pod/db-0"),
        (old(), of_helm, "data", 1, "If a helm rollback restores those values"),
        (old(), new(), "other", 0, "other files may need them"),
        (old(), secret("new", "lion"), "data", 0, ""),
        (old(), secret("old", "tiger"), "data", 0, "changed since. For the saved values, run: remedy"),
        (old(), owned_by(new(), &database()), "data", 0, "a controller owns it"),
        (old(), tls(new()), "data", 0, "another type"),
        (tls(old()), tls(new()), "data", 0, ""),
        (settings(old()), settings(new()), "data", 0, "configmap/db differs"),
        (with(old(), "data", "withheld"), new(), "data", 0, "not available"),
    ] {
        let live = Live { objects: vec![present], pods: vec![typed(database())], ..Live::default() };
        let files = Returning { claims: [Id::new(CLAIM, "shop", claim)].into(), ..Returning::default() };

        let mut values = Values::default();
        values.compare(&[saved, database()], &live, &files, |_| "remedy".into());
        assert_says(&values, expected);
        assert_eq!(values.replaced(), replaced, "{expected}");
    }
}

#[test]
fn a_clients_secret_follows_only_if_it_has_both_passwords() {
    let with_value = |text: &str| secret("", &BASE64_STANDARD.encode(text));
    let [old, new] = ["lion", "tiger"].map(with_value);
    let server = Versions { saved: &old, live: &new };

    for (saved, live, follows) in [
        ("lion", "tiger", true),
        ("postgres://shop:lion@db", "postgres://shop:tiger@db", true),
        ("cat", "tiger", false),
        ("lion", "lion", false),
        ("cat", "dog", false),
    ] {
        let client = Versions { saved: &with_value(saved), live: &with_value(live) };
        assert_eq!(client.follows(server), follows, "{saved} to {live}");
    }
    assert!(!server.follows(Versions { saved: &old, live: &old }));
}

#[test]
fn replacing_a_projects_values_ends_with_a_reminder_of_its_files() {
    for is_of_project in [true, false] {
        let mut present = secret("new", "tiger");
        if is_of_project {
            present["metadata"]["labels"]["compose.isopod.io/project"] = "shop".into();
        }

        let mut values = Values::default();
        values.replace(&secret("old", "lion"), &present, &Live::default());
        assert_eq!(values.undo_commands().last().unwrap().contains(".env"), is_of_project);
    }
}

#[test]
fn a_repeated_command_restarts_only_the_pods_that_the_copy_lists() {
    for (readers, expected) in
        [("a,db-0", "restart pod/db-0"), ("db-0", "--values-from db-replaced-3"), ("a", "")]
    {
        let annotations =
            json!({"isopod.io/replaced-values-of": "db", "isopod.io/replaced-values-readers": readers});
        let fields = json!({"metadata": {"annotations": annotations}, "data": {"password": "tiger"}});
        let objects = vec![secret("new", "lion"), object("v1 Secret db-replaced-3", fields)];
        let live = Live { objects, pods: vec![typed(database())], ..Live::default() };

        let mut values = Values::default();
        values.compare(&[secret("old", "lion"), database()], &live, &Returning::default(), |_| String::new());
        assert_says(&values, expected);
    }
}

#[test]
fn pods_restart_only_for_a_change_that_they_would_not_notice() {
    let variable = |key: &str| {
        pod(json!({"env": [{"valueFrom": {"secretKeyRef": {"name": "db", "key": key}}}]}), json!({}))
    };
    let mount = |part: &str| {
        pod(
            json!({"volumeMounts": [{"name": "v", "subPath": part}]}),
            json!({"name": "v", "secret": {"secretName": "db"}}),
        )
    };
    let mut waiting = database();
    waiting["status"]["phase"] = "Pending".into();

    for (pod, expected) in [
        (database(), "restart"),
        (variable("password"), "restart"),
        (variable("user"), ""),
        (mount("password"), "restart"),
        (mount(""), ""),
        (waiting, ""),
        (
            pod(json!({"envFrom": [{"secretRef": {"name": "db"}}]}), json!({"emptyDir": {}})),
            "erases its emptyDir",
        ),
        (owned_by(database(), &object("batch/v1 Job import", json!({}))), "until you replace it"),
    ] {
        let live = Live { pods: vec![typed(pod)], ..Live::default() };

        let mut values = Values::default();
        values.refresh(&secret("old", "lion"), Some(&secret("old", "tiger")), &live);
        assert_says(&values, expected);
    }
}

#[test]
fn the_histories_of_two_helm_installations_are_not_merged() {
    let record = |release: &str, version: u32, content: &str| {
        let fields = json!({"type": "helm.sh/release.v1", "metadata": {"labels": {"name": release}}, "data": {"release": content}});
        object(&format!("v1 Secret {release}.v{version}"), fields)
    };

    for (present, returning) in [
        (record("db", 1, "new"), 0),
        (record("db", 3, "c"), 0),
        (record("web", 1, "new"), 2),
        (record("db", 1, "a"), 2),
    ] {
        let mut saved = vec![record("db", 1, "a"), record("db", 2, "b")];
        let notes = crate::helm::omit_installed_releases(&mut saved, &[present]);
        assert_eq!((saved.len(), notes.len()), (returning, usize::from(returning == 0)));
    }
}

#[test]
fn files_from_the_trash_point_to_a_copy_with_other_values() {
    for (password, workload, expected) in
        [("tiger", database(), 1), ("lion", database(), 0), ("tiger", json!({}), 0)]
    {
        let mut copy = secret("copy", password);
        copy["metadata"]["name"] = "db-replaced-3".into();
        copy["metadata"]["annotations"] = json!({COPY_OF: "db"});

        let live = Live { objects: vec![secret("new", "lion"), copy], ..Live::default() };
        assert_eq!(live.other_values(&[workload]).len(), expected);
    }
}
