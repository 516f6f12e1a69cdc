//! Client certificate verification.
//!
//! As in etcd, a CA certificate may also be a client's: `openssl req -x509` creates one, which serves small setups as
//! server, client and authority in one. And serial numbers on a revocation list are refused, regardless of issuer.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName, Error};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509::{Authorities, ClientVerifier};
use x509_parser::prelude::FromDer;
use x509_parser::revocation_list::CertificateRevocationList;

#[derive(Debug)]
pub struct Clients {
    usual: ClientVerifier,
    revoked: Option<Revoked>,
}

impl Clients {
    /// Trusts the authorities in a file.
    pub fn new(authorities: &Path, revoked: Option<&Path>) -> Result<Clients> {
        let read = || format!("read {}", authorities.display());
        let bundle = std::fs::read(authorities).with_context(read)?;
        ensure!(
            CertificateDer::pem_slice_iter(&bundle).next().is_some(),
            "{} holds no certificate",
            authorities.display()
        );
        let usual = ClientVerifier::trusting(Authorities::from_pem(&bundle).with_context(read)?);
        let revoked = revoked.map(Revoked::open).transpose()?;
        Ok(Clients { usual, revoked })
    }
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.usual.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.usual.verify_client_cert(shown, between, now)?;
        if let Some(revoked) = &self.revoked {
            revoked.check(std::iter::once(shown).chain(between))?;
        }
        Ok(ClientCertVerified::assertion())
    }

    x509::handshake_signatures!();
}

/// The serial numbers of a revocation list, which is read again when its file changes.
#[derive(Debug)]
struct Revoked {
    path: PathBuf,
    held: Mutex<(Option<SystemTime>, HashSet<Vec<u8>>)>,
}

impl Revoked {
    fn open(path: &Path) -> Result<Revoked> {
        let held =
            (modified(path), read(path).with_context(|| format!("--client-crl-file {}", path.display()))?);
        Ok(Revoked { path: path.to_owned(), held: Mutex::new(held) })
    }

    fn check<'a>(&self, mut certificates: impl Iterator<Item = &'a CertificateDer<'a>>) -> Result<(), Error> {
        let mut held = self.held.lock();
        let now = modified(&self.path);
        if now != held.0 || now.is_none() {
            // Without the list no certificate can be checked for revocation.
            let numbers = read(&self.path).map_err(|error| {
                Error::General(format!(
                    "the revocation list {} cannot be read: {error:#}",
                    self.path.display()
                ))
            })?;
            *held = (now, numbers);
        }
        let is_revoked = |certificate: &CertificateDer<'_>| {
            x509_parser::parse_x509_certificate(certificate)
                .ok()
                .is_none_or(|(_, parsed)| held.1.contains(significant(parsed.raw_serial())))
        };
        match certificates.any(is_revoked) {
            true => Err(CertificateError::Revoked.into()),
            false => Ok(()),
        }
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).and_then(|m| m.modified()).ok()
}

fn significant(serial: &[u8]) -> &[u8] {
    let zeros = serial.iter().take_while(|byte| **byte == 0).count();
    &serial[zeros..]
}

/// The list, as DER or PEM.
fn read(path: &Path) -> Result<HashSet<Vec<u8>>> {
    let bytes = std::fs::read(path)?;
    let der = match rustls_pki_types::CertificateRevocationListDer::from_pem_slice(&bytes) {
        Ok(list) => list.to_vec(),
        Err(_) => bytes,
    };
    let (_, list) =
        CertificateRevocationList::from_der(&der).ok().context("not a certificate revocation list")?;
    Ok(list.iter_revoked_certificates().map(|revoked| significant(revoked.raw_serial()).to_vec()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, IsCa, Issuer, KeyIdMethod,
        KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
    };

    fn params(name: &str, serial: u64, may_sign: bool) -> CertificateParams {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.serial_number = Some(SerialNumber::from(serial));
        if may_sign {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        }
        params
    }

    fn issuer<'a>(params: &CertificateParams, key: &'a KeyPair) -> Issuer<'static, &'a KeyPair> {
        Issuer::new(params.clone(), key)
    }

    #[test]
    fn ca_certificates_are_accepted_if_they_chain_to_a_trusted_ca() {
        let directory = tempfile::tempdir().unwrap();
        let [root_key, middle_key, leaf_key, other_key] =
            std::array::from_fn(|_| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let (root, middle, leaf) =
            (params("root", 1, true), params("middle", 2, true), params("leaf", 3, true));
        let root_certificate = root.self_signed(&root_key).unwrap();
        let by_root = issuer(&root, &root_key);
        let middle_certificate = middle.signed_by(&middle_key, &by_root).unwrap();
        let direct = leaf.signed_by(&leaf_key, &by_root).unwrap();
        let through = leaf.signed_by(&leaf_key, &issuer(&middle, &middle_key)).unwrap();
        // The same name, another key.
        let forged = leaf.signed_by(&leaf_key, &issuer(&root, &other_key)).unwrap();
        let alone = leaf.self_signed(&leaf_key).unwrap();
        let mut past = leaf.clone();
        past.not_after = rcgen::date_time_ymd(2001, 1, 1);
        let expired = past.signed_by(&leaf_key, &by_root).unwrap();
        let usual = params("usual", 4, false).signed_by(&leaf_key, &by_root).unwrap();

        let path = directory.path().join("ca");
        std::fs::write(&path, root_certificate.pem()).unwrap();
        let clients = Clients::new(&path, None).unwrap();
        assert!(clients.client_auth_mandatory());
        let between = [middle_certificate.der().clone()];
        for (name, certificate, accepted) in [
            ("the authority itself", &root_certificate, true),
            ("signed by it", &direct, true),
            ("through another", &through, true),
            ("forged", &forged, false),
            ("signed by itself", &alone, false),
            ("expired", &expired, false),
            ("usual", &usual, true),
        ] {
            let result = clients.verify_client_cert(certificate.der(), &between, UnixTime::now());
            assert_eq!(result.is_ok(), accepted, "{name}: {result:?}");
        }

        let revoke = |serial: u64| {
            let one = RevokedCertParams {
                serial_number: SerialNumber::from(serial),
                revocation_time: rcgen::date_time_ymd(2024, 1, 1),
                reason_code: None,
                invalidity_date: None,
            };
            let list = CertificateRevocationListParams {
                this_update: rcgen::date_time_ymd(2024, 1, 1),
                next_update: rcgen::date_time_ymd(2050, 1, 1),
                crl_number: SerialNumber::from(1u64),
                issuing_distribution_point: None,
                revoked_certs: vec![one],
                key_identifier_method: KeyIdMethod::Sha256,
            };
            list.signed_by(&by_root).unwrap()
        };
        let list = directory.path().join("crl");
        std::fs::write(&list, revoke(4).pem().unwrap()).unwrap();
        let clients = Clients::new(&path, Some(&list)).unwrap();
        let accepts = |certificate: &rcgen::Certificate| {
            clients.verify_client_cert(certificate.der(), &[], UnixTime::now()).is_ok()
        };
        assert_eq!((accepts(&usual), accepts(&direct)), (false, true));
        std::fs::write(&list, revoke(3).der()).unwrap();
        let later = SystemTime::now() + std::time::Duration::from_secs(5);
        std::fs::File::options().write(true).open(&list).unwrap().set_modified(later).unwrap();
        assert_eq!((accepts(&usual), accepts(&direct)), (true, false), "the list was replaced");
        std::fs::remove_file(&list).unwrap();
        assert!(!accepts(&usual), "certificates are refused without the list");
        assert!(Clients::new(&path, Some(&path)).is_err(), "a certificate is no list");
    }
}
