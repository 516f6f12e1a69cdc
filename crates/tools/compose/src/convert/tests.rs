//! Projects as `compose config --format json` prints them.

use api::value::Read;
use apimachinery::codec::{Strictness, normalize};
use serde_json::Value;

use super::*;
use crate::model::{File, Image, KnownVolume, Settings};
use crate::names::REVISION_IMAGE;
use crate::object::revision;

fn plan_with(mut services: Value, facts: &Facts) -> Plan {
    for service in services.as_object_mut().unwrap().values_mut() {
        let keys = service.as_object_mut().unwrap();
        keys.entry("image").or_insert(json!("app"));
        keys.entry("networks").or_insert(json!({"default": null}));
    }
    let project = json!({"name": "shop", "services": services,
        "networks": {"default": {"name": "shop_default", "ipam": {}}, "back": {"name": "shop_back", "internal": true}},
        "volumes": {"db_data": {"name": "shop_db_data"}, "db-data": {"name": "shop_db-data"},
            "media": {"name": "media"}, "pages": {"name": "wiki_pages", "external": true},
            "nas": {"name": "shop_nas", "driver_opts": {"type": "cifs", "device": "//nas/a", "o": "ro,password=hunter2"}}}});
    let plan = convert(&crate::testing::project(project), facts);

    // The objects are built as JSON, so each test also checks them against the API's schema.
    for object in plan.objects().chain([&plan.namespace]) {
        let (group, version) = object.api_version.split_once('/').unwrap_or(("", &object.api_version));
        let schema = apimachinery::schema::for_kind(group, version, &object.kind).unwrap();
        normalize(&json!(object), schema, Strictness::Strict).unwrap();
    }
    plan
}

fn plan(services: Value) -> Plan {
    plan_with(services, &Facts::default())
}

fn find<'a>(plan: &'a Plan, wanted: &str) -> &'a Object {
    plan.objects().find(|object| object.id() == wanted).expect(wanted)
}

fn pod(plan: &Plan) -> &Value {
    plan.units[0].manifest.body.at("spec.template.spec")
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
        (json!({"from_the_future": 1, "x-mine": 1, "unset": false}), "from_the_future"),
        (json!({"networks": {"default": {"interface_name": "a"}}}), "networks.interface_name"),
        (
            json!({"deploy": {"resources": {"reservations": {"pids": 1}}}}),
            "deploy.resources.reservations.pids",
        ),
        (json!({"healthcheck": {"test": ["CMD", "x"], "retries": 1_u64 << 40}}), "values"),
        (json!({"networks": {"default": {"ipv4_address": "10.0.0"}}}), "networks.ipv4_address"),
        (json!({"device_cgroup_rules": ["c 1 rw"]}), "device_cgroup_rules"),
        (json!({"gpus": [{"driver": "other"}]}), "gpus"),
        (json!({"ulimits": {"files": 1}}), "ulimits"),
        (json!({"ulimits": {"nofile": {"soft": 2, "hard": 1}}}), "ulimits"),
        (json!({"dns": ["router"]}), "dns"),
        (json!({"network_mode": "container:shop-web-1"}), "network_mode"),
        (json!({"post_start": [{"command": ["x"], "user": "root"}]}), "post_start.user"),
        (json!({"network_mode": "service:vpn"}), "network_mode"),
        (json!({"devices": [{"source": "fuse"}]}), "devices"),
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
fn no_reservation_or_limit_decides_whether_a_service_runs() {
    let reserving =
        |reservations: Value| json!({"cpus": 1, "deploy": {"resources": {"reservations": reservations}}});
    for (service, is_noted) in [
        (reserving(json!({"cpus": "64"})), false),
        (reserving(json!({"memory": "1099511627776"})), true),
        (json!({"mem_reservation": "1099511627776", "mem_limit": "2199023255552"}), true),
        (json!({"cpu_shares": 262144}), true),
    ] {
        let plan = plan(json!({"a": service}));

        let mut requests = pod(&plan)["containers"][0].entries("resources.requests");
        assert!(requests.all(|(_, amount)| amount == "0"), "{service}");
        assert!(refusals(&plan).is_empty(), "{service}");
        assert_eq!(!plan.findings.is_empty(), is_noted, "{service}");
    }
}

#[test]
fn the_size_of_a_tmpfs_may_be_a_share_of_the_nodes_memory() {
    let facts = Facts { node_memory: Some((1 << 30) - 4096), ..Facts::default() };
    for (size, want) in
        [("25%", Some("268435456")), ("64m", Some("64Mi")), ("4096", Some("4096")), ("big", None)]
    {
        let plan = plan_with(json!({"a": {"tmpfs": [format!("/tmp:size={size}")]}}), &facts);

        assert_eq!(pod(&plan)["volumes"][0].at("emptyDir.sizeLimit").as_str(), want, "{size}");
        assert_eq!(refusals(&plan).is_empty(), want.is_some(), "{size}");
    }
}

#[test]
fn a_privileged_container_gains_no_new_privileges_on_request() {
    let plan = plan(json!({"a": {"privileged": true, "security_opt": ["no-new-privileges:true"]}}));

    assert_eq!(pod(&plan)["containers"][0]["securityContext"], json!({"privileged": true}));
    assert_eq!(extras(&plan), json!({"noNewPrivileges": true}));
}

#[test]
fn a_service_is_not_replaced_only_to_pin_the_image_that_it_runs() {
    let services = json!({"a": {"restart": "always"}});
    let live = plan(services.clone()).units.remove(0);

    for (volumes, runs_tagged_image, is_kept) in
        [(vec![], true, true), (vec![], false, false), (vec!["/data".to_owned()], true, false)]
    {
        let mut facts = Facts { workloads: vec![live.workload.clone()], ..Facts::default() };
        facts.settings.images.insert("app".into(), Image { id: "1".into(), volumes, ..Image::default() });
        facts.settings.pins.insert("app".into(), "app@1".into());
        facts.running_by_tag.extend(runs_tagged_image.then(|| "a".to_owned()));

        assert_eq!(plan_with(services.clone(), &facts).units[0].manifest == live.manifest, is_kept);
    }
}

#[test]
fn each_replica_keeps_its_anonymous_volume_through_scaling() {
    let (single, of_replicas) = (crate::names::anonymous_claim("a", "/data"), "a-36be23ec8e");
    for (case, scale, restart, existing, claims) in [
        ("several", 2, "always", None, vec![of_replicas]),
        ("several scripts", 2, "no", None, vec![of_replicas]),
        ("scaled up", 2, "always", Some(&*single), vec![of_replicas, &single]),
        ("scaled down", 1, "always", Some(of_replicas), vec![of_replicas]),
    ] {
        let known = existing.map(|claim| KnownVolume {
            project: "shop".into(),
            namespace: "shop".into(),
            claim: claim.into(),
            docker_name: None,
            is_usable: true,
        });
        let facts = Facts { volumes: known.into_iter().collect(), ..Facts::default() };
        let service = json!({"scale": scale, "restart": restart, "volumes": [volume("", "/data")]});
        let plan = plan_with(json!({"a": service, "b": {"volumes_from": ["a"]}}), &facts);

        assert_eq!(plan.claims.iter().map(|claim| claim.object.name()).collect::<Vec<_>>(), claims, "{case}");
        let container = &pod(&plan)["containers"][0];
        assert_eq!(container["volumeMounts"][0]["subPathExpr"], "$(ISOPOD_REPLICA)", "{case}");
        assert_eq!(container["env"][0]["name"], "ISOPOD_REPLICA", "{case}");

        let borrower = &plan.units[1].manifest.body.at("spec.template.spec.containers")[0];
        assert_eq!(borrower["volumeMounts"][0]["subPath"], "0", "{case}");
    }
}

fn extras(plan: &Plan) -> Value {
    let text = plan.units[0].manifest.body.at("spec.template.metadata.annotations")
        [pod_options::EARLIER_ANNOTATION]
        .as_str();
    serde_json::from_str(text.unwrap_or("null")).unwrap()
}

#[test]
fn only_a_raised_ulimit_needs_a_host_path() {
    for (ulimits, want, is_raised) in [
        (json!({"nofile": 1500}), json!({"nofile": {"soft": 1500, "hard": 1500}}), false),
        (json!({"core": {}}), json!({"core": {"soft": 0, "hard": 0}}), false),
        (json!({"memlock": {"hard": -1}}), json!({"memlock": {"soft": 0, "hard": -1}}), true),
    ] {
        let plan = plan(json!({"a": {"ulimits": ulimits}}));

        assert_eq!(extras(&plan), json!({"ulimits": want}));
        assert_eq!(pod(&plan).has("volumes"), is_raised, "{ulimits}");
        assert!(plan.findings.is_empty(), "{:?}", plan.findings);
    }
}

#[test]
fn cluster_dns_asks_the_chosen_servers_and_finds_a_fixed_address_by_its_service() {
    let plan = plan(json!({"a": {"dns": ["172.20.0.2", "192.0.2.53"]},
        "b": {"dns": ["127.0.0.1", "172.20.0.2"], "networks": {"default": {"ipv4_address": "172.20.0.2"}}},
        "c": {"dns": ["192.0.2.53"], "network_mode": "host"}}));
    let servers = |service| find(&plan, service).annotation(pod_options::NAMESERVERS);

    let expected = json!([{"namespace": "shop", "service": "b"}, "192.0.2.53"]);
    assert_eq!(serde_json::from_str::<Value>(servers("service/a")).unwrap(), expected);
    assert_eq!(extras(&plan), json!({"awaitAddress": true}));
    assert!(!pod(&plan).has("dnsConfig"));

    assert_eq!([servers("service/b"), servers("service/c")], ["", ""]);
    let on_host = plan.units[2].manifest.body.at("spec.template.spec");
    assert_eq!(on_host["dnsPolicy"], "None");
    assert_eq!(on_host["dnsConfig"]["nameservers"], json!(["192.0.2.53"]));
}

#[test]
fn host_gateway_does_not_depend_on_the_machines_address() {
    let facts = Facts {
        node_address: Some("192.0.2.1".into()),
        host_gateway: Some("10.244.0.1".into()),
        ..Facts::default()
    };
    for (mode, want) in [("bridge", "10.244.0.1"), ("host", "127.0.0.1")] {
        let plan =
            plan_with(json!({"a": {"network_mode": mode, "extra_hosts": ["up=host-gateway"]}}), &facts);
        assert_eq!(pod(&plan)["hostAliases"], json!([{"ip": want, "hostnames": ["up"]}]));
    }
}

#[test]
fn a_volume_of_another_project_is_shared_unless_this_one_has_its_own() {
    let shared = |claim| Some(pod_options::claim_path("wiki", claim));
    let own = || Some(String::new());
    for (key, claims, want) in [
        ("media", vec![("wiki", "media", Some("media"))], shared("media")),
        ("pages", vec![("wiki", "pages", None)], shared("pages")),
        ("media", vec![("wiki", "media", Some("wiki_media"))], own()),
        ("db_data", vec![("wiki", "db-data", None)], own()),
        ("media", vec![("wiki", "media", Some("media")), ("shop", "media", None)], own()),
        ("media", vec![("wiki", "media", None)], None),
        ("media", vec![("wiki", "media", Some("media")), ("blog", "media", Some("media"))], None),
    ] {
        let volumes = claims.iter().map(|&(project, claim, name)| KnownVolume {
            project: project.into(),
            namespace: project.into(),
            claim: claim.into(),
            docker_name: name.map(String::from),
            is_usable: true,
        });
        let facts = Facts { volumes: volumes.collect(), ..Facts::default() };
        let plan = plan_with(json!({"a": {"volumes": [volume(key, "/a")]}}), &facts);

        let path = pod(&plan)["volumes"][0].text("hostPath.path");
        assert_eq!(refusals(&plan).is_empty().then_some(path), want.as_deref(), "{claims:?}");
        assert_eq!(plan.claims.is_empty(), !path.is_empty());
    }
}

#[test]
fn the_password_of_a_share_is_only_in_a_secret() {
    let plan = plan(json!({"a": {"volumes": [volume("nas", "/a")]}}));
    assert_eq!(find(&plan, "secret/a.volumes.nas").body["stringData"]["options"], "ro,password=hunter2");
    assert_eq!(pod(&plan)["volumes"][0].text("flexVolume.options.device"), "//nas/a");
    assert!(!plan.units[0].manifest.body.to_string().contains("hunter2"));
}

#[test]
fn devices_need_a_host_path_but_no_privilege() {
    let device = json!({"devices": [{"source": "/dev/a", "target": "/dev/a", "permissions": "r"}]});
    for (service, want) in [
        (json!({"devices": ["/dev/a:r"]}), device.clone()),
        (device.clone(), device),
        (
            json!({"device_cgroup_rules": ["c 189:* rw"]}),
            json!({"deviceRules": [{"type": "c", "major": 189, "access": "rw"}]}),
        ),
        (json!({"gpus": [{"count": -1}]}), json!({"cdiDevices": ["nvidia.com/gpu=all"]})),
    ] {
        let plan = plan(json!({"a": service}));
        assert_eq!(extras(&plan), want);
        assert_eq!(pod(&plan)["volumes"][0].text("hostPath.path"), pod_options::HOST_ACCESS);
        assert!(!pod(&plan).to_string().contains("privileged"));
    }

    let facts = Facts { has_nvidia_runtime: true, ..Facts::default() };
    let plan = plan_with(json!({"a": {"gpus": [{"count": 2}]}}), &facts);
    assert_eq!(pod(&plan)["runtimeClassName"], "nvidia");
    assert_eq!(
        pod(&plan)["containers"][0]["env"],
        json!([{"name": "NVIDIA_VISIBLE_DEVICES", "value": "0,1"}])
    );
}

#[test]
fn only_the_clients_of_a_vpn_are_confined() {
    let admin = ["NET_ADMIN"];
    for (owner, bypass) in [
        (json!({}), Value::Null),
        (json!({"cap_add": admin, "environment": {"LAN_NETWORK": "10.0.0.0/8, x"}}), json!(["10.0.0.0/8"])),
        (json!({"cap_add": admin, "labels": {"isopod.io/vpn": "false"}}), Value::Null),
        (json!({"cap_add": admin, "image": "tailscale"}), Value::Null),
        (json!({"cap_add": admin, "image": "tailscale", "environment": {"A": "--exit-node=x"}}), json!([])),
    ] {
        let plan =
            plan(json!({"a": {"network_mode": "service:b"}, "b": {"network_mode": "service:c"}, "c": owner}));
        assert_eq!(extras(&plan).text("networkOf.service"), "c");
        assert_eq!(extras(&plan).at("networkOf.vpn.bypass"), &bypass, "{owner}");
    }
}

#[test]
fn a_host_of_traefik_stays_closed_after_one_of_its_ingresses_was_deleted() {
    let labels = json!({"traefik.http.routers.a.rule": "Host(`a.lan`)",
        "traefik.http.routers.b.rule": "Host(`a.lan`) && PathPrefix(`/admin`)"});

    for (case, created, live, published) in [
        ("new labels", json!([]), json!([]), 2),
        ("a new path", json!(["a.lan"]), json!(["a.lan"]), 2),
        ("deleted", json!(["a.lan"]), json!([]), 0),
        ("perhaps deleted under 0.7.0", Value::Null, json!(["a.lan"]), 0),
    ] {
        let settings = crate::testing::typed(json!({"traefikLabels": true, "labelIngresses": created}));
        let facts = Facts { settings, ingresses: crate::testing::typed(live), ..Facts::default() };
        let plan = plan_with(json!({"a": {"labels": labels, "expose": ["81"]}}), &facts);

        assert_eq!(
            plan.network.iter().filter(|object| object.kind == "Ingress").count(),
            published,
            "{case}"
        );
        assert_eq!(plan.deleted_ingresses.len(), usize::from(published == 0), "{case}");
    }
}

#[test]
fn a_host_of_traefik_is_published_on_request_and_only_with_all_its_protection() {
    let ingresses = |is_wanted: bool, option: &str, value: &str| {
        let mut labels = json!({"traefik.http.routers.a.rule": "Host(`a.lan`)",
            "traefik.http.routers.b.rule": "Host(`a.lan`) && PathPrefix(`/admin`)",
            "traefik.http.routers.b.middlewares": "lan@docker",
            "traefik.http.middlewares.lan.ipAllowList.sourceRange": "10.0.0.0/8"});
        labels[format!("traefik.http.{option}")] = json!(value);
        let mut facts = Facts::default();
        facts.settings.traefik_labels = is_wanted;
        facts.settings.label_ingresses = Some(Default::default());

        let plan = plan_with(json!({"a": {"labels": labels, "expose": ["81"]}}), &facts);
        plan.network.into_iter().filter(|object| object.kind == "Ingress").collect::<Vec<_>>()
    };

    let published = ingresses(true, "services.a.loadbalancer.server.port", "82");
    let restriction = json!({"nginx.ingress.kubernetes.io/whitelist-source-range": "10.0.0.0/8"});
    assert_eq!(json!(published[0].metadata.annotations), restriction);
    assert!(published[1].body.to_string().contains(r#""number":82"#));
    assert_eq!(ingresses(true, "routers.a.priority", "999").len(), 1);
    assert!(ingresses(false, "routers.a.priority", "1").is_empty());

    for (option, value) in [
        ("routers.b.middlewares", "authelia@file"),
        ("routers.b.middlewares", "lan,lan"),
        ("routers.b.rule", "PathRegexp(`admin`)"),
        ("routers.b.entrypoints", "internal"),
        ("routers.b.tls.options", "mtls@file"),
        ("middlewares.lan.ipallowlist.ipstrategy.depth", "1"),
    ] {
        assert!(ingresses(true, option, value).is_empty(), "{option}");
    }
}

#[test]
fn a_router_gets_the_restrictions_of_its_entry_point_or_is_not_published() {
    let on_secure = |middleware: &str| json!({"middlewares": {"websecure": [middleware]}});

    for (entry_points, named, own, want) in [
        (on_secure("auth@docker"), "websecure", "", "login"),
        (on_secure("auth@docker"), "", "", "login"),
        (on_secure("auth@docker"), "websecure", "auth", "login"),
        (on_secure("auth@docker"), "web", "", "open"),
        (on_secure("authelia@file"), "websecure", "", "unpublished"),
        (json!({"tlsOptions": {"websecure": "mtls@file"}}), "websecure", "", "unpublished"),
        (json!({"unreadable": "it is in a volume"}), "web", "", "unpublished"),
    ] {
        let labels = json!({"traefik.http.routers.a.rule": "Host(`a.lan`)",
            "traefik.http.routers.a.entrypoints": named, "traefik.http.routers.a.middlewares": own,
            "traefik.http.middlewares.auth.basicauth.users": "ada:hash"});

        for is_own in [true, false] {
            let settings = json!({"traefikLabels": true, "labelIngresses": [],
                "traefikEntryPoints": is_own.then_some(&entry_points)});
            let facts = Facts {
                settings: crate::testing::typed(settings),
                other_entry_points: vec![crate::testing::typed(entry_points.clone())],
                ..Facts::default()
            };
            let plan = plan_with(json!({"a": {"labels": labels, "expose": ["81"]}}), &facts);

            let outcome = match plan.network.iter().find(|object| object.kind == "Ingress") {
                None => "unpublished",
                Some(site) if site.annotation("nginx.ingress.kubernetes.io/auth-secret").is_empty() => "open",
                Some(_) => "login",
            };
            assert_eq!(outcome, want, "{entry_points} {named} {own}");
        }
    }
}

#[test]
fn labels_that_look_secret_become_no_annotations() {
    for (name, value, is_kept) in [
        ("homepage.widget.password", "a", false),
        ("homepage.widgets.0.apiKey", "a", false),
        ("example.com/tokens", "a", false),
        ("db.pass", "a", false),
        ("traefik.http.middlewares.a.headers.customrequestheaders.Authorization", "a", false),
        ("monitor.url", "postgres://ada:a@db/shop", false),
        ("monitor.url", "https://shop.test/ping?api_key=a", false),
        ("proxy.users", "ada:$2y$05$a", false),
        ("job.command", "mysqldump -pcorrect-horse", false),
        ("homepage.href", "https://shop.test/@ada?page=1", true),
        ("traefik.http.routers.keycloak.rule", "Host(`a.lan`)", true),
        ("isopod.io/vpn-bypass", "10.0.0.0/8", true),
        ("pre.hook.backup.velero.io/command", "PGPASSWORD=$A pg_dump", true),
    ] {
        let plan =
            plan(json!({"a": {"labels": {name: value}, "environment": {"DB_PASSWORD": "correct-horse"}}}));
        let annotations = plan.units[0].manifest.body.at("spec.template.metadata.annotations");
        assert_eq!(annotations[name] == value, is_kept, "{name}: {value}");
    }
}

#[test]
fn a_missing_docker_socket_is_left_out_with_advice() {
    let socket = json!({"type": "bind", "source": "/run/docker.sock", "target": "/s"});
    let facts = Facts { is_local: true, ..Facts::default() };
    let plan = plan_with(json!({"a": {"image": "watchtower", "volumes": [socket]}}), &facts);

    assert!(!pod(&plan).has("volumes"));
    assert!(plan.findings.first().unwrap().text.ends_with("isopod update"));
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
        assert_eq!(plan(json!({"a": service})).units[0].manifest.kind, kind, "{service}");
    }

    let awaited =
        plan(json!({"a": {}, "b": {"depends_on": {"a": {"condition": "service_completed_successfully"}}}}));
    assert_eq!(find(&awaited, "job/a").body["spec"]["backoffLimit"], 0);
}

#[test]
fn the_environment_is_kept_exactly_and_its_change_restarts_only_its_service() {
    let printed = crate::source::parse(r#"{"A": "$$$$ $$(B)\n", "UNSET": null}"#).unwrap();
    let before = plan(json!({"a": {"environment": printed}, "b": {}}));
    let after = plan(json!({"a": {"environment": {"A": ""}}, "b": {}}));

    assert_eq!(find(&before, "secret/a.environment").body["stringData"], json!({"A": "$$ $(B)\n"}));
    assert_ne!(revision(&before.units[0].workload), revision(&after.units[0].workload));
    assert_eq!(before.units[1].manifest, after.units[1].manifest);
}

#[test]
fn every_name_resolves_and_no_object_is_shared() {
    let named = plan(json!({"My_DB": {"container_name": "sql"}, "web": {"links": ["My_DB:db.lan"]}}));
    let annotations = json!(find(&named, "service/my-db").metadata.annotations);
    assert_eq!(annotations["isopod.io/dns-aliases"], "db.lan,my_db,shop-my_db-1");
    assert_eq!(annotations[pod_options::NETWORKS], r#"{"shop_default":["my_db","shop-my_db-1","sql"]}"#);
    assert_eq!(find(&named, "service/sql").body["spec"], find(&named, "service/my-db").body["spec"]);

    assert!(refusals(&plan(json!({"a_b": {}, "a-b": {}}))).contains(&"service/a-b: name".into()));
    let volumes = plan(json!({"a": {"volumes": [volume("db_data", "/a"), volume("db-data", "/b")]}}));
    assert_eq!(refusals(&volumes), ["persistentvolumeclaim/db-data: name"]);
}

#[test]
fn the_other_pods_of_the_namespace_reach_only_the_default_network() {
    let plan = plan(json!({"web": {}, "app": {"networks": {"default": null, "back": null}},
        "db": {"networks": {"back": null}}}));
    let others = json!({"podSelector": {"matchExpressions":
        [{"key": "compose.isopod.io/service", "operator": "DoesNotExist"}]}});

    for (service, is_reached) in [("web", true), ("app", true), ("db", false)] {
        let spec = &find(&plan, &format!("networkpolicy/{service}")).body["spec"];
        assert_eq!(spec["ingress"][0].list("from").contains(&others), is_reached, "{service}");
        assert_eq!(spec["podSelector"]["matchLabels"]["compose.isopod.io/service"], service);
    }
}

#[test]
fn private_ports_and_internal_networks_stay_closed() {
    let ports =
        json!([{"target": 1, "published": "1", "host_ip": "127.0.0.1"}, {"target": 2, "published": "2"}]);
    let plan = plan(json!({"a": {"ports": ports}, "b": {"ports": ports, "networks": {"back": null}}}));

    assert_eq!(pod(&plan)["containers"][0]["ports"][0]["hostIP"], "127.0.0.1");
    assert_eq!(
        find(&plan, "networkpolicy/a").body["spec"]["ingress"][1]["ports"],
        json!([{"port": 2, "protocol": "TCP"}])
    );
    assert_eq!(find(&plan, "networkpolicy/b").body["spec"]["policyTypes"], json!(["Ingress", "Egress"]));
    assert!(!find(&plan, "deployment/b").body.to_string().contains("hostPort"));
}

#[test]
fn stored_settings_give_the_same_claims_user_and_site() {
    let stored = r#"{"project":"shop","node":"one","sites":[{"service":"db","port":null,"host":"a.lan"}],
        "images":{"app":{"id":"sha256:1","program":"x","volumes":["/data/","/logs"],"ports":["81/tcp"],
        "healthcheck":{"test":["CMD","check"],"interval":"2000000000ns"},"users":{"sql":70},"groups":{}}}}"#;
    let settings: Settings = serde_json::from_str(stored).unwrap();
    let facts = Facts { sites: settings.earlier_sites.clone(), settings, ..Facts::default() };
    let services = json!({"db": {"user": "sql", "volumes": [volume("db_data", "/data")]}, "dump": {"volumes_from": ["db"]}});
    let plan = plan_with(services, &facts);

    let claims: Vec<&str> = plan.claims.iter().map(|claim| claim.object.name()).collect();
    assert_eq!(claims, ["db-data", "db-c06682b718"]);
    assert_eq!(pod(&plan)["containers"][0]["securityContext"]["runAsUser"], 70);
    assert_eq!(pod(&plan)["containers"][0]["readinessProbe"]["periodSeconds"], 2);
    assert!(find(&plan, "ingress/a.lan").body.to_string().contains(r#""number":81"#));
    assert_eq!(find(&plan, "ingress/a.lan").annotation("compose.isopod.io/site"), "db=a.lan");
}

#[test]
fn a_new_image_or_secret_changes_the_pod() {
    let workload = |image: &str, secret: &str| {
        let mut facts = Facts::default();
        facts.settings.images.insert("app".into(), Image { id: image.into(), ..Image::default() });
        facts.files.insert("secrets.key".into(), File { bytes: secret.into(), mode: 0o444, uid: 0, gid: 0 });
        plan_with(json!({"a": {"secrets": [{"source": "key"}]}}), &facts).units.remove(0).manifest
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

    assert_eq!(revision(&pinned.units[0].workload), revision(&plan(services).units[0].workload));
}

#[test]
fn a_deleted_shared_volume_is_not_replaced_by_an_empty_one() {
    use crate::cluster::sharing::lost_volume;

    let media = KnownVolume {
        project: "wiki".into(),
        namespace: "wiki".into(),
        claim: "media".into(),
        docker_name: Some("media".into()),
        is_usable: true,
    };
    let facts = Facts { volumes: vec![media], ..Facts::default() };
    let services = json!({"a": {"volumes": [volume("media", "/a")]}});
    let [shared, own, without] =
        [plan_with(services.clone(), &facts), plan(services), plan(json!({"a": {}}))]
            .map(|plan| plan.units[0].workload.clone());

    assert!(lost_volume(&shared, &own, &[]).unwrap().contains("undo namespace/wiki"));
    assert_eq!(lost_volume(&shared, &own, &facts.volumes), None);
    assert_eq!(lost_volume(&shared, &without, &[]), None);
}

#[test]
fn password_hashes_in_labels_reach_only_secrets() {
    let labels = json!({"traefik.enable": "true",
        "traefik.http.routers.web.rule": "Host(`shop.test`)",
        "traefik.http.routers.web.middlewares": "login",
        "traefik.http.services.web.loadbalancer.server.port": "80",
        "traefik.http.middlewares.login.basicAuth.users": "ada:$apr1$hunter2",
        "traefik.http.middlewares.other.digestauth.users": "ada:shop:hunter2",
        "traefik.frontend.auth.basic": "ada:$apr1$hunter2"});

    for (traefik_labels, want) in [(true, vec!["Secret"]), (false, vec![])] {
        let facts = Facts {
            settings: Settings {
                traefik_labels,
                label_ingresses: Some(Default::default()),
                ..Settings::default()
            },
            ..Facts::default()
        };
        let plan = plan_with(json!({"web": {"labels": labels}}), &facts);

        let holders = plan.objects().filter(|object| json!(object).to_string().contains("hunter2"));
        assert_eq!(Vec::from_iter(holders.map(|object| object.kind())), want);
    }
}

#[test]
fn an_updated_service_keeps_its_revision_until_something_else_changes() {
    let up = |version: &str, variable: &str, live: Option<&Object>, knows_first: bool| {
        let mut facts = Facts::default();
        facts.settings.images.insert("app".into(), Image { id: version.into(), ..Image::default() });
        facts.settings.pins.insert("app".into(), format!("app@{version}"));
        facts.workloads.extend(live.map(|live| live.workload().unwrap()));
        facts.earlier_pins.extend(knows_first.then(|| ("app@1".into(), "1".into())));
        let service = json!({"restart": "always", "environment": {"A": variable}});
        plan_with(json!({"a": service}), &facts).units.remove(0).manifest
    };
    let first = up("1", "a", None, false);
    let mut updated = first.clone();
    crate::pins::set_image(&mut updated.body["spec"]["template"], "app@2");

    let second = up("2", "a", Some(&updated), true);
    assert_eq!((&second.body, second.annotation(REVISION_IMAGE)), (&updated.body, "app@1 1"));
    assert_eq!(up("2", "a", Some(&second), false), second);
    assert_eq!(up("1", "a", Some(&first), true), first);
    for (version, variable) in [("2", "b"), ("3", "a")] {
        assert_eq!(up(version, variable, Some(&second), true), up(version, variable, None, false));
    }
}

#[test]
fn a_release_does_not_change_the_revision_of_an_unchanged_service() {
    let plan = plan(json!({"a": {"environment": {"A": "b"}, "volumes": [volume("db_data", "/data")]}}));
    assert_eq!(revision(&plan.units[0].workload), "fbec9f5929");
}
