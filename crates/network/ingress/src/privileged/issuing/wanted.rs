//! Which certificates Ingresses ask for, and when one is due. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;
use x509_parser::extensions::GeneralName;

use crate::config::certificates::{ISSUED, hash};

/// On a Secret whose certificate Isopod has issued: by which CA.
pub const DIRECTORY: &str = "ingress.isopod.local/acme-directory";
/// On an Ingress. Each new value asks to repeat a failed order at once.
pub const RETRY: &str = "isopod.io/acme-retry";
const TLS_ACME: &str = "kubernetes.io/tls-acme";
const OTHER_ISSUERS: [&str; 3] =
    ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer", "cert.gardener.cloud/purpose"];
/// As many as Let's Encrypt puts into a certificate.
const HOSTS_MAX: usize = 100;

/// The certificate of one secret.
#[derive(Debug, Default)]
pub struct Wanted<'a> {
    pub namespace: &'a str,
    pub secret: &'a str,
    pub ingresses: Vec<&'a Ingress>,
    /// Sorted.
    pub hosts: Vec<String>,
    /// With the hosts that are left out.
    pub listed: BTreeSet<&'a str>,
    /// Why further hosts are left out.
    pub refusals: BTreeSet<String>,
}

fn annotation<'a>(ingress: &'a Ingress, key: &str) -> Option<&'a str> {
    ingress.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// `refusal` says why a host gets no certificate in a namespace.
pub fn by<'a>(ingresses: &'a [Ingress], refusal: impl Fn(&str, &str) -> Option<String>) -> Vec<Wanted<'a>> {
    let mut all: BTreeMap<(&str, &str), Wanted<'a>> = BTreeMap::new();
    for ingress in ingresses {
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        for tls in ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten()) {
            let Some(secret) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else { continue };
            let wanted =
                all.entry((namespace, secret)).or_insert(Wanted { namespace, secret, ..Wanted::default() });
            if wanted.ingresses.last().is_none_or(|last| !std::ptr::eq(*last, ingress)) {
                wanted.ingresses.push(ingress);
            }
            wanted.listed.extend(tls.hosts.iter().flatten().map(String::as_str));
            for host in
                tls.hosts.iter().flatten().filter(|host| !wanted.hosts.contains(host)).collect::<Vec<_>>()
            {
                let why = match refusal(host, namespace) {
                    Some(why) => why,
                    None if wanted.hosts.len() >= HOSTS_MAX => format!("the secret has {HOSTS_MAX} hosts"),
                    None => {
                        wanted.hosts.push(host.clone());
                        continue;
                    }
                };
                wanted.refusals.insert(format!("No certificate is ordered for {host}: {why}"));
            }
            wanted.hosts.sort();
            wanted.hosts.dedup();
        }
    }
    let declines = |ingress: &&Ingress| {
        annotation(ingress, TLS_ACME) == Some("false")
            || OTHER_ISSUERS.iter().any(|key| annotation(ingress, key).is_some())
    };
    all.into_values().filter(|wanted| !wanted.ingresses.iter().any(declines)).collect()
}

/// When two thirds of a certificate's lifetime are over, in seconds since 1970.
pub fn renewal_time(chain: &[u8]) -> Option<i64> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(chain).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let from = certificate.validity().not_before.timestamp();
    let to = certificate.validity().not_after.timestamp();
    Some(to - (to - from) / 3)
}

impl Wanted<'_> {
    /// Whether cert-manager, if it is installed, would issue it.
    pub fn asks_default_issuer(&self) -> bool {
        self.ingresses.iter().any(|ingress| annotation(ingress, TLS_ACME) == Some("true"))
    }

    /// The Ingresses' values of [`RETRY`], if any has one.
    pub fn retry(&self) -> Option<String> {
        let mut values =
            Vec::from_iter(self.ingresses.iter().filter_map(|ingress| annotation(ingress, RETRY)));
        values.sort_unstable();
        (!values.is_empty()).then(|| values.join(","))
    }

    /// When to order, in seconds since 1970; never if the secret is somebody else's.
    pub fn due(&self, secret: Option<&Secret>, directory: &str) -> Option<i64> {
        let Some(secret) = secret else { return Some(0) };
        let (annotations, chain) =
            (secret.metadata.annotations.as_ref()?, &secret.data.as_ref()?.get("tls.crt")?.0);
        if *annotations.get(ISSUED)? != hash(chain) {
            return None;
        }
        let renewal = || {
            let (_, pem) = x509_parser::pem::parse_x509_pem(chain).ok()?;
            let certificate = pem.parse_x509().ok()?;
            let names = &certificate.subject_alternative_name().ok()??.value.general_names;
            let has_all = self.hosts.iter().all(|host| names.contains(&GeneralName::DNSName(host)));
            (has_all && annotations.get(DIRECTORY)? == directory).then(|| renewal_time(chain))?
        };
        Some(renewal().unwrap_or(0))
    }

    /// The secret with a new certificate. All else of an `earlier` one stays, its version too.
    pub fn secret(&self, earlier: Option<Secret>, directory: &str, chain: &str, key: &str) -> Secret {
        let mut secret = earlier.unwrap_or_default();
        secret.metadata.name = Some(self.secret.to_owned());
        secret.type_ = Some("kubernetes.io/tls".to_owned());
        let annotations =
            [(DIRECTORY.to_owned(), directory.to_owned()), (ISSUED.to_owned(), hash(chain.as_bytes()))];
        secret.metadata.annotations.get_or_insert_default().extend(annotations);
        let data = [("tls.crt", chain), ("tls.key", key)]
            .map(|(name, pem)| (name.to_owned(), ByteString(pem.into())));
        secret.data.get_or_insert_default().extend(data);
        secret
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::privileged::acme::owners::Owners;

    fn ingress(hosts: &[&str], secret: &str, annotations: Value) -> Ingress {
        let spec = json!({"tls": [{"hosts": hosts, "secretName": secret}]});
        apimachinery::object::typed(
            &json!({"metadata": {"namespace": "ns", "annotations": annotations}, "spec": spec}),
        )
        .unwrap()
    }

    #[test]
    fn only_hosts_of_the_namespace_that_no_other_issuer_is_asked_for_are_ordered() {
        let mut owners = Owners::default();
        owners.named.add("*.theirs.test", "other", "");
        owners.named.add("a.test", "ns", "");
        let plain = |hosts: &[&str], secret| ingress(hosts, secret, json!({}));
        let asks = |key: &str, value: &str| ingress(&["a.test"], "s", json!({key: value}));
        for (ingresses, want) in [
            (
                vec![plain(&["b.test", "a.test"], "s"), plain(&["c.test", "a.test"], "s")],
                "a.test,b.test,c.test 0;",
            ),
            (vec![plain(&["a.test"], "s"), plain(&["b.test"], "t")], "a.test 0;b.test 0;"),
            (vec![plain(&["a.test", "*.test", "www.theirs.test"], "s")], "a.test 2;"),
            (vec![plain(&["a.test"], "")], ""),
            (vec![plain(&["b.test"], "s"), asks("cert-manager.io/cluster-issuer", "x")], ""),
            (vec![asks("cert-manager.io/issuer", "x")], ""),
            (vec![asks(TLS_ACME, "false")], ""),
            (vec![asks(TLS_ACME, "true")], "a.test 0;"),
        ] {
            let show = |wanted: Wanted<'_>| format!("{} {};", wanted.hosts.join(","), wanted.refusals.len());
            assert_eq!(
                by(&ingresses, |host, namespace| owners.refusal(host, namespace))
                    .into_iter()
                    .map(show)
                    .collect::<String>(),
                want
            );
        }
    }

    #[test]
    fn only_a_certificate_that_was_issued_here_is_renewed() {
        let mut params = rcgen::CertificateParams::new(["a.test".to_owned(), "b.test".to_owned()]).unwrap();
        (params.not_before, params.not_after) =
            (rcgen::date_time_ymd(1970, 1, 1), rcgen::date_time_ymd(1970, 1, 4));
        let chain = params
            .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem();
        let wanted = |host: &str| Wanted { hosts: vec![host.to_owned()], ..Wanted::default() };
        let issued = wanted("a.test").secret(None, "ca", &chain, "key");
        let (mut replaced, mut users) = (issued.clone(), issued.clone());
        replaced.data.as_mut().unwrap().insert("tls.crt".into(), ByteString(b"other".to_vec()));
        users.metadata.annotations = None;
        for (host, secret, directory, want) in [
            ("a.test", None, "ca", Some(0)),
            ("a.test", Some(&issued), "ca", Some(2 * 86_400)),
            ("c.test", Some(&issued), "ca", Some(0)),
            ("a.test", Some(&issued), "another", Some(0)),
            ("c.test", Some(&replaced), "ca", None),
            ("c.test", Some(&users), "ca", None),
            ("c.test", Some(&Secret::default()), "ca", None),
        ] {
            assert_eq!(wanted(host).due(secret, directory), want, "{host} {directory}");
        }
    }
}
