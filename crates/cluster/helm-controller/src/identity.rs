//! The short-lived credentials with which Helm reaches the API server.

use std::time::Duration;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use client::Client;
use kube::api::PostParams;
use serde_json::{Value, json};

use crate::config::Config;
use crate::definitions::{CLUSTER_ROLE_BINDINGS, Kind};
use crate::guard::SYSTEM_NAMESPACE;

const ACCOUNT: &str = "isopod-helm";
const ACCOUNTS: Kind = Kind::new("", "ServiceAccount", "serviceaccounts");

/// A kubeconfig with all rights, which expires after `lifetime`.
pub async fn kubeconfig(config: &Config, admin: &Client, lifetime: Duration) -> Result<String> {
    ACCOUNTS.apply(admin, Some(SYSTEM_NAMESPACE), ACCOUNT, json!({})).await?;
    let binding = json!({
        "roleRef": {"apiGroup": CLUSTER_ROLE_BINDINGS.group, "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": ACCOUNTS.name, "namespace": SYSTEM_NAMESPACE, "name": ACCOUNT}],
    });
    CLUSTER_ROLE_BINDINGS.apply(admin, None, ACCOUNT, binding).await?;

    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"expirationSeconds": lifetime.as_secs()}});
    let accounts = ACCOUNTS.within(admin, SYSTEM_NAMESPACE);
    let issued: Value = accounts
        .create_subresource("token", ACCOUNT, &PostParams::default(), &request)
        .await
        .context("request a token for Helm")?;

    let ca = BASE64_STANDARD.encode((config.api_ca)());
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "isopod",
        "clusters": [{"name": "isopod", "cluster": {"server": config.api_url, "certificate-authority-data": ca}}],
        "users": [{"name": ACCOUNT, "user": {"token": issued["status"]["token"]}}],
        "contexts": [{"name": "isopod", "context": {"cluster": "isopod", "user": ACCOUNT}}],
    });
    Ok(kubeconfig.to_string())
}
