//! Verdicts on a small site, with given replies.

use serde_json::{Value, json};

use super::Reply::*;
use super::observation::find_ports;
use super::*;
use crate::Objects;
use crate::browser::Url;
use crate::tests::{helm, object, pod, workload};

/// The objects of the Helm release `blog` in the namespace `home`. One that is null does not exist.
#[derive(Clone)]
pub(crate) struct Site {
    pub deployment: Value,
    pub pod: Value,
    pub service: Value,
    pub ingress: Value,
    pub reply: Reply,
    pub reply_of_address: Reply,
    /// Whether the front page redirects to the page that gives the reply.
    pub redirects: bool,
    pub unfinished: Vec<Unfinished>,
}

impl Site {
    pub fn replying(reply: Reply) -> Site {
        let marks = helm("blog", "home");
        let spec = json!({"containers": [{"name": "web", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "posts"}}]});

        let mut pod = pod("home/web-1-a", "ReplicaSet", "web-1");
        pod["metadata"]["uid"] = "first".into();
        pod["spec"] = spec.clone();
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);

        let ports = json!([{"port": 80, "nodePort": 30080}]);
        let service = json!({"metadata": marks, "spec": {"type": "NodePort", "selector": {"app": "web"}, "ports": ports}});
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let ingress = json!({"metadata": marks, "spec": {"defaultBackend": backend, "rules": [{"host": "blog.test"}]},
            "status": {"loadBalancer": {"ingress": [{"hostname": "proxy.test"}]}}});
        Site {
            deployment: workload("Deployment home/web", marks, spec),
            pod,
            service: object("v1 Service home/web", service),
            ingress: object("networking.k8s.io/v1 Ingress home/web", ingress),
            reply,
            reply_of_address: Unknown,
            redirects: false,
            unfinished: Vec::new(),
        }
    }

    pub fn with(mut self, change: impl FnOnce(&mut Site)) -> Site {
        change(&mut self);
        self
    }

    pub fn unrouted(self) -> Site {
        Site { ingress: Value::Null, ..self }
    }

    pub fn observe(&self, before: &WorkingPorts) -> Observation {
        let objects = Objects::from_values([&self.deployment, &self.pod, &self.service, &self.ingress]);
        let (listing, mut ports, _) = find_ports(&objects, &Scope::default());
        for port in ports.iter_mut().flatten() {
            port.reply = if port.url.is_none() && self.reply.is_http() { Open } else { self.reply };
            port.reply_of_address = self.reply_of_address;
            port.redirected_to = Url::parse("http://blog.test/login").filter(|_| self.redirects);
        }
        Observation::judge(objects, listing, ports, &self.unfinished, before)
    }

    fn state_after(&self, before: &WorkingPorts) -> String {
        self.observe(before).verdicts().map(|(_, verdict)| verdict.state.to_string()).collect()
    }

    fn working_ports(&self) -> WorkingPorts {
        self.observe(&WorkingPorts::default()).ports().collect()
    }

    fn state(&self) -> String {
        self.state_after(&WorkingPorts::default())
    }
}

#[test]
fn the_state_claims_no_more_than_was_seen() {
    for (reply, routed, published) in [
        (Unknown, "Not checked", "Not checked"),
        (Open, "Running", "Running"),
        (Closed, "No answer", "Running"),
        (Silent, "No answer", "Not checked"),
        (Status(302), "Answers", "Answers"),
        (Status(404), "Answers 404", "Answers 404"),
        (Status(501), "Answers 501", "Answers 501"),
        (Status(500), "Fails with 500", "Fails with 500"),
    ] {
        let site = Site::replying(reply);
        assert_eq!([site.state(), site.unrouted().state()], [routed, published], "{reply:?}");
    }
}

#[test]
fn a_port_must_work_as_well_as_it_did_before() {
    for (before, after, expected) in [
        (Status(200), Closed, "No answer"),
        (Status(200), Open, "No answer"),
        (Status(200), Silent, "No answer"),
        (Status(200), Unknown, "Not checked"),
        (Status(200), Status(302), "Answers"),
        (Status(200), Status(404), "Fails with 404"),
        (Status(302), Status(400), "Fails with 400"),
        (Status(200), Status(401), "Fails with 401"),
        (Status(200), Misdirected(Detour::Localhost), "No answer"),
        (Status(404), Status(404), "Answers 404"),
        (Status(401), Status(403), "Answers 403"),
        (Open, Closed, "No answer"),
        (Silent, Silent, "Not checked"),
        (Closed, Closed, "Running"),
    ] {
        let working = Site::replying(before).unrouted().working_ports();
        assert_eq!(Site::replying(after).unrouted().state_after(&working), expected, "{before:?} {after:?}");
    }
}

#[test]
fn the_page_behind_a_redirect_must_exist_if_a_visitor_gets_there() {
    for (reply, of_address, routed, published) in [
        (Status(200), Status(200), "Answers", "Answers"),
        (Status(500), Unknown, "Fails with 500", "Fails with 500"),
        (Status(404), Status(404), "Fails with 404", "Fails with 404"),
        (Status(404), Unknown, "Fails with 404", "Fails with 404"),
        (Status(401), Status(401), "Answers 401", "Answers 401"),
        (Silent, Unknown, "No answer", "No answer"),
        (Misdirected(Detour::Endless), Misdirected(Detour::Endless), "No answer", "No answer"),
        (Misdirected(Detour::Localhost), Misdirected(Detour::Localhost), "No answer", "Running"),
    ] {
        let site = Site { redirects: true, reply_of_address: of_address, ..Site::replying(reply) };
        assert_eq!([site.state(), site.unrouted().state()], [routed, published], "{reply:?} {of_address:?}");
    }
}

#[test]
fn a_pod_need_not_have_a_page_that_another_rule_of_its_host_may_serve() {
    let divide = |site: &mut Site| {
        let backend = site.ingress["spec"]["defaultBackend"].clone();
        site.ingress["spec"]["rules"][0]["http"] =
            json!({"paths": [{"path": "/login", "pathType": "Prefix", "backend": backend}]});
    };

    for (of_address, expected) in [(Unknown, "Answers 404"), (Status(404), "Fails with 404")] {
        let site = Site { redirects: true, reply_of_address: of_address, ..Site::replying(Status(404)) };
        assert_eq!(site.with(divide).state(), expected);
    }
}

#[test]
fn a_published_page_must_still_work_behind_another_port() {
    let working = Site::replying(Status(200)).unrouted().working_ports();
    let retarget = |site: &mut Site| site.service["spec"]["ports"][0]["targetPort"] = 8080.into();

    for (reply, expected) in
        [(Status(200), "Answers"), (Status(404), "Fails with 404"), (Closed, "No answer")]
    {
        assert_eq!(Site::replying(reply).unrouted().with(retarget).state_after(&working), expected);
    }
}

#[test]
fn an_address_that_has_answered_this_machine_must_still_do_so() {
    let reached = |reply| Site { reply_of_address: reply, ..Site::replying(Status(200)) };

    for (before, after, expected) in [
        (Status(200), Closed, "No answer"),
        (Status(200), Silent, "No answer"),
        (Status(200), Unknown, "Answers"),
        (Silent, Silent, "Answers"),
        (Closed, Closed, "Not checked"),
    ] {
        assert_eq!(
            reached(after).state_after(&reached(before).working_ports()),
            expected,
            "{before:?} {after:?}"
        );
    }
}

#[test]
fn a_page_inside_the_cluster_answers_only_for_an_application_without_an_address() {
    let inner = json!({"port": 80});
    let database = json!({"port": 5432, "nodePort": 30432});

    for (ports, expected) in [(json!([inner]), "Answers"), (json!([inner, database]), "Running")] {
        let site = Site::replying(Status(200)).unrouted().with(|site| site.service["spec"]["ports"] = ports);
        assert_eq!(site.state(), expected);
    }
}

#[test]
fn the_stored_ports_of_every_version_are_read() {
    let of_0_6 = json!({"open": ["deployment/web:80"], "pages": ["deployment/web:80"]});
    let mut of_0_7 = of_0_6.clone();
    of_0_7["statuses"] = json!({"deployment/web:80": 200, "http://192.0.2.2:30080/": 200});
    assert_eq!(json!(Site::replying(Status(200)).unrouted().working_ports()), of_0_7);

    for (stored, expected) in [(of_0_6, "Answers 404"), (of_0_7, "Fails with 404")] {
        let before = serde_json::from_value(stored).unwrap();
        assert_eq!(Site::replying(Status(404)).unrouted().state_after(&before), expected);
    }
}

#[test]
fn a_service_without_pods_is_a_fault_only_if_something_leads_to_it() {
    let sound = Site::replying(Status(200));
    let empty = sound.clone().with(|site| site.service["spec"]["selector"] = json!({"role": "standby"}));
    let inner = empty.clone().with(|site| site.service["spec"]["ports"] = json!([{"port": 80}]));

    for (case, site, expected) in [
        ("published", empty.clone().unrouted(), "No answer"),
        ("routed", inner.clone(), "No answer"),
        ("neither", inner.unrouted(), "Running"),
        (
            "labelled by its pod",
            empty.with(|site| site.pod["metadata"]["labels"]["role"] = "standby".into()),
            "Running",
        ),
        ("deleted", sound.clone().with(|site| site.service = Value::Null), "No answer"),
        (
            "another port",
            sound.clone().with(|site| site.service["spec"]["ports"][0]["port"] = 81.into()),
            "No answer",
        ),
        (
            "a target port that the pods do not name",
            sound.clone().with(|site| site.service["spec"]["ports"][0]["targetPort"] = "http".into()),
            "No answer",
        ),
        ("stopped", sound.with(|site| site.deployment["spec"]["replicas"] = 0.into()), "Stopped"),
    ] {
        assert_eq!(site.state(), expected, "{case}");
    }
}

#[test]
fn the_port_behind_a_second_path_must_be_open() {
    let site = Site::replying(Status(200)).with(|site| {
        site.service["spec"]["ports"] = json!([{"port": 80}, {"port": 81, "targetPort": 9000}]);
    });
    let with_path = site.clone().with(|site| {
        let backend = json!({"service": {"name": "web", "port": {"number": 81}}});
        site.ingress["spec"]["rules"][0]["http"] = json!({"paths": [{"path": "/api", "backend": backend}]});
    });

    for (site, expected) in [(site, State::Answers(200)), (with_path, State::NoAnswer)] {
        let observation = site.observe(&WorkingPorts::default());
        let mut ports: Vec<Port> = observation.ports().cloned().collect();
        ports.iter_mut().filter(|port| port.number == 9000).for_each(|port| port.reply = Closed);

        let verdict = judge(&observation.listing.applications[0], ports, &[], &WorkingPorts::default());
        assert_eq!(verdict.state, expected);
    }
}

#[test]
fn each_site_of_a_ready_pod_is_examined_once_and_only_at_the_clusters_own_addresses() {
    let site = Site::replying(Unknown);
    let database = json!([{"port": 5432, "nodePort": 30080}]);
    let foreign =
        json!({"selector": {"app": "web"}, "ports": [{"port": 80}], "externalIPs": ["198.51.100.1"]});

    for (site, expected) in [
        (site.clone(), vec![(Some("http://blog.test/"), false)]),
        (
            site.clone()
                .with(|site| site.ingress["spec"]["rules"] = json!([{"host": "a.test"}, {"host": "b.test"}])),
            vec![(Some("http://a.test/"), false), (Some("http://b.test/"), false)],
        ),
        (site.clone().unrouted(), vec![(Some("http://192.0.2.2:30080/"), true)]),
        (
            site.clone().unrouted().with(|site| site.service["spec"] = foreign),
            vec![(Some("http://198.51.100.1/"), false)],
        ),
        (site.clone().with(|site| site.service["spec"]["ports"] = database), vec![(None, true)]),
        (site.clone().with(|site| site.deployment["status"]["readyReplicas"] = 0.into()), vec![]),
        (site.with(|site| site.deployment["metadata"]["annotations"][IGNORE] = PAGE_CAUSE.into()), vec![]),
    ] {
        let observation = site.observe(&WorkingPorts::default());
        let ports = observation.ports().map(|port| (port.url.as_deref(), port.entrance.is_some()));
        assert_eq!(ports.collect::<Vec<_>>(), expected);
    }
}

#[test]
fn unfinished_work_counts_for_its_own_application_and_names_its_command() {
    let work = |record: Value| Unfinished::of(&journal::testing::entry(json!({"change-1": record})));
    let update = |namespace: &str| {
        work(json!({"isOpen": true, "command": ["update", "-n", namespace, "blog"],
            "update": {"namespace": namespace, "application": "blog"}}))
    };

    for (work, state, advice) in [
        (update("home"), "Unfinished", ": isopod update -n home blog"),
        (update("shop"), "Answers", "-n shop blog"),
        (
            work(json!({"places": [{"label": "home/posts"}], "command": ["backup", "restore", "7", "a;b"]})),
            "Unfinished",
            ": isopod backup restore 7 'a;b'",
        ),
        (
            work(json!({"places": [{"label": "home/posts", "isFinished": true}, {"label": "home/other"}]})),
            "Answers",
            "repeat that command",
        ),
    ] {
        assert!(work.advice().ends_with(advice), "{}", work.advice());
        assert_eq!(Site::replying(Status(200)).with(|site| site.unfinished.push(work)).state(), state);
    }
}

#[test]
fn an_open_entry_stands_for_its_steps_and_concerns_the_applications_in_its_scopes() {
    for (scope, text, state) in [
        (json!({"namespace": "home"}), "a restore of the namespace home", "Unfinished"),
        (json!({"namespace": "shop"}), "a restore of the namespace shop", "Answers"),
        (
            json!({"application": {"namespace": "home", "name": "blog"}}),
            "a restore of home/blog",
            "Unfinished",
        ),
        (json!({"application": {"namespace": "home", "name": "wiki"}}), "a restore of home/wiki", "Answers"),
    ] {
        let work = Unfinished::of(&journal::testing::entry(json!({
            "change-1": {"isOpen": true, "command": ["whole"], "scopes": [scope]},
            "step": {"partOf": "change-1", "command": ["part"], "places": [{"isFinished": true}]},
            "rebinding": {"partOf": "change-1", "isOpen": true, "rebinding": {"text": "", "signature": ""}},
        })));

        assert!(work.to_string().starts_with(text) && work.advice().ends_with(": isopod whole"), "{work}");
        assert_eq!(
            Site::replying(Status(200)).with(|site| site.unfinished.push(work.clone())).state(),
            state
        );
    }
}

#[test]
fn a_workload_is_ready_once_its_strategy_has_replaced_its_pods() {
    let deployment = |observed: i32, replicas: i32, ready: i32| {
        let status = json!({"observedGeneration": observed, "replicas": replicas, "readyReplicas": ready, "updatedReplicas": 1});
        object("apps/v1 Deployment home/web", json!({"metadata": {"generation": 2}, "status": status}))
    };
    let outdated_set = |strategy: Value| {
        let fields =
            json!({"spec": {"updateStrategy": strategy}, "status": {"replicas": 1, "readyReplicas": 1}});
        object("apps/v1 StatefulSet home/db", fields)
    };
    let job = |status: Value| object("batch/v1 Job home/bot", json!({"status": status}));

    for (stored, is_ready) in [
        (deployment(2, 1, 1), true),
        (deployment(1, 1, 1), false),
        (deployment(2, 2, 1), false),
        (deployment(2, 1, 0), false),
        (outdated_set(json!({"type": "OnDelete"})), true),
        (outdated_set(json!({"rollingUpdate": {"partition": 1}})), true),
        (outdated_set(json!({})), false),
        (job(json!({"active": 1, "ready": 1})), true),
        (job(json!({"conditions": [{"type": "Complete", "status": "True"}]})), true),
        (job(json!({"active": 1, "ready": 0})), false),
        (job(json!({"failed": 1})), false),
    ] {
        assert_eq!(workload_fault(&Workload::decode(&stored).unwrap()).is_none(), is_ready, "{stored}");
    }
}
