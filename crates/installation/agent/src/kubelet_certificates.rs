//! Requests and rotates the certificates of a standalone kubelet (`isopod kubelet`), by Kubernetes' TLS bootstrapping.
//! The files have the names that upstream's kubelet and kubeadm use. An agent's certificates are in
//! [`crate::certificates`].

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use client::Client;
use joining::node_certificate::{NODE_SIGNER, SERVING_SIGNER, request_certificate};
use k8s_openapi::api::core::v1::Node;
use kube::api::Api;
use kube::config::{AuthInfo, Context as KubeContext, Kubeconfig, NamedAuthInfo, NamedCluster, NamedContext};
use pki::Subject;
use tokio_util::sync::CancellationToken;

/// An administrator may have to approve a request.
const ISSUED_WITHIN: Duration = Duration::from_secs(15 * 60);
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The longest interval between checks of the files and of the node's addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Upstream's default certificate directory.
const DIRECTORY: &str = "/var/lib/kubelet/pki";

/// Host names and addresses.
type Names = (Vec<String>, Vec<IpAddr>);

#[derive(Clone, Debug)]
struct KubeletCertificates {
    directory: PathBuf,
    node: String,
}

/// Builds the kubelet's client from its flags and configuration. If they enable it, requests certificates and rotates
/// them until `shutdown`. `connect_without_rotation` is awaited only if the client certificate is not rotated.
pub async fn connect(
    flags: &kubelet::Flags,
    config: &mut kubelet::Config,
    connect_without_rotation: impl Future<Output = Result<Client>>,
    shutdown: &CancellationToken,
) -> Result<Client> {
    let certificates = KubeletCertificates {
        directory: flags.cert_dir.clone().unwrap_or_else(|| DIRECTORY.into()),
        node: config.node_name.clone(),
    };
    if let Some(bootstrap) = &flags.bootstrap_kubeconfig {
        let kubeconfig = flags.kubeconfig.as_deref().context("--bootstrap-kubeconfig needs --kubeconfig")?;
        let requested = shutdown.run_until_cancelled(certificates.bootstrap(bootstrap, kubeconfig)).await;
        requested.context("stopped before the node had a certificate")?;
    }

    let client = match (flags.kubeconfig.as_deref(), config.rotate_certificates) {
        (Some(kubeconfig), true) => certificates.rotating_client(kubeconfig, shutdown).await?,
        (_, rotates) => {
            if rotates {
                tracing::warn!(
                    "the kubelet's client certificate will not be renewed, because --kubeconfig is not set"
                );
            }
            connect_without_rotation.await?
        }
    };

    if config.server_tls_bootstrap {
        let current = certificates.current(Purpose::Server);
        config.tls = Some((current.clone(), current));
        erased::spawn(certificates.keep(client.kube(), Purpose::Server, false, shutdown.clone()));
    }
    Ok(client)
}

/// Whether the first certificate in a text has not expired.
fn is_unexpired(pem: &str) -> bool {
    pki::expires(pem).is_some_and(|end| end > jiff::Timestamp::now())
}

/// Replaces a kubeconfig's credentials by the certificate and key in `file`, unless that is missing or has expired.
fn prefer_certificate(file: &Path, user: &mut AuthInfo) {
    if std::fs::read_to_string(file).is_ok_and(|pem| is_unexpired(&pem)) {
        *user = user_with_certificate(file);
    }
}

fn user_with_certificate(file: &Path) -> AuthInfo {
    let file = Some(file.to_string_lossy().into_owned());
    AuthInfo { client_certificate: file.clone(), client_key: file, ..AuthInfo::default() }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// The kubelet's client certificate.
    Client,
    /// The kubelet's serving certificate.
    Server,
}

impl Purpose {
    fn stem(self) -> &'static str {
        match self {
            Purpose::Client => "kubelet-client",
            Purpose::Server => "kubelet-server",
        }
    }

    fn signer(self) -> &'static str {
        match self {
            Purpose::Client => NODE_SIGNER,
            Purpose::Server => SERVING_SIGNER,
        }
    }
}

impl KubeletCertificates {
    /// The node's user name.
    fn user(&self) -> String {
        format!("system:node:{}", self.node)
    }

    /// The certificate that is in use, with its key.
    fn current(&self, purpose: Purpose) -> PathBuf {
        self.directory.join(format!("{}-current.pem", purpose.stem()))
    }

    /// A client that presents the current certificate, which is rotated until `shutdown`. The credentials in
    /// `kubeconfig` serve only to get the first one.
    async fn rotating_client(&self, kubeconfig: &Path, shutdown: &CancellationToken) -> Result<Client> {
        let given = client::kubeconfig::config(client::kubeconfig::read(kubeconfig)?).await;
        let given = given.with_context(|| format!("kubeconfig {}", kubeconfig.display()))?;
        let is_due = self.take_over(&given.auth_info)?;

        let current = self.current(Purpose::Client);
        let followed = Some(current.clone());
        let adjust = move |config: &mut kube::Config| prefer_certificate(&current, &mut config.auth_info);
        let client = Client::from_adjusted_kubeconfig(kubeconfig, "kubelet", followed, adjust).await?;

        erased::spawn(self.clone().keep(client.kube(), Purpose::Client, is_due, shutdown.clone()));
        Ok(client)
    }

    /// Makes the user's certificate the current one if there is no valid one yet, and returns whether it did.
    ///
    /// `kubeadm init` embeds the first certificate in the kubeconfig, and points that to the file if the file exists.
    fn take_over(&self, user: &AuthInfo) -> Result<bool> {
        if is_unexpired(&self.stored(Purpose::Client)) {
            return Ok(false);
        }
        let Some((certificate, key)) = client::client_certificate(user)? else { return Ok(false) };
        private_key::tls::load(&certificate, &key)?;

        let chain = x509::pem::certificates(&String::from_utf8_lossy(certificate.text())).concat();
        if !is_unexpired(&chain) {
            return Ok(false);
        }

        // The key's file may hold the certificates too.
        let mut blocks = pki::certificate::blocks(&String::from_utf8_lossy(key.text()));
        blocks.retain(|block| block.ends_with("PRIVATE KEY-----\n"));
        self.store(Purpose::Client, &chain, &blocks.concat())?;
        Ok(true)
    }

    /// The text of the current certificate and its key; empty if there is none.
    fn stored(&self, purpose: Purpose) -> String {
        std::fs::read_to_string(self.current(purpose)).unwrap_or_default()
    }

    /// Requests a certificate for the names, and makes it the current one.
    async fn renew(&self, client: &kube::Client, purpose: Purpose, names: &Names) -> Result<String> {
        let (request, key) = pki::request(&subject(&self.user(), purpose, names))?;
        let certificate = request_certificate(client, purpose.signer(), request, ISSUED_WITHIN)
            .await
            .with_context(|| format!("request the certificate {} of node {}", purpose.stem(), self.node))?;
        self.store(purpose, &certificate, &key)?;
        Ok(certificate)
    }

    /// Saves a certificate with its key, and makes it the current one.
    fn store(&self, purpose: Purpose, certificate: &str, key: &str) -> Result<()> {
        pki::make_directory(&self.directory)?;
        let key = private_key::for_kubeconfig(key);
        let time = jiff::Timestamp::now().strftime("%Y-%m-%d-%H-%M-%S");
        let name = format!("{}-{time}.pem", purpose.stem());
        pki::write_private(&self.directory.join(&name), &format!("{certificate}{key}"))?;

        // Atomic: readers of the symlink see either the old certificate or the new one.
        let link = self.directory.join(format!("{}-new.pem", purpose.stem()));
        let _ = std::fs::remove_file(&link);
        std::os::unix::fs::symlink(&name, &link)?;
        std::fs::rename(&link, self.current(purpose))?;
        Ok(atomic_file::sync_parent(&link)?)
    }

    /// Ensures that `kubeconfig` is usable. If it is missing or its certificate has expired, bootstraps it with the
    /// credentials in `bootstrap`. Retries until it succeeds.
    async fn bootstrap(&self, bootstrap: &Path, kubeconfig: &Path) {
        if is_valid(kubeconfig) {
            return;
        }
        tracing::info!(node = self.node, "requesting a certificate for the node");
        while let Err(error) = self.try_bootstrap(bootstrap, kubeconfig).await {
            tracing::warn!("failed to get the kubelet's client certificate: {error:#}; trying again");
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    async fn try_bootstrap(&self, bootstrap: &Path, kubeconfig: &Path) -> Result<()> {
        let client = Client::from_kubeconfig(bootstrap, "kubelet").await?;
        self.renew(&client.kube(), Purpose::Client, &Default::default()).await?;
        let text = self.kubeconfig(&client::kubeconfig::read(bootstrap)?)?;
        pki::write_private(kubeconfig, &text)
    }

    /// A kubeconfig for the cluster of another one, with this node's certificate.
    fn kubeconfig(&self, bootstrap: &Kubeconfig) -> Result<String> {
        const NAMES: [&str; 3] = ["default-cluster", "default-auth", "default-context"];
        let [cluster, user, context] = NAMES.map(str::to_owned);
        let current = bootstrap.contexts.iter().find(|c| Some(&c.name) == bootstrap.current_context.as_ref());
        let current =
            current.and_then(|c| c.context.as_ref()).context("the kubeconfig has no current context")?;
        let reached = bootstrap.clusters.iter().find(|c| c.name == current.cluster);
        let kubeconfig = Kubeconfig {
            clusters: vec![NamedCluster {
                name: cluster.clone(),
                cluster: reached.and_then(|c| c.cluster.clone()),
                ..NamedCluster::default()
            }],
            auth_infos: vec![NamedAuthInfo {
                name: user.clone(),
                auth_info: Some(user_with_certificate(&self.current(Purpose::Client))),
                ..NamedAuthInfo::default()
            }],
            contexts: vec![NamedContext {
                name: context.clone(),
                context: Some(KubeContext { cluster, user: Some(user), ..KubeContext::default() }),
                ..NamedContext::default()
            }],
            current_context: Some(context),
            kind: Some("Config".to_owned()),
            api_version: Some("v1".to_owned()),
            ..Kubeconfig::default()
        };
        Ok(apimachinery::codec::yaml::write(&serde_json::to_value(&kubeconfig)?))
    }

    /// Rotates a certificate until `shutdown`, beginning at once if `is_due`. The serving certificate is also renewed
    /// when the node's addresses change.
    async fn keep(
        self,
        client: kube::Client,
        purpose: Purpose,
        mut is_due: bool,
        shutdown: CancellationToken,
    ) {
        let work = async {
            let mut timer = wall_clock::Timer::new();
            loop {
                let next = match self.renew_if_due(&client, purpose, is_due).await {
                    Ok(left) => {
                        is_due = false;
                        left.min(CHECK_INTERVAL)
                    }
                    Err(error) => {
                        tracing::warn!(?purpose, "failed to renew the kubelet's certificate: {error:#}");
                        match purpose {
                            Purpose::Client => kubelet::KubeletCertificate::Client.count_failed_renewal(),
                            Purpose::Server => kubelet::KubeletCertificate::Serving.count_failed_renewal(),
                        }
                        RETRY_AFTER
                    }
                };
                // A certificate that is due at once must not be requested in a tight loop.
                timer.sleep(next.max(Duration::from_secs(1))).await;
            }
        };
        let _: Option<()> = shutdown.run_until_cancelled(work).await;
    }

    /// Renews a certificate if it is due. Returns the delay until the next check.
    async fn renew_if_due(&self, client: &kube::Client, purpose: Purpose, is_due: bool) -> Result<Duration> {
        let nodes: Api<Node> = Api::all(client.clone());
        let names = match purpose {
            Purpose::Client => Default::default(),
            Purpose::Server => match nodes.get_opt(&self.node).await?.map(|node| names_of(&node)) {
                Some(names) if !names.1.is_empty() => names,
                // The kubelet has not registered the node yet.
                _ => return Ok(Duration::from_secs(1)),
            },
        };
        let stored = self.stored(purpose);
        let is_ours = pki::names(&stored, &subject(&self.user(), purpose, &names));
        let left = pki::renew_in(&stored).filter(|_| is_ours && !is_due).unwrap_or_default();
        if !left.is_zero() {
            return Ok(left);
        }
        let certificate = self.renew(client, purpose, &names).await?;
        let until = pki::expires(&certificate).map(|t| t.to_string()).unwrap_or_default();
        tracing::info!(certificate = purpose.stem(), until, "renewed a certificate");
        Ok(pki::renew_in(&certificate).unwrap_or_default())
    }
}

fn subject<'a>(user: &'a str, purpose: Purpose, (dns_names, addresses): &'a Names) -> Subject<'a> {
    Subject {
        common_name: user,
        organizations: &["system:nodes"],
        dns_names,
        addresses,
        server: purpose == Purpose::Server,
        ..Subject::default()
    }
}

/// The names and addresses at which the API server may reach a node.
fn names_of(node: &Node) -> Names {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let (mut names, mut addresses) = (Vec::new(), Vec::new());
    for address in all {
        match (address.type_.ends_with("IP"), address.address.parse()) {
            (true, Ok(ip)) => addresses.push(ip),
            (true, Err(_)) => {}
            (false, _) => names.push(address.address.clone()),
        }
    }
    (names, addresses)
}

/// Whether a kubeconfig exists, and the certificate in it, if there is one, has not expired.
fn is_valid(kubeconfig: &Path) -> bool {
    let Ok(kubeconfig) = client::kubeconfig::read(kubeconfig) else { return false };
    let certificates = kubeconfig.auth_infos.iter().filter_map(|user| {
        let user = user.auth_info.as_ref()?;
        match (&user.client_certificate_data, &user.client_certificate) {
            (Some(data), _) => {
                use base64::Engine;
                base64::engine::general_purpose::STANDARD
                    .decode(data)
                    .ok()
                    .and_then(|pem| String::from_utf8(pem).ok())
            }
            (None, Some(file)) => Some(std::fs::read_to_string(file).unwrap_or_default()),
            (None, None) => None,
        }
    });
    !kubeconfig.auth_infos.is_empty() && certificates.into_iter().all(|pem| is_unexpired(&pem))
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use serde_json::json;

    use super::*;

    #[test]
    fn the_kubeconfig_of_a_node_names_the_cluster_and_the_certificates_file() {
        let certificates = KubeletCertificates { directory: "/pki".into(), node: "a".into() };
        let bootstrap = "apiVersion: v1\nkind: Config\ncurrent-context: c\nclusters:\n- name: x\n  cluster: {server: https://h, \
            certificate-authority-data: QQ==}\n- name: y\n  cluster: {server: https://other}\nusers:\n- name: u\n  user: {token: t}\n\
            contexts:\n- name: c\n  context: {cluster: x, user: u}\n";
        let text = certificates.kubeconfig(&Kubeconfig::from_yaml(bootstrap).unwrap()).unwrap();
        let kubeconfig = Kubeconfig::from_yaml(&text).unwrap();
        let cluster = kubeconfig.clusters[0].cluster.as_ref().unwrap();
        assert_eq!(cluster.server.as_deref(), Some("https://h"));
        assert_eq!(cluster.certificate_authority_data.as_deref(), Some("QQ=="));
        let user = kubeconfig.auth_infos[0].auth_info.as_ref().unwrap();
        assert_eq!(user.client_key.as_deref(), Some("/pki/kubelet-client-current.pem"));
        assert!(!text.contains("token"), "{text}");
    }

    /// A user with an embedded certificate that expires in this year, and that certificate.
    fn embedded_user(until: i32) -> (AuthInfo, String) {
        let made = fixtures::Draft::default().valid_from(2019).valid_until(until).self_signed();
        let user = AuthInfo {
            client_certificate_data: Some(BASE64_STANDARD.encode(&made.pem)),
            client_key_data: Some(BASE64_STANDARD.encode(&made.key_pem).into()),
            ..AuthInfo::default()
        };
        (user, made.pem)
    }

    #[test]
    fn the_kubeconfigs_certificate_becomes_the_current_one_only_while_there_is_no_valid_one() {
        let directory = tempfile::tempdir().unwrap();
        let certificates = KubeletCertificates { directory: directory.path().join("pki"), node: "a".into() };
        assert!(!certificates.take_over(&AuthInfo::default()).unwrap());
        assert!(!certificates.take_over(&embedded_user(2020).0).unwrap());

        let (first, pem) = embedded_user(2100);
        assert!(certificates.take_over(&first).unwrap());
        assert!(!certificates.take_over(&embedded_user(2101).0).unwrap());

        let stored = certificates.stored(Purpose::Client);
        assert!(stored.starts_with(&pem) && stored.ends_with("-----END EC PRIVATE KEY-----\n"));
    }

    #[test]
    fn the_current_certificate_replaces_the_kubeconfigs_credentials_until_it_expires() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (until, is_preferred) in [(2020, false), (2100, true)] {
            std::fs::write(&file, embedded_user(until).1).unwrap();
            let mut user = embedded_user(2100).0;

            prefer_certificate(file.path(), &mut user);

            assert_eq!(user.client_certificate.is_some(), is_preferred, "{until}");
            assert_eq!(user.client_certificate_data.is_none(), is_preferred, "{until}");
        }
    }

    #[test]
    fn a_kubeconfig_is_valid_while_its_certificate_is() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("kubeconfig");
        assert!(!is_valid(&file));
        let write = |user: &str| {
            let text = format!("apiVersion: v1\nkind: Config\nusers:\n- name: a\n  user: {user}\n");
            std::fs::write(&file, text).unwrap();
        };
        write("{token: t}");
        assert!(is_valid(&file));
        write("{client-certificate: missing.pem, client-key: missing.pem}");
        assert!(!is_valid(&file));
        for (year, valid) in [(2020, false), (2100, true)] {
            let certificate = fixtures::Draft::default().valid_from(2019).valid_until(year).self_signed();
            std::fs::write(directory.path().join("a.pem"), certificate.pem).unwrap();
            write("{client-certificate: a.pem, client-key: a.pem}");
            assert_eq!(is_valid(&file), valid, "{year}");
        }
    }

    #[test]
    fn a_servers_certificate_is_for_the_nodes_names_and_addresses() {
        let node: Node = apimachinery::object::typed(&json!({"metadata": {}, "status": {"addresses": [
            {"type": "InternalIP", "address": "192.0.2.1"}, {"type": "Hostname", "address": "a"},
            {"type": "ExternalIP", "address": "2001:db8::1"}, {"type": "ExternalDNS", "address": "a.example"}]}}))
        .unwrap();
        let addresses = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse().unwrap()).to_vec();
        assert_eq!(names_of(&node), (vec!["a".to_owned(), "a.example".to_owned()], addresses));
    }
}
