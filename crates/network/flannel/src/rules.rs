//! Keeps this node's firewall rules in place: our own tables, the ones the plugins fill, and the accept rules in other
//! programs' chains.

use std::io;
use std::time::Duration;

use cni::nft;
use cni::{HOSTPORT_TABLE, MASQUERADE_TABLE};
use ipnet::IpNet;
use netwatch::Changes;
use nftables::{Driver, Watch};

use crate::{host_firewall, masquerade, probe_answers};

/// Debounce delay: a firewall reload changes many tables in a row.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// The last snapshot of the plugins' per-pod rules, which cannot be restored from anywhere else.
struct Published {
    family: &'static str,
    table: &'static str,
    content: Option<String>,
}

pub struct Rules {
    cluster: Vec<IpNet>,
    masquerade: bool,
    leases: Vec<IpNet>,
    published: Vec<Published>,
    /// Of the masquerading rules.
    driver: Driver,
    /// Why the masquerading rules are not in place.
    pub failure: Option<String>,
    probe_driver: Driver,
    answers_probes: bool,
    is_due: bool,
    /// For the tables that the plugins and other programs write.
    watch: Watch,
    changes: Vec<Changes>,
}

impl Rules {
    pub fn new(cluster: Vec<IpNet>, masquerade: bool) -> Rules {
        let watch = Watch::open();
        let tables = [HOSTPORT_TABLE, MASQUERADE_TABLE].into_iter();
        let published = tables.flat_map(|table| {
            ["ip", "ip6"].map(|family| Published {
                family,
                table,
                content: nft::text(family, table).ok().flatten(),
            })
        });
        Rules {
            cluster,
            masquerade,
            leases: vec![],
            published: published.collect(),
            driver: Driver::new(masquerade::TABLE, "of the pod network"),
            failure: None,
            probe_driver: Driver::new(probe_answers::TABLE, "that answer probes"),
            answers_probes: false,
            is_due: false,
            watch,
            changes: vec![],
        }
    }

    /// Applies what the pods of a node with these leases need.
    pub async fn apply(&mut self, leases: &[IpNet]) -> io::Result<()> {
        self.leases = leases.to_vec();
        for lease in leases.iter().filter(|_| self.masquerade) {
            self.driver.invalidate(masquerade::family(lease));
        }
        self.masquerade().await?;
        self.accept().await;
        Ok(())
    }

    /// Makes the node answer probes, which invites other nodes' traffic.
    pub async fn start_answering_probes(&mut self) {
        for lease in &self.leases {
            self.probe_driver.invalidate(masquerade::family(lease));
        }
        self.answers_probes = true;
        self.answer_probes().await;
    }

    /// Whether the rules that answer other nodes' probes are in place.
    pub fn answers_probes(&self) -> bool {
        self.answers_probes
    }

    /// Pods do not need these rules, so a kernel that rejects them still gets its pod network.
    async fn answer_probes(&mut self) {
        let is_new_failure = std::mem::replace(&mut self.answers_probes, true);
        for lease in &self.leases {
            let script = || vec![probe_answers::script(*lease)];
            if let Err(error) = self.probe_driver.sync(masquerade::family(lease), "", script).await {
                if is_new_failure {
                    tracing::warn!(%error, "failed to apply the nftables rules that answer probes; will retry");
                }
                self.answers_probes = false;
            }
        }
    }

    async fn masquerade(&mut self) -> io::Result<()> {
        if !self.masquerade {
            return Ok(());
        }

        let mut outcome = Ok(());
        for lease in &self.leases {
            let family = masquerade::family(lease);
            if let Some(cluster) = self.cluster.iter().find(|cluster| masquerade::family(cluster) == family) {
                let synced =
                    self.driver.sync(family, "", || vec![masquerade::script(*cluster, *lease)]).await;
                outcome = outcome.and(synced.map(drop));
            }
        }
        self.failure = outcome.as_ref().err().map(ToString::to_string);
        outcome
    }

    /// Idempotent, so the events from its own changes trigger only one more check.
    async fn accept(&self) {
        let cluster = self.cluster.clone();
        if let Err(error) = blocking(move || host_firewall::apply(&cluster)).await {
            tracing::warn!(
                %error,
                "failed to add accept rules to the host's firewall, which may block pod traffic"
            );
        }
    }

    /// Remembers changes that matter here; kube-proxy's tables change with every service.
    fn record_changes(&mut self, changes: Changes) {
        let tables = [HOSTPORT_TABLE, MASQUERADE_TABLE];
        if changes.touch_others(host_firewall::is_ours) || tables.iter().any(|t| changes.touch(t)) {
            self.changes.push(changes);
        }
    }

    /// Waits until [`Rules::restore`] may have something to do. Safe to cancel.
    pub async fn changed(&mut self) {
        while self.changes.is_empty() && !self.is_due {
            tokio::select! {
                changes = self.watch.changed() => self.record_changes(changes),
                () = self.driver.due() => self.is_due = true,
                () = self.probe_driver.due() => self.is_due = true,
            }
        }
    }

    pub async fn restore(&mut self) {
        if std::mem::take(&mut self.is_due) {
            if let Err(error) = self.masquerade().await {
                tracing::error!(%error, "failed to restore the nftables rules of the pod network; will retry");
            }
            self.answer_probes().await;
        }
        if self.changes.is_empty() {
            return;
        }
        tokio::time::sleep(DEBOUNCE).await;
        let mut changes = std::mem::take(&mut self.changes);
        changes.push(self.watch.pending());
        for Published { family, table, content } in &mut self.published {
            if !changes.iter().any(|c| c.damaged(family, table)) {
                continue;
            }
            let (f, t, last) = (*family, *table, content.take());
            *content = blocking(move || match (nft::text(f, t)?, last) {
                (None, Some(last)) => {
                    tracing::warn!(
                        table = t,
                        "another program removed the rules for host ports; restoring them"
                    );
                    nft::apply(&last).map(|()| Some(last))
                }
                (now, _) => Ok(now),
            })
            .await
            .inspect_err(|error| tracing::warn!(table = *table, %error, "failed to restore the nftables rules for pods; hostPorts may be unreachable"))
            .unwrap_or_default();
        }
        if !self.leases.is_empty() {
            self.accept().await;
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    erased::spawn_blocking(work).await.map_err(io::Error::other)?
}
