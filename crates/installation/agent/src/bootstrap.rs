//! Gets a client certificate for a node that has no valid one.

use membership::discovery::{self, Failure};
use membership::join_token::Token;

use crate::certificates::{self, Certificates, Identity};
use crate::rejoin;
use crate::returning::{self, Obstacle};

/// Renews an expired certificate by its key. Failing that, obtains one with the token.
pub async fn regain(
    servers: &[String],
    token: Option<&Token>,
    certificates: &Certificates,
) -> Result<(), Failure> {
    let Some(expired) = certificates.expired() else { return bootstrap(servers, token, certificates).await };

    let failure = match returning::renew(servers, certificates, &expired).await {
        Ok(()) => return Ok(()),
        // A token that has stayed in the flags would take the name back whenever the other machine is off.
        Err(Obstacle::Replaced(why)) if !token.is_some_and(|token| rejoin::is_new(token, certificates)) => {
            return Err(Failure::Refused(why));
        }
        Err(Obstacle::Replaced(_)) => return bootstrap(servers, token, certificates).await,
        Err(Obstacle::Other(failure)) => failure,
    };

    match (failure, bootstrap(servers, token, certificates).await) {
        (_, Ok(())) => Ok(()),
        (Failure::Refused(why), Err(Failure::Refused(of_token))) => {
            Err(Failure::Refused(format!("this machine cannot return by its key: {why}. Also, {of_token}")))
        }
        // Either way may still lead to a certificate.
        (Failure::Refused(_), Err(failure)) | (failure, Err(_)) => Err(failure),
    }
}

/// Obtains the node's client certificate with the token, at the first of `servers` that is available and trusted.
pub async fn bootstrap(
    servers: &[String],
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

    let (mut refusal, mut outage) = (None, None);
    for server in servers {
        match discovery::authorities(server, token).await {
            Ok(authorities) => {
                match request_at(server, token, &authorities, same_cluster, certificates).await {
                    Err(failure @ Failure::Unavailable(_)) => outage = Some(failure),
                    outcome => return outcome,
                }
            }
            // The machine at a former server's address may belong to another cluster by now.
            Err(failure @ Failure::Refused(_)) => refusal = refusal.or(Some(failure)),
            Err(failure) => outage = Some(failure),
        }
    }
    Err(refusal.or(outage).unwrap_or_else(|| Failure::Refused("no server is known".into())))
}

/// Requests the certificate from a server that has shown `authorities`, which the token trusts.
async fn request_at(
    server: &str,
    token: &Token,
    authorities: &str,
    same_cluster: bool,
    certificates: &Certificates,
) -> Result<(), Failure> {
    let unavailable = |error: anyhow::Error| Failure::Unavailable(error);
    certificates.prepare(same_cluster).map_err(unavailable)?;
    certificates::write_authorities(&certificates.directory, authorities).map_err(unavailable)?;
    let client = discovery::bootstrap_client(server, authorities, token).map_err(unavailable)?;
    certificates.renew(&client, Identity::Node).await.map_err(denied)?;
    tracing::info!(server, node = certificates.node, "joined the cluster");
    Ok(())
}

/// Whether the failure is a permanent denial rather than a transient error.
pub fn denied(error: anyhow::Error) -> Failure {
    let refused = error.chain().any(|cause| {
        cause.is::<joining::node_certificate::Denied>()
            || matches!(cause.downcast_ref(), Some(kube::Error::Api(status)) if matches!(status.code, 401 | 403))
    });
    if refused { Failure::Refused(format!("{error:#}")) } else { Failure::Unavailable(error) }
}

#[cfg(test)]
mod tests {
    use fixtures::{Answer, Service};

    use super::*;

    #[tokio::test]
    async fn a_server_that_is_not_trusted_does_not_keep_the_others_from_being_asked() {
        let directory = tempfile::tempdir().unwrap();
        let certificates =
            Certificates { directory: directory.path().into(), node: "n".into(), addresses: Vec::new() };
        let authority = pki::authority::Authority::Cluster.successor(pki::KeyKind::P384).unwrap().certificate;
        let token = membership::join_token::pinned(&authority, "abcdef", "0123456789abcdef");
        let token = Token::parse(&token, &[]).unwrap();

        let stranger = Service::https(|_| Answer::json(&serde_json::json!({"metadata": {}})));
        let starting = Service::https(|_| Answer::code(503));
        let outcome =
            bootstrap(&[stranger.url.clone(), starting.url.clone()], Some(&token), &certificates).await;

        std::assert_matches!(outcome, Err(Failure::Refused(_)));
        assert!(starting.connections() > 0);
    }
}
