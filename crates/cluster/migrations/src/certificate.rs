//! Reads the names in the first certificate of a PEM file. A file without a valid one has no names.

use x509_parser::prelude::{GeneralName, X509Certificate, parse_x509_pem};

fn inspect<T>(pem: &[u8], read: impl FnOnce(&X509Certificate<'_>) -> Option<T>) -> Option<T> {
    let (_, block) = parse_x509_pem(pem).ok()?;
    read(&block.parse_x509().ok()?)
}

pub fn has_common_name(pem: &[u8], wanted: &str) -> bool {
    let found = inspect(pem, |certificate| {
        Some(
            certificate
                .subject()
                .iter_common_name()
                .any(|name| name.as_str().is_ok_and(|name| name == wanted)),
        )
    });
    found.unwrap_or(false)
}

pub fn dns_names(pem: &[u8]) -> Vec<String> {
    let names = inspect(pem, |certificate| {
        let extension = certificate.subject_alternative_name().ok()??;
        let names = extension.value.general_names.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });
        Some(names.collect())
    });
    names.unwrap_or_default()
}
