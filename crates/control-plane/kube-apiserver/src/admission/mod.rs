//! Admission control: mutates and validates objects before they are written.
//!
//! Plugins run in upstream's order. Most are plain functions over the request and the caches.

mod authorizer_value;
mod certificates;
pub(crate) mod conditions;
pub(crate) mod configuration;
pub mod configuration_file;
mod defaults;
mod derived;
mod description;
mod event_rate_limit;
mod external_ips;
mod image_policy;
mod image_pulls;
mod limit_ranger;
mod manifests;
pub mod matching;
mod metrics;
mod namespaces;
mod node_restriction;
mod node_selection;
mod options_annotation;
mod owner_references;
pub use apimachinery::pod_resources;
mod plugins;
mod pod_certificates;
mod pod_groups;
mod pod_references;
mod pod_resize;
mod pod_security;
pub mod policies;
mod priority;
pub mod quota;
mod resource_claims;
mod service_account;
mod tolerations;
pub mod versions;
pub mod webhooks;
mod wireguard_keys;

pub use configuration_file::PluginSettings;
use std::future::ready;
use std::sync::Arc;
use std::time::Instant;

use api::features::Features;
use apimachinery::clock::Clock;
use apimachinery::object::Encoded;
use apimachinery::status::Status;
use async_trait::async_trait;
use futures::future::BoxFuture;
use serde_json::{Map, Value};

use crate::aggregate::aggregate;
use crate::authorization;
use crate::interfaces::{Admission, AdmissionRequest, AdmissionTarget, Objects, Operation, Writer};
use crate::metrics::Families;
use crate::tasks::Tasks;
use api::value::Read;
use metrics::Step;
use plugins::{PluginId, id};

#[cfg(test)]
pub(crate) use plugins::OPTIONAL_PLUGINS;
pub(crate) use plugins::Selection;
pub use plugins::{DEFAULT_PLUGINS, SelectionError};

pub use metrics::AdmissionMetrics;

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

impl Context {
    /// An object from the cache or, as it may be too new for that, from the store.
    async fn find(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<Encoded>, Status> {
        match self.objects.get(group, resource, namespace, name) {
            Some(object) => Ok(object),
            None => self.writer.read(group, resource, namespace, name).await,
        }
    }

    /// The group and resource of a kind, and whether it is namespaced.
    fn resource_of<'a>(&self, api_version: &'a str, kind: &str) -> Option<(&'a str, String, bool)> {
        let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
        let (resource, namespaced) = match apimachinery::resources::find_kind(group, version, kind) {
            Some(known) => (known.resource.to_owned(), known.namespaced),
            None => self.objects.custom_kind(group, version, kind)?,
        };
        Some((group, resource, namespaced))
    }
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

#[derive(Clone, Copy)]
enum Plugin {
    Plain(fn(&Context, &mut AdmissionRequest<'_>) -> Result<(), Status>),
    /// One that waits for the store or a server, or keeps state in the chain.
    Async(for<'a> fn(&'a Chain, &'a mut AdmissionRequest<'_>) -> BoxFuture<'a, Result<(), Status>>),
}
use Plugin::{Async, Plain};

const WRITES: &[Operation] = &[Operation::Create, Operation::Update];
const CREATES: &[Operation] = &[Operation::Create];
const UPDATES: &[Operation] = &[Operation::Update];
const CHANGES: &[Operation] = &[Operation::Create, Operation::Update, Operation::Delete];
const ALL: &[Operation] = &[Operation::Create, Operation::Update, Operation::Delete, Operation::Connect];

/// Plugins by upstream's name, in upstream's order, with the operations they are for. Mutating policies and webhooks follow.
const MUTATING: &[(PluginId, &[Operation], Plugin)] = &[
    (id("NamespaceAutoProvision"), CREATES, Async(|c, r| Box::pin(namespaces::provision(&c.context, r)))),
    (id("NamespaceLifecycle"), CHANGES, Plain(namespaces::lifecycle)),
    (id("LimitRanger"), WRITES, Async(|c, r| Box::pin(limit_ranger::admit(&c.context, &c.limit_ranges, r)))),
    (id("ServiceAccount"), WRITES, Async(|c, r| Box::pin(service_account::admit(&c.context, r)))),
    (id("NodeRestriction"), CHANGES, Plain(node_restriction::admit)),
    (id("TaintNodesByCondition"), CREATES, Plain(defaults::taint_new_nodes)),
    (id("AlwaysPullImages"), WRITES, Plain(image_pulls::admit)),
    (id("PodNodeSelector"), CREATES, Plain(node_selection::admit)),
    (id("Priority"), WRITES, Plain(priority::admit)),
    (id("DefaultTolerationSeconds"), WRITES, Plain(defaults::toleration_seconds)),
    (id("PodTolerationRestriction"), WRITES, Plain(tolerations::admit)),
    (id("ExtendedResourceToleration"), WRITES, Plain(tolerations::for_extended_resources)),
    (id("DefaultStorageClass"), CREATES, Plain(defaults::storage_class)),
    (id("StorageObjectInUseProtection"), CREATES, Plain(defaults::protection_finalizers)),
    (id("PodGroupProtection"), CREATES, Plain(pod_groups::protection_finalizer)),
    (id("RuntimeClass"), CREATES, Async(|c, r| Box::pin(defaults::runtime_class(&c.context, r)))),
    (id("DefaultIngressClass"), CREATES, Plain(defaults::ingress_class)),
    (id("PodTopologyLabels"), CREATES, Plain(defaults::topology_labels)),
    (id("AlwaysDeny"), ALL, Plain(|_, r| Err(refuse(r, "admission control is denying all modifications")))),
];

const VALIDATING: &[(PluginId, &[Operation], Plugin)] = &[
    (id("NamespaceExists"), CHANGES, Plain(namespaces::exists)),
    (id("LimitPodHardAntiAffinityTopology"), WRITES, Plain(node_selection::limit_anti_affinity)),
    (id("LimitRanger"), WRITES, Plain(limit_ranger::validate)),
    (id("ServiceAccount"), WRITES, Async(|c, r| Box::pin(service_account::validate(&c.context, r)))),
    (id("AlwaysPullImages"), WRITES, Plain(image_pulls::validate)),
    (
        id("ImagePolicyWebhook"),
        WRITES,
        Async(|c, r| Box::pin(image_policy::validate(c.image_policy.as_ref(), r))),
    ),
    (id("PodSecurity"), WRITES, Plain(pod_security::validate)),
    (id("PodNodeSelector"), CREATES, Plain(node_selection::validate)),
    (id("Priority"), WRITES, Plain(priority::validate)),
    (id("PodTolerationRestriction"), WRITES, Plain(tolerations::validate)),
    (id("EventRateLimit"), WRITES, Async(|c, r| Box::pin(ready(c.event_limits.validate(&c.context, r))))),
    (id("OwnerReferencesPermissionEnforcement"), WRITES, Plain(owner_references::validate)),
    (id("PersistentVolumeClaimResize"), UPDATES, Plain(defaults::claim_resize)),
    (id("RuntimeClass"), CREATES, Async(|c, r| Box::pin(defaults::runtime_overhead(&c.context, r)))),
    (id("CertificateApproval"), UPDATES, Plain(certificates::approval)),
    (id("CertificateSigning"), UPDATES, Plain(certificates::signing)),
    (id("ClusterTrustBundleAttest"), WRITES, Plain(certificates::attest)),
    (id("CertificateSubjectRestriction"), CREATES, Plain(certificates::subject_restriction)),
    (id("DenyServiceExternalIPs"), WRITES, Plain(external_ips::validate)),
    (id("PodGroupWorkloadExists"), CREATES, Plain(pod_groups::workload_exists)),
    (id("NodeDeclaredFeatureValidator"), UPDATES, Plain(pod_resize::declared_features)),
    (id("JobValidation"), UPDATES, Plain(pod_groups::job_size)),
    (id("PodResizeValidator"), UPDATES, Plain(pod_resize::node_capacity)),
    (id("ValidatingAdmissionPolicy"), ALL, Async(|c, r| Box::pin(ready(c.policies.validate(&c.context, r))))),
    (id("ValidatingAdmissionWebhook"), ALL, Async(|c, r| Box::pin(c.webhooks.validate(&c.context, r)))),
    (id("ResourceQuota"), WRITES, Async(|c, r| Box::pin(c.quotas.validate(&c.context, r)))),
];

pub struct Chain {
    context: Context,
    selection: Selection,
    event_limits: event_rate_limit::Limits,
    image_policy: Option<image_policy::Backend>,
    limit_ranges: limit_ranger::Confirmed,
    quotas: quota::Quotas,
    webhooks: webhooks::Webhooks,
    policies: policies::Policies,
    granular_claim_status: bool,
}

impl Chain {
    /// Fails unless every plugin can run as it is named and configured.
    pub async fn new(context: Context, enable: &[String], disable: &[String]) -> anyhow::Result<Chain> {
        let selection = Selection::new(enable, disable, &context.plugins.configured)?;
        let image_policy = match &context.plugins.image_policy {
            Some(settings) => Some(image_policy::Backend::new(settings, context.clock.clone()).await?),
            None => None,
        };
        Ok(Chain {
            event_limits: event_rate_limit::Limits::new(&context.plugins.event_rate_limit),
            limit_ranges: limit_ranger::Confirmed::new(limit_ranger::CONFIRMED_MAX, context.clock.clone()),
            context,
            selection,
            image_policy,
            quotas: quota::Quotas::default(),
            webhooks: webhooks::Webhooks::default(),
            policies: policies::Policies::default(),
            granular_claim_status: true,
        })
    }

    pub(crate) fn with_granular_claim_status(self, granular_claim_status: bool) -> Chain {
        Chain { granular_claim_status, ..self }
    }

    /// Loads the webhooks and policies that come from files, and reloads them when the files change.
    pub(crate) fn follow_manifests(
        self: &Arc<Chain>,
        families: &Families,
        tasks: &Tasks,
    ) -> anyhow::Result<()> {
        for directory in self.context.plugins.manifests.clone() {
            anyhow::ensure!(
                self.context.group_features.admission_manifests,
                "staticManifestsDir needs the feature gate ManifestBasedAdmissionControlConfig"
            );

            let chain = self.clone();
            let plugin = directory.plugin;
            directory.follow(families, tasks, move |objects| match plugin.calls_webhooks() {
                true => chain.webhooks.set_manifests(plugin.mutates, objects),
                false => chain.policies.set_manifests(plugin.mutates, objects),
            })?;
        }
        Ok(())
    }

    fn on(&self, plugin: PluginId) -> bool {
        self.selection.has(plugin)
    }

    fn mutating_policies(&self, request: &mut AdmissionRequest<'_>, second: bool) -> Result<bool, Status> {
        const PLUGIN: PluginId = id("MutatingAdmissionPolicy");
        if !self.on(PLUGIN) {
            return Ok(false);
        }
        let began = Instant::now();
        let outcome = self.policies.mutate(&self.context, request, second);
        self.took(PLUGIN, Step::Admit, request, &outcome, began);
        outcome
    }

    async fn run(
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
            let outcome = match plugin {
                Plain(plugin) => plugin(&self.context, request),
                Async(plugin) => plugin(self, request).await,
            };
            // Reuse this end time as the next start: reading the clock costs as much as most plugins.
            began = self.took(id, step, request, &outcome, began);
            outcome?;
        }
        Ok(())
    }

    /// Records the duration of a plugin and logs its refusal. Returns the current time.
    fn took<T>(
        &self,
        plugin: PluginId,
        step: Step,
        request: &AdmissionRequest<'_>,
        outcome: &Result<T, Status>,
        began: Instant,
    ) -> Instant {
        let now = Instant::now();
        self.context.metrics.built_in(plugin, step, request.operation, outcome.is_err(), now - began);

        if let Err(status) = outcome {
            tracing::debug!(
                plugin = plugin.name(),
                operation = ?request.operation,
                resource = request.resource,
                namespace = request.namespace,
                name = request.name,
                user = request.user.name,
                code = status.code,
                // The message of a webhook or policy may quote the object.
                reason = (request.resource != "secrets").then_some(tracing::field::display(status)),
                "an admission plugin refused the request"
            );
        }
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
        self.took(PLUGIN, Step::Admit, request, &outcome, began);
        outcome
    }

    async fn change(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        // Empty caches would pass for a cluster without webhooks, policies and quotas.
        if !self.context.objects.is_filled() {
            return Err(Status::service_unavailable("not yet ready to handle request").retry_after(1));
        }
        namespaces::wait_for_cache(&self.context, request).await?;
        self.run(Step::Admit, MUTATING, request).await?;
        let by_policy = self.mutating_policies(request, false)?;
        let mut round = webhooks::Round::default();
        self.mutating_webhooks(request, &mut round, false).await?;
        if !by_policy && !round.changed {
            return Ok(());
        }
        // Reinvocation: external mutations may need the built-in plugins again, whose changes may in turn affect
        // webhooks and policies. This happens at most once.
        let before = round.has_reinvocable().then(|| request.object.clone());
        self.run(Step::Admit, MUTATING, request).await?;
        self.mutating_policies(request, true)?;
        if before.is_some_and(|before| *request.object != before) {
            round.plugins_changed();
        }
        self.mutating_webhooks(request, &mut round, true).await
    }

    async fn check(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        authorization::escalation::check(&self.context.authorizers, request)?;
        options_annotation::check(request)?;
        pod_security::limited_users::check(&self.context, request).await?;
        pod_certificates::check_answer(&self.context, request)?;
        policies::param_access::check(&self.context, request).await?;
        resource_claims::check(&self.context, request, self.granular_claim_status)?;
        self.run(Step::Validate, VALIDATING, request).await?;

        // The namespace may have been emptied while webhooks were asked, and nothing would delete a later object.
        const LIFECYCLE: PluginId = id("NamespaceLifecycle");
        if request.operation == Operation::Create && self.on(LIFECYCLE) {
            namespaces::lifecycle(&self.context, request)?;
        }
        Ok(())
    }
}

#[async_trait]
impl Admission for Chain {
    async fn admit(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let began = Instant::now();
        let outcome = self.change(request).await;
        pod_security::limited_users::mark_delegation(&self.context, request);
        self.context.metrics.step(Step::Admit, request.operation, outcome.is_err(), began.elapsed());
        outcome
    }

    fn shows_objects(&self, target: &AdmissionTarget<'_>) -> bool {
        self.webhooks.may_match(&self.context, target) || self.policies.may_match(&self.context, target)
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

/// Refuses the request for all of `problems`, if there are any.
fn refuse_all(request: &AdmissionRequest<'_>, problems: &[String]) -> Result<(), Status> {
    if problems.is_empty() { Ok(()) } else { Err(refuse(request, aggregate(problems))) }
}

/// Whether the request adds ephemeral containers to a pod.
fn adds_ephemeral_containers(request: &AdmissionRequest<'_>) -> bool {
    (request.group, request.resource, request.subresource) == ("", "pods", "ephemeralcontainers")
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
