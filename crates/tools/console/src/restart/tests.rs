//! Restarts against a mock of the API server, which has one Deployment in each namespace.

use std::convert::Infallible;
use std::sync::Arc;

use http_body_util::BodyExt as _;
use kube::client::Body;

use super::*;
use crate::api::ViewerLogin;

/// The mock's writes, such as `PATCH /apis/apps/v1/…`.
type Writes = Arc<Mutex<Vec<String>>>;

/// A viewer whose cluster allows writes everywhere but in the namespace `locked`.
fn viewer(login: Option<ViewerLogin>) -> (Viewer, Writes) {
    let writes = Writes::default();
    let seen = writes.clone();

    let cluster = tower::service_fn(move |request: Request<Body>| {
        let seen = seen.clone();
        async move {
            let (request, body) = request.into_parts();
            let path = request.uri.path();
            let answer = if path.ends_with("/selfsubjectaccessreviews") {
                let review: Value = serde_json::from_slice(&body.collect_bytes().await.unwrap()).unwrap();
                json!({"status": {"allowed": review["spec"]["resourceAttributes"]["namespace"] != "locked"}})
            } else if request.method != Method::GET {
                seen.lock().push(format!("{} {}", request.method, request.uri));
                json!({})
            } else if path.ends_with("/deployments") {
                json!({"metadata": {}, "items": [{"apiVersion": "apps/v1", "kind": "Deployment",
                    "metadata": {"name": "web", "namespace": path.split('/').nth(5)},
                    "spec": {"selector": {}, "template": {}}, "status": {"readyReplicas": 1}}]})
            } else if path.ends_with("/nodes") {
                json!({"metadata": {}, "items": [{"metadata": {"name": "node"}}]})
            } else {
                json!({"metadata": {}, "items": []})
            };
            Ok::<_, Infallible>(http::Response::new(Body::from(answer.to_string().into_bytes())))
        }
    });
    (Viewer { cluster: kube::Client::new(cluster, "default"), cluster_name: "test".into(), login }, writes)
}

fn phone(may_restart: bool) -> Option<ViewerLogin> {
    let own_command: OwnCommand = Arc::new(|arguments| panic!("the restart has run {arguments:?}"));
    Some(ViewerLogin { name: "phone".into(), may_restart, own_command })
}

#[tokio::test]
async fn a_refused_restart_writes_nothing() {
    for (login, namespace, name, code) in [
        (None, "open", "web", 403),
        (phone(false), "open", "web", 403),
        (phone(true), "locked", "web", 403),
        (phone(true), "open", "absent", 404),
        (phone(true), "", "web", 400),
        (phone(true), "open/pods", "web", 400),
    ] {
        let (viewer, writes) = viewer(login);

        let failure = run(&viewer, namespace, name).await.map(drop).unwrap_err();
        assert_eq!(failure.code, code, "{namespace}/{name}: {}", failure.message);
        assert!(writes.lock().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_names_its_login_and_streams_its_progress_and_verdict() {
    let (viewer, writes) = viewer(phone(true));

    let body = run(&viewer, "shop", "web").await.unwrap().collect().await.unwrap().to_bytes();
    let events: Vec<&str> = str::from_utf8(&body).unwrap().lines().filter(|line| *line != "{}").collect();

    assert_eq!(
        events,
        [r#"{"line":"deployment/web: restarting"}"#, r#"{"line":"web: Running"}"#, r#"{"answers":true}"#]
    );
    assert_eq!(
        *writes.lock(),
        ["PATCH /apis/apps/v1/namespaces/shop/deployments/web?fieldManager=isopod-console%3Aphone"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_finishes_after_its_browser_has_hung_up_and_is_not_begun_twice() {
    let (viewer, writes) = viewer(phone(true));

    drop(run(&viewer, "blog", "web").await.unwrap());
    assert_eq!(run(&viewer, "blog", "web").await.map(drop).unwrap_err().code, 409);

    while RUNNING.lock().iter().any(|application| application.namespace == "blog") {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(writes.lock().len(), 1);
}

#[test]
fn the_restarts_of_one_namespace_leave_room_for_other_namespaces() {
    let take = |namespace: &str, number: usize| {
        Turn::take(ObjectRef::new("Deployment", namespace, &number.to_string()))
    };

    let turns: Vec<Turn> = (0..RUNNING_MAX).filter_map(|number| take("crowded", number).ok()).collect();
    assert_eq!(turns.len(), RUNNING_PER_NAMESPACE_MAX);
    assert!(take("quiet", 0).is_ok());
}
