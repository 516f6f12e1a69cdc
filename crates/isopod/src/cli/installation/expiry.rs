//! The end of the certificate in the kubeconfig that a command uses.

use base64::Engine as _;
use jiff::Timestamp;
use membership::expiries::{Expiry, KUBECONFIG};
use why::Step;

use super::{GET_KUBECONFIG, Installation};
use crate::server::expiries::{is_kubeconfig_due, kubeconfig_name};

/// The client certificate of a kubeconfig, in PEM.
pub(super) fn certificate(config: &kube::Config) -> Option<String> {
    let pem = match &config.auth_info.client_certificate_data {
        Some(data) => base64::engine::general_purpose::STANDARD.decode(data).ok()?,
        None => std::fs::read(config.auth_info.client_certificate.as_ref()?).ok()?,
    };
    x509::pem::certificates(&String::from_utf8_lossy(&pem)).into_iter().next()
}

impl Installation {
    /// Adds this kubeconfig to the problems if it expires soon, unless the servers have listed it for this user.
    pub async fn add_own_expiry(&self, report: &mut health::Report) {
        let Some(step) = self.own_expiry().await.filter(|_| !report.is_outage) else { return };
        if report.problems().all(|problem| problem.step.object != step.object) {
            report.extend([step]);
        }
    }

    /// For commands whose list of problems is made elsewhere.
    pub async fn warn_of_own_expiry(&self) {
        if let Some(step) = self.own_expiry().await {
            terminal::note!("isopod: warning: {} {GET_KUBECONFIG}", step.text);
        }
    }

    async fn own_expiry(&self) -> Option<Step> {
        problem(&certificate(&self.kube_config().await.ok()?)?, Timestamp::now())
    }
}

fn problem(certificate: &str, now: Timestamp) -> Option<Step> {
    let (begin, expires) = pki::certificate::validity(certificate)?;
    let expiry = Expiry {
        cause: KUBECONFIG.into(),
        name: kubeconfig_name(&pki::certificate::common_name(certificate)?, expires),
        subject: "The kubeconfig that this command uses".into(),
        expires,
        remedy: "replace it".into(),
        details: GET_KUBECONFIG.into(),
    };
    is_kubeconfig_due(begin, expires, now).then(|| health::expiries::step(&expiry, now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kubeconfig_is_a_problem_in_its_last_30_days() {
        let certificate = pki::self_signed("ada", &[], &[]).unwrap().certificate;
        for (day, is_problem) in [(330, false), (340, true)] {
            let now = Timestamp::now() + jiff::SignedDuration::from_hours(day * 24);
            assert_eq!(problem(&certificate, now).is_some(), is_problem, "{day}");
        }
    }
}
