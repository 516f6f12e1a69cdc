//! Admission control: mutates and validates objects before they are written.
//!
//! Plugins run in upstream's order. Most are plain functions over the request and the caches; the few asynchronous ones
//! are called by name in [`Chain`].

mod authorizer_value;
mod certificates;
pub(crate) mod conditions;
pub(crate) mod configuration;
pub mod configuration_file;
mod defaults;
mod derived;
mod limit_ranger;
pub mod matching;
mod metrics;
mod namespace_lifecycle;
mod node_restriction;
mod owner_references;
pub use apimachinery::pod_resources;
mod plugin_id;
mod pod_groups;
mod pod_resize;
mod pod_security;
pub mod policies;
mod priority;
pub mod quota;
mod resource_claims;
mod service_account;
pub mod versions;
pub mod webhooks;

pub use configuration_file::PluginSettings;
use std::sync::Arc;
use std::time::Instant;

use api::features::Features;
use apimachinery::clock::Clock;
use apimachinery::status::Status;
use async_trait::async_trait;
use serde_json::{Map, Value};

use crate::authorization;
use crate::interfaces::{Admission, AdmissionRequest, Objects, Operation, Writer};
use api::value::Read;
use metrics::Step;
use plugin_id::{PLUGIN_COUNT, PluginId, id};

pub use metrics::AdmissionMetrics;
/// The former name, kept for compatibility.
#[doc(hidden)]
pub use metrics::AdmissionMetrics as Figures;

/// The dependencies of admission plugins.
pub struct Context {
    pub objects: Arc<dyn Objects>,
    pub writer: Arc<dyn Writer>,
    pub authorizers: Arc<authorization::Chain>,
    pub clock: Clock,
    pub metrics: AdmissionMetrics,
    pub toleration_seconds: TolerationSeconds,
    pub plugins: PluginSettings,
    pub group_features: Features,
}

/// Default `tolerationSeconds` of pods on a failed node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TolerationSeconds {
    pub not_ready: i64,
    pub unreachable: i64,
}

impl Default for TolerationSeconds {
    fn default() -> TolerationSeconds {
        TolerationSeconds { not_ready: 300, unreachable: 300 }
    }
}

type Plugin = fn(&Context, &mut AdmissionRequest<'_>) -> Result<(), Status>;

const WRITES: &[Operation] = &[Operation::Create, Operation::Update];
const CREATES: &[Operation] = &[Operation::Create];
const UPDATES: &[Operation] = &[Operation::Update];
const CHANGES: &[Operation] = &[Operation::Create, Operation::Update, Operation::Delete];

/// Runs in the mutating phase, but only rejects.
const NODE_RESTRICTION: &[(PluginId, &[Operation], Plugin)] =
    &[(id("NodeRestriction"), CHANGES, node_restriction::admit)];

/// Plugins by upstream's name, in upstream's order, with the operations they are for.
const MUTATING: &[(PluginId, &[Operation], Plugin)] = &[
    (id("TaintNodesByCondition"), CREATES, defaults::taint_new_nodes),
    (id("Priority"), WRITES, priority::admit),
    (id("DefaultTolerationSeconds"), WRITES, defaults::toleration_seconds),
    (id("DefaultStorageClass"), CREATES, defaults::storage_class),
    (id("StorageObjectInUseProtection"), CREATES, defaults::protection_finalizers),
    (id("PodGroupProtection"), CREATES, pod_groups::protection_finalizer),
    (id("RuntimeClass"), CREATES, defaults::runtime_class),
    (id("DefaultIngressClass"), CREATES, defaults::ingress_class),
    (id("PodTopologyLabels"), CREATES, defaults::topology_labels),
];

const VALIDATING: &[(PluginId, &[Operation], Plugin)] = &[
    (id("LimitRanger"), WRITES, limit_ranger::validate),
    (id("PodSecurity"), WRITES, pod_security::validate),
    (id("Priority"), WRITES, priority::validate),
    (id("OwnerReferencesPermissionEnforcement"), WRITES, owner_references::validate),
    (id("PersistentVolumeClaimResize"), UPDATES, defaults::claim_resize),
    (id("RuntimeClass"), CREATES, defaults::runtime_overhead),
    (id("CertificateApproval"), UPDATES, certificates::approval),
    (id("CertificateSigning"), UPDATES, certificates::signing),
    (id("ClusterTrustBundleAttest"), WRITES, certificates::attest),
    (id("CertificateSubjectRestriction"), CREATES, certificates::subject_restriction),
    (id("PodGroupWorkloadExists"), CREATES, pod_groups::workload_exists),
    (id("NodeDeclaredFeatureValidator"), UPDATES, pod_resize::declared_features),
    (id("JobValidation"), UPDATES, pod_groups::job_size),
    (id("PodResizeValidator"), UPDATES, pod_resize::node_capacity),
];

/// Plugins that run unless they are disabled.
pub const DEFAULT_PLUGINS: &[&str] = &[
    "NamespaceLifecycle",
    "LimitRanger",
    "ServiceAccount",
    "NodeRestriction",
    "TaintNodesByCondition",
    "PodSecurity",
    "Priority",
    "DefaultTolerationSeconds",
    "DefaultStorageClass",
    "StorageObjectInUseProtection",
    "PodGroupProtection",
    "PersistentVolumeClaimResize",
    "RuntimeClass",
    "CertificateApproval",
    "CertificateSigning",
    "ClusterTrustBundleAttest",
    "CertificateSubjectRestriction",
    "DefaultIngressClass",
    "PodTopologyLabels",
    "PodGroupWorkloadExists",
    "NodeDeclaredFeatureValidator",
    "JobValidation",
    "PodResizeValidator",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionWebhook",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook",
    "ResourceQuota",
];

pub struct Chain {
    context: Context,
    enabled: [bool; PLUGIN_COUNT],
    quotas: quota::Quotas,
    webhooks: webhooks::Webhooks,
    policies: policies::Policies,
    granular_claim_status: bool,
}

impl Chain {
    pub fn new(context: Context, enable: &[String], disable: &[String]) -> Chain {
        let enabled = std::array::from_fn(|i| {
            let name = PluginId(i).name();
            let listed = |names: &[String]| names.iter().any(|listed| listed == name);
            (DEFAULT_PLUGINS.contains(&name) || listed(enable)) && !listed(disable)
        });
        Chain {
            context,
            enabled,
            quotas: quota::Quotas::default(),
            webhooks: webhooks::Webhooks::default(),
            policies: policies::Policies::default(),
            granular_claim_status: true,
        }
    }

    pub(crate) fn with_granular_claim_status(self, granular_claim_status: bool) -> Chain {
        Chain { granular_claim_status, ..self }
    }

    fn on(&self, plugin: PluginId) -> bool {
        self.enabled[plugin.0]
    }

    fn mutating_policies(&self, request: &mut AdmissionRequest<'_>, second: bool) -> Result<bool, Status> {
        const PLUGIN: PluginId = id("MutatingAdmissionPolicy");
        if !self.on(PLUGIN) {
            return Ok(false);
        }
        let began = Instant::now();
        let outcome = self.policies.mutate(&self.context, request, second);
        self.took(PLUGIN, Step::Admit, request.operation, &outcome, began);
        outcome
    }

    /// Runs the built-in mutating plugins.
    async fn fill_in(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        self.run(Step::Admit, &[(const { id("LimitRanger") }, WRITES, limit_ranger::admit)], request)?;
        if self.on(const { id("ServiceAccount") }) && WRITES.contains(&request.operation) {
            let began = Instant::now();
            let outcome = service_account::admit(&self.context, request).await;
            self.took(const { id("ServiceAccount") }, Step::Admit, request.operation, &outcome, began);
            outcome?;
        }
        self.run(Step::Admit, NODE_RESTRICTION, request)?;
        self.run(Step::Admit, MUTATING, request)
    }

    fn run(
        &self,
        step: Step,
        plugins: &[(PluginId, &[Operation], Plugin)],
        request: &mut AdmissionRequest<'_>,
    ) -> Result<(), Status> {
        let operation = request.operation;
        let mut began = Instant::now();
        for &(id, operations, plugin) in plugins {
            if !operations.contains(&operation) || !self.on(id) {
                continue;
            }
            let outcome = plugin(&self.context, request);
            // Reuse this end time as the next start: reading the clock costs as much as most plugins.
            began = self.took(id, step, operation, &outcome, began);
            outcome?;
        }
        Ok(())
    }

    fn took<T>(
        &self,
        plugin: PluginId,
        step: Step,
        operation: Operation,
        outcome: &Result<T, Status>,
        began: Instant,
    ) -> Instant {
        let now = Instant::now();
        self.context.metrics.built_in(plugin, step, operation, outcome.is_err(), now - began);
        now
    }

    async fn mutating_webhooks(
        &self,
        request: &mut AdmissionRequest<'_>,
        round: &mut webhooks::Round,
        second: bool,
    ) -> Result<(), Status> {
        const PLUGIN: PluginId = id("MutatingAdmissionWebhook");
        if !self.on(PLUGIN) {
            return Ok(());
        }
        let began = Instant::now();
        let outcome = self.webhooks.mutate(&self.context, request, round, second).await;
        self.took(PLUGIN, Step::Admit, request.operation, &outcome, began);
        outcome
    }

    async fn namespace_lifecycle(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        const PLUGIN: PluginId = id("NamespaceLifecycle");
        if !self.on(PLUGIN) || !CHANGES.contains(&request.operation) {
            return Ok(());
        }
        let began = Instant::now();
        let outcome = namespace_lifecycle::admit(&self.context, request).await;
        self.took(PLUGIN, Step::Admit, request.operation, &outcome, began);
        outcome
    }

    async fn change(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        self.namespace_lifecycle(request).await?;
        self.fill_in(request).await?;
        let by_policy = self.mutating_policies(request, false)?;
        let mut round = webhooks::Round::default();
        self.mutating_webhooks(request, &mut round, false).await?;
        if !by_policy && !round.changed {
            return Ok(());
        }
        // Reinvocation: external mutations may need the built-in plugins again, whose changes may in turn affect
        // webhooks and policies. This happens at most once.
        let before = request.object.clone();
        self.fill_in(request).await?;
        self.mutating_policies(request, true)?;
        if *request.object != before {
            round.plugins_changed();
        }
        self.mutating_webhooks(request, &mut round, true).await
    }

    async fn check(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let operation = request.operation;
        authorization::escalation::check(&self.context.authorizers, request)?;
        resource_claims::check(&self.context, request, self.granular_claim_status)?;
        let account: Plugin = |_, request| service_account::validate(request);
        self.run(Step::Validate, &[(const { id("ServiceAccount") }, WRITES, account)], request)?;
        self.run(Step::Validate, VALIDATING, request)?;
        if self.on(const { id("ValidatingAdmissionPolicy") }) {
            let began = Instant::now();
            let outcome = self.policies.validate(&self.context, request);
            self.took(const { id("ValidatingAdmissionPolicy") }, Step::Validate, operation, &outcome, began);
            outcome?;
        }
        if self.on(const { id("ValidatingAdmissionWebhook") }) {
            let began = Instant::now();
            let outcome = self.webhooks.validate(&self.context, request).await;
            self.took(const { id("ValidatingAdmissionWebhook") }, Step::Validate, operation, &outcome, began);
            outcome?;
        }
        if self.on(const { id("ResourceQuota") }) && WRITES.contains(&operation) {
            let began = Instant::now();
            let outcome = self.quotas.validate(&self.context, request).await;
            self.took(const { id("ResourceQuota") }, Step::Validate, operation, &outcome, began);
            outcome?;
        }
        Ok(())
    }
}

#[async_trait]
impl Admission for Chain {
    async fn admit(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let began = Instant::now();
        let outcome = self.change(request).await;
        self.context.metrics.step(Step::Admit, request.operation, outcome.is_err(), began.elapsed());
        outcome
    }

    fn shows_objects(&self) -> bool {
        self.webhooks.any(&self.context) || self.policies.any(&self.context)
    }

    async fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let began = Instant::now();
        let outcome = self.check(request).await;
        self.context.metrics.step(Step::Validate, request.operation, outcome.is_err(), began.elapsed());
        outcome
    }
}

/// Whether the request writes (creates, updates) this resource itself, not a subresource.
pub(crate) fn writes(request: &AdmissionRequest<'_>, group: &str, resource: &str) -> bool {
    matches!(request.operation, Operation::Create | Operation::Update)
        && request.group == group
        && request.resource == resource
        && request.subresource.is_empty()
}

pub(crate) fn creates(request: &AdmissionRequest<'_>, group: &str, resource: &str) -> bool {
    request.operation == Operation::Create && writes(request, group, resource)
}

/// The name for messages: that of the request or, before one is generated, of the object.
pub(crate) fn name<'a>(request: &'a AdmissionRequest<'_>) -> &'a str {
    if !request.name.is_empty() {
        return request.name;
    }
    let meta = &request.object["metadata"];
    let text = |field: &str| meta[field].as_str().filter(|s| !s.is_empty());
    text("name").or_else(|| text("generateName")).unwrap_or_default()
}

/// The error that rejects this request.
pub(crate) fn refuse(request: &AdmissionRequest<'_>, message: impl std::fmt::Display) -> Status {
    Status::forbidden(request.resource, request.group, name(request), message)
}

/// The field as an object; reset to empty if it is missing or has another type.
pub(crate) fn object<'a>(value: &'a mut Value, field: &str) -> &'a mut Map<String, Value> {
    let member = &mut value[field];
    if !member.is_object() {
        *member = Value::Object(Map::new());
    }
    match member {
        Value::Object(map) => map,
        _ => unreachable!("just made an object"),
    }
}

/// The field as an array; reset to empty if it is missing or has another type.
pub(crate) fn array<'a>(value: &'a mut Value, field: &str) -> &'a mut Vec<Value> {
    let member = &mut value[field];
    if !member.is_array() {
        *member = Value::Array(Vec::new());
    }
    match member {
        Value::Array(items) => items,
        _ => unreachable!("just made an array"),
    }
}

/// The items of an array field; empty if it is not an array.
pub(crate) fn items<'a>(value: &'a Value, field: &str) -> std::slice::Iter<'a, Value> {
    value.get_or_null(field).as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

pub(crate) fn is_mirror_pod(pod: &Value) -> bool {
    !pod.at("metadata.annotations")["kubernetes.io/config.mirror"].is_null()
}

#[cfg(test)]
pub(crate) mod testing {
    use super::versions::VersionsOf;
    use super::*;
    use crate::authorization::{Mode, node::NodeAuthorizer, rbac::Rbac};
    use crate::interfaces::Notes;
    use crate::security::testing::FakeObjects;
    use apimachinery::user::UserInfo;

    pub fn context(objects: &Arc<FakeObjects>) -> Context {
        let node = NodeAuthorizer::new(objects.clone(), vec![]);
        let authorizers =
            authorization::Chain::of_modes(&[Mode::Rbac], node, Arc::new(Rbac::new(objects.clone())));
        Context {
            objects: objects.clone(),
            writer: objects.clone(),
            authorizers: Arc::new(authorizers),
            clock: Clock::system(),
            metrics: AdmissionMetrics::new(&Default::default()),
            toleration_seconds: TolerationSeconds::default(),
            plugins: PluginSettings::default(),
            group_features: Features { preemption: true, ..Features::default() },
        }
    }

    /// Owned data from which an admission request is borrowed.
    pub struct Request {
        pub operation: Operation,
        pub group: &'static str,
        pub resource: &'static str,
        pub subresource: &'static str,
        pub user: UserInfo,
        pub object: Value,
        pub old: Option<Value>,
        pub notes: Notes,
        pub options: Value,
    }

    impl Request {
        pub fn create(group: &'static str, resource: &'static str, object: Value) -> Request {
            Request {
                operation: Operation::Create,
                group,
                resource,
                subresource: "",
                user: UserInfo::new("alice", &[]),
                object,
                old: None,
                notes: Notes::default(),
                options: Value::Null,
            }
        }

        pub fn with<T>(&mut self, f: impl FnOnce(&mut AdmissionRequest<'_>) -> T) -> T {
            let source = if self.object.is_null() {
                self.old.clone().unwrap_or_default()
            } else {
                self.object.clone()
            };
            let text = |field: &str| source["metadata"][field].as_str().unwrap_or_default().to_owned();
            let (namespace, name, kind) =
                (text("namespace"), text("name"), source["kind"].as_str().unwrap_or_default().to_owned());
            f(&mut AdmissionRequest {
                versions: &VersionsOf::default(),
                operation: self.operation,
                group: self.group,
                version: "v1",
                kind: &kind,
                resource: self.resource,
                subresource: self.subresource,
                namespace: &namespace,
                name: &name,
                user: &self.user,
                dry_run: false,
                options: &self.options,
                object: &mut self.object,
                old_object: self.old.as_ref(),
                notes: &mut self.notes,
            })
        }
    }
}
