//! The configuration of a server's API server, and the administrator's kubeconfig for it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use apimachinery::user::UserInfo;
use ipnet::IpNet;
use kube_apiserver::Component;
use kube_apiserver::audit;
use kube_apiserver::authentication::trust::Revocable;
use pki::holders::{ADMIN, Holders};
use pki::{Pair, Pki, Subject};
use storage::Store;

/// Where the API server is reached, and whom it admits.
#[derive(Clone)]
pub struct ApiConfig {
    pub data_dir: PathBuf,
    pub node_name: String,
    /// At least one; the first is the primary address.
    pub node_ips: Vec<IpAddr>,
    pub bind_address: IpAddr,
    pub advertise_address: Option<IpAddr>,
    pub vip: Option<IpAddr>,
    pub port: u16,
    /// Where clients on this machine reach it.
    pub local_url: String,
    /// The names and addresses that the user has added to its certificate.
    pub extra_names: Vec<String>,

    /// The address of the `kubernetes` Service.
    pub service_ip: IpAddr,
    pub service_cidr: Vec<IpNet>,
    pub cluster_domain: String,

    pub kubeconfig: PathBuf,
    pub kubeconfig_mode: u32,

    /// The files that these three name are read again whenever the keys change.
    pub authentication: kube_apiserver::AuthenticationFlags,
    pub authorization: kube_apiserver::AuthorizationFlags,
    pub encryption: kube_apiserver::EncryptionFlags,
    pub audit: Option<audit::Config>,
    pub serves_resource_metrics: bool,
    pub component_probes: Vec<(&'static str, Component)>,
    /// The parsed values of `--kube-apiserver-arg`.
    pub overrides: Option<clap::ArgMatches>,
}

impl ApiConfig {
    pub fn advertised(&self) -> IpAddr {
        self.advertise_address.unwrap_or(self.node_ips[0])
    }

    /// Where other machines reach the cluster.
    pub fn public_url(&self) -> String {
        membership::url(self.vip.unwrap_or(self.advertised()), self.port)
    }

    /// The names and addresses by which clients know this server.
    pub fn server_names(&self) -> BTreeSet<String> {
        let addresses =
            self.node_ips.iter().copied().chain([self.advertised(), self.bind_address]).chain(self.vip);
        let names = self.extra_names.iter().chain([&self.node_name]).cloned();
        addresses.map(|address| address.to_string()).chain(names).collect()
    }

    pub fn pki_dir(&self) -> PathBuf {
        self.data_dir.join("pki")
    }
}

/// The certificates that the API server presents.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificates {
    pub serving: Pair,
    pub kubelet_client: Pair,
    pub front_proxy: Pair,
}

impl Certificates {
    /// Loads them from the data directory, reissuing those that are missing or due.
    pub fn open(api: &ApiConfig, pki: &Pki) -> Result<Certificates> {
        let mut names: Vec<String> =
            ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"]
                .map(String::from)
                .to_vec();
        names.push(format!("kubernetes.default.svc.{}", api.cluster_domain));
        names.push(api.node_name.clone());
        let mut addresses = vec![IpAddr::from([127, 0, 0, 1]), api.service_ip];
        addresses.extend(&api.node_ips);
        addresses.extend(api.advertise_address);
        addresses.extend(api.vip);
        if !api.bind_address.is_unspecified() {
            addresses.push(api.bind_address);
        }

        for san in &api.extra_names {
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

pub fn apiserver_config(api: &ApiConfig, pki: &Pki, store: Arc<dyn Store>) -> Result<kube_apiserver::Config> {
    let Certificates { serving, kubelet_client, front_proxy } = Certificates::open(api, pki)?;
    let mut config =
        kube_apiserver::Config::new(store, serving.certificate.into_bytes(), serving.key.into_bytes());
    config.bind_address = api.bind_address;
    config.secure_port = api.port;
    config.components = api.component_probes.clone();
    let security = &mut config.security;
    security.client_ca = Some(pki.client_cas().into_bytes());
    security.revocable = Some(revocable(pki.holders()));
    security.request_header_ca = Some(pki.front_proxy_ca_certificate().as_bytes().to_vec());
    security.proxy_client_certificate = Some(front_proxy.certificate.into_bytes());
    security.proxy_client_key = Some(front_proxy.key.into_bytes());
    security.service_account_signing_key = Some(pki.service_account_key().into());
    security.service_account_issuers = vec![format!("https://kubernetes.default.svc.{}", api.cluster_domain)];
    security.service_cidrs = api.service_cidr.clone();
    security.advertise_address = api.advertised();
    api.authentication.apply(None, security)?;
    api.authorization.apply(&["Node", "RBAC"], security)?;
    config.kubelet.certificate = Some(kubelet_client.certificate.into_bytes());
    config.kubelet.key = Some(kubelet_client.key.into_bytes());
    config.kubelet.ca = Some(pki.trusted_cas().into_bytes());
    config.encryption = api.encryption.config()?;
    config.audit = api.audit.clone();
    config.serves_resource_metrics = api.serves_resource_metrics;
    if let Some(overrides) = &api.overrides {
        kube_apiserver::Flags::apply_given(overrides, &mut config)?;
    }

    // A CA that the user put there may share a root with the cluster's, which would make every node a front proxy.
    let is_own =
        config.security.request_header_ca.as_deref() == Some(pki.front_proxy_ca_certificate().as_bytes());
    if is_own && config.security.request_header.allowed_names.is_empty() {
        config.security.request_header.allowed_names.push(pki::FRONT_PROXY_CLIENT.to_owned());
    }

    config.security.service_account_keys.extend(pki.service_account_public_keys().map(Vec::from));
    if let Some(password) = membership::token::password(&api.data_dir, pki)? {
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
        revoked: holders.revoked.clone(),
    }
}

/// Keeps the administrator's kubeconfig up to date.
pub fn write_kubeconfig(api: &ApiConfig, pki: &Pki) -> Result<()> {
    let text = pki::kubeconfig(&api.local_url, pki.ca_certificate(), ADMIN, &pki.admin()?);
    let text = format!("{}\n{}", text.trim_end(), host::witness::comment(&api.data_dir));
    if std::fs::read_to_string(&api.kubeconfig).is_ok_and(|written| written == text) {
        return Ok(());
    }
    if let Some(parent) = api.kubeconfig.parent() {
        std::fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))?;
    }
    atomic_file::write(&api.kubeconfig, text, api.kubeconfig_mode)
        .with_context(|| format!("write {}", api.kubeconfig.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The approver refuses these names to nodes.
    #[test]
    fn a_server_tells_the_others_the_names_that_the_user_has_added() {
        let line = "--data-dir /nonexistent --node-ip 192.0.2.1 --tls-san api.example.com,192.0.2.7";
        let config = crate::server::Config::of(line).unwrap();
        let reported = membership::about::About::this_server(&config.membership).names;

        for name in ["api.example.com", "192.0.2.7"].map(String::from) {
            assert!(reported.contains(&name) && config.api.server_names().contains(&name), "{name}");
        }
    }

    #[tokio::test]
    async fn only_the_servers_own_certificate_is_a_front_proxy() {
        let directory = tempfile::tempdir().unwrap();
        let line = format!("--node-name a --data-dir {}", directory.path().display());
        let api = crate::server::Config::of(&line).unwrap().api;
        let pki = Pki::open(&api.pki_dir()).unwrap();
        let disk = Arc::new(etcd::Directory::open(&directory.path().join("etcd")).unwrap());
        let engine = etcd::Engine::open(disk, etcd::Options::default()).unwrap();
        let config = apiserver_config(&api, &pki, Arc::new(engine)).unwrap();
        let own = pki::certificate::common_name(&pki.front_proxy_client().unwrap().certificate).unwrap();
        assert_eq!(config.security.request_header.allowed_names, [own]);
    }
}
