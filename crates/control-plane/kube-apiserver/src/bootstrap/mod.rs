//! Objects the API server creates at bootstrap: roles, namespaces, priorities, flow control, the `kubernetes` service.
//!
//! Missing objects are written concurrently, so on an empty store they share group commits. After that, reconciliation
//! runs only on changes.

pub mod flow_control;
mod keep;
pub mod kubernetes_service;
pub mod live_servers;
pub mod rbac;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::clock::Clock;
use apimachinery::status::Status;
use arc_swap::ArcSwap;
use backoff::Backoff;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::allocators::ServiceAllocators;
use crate::authorization::rbac::GROUP as RBAC;
use crate::interfaces::{Objects, Writer};
use rbac::OptionalKinds;

const NAMESPACES: [&str; 4] = ["kube-system", "kube-public", "kube-node-lease", "default"];
const FLOW_CONTROL: &str = "flowcontrol.apiserver.k8s.io";
const NETWORKING: &str = "networking.k8s.io";
/// After this many attempts the server reports ready, so that the cause can be removed, and goes on trying.
const STARTUP_ATTEMPTS: u32 = 10;

const SERVERS_KNOWN_WITHIN: Duration = Duration::from_secs(5);

/// The `/readyz` checks that cover bootstrapping.
pub const READY_CHECKS: [&str; 5] = [
    "poststarthook/start-system-namespaces-controller",
    "poststarthook/rbac/bootstrap-roles",
    "poststarthook/scheduling/bootstrap-system-priority-classes",
    "poststarthook/priority-and-fairness-config-producer",
    "poststarthook/bootstrap-controller",
];

/// Options for the bootstrap objects that are not in the fixed tables.
#[derive(Clone, Debug)]
pub struct Options {
    /// Where clients in the cluster reach this server.
    pub advertise_address: IpAddr,
    pub secure_port: u16,
    /// The node port of the service `kubernetes`; 0 for none.
    pub node_port: u16,
    pub service_cidrs: Vec<ipnet::IpNet>,
    /// Content of kube-system/extension-apiserver-authentication.
    pub extension_authentication: serde_json::Map<String, Value>,
}

pub struct Bootstrap {
    pub(crate) objects: Arc<dyn Objects>,
    pub(crate) writer: Arc<dyn Writer>,
    pub(crate) options: Options,
    /// [`Options::extension_authentication`] with the CAs that the server has now.
    pub(crate) extension_data: Arc<ArcSwap<serde_json::Map<String, Value>>>,
    pub(crate) clock: Clock,
    pub(crate) allocators: Option<Arc<ServiceAllocators>>,
    /// The optional kinds that the default roles cover.
    pub(crate) kinds: OptionalKinds,
    /// Addresses of the API servers that are alive.
    pub(crate) servers: watch::Receiver<Vec<IpAddr>>,
    pub(crate) done: watch::Sender<bool>,
}

struct Item {
    group: &'static str,
    version: &'static str,
    resource: &'static str,
    object: Value,
}

impl Bootstrap {
    pub fn new(
        objects: Arc<dyn Objects>,
        writer: Arc<dyn Writer>,
        options: Options,
        clock: Clock,
    ) -> Bootstrap {
        // Lists only this server unless a task tracks the others.
        let servers = watch::channel(vec![options.advertise_address]).1;
        Bootstrap {
            objects,
            writer,
            extension_data: Arc::new(ArcSwap::from_pointee(options.extension_authentication.clone())),
            options,
            clock,
            allocators: None,
            kinds: OptionalKinds::default(),
            servers,
            done: watch::channel(false).0,
        }
    }

    /// Sets the source of the `kubernetes` Service's endpoints.
    pub fn with_servers(mut self, servers: watch::Receiver<Vec<IpAddr>>) -> Bootstrap {
        self.servers = servers;
        self
    }

    /// Sets the allocators whose IPAddress objects are repaired.
    pub fn with_allocators(mut self, allocators: Arc<ServiceAllocators>) -> Bootstrap {
        self.allocators = Some(allocators);
        self
    }

    /// Includes PodGroups in the default roles.
    pub fn with_pod_groups(mut self, served: bool) -> Bootstrap {
        self.kinds.pod_groups = served;
        self
    }

    /// Lets scheduler and controllers read DeviceTaintRules as well.
    pub fn with_device_taint_rules(mut self, served: bool) -> Bootstrap {
        self.kinds.device_taint_rules = served;
        self
    }

    /// Becomes true when all objects covered by [`READY_CHECKS`] exist.
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.done.subscribe()
    }

    /// Creates missing objects, then reconciles them until shutdown.
    pub async fn run(self, shutdown: CancellationToken) {
        let started = std::time::Instant::now();
        let Some(is_complete) = shutdown.run_until_cancelled(self.make()).await else { return };
        tracing::info!(
            took_ms = started.elapsed().as_millis() as u64,
            is_complete,
            "default objects are in place"
        );
        self.done.send_replace(true);
        shutdown.run_until_cancelled(self.keep(is_complete)).await;
    }

    /// Does what must precede readiness. Returns whether all [defaults](Self::ensure_defaults) were written.
    async fn make(&self) -> bool {
        let mut delays = Backoff::new(Duration::from_millis(50), Duration::from_millis(3200)).delays();
        let mut is_complete = false;
        for _ in 0..STARTUP_ATTEMPTS {
            is_complete = self.ensure_defaults().await;
            if is_complete {
                break;
            }
            tokio::time::sleep(delays.next_delay()).await;
        }
        self.service_cidr_status().await;
        self.repair_addresses().await;

        // The Service should have endpoints before this server reports ready.
        let known = tokio::time::timeout(SERVERS_KNOWN_WITHIN, async {
            self.servers.clone().wait_for(|servers| !servers.is_empty()).await.is_ok()
        });
        let _ = known.await;
        self.ensure_kubernetes_service().await;
        if let Err(error) = self.update_service_ports().await {
            tracing::warn!(%error, "failed to update the ports of the Service default/kubernetes");
        }
        is_complete
    }

    async fn repair_addresses(&self) -> bool {
        match &self.allocators {
            Some(allocators) => allocators.repair().await,
            None => true,
        }
    }

    /// Creates or reconciles all objects but the `kubernetes` Service. Returns false if a write has failed.
    async fn ensure_defaults(&self) -> bool {
        let has_namespaces = self.ensure_all(self.namespaces()).await;

        let mut items = Vec::new();
        for default in rbac::defaults_with(self.kinds) {
            items.push(Item {
                group: RBAC,
                version: "v1",
                resource: default.resource,
                object: default.object,
            });
        }
        items.extend(flow_control_items());
        items.extend(priority_classes());
        items.push(self.service_cidr());
        items.extend(self.extension_authentication());
        items.push(self.legacy_token_tracking());
        self.ensure_all(items).await && has_namespaces
    }

    fn namespaces(&self) -> Vec<Item> {
        let object =
            |name: &str| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        NAMESPACES
            .iter()
            .filter(|name| self.objects.get("", "namespaces", "", name).is_none())
            .map(|name| Item { group: "", version: "v1", resource: "namespaces", object: object(name) })
            .collect()
    }

    fn service_cidr(&self) -> Item {
        let cidrs: Vec<String> = self.options.service_cidrs.iter().map(|c| c.trunc().to_string()).collect();
        let object = json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
                            "metadata": {"name": "kubernetes"}, "spec": {"cidrs": cidrs}});
        Item { group: NETWORKING, version: "v1", resource: "servicecidrs", object }
    }

    /// Marks the default ServiceCIDR ready if it has this server's ranges. Returns false if that has failed.
    async fn service_cidr_status(&self) -> bool {
        let stored = self.objects.get(NETWORKING, "servicecidrs", "", "kubernetes");
        let Some(mut object) = stored.and_then(|stored| stored.to_value().ok()) else { return true };
        if object["status"]["conditions"]
            .as_array()
            .is_some_and(|all| all.iter().any(|c| c["type"] == "Ready"))
            || !object["metadata"]["deletionTimestamp"].is_null()
            || object["spec"] != self.service_cidr().object["spec"]
        {
            return true;
        }

        object["status"] = json!({"conditions": [{
            "type": "Ready",
            "status": "True",
            "reason": "",
            "message": "Kubernetes default Service CIDR is ready",
            "lastTransitionTime": self.clock.now_rfc3339(),
        }]});
        let result = self.writer.update(NETWORKING, "v1", "servicecidrs/status", object).await;
        result
            .inspect_err(|error| tracing::debug!(%error, "failed to mark the default ServiceCIDR ready"))
            .is_ok()
    }

    fn extension_authentication(&self) -> Option<Item> {
        let data = self.extension_data.load_full();
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"},
            "data": *data});
        (!data.is_empty()).then_some(Item { group: "", version: "v1", resource: "configmaps", object })
    }

    /// Records when legacy token tracking began; an existing date is kept.
    fn legacy_token_tracking(&self) -> Item {
        const NAME: &str = "kube-apiserver-legacy-service-account-token-tracking";
        let stored = self.objects.get("", "configmaps", "kube-system", NAME).and_then(|o| o.to_value().ok());
        let since = stored.as_ref().and_then(|o| o["data"]["since"].as_str());
        let since = since.filter(|s| s.parse::<jiff::civil::Date>().is_ok()).map(str::to_owned);
        let since = since.unwrap_or_else(|| self.clock.now().strftime("%Y-%m-%d").to_string());
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": NAME, "namespace": "kube-system"}, "data": {"since": since}});
        Item { group: "", version: "v1", resource: "configmaps", object }
    }

    /// Creates or reconciles objects. Returns false if a write has failed.
    async fn ensure_all(&self, items: Vec<Item>) -> bool {
        let mut pending: FuturesUnordered<_> = items.into_iter().map(|item| self.ensure(item)).collect();
        let mut settled = true;
        while let Some(written) = pending.next().await {
            settled &= written;
        }
        settled
    }

    async fn ensure(&self, item: Item) -> bool {
        let Err(error) = self.try_ensure(&item).await else { return true };
        let name = item.object["metadata"]["name"].as_str().unwrap_or_default();
        tracing::warn!(
            resource = item.resource,
            name,
            %error,
            "failed to create or update a built-in API object"
        );
        false
    }

    async fn try_ensure(&self, item: &Item) -> Result<(), Status> {
        let meta = &item.object["metadata"];
        let text = |field: &str| meta[field].as_str().unwrap_or_default();
        let stored = self.objects.get(item.group, item.resource, text("namespace"), text("name"));
        let Some(stored) = stored else {
            let created =
                self.writer.create(item.group, item.version, item.resource, item.object.clone()).await;
            return match created {
                // A resource that is not found is turned off.
                Err(status) if status.reason != "AlreadyExists" && status.code != 404 => Err(status),
                _ => Ok(()),
            };
        };
        let Ok(stored) = stored.to_value() else { return Ok(()) };
        let wanted = match item.group {
            RBAC if rbac::is_protected(&stored) => None,
            RBAC if stored.get("roleRef").is_some() && !same_role(&stored, &item.object) => {
                self.writer.delete(item.group, item.resource, text("namespace"), text("name")).await?;
                self.writer.create(item.group, item.version, item.resource, item.object.clone()).await?;
                return Ok(());
            }
            RBAC => rbac::reconciled(&stored, &item.object),
            FLOW_CONTROL => flow_control::reconciled(&stored, &item.object),
            NETWORKING => with_second_family(stored, &item.object),
            "" if item.resource == "configmaps" => {
                let mut object = stored.clone();
                for (key, value) in item.object["data"].as_object().into_iter().flatten() {
                    object["data"][key] = value.clone();
                }
                (object != stored).then_some(object)
            }
            _ => None,
        };
        match wanted {
            Some(object) => {
                self.writer.update(item.group, item.version, item.resource, object).await.map(|_| ())
            }
            None => Ok(()),
        }
    }
}

fn flow_control_items() -> Vec<Item> {
    let item = |(resource, object)| Item { group: FLOW_CONTROL, version: "v1", resource, object };
    flow_control::defaults().into_iter().map(item).collect()
}

/// The default ServiceCIDR of a cluster that becomes dual-stack. Its ranges cannot change in any other way.
fn with_second_family(mut stored: Value, configured: &Value) -> Option<Value> {
    let cidrs = &configured["spec"]["cidrs"];
    if cidrs[1].is_null() || stored["spec"]["cidrs"] != json!([cidrs[0]]) {
        return None;
    }
    stored["spec"]["cidrs"] = cidrs.clone();
    Some(stored)
}

fn same_role(a: &Value, b: &Value) -> bool {
    a["roleRef"]["kind"] == b["roleRef"]["kind"] && a["roleRef"]["name"] == b["roleRef"]["name"]
}

fn priority_classes() -> Vec<Item> {
    let class = |name: &str, value: i64, description: &str| Item {
        group: "scheduling.k8s.io",
        version: "v1",
        resource: "priorityclasses",
        object: json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
                       "value": value, "description": description}),
    };
    vec![
        class(
            "system-node-critical",
            2_000_001_000,
            "Used for system critical pods that must not be moved from their current node.",
        ),
        class(
            "system-cluster-critical",
            2_000_000_000,
            "Used for system critical pods that must run in the cluster, but can be moved to another node if \
             necessary.",
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::testing::FakeObjects;

    fn bootstrap(objects: Arc<FakeObjects>) -> Bootstrap {
        let options = Options {
            advertise_address: "192.0.2.1".parse().unwrap(),
            secure_port: 6443,
            node_port: 0,
            service_cidrs: vec!["10.96.0.0/16".parse().unwrap()],
            extension_authentication: serde_json::Map::from_iter([("client-ca-file".into(), json!("PEM"))]),
        };
        Bootstrap::new(objects.clone(), objects, options, Clock::system())
    }

    #[tokio::test]
    async fn fills_an_empty_store() {
        let objects = Arc::new(FakeObjects::default());
        bootstrap(objects.clone()).make().await;
        for (group, resource, namespace, name) in [
            ("", "namespaces", "", "kube-node-lease"),
            (RBAC, "clusterroles", "", "cluster-admin"),
            (RBAC, "rolebindings", "kube-public", "system:controller:bootstrap-signer"),
            (FLOW_CONTROL, "flowschemas", "", "catch-all"),
            ("scheduling.k8s.io", "priorityclasses", "", "system-node-critical"),
            ("networking.k8s.io", "servicecidrs", "", "kubernetes"),
            ("", "configmaps", "kube-system", "extension-apiserver-authentication"),
            ("", "services", "default", "kubernetes"),
            ("", "endpoints", "default", "kubernetes"),
            ("discovery.k8s.io", "endpointslices", "default", "kubernetes"),
        ] {
            assert!(objects.get(group, resource, namespace, name).is_some(), "{resource} {name}");
        }
        let before = objects.get(RBAC, "clusterroles", "", "admin").unwrap().resource_version;
        bootstrap(objects.clone()).make().await;
        assert_eq!(objects.get(RBAC, "clusterroles", "", "admin").unwrap().resource_version, before);
    }

    #[tokio::test]
    async fn an_endpoint_slice_of_the_other_ip_family_is_replaced() {
        let objects = Arc::new(FakeObjects::default());
        let old = json!({"metadata": {"name": "kubernetes", "namespace": "default", "uid": "old"}, "addressType": "IPv6"});
        objects.put("discovery.k8s.io", "endpointslices", old);
        bootstrap(objects.clone()).make().await;

        let slice = objects.get("discovery.k8s.io", "endpointslices", "default", "kubernetes").unwrap();
        assert_ne!(slice.uid(), "old");
        assert_eq!(slice.to_value().unwrap()["addressType"], "IPv4");
    }

    #[tokio::test]
    async fn aggregates_new_roles() {
        let objects = Arc::new(FakeObjects::default());
        let bootstrap = bootstrap(objects.clone());
        bootstrap.make().await;
        let label = "rbac.authorization.k8s.io/aggregate-to-view";
        let rule = json!({"verbs": ["get"], "apiGroups": ["example.com"], "resources": ["widgets"]});
        let role = json!({"metadata": {"name": "w", "labels": {label: "true"}}, "rules": [rule]});
        objects.put(RBAC, "clusterroles", role);
        for _ in 0..3 {
            bootstrap.aggregate().await;
        }
        for name in ["view", "edit", "admin"] {
            let role = objects.get(RBAC, "clusterroles", "", name).unwrap().to_value().unwrap();
            assert!(role["rules"].as_array().unwrap().contains(&rule), "{name}");
        }
    }

    #[tokio::test]
    async fn a_protected_binding_to_another_role_is_not_replaced() {
        for (autoupdate, want) in [("false", "view"), ("true", "system:discovery")] {
            let objects = Arc::new(FakeObjects::default());
            let binding = json!({"roleRef": {"kind": "ClusterRole", "name": "view"},
                "metadata": {"name": "system:discovery", "annotations": {rbac::AUTOUPDATE: autoupdate}}});
            objects.put(RBAC, "clusterrolebindings", binding);
            bootstrap(objects.clone()).make().await;
            let binding = objects.get(RBAC, "clusterrolebindings", "", "system:discovery").unwrap();
            assert_eq!(binding.to_value().unwrap()["roleRef"]["name"], want);
        }
    }

    #[tokio::test]
    async fn a_start_takes_over_a_new_port_and_a_second_ip_family() {
        let objects = Arc::new(FakeObjects::default());
        let mut bootstrap = bootstrap(objects.clone());
        bootstrap.make().await;

        bootstrap.options.node_port = 30443;
        bootstrap.options.service_cidrs.push("fd00::/112".parse().unwrap());
        bootstrap.make().await;

        let service = objects.get("", "services", "default", "kubernetes").unwrap().to_value().unwrap();
        assert_eq!(service["spec"]["ports"][0]["nodePort"], 30443);
        let ranges = objects.get(NETWORKING, "servicecidrs", "", "kubernetes").unwrap().to_value().unwrap();
        assert_eq!(ranges["spec"]["cidrs"], json!(["10.96.0.0/16", "fd00::/112"]));
    }
}
