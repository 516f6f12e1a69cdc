//! Events sent to a webhook, as an EventList of `audit.k8s.io/v1`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;

use super::event::Event;
use super::options::Options;
use crate::outbound::{Backoff, Failure, Service};

/// Where events are sent.
#[derive(Clone, Debug)]
pub struct WebhookConfig {
    /// A kubeconfig.
    pub file: PathBuf,
    /// The delay before a batch's first retry.
    pub initial_backoff: Duration,
    pub options: Options,
}

impl WebhookConfig {
    /// The webhook that a kubeconfig names, with upstream's defaults.
    pub fn new(file: PathBuf) -> WebhookConfig {
        WebhookConfig { file, initial_backoff: Duration::from_secs(10), options: Options::webhook() }
    }
}

pub struct Webhook {
    service: Service,
    backoff: Backoff,
}

impl Webhook {
    pub async fn new(config: &WebhookConfig) -> anyhow::Result<Webhook> {
        let service = Service::from_kubeconfig(&config.file).await.context("initializing audit webhook")?;
        Ok(Webhook { service, backoff: Backoff { initial: config.initial_backoff, ..Backoff::default() } })
    }

    /// Sends events, with retries. Every error is treated as transient.
    pub async fn send(&self, events: &[Event]) -> Result<(), Failure> {
        let mut body =
            br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#.to_vec();
        for (i, event) in events.iter().enumerate() {
            if i > 0 {
                body.push(b',');
            }
            body.extend_from_slice(&event.json);
        }
        body.extend_from_slice(b"]}");
        let body = bytes::Bytes::from(body);
        self.backoff.retry_if(|| self.service.deliver(body.clone()), |_| true).await
    }
}
