//! Computes the node's status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cri::api::{RuntimeCondition, StatusResponse};
use erased::Sort;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeFeatures,
    NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeSpec, NodeStatus, NodeSwapStatus, NodeSystemInfo,
    Taint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde_json::Value;
use tokio::time::Instant;

use super::StatusDependencies;
use crate::config::Config;
use crate::host::machine::architecture;

pub const VERSION: &str = apimachinery::version::GIT_VERSION;

/// `status.declaredFeatures`. The control plane consults it before it schedules a pod, admits a resize or proxies a
/// WebSocket that needs one of these. API validation requires a sorted list without duplicates.
const DECLARED_FEATURES: [&str; 4] = [
    "ExtendWebSocketsToKubelet",
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];

/// The annotation that tells a cloud controller manager which addresses the node uses.
pub const PROVIDED_IP: &str = "alpha.kubernetes.io/provided-node-ip";

/// How long the runtime's last answer stands in for it. Containers outlast its restart, whereas the pods of a node that
/// is not ready leave their Services and may be evicted.
const RUNTIME_GRACE: Duration = Duration::from_secs(30);

/// How long the status waits for a call of the runtime that it can do without.
const OPTIONAL_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Resources by name.
type Amounts = BTreeMap<String, Quantity>;

/// Labels that are restored whenever they are missing or wrong: pods select them, and are refused without them.
pub fn platform_labels() -> [(&'static str, &'static str); 2] {
    [("kubernetes.io/os", "linux"), ("kubernetes.io/arch", architecture())]
}

/// The value of [`PROVIDED_IP`]. Never a detected address: a provider that does not list it would not initialize the node.
pub fn provided_ip(config: &Config) -> Option<String> {
    let given: Vec<String> =
        config.node_ips.iter().filter(|ip| !ip.is_unspecified()).map(ToString::to_string).collect();
    (config.external_cloud_provider && !config.node_ips_are_detected && !given.is_empty())
        .then(|| given.join(","))
}

/// The Node to register, with these labels besides those that every node has.
pub fn new_node(deps: &StatusDependencies, mut labels: BTreeMap<String, String>) -> Node {
    let config = &deps.config;
    for (key, value) in [
        ("kubernetes.io/hostname", config.node_name.as_str()),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", architecture()),
    ] {
        labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }
    labels.extend(platform_labels().map(|(key, value)| (key.to_owned(), value.to_owned())));
    let mut annotations = BTreeMap::from([(
        "volumes.kubernetes.io/controller-managed-attach-detach".to_owned(),
        "true".to_owned(),
    )]);
    let mut taints = config.taints.clone();
    annotations.extend(provided_ip(config).map(|ips| (PROVIDED_IP.to_owned(), ips)));
    if config.external_cloud_provider {
        let key = "node.cloudprovider.kubernetes.io/uninitialized".to_owned();
        taints.push(Taint {
            key,
            value: Some("true".into()),
            effect: "NoSchedule".into(),
            ..Taint::default()
        });
    }
    Node {
        metadata: ObjectMeta {
            name: Some(config.node_name.clone()),
            labels: Some(labels),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: Some(taints).filter(|t| !t.is_empty()),
            provider_id: config.provider_id.clone(),
            ..NodeSpec::default()
        }),
        status: Some(NodeStatus {
            capacity: Some(deps.machine.capacity(config)),
            allocatable: Some(deps.node.allocatable.clone()),
            addresses: Some(addresses(config, &deps.node.own_ips, None)),
            node_info: Some(info(deps)),
            conditions: Some(vec![condition(
                "Ready",
                false,
                "KubeletNotReady",
                "the kubelet is starting".into(),
                &NodeStatus::default(),
            )]),
            daemon_endpoints: Some(endpoints(deps)),
            ..NodeStatus::default()
        }),
    }
}

fn endpoints(deps: &StatusDependencies) -> NodeDaemonEndpoints {
    NodeDaemonEndpoints { kubelet_endpoint: Some(DaemonEndpoint { port: i32::from(deps.config.port) }) }
}

fn addresses(config: &Config, host_ips: &[String], old: Option<&[NodeAddress]>) -> Vec<NodeAddress> {
    if let Some(of_provider) = old.filter(|old| config.external_cloud_provider && !old.is_empty()) {
        return of_provider.to_vec();
    }
    let address = |kind: &str, address: String| NodeAddress { type_: kind.into(), address };
    let internal = host_ips.iter().map(|ip| address("InternalIP", ip.clone()));
    let external = config.external_ips.iter().map(|ip| address("ExternalIP", ip.to_string()));
    internal.chain(external).chain([address("Hostname", config.node_name.clone())]).collect()
}

fn info(deps: &StatusDependencies) -> NodeSystemInfo {
    let m = &deps.machine;
    NodeSystemInfo {
        architecture: architecture().into(),
        boot_id: m.boot_id.clone(),
        container_runtime_version: format!("{}://{}", deps.runtime.name, deps.runtime.version.lock()),
        kernel_version: m.kernel.clone(),
        kube_proxy_version: String::new(),
        kubelet_version: VERSION.into(),
        machine_id: m.machine_id.clone(),
        operating_system: "linux".into(),
        os_image: m.os_image.clone(),
        running_in_user_namespace: deps
            .config
            .feature_gates
            .is_on("KubeletInUserNamespace")
            .then(crate::host::machine::in_user_namespace),
        swap: Some(m.swap_bytes)
            .filter(|bytes| *bytes > 0)
            .map(|bytes| NodeSwapStatus { capacity: i64::try_from(bytes).ok() }),
        system_uuid: m.system_uuid.clone(),
    }
}

fn condition(kind: &str, is: bool, reason: &str, message: String, old: &NodeStatus) -> NodeCondition {
    let status = if is { "True" } else { "False" };
    let now = Timestamp::now();
    let now = Time(Timestamp::from_second(now.as_second()).unwrap_or(now));
    let was = old.conditions.iter().flatten().find(|c| c.type_ == kind);
    let since = was.filter(|c| c.status == status).and_then(|c| c.last_transition_time.clone());
    NodeCondition {
        type_: kind.into(),
        status: status.into(),
        reason: Some(reason.into()),
        message: Some(message),
        last_heartbeat_time: Some(now.clone()),
        last_transition_time: since.or(Some(now)),
    }
}

/// Why a condition of the runtime keeps the node from being ready. Others than these two are notes, such as
/// containerd's about deprecated settings.
fn runtime_problem(condition: &RuntimeCondition) -> Option<String> {
    let RuntimeCondition { r#type: kind, status, reason, message } = condition;
    let what = match (kind.as_str(), status) {
        ("NetworkReady", false) => "container runtime network not ready",
        ("RuntimeReady", false) => "container runtime not ready",
        _ => return None,
    };
    Some(format!("{what}: {kind}=false reason:{reason} message:{message}"))
}

/// Asks the runtime for its status, and bridges short outages.
#[derive(Default)]
pub struct RuntimeHealth {
    last: Option<StatusResponse>,
    down_since: Option<Instant>,
}

impl RuntimeHealth {
    pub async fn ask(&mut self, runtime: &cri::Cri) -> cri::Result<StatusResponse> {
        let asked_at = Instant::now();
        match runtime.status(false).await {
            Ok(answer) => {
                (self.last, self.down_since) = (Some(answer.clone()), None);
                Ok(answer)
            }
            Err(error) => {
                let is_short = self.down_since.get_or_insert(asked_at).elapsed() < RUNTIME_GRACE;
                self.last.clone().filter(|_| is_short).ok_or(error)
            }
        }
    }

    pub fn is_down(&self) -> bool {
        self.down_since.is_some()
    }
}

pub fn runtime_problems(answer: &cri::Result<StatusResponse>) -> Vec<String> {
    match answer {
        Ok(answer) => answer.status.iter().flat_map(|s| &s.conditions).filter_map(runtime_problem).collect(),
        Err(error) => vec![format!("container runtime is down: {error}")],
    }
}

/// The status, and whether the node can run pods.
pub async fn compute(
    deps: &Arc<StatusDependencies>,
    old: &NodeStatus,
    runtime: cri::Result<StatusResponse>,
) -> (NodeStatus, bool) {
    let (mut problems, mut handlers, mut features) = (runtime_problems(&runtime), Vec::new(), None);
    problems.extend(deps.node.listing_problem.lock().clone());
    if let Ok(answer) = &runtime {
        handlers = answer
            .runtime_handlers
            .iter()
            .map(|h| NodeRuntimeHandler {
                name: Some(h.name.clone()),
                features: h.features.as_ref().map(|f| NodeRuntimeHandlerFeatures {
                    recursive_read_only_mounts: Some(f.recursive_read_only_mounts),
                    user_namespaces: Some(f.user_namespaces),
                }),
            })
            .collect();
        // containerd lists them in another order each time.
        handlers.order_by(|a: &NodeRuntimeHandler, b| a.name.cmp(&b.name));
        features = answer
            .features
            .as_ref()
            .map(|f| NodeFeatures { supplemental_groups_policy: Some(f.supplemental_groups_policy) });
    }
    if deps.node.going_down.load(Ordering::Acquire) {
        problems.push("node is shutting down".to_owned());
    }
    let ready = problems.is_empty();
    let pressure = *deps.node.pressure.lock();
    let mut conditions = vec![
        match pressure.memory {
            true => condition(
                "MemoryPressure",
                true,
                "KubeletHasInsufficientMemory",
                "kubelet has insufficient memory available".into(),
                old,
            ),
            false => condition(
                "MemoryPressure",
                false,
                "KubeletHasSufficientMemory",
                "kubelet has sufficient memory available".into(),
                old,
            ),
        },
        match pressure.disk {
            true => condition(
                "DiskPressure",
                true,
                "KubeletHasDiskPressure",
                "kubelet has disk pressure".into(),
                old,
            ),
            false => condition(
                "DiskPressure",
                false,
                "KubeletHasNoDiskPressure",
                "kubelet has no disk pressure".into(),
                old,
            ),
        },
        match pressure.pids {
            true => condition(
                "PIDPressure",
                true,
                "KubeletHasInsufficientPID",
                "kubelet has insufficient PID available".into(),
                old,
            ),
            false => condition(
                "PIDPressure",
                false,
                "KubeletHasSufficientPID",
                "kubelet has sufficient PID available".into(),
                old,
            ),
        },
        match ready {
            true => condition("Ready", true, "KubeletReady", "kubelet is posting ready status".into(), old),
            false => condition("Ready", false, "KubeletNotReady", problems.join(", "), old),
        },
    ];
    for foreign in old.conditions.iter().flatten() {
        if !conditions.iter().any(|c| c.type_ == foreign.type_) {
            conditions.push(foreign.clone());
        }
    }
    let (mut capacity, mut allocatable) =
        (deps.machine.capacity(&deps.config), deps.node.allocatable.clone());
    for (name, count) in deps.devices.counts() {
        capacity.insert(name.clone(), Quantity(count.capacity.to_string()));
        allocatable.insert(name, Quantity(count.allocatable.to_string()));
    }
    adopt(&mut capacity, &mut allocatable, old.capacity.as_ref());
    let status = NodeStatus {
        capacity: Some(capacity),
        allocatable: Some(allocatable),
        conditions: Some(conditions),
        addresses: Some(addresses(&deps.config, &deps.node.own_ips, old.addresses.as_deref())),
        daemon_endpoints: Some(endpoints(deps)),
        node_info: Some(info(deps)),
        images: Some(if runtime.is_ok() { images(deps).await } else { Vec::new() })
            .filter(|i| !i.is_empty())
            .or_else(|| old.images.clone()),
        runtime_handlers: Some(handlers).filter(|h| !h.is_empty()),
        features,
        volumes_attached: old.volumes_attached.clone(),
        volumes_in_use: Some(deps.csi.in_use()).filter(|v| !v.is_empty()),
        phase: old.phase.clone(),
        config: old.config.clone(),
        declared_features: Some(DECLARED_FEATURES.map(String::from).into()),
    };
    (status, ready)
}

/// Preserves extended resources that other clients wrote into the node's capacity. They are fully allocatable.
fn adopt(capacity: &mut Amounts, allocatable: &mut Amounts, reported: Option<&Amounts>) {
    for (name, amount) in reported.into_iter().flatten().filter(|(name, _)| name.contains('/')) {
        if !capacity.contains_key(name) {
            capacity.insert(name.clone(), amount.clone());
            allocatable.insert(name.clone(), amount.clone());
        }
    }
}

/// The runtime's answer; `None` if the call fails or would hold up the status.
pub async fn unless_slow<T>(call: impl Future<Output = cri::Result<T>>) -> Option<T> {
    tokio::time::timeout(OPTIONAL_CALL_TIMEOUT, call).await.ok()?.ok()
}

async fn images(deps: &StatusDependencies) -> Vec<ContainerImage> {
    let mut list = unless_slow(deps.cri.list_images()).await.unwrap_or_default();
    list.order_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
    list.truncate(deps.config.node_status_max_images);
    list.into_iter()
        .map(|i| {
            let mut names: Vec<String> = i.repo_digests.into_iter().chain(i.repo_tags).collect();
            names.truncate(5);
            ContainerImage { names: Some(names), size_bytes: i64::try_from(i.size).ok() }
        })
        .collect()
}

/// The status without volatile fields, for comparison.
pub fn comparable(status: &NodeStatus) -> Value {
    let mut value = serde_json::to_value(status).unwrap_or_default();
    for condition in value["conditions"].as_array_mut().into_iter().flatten() {
        if let Some(condition) = condition.as_object_mut() {
            condition.remove("lastHeartbeatTime");
        }
    }
    value
}

/// Whether the API has another address, port, condition or volume in use than the node. That happens when the node was
/// unreachable and marked Unknown, and when a restore brings an earlier Node back.
pub fn contradicts(api: &NodeStatus, own: &NodeStatus) -> bool {
    let of = |status: &'_ NodeStatus, kind: &str| {
        status.conditions.iter().flatten().find(|c| c.type_ == kind).map(|c| c.status.clone())
    };
    api.addresses != own.addresses
        || api.daemon_endpoints != own.daemon_endpoints
        || api.volumes_in_use.iter().flatten().ne(own.volumes_in_use.iter().flatten())
        || own.conditions.iter().flatten().any(|c| of(api, &c.type_).as_ref() != Some(&c.status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_that_others_write_into_the_capacity_can_be_allocated() {
        let amounts = |text: &str| -> Amounts {
            let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
            pairs.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned()))).collect()
        };
        let (mut capacity, mut allocatable) =
            (amounts("cpu=2 x.test/plugin=3"), amounts("cpu=1 x.test/plugin=2"));
        let reported = amounts("cpu=9 pods=9 x.test/plugin=9 x.test/dongle=4");
        adopt(&mut capacity, &mut allocatable, Some(&reported));
        assert_eq!(capacity, amounts("cpu=2 x.test/plugin=3 x.test/dongle=4"));
        assert_eq!(allocatable, amounts("cpu=1 x.test/plugin=2 x.test/dongle=4"));
    }

    #[test]
    fn conditions_changed_in_the_api_are_detected() {
        let status = |ready: &str| NodeStatus {
            conditions: Some(vec![NodeCondition {
                type_: "Ready".into(),
                status: ready.into(),
                ..NodeCondition::default()
            }]),
            ..NodeStatus::default()
        };
        for (api, expected) in
            [(status("True"), false), (status("Unknown"), true), (NodeStatus::default(), true)]
        {
            assert_eq!(contradicts(&api, &status("True")), expected);
        }
    }

    #[test]
    fn declared_features_are_sorted_and_omit_unsupported_ones() {
        assert!(DECLARED_FEATURES.is_sorted_by(|a, b| a < b));
        for (feature, declared) in
            [("RestartAllContainersOnContainerExits", true), ("UserNamespacesHostNetworkSupport", false)]
        {
            assert_eq!(DECLARED_FEATURES.contains(&feature), declared, "{feature}");
        }
    }

    #[test]
    fn an_earlier_address_or_port_that_a_restore_has_brought_back_is_detected() {
        let status = |address: &str, port| NodeStatus {
            addresses: Some(vec![NodeAddress { type_: "InternalIP".into(), address: address.into() }]),
            daemon_endpoints: Some(NodeDaemonEndpoints { kubelet_endpoint: Some(DaemonEndpoint { port }) }),
            ..NodeStatus::default()
        };
        let own = status("192.0.2.100", 10250);

        assert!(!contradicts(&own, &own));
        assert!(contradicts(&status("192.0.2.14", 10250), &own));
        assert!(contradicts(&status("192.0.2.100", 10260), &own));
    }

    #[test]
    fn volumes_in_use_that_the_api_lacks_are_detected() {
        let own = NodeStatus { volumes_in_use: Some(vec!["v".into()]), ..NodeStatus::default() };
        assert!(contradicts(&NodeStatus::default(), &own) && !contradicts(&own, &own));
    }

    #[test]
    fn addresses_that_a_cloud_provider_has_set_are_kept() {
        let old = [NodeAddress { type_: "ExternalIP".into(), address: "203.0.113.1".into() }];
        for (external_cloud_provider, old, want) in
            [(true, &old[..], "203.0.113.1"), (true, &[], "192.0.2.1"), (false, &old, "192.0.2.1")]
        {
            let config = Config { external_cloud_provider, ..Config::new("n", "/d", "/r") };
            assert_eq!(addresses(&config, &["192.0.2.1".into()], Some(old))[0].address, want);
        }
    }

    #[test]
    fn a_runtimes_warnings_leave_the_node_ready() {
        for (kind, is_problem) in
            [("RuntimeReady", true), ("NetworkReady", true), ("ContainerdHasNoDeprecationWarnings", false)]
        {
            let condition = |status| RuntimeCondition { r#type: kind.into(), status, ..Default::default() };
            assert_eq!(runtime_problem(&condition(false)).is_some(), is_problem, "{kind}");
            assert_eq!(runtime_problem(&condition(true)), None);
        }
    }

    #[test]
    fn a_cloud_provider_is_held_only_to_addresses_that_were_given() {
        for (given, want) in [(None, None), (Some("::"), None), (Some("192.0.2.1"), Some("192.0.2.1"))] {
            let node_ips = given.iter().map(|ip| ip.parse().unwrap()).collect();
            let config = Config { external_cloud_provider: true, node_ips, ..Config::new("n", "/d", "/r") };
            assert_eq!(provided_ip(&config).as_deref(), want);
            assert_eq!(provided_ip(&Config { node_ips_are_detected: true, ..config }), None);
        }
    }
}
