//! The kubelet API: pods, logs, streams and statistics, for the API server and other authorized clients.

mod auth;
mod cadvisor;
mod cgroup_series;
mod checkpoint;
mod dependencies;
mod host_logs;
mod idle;
mod local_volumes;
mod log_options;
mod log_query;
mod metrics;
mod neighbour_tables;
mod past_usage;
pub mod pods_api;
mod rates;
mod report;
mod route;
mod run;
mod running_pods;
mod runtime_connection;
mod stats;
mod strangers;
mod streaming;
mod summary;
mod volume_copies;
mod zpages;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use cri::api::{AttachRequest, ExecRequest, PortForwardRequest};
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use stream_translation::{Session, Streams};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use transport::accept::{Connections, UNLIMITED};
use transport::http1;

pub use self::dependencies::Dependencies;
use self::route::{Call, Metrics, PodName, Route};
use self::strangers::{Strangers, Ticket};
use crate::config::{Authorization, TlsVersion};
use crate::model::pods::PodHandle;
use crate::runtime::logs;

/// The body of the kubelet API's responses.
pub type Body = BoxBody<Bytes, std::io::Error>;

/// A response body that consists of `bytes`.
pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never: Infallible| match never {}).boxed()
}

/// A plain-text response.
pub fn text(status: StatusCode, message: impl Into<String>) -> Response<Body> {
    let mut response = Response::new(full(message.into()));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, http::HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

fn as_json(value: &Value) -> Response<Body> {
    let mut response = Response::new(full(value.to_string()));
    response.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    response
}

/// The timeout of a client's TLS handshake.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// Starts the listeners of the kubelet API that are enabled: the authenticated TLS port, and the read-only HTTP port.
pub fn start(deps: &Arc<Dependencies>) -> Result<()> {
    volume_copies::clean_up(deps);
    deps.tasks.spawn(volume_copies::expire_update_copies(deps.clone()));
    past_usage::start(deps);

    let listen = |port: u16| listen_on((deps.config.address, port).into());
    if deps.config.serve {
        let mut tls = component::tls::Tls::new(auth::tls(deps)).context("the kubelet's server")?;
        let (own, auth) = (deps.clone(), Arc::new(auth::Auth::new(deps)));
        let serve =
            move |stream, ticket| serve_tls(own.clone(), auth.clone(), tls.acceptor().accept(stream), ticket);
        deps.tasks.spawn(accept(deps.clone(), listen(deps.config.port)?, serve));
    }
    if let Some(port) = deps.config.read_only_port {
        let own = deps.clone();
        let serve = move |stream, _| serve_http(own.clone(), stream, None);
        deps.tasks.spawn(accept(deps.clone(), listen(port)?, serve));
    }
    Ok(())
}

fn listen_on(address: std::net::SocketAddr) -> Result<TcpListener> {
    match transport::socket::listen(address) {
        Ok(listener) => Ok(TcpListener::from_std(listener)?),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => anyhow::bail!(
            "the kubelet's server on {address}: {error}. Stop the program that has the port, such as another \
             Kubernetes; `ss -ltnp sport = {}` names it",
            address.port()
        ),
        Err(error) => Err(error).with_context(|| format!("the kubelet's server on {address}")),
    }
}

/// Accepts connections until the kubelet stops, and runs `serve` for each. If too many connections have not made an
/// authorized request yet, the oldest of them is closed. `serve` gets the connection's `Ticket`, on which it marks the
/// connection as authorized.
async fn accept<F>(
    deps: Arc<Dependencies>,
    listener: TcpListener,
    mut serve: impl FnMut(TcpStream, Arc<Ticket>) -> F + Send,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let mut strangers = Strangers::default();
    let serve = move |stream: TcpStream| -> BoxFuture<'static, ()> {
        let _ = stream.set_nodelay(true);
        let ticket = strangers.admit();
        let connection = serve(stream, ticket.clone());
        Box::pin(async move { ticket.evicted.run_until_cancelled(connection).await.unwrap_or_default() })
    };
    let shutdown = &deps.tasks.shutdown;
    Connections::new(UNLIMITED).serve(listener, "the kubelet API", shutdown, Duration::ZERO, serve).await;
}

async fn serve_tls(
    deps: Arc<Dependencies>,
    auth: Arc<auth::Auth>,
    handshake: tokio_rustls::Accept<TcpStream>,
    ticket: Arc<Ticket>,
) {
    let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_LIMIT, handshake).await else { return };
    let chain = component::delegated::presented(stream.get_ref().1);
    serve_http(deps, stream, Some((auth, chain, ticket))).await;
}

/// What is needed to authorize a connection's requests: the authorizer, the client's certificate chain, and the
/// connection's ticket in the limit on unauthorized connections. `None` on the read-only port.
type Guard = Option<(Arc<auth::Auth>, component::delegated::Chain, Arc<Ticket>)>;

async fn serve_http(
    deps: Arc<Dependencies>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    guard: Guard,
) {
    let respond = move |request| Box::pin(answer(deps.clone(), request, guard.clone()));
    http1::serve(stream, http1::options_for_long_headers(), respond).await;
}

/// Routes, authorizes and handles one request, and counts it in the metrics. With no `guard`, as on the read-only port,
/// nothing is authorized and only the public routes are served.
async fn answer(deps: Arc<Dependencies>, request: Request<Incoming>, guard: Guard) -> Response<Body> {
    let (started_at, method, path) =
        (Instant::now(), request.method().clone(), request.uri().path().to_owned());
    let call = Call::read(&method, &path);

    let (server, route) = match guard {
        Some((auth, chain, ticket)) => {
            let authorized = auth.check(&request, &call, chain).await;
            if authorized.is_ok() {
                ticket.mark_authorized();
            }
            ("readwrite", authorized.map(|()| call.route))
        }
        None => ("readonly", Ok(if call.route.is_public() { call.route } else { Route::NotFound })),
    };

    let response = match route {
        Ok(route) => handle(&deps, route, request).await.unwrap_or_else(|refusal| *refusal),
        Err(refusal) => refusal,
    };
    deps.metrics.requested(&method, &path, server, started_at.elapsed());
    response
}

/// The decoded query parameters of a request, as names and values.
type Query = Vec<(String, String)>;

fn get<'a>(query: &'a Query, key: &str) -> Option<&'a str> {
    query.iter().find(|(k, _)| k == key).map(|(_, v)| v.as_str())
}

/// Whether any of the boolean query parameters `names` is true. A parameter that is present is true unless its value is
/// `0` or `false`.
fn flag(query: &Query, names: &[&str]) -> bool {
    names.iter().any(|n| get(query, n).is_some_and(|v| v != "0" && !v.eq_ignore_ascii_case("false")))
}

/// Calls the handler of an authorized request's route.
async fn handle(deps: &Arc<Dependencies>, route: Route, request: Request<Incoming>) -> Answer {
    let query: Query =
        form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes()).into_owned().collect();
    let config = &deps.config;
    if route.is_for_debugging() && !config.enable_debugging_handlers
        || matches!(route, Route::HostLogs(_)) && !config.enable_system_log_handler
    {
        return Err(refuse(StatusCode::METHOD_NOT_ALLOWED, "Debug endpoints are disabled.\n"));
    }

    let ok = |body: String| text(StatusCode::OK, body);
    match route {
        Route::Health => config
            .heartbeat
            .failure(request.uri().path())
            .map_or_else(|| Ok(ok("ok".into())), |why| Err(failed(why))),
        Route::Pods => Ok(as_json(&pod_list(deps))),
        Route::RunningPods => Ok(as_json(&running_pods::list(&deps.pods))),
        Route::Config => Ok(as_json(&configz(deps))),
        Route::Metrics(Metrics::Kubelet) => {
            let page = ::metrics::Page::new(&metrics::own(deps).await, request.headers().get(header::ACCEPT));
            let mut response = Response::new(full(page.body));
            response
                .headers_mut()
                .insert(header::CONTENT_TYPE, http::HeaderValue::from_static(page.content_type));
            Ok(response)
        }
        Route::Metrics(Metrics::Resource) => Ok(ok(metrics::resource(deps).await?)),
        Route::Metrics(Metrics::Cadvisor) => Ok(ok(cadvisor::metrics(deps).await?)),
        Route::Metrics(Metrics::Probes) => Ok(ok(metrics::probes(deps))),
        Route::Metrics(Metrics::Slis) => Ok(ok(metrics::slis(deps))),
        Route::Summary => Ok(as_json(&summary::get(deps, flag(&query, &["only_cpu_and_memory"])).await?)),
        Route::Status => zpages::statusz(deps, request.headers()),
        Route::Flags => zpages::flagz(config, request.headers()),
        Route::HostLogs(_) if config.enable_system_log_query && log_query::is_asked(&query) => {
            log_query::serve(&query).await
        }
        Route::HostLogs(_) if log_query::is_asked(&query) => Err(refuse(
            StatusCode::BAD_REQUEST,
            "log queries need enableSystemLogQuery in the kubelet's configuration\n",
        )),
        Route::HostLogs(parts) => Ok(host_logs::serve(parts).await),
        Route::ContainerLogs(pod, container) => container_logs(deps, &pod, &container, &query),
        Route::Report(pod, container) => Box::pin(report::serve(deps, &pod, &container, &query)).await,
        Route::Exec(pod, container) => exec(deps, request, &pod, &container, &query).await,
        Route::Attach(pod, container) => attach(deps, request, &pod, &container, &query).await,
        Route::PortForward(pod) => port_forward(deps, request, &pod, &query).await,
        Route::Run(pod, container) => run::serve(deps, request, &pod, &container, query).await,
        Route::Checkpoint(pod, container) => checkpoint::serve(deps, &pod, &container, &query).await,
        Route::ListVolumes if flag(&query, &["check"]) => local_volumes::check_and_list(deps).await,
        Route::ListVolumes => local_volumes::list(deps, flag(&query, &["usage"])).await,
        Route::CreateVolume(name) => {
            let size = get(&query, "size").and_then(|size| size.parse().ok());
            local_volumes::create(deps, name, size, get(&query, "nodePath")).await
        }
        Route::DeleteVolume(name) => local_volumes::delete(deps, name, get(&query, "volume")).await,
        Route::RestoreVolume(name) => local_volumes::restore(deps, name).await,
        Route::EraseDeletedVolume(name) => local_volumes::erase(deps, name).await,
        Route::Evidence => past_usage::serve(deps, request.uri().query().unwrap_or_default()).await,
        Route::NeighbourTables => neighbour_tables::serve().await,
        Route::CopyVolumes => volume_copies::serve(deps, request),
        Route::LoadedImages => match config.image_source.clone() {
            Some(source) => Ok(source.serve(request).await.map(full)),
            None => Err(refuse(StatusCode::NOT_FOUND, "404 page not found\n")),
        },
        Route::WrongMethod => Err(refuse(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed")),
        Route::NotFound => Err(refuse(StatusCode::NOT_FOUND, "404 page not found\n")),
    }
}

/// A handler's result: the response, or an error response. The error response is boxed, because it is rare and large.
type Answer = Result<Response<Body>, Box<Response<Body>>>;

fn refuse(status: StatusCode, message: impl Into<String>) -> Box<Response<Body>> {
    Box::new(text(status, message))
}

fn failed(error: impl std::fmt::Display) -> Box<Response<Body>> {
    refuse(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

fn find_pod(deps: &Dependencies, pod: &PodName) -> Result<Arc<PodHandle>, Box<Response<Body>>> {
    let PodName { namespace, name, uid } = pod;
    let found = deps.pods.find(namespace, name);
    found
        .filter(|found| uid.as_ref().is_none_or(|uid| *uid == found.uid))
        .ok_or_else(|| refuse(StatusCode::NOT_FOUND, format!("pod \"{name}_{namespace}\" does not exist")))
}

/// The runtime's ID of a pod's running container. The error is a 404 response if the container is not running.
fn running(deps: &Dependencies, pod: &PodName, container: &str) -> Result<String, Box<Response<Body>>> {
    let handle = find_pod(deps, pod)?;
    let observed = handle.observed();
    match observed.newest(container).filter(|i| i.running()) {
        Some(instance) => Ok(instance.id.clone()),
        None => Err(refuse(StatusCode::NOT_FOUND, format!("container not found (\"{container}\")"))),
    }
}

/// The PodList that `/pods` serves: this node's pods, each with the kubelet's latest status.
fn pod_list(deps: &Dependencies) -> Value {
    let mut items = Vec::new();
    for handle in deps.pods.list() {
        let Ok(mut pod) = handle.encoded().to_value() else { continue };
        if let Some(status) = handle.status() {
            pod["status"] = (*status).clone();
        }
        items.push(pod);
    }
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
}

/// The KubeletConfiguration that `/configz` serves.
fn configz(deps: &Dependencies) -> Value {
    let c = &deps.config;
    let mut settings = json!({
        "kind": "KubeletConfiguration",
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "enableServer": c.serve,
        "staticPodPath": c.manifest_path,
        "address": c.address,
        "port": c.port,
        "clusterDomain": c.cluster_domain,
        "clusterDNS": c.cluster_dns,
        "nodeStatusUpdateFrequency": "10s",
        "nodeStatusReportFrequency": apimachinery::duration::format(c.node_status_report_frequency),
        "nodeLeaseDurationSeconds": c.node_lease_duration_seconds,
        "podPidsLimit": c.pod_pids_limit.unwrap_or(-1),
        "podsPerCore": c.pods_per_core,
        "protectKernelDefaults": c.protect_kernel_defaults,
        "failSwapOn": c.fail_swap_on,
        "seccompDefault": c.seccomp_default,
        "allowedUnsafeSysctls": c.allowed_unsafe_sysctls,
        "enableDebuggingHandlers": c.enable_debugging_handlers,
        "tlsMinVersion": match c.tls_min_version {
            TlsVersion::Tls12 => "VersionTLS12",
            TlsVersion::Tls13 => "VersionTLS13",
        },
        "authorization": {"mode": match c.authorization {
            Authorization::Webhook { .. } => "Webhook",
            Authorization::AlwaysAllow => "AlwaysAllow",
        }},
        "cgroupDriver": if c.systemd_cgroup { "systemd" } else { "cgroupfs" },
        "cgroupsPerQOS": true,
        "maxPods": c.max_pods,
        "resolvConf": c.resolv_conf,
        "registerNode": c.register_node,
        "runtimeRequestTimeout": apimachinery::duration::format(c.runtime_request_timeout),
        "serializeImagePulls": c.serialize_image_pulls,
        "evictionHard": c.eviction_hard,
        "evictionSoft": c.eviction.soft,
        "evictionSoftGracePeriod": c.eviction.soft_grace_period,
        "evictionMinimumReclaim": c.eviction.minimum_reclaim,
        "evictionMaxPodGracePeriod": c.eviction.pod_grace_max,
        "evictionPressureTransitionPeriod": apimachinery::duration::format(c.eviction.transition),
        "systemReserved": c.system_reserved,
        "kubeReserved": c.kube_reserved,
        "containerLogMaxSize": c.container_log_max_size.to_string(),
        "containerLogMaxFiles": c.container_log_max_files,
        "imageGCHighThresholdPercent": c.image_gc_high_percent,
        "imageGCLowThresholdPercent": c.image_gc_low_percent,
        "containerRuntimeEndpoint": format!("unix://{}", deps.cri.socket().display()),
    });

    // These fields are added separately, because `json!` recurses once for each member and would hit the limit.
    for (name, value) in [
        ("enableSystemLogHandler", json!(c.enable_system_log_handler)),
        ("enableSystemLogQuery", json!(c.enable_system_log_query)),
        ("readOnlyPort", json!(c.read_only_port.unwrap_or(0))),
        ("streamingConnectionIdleTimeout", json!(apimachinery::duration::format(c.streaming_idle_timeout))),
        ("tlsCipherSuites", json!(c.tls_cipher_suites)),
        ("tlsCertFile", json!(c.tls.as_ref().map(|(certificate, _)| certificate))),
        ("tlsPrivateKeyFile", json!(c.tls.as_ref().map(|(_, key)| key))),
        ("rotateCertificates", json!(c.rotate_certificates)),
        ("serverTLSBootstrap", json!(c.server_tls_bootstrap)),
        (
            "authentication",
            json!({"anonymous": {"enabled": c.anonymous_auth}, "webhook": {"enabled": c.authenticate_tokens},
                "x509": {"clientCAFile": c.client_ca_file}}),
        ),
    ] {
        settings[name] = value;
    }
    for (name, value) in crate::config::alignment::fields(&c.alignment) {
        settings[name] = value;
    }
    json!({"kubeletconfig": settings})
}

/// Streams a container's log, as for `kubectl logs`.
fn container_logs(deps: &Arc<Dependencies>, pod: &PodName, container: &str, query: &Query) -> Answer {
    let handle = find_pod(deps, pod)?;
    let PodName { namespace, name: pod, .. } = pod;
    let previous = flag(query, &["previous"]) && get(query, "previous").is_some();
    let known = handle.decode().is_some_and(|p| crate::model::spec::find(&p, container).is_some());
    if !known {
        let message = format!("container {container:?} not found in pod \"{pod}_{namespace}\"");
        return Err(refuse(StatusCode::NOT_FOUND, message));
    }

    let Some(instance) = &handle.logged_instance(container, previous) else {
        let message = if previous {
            format!("previous terminated container {container:?} in pod \"{pod}\" not found")
        } else {
            let reason = waiting_reason(&handle, container).unwrap_or_else(|| "ContainerCreating".into());
            format!("container {container:?} in pod {pod:?} is waiting to start: {reason}")
        };
        return Err(refuse(StatusCode::BAD_REQUEST, message));
    };
    if !std::path::Path::new(&instance.log_path).exists() && instance.exited() {
        let message =
            format!("unable to retrieve container logs for {}://{}", deps.runtime.name, instance.id);
        return Err(refuse(StatusCode::BAD_REQUEST, message));
    }

    let options = log_options::read(query, Timestamp::now())
        .map_err(|error| refuse(error.status(), error.to_string()))?;
    let options = logs::Options { first_output_timeout: first_output_timeout(instance), ..options };

    let (sink, source) = mpsc::channel(4);
    let (handle, id) = (handle.clone(), instance.id.clone());
    let is_running = move || handle.observed().by_id(&id).is_some_and(|instance| instance.running());
    let path = std::path::PathBuf::from(&instance.log_path);
    let stop = deps.tasks.shutdown.clone();
    deps.tasks.spawn(async move {
        tokio::select! {
            _ = stop.cancelled() => {}
            _ = Box::pin(logs::send(path, options, is_running, sink)) => {}
        }
    });

    let stream = tokio_stream::wrappers::ReceiverStream::new(source);
    let frames = futures::StreamExt::map(stream, |part| part.map(Frame::data));
    let mut response = Response::new(BodyExt::boxed(StreamBody::new(frames)));
    response.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static("text/plain"));
    Ok(response)
}

/// How long a log request waits for the first output of a container that has just started. It is the rest of the first
/// 500 ms after the container's start, and zero afterwards.
fn first_output_timeout(instance: &crate::model::observed::Instance) -> Duration {
    const WAIT_AFTER_START: SignedDuration = SignedDuration::from_millis(500);
    let remaining = WAIT_AFTER_START
        - Timestamp::now().duration_since(crate::model::observed::timestamp(instance.started_at));
    Duration::try_from(remaining.min(WAIT_AFTER_START)).unwrap_or_default()
}

/// The waiting reason in a container's status.
fn waiting_reason(handle: &PodHandle, container: &str) -> Option<String> {
    handle.container_status(container)?["state"]["waiting"]["reason"].as_str().map(str::to_owned)
}

/// The command of an exec request and its arguments, from the repeated `command` parameter.
fn commands(query: &Query) -> Vec<String> {
    query.iter().filter(|(k, _)| k == "command").map(|(_, v)| v.clone()).collect()
}

/// The streams that an exec or attach request asks for.
fn streams(query: &Query) -> Streams {
    let has = |names: [&str; 2]| names.iter().any(|n| get(query, n).is_some_and(|v| v == "1" || v == "true"));
    Streams {
        stdin: has(["input", "stdin"]),
        stdout: has(["output", "stdout"]),
        stderr: has(["error", "stderr"]),
        tty: has(["tty", "tty"]),
    }
}

async fn exec(
    deps: &Dependencies,
    request: Request<Incoming>,
    pod: &PodName,
    container: &str,
    query: &Query,
) -> Answer {
    let (streams, id) = (streams(query), running(deps, pod, container)?);
    let requested = ExecRequest {
        container_id: id,
        cmd: commands(query),
        tty: streams.tty,
        stdin: streams.stdin,
        stdout: streams.stdout,
        stderr: streams.stderr && !streams.tty,
    };
    let url = deps.cri.exec(requested).await.map_err(failed)?;
    Ok(streaming::connect(deps, request, &url, Session::Command(streams)).await)
}

async fn attach(
    deps: &Dependencies,
    request: Request<Incoming>,
    pod: &PodName,
    container: &str,
    query: &Query,
) -> Answer {
    let (mut streams, id) = (streams(query), running(deps, pod, container)?);
    // The TTY setting was fixed when the container was created.
    let pod = find_pod(deps, pod)?.decode();
    if let Some((_, c)) = pod.as_ref().and_then(|p| crate::model::spec::find(p, container)) {
        streams.tty = c.tty.unwrap_or(false);
    }
    let requested = AttachRequest {
        container_id: id,
        stdin: streams.stdin,
        tty: streams.tty,
        stdout: streams.stdout,
        stderr: streams.stderr && !streams.tty,
    };
    let url = deps.cri.attach(requested).await.map_err(failed)?;
    Ok(streaming::connect(deps, request, &url, Session::Command(streams)).await)
}

async fn port_forward(
    deps: &Dependencies,
    request: Request<Incoming>,
    pod: &PodName,
    query: &Query,
) -> Answer {
    let Some(sandbox) = find_pod(deps, pod)?.observed().current().map(|s| s.id.clone()) else {
        let message = format!("sandbox of pod \"{}_{}\" does not run", pod.name, pod.namespace);
        return Err(refuse(StatusCode::NOT_FOUND, message));
    };
    let ports = query
        .iter()
        .filter(|(k, _)| k == "port" || k == "ports")
        .flat_map(|(_, v)| v.split(','))
        .filter_map(|p| p.parse().ok())
        .collect();
    let requested = PortForwardRequest { pod_sandbox_id: sandbox, port: ports };
    let url = deps.cri.port_forward(requested).await.map_err(failed)?;
    Ok(streaming::connect(deps, request, &url, Session::PortForward).await)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_taken_port_is_reported_with_its_remedy() {
        let other_program = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = other_program.local_addr().unwrap();

        let error = super::listen_on(address).unwrap_err().to_string();
        assert!(error.contains(&format!("ss -ltnp sport = {}", address.port())), "{error}");
    }
}
