//! `isopod token`: creates, lists, deletes and rotates the tokens with which machines join.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::Api;
use jiff::Timestamp;
use joining::cluster_info::{AUTHORITIES_ANNOTATION, SERVER_ANNOTATION, SETTINGS};
use joining::node_token::{NAME_PREFIX, NAMESPACE, all, create, field, random};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::DeleteParams;
use membership::join_token::{pinned, split};
use terminal::{Consent, Output, Steps, print_line};

use crate::cli::installation::Installation;
use crate::cli::key_change::KeyChange;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create a join token
    Create {
        /// The token, as <id>.<secret> [default: a random one]
        token: Option<String>,
        /// Lifetime of the token, such as 30m, 24h or 7d; 0 means no expiry
        #[arg(long, default_value = "24h", value_parser = terminal::duration::parse)]
        ttl: Duration,
        /// Description of the token's purpose
        #[arg(long, default_value = "")]
        description: String,
        /// Print the full join command
        #[arg(long)]
        print_join_command: bool,
    },
    /// List tokens, without their secrets
    #[command(alias = "ls")]
    List(Output),
    /// Delete tokens, so that they can no longer be used to join
    #[command(aliases = ["rm", "remove"])]
    Delete {
        /// Token IDs or full tokens
        #[arg(required = true)]
        tokens: Vec<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Replace the server token and the servers' own node tokens, on all servers
    Rotate {
        /// The new server token [default: a random one]
        #[arg(long)]
        new_token: Option<String>,
        /// The present server token; if given, it must be right
        #[arg(short, long)]
        token: Option<String>,
        #[command(flatten)]
        consent: Consent,
    },
}

pub async fn run(installation: &Installation, command: Command) -> Result<()> {
    match command {
        Command::Create { token, ttl, description, print_join_command } => {
            let (id, secret) = match token.as_deref().map(|t| (t, split(t))) {
                None => random(),
                Some((_, Some((id, secret)))) => (id.to_owned(), secret.to_owned()),
                Some((text, None)) => {
                    bail!(
                        "{text:?}: expected <id>.<secret>, six and sixteen lower-case letters and digits (or nothing, for a random token)"
                    )
                }
            };
            let client = installation.client().await?;
            installation.announce();
            let (server, ca) = reach(&client).await?;
            create(&client, &id, &secret, ttl, &description, &application::advice::selector()).await?;
            let token = pinned(&ca, &id, &secret);
            match print_join_command {
                // Scripts run this line with `$(...)`, which would keep quotes around an IPv6 address.
                true => print_line!("isopod agent --server {server} --token {token}"),
                false => print_line!("{token}"),
            }
            Ok(())
        }
        Command::List(output) => list(&installation.client().await?, output).await,
        Command::Delete { tokens, consent } => delete(installation, &tokens, consent).await,
        Command::Rotate { new_token, token, consent } => {
            let data_dir = installation.data_dir()?;
            if let Some(token) = token {
                membership::token::check(data_dir, &token)?;
            }
            KeyChange::ServerToken { new: new_token }.carry_out(installation, consent).await
        }
    }
}

/// The cluster's external URL and its CA. They decide whom a machine joins, so the public copy counts only while the
/// leading server has published no other.
async fn reach(client: &kube::Client) -> Result<(String, String)> {
    use base64::Engine as _;
    let settings = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE).get_opt(SETTINGS).await?;
    let mut own = settings.and_then(|map| map.metadata.annotations).unwrap_or_default();
    if let Some(both) = own.remove(SERVER_ANNOTATION).zip(own.remove(AUTHORITIES_ANNOTATION)) {
        return Ok(both);
    }
    let info: ConfigMap = Api::namespaced(client.clone(), "kube-public").get("cluster-info").await?;
    let text =
        info.data.and_then(|mut data| data.remove("kubeconfig")).context("cluster-info has no kubeconfig")?;
    let cluster = client::kubeconfig::parse(text.as_bytes())?.clusters.into_iter().find_map(|c| c.cluster);
    let cluster = cluster.context("cluster-info names no cluster")?;
    let ca = cluster.certificate_authority_data.context("cluster-info has no certificate authority")?;
    let ca = String::from_utf8(base64::engine::general_purpose::STANDARD.decode(ca)?)?;
    Ok((cluster.server.context("cluster-info has no server")?, ca))
}

async fn list(client: &kube::Client, output: Output) -> Result<()> {
    let secrets = all(client).await?;
    let item = |secret: &Secret| {
        serde_json::json!({
            "id": field(secret, "token-id"),
            "expires": Some(field(secret, "expiration")).filter(|time| !time.is_empty()),
            "usages": usages(secret),
            "description": field(secret, "description"),
        })
    };

    let mut rows = vec![["ID", "TTL", "EXPIRES", "USAGES", "DESCRIPTION"].map(str::to_owned)];
    rows.extend(secrets.iter().map(|secret| row(secret, Timestamp::now())));
    output.print_list(&secrets.iter().map(item).collect::<Vec<_>>(), || terminal::table(rows))
}

fn usages(secret: &Secret) -> Vec<&'static str> {
    let has = |usage: &&str| field(secret, &format!("usage-bootstrap-{usage}")) == "true";
    ["authentication", "signing"].into_iter().filter(has).collect()
}

fn row(secret: &Secret, now: Timestamp) -> [String; 5] {
    let field = |name: &str| field(secret, name);
    let expires = field("expiration");
    let left = match expires.parse::<Timestamp>() {
        _ if expires.is_empty() => "<forever>".into(),
        Ok(end) if end > now => {
            let minutes = end.duration_since(now).as_secs() / 60;
            match minutes {
                0 => "<1m".into(),
                _ if minutes < 60 => format!("{minutes}m"),
                _ => format!("{}h", minutes / 60),
            }
        }
        _ => "<expired>".into(),
    };
    let none = |text: String| if text.is_empty() { "<never>".to_owned() } else { text };
    [field("token-id"), left, none(expires), usages(secret).join(","), field("description")]
}

async fn delete(installation: &Installation, tokens: &[String], consent: Consent) -> Result<()> {
    let secrets: Api<Secret> = Api::namespaced(installation.client().await?, NAMESPACE);
    let name = |id: &str| format!("{NAME_PREFIX}{id}");

    let mut uids = BTreeMap::new();
    for token in tokens {
        let credential = token.rsplit("::").next().unwrap_or(token);
        let id = split(credential).map_or(credential, |(id, _)| id);
        let secret = secrets.get_opt(&name(id)).await?;
        let secret = secret.with_context(|| format!("there is no token {id}, so nothing was deleted"))?;
        uids.insert(id, secret.metadata.uid);
    }

    let steps = uids.keys().map(|id| format!("Delete the token {id}. Nodes that have joined with it stay."));
    let plan = Steps::new("Go ahead?", steps.collect());
    let act = async || {
        for id in uids.keys() {
            secrets
                .delete(&name(id), &DeleteParams::default())
                .await
                .with_context(|| format!("delete the token {id}"))?;
        }
        Ok(())
    };
    let check = async |_: &()| {
        for (id, uid) in &uids {
            let live = secrets.get_opt(&name(id)).await?;
            ensure!(
                live.is_none_or(|live| live.metadata.uid != *uid),
                "a finalizer holds the Secret {}",
                name(id)
            );
            print_line!("deleted the token {id}");
        }
        Ok(())
    };
    consent.carry_out(&installation.name_for_plan(), &plan, act, check).await.map(drop)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn token_list_shows_the_remaining_ttl() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        for (expiration, ttl) in [
            (None, "<forever>"),
            (Some("2026-01-01T05:00:00Z"), "5h"),
            (Some("2026-01-01T00:05:30Z"), "5m"),
            (Some("2026-01-01T00:00:30Z"), "<1m"),
            (Some("2025-12-31T00:00:00Z"), "<expired>"),
        ] {
            let data = expiration.map(|e| ("expiration".to_owned(), ByteString(e.into())));
            let secret = Secret { data: Some(data.into_iter().collect()), ..Secret::default() };
            assert_eq!(row(&secret, now)[1], ttl);
        }
    }

    #[tokio::test]
    async fn whoever_writes_the_public_cluster_info_does_not_choose_what_a_token_pins() {
        let answer = |request: http::Request<kube::client::Body>| async move {
            let map = if request.uri().path().contains("/kube-system/") {
                let own = serde_json::json!({SERVER_ANNOTATION: "https://192.0.2.1", AUTHORITIES_ANNOTATION: "own"});
                serde_json::json!({"metadata": {"annotations": own}})
            } else {
                let pair = pki::Pair { certificate: "c".into(), key: "k".into() };
                let kubeconfig = pki::kubeconfig("https://192.0.2.9", "public", "user", &pair);
                serde_json::json!({"metadata": {}, "data": {"kubeconfig": kubeconfig}})
            };
            let body = kube::client::Body::from(map.to_string().into_bytes());
            Ok::<_, std::convert::Infallible>(http::Response::new(body))
        };
        let client = kube::Client::new(tower::service_fn(answer), "default");
        assert_eq!(reach(&client).await.unwrap(), ("https://192.0.2.1".to_owned(), "own".to_owned()));
    }
}
