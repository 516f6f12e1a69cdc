//! One PodCertificateRequest, from its key to the signer's answer.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use client::{AnyVersion, Client, Delta, JsonApi, RawInformer, Resource, Selection};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};
use k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use tokio::sync::{Semaphore, watch};
use x509::{KeyKind, NewKey};

use super::{Credential, Error, Outcome};
use crate::model::api_error::ApiError;
use crate::model::spec;

/// A new request that its watch has not shown for this long counts as deleted.
const APPEARANCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Spreads the renewals of pods that started together.
const REFRESH_JITTER_MAX: Duration = Duration::from_secs(300);

/// Many pods with RSA keys must not occupy all cores.
static RSA_GENERATORS: Semaphore = Semaphore::const_new(1);

pub(super) struct Requester {
    client: Client,
    namespace: String,
    key_type: String,
    /// Lacks the key, and the UIDs of node and service account, which change when these are created anew.
    spec: PodCertificateRequestSpec,
}

/// Stops a request's informer when it is dropped.
struct StopWatch<'a>(&'a Client, RawInformer);

impl Drop for StopWatch<'_> {
    fn drop(&mut self) {
        self.0.informers().stop(self.1.resource(), self.1.selection());
    }
}

impl Requester {
    pub fn new(client: Client, node: &str, pod: &Pod, source: &PodCertificateProjection) -> Requester {
        Requester {
            client,
            namespace: spec::namespace(pod).to_owned(),
            key_type: source.key_type.clone(),
            spec: PodCertificateRequestSpec {
                signer_name: source.signer_name.clone(),
                pod_name: spec::name(pod).to_owned(),
                pod_uid: spec::uid(pod).to_owned(),
                service_account_name: spec::spec(pod).service_account_name.clone().unwrap_or_default(),
                node_name: node.to_owned(),
                max_expiration_seconds: source.max_expiration_seconds,
                unverified_user_annotations: source.user_annotations.clone(),
                ..Default::default()
            },
        }
    }

    pub fn signer(&self) -> &str {
        &self.spec.signer_name
    }

    pub async fn new_key(&self) -> anyhow::Result<NewKey> {
        let kind = KeyKind::named(&self.key_type)
            .with_context(|| format!("unknown key type {:?}", self.key_type))?;
        let permit = match kind {
            KeyKind::Rsa { .. } => Some(RSA_GENERATORS.acquire().await?),
            _ => None,
        };
        let generate = move || {
            let _permit = permit;
            NewKey::generate(kind)
        };
        Ok(erased::spawn_blocking(generate).await??)
    }

    /// Returns the new request's resource, in the version that is served, and its name.
    pub async fn create(&self, key: &NewKey) -> anyhow::Result<(Resource, String)> {
        let served = self.client.stable_or::<PodCertificateRequest>("v1beta1").await;
        let resource = served.context("the API server does not serve PodCertificateRequests")?;

        let accounts = self.client.namespaced::<ServiceAccount>(&self.namespace);
        let account = accounts.get(&self.spec.service_account_name).await.map_err(ApiError::from)?;
        let node = self.client.all::<Node>().get(&self.spec.node_name).await.map_err(ApiError::from)?;

        let owner = OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
            name: self.spec.pod_name.clone(),
            uid: self.spec.pod_uid.clone(),
            ..Default::default()
        };
        let request = PodCertificateRequest {
            metadata: ObjectMeta {
                generate_name: Some("req-".to_owned()),
                owner_references: Some(vec![owner]),
                ..Default::default()
            },
            spec: PodCertificateRequestSpec {
                service_account_uid: account.metadata.uid.unwrap_or_default(),
                node_uid: node.metadata.uid.unwrap_or_default(),
                stub_pkc_s10_request: ByteString(key.request.clone()),
                ..self.spec.clone()
            },
            status: None,
        };

        let mut request = serde_json::to_value(request)?;
        request["apiVersion"] = resource.api_version().into();
        let created =
            JsonApi::new(self.client.kube()).post(&resource.path(Some(&self.namespace)), &request).await?;
        Ok((resource, created["metadata"]["name"].as_str().unwrap_or_default().to_owned()))
    }

    /// Waits for the signer. Fails if the request is deleted first.
    pub async fn answer(&self, resource: Resource, name: &str, key: &NewKey) -> anyhow::Result<Outcome> {
        // A node may only watch requests by its own name.
        let fields = format!("metadata.name={name},spec.nodeName={}", self.spec.node_name);
        let selection = Selection::namespace(self.namespace.as_str()).with_fields(fields);
        let informer = self.client.raw_informer(resource, selection);
        let _stop = StopWatch(&self.client, informer.clone());
        let (sender, mut changes) = watch::channel(None);
        informer.subscribe(move |delta| {
            sender.send_replace(Some((delta.object().clone(), matches!(delta, Delta::Deleted(_)))));
        });
        informer.synced().await;

        let first = tokio::time::timeout(APPEARANCE_TIMEOUT, changes.changed()).await;
        first.with_context(|| format!("PodCertificateRequest {name} did not appear"))??;
        loop {
            let (object, is_deleted) =
                changes.borrow_and_update().clone().context("the watch has no request")?;
            let AnyVersion::<PodCertificateRequest>(request) = apimachinery::object::read(&object.body)?;
            if request.spec.stub_pkc_s10_request.0 != key.request {
                bail!("PodCertificateRequest {name} was replaced");
            }
            if let Some(outcome) = request.status.and_then(|status| outcome(status, key)) {
                return Ok(outcome);
            }
            if is_deleted {
                bail!("PodCertificateRequest {name} was deleted before {} answered it", self.signer());
            }
            changes.changed().await?;
        }
    }
}

fn outcome(status: PodCertificateRequestStatus, key: &NewKey) -> Option<Outcome> {
    let mut conditions = status.conditions?.into_iter();
    let answer =
        conditions.find(|condition| matches!(condition.type_.as_str(), "Issued" | "Denied" | "Failed"))?;
    if answer.type_ != "Issued" {
        return Some(Err(Error::Refused {
            condition: answer.type_,
            reason: answer.reason,
            message: answer.message,
        }));
    }

    let jitter = REFRESH_JITTER_MAX.mul_f64(rand::random());
    Some(Ok(Arc::new(Credential {
        key: key.pem.clone(),
        chain: x509::pem::certificates(&status.certificate_chain?).concat(),
        refresh_at: status.begin_refresh_at?.0.checked_add(jitter).ok()?,
        expires_at: status.not_after?.0,
    })))
}
