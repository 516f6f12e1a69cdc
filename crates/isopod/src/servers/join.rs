//! Joins a new server: verifies the cluster against the token, then obtains its keys, its settings and store
//! membership.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::members::{Joined, Joining, PATH, disabled};
use super::token::{self, ServerToken};
use super::{peer_url, store_version};
use crate::agent::{discovery, server_url};
use crate::data_dir::{self, Marker};
use crate::settings::ServerFlags;
use crate::{pki, progress};

const RETRY_FIRST: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Whether this server has yet to join the cluster at `--server`.
pub fn is_due(flags: &ServerFlags) -> Result<bool> {
    if flags.server.is_none() || super::is_member(&flags.data_dir) {
        return Ok(false);
    }
    let marker = Marker::read(&flags.data_dir)?.unwrap_or_default();
    if !flags.datastore_endpoint.is_empty() {
        return Ok(!marker.flags.contains_key(JOINED));
    }
    if marker.flags.contains_key(JOINED) || store_version(&flags.data_dir).is_none() {
        return Ok(true);
    }
    if marker.flags.contains_key("cluster-init") {
        // The first server, with the same flags as the others.
        return Ok(false);
    }
    bail!(
        "--server: {} already contains a cluster. Delete it with isopod down --purge, or choose another --data-dir",
        flags.data_dir.display()
    )
}

/// Stored in the data directory, so that a later start can resume an interrupted join.
const JOINED: &str = "server";

/// Joins, retrying until success or a permanent failure. Returns the store's members, including this one.
pub async fn run(flags: &ServerFlags) -> Result<Vec<(String, String)>> {
    let server = server_url(flags.server.as_deref().unwrap_or_default())?;
    let token = token::given(flags)?;
    let mut pause = RETRY_FIRST;
    let joined = loop {
        let why = match request(flags, &server, &token).await {
            Ok(joined) => break joined,
            Err(error) if is_final(&error) => return Err(error),
            Err(error) => error,
        };
        tracing::warn!(server, "cannot join yet: {why:#}; trying again");
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
    };
    if joined.initial.is_empty() == flags.datastore_endpoint.is_empty() {
        bail!("all servers need the same --datastore-endpoint, or none");
    }
    keep(flags, &server, &token, &joined)?;
    progress::step(format!("joined {server}"));
    Ok(joined.initial)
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

async fn request(flags: &ServerFlags, server: &str, token: &ServerToken) -> Result<Joined> {
    let authorities = discovery::presented(server).await?;
    if !token.is_for(&authorities) {
        bail!(Refused(format!(
            "{server} does not match the token's CA hash: either --server points to another cluster, or somebody impersonates \
             the server"
        )));
    }
    let authorities = discovery::vouched(server, token.pin.select(&authorities)).await?;
    let client = discovery::client(server, &authorities, &token.password, "isopod-server")?;
    let joining =
        Joining { name: flags.node_name()?, url: peer_url(flags.node_ip()?), disable: disabled(flags) };
    let body = serde_json::to_vec(&joining)?;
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
        joined => joined.with_context(|| format!("request membership from {server}")),
    }
}

/// Persists the cluster's shared state, from which the next start resumes.
fn keep(flags: &ServerFlags, server: &str, token: &ServerToken, joined: &Joined) -> Result<()> {
    let directory = flags.pki_dir();
    let authority = |text: Option<&String>| text.cloned().unwrap_or_default();
    let there = std::fs::read_to_string(directory.join("ca.crt")).unwrap_or_default();
    if !there.is_empty() && there != authority(joined.files.get("ca.crt")) {
        bail!(
            "{} has the keys of another cluster. Delete it with isopod down --purge, or choose another --data-dir",
            flags.data_dir.display()
        );
    }
    let mut settings: BTreeMap<String, String> = joined.settings.clone();
    settings.insert(JOINED.into(), server.to_owned());
    if let (Some(encryption), None) = (&joined.encryption, &flags.encryption.encryption_provider_config) {
        pki::make_directory(&directory)?;
        let path = directory.join("encryption.yaml");
        pki::write_private(&path, encryption)?;
        settings.insert("encryption-provider-config".into(), path.to_string_lossy().into_owned());
    }
    data_dir::claim(&flags.data_dir, &settings)?;
    pki::adopt(&directory, &joined.files)?;
    token.write(&flags.data_dir, &authority(joined.files.get("ca.crt")))
}

/// Records that this server has a store member, which later starts reuse.
pub fn is_done(data_dir: &Path) -> Result<()> {
    data_dir::claim(data_dir, &BTreeMap::from([("cluster-init".to_owned(), "true".to_owned())]))
}
