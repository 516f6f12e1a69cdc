//! The TLS settings of a client configuration, with [`ServerVerifier`] in place of the library's verifier.

use std::path::PathBuf;
use std::sync::Arc;

use kube::client::ConfigExt;
use parking_lot::Mutex;
use x509::{Authorities, ServerVerifier};

/// TLS settings that trust the configuration's CAs, or the system's if it has none.
pub fn tls_config(config: &kube::Config) -> Result<rustls::ClientConfig, kube::Error> {
    let mut tls = config.rustls_client_config()?;
    verifier(config).map_err(|error| kube::Error::Service(error.into()))?.install(&mut tls);
    Ok(tls)
}

fn verifier(config: &kube::Config) -> Result<ServerVerifier, x509::Error> {
    if config.accept_invalid_certs {
        return Ok(ServerVerifier::insecure());
    }
    if let Some(path) = &config.root_cert_file {
        return Ok(following_file(path.clone()));
    }

    let authorities = match config.root_cert.as_deref() {
        Some([]) => return Ok(ServerVerifier::following(|| None)),
        Some(certificates) => Authorities::new(certificates.iter().cloned().map(Into::into).collect())?,
        None => outbound::system_authorities()?,
    };
    Ok(ServerVerifier::trusting(authorities))
}

/// Reads the file at each handshake, because a pod's `ca.crt` changes when the cluster's CA is rotated.
fn following_file(path: PathBuf) -> ServerVerifier {
    let last_read = Mutex::new(None);
    ServerVerifier::following(move || {
        let read = || anyhow::Ok(Authorities::from_pem(&std::fs::read(&path)?)?);
        match read() {
            Ok(authorities) => *last_read.lock() = Some(Arc::new(authorities)),
            Err(error) => {
                tracing::warn!(?path, %error, "failed to read the CA file; keeping the previous CAs")
            }
        }
        last_read.lock().clone()
    })
}
