//! Writes that are dropped halfway, or during which somebody else changes the cluster.

use std::sync::Arc;

use apimachinery::status::Status;
use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use kube_apiserver::interfaces::{Admission, AdmissionRequest, Policy};
use tokio::sync::Notify;

use super::*;
use crate::common::{Cluster, WAIT};

const PODS: &str = "/api/v1/namespaces/default/pods";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Sends a request within the process, so that dropping the future drops its handler. Returns the status code and body.
async fn send(cluster: &Cluster, method: &str, path: &str, body: Value) -> (u16, Value) {
    let content_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let request = http::Request::builder().method(method).uri(path).header("content-type", content_type);
    let request = request.body(body.to_string().into()).unwrap();

    let response = cluster.handle.call(request, UserInfo::new("admin", &[SYSTEM_MASTERS])).await;
    let code = response.status().as_u16();
    (code, serde_json::from_slice(&response.into_body().collect(usize::MAX).await.unwrap()).unwrap())
}

async fn succeed(cluster: &Cluster, method: &str, path: &str, body: Value) -> Value {
    let (code, answer) = send(cluster, method, path, body).await;
    assert!(code < 300, "{method} {path}: {answer}");
    answer
}

async fn exists(cluster: &Cluster, path: &str) -> bool {
    send(cluster, "GET", path, json!({})).await.0 == 200
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

async fn create_ready_pod(cluster: &Cluster) -> String {
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
    succeed(cluster, "POST", PODS, pod).await;
    let status = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
    succeed(cluster, "PATCH", &format!("{PODS}/p/status"), status).await;
    format!("{PODS}/p")
}

/// Polls `request` step by step, and drops it as soon as it has changed the object at `path`.
async fn drop_after_change(cluster: &Cluster, path: &str, request: impl Future) {
    let before = send(cluster, "GET", path, json!({})).await;
    let mut request = Box::pin(request);
    while futures::poll!(&mut request).is_pending() {
        // A write of our own reaches the store after any that the request has begun.
        succeed(cluster, "POST", CONFIG_MAPS, json!({"metadata": {"generateName": "barrier-"}})).await;
        if send(cluster, "GET", path, json!({})).await != before {
            return;
        }
    }
}

#[tokio::test]
async fn a_forced_deletion_that_has_begun_finishes_without_its_client() {
    let cluster = cluster().await;
    let pod = create_ready_pod(&cluster).await;

    drop_after_change(&cluster, &pod, send(&cluster, "DELETE", &pod, json!({"gracePeriodSeconds": 0}))).await;
    WAIT.until("the pod to go", async || !exists(&cluster, &pod).await).await;
}

#[tokio::test]
async fn an_eviction_that_has_charged_its_budget_finishes_without_its_client() {
    const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let cluster = cluster().await;
    let pod = create_ready_pod(&cluster).await;
    let budget = format!("{BUDGETS}/b/status");
    succeed(&cluster, "POST", BUDGETS, json!({"metadata": {"name": "b"}, "spec": {"selector": {}}})).await;
    succeed(
        &cluster,
        "PATCH",
        &budget,
        json!({"status": {"observedGeneration": 1, "disruptionsAllowed": 1}}),
    )
    .await;

    let eviction = json!({"metadata": {"name": "p"}, "deleteOptions": {"gracePeriodSeconds": 0}});
    drop_after_change(&cluster, &budget, send(&cluster, "POST", &format!("{pod}/eviction"), eviction)).await;
    WAIT.until("the pod to go", async || !exists(&cluster, &pod).await).await;
}

/// Holds a request after mutating admission, as a slow webhook does.
struct SlowAdmission {
    inner: Arc<dyn Admission>,
    reached: Notify,
    resumed: tokio_util::sync::CancellationToken,
}

#[async_trait::async_trait]
impl Admission for SlowAdmission {
    async fn admit(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        self.inner.admit(request).await?;
        self.reached.notify_one();
        self.resumed.cancelled().await;
        Ok(())
    }

    async fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        self.inner.validate(request).await
    }
}

/// Runs `meanwhile` while `request` waits for admission.
async fn interleave<T>(cluster: &Cluster, request: impl Future<Output = T>, meanwhile: impl Future) -> T {
    let registry = cluster.handle.registry();
    let usual = registry.policy().unwrap();
    let slow = Arc::new(SlowAdmission {
        inner: usual.admission.clone(),
        reached: Notify::new(),
        resumed: Default::default(),
    });
    registry.policy.store(Some(Arc::new(Policy {
        admission: slow.clone(),
        authenticator: usual.authenticator.clone(),
        authorizer: usual.authorizer.clone(),
        allocators: usual.allocators.clone(),
        reviews: usual.reviews.clone(),
    })));

    let interfering = async {
        slow.reached.notified().await;
        registry.policy.store(Some(usual));
        meanwhile.await;
        registry.cache.catch_up().await.unwrap();
        slow.resumed.cancel();
    };
    tokio::join!(request, interfering).0
}

#[tokio::test]
async fn nothing_is_created_in_a_namespace_that_was_deleted_during_admission() {
    let cluster = cluster().await;
    succeed(&cluster, "POST", "/api/v1/namespaces", named("n")).await;

    let creation = send(&cluster, "POST", "/api/v1/namespaces/n/configmaps", named("a"));
    let deletion = succeed(&cluster, "DELETE", "/api/v1/namespaces/n", json!({}));
    assert_eq!(interleave(&cluster, creation, deletion).await.0, 403);
}

#[tokio::test]
async fn a_deletion_spares_an_object_that_took_the_name_meanwhile() {
    let cluster = cluster().await;
    let path = format!("{CONFIG_MAPS}/b");
    for name in ["a", "b"] {
        succeed(&cluster, "POST", CONFIG_MAPS, named(name)).await;
    }

    for target in [path.as_str(), CONFIG_MAPS] {
        let replacement = async {
            succeed(&cluster, "DELETE", &path, json!({})).await;
            succeed(&cluster, "POST", CONFIG_MAPS, named("b")).await;
        };
        interleave(&cluster, send(&cluster, "DELETE", target, json!({})), replacement).await;
        assert!(exists(&cluster, &path).await, "{target}");
    }
}

#[tokio::test]
async fn an_update_that_would_create_changes_the_object_that_came_first() {
    let cluster = cluster().await;
    let put = || send(&cluster, "PUT", "/api/v1/namespaces/default/endpoints/e", named("e"));
    assert_eq!(interleave(&cluster, put(), put()).await.0, 200);
}

#[tokio::test]
async fn two_controllers_that_add_the_same_owner_leave_one_reference() {
    let cluster = cluster().await;
    succeed(&cluster, "POST", CONFIG_MAPS, named("a")).await;
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true});

    for method in ["PUT", "PATCH"] {
        let body = json!({"metadata": {"name": "a", "ownerReferences": [owner, owner]}});
        let written = succeed(&cluster, method, &format!("{CONFIG_MAPS}/a"), body).await;
        assert_eq!(written["metadata"]["ownerReferences"], json!([owner]));
    }
}

#[tokio::test]
async fn servers_that_race_for_a_quota_admit_exactly_what_it_allows() {
    const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
    let data = tempfile::tempdir().unwrap();
    let store = engine(&data);
    let servers = [cluster_on(store.clone(), |_| {}).await, cluster_on(store, |_| {}).await];
    let status = json!({"status": {"hard": {"configmaps": "30"}, "used": {"configmaps": "0"}}});
    succeed(&servers[0], "POST", QUOTAS, named("q")).await;
    succeed(&servers[0], "PATCH", &format!("{QUOTAS}/q/status"), status).await;
    for server in &servers {
        server.handle.registry().cache.catch_up().await.unwrap();
    }

    let creations = (0..40).map(|i| send(&servers[i % 2], "POST", CONFIG_MAPS, named(&format!("c{i}"))));
    let answers = futures::future::join_all(creations).await;
    let count = |wanted: u16| answers.iter().filter(|(code, _)| *code == wanted).count();
    assert_eq!((count(201), count(403)), (30, 10));
}

#[tokio::test]
async fn deleted_default_objects_come_back() {
    let data = tempfile::tempdir().unwrap();
    let ca = fixtures::Certificate::for_hosts(&[]).pem;
    let cluster = cluster_on(engine(&data), |config| config.security.client_ca = Some(ca.into_bytes())).await;
    let paths = [
        "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/catch-all",
        "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations/exempt",
        "/apis/networking.k8s.io/v1/servicecidrs/kubernetes",
        "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication",
        "/api/v1/namespaces/kube-system/configmaps/kube-apiserver-legacy-service-account-token-tracking",
        "/api/v1/namespaces/default/services/kubernetes",
        "/api/v1/namespaces/default/endpoints/kubernetes",
    ];

    for path in paths {
        WAIT.until(path, async || send(&cluster, "DELETE", path, json!({})).await.0 == 200).await;
    }
    for path in paths {
        WAIT.until(path, async || exists(&cluster, path).await).await;
    }
}
