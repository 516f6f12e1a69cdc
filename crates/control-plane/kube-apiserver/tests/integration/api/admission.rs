//! What admission and validation must refuse, with a test for each published advisory that concerns them.

mod limited_users;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use fixtures::{Answer, Service};
use http_body_util::BodyExt;
use kube_apiserver::admission::PluginSettings;
use serde_json::{Value, json};

use crate::common::{Cluster, client, cluster_on, engine};

const PODS: &str = "/api/v1/namespaces/default/pods";
const DRY_PODS: &str = "/api/v1/namespaces/default/pods?dryRun=All";
const NAMESPACE: &str = "/api/v1/namespaces/default";
const NODES: &str = "/api/v1/nodes";
const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/c";

struct Server {
    cluster: Cluster,
    _data: tempfile::TempDir,
}

struct User(kube::Client);

#[derive(Debug)]
struct Response {
    code: u16,
    body: Value,
}

impl Response {
    #[track_caller]
    fn accepted(self) -> Value {
        assert!(self.code < 300, "{self:?}");
        self.body
    }

    #[track_caller]
    fn refused(self, code: u16, why: &str) {
        let message = self.body["message"].as_str().unwrap_or_default();
        assert!(self.code == code && message.contains(why), "expected {code} {why:?}: {self:?}");
    }
}

impl User {
    async fn send(&self, method: &str, path: &str, media_type: &str, body: Value) -> Response {
        let request = http::Request::builder().method(method).uri(path).header("content-type", media_type);
        let request = request.body(body.to_string().into_bytes().into()).unwrap();
        let (head, body) = self.0.send(request).await.unwrap().into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        Response { code: head.status.as_u16(), body: serde_json::from_slice(&body).unwrap() }
    }

    async fn post(&self, path: &str, object: Value) -> Response {
        self.send("POST", path, "application/json", object).await
    }

    async fn patch(&self, path: &str, patch: Value) -> Response {
        self.send("PATCH", path, "application/merge-patch+json", patch).await
    }

    async fn debug(&self, pod: &str, container: Value) -> Response {
        let patch = json!({"spec": {"ephemeralContainers": [container]}});
        self.patch(&format!("{PODS}/{pod}/ephemeralcontainers"), patch).await
    }
}

impl Server {
    /// `plugins` are enabled; those with a configuration that is not null get it from a file.
    async fn start(plugins: &[(&str, Value)]) -> Server {
        let (data, file) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let configured = plugins.iter().filter(|(_, configuration)| !configuration.is_null());
        let configured: Vec<Value> = configured
            .map(|(name, configuration)| json!({"name": name, "configuration": configuration}))
            .collect();
        let text = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration",
            "plugins": configured});
        std::fs::write(&file, text.to_string()).unwrap();
        let cluster = cluster_on(engine(&data), |config| {
            config.security.enable_admission_plugins =
                plugins.iter().map(|(name, _)| (*name).to_owned()).collect();
            config.security.plugins = PluginSettings::read(file.path()).unwrap();
        });
        Server { cluster: cluster.await, _data: data }
    }

    fn admin(&self) -> User {
        User(self.cluster.client.clone())
    }

    /// The kubelet of `node1`.
    fn node(&self) -> User {
        User(client(&self.cluster.handle, Some("node-token")))
    }

    fn alice(&self) -> User {
        User(client(&self.cluster.handle, Some("alice-token")))
    }

    async fn grant_alice(&self, name: &str, rule: Value) {
        let (admin, path) = (self.admin(), "/apis/rbac.authorization.k8s.io/v1/clusterrole");
        admin
            .post(&format!("{path}s"), json!({"metadata": {"name": name}, "rules": [rule]}))
            .await
            .accepted();
        let binding = json!({"metadata": {"name": name}, "subjects": [{"kind": "User", "name": "alice"}],
            "roleRef": {"kind": "ClusterRole", "name": name}});
        admin.post(&format!("{path}bindings"), binding).await.accepted();
    }

    /// A server whose default account may mount only the secret `listed`.
    async fn with_mountable_secrets() -> Server {
        let server = Server::start(&[]).await;
        let account = json!({"metadata": {"annotations": {"kubernetes.io/enforce-mountable-secrets": "true"}},
            "secrets": [{"name": "listed"}]});
        server.admin().patch(&format!("{NAMESPACE}/serviceaccounts/default"), account).await.accepted();
        server
    }
}

fn container(mut fields: Value) -> Value {
    for (field, default) in [("name", "c"), ("image", "i:1")] {
        if fields[field].is_null() {
            fields[field] = default.into();
        }
    }
    fields
}

fn pod(name: &str, mut spec: Value) -> Value {
    if spec["containers"].is_null() {
        spec["containers"] = json!([container(json!({}))]);
    }
    json!({"metadata": {"name": name}, "spec": spec})
}

fn annotations(annotations: Value) -> Value {
    json!({"metadata": {"annotations": annotations}})
}

fn env_of(secret: &str) -> Value {
    json!({"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": secret, "key": "k"}}}]})
}

/// CVE-2020-8554: whoever may create a Service can intercept traffic to any address.
#[tokio::test]
async fn external_ips_can_be_denied() {
    let server = Server::start(&[("DenyServiceExternalIPs", Value::Null)]).await;
    let (admin, path) = (server.admin(), format!("{NAMESPACE}/services"));
    let service = |ips: Value| json!({"metadata": {"name": "s"}, "spec": {"externalIPs": ips, "ports": [{"port": 80}]}});
    admin.post(&path, service(json!(["198.51.100.7"]))).await.refused(403, "external IPs is denied");
    admin.post(&path, service(json!([]))).await.accepted();
    admin
        .patch(&format!("{path}/s"), service(json!(["198.51.100.7"])))
        .await
        .refused(403, "external IPs is denied");
}

/// CVE-2021-25735: validating admission saw the new values in the old object of a node's update.
#[tokio::test]
async fn admission_sees_the_old_state_of_an_updated_node() {
    let server = Server::start(&[]).await;
    let admin = server.admin();
    admin.post(NODES, json!({"metadata": {"name": "n", "labels": {"zone": "a"}}})).await.accepted();
    let hook = Service::https(|received| {
        let review = received.json();
        let request = &review["request"];
        let allowed = request["object"]["metadata"]["labels"] == request["oldObject"]["metadata"]["labels"];
        Answer::json(&json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview",
            "response": {"uid": request["uid"], "allowed": allowed}}))
    });
    let bundle = hook.ca_bundle();
    let configuration = json!({"metadata": {"name": "h"}, "webhooks": [{"name": "h.example.com", "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": {"url": hook.url, "caBundle": bundle},
        "rules": [{"operations": ["UPDATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["nodes/*"]}]}]});
    admin
        .post("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", configuration)
        .await
        .accepted();
    for path in ["n", "n/status"] {
        let path = format!("{NODES}/{path}");
        admin
            .patch(&path, json!({"metadata": {"labels": {"zone": "b"}}}))
            .await
            .refused(400, "denied the request");
        admin.patch(&path, annotations(json!({"a": path}))).await.accepted();
    }
}

/// CVE-2021-25737: endpoints led traffic to a node's loopback and link-local addresses. CVE-2021-29923: parsers
/// disagree about leading zeros. The requests are dry runs.
#[tokio::test]
async fn endpoints_cannot_name_local_addresses_in_any_notation() {
    let server = Server::start(&[]).await;
    let admin = server.admin();
    for ip in [
        "127.0.0.1",
        "::1",
        "169.254.0.7",
        "fe80::1",
        "::ffff:127.0.0.1",
        "::ffff:a9fe:7",
        "0177.0.0.1",
        "010.0.0.1",
        "ff12::1",
    ] {
        let family = if ip.contains(':') { "IPv6" } else { "IPv4" };
        for (path, mut object) in [
            (
                "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
                json!({"addressType": family, "endpoints": [{"addresses": [ip]}]}),
            ),
            ("/api/v1/namespaces/default/endpoints", json!({"subsets": [{"addresses": [{"ip": ip}]}]})),
            (
                "/api/v1/namespaces/default/services",
                json!({"spec": {"externalIPs": [ip], "ports": [{"port": 80}]}}),
            ),
        ] {
            object["metadata"] = json!({"name": "x"});
            admin.post(&format!("{path}?dryRun=All"), object).await.refused(422, ip);
        }
    }
}

/// CVE-2023-2727: ephemeral containers were not reviewed.
#[tokio::test]
async fn the_image_policy_reviews_every_kind_of_container() {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();
    let backend = Service::https(move |received| {
        counted.fetch_add(1, Ordering::Relaxed);
        let mut review = received.json();
        let spec = review["spec"].to_string();
        if spec.contains("broken") {
            return Answer::code(403);
        }
        review["status"] = json!({"allowed": !spec.contains("bad"), "reason": spec});
        Answer::json(&review)
    });
    let kubeconfig = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&kubeconfig, backend.kubeconfig("/review")).unwrap();
    let start = async |open: bool| {
        let policy = json!({"imagePolicy": {"kubeConfigFile": kubeconfig.path(), "defaultAllow": open}});
        Server::start(&[("ImagePolicyWebhook", policy)]).await
    };
    let with = |list: &str, image: &str| pod("q", json!({list: [{"name": "x", "image": image}]}));

    let server = start(false).await;
    let admin = server.admin();
    for name in ["p", "same"] {
        admin.post(PODS, pod(name, json!({}))).await.accepted();
    }
    assert_eq!(calls.load(Ordering::Relaxed), 1, "an answer is cached");
    for list in ["containers", "initContainers"] {
        admin.post(PODS, with(list, "bad")).await.refused(403, "denied one or more images");
    }
    admin.debug("p", json!({"name": "e", "image": "bad"})).await.refused(403, "denied one or more images");
    let update = json!({"spec": {"containers": [{"name": "c", "image": "bad"}]}});
    admin
        .send("PATCH", &format!("{PODS}/p"), "application/strategic-merge-patch+json", update)
        .await
        .refused(403, "denied");
    let mut annotated = with("containers", "bad");
    annotated["metadata"]["annotations"] = json!({"a.image-policy.k8s.io/ticket": "7", "private": "x"});
    admin.post(PODS, annotated).await.refused(403, r#""annotations":{"a.image-policy.k8s.io/ticket":"7"}"#);
    admin.post(PODS, with("containers", "broken")).await.refused(403, "forbidden");

    let server = start(true).await;
    let created = server.admin().post(PODS, with("containers", "broken")).await.accepted();
    assert_eq!(created["metadata"]["annotations"]["alpha.image-policy.k8s.io/failed-open"], "true");
    server.admin().post(DRY_PODS, with("containers", "bad")).await.refused(403, "denied");
}

/// CVE-2023-2728: ephemeral containers got past an account's list of mountable secrets.
#[tokio::test]
async fn ephemeral_containers_get_only_mountable_secrets() {
    let server = Server::with_mountable_secrets().await;
    let admin = server.admin();
    admin.post(PODS, pod("p", json!({}))).await.accepted();
    let debugger = |secret: &str| container(json!({"name": "e", "env": env_of(secret)["env"]}));
    admin.debug("p", debugger("other")).await.refused(403, "ephemeral container e with envVar A");
    admin.debug("p", debugger("listed")).await.accepted();
}

/// CVE-2024-3177: `envFrom` got past an account's list of mountable secrets.
#[tokio::test]
async fn pods_get_only_mountable_secrets() {
    let server = Server::with_mountable_secrets().await;
    let admin = server.admin();
    let from = |secret: &str| container(json!({"name": "x", "envFrom": [{"secretRef": {"name": secret}}]}));
    let specs = |secret: &str| {
        [
            json!({"containers": [from(secret)]}),
            json!({"initContainers": [from(secret)]}),
            json!({"containers": [container(env_of(secret))]}),
            json!({"volumes": [{"name": "v", "secret": {"secretName": secret}}]}),
        ]
    };
    for (listed, other) in specs("listed").into_iter().zip(specs("other")) {
        admin.post(DRY_PODS, pod("p", listed)).await.accepted();
        admin.post(DRY_PODS, pod("p", other)).await.refused(403, "does not reference that secret");
    }
    let pulling = pod("p", json!({"imagePullSecrets": [{"name": "listed"}]}));
    admin.post(DRY_PODS, pulling).await.refused(403, "does not reference that imagePullSecret");
    admin.post(PODS, pod("p", json!({}))).await.accepted();
    admin.debug("p", from("other")).await.refused(403, "ephemeral container x with envFrom");
}

/// CVE-2025-4563: a node's mirror pod could refer to resource claims.
#[tokio::test]
async fn mirror_pods_refer_to_no_api_objects() {
    let server = Server::start(&[]).await;
    let node = server.node();
    let uid =
        node.post(NODES, json!({"metadata": {"name": "node1"}})).await.accepted()["metadata"]["uid"].take();
    let mirror = |spec: Value| {
        let mut pod = pod("m", spec);
        pod["spec"]["nodeName"] = "node1".into();
        pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
        pod["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "v1", "kind": "Node", "name": "node1", "uid": uid, "controller": true}]);
        pod
    };
    let volume = |kind: &str, source: Value| json!({"volumes": [{"name": "v", kind: source}]});
    let projected = |source: Value| volume("projected", json!({"sources": [source]}));
    let from_map = container(json!({"name": "i", "envFrom": [{"configMapRef": {"name": "m"}}]}));
    for (spec, why) in [
        (json!({"resourceClaims": [{"name": "r", "resourceClaimName": "r"}]}), "resourceclaims"),
        (json!({"serviceAccountName": "default"}), "service accounts"),
        (json!({"containers": [container(env_of("s"))]}), "secrets"),
        (json!({"imagePullSecrets": [{"name": "s"}]}), "secrets"),
        (json!({"initContainers": [from_map]}), "configmaps"),
        (volume("rbd", json!({"monitors": ["m"], "image": "i", "secretRef": {"name": "s"}})), "secrets"),
        (volume("csi", json!({"driver": "d.example.com"})), "csidrivers"),
        (volume("glusterfs", json!({"endpoints": "e", "path": "p"})), "endpoints"),
        (volume("persistentVolumeClaim", json!({"claimName": "c"})), "persistentvolumeclaims"),
        (volume("ephemeral", json!({})), "persistentvolumeclaims"),
        (projected(json!({"configMap": {"name": "m"}})), "configmaps"),
        (projected(json!({"serviceAccountToken": {"path": "t"}})), "ServiceAccountToken"),
    ] {
        node.post(DRY_PODS, mirror(spec)).await.refused(403, why);
    }
    for spec in [volume("hostPath", json!({"path": "/a"})), projected(json!({"downwardAPI": {}}))] {
        node.post(DRY_PODS, mirror(spec)).await.accepted();
    }
}

/// CVE-2025-5187: a node could have itself deleted by naming an owner that does not exist.
#[tokio::test]
async fn a_node_cannot_give_itself_an_owner() {
    let server = Server::start(&[]).await;
    let node = server.node();
    node.post(NODES, json!({"metadata": {"name": "node1"}})).await.accepted();
    let owned = json!({"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "Namespace", "name": "x", "uid": "x"}]}});
    for path in ["node1", "node1/status"] {
        node.patch(&format!("{NODES}/{path}"), owned.clone()).await.refused(403, "ownerReferences");
    }
}

/// CVE-2017-1002101 and CVE-2017-1002102: paths of mounts and of projected files left their volume.
#[tokio::test]
async fn paths_in_volumes_cannot_lead_out() {
    let server = Server::start(&[]).await;
    let admin = server.admin();
    for path in ["/etc", "..", "a/../../b"] {
        let mounted = |field: &str| {
            let mount = json!({"volumeMounts": [{"name": "v", "mountPath": "/m", field: path}]});
            json!({"volumes": [{"name": "v", "emptyDir": {}}], "containers": [container(mount)]})
        };
        let volume = |kind: &str, source: Value| json!({"volumes": [{"name": "v", kind: source}]});
        for spec in [
            mounted("subPath"),
            mounted("subPathExpr"),
            volume("configMap", json!({"name": "m", "items": [{"key": "k", "path": path}]})),
            volume(
                "downwardAPI",
                json!({"items": [{"path": path, "fieldRef": {"fieldPath": "metadata.name"}}]}),
            ),
            volume("projected", json!({"sources": [{"serviceAccountToken": {"path": path}}]})),
        ] {
            admin.post(DRY_PODS, pod("p", spec)).await.refused(422, path);
        }
    }
}

#[tokio::test]
async fn a_node_cannot_create_objects_under_generated_names() {
    let server = Server::start(&[]).await;
    for path in [
        NODES,
        "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases",
        "/apis/storage.k8s.io/v1/csinodes",
    ] {
        server.node().post(path, json!({"metadata": {"generateName": "node1"}})).await.refused(403, "node");
    }
}

#[tokio::test]
async fn a_node_cannot_point_a_pod_at_another_claim() {
    let server = Server::start(&[]).await;
    let gpu = container(json!({"resources": {"limits": {"example.com/gpu": "1"}}}));
    server.admin().post(PODS, pod("p", json!({"nodeName": "node1", "containers": [gpu]}))).await.accepted();
    let status = json!({"status": {"extendedResourceClaimStatus": {"resourceClaimName": "foreign",
        "requestMappings": [{"containerName": "c", "resourceName": "example.com/gpu", "requestName": "r"}]}}});
    server
        .node()
        .patch(&format!("{PODS}/p/status"), status)
        .await
        .refused(403, "extended resource claim status");
}

#[tokio::test]
async fn app_armor_annotations_are_fixed_at_creation() {
    let server = Server::start(&[]).await;
    let admin = server.admin();
    admin.post(PODS, pod("plain", json!({}))).await.accepted();
    let mut confined = pod("confined", json!({}));
    confined["metadata"]["annotations"] = json!({APP_ARMOR: "runtime/default"});
    admin.post(PODS, confined).await.accepted();
    for (name, value) in
        [("plain", json!("unconfined")), ("confined", json!("unconfined")), ("confined", Value::Null)]
    {
        for subresource in ["", "/status"] {
            let patch = annotations(json!({APP_ARMOR: value}));
            admin
                .patch(&format!("{PODS}/{name}{subresource}"), patch)
                .await
                .refused(422, "AppArmor annotations");
        }
    }
}

#[tokio::test]
async fn pod_security_follows_the_version_of_the_namespace() {
    let server = Server::start(&[]).await;
    let admin = server.admin();
    let confined = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"}, "runAsUser": 0});
    let root = pod(
        "p",
        json!({"hostUsers": false, "containers": [container(json!({"securityContext": confined}))]}),
    );
    for (version, want) in [("v1.34", 403), ("v1.35", 201), ("latest", 201)] {
        let labels = json!({"pod-security.kubernetes.io/enforce": "restricted", "pod-security.kubernetes.io/enforce-version": version});
        admin.patch(NAMESPACE, json!({"metadata": {"labels": labels}})).await.accepted();
        assert_eq!(admin.post(DRY_PODS, root.clone()).await.code, want, "{version}");
    }
}

#[tokio::test]
async fn images_can_be_pulled_for_every_container() {
    let server = Server::start(&[("AlwaysPullImages", Value::Null)]).await;
    let admin = server.admin();
    let never = |name: &str| container(json!({"name": name, "imagePullPolicy": "Never"}));
    let spec = json!({"containers": [never("c")], "initContainers": [never("i")],
        "volumes": [{"name": "v", "image": {"reference": "i:1", "pullPolicy": "Never"}}]});
    admin.post(PODS, pod("p", spec)).await.accepted();
    let spec = admin.debug("p", never("e")).await.accepted()["spec"].take();
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        assert_eq!(spec[list][0]["imagePullPolicy"], "Always", "{list}");
    }
    assert_eq!(spec["volumes"][0]["image"]["pullPolicy"], "Always");
}

#[tokio::test]
async fn a_namespace_can_confine_its_pods_to_nodes() {
    let selectors = json!({"podNodeSelectorPluginConfig": {"clusterDefaultNodeSelector": "pool=a", "default": "pool=a, disk=ssd"}});
    let server = Server::start(&[("PodNodeSelector", selectors)]).await;
    let admin = server.admin();
    let create =
        async |selector: Value| admin.post(DRY_PODS, pod("p", json!({"nodeSelector": selector}))).await;
    assert_eq!(
        create(json!({"disk": "ssd"})).await.accepted()["spec"]["nodeSelector"],
        json!({"pool": "a", "disk": "ssd"})
    );
    create(json!({"pool": "b"})).await.refused(403, "conflicts with its namespace node label selector");
    create(json!({"gpu": "1"})).await.refused(403, "namespace whitelist");
    let annotate = async |selector: &str| {
        admin
            .patch(NAMESPACE, annotations(json!({"scheduler.alpha.kubernetes.io/node-selector": selector})))
            .await
            .accepted();
    };
    annotate("disk=ssd").await;
    assert_eq!(create(json!({})).await.accepted()["spec"]["nodeSelector"], json!({"disk": "ssd"}));
    annotate("disk").await;
    create(json!({})).await.refused(500, "invalid selector");
}

#[tokio::test]
async fn a_namespace_can_restrict_tolerations() {
    let waits = json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300});
    let own = json!({"key": "team", "operator": "Equal", "value": "a"});
    let configuration = json!({"apiVersion": "podtolerationrestriction.admission.k8s.io/v1alpha1", "kind": "Configuration",
        "default": [own], "whitelist": [waits, own]});
    let server = Server::start(&[("PodTolerationRestriction", configuration)]).await;
    let admin = server.admin();
    let created = admin.post(PODS, pod("p", json!({}))).await.accepted();
    assert!(created["spec"]["tolerations"].as_array().unwrap().contains(&own));
    let everything = json!({"tolerations": [{"operator": "Exists"}]});
    admin.post(DRY_PODS, pod("q", everything.clone())).await.refused(500, "its cluster whitelist");
    admin
        .patch(&format!("{PODS}/p"), json!({"spec": everything}))
        .await
        .refused(500, "its cluster whitelist");
    for (list, code, why) in [
        (json!([waits]).to_string(), 500, "its namespace whitelist"),
        ("[".to_owned(), 500, "tolerationsWhitelist"),
    ] {
        admin
            .patch(
                NAMESPACE,
                annotations(json!({"scheduler.alpha.kubernetes.io/tolerationsWhitelist": list})),
            )
            .await
            .accepted();
        admin.post(DRY_PODS, pod("q", json!({}))).await.refused(code, why);
    }
}

#[tokio::test]
async fn pods_tolerate_their_extended_resources_and_repel_only_by_host() {
    let plugins = ["ExtendedResourceToleration", "LimitPodHardAntiAffinityTopology", "AlwaysAdmit"];
    let server = Server::start(&plugins.map(|name| (name, Value::Null))).await;
    let admin = server.admin();
    let gpu = container(json!({"resources": {"limits": {"example.com/gpu": "1", "cpu": "1"}}}));
    let created = admin.post(DRY_PODS, pod("p", json!({"containers": [gpu]}))).await.accepted();
    let want = json!({"key": "example.com/gpu", "operator": "Exists", "effect": "NoSchedule"});
    assert_eq!(created["spec"]["tolerations"].as_array().unwrap()[2..], [want]);
    for (key, code) in [("kubernetes.io/hostname", 201), ("topology.kubernetes.io/zone", 403)] {
        let terms = json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": key}]});
        assert_eq!(
            admin.post(DRY_PODS, pod("p", json!({"affinity": {"podAntiAffinity": terms}}))).await.code,
            code
        );
    }
}

#[tokio::test]
async fn namespaces_can_be_created_on_first_use() {
    let server =
        Server::start(&[("NamespaceAutoProvision", Value::Null), ("NamespaceExists", Value::Null)]).await;
    let (admin, map) = (server.admin(), json!({"metadata": {"name": "m"}}));
    admin
        .post("/api/v1/namespaces/new/configmaps?dryRun=All", map.clone())
        .await
        .refused(404, "namespaces \"new\"");
    admin.post("/api/v1/namespaces/new/configmaps", map).await.accepted();
}

#[tokio::test]
async fn all_changes_can_be_denied() {
    let server = Server::start(&[("AlwaysDeny", Value::Null)]).await;
    server
        .admin()
        .post(NODES, json!({"metadata": {"name": "n"}}))
        .await
        .refused(403, "denying all modifications");
}

#[tokio::test]
async fn owner_references_need_permissions_on_every_path_and_for_every_kind() {
    let server = Server::start(&[("OwnerReferencesPermissionEnforcement", Value::Null)]).await;
    let (alice, path) = (server.alice(), format!("{NAMESPACE}/services"));
    let rule =
        |resource: &str, verbs: Value| json!({"apiGroups": [""], "resources": [resource], "verbs": verbs});
    server.grant_alice("write", rule("*", json!(["create", "patch"]))).await;
    let service = |kind: &str, blocks: bool| {
        json!({"spec": {"ports": [{"port": 80}]}, "metadata": {"name": "s",
            "ownerReferences": [{"apiVersion": "v1", "kind": kind, "name": "o", "uid": kind, "blockOwnerDeletion": blocks}]}})
    };
    alice.post(&path, service("Secret", true)).await.refused(403, "you can't set finalizers on");
    alice.post(&path, service("Unknown", true)).await.refused(403, "cannot find RESTMapping");
    server.grant_alice("finalize", rule("secrets/finalizers", json!(["update"]))).await;
    alice.post(&path, service("Secret", true)).await.accepted();
    for subresource in ["", "/status"] {
        alice
            .patch(&format!("{path}/s{subresource}"), service("Pod", false))
            .await
            .refused(403, "you can't delete");
    }
    server.admin().patch(&format!("{path}/s"), service("Unknown", true)).await.accepted();
}

#[tokio::test]
async fn limited_resources_need_a_quota() {
    let scope = json!({"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]});
    let configuration = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "ResourceQuotaConfiguration",
        "limitedResources": [{"resource": "pods", "matchScopes": [scope], "matchContains": ["example.com/"]}]});
    let server = Server::start(&[("ResourceQuota", configuration)]).await;
    let (admin, quotas) = (server.admin(), format!("{NAMESPACE}/resourcequotas"));
    let critical = pod("p", json!({"priorityClassName": "system-node-critical"}));
    let gpu = pod(
        "p",
        json!({"containers": [container(json!({"resources": {"limits": {"example.com/gpu": "1"}}}))]}),
    );
    admin.post(DRY_PODS, pod("p", json!({}))).await.accepted();
    admin.post(DRY_PODS, critical.clone()).await.refused(403, "insufficient quota to match these scopes");
    admin
        .post(DRY_PODS, gpu.clone())
        .await
        .refused(403, "insufficient quota to consume: requests.example.com/gpu");
    for (name, resource, selector, covered) in [
        ("a", "pods", json!({"matchExpressions": [scope]}), critical),
        ("b", "requests.example.com/gpu", Value::Null, gpu),
    ] {
        let quota =
            json!({"metadata": {"name": name}, "spec": {"hard": {resource: "1"}, "scopeSelector": selector}});
        admin.post(&quotas, quota).await.accepted();
        let status = json!({"status": {"hard": {resource: "1"}, "used": {resource: "0"}}});
        admin.patch(&format!("{quotas}/{name}/status"), status).await.accepted();
        admin.post(DRY_PODS, covered).await.accepted();
    }
}

#[tokio::test]
async fn a_claim_cannot_change_its_class_by_annotation() {
    let server = Server::start(&[]).await;
    let (admin, path) = (server.admin(), format!("{NAMESPACE}/persistentvolumeclaims"));
    let spec = json!({"storageClassName": "slow", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    admin.post(&path, json!({"metadata": {"name": "c"}, "spec": spec})).await.accepted();
    let patch = annotations(json!({"volume.beta.kubernetes.io/storage-class": "fast"}));
    admin.patch(&format!("{path}/c"), patch).await.refused(422, "field is immutable");
}

#[tokio::test]
async fn policies_for_the_scale_subresource_get_a_scale() {
    let server = Server::start(&[]).await;
    let (admin, path) = (server.admin(), format!("{NAMESPACE}/replicationcontrollers"));
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("", json!({}))["spec"]});
    admin.post(&path, json!({"metadata": {"name": "r"}, "spec": {"template": template}})).await.accepted();
    let rule =
        json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["*/scale"]});
    let halve = "[JSONPatch{op: 'replace', path: '/spec/replicas', value: object.spec.replicas / 2}]";
    let mutating = json!({"reinvocationPolicy": "Never", "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": halve}}]});
    let validating =
        json!({"validations": [{"expression": "object.kind != 'Scale' || object.spec.replicas < 5"}]});
    for (kind, mut spec, mut binding) in [
        ("mutating", mutating, json!({})),
        ("validating", validating, json!({"validationActions": ["Deny"]})),
    ] {
        spec["matchConstraints"] = json!({"resourceRules": [rule]});
        binding["policyName"] = "p".into();
        for (resource, spec) in [("policies", spec), ("policybindings", binding)] {
            let path = format!("/apis/admissionregistration.k8s.io/v1/{kind}admission{resource}");
            admin.post(&path, json!({"metadata": {"name": "p"}, "spec": spec})).await.accepted();
        }
    }
    let scale = async |replicas: i64| {
        admin.patch(&format!("{path}/r/scale"), json!({"spec": {"replicas": replicas}})).await
    };
    assert_eq!(scale(8).await.accepted()["spec"]["replicas"], 4);
    scale(10).await.refused(422, "denied request");
}

const REGISTRATION: &str = "/apis/admissionregistration.k8s.io/v1";

fn creations_of(group: &str, resource: &str) -> Value {
    json!([{"operations": ["CREATE"], "apiGroups": [group], "apiVersions": ["*"], "resources": [resource]}])
}

/// Registers a webhook whose every call fails: its Service does not exist.
async fn failing_webhook(admin: &User, kind: &str, rules: Value, conditions: Value) {
    let hook = json!({"name": "guard.example.org", "rules": rules, "matchConditions": conditions,
        "clientConfig": {"service": {"namespace": "default", "name": "absent"}},
        "sideEffects": "None", "admissionReviewVersions": ["v1"]});
    let configuration = json!({"metadata": {"generateName": "guard-"}, "webhooks": [hook]});
    admin.post(&format!("{REGISTRATION}/{kind}webhookconfigurations"), configuration).await.accepted();
}

#[tokio::test]
async fn bindings_are_admitted_as_the_resource_that_was_requested() {
    let server = Server::start(&[]).await;
    let (admin, path) = (server.admin(), format!("{NAMESPACE}/bindings"));
    let binding = |name: &str| json!({"metadata": {"name": name}, "target": {"name": "node1"}});
    for name in ["a", "b"] {
        let pod = json!({"metadata": {"name": name}, "spec": {"containers": [container(json!({}))]}});
        admin.post(PODS, pod).await.accepted();
    }
    admin.post(&path, binding("a")).await.accepted();
    let bound = admin.patch(&format!("{PODS}/a"), json!({})).await.accepted();
    assert_eq!(bound["spec"]["nodeName"], "node1");
    failing_webhook(&admin, "validating", creations_of("", "bindings"), json!([])).await;
    admin.post(&path, binding("b")).await.refused(500, "guard.example.org");
    admin.post(&format!("{PODS}/b/binding"), binding("b")).await.accepted();
}

#[tokio::test]
async fn reviews_are_exempt_from_policies_and_by_default_from_webhooks() {
    const PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
    let server = Server::start(&[]).await;
    let (admin, review) = (server.admin(), json!({"spec": {"token": "alice-token"}}));
    let rules = creations_of("authentication.k8s.io", "tokenreviews");
    let policy = json!({"metadata": {"name": "p"},
        "spec": {"matchConstraints": {"resourceRules": rules}, "validations": [{"expression": "false"}]}});
    admin.post(&format!("{REGISTRATION}/validatingadmissionpolicies"), policy).await.accepted();
    let binding =
        json!({"metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}});
    admin.post(&format!("{REGISTRATION}/validatingadmissionpolicybindings"), binding).await.accepted();
    assert_eq!(admin.post(PATH, review.clone()).await.accepted()["status"]["authenticated"], true);
    failing_webhook(&admin, "validating", rules.clone(), json!([])).await;
    admin.post(PATH, review.clone()).await.accepted();

    let previous = crate::common::previous_cluster().await;
    let admin = User(previous.client.clone());
    failing_webhook(&admin, "validating", rules, json!([])).await;
    admin.post(PATH, review).await.refused(500, "guard.example.org");
}

#[tokio::test]
async fn a_prefix_for_generated_names_does_not_pass_for_a_name_in_conditions() {
    let server = Server::start(&[]).await;
    let (admin, path) = (server.admin(), format!("{NAMESPACE}/configmaps"));
    let expression = "!has(request.name) || request.name != 'exempt'";
    let conditions = json!([{"name": "others", "expression": expression}]);
    failing_webhook(&admin, "mutating", creations_of("", "configmaps"), conditions).await;
    admin.post(&path, json!({"metadata": {"name": "exempt"}})).await.accepted();
    admin
        .post(&path, json!({"metadata": {"generateName": "exempt"}}))
        .await
        .refused(500, "guard.example.org");
}

#[tokio::test]
async fn a_resize_neither_lifts_pod_level_limits_nor_hands_out_devices() {
    let server = Server::start(&[]).await;
    let (admin, path) = (server.admin(), format!("{PODS}/p/resize"));
    let resources =
        json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "2", "memory": "2Gi"}});
    let own = json!({"requests": {"cpu": "1"}});
    let pod = json!({"metadata": {"name": "p"}, "spec": {"resources": resources,
        "containers": [container(json!({"resources": own}))],
        "resourceClaims": [{"name": "gpu", "resourceClaimName": "gpu"}]}});
    admin.post(PODS, pod).await.accepted();
    let with_device = json!({"resources": {"requests": {"cpu": "1"}, "claims": [{"name": "gpu"}]}});
    for (spec, why) in [
        (json!({"resources": {"limits": {"memory": null}}}), "pod-level resource limits cannot be removed"),
        (json!({"resources": {"limits": {"hugepages-2Mi": "2Mi"}}}), "mutable at pod-level"),
        (json!({"containers": [container(with_device)]}), "only cpu and memory resources are mutable"),
    ] {
        admin.patch(&path, json!({"spec": spec})).await.refused(422, why);
    }
    let kept = admin.patch(&path, json!({"spec": {"resources": null}})).await.accepted();
    assert_eq!(kept["spec"]["resources"], resources);
    admin.patch(&path, json!({"spec": {"resources": {"limits": {"cpu": "3"}}}})).await.accepted();
}

/// Binds a policy on ConfigMaps such as [`checked_map`].
async fn add_policy(cluster: &Cluster, mut spec: Value, mut binding: Value) {
    let base = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolic";
    let rule =
        json!({"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    spec["matchConstraints"] =
        json!({"resourceRules": [rule], "objectSelector": {"matchLabels": {"checked": ""}}});
    binding["policyName"] = json!("p");
    cluster.add(&format!("{base}ies"), json!({"metadata": {"name": "p"}, "spec": spec})).await;
    cluster.add(&format!("{base}ybindings"), json!({"metadata": {"name": "b"}, "spec": binding})).await;
}

fn checked_map() -> Value {
    json!({"metadata": {"name": "m", "labels": {"checked": ""}}})
}

#[tokio::test]
async fn a_policy_sees_its_parameter_in_the_version_that_it_names() {
    let server = Server::start(&[]).await;
    let spec = json!({"maxReplicas": 3, "targetCPUUtilizationPercentage": 70,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}});
    let scalers = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
    server.cluster.add(scalers, json!({"metadata": {"name": "h"}, "spec": spec})).await;
    let policy = json!({"paramKind": {"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler"},
        "validations": [{"expression": "params.spec.targetCPUUtilizationPercentage != 70", "message": "it is 70"}]});
    let binding =
        json!({"validationActions": ["Deny"], "paramRef": {"name": "h", "parameterNotFoundAction": "Allow"}});
    add_policy(&server.cluster, policy, binding).await;
    server.admin().post(&format!("{NAMESPACE}/configmaps"), checked_map()).await.refused(422, "it is 70");
}

#[tokio::test]
async fn a_refused_deletion_of_a_collection_keeps_its_warnings() {
    let Server { cluster, _data } = Server::start(&[]).await;
    cluster.add(&format!("{NAMESPACE}/configmaps"), checked_map()).await;
    let policy = json!({"validations": [{"expression": "false", "message": "take care"}],
        "auditAnnotations": [{"key": "k", "valueExpression": "string(oldObject.missing)"}]});
    add_policy(&cluster, policy, json!({"validationActions": ["Warn"]})).await;
    let line = format!("DELETE {NAMESPACE}/configmaps");
    let reply = cluster.send(crate::common::raw::ADMIN, &line, &[], &Value::Null).await;
    assert_eq!(reply.code, 422, "{}", reply.text);
    assert!(reply.headers["warning"].to_str().unwrap().contains("take care"));
}
