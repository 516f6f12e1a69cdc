//! Who may do what: every verb of every resource and subresource, asked as every kind of identity, with the answers
//! recorded from upstream v1.37.3.
//!
//! Each line of `access.tsv` has a request and the identities that were not refused. The requests are real ones, as dry
//! runs, so that a refusal by a handler or an admission plugin counts like one by an authorizer. Objects named `node1`
//! belong to the node that asks, those named `node2` to another.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::resources::{self, ResourceInfo, Subresource};
use futures::StreamExt;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::common::{client_without_retries, cluster};

const RECORDED: &str = include_str!("access.tsv");
const RBAC: &str = "rbac.authorization.k8s.io";
const BOOTSTRAP_TOKEN: &str = "abcdef.0123456789abcdef";
/// Stands for all identities but `anonymous`.
const AUTHENTICATED: &str = "authenticated";

const OTHER_PATHS: &[&str] = &[
    "/",
    "/.well-known/openid-configuration",
    "/api",
    "/apis",
    "/apis/apps/v1",
    "/debug/pprof/",
    "/flagz",
    "/healthz",
    "/healthz/ping",
    "/livez",
    "/logs/",
    "/metrics",
    "/metrics/slis",
    "/openapi/v3",
    "/openid/v1/jwks",
    "/readyz",
    "/statusz",
    "/version",
];

/// The service accounts of kube-system that the default roles are bound to.
fn component_accounts() -> BTreeSet<&'static str> {
    let words = include_str!("../../../src/bootstrap/rbac.txt").split_whitespace();
    words.filter_map(|word| word.strip_prefix("sa:kube-system/")).collect()
}

/// The objects through which a node is related to others, in the order in which they can be created.
fn objects_of(node: &str) -> Vec<(&'static ResourceInfo, Value)> {
    let pod = json!({
        "nodeName": node,
        "serviceAccountName": node,
        "containers": [{"name": "c", "image": "i"}],
        "resourceClaims": [{"name": "r", "resourceClaimName": node}],
        "volumes": [
            {"name": "s", "secret": {"secretName": node}},
            {"name": "m", "configMap": {"name": node}},
            {"name": "v", "persistentVolumeClaim": {"claimName": node}},
        ],
    });
    let volume = json!({
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"],
        "claimRef": {"namespace": "default", "name": node},
        "csi": {"driver": "example.com", "volumeHandle": node},
    });
    let claim = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
        "volumeName": node,
    });
    let attachment =
        json!({"attacher": "example.com", "nodeName": node, "source": {"persistentVolumeName": node}});
    let slice =
        json!({"driver": "example.com", "nodeName": node, "pool": {"name": node, "resourceSliceCount": 1}});
    let devices = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}});
    [
        ("", "nodes", Value::Null),
        ("", "serviceaccounts", Value::Null),
        ("", "secrets", Value::Null),
        ("", "configmaps", Value::Null),
        ("", "persistentvolumes", volume),
        ("", "persistentvolumeclaims", claim),
        ("resource.k8s.io", "resourceclaims", devices),
        ("resource.k8s.io", "resourceslices", slice),
        ("storage.k8s.io", "csinodes", json!({"drivers": []})),
        ("storage.k8s.io", "volumeattachments", attachment),
        ("coordination.k8s.io", "leases", json!({})),
        ("", "pods", pod),
    ]
    .into_iter()
    .map(|(group, resource, spec)| {
        let info = resources::find(group, "v1", resource).unwrap();
        let mut object = named(&info.api_version(), info.kind, node);
        if !spec.is_null() {
            object["spec"] = spec;
        }
        (info, object)
    })
    .collect()
}

fn named(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}})
}

fn collection(info: &ResourceInfo, namespace: Option<&str>) -> String {
    let root = if info.group.is_empty() { "api" } else { "apis" };
    let namespace = namespace.filter(|_| info.namespaced).map(|n| format!("/namespaces/{n}"));
    format!("/{root}/{}{}/{}", info.api_version(), namespace.unwrap_or_default(), info.resource)
}

/// The namespace of a resource's objects in this test.
fn home(info: &ResourceInfo) -> &'static str {
    if info.resource == "leases" { "kube-node-lease" } else { "default" }
}

struct Question {
    verb: &'static str,
    path: String,
    body: Value,
}

fn about_resource(info: &ResourceInfo, namespace: &str, name: &str, object: &Value) -> Vec<Question> {
    let all = collection(info, Some(namespace));
    let one = format!("{all}/{name}");
    let mut questions = Vec::new();
    for &verb in info.verbs {
        let path = match verb {
            "create" | "deletecollection" => all.clone(),
            "list" | "watch" => format!("{all}?fieldSelector=metadata.name%3D{name}"),
            _ => one.clone(),
        };
        // The name of a created object is in the body only.
        let path = if verb == "create" { format!("{path}?fieldManager={name}") } else { path };
        questions.push(Question { verb, path, body: object.clone() });
    }
    if info.has_verb("patch") {
        questions.push(Question { verb: "apply", path: one.clone(), body: object.clone() });
    }
    for subresource in info.subresources {
        let body = subresource_body(info, subresource, name, object);
        let path = format!("{one}/{}", subresource.name);
        questions.extend(subresource.verbs.iter().map(|verb| Question {
            verb,
            path: path.clone(),
            body: body.clone(),
        }));
    }
    questions
}

fn subresource_body(info: &ResourceInfo, subresource: &Subresource, name: &str, object: &Value) -> Value {
    if subresource.kind == info.kind {
        return object.clone();
    }
    let version = subresource.version.unwrap_or(info.version);
    named(&resources::api_version(subresource.group.unwrap_or(info.group), version), subresource.kind, name)
}

/// `stored` has the objects that exist, by path.
fn questions(stored: &BTreeMap<String, Value>) -> Vec<Question> {
    let mut questions = Vec::new();
    for info in resources::all().iter().filter(|info| matches!(info.version, "v1" | "v2")) {
        let mut places = vec![(home(info), "node1")];
        if stored.contains_key(&format!("{}/node2", collection(info, Some(home(info))))) {
            places.push((home(info), "node2"));
        }
        match info.resource {
            "leases" => {
                places
                    .extend([("kube-system", "kube-scheduler"), ("kube-system", "kube-controller-manager")]);
            }
            "configmaps" => places.extend([("kube-system", "other"), ("kube-public", "cluster-info")]),
            "secrets" => places.push(("kube-system", "other")),
            _ => {}
        }
        for (namespace, name) in places {
            let object = stored.get(&format!("{}/{name}", collection(info, Some(namespace)))).cloned();
            let object = object.unwrap_or_else(|| named(&info.api_version(), info.kind, name));
            questions.extend(about_resource(info, namespace, name, &object));
        }
        let mut paths = vec![collection(info, None)];
        if matches!(info.resource, "pods" | "resourceslices") {
            let selected = |node| format!("{}?fieldSelector=spec.nodeName%3D{node}", collection(info, None));
            paths.extend(["node1", "node2"].map(selected));
        }
        for verb in ["list", "watch"].into_iter().filter(|verb| info.has_verb(verb)) {
            questions.extend(paths.iter().map(|path| Question {
                verb,
                path: path.clone(),
                body: Value::Null,
            }));
        }
    }
    let others = OTHER_PATHS.iter().map(|path| (*path).to_owned());
    questions.extend(others.map(|path| Question { verb: "get", path, body: Value::Null }));
    let mut seen = BTreeSet::new();
    questions.retain(|question| seen.insert((question.verb, question.path.clone())));
    questions
}

fn request(method: &str, uri: &str, content_type: &str, body: &Value) -> http::Request<kube::client::Body> {
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    let request = http::Request::builder().method(method).uri(uri).header("Content-Type", content_type);
    request.body(body.into()).unwrap()
}

async fn is_refused(client: &kube::Client, question: &Question) -> bool {
    const JSON: &str = "application/json";
    let (none, empty) = (Value::Null, json!({}));
    let (method, query, content_type, body) = match question.verb {
        "get" | "list" => ("GET", "", JSON, &none),
        "watch" => ("GET", "watch=true", JSON, &none),
        "create" => ("POST", "dryRun=All", JSON, &question.body),
        "update" => ("PUT", "dryRun=All", JSON, &question.body),
        "patch" => ("PATCH", "dryRun=All", "application/merge-patch+json", &empty),
        "apply" => ("PATCH", "dryRun=All&fieldManager=test", "application/apply-patch+yaml", &question.body),
        "delete" | "deletecollection" => ("DELETE", "dryRun=All", JSON, &none),
        other => panic!("the verb {other} is unknown"),
    };
    let separator = if question.path.contains('?') { '&' } else { '?' };
    let uri = format!("{}{separator}{query}", question.path);
    let response = client.send(request(method, &uri, content_type, body)).await.unwrap();
    let code = response.status().as_u16();
    assert_ne!(code, 429, "{method} {uri} was not decided");
    if question.verb != "watch" || code != 200 {
        // Keeps the connection for the next request.
        response.into_body().collect().await.unwrap();
    }
    matches!(code, 401 | 403)
}

async fn create(admin: &kube::Client, path: &str, object: &Value) -> Value {
    let response = admin.send(request("POST", path, "application/json", object)).await.unwrap();
    let code = response.status();
    let created = serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap();
    assert!(code.is_success(), "{path}: {created}");
    created
}

/// Creates a service account and returns a token of it.
async fn account_token(admin: &kube::Client, namespace: &str, name: &str) -> String {
    let accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
    create(admin, &accounts, &named("v1", "ServiceAccount", name)).await;
    let issued = create(admin, &format!("{accounts}/{name}/token"), &json!({"spec": {}})).await;
    issued["status"]["token"].as_str().unwrap().to_owned()
}

/// Creates the identities, and returns their tokens by name.
async fn identities(admin: &kube::Client) -> BTreeMap<String, Option<String>> {
    let mut tokens = BTreeMap::from([("anonymous".to_owned(), None)]);
    let mut add = |name: &str, token: &str| tokens.insert(name.to_owned(), Some(token.to_owned()));
    add("user", "alice-token");
    add("node", "node-token");
    for component in ["kube-scheduler", "kube-controller-manager", "kube-proxy"] {
        add(component, &format!("{component}-token"));
    }
    let (id, secret) = BOOTSTRAP_TOKEN.split_once('.').unwrap();
    let mut bootstrap = named("v1", "Secret", &format!("bootstrap-token-{id}"));
    bootstrap["type"] = "bootstrap.kubernetes.io/token".into();
    bootstrap["stringData"] =
        json!({"token-id": id, "token-secret": secret, "usage-bootstrap-authentication": "true"});
    create(admin, "/api/v1/namespaces/kube-system/secrets", &bootstrap).await;
    add("bootstrap-token", BOOTSTRAP_TOKEN);
    for account in component_accounts() {
        add(&format!("sa:{account}"), &account_token(admin, "kube-system", account).await);
    }
    for (name, role) in [("viewer", "view"), ("editor", "edit"), ("namespace-admin", "admin")] {
        add(name, &account_token(admin, "default", name).await);
        let mut binding = named(&format!("{RBAC}/v1"), "RoleBinding", name);
        binding["roleRef"] = json!({"apiGroup": RBAC, "kind": "ClusterRole", "name": role});
        binding["subjects"] = json!([{"kind": "ServiceAccount", "namespace": "default", "name": name}]);
        create(admin, &format!("/apis/{RBAC}/v1/namespaces/default/rolebindings"), &binding).await;
    }
    tokens
}

/// Waits until the server's caches know enough to let `client` read `path`.
async fn wait_for_access(client: &kube::Client, path: &str) {
    let question = Question { verb: "get", path: path.to_owned(), body: Value::Null };
    fixtures::Wait::seconds(90).until(path, async || !is_refused(client, &question).await).await;
}

/// The lines of `access.tsv` as the empty server at `url` answers them.
async fn answers(url: &str) -> Vec<String> {
    let admin = client_without_retries(url, Some("t"));
    let mut stored = BTreeMap::new();
    for (info, object) in ["node2", "node1"].into_iter().flat_map(objects_of) {
        let path = collection(info, Some(home(info)));
        let mut created = create(&admin, &path, &object).await;
        // A request to create or apply must not have them.
        for field in ["managedFields", "resourceVersion"] {
            created["metadata"].as_object_mut().unwrap().remove(field);
        }
        stored.insert(format!("{path}/{}", object["metadata"]["name"].as_str().unwrap()), created);
    }
    let tokens = identities(&admin).await;
    let clients: BTreeMap<&str, kube::Client> = tokens
        .iter()
        .map(|(name, token)| (name.as_str(), client_without_retries(url, token.as_deref())))
        .collect();
    wait_for_access(&clients["node"], "/api/v1/persistentvolumes/node1").await;
    wait_for_access(&clients["bootstrap-token"], "/api").await;
    wait_for_access(&clients["namespace-admin"], "/api/v1/namespaces/default/pods").await;

    let mut lines = Vec::new();
    for question in &questions(&stored) {
        let ask = |(name, client)| async move { (!is_refused(client, question).await).then_some(name) };
        let asked = futures::stream::iter(clients.iter().map(|(name, client)| (*name, client)));
        let mut allowed: Vec<&str> =
            asked.map(ask).buffered(4).filter_map(std::future::ready).collect().await;
        if allowed.iter().filter(|name| **name != "anonymous").count() == clients.len() - 1 {
            allowed.retain(|name| *name == "anonymous");
            allowed.push(AUTHENTICATED);
        }
        lines.push(
            format!("{}\t{}\t{}", question.verb, question.path, allowed.join(" ")).trim_end().to_owned(),
        );
    }
    lines
}

/// The identities of each line, by verb and path.
fn parse<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeMap<(&'a str, &'a str), BTreeSet<&'a str>> {
    lines
        .map(|line| {
            let mut columns = line.split('\t');
            let request = (columns.next().unwrap(), columns.next().unwrap());
            (request, columns.flat_map(str::split_whitespace).collect())
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_identity_is_refused_what_upstream_refuses_it() {
    let cluster = cluster().await;
    let lines = answers(&format!("https://{}", cluster.handle.address())).await;
    let (upstream, isopod) = (parse(RECORDED.lines()), parse(lines.iter().map(String::as_str)));
    assert!(upstream.keys().eq(isopod.keys()), "the requests changed: run scripts/upstream/record-answers");
    let (existing, mut wrong) = (objects_of("node1"), Vec::new());
    for (&(verb, path), allowed) in &isopod {
        let recorded = &upstream[&(verb, path)];
        let upstream_lets = |verb: &str, path: &str, name: &str| {
            upstream.get(&(verb, path)).is_some_and(|names| names.contains(name))
        };
        let is_fewer_on_purpose = |name: &str| match (verb, path.rsplit_once('/').unwrap()) {
            // Upstream finds a new object invalid before it asks whether the user may create it.
            ("update" | "apply", (all, object))
                if !existing.iter().any(|(info, _)| all == collection(info, Some(home(info)))) =>
            {
                let create = format!("{all}?fieldManager={object}");
                upstream.contains_key(&("create", create.as_str())) && !upstream_lets("create", &create, name)
            }
            // Upstream protects the system's priority classes only from being deleted singly.
            ("deletecollection", (_, "priorityclasses")) => true,
            _ => false,
        };
        let more: Vec<_> = allowed.difference(recorded).collect();
        let fewer: Vec<_> = recorded.difference(allowed).filter(|name| !is_fewer_on_purpose(name)).collect();
        if !more.is_empty() || !fewer.is_empty() {
            wrong.push(format!("{verb} {path}: only Isopod allows {more:?}, only upstream {fewer:?}"));
        }
    }
    assert!(wrong.is_empty(), "{} of {} requests differ:\n{}", wrong.len(), isopod.len(), wrong.join("\n"));
}

/// Records the answers of another API server: `scripts/upstream/record-answers` runs it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "changes the recorded answers to those of the API server in RECORD_FROM"]
async fn record_access() {
    let url = std::env::var("RECORD_FROM").expect("RECORD_FROM is the URL of an API server");
    let text = answers(&url).await.join("\n") + "\n";
    std::fs::write(format!("{}/tests/integration/answers/access.tsv", env!("CARGO_MANIFEST_DIR")), text)
        .unwrap();
}
