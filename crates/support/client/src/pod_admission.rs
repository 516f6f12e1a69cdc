//! Asks whether the cluster would admit a pod, by a dry run of its creation.
//!
//! Admission control checks pods, so the dry run of a workload says nothing about them. Unlike a namespace's labels,
//! the answer also reflects the cluster's default Pod Security level, its exemptions, quotas and webhooks.

use serde_json::{Value, json};

use crate::path::segment;
use crate::{ApiError, JsonApi};

/// Why the dry run of a pod has failed.
#[derive(Debug, thiserror::Error)]
pub enum PodRefusal {
    /// The namespace may not run such pods.
    #[error("{0}")]
    PodSecurity(String),
    /// A full quota, a dead webhook or a timeout, for example. The same pod may be admitted later.
    #[error(transparent)]
    Other(ApiError),
}

impl From<ApiError> for PodRefusal {
    fn from(error: ApiError) -> PodRefusal {
        // A quota refuses with the same code and reason, so only the message tells them apart.
        if let ApiError::Refused { code: 403, message } = &error
            && let Some(start) = message.find("violates PodSecurity")
        {
            return PodRefusal::PodSecurity(format!("the pod {}", &message[start..]));
        }
        PodRefusal::Other(error)
    }
}

/// Tries a pod or a pod template, of which the labels, the annotations and the spec count. Changes nothing.
pub async fn try_pod(api: &JsonApi, namespace: &str, template: &Value) -> Result<(), PodRefusal> {
    let metadata = &template["metadata"];
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": template["spec"], "metadata":
        {"generateName": "dry-run-", "labels": metadata["labels"], "annotations": metadata["annotations"]}});

    let namespace = segment(namespace).map_err(ApiError::from)?;
    api.post(&format!("/api/v1/namespaces/{namespace}/pods?dryRun=All"), &pod).await?;
    Ok(())
}

/// Tries a pod as the controller of a workload of any built-in kind would make it.
pub async fn try_workload(api: &JsonApi, namespace: &str, workload: &Value) -> Result<(), PodRefusal> {
    try_pod(api, namespace, &complete_template(workload)).await
}

/// The workload's pod template, with the volumes that a StatefulSet adds for its claims.
fn complete_template(workload: &Value) -> Value {
    let spec = workload.pointer("/spec/jobTemplate/spec").unwrap_or(&workload["spec"]);
    let mut template = spec["template"].clone();
    let Some(claims) = spec["volumeClaimTemplates"].as_array() else { return template };

    let names = Vec::from_iter(claims.iter().map(|claim| &claim["metadata"]["name"]));
    let mut volumes = template["spec"]["volumes"].as_array().cloned().unwrap_or_default();
    volumes.retain(|volume| !names.contains(&&volume["name"]));
    volumes
        .extend(names.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})));

    template["spec"]["volumes"] = volumes.into();
    template
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_security_is_told_from_other_refusals() {
        let refusal = |code, text: &str| PodRefusal::from(ApiError::Refused { code, message: text.into() });

        let refused = refusal(403, "pods \"dry-run-x\" is forbidden: violates PodSecurity: hostPort");
        std::assert_matches!(refused, PodRefusal::PodSecurity(why) if why == "the pod violates PodSecurity: hostPort");
        std::assert_matches!(refusal(403, "exceeded quota"), PodRefusal::Other(_));
        std::assert_matches!(refusal(500, "a webhook says: violates PodSecurity"), PodRefusal::Other(_));
    }

    #[test]
    fn a_template_is_completed_as_its_controller_does() {
        let template = json!({"spec": {"volumes": [{"name": "host"}, {"name": "db"}]}});
        let cron_job = json!({"spec": {"jobTemplate": {"spec": {"template": template}}}});
        assert_eq!(complete_template(&cron_job), template);

        let set =
            json!({"spec": {"template": template, "volumeClaimTemplates": [{"metadata": {"name": "db"}}]}});
        let volumes = json!([{"name": "host"}, {"name": "db", "persistentVolumeClaim": {"claimName": "db"}}]);
        assert_eq!(complete_template(&set)["spec"]["volumes"], volumes);
    }
}
