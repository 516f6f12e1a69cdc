//! Counts the work of an overview in clusters of two sizes, with the shape of upstream's load test.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};

use crate::facts::{Bounds, Facts};
use crate::table::{DECODINGS, VISITS};
use crate::{Options, Overview, Turns};

const REPLICAS: usize = 5;
const BOUNDS: Bounds = Bounds { thinning_start: 50, settled_max: 30, decoded_max: 100 };

#[derive(Debug)]
struct Work {
    decodings: usize,
    visits: usize,
    requests: usize,
}

/// The lists of a namespace with this many Deployments, each with a Service. The first `broken` ones crash.
fn lists(deployments: usize, broken: usize) -> HashMap<&'static str, Vec<Value>> {
    let mut lists = HashMap::<_, Vec<_>>::new();
    let ready = json!([{"type": "Ready", "status": "True"}]);
    lists.insert("nodes", vec![json!({"metadata": {"name": "a"}, "status": {"conditions": ready}})]);

    for number in 0..deployments {
        let (name, is_ready) = (format!("app{number}"), number >= broken);
        let labels = json!({"app": name, "tier": "web"});
        let metadata = |own: &str, kind: &str, owner: &str| {
            let owners = json!([{"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": owner, "controller": true}]);
            json!({"namespace": "shop", "name": own, "uid": own, "labels": labels,
                "ownerReferences": if kind.is_empty() { json!([]) } else { owners }})
        };
        let mut add = |resource, object| lists.entry(resource).or_default().push(object);

        let pod_spec = json!({"nodeName": "a", "restartPolicy": "Always", "containers": [{"name": "main"}]});
        let spec = json!({"replicas": REPLICAS, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod_spec}});
        let count = if is_ready { REPLICAS } else { 0 };
        let status = json!({"replicas": REPLICAS, "updatedReplicas": REPLICAS, "readyReplicas": count,
            "availableReplicas": count});
        let set = format!("{name}-1");
        add("deployments", json!({"metadata": metadata(&name, "", ""), "spec": spec, "status": status}));
        add(
            "replicasets",
            json!({"metadata": metadata(&set, "Deployment", &name), "spec": spec, "status": status}),
        );

        let mut endpoints = Vec::new();
        for replica in 0..REPLICAS {
            let pod = format!("{set}-{replica}");
            let state = match is_ready {
                true => json!({"running": {"startedAt": "2020-01-01T00:00:00Z"}}),
                false => json!({"terminated": {"reason": "Error", "exitCode": 137}}),
            };
            let status = json!({"phase": "Running", "conditions": if is_ready { ready.clone() } else { json!([]) },
                "containerStatuses": [{"name": "main", "ready": is_ready, "state": state}]});
            add(
                "pods",
                json!({"metadata": metadata(&pod, "ReplicaSet", &set), "spec": pod_spec, "status": status}),
            );
            add(
                "events",
                json!({"metadata": {"namespace": "shop", "name": pod}, "involvedObject": {"uid": pod}}),
            );
            endpoints
                .push(json!({"addresses": ["10.0.0.1"], "nodeName": "a", "conditions": {"ready": is_ready},
                "targetRef": {"kind": "Pod", "name": pod}}));
        }

        let ports = json!([{"port": 80, "protocol": "TCP"}]);
        let spec = json!({"type": "ClusterIP", "selector": labels, "ports": ports});
        add("services", json!({"metadata": metadata(&name, "", ""), "spec": spec}));
        let metadata =
            json!({"namespace": "shop", "name": name, "labels": {"kubernetes.io/service-name": name}});
        add("endpointslices", json!({"metadata": metadata, "ports": ports, "endpoints": endpoints}));
    }
    lists
}

async fn measure(deployments: usize, broken: usize) -> (Overview, Work) {
    let lists = lists(deployments, broken).into_iter();
    let lists: HashMap<_, _> =
        lists.map(|(resource, items)| (resource, json!({"items": items}).to_string())).collect();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = requests.clone();
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        counter.fetch_add(1, Ordering::Relaxed);
        let list = lists.get(request.uri().path().rsplit('/').next().unwrap()).cloned();
        let response = http::Response::builder().status(if list.is_some() { 200 } else { 404 });
        std::future::ready(response.body(kube::client::Body::from(list.unwrap_or_default().into_bytes())))
    });

    let mut facts = Facts::new(Options::default());
    facts.bounds = BOUNDS;
    // The number of requests depends on the kinds of the objects whose turn it is, so all runs begin at the same place.
    let turns = &mut Turns::starting_at(0);
    let overview =
        crate::survey(&kube::Client::new(service, "default"), None, &mut facts, turns).await.unwrap();
    let work = Work {
        decodings: DECODINGS.take(),
        visits: VISITS.take(),
        requests: requests.load(Ordering::Relaxed),
    };
    (overview, work)
}

#[tokio::test]
async fn sound_objects_add_no_work_beyond_reading_their_text() {
    let (_, small) = measure(100, 2).await;
    let (overview, large) = measure(1000, 2).await;

    let affected: Vec<_> = overview.problems.iter().map(crate::Problem::affected_text).collect();
    assert_eq!(
        affected,
        [
            "Deployment shop/app0, Service shop/app0 and 5 pods",
            "Deployment shop/app1, Service shop/app1 and 5 pods"
        ]
    );
    assert_eq!(overview.skipped.len(), 2 * 998 + 1 - BOUNDS.settled_max);
    // The settled objects whose turn it is have up to `REPLICAS` pods each.
    let limit = BOUNDS.settled_max * (REPLICAS + 2) + 2 * (REPLICAS + 4) * 2;
    for work in [&small, &large] {
        assert!(work.decodings <= limit && work.visits <= 10 * limit, "{work:?}");
    }
    assert_eq!(small.requests, large.requests);
}

#[tokio::test]
async fn the_work_on_broken_objects_grows_no_faster_than_their_number() {
    let (_, small) = measure(30, 30).await;
    let (overview, large) = measure(300, 300).await;

    assert_eq!(overview.problems.len(), 300);
    assert!(overview.problems.iter().all(|problem| problem.affected.len() == REPLICAS + 2), "{overview}");
    assert!(
        large.decodings <= 11 * small.decodings && large.visits <= 11 * small.visits,
        "{small:?} {large:?}"
    );
    assert!(large.requests <= small.requests + 300 * REPLICAS / 10, "{small:?} {large:?}");
}
