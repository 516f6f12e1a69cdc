//! Finds out whether a colleague's role lets them become root on a node, by running a privileged pod there.

use anyhow::{Context, Result};
use client::JsonApi;
use client::pod_admission::{PodRefusal, try_pod};
use k8s_openapi::api::rbac::v1::PolicyRule;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The groups and resources whose writers decide what runs in pods.
const WORKLOADS: [(&str, &str); 9] = [
    ("", "pods"),
    ("", "pods/ephemeralcontainers"),
    ("", "replicationcontrollers"),
    ("apps", "daemonsets"),
    ("apps", "deployments"),
    ("apps", "replicasets"),
    ("apps", "statefulsets"),
    ("batch", "cronjobs"),
    ("batch", "jobs"),
];

/// Why a role allows privileged pods.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum NodeAccess {
    /// It runs pods in every namespace, and so in those of the cluster's own components.
    AllNamespaces,
    /// It can remove the labels that set its namespace's Pod Security level.
    ChangesNamespace,
    /// Its namespace admits them.
    NoPodSecurity,
}

/// Judges a role with these rules, which is bound in `namespace` or else in the whole cluster. Changes nothing.
pub async fn find(
    admin: &kube::Client,
    rules: &[PolicyRule],
    namespace: Option<&str>,
) -> Result<Option<NodeAccess>> {
    if !runs_pods(rules) {
        return Ok(None);
    }
    let Some(namespace) = namespace else { return Ok(Some(NodeAccess::AllNamespaces)) };
    if may_write(rules, "", "namespaces") {
        return Ok(Some(NodeAccess::ChangesNamespace));
    }

    let container = json!({"name": "check", "image": "check", "securityContext": {"privileged": true}});
    let pod = json!({"spec": {"containers": [container]}});
    match try_pod(&JsonApi::new(admin.clone()), namespace, &pod).await {
        Ok(()) => Ok(Some(NodeAccess::NoPodSecurity)),
        Err(PodRefusal::PodSecurity(_)) => Ok(None),
        // A quota would admit another privileged pod, so its refusal is no protection.
        Err(PodRefusal::Other(error)) => Err(error).context("the dry run of a privileged pod failed"),
    }
}

fn runs_pods(rules: &[PolicyRule]) -> bool {
    WORKLOADS.iter().any(|(group, resource)| may_write(rules, group, resource))
}

fn may_write(rules: &[PolicyRule], group: &str, resource: &str) -> bool {
    let covers = |names: &[String], wanted: &str| names.iter().any(|name| name == "*" || name == wanted);

    rules.iter().any(|rule| {
        covers(rule.api_groups.as_deref().unwrap_or_default(), group)
            && covers(rule.resources.as_deref().unwrap_or_default(), resource)
            && ["create", "update", "patch"].into_iter().any(|verb| covers(&rule.verbs, verb))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_runs_pods_if_it_writes_them_or_their_templates() {
        for (group, resource, verb, expected) in [
            ("", "pods", "create", true),
            ("apps", "deployments", "patch", true),
            ("*", "*", "*", true),
            ("*", "*", "get", false),
            ("", "configmaps", "*", false),
            ("example.org", "*", "*", false),
        ] {
            let rule = json!({"apiGroups": [group], "resources": [resource], "verbs": [verb]});
            assert_eq!(
                runs_pods(&[apimachinery::object::typed(&rule).unwrap()]),
                expected,
                "{resource} {verb}"
            );
        }
    }
}
