//! Helm acts with all rights, so only administrators may write what it installs. An admission policy enforces that.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use client::Client;
use kube::ResourceExt;
use kube::api::{DynamicObject, ListParams, PostParams};
use serde_json::{Value, json};

use crate::definitions::{self, CHARTS, CLUSTER_ROLE_BINDINGS, CONFIGS, GROUP, Kind, SECRETS};
use crate::other_controller;

/// Whoever controls this namespace controls the cluster already, through the controllers' service accounts.
pub const SYSTEM_NAMESPACE: &str = "kube-system";
/// The label that puts a Secret under the policy. Values are read only from such Secrets.
pub const VALUES_LABEL: &str = "isopod.io/helm-values";
/// The annotation of an object that was written without the policy, and waits for an administrator.
pub const UNREVIEWED: &str = "isopod.io/unreviewed";
/// On the binding, the UID of the policy for which all earlier objects have been marked.
const MARKED_FOR: &str = "isopod.io/marked-for";

const NAME: &str = "isopod-helm";
const ADMISSION: &str = "admissionregistration.k8s.io";
pub const POLICIES: Kind = Kind::new(ADMISSION, "ValidatingAdmissionPolicy", "validatingadmissionpolicies");
pub const BINDINGS: Kind =
    Kind::new(ADMISSION, "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings");

/// The policy refuses this name to everybody, which shows that it is enforced.
const PROBE_NAME: &str = "isopod-policy-probe";
const PROBE_REFUSAL: &str = "this name is reserved";
const PROBE_ATTEMPTS: usize = 100;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Adds the kinds `HelmChart` and `HelmChartConfig` to the cluster, reserved for administrators. May be repeated.
pub async fn enable(admin: &Client) -> Result<()> {
    if let Some(deployment) = other_controller::find(admin).await? {
        bail!(
            "the Deployment {deployment} installs the charts of this cluster; Isopod takes over once it is deleted"
        );
    }

    apply_policy(admin).await?;
    definitions::create(admin).await?;
    enforce(admin).await
}

/// Succeeds only if the policy is in force, and objects of unknown authors are marked as [`UNREVIEWED`].
pub async fn enforce(admin: &Client) -> Result<()> {
    let policy_uid = apply_policy(admin).await?;
    for kind in [CHARTS, CONFIGS] {
        probe(admin, kind, SYSTEM_NAMESPACE, json!({"spec": {}}))
            .await
            .with_context(|| format!("check that only administrators can write a {}", kind.name))?;
    }
    mark_earlier_objects(admin, &policy_uid).await
}

fn policy() -> Value {
    let has_label = |object: &str| {
        format!(
            "({object} != null && has({object}.metadata.labels) && '{VALUES_LABEL}' in {object}.metadata.labels)"
        )
    };
    let is_covered = format!(
        "request.resource.resource != 'secrets' || {} || {}",
        has_label("object"),
        has_label("oldObject")
    );

    json!({"spec": {
        "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [
            writes_of(GROUP, &[CHARTS.plural, "helmcharts/status", CONFIGS.plural]),
            writes_of("", &[SECRETS.plural]),
        ]},
        "matchConditions": [{"name": "covered", "expression": is_covered}],
        "validations": validations(&format!("a HelmChart, a HelmChartConfig or a Secret with the label {VALUES_LABEL}")),
    }})
}

/// A policy's rule that matches all writes of `resources`.
pub fn writes_of(group: &str, resources: &[&str]) -> Value {
    json!({"apiGroups": [group], "apiVersions": ["*"], "resources": resources, "scope": "*",
        "operations": ["CREATE", "UPDATE", "DELETE"]})
}

/// A policy's validations that admit only administrators, and answer [`probe`]. The refusal names `what`.
pub fn validations(what: &str) -> Value {
    let is_cleanup = "request.userInfo.username in ['system:serviceaccount:kube-system:namespace-controller', \
                      'system:serviceaccount:kube-system:generic-garbage-collector']";
    // No such resource exists, so only cluster-wide wildcards and deliberate grants match.
    let is_administrator = "authorizer.group('isopod.io').resource('helmcharts').check('escalate').allowed()";

    json!([
        {
            "expression": format!("{is_cleanup} || {is_administrator}"),
            "reason": "Forbidden",
            "message": format!("charts are installed with all rights, so only a cluster administrator may change {what}"),
        },
        {"expression": format!("oldObject != null || object.metadata.name != '{PROBE_NAME}'"), "message": PROBE_REFUSAL},
    ])
}

/// Returns the policy's UID.
async fn apply_policy(admin: &Client) -> Result<String> {
    let policy = POLICIES.apply(admin, None, NAME, policy()).await?;
    BINDINGS
        .apply(admin, None, NAME, json!({"spec": {"policyName": NAME, "validationActions": ["Deny"]}}))
        .await?;
    policy.uid().context("the admission policy has no UID")
}

/// Waits until a policy is enforced for objects with these `fields`.
pub async fn probe(admin: &Client, kind: Kind, namespace: &str, mut fields: Value) -> Result<()> {
    fields["apiVersion"] = json!(kind.resource().api_version);
    fields["kind"] = json!(kind.name);
    fields["metadata"]["name"] = json!(PROBE_NAME);
    let object: DynamicObject = serde_json::from_value(fields)?;
    let dry_run = PostParams { dry_run: true, ..PostParams::default() };

    let mut last_error = None;
    for _ in 0..PROBE_ATTEMPTS {
        match kind.within(admin, namespace).create(&dry_run, &object).await {
            Err(kube::Error::Api(status)) if status.message.contains(PROBE_REFUSAL) => return Ok(()),
            outcome => last_error = outcome.err(),
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    Err(last_error.map_or_else(
        || anyhow!("the admission plugin ValidatingAdmissionPolicy must be enabled"),
        Into::into,
    ))
}

async fn mark_earlier_objects(admin: &Client, policy_uid: &str) -> Result<()> {
    let is_done =
        |binding: &DynamicObject| binding.annotations().get(MARKED_FOR).is_some_and(|uid| uid == policy_uid);
    if is_done(&BINDINGS.all(admin).get(NAME).await?) {
        return Ok(());
    }

    let elsewhere = ListParams::default().fields(&format!("metadata.namespace!={SYSTEM_NAMESPACE}"));
    let charts = CHARTS.all(admin).list(&elsewhere).await?;
    let configs = CONFIGS.all(admin).list(&elsewhere).await?;
    let secrets = SECRETS.all(admin).list(&elsewhere.labels(VALUES_LABEL)).await?;

    // If another caller has finished meanwhile, the lists may hold objects that passed the policy.
    let binding = BINDINGS.all(admin).get(NAME).await?;
    if is_done(&binding) {
        return Ok(());
    }

    for (kind, objects) in [(CHARTS, charts), (CONFIGS, configs)] {
        for object in objects.items {
            // With this binding, k3s has given the chart all rights already.
            let granted = format!("helm-{}-{}", object.namespace().unwrap_or_default(), object.name_any());
            let granted = CLUSTER_ROLE_BINDINGS.all(admin).get_opt(&granted).await?;
            if granted
                .is_none_or(|granted| granted.data["subjects"][0]["namespace"] != json!(object.namespace()))
            {
                kind.patch(admin, &object, json!({"metadata": {"annotations": {UNREVIEWED: "true"}}}))
                    .await?;
            }
        }
    }
    for secret in secrets.items {
        SECRETS.patch(admin, &secret, json!({"metadata": {"labels": {VALUES_LABEL: null}}})).await?;
    }

    BINDINGS
        .patch(admin, &binding, json!({"metadata": {"annotations": {MARKED_FOR: policy_uid}}}))
        .await
        .map(drop)
}
