//! Joins again with a new token when the cluster no longer trusts the CA of the node's certificates: it was revoked by
//! force, or the cluster went back to a snapshot from before it.
//!
//! Only a token that the agent has not had before counts. One that stayed in its flags may pin a revoked CA, and whoever
//! holds that CA's key must not get the node back.

use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::stream::{FuturesUnordered, StreamExt};
use membership::discovery::{self, Failure};
use membership::join_token::Token;
use pki::certificate::{blocks, is_signed_by};
use pki::files::{self, Changes};
use pki::fingerprint;

use super::certificates::{self, Certificates, Identity};

/// Among the certificates: the hash of the last token that the agent had while it reached the cluster.
const LAST_TOKEN: &str = "last-token";
/// Longer than the wait for a new token's signature. Without an answer the node starts with what it has.
const ANSWERED_WITHIN: Duration = Duration::from_secs(8);

/// For a node whose request has failed. Replaces the certificates that the cluster does not trust, if `token` is new, and
/// returns whether it did. An error is worth another attempt: a token takes a moment to become known, and gets a node's
/// name only once the cluster has missed that node.
pub async fn if_distrusted(servers: &[String], token: &Token, certificates: &Certificates) -> Result<bool> {
    if !is_new(token, certificates) {
        return Ok(false);
    }
    let ask = |server| async move {
        (server, tokio::time::timeout(ANSWERED_WITHIN, discovery::authorities(server, token)).await)
    };
    let mut answers: FuturesUnordered<_> = servers.iter().map(String::as_str).map(ask).collect();
    // A server that was left out of a restore refuses the token, and another may still accept it.
    let mut refusal = None;
    while let Some((server, answer)) = answers.next().await {
        match answer {
            Ok(Ok(authorities)) => return replace(server, token, certificates, &authorities).await,
            Ok(Err(Failure::Refused(why))) => refusal = Some(why),
            Ok(Err(Failure::Unavailable(_))) | Err(_) => {}
        }
    }
    refusal.map_or(Ok(false), |why| Err(anyhow!(why)))
}

fn hash(token: &Token) -> String {
    fingerprint(token.bearer().as_bytes())
}

pub fn is_new(token: &Token, certificates: &Certificates) -> bool {
    match certificates.text(LAST_TOKEN).as_str() {
        // Without a record of the last token, only one that pins a current CA is known to bring no revoked CA back.
        "" => token.is_for(&certificates.text(certificates::AUTHORITIES)),
        last => last != hash(token),
    }
}

pub fn remember(token: &Token, certificates: &Certificates) -> Result<()> {
    files::commit(&certificates.directory, &[(LAST_TOKEN.to_owned(), Some(hash(token)))].into())
}

/// The node's certificates that are from a CA which the cluster has had, and which is not among its `authorities`.
fn distrusted(certificates: &Certificates, authorities: &str) -> Vec<Identity> {
    let known = certificates.authorities();
    let is_distrusted = |identity: &Identity| {
        let certificate = certificates.text(&format!("{}.crt", identity.file()));
        let is_from = |bundle: &str| blocks(bundle).iter().any(|ca| is_signed_by(&certificate, ca));
        is_from(&known) && !is_from(authorities)
    };
    Identity::ALL.into_iter().filter(is_distrusted).collect()
}

/// Obtains the node's client certificate, and deletes the others, which the node then requests with that.
async fn replace(
    server: &str,
    token: &Token,
    certificates: &Certificates,
    authorities: &str,
) -> Result<bool> {
    let distrusted = distrusted(certificates, authorities);
    let has_other_cas = certificates::write_authorities(&certificates.directory, authorities)?;
    if distrusted.is_empty() {
        return Ok(has_other_cas);
    }
    if distrusted.contains(&Identity::Node) {
        certificates.renew(&discovery::bootstrap_client(server, authorities, token)?, Identity::Node).await?;
    }
    let others = distrusted.into_iter().filter(|identity| *identity != Identity::Node);
    let deletions: Changes = others.map(|identity| (format!("{}.crt", identity.file()), None)).collect();
    files::commit(&certificates.directory, &deletions)?;
    tracing::info!(server, "joined again, because the cluster did not trust the node's certificates");
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::join_token::pinned;
    use pki::authority::Authority;

    fn node(directory: &tempfile::TempDir, bundles: &[&str]) -> Certificates {
        for bundle in bundles {
            certificates::write_authorities(directory.path(), bundle).unwrap();
        }
        Certificates { directory: directory.path().to_owned(), node: "n".into(), addresses: Vec::new() }
    }

    #[test]
    fn a_token_that_the_agent_had_before_never_brings_a_revoked_ca_back() {
        let [old, new] =
            [(); 2].map(|()| Authority::Cluster.successor(pki::KeyKind::P384).unwrap().certificate);
        let token = |ca: &str, id: &str| Token::parse(&pinned(ca, id, "0123456789abcdef"), &[]).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let certificates = node(&directory, &[&old, &new]);
        assert!(
            !is_new(&token(&old, "aaaaaa"), &certificates) && is_new(&token(&new, "aaaaaa"), &certificates)
        );
        remember(&token(&old, "aaaaaa"), &certificates).unwrap();
        assert!(
            !is_new(&token(&old, "aaaaaa"), &certificates) && is_new(&token(&old, "bbbbbb"), &certificates)
        );
    }

    #[test]
    fn only_certificates_of_cas_that_the_cluster_has_dropped_are_replaced() {
        // A CA's own certificate stands for one that it has signed.
        let [old, new, foreign] =
            [(); 3].map(|()| Authority::Cluster.successor(pki::KeyKind::P384).unwrap().certificate);
        let (directory, both) = (tempfile::tempdir().unwrap(), format!("{new}{old}"));
        let certificates = node(&directory, &[&both]);
        for (identity, text) in
            [(Identity::Node, &new), (Identity::Flannel, &old), (Identity::Serving, &foreign)]
        {
            std::fs::write(certificates.path(identity, "crt"), text).unwrap();
        }
        assert!(distrusted(&certificates, &both).is_empty());
        assert_eq!(distrusted(&certificates, &old), [Identity::Node]);
        assert_eq!(distrusted(&certificates, &new), [Identity::Flannel]);
    }
}
