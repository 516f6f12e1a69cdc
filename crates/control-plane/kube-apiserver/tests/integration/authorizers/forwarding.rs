//! What kubelets and extension servers get of a request, and what the client gets of their answer.

use std::sync::Arc;
use std::time::Duration;

use fixtures::{Answer, Received, Service, Wait};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::common::raw::{ADMIN, ALICE};
use crate::common::{Cluster, cluster};

const POD: &str = "/api/v1/namespaces/default/pods/p";
const THINGS: &str = "/apis/example.com/v1/namespaces/default/things";
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const UPGRADE: &[(&str, &str)] = &[("connection", "Upgrade"), ("upgrade", "websocket")];

/// A cluster whose node `n`, with the pod `p`, and whose group `example.com` are served by one mock.
struct Backend {
    cluster: Cluster,
    port: u16,
    received: Arc<Mutex<Vec<Received>>>,
    https: Service,
}

/// Waits until the administrator's request gets this code.
async fn answers(cluster: &Cluster, line: &str, code: u16) {
    Wait::seconds(60).until(line, async || cluster.code_of(ADMIN, line).await == code).await;
}

/// The mock answers everything but discovery with `code` and a Location header.
async fn backend(code: u16) -> Backend {
    let received = Arc::new(Mutex::new(Vec::new()));
    let seen = received.clone();
    let https = Service::https(move |request| {
        if request.path == "/apis/example.com/v1" {
            return Answer::json(&json!({"resources": []}));
        }
        seen.lock().push(request);
        Answer { headers: vec![("location", "/elsewhere".to_owned())], ..Answer::code(code) }
    });
    let port = https.address.port();
    let cluster = cluster().await;
    let status = json!({"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}});
    cluster.add("/api/v1/nodes", json!({"metadata": {"name": "n"}, "status": status})).await;
    cluster.add_pod("p", "n").await;
    let service =
        json!({"metadata": {"name": "s"}, "spec": {"type": "ExternalName", "externalName": "127.0.0.1"}});
    cluster.add("/api/v1/namespaces/default/services", service).await;
    let spec = json!({"group": "example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "s", "port": port}});
    let api_service = json!({"metadata": {"name": "v1.example.com"}, "spec": spec});
    cluster.add(API_SERVICES, api_service).await;
    answers(&cluster, "GET /apis/example.com/v1", 200).await;
    Backend { cluster, port, received, https }
}

#[tokio::test]
async fn streams_into_a_pod_need_the_verb_create_also_over_websockets() {
    let Backend { cluster, received, .. } = backend(400).await;
    for (verb, want, reached) in [("get", 403, 0), ("create", 400, 3)] {
        cluster.grant(json!([{"verbs": [verb], "apiGroups": [""], "resources": ["*"]}])).await;
        for stream in ["exec", "attach", "portforward"] {
            let reply = cluster.send(ALICE, &format!("GET {POD}/{stream}"), UPGRADE, &Value::Null).await;
            assert_eq!(reply.code, want, "{stream} with {verb}: {}", reply.text);
        }
        assert_eq!(received.lock().len(), reached);
    }
}

#[tokio::test]
async fn backends_get_no_credentials_of_the_caller() {
    let Backend { cluster, received, .. } = backend(400).await;
    let headers = [
        ("connection", "Upgrade, X-Remote-Group"),
        ("upgrade", "websocket"),
        ("sec-websocket-protocol", "chat, base64url.bearer.authorization.k8s.io.dA"),
        ("impersonate-user", "root"),
        ("impersonate-group", "system:masters"),
        ("impersonate-extra-a", "b"),
        ("x-remote-user", "forged"),
        ("x-remote-extra-a", "forged"),
    ];
    for (token, path) in
        [(ADMIN, format!("{POD}/exec")), ("", format!("{POD}/exec")), ("", THINGS.to_owned())]
    {
        assert_eq!(cluster.send(token, &format!("GET {path}"), &headers, &Value::Null).await.code, 400);
        let got = received.lock().pop().unwrap().headers;
        assert_eq!(got["sec-websocket-protocol"], "chat");
        assert_eq!(got["connection"], "Upgrade");
        assert_eq!(got["x-forwarded-for"], "127.0.0.1");
        let all = format!("{got:?}");
        assert!(!["impersonate", "authorization", "forged"].iter().any(|word| all.contains(word)), "{all}");
        assert_eq!(got.get("x-remote-user").is_some_and(|user| user == "root"), path == THINGS);
    }
}

/// CVE-2018-1002102, CVE-2020-8559, CVE-2022-3172
#[tokio::test]
async fn redirects_of_backends_are_neither_followed_nor_passed_on() {
    let Backend { cluster, received, .. } = backend(302).await;
    for (path, headers, want) in [
        (format!("{POD}/exec"), UPGRADE, 500),
        (format!("{POD}/log"), &[], 500),
        (THINGS.to_owned(), UPGRADE, 500),
        (THINGS.to_owned(), &[], 502),
    ] {
        let reply = cluster.send(ADMIN, &format!("GET {path}"), headers, &Value::Null).await;
        assert_eq!((reply.code, reply.headers.get("location")), (want, None), "{path}");
        assert_eq!(std::mem::take(&mut *received.lock()).len(), 1, "{path}");
    }
}

/// CVE-2018-1002105
#[tokio::test]
async fn a_failed_upgrade_leaves_no_connection_to_the_backend() {
    let Backend { cluster, received, .. } = backend(400).await;
    for path in [&format!("{POD}/exec"), THINGS] {
        // The client's one connection carries both requests, so the second shows who is at its other end.
        let request =
            UPGRADE.iter().fold(http::Request::get(path), |r, (name, value)| r.header(*name, *value));
        cluster.client.request_text(request.body(Vec::new()).unwrap()).await.unwrap_err();
        assert_eq!(cluster.client.apiserver_version().await.unwrap().major, "1");
        assert_eq!(std::mem::take(&mut *received.lock()).len(), 1, "{path}");
    }
}

/// CVE-2020-8562, CVE-2022-3294
#[tokio::test]
async fn proxies_do_not_reach_the_servers_loopback() {
    let Backend { cluster, port, received, .. } = backend(200).await;
    let status = json!({"addresses": [{"type": "Hostname", "address": "localhost"}]});
    cluster.add("/api/v1/nodes", json!({"metadata": {"name": "named"}, "status": status})).await;
    let spec = json!({"hostNetwork": true, "containers": [{"name": "c", "image": "i"}]});
    cluster.add("/api/v1/namespaces/default/pods", json!({"metadata": {"name": "host"}, "spec": spec})).await;
    let status = json!({"status": {"podIP": "127.0.0.1", "podIPs": [{"ip": "127.0.0.1"}]}});
    let merge = [("content-type", "application/merge-patch+json")];
    let patched =
        cluster.send(ADMIN, "PATCH /api/v1/namespaces/default/pods/host/status", &merge, &status).await;
    assert_eq!(patched.code, 200);
    for target in [
        "nodes/n".to_owned(),
        format!("nodes/https:n:{port}"),
        format!("nodes/https:named:{port}"),
        format!("namespaces/default/pods/https:host:{port}"),
    ] {
        let reply = cluster.send(ADMIN, &format!("GET /api/v1/{target}/proxy/x"), &[], &Value::Null).await;
        assert_eq!((reply.code, reply.text.contains("address not allowed")), (400, true), "{target}");
    }
    assert_eq!(cluster.code_of(ADMIN, "POST /api/v1/watch/nodes/n/proxy/x").await, 404);
    assert_eq!(cluster.code_of(ADMIN, "TRACE /api/v1/nodes/n/proxy/x").await, 405);
    assert!(received.lock().is_empty());
}

#[tokio::test]
async fn extension_servers_get_the_request_that_was_authorized() {
    let Backend { cluster, received, .. } = backend(200).await;
    let rule = json!({"verbs": ["get", "list"], "apiGroups": ["*"], "resources": ["things"], "resourceNames": ["a"]});
    cluster.grant(json!([rule])).await;
    assert_eq!(cluster.code_of(ALICE, &format!("GET {THINGS}/a%2Fsecret")).await, 403);
    assert_eq!(cluster.code_of(ALICE, "GET /openapi/v3/apis/example.com/v1/../../../../metrics").await, 404);
    assert!(received.lock().is_empty());
    // Go drops a parameter with a bare semicolon.
    assert_eq!(
        cluster.code_of(ALICE, &format!("GET {THINGS}?fieldSelector=metadata.name=a,b!=;")).await,
        200
    );
    assert!(received.lock()[0].path.ends_with("?fieldSelector=metadata.name%3Da%2Cb%21%3D%3B"));
}

#[tokio::test]
async fn streams_through_the_node_proxy_need_the_verb_create() {
    let Backend { cluster, .. } = backend(200).await;
    let base = "/apis/rbac.authorization.k8s.io/v1";
    // 400: authorized, and then refused for the node's address.
    for (verb, want) in [("get", 403), ("create", 400)] {
        let rules = json!([{"verbs": [verb], "apiGroups": [""], "resources": ["nodes/proxy"]}]);
        cluster
            .add(&format!("{base}/clusterroles"), json!({"metadata": {"name": verb}, "rules": rules}))
            .await;
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": verb});
        let binding = json!({"metadata": {"name": verb}, "roleRef": role, "subjects": [{"kind": "User", "name": "alice"}]});
        cluster.add(&format!("{base}/clusterrolebindings"), binding).await;
        let line = "GET /api/v1/nodes/n/proxy/exec/default/p/c";
        assert_eq!(cluster.send(ALICE, line, UPGRADE, &Value::Null).await.code, want, "{verb}");
        assert_eq!(cluster.code_of(ALICE, "GET /api/v1/nodes/n/proxy/pods").await, 400);
    }
}

#[tokio::test]
async fn a_node_with_a_loopback_address_is_reached_for_its_volumes_only() {
    let Backend { cluster, port, received, .. } = backend(200).await;
    // A node whose kubelet is at another port than the mock.
    let status = json!({"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]});
    cluster.add("/api/v1/nodes", json!({"metadata": {"name": "m"}, "status": status})).await;
    for (path, want) in [
        ("n/proxy/localVolumes", 200),
        ("n/proxy/localVolumes/pvc-1_default_data", 200),
        ("n/proxy/localVolumes/pvc-1_default_data/restore", 200),
        ("n/proxy/localVolumes/../pods", 400),
        ("n/proxy/localVolumes/%2E%2E", 400),
        (format!("https:m:{port}/proxy/localVolumes/pvc-1").as_str(), 400),
    ] {
        assert_eq!(cluster.code_of(ADMIN, &format!("PUT /api/v1/nodes/{path}")).await, want, "{path}");
    }
    assert_eq!(received.lock().len(), 3);
}

#[tokio::test]
async fn an_extension_server_that_is_not_available_gets_no_requests() {
    let Backend { cluster, port, received, .. } = backend(400).await;
    // The mock fails the discovery of this version.
    let spec = json!({"group": "example.com", "version": "v2", "groupPriorityMinimum": 1, "versionPriority": 1,
        "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "s", "port": port}});
    cluster.add(API_SERVICES, json!({"metadata": {"name": "v2.example.com"}, "spec": spec})).await;
    let mut config = kube::Config::new(format!("https://{}", cluster.handle.address()).parse().unwrap());
    config.accept_invalid_certs = true;
    config.auth_info.token = Some(ADMIN.to_owned().into());
    // The client would repeat the request for minutes.
    config.default_retry = false;
    let request = http::Request::get("/apis/example.com/v2/things").body(Vec::<u8>::new().into()).unwrap();
    assert_eq!(kube::Client::try_from(config).unwrap().send(request).await.unwrap().status(), 503);
    assert!(received.lock().iter().all(|request| request.path == "/apis/example.com/v2"));
}

#[tokio::test]
async fn a_definition_does_not_take_over_the_version_of_an_extension_server() {
    let Backend { cluster, .. } = backend(418).await;
    let version = |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": {"openAPIV3Schema": {"type": "object"}}});
    let spec = json!({"group": "example.com", "scope": "Namespaced", "versions": [version("v1"), version("v2")],
        "names": {"plural": "things", "kind": "Thing"}});
    let definition = json!({"metadata": {"name": "things.example.com"}, "spec": spec});
    cluster.add("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    answers(&cluster, "GET /apis/example.com/v2/things", 200).await;
    assert_eq!(cluster.code_of(ADMIN, &format!("GET {THINGS}")).await, 418);
    assert_eq!(cluster.code_of(ADMIN, &format!("DELETE {API_SERVICES}/v1.example.com")).await, 200);
    answers(&cluster, &format!("GET {THINGS}"), 200).await;
}

/// CVE-2020-8561
#[tokio::test]
async fn the_redirect_of_an_admission_webhook_is_not_followed() {
    let Backend { cluster, received, https, .. } = backend(307).await;
    let bundle = https.ca_bundle();
    let configuration = json!({"metadata": {"name": "h"}, "webhooks": [{"name": "h.example.com", "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": {"url": https.url, "caBundle": bundle},
        "rules": [{"operations": ["DELETE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]}]});
    cluster.add("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", configuration).await;
    assert_eq!(cluster.code_of(ADMIN, &format!("DELETE {POD}")).await, 500);
    let paths: Vec<String> = received.lock().iter().map(|request| request.path.clone()).collect();
    assert!(!paths.is_empty() && !paths.iter().any(|path| path.contains("elsewhere")), "{paths:?}");
}

#[tokio::test]
async fn an_upgraded_connection_ends_when_its_service_account_is_deleted() {
    const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
    let cluster = cluster().await;
    cluster.add(ACCOUNTS, json!({"metadata": {"name": "robot"}})).await;
    let binding = json!({"metadata": {"name": "robot"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "robot"}]});
    cluster.add("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
    let issued = cluster.add(&format!("{ACCOUNTS}/robot/token"), json!({"spec": {}})).await;

    let robot = crate::common::client(&cluster.handle, issued["status"]["token"].as_str());
    let request = http::Request::get("/api/v1/pods?watch=true").header("sec-websocket-key", "a2V5");
    let request = UPGRADE.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let response = robot.send(request.body(kube::client::Body::empty()).unwrap()).await.unwrap();
    let mut session = hyper_util::rt::TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    cluster.add_pod("p", "n").await;
    tokio::io::AsyncReadExt::read_u8(&mut session).await.unwrap();

    assert_eq!(cluster.code_of(ADMIN, &format!("DELETE {ACCOUNTS}/robot")).await, 200);

    let ended = async { tokio::io::copy(&mut session, &mut tokio::io::sink()).await };
    assert!(tokio::time::timeout(Duration::from_secs(60), ended).await.is_ok());
}
