//! The TLS settings of a client configuration, with Isopod's verifier and loader in place of the library's.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use kube::client::ConfigExt;
use kube::config::AuthInfo;
use parking_lot::Mutex;
use private_key::tls::Pem;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use secrecy::ExposeSecret as _;
use x509::{Authorities, ServerVerifier};

/// TLS settings that trust the configuration's CAs, or the system's if it has none.
pub fn tls_config(config: &kube::Config) -> Result<rustls::ClientConfig, kube::Error> {
    let mut rest = config.clone();
    rest.auth_info = AuthInfo {
        client_certificate: None,
        client_certificate_data: None,
        client_key: None,
        client_key_data: None,
        ..rest.auth_info
    };
    let mut tls = rest.rustls_client_config()?;

    // A certificate from a credential plugin takes precedence.
    if !tls.client_auth_cert_resolver.has_certs() {
        let own =
            identity(&config.auth_info).map_err(|error| kube::Error::Service(format!("{error:#}").into()))?;
        if let Some(own) = own {
            tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(own));
        }
    }

    verifier(config).map_err(|error| kube::Error::Service(error.into()))?.install(&mut tls);
    Ok(tls)
}

fn identity(user: &AuthInfo) -> anyhow::Result<Option<Arc<CertifiedKey>>> {
    let pair = client_certificate(user)?.map(|(certificate, key)| private_key::tls::load(&certificate, &key));
    Ok(pair.transpose()?)
}

/// The certificate and key of a kubeconfig's user, whether they are embedded or in files.
pub fn client_certificate(user: &AuthInfo) -> anyhow::Result<Option<(Pem, Pem)>> {
    let certificate_data = user.client_certificate_data.as_deref();
    let certificate = read("client-certificate", certificate_data, user.client_certificate.as_deref())?;
    let key_data = user.client_key_data.as_ref().map(|data| data.expose_secret());
    let key = read("client-key", key_data, user.client_key.as_deref())?;

    match (certificate, key) {
        (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
        (None, None) => Ok(None),
        _ => bail!("client-certificate and client-key must be set together"),
    }
}

fn read(field: &str, embedded: Option<&str>, file: Option<&str>) -> anyhow::Result<Option<Pem>> {
    let Some(embedded) = embedded else { return Ok(file.map(|file| Pem::read(field, file)).transpose()?) };

    let name = format!("{field}-data");
    let text = BASE64_STANDARD.decode(embedded).ok().with_context(|| format!("{name} is not base64"))?;
    Ok(Some(Pem::new(name, text)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_field_of_the_kubeconfig() {
        let error = |user: AuthInfo| identity(&user).unwrap_err().to_string();
        let embedded = AuthInfo { client_certificate_data: Some("QQ==".into()), ..AuthInfo::default() };

        assert!(error(embedded.clone()).contains("must be set together"));
        let with_file = AuthInfo { client_key: Some("/no/key".into()), ..embedded.clone() };
        assert!(error(with_file).starts_with("read client-key /no/key"));
        let with_data = AuthInfo { client_key_data: Some("QQ==".into()), ..embedded };
        assert!(error(with_data).starts_with("client-certificate-data: it has no certificate"));
    }
}
