//! All requests that answers are made from. They change no object, and all but the `browser`'s go to the API server,
//! as the caller.

use std::collections::BTreeSet;
use std::time::Duration;

use application::items::{self, Thinning};
use application::verdict::{Observation, Unfinished, pod_report};
use client::path::{query_value, segment};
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

const AT_ONCE: usize = 16;
const READ_WITHIN: Duration = Duration::from_secs(60);
/// Longer than the commands that connect wait by themselves.
const PROBE_WITHIN: Duration = Duration::from_secs(10);
/// A refusal on loopback is immediate, so a connection that lasts this long was accepted.
const REFUSED_WITHIN: Duration = Duration::from_secs(2);
const OUTPUT_MAX: u64 = 4 << 20;
const LOG_LINES: usize = 40;

/// What decides which objects of a list are settled, and which pods are left out.
struct Sieve {
    absent: AbsentNodes,
    now: Timestamp,
    thinning_start: usize,
}

/// Runs `check`, and gets what it wants, until it has a result.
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

        let sieve = Sieve {
            absent: facts.absent.clone(),
            now: facts.now,
            thinning_start: facts.bounds.thinning_start,
        };
        let wanted: Vec<_> =
            facts.take_wanted().into_iter().map(|request| send(client.clone(), request, &sieve)).collect();
        if wanted.is_empty() {
            return Err(Error::Question("a check waits for nothing; this is a bug in Isopod".into()));
        }
        let mut replies = futures::stream::iter(wanted).buffer_unordered(AT_ONCE);
        while let Some(reply) = replies.next().await {
            let (request, reply) = reply?;
            facts.learn(request, reply);
        }
    }
}

async fn send(client: kube::Client, request: Request, sieve: &Sieve) -> Result<(Request, Reply), Error> {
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
            Request::Files(_) | Request::Lookup(_) | Request::Visit(_)
                if application::vantage::is_api_only() =>
            {
                Ok(Reply::Forbidden)
            }
            Request::Get(path) => api.get(path).await.map(Reply::Object),
            Request::List { resource, namespace, metadata_only } => {
                let api = if *metadata_only { api.listing_metadata() } else { api.clone() };
                list(&api, resource, namespace.as_deref(), sieve).await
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
            Request::Visit(visit) => Ok(Reply::Visit(Box::new(browser::get(visit).await))),
            Request::Proxy(pod, port) => proxy(&client, pod, *port).await,
        }
    };
    let reply = match timeout(if is_read { READ_WITHIN } else { PROBE_WITHIN * 2 }, sending).await {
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

async fn changes(api: &JsonApi, namespace: &str, name: &str) -> Result<Reply, ApiError> {
    let listing = application::list(api, Some(namespace)).await?;
    let Ok(application) = listing.find(name) else { return Ok(Reply::Missing) };

    let changes = undo::changes::of(api.kube().clone(), application.clone()).await;
    Ok(changes.map_or_else(|error| Reply::Failed(error.to_string()), Reply::Changes))
}

/// A file system can hang, so the files are read on a thread that the program can leave behind.
async fn files(mounted: crate::host_files::Mounted) -> Reply {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(mounted.read()));
    receiver.await.map_or(Reply::Missing, Reply::Files)
}

async fn list(
    api: &JsonApi,
    resource: &Resource,
    namespace: Option<&str>,
    sieve: &Sieve,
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
    let mut thinning = Thinning::starting_at(sieve.thinning_start);
    items::each(api, &path, &mut |item| {
        let is_settled = is_settled(kind.name, &item.summary, &sieve.absent, sieve.now);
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

async fn events(api: &JsonApi, namespace: &str, uids: &BTreeSet<String>) -> Result<Reply, ApiError> {
    let mut path = EVENT.resource().path(Some(&segment(namespace)?));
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

async fn log(api: &JsonApi, pod: &PodName, container: &str, previous: bool) -> Result<Reply, ApiError> {
    let query = format!("container={}&previous={previous}&tailLines={LOG_LINES}", query_value(container));
    let path = format!("{}/log?{query}&timestamps=true&limitBytes=262144", pod_path(pod)?);
    Ok(Reply::Output(true, api.text(&path).await?))
}

async fn read(stream: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = vec![];
    if let Some(stream) = stream {
        // What came before an error is the output.
        let _ = stream.take(OUTPUT_MAX).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

async fn exec(
    client: &kube::Client,
    pod: &PodName,
    container: &str,
    command: &[String],
) -> Result<Reply, ApiError> {
    let pods: kube::Api<Pod> = kube::Api::namespaced(client.clone(), &segment(&pod.0)?);
    let options = AttachParams::default().container(container);
    let mut process = pods.exec(&segment(&pod.1)?, command.to_vec(), &options).await?;
    let (output, errors, status) = (read(process.stdout()), read(process.stderr()), process.take_status());
    let running = async {
        let (output, errors) = tokio::join!(output, errors);
        (output + &errors, if let Some(status) = status { status.await } else { None })
    };
    let outcome = timeout(PROBE_WITHIN, running).await;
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

/// Sends `text`, if there is any, and returns the beginning of the answer.
async fn forward(client: &kube::Client, pod: &PodName, port: u16, text: &str) -> Result<Reply, ApiError> {
    let pods: kube::Api<Pod> = kube::Api::namespaced(client.clone(), &segment(&pod.0)?);
    let mut tunnel = pods.portforward(&segment(&pod.1)?, &[port]).await?;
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
        () = tokio::time::sleep(if text.is_empty() { REFUSED_WITHIN } else { PROBE_WITHIN }) => Reply::TimedOut,
    };
    tunnel.abort();
    Ok(reply)
}

/// The output says whether the API server reached the kubelet, and why not.
async fn kubelet(api: &JsonApi, node: &str) -> Result<Reply, ApiError> {
    let path = format!("/api/v1/nodes/{}/proxy/healthz", segment(node)?);
    match api.with_timeout(PROBE_WITHIN).text(&path).await {
        Err(ApiError::TimedOut(_)) => Ok(Reply::TimedOut),
        Err(ApiError::Refused { code: 401 | 503, message }) => Ok(Reply::Output(false, message)),
        answer => Ok(Reply::Output(true, answer?)),
    }
}

async fn proxy(client: &kube::Client, pod: &PodName, port: u16) -> Result<Reply, ApiError> {
    let request =
        http::Request::get(format!("{}:{port}/proxy/", pod_path(pod)?)).header(http::header::ACCEPT, "*/*");
    let request = request.body(kube::client::Body::empty()).map_err(kube::Error::HttpError)?;
    let Ok(response) = timeout(PROBE_WITHIN, client.send(request)).await else { return Ok(Reply::TimedOut) };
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
