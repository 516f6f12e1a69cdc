//! Certificates of sites that lack their chain, or should have been renewed by now.

use base64::Engine as _;
use jiff::SignedDuration;
use serde_json::Value;
use terminal::command;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use crate::chain::broken;
use crate::facts::{Facts, Flow, Optional};
use crate::json::Json;
use crate::kinds::SECRET;
use crate::words::{says, span};

/// How long before its end a certificate is reported that a program should have renewed.
const OVERDUE_NOTICE: SignedDuration = SignedDuration::from_hours(14 * 24);
/// The same for one that a person has to renew.
const MANUAL_NOTICE: SignedDuration = SignedDuration::from_hours(30 * 24);
/// Nobody renews a certificate of this lifetime by hand.
const SHORT_LIVED: SignedDuration = SignedDuration::from_hours(8 * 24);
/// The annotations that Isopod and cert-manager put on the Secrets that they renew.
const RENEWERS: [&str; 2] = [ingress::ISSUER_ANNOTATION, "cert-manager.io/certificate-name"];

/// The CA/Browser Forum's policies, one of which every publicly trusted certificate of a site names.
const PUBLIC_POLICIES: &str = "2.23.140.1.";

/// The certificates under a key of a Secret, in DER.
fn read(secret: &Value, key: &str) -> Vec<Vec<u8>> {
    let encoded = secret["data"][key].as_str().unwrap_or_default();
    let pem = base64::engine::general_purpose::STANDARD.decode(encoded).unwrap_or_default();
    x509::pem::blocks(&String::from_utf8_lossy(&pem)).into_iter().map(|block| block.der).collect()
}

fn parse(der: &impl AsRef<[u8]>) -> Option<X509Certificate<'_>> {
    x509_parser::parse_x509_certificate(der.as_ref()).ok().map(|(_, certificate)| certificate)
}

fn is_public(certificate: &X509Certificate<'_>) -> bool {
    certificate.extensions().iter().any(|extension| match extension.parsed_extension() {
        ParsedExtension::CertificatePolicies(policies) => {
            policies.iter().any(|policy| policy.policy_id.to_id_string().starts_with(PUBLIC_POLICIES))
        }
        _ => false,
    })
}

/// The name of the first certificate's issuer, if that is an intermediate CA and not among the `served` ones.
///
/// A root need not be served, and a certificate does not say whether its issuer is one. So the issuer must be among the
/// `known` CAs, or be public, since public roots sign no sites, or have a name that says what it is.
pub fn missing_intermediate(served: &[impl AsRef<[u8]>], known: &[Vec<u8>]) -> Option<String> {
    let leaf = parse(served.first()?)?;
    let issuer = leaf.issuer().to_string();
    let is_issuer = |other: &X509Certificate<'_>| other.subject().to_string() == issuer;
    if served.iter().filter_map(parse).any(|other| is_issuer(&other)) {
        return None;
    }

    let is_intermediate = match known.iter().filter_map(parse).find(is_issuer) {
        Some(authority) => authority.issuer().to_string() != issuer,
        None => is_public(&leaf) || says(&issuer, &["intermediate", "issuing", "subordinate"]),
    };
    is_intermediate.then_some(issuer)
}

/// Automatic renewals happen when a third of the lifetime is left, however short that is.
fn is_overdue(left: SignedDuration, lifetime: SignedDuration, has_renewer: bool) -> bool {
    let is_automatic = has_renewer || lifetime <= SHORT_LIVED;
    left < if is_automatic { OVERDUE_NOTICE.min(lifetime / 5) } else { MANUAL_NOTICE }
}

/// Checks the certificate in a TLS Secret. A missing or malformed one is left to other checks.
pub fn check(facts: &Facts, namespace: &str, name: &str) -> Flow {
    let Some(secret) = facts.get(SECRET, namespace, name).optional()?.flatten() else { return Ok(()) };
    let served = read(secret, "tls.crt");
    if let Some(issuer) = missing_intermediate(&served, &read(secret, "ca.crt")) {
        let text = format!(
            "The certificate of {} lacks its intermediate CA, so many clients refuse it.",
            secret.id()
        );
        return broken("certificate-chain", secret.id(), text)
            .with([format!("Its issuer is {issuer}.")])
            .fix("Put the full chain into the Secret's tls.crt.")
            .end();
    }

    let Some(Ok(certificate)) = served.first().map(|der| x509::Certificate::parse(der)) else {
        return Ok(());
    };
    let left = certificate.not_after.duration_since(facts.now);
    let has_renewer = RENEWERS.iter().any(|name| !secret.annotation(name).is_empty());
    if !is_overdue(left, certificate.not_after.duration_since(certificate.not_before), has_renewer) {
        return Ok(());
    }

    let (cause, when) = match left.is_negative() {
        true => ("certificate-expired", format!("expired {} ago", span(left.abs()))),
        false => ("certificate-expiring", format!("expires in {}", span(left))),
    };
    let fix = format!(
        "Renew it: put a new certificate and its key into the Secret. If that is automatic, see why it fails: {}",
        command!("kubectl get events -n", namespace)
    );
    broken(cause, secret.id(), format!("The certificate of {} {when}.", secret.id())).fix(fix).end()
}

#[cfg(test)]
mod tests {
    use fixtures::Draft;
    use rcgen::CustomExtension;

    use super::*;

    fn signed(subject: &str, issuer: &str, is_public: bool) -> Vec<u8> {
        const DOMAIN_VALIDATED: [u8; 12] = [0x30, 10, 0x30, 8, 6, 6, 0x67, 0x81, 0x0c, 1, 2, 1];
        let named = |name: &str| Draft::for_hosts(&["shop.test"]).common_name(name);

        let mut own = named(subject);
        if is_public {
            own.params
                .custom_extensions
                .push(CustomExtension::from_oid_content(&[2, 5, 29, 32], DOMAIN_VALIDATED.to_vec()));
        }
        own.signed_by(&named(issuer).self_signed()).der.to_vec()
    }

    #[test]
    fn a_chain_is_incomplete_only_without_an_issuer_that_is_no_root() {
        let private = |subject, issuer| signed(subject, issuer, false);
        let public = || signed("site", "R3", true);
        for (case, served, known, is_incomplete) in [
            ("public, alone", vec![public()], vec![], true),
            ("public, with only the root", vec![public(), private("X1", "X1")], vec![], true),
            ("public, complete", vec![public(), private("R3", "X1")], vec![], false),
            ("self-signed", vec![private("site", "site")], vec![], false),
            ("private root", vec![private("site", "Home")], vec![], false),
            ("known root", vec![private("site", "Home")], vec![private("Home", "Home")], false),
            ("known intermediate", vec![private("site", "Web")], vec![private("Web", "Home")], true),
            ("named intermediate", vec![private("site", "Home Intermediate CA")], vec![], true),
        ] {
            assert_eq!(missing_intermediate(&served, &known).is_some(), is_incomplete, "{case}");
        }
    }

    #[test]
    fn a_short_lived_certificate_is_not_overdue_before_its_renewal() {
        let days = |number: i64| SignedDuration::from_hours(number * 24);
        for (left, lifetime, expected) in
            [(15, 90, false), (13, 90, true), (2, 6, false), (1, 6, true), (-1, 6, true)]
        {
            assert_eq!(is_overdue(days(left), days(lifetime), true), expected, "{left} of {lifetime}");
        }
    }

    #[test]
    fn a_certificate_that_nobody_renews_is_reported_30_days_ahead() {
        let hours = SignedDuration::from_hours;
        for (left, lifetime, expected) in
            [(31 * 24, 365 * 24, false), (29 * 24, 365 * 24, true), (19 * 24, 20 * 24, true), (20, 24, false)]
        {
            assert_eq!(is_overdue(hours(left), hours(lifetime), false), expected, "{left} of {lifetime}");
        }
    }
}
