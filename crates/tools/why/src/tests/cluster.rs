//! An in-process control plane with the real controllers and scheduler, and commands that change it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base64::Engine as _;
use client::Client;
use etcd::{Directory, Engine};
use fixtures::{Certificate, Draft, Wait};
use http::Method;
use jiff::SignedDuration;
use pod_report::{Query, Report};
use serde_json::{Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::facts::{Bounds, Facts, Reply, Request, pod_name};
use crate::json::Json;
use crate::kinds::{GATEWAY, GATEWAY_CLASS, GRANT, Kind, ROUTES};
use crate::{Answer, Error, Object, Options, Overview, Question, Turns};

const CUSTOM: [Kind<'_>; 6] = [
    GATEWAY,
    GATEWAY_CLASS,
    GRANT,
    Kind::new("policy.networking.k8s.io", "v1alpha1", "adminnetworkpolicies", "AdminNetworkPolicy"),
    ROUTES[0],
    Kind::new("argoproj.io", "v1alpha1", "applications", "Application"),
];

pub struct Cluster {
    pub admin: kube::Client,
    address: SocketAddr,
    _stop: DropGuard,
    _data: tempfile::TempDir,
}

fn connect(address: SocketAddr, token: &str, namespace: &str) -> Client {
    let mut config = kube::Config::new(format!("https://{address}").parse().unwrap());
    config.accept_invalid_certs = true;
    config.auth_info.token = Some(token.to_owned().into());
    config.default_namespace = namespace.to_owned();
    Client::from_config(config, "test").unwrap()
}

/// Polls until there is a result; the error says what was seen instead.
pub async fn until<T>(poll: impl AsyncFnMut() -> Result<T, String>) -> Result<T, String> {
    Wait::seconds(60).pausing_millis(80, 80).try_until(poll).await
}

pub fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// As a JSON merge patch, but that a list of containers is merged into the first.
fn merge(target: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else { return *target = patch.clone() };
    for (name, value) in fields {
        match (name.as_str(), value) {
            (_, Value::Null) => drop(target.as_object_mut().map(|own| own.remove(name))),
            ("containers", _) => merge(&mut target["containers"][0], &value[0]),
            (_, Value::Object(_)) if !target[name].is_object() => target[name] = value.clone(),
            _ => merge(&mut target[name], value),
        }
    }
}

fn certificate(host: &str, last_year: i32) -> Value {
    let own = Draft::for_hosts(&[host]).valid_until(last_year).self_signed();
    let encode = |text: String| base64::engine::general_purpose::STANDARD.encode(text);
    let data = json!({"tls.crt": encode(own.pem), "tls.key": encode(own.key_pem)});
    json!({"type": "kubernetes.io/tls", "data": data})
}

/// A sound object of a kind.
fn sound(kind: &str, namespace: &str, name: &str) -> Value {
    let pod = |restart: &str| {
        format!(
            "{{metadata: {{labels: {{app: {name}}}}}, spec: {{restartPolicy: {restart}, automountServiceAccountToken: false, \
             containers: [{{name: main, image: 'app:1', ports: [{{name: http, containerPort: 3000}}]}}]}}}}"
        )
    };
    let selector = format!("selector: {{matchLabels: {{app: {name}}}}}");
    let job = format!("{{spec: {{backoffLimit: 0, template: {}}}}}", pod("Never"));
    yaml(&match kind {
        "Pod" => pod("Always"),
        "Deployment" | "StatefulSet" | "DaemonSet" => {
            format!("spec: {{{selector}, template: {}}}", pod("Always"))
        }
        "Job" => job,
        "CronJob" => format!("spec: {{schedule: '0 0 29 2 *', jobTemplate: {job}}}"),
        "Service" => format!("spec: {{selector: {{app: {name}}}, ports: [{{port: 80, targetPort: 3000}}]}}"),
        "Ingress" => format!(
            "spec: {{rules: [{{host: {namespace}.test, http: {{paths: [{{path: /app, pathType: Prefix, \
             backend: {{service: {{name: web, port: {{number: 80}}}}}}}}]}}}}]}}"
        ),
        "Gateway" => format!(
            "spec: {{gatewayClassName: isopod, listeners: [{{name: http, port: 80, protocol: HTTP, hostname: {namespace}.test}}]}}"
        ),
        "HTTPRoute" => format!(
            "spec: {{parentRefs: [{{name: front}}], hostnames: [{namespace}.test], rules: [{{backendRefs: [{{name: web, port: 80}}]}}]}}"
        ),
        "PersistentVolumeClaim" => {
            "spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 2Gi}}}".into()
        }
        "PersistentVolume" => {
            "spec: {accessModes: [ReadWriteOnce], capacity: {storage: 2Gi}, hostPath: {path: /data}}".into()
        }
        "PodDisruptionBudget" => "spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}".into(),
        "NetworkPolicy" => "spec: {podSelector: {}}".into(),
        "Node" => format!(
            "{{metadata: {{labels: {{kubernetes.io/hostname: {name}}}}}, status: {{conditions: [{{type: Ready, status: 'True'}}], \
             allocatable: {{cpu: '4', memory: 8Gi, pods: '500'}}}}}}"
        ),
        "ValidatingWebhookConfiguration" => format!(
            "webhooks: [{{name: check.example.org, admissionReviewVersions: [v1], sideEffects: None, timeoutSeconds: 1, \
             clientConfig: {{service: {{namespace: {namespace}, name: hook, port: 80}}}}, \
             namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {namespace}}}}}, \
             rules: [{{operations: [CREATE], apiGroups: [''], apiVersions: [v1], resources: [pods]}}]}}]"
        ),
        _ => "{}".into(),
    })
}

pub async fn send(client: &kube::Client, method: Method, path: &str, body: &Value) -> kube::Result<Value> {
    let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let request = http::Request::builder().method(method).uri(path).header("content-type", kind);
    let body = if body.is_null() { vec![] } else { body.to_string().into_bytes() };
    client.request(request.body(body).unwrap()).await
}

impl Cluster {
    /// With the node `a`, and a user `alice` without any role.
    pub async fn start() -> Cluster {
        let data = tempfile::tempdir().unwrap();
        let disk = Arc::new(Directory::open(data.path()).unwrap());
        let engine = Engine::open(disk, etcd::Options { sync: false, ..etcd::Options::default() }).unwrap();
        let own = Certificate::for_hosts(&["127.0.0.1"]);
        let (chain, key) = (own.pem.into_bytes(), own.key_pem.into_bytes());
        let mut config = kube_apiserver::Config::new(Arc::new(engine), chain, key.clone());
        config.bind_address = IpAddr::from([127, 0, 0, 1]);
        config.secure_port = 0;
        config.security.tokens = Some("admin,admin,1,system:masters\nalice,alice,2\n".to_owned());
        config.security.service_account_signing_key = Some(key);
        config.security.advertise_address = IpAddr::from([192, 0, 2, 1]);
        let (handle, prepared) = kube_apiserver::prepare(config).await.unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(prepared.run(stop.clone()));
        handle.ready().await;
        let admin = connect(handle.address(), "admin", "default");
        // The tests set the nodes' conditions and taints.
        let controllers = [
            "*",
            "-node-lifecycle-controller",
            "-node-ipam-controller",
            "-taint-eviction-controller",
            "-endpoints-controller",
        ];
        let controllers = kube_controller_manager::Config {
            controllers: controllers.map(String::from).to_vec(),
            leader_elect: false,
            ..Default::default()
        };
        tokio::spawn(kube_controller_manager::run(controllers, admin.clone(), stop.clone()));
        tokio::spawn(kube_scheduler::run(kube_scheduler::Config::default(), admin.clone(), stop.clone()));
        tokio::spawn(ingress::run_status(admin.clone(), stop.clone()));
        tokio::spawn(stop.clone().run_until_cancelled_owned(super::kubelet::run(admin.clone())));
        let cluster =
            Cluster { admin: admin.kube(), address: handle.address(), _stop: stop.drop_guard(), _data: data };
        cluster
            .run(
                "kube-system",
                "put Node/a {}
                 put Node/a {spec: {taints: null}}
                 put IngressClass/isopod {metadata: {annotations: {ingressclass.kubernetes.io/is-default-class: 'true'}}, spec: {controller: isopod.local/ingress}}
                 put EndpointSlice/ingress-a {metadata: {labels: {isopod.local/ingress-proxy: 'true'}}, addressType: IPv4, endpoints: [{addresses: [192.0.2.1], nodeName: a, conditions: {ready: true}}]}",
            )
            .await;
        cluster
    }

    /// Installs definitions without schemas for the Gateway API, cluster-wide policies and Argo CD.
    pub async fn define_custom_kinds(&self) {
        for kind in CUSTOM {
            let schema =
                json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
            let definition = json!({"metadata": {"annotations": {"api-approved.kubernetes.io": "unapproved, for tests"}},
                "spec": {"group": kind.group, "names": {"plural": kind.plural, "kind": kind.name},
                    "scope": if is_namespaced(kind) { "Namespaced" } else { "Cluster" },
                    "versions": [{"name": kind.version, "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}}]}});
            self.run(
                "",
                &format!("put CustomResourceDefinition/{}.{} {definition}", kind.plural, kind.group),
            )
            .await;
        }
    }

    pub fn alice(&self, namespace: &str) -> kube::Client {
        connect(self.address, "alice", namespace).kube()
    }

    pub async fn add_namespace(&self, name: &str) {
        self.run(name, "put Namespace/NS {}\nwait ServiceAccount/default kind=ServiceAccount").await;
    }

    /// Runs commands, one a line, each `VERB KIND/NAME ARGUMENT`. `NS` stands for the namespace.
    ///
    /// `put` merges YAML into the object, which begins as a sound one; `pod`, `container` and `status` merge it into that
    /// part. `tls HOST YEAR` puts a certificate there, and `wait PATH[=VALUE]` waits for a field.
    pub async fn run(&self, namespace: &str, script: &str) {
        for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let line = line.replace("NS", namespace);
            until(async || self.command(namespace, &line).await.map_err(|error| format!("{line}: {error}")))
                .await
                .unwrap();
        }
    }

    async fn command(&self, namespace: &str, line: &str) -> Result<(), String> {
        let mut words = line.splitn(3, ' ');
        let (verb, subject, argument) =
            (words.next().unwrap(), words.next().unwrap(), words.next().unwrap_or_default());
        let (kind, name) = subject.split_once('/').unwrap();
        let kind =
            CUSTOM.into_iter().find(|k| k.name == kind).or(Kind::builtin(|info| info.kind == kind)).unwrap();
        let collection = kind.resource().path(is_namespaced(kind).then_some(namespace));
        let path = format!("{collection}/{name}");
        let send = async |method, path: &str, body: &Value| {
            send(&self.admin, method, path, body).await.map_err(|e| e.to_string())
        };
        let found = send(Method::GET, &path, &Value::Null).await;
        let in_pod = |spec: Value| {
            if kind.name == "Pod" {
                json!({"spec": spec})
            } else {
                json!({"spec": {"template": {"spec": spec}}})
            }
        };
        let patch = match verb {
            "put" => yaml(argument),
            "pod" => in_pod(yaml(argument)),
            "container" => in_pod(json!({"containers": [yaml(argument)]})),
            "tls" => {
                argument.split_once(' ').map(|(host, year)| certificate(host, year.parse().unwrap())).unwrap()
            }
            "status" => {
                return send(Method::PATCH, &format!("{path}/status"), &json!({"status": yaml(argument)}))
                    .await
                    .map(drop);
            }
            "delete" => return send(Method::DELETE, &path, &Value::Null).await.map(drop),
            "gone" => return found.map_or(Ok(()), |_| Err("it exists".into())),
            "wait" => {
                let is_there = match argument.split_once('=') {
                    Some((field, value)) => found?.plain(field) == value,
                    None => !found?.plain(argument).is_empty(),
                };
                return if is_there { Ok(()) } else { Err("not yet".into()) };
            }
            other => panic!("no command {other}"),
        };
        let (method, path) = if found.is_ok() { (Method::PUT, path) } else { (Method::POST, collection) };
        let mut object = found.unwrap_or_else(|_| sound(kind.name, namespace, name));
        merge(
            &mut object,
            &json!({"apiVersion": kind.resource().api_version(), "kind": kind.name, "metadata": {"name": name}}),
        );
        merge(&mut object, &patch);
        send(method, &path, &object).await.map(drop)
    }
}

fn is_namespaced(kind: Kind<'_>) -> bool {
    let builtin = apimachinery::resources::find(kind.group, kind.version, kind.plural);
    builtin.map_or(!matches!(kind.name, "GatewayClass" | "AdminNetworkPolicy"), |info| info.namespaced)
}

/// As seen some seconds from now, when no component has an excuse for its silence.
fn facts() -> Facts {
    let mut facts = Facts::new(Options::default());
    facts.now += SignedDuration::from_secs(15);
    facts
}

/// A container's log is in the ConfigMap `logs`, under its pod's label `app`. Its key `report` turns probes on, and is
/// the kubelet's report on every pod.
async fn with_logs(client: &kube::Client, namespace: &str) -> Facts {
    let base = format!("/api/v1/namespaces/{namespace}");
    let logs =
        send(client, Method::GET, &format!("{base}/configmaps/logs"), &Value::Null).await.unwrap_or_default();
    let pods = send(client, Method::GET, &format!("{base}/pods"), &Value::Null).await.unwrap_or_default();

    let mut facts = facts();
    for pod in pods["items"].as_array().into_iter().flatten() {
        let log = logs["data"][pod.label("app")].as_str().unwrap_or_default();
        if let Some(text) = logs["data"]["report"].as_str() {
            facts.options.probe = true;
            let report: Report = serde_json::from_value(yaml(text)).unwrap();
            let file = report.file.iter().map(|file| Query::File(file.path.clone()));
            let lookups = report.resolution.iter().flat_map(|resolution| &resolution.lookups);
            let names = lookups.map(|lookup| Query::Name(lookup.name.clone()));
            for query in
                [Query::Progress, Query::Sockets, Query::Container].into_iter().chain(file).chain(names)
            {
                facts.learn(
                    Request::Report(pod_name(pod), "main".into(), query),
                    Reply::Report(Box::new(report.clone())),
                );
            }
        }
        for previous in [false, true] {
            facts
                .learn(Request::Log(pod_name(pod), "main".into(), previous), Reply::Output(true, log.into()));
        }
    }
    facts
}

/// `NAME`, `KIND/NAME`, a URL, or `KIND/NAME -> HOST:PORT`.
pub async fn ask(client: &kube::Client, namespace: &str, text: &str) -> Result<Answer, Error> {
    let text = text.replace("NS", namespace);
    let object = |text: &str| {
        text.split_once('/').map(|(kind, name)| Object::new(kind, Some(namespace), name)).unwrap()
    };
    let question = match text.split_once(" -> ") {
        Some((from, to)) => Question::Connection { from: object(from), to: to.into() },
        None if text.contains("://") => Question::Url { url: text.clone(), namespace: namespace.into() },
        None if application::name_in(&text).is_some() => {
            Question::Name { name: text.clone(), namespace: namespace.into(), elsewhere: true }
        }
        None => Question::Object(object(&text)),
    };
    crate::answer(client, &question, with_logs(client, namespace).await).await
}

pub async fn overview(client: &kube::Client, namespace: Option<&str>) -> Overview {
    bounded_overview(client, namespace, Bounds::OF_OVERVIEW).await
}

pub async fn bounded_overview(client: &kube::Client, namespace: Option<&str>, bounds: Bounds) -> Overview {
    let survey = async |namespace| {
        let mut facts = facts();
        facts.bounds = bounds;
        crate::survey(client, namespace, &mut facts, &mut Turns::default()).await
    };
    match survey(namespace).await {
        // Some repairs end with the namespace gone.
        Err(Error::NotFound(_)) => survey(None).await.unwrap(),
        overview => overview.unwrap(),
    }
}
