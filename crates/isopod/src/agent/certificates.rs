//! The certificates of a node: requested from the cluster's signers, kept in the data directory, and renewed while the node runs.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use kube::api::{Api, ObjectMeta, PostParams};
use tokio::time::Instant;

use crate::pki::{self, Pair, Subject};

/// The signers of the kubelet's client certificate and of its serving certificate.
pub const NODE_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub const SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
const ISSUED_WITHIN: Duration = Duration::from_secs(60);
/// The longest interval between checks of the files: clocks jump, machines suspend, and administrators delete files to
/// force a renewal.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// A certificate of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// The kubelet's client certificate.
    Node,
    /// The kubelet's serving certificate.
    Serving,
    KubeProxy,
    Flannel,
    ClusterDns,
    NetworkPolicy,
}

impl Identity {
    pub const ALL: [Identity; 6] = [
        Identity::Node,
        Identity::Serving,
        Identity::KubeProxy,
        Identity::Flannel,
        Identity::ClusterDns,
        Identity::NetworkPolicy,
    ];

    /// The base name of the certificate and key files.
    pub fn file(self) -> &'static str {
        match self {
            Identity::Node => "node",
            Identity::Serving => "kubelet",
            Identity::KubeProxy => "kube-proxy",
            Identity::Flannel => "flannel",
            Identity::ClusterDns => "cluster-dns",
            Identity::NetworkPolicy => "network-policy",
        }
    }

    fn signer(self) -> &'static str {
        match self {
            Identity::Node => NODE_SIGNER,
            Identity::Serving => SERVING_SIGNER,
            _ => "kubernetes.io/kube-apiserver-client",
        }
    }
}

/// The certificates of one node in a directory.
#[derive(Clone, Debug)]
pub struct Certificates {
    pub directory: PathBuf,
    pub node: String,
    pub addresses: Vec<IpAddr>,
}

impl Certificates {
    /// The certificate, if it is there, names this node at its addresses, and has not expired.
    pub fn stored(&self, identity: Identity) -> Option<Pair> {
        let read = |ending: &str| std::fs::read_to_string(self.path(identity, ending));
        let pair = Pair { certificate: read("crt").ok()?, key: read("key").ok()? };
        self.with_subject(identity, |subject| pki::names(&pair.certificate, subject)).then_some(pair)
    }

    /// The cluster's CA bundle in PEM; empty before the machine has joined.
    pub fn authorities(&self) -> String {
        std::fs::read_to_string(self.directory.join("ca.crt")).unwrap_or_default()
    }

    pub fn path(&self, identity: Identity, ending: &str) -> PathBuf {
        self.directory.join(format!("{}.{ending}", identity.file()))
    }

    /// Requests a certificate and stores it. `client` authenticates as the node or with a bootstrap token.
    pub async fn renew(&self, client: &kube::Client, identity: Identity) -> Result<Pair> {
        let (request, key) = self.with_subject(identity, pki::request)?;
        let certificate = request_certificate(client, identity.signer(), request, ISSUED_WITHIN)
            .await
            .with_context(|| format!("request the certificate {} of node {}", identity.file(), self.node))?;
        let pair = Pair { certificate, key };
        // Write the key first: a reader between the two writes sees a mismatch and retries.
        pki::write_private(&self.path(identity, "key"), &pair.key)?;
        pki::write_private(&self.path(identity, "crt"), &pair.certificate)?;
        Ok(pair)
    }

    fn with_subject<T>(&self, identity: Identity, f: impl FnOnce(&Subject<'_>) -> T) -> T {
        let user = format!("system:node:{}", self.node);
        let names = [self.node.clone()];
        let node = Subject { common_name: &user, organizations: &["system:nodes"], ..Subject::default() };
        match identity {
            Identity::Node => f(&node),
            Identity::Serving => {
                f(&Subject { dns_names: &names, addresses: &self.addresses, server: true, ..node })
            }
            Identity::KubeProxy => {
                f(&Subject { common_name: crate::cluster_info::KUBE_PROXY, ..Subject::default() })
            }
            Identity::Flannel => {
                f(&Subject { common_name: crate::cluster_info::FLANNEL, ..Subject::default() })
            }
            Identity::ClusterDns => {
                f(&Subject { common_name: crate::cluster_info::CLUSTER_DNS, ..Subject::default() })
            }
            Identity::NetworkPolicy => {
                f(&Subject { common_name: crate::cluster_info::NETWORK_POLICY, ..Subject::default() })
            }
        }
    }

    /// Renews the certificates that are due. Returns those renewed and the delay until the next check.
    pub async fn renew_due(&self, client: &kube::Client) -> (Vec<Identity>, Duration) {
        let (mut renewed, mut next) = (Vec::new(), CHECK_INTERVAL);
        for identity in Identity::ALL {
            let left = self.stored(identity).and_then(|p| pki::renew_in(&p.certificate)).unwrap_or_default();
            if !left.is_zero() {
                next = next.min(left);
                continue;
            }
            match self.renew(client, identity).await {
                Ok(pair) => {
                    let until = pki::expires(&pair.certificate).map(|t| t.to_string()).unwrap_or_default();
                    tracing::info!(certificate = identity.file(), until, "renewed a certificate");
                    renewed.push(identity);
                    next = next.min(pki::renew_in(&pair.certificate).unwrap_or_default());
                }
                Err(error) => {
                    tracing::warn!(certificate = identity.file(), "failed to renew a certificate: {error:#}");
                    next = next.min(RETRY_AFTER);
                }
            }
        }
        // Certificates that are due at once must not be requested in a tight loop.
        (renewed, next.max(Duration::from_secs(1)))
    }

    /// Creates the directory. Unless `keep` is set, deletes existing certificates, which are another cluster's.
    pub fn prepare(&self, keep: bool) -> Result<()> {
        if !keep {
            for identity in Identity::ALL {
                let _ = std::fs::remove_file(self.path(identity, "crt"));
            }
        }
        pki::make_directory(&self.directory)
    }
}

/// Submits a CSR to one of the cluster's signers and waits for the certificate.
pub async fn request_certificate(
    client: &kube::Client,
    signer: &str,
    request: String,
    within: Duration,
) -> Result<String> {
    let usage = if signer == SERVING_SIGNER { "server auth" } else { "client auth" };
    let csr = CertificateSigningRequest {
        metadata: ObjectMeta { generate_name: Some("node-csr-".into()), ..ObjectMeta::default() },
        spec: CertificateSigningRequestSpec {
            request: ByteString(request.into_bytes()),
            signer_name: signer.into(),
            usages: Some(vec!["digital signature".into(), usage.into()]),
            ..CertificateSigningRequestSpec::default()
        },
        status: None,
    };
    let requests: Api<CertificateSigningRequest> = Api::all(client.clone());
    let mut current = requests.create(&PostParams::default(), &csr).await?;
    let name = current.metadata.name.clone().unwrap_or_default();
    let deadline = Instant::now() + within;
    let mut pause = Duration::from_millis(20);
    loop {
        let status = current.status.unwrap_or_default();
        if let Some(certificate) = status.certificate.filter(|c| !c.0.is_empty()) {
            return Ok(String::from_utf8(certificate.0)?);
        }
        for condition in status.conditions.unwrap_or_default() {
            if condition.type_ == "Denied" || condition.type_ == "Failed" {
                let why = condition.message.or(condition.reason).unwrap_or_default();
                return Err(anyhow::Error::new(Denied(why)));
            }
        }
        if Instant::now() > deadline {
            bail!(
                "the CSR {name} was neither approved nor denied within {} s; a server must be running, or an administrator must \
                 approve it (kubectl certificate approve {name})",
                within.as_secs()
            );
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_secs(1));
        current = requests.get(&name).await?;
    }
}

/// The CSR was denied, with this reason.
#[derive(Debug, thiserror::Error)]
#[error("denied: {0}")]
pub struct Denied(String);

/// Writes the CA bundle to `directory`. Returns whether it changed.
pub fn write_authorities(directory: &Path, bundle: &str) -> Result<bool> {
    let path = directory.join("ca.crt");
    if std::fs::read_to_string(&path).is_ok_and(|stored| stored == bundle) {
        return Ok(false);
    }
    pki::write_private(&path, bundle)?;
    Ok(true)
}
