//! `isopod token`: creates, lists, deletes and rotates the tokens with which machines join.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::Api;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::DeleteParams;
use membership::join_token::{pinned, split};

use crate::agent::published::{AUTHORITIES_ANNOTATION, SERVER_ANNOTATION, SETTINGS};
use crate::cli::installation::Installation;
use crate::host::output::{self, print_line};
use crate::server::credentials::{Request, control};
use crate::server::node_token::{NAME_PREFIX, NAMESPACE, all, create, field, random};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create a join token
    Create {
        /// The token, as <id>.<secret> [default: a random one]
        token: Option<String>,
        /// Lifetime of the token, such as 30m, 24h or 7d; 0 means no expiry
        #[arg(long, default_value = "24h", value_parser = lifetime)]
        ttl: Duration,
        /// Description of the token's purpose
        #[arg(long, default_value = "")]
        description: String,
        /// Print the full join command
        #[arg(long)]
        print_join_command: bool,
    },
    /// List tokens, without their secrets
    List,
    /// Delete tokens, so that they can no longer be used to join
    Delete {
        /// Token IDs or full tokens
        #[arg(required = true)]
        tokens: Vec<String>,
    },
    /// Replace the server token and the servers' own node tokens, on all servers
    Rotate {
        /// The new server token [default: a random one]
        #[arg(long)]
        new_token: Option<String>,
        /// The present server token; if given, it must be right
        #[arg(short, long)]
        token: Option<String>,
    },
}

/// Parses a Go-style duration; days are also accepted.
pub fn lifetime(text: &str) -> Result<Duration, String> {
    let wrong = || format!("{text:?}: expected a duration such as 30m, 24h, 1h30m or 7d");
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let (mut seconds, mut rest) = (0u64, text);
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit()).ok_or_else(wrong)?;
        let number: u64 = rest[..digits].parse().map_err(|_| wrong())?;
        let unit = match rest[digits..].chars().next() {
            Some('s') => 1,
            Some('m') => 60,
            Some('h') => 3600,
            Some('d') => 24 * 3600,
            _ => return Err(wrong()),
        };
        seconds = number.checked_mul(unit).and_then(|n| n.checked_add(seconds)).ok_or_else(wrong)?;
        rest = &rest[digits + 1..];
    }
    // An expiry that far ahead cannot be represented.
    if text.is_empty() || seconds > 1000 * 365 * 24 * 3600 {
        Err(wrong())
    } else {
        Ok(Duration::from_secs(seconds))
    }
}

pub async fn run(installation: &Installation, command: Command) -> Result<()> {
    if !matches!(command, Command::List) {
        installation.announce();
    }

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
            let (server, ca) = reach(&client).await?;
            create(&client, &id, &secret, ttl, &description).await?;
            let token = pinned(&ca, &id, &secret);
            match print_join_command {
                true => print_line!("isopod agent --server {server} --token {token}"),
                false => print_line!("{token}"),
            }
            Ok(())
        }
        Command::List => list(&installation.client().await?).await,
        Command::Delete { tokens } => {
            let client = installation.client().await?;
            for token in tokens {
                delete(&client, &token).await?;
            }
            Ok(())
        }
        Command::Rotate { new_token, token } => {
            let data_dir = installation.data_dir()?;
            if let Some(token) = token {
                membership::token::check(data_dir, &token)?;
            }
            print_line!("{}", control::send(data_dir, &Request::RotateToken { new: new_token }).await?);
            Ok(())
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

async fn list(client: &kube::Client) -> Result<()> {
    let now = Timestamp::now();
    let mut rows = vec![["ID", "TTL", "EXPIRES", "USAGES", "DESCRIPTION"].map(str::to_owned)];
    rows.extend(all(client).await?.iter().map(|secret| row(secret, now)));
    print_line!("{}", output::table(&rows));
    Ok(())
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
    let usages = ["authentication", "signing"]
        .into_iter()
        .filter(|u| field(&format!("usage-bootstrap-{u}")) == "true");
    let usages = usages.collect::<Vec<_>>().join(",");
    let none = |text: String| if text.is_empty() { "<never>".to_owned() } else { text };
    [field("token-id"), left, none(expires), usages, field("description")]
}

async fn delete(client: &kube::Client, token: &str) -> Result<()> {
    let credential = token.rsplit("::").next().unwrap_or(token);
    let id = split(credential).map_or(credential, |(id, _)| id);
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    match secrets.delete(&format!("{NAME_PREFIX}{id}"), &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => bail!("there is no token {id}"),
        outcome => outcome.map(drop).with_context(|| format!("delete the token {id}"))?,
    }
    print_line!("deleted the token {id}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn parses_ttls_as_go_durations_or_days() {
        for (text, seconds) in [
            ("0", Some(0)),
            ("30m", Some(1800)),
            ("24h", Some(86400)),
            ("1h30m0s", Some(5400)),
            ("7d", Some(604_800)),
            ("", None),
            ("24", None),
            ("1 h", None),
            ("-1h", None),
            ("99999999999999999999h", None),
            ("9999999999d", None),
        ] {
            assert_eq!(lifetime(text).ok().map(|d| d.as_secs()), seconds, "{text}");
        }
    }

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
