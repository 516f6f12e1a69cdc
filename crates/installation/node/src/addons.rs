//! Built-in add-on objects that the server maintains, such as the Service through which pods reach cluster DNS.

use std::net::IpAddr;

use anyhow::{Context, Result};
use client::{Api, Client};
use k8s_openapi::api::core::v1::{Service, ServiceAccount};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressClass;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use kube::api::{DeleteParams, ListParams, ObjectMeta, Patch, PatchParams};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const NAMESPACE: &str = "kube-system";
const MANAGER: &str = "isopod";

/// The port of each node's DNS server; the target of the Service's port 53.
pub const DNS_PORT: u16 = 10053;

async fn apply<K>(api: Api<K>, name: &str, object: Value) -> Result<()>
where
    K: DeserializeOwned + Clone + std::fmt::Debug,
{
    let params = PatchParams::apply(MANAGER).force();
    api.patch(name, &params, &Patch::Apply(object)).await.with_context(|| format!("apply {name}"))?;
    Ok(())
}

/// Applies the service accounts and RBAC roles of cluster DNS and flannel.
pub async fn apply_accounts(admin: &Client) -> Result<()> {
    let rules = [
        (
            "cluster-dns",
            "system:cluster-dns",
            json!([
                {"apiGroups": [""], "resources": ["services", "pods", "namespaces", "endpoints", "nodes"], "verbs": ["list", "watch"]},
                {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch"]},
                {"apiGroups": [""], "resources": ["events"], "verbs": ["create", "patch"]},
            ]),
        ),
        (
            "flannel",
            "system:flannel",
            json!([
                {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list", "watch"]},
                {"apiGroups": [""], "resources": ["services"], "verbs": ["list", "watch"]},
                {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch"]},
                {"apiGroups": [""], "resources": ["nodes", "nodes/status"], "verbs": ["patch", "update"]},
                {"apiGroups": [""], "resources": ["events"], "verbs": ["create", "patch"]},
            ]),
        ),
        (
            "network-policy",
            "system:network-policy",
            json!([
                {"apiGroups": [""], "resources": ["pods", "namespaces"], "verbs": ["list", "watch"]},
                {"apiGroups": ["networking.k8s.io"], "resources": ["networkpolicies"], "verbs": ["list", "watch"]},
            ]),
        ),
        (
            "ingress",
            "system:ingress",
            json!([
                {"apiGroups": [""], "resources": ["services", "secrets", "configmaps", "nodes"], "verbs": ["get", "list", "watch"]},
                {"apiGroups": [""], "resources": ["services"], "verbs": ["create", "patch", "delete"]},
                {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs":
                    ["list", "watch", "create", "patch", "delete"]},
                {"apiGroups": ["networking.k8s.io"], "resources": ["ingresses", "ingressclasses"], "verbs": ["list", "watch"]},
                {"apiGroups": ["networking.k8s.io"], "resources": ["ingresses/status"], "verbs": ["patch"]},
                {"apiGroups": ["gateway.networking.k8s.io"], "resources": ["gatewayclasses"], "verbs": ["create"]},
                {"apiGroups": ["gateway.networking.k8s.io"], "resources":
                    ["gatewayclasses/status", "gateways/status", "httproutes/status", "grpcroutes/status", "tlsroutes/status",
                    "tcproutes/status", "udproutes/status", "backendtlspolicies/status"], "verbs": ["patch"]},
                {"apiGroups": [""], "resources": ["events"], "verbs": ["list", "create", "patch"]},
            ]),
        ),
    ];

    let mut outcome = Ok(());
    for (account, role, rules) in rules {
        outcome = outcome.and(apply_role(admin, account, role, rules).await);
    }
    outcome
}

/// Creates or removes Isopod's IngressClass. One that exists keeps what its administrator made of it, and a new one is
/// the default unless another class is.
pub async fn apply_ingress_class(admin: &Client, enabled: bool) -> Result<()> {
    const DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

    let api = admin.all::<IngressClass>();
    let classes = api.list(&ListParams::default()).await.context("list the IngressClasses")?.items;
    let existing = classes.iter().find(|class| class.metadata.name.as_deref() == Some(ingress::CLASS));
    let controller = existing.and_then(|class| class.spec.as_ref()?.controller.as_deref());

    if enabled && existing.is_none() {
        let is_default = !classes.iter().any(|class| is_marked(&class.metadata, DEFAULT));
        let object = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
            "metadata": {"name": ingress::CLASS, "labels": {"app.kubernetes.io/managed-by": MANAGER},
                "annotations": {DEFAULT: is_default.to_string()}},
            "spec": {"controller": ingress::CONTROLLER}});
        apply(api, ingress::CLASS, object).await?;
    } else if !enabled && controller == Some(ingress::CONTROLLER) {
        delete(&api, ingress::CLASS).await?;
    }
    Ok(())
}

/// Whether an object's annotation is `true`.
pub fn is_marked(metadata: &ObjectMeta, annotation: &str) -> bool {
    metadata.annotations.as_ref().and_then(|all| all.get(annotation)).is_some_and(|value| value == "true")
}

/// A service account of kube-system and the cluster role it has.
pub async fn apply_role(admin: &Client, account: &str, role: &str, rules: Value) -> Result<()> {
    let labels = json!({"app.kubernetes.io/managed-by": MANAGER});
    let object = json!({"apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": account, "namespace": NAMESPACE, "labels": labels}});
    apply(admin.namespaced::<ServiceAccount>(NAMESPACE), account, object).await?;
    let object = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": role, "labels": labels}, "rules": rules});
    apply(admin.all::<ClusterRole>(), role, object).await?;
    let object = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": {"name": role, "labels": labels},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": NAMESPACE}]});
    apply(admin.all::<ClusterRoleBinding>(), role, object).await
}

/// The service `kube-system/kube-dns` at `addresses`, one of each IP family at most.
pub async fn apply_dns(admin: &Client, addresses: &[IpAddr]) -> Result<()> {
    let labels = json!({"k8s-app": "kube-dns", "kubernetes.io/name": "CoreDNS",
        "kubernetes.io/cluster-service": "true", "app.kubernetes.io/managed-by": MANAGER});
    let mut spec = json!({"clusterIP": addresses.first(), "ports": dns_ports(53)});
    if addresses.len() > 1 {
        spec["clusterIPs"] = json!(addresses);
        spec["ipFamilies"] = addresses.iter().map(|ip| family(ip.is_ipv4())).collect();
        spec["ipFamilyPolicy"] = json!("PreferDualStack");
    }
    let service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "kube-dns", "namespace": NAMESPACE, "labels": labels}, "spec": spec});
    apply(admin.namespaced::<Service>(NAMESPACE), "kube-dns", service).await
}

/// Whether a Service that Isopod did not make has the name or one of the `addresses` of cluster DNS.
pub async fn has_other_dns(admin: &Client, addresses: &[IpAddr]) -> Result<bool> {
    let services = admin.all::<Service>().list(&ListParams::default()).await.context("list the Services")?;
    Ok(services.items.iter().any(|service| {
        let metadata = &service.metadata;
        let manager = metadata.labels.as_ref().and_then(|labels| labels.get("app.kubernetes.io/managed-by"));
        let has_name =
            metadata.namespace.as_deref() == Some(NAMESPACE) && metadata.name.as_deref() == Some("kube-dns");
        let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_ref()?.parse::<IpAddr>().ok());
        let has_address = address.is_some_and(|address| addresses.contains(&address));

        (has_name || has_address) && manager.is_none_or(|manager| manager != MANAGER)
    }))
}

/// Removes the Service once, so that another DNS server can replace it. A Service created later is left alone.
pub async fn remove_dns(admin: &Client) -> Result<()> {
    let slices = admin.namespaced::<EndpointSlice>(NAMESPACE);
    let mut ours = false;
    for v4 in [true, false] {
        ours |= delete(&slices, dns_slice(v4)).await?;
    }
    if ours {
        let services = admin.namespaced::<Service>(NAMESPACE);
        let service = services.get_opt("kube-dns").await.context("read the Service kube-dns")?;
        // With a selector it already leads to the administrator's CoreDNS.
        if service.and_then(|service| service.spec?.selector).is_none() {
            delete(&services, "kube-dns").await?;
        }
    }
    Ok(())
}

/// Returns whether the object existed.
async fn delete<K>(api: &Api<K>, name: &str) -> Result<bool>
where
    K: DeserializeOwned + Clone + std::fmt::Debug,
{
    match api.delete(name, &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(false),
        outcome => outcome.map(|_| true).with_context(|| format!("remove {name}")),
    }
}

fn dns_slice(v4: bool) -> &'static str {
    if v4 { "kube-dns-isopod" } else { "kube-dns-isopod-ipv6" }
}

fn family(v4: bool) -> &'static str {
    if v4 { "IPv4" } else { "IPv6" }
}

fn dns_ports(port: u16) -> Value {
    json!([{"name": "dns", "port": port, "protocol": "UDP"}, {"name": "dns-tcp", "port": port, "protocol": "TCP"}])
}

/// Applies the DNS Service's endpoints for one IP family.
pub async fn apply_dns_endpoints(admin: &Client, v4: bool, endpoints: &Value) -> Result<()> {
    let name = dns_slice(v4);
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": {
            "kubernetes.io/service-name": "kube-dns", "endpointslice.kubernetes.io/managed-by": MANAGER}},
        "addressType": family(v4), "endpoints": endpoints, "ports": dns_ports(DNS_PORT)});
    apply(admin.namespaced::<EndpointSlice>(NAMESPACE), name, slice).await
}
