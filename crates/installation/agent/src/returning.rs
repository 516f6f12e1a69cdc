//! Renews the node's certificate after it has expired, as on a machine that was off for months. The expired certificate
//! and its key are the proof; the API server's `authentication::returning_node` has the rules.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::node_identity::{CANNOT_RETURN, RETURN_PATH};
use membership::discovery::Failure;
use pki::Pair;

use crate::certificates::{Certificates, Identity};
use crate::{connection, replaced};

/// Longer than a server waits for its signer.
const ANSWERED_WITHIN: Duration = Duration::from_secs(20);

/// Why a node has not got its certificate renewed.
#[derive(Debug)]
pub enum Obstacle {
    /// Another machine has its name. This is what to tell the administrator.
    Replaced(String),
    Other(Failure),
}

/// Asks each server until one renews the `expired` certificate. A refusal is not final, because that server may be
/// starting, or have left the cluster.
pub async fn renew(servers: &[String], certificates: &Certificates, expired: &Pair) -> Result<(), Obstacle> {
    let mut errors = Vec::new();
    for server in servers {
        match renew_at(server, certificates, expired).await {
            Ok(()) => {
                tracing::info!(server, node = certificates.node, "renewed this node's expired certificate");
                return Ok(());
            }
            Err(error) => errors.push(error),
        }
    }
    Err(obstacle(errors))
}

/// The key stays the same. If the answer is lost, the node therefore still has the key that the cluster has recorded.
async fn renew_at(server: &str, certificates: &Certificates, expired: &Pair) -> Result<()> {
    let client =
        connection::connect(&certificates.kubeconfig(server, Identity::Node, expired)?, Identity::Node)
            .await?;
    let request = certificates
        .with_subject(Identity::Node, |subject| pki::certificate::request_with(subject, &expired.key))?;
    let request = http::Request::post(RETURN_PATH).body(request.into_bytes())?;

    let answer = tokio::time::timeout(ANSWERED_WITHIN, client.request_text(request)).await;
    let certificate = answer.with_context(|| format!("{server} does not answer"))??;
    let renewed = Pair { certificate, key: expired.key.clone() };
    ensure!(renewed.matches(), "{server} has answered with a certificate for another key");
    certificates.store(Identity::Node, &renewed)
}

/// A refusal counts for more than a server that is away, because the node also asks servers that have left for good.
fn obstacle(errors: Vec<anyhow::Error>) -> Obstacle {
    if let Some(why) = errors.iter().find_map(replaced::explain) {
        return Obstacle::Replaced(why);
    }

    // A server that is starting may not have the route or its role yet, and answers 404 or 403.
    let refusals = Vec::from_iter(errors.iter().filter_map(|error| match error.downcast_ref() {
        Some(kube::Error::Api(status)) if status.code == 401 => Some(status),
        _ => None,
    }));
    let explained = refusals.iter().find(|status| status.reason == CANNOT_RETURN);
    Obstacle::Other(match (explained, refusals.is_empty()) {
        (Some(status), _) => Failure::Refused(status.message.clone()),
        (None, false) => Failure::Refused("its certificate has expired, and its CA was revoked".into()),
        (None, true) => {
            let first = errors.into_iter().next().unwrap_or_else(|| anyhow::anyhow!("no server is known"));
            let now = jiff::Timestamp::now();
            Failure::Unavailable(first.context(format!(
                "renew the certificate that has expired by this machine's clock ({now:.0})"
            )))
        }
    })
}

#[cfg(test)]
mod tests {
    use client::node_identity::REPLACED;

    use super::*;

    #[test]
    fn only_a_refusal_by_a_server_ends_the_attempts_to_return() {
        let answer = |code: u16, reason: &str| {
            anyhow::Error::new(kube::Error::Api(
                kube::core::Status::failure("said", reason).with_code(code).into(),
            ))
        };
        let away = || anyhow::anyhow!("connection refused");

        for (errors, expected) in [
            (vec![away()], "Unavailable"),
            (vec![answer(404, ""), answer(403, ""), answer(503, "")], "Unavailable"),
            (vec![away(), answer(401, "Unauthorized")], "its CA was revoked"),
            (vec![answer(401, "Unauthorized"), answer(401, CANNOT_RETURN)], "Refused(\"said\")"),
            (vec![answer(401, "Unauthorized"), answer(401, REPLACED)], "Replaced"),
        ] {
            let found = format!("{:?}", obstacle(errors));
            assert!(found.contains(expected), "{expected}: {found}");
        }
    }
}
