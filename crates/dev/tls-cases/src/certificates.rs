//! The cases, and the chains of certificates that they describe.

use fixtures::{Certificate, Draft};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, IsCa, date_time_ymd,
};

/// The name of the Service `hook` in the namespace `a`. Valid certificates are for it and for 127.0.0.1.
pub const SERVICE_NAME: &str = "hook.a.svc";

pub(crate) type Change = fn(&mut CertificateParams);

pub(crate) const VALID: Change = |_| {};
const EXPIRED: Change = |params| params.not_after = date_time_ymd(2001, 1, 1);
const PREMATURE: Change = |params| params.not_before = date_time_ymd(3000, 1, 1);
pub(crate) const CA: Change = |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
const FOR_CLIENTS: Change = |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
const OTHER_NAME: Change =
    |params| params.subject_alt_names = vec![rcgen::SanType::DnsName("other.test".try_into().unwrap())];
const UNKNOWN_EXTENSION: Change = |params| {
    let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
};

/// A case's name, its chain from the root to the server's certificate, and whether a client that trusts the root accepts it.
pub(crate) const CASES: &[(&str, &[&[Change]], bool)] = &[
    ("signed by the CA", &[&[CA], &[VALID]], true),
    ("signed by an intermediate", &[&[CA], &[CA], &[VALID]], true),
    ("self-signed", &[&[VALID]], true),
    ("self-signed CA", &[&[CA]], true),
    ("self-signed CA, expired", &[&[CA, EXPIRED]], false),
    ("self-signed CA for another name", &[&[CA, OTHER_NAME]], false),
    ("expired", &[&[CA], &[EXPIRED]], false),
    ("not yet valid", &[&[CA], &[PREMATURE]], false),
    ("for another name", &[&[CA], &[OTHER_NAME]], false),
    ("only for clients", &[&[CA], &[FOR_CLIENTS]], false),
    ("unknown critical extension", &[&[CA], &[UNKNOWN_EXTENSION]], false),
    ("expired CA", &[&[CA, EXPIRED], &[VALID]], false),
    ("CA not yet valid", &[&[CA, PREMATURE], &[VALID]], false),
    ("expired intermediate", &[&[CA], &[CA, EXPIRED], &[VALID]], false),
    ("intermediate that is no CA", &[&[CA], &[VALID], &[VALID]], false),
];

pub(crate) fn chain(links: &[&[Change]]) -> Vec<Certificate> {
    let mut chain: Vec<Certificate> = Vec::new();
    for changes in links {
        let mut draft =
            Draft::for_hosts(&[SERVICE_NAME, "127.0.0.1"]).common_name(&format!("link {}", chain.len()));
        for change in *changes {
            change(&mut draft.params);
        }

        chain.push(match chain.last() {
            Some(issuer) => draft.signed_by(issuer),
            None => draft.self_signed(),
        });
    }
    chain
}
