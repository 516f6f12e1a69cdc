//! Who may request, read and sign the certificates of pods.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::common::{client, cluster_on, code, engine};

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";
const PODS: &str = "/api/v1/namespaces/default/pods";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

pub async fn send(client: &kube::Client, method: &str, path: &str, body: Value) -> Result<Value, u16> {
    let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    let request = http::Request::builder().method(method).uri(path).header("content-type", kind);
    client.request(request.body(body).unwrap()).await.map_err(|error| code(error).0)
}

async fn allow(admin: &kube::Client, user: &str, verb: &str, resource: &str, names: &[&str]) {
    let rule = json!({"apiGroups": ["certificates.k8s.io"], "verbs": [verb], "resources": [resource], "resourceNames": names});
    let role = json!({"metadata": {"name": verb}, "rules": [rule]});
    send(admin, "POST", &format!("{RBAC}/clusterroles"), role).await.unwrap();
    let binding = json!({"metadata": {"name": verb}, "roleRef": {"kind": "ClusterRole", "name": verb},
        "subjects": [{"kind": "User", "name": user}]});
    send(admin, "POST", &format!("{RBAC}/clusterrolebindings"), binding).await.unwrap();
}

/// A status with a certificate that has been valid for so many seconds.
fn issued(key: &rcgen::KeyPair, age: i64) -> Value {
    let start = Timestamp::now().as_second() - age;
    let after = |seconds: i64| Timestamp::from_second(start + seconds).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(start.unsigned_abs());
    params.not_after = params.not_before + Duration::from_secs(3600);
    json!({"status": {"certificateChain": params.self_signed(key).unwrap().pem(),
        "notBefore": after(0), "beginRefreshAt": after(1800), "notAfter": after(3600),
        "conditions": [{"type": "Issued", "status": "True", "reason": "R", "lastTransitionTime": after(0)}]}})
}

#[tokio::test]
async fn a_node_requests_for_its_own_pods_and_only_the_signer_answers() {
    let data = tempfile::tempdir().unwrap();
    let cluster = cluster_on(engine(&data), |config| {
        config.runtime_config = vec![("certificates.k8s.io/v1beta1/podcertificaterequests".to_owned(), true)];
        config.security.enable_admission_plugins.push("NodeRestriction".to_owned());
    })
    .await;
    let admin = &cluster.client;
    let bundles = "/apis/certificates.k8s.io/v1beta1/clustertrustbundles";
    assert_eq!(send(admin, "GET", bundles, Value::Null).await, Err(404));

    let source = json!({"signerName": "example.com/a", "keyType": "ED25519", "credentialBundlePath": "p"});
    let volume = json!({"name": "v", "projected": {"sources": [{"podCertificate": source}]}});
    let pod = |name: &str, node: &str| json!({"metadata": {"name": name}, "spec": {"nodeName": node, "volumes": [volume], "containers": [{"name": "c", "image": "i"}]}});
    let uid = |object: Result<Value, u16>| object.unwrap()["metadata"]["uid"].clone();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let node = uid(send(admin, "POST", "/api/v1/nodes", json!({"metadata": {"name": "node1"}})).await);
    let own = uid(send(admin, "POST", PODS, pod("own", "node1")).await);
    let foreign = uid(send(admin, "POST", PODS, pod("foreign", "node2")).await);
    let account = uid(send(admin, "GET", &format!("{accounts}/default"), Value::Null).await);
    let other_account = uid(send(admin, "POST", accounts, json!({"metadata": {"name": "other"}})).await);

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let stub = rcgen::CertificateParams::default().serialize_request(&key).unwrap();
    let request = |name: &str, changes: Value| {
        let mut spec = json!({"signerName": "example.com/a", "podName": "own", "podUID": own, "nodeName": "node1",
            "nodeUID": node, "serviceAccountName": "default", "serviceAccountUID": account,
            "stubPKCS10Request": STANDARD.encode(stub.der())});
        spec.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let kubelet = client(&cluster.handle, Some("node-token"));
    send(&kubelet, "POST", REQUESTS, request("own", json!({}))).await.unwrap();
    for changes in [
        json!({"nodeName": "node2"}),
        json!({"signerName": "example.com/b"}),
        json!({"nodeUID": "x"}),
        json!({"podUID": "x"}),
        json!({"serviceAccountUID": "x"}),
        json!({"podName": "foreign", "podUID": foreign}),
        json!({"serviceAccountName": "other", "serviceAccountUID": other_account}),
    ] {
        assert_eq!(
            send(&kubelet, "POST", REQUESTS, request("x", changes.clone())).await,
            Err(403),
            "{changes}"
        );
    }

    allow(
        admin,
        "system:node:node1",
        "request-serviceaccounts-podcertificate-signer",
        "example.com:b",
        &["default"],
    )
    .await;
    send(&kubelet, "POST", REQUESTS, request("granted", json!({"signerName": "example.com/b"})))
        .await
        .unwrap();

    send(admin, "POST", REQUESTS, request("foreign", json!({"nodeName": "node2"}))).await.unwrap();
    for (end, want) in [
        ("/own", Ok(())),
        ("?fieldSelector=spec.nodeName%3Dnode1", Ok(())),
        ("/foreign", Err(403)),
        ("?fieldSelector=spec.nodeName%3Dnode2", Err(403)),
        ("", Err(403)),
    ] {
        assert_eq!(
            send(&kubelet, "GET", &format!("{REQUESTS}{end}"), Value::Null).await.map(drop),
            want,
            "{end}"
        );
    }

    let status = format!("{REQUESTS}/own/status");
    let alice = client(&cluster.handle, Some("alice-token"));
    assert_eq!(send(&kubelet, "PATCH", &status, issued(&key, 0)).await, Err(403));
    allow(admin, "alice", "patch", "podcertificaterequests/status", &[]).await;
    assert_eq!(send(&alice, "PATCH", &status, issued(&key, 0)).await, Err(422));
    allow(admin, "alice", "sign", "signers", &["example.com/*"]).await;
    assert_eq!(send(&alice, "PATCH", &status, issued(&key, 600)).await, Err(422));
    send(&alice, "PATCH", &status, issued(&key, 0)).await.unwrap();
}
