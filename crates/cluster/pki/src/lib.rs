//! The cluster's keys and certificates, generated once in the data directory, in files of mode 0600.
//! New keys are on the default curve of rcgen.
//!
//! The keys of authorities are created only for a new cluster. A server's own certificates are reissued whenever needed.
//!
//! [`keyring`] distributes each change of the keys to all servers. The keys pass through the store only in encrypted
//! form, sealed to each server's own key.
//!
//! # Invariants
//!
//! - A missing or unreadable key of a CA, or for service accounts, is never replaced by a new key.

pub mod authority;
pub mod certificate;
pub mod files;
pub mod generation;
pub mod holders;
pub mod keyring;
pub mod kubeconfigs;
pub mod revocations;
#[cfg(test)]
mod tests;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use apimachinery::user::SYSTEM_MASTERS;
use rcgen::KeyPair;
use serde_json::json;

use authority::Authority;
pub use certificate::{Pair, Subject, expires, names, renew_in, request, self_signed};
use files::{Changes, Locked};
pub use files::{SA_KEY, SA_PUBLIC, SECRETS_ENCRYPTION, SERVER_PASSWORD, make_directory, write_private};
use generation::Generation;
pub use generation::adopt;
use holders::Holders;
pub use text::{fingerprint, random_text};
pub use x509::KeyKind;

/// The name in the certificate with which API servers call extension servers.
pub const FRONT_PROXY_CLIENT: &str = "front-proxy-client";

/// The PKI directory, with the keys and certificates that all servers share, as they were when it was opened.
#[derive(Clone, PartialEq, Eq)]
pub struct Pki {
    directory: PathBuf,
    ca: Pair,
    /// During a CA rotation, the certificate of the new cluster CA, which servers already trust, and which does not
    /// sign yet. Empty if there is none.
    next_ca: String,
    /// Further CAs that API servers trust only for client certificates, such as k3s' client CA. Empty if there are
    /// none.
    client_ca: String,
    /// The cluster CA's certificates as signed by its predecessors. They are appended to the certificates that the CA
    /// issues, for clients that trust only an earlier CA.
    vouched: String,
    front_proxy_ca: Pair,
    service_account_key: String,
    service_account_public: Option<String>,
    holders: Holders,
}

impl Pki {
    /// Opens `directory`. For a new cluster, generates the CAs and the service account key, unless the user has put
    /// them there.
    pub fn open(directory: &Path) -> Result<Pki> {
        make_directory(directory)?;
        let locked = Locked::open(directory)?;
        if is_new(directory)? {
            locked.commit(&first_keys(&locked)?)?;
        }

        let ca = Authority::Cluster.load(&locked)?;
        Generation::read(&locked)?;
        if had_store_ca(&locked)? {
            Authority::Store.load(&locked)?;
        }

        let service_account_key = locked.require(SA_KEY)?;
        ensure!(
            certificate::blocks(&service_account_key)
                .iter()
                .any(|block| block.ends_with("PRIVATE KEY-----\n")),
            "{} is damaged. Copy it back from another server or from a snapshot",
            locked.path(SA_KEY).display()
        );

        let optional = |name| locked.read(name).map(Option::unwrap_or_default);
        Ok(Pki {
            directory: directory.to_owned(),
            ca,
            next_ca: optional(authority::NEXT)?,
            client_ca: optional(files::CLIENT_CA)?,
            vouched: optional(authority::VOUCHED)? + &optional(authority::SHORTCUTS)?,
            front_proxy_ca: Authority::FrontProxy.load(&locked)?,
            service_account_key,
            service_account_public: locked.read(SA_PUBLIC)?,
            holders: Holders::read(&locked)?,
        })
    }

    /// The PEM bundle of the cluster's CA certificates. The first CA is the CA that signs.
    pub fn ca_certificate(&self) -> &str {
        &self.ca.certificate
    }

    /// The PEM certificates of the CAs that a server trusts: the cluster's CAs, and during a rotation the next CA, with
    /// which other servers may already sign.
    pub fn trusted_cas(&self) -> String {
        certificate::blocks(&self.ca.certificate).concat() + &self.next_ca
    }

    /// The CAs whose client certificates API servers accept.
    pub fn client_cas(&self) -> String {
        self.trusted_cas() + &self.client_ca
    }

    pub fn front_proxy_ca_certificate(&self) -> &str {
        &self.front_proxy_ca.certificate
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The key that signs service account tokens.
    pub fn service_account_key(&self) -> &str {
        &self.service_account_key
    }

    /// The public keys that verify service account tokens, in PEM. `None` if the directory has no `sa.pub`.
    pub fn service_account_public_keys(&self) -> Option<&str> {
        self.service_account_public.as_deref()
    }

    /// The record of the revocable client certificates: the users that were issued one, and the ID that administrators'
    /// certificates must carry.
    pub fn holders(&self) -> &Holders {
        &self.holders
    }

    /// Returns the certificate and key in the files `NAME.crt` and `NAME.key`, signed by the cluster CA. Reissues them
    /// if the certificate is missing, expires soon, is from another CA, or lacks a name of `subject`.
    pub fn leaf(&self, name: &str, subject: &Subject<'_>) -> Result<Pair> {
        self.leaf_of(&self.ca, &self.vouched, name, subject)
    }

    /// The administrator's client certificate. It needs no chain to earlier CAs, because only API servers see it, and
    /// they know the present CA.
    pub fn admin(&self) -> Result<Pair> {
        self.master("admin", holders::ADMIN, "")
    }

    /// The certificate with which the API server calls kubelets.
    pub fn kubelet_client(&self) -> Result<Pair> {
        self.master("apiserver-kubelet-client", holders::KUBELET_CLIENT, &self.vouched)
    }

    /// Returns the client certificate in the files `NAME.crt` and `NAME.key`, for the user `common_name` in the group
    /// `system:masters`. Issues it if it is missing or unusable, and then appends `chain` (PEM certificates).
    fn master(&self, name: &str, common_name: &str, chain: &str) -> Result<Pair> {
        let credential = self.holders.admin.as_deref().map(holders::group);
        let groups: Vec<&str> = [SYSTEM_MASTERS].into_iter().chain(credential.as_deref()).collect();
        self.leaf_of(
            &self.ca,
            chain,
            name,
            &Subject { common_name, organizations: &groups, ..Subject::default() },
        )
    }

    /// Issues a client certificate for a colleague (a named user with limited access) or, with administrator's rights,
    /// for an exported kubeconfig. The server keeps no copy.
    pub fn user(&self, user: &holders::User) -> Result<Pair> {
        let group = holders::group(&user.credential);
        let (common_name, groups) = match user.export_label() {
            Some(_) => (holders::ADMIN, vec![SYSTEM_MASTERS, group.as_str()]),
            None => (user.name.as_str(), vec![group.as_str()]),
        };

        let subject = Subject { common_name, organizations: &groups, ..Subject::default() };
        let mut params = certificate::leaf_params(&subject)?;
        params.not_after = time::OffsetDateTime::from_unix_timestamp(user.expires)?;
        sign(&self.ca, params)
    }

    pub fn front_proxy_client(&self) -> Result<Pair> {
        let subject = Subject { common_name: FRONT_PROXY_CLIENT, ..Subject::default() };
        self.leaf_of(&self.front_proxy_ca, "", "front-proxy-client", &subject)
    }

    /// The fingerprints of the certificates with which this server calls API servers, kubelets and extension servers.
    pub fn client_certificates(&self) -> Result<BTreeSet<String>> {
        let pairs = [self.admin()?, self.kubelet_client()?, self.front_proxy_client()?];
        Ok(pairs.iter().filter_map(|pair| certificate::fingerprint(&pair.certificate)).collect())
    }

    /// Issues this server's peer certificate for the replicated store, unless a usable certificate exists. Creates the
    /// store's CA first if the store was never replicated.
    pub fn store_peer(&self, name: &str, address: IpAddr) -> Result<()> {
        let locked = Locked::open(&self.directory)?;
        if !had_store_ca(&locked)? {
            locked.commit(&Authority::Store.create()?)?;
        }

        let ca = Authority::Store.load(&locked)?;
        let names = [name.to_owned()];
        let addresses = [address];
        let subject = Subject {
            common_name: name,
            dns_names: &names,
            addresses: &addresses,
            server: true,
            peer: true,
            ..Subject::default()
        };
        self.leaf_of(&ca, "", "etcd-peer", &subject).map(drop)
    }

    /// Returns the stored certificate `name` if it is still usable. Otherwise issues it from `ca`, appends `chain`, and
    /// stores it.
    fn leaf_of(&self, ca: &Pair, chain: &str, name: &str, subject: &Subject<'_>) -> Result<Pair> {
        let certificate_path = self.path(&format!("{name}.crt"));
        let key_path = self.path(&format!("{name}.key"));
        // A pair that was interrupted between its two files does not match, and is reissued like any unusable one.
        if let (Ok(certificate), Ok(key)) =
            (std::fs::read_to_string(&certificate_path), std::fs::read_to_string(&key_path))
        {
            let pair = Pair { certificate, key };
            if pair.matches()
                && certificate::is_fresh(&pair.certificate)
                && certificate::names(&pair.certificate, subject)
                && certificate::organizations(&pair.certificate)
                    .is_some_and(|own| own == subject.organizations)
                && certificate::is_signed_by(&pair.certificate, &ca.certificate)
                && certificate::fingerprint(&pair.certificate)
                    .is_some_and(|own| !self.holders.revoked.contains(&own))
            {
                return Ok(pair);
            }
        }

        let issued = certificate::leaf_params(subject).and_then(|params| sign(ca, params));
        let mut pair = issued.with_context(|| format!("issue the certificate {name}"))?;
        pair.certificate += chain;
        write_private(&key_path, &pair.key)?;
        write_private(&certificate_path, &pair.certificate)?;
        Ok(pair)
    }
}

/// The files in a PKI directory that all servers share, for a server that joins: each file's name, with its text.
pub fn shared(directory: &Path) -> Result<BTreeMap<String, String>> {
    Pki::open(directory)?;
    let directory = Locked::open(directory)?;
    let files = Generation::read(&directory)?.files(&directory)?;
    Ok(files.into_iter().filter_map(|(name, text)| Some((name, text?))).collect())
}

/// Whether no server has run with this PKI directory yet. The file with the nodes' join token lies outside the
/// directory, so it reveals an earlier run even if the whole directory is lost.
fn is_new(directory: &Path) -> Result<bool> {
    let traces =
        ["apiserver.key", "admin.key", "etcd-peer.key", generation::FILE].map(|name| directory.join(name));
    for trace in traces.into_iter().chain([node_token_file(directory.parent().unwrap_or(directory))]) {
        if files::read(&trace)?.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The path at which a server keeps the token with which nodes join: `token` in the data directory, or `node-token` if
/// that file exists or the user has put a file of their own at `token`.
pub fn node_token_file(data_dir: &Path) -> PathBuf {
    let usual = data_dir.join("token");
    let other = data_dir.join("node-token");
    let is_own = |text: &str| {
        text.is_empty() || (text.starts_with("K10") && text.contains("::") && !text.contains("::server:"))
    };
    let is_taken = std::fs::read(&usual).is_ok_and(|bytes| !is_own(String::from_utf8_lossy(&bytes).trim()));
    if is_taken || other.exists() { other } else { usual }
}

/// Whether the replicated store's CA exists, or has existed and left a peer key behind.
fn had_store_ca(directory: &Locked) -> Result<bool> {
    Ok(Authority::Store.exists(directory)? || directory.read("etcd-peer.key")?.is_some())
}

/// Generates the CAs and the service account key that a new cluster's directory lacks. Returns the files to write.
fn first_keys(directory: &Locked) -> Result<Changes> {
    let mut changes = Changes::new();
    for authority in [Authority::Cluster, Authority::FrontProxy] {
        if !authority.exists(directory)? {
            changes.extend(authority.create()?);
        }
    }

    if directory.read(SA_KEY)?.is_none() {
        let key = KeyPair::generate().context("generate the service account key")?;
        changes.insert(SA_KEY.to_owned(), Some(key.serialize_pem()));
        changes.insert(SA_PUBLIC.to_owned(), Some(key.public_key_pem()));
    }
    Ok(changes)
}

fn sign(ca: &Pair, mut params: rcgen::CertificateParams) -> Result<Pair> {
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &authority::issuer(ca)?)?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Returns the YAML of a kubeconfig for `user`, with the client certificate and key `pair` embedded. `server` is the
/// API server's URL, and `ca` is the PEM of the CAs to trust.
pub fn kubeconfig(server: &str, ca: &str, user: &str, pair: &Pair) -> String {
    use base64::Engine;
    let encode = |s: &str| base64::engine::general_purpose::STANDARD.encode(s);
    let credentials = json!({
        "client-certificate-data": encode(&pair.certificate),
        "client-key-data": encode(&private_key::for_kubeconfig(&pair.key)),
    });

    apimachinery::codec::yaml::write(&json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "isopod", "cluster": {"server": server, "certificate-authority-data": encode(ca)}}],
        "contexts": [{"name": "isopod", "context": {"cluster": "isopod", "user": user}}],
        "current-context": "isopod",
        "users": [{"name": user, "user": credentials}],
    }))
}
