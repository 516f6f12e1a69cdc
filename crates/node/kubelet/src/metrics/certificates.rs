//! When the kubelet's certificates expire, and how often their renewal has failed.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use ::metrics::Samples;
use jiff::Timestamp;

static FAILED_RENEWALS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// One of the kubelet's certificates. The program that runs the kubelet renews them.
#[derive(Clone, Copy)]
pub enum KubeletCertificate {
    Client,
    Serving,
}

impl KubeletCertificate {
    pub fn count_failed_renewal(self) {
        FAILED_RENEWALS[self as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Adds the samples of the certificate in `file`. One that cannot be read has no time left.
    pub(crate) fn sample(self, file: &Path, now: Timestamp, samples: &mut Samples) {
        let [time_left, failures] = match self {
            KubeletCertificate::Client => [
                "kubelet_certificate_manager_client_ttl_seconds",
                "kubelet_certificate_manager_client_expiration_renew_errors",
            ],
            KubeletCertificate::Serving => {
                ["kubelet_certificate_manager_server_ttl_seconds", "kubelet_server_expiration_renew_errors"]
            }
        };

        let seconds = expiry(file).map_or(0, |expiry| expiry.as_second() - now.as_second());
        samples.add(time_left, "gauge", &[], seconds as f64);
        samples.add(failures, "counter", &[], FAILED_RENEWALS[self as usize].load(Ordering::Relaxed) as f64);
    }
}

fn expiry(file: &Path) -> Option<Timestamp> {
    let blocks = x509::pem::blocks(&std::fs::read_to_string(file).ok()?);
    let first = blocks.iter().find(|block| block.label == x509::pem::CERTIFICATE)?;
    Some(x509::Certificate::parse(&first.der).ok()?.not_after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_reports_its_time_left_and_its_failed_renewals() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut parameters = rcgen::CertificateParams::default();
        parameters.not_after = rcgen::date_time_ymd(2030, 1, 2);
        let key = rcgen::KeyPair::generate().unwrap();
        std::fs::write(&file, key.serialize_pem() + &parameters.self_signed(&key).unwrap().pem()).unwrap();
        KubeletCertificate::Client.count_failed_renewal();

        let (mut samples, mut page) = (Samples::default(), String::new());
        KubeletCertificate::Client.sample(file.path(), "2030-01-01T00:00:00Z".parse().unwrap(), &mut samples);
        samples.render(&mut page);

        assert!(page.contains("kubelet_certificate_manager_client_ttl_seconds 86400\n"), "{page}");
        assert!(page.contains("kubelet_certificate_manager_client_expiration_renew_errors 1\n"), "{page}");
    }
}
