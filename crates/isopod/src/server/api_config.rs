//! The configuration of a server's API server, and the administrator's kubeconfig for it.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use apimachinery::user::UserInfo;
use kube_apiserver::Component;
use kube_apiserver::audit::{self, LogConfig};
use kube_apiserver::authentication::trust::Revocable;
use pki::holders::{ADMIN, Holders};
use pki::{Pair, Pki, Subject};
use storage::Store;

use crate::settings::ServerFlags;

/// The certificates that the API server presents.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificates {
    pub serving: Pair,
    pub kubelet_client: Pair,
    pub front_proxy: Pair,
}

impl Certificates {
    /// Loads them from the data directory, reissuing those that are missing or due.
    pub fn open(flags: &ServerFlags, pki: &Pki, node_ips: &[IpAddr]) -> Result<Certificates> {
        let mut names: Vec<String> =
            ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"]
                .map(String::from)
                .to_vec();
        names.push(format!("kubernetes.default.svc.{}", flags.cluster_domain));
        names.push(flags.node_name()?);
        let mut addresses = vec![IpAddr::from([127, 0, 0, 1]), flags.api_service_ip()?];
        addresses.extend(node_ips);
        addresses.extend(flags.advertise_address);
        addresses.extend(flags.api_vip());
        if !flags.bind_address.is_unspecified() {
            addresses.push(flags.bind_address);
        }

        for san in &flags.extra_names() {
            match san.parse() {
                Ok(address) => addresses.push(address),
                Err(_) => names.push(san.clone()),
            }
        }

        let serving = pki.leaf(
            "apiserver",
            &Subject {
                common_name: "kube-apiserver",
                dns_names: &names,
                addresses: &addresses,
                server: true,
                ..Subject::default()
            },
        )?;

        let kubelet_client = pki.kubelet_client()?;
        let front_proxy = pki.front_proxy_client()?;
        Ok(Certificates { serving, kubelet_client, front_proxy })
    }
}

pub fn apiserver_config(
    flags: &ServerFlags,
    pki: &Pki,
    store: Arc<dyn Store>,
    node_ips: &[IpAddr],
) -> Result<kube_apiserver::Config> {
    let Certificates { serving, kubelet_client, front_proxy } = Certificates::open(flags, pki, node_ips)?;
    let mut config =
        kube_apiserver::Config::new(store, serving.certificate.into_bytes(), serving.key.into_bytes());
    config.bind_address = flags.bind_address;
    config.secure_port = flags.https_listen_port;
    config.components = ["scheduler", "controller-manager"].map(|name| (name, Component::Within)).to_vec();
    let security = &mut config.security;
    security.client_ca = Some(pki.client_cas().into_bytes());
    security.revocable = Some(revocable(pki.holders()));
    security.request_header_ca = Some(pki.front_proxy_ca_certificate().as_bytes().to_vec());
    security.proxy_client_certificate = Some(front_proxy.certificate.into_bytes());
    security.proxy_client_key = Some(front_proxy.key.into_bytes());
    security.service_account_signing_key = Some(pki.service_account_key().into());
    security.service_account_issuers =
        vec![format!("https://kubernetes.default.svc.{}", flags.cluster_domain)];
    security.service_cidrs = flags.service_cidr.clone();
    security.advertise_address = flags.advertise_address.unwrap_or(node_ips[0]);
    flags.authentication.apply(None, security)?;
    flags.authorization.apply(&["Node", "RBAC"], security)?;
    config.kubelet.certificate = Some(kubelet_client.certificate.into_bytes());
    config.kubelet.key = Some(kubelet_client.key.into_bytes());
    config.kubelet.ca = Some(pki.trusted_cas().into_bytes());
    config.encryption = flags.encryption.config()?;
    config.audit = audit(flags)?;
    flags.control_plane.kube_apiserver(flags, &mut config)?;
    // A CA that the user put there may share a root with the cluster's, which would make every node a front proxy.
    let is_own =
        config.security.request_header_ca.as_deref() == Some(pki.front_proxy_ca_certificate().as_bytes());
    if is_own && config.security.request_header.allowed_names.is_empty() {
        config.security.request_header.allowed_names.push(pki::FRONT_PROXY_CLIENT.to_owned());
    }

    config.security.service_account_keys.extend(pki.service_account_public_keys().map(Vec::from));
    if let Some(password) = membership::token::password(&flags.data_dir, pki)? {
        let name = membership::token::JOINING.to_owned();
        config
            .security
            .own_tokens
            .push((password, UserInfo { uid: name.clone(), name, ..UserInfo::default() }));
    }
    Ok(config)
}

fn revocable(holders: &Holders) -> Revocable {
    let users = holders.users.iter().map(|user| user.credential.clone());
    Revocable {
        valid: users.chain(holders.admin.clone()).collect(),
        required_of: holders.revoked_admins().into_iter().collect(),
    }
}

pub fn audit(flags: &ServerFlags) -> Result<Option<audit::Config>> {
    let log = flags.audit_log_path.clone().map(|path| {
        let log = LogConfig { path, backups_max: 10, megabytes_max: 100, ..LogConfig::default() };
        (log, audit::Options::log())
    });
    let webhook = flags.audit_webhook.config()?;
    let policy = flags.audit_policy_file.as_deref().map(audit::read_policy).transpose()?;
    if policy.is_some() != (log.is_some() || webhook.is_some()) {
        bail!("--audit-policy-file requires --audit-log-path or --audit-webhook-config-file");
    }
    Ok(policy.map(|policy| audit::Config { policy, log, webhook }))
}

/// Keeps the administrator's kubeconfig up to date.
pub fn write_kubeconfig(flags: &ServerFlags, pki: &Pki) -> Result<()> {
    let text = pki::kubeconfig(&flags.local_url(), pki.ca_certificate(), ADMIN, &pki.admin()?);
    let text = format!("{}\n{}", text.trim_end(), host::witness::comment(&flags.data_dir));
    if std::fs::read_to_string(&flags.write_kubeconfig).is_ok_and(|written| written == text) {
        return Ok(());
    }
    if let Some(parent) = flags.write_kubeconfig.parent() {
        std::fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))?;
    }
    atomic_file::write(&flags.write_kubeconfig, text, flags.write_kubeconfig_mode)
        .with_context(|| format!("write {}", flags.write_kubeconfig.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_servers_own_certificate_is_a_front_proxy() {
        let directory = tempfile::tempdir().unwrap();
        let flags =
            crate::settings::flags_of(&format!("--node-name a --data-dir {}", directory.path().display()));
        let pki = Pki::open(&flags.pki_dir()).unwrap();
        let disk = Arc::new(etcd::Directory::open(&directory.path().join("etcd")).unwrap());
        let engine = etcd::Engine::open(disk, etcd::Options::default()).unwrap();
        let config =
            apiserver_config(&flags, &pki, Arc::new(engine), &[IpAddr::from([192, 0, 2, 1])]).unwrap();
        let own = pki::certificate::common_name(&pki.front_proxy_client().unwrap().certificate).unwrap();
        assert_eq!(config.security.request_header.allowed_names, [own]);
    }
}
