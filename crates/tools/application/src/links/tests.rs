//! Small namespaces whose links break, step by step.

use std::time::Instant;

use serde_json::{Value, json};

use super::tracker::{DELETED_KEPT_FOR, Selectable, Snapshot, Tracker};
use super::*;
use crate::tests::{object, workload};
use crate::{Objects, derive, routes};

/// The objects of the namespace `home`, and a recorder that has seen each of their states.
struct Home {
    objects: BTreeMap<String, Value>,
    tracker: Tracker,
    stored: Value,
    now: Instant,
}

impl Home {
    /// The Deployments `shop` and `blog`, behind the Services `till` and `desk`, which share the Ingress `door`.
    fn new() -> Home {
        let mut home = Home::empty();
        home.put([deployment("shop"), deployment("blog"), service("till", "shop"), service("desk", "blog")]);
        home.put([ingress("door", &["till", "desk"])]);
        home
    }

    fn empty() -> Home {
        let tracker = Tracker::new(BrokenLinks::default());
        Home { objects: BTreeMap::new(), tracker, stored: Value::Null, now: Instant::now() }
    }

    fn put(&mut self, objects: impl IntoIterator<Item = Value>) {
        for object in objects {
            let [kind, name] =
                [&object["kind"], &object["metadata"]["name"]].map(|text| text.as_str().unwrap());
            self.objects.insert(ObjectRef::new(kind, "home", name).to_string(), object);
        }
        self.record();
    }

    fn delete(&mut self, id: &str) {
        self.objects.remove(id).unwrap();
        self.record();
    }

    fn record(&mut self) {
        let objects = Objects::from_values(self.objects.values());
        let workloads = crate::workload::workloads(&objects).into_iter().map(|workload| Selectable {
            workload: workload.object,
            labels: workload.template.metadata.and_then(|metadata| metadata.labels),
        });
        let snapshot = Snapshot {
            workloads: workloads.collect(),
            paths: routes::paths(&objects),
            services: objects.services,
        };

        self.stored = self.tracker.advance(&snapshot, self.now).to_config_map("home");
    }

    fn restart_server(&mut self) {
        self.tracker = Tracker::new(Objects::from_values([&self.stored]).broken_links);
        self.record();
    }

    /// Each application's name, its parts, and after `!` its dead ends.
    fn describe(&self) -> Vec<String> {
        let listing = derive(&Objects::from_values(self.objects.values().chain([&self.stored])));
        let lines = listing.applications.iter().map(|application| {
            let parts = application.parts.iter().map(|part| format!(" {}", part.name));
            let dead_ends = application.dead_ends.keys().map(|part| format!(" !{}", part.name));
            format!("{}:{}", application.name, parts.chain(dead_ends).collect::<String>())
        });
        lines.collect()
    }
}

fn deployment(name: &str) -> Value {
    workload(&format!("Deployment home/{name}"), json!({}), json!({}))
}

fn service(name: &str, selected: &str) -> Value {
    let spec = json!({"selector": {"app": selected}, "ports": [{"port": 80}]});
    object(&format!("v1 Service home/{name}"), json!({"spec": spec}))
}

fn ingress(name: &str, services: &[&str]) -> Value {
    let paths = services.iter().map(|service| {
        json!({"path": format!("/{service}"), "backend": {"service": {"name": service, "port": {"number": 80}}}})
    });
    let rule = json!({"host": "home.test", "http": {"paths": paths.collect::<Value>()}});
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.2"}]}});
    object(
        &format!("networking.k8s.io/v1 Ingress home/{name}"),
        json!({"spec": {"rules": [rule]}, "status": status}),
    )
}

fn route(backend: Value, parent: &str, conditions: Value) -> Value {
    let spec = json!({"parentRefs": [{"name": parent}], "rules": [{"backendRefs": [backend]}]});
    let status = json!({"parents": [{"parentRef": {"name": "edge"}, "conditions": conditions}]});
    object("gateway.networking.k8s.io/v1 HTTPRoute home/way", json!({"spec": spec, "status": status}))
}

fn with(mut object: Value, field: &str, value: Value) -> Value {
    object[field] = value;
    object
}

struct Case {
    name: &'static str,
    steps: fn(&mut Home),
    expected: &'static [&'static str],
}

const BLOG: &str = "blog: door desk";

#[test]
fn a_broken_link_stays_with_the_application_that_it_last_led_to() {
    let cases = [
        Case {
            name: "a wrong selector",
            steps: |home| home.put([service("till", "shpo")]),
            expected: &[BLOG, "shop: door till !door"],
        },
        Case {
            name: "other labels",
            steps: |home| home.put([with(deployment("shop"), "spec", deployment("store")["spec"].take())]),
            expected: &[BLOG, "shop: door till !door"],
        },
        Case {
            name: "a misspelt backend",
            steps: |home| home.put([ingress("door", &["tlil", "desk"])]),
            expected: &[BLOG, "shop: door till tlil !door"],
        },
        Case {
            name: "both, and then another misspelling",
            steps: |home| {
                home.put([service("till", "shpo")]);
                home.put([ingress("door", &["tlil", "desk"])]);
                home.put([ingress("door", &["blog", "desk"])]);
            },
            expected: &[BLOG, "shop: door blog till !door"],
        },
        Case {
            name: "a deleted Service",
            steps: |home| home.delete("service/till"),
            expected: &[BLOG, "shop: door till !door"],
        },
        Case {
            name: "an Ingress that comes back with a mistake",
            steps: |home| {
                home.delete("ingress/door");
                home.put([ingress("door", &["tlil", "desk"])]);
            },
            expected: &[BLOG, "shop: door till tlil !door"],
        },
        Case {
            name: "a selector that moves to another application",
            steps: |home| home.put([service("till", "blog")]),
            expected: &["blog: door desk till", "shop:"],
        },
        Case {
            name: "a new path without a backend",
            steps: |home| home.put([ingress("side", &["desk", "api"])]),
            expected: &["blog: door side desk !side", "shop: door till"],
        },
    ];
    check(&cases);
}

#[test]
fn what_was_removed_on_purpose_breaks_no_application() {
    let cases = [
        Case { name: "a workload", steps: |home| home.delete("deployment/shop"), expected: &[BLOG] },
        Case {
            name: "a workload and its Service, beside a namesake of that Service",
            steps: |home| {
                home.delete("deployment/shop");
                home.delete("service/till");
                home.put([deployment("till")]);
            },
            expected: &[BLOG, "till:"],
        },
        Case {
            name: "a selector, for an external name",
            steps: |home| {
                let spec = json!({"type": "ExternalName", "externalName": "shop.test"});
                home.put([with(service("till", ""), "spec", spec)]);
            },
            expected: &[BLOG, "shop:"],
        },
        Case {
            name: "a selector, for endpoints by hand",
            steps: |home| home.put([with(service("till", ""), "spec", json!({"ports": [{"port": 80}]}))]),
            expected: &[BLOG, "shop: door till"],
        },
        Case {
            name: "a backend, for a redirect",
            steps: |home| {
                let mut door = ingress("door", &["none", "desk"]);
                door["metadata"]["annotations"] =
                    json!({"nginx.ingress.kubernetes.io/permanent-redirect": "/"});
                home.put([door]);
            },
            expected: &[BLOG, "shop: door none till"],
        },
    ];
    check(&cases);
}

fn check(cases: &[Case]) {
    for Case { name, steps, expected } in cases {
        let mut home = Home::new();
        steps(&mut home);
        assert_eq!(home.describe(), *expected, "{name}");

        home.restart_server();
        assert_eq!(home.describe(), *expected, "{name}, after a restart");
    }
}

#[test]
fn a_link_that_never_worked_goes_by_its_name() {
    for (objects, expected) in [
        (vec![service("shop", "shpo"), ingress("door", &["shop"])], "shop: door shop !door"),
        (vec![ingress("door", &["shop"])], "shop: door shop !door"),
        (vec![ingress("shop", &["till"])], "shop: shop till !shop"),
        (vec![service("till", "shpo"), ingress("door", &["till"])], "shop:"),
        (vec![service("till", "shop"), ingress("door", &["till", "api"])], "shop: door till !door"),
    ] {
        let mut home = Home::empty();
        home.put(objects.into_iter().chain([deployment("shop")]));
        assert_eq!(home.describe(), [expected]);
    }
}

#[test]
fn a_route_without_a_controller_breaks_all_its_applications() {
    let mut home = Home::new();
    home.put([with(ingress("door", &["till", "desk"]), "status", json!({}))]);
    assert_eq!(home.describe(), ["blog: door desk !door", "shop: door till !door"]);

    let till = json!({"name": "till", "port": 80});
    let elsewhere = json!({"name": "till", "namespace": "hmoe", "port": 80});
    let accepted = json!({"type": "Accepted", "status": "True"});
    let refused = json!({"type": "ResolvedRefs", "status": "False", "reason": "RefNotPermitted"});

    for (changed, expected) in [
        (route(till.clone(), "edge", json!([accepted])), "shop: way door till"),
        (route(till.clone(), "egde", json!([accepted])), "shop: way door till !way"),
        (
            route(till.clone(), "edge", json!([{"type": "Accepted", "status": "False"}])),
            "shop: way door till !way",
        ),
        (route(json!({"name": "tlil"}), "edge", json!([accepted])), "shop: way door till tlil !way"),
        (route(elsewhere.clone(), "edge", json!([accepted, refused])), "shop: way door till !way"),
        (route(elsewhere, "edge", json!([accepted])), "shop: door till"),
    ] {
        let mut home = Home::new();
        home.put([route(till.clone(), "edge", json!([accepted]))]);
        home.put([changed]);
        assert_eq!(home.describe(), [BLOG, expected]);
    }
}

#[test]
fn nothing_is_kept_of_links_that_are_mended_or_deleted() {
    let mut home = Home::new();
    home.put([service("till", "shpo")]);
    home.put([service("till", "shop")]);
    assert_eq!(home.stored["data"][KEY], "[]");

    for id in ["service/till", "service/desk", "ingress/door"] {
        home.delete(id);
    }
    assert!(home.tracker.has_deleted() && home.stored["data"][KEY] == "[]");

    home.now += DELETED_KEPT_FOR;
    home.record();
    assert!(home.tracker.is_empty());
}

#[test]
fn the_stored_form_of_broken_links_is_read() {
    let sample: Value = serde_json::from_str(include_str!("../../released/broken-links.json")).unwrap();
    let mut home = Home::new();
    home.put([service("till", "shpo")]);

    let [written, released] =
        [&home.stored, &sample].map(|stored| Objects::from_values([stored]).broken_links);
    assert_eq!((released.0.len(), released), (2, written));
}
