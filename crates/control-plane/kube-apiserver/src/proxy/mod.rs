//! Requests that are proxied to a kubelet, a pod or a service: logs, exec, attach, port-forward, proxying.

pub mod dial;
pub mod headers;
mod rewrite;
mod spdy_command;
mod target;
mod translation;
pub(crate) mod tunnels;

use std::sync::{Arc, OnceLock};

use anyhow::Context as _;
use apimachinery::status::Status;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use stream_translation::Session;
use tokio_util::task::TaskTracker;

use crate::admission::versions::VersionsOf;
use crate::census::Census;
use crate::http::Body;
use crate::http::call::Call;
use crate::http::request_info;
use crate::interfaces::{AdmissionRequest, Operation, RequestInfo};
use crate::registry::Registry;
use crate::registry::list::not_a_number;
use crate::security::failure;
use dial::{Dialer, Target};

/// Bytes of a kubelet's error text that are passed on.
const ERROR_TEXT_MAX: usize = 64 << 10;

/// A client would follow the redirect with its credentials, to wherever the backend points.
pub const REDIRECT_REFUSED: &str = "the backend attempted to redirect this request, which is not permitted";

/// The client credentials for kubelets, as PEM.
#[derive(Clone, Debug, Default)]
pub struct KubeletClient {
    pub certificate: Option<Vec<u8>>,
    pub key: Option<Vec<u8>>,
    /// The CA for kubelet serving certificates; without it they are not verified, which is upstream's default.
    pub ca: Option<Vec<u8>>,
    /// Which addresses of a node are tried, first to last; empty: internal address, host name, then external ones.
    pub address_types: Vec<String>,
}

/// The client for kubelets, pods and services.
pub struct Kubelets {
    dialer: Dialer,
    address_types: Vec<String>,
    /// The addresses of all nodes, which are read only when a kubelet has no tunnel.
    node_addresses: Mutex<Census<String>>,
    /// Set if this server accepts tunnels from agents.
    pub(crate) tunnels: OnceLock<Arc<tunnel::Tunnels>>,
    /// Spliced streams in progress.
    pub tasks: TaskTracker,
}

impl Kubelets {
    pub fn new(client: &KubeletClient) -> anyhow::Result<Kubelets> {
        let tasks = TaskTracker::new();
        let usual = ["InternalIP", "Hostname", "InternalDNS", "ExternalIP", "ExternalDNS"];
        let address_types = if client.address_types.is_empty() {
            usual.map(str::to_owned).to_vec()
        } else {
            client.address_types.clone()
        };
        let node_addresses = Census::new("nodes", target::addresses_of).into();
        Ok(Kubelets {
            dialer: Dialer::new(client)?,
            address_types,
            node_addresses,
            tunnels: OnceLock::new(),
            tasks,
        })
    }
}

impl Kubelets {
    /// The client certificate presented to kubelets.
    pub fn identity(&self) -> Option<&Arc<crate::renewable::Renewable>> {
        self.dialer.identity.as_ref()
    }

    /// Verifies kubelets by these CAs from now on.
    pub fn trust(&self, ca: Option<&[u8]>) -> anyhow::Result<()> {
        self.dialer.trust(ca)
    }

    /// Sends a request to a server on this host without verifying its certificate.
    pub async fn ask_this_host(&self, port: u16, path: &str) -> Result<Response<Incoming>, Status> {
        let target = Target::new(true, "127.0.0.1", port);
        let request = Request::get(path).header(header::HOST, target.authority());
        let request = request.body(Body::Empty).map_err(Status::internal)?;
        self.dialer.send(&target, false, request).await
    }

    /// Sends a request to a node's kubelet.
    pub async fn ask(
        &self,
        registry: &Registry,
        node: &str,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Status> {
        let target = target::kubelet(registry, node, &self.address_types).await?;
        let host = HeaderValue::from_bytes(target.authority().as_bytes())
            .map_err(|e| Status::bad_request(e.to_string()))?;
        request.headers_mut().insert(header::HOST, host);
        self.send(registry, node, &target, request).await
    }

    /// Sends a request through the node's tunnel or, if no connection comes about there, to `kubelet`. The tunnel comes
    /// first because a private address may be another machine's in this server's network.
    async fn send(
        &self,
        registry: &Registry,
        node: &str,
        kubelet: &Target,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, Status> {
        let Some(open) = self.tunnels.get() else { return self.dialer.send(kubelet, true, request).await };

        let connecting = async {
            let stream = open.connect(node).await?;
            let tls = self.dialer.kubelet_tls()?;
            tunnels::handshake(stream, tls, node, &kubelet.host).await.context("through the node's tunnel")
        };
        let tunnel_failure = match Box::pin(connecting).await {
            Ok(mut sender) => return sender.send_request(request).await.map_err(dial::unavailable),
            Err(error) => error,
        };

        let kubelet = target::unambiguous(registry, &self.node_addresses, node, kubelet)?;
        self.dialer.send(&kubelet, true, request).await.map_err(|mut status| {
            status.message = format!("{} ({tunnel_failure:#})", status.message);
            status
        })
    }
}

async fn admit(registry: &Registry, call: &mut Call, kind: &str, options: &mut Value) -> Result<(), Status> {
    let policy = registry.policy()?;
    let nothing = Value::Null;
    let info = call.info.clone();
    let mut request = AdmissionRequest {
        versions: &VersionsOf::default(),
        operation: Operation::Connect,
        group: &info.group,
        version: &info.version,
        kind,
        resource: &info.resource,
        subresource: &info.subresource,
        namespace: &info.namespace,
        name: &info.name,
        user: &call.user,
        dry_run: false,
        options: &nothing,
        object: options,
        old_object: None,
        notes: &mut call.notes,
    };
    policy.admission.admit(&mut request).await?;
    policy.admission.validate(&mut request).await
}

/// The options of a connect request as an object, for admission.
fn options_of(call: &Call, kind: &str) -> Result<Value, Status> {
    let mut options = json!({"kind": kind, "apiVersion": "v1"});
    if kind == "PodPortForwardOptions" {
        let ports = call.query.all("ports").flat_map(|p| p.split(',')).map(|port| {
            port.parse::<u16>().map_err(|error| {
                Status::bad_request(format!(
                    "cannot convert to []int32: {}",
                    not_a_number("ParseUint", port, &error)
                ))
            })
        });
        let ports = ports.collect::<Result<Vec<u16>, Status>>()?;
        if !ports.is_empty() {
            options["ports"] = json!(ports);
        }
        return Ok(options);
    }
    for name in ["stdin", "stdout", "stderr", "tty"] {
        if call.query.get(name).is_some() {
            options[name] = call.query.flag(name).into();
        }
    }
    if let Some(container) = call.query.non_empty("container") {
        options["container"] = container.into();
    }
    let command: Vec<&str> = call.query.all("command").collect();
    if kind == "PodExecOptions" && !command.is_empty() {
        options["command"] = json!(command);
    }
    Ok(options)
}

fn encode_query(pairs: &[(&str, &str)]) -> String {
    let mut out = form_urlencoded::Serializer::new(String::new());
    for (k, v) in pairs {
        out.append_pair(k, v);
    }
    out.finish()
}

fn check_log_options(call: &Call) -> Result<(), Status> {
    use apimachinery::field_path::Path;
    use apimachinery::status::FieldError;
    let number = |name: &str| {
        let parsed = call.query.non_empty(name).map(|text| {
            text.parse::<i64>().map_err(|e| Status::bad_request(not_a_number("ParseInt", text, &e)))
        });
        parsed.transpose()
    };
    let mut errors = Vec::new();
    if let Some(lines) = number("tailLines")?.filter(|n| *n < 0) {
        errors.push(FieldError::invalid(
            &Path::new("tailLines"),
            lines,
            "must be greater than or equal to 0",
        ));
    }
    for name in ["limitBytes", "sinceSeconds"] {
        if let Some(given) = number(name)?.filter(|n| *n < 1) {
            errors.push(FieldError::invalid(&Path::new(name), given, "must be greater than 0"));
        }
    }
    if call.query.non_empty("sinceSeconds").is_some() && call.query.non_empty("sinceTime").is_some() {
        let why = "at most one of `sinceTime` or `sinceSeconds` may be specified";
        errors.push(FieldError::forbidden(&Path::new("[]"), why));
    }
    if call.query.non_empty("stream").is_some() {
        // Upstream has this option behind a feature gate that is off by default.
        errors.push(FieldError::forbidden(&Path::new("stream"), "may not be specified"));
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(Status::invalid("PodLogOptions", "", &call.info.name, errors))
}

/// Asks for the kubelet's report on a container. As a parameter of `pods/log`, it needs just that permission, and adds
/// nothing to discovery.
const REPORT_PARAMETER: &str = "isopodReport";

/// `pods/log`: streams the kubelet's response.
pub async fn log(
    registry: &Registry,
    kubelets: &Kubelets,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    check_log_options(call)?;
    let pod = target::pod(registry, &call.info).await?;
    let container = target::container(&pod, call.query.non_empty("container"))?;
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        return Ok(Response::new(Body::Empty));
    }
    let kubelet = target::kubelet_of_pod(registry, node, &kubelets.address_types).await?;
    let mut pairs = Vec::new();
    for name in
        ["follow", "previous", "sinceSeconds", "sinceTime", "timestamps", "tailLines", "limitBytes", "stream"]
    {
        if let Some(value) = call.query.non_empty(name) {
            pairs.push((name, value));
        }
    }

    let mut path = format!("/containerLogs/{}/{}/{container}", call.info.namespace, call.info.name);
    if let Some(wanted) = call.query.non_empty(REPORT_PARAMETER) {
        // A path of its own, so that a kubelet without reports refuses the request instead of sending the log.
        path.push_str("/report");
        pairs = vec![(REPORT_PARAMETER, wanted)];
    }

    let query = encode_query(&pairs);
    let uri = if query.is_empty() { path } else { format!("{path}?{query}") };
    let request = Request::get(uri)
        .header(header::HOST, kubelet.authority())
        .body(Body::Empty)
        .map_err(|e| Status::bad_request(e.to_string()))?;
    let answer = kubelets.send(registry, node, &kubelet, request).await?;
    let answer = checked(answer).await?;
    let mut response = Response::new(Body::Incoming(answer.into_body()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    Ok(response)
}

/// The response, or the failure it reports.
async fn checked(answer: Response<Incoming>) -> Result<Response<Incoming>, Status> {
    let code = answer.status();
    if code.is_success() {
        return Ok(answer);
    }
    if code.is_redirection() {
        return Err(Status::internal(REDIRECT_REFUSED));
    }
    let body = Body::Incoming(answer.into_body()).collect(ERROR_TEXT_MAX).await.unwrap_or_default();
    if let Ok(status) = serde_json::from_slice::<Status>(&body)
        && status.code >= 400
    {
        return Err(status);
    }
    let text = String::from_utf8_lossy(&body).trim().to_owned();
    Err(match code {
        StatusCode::BAD_REQUEST => Status::bad_request(text),
        StatusCode::NOT_FOUND => {
            let mut status = Status::no_such_resource();
            status.message = format!("the server could not find the requested resource ({text})");
            status
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            Status::internal(format!("the kubelet refused this server: {code} {text}"))
        }
        _ => Status::internal(text),
    })
}

/// `pods/exec`, `pods/attach`, `pods/portforward`: proxies bytes both ways, or translates for a kubelet that cannot.
pub async fn stream(
    registry: &Registry,
    kubelets: &Kubelets,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let kind = match call.info.subresource.as_str() {
        "exec" => "PodExecOptions",
        "attach" => "PodAttachOptions",
        _ => "PodPortForwardOptions",
    };
    authorize_stream(registry, call).await?;
    let mut options = options_of(call, kind)?;
    let pod = target::pod(registry, &call.info).await?;
    // The kubelet gets the options as they were admitted.
    admit(registry, call, kind, &mut options).await?;
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", call.info.name)));
    }
    let (namespace, name) = (call.info.namespace.clone(), call.info.name.clone());
    let container = match kind {
        "PodPortForwardOptions" => String::new(),
        _ => target::container(&pod, options["container"].as_str().filter(|name| !name.is_empty()))?,
    };
    let kubelet = target::kubelet_of_pod(registry, node, &kubelets.address_types).await?;
    let list = |field: &str| options[field].as_array().into_iter().flatten();
    let ports = list("ports").map(Value::to_string).collect::<Vec<_>>().join(",");
    let mut pairs: Vec<(&str, &str)> = Vec::new();
    let path = if kind == "PodPortForwardOptions" {
        pairs.extend((!ports.is_empty()).then_some(("port", ports.as_str())));
        format!("/portForward/{namespace}/{name}")
    } else {
        for (ours, theirs) in [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")]
        {
            if options[ours] == true {
                pairs.push((theirs, "1"));
            }
        }
        pairs.extend(list("command").filter_map(Value::as_str).map(|c| ("command", c)));
        format!("/{}/{namespace}/{name}/{container}", call.info.subresource)
    };
    let query = encode_query(&pairs);
    let uri = if query.is_empty() { path } else { format!("{path}?{query}") };
    if call.upgrade.is_none() || request_info::upgrade(&call.headers).is_none() {
        return Err(upgrade_required());
    }
    let mut request = Request::new(Body::Empty);
    *request.method_mut() = call.method.clone();
    *request.uri_mut() =
        uri.parse().map_err(|_| Status::bad_request("the options do not form a valid URL"))?;
    *request.headers_mut() = headers::forwarded(call);
    let authority = HeaderValue::from_bytes(kubelet.authority().as_bytes()).map_err(Status::internal)?;
    request.headers_mut().insert(header::HOST, authority);

    let session = translation::session(kind, &options);
    if session.needs_translation(&call.headers) && !target::translates_websockets(registry, node).await? {
        let accepted =
            session.accept(&call.headers).map_err(|error| Status::bad_request(error.to_string()))?;
        translation::ask_for_spdy(session, &mut request);
        let answer = upgraded(kubelets.send(registry, node, &kubelet, request).await?).await?;
        return join(registry, &kubelets.tasks, call, answer, Joint::Translated(session), accepted);
    }

    let answer = kubelets.send(registry, node, &kubelet, request).await?;
    splice(registry, &kubelets.tasks, call, answer).await
}

/// A WebSocket begins with a GET, but a stream into a container is no read.
async fn authorize_stream(registry: &Registry, call: &mut Call) -> Result<(), Status> {
    if call.info.verb == "create" {
        return Ok(());
    }
    let create = RequestInfo { verb: "create".to_owned(), ..call.info.clone() };
    failure::require(&*registry.policy()?.authorizer, &call.user, &create).await
}

fn upgrade_required() -> Status {
    Status::bad_request("Upgrade request required")
}

/// Whether an answer is for [`splice`] to judge: all that a request to upgrade can get, except for errors.
pub fn concerns_upgrade(call: &Call, answer: &Response<Incoming>) -> bool {
    answer.status() == StatusCode::SWITCHING_PROTOCOLS
        || request_info::upgrade(&call.headers).is_some() && answer.status().as_u16() < 400
}

/// Forwards a 101 response and splices the two connections; any other response is an error.
pub async fn splice(
    registry: &Registry,
    tasks: &TaskTracker,
    call: &mut Call,
    answer: Response<Incoming>,
) -> Result<Response<Body>, Status> {
    let answer = upgraded(answer).await?;
    let headers = answer.headers().clone();
    let joint = if spdy_command::is_negotiated(&headers) { Joint::SpdyCommand } else { Joint::Bytes };
    join(registry, tasks, call, answer, joint, headers)
}

/// A 101 response, or the failure that another one reports.
async fn upgraded(answer: Response<Incoming>) -> Result<Response<Incoming>, Status> {
    if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(answer);
    }
    let answer = checked(answer).await?;
    Err(Status::internal(format!("unable to upgrade: unexpected response {}", answer.status())))
}

/// What runs between a client's and a backend's upgraded connection.
enum Joint {
    Bytes,
    SpdyCommand,
    Translated(Session),
}

/// Joins the client's connection with that of the backend's `answer`. Returns the client's 101 response, with `headers`.
fn join(
    registry: &Registry,
    tasks: &TaskTracker,
    call: &mut Call,
    mut answer: Response<Incoming>,
    joint: Joint,
    headers: HeaderMap,
) -> Result<Response<Body>, Status> {
    let client = call.upgrade.take().ok_or_else(upgrade_required)?;
    let backend = hyper::upgrade::on(&mut answer);
    let ending = call.session_end(registry.ending.clone());
    let shutdown = registry.ending.clone();

    tasks.spawn(async move {
        let mut ending = std::pin::pin!(ending);
        let upgraded = tokio::select! {
            () = &mut ending => return,
            upgraded = futures::future::try_join(client, backend) => upgraded,
        };
        let (client, backend) = match upgraded {
            Ok((client, backend)) => (TokioIo::new(client), TokioIo::new(backend)),
            Err(error) => {
                tracing::debug!(%error, "upgrade failed");
                return;
            }
        };

        match joint {
            Joint::SpdyCommand => spdy_command::run(client, backend, ending, &shutdown).await,
            Joint::Bytes => tokio::select! {
                () = ending => {}
                () = transport::relay::relay(client, backend) => {}
            },
            // Boxed, so that the tasks of other streams stay small.
            Joint::Translated(session) => tokio::select! {
                () = ending => {}
                () = Box::pin(session.run(client, backend)) => {}
            },
        }
    });

    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = headers;
    Ok(response)
}

/// The `proxy` subresource of nodes, pods and services.
pub async fn forward(
    registry: &Registry,
    kubelets: &Kubelets,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let (path, tail) = (call.uri.path().to_owned(), call.info.route.tail.clone());
    let upgrading = request_info::upgrade(&call.headers).is_some();
    if upgrading && call.info.resource == "nodes" {
        // The kubelet sees this server's identity, so it cannot refuse the caller itself.
        authorize_stream(registry, call).await?;
    }
    let kind = match call.info.resource.as_str() {
        "nodes" => "NodeProxyOptions",
        "pods" => "PodProxyOptions",
        _ => "ServiceProxyOptions",
    };
    let mut options =
        json!({"kind": kind, "apiVersion": "v1", "path": percent_decode_str(&tail).decode_utf8_lossy()});
    admit(registry, call, kind, &mut options).await?;
    let (target, kubelet_of) = match call.info.resource.as_str() {
        "nodes" => target::node(registry, &call.info, &kubelets.address_types).await?,
        "pods" => (target::pod_port(registry, &call.info).await?, None),
        _ => (target::service(registry, &call.info)?, None),
    };
    if tail.is_empty() && !upgrading && matches!(call.method, Method::GET | Method::HEAD) {
        let query = call.uri.query().map(|q| format!("?{q}")).unwrap_or_default();
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
        let location =
            HeaderValue::from_bytes(format!("{path}/{query}").as_bytes()).map_err(Status::internal)?;
        response.headers_mut().insert(header::LOCATION, location);
        return Ok(response);
    }
    let query = call.uri.query().map(|q| format!("?{q}")).unwrap_or_default();
    let mut request = Request::new(std::mem::take(&mut call.body));
    *request.method_mut() = call.method.clone();
    let below = tail.strip_prefix('/').unwrap_or_default();
    *request.uri_mut() =
        format!("/{below}{query}").parse().map_err(|_| Status::bad_request("the path cannot be proxied"))?;
    *request.headers_mut() = headers::forwarded(call);
    let headers = request.headers_mut();
    let host = headers.get(header::HOST).cloned();
    headers.insert(
        header::HOST,
        HeaderValue::from_bytes(target.authority().as_bytes()).map_err(Status::internal)?,
    );
    headers.insert(HeaderName::from_static("x-forwarded-proto"), HeaderValue::from_static("https"));
    if let Some(host) = host {
        headers.insert(HeaderName::from_static("x-forwarded-host"), host);
    }
    if let Ok(path) = HeaderValue::from_bytes(path.as_bytes()) {
        headers.insert(HeaderName::from_static("x-forwarded-uri"), path);
    }
    let answer = match &kubelet_of {
        Some(node) => kubelets.send(registry, node, &target, request).await?,
        None => kubelets.dialer.send(&target, false, request).await?,
    };
    if concerns_upgrade(call, &answer) {
        return splice(registry, &kubelets.tasks, call, answer).await;
    }
    let RequestInfo { namespace, resource, name, .. } = &call.info;
    let scope = if namespace.is_empty() { String::new() } else { format!("/namespaces/{namespace}") };
    let base = format!("/api/v1{scope}/{resource}/{name}/proxy");
    rewrite::response(answer, &base, &target).await
}
