//! Requests the front page of each application, because a ready pod may still answer every request with an error.
//!
//! The request goes through the API server's port forwarding, as the user. So it works from any machine, and reaches
//! nothing but the application's own pod.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::addresses::AddressKind;
use crate::listing::Listing;
use crate::model::Application;
use crate::object_ref::ObjectRef;
use crate::objects::Objects;
use crate::workload::{Readiness, Workload};

const PARALLEL_REQUESTS: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pages that have not been requested by then stay unchecked.
const ALL_REQUESTS_TIMEOUT: Duration = Duration::from_secs(20);
/// The beginning of an answer, up to the end of its status code.
const STATUS_LINE: &str = "HTTP/1.1 200";

/// The request for one port of one workload, and its outcome.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FrontPage {
    pub workload: ObjectRef,
    pub pod: String,
    /// The container's.
    pub port: u16,
    pub url: String,
    /// Whether an Ingress or a route leads there. For a published port, HTTP is only a guess.
    pub is_routed: bool,
    /// False if the port could not be forwarded, as for a user without that permission.
    pub was_requested: bool,
    /// The status code, or `None` without an answer in HTTP.
    pub status: Option<u16>,
}

/// Requests the front pages of the `listing`, which was derived from the `objects`. The applications' logs show
/// the `user_agent`.
pub async fn request(
    cluster: &kube::Client,
    objects: &Objects,
    listing: &Listing,
    user_agent: &str,
) -> Vec<FrontPage> {
    let mut pages = front_pages(objects, listing);
    let mut requests = Vec::new();
    for page in &mut pages {
        requests.push(answer(cluster, page, user_agent));
    }

    let answers = stream::iter(requests).buffer_unordered(PARALLEL_REQUESTS);
    answers.take_until(tokio::time::sleep(ALL_REQUESTS_TIMEOUT)).count().await;
    pages
}

/// The links whose pages are requested, each with its kind, its ready workload and the container's port.
pub fn links(application: &Application) -> impl Iterator<Item = (&str, AddressKind, &Workload, u16)> {
    let is_serving = |workload: &&Workload| {
        workload.readiness == Readiness::Ready && workload.ready_pods > 0 && !workload.pods.is_empty()
    };

    application.addresses.iter().filter_map(move |address| {
        let mut serving = application.workloads.iter().filter(is_serving);
        let workload = serving.find(|workload| address.workload.as_ref() == Some(&workload.object))?;
        Some((address.url.as_deref()?, address.kind, workload, u16::try_from(address.target_port?).ok()?))
    })
}

/// The first link to each port of each workload, with one of its running pods.
fn front_pages(objects: &Objects, listing: &Listing) -> Vec<FrontPage> {
    let is_running = |pod: &&Pod| {
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        phase == Some("Running") && pod.metadata.deletion_timestamp.is_none()
    };
    let running: HashSet<ObjectRef> =
        objects.pods.iter().filter(is_running).map(|pod| ObjectRef::of("Pod", &pod.metadata)).collect();

    let mut pages = BTreeMap::new();
    for (url, kind, workload, port) in listing.applications.iter().flat_map(links) {
        let mut pods = workload.pods.iter().map(|pod| ObjectRef::new("Pod", &workload.object.namespace, pod));
        let Some(pod) = pods.find(|pod| running.contains(pod)) else { continue };

        pages.entry((workload.object.clone(), port)).or_insert(FrontPage {
            workload: workload.object.clone(),
            pod: pod.name,
            port,
            url: url.to_owned(),
            is_routed: matches!(kind, AddressKind::Ingress | AddressKind::Route),
            was_requested: false,
            status: None,
        });
    }
    pages.into_values().collect()
}

async fn answer(cluster: &kube::Client, page: &mut FrontPage, user_agent: &str) {
    let pods = kube::Api::<Pod>::namespaced(cluster.clone(), &page.workload.namespace);
    let ports = [page.port];
    let forwarding = tokio::time::timeout(REQUEST_TIMEOUT, pods.portforward(&page.pod, &ports)).await;
    let Ok(Ok(forwarder)) = forwarding else { return };

    let mut tunnel = Tunnel(forwarder);
    let Some(stream) = tunnel.0.take_stream(page.port) else { return };
    let status = status_of(stream, &page.url, user_agent);
    page.status = tokio::time::timeout(REQUEST_TIMEOUT, status).await.ok().flatten();
    page.was_requested = true;
    tracing::debug!(url = page.url, pod = page.pod, status = page.status, "requested a front page");
}

async fn status_of(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    url: &str,
    user_agent: &str,
) -> Option<u16> {
    let url: http::Uri = url.parse().ok()?;
    let request = format!(
        "GET {} HTTP/1.1\r\nHost: {}\r\nUser-Agent: {user_agent}\r\nConnection: close\r\n\r\n",
        url.path(),
        url.authority()?
    );
    stream.write_all(request.as_bytes()).await.ok()?;

    let mut beginning = [0; STATUS_LINE.len()];
    stream.read_exact(&mut beginning).await.ok()?;
    str::from_utf8(&beginning).ok()?.strip_prefix("HTTP/")?.split(' ').nth(1)?.parse().ok()
}

/// Ends the forwarding when the request ends or is given up.
struct Tunnel(kube::api::Portforwarder);

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_web_ports_of_ready_pods_are_requested_and_each_once() {
        let pod = |name: &str, is_ready: &str| {
            let port = |container: u16, host: u16| json!({"containerPort": container, "hostPort": host});
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "a", "name": name},
                "spec": {"containers": [{"name": "a", "ports": [port(80, 8080), port(80, 8081), port(5432, 5432)]}]},
                "status": {"phase": "Running", "hostIP": "192.0.2.2", "conditions": [{"type": "Ready", "status": is_ready}]}})
        };

        let objects = Objects::from_values(&[pod("web", "True"), pod("starting", "False")]);
        let pages = front_pages(&objects, &crate::derive(&objects));
        let requests =
            Vec::from_iter(pages.iter().map(|page| (page.pod.as_str(), page.port, page.url.as_str())));
        assert_eq!(requests, [("web", 80, "http://192.0.2.2:8080/")]);
    }
}
