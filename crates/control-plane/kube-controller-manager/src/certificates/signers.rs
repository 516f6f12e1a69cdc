//! Which CA signs for which signer.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;

use super::authority::Authority;
use super::{CLIENT, CLIENT_KUBELET, KUBELET_SERVING, LEGACY};
use crate::{Config, SignerFiles};

impl SignerFiles {
    /// Each signer with its flag's stem, its certificate and its key.
    fn all(&self) -> [(&'static str, &'static str, Option<&Path>, Option<&Path>); 4] {
        [
            (
                KUBELET_SERVING,
                "kubelet-serving",
                self.cluster_signing_kubelet_serving_cert_file.as_deref(),
                self.cluster_signing_kubelet_serving_key_file.as_deref(),
            ),
            (
                CLIENT_KUBELET,
                "kubelet-client",
                self.cluster_signing_kubelet_client_cert_file.as_deref(),
                self.cluster_signing_kubelet_client_key_file.as_deref(),
            ),
            (
                CLIENT,
                "kube-apiserver-client",
                self.cluster_signing_kube_apiserver_client_cert_file.as_deref(),
                self.cluster_signing_kube_apiserver_client_key_file.as_deref(),
            ),
            (
                LEGACY,
                "legacy-unknown",
                self.cluster_signing_legacy_unknown_cert_file.as_deref(),
                self.cluster_signing_legacy_unknown_key_file.as_deref(),
            ),
        ]
    }
}

pub(super) struct Signers(Vec<(&'static str, Arc<Authority>)>);

impl Signers {
    pub(super) async fn load(config: &Config) -> anyhow::Result<Signers> {
        let (certificate, key) = (&config.cluster_signing_cert_file, &config.cluster_signing_key_file);
        let general = authority("", certificate.as_deref(), key.as_deref()).await?;
        let mut signers = Vec::new();
        for (signer, stem, certificate, key) in config.signer_files.all() {
            let own = authority(&format!("{stem}-"), certificate, key).await?;
            signers.extend(own.or_else(|| general.clone()).map(|authority| (signer, authority)));
        }
        Ok(Signers(signers))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn of(&self, signer: &str) -> Option<&Authority> {
        self.0.iter().find(|(name, _)| *name == signer).map(|(_, authority)| &**authority)
    }
}

async fn authority(
    stem: &str,
    certificate: Option<&Path>,
    key: Option<&Path>,
) -> anyhow::Result<Option<Arc<Authority>>> {
    let (certificate, key) = match (certificate, key) {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => (certificate, key),
        (Some(_), None) => {
            anyhow::bail!("--cluster-signing-{stem}cert-file needs --cluster-signing-{stem}key-file")
        }
        // For compatibility, the default signing key is accepted without a certificate.
        (None, Some(_)) if stem.is_empty() => return Ok(None),
        (None, Some(_)) => {
            anyhow::bail!("--cluster-signing-{stem}key-file needs --cluster-signing-{stem}cert-file")
        }
    };
    let read = async |file: &Path| tokio::fs::read(file).await.with_context(|| file.display().to_string());
    Ok(Some(Arc::new(Authority::new(&read(certificate).await?, &read(key).await?)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_signer_has_its_own_ca_or_the_general_one() {
        let directory = tempfile::tempdir().unwrap();
        let make = |name: &str| {
            let files =
                [directory.path().join(format!("{name}.crt")), directory.path().join(format!("{name}.key"))];
            fixtures::Certificate::ca(name).write(&files[0], &files[1]);
            files.map(Some)
        };
        let ([certificate, key], [own_certificate, own_key]) = (make("general"), make("serving"));
        let signer_files = SignerFiles {
            cluster_signing_kubelet_serving_cert_file: own_certificate,
            cluster_signing_kubelet_serving_key_file: own_key,
            ..SignerFiles::default()
        };
        let own = Config { signer_files, ..Config::default() };
        let signers = Signers::load(&own).await.unwrap();
        assert!(signers.of("kubernetes.io/kubelet-serving").is_some());
        assert!(signers.of("kubernetes.io/kube-apiserver-client").is_none());

        let both =
            Config { cluster_signing_cert_file: certificate, cluster_signing_key_file: key, ..own.clone() };
        let signers = Signers::load(&both).await.unwrap();
        let of = |signer| std::ptr::from_ref(signers.of(signer).unwrap());
        assert_eq!(of("kubernetes.io/kube-apiserver-client"), of("kubernetes.io/legacy-unknown"));
        assert_ne!(of("kubernetes.io/kube-apiserver-client"), of("kubernetes.io/kubelet-serving"));

        let mut half = own;
        half.signer_files.cluster_signing_kubelet_serving_key_file = None;
        let error = Signers::load(&half).await.err().unwrap().to_string();
        assert_eq!(
            error,
            "--cluster-signing-kubelet-serving-cert-file needs --cluster-signing-kubelet-serving-key-file"
        );
    }
}
