//! Which requests leave events, and what those say.

use std::time::Duration;

use apimachinery::user::UserInfo;
use futures::FutureExt;
use kube_apiserver::Body;
use kube_apiserver::audit::{Config, LogConfig, Options};
use serde_json::{Value, json};

use crate::common::raw::{ADMIN, ALICE};
use crate::common::{Cluster, cluster_on, engine};

const POLICY: &str = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived],
    rules: [{level: None, users: [unlogged]}, {level: Request}]}";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const DECISION: &str = "authorization.k8s.io/decision";

struct Audited {
    cluster: Cluster,
    data: tempfile::TempDir,
}

async fn audited() -> Audited {
    let data = tempfile::tempdir().unwrap();
    let log = LogConfig { path: data.path().join("audit"), ..LogConfig::default() };
    let audit = Config { policy: POLICY.into(), log: Some((log, Options::log())), webhook: None };
    Audited { cluster: cluster_on(engine(&data), |c| c.audit = Some(audit)).await, data }
}

impl Audited {
    /// The last event. The log is written before the response is sent.
    fn last(&self) -> Value {
        let text = std::fs::read_to_string(self.data.path().join("audit")).unwrap();
        serde_json::from_str(text.lines().last().unwrap()).unwrap()
    }
}

#[tokio::test]
async fn refusals_are_recorded_with_who_asked_and_who_refused() {
    let audited = audited().await;
    let (as_admin, as_unlogged) = ([("impersonate-user", "admin")], [("impersonate-user", "unlogged")]);
    let cases: [(&str, &[(&str, &str)], Value); 5] = [
        ("wrong-token", &[], json!([401, "ResponseStarted", null, null])),
        (ALICE, &as_admin, json!([403, "ResponseComplete", "alice", null])),
        (ALICE, &[], json!([403, "ResponseComplete", "alice", "forbid"])),
        (ADMIN, &as_unlogged, json!([403, "ResponseComplete", "admin", "forbid"])),
        (ADMIN, &[], json!([404, "ResponseComplete", "admin", "allow"])),
    ];
    for (i, (token, headers, want)) in cases.into_iter().enumerate() {
        audited.cluster.send(token, &format!("GET {SECRETS}/s{i}"), headers, &Value::Null).await;
        let event = audited.last();
        assert_eq!(event["objectRef"]["name"], format!("s{i}"));
        let got = json!([
            event["responseStatus"]["code"],
            event["stage"],
            event["user"]["username"],
            event["annotations"][DECISION]
        ]);
        assert_eq!(got, want, "{event}");
        assert!(!event.to_string().contains("-token"), "{event}");
    }
    // Admission refuses what the authorizer has allowed.
    assert_eq!(audited.cluster.code_of(ADMIN, "DELETE /api/v1/namespaces/default").await, 403);
    assert_eq!(audited.last()["annotations"][DECISION], "allow");
}

#[tokio::test]
async fn a_create_is_recorded_with_its_object_and_the_binding_that_allowed_it() {
    let audited = audited().await;
    audited.cluster.grant(json!([{"verbs": ["create"], "apiGroups": [""], "resources": ["secrets"]}])).await;
    let request = http::Request::post(SECRETS).header("content-type", "application/yaml");
    let request = request.body(Body::full("metadata:\n  name: made\n")).unwrap();
    assert_eq!(audited.cluster.handle.call(request, UserInfo::new("alice", &[])).await.status(), 201);
    let event = audited.last();
    assert_eq!(event["objectRef"]["name"], "made");
    assert_eq!(event["requestObject"]["metadata"]["name"], "made");
    let reason = event["annotations"]["authorization.k8s.io/reason"].as_str().unwrap();
    assert!(reason.starts_with("RBAC: allowed by RoleBinding"), "{reason}");
}

#[tokio::test]
async fn requests_that_are_abandoned_or_panic_are_recorded() {
    let audited = audited().await;
    let (handle, admin) = (&audited.cluster.handle, UserInfo::new("admin", &["system:masters"]));
    let reached = std::sync::Arc::new(tokio::sync::Notify::new());
    let notify = reached.clone();
    handle.extend(
        "/endless",
        Box::new(move |_, _| {
            notify.notify_one();
            std::future::pending().boxed()
        }),
    );
    handle.extend("/panics", Box::new(|_, _| panic!("on purpose")));
    let get = |path: &str| handle.call(http::Request::get(path).body(Body::Empty).unwrap(), admin.clone());
    tokio::select! {
        _ = get("/endless") => unreachable!(),
        () = reached.notified() => {}
        () = tokio::time::sleep(Duration::from_secs(60)) => panic!("the handler was not reached"),
    }
    let event = audited.last();
    assert_eq!(json!([event["requestURI"], event["stage"]]), json!(["/endless", "ResponseComplete"]));
    assert_eq!(get("/panics").await.status(), 500);
    assert_eq!(audited.last()["stage"], "Panic");
}

#[tokio::test]
async fn the_use_of_a_token_leads_back_to_the_request_that_issued_it() {
    let audited = audited().await;
    let line = "POST /api/v1/namespaces/default/serviceaccounts/default/token";
    let answer = audited.cluster.send(ADMIN, line, &[], &json!({})).await.json();
    let issued = audited.last()["annotations"]["authentication.kubernetes.io/issued-credential-id"].take();
    audited.cluster.code_of(answer["status"]["token"].as_str().unwrap(), "GET /version").await;
    assert_eq!(
        audited.last()["user"]["extra"]["authentication.kubernetes.io/credential-id"],
        json!([issued])
    );
}

#[tokio::test]
async fn a_streaming_handler_is_authorized_has_no_deadline_and_is_recorded_until_its_end() {
    let audited = audited().await;
    let handle = &audited.cluster.handle;
    let echo = |asked: kube_apiserver::StreamingRequest| async move {
        assert_eq!((asked.path.as_str(), asked.user.name.as_str()), ("/echo/a b", "admin"));
        tokio::time::sleep(Duration::from_millis(20)).await;
        Ok(http::Response::new(Body::wrap(asked.request.into_body())))
    };
    handle.add_streaming("/echo", Box::new(move |asked| echo(asked).boxed()));
    let upload = |path: &str| http::Request::put(path).body(Body::full(vec![0; 4 << 20])).unwrap();
    let admin = UserInfo::new("admin", &["system:masters"]);

    assert_eq!(handle.call(upload("/echo/a"), UserInfo::new("alice", &[])).await.status(), 403);
    assert!(handle.call(upload("/echoes"), admin.clone()).await.status().is_client_error());

    let response = handle.call(upload("/echo/a%20b?timeout=1ms"), admin).await;
    assert_eq!(audited.last()["stage"], "ResponseStarted");
    assert_eq!(response.into_body().collect(usize::MAX).await.unwrap().len(), 4 << 20);
    assert_eq!(audited.last()["stage"], "ResponseComplete");
}
