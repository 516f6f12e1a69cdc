//! The certificates of a node: requested from the cluster's signers, kept in the data directory, and renewed while the node runs.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use client::Api;
use jiff::Timestamp;
use joining::identities;
use joining::node_certificate::{
    Denied, ISSUER_ANNOTATION, NODE_SIGNER, SERVING_SIGNER, request_certificate,
};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kubelet::KubeletCertificate;
use pki::certificate::{blocks, common_name, is_plausible, is_signed_by, key_id, validity};
use pki::files::{self, Locked};
use pki::{Pair, Subject};

pub(super) const AUTHORITIES: &str = "ca.crt";
/// CAs that the cluster has revoked. They are not trusted, but show that a token which pins one is not another cluster's.
const FORMER_AUTHORITIES: &str = "former-ca.pem";
const ISSUED_WITHIN: Duration = Duration::from_secs(60);
/// The longest interval between checks of the files, which administrators delete to force a renewal.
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
    /// The certificate, if it is there, names this node, and has not expired.
    pub fn stored(&self, identity: Identity) -> Option<Pair> {
        self.without_addresses().stored_with_addresses(identity)
    }

    fn without_addresses(&self) -> Certificates {
        Certificates { addresses: Vec::new(), ..self.clone() }
    }

    /// As [`Certificates::stored`], but a serving certificate must also name the node's addresses.
    pub(super) fn stored_with_addresses(&self, identity: Identity) -> Option<Pair> {
        let pair = self.read(identity)?;
        self.with_subject(identity, |subject| pki::names(&pair.certificate, subject)).then_some(pair)
    }

    /// The node's client certificate, if it names this node and has expired.
    pub(super) fn expired(&self) -> Option<Pair> {
        let pair = self.read(Identity::Node)?;
        let name = common_name(&pair.certificate)?;
        let is_own = self.with_subject(Identity::Node, |subject| subject.common_name == name);
        (is_own && pki::expires(&pair.certificate)? <= Timestamp::now() && pair.matches()).then_some(pair)
    }

    fn read(&self, identity: Identity) -> Option<Pair> {
        let directory = Locked::open(&self.directory).ok()?;
        let read = |ending: &str| directory.read(&format!("{}.{ending}", identity.file())).ok().flatten();
        Some(Pair { certificate: read("crt")?, key: read("key")? })
    }

    pub(super) fn store(&self, identity: Identity, pair: &Pair) -> Result<()> {
        let file =
            |ending: &str, text: &String| (format!("{}.{ending}", identity.file()), Some(text.clone()));
        files::commit(&self.directory, &[file("crt", &pair.certificate), file("key", &pair.key)].into())
    }

    /// A kubeconfig that presents `pair` to `server`, and trusts the cluster's CAs.
    pub(super) fn kubeconfig(&self, server: &str, identity: Identity, pair: &Pair) -> Result<String> {
        let path = self.directory.join(AUTHORITIES);
        let authorities =
            std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        Ok(pki::kubeconfig(server, &authorities, identity.file(), pair))
    }

    /// The CAs that the cluster has or had, in PEM, by which to recognize its tokens; empty before the machine has joined.
    pub fn authorities(&self) -> String {
        self.text(AUTHORITIES) + &self.text(FORMER_AUTHORITIES)
    }

    pub(super) fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.directory.join(name)).unwrap_or_default()
    }

    pub fn path(&self, identity: Identity, ending: &str) -> PathBuf {
        self.directory.join(format!("{}.{ending}", identity.file()))
    }

    /// Requests a certificate and stores it. `client` authenticates as the node or with a bootstrap token.
    /// A node that is denied its addresses gets a serving certificate for its name alone.
    pub async fn renew(&self, client: &kube::Client, identity: Identity) -> Result<Pair> {
        match self.request(client, identity).await {
            Err(error) if identity == Identity::Serving && error.is::<Denied>() => {
                self.without_addresses().request(client, identity).await
            }
            outcome => outcome,
        }
    }

    /// As [`Certificates::renew`], but all or nothing.
    pub(super) async fn request(&self, client: &kube::Client, identity: Identity) -> Result<Pair> {
        let (request, key) = self.with_subject(identity, pki::request)?;
        let certificate = request_certificate(client, identity.signer(), request, ISSUED_WITHIN)
            .await
            .with_context(|| format!("request the certificate {} of node {}", identity.file(), self.node))?;
        let pair = Pair { certificate, key };
        self.store(identity, &pair)?;
        Ok(pair)
    }

    pub(super) fn with_subject<T>(&self, identity: Identity, f: impl FnOnce(&Subject<'_>) -> T) -> T {
        let user = format!("system:node:{}", self.node);
        let names = [self.node.clone()];
        let node = Subject { common_name: &user, organizations: &["system:nodes"], ..Subject::default() };
        match identity {
            Identity::Node => f(&node),
            Identity::Serving => {
                f(&Subject { dns_names: &names, addresses: &self.addresses, server: true, ..node })
            }
            Identity::KubeProxy => f(&Subject { common_name: identities::KUBE_PROXY, ..Subject::default() }),
            Identity::Flannel => f(&Subject { common_name: identities::FLANNEL, ..Subject::default() }),
            Identity::ClusterDns => {
                f(&Subject { common_name: identities::CLUSTER_DNS, ..Subject::default() })
            }
            Identity::NetworkPolicy => {
                f(&Subject { common_name: identities::NETWORK_POLICY, ..Subject::default() })
            }
        }
    }

    /// The certificates that were issued while the servers' clocks were ahead, and are not valid yet. The server's clock
    /// has to agree, because this machine's may be the wrong one.
    pub async fn premature(&self, client: &kube::Client) -> Vec<Identity> {
        let begin = |identity| Some(validity(&self.stored(identity)?.certificate)?.0);
        let after = |now: Timestamp| -> Vec<Identity> {
            Identity::ALL.into_iter().filter(|identity| begin(*identity).is_some_and(|at| at > now)).collect()
        };
        if after(Timestamp::now()).is_empty() {
            return Vec::new();
        }
        server_time(client).await.filter(|time| is_plausible(*time)).map(after).unwrap_or_default()
    }

    /// Renews the certificates that are due or `premature`. Returns those renewed and the delay until the next check.
    pub async fn renew_due(
        &self,
        client: &kube::Client,
        premature: &[Identity],
    ) -> (Vec<Identity>, Duration) {
        let (mut renewed, mut next) = (Vec::new(), CHECK_INTERVAL);
        let bundle = self.text(AUTHORITIES);
        for identity in Identity::ALL {
            let stored = self.stored(identity).filter(|pair| !is_from_earlier_ca(&pair.certificate, &bundle));
            let left = stored.and_then(|p| pki::renew_in(&p.certificate)).unwrap_or_default();
            if !left.is_zero() && !premature.contains(&identity) {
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
                    tracing::warn!(
                        certificate = identity.file(),
                        "failed to renew this node's certificate: {error:#}; trying again later"
                    );
                    match identity {
                        Identity::Serving => KubeletCertificate::Serving.count_failed_renewal(),
                        _ => KubeletCertificate::Client.count_failed_renewal(),
                    }
                    next = next.min(RETRY_AFTER);
                }
            }
        }
        if let Err(error) = self.report_issuer(client, &bundle).await {
            tracing::debug!("failed to report the CA of this node's certificates: {error:#}");
        }
        // Certificates that are due at once must not be requested in a tight loop.
        (renewed, next.max(Duration::from_secs(1)))
    }

    /// Tells the servers that this node no longer depends on the earlier CAs of `bundle`.
    async fn report_issuer(&self, client: &kube::Client, bundle: &str) -> Result<()> {
        let is_new =
            |identity| self.stored(identity).is_some_and(|pair| is_signed_by(&pair.certificate, bundle));
        if blocks(bundle).len() > 1 && Identity::ALL.into_iter().all(is_new) {
            let patch = serde_json::json!({"metadata": {"annotations": {ISSUER_ANNOTATION: key_id(bundle)}}});
            let (nodes, params, patch) =
                (Api::<Node>::all(client.clone()), PatchParams::default(), Patch::Merge(patch));
            tokio::time::timeout(RETRY_AFTER, nodes.patch(&self.node, &params, &patch)).await??;
        }
        Ok(())
    }

    /// Creates the directory. Unless `keep` is set, deletes existing certificates, which are another cluster's.
    pub fn prepare(&self, keep: bool) -> Result<()> {
        if !keep {
            let authorities = [AUTHORITIES, FORMER_AUTHORITIES].map(|name| self.directory.join(name));
            for path in
                Identity::ALL.map(|identity| self.path(identity, "crt")).into_iter().chain(authorities)
            {
                let _ = std::fs::remove_file(path);
            }
        }
        pki::make_directory(&self.directory)
    }
}

/// The time of the server, which also dates an answer that refuses the client.
async fn server_time(client: &kube::Client) -> Option<Timestamp> {
    let request = http::Request::get("/version").body(kube::client::Body::empty()).ok()?;
    let response = tokio::time::timeout(RETRY_AFTER, client.send(request)).await.ok()?.ok()?;
    let date = response.headers().get(http::header::DATE)?.to_str().ok()?;
    Some(jiff::fmt::rfc2822::parse(date).ok()?.timestamp())
}

/// Whether a certificate is from a CA of the bundle that no longer signs. One from a foreign signer is not.
fn is_from_earlier_ca(certificate: &str, bundle: &str) -> bool {
    !is_signed_by(certificate, bundle) && blocks(bundle).iter().any(|ca| is_signed_by(certificate, ca))
}

/// Writes the CA bundle to `directory`. Returns whether it changed.
pub fn write_authorities(directory: &Path, bundle: &str) -> Result<bool> {
    let directory = Locked::open(directory)?;
    let stored = directory.read(AUTHORITIES)?.unwrap_or_default();
    if stored == bundle {
        return Ok(false);
    }
    let (mut former, kept) = (blocks(&stored), blocks(bundle));
    former.extend(blocks(&directory.read(FORMER_AUTHORITIES)?.unwrap_or_default()));
    former.retain(|ca| !kept.contains(ca));
    let changes = [
        (AUTHORITIES, Some(bundle.to_owned())),
        (FORMER_AUTHORITIES, (!former.is_empty()).then(|| former.concat())),
    ];
    directory.commit(&changes.map(|(name, text)| (name.to_owned(), text)).into())?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::join_token::{Token, pinned};
    use pki::authority::Authority;

    #[test]
    fn only_certificates_of_the_clusters_earlier_cas_are_renewed_early() {
        // A CA's own certificate stands for one that it has signed.
        let [new, old, foreign] =
            [(); 3].map(|()| Authority::Cluster.successor(pki::KeyKind::P384).unwrap().certificate);
        let bundle = format!("{new}{old}");
        assert_eq!(
            [&new, &old, &foreign].map(|signed| is_from_earlier_ca(signed, &bundle)),
            [false, true, false]
        );
    }

    #[test]
    fn a_token_that_pins_a_revoked_ca_is_not_taken_for_another_clusters() {
        let directory = tempfile::tempdir().unwrap();
        let certificates =
            Certificates { directory: directory.path().to_owned(), node: "n".into(), addresses: Vec::new() };
        let [old, new] =
            [(); 2].map(|()| Authority::Cluster.successor(pki::KeyKind::P384).unwrap().certificate);
        let token = Token::parse(&pinned(&old, "abcdef", "0123456789abcdef"), &[]).unwrap();
        for bundle in [old.clone(), format!("{new}{old}"), new.clone()] {
            assert!(write_authorities(directory.path(), &bundle).unwrap());
            assert!(token.is_for(&certificates.authorities()));
        }
        assert_eq!(certificates.text(AUTHORITIES), new);
        certificates.prepare(false).unwrap();
        assert!(!token.is_for(&certificates.authorities()));
    }

    #[tokio::test]
    async fn a_certificate_from_the_future_is_replaced_if_the_server_agrees() {
        let directory = tempfile::tempdir().unwrap();
        let certificates =
            Certificates { directory: directory.path().into(), node: "n".into(), addresses: Vec::new() };
        let own = fixtures::Draft::default().common_name("system:node:n").valid_from(2200).self_signed();
        own.write(certificates.path(Identity::Node, "crt"), certificates.path(Identity::Node, "key"));
        for (date, is_premature) in [
            ("Fri, 01 Jan 2027 00:00:00 GMT", true),
            ("Thu, 02 Jan 2200 00:00:00 GMT", false),
            ("Thu, 01 Jan 1970 00:01:00 GMT", false),
        ] {
            let refuse = move |_: http::Request<kube::client::Body>| {
                let response = http::Response::builder().status(401).header(http::header::DATE, date);
                std::future::ready(response.body(kube::client::Body::empty()))
            };
            let found =
                certificates.premature(&kube::Client::new(tower::service_fn(refuse), "default")).await;
            assert_eq!(found, Vec::from_iter(is_premature.then_some(Identity::Node)), "{date}");
        }
    }
}
