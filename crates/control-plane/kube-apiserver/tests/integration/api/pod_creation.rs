//! Creating pods, and replicas in particular: each is admitted on its own, and a dry run predicts the result.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use apimachinery::clock::Clock;
use http_body_util::BodyExt;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::common::{Cluster, client, cluster_on, engine};

const PODS: &str = "/api/v1/namespaces/default/pods?";

/// A server whose clock stands still unless it is advanced, so that the timestamps of two responses are equal.
struct Server {
    cluster: Cluster,
    client: kube::Client,
    elapsed: Arc<AtomicI64>,
    _data: tempfile::TempDir,
}

#[derive(Debug, PartialEq)]
struct Response {
    code: u16,
    warnings: Vec<String>,
    body: String,
}

impl Response {
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }

    /// The UID, the generated name and the token volume's name, as far as the pod has them.
    fn random_parts(&self) -> Vec<String> {
        let pod = self.json();
        let metadata = &pod["metadata"];
        let generated = metadata.get("generateName").and(metadata.get("name"));
        let volume = pod["spec"]["volumes"].as_array().and_then(|volumes| volumes.last()?.get("name"));
        let volume = volume.filter(|name| *name != "kube-api-access-given");
        [metadata.get("uid"), generated, volume].into_iter().flatten().map(Value::to_string).collect()
    }

    fn normalized(self) -> Response {
        let version = format!("\"resourceVersion\":{},", self.json()["metadata"]["resourceVersion"]);
        let body = self.body.replace(&version, "");
        Response { body: self.random_parts().iter().fold(body, |body, part| body.replace(part, "?")), ..self }
    }
}

impl Server {
    async fn start() -> Server {
        let (data, start, elapsed) =
            (tempfile::tempdir().unwrap(), Timestamp::now(), Arc::new(AtomicI64::new(0)));
        let seconds = elapsed.clone();
        let clock =
            Clock::from_fn(move || start + SignedDuration::from_secs(seconds.load(Ordering::Relaxed)));
        let cluster = cluster_on(engine(&data), |config| config.clock = clock).await;
        Server { client: cluster.client.clone(), cluster, elapsed, _data: data }
    }

    async fn send(&self, method: &str, path: &str, media_type: &str, body: String) -> Response {
        let request = http::Request::builder().method(method).uri(path).header("content-type", media_type);
        let response = self.client.send(request.body(body.into_bytes().into()).unwrap()).await.unwrap();
        let (head, body) = response.into_parts();
        Response {
            code: head.status.as_u16(),
            warnings: head
                .headers
                .get_all("warning")
                .iter()
                .map(|w| w.to_str().unwrap().to_owned())
                .collect(),
            body: String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap(),
        }
    }

    async fn post(&self, path: &str, object: &Value) -> Response {
        self.send("POST", path, "application/json", object.to_string()).await
    }

    async fn patch(&self, path: &str, patch: &Value) {
        let response = self.send("PATCH", path, "application/merge-patch+json", patch.to_string()).await;
        assert_eq!(response.code, 200, "{response:?}");
    }

    async fn add(&self, path: &str, object: Value) {
        let response = self.post(path, &object).await;
        assert_eq!(response.code, 201, "{response:?}");
    }

    /// Creates a pod and checks the response against that of a dry run. Returns the status code.
    async fn create_and_compare(&self, path: &str, pod: &Value) -> u16 {
        let dry_run = self.post(&format!("{path}&dryRun=All"), pod).await;
        let response = self.post(path, pod).await.normalized();
        assert_eq!(response, dry_run.normalized(), "{path} {pod}");
        response.code
    }
}

fn pod(name: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "c", "image": "i"}, {"name": "d", "image": "i"}]);
    let field = if name.ends_with('-') { "generateName" } else { "name" };
    json!({"metadata": {field: name, "labels": {"app": "web"}}, "spec": spec})
}

#[tokio::test]
async fn a_dry_run_predicts_the_created_pod() {
    let server = Server::start().await;
    let spread = json!([{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {}, "matchLabelKeys": ["app"]}]);
    let token = json!({"sources": [{"serviceAccountToken": {"path": "token"}}]});
    let specs = [
        json!({}),
        json!({"automountServiceAccountToken": false}),
        json!({"schedulingGates": [{"name": "gate"}]}),
        json!({"topologySpreadConstraints": spread}),
        json!({"volumes": [{"name": "kube-api-access-given", "projected": token}]}),
        json!({"nodeSelector": {"beta.kubernetes.io/os": "linux"}}),
        json!({"hostname": "kube-api-access-given"}),
        json!({"unknown": 1}),
    ];
    for (i, spec) in specs.iter().enumerate() {
        let long = "x".repeat(70);
        for name in
            ["a#", "longer#", "b#", "b#", "c.#", "d#", "D#", "e#", &format!("{long}#"), "f#", "g#-", "g#-"]
        {
            server.create_and_compare(PODS, &pod(&name.replace('#', &i.to_string()), spec.clone())).await;
        }
    }
}

#[tokio::test]
async fn each_replica_has_its_own_identity_and_is_stored_under_it() {
    let server = Server::start().await;
    let mut parts = BTreeSet::new();
    for _ in 0..3 {
        let created = server.post(PODS, &pod("web-", json!({}))).await;
        parts.extend(created.random_parts());
        let (created, name) = (created.json(), created.json()["metadata"]["name"].take());
        let path =
            format!("{PODS}labelSelector=app%3Dweb&fieldSelector=metadata.name%3D{}", name.as_str().unwrap());
        let listed = server.send("GET", &path, "application/json", String::new()).await.json();
        assert_eq!(listed["items"][0]["metadata"], created["metadata"]);
        let options = json!({"preconditions": {"uid": created["metadata"]["uid"]}}).to_string();
        let path = format!("/api/v1/namespaces/default/pods/{}", name.as_str().unwrap());
        assert_eq!(server.send("DELETE", &path, "application/json", options).await.code, 200);
    }
    assert_eq!(parts.len(), 9, "{parts:?}");
}

#[tokio::test]
async fn similar_requests_do_not_affect_each_other() {
    let server = Server::start().await;
    server.add("/api/v1/namespaces", json!({"metadata": {"name": "other"}})).await;
    server.post("/api/v1/namespaces/other/serviceaccounts", &json!({"metadata": {"name": "default"}})).await;
    let (plain, unknown) = (pod("a-", json!({})), pod("a-", json!({"unknown": 1})));
    let volumes = json!({"volumes": [{"name": "p", "persistentVolumeClaim": {"claimName": "e2-e"}},
        {"name": "e", "ephemeral": {"volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}}}}}]});
    let query = |query: &str| format!("{PODS}{query}");
    for requests in [
        [(query(""), plain.clone()), ("/api/v1/namespaces/other/pods?".to_owned(), plain.clone())],
        [(query("fieldManager=a"), plain.clone()), (query("fieldManager=b"), plain.clone())],
        [(query("fieldValidation=Ignore"), unknown.clone()), (query("fieldValidation=Strict"), unknown)],
        [(query(""), plain.clone()), (query(""), pod("a-", json!({"hostname": "h"})))],
        [(query(""), pod("h1", json!({"hostname": "a"}))), (query(""), pod("h2", json!({"hostname": "b"})))],
        [(query(""), pod("e1", volumes.clone())), (query(""), pod("e2", volumes))],
        // The label comes before the name, and has the same value.
        [
            (query(""), pod("web", json!({}))),
            (query(""), {
                let mut pod = pod("web", json!({}));
                pod["metadata"]["labels"]["app"] = "other".into();
                pod
            }),
        ],
    ] {
        for (path, pod) in &requests {
            server.create_and_compare(path, pod).await;
        }
    }
    server.create_and_compare(PODS, &plain).await;
    server.elapsed.store(1, Ordering::Relaxed);
    server.create_and_compare(PODS, &plain).await;
}

#[tokio::test]
async fn replicas_get_the_current_defaults_of_admission() {
    let server = Server::start().await;
    let named = |mut object: Value| {
        object["metadata"] = json!({"name": "x"});
        object
    };
    let limits = |cpu| json!({"spec": {"limits": [{"type": "Container", "default": {"cpu": cpu}}]}});
    let secrets = |name| json!({"imagePullSecrets": [{"name": name}]});
    let selector = |key: &str| json!({"handler": "h", "scheduling": {"nodeSelector": {key: "1"}}});
    let cases = [
        ("/api/v1/namespaces/default/limitranges", limits("1"), limits("2"), json!({})),
        (
            "/api/v1/namespaces/default/serviceaccounts",
            secrets("a"),
            secrets("b"),
            json!({"serviceAccountName": "x"}),
        ),
        (
            "/apis/node.k8s.io/v1/runtimeclasses",
            selector("a"),
            selector("b"),
            json!({"runtimeClassName": "x"}),
        ),
        (
            "/apis/scheduling.k8s.io/v1/priorityclasses",
            json!({"value": 0}),
            json!({"globalDefault": true}),
            json!({}),
        ),
    ];
    for (path, object, change, spec) in cases {
        server.add(path, named(object)).await;
        let pod = pod("a-", spec);
        let before = server.post(PODS, &pod).await.normalized();
        assert_eq!(server.create_and_compare(PODS, &pod).await, 201);
        server.patch(&format!("{path}/x"), &change).await;
        assert_eq!(server.create_and_compare(PODS, &pod).await, 201);
        assert_ne!(server.post(PODS, &pod).await.normalized(), before, "{path}");
    }
}

#[tokio::test]
async fn every_replica_is_admitted() {
    let mut server = Server::start().await;
    let mut count = 0;
    let mut next = || {
        count += 1;
        pod(&format!("p{count}"), json!({}))
    };
    server.add(PODS, next()).await;
    server.client = client(&server.cluster.handle, Some("node-token"));
    let refused = server.post(PODS, &next()).await;
    assert!(refused.body.contains("can only create mirror pods"), "{refused:?}");
    server.client = server.cluster.client.clone();

    for (mode, code) in [("warn", 201), ("enforce", 403)] {
        server.add(PODS, next()).await;
        let label = |level: Value| json!({"metadata": {"labels": {format!("pod-security.kubernetes.io/{mode}"): level}}});
        server.patch("/api/v1/namespaces/default", &label("restricted".into())).await;
        let response = server.post(PODS, &next()).await;
        assert_eq!(
            (response.code, response.warnings.len()),
            (code, usize::from(code == 201)),
            "{response:?}"
        );
        server.patch("/api/v1/namespaces/default", &label(Value::Null)).await;
    }

    let (quotas, hard) = ("/api/v1/namespaces/default/resourcequotas", json!({"pods": "3"}));
    server.add(quotas, json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await;
    server
        .patch(&format!("{quotas}/q/status"), &json!({"status": {"hard": hard, "used": {"pods": "0"}}}))
        .await;
    for code in [201, 201, 201, 403] {
        assert_eq!(server.post(PODS, &next()).await.code, code);
    }
}

#[tokio::test]
async fn a_terminating_namespace_takes_no_replica() {
    let server = Server::start().await;
    let (namespace, pod) = ("/api/v1/namespaces/other", pod("a-", json!({})));
    server.add("/api/v1/namespaces", json!({"metadata": {"name": "other"}})).await;
    server.post(&format!("{namespace}/serviceaccounts"), &json!({"metadata": {"name": "default"}})).await;
    let pods = format!("{namespace}/pods?");
    assert_eq!(server.create_and_compare(&pods, &pod).await, 201);
    assert_eq!(server.send("DELETE", namespace, "application/json", String::new()).await.code, 200);
    assert_eq!(server.create_and_compare(&pods, &pod).await, 403);
}

#[tokio::test]
async fn admission_metrics_count_replicas_for_every_plugin() {
    let server = Server::start().await;
    for _ in 0..3 {
        server.add(PODS, pod("a-", json!({}))).await;
    }
    let metrics = server.send("GET", "/metrics", "text/plain", String::new()).await.body;
    let is_count = |line: &&str| {
        line.starts_with("apiserver_admission_controller_admission_duration_seconds_count")
            && line.contains(r#"type="admit",operation="CREATE""#)
    };
    let counts: Vec<&str> = metrics.lines().filter(is_count).filter_map(|l| l.rsplit(' ').next()).collect();
    assert!(counts.len() > 10 && counts.iter().all(|count| *count == counts[0]), "{counts:?}");
}

#[tokio::test]
async fn a_new_admission_policy_changes_the_next_replica() {
    let server = Server::start().await;
    let pod = pod("a-", json!({}));
    server.add(PODS, pod.clone()).await;
    let path = |resource| format!("/apis/admissionregistration.k8s.io/v1/mutatingadmission{resource}");
    let rule =
        json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    let mutation = json!({"patchType": "ApplyConfiguration",
        "applyConfiguration": {"expression": "Object{spec: Object.spec{hostname: 'mutated'}}"}});
    let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "reinvocationPolicy": "Never", "mutations": [mutation]});
    server.add(&path("policies"), json!({"metadata": {"name": "x"}, "spec": spec})).await;
    server
        .add(&path("policybindings"), json!({"metadata": {"name": "x"}, "spec": {"policyName": "x"}}))
        .await;
    assert_eq!(server.post(PODS, &pod).await.json()["spec"]["hostname"], "mutated");
}
