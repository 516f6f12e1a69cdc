//! Publishes the objects that a machine needs to join: the CA (`cluster-info`), node settings, and the RBAC rules to
//! read them. They match kubeadm's, so `kubeadm join` and upstream's kubelet work too.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context, Result};
use apimachinery::codec::yaml;
use base64::Engine as _;
use client::{Api, Client};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};

use crate::identities::{JOINERS, NODES};
use crate::rbac::{Grant, MANAGER, apply, grant, group, let_read, user};

/// The config map, in `kube-system`, with the flags of the server that its nodes must share.
pub const SETTINGS: &str = "isopod-cluster";
/// The annotation of [`SETTINGS`] with the cluster's CAs. Agents follow this copy, so that the right to write in
/// `kube-public` does not control them.
pub const AUTHORITIES_ANNOTATION: &str = "isopod.io/certificate-authorities";
/// The annotation of [`SETTINGS`] with the URL for join commands, which must not trust the copy in `kube-public`.
pub const SERVER_ANNOTATION: &str = "isopod.io/server";
/// The annotation of the ConfigMap [`SETTINGS`] that holds the value of `--allow-routing-from`. Agents of Isopod 0.7.0
/// and earlier do not know that flag, and would refuse it in the ConfigMap's data.
pub const ALLOW_ROUTING_ANNOTATION: &str = "isopod.io/allow-routing-from";

/// In a store that comes from a kubeadm cluster, these hold the configuration that kubeadm needs to take over again.
const KUBEADM_CONFIG_MAPS: [&str; 2] = ["kubeadm-config", "kubelet-config"];

const KUBERNETES_VERSION: &str = apimachinery::version::RELEASE;

/// The cluster's settings that a joining machine reads.
#[derive(Default)]
pub struct Config {
    pub cluster_domain: String,
    /// The pods' address ranges, separated by commas.
    pub cluster_cidr: String,
    /// The Services' address ranges, separated by commas.
    pub service_cidr: String,
    /// The addresses of the DNS Service.
    pub cluster_dns: Vec<IpAddr>,
    /// The data of [`SETTINGS`]: the name and value of each flag that nodes share with the servers.
    pub shared_flags: Vec<(String, String)>,
    /// The networks of `--allow-routing-from`, separated by commas.
    pub allow_routing_from: String,
}

/// Applies the config maps that a joining machine reads, and the RBAC rules to join and to read them.
/// `server` is the URL at which other machines reach this server.
pub async fn publish(admin: &Client, config: &Config, server: &str, ca: &str) -> Result<()> {
    grant(admin, cluster_roles()).await?;

    for (namespace, name, data, role, subjects) in config_maps(config, server, ca) {
        let data: BTreeMap<String, String> = data.into_iter().collect();
        let mut object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": namespace}, "data": data});
        if name == SETTINGS {
            object["metadata"]["annotations"] =
                json!({AUTHORITIES_ANNOTATION: ca, SERVER_ANNOTATION: server});
            if !config.allow_routing_from.is_empty() {
                object["metadata"]["annotations"][ALLOW_ROUTING_ANNOTATION] =
                    json!(config.allow_routing_from);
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
    Ok(())
}

/// Whether a ConfigMap exists, and Isopod manages none of its fields.
async fn is_foreign(config_maps: &Api<ConfigMap>, name: &str) -> Result<bool> {
    let existing = config_maps.get_opt(name).await.with_context(|| format!("read the ConfigMap {name}"))?;
    let Some(existing) = existing else { return Ok(false) };

    let managers = existing.metadata.managed_fields.unwrap_or_default();
    Ok(managers.iter().all(|entry| entry.manager.as_deref() != Some(MANAGER)))
}

/// The rights to join, and to renew a node's client certificate.
fn cluster_roles() -> Vec<Grant> {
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
    ]
}

type Published = (&'static str, &'static str, Vec<(String, String)>, &'static str, Value);

/// Config maps: namespace, name, data, the role that grants read access, and its subjects.
fn config_maps(config: &Config, server: &str, ca: &str) -> Vec<Published> {
    let joining = json!([group(JOINERS), group(NODES)]);
    let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": "", "preferences": {},
        "contexts": null, "users": null, "clusters": [{"name": "", "cluster": {
            "certificate-authority-data": base64::engine::general_purpose::STANDARD.encode(ca), "server": server}}]});
    let cluster = json!({"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "ClusterConfiguration", "clusterName": "isopod",
        "controlPlaneEndpoint": server.trim_start_matches("https://"),
        "kubernetesVersion": KUBERNETES_VERSION,
        "networking": {"dnsDomain": config.cluster_domain, "podSubnet": config.cluster_cidr,
            "serviceSubnet": config.service_cidr}});
    // The API server accepts only certificates of the cluster's authority, not those that kubelets sign themselves.
    let kubelet = json!({"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true},
            "x509": {"clientCAFile": "/etc/kubernetes/pki/ca.crt"}},
        "authorization": {"mode": "Webhook"}, "clusterDNS": config.cluster_dns,
        "clusterDomain": config.cluster_domain, "rotateCertificates": true, "serverTLSBootstrap": true,
        "staticPodPath": "/etc/kubernetes/manifests"});
    vec![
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
        ("kube-system", SETTINGS, config.shared_flags.clone(), "system:isopod:cluster-settings", joining),
    ]
}

#[cfg(test)]
mod tests {
    use kube::api::{Patch, PatchParams};
    use two_servers::TwoServers;

    use super::*;

    #[tokio::test]
    async fn kubeadms_configuration_is_updated_only_while_it_is_isopods_own() {
        let servers = TwoServers::start().await;
        let config_maps = servers.admin.namespaced::<ConfigMap>("kube-system");
        let published = async |domain: &str, name: &str, key: &str| {
            let config = Config { cluster_domain: domain.to_owned(), ..Config::default() };
            publish(&servers.admin, &config, "https://a:6443", "ca").await.unwrap();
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
