//! Sends all requests whose replies the checks need. The requests change no object. They go to the API server with the
//! caller's credentials, except for the requests of `browser` and the reading of host files.

use std::collections::BTreeSet;
use std::time::Duration;

use application::items::{self, Thinning};
use application::verdict::{Observation, Unfinished, pod_report};
use client::path::{checked, query_value, segment};
use client::{ApiError, JsonApi, Resource};
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::api::AttachParams;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::answer::{AbsentNodes, Error};
use crate::browser;
use crate::facts::{Facts, PodName, Reply, Request};
use crate::json::{Json, Read};
use crate::kinds::{EVENT, Kind, POD};
use crate::settled::is_settled;
use crate::table::{Row, Table};

/// How many requests are in flight at once.
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// The timeout of a request that reads API objects.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a probe of a pod or kubelet. It is longer than the own timeout of the commands that test a
/// connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a port-forward that sends nothing waits for a refusal. A refusal on loopback is immediate, so a connection
/// that lasts this long was accepted.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How many bytes are read from each output stream of a command in a container.
const OUTPUT_MAX: u64 = 4 << 20;
/// How many lines are read from the end of a container's log.
const LOG_LINES: usize = 40;

/// The inputs that decide which objects of a list are settled (have visibly reached their goal), and which settled pods
/// are left out of the list.
struct ListFilter {
    absent: AbsentNodes,
    now: Timestamp,
    /// From this many pods of a list on, a settled pod is left out if an equivalent pod has been kept.
    thinning_start: usize,
}

/// Calls `check`, fetches the facts that it lacked into `facts`, and repeats until `check` returns a result.
pub async fn until_known<T>(
    client: &kube::Client,
    facts: &mut Facts,
    mut check: impl FnMut(&Facts) -> Option<T>,
) -> Result<T, Error> {
    loop {
        if let Some(result) = check(facts) {
            return Ok(result);
        }
        if facts.forget_if_asked() {
            tokio::task::yield_now().await;
            continue;
        }

        let filter = ListFilter {
            absent: facts.absent.clone(),
            now: facts.now,
            thinning_start: facts.bounds.thinning_start,
        };
        let wanted: Vec<_> =
            facts.take_wanted().into_iter().map(|request| send(client.clone(), request, &filter)).collect();
        if wanted.is_empty() {
            return Err(Error::Question("a check waits for nothing; this is a bug in Isopod".into()));
        }

        let mut replies = futures::stream::iter(wanted).buffer_unordered(CONCURRENT_REQUESTS_MAX);
        while let Some(reply) = replies.next().await {
            let (request, reply) = reply?;
            facts.learn(request, reply);
        }
    }
}

/// Sends one request, and returns it with its reply. Most failures become a reply. Only a read of API objects returns
/// an error: if the credentials are rejected, or if it fails without a refusal from the API server.
async fn send(
    client: kube::Client,
    request: Request,
    filter: &ListFilter,
) -> Result<(Request, Reply), Error> {
    let api = JsonApi::new(client.clone());
    let is_read = matches!(
        request,
        Request::Get(_)
            | Request::List { .. }
            | Request::PodsOn(_)
            | Request::Events { .. }
            | Request::Applications(_)
            | Request::Verdicts(_)
            | Request::Unfinished
            | Request::Changes(..)
    );

    let sending = async {
        match &request {
            Request::Files(_) | Request::Lookup(_) | Request::Source(_) | Request::Visit(_)
                if application::vantage::is_api_only() =>
            {
                Ok(Reply::Forbidden)
            }
            Request::Get(path) => api.get(path).await.map(Reply::Object),
            Request::List { resource, namespace, metadata_only } => {
                let api = if *metadata_only { api.listing_metadata() } else { api.clone() };
                list(&api, resource, namespace.as_deref(), filter).await
            }
            Request::PodsOn(node) => {
                let selector = query_value(&format!("spec.nodeName={node}"));
                let pods =
                    api.list(&format!("{}?fieldSelector={selector}", POD.resource().path(None))).await?;
                Ok(Reply::List(Table::of_values(POD.version, POD.name, pods).into()))
            }
            Request::Events { namespace, uids } => events(&api, namespace, uids).await,
            Request::Applications(namespace) => {
                Box::pin(application::list(&api, namespace.as_deref())).await.map(Reply::Applications)
            }
            Request::Verdicts(scope) => {
                // Hiding its type keeps the proof that callers are `Send` within the compiler's recursion limit.
                Ok(Reply::Verdicts(Observation::make(&api, scope).boxed().await?.into()))
            }
            Request::Unfinished => Unfinished::read(&api).await.map(Reply::Unfinished),
            Request::Changes(namespace, name) => changes(&api, namespace, name).boxed().await,
            Request::Files(mounted) => Ok(files(mounted.clone()).await),
            Request::Log(pod, container, previous) => log(&api, pod, container, *previous).await,
            Request::Report(pod, container, query) => {
                Ok(pod_report(&api, (&pod.0, &pod.1), container, query)
                    .await?
                    .map_or(Reply::Missing, Reply::Report))
            }
            Request::Exec(pod, container, command) => exec(&client, pod, container, command).await,
            Request::Forward(pod, port, text) => forward(&client, pod, *port, text).await,
            Request::Kubelet(node) => kubelet(&api, node).await,
            Request::Lookup(host) => Ok(Reply::Lookup(browser::lookup(host).await)),
            Request::Source(address) => Ok(browser::source(*address).map_or(Reply::Missing, Reply::Source)),
            Request::Visit(visit) => Ok(Reply::Visit(Box::new(browser::get(visit).await))),
            Request::Proxy(pod, port) => proxy(&client, pod, *port).await,
        }
    };

    let reply = match timeout(if is_read { READ_TIMEOUT } else { PROBE_TIMEOUT * 2 }, sending).await {
        Err(_) => Reply::Failed("the API server did not answer in time".into()),
        Ok(Ok(reply)) => reply,
        Ok(Err(ApiError::Refused { code, message })) if code != 401 => match code {
            403 => Reply::Forbidden,
            404 if is_read => Reply::Missing,
            _ => Reply::Failed(message),
        },
        Ok(Err(error)) if is_read => return Err(Error::Api(error)),
        Ok(Err(error)) => Reply::Failed(error.to_string()),
    };
    Ok((request, reply))
}

/// Fetches the list of changes of the application `name`, as `isopod undo` builds it.
async fn changes(api: &JsonApi, namespace: &str, name: &str) -> Result<Reply, ApiError> {
    let listing = application::list(api, Some(namespace)).await?;
    let Ok(application) = listing.find(name) else { return Ok(Reply::Missing) };

    let changes = ::changes::of(api.kube().clone(), application.clone()).await;
    Ok(changes.map_or_else(|error| Reply::Failed(error.to_string()), Reply::Changes))
}

/// Reads when the files of a host path were modified. A file system can hang, so this runs on a thread that the program
/// can abandon.
async fn files(mounted: crate::host_files::Mounted) -> Reply {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(mounted.read()));
    receiver.await.map_or(Reply::Missing, Reply::Files)
}

/// Lists a resource in `namespace`, or with `None` in all namespaces. For kinds with many objects, marks the settled
/// objects (those that have visibly reached their goal), and leaves out redundant settled pods.
async fn list(
    api: &JsonApi,
    resource: &Resource,
    namespace: Option<&str>,
    filter: &ListFilter,
) -> Result<Reply, ApiError> {
    namespace.map(segment).transpose()?;
    let path = resource.path(namespace);
    // Neither the items of a list nor a list of metadata name the objects' own kind.
    let builtin = apimachinery::resources::find(&resource.group, &resource.version, &resource.plural);
    let kind =
        Kind::new(&resource.group, &resource.version, &resource.plural, builtin.map_or("", |info| info.kind));
    if !kind.is_numerous() {
        return Ok(Reply::List(
            Table::of_values(&resource.api_version(), kind.name, api.list(&path).await?).into(),
        ));
    }

    let (mut rows, mut left_out) = (Vec::new(), 0);
    let mut thinning = Thinning::starting_at(filter.thinning_start);
    items::each(api, &path, &mut |item| {
        let is_settled = is_settled(kind.name, &item.summary, &filter.absent, filter.now);
        if is_settled && kind == POD && thinning.twin_of(&item.summary, rows.len()).is_some() {
            left_out += 1;
        } else {
            rows.push(Row::new(&item, is_settled));
        }
        Ok(())
    })
    .await?;

    let mut table = Table::new(&resource.api_version(), kind.name, rows);
    table.left_out = left_out;
    Ok(Reply::List(table.into()))
}

/// Fetches the events in `namespace` that are about the objects with these `uids`.
async fn events(api: &JsonApi, namespace: &str, uids: &BTreeSet<String>) -> Result<Reply, ApiError> {
    let mut path = EVENT.resource().path(Some(checked(namespace)?));
    if let Some(uid) = uids.first().filter(|_| uids.len() == 1) {
        path = format!("{path}?fieldSelector={}", query_value(&format!("involvedObject.uid={uid}")));
    }

    let mut events = Vec::new();
    items::each(api, &path, &mut |item| {
        if uids.contains(&*item.summary.involved_object.uid) {
            events.push(apimachinery::object::read(&item.compact_json()).map_err(ApiError::Malformed)?);
        }
        Ok(())
    })
    .await?;
    Ok(Reply::Events(events))
}

fn pod_path((namespace, name): &PodName) -> kube::Result<String> {
    Resource::of::<Pod>().object_path(Some(namespace), name)
}

/// Fetches the last lines of a container's log; with `previous`, the log of the container's previous run.
async fn log(api: &JsonApi, pod: &PodName, container: &str, previous: bool) -> Result<Reply, ApiError> {
    let query = format!("container={}&previous={previous}&tailLines={LOG_LINES}", query_value(container));
    let path = format!("{}/log?{query}&timestamps=true&limitBytes=262144", pod_path(pod)?);
    Ok(Reply::Output(true, api.text(&path).await?))
}

/// Reads an output stream of a command as text, up to [`OUTPUT_MAX`] bytes. `None` gives an empty text.
async fn read_output(stream: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = vec![];
    if let Some(stream) = stream {
        // If reading fails, the bytes read so far are the output.
        let _ = stream.take(OUTPUT_MAX).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Runs `command` in a container. The reply has its output and whether it succeeded, or is `Missing` if the container
/// lacks the program.
async fn exec(
    client: &kube::Client,
    pod: &PodName,
    container: &str,
    command: &[String],
) -> Result<Reply, ApiError> {
    let pods: kube::Api<Pod> = kube::Api::namespaced(client.clone(), checked(&pod.0)?);
    let options = AttachParams::default().container(container);
    let mut process = pods.exec(&pod.1, command.to_vec(), &options).await?;

    let (output, errors, status) =
        (read_output(process.stdout()), read_output(process.stderr()), process.take_status());
    let running = async {
        let (output, errors) = tokio::join!(output, errors);
        (output + &errors, if let Some(status) = status { status.await } else { None })
    };
    let outcome = timeout(PROBE_TIMEOUT, running).await;
    process.abort();
    let Ok((output, status)) = outcome else { return Ok(Reply::TimedOut) };

    let status = status.unwrap_or_default();
    let message = status.message.unwrap_or_default();
    let is_missing = |text: &str| {
        text.contains("executable file not found") || text.contains("exec") && text.contains("no such file")
    };
    Ok(match (status.status.as_deref(), status.reason.as_deref()) {
        (Some("Success"), _) => Reply::Output(true, output),
        _ if is_missing(&message) || is_missing(&output) => Reply::Missing,
        (_, Some("NonZeroExitCode")) => Reply::Output(false, output),
        _ => Reply::Failed(message),
    })
}

/// Connects to a pod's `port` by port-forward, sends `text` if there is any, and returns the beginning of the answer.
async fn forward(client: &kube::Client, pod: &PodName, port: u16, text: &str) -> Result<Reply, ApiError> {
    let pods: kube::Api<Pod> = kube::Api::namespaced(client.clone(), checked(&pod.0)?);
    let mut tunnel = pods.portforward(&pod.1, &[port]).await?;
    let (Some(mut stream), Some(error)) = (tunnel.take_stream(port), tunnel.take_error(port)) else {
        return Ok(Reply::Failed("the tunnel has no stream".into()));
    };

    let talking = async {
        let mut answer = [0; 256];
        // A failed write shows as the tunnel's error.
        let _ = stream.write_all(text.as_bytes()).await;
        match stream.read(&mut answer).await {
            Ok(length @ 1..) => Reply::Output(true, String::from_utf8_lossy(&answer[..length]).into_owned()),
            _ => std::future::pending().await,
        }
    };

    let reply = tokio::select! {
        biased;
        reply = talking => reply,
        error = error => match error {
            Some(error) if error.contains("connection refused") => Reply::Refused,
            Some(error) => Reply::Failed(error),
            None => Reply::Failed("the connection ended without an answer".into()),
        },
        () = tokio::time::sleep(if text.is_empty() { REFUSAL_TIMEOUT } else { PROBE_TIMEOUT }) => Reply::TimedOut,
    };
    tunnel.abort();
    Ok(reply)
}

/// Asks for the `/healthz` of a node's kubelet through the API server. `Reply::Output` says whether the API server
/// reached the kubelet, and if not, has the error.
async fn kubelet(api: &JsonApi, node: &str) -> Result<Reply, ApiError> {
    let path = format!("/api/v1/nodes/{}/proxy/healthz", segment(node)?);
    match api.with_timeout(PROBE_TIMEOUT).text(&path).await {
        Err(ApiError::TimedOut(_)) => Ok(Reply::TimedOut),
        Err(ApiError::Refused { code: 401 | 503, message }) => Ok(Reply::Output(false, message)),
        answer => Ok(Reply::Output(true, answer?)),
    }
}

/// Sends a GET to a pod's `port` through the API server's proxy. Any HTTP response from the pod, even an error, counts
/// as success.
async fn proxy(client: &kube::Client, pod: &PodName, port: u16) -> Result<Reply, ApiError> {
    let request =
        http::Request::get(format!("{}:{port}/proxy/", pod_path(pod)?)).header(http::header::ACCEPT, "*/*");
    let request = request.body(kube::client::Body::empty()).map_err(kube::Error::HttpError)?;
    let Ok(response) = timeout(PROBE_TIMEOUT, client.send(request)).await else { return Ok(Reply::TimedOut) };
    let response = response?;

    let code = response.status().as_u16();
    if code < 400 {
        return Ok(Reply::Output(true, String::new()));
    }

    let status: Value =
        serde_json::from_slice(&response.into_body().collect_bytes().await?).unwrap_or_default();
    let message = status.text("message");
    Ok(match code {
        // Anything but the API server's own errors comes from the pod.
        _ if status.kind() != "Status" => Reply::Output(true, String::new()),
        403 => Reply::Forbidden,
        _ if message.contains("dial tcp") && message.to_lowercase().contains("refused") => Reply::Refused,
        _ => Reply::Failed(message.to_owned()),
    })
}
