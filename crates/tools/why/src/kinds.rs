//! The kinds that checks read.

use client::Resource;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind<'a> {
    pub group: &'a str,
    pub version: &'a str,
    pub plural: &'a str,
    pub name: &'a str,
}

impl<'a> Kind<'a> {
    pub const fn new(group: &'a str, version: &'a str, plural: &'a str, name: &'a str) -> Kind<'a> {
        Kind { group, version, plural, name }
    }

    pub fn builtin(is: impl Fn(&apimachinery::resources::ResourceInfo) -> bool) -> Option<Kind<'static>> {
        let matching = apimachinery::resources::all().iter().filter(|info| is(info));
        let info = matching.min_by_key(|info| (!info.version.ends_with(['1', '2']), info.version.len()))?;
        Some(Kind::new(info.group, info.version, info.resource, info.kind))
    }

    pub fn resource(&self) -> Resource {
        Resource::new(self.group, self.version, self.plural)
    }

    /// Whether a cluster may have thousands of its objects, so that they are indexed and decoded only on demand.
    pub fn is_numerous(&self) -> bool {
        [POD, NODE, SERVICE, SLICE, CLAIM, VOLUME].contains(self) || WORKLOADS.contains(self)
    }

    /// Whether it exists only where its definition is installed.
    pub fn is_custom(&self) -> bool {
        apimachinery::resources::find(self.group, self.version, self.plural).is_none()
    }
}

const fn core(plural: &'static str, name: &'static str) -> Kind<'static> {
    Kind::new("", "v1", plural, name)
}

pub const POD: Kind<'_> = core("pods", "Pod");
pub const NODE: Kind<'_> = core("nodes", "Node");
pub const NAMESPACE: Kind<'_> = core("namespaces", "Namespace");
pub const SERVICE: Kind<'_> = core("services", "Service");
pub const EVENT: Kind<'_> = core("events", "Event");
pub const SECRET: Kind<'_> = core("secrets", "Secret");
pub const CONFIG_MAP: Kind<'_> = core("configmaps", "ConfigMap");
pub const CLAIM: Kind<'_> = core("persistentvolumeclaims", "PersistentVolumeClaim");
pub const VOLUME: Kind<'_> = core("persistentvolumes", "PersistentVolume");
pub const QUOTA: Kind<'_> = core("resourcequotas", "ResourceQuota");
pub const SERVICE_ACCOUNT: Kind<'_> = core("serviceaccounts", "ServiceAccount");
pub const REPLICATION_CONTROLLER: Kind<'_> = core("replicationcontrollers", "ReplicationController");

pub const DEPLOYMENT: Kind<'_> = Kind::new("apps", "v1", "deployments", "Deployment");
pub const REPLICA_SET: Kind<'_> = Kind::new("apps", "v1", "replicasets", "ReplicaSet");
pub const STATEFUL_SET: Kind<'_> = Kind::new("apps", "v1", "statefulsets", "StatefulSet");
pub const DAEMON_SET: Kind<'_> = Kind::new("apps", "v1", "daemonsets", "DaemonSet");
pub const JOB: Kind<'_> = Kind::new("batch", "v1", "jobs", "Job");
pub const CRON_JOB: Kind<'_> = Kind::new("batch", "v1", "cronjobs", "CronJob");
pub const WORKLOADS: [Kind<'_>; 7] =
    [DEPLOYMENT, STATEFUL_SET, DAEMON_SET, REPLICA_SET, REPLICATION_CONTROLLER, CRON_JOB, JOB];

pub const AUTOSCALER: Kind<'_> =
    Kind::new("autoscaling", "v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler");
pub const BUDGET: Kind<'_> = Kind::new("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget");
pub const SLICE: Kind<'_> = Kind::new("discovery.k8s.io", "v1", "endpointslices", "EndpointSlice");
pub const STORAGE_CLASS: Kind<'_> = Kind::new("storage.k8s.io", "v1", "storageclasses", "StorageClass");
pub const ATTACHMENT: Kind<'_> = Kind::new("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment");
pub const PRIORITY_CLASS: Kind<'_> = Kind::new("scheduling.k8s.io", "v1", "priorityclasses", "PriorityClass");
pub const RUNTIME_CLASS: Kind<'_> = Kind::new("node.k8s.io", "v1", "runtimeclasses", "RuntimeClass");
pub const API_SERVICE: Kind<'_> = Kind::new("apiregistration.k8s.io", "v1", "apiservices", "APIService");

/// The label of an EndpointSlice that names its Service.
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

const RBAC: &str = "rbac.authorization.k8s.io";
pub const ROLE: Kind<'_> = Kind::new(RBAC, "v1", "roles", "Role");
pub const ROLE_BINDING: Kind<'_> = Kind::new(RBAC, "v1", "rolebindings", "RoleBinding");
pub const CLUSTER_ROLE: Kind<'_> = Kind::new(RBAC, "v1", "clusterroles", "ClusterRole");
pub const CLUSTER_ROLE_BINDING: Kind<'_> = Kind::new(RBAC, "v1", "clusterrolebindings", "ClusterRoleBinding");

const ADMISSION: &str = "admissionregistration.k8s.io";
pub const WEBHOOKS: [Kind<'_>; 2] = [
    Kind::new(ADMISSION, "v1", "mutatingwebhookconfigurations", "MutatingWebhookConfiguration"),
    Kind::new(ADMISSION, "v1", "validatingwebhookconfigurations", "ValidatingWebhookConfiguration"),
];

pub const INGRESS: Kind<'_> = Kind::new("networking.k8s.io", "v1", "ingresses", "Ingress");
pub const INGRESS_CLASS: Kind<'_> = Kind::new("networking.k8s.io", "v1", "ingressclasses", "IngressClass");
pub const POLICY: Kind<'_> = Kind::new("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy");

const GATEWAYS: &str = "gateway.networking.k8s.io";
pub const GATEWAY: Kind<'_> = Kind::new(GATEWAYS, "v1", "gateways", "Gateway");
pub const GATEWAY_CLASS: Kind<'_> = Kind::new(GATEWAYS, "v1", "gatewayclasses", "GatewayClass");
pub const GRANT: Kind<'_> = Kind::new(GATEWAYS, "v1beta1", "referencegrants", "ReferenceGrant");
pub const ROUTES: [Kind<'_>; 2] = [
    Kind::new(GATEWAYS, "v1", "httproutes", "HTTPRoute"),
    Kind::new(GATEWAYS, "v1", "grpcroutes", "GRPCRoute"),
];
