//! PodCertificateRequests, and the projected source from which a kubelet makes them.
//!
//! Who may sign, and whether a certificate's validity begins now, is left to the API server's admission.

use apimachinery::status::FieldErrorKind;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value;
use x509::{Certificate, KeyKind, PublicKey, Request, pem};

use crate::check::{self, Errors, Report};
use crate::path::Path;
use crate::value::{Read, Write};
use crate::{equality, meta};

const HOUR_SECONDS: i64 = 3600;
const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;
/// The least distance of a refresh from both ends of a certificate's life.
const REFRESH_MARGIN_SECONDS: i64 = 600;
const UID_BYTES_MAX: usize = 128;
const KEY_BYTES_MAX: usize = 10 * 1024;
const CHAIN_BYTES_MAX: usize = 100 * 1024;
const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];

pub(super) fn defaults(request: &mut Value) {
    request.put_default("spec.maxExpirationSeconds", DAY_SECONDS);
}

/// `Issued`, `Denied` or `Failed`, once the signer has answered.
pub(crate) fn outcome(request: &Value) -> Option<&str> {
    let mut types = request.list("status.conditions").iter().map(|condition| condition.text("type"));
    types.find(|kind| OUTCOMES.contains(kind))
}

fn lifetime_seconds_max(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") {
        DAY_SECONDS
    } else {
        91 * DAY_SECONDS
    }
}

fn invalid_without_value(errors: &mut Errors, path: &Path<'_>, why: &str) {
    errors.report(FieldErrorKind::Invalid, path, None, why.to_owned());
}

fn bytes(spec: &Value, field: &str) -> Vec<u8> {
    STANDARD.decode(spec.text(field)).unwrap_or_default()
}

fn user_annotations(errors: &mut Errors, annotations: &Value, path: &Path<'_>) {
    meta::annotations(errors, annotations, path);
    for (key, _) in annotations.as_object().into_iter().flatten() {
        if !key.contains('/') && check::qualified_name(key).is_empty() {
            errors.invalid(
                path,
                key.to_lowercase(),
                r#"must be a domain-prefixed key (such as "acme.io/foo")"#,
            );
        }
    }
}

/// Validates a `podCertificate` source, except for its files' paths.
pub(crate) fn projection(errors: &mut Errors, source: &Value, path: &Path<'_>) {
    let signer = source.text("signerName");
    super::signer_name(errors, signer, &path.child("signerName"));
    user_annotations(errors, source.at("userAnnotations"), &path.child("userAnnotations"));
    errors.one_of(&path.child("keyType"), source.text("keyType"), &KeyKind::NAMED.map(|(name, _)| name));

    let Some(seconds) = source.maybe_int("maxExpirationSeconds") else { return };
    let path = path.child("maxExpirationSeconds");
    let max = lifetime_seconds_max(signer);
    if seconds < HOUR_SECONDS {
        errors.invalid(
            &path,
            seconds,
            format!("if provided, maxExpirationSeconds must be >= {HOUR_SECONDS}"),
        );
    } else if seconds > max {
        errors.invalid(&path, seconds, format!("if provided, maxExpirationSeconds must be <= {max}"));
    }
}

pub(super) fn validate(request: &Value) -> Errors {
    let mut errors = Errors::new();
    let path = Path::new("spec");
    let spec = request.at("spec");
    super::signer_name(&mut errors, spec.text("signerName"), &path.child("signerName"));
    user_annotations(
        &mut errors,
        spec.at("unverifiedUserAnnotations"),
        &path.child("unverifiedUserAnnotations"),
    );

    for (name, uid) in
        [("podName", "podUID"), ("serviceAccountName", "serviceAccountUID"), ("nodeName", "nodeUID")]
    {
        errors.invalid_each(&path.child(name), spec.text(name), check::dns1123_subdomain(spec.text(name)));
        if spec.text(uid).is_empty() {
            errors.invalid(&path.child(uid), "", "must not be empty");
        } else if spec.text(uid).len() > UID_BYTES_MAX {
            errors.too_long(&path.child(uid), UID_BYTES_MAX);
        }
    }

    let seconds = spec.int("maxExpirationSeconds");
    let max = lifetime_seconds_max(spec.text("signerName"));
    if !(HOUR_SECONDS..=max).contains(&seconds) {
        let why = format!("must be in the range [{HOUR_SECONDS}, {max}]");
        errors.invalid(&path.child("maxExpirationSeconds"), seconds, why);
    }

    key_and_proof(&mut errors, spec, &path);
    errors
}

/// The requester shows that it holds the key: by a PKCS #10 request or, as older kubelets do, by signing the pod's UID.
fn key_and_proof(errors: &mut Errors, spec: &Value, path: &Path<'_>) {
    let fields = ["stubPKCS10Request", "pkixPublicKey", "proofOfPossession"];
    let values = fields.map(|field| bytes(spec, field));
    if let Some(i) = values.iter().position(|value| value.len() > KEY_BYTES_MAX) {
        return errors.too_long(&path.child(fields[i]), KEY_BYTES_MAX);
    }

    let [stub, key, proof] = values;
    match (stub.is_empty(), key.is_empty(), proof.is_empty()) {
        (false, true, true) => {
            let path = path.child("stubPKCS10Request");
            let Ok(request) = Request::from_der(&stub) else {
                return invalid_without_value(errors, &path, "must be a valid PKCS#10 CSR");
            };
            if supported_key(errors, &request.public_key, &path).is_some()
                && request.check_signature().is_err()
            {
                invalid_without_value(errors, &path, "invalid signature");
            }
        }
        (true, false, false) => {
            let key = supported_key(errors, &key, &path.child("pkixPublicKey"));
            if key.is_some_and(|key| !key.has_signed(spec.text("podUID").as_bytes(), &proof)) {
                let why = "could not verify proof-of-possession signature";
                invalid_without_value(errors, &path.child("proofOfPossession"), why);
            }
        }
        _ => {
            let why = "exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set";
            invalid_without_value(errors, path, why);
        }
    }
}

fn supported_key<'a>(errors: &mut Errors, key: &'a [u8], path: &Path<'_>) -> Option<PublicKey<'a>> {
    match PublicKey::parse(key) {
        Ok(PublicKey { kind: KeyKind::Rsa { bits }, .. }) if bits != 3072 && bits != 4096 => {
            errors.invalid(
                path,
                format!("{bits}-bit modulus"),
                "RSA keys must have modulus size 3072 or 4096",
            );
        }
        Ok(key) => return Some(key),
        Err(x509::Error::UnknownAlgorithm) => {
            let why = "unknown public key type; supported types are Ed25519, ECDSA, and RSA";
            invalid_without_value(errors, path, why);
        }
        Err(_) => invalid_without_value(errors, path, "must be a valid PKIX-serialized public key"),
    }
    None
}

pub(super) fn validate_update(new: &Value, old: &Value) -> Errors {
    let mut errors = Errors::new();
    errors.immutable(&Path::new("spec"), new.at("spec"), old.at("spec"));
    errors
}

/// A request is answered once, and its status is immutable from then on.
pub(super) fn validate_status_update(new: &Value, old: &Value) -> Errors {
    let mut errors = Errors::new();
    let path = Path::new("status");
    conditions(&mut errors, new.list("status.conditions"), &path.child("conditions"));
    if !errors.is_empty() || equality::same_at(new, old, "status") {
        return errors;
    }

    let has_details = ["certificateChain", "notBefore", "beginRefreshAt", "notAfter"]
        .iter()
        .any(|field| !new.at("status").text(field).is_empty());
    let why = match (outcome(old), outcome(new)) {
        (Some(_), _) => "immutable after PodCertificateRequest is issued, denied, or failed",
        (None, Some("Issued")) => {
            issued(&mut errors, new, &path);
            return errors;
        }
        _ if !has_details => return errors,
        (None, Some(_)) => {
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
        }
        (None, None) => r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#,
    };
    invalid_without_value(&mut errors, &path, why);
    errors
}

fn conditions(errors: &mut Errors, conditions: &[Value], path: &Path<'_>) {
    let mut has_outcome = false;
    for (i, condition) in conditions.iter().enumerate() {
        // Upstream's errors name the index as if it were a field.
        let index = format!("[{i}]");
        let at = path.child(&index);
        let kind = condition.text("type");
        if !OUTCOMES.contains(&kind) {
            errors.not_supported(&at.child("type"), kind, &OUTCOMES);
            continue;
        }
        if has_outcome {
            let why = r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
            errors.invalid(&at.child("type"), kind, why);
        }
        has_outcome = true;
        errors.one_of(&at.child("status"), condition.text("status"), &["True"]);
    }
    meta::conditions(errors, conditions, path);
}

fn issued(errors: &mut Errors, request: &Value, status: &Path<'_>) {
    let path = status.child("certificateChain");
    let chain = request.text("status.certificateChain");
    if chain.len() > CHAIN_BYTES_MAX {
        return errors.too_long(&path, CHAIN_BYTES_MAX);
    }
    match leaf_of(chain, request.at("spec")) {
        Ok(leaf) => {
            names(errors, &leaf, &path);
            times(errors, request, &leaf, status);
        }
        Err(why) => errors.invalid(&path, chain, why),
    }
}

/// The first certificate, if the chain is well formed and for the requested key.
fn leaf_of(chain: &str, spec: &Value) -> Result<Certificate, &'static str> {
    let blocks = pem::blocks(chain);
    let (first, rest) =
        blocks.split_first().ok_or("issued certificate chain must contain at least one certificate")?;
    if blocks.iter().any(|block| block.label != pem::CERTIFICATE) {
        return Err("issued certificate chain must consist entirely of CERTIFICATE PEM blocks");
    }
    let leaf =
        Certificate::parse(&first.der).map_err(|_| "leaf certificate does not parse as valid X.509")?;
    if rest.iter().any(|block| Certificate::parse(&block.der).is_err()) {
        return Err("intermediate certificate does not parse as valid X.509");
    }

    let requested = match Request::from_der(&bytes(spec, "stubPKCS10Request")) {
        Ok(stub) => stub.public_key,
        Err(_) => bytes(spec, "pkixPublicKey"),
    };
    if leaf.public_key != requested {
        return Err("leaf certificate was not issued to the requested public key");
    }
    Ok(leaf)
}

fn names(errors: &mut Errors, leaf: &Certificate, path: &Path<'_>) {
    for name in leaf.names.dns.iter().map(String::as_str) {
        if name.is_empty() {
            errors.invalid(path, name, "leaf certificate should not contain empty DNSName");
        }
        if name.contains("..") {
            errors.invalid(path, name, "leaf certificate's DNSName should not contain '..'");
        }
        if name.starts_with('.') || name.ends_with('.') {
            errors.invalid(path, name, "leaf certificate's DNSName should not start or end with '.'");
        }
    }
    for address in leaf.names.emails.iter().filter(|address| !is_mailbox(address)) {
        errors.invalid(path, address.as_str(), "leaf certificate should not contain invalid EmailAddress");
    }
}

/// Whether the text is `local@domain` by RFC 5322.
fn is_mailbox(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_graphic() && !r#"()<>[]:;@\,""#.contains(c);
    let is_dotted = |part: &str| part.split('.').all(|atom| !atom.is_empty() && atom.chars().all(is_plain));
    let is_quoted = |part: &str| part.len() > 2 && part.starts_with('"') && part.ends_with('"');
    text.rsplit_once('@')
        .is_some_and(|(local, domain)| (is_dotted(local) || is_quoted(local)) && is_dotted(domain))
}

/// The kubelet goes by the times in the status, so they have to agree with the certificate.
fn times(errors: &mut Errors, request: &Value, leaf: &Certificate, path: &Path<'_>) {
    let status = request.at("status");
    let time = |field: &str| status.text(field).parse::<Timestamp>().ok();
    for (field, name, encoded) in
        [("notBefore", "NotBefore", leaf.not_before), ("notAfter", "NotAfter", leaf.not_after)]
    {
        match time(field) {
            None => errors
                .required(&path.child(field), "must be present and consistent with the issued certificate"),
            Some(given) if given != encoded => {
                let why = format!("must be set to the {name} time encoded in the leaf certificate");
                errors.invalid(&path.child(field), status.text(field), why);
            }
            Some(_) => {}
        }
    }

    let refresh_path = path.child("beginRefreshAt");
    let Some(refresh_at) = time("beginRefreshAt") else {
        return errors
            .required(&refresh_path, "must be present and in the range [notbefore+10min, notafter-10min]");
    };
    if !errors.is_empty() {
        return;
    }

    let lifetime = leaf.not_after.as_second() - leaf.not_before.as_second();
    let nanoseconds = lifetime.saturating_mul(1_000_000_000);
    let max = request.int("spec.maxExpirationSeconds");
    let refresh_after = refresh_at.as_second() - leaf.not_before.as_second();
    if lifetime < HOUR_SECONDS {
        errors.invalid(
            &path.child("certificateChain"),
            nanoseconds,
            "leaf certificate lifetime must be >= 1 hour",
        );
    } else if lifetime > max {
        let why = format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max})");
        errors.invalid(&path.child("certificateChain"), nanoseconds, why);
    } else if refresh_after < REFRESH_MARGIN_SECONDS {
        errors.invalid(
            &refresh_path,
            refresh_at.to_string(),
            "must be at least 10 minutes after status.notBefore",
        );
    } else if refresh_after > lifetime - REFRESH_MARGIN_SECONDS {
        errors.invalid(
            &refresh_path,
            refresh_at.to_string(),
            "must be at least 10 minutes before status.notAfter",
        );
    }
}
