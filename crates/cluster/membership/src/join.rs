//! Joins a new server: verifies the cluster against the token, then obtains its keys, its settings and store
//! membership.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use backoff::Backoff;
use data_dir::{Marker, Stage};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::discovery::{self, server_url};
use crate::flags;
use crate::life;
use crate::members::{Joined, Joining, PATH};
use crate::peer_port;
use crate::protocol;
use crate::token::{self, ServerToken};
use crate::{Config, ENCRYPTION_FLAG};

/// The cluster's encryption configuration among the keys.
const ENCRYPTION: &str = "encryption.yaml";
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
/// Longer than a server takes to answer a join, so that one that has fallen silent holds up no other for good.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Joins, retrying until success or a permanent failure. Returns the store's members, including this one.
pub async fn run(config: &Config) -> Result<Vec<(String, String)>> {
    let marker = Marker::read(&config.data_dir)?.unwrap_or_default();
    let servers = match marker.stage {
        Some(Stage::Rejoining { server }) => vec![server],
        _ => candidates(config, &marker.peers)?,
    };

    let tokens = tokens(config)?;
    let body = serde_json::to_value(joining(config))?;
    let mut delays = RETRY.delays();
    let (server, token, joined): (_, _, Joined) = loop {
        let why =
            match first_of(&servers, &tokens, |server, token| request(config, server, token, &body)).await {
                Ok(joined) => break joined,
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => error,
            };
        tracing::warn!("failed to join the cluster: {why:#}; trying again");
        tokio::time::sleep(delays.next_delay()).await;
    };

    if joined.initial.is_empty() != config.has_external_datastore {
        bail!("all servers need the same --datastore-endpoint, or none");
    }

    keep(config, server, token, &joined)?;
    (config.progress.step)(format!("joined {server}"));
    Ok(joined.initial)
}

/// A server that would admit this one, from `--server` and those `known`. Changes nothing.
pub async fn find_willing(config: &Config, known: &[String]) -> Result<String> {
    let servers = candidates(config, known)?;
    let tokens = tokens(config)?;
    let body = &json!({ "check": joining(config) });
    let asked = first_of(&servers, &tokens, |server, token| request::<Value>(config, server, token, body));
    Ok(asked.await?.0.to_owned())
}

/// Checks that `--server` would admit this machine, which has no store yet, and that it and the servers reach each
/// other's peer ports. Returns that server. Changes nothing, but pins a chosen token.
pub async fn check_new_server(config: &Config) -> Result<String> {
    let pinned = tokio::time::timeout(JOIN_TIMEOUT, token::pin_chosen(config)).await;
    pinned.context("the server does not answer")??;

    let address = (config.address, crate::PEER_PORT);
    let listener = match config.has_external_datastore {
        true => None,
        false => Some(tokio::net::TcpListener::bind(address).await.context("listen on the peer port")?),
    };
    let (servers, tokens) = (candidates(config, &[])?, tokens(config)?);
    let body = &json!({ "check": joining(config), "listens": listener.is_some() });
    let (server, _, peers): (_, _, Option<Vec<String>>) =
        first_of(&servers, &tokens, |server, token| request(config, server, token, body)).await?;

    for url in peers.unwrap_or_default() {
        if let Err(error) = peer_port::connect(&url).await {
            bail!(peer_port::describe_failure("this machine", &url, &error));
        }
    }
    Ok(server.to_owned())
}

/// Whether a request has failed because no server has answered it.
pub fn is_unanswered(error: &anyhow::Error) -> bool {
    !is_final(error) && !error.is::<Deferred>()
}

fn candidates(config: &Config, known: &[String]) -> Result<Vec<String>> {
    let mut servers = Vec::from_iter(config.server.as_deref().map(server_url).transpose()?);
    let given = servers.first().cloned();
    servers.extend(known.iter().filter(|url| given.as_ref() != Some(url)).cloned());
    Ok(servers)
}

/// The token of the flags and the one in the data directory: either may be from before a rotation or a restore.
fn tokens(config: &Config) -> Result<Vec<ServerToken>> {
    let has_flag = config.token.is_some() || config.token_file.is_some();
    let kept = std::fs::read_to_string(token::file(&config.data_dir)).ok().filter(|_| has_flag);
    let kept = kept.and_then(|text| ServerToken::parse(&text).ok());
    match (token::given(config), kept) {
        (Err(error), Some(kept)) => {
            tracing::warn!(
                "failed to read the configured token: {error:#}; using the token in the data directory"
            );
            Ok(vec![kept])
        }
        (given, kept) => Ok([given?].into_iter().chain(kept).collect()),
    }
}

/// The first server and token that get an answer without an error, or else the most telling error.
async fn first_of<'a, T, F>(
    servers: &'a [String],
    tokens: &'a [ServerToken],
    ask: impl Fn(&'a str, &'a ServerToken) -> F,
) -> Result<(&'a str, &'a ServerToken, T)>
where
    F: Future<Output = Result<T>>,
{
    let mut errors = Vec::new();
    for server in servers {
        for token in tokens {
            let answer = tokio::time::timeout(JOIN_TIMEOUT, ask(server, token)).await;
            match answer.with_context(|| format!("{server} does not answer")).and_then(|answer| answer) {
                Ok(answer) => return Ok((server, token, answer)),
                Err(error) => errors.push(error),
            }
            // Another token helps only against a refusal.
            if !errors.last().is_some_and(is_final) {
                break;
            }
        }
    }

    let error = errors.into_iter().min_by_key(|error| (!error.is::<Deferred>(), !is_final(error)));
    Err(error.unwrap_or_else(|| Refused("no other server is known: name one with --server".into()).into()))
}

fn joining(config: &Config) -> Joining {
    let settings = config.shared_flags.clone();
    let disabled = settings.get("disable").map(String::as_str).unwrap_or_default();
    let disable = disabled.split_terminator(',').map(String::from).collect();
    let inherits = config.inherits.iter().cloned().collect();
    let marker = life::marker_to_rejoin(&config.data_dir).unwrap_or_default();

    Joining {
        name: config.name.clone(),
        url: config.peer_url(),
        disable,
        settings,
        inherits,
        protections: Some(config.protections.offer.clone()),
        returns: life::has_had_others(&marker),
    }
}

/// Whether the error is permanent.
fn is_final(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause.is::<Refused>()
            || matches!(cause.downcast_ref(), Some(kube::Error::Api(status)) if (400..500).contains(&status.code) && status.code != 429)
    })
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refused(String);

/// The cluster cannot take a new member at present.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Deferred(String);

async fn request<T: DeserializeOwned>(
    config: &Config,
    server: &str,
    token: &ServerToken,
    body: &Value,
) -> Result<T> {
    let authorities = discovery::presented(server).await?;
    check_same_cluster(config, &authorities)?;
    if !token.is_for(&authorities) {
        bail!(Refused(format!(
            "{server} does not match the token's CA hash. If the cluster's CA was replaced after you got the token, take \
             the new token from the file server-token in a server's data directory. Otherwise --server points to another \
             cluster, or somebody impersonates the server"
        )));
    }

    let client = discovery::pinned_client(server, &authorities, &token.pin, &token.password)?;
    let body = serde_json::to_vec(&protocol::stating_version(body.clone()))?;
    let request =
        http::Request::post(PATH).header(http::header::CONTENT_TYPE, "application/json").body(body)?;
    match client.request(request).await {
        Err(kube::Error::Api(status)) if status.code == 401 => {
            bail!(Refused(format!(
                "{server} does not know the token. The server token is in the file server-token of its data directory"
            )))
        }
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 405) => bail!(Refused(format!(
            "{server} is a single-server cluster. Restart it with --cluster-init to let others join"
        ))),
        Err(kube::Error::Api(status)) if matches!(status.code, 400 | 409) => bail!(Refused(status.message)),
        Err(kube::Error::Api(status)) if status.code == 503 => bail!(Deferred(status.message)),
        joined => joined.with_context(|| format!("request membership from {server}")),
    }
}

/// Fails if the data directory has keys, and no certificate in common with `authorities`. A server that has had others
/// beside it may have missed the replacement of all of them.
fn check_same_cluster(config: &Config, authorities: &str) -> Result<()> {
    const END: &str = "-----END CERTIFICATE-----";
    if life::has_had_others(&life::marker_to_rejoin(&config.data_dir)?) {
        return Ok(());
    }
    let own = std::fs::read_to_string(config.pki_dir().join("ca.crt")).unwrap_or_default();
    let mut certificates = own.split(END).map(str::trim).filter(|pem| !pem.is_empty()).peekable();
    if certificates.peek().is_some() && !certificates.any(|pem| authorities.contains(pem)) {
        let directory = config.data_dir.display();
        bail!(Refused(format!("{directory} has the keys of another cluster. Choose another --data-dir")));
    }
    Ok(())
}

/// Persists the cluster's shared state, from which the next start resumes.
fn keep(config: &Config, server: &str, token: &ServerToken, joined: &Joined) -> Result<()> {
    let directory = config.pki_dir();
    let authority = |text: Option<&String>| text.cloned().unwrap_or_default();
    let mut settings = joined.settings.clone();
    let mut fixed = settings.clone();
    fixed.retain(|flag, _| flag != flags::INHERITED && !config.inherits.contains(flag));
    data_dir::claim(&config.data_dir, &fixed)?;

    settings.insert(life::JOINED.into(), server.to_owned());
    let path = directory.join(ENCRYPTION);
    let has_own_file = config.encryption_provider_config.as_ref().is_some_and(|own| *own != path);
    let encryption = joined.encryption.as_ref().filter(|_| !has_own_file);
    let mut incoming = joined.files.clone();
    incoming.extend(encryption.map(|text| (ENCRYPTION.to_owned(), text.clone())));
    let aside = data_dir::unused_name(&config.data_dir, data_dir::BEFORE_REJOIN);
    // Before the store moves, so that no interruption parts it from the keys of its secrets.
    copy_keys(&config.data_dir, &aside, &incoming)?;
    if let Some(encryption) = encryption {
        // The marker names no file that is missing. An old one is replaced once its store has moved.
        if !path.exists() {
            pki::make_directory(&directory)?;
            pki::write_private(&path, encryption)?;
        }
        settings.insert(ENCRYPTION_FLAG.into(), path.to_string_lossy().into_owned());
    }

    let own = config.peer_url();
    let others =
        joined.initial.iter().filter(|(_, url)| *url != own).filter_map(|(_, url)| config.api_url(url));
    life::admitted(&config.data_dir, aside, |marker| {
        if joined.encryption.is_none() && joined.files.contains_key(pki::SECRETS_ENCRYPTION) {
            // The cluster has changed to a managed key, or gone back to one.
            marker.flags.remove(ENCRYPTION_FLAG);
        }
        marker.flags.extend(settings);
        // An empty value stands for a flag that the cluster has not set.
        marker.flags.retain(|_, value| !value.is_empty());
        marker.peers = others.collect();
        marker.version = Some(config.version.clone());
    })?;

    if let Some(encryption) = encryption {
        pki::write_private(&path, encryption)?;
    }

    pki::adopt(&directory, &joined.files)?;
    token.write(&config.data_dir, &authority(joined.files.get("ca.crt")))?;
    if joined.initial.is_empty() { life::settled(&config.data_dir) } else { Ok(()) }
}

/// Copies the keys to the entry `aside` if there is an old store, whose secrets they decrypt, or if one that cannot be
/// made again is about to change.
fn copy_keys(data_dir: &Path, aside: &str, incoming: &BTreeMap<String, String>) -> Result<()> {
    let directory = data_dir.join("pki");
    let changes = |name: &str| {
        std::fs::read(directory.join(name))
            .is_ok_and(|own| incoming.get(name).is_none_or(|new| new.as_bytes() != own))
    };

    let is_needed = life::has_store(data_dir)
        || ["ca.key", pki::SECRETS_ENCRYPTION].into_iter().any(changes)
        || (incoming.contains_key(ENCRYPTION) && changes(ENCRYPTION));
    if !is_needed || !directory.is_dir() {
        return Ok(());
    }

    let kept = data_dir.join(aside).join("pki");
    pki::make_directory(&kept)?;
    for file in std::fs::read_dir(&directory)?.flatten().filter(|entry| entry.path().is_file()) {
        let copy = kept.join(file.file_name());
        std::fs::copy(file.path(), &copy)
            .with_context(|| format!("keep a copy of {}", file.path().display()))?;
        data_dir::sync(&copy)?;
    }
    data_dir::sync(&kept)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::join_token::pinned_credential;

    /// Keeps what a cluster with this server's CA and that encryption configuration answers.
    fn join(data: &Path, encryption: &str) -> Result<()> {
        let config = Config::for_test(data);
        let files = pki::shared(&config.pki_dir())?;
        let token = ServerToken::parse(&pinned_credential(&files["ca.crt"], "server:password"))?;
        let initial = vec![("b".to_owned(), "https://192.0.2.2:2380".to_owned())];
        let joined =
            Joined { files, settings: BTreeMap::new(), encryption: Some(encryption.into()), initial };
        keep(&config, "https://192.0.2.1:6443", &token, &joined)
    }

    /// The encryption configurations that were set aside, and whether a store is beside each.
    fn set_aside(data: &Path) -> Vec<(String, bool)> {
        let entries = std::fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
        let read = |entry: &Path| std::fs::read_to_string(entry.join("pki").join(ENCRYPTION)).ok();
        entries.filter_map(|entry| Some((read(&entry)?, entry.join("etcd/log").exists()))).collect()
    }

    #[test]
    fn a_join_loses_no_encryption_configuration() {
        for (has_store, incoming, is_kept) in
            [(true, "old", true), (true, "new", true), (false, "new", true), (false, "old", false)]
        {
            let directory = tempfile::tempdir().unwrap();
            let data = directory.path();
            join(data, "old").unwrap();
            if has_store {
                std::fs::create_dir(data.join(life::STORE)).unwrap();
                std::fs::write(data.join("etcd/log"), "secrets").unwrap();
            }
            join(data, incoming).unwrap();
            assert_eq!(set_aside(data), Vec::from_iter(is_kept.then(|| ("old".to_owned(), has_store))));
            assert_eq!(std::fs::read_to_string(data.join("pki").join(ENCRYPTION)).unwrap(), incoming);
        }
    }

    #[test]
    fn a_rejoin_that_is_interrupted_while_the_store_moves_leaves_it_with_its_keys() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        join(data, "old").unwrap();
        let held = life::lock_store(data).unwrap();
        std::fs::write(data.join("etcd/log"), "secrets").unwrap();
        join(data, "new").unwrap_err();
        drop(held);
        life::resume(data).unwrap();
        join(data, "new").unwrap();
        assert!(set_aside(data).contains(&("old".to_owned(), true)), "{:?}", set_aside(data));
    }
}
