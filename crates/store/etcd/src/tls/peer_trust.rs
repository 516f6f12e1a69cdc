//! Verifies other members against a CA file that may change, so that the CA can be replaced without a restart.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use parking_lot::Mutex;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DistinguishedName, Error};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509::{Authorities, ServerVerifier, handshake_signatures};

use super::clients::Clients;

#[derive(Debug)]
pub struct PeerTrust {
    path: PathBuf,
    held: Mutex<Arc<Verifiers>>,
}

#[derive(Debug)]
struct Verifiers {
    /// The file's content.
    pem: Vec<u8>,
    callers: Clients,
    called: ServerVerifier,
}

impl Verifiers {
    fn read(path: &Path) -> anyhow::Result<Arc<Verifiers>> {
        let pem = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
        let callers = Clients::new(path, None)?;
        let called = ServerVerifier::trusting(Authorities::from_pem(&pem)?);
        Ok(Arc::new(Verifiers { pem, callers, called }))
    }
}

impl PeerTrust {
    pub fn open(path: &Path) -> anyhow::Result<Arc<PeerTrust>> {
        let held = Verifiers::read(path)?;
        Ok(Arc::new(PeerTrust { path: path.to_owned(), held: Mutex::new(held) }))
    }

    /// Members connect rarely, so each handshake compares the file.
    fn newest(&self) -> Arc<Verifiers> {
        let mut held = self.held.lock();
        if !std::fs::read(&self.path).is_ok_and(|pem| pem == held.pem) {
            match Verifiers::read(&self.path) {
                Ok(new) => *held = new,
                Err(error) => {
                    tracing::warn!(
                        path = ?self.path,
                        error = format!("{error:#}"),
                        "failed to read the CA file for etcd peers; keeping the previous CAs"
                    )
                }
            }
        }
        held.clone()
    }
}

impl ClientCertVerifier for PeerTrust {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // A member has one certificate and needs no help to choose.
        &[]
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.newest().callers.verify_client_cert(shown, between, now)
    }

    handshake_signatures!();
}

impl ServerCertVerifier for PeerTrust {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.newest().called.verify_server_cert(shown, between, name, ocsp, now)
    }

    handshake_signatures!();
}
