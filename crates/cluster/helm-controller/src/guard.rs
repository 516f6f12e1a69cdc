//! Helm acts with all rights, so only administrators may write what it installs. An admission policy enforces that.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use client::Client;
use kube::ResourceExt;
use kube::api::{DynamicObject, ListParams, PostParams};
use serde_json::{Value, json};

use crate::definitions::{self, CHARTS, CLUSTER_ROLE_BINDINGS, CONFIGS, GROUP, Kind, SECRETS};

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
const POLICIES: Kind = Kind::new(ADMISSION, "ValidatingAdmissionPolicy", "validatingadmissionpolicies");
const BINDINGS: Kind =
    Kind::new(ADMISSION, "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings");

/// The policy refuses this name to everybody, which shows that it is enforced.
const PROBE_NAME: &str = "isopod-policy-probe";
const PROBE_REFUSAL: &str = "this name is reserved";
const PROBE_ATTEMPTS: usize = 100;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Adds the kinds `HelmChart` and `HelmChartConfig` to the cluster, reserved for administrators. May be repeated.
pub async fn enable(admin: &Client) -> Result<()> {
    apply_policy(admin).await?;
    definitions::create(admin).await?;
    enforce(admin).await
}

/// Succeeds only if the policy is in force, and objects of unknown authors are marked as [`UNREVIEWED`].
pub async fn enforce(admin: &Client) -> Result<()> {
    let policy_uid = apply_policy(admin).await?;
    for kind in [CHARTS, CONFIGS] {
        probe(admin, kind)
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
    let is_cleanup = "request.userInfo.username in ['system:serviceaccount:kube-system:namespace-controller', \
                      'system:serviceaccount:kube-system:generic-garbage-collector']";
    // No such resource exists, so only cluster-wide wildcards and deliberate grants match.
    let is_administrator = "authorizer.group('isopod.io').resource('helmcharts').check('escalate').allowed()";
    let rule = |group: &str, resources: &[&str]| {
        json!({"apiGroups": [group], "apiVersions": ["*"], "resources": resources, "scope": "*",
            "operations": ["CREATE", "UPDATE", "DELETE"]})
    };

    json!({"spec": {
        "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [
            rule(GROUP, &[CHARTS.plural, "helmcharts/status", CONFIGS.plural]),
            rule("", &[SECRETS.plural]),
        ]},
        "matchConditions": [{"name": "covered", "expression": is_covered}],
        "validations": [
            {
                "expression": format!("{is_cleanup} || {is_administrator}"),
                "reason": "Forbidden",
                "message": format!("charts are installed with all rights, so only a cluster administrator may change \
                    a HelmChart, a HelmChartConfig or a Secret with the label {VALUES_LABEL}"),
            },
            {"expression": format!("oldObject != null || object.metadata.name != '{PROBE_NAME}'"), "message": PROBE_REFUSAL},
        ],
    }})
}

/// Returns the policy's UID.
async fn apply_policy(admin: &Client) -> Result<String> {
    let policy = POLICIES.apply(admin, None, NAME, policy()).await?;
    BINDINGS
        .apply(admin, None, NAME, json!({"spec": {"policyName": NAME, "validationActions": ["Deny"]}}))
        .await?;
    policy.uid().context("the admission policy has no UID")
}

async fn probe(admin: &Client, kind: Kind) -> Result<()> {
    let object = DynamicObject::new(PROBE_NAME, &kind.resource()).data(json!({"spec": {}}));
    let dry_run = PostParams { dry_run: true, ..PostParams::default() };

    let mut last_error = None;
    for _ in 0..PROBE_ATTEMPTS {
        match kind.within(admin, SYSTEM_NAMESPACE).create(&dry_run, &object).await {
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
