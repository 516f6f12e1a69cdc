//! Exchanges a token for the node's first certificate.

use membership::discovery::{self, Failure};
use membership::join_token::Token;

use crate::certificates::{self, Certificates, Identity};

/// Obtains the node's client certificate with the token, at the first of `servers` that is available.
pub async fn bootstrap(
    servers: &[String],
    token: Option<&Token>,
    certificates: &Certificates,
) -> Result<(), Failure> {
    let mut outcome = Err(Failure::Refused("no server is known".into()));
    for server in servers {
        outcome = bootstrap_at(server, token, certificates).await;
        if !matches!(outcome, Err(Failure::Unavailable(_))) {
            break;
        }
    }
    outcome
}

async fn bootstrap_at(
    server: &str,
    token: Option<&Token>,
    certificates: &Certificates,
) -> Result<(), Failure> {
    // A token for another cluster moves this machine out of its current one.
    let same_cluster = token.is_none_or(|token| token.is_for(&certificates.authorities()));
    let Some(token) = token else {
        return Err(Failure::Refused(format!(
            "node {} has no valid certificate and no token to get one with. Create a token on a server (isopod token create) \
             and pass it with --token, unless this machine's clock is wrong: it shows {:.0}",
            certificates.node,
            jiff::Timestamp::now()
        )));
    };
    let authorities = discovery::authorities(server, token).await?;
    let unavailable = |error: anyhow::Error| Failure::Unavailable(error);
    certificates.prepare(same_cluster).map_err(unavailable)?;
    certificates::write_authorities(&certificates.directory, &authorities).map_err(unavailable)?;
    let client = discovery::bootstrap_client(server, &authorities, token).map_err(unavailable)?;
    certificates.renew(&client, Identity::Node).await.map_err(denied)?;
    tracing::info!(server, node = certificates.node, "joined the cluster");
    Ok(())
}

/// Whether the failure is a permanent denial rather than a transient error.
pub fn denied(error: anyhow::Error) -> Failure {
    let refused = error.chain().any(|cause| {
        cause.is::<certificates::Denied>()
            || matches!(cause.downcast_ref(), Some(kube::Error::Api(status)) if matches!(status.code, 401 | 403))
    });
    if refused { Failure::Refused(format!("{error:#}")) } else { Failure::Unavailable(error) }
}
