//! ImagePolicyWebhook: an external service decides which images pods may run.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use api::value::Read;
use apimachinery::clock::Clock;
use apimachinery::status::Status;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use super::configuration_file::decode;
use super::{adds_ephemeral_containers, object, refuse, writes};
use crate::interfaces::AdmissionRequest;
use crate::outbound::{Backoff, Failure, Service, TIMEOUT};
use crate::ttl_cache::TtlCache;

const AUDIT_PREFIX: &str = "imagepolicywebhook.image-policy.k8s.io/";
const ANSWERS_MAX: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    kubeconfig: PathBuf,
    allowed_ttl: Duration,
    denied_ttl: Duration,
    retry_backoff: Duration,
    /// Whether pods are admitted while the service fails.
    default_allow: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct File {
    image_policy: Fields,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Fields {
    kube_config_file: PathBuf,
    #[serde(default, rename = "allowTTL")]
    allow_ttl: i64,
    #[serde(default, rename = "denyTTL")]
    deny_ttl: i64,
    #[serde(default)]
    retry_backoff: i64,
    #[serde(default)]
    default_allow: bool,
}

/// In the file, 0 stands for the default and -1 for no time at all.
fn time(field: &str, given: i64, default: u64, range: RangeInclusive<i64>) -> anyhow::Result<u64> {
    ensure!(
        matches!(given, -1 | 0) || range.contains(&given),
        "imagePolicy.{field}: {given} is not between {} and {}",
        range.start(),
        range.end()
    );
    Ok(if given == 0 { default } else { u64::try_from(given).unwrap_or(0) })
}

impl Settings {
    pub(super) fn parse(text: &[u8]) -> anyhow::Result<Settings> {
        let File { image_policy: fields } = decode(text, &[])?;
        Ok(Settings {
            kubeconfig: fields.kube_config_file,
            allowed_ttl: Duration::from_secs(time("allowTTL", fields.allow_ttl, 300, 1..=1800)?),
            denied_ttl: Duration::from_secs(time("denyTTL", fields.deny_ttl, 30, 1..=1800)?),
            retry_backoff: Duration::from_millis(time(
                "retryBackoff",
                fields.retry_backoff,
                500,
                1..=300_000,
            )?),
            default_allow: fields.default_allow,
        })
    }
}

pub(super) struct Backend {
    settings: Settings,
    service: Service,
    /// The statuses of reviews, by the hash of their spec.
    answers: TtlCache<[u8; 32], Value>,
}

impl Backend {
    pub(super) async fn new(settings: &Settings, clock: Clock) -> anyhow::Result<Backend> {
        let service = Service::from_kubeconfig(&settings.kubeconfig).await;
        let service = service
            .with_context(|| format!("plugin ImagePolicyWebhook: {}", settings.kubeconfig.display()))?;
        Ok(Backend { settings: settings.clone(), service, answers: TtlCache::new(ANSWERS_MAX, clock) })
    }

    /// The status of an ImageReview with this spec.
    async fn review(&self, spec: Value) -> Result<Value, Failure> {
        let key: [u8; 32] = Sha256::digest(spec.to_string()).into();
        if let Some(status) = self.answers.get(&key) {
            return Ok(status);
        }
        let review = json!({"kind": "ImageReview", "apiVersion": "imagepolicy.k8s.io/v1alpha1", "metadata": {},
            "spec": spec, "status": {"allowed": false}});
        let backoff = Backoff { initial: self.settings.retry_backoff, ..Backoff::default() };
        let status = backoff.retry(|| self.service.post(&review, TIMEOUT)).await?.at("status").clone();
        let ttl = if status.flag("allowed") { self.settings.allowed_ttl } else { self.settings.denied_ttl };
        self.answers.keep(key, status.clone(), ttl);
        Ok(status)
    }
}

pub(super) async fn validate(
    backend: Option<&Backend>,
    request: &mut AdmissionRequest<'_>,
) -> Result<(), Status> {
    let lists: &[&str] = if writes(request, "", "pods") {
        &["spec.containers", "spec.initContainers"]
    } else if adds_ephemeral_containers(request) {
        &["spec.ephemeralContainers"]
    } else {
        return Ok(());
    };
    let backend = backend.ok_or_else(|| refuse(request, "the image policy is not configured"))?;
    let outcome = backend.review(review_spec(request, lists)).await;
    let audit = &mut request.notes.annotations;
    let status = match outcome {
        Ok(status) => status,
        Err(failure) if backend.settings.default_allow => {
            tracing::warn!(
                namespace = request.namespace,
                pod = request.name,
                %failure,
                "failed to call the image policy webhook; admitting the pod because defaultAllow is set"
            );
            audit.insert(format!("{AUDIT_PREFIX}failed-open"), "true".to_owned());
            let annotations = object(&mut request.object["metadata"], "annotations");
            annotations.insert("alpha.image-policy.k8s.io/failed-open".to_owned(), "true".into());
            return Ok(());
        }
        Err(failure) => return Err(refuse(request, failure)),
    };
    for (key, value) in status.entries("auditAnnotations") {
        audit.insert(format!("{AUDIT_PREFIX}{key}"), value.as_str().unwrap_or_default().to_owned());
    }
    match status.text("reason") {
        _ if status.flag("allowed") => Ok(()),
        "" => Err(refuse(request, "one or more images rejected by webhook backend")),
        reason => {
            Err(refuse(request, format!("image policy webhook backend denied one or more images: {reason}")))
        }
    }
}

fn review_spec(request: &AdmissionRequest<'_>, lists: &[&str]) -> Value {
    let pod = &*request.object;
    let containers = lists.iter().flat_map(|list| pod.list(list));
    let images: Vec<Value> = containers.map(|container| json!({"image": container.text("image")})).collect();
    let mut spec = json!({"containers": images, "namespace": request.namespace});
    let annotations =
        pod.entries("metadata.annotations").filter(|(key, _)| key.contains(".image-policy.k8s.io/"));
    let annotations: Map<String, Value> =
        annotations.map(|(key, value)| (key.clone(), value.clone())).collect();
    if !annotations.is_empty() {
        spec["annotations"] = annotations.into();
    }
    spec
}
