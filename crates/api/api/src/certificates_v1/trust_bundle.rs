//! ClusterTrustBundles, and how a projected volume selects them.

use std::collections::BTreeMap;

use serde_json::Value;
use x509::{Certificate, pem};

use crate::check::{Errors, Report};
use crate::meta;
use crate::path::Path;
use crate::value::Read;

const BUNDLE_BYTES_MAX: usize = 1024 * 1024;

pub(super) fn validate(bundle: &Value) -> Errors {
    let mut errors = Errors::new();
    let signer = bundle.text("spec.signerName");
    for (field, is_prefix) in [("generateName", true), ("name", false)] {
        let name = bundle.at("metadata").text(field);
        if !name.is_empty() {
            errors.invalid_each(
                &Path::new("metadata").child(field),
                name,
                check_name(signer, name, is_prefix),
            );
        }
    }

    if !signer.is_empty() {
        super::signer_name(&mut errors, signer, &Path::new("spec").child("signerName"));
    }
    anchors(&mut errors, bundle.text("spec.trustBundle"));
    errors
}

pub(super) fn validate_update(new: &Value, old: &Value) -> Errors {
    let mut errors = validate(new);
    let signer = new.text("spec.signerName");
    if signer != old.text("spec.signerName") {
        errors.invalid(&Path::new("spec").child("signerName"), signer, "field is immutable");
    }
    errors
}

/// The name of a signer's bundle begins with the signer's, so that nobody else can take it.
fn check_name(signer: &str, name: &str, is_prefix: bool) -> Vec<String> {
    if signer.is_empty() {
        if name.contains(':') {
            return vec![
                r#"ClusterTrustBundle without signer name must not have ":" in its name"#.to_owned(),
            ];
        }
        return meta::subdomain_name(name, is_prefix);
    }

    let prefix = format!("{}:", signer.replace('/', ":"));
    match name.strip_prefix(prefix.as_str()) {
        Some(rest) => meta::subdomain_name(rest, is_prefix),
        None => {
            vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}")]
        }
    }
}

fn anchors(errors: &mut Errors, text: &str) {
    let spec = Path::new("spec");
    let path = spec.child("trustBundle");
    if text.len() > BUNDLE_BYTES_MAX {
        errors.too_long(&path, BUNDLE_BYTES_MAX);
    } else {
        errors.invalid_each(&path, "<value omitted>", anchor_problems(&pem::blocks(text)));
    }
}

fn anchor_problems(blocks: &[pem::Block]) -> Vec<String> {
    if blocks.is_empty() {
        return vec!["at least one trust anchor must be provided".to_owned()];
    }

    let mut problems = Vec::new();
    let mut positions: BTreeMap<&[u8], Vec<String>> = BTreeMap::new();
    for (i, block) in blocks.iter().enumerate() {
        problems.extend(why_no_anchor(block).map(|why| format!("entry {i} {why}")));
        positions.entry(block.der.as_slice()).or_default().push(i.to_string());
    }
    if !problems.is_empty() {
        return problems;
    }

    let repeated = positions.into_values().filter(|indices| indices.len() > 1);
    repeated.map(|indices| format!("duplicate trust anchor (indices [{}])", indices.join(" "))).collect()
}

fn why_no_anchor(block: &pem::Block) -> Option<String> {
    if block.label != pem::CERTIFICATE {
        return Some(format!("has bad block type: {}", block.label));
    }
    if block.has_headers {
        return Some("has PEM block headers".to_owned());
    }
    match Certificate::parse(&block.der) {
        Ok(certificate) if certificate.is_ca => None,
        Ok(_) => Some("does not have the CA bit set".to_owned()),
        Err(_) => Some("does not parse as X.509".to_owned()),
    }
}

/// Validates a `clusterTrustBundle` source, except for its file's path.
pub(crate) fn projection(errors: &mut Errors, source: &Value, path: &Path<'_>) {
    let selector = path.child("labelSelector");
    match (source.at("name").as_str(), source.at("signerName").as_str()) {
        (Some(_), Some(_)) => {
            errors.invalid(path, source.clone(), "only one of name and signerName may be used")
        }
        (None, None) => errors.required(path, "either name or signerName must be specified"),
        (Some(name), None) => {
            if name.is_empty() {
                errors.required(&path.child("name"), "must be a valid object name");
            }
            let signer = name.rsplit_once(':').map_or("", |(signer, _)| signer);
            for why in check_name(signer, name, false) {
                errors.invalid(
                    &path.child("name"),
                    name,
                    format!("not a valid clustertrustbundlename: {why}"),
                );
            }
            if source.has("labelSelector") {
                let why = "labelSelector must be unset if name is specified";
                errors.invalid(&selector, source.at("labelSelector").clone(), why);
            }
        }
        (None, Some(signer)) => {
            if signer.is_empty() {
                errors.required(&path.child("signerName"), "must be a valid signer name");
            }
            super::signer_name(errors, signer, &path.child("signerName"));
            meta::label_selector(errors, source.at("labelSelector"), &selector);
        }
    }
}
