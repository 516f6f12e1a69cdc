//! Projects as `compose config --format json` prints them.

use super::*;
use crate::model::{File, Image, Settings};
use crate::names::REVISION;

fn plan_with(mut services: Value, facts: &Facts) -> Plan {
    for service in services.as_object_mut().unwrap().values_mut() {
        let keys = service.as_object_mut().unwrap();
        keys.entry("image").or_insert(json!("app"));
        keys.entry("networks").or_insert(json!({"default": null}));
    }
    let project = json!({"name": "shop", "services": services,
        "networks": {"default": {"name": "shop_default", "ipam": {}}, "back": {"name": "shop_back", "internal": true}},
        "volumes": {"db_data": {"name": "shop_db_data"}, "db-data": {"name": "shop_db-data"},
            "media": {"name": "media"}}});
    convert(&project, facts)
}

fn plan(services: Value) -> Plan {
    plan_with(services, &Facts::default())
}

fn find<'a>(plan: &'a Plan, wanted: &str) -> &'a Value {
    plan.objects().find(|object| id(object) == wanted).expect(wanted)
}

fn pod(plan: &Plan) -> &Value {
    plan.units[0].workload.at("spec.template.spec")
}

fn refusals(plan: &Plan) -> Vec<String> {
    let refusals = plan.findings.iter().filter(|finding| finding.is_refusal);
    refusals.map(|finding| format!("{}: {}", finding.owner, finding.key)).collect()
}

fn volume(source: &str, target: &str) -> Value {
    json!({"type": "volume", "source": source, "target": target, "volume": {}})
}

#[test]
fn keys_become_fields_of_the_container() {
    for (service, path, want) in [
        (json!({"command": ["$A", "$(A) $$"]}), "args", json!(["$A", "$$(A) $$$$"])),
        (json!({"entrypoint": [], "command": ["x"]}), "command", json!(["x"])),
        (json!({"environment": {"a:b": "$(A)"}}), "env", json!([{"name": "a:b", "value": "$$(A)"}])),
        (json!({"user": "root:5"}), "securityContext.runAsGroup", json!(5)),
        (json!({"cap_add": ["cap_net_admin"]}), "securityContext.capabilities.add", json!(["NET_ADMIN"])),
        (json!({"cpus": 0.5}), "resources", json!({"limits": {"cpu": "500m"}, "requests": {"cpu": "0"}})),
        (json!({"mem_limit": "1073741824"}), "resources.limits.memory", json!("1073741824")),
        (
            json!({"healthcheck": {"test": ["CMD", "x"], "timeout": "500ms"}}),
            "readinessProbe.timeoutSeconds",
            json!(1),
        ),
        (json!({"healthcheck": {"test": ["CMD", "x"]}}), "startupProbe.failureThreshold", json!(i32::MAX)),
        (json!({"healthcheck": {"test": ["NONE"]}}), "readinessProbe", Value::Null),
        (json!({"build": {"context": "/x"}}), "image", json!("docker.io/library/app")),
    ] {
        let plan = plan(json!({"web": service}));
        assert_eq!(pod(&plan)["containers"][0].at(path), &want, "{service}");
        assert!(plan.findings.is_empty(), "{:?}", plan.findings);
    }
}

#[test]
fn what_cannot_be_honoured_is_named_with_its_service() {
    for (service, key) in [
        (json!({"from_the_future": 1}), "from_the_future"),
        (json!({"networks": {"default": {"ipv4_address": "10.0.0.2"}}}), "networks.ipv4_address"),
        (json!({"deploy": {"resources": {"limits": {"pids": 5}}}}), "deploy.resources.limits.pids"),
        (json!({"post_start": [{"command": ["x"], "user": "root"}]}), "post_start.user"),
        (json!({"network_mode": "service:vpn"}), "network_mode"),
        (json!({"devices": [{"source": "/dev/fuse"}]}), "devices"),
        (json!({"sysctls": {"vm.swappiness": "1"}}), "sysctls"),
        (json!({"network_mode": "host", "sysctls": {"net.ipv4.ip_forward": "1"}}), "sysctls"),
        (json!({"user": "nobody"}), "user"),
        (json!({"ports": [{"target": 80, "host_ip": "127.0.0.1"}]}), "ports"),
        (json!({"scale": 2, "ports": [{"target": 80, "published": "80"}]}), "ports"),
    ] {
        assert_eq!(refusals(&plan(json!({"web": service}))), [format!("service web: {key}")]);
    }
}

#[test]
fn a_volume_that_other_projects_may_name_gets_a_note() {
    let plan = plan(json!({"web": {"volumes": [volume("media", "/a"), volume("db_data", "/b")]}}));
    let notes: Vec<&str> = plan.findings.iter().map(|finding| finding.text.as_str()).collect();

    assert!(matches!(notes[..], [note] if note.starts_with("other projects that name media")), "{notes:?}");
    assert!(refusals(&plan).is_empty());
}

#[test]
fn scripts_run_once_and_writers_never_overlap() {
    for (service, kind) in [
        (json!({}), "Deployment"),
        (json!({"command": ["--flag"]}), "Deployment"),
        (json!({"command": ["serve"], "expose": ["80"]}), "Deployment"),
        (json!({"command": ["work"], "restart": "always"}), "Deployment"),
        (json!({"command": ["migrate"]}), "Job"),
        (json!({"command": ["migrate"], "healthcheck": {"test": ["NONE"]}}), "Job"),
        (json!({"restart": "no"}), "Job"),
        (json!({"restart": "on-failure:3"}), "Job"),
        (json!({"volumes": [volume("db_data", "/data")]}), "StatefulSet"),
        (json!({"volumes": [{"type": "bind", "source": "/x", "target": "/x"}]}), "StatefulSet"),
    ] {
        assert_eq!(plan(json!({"a": service})).units[0].workload["kind"], kind, "{service}");
    }

    let awaited =
        plan(json!({"a": {}, "b": {"depends_on": {"a": {"condition": "service_completed_successfully"}}}}));
    assert_eq!(find(&awaited, "job/a")["spec"]["backoffLimit"], 0);
}

#[test]
fn the_environment_is_kept_exactly_and_its_change_restarts_only_its_service() {
    let printed = crate::source::parse(r#"{"A": "$$$$ $$(B)\n", "UNSET": null}"#).unwrap();
    let before = plan(json!({"a": {"environment": printed}, "b": {}}));
    let after = plan(json!({"a": {"environment": {"A": ""}}, "b": {}}));
    let revision =
        |plan: &Plan| plan.units[0].workload.at("spec.template.metadata.annotations")[REVISION].clone();

    assert_eq!(find(&before, "secret/a.environment")["stringData"], json!({"A": "$$ $(B)\n"}));
    assert_ne!(revision(&before), revision(&after));
    assert_eq!(before.units[1].workload, after.units[1].workload);
}

#[test]
fn every_name_resolves_and_none_is_shared() {
    let named = plan(json!({"My_DB": {"container_name": "sql"}, "web": {"links": ["My_DB:db.lan"]}}));
    let annotations = find(&named, "service/my-db").at("metadata.annotations");
    assert_eq!(annotations["isopod.io/dns-aliases"], "db.lan,my_db,shop-my_db-1");
    assert_eq!(find(&named, "service/sql")["spec"], find(&named, "service/my-db")["spec"]);

    assert!(refusals(&plan(json!({"a_b": {}, "a-b": {}}))).contains(&"service/a-b: name".into()));
    let volumes = plan(json!({"a": {"volumes": [volume("db_data", "/a"), volume("db-data", "/b")]}}));
    assert_eq!(refusals(&volumes), ["persistentvolumeclaim/db-data: name"]);
}

#[test]
fn private_ports_and_internal_networks_stay_closed() {
    let ports =
        json!([{"target": 1, "published": "1", "host_ip": "127.0.0.1"}, {"target": 2, "published": "2"}]);
    let plan = plan(json!({"a": {"ports": ports}, "b": {"ports": ports, "networks": {"back": null}}}));

    assert_eq!(pod(&plan)["containers"][0]["ports"][0]["hostIP"], "127.0.0.1");
    assert_eq!(
        find(&plan, "networkpolicy/a")["spec"]["ingress"][1]["ports"],
        json!([{"port": 2, "protocol": "TCP"}])
    );
    assert_eq!(find(&plan, "networkpolicy/b")["spec"]["policyTypes"], json!(["Ingress", "Egress"]));
    assert!(!find(&plan, "deployment/b").to_string().contains("hostPort"));
}

#[test]
fn stored_settings_give_the_same_claims_user_and_site() {
    let stored = r#"{"project":"shop","node":"one","sites":[{"service":"db","port":null,"host":"a.lan"}],
        "images":{"app":{"id":"sha256:1","program":"x","volumes":["/data/","/logs"],"ports":["81/tcp"],
        "healthcheck":{"test":["CMD","check"],"interval":"2000000000ns"},"users":{"sql":70},"groups":{}}}}"#;
    let facts = Facts { settings: serde_json::from_str::<Settings>(stored).unwrap(), ..Facts::default() };
    let services = json!({"db": {"user": "sql", "volumes": [volume("db_data", "/data")]}, "dump": {"volumes_from": ["db"]}});
    let plan = plan_with(services, &facts);

    let claims: Vec<&str> = plan.claims.iter().map(|claim| claim.object.text("metadata.name")).collect();
    assert_eq!(claims, ["db-data", "db-c06682b718"]);
    assert_eq!(pod(&plan)["containers"][0]["securityContext"]["runAsUser"], 70);
    assert_eq!(pod(&plan)["containers"][0]["readinessProbe"]["periodSeconds"], 2);
    assert!(find(&plan, "ingress/a.lan").to_string().contains(r#""number":81"#));
}

#[test]
fn a_new_image_or_secret_changes_the_pod() {
    let workload = |image: &str, secret: &str| {
        let mut facts = Facts::default();
        facts.settings.images.insert("app".into(), Image { id: image.into(), ..Image::default() });
        facts.files.insert("secrets.key".into(), File { bytes: secret.into(), mode: 0o444, uid: 0, gid: 0 });
        plan_with(json!({"a": {"secrets": [{"source": "key"}]}}), &facts).units.remove(0).workload
    };
    assert_ne!(workload("1", "a"), workload("2", "a"));
    assert_ne!(workload("1", "a"), workload("1", "b"));
}

#[test]
fn a_service_runs_its_pinned_image_and_a_new_pin_repeats_no_script() {
    let services =
        json!({"a": {"restart": "no", "volumes": [{"type": "volume", "source": "media", "target": "/m"}]}});
    let mut facts = Facts::default();
    facts.settings.pins.insert("app".into(), "app@sha256:1".into());
    let pinned = plan_with(services.clone(), &facts);

    let containers = pod(&pinned).list("initContainers").iter().chain(pod(&pinned).list("containers"));
    let images: Vec<&str> = containers.map(|container| container.text("image")).collect();
    assert_eq!(images, [compose_init::IMAGE, "app@sha256:1", "app@sha256:1"]);

    let revision =
        |plan: &Plan| plan.units[0].workload.at("spec.template.metadata.annotations")[REVISION].clone();
    assert_eq!(revision(&pinned), revision(&plan(services)));
}
