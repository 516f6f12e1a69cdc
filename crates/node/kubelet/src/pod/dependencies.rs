//! What pod workers need of the rest of the kubelet, and their requests to the API server.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::object::Encoded;
use bytes::Bytes;
use client::{Client, EventRecorder, Informer};
use cri::Cri;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::api::{DeleteParams, Preconditions};
use serde_json::{Value, json};

use super::own_files::OwnFiles;
use crate::config::Config;
use crate::host::tasks::Tasks;
use crate::metrics::Metrics;
use crate::model::api_error::RequestError;
use crate::model::node::NodeState;
use crate::model::outage::Outage;
use crate::model::pods::Pods;
use crate::model::spec;
use crate::resources::Managers;
use crate::runtime::RuntimeInfo;
use crate::runtime::images::Images;
use crate::volumes;

pub struct Dependencies {
    pub config: Arc<Config>,
    pub client: Client,
    pub outage: Arc<Outage>,
    pub events: EventRecorder,
    pub metrics: Arc<Metrics>,
    pub services: Informer<Service>,
    pub node_informer: Informer<Node>,
    pub node: Arc<NodeState>,
    pub pods: Arc<Pods>,
    pub cri: Cri,
    pub runtime: Arc<RuntimeInfo>,
    pub images: Arc<Images>,
    pub resources: Arc<Managers>,
    pub volumes: Arc<volumes::Dependencies>,
    /// Signalled when a mirror pod is terminating or deleted.
    pub mirror_lost: tokio::sync::watch::Sender<()>,
    /// Notified when something is left that no pod's worker will clean up.
    pub leftovers: Arc<tokio::sync::Notify>,
    pub own_files: OwnFiles,
    pub tasks: Tasks,
}

impl Dependencies {
    pub fn service_variables(&self, namespace: &str, links: bool) -> BTreeMap<String, String> {
        let mut services: Vec<Service> = Vec::new();
        if links {
            services.extend(self.services.list_typed(Some(namespace)));
        }
        // Every pod gets the variables of the `kubernetes` Service.
        if (namespace != "default" || !links)
            && let Some(kubernetes) = self.services.get_typed("default", "kubernetes")
        {
            services.insert(0, kubernetes);
        }
        crate::model::env::service_variables(&services)
    }

    /// Writes a pod's status. `None` if that pod is gone already.
    pub async fn patch_status(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
        status: Value,
    ) -> Result<Option<Arc<Encoded>>, RequestError> {
        let body = json!({"metadata": {"uid": uid}, "status": status});
        let request = http::Request::patch(format!("/api/v1/namespaces/{namespace}/pods/{name}/status"))
            .header(http::header::CONTENT_TYPE, "application/strategic-merge-patch+json")
            .body(body.to_string().into_bytes())?;
        match self.client.kube().request_text(request).await {
            Ok(text) => {
                self.outage.answered();
                Ok(Some(Arc::new(encoded(&text)?)))
            }
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(None),
            Err(error) => Err(self.outage.refusal(error)),
        }
    }

    /// Deletes a terminated pod from the API.
    pub async fn delete_pod(&self, pod: &Pod) -> Result<(), RequestError> {
        let pods = self.client.namespaced::<Pod>(spec::namespace(pod));
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(Preconditions {
                uid: Some(spec::uid(pod).to_owned()),
                resource_version: None,
            }),
            ..DeleteParams::default()
        };
        match pods.delete(spec::name(pod), &params).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(()),
            Err(error) => Err(self.outage.refusal(error)),
        }
    }
}

/// Converts an API response into an encoded object with its resource version.
pub fn encoded(text: &str) -> serde_json::Result<Encoded> {
    let mut value: Value = serde_json::from_str(text)?;
    let version = value["metadata"]["resourceVersion"].as_str().and_then(|v| v.parse().ok()).unwrap_or(0);
    if let Some(metadata) = value["metadata"].as_object_mut() {
        metadata.remove("resourceVersion");
    }
    let body = Bytes::from(value.to_string());
    Ok(Encoded::with_value(body, version, &value, vec![]))
}
