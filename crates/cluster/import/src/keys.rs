//! The CAs and service account keys of the old cluster, under Isopod's names.
//!
//! k3s has one CA for servers and another for clients. The first becomes Isopod's CA, because kubeconfigs and pods trust
//! it. Of the second only the certificate comes along: API servers accept its clients, and nobody its servers.

use std::collections::HashSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use jiff::{SignedDuration, Timestamp};
use pki::authority::VOUCHED;
use pki::certificate::{blocks, common_name, is_signed_by, public_key};
use pki::files::{self, CLIENT_CA, Changes, Locked};
use pki::holders::Holders;
use pki::{Pair, SA_KEY, SA_PUBLIC};
use x509_parser::prelude::{GeneralName, parse_x509_pem};

/// Isopod renews only the CAs that it made, so it warns of one that expires within this time.
const EXPIRY_WARNING: SignedDuration = SignedDuration::from_hours(365 * 24);

/// The members of `system:masters` for which k3s issues certificates.
const K3S_ADMINS: [&str; 3] = ["system:admin", "system:apiserver", "system:k3s-supervisor"];

/// Keys that have been read and checked.
#[derive(Clone, Default)]
pub struct Keys {
    /// The names and addresses in the old API server's certificate.
    pub tls_sans: Vec<String>,
    /// k3s' own encryption configuration, if it has one.
    pub encryption_config: Option<PathBuf>,
    pub warnings: Vec<String>,
    files: Changes,
}

impl Keys {
    /// Reads the directory `server` of k3s' data directory.
    pub fn k3s(server: &Path) -> Result<Keys> {
        let state = files::read(&server.join("cred/encryption-state.json"))?;
        if let Some(reason) = state.as_deref().and_then(unfinished_rotation) {
            bail!(reason);
        }

        let tls = server.join("tls");
        let mut keys = Keys::with_admins(&K3S_ADMINS)?;
        keys.add_authority("ca", &tls.join("server-ca"))?;
        keys.add_authority("front-proxy-ca", &tls.join("request-header-ca"))?;
        keys.add_client_authority(&tls)?;
        keys.add_service_account_keys(&tls.join("service.key"), "")?;
        keys.add_names(&tls.join("serving-kube-apiserver.crt"))?;
        keys.add_listener_names(&tls.join("dynamic-cert.json"))?;

        let encryption = server.join("cred/encryption-config.json");
        keys.encryption_config = files::read(&encryption)?.map(|_| encryption);
        Ok(keys)
    }

    /// Reads kubeadm's directory of certificates.
    pub fn kubeadm(directory: &Path) -> Result<Keys> {
        let mut keys = Keys::with_admins(&["kubernetes-admin", "kubernetes-super-admin"])?;
        keys.add_authority("ca", &directory.join("ca"))?;
        keys.add_authority("front-proxy-ca", &directory.join("front-proxy-ca"))?;
        keys.add_service_account_keys(&directory.join("sa.key"), &read(&directory.join("sa.pub"))?)?;
        keys.add_names(&directory.join("apiserver.crt"))?;
        Ok(keys)
    }

    /// Writes Isopod's key directory. It can be repeated, and never replaces another key.
    pub fn install(&self, directory: &Path) -> Result<()> {
        pki::make_directory(directory)?;
        let locked = Locked::open(directory)?;
        for (name, text) in &self.files {
            let present = locked.read(name)?;
            ensure!(
                present.is_none() || present == *text,
                "{} exists, and does not come from the cluster that is being adopted",
                locked.path(name).display()
            );
        }
        locked.commit(&self.files)
    }

    fn with_admins(names: &[&str]) -> Result<Keys> {
        let adopted_admins = names.iter().map(|name| (*name).to_owned()).collect();
        Ok(Keys { files: Holders { adopted_admins, ..Holders::default() }.changes()?, ..Keys::default() })
    }

    fn add_authority(&mut self, name: &str, stem: &Path) -> Result<()> {
        let path = stem.with_extension("crt");
        let key_path = stem.with_extension("key");
        let certificate = certificates(&path)?.concat();
        let key = files::read(&key_path)?.with_context(|| {
            format!(
                "{} is missing. Isopod issues its own certificates, so it needs the key of an external CA",
                key_path.display()
            )
        })?;
        let key = private_key::parse(key).with_context(|| format!("read {}", key_path.display()))?;

        let pair = Pair { certificate, key: key.serialize_pem() };
        ensure!(
            pair.matches(),
            "{} is not the key of the first certificate in {}",
            key_path.display(),
            path.display()
        );

        ensure!(
            has_simple_subject(&pair.certificate) == Some(true),
            "Isopod cannot sign with the CA {}: its subject repeats or joins attributes, such as DC or OU. Replace the CA first",
            path.display()
        );

        let expires =
            pki::expires(&pair.certificate).with_context(|| format!("{} is damaged", path.display()))?;
        ensure!(expires > Timestamp::now(), "the CA {} expired at {expires}. Renew it first", path.display());
        if expires < Timestamp::now() + EXPIRY_WARNING {
            self.warnings.push(format!(
                "the CA {} expires at {expires}. Replace it before then: isopod certificates rotate --{name}",
                path.display()
            ));
        }

        if name == "ca" {
            self.add_intermediates(&pair.certificate);
        }
        self.files.insert(format!("{name}.crt"), Some(pair.certificate));
        self.files.insert(format!("{name}.key"), Some(pair.key));
        Ok(())
    }

    /// Servers send these along, for clients that trust only a root, or only the CA from before `k3s certificate rotate-ca`.
    fn add_intermediates(&mut self, bundle: &str) {
        let chain: String = blocks(bundle).into_iter().filter(|ca| !is_signed_by(ca, ca)).collect();
        if !chain.is_empty() {
            self.files.insert(VOUCHED.to_owned(), Some(chain));
        }
    }

    fn add_client_authority(&mut self, tls: &Path) -> Result<()> {
        let for_clients = certificates(&tls.join("client-ca.crt"))?;

        // Isopod accepts the clients of every CA in its bundle. k3s' own server CAs have signed none, but a company's may have.
        let path = tls.join("server-ca.crt");
        for certificate in certificates(&path)? {
            let name = common_name(&certificate).unwrap_or_default();
            let is_trusted = for_clients.iter().any(|other| {
                public_key(other) == public_key(&certificate) || is_signed_by(&certificate, other)
            });
            ensure!(
                is_trusted || name.starts_with("k3s-server-"),
                "{} has the CA {name:?}, which k3s trusts only for servers. Isopod would accept its client certificates \
                 too. If you want that, add the CA to client-ca.crt with `k3s certificate rotate-ca`",
                path.display()
            );
        }

        self.files.insert(CLIENT_CA.to_owned(), Some(for_clients.concat()));
        Ok(())
    }

    /// The first key of the file signs. All of them verify, and so do those of `also_trusted`.
    fn add_service_account_keys(&mut self, path: &Path, also_trusted: &str) -> Result<()> {
        let text = read(path)?;
        let keys = private_key::parse_all(&text).with_context(|| format!("read {}", path.display()))?;
        let signing = keys[0].serialize_pem();
        kube_apiserver::tokens::SigningKey::from_pem(signing.as_bytes())
            .with_context(|| format!("{} must be an RSA or ECDSA key", path.display()))?;

        let mut public: Vec<String> = keys.iter().map(|key| key.public_key_pem()).collect();
        let in_same_file = blocks(&text).into_iter().filter(|block| block.ends_with("PUBLIC KEY-----\n"));
        for block in in_same_file.chain(blocks(also_trusted)) {
            if !public.contains(&block) {
                public.push(block);
            }
        }

        self.files.insert(SA_KEY.to_owned(), Some(signing));
        self.files.insert(SA_PUBLIC.to_owned(), Some(public.concat()));
        Ok(())
    }

    fn add_names(&mut self, path: &Path) -> Result<()> {
        let Some(certificate) = files::read(path)? else {
            self.warnings.push(format!(
                "{} is missing, so its subject alternative names are not imported",
                path.display()
            ));
            return Ok(());
        };
        let names =
            alternative_names(&certificate).with_context(|| format!("{} is damaged", path.display()))?;
        self.tls_sans.extend(names);
        Ok(())
    }

    /// Clients of k3s see another certificate than its API server's. k3s keeps it as a Secret, with an annotation for each name.
    fn add_listener_names(&mut self, path: &Path) -> Result<()> {
        let Some(text) = files::read(path)? else { return Ok(()) };
        let secret: serde_json::Value =
            serde_json::from_str(&text).with_context(|| format!("read {}", path.display()))?;

        let annotations = secret["metadata"]["annotations"].as_object().into_iter().flatten();
        let names = annotations.filter(|(key, _)| key.starts_with("listener.cattle.io/cn-"));
        self.tls_sans.extend(names.filter_map(|(_, name)| name.as_str().map(str::to_owned)));
        self.tls_sans.sort();
        self.tls_sans.dedup();
        Ok(())
    }
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Keys").field("files", &self.files.keys()).finish_non_exhaustive()
    }
}

/// A refusal if k3s' note of its encryption, `STAGE-HASH`, shows that a rotation of the key is under way.
pub fn unfinished_rotation(state: &str) -> Option<String> {
    let stage = state.trim().split('-').next()?;
    (!matches!(stage, "" | "start" | "reencrypt_finished")).then(|| {
        format!("k3s is rotating the key of its Secrets (stage {stage}). Finish that first; see `k3s secrets-encrypt status`")
    })
}

fn read(path: &Path) -> Result<String> {
    text_file::read(path).with_context(|| format!("read {}", path.display()))
}

fn certificates(path: &Path) -> Result<Vec<String>> {
    let found = x509::pem::certificates(&read(path)?);
    ensure!(!found.is_empty(), "{} holds no certificate", path.display());
    Ok(found)
}

/// rcgen keeps one value of each attribute, so with any other subject its certificates would name the wrong issuer.
fn has_simple_subject(certificate: &str) -> Option<bool> {
    let (_, block) = parse_x509_pem(certificate.as_bytes()).ok()?;
    let parsed = block.parse_x509().ok()?;

    let subject = parsed.subject();
    let mut seen = HashSet::new();
    let are_distinct =
        subject.iter_attributes().all(|attribute| seen.insert(attribute.attr_type().to_id_string()));
    Some(are_distinct && seen.len() == subject.iter().count())
}

fn alternative_names(certificate: &str) -> Option<Vec<String>> {
    let (_, block) = parse_x509_pem(certificate.as_bytes()).ok()?;
    let parsed = block.parse_x509().ok()?;
    let extension = parsed.subject_alternative_name().ok()?;

    let names =
        extension.iter().flat_map(|extension| &extension.value.general_names).filter_map(
            |name| match *name {
                GeneralName::DNSName(name) => Some(name.to_owned()),
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                    v4.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from))
                        .ok()
                        .map(|address| address.to_string())
                }
                _ => None,
            },
        );
    Some(names.collect())
}
