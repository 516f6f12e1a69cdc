//! Several servers: each runs a control plane of its own and a member of one replicated store.
//!
//! The first server starts with `--cluster-init`. Each further one ([`join`]) authenticates with a token, obtains the
//! cluster's keys and store membership from a running server ([`members`]), and is an equal peer from then on.

pub mod command;
pub mod join;
pub mod members;
pub mod token;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use etcd::rpc::Member;
use etcd::server::{Config, Peering, Prepared, Tls};
use tokio_util::sync::CancellationToken;

use crate::output::print_line;
use crate::pki::Pki;
use crate::settings::ServerFlags;

/// The store's peer port.
pub const PEER_PORT: u16 = 2380;

/// A failed leader is replaced after one to two election timeouts, so writes resume within a second.
const HEARTBEAT: Duration = Duration::from_millis(50);
const ELECTION: Duration = Duration::from_millis(400);
/// How often the servers' data is compared.
const COMPARE_EVERY: Duration = Duration::from_secs(3600);
const PROMOTE_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// The version prefix of a store that has been replicated.
const REPLICATED: &str = "3 ";

/// The peer URL of the server at `address`.
pub fn peer_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, PEER_PORT))
}

/// The version of the store in a data directory, if there is one.
fn store_version(data_dir: &Path) -> Option<String> {
    std::fs::read_to_string(data_dir.join("etcd/VERSION")).ok().filter(|version| !version.is_empty())
}

/// Whether the store has been replicated, and must therefore be opened as a member.
pub fn is_member(data_dir: &Path) -> bool {
    store_version(data_dir).is_some_and(|version| version.starts_with(REPLICATED))
}

/// Opens this server's member of the replicated store. If it is joining, `initial` lists all members.
pub async fn open(flags: &ServerFlags, pki: &Pki, initial: Vec<(String, String)>) -> Result<Prepared> {
    let address = flags.node_ip()?;
    let name = flags.node_name()?;
    pki.store_peer(&name, address)?;
    let url = peer_url(address);
    let config = Config {
        name,
        sync: flags.durable_writes,
        peer_urls: vec![url.clone()],
        ..Config::alone(flags.data_dir.join("etcd"))
    };
    let tls = Tls {
        certificate: pki.path("etcd-peer.crt"),
        key: pki.path("etcd-peer.key"),
        client_ca: Some(pki.path("etcd-ca.crt")),
    };
    let peering = Peering {
        listen_urls: vec![url],
        listen_always: true,
        tls: Some(tls),
        joining: !initial.is_empty(),
        initial,
        heartbeat: HEARTBEAT,
        election: ELECTION,
        compare: COMPARE_EVERY,
        force_new: flags.cluster_reset,
        history_events_max: etcd::Options::default().history_events_max,
        ..Peering::default()
    };
    etcd::server::prepare_member(config, peering).await.context("open the store")
}

/// Resets the cluster to this single member. The other servers must never start again with their old data.
pub async fn reset(flags: &ServerFlags) -> Result<()> {
    ensure!(
        is_member(&flags.data_dir),
        "--cluster-reset: {} does not belong to a multi-server cluster",
        flags.data_dir.display()
    );
    let prepared = open(flags, &Pki::open(&flags.pki_dir())?, Vec::new()).await?;
    let (member, shutdown) = (prepared.member(), CancellationToken::new());
    let work = tokio::spawn(prepared.run(shutdown.clone()));
    member.engine.linearize().await.context("become the store's leader")?;
    let (revision, left) = (member.engine.current_revision(), member.engine.members().len());
    drop(member);
    shutdown.cancel();
    work.await??;
    ensure!(left == 1, "the store still has {left} members");
    print_line!(
        "this server is the only one now, at revision {revision}. Start it without --cluster-reset, then let others join"
    );
    Ok(())
}

/// Waits until this member is a voter. A learner is promoted once it has caught up.
pub async fn promoted(member: &Arc<Member>) {
    let id = member.header.member_id;
    let learns = || member.engine.members().iter().any(|record| record.id == id && record.learner);
    // A new member does not know its own record before it has heard from the others.
    while member.engine.is_replicated() && (member.engine.members().is_empty() || learns()) {
        if let Err(status) = member.member_promote(id).await {
            tracing::debug!(why = status.message(), "this server is not a voting member yet");
            tokio::time::sleep(PROMOTE_AGAIN_AFTER).await;
        }
    }
}
