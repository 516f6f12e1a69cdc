//! Tags that the owner raises, with Compose and with a wrapped command. Each version migrates the data at its start.

use serde_json::json;

use crate::cluster::Cluster;
use crate::compose_lab;
use crate::lab::{Lab, until_true};

const PAGE: &str = "#!/bin/sh\necho Content-Type: text/plain; echo; echo $(cat /version /data/schema)\n";
const MIGRATES: &str =
    "#!/bin/sh\ncd /data; [ $(cat schema || echo 0) -ge $(cat /version) ] || cp /version schema\n";

pub fn are_undone_with_their_data(cluster: &Cluster) {
    let lab = Lab::start(cluster);
    for version in ["1", "2"] {
        lab.push(version, version, &format!("{MIGRATES}exec httpd -f -h /www\n"), PAGE);
    }
    lab.push("3", "3", &format!("{MIGRATES}exit 1\n"), PAGE);

    compose_up_saves_first_and_refuses_a_lower_tag(&lab);
    a_service_that_never_restarts_returns_with_its_data_after_a_down(&lab);
    a_wrapped_command_is_undone_if_its_image_fails_or_is_older(&lab);
}

fn compose_up_saves_first_and_refuses_a_lower_tag(lab: &Lab<'_>) {
    let up = |tag: &str| {
        let project = json!({"name": "blog", "networks": {"default": {"name": "blog_default"}},
            "volumes": {"data": {"name": "blog_data"}}, "services": {"web": {
            "image": format!("registry.test/busybox:{tag}"), "command": ["/start"], "restart": "always",
            "stop_grace_period": "1s", "networks": {"default": null}, "ports": [{"target": 80, "published": "8081"}],
            "volumes": [{"type": "volume", "source": "data", "target": "/data"}]}}});
        compose_lab::run(lab.cluster, &project, &["up"])
    };
    up("1").unwrap();
    up("2").unwrap();
    assert_eq!(lab.page(8081), "2 2");

    let refusal = up("1").unwrap_err();
    assert!(refusal.contains("isopod undo") && refusal.contains("--keep-data"), "{refusal}");
    assert_eq!(lab.page(8081), "2 2");

    lab.program(crate::sandbox::isopod(), "undo blog --yes").unwrap();
    assert_eq!(lab.page(8081), "1 1");
}

fn a_service_that_never_restarts_returns_with_its_data_after_a_down(lab: &Lab<'_>) {
    let compose = |tag: &str, command: &str| {
        let project = json!({"name": "once", "networks": {"default": {"name": "once_default"}},
            "volumes": {"data": {"name": "once_data"}}, "services": {"web": {
            "image": format!("registry.test/busybox:{tag}"), "command": ["/start"],
            "stop_grace_period": "1s", "networks": {"default": null}, "ports": [{"target": 80, "published": "8082"}],
            "volumes": [{"type": "volume", "source": "data", "target": "/data"}]}}});
        compose_lab::run(lab.cluster, &project, &[command])
    };
    let follow_advice = || {
        let refusal = compose("1", "up").unwrap_err();
        let undo = refusal.lines().find_map(|line| line.split_once("run: isopod ")).expect(&refusal).1;
        lab.program(crate::sandbox::isopod(), &format!("{undo} --yes")).unwrap();
        until_true("the earlier page", || lab.page(8082) == "1 1");
    };

    compose("1", "up").unwrap();
    compose("2", "up").unwrap();
    follow_advice();

    for command in ["down", "up", "down"] {
        compose("2", command).unwrap();
    }
    follow_advice();
}

fn a_wrapped_command_is_undone_if_its_image_fails_or_is_older(lab: &Lab<'_>) {
    let labels = json!({"app": "wiki"});
    let container = json!({"name": "main", "image": "registry.test/busybox:1", "command": ["/start"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let pod = json!({"containers": [container], "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "wiki"}}]});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let service = json!({"type": "NodePort", "selector": labels, "ports": [{"port": 80, "nodePort": 30080}]});
    let deployment = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});

    for (version, kind, spec) in [
        ("v1", "PersistentVolumeClaim", claim),
        ("v1", "Service", service),
        ("apps/v1", "Deployment", deployment),
    ] {
        let object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "wiki"}, "spec": spec});
        lab.cluster.apply(&object.to_string());
    }
    until_true("the first page", || lab.page(30080) == "1 1");

    let set_tag = |tag: &str, flags: &str| {
        let set = format!("kubectl set image deployment/wiki main=registry.test/busybox:{tag}");
        lab.program(crate::sandbox::isopod(), &format!("update wiki --yes --watch 2s {flags} -- {set}"))
    };
    set_tag("2", "").unwrap();
    assert_eq!(lab.page(30080), "2 2");

    assert!(set_tag("1", "").unwrap_err().contains("is older than"));
    assert_eq!(lab.page(30080), "2 2");

    let typo = r#"kubectl patch service wiki -p {"spec":{"selector":{"app":"typo"}}}"#;
    let broken =
        lab.program(crate::sandbox::isopod(), &format!("update wiki --yes --wait-timeout 10s -- {typo}"));
    assert!(broken.unwrap_err().contains("the update was undone"));
    assert_eq!(lab.page(30080), "2 2");

    assert!(set_tag("3", "--wait-timeout 30s").unwrap_err().contains("the update was undone"));
    assert_eq!(lab.page(30080), "2 2");
}
