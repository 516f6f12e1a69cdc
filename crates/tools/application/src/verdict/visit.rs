//! Requests one page from a pod, also if the pod is not ready, and without a verdict on it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::JsonApi;
use http::header::RETRY_AFTER;

use super::pages::{Head, Transport, browse};
use super::ports::{Port, Reply};
use super::requests::PodPort;
use crate::browser::Url;

const TIMEOUT: Duration = Duration::from_secs(2);

/// A front page of one pod.
#[derive(Clone, Debug)]
pub(crate) struct PodPage {
    pub namespace: String,
    pub pod: String,
    pub number: u16,
    pub url: Url,
}

/// What a pod has answered to a request for its front page.
pub(crate) struct Visit {
    /// The URL that has given the last status. `None` without a status.
    pub ends_at: Option<Url>,
    /// Whether the answer is a server error with the header `Retry-After`.
    pub asks_to_retry: bool,
}

impl PodPage {
    /// Returns the page of a port. `None` if the port is not known to answer in plain HTTP.
    pub fn of(port: &Port) -> Option<PodPage> {
        let url = Url::parse(port.url.as_ref().filter(|_| port.reply.is_http() && !port.speaks_tls())?)?;
        Some(PodPage {
            namespace: port.workload.namespace.clone(),
            pod: port.pod.clone(),
            number: port.number,
            url,
        })
    }

    /// Requests the page, and follows its redirects on the same host.
    pub async fn visit(&self, api: &JsonApi) -> Visit {
        let visitor = Visitor { api, page: self, asks_to_retry: AtomicBool::new(false) };
        let page = browse(&visitor, &self.url, TIMEOUT).await;

        let last = page.redirected_to.unwrap_or_else(|| self.url.clone());
        Visit {
            ends_at: matches!(page.reply, Reply::Status(_)).then_some(last),
            asks_to_retry: visitor.asks_to_retry.into_inner(),
        }
    }
}

struct Visitor<'a> {
    api: &'a JsonApi,
    page: &'a PodPage,
    asks_to_retry: AtomicBool,
}

impl Transport for Visitor<'_> {
    fn leads_to(&self, url: &Url) -> bool {
        url.host == self.page.url.host && url.port == self.page.url.port
    }

    async fn get(&self, url: &Url, cookie: &str, _: Duration) -> Result<Head, Reply> {
        let PodPage { namespace, pod, number, .. } = self.page;
        let head =
            PodPort { api: self.api, namespace, pod, number: *number }.get(url, cookie, TIMEOUT).await?;

        self.asks_to_retry
            .store(head.status >= 500 && head.headers.contains_key(RETRY_AFTER), Ordering::Relaxed);
        Ok(head)
    }
}
