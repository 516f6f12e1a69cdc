//! What ACME and the private CA share: which certificates Ingresses ask for, their Secrets, and the events about them.

pub mod wanted;

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Result;
use client::{Client, EventRecorder, EventType, Resource, reference};
use k8s_openapi::api::core::v1::{ObjectReference, Secret};
use kube::api::PostParams;
use serde_json::Value;
use tokio::time::Instant;

use self::wanted::Wanted;

/// Lets a secret arrive that is applied together with its Ingress.
pub const GATHER: Duration = Duration::from_secs(2);
/// Events expire after an hour.
const REPEAT: Duration = Duration::from_secs(30 * 60);

pub async fn is_for_cert_manager(client: &Client, wanted: &Wanted<'_>) -> Result<bool> {
    let path = Resource::new("cert-manager.io", "v1", "certificates").path(Some(wanted.namespace));
    match client.kube().request::<Value>(http::Request::get(path).body(vec![])?).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(false),
        list => {
            let list = list?;
            let mut certificates = list["items"].as_array().into_iter().flatten();
            Ok(wanted.asks_default_issuer()
                || certificates.any(|one| one["spec"]["secretName"] == wanted.secret))
        }
    }
}

/// Fails if the secret was written since it was read.
pub async fn write(client: &Client, wanted: &Wanted<'_>, secret: &Secret, dry_run: bool) -> kube::Result<()> {
    let secrets = client.namespaced::<Secret>(wanted.namespace);
    let params = PostParams { dry_run, ..PostParams::default() };
    match secret.metadata.resource_version {
        Some(_) => secrets.replace(wanted.secret, &params, secret).await.map(drop),
        None => secrets.create(&params, secret).await.map(drop),
    }
}

/// Records events on the objects that ask for a certificate.
pub struct Reporter {
    events: EventRecorder,
    /// When each message was last recorded, by the UID of its object.
    last_recorded: HashMap<(Option<String>, String), Instant>,
}

impl Reporter {
    pub fn new(events: EventRecorder) -> Reporter {
        Reporter { events, last_recorded: HashMap::new() }
    }

    /// Lets messages be repeated whose events will soon expire.
    pub fn forget_old(&mut self) {
        self.last_recorded.retain(|_, at| at.elapsed() < REPEAT);
    }

    /// Lets every message be repeated.
    pub fn forget_all(&mut self) {
        self.last_recorded.clear();
    }

    /// Logs a message, and records it as an event on the Ingresses that ask for a certificate.
    pub fn record(&self, wanted: &Wanted<'_>, kind: EventType, reason: &str, message: &str) {
        tracing::info!(namespace = wanted.namespace, "{message}");
        self.emit(&ingresses_of(wanted), kind, reason, message);
    }

    /// As [`Reporter::record`], for a certificate that is no Ingress's own.
    pub fn record_on(&self, objects: &[ObjectReference], kind: EventType, reason: &str, message: &str) {
        tracing::info!("{message}");
        self.emit(objects, kind, reason, message);
    }

    fn emit(&self, objects: &[ObjectReference], kind: EventType, reason: &str, message: &str) {
        for object in objects {
            self.events.event(object, kind, reason, message);
        }
    }

    /// Records an event for a state that lasts, unless the Ingress has recently had the same message.
    pub fn record_once(&mut self, wanted: &Wanted<'_>, kind: EventType, reason: &str, message: &str) {
        self.record_once_on(&ingresses_of(wanted), kind, reason, message);
    }

    /// As [`Reporter::record_once`], for a certificate that is no Ingress's own.
    pub fn record_once_on(
        &mut self,
        objects: &[ObjectReference],
        kind: EventType,
        reason: &str,
        message: &str,
    ) {
        for object in objects {
            self.last_recorded.entry((object.uid.clone(), message.to_owned())).or_insert_with(|| {
                self.events.event(object, kind, reason, message);
                Instant::now()
            });
        }
    }
}

fn ingresses_of(wanted: &Wanted<'_>) -> Vec<ObjectReference> {
    wanted.ingresses.iter().map(|ingress| reference(*ingress)).collect()
}
