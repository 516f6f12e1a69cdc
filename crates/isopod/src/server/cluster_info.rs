//! Publishes the objects that a machine needs to join: the CA (`cluster-info`), node settings, and the RBAC rules to
//! read them. They match kubeadm's, so `kubeadm join` and upstream's kubelet work too.

use std::collections::BTreeMap;

use agent::published::{
    AUTHORITIES_ANNOTATION, CLUSTER_DNS, FAILOVER_ANNOTATION, FLANNEL, NETWORK_POLICY, SERVER_ANNOTATION,
    SETTINGS, TRASH_RETENTION_ANNOTATION,
};
use anyhow::{Context, Result};
use apimachinery::codec::yaml;
use base64::Engine as _;
use client::{Api, Client};
use ingress::HttpsOverview;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use kube::api::{Patch, PatchParams};
use kube_apiserver::authentication::returning_node;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::settings::{FlagValues, changed_trash_retention, join};

/// The group of bootstrap tokens with which machines join.
pub const JOINERS: &str = "system:bootstrappers:kubeadm:default-node-token";
pub const NODES: &str = "system:nodes";

const SHARED_FLAGS: [&str; 9] = [
    "default-local-storage-path",
    "cluster-cidr",
    "service-cidr",
    "cluster-dns",
    "cluster-domain",
    "flannel-backend",
    "load-balancer-pool",
    "load-balancer-mode",
    "disable",
];

/// In a store that comes from a kubeadm cluster, these hold the configuration that kubeadm needs to take over again.
const KUBEADM_CONFIG_MAPS: [&str; 2] = ["kubeadm-config", "kubelet-config"];

const KUBERNETES_VERSION: &str = apimachinery::version::RELEASE;
const MANAGER: &str = "isopod";
const RBAC: &str = "rbac.authorization.k8s.io";

/// Applies all these objects. `server` is the URL at which other machines reach this server.
pub async fn publish(
    admin: &Client,
    node: &node::Config,
    flag_values: &FlagValues,
    server: &str,
    ca: &str,
) -> Result<()> {
    for (name, rules, subjects) in cluster_roles() {
        if let Some(rules) = rules {
            let role = json!({"apiVersion": format!("{RBAC}/v1"), "kind": "ClusterRole", "metadata": {"name": name}, "rules": rules});
            apply(admin.all::<ClusterRole>(), name, role).await?;
        }
        let (binding, role) = name.split_once('=').unwrap_or((name, name));
        let object = json!({"apiVersion": format!("{RBAC}/v1"), "kind": "ClusterRoleBinding", "metadata": {"name": binding},
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": role}, "subjects": subjects});
        apply(admin.all::<ClusterRoleBinding>(), binding, object).await?;
    }
    for (namespace, name, data, role, subjects) in config_maps(node, flag_values, server, ca)? {
        let data: BTreeMap<String, String> = data.into_iter().collect();
        let mut object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": namespace}, "data": data});
        if name == SETTINGS {
            object["metadata"]["annotations"] =
                json!({AUTHORITIES_ANNOTATION: ca, SERVER_ANNOTATION: server});
            if let Some(retention) = changed_trash_retention(node.cluster.trash_retention) {
                object["metadata"]["annotations"][TRASH_RETENTION_ANNOTATION] = json!(retention);
            }
            if let Some(failover) = node.cluster.failover.unless_default() {
                object["metadata"]["annotations"][FAILOVER_ANNOTATION] = json!(failover);
            }
        }

        let config_maps = admin.namespaced::<ConfigMap>(namespace);
        if KUBEADM_CONFIG_MAPS.contains(&name) && is_foreign(&config_maps, name).await? {
            tracing::info!(
                namespace,
                name,
                "leaving a ConfigMap unchanged that kubeadm or a user has written"
            );
        } else {
            apply(config_maps, name, object).await?;
        }
        let_read(admin, namespace, name, role, subjects).await?;
    }

    let private_ca = ingress::private_ca::CONFIG_MAP;
    let_read(admin, "kube-system", private_ca, "system:isopod:private-ca", json!([group(NODES)])).await?;

    let users = json!([group("system:authenticated")]);
    let_read(admin, HttpsOverview::NAMESPACE, HttpsOverview::CONFIG_MAP, "system:isopod:https", users)
        .await?;

    let dns = dns_readers();
    let_read(
        admin,
        "kube-system",
        cluster_dns::CUSTOM_CONFIG_MAP,
        "system:isopod:node-dns-custom",
        dns.clone(),
    )
    .await?;
    let_read(admin, "kube-system", cluster_dns::CONFIG_MAP, "system:isopod:node-dns", dns).await
}

/// Whether a ConfigMap exists, and Isopod manages none of its fields.
async fn is_foreign(config_maps: &Api<ConfigMap>, name: &str) -> Result<bool> {
    let existing = config_maps.get_opt(name).await.with_context(|| format!("read the ConfigMap {name}"))?;
    let Some(existing) = existing else { return Ok(false) };

    let managers = existing.metadata.managed_fields.unwrap_or_default();
    Ok(managers.iter().all(|entry| entry.manager.as_deref() != Some(MANAGER)))
}

/// Applies a role that reads one ConfigMap.
async fn let_read(admin: &Client, namespace: &str, name: &str, role: &str, subjects: Value) -> Result<()> {
    let object = json!({"apiVersion": format!("{RBAC}/v1"), "kind": "Role", "metadata": {"name": role, "namespace": namespace},
        "rules": [{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": [name], "verbs": ["get", "list", "watch"]}]});
    apply(admin.namespaced::<Role>(namespace), role, object).await?;
    let object = json!({"apiVersion": format!("{RBAC}/v1"), "kind": "RoleBinding", "metadata": {"name": role, "namespace": namespace},
        "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": role}, "subjects": subjects});
    apply(admin.namespaced::<RoleBinding>(namespace), role, object).await
}

async fn apply<K>(api: Api<K>, name: &str, object: Value) -> Result<()>
where
    K: DeserializeOwned + Clone + std::fmt::Debug,
{
    let params = PatchParams::apply(MANAGER).force();
    api.patch(name, &params, &Patch::Apply(object)).await.with_context(|| format!("apply {name}"))?;
    Ok(())
}

fn group(name: &str) -> Value {
    json!({"apiGroup": RBAC, "kind": "Group", "name": name})
}

fn user(name: &str) -> Value {
    json!({"apiGroup": RBAC, "kind": "User", "name": name})
}

/// Agents read for all their components as [`NETWORK_POLICY`], over one connection. Those of 0.6.0 use [`CLUSTER_DNS`].
fn dns_readers() -> Value {
    json!([user(CLUSTER_DNS), user(NETWORK_POLICY)])
}

/// Roles with their rules and subjects; `binding=role` binds one of the API server's bootstrap roles.
fn cluster_roles() -> Vec<(&'static str, Option<Value>, Value)> {
    let read = |group: &str, resources: &[&str]| json!({"apiGroups": [group], "resources": resources, "verbs": ["get", "list", "watch"]});
    vec![
        (
            "kubeadm:get-nodes",
            Some(json!([{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}])),
            json!([group(JOINERS)]),
        ),
        ("kubeadm:kubelet-bootstrap=system:node-bootstrapper", None, json!([group(JOINERS)])),
        (
            "kubeadm:node-autoapprove-certificate-rotation=system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
            None,
            json!([group(NODES)]),
        ),
        (
            membership::token::JOINING,
            Some(json!([{"nonResourceURLs": [membership::members::PATH], "verbs": ["post"]}])),
            json!([user(membership::token::JOINING)]),
        ),
        (
            "system:isopod:node-tunnel",
            Some(json!([{"nonResourceURLs": [tunnel::PATH], "verbs": ["get"]}])),
            json!([group(NODES)]),
        ),
        (
            "system:isopod:node-return",
            Some(json!([{"nonResourceURLs": [returning_node::PATH], "verbs": ["post"]}])),
            json!([group(NODES)]),
        ),
        (
            "system:isopod:node-images",
            Some(json!([{"nonResourceURLs": [image_transfer::CATALOG_PATH], "verbs": ["get"]}])),
            json!([group(NODES)]),
        ),
        ("system:isopod:node-flannel", Some(json!([read("", &["nodes"])])), json!([user(FLANNEL)])),
        (
            "system:isopod:node-dns",
            Some(json!([
                read("", &["services", "namespaces", "nodes"]),
                read("discovery.k8s.io", &["endpointslices"])
            ])),
            dns_readers(),
        ),
        (
            "system:isopod:node-network-policy",
            Some(json!([
                read("", &["pods", "namespaces", "nodes"]),
                read("networking.k8s.io", &["networkpolicies"]),
                read("apiextensions.k8s.io", &["customresourcedefinitions"]),
                read("policy.networking.k8s.io", &["*"]),
            ])),
            json!([user(NETWORK_POLICY)]),
        ),
    ]
}

type Published = (&'static str, &'static str, Vec<(String, String)>, &'static str, Value);

/// Config maps: namespace, name, data, the role that grants read access, and its subjects.
fn config_maps(
    node: &node::Config,
    flag_values: &FlagValues,
    server: &str,
    ca: &str,
) -> Result<Vec<Published>> {
    let joining = json!([group(JOINERS), group(NODES)]);
    let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": "", "preferences": {},
        "contexts": null, "users": null, "clusters": [{"name": "", "cluster": {
            "certificate-authority-data": base64::engine::general_purpose::STANDARD.encode(ca), "server": server}}]});
    let cluster = json!({"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "ClusterConfiguration", "clusterName": "isopod",
        "controlPlaneEndpoint": server.trim_start_matches("https://"),
        "kubernetesVersion": KUBERNETES_VERSION,
        "networking": {"dnsDomain": node.cluster.cluster_domain, "podSubnet": join(&node.cluster.cluster_cidr),
            "serviceSubnet": join(&node.cluster.service_cidr)}});
    // The API server accepts only certificates of the cluster's authority, not those that kubelets sign themselves.
    let kubelet = json!({"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true},
            "x509": {"clientCAFile": "/etc/kubernetes/pki/ca.crt"}},
        "authorization": {"mode": "Webhook"}, "clusterDNS": node.cluster_dns()?,
        "clusterDomain": node.cluster.cluster_domain, "rotateCertificates": true, "serverTLSBootstrap": true,
        "staticPodPath": "/etc/kubernetes/manifests"});
    let cluster_dns = join(&node.cluster_dns()?);
    let shared = SHARED_FLAGS.iter().filter_map(|name| {
        // Nodes restart when a value changes, and `cluster-dns` has no static default.
        let value = if *name == "cluster-dns" { &cluster_dns } else { flag_values.get(*name)? };
        let value = value.trim_matches(['[', ']']);
        (!value.is_empty()).then(|| ((*name).to_owned(), value.to_owned()))
    });
    Ok(vec![
        (
            "kube-public",
            "cluster-info",
            vec![("kubeconfig".to_owned(), yaml::write(&kubeconfig))],
            "kubeadm:bootstrap-signer-clusterinfo",
            json!([user("system:anonymous"), group(JOINERS), group(NODES)]),
        ),
        (
            "kube-system",
            "kubeadm-config",
            vec![("ClusterConfiguration".to_owned(), yaml::write(&cluster))],
            "kubeadm:nodes-kubeadm-config",
            joining.clone(),
        ),
        (
            "kube-system",
            "kubelet-config",
            vec![("kubelet".to_owned(), yaml::write(&kubelet))],
            "kubeadm:kubelet-config",
            joining.clone(),
        ),
        ("kube-system", SETTINGS, shared.collect(), "system:isopod:cluster-settings", joining),
    ])
}

#[cfg(test)]
mod tests {
    use two_servers::TwoServers;

    use super::*;
    use crate::settings::flags_of;

    #[tokio::test]
    async fn kubeadms_configuration_is_updated_only_while_it_is_isopods_own() {
        let servers = TwoServers::start().await;
        let config_maps = servers.admin.namespaced::<ConfigMap>("kube-system");
        let published = async |domain: &str, name: &str, key: &str| {
            let flags = flags_of(&format!("--cluster-domain {domain}"));
            publish(&servers.admin, &flags.node_config(), &FlagValues::new(), "https://a:6443", "ca")
                .await
                .unwrap();
            config_maps.get(name).await.unwrap().data.unwrap().remove(key).unwrap()
        };

        for (name, key) in [("kubeadm-config", "ClusterConfiguration"), ("kubelet-config", "kubelet")] {
            for domain in ["first.test", "second.test"] {
                assert!(published(domain, name, key).await.contains(domain));
            }

            let kubeadm = PatchParams { field_manager: Some("kubeadm".into()), ..PatchParams::default() };
            config_maps.patch(name, &kubeadm, &Patch::Merge(json!({"data": {key: "theirs"}}))).await.unwrap();
            assert_eq!(published("third.test", name, key).await, "theirs");
        }
    }
}
