//! This server's member of the replicated store: opening it, becoming a voter, and resetting the cluster to it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use data_dir::{Marker, Stage};
use etcd::cluster::members::{Record, is_majority};
use etcd::cluster::{QuorumAlive, WeakEngine};
use etcd::rpc::Member;
use etcd::server::{Peering, Prepared, Tls};
use pki::{Pki, keyring};
use tokio_util::sync::CancellationToken;

use crate::{Config, PEER_PORT, about, life};

/// A failed leader is replaced after one to two election timeouts, so writes resume within a second. The store
/// lengthens the timeout between distant servers.
const HEARTBEAT: Duration = Duration::from_millis(50);
const ELECTION: Duration = Duration::from_millis(400);
/// How often the servers' data is compared.
const COMPARE_EVERY: Duration = Duration::from_secs(3600);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a server that has moved waits for the others, only to choose its advice.
const ANSWERS_WITHIN: Duration = Duration::from_secs(5);
/// How soon a change of the members reaches the marker.
const REMEMBER_EVERY: Duration = Duration::from_secs(1);

/// How `isopod server delete` knows a member: one that has never started has no name.
pub(crate) fn label(record: &Record) -> String {
    if record.started() { record.name.clone() } else { record.peer_urls.join(",") }
}

/// Opens this server's member of the replicated store. If it is joining, `initial` lists all members.
pub async fn open(config: &Config, pki: &Pki, initial: Vec<(String, String)>) -> Result<Prepared> {
    prepare(config, pki, initial, false).await
}

/// With `force_new`, the member drops all others from the store.
async fn prepare(
    config: &Config,
    pki: &Pki,
    initial: Vec<(String, String)>,
    force_new: bool,
) -> Result<Prepared> {
    pki.store_peer(&config.name, config.address)?;

    let url = config.peer_url();
    let store = etcd::server::Config {
        name: config.name.clone(),
        sync: config.durable_writes,
        // A new store gets new IDs: servers of the cluster that it was restored from have the same keys.
        token: rand::random::<u128>().to_string(),
        peer_urls: vec![url.clone()],
        ..etcd::server::Config::alone(config.data_dir.join("etcd"))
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
        force_new,
        history_events_max: etcd::Options::default().history_events_max,
        // Their renewals are nearly all that an idle cluster writes.
        patient_prefix: Some("/registry/leases/"),
        ..Peering::default()
    };

    let prepared = etcd::server::prepare_member(store, peering).await?;
    let config = config.clone();
    let about = move || serde_json::to_value(about::About::this_server(&config)).unwrap_or_default();
    prepared.member().engine.describe(about);
    Ok(prepared)
}

pub fn check_resettable(data_dir: &std::path::Path) -> Result<()> {
    ensure!(
        life::is_member(data_dir),
        "--cluster-reset: {} does not belong to a multi-server cluster",
        data_dir.display()
    );
    Ok(())
}

/// Makes this the cluster's only server, unless the others still answer. Returns the store's revision.
pub async fn reset(config: &Config) -> Result<i64> {
    check_resettable(&config.data_dir)?;

    let prepared = match prepare(config, &Pki::open(&config.pki_dir())?, Vec::new(), true).await {
        Err(error) if error.is::<QuorumAlive>() => bail!(
            "--cluster-reset: {error}. Nothing was changed. Start this server without --cluster-reset, or run isopod server \
             rejoin. To go on with its state alone, stop the others first"
        ),
        prepared => prepared.context("--cluster-reset")?,
    };

    let member = prepared.member();
    let shutdown = CancellationToken::new();
    let work = tokio::spawn(prepared.run(shutdown.clone()));
    member.engine.linearize().await.context("become the store's leader")?;
    let revision = member.engine.current_revision();
    let left = member.engine.members().len();
    drop(member);
    shutdown.cancel();
    work.await??;
    ensure!(left == 1, "the store still has {left} members");
    life::was_reset(&config.data_dir)?;
    Ok(revision)
}

/// Waits until this member is a voter of a cluster with a quorum. Fails if it cannot work with the others.
/// `first` runs once there is a quorum, before this server writes to the store.
pub async fn take_seat(
    config: &Config,
    member: &Member,
    first: impl Future<Output = Result<()>>,
) -> Result<()> {
    let engine = &member.engine;
    let id = member.header.member_id;
    let url = config.peer_url();
    if engine.was_removed(id) {
        return Err(life::removed(&config.data_dir));
    }

    let own = || engine.members().into_iter().find(|record| record.id == id);
    let is_alone = engine.members().len() == 1;
    let moved_from = own().map(|record| record.peer_urls).filter(|urls| !urls.contains(&url));
    if let Some(old) = moved_from.as_ref().filter(|_| !is_alone) {
        let advice = advice_after_move(&engine.members(), id, &await_answers(member).await);
        bail!("this server is at {url} now, but the others know it at {}. {advice}", old.join(","));
    }

    let marker = Marker::read(&config.data_dir)?.unwrap_or_default();
    await_quorum(&marker, member).await?;
    life::check_not_left_alone(&marker, engine.members().len())?;
    first.await?;
    if moved_from.is_some() {
        let request = etcd::api::MemberUpdateRequest { id, peer_urls: vec![url] };
        member.member_update(request).await.context("record this server's address")?;
    }

    if let Some(server) = config.server.as_ref().filter(|_| is_alone) {
        tracing::warn!(
            server,
            "--server is ignored, because this server already has its own datastore. To replace that datastore and \
             join the other cluster, run: isopod server rejoin"
        );
    }

    while own().is_none_or(|record| record.learner) {
        if let Err(status) = member.member_promote(id).await {
            tracing::debug!(why = status.message(), "this server is not a voting member yet");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    if engine.is_replicated() {
        (config.progress.step)("the store has caught up with the other servers".into());
    }

    remember_peers(config, &engine.members(), id)?;
    life::settled(&config.data_dir)
}

/// The other members that answer soon. Just after the start, the connections to them are not open yet.
async fn await_answers(member: &Member) -> Vec<u64> {
    let mut answering = Vec::new();
    let asking = async {
        while answering.len() + 1 < member.engine.members().len() {
            tokio::time::sleep(RETRY_INTERVAL).await;
            answering = member.engine.answering().await;
        }
    };
    let _ = tokio::time::timeout(ANSWERS_WITHIN, asking).await;
    answering
}

/// What to do with the member `own`, whose address has changed. A rejoin needs a quorum of the others.
fn advice_after_move(members: &[Record], own: u64, answering: &[u64]) -> String {
    if is_majority(members, |id| id != own && answering.contains(&id)) {
        return "Give it its old address, or run isopod server rejoin".into();
    }

    let silent = members.iter().filter(|record| record.id != own && !answering.contains(&record.id));
    let silent = silent.map(label).collect::<Vec<_>>().join(", ");
    if silent.is_empty() {
        return "The others have no quorum without it. Give it its old address, or run isopod down, isopod server \
                --cluster-reset and isopod up on another server, and then isopod server rejoin here"
            .into();
    }
    format!(
        "There is no answer from {silent}. If only this server has moved, start the others, and run isopod server rejoin. {}",
        life::NEW_NETWORK
    )
}

/// Fails if waiting cannot help.
async fn await_quorum(marker: &Marker, member: &Member) -> Result<()> {
    let engine = &member.engine;
    let mut last_warning = String::new();
    while engine.linearize().await.is_err() {
        let members = engine.members();
        let own = member.header.member_id;
        ensure!(
            marker.stage != Some(Stage::Member) || members.iter().any(|record| record.id == own),
            "this server is not among the members that its store names: it was removed, or the store is damaged. {}",
            life::REJOIN
        );
        let strangers = match member.replication.get() {
            Some(replication) => replication.strangers().await,
            None => Vec::new(),
        };
        ensure!(
            strangers.is_empty()
                || is_majority(&members, |id| strangers.iter().all(|record| record.id != id)),
            "another cluster answers in the place of {}: it was restored from a snapshot, or this server's store is \
             damaged. {}",
            strangers.iter().map(label).collect::<Vec<_>>().join(", "),
            life::REJOIN
        );
        // A member that was removed is told so when it asks.
        let answering = engine.answering().await;
        let is_silent =
            |record: &&Record| record.id != member.header.member_id && !answering.contains(&record.id);
        let silent: Vec<String> = engine.members().iter().filter(is_silent).map(label).collect();
        let why = if silent.is_empty() {
            format!(
                "the other servers cannot reach this server: open port {PEER_PORT}/tcp between all servers"
            )
        } else {
            format!(
                "waiting for a quorum: no answer from {} on port {PEER_PORT}. Check the servers' clocks. If the cluster was \
                 restored, run isopod server rejoin. If those servers are permanently lost or have new addresses, run \
                 isopod server --cluster-reset on one server only",
                silent.join(", ")
            )
        };
        if why != last_warning {
            tracing::warn!("{why}");
            last_warning = why;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

pub(crate) fn remember_peers(config: &Config, members: &[Record], own: u64) -> Result<()> {
    let urls = members.iter().filter(|record| record.id != own).flat_map(|record| &record.peer_urls);
    Marker::update(&config.data_dir, |marker| {
        marker.peers = urls.filter_map(|url| config.api_url(url)).collect()
    })
}

/// Keeps the marker's list of the other servers current, for as long as the store is open.
pub async fn follow_members(config: Config, engine: WeakEngine, own: u64) {
    let mut seen = None;
    loop {
        tokio::time::sleep(REMEMBER_EVERY).await;
        let Some(engine) = engine.upgrade() else { return };
        let version = Some(engine.meta_version_now());
        if std::mem::replace(&mut seen, version) != version
            && let Err(error) = remember_peers(&config, &engine.members(), own)
        {
            tracing::warn!(data_dir = %config.data_dir.display(), "failed to save the list of servers in the data directory: {error:#}");
        }
    }
}

/// The store's members, for the keyring.
pub fn keyring_members(own: Arc<Member>) -> keyring::Members {
    let describe = |Record { id, name, peer_urls, .. }| keyring::Member { id, name, peer_urls };
    keyring::Members {
        own_id: own.header.member_id,
        list: Box::new(move || own.engine.members().into_iter().map(describe).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_has_moved_is_told_to_rejoin_only_if_the_others_can_admit_it() {
        let members = [1, 2, 3].map(|id| Record { id, name: format!("s{id}"), ..Record::default() });

        assert!(!advice_after_move(&members, 1, &[2, 3]).contains("--cluster-reset"));
        assert!(advice_after_move(&members, 1, &[]).contains(life::NEW_NETWORK));
        assert!(advice_after_move(&members, 1, &[2]).contains("no answer from s3."));
        assert!(advice_after_move(&members[..2], 1, &[2]).contains("no quorum without it"));
    }
}
