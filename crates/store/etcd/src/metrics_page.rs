//! The store's metrics, under etcd's names.

use metrics::FamilyWriter;

use crate::Engine;
use crate::log::spare_bytes;
use crate::shared::Role;

pub(crate) fn one(out: &mut String, name: &str, kind: &str, help: &str, value: impl std::fmt::Display) {
    FamilyWriter::new(out, name, kind, help).sample(&[], value);
}

/// A metric without labels: name, kind, help, value.
type Row = (&'static str, &'static str, &'static str, u64);

impl Engine {
    /// The text of `/metrics`.
    pub fn metrics_text(&self) -> String {
        let mut out = String::with_capacity(16 << 10);
        let o = &mut out;
        for (name, kind, help, value) in self.server_rows().into_iter().chain(self.store_rows()) {
            one(o, name, kind, help, value);
        }
        let (syncs, commits) = self.durations();
        syncs.write(
            o,
            "etcd_disk_wal_fsync_duration_seconds",
            "Seconds spent syncing a batch of log entries to disk.",
        );
        commits.write(
            o,
            "etcd_disk_backend_commit_duration_seconds",
            "Seconds spent applying a batch of log entries.",
        );
        let m = self.metrics();
        m.defragmentations.write(o, "etcd_disk_backend_defrag_duration_seconds", "Defragmentations.");
        m.snapshots.write(
            o,
            "etcd_disk_backend_snapshot_duration_seconds",
            "Seconds spent sending a snapshot.",
        );
        m.hashes.write(o, "etcd_mvcc_hash_duration_seconds", "Seconds spent hashing the whole store.");
        m.revision_hashes.write(
            o,
            "etcd_mvcc_hash_rev_duration_seconds",
            "Seconds spent hashing the store up to a revision.",
        );
        m.write_calls(o);
        m.peers.families.render(o);
        process(o);
        out
    }

    fn server_rows(&self) -> Vec<Row> {
        let m = self.metrics();
        let index = self.applied_index();
        let leadership = self.lead();
        let led = !self.is_replicated() || leadership.leader != 0;
        vec![
            ("etcd_server_has_leader", "gauge", "1 if this member has a leader.", u64::from(led)),
            ("etcd_server_is_leader", "gauge", "1 if this member is the leader.", u64::from(self.leads())),
            (
                "etcd_server_is_learner",
                "gauge",
                "1 if this member is a learner.",
                u64::from(leadership.role == Role::Learner),
            ),
            ("etcd_server_learner_promote_successes", "counter", "Learners promoted to voting members.", 0),
            (
                "etcd_server_leader_changes_seen_total",
                "counter",
                "Leader changes since startup.",
                m.leader_changes.get().max(1),
            ),
            ("etcd_server_heartbeat_send_failures_total", "counter", "Heartbeats sent too late.", 0),
            ("etcd_server_proposals_committed_total", "gauge", "Committed log entries.", index),
            ("etcd_server_proposals_applied_total", "gauge", "Applied log entries.", index),
            ("etcd_server_proposals_pending", "gauge", "Pending proposals.", self.pending()),
            ("etcd_server_proposals_failed_total", "counter", "Failed proposals.", self.refused()),
            (
                "etcd_server_slow_apply_total",
                "counter",
                "Entries that took longer than 100 ms to apply.",
                self.slow(),
            ),
            (
                "etcd_server_slow_read_indexes_total",
                "counter",
                "Reads that waited too long for the leader.",
                0,
            ),
            ("etcd_server_read_indexes_failed_total", "counter", "Reads that the leader did not confirm.", 0),
            (
                "etcd_server_snapshot_apply_in_progress_total",
                "gauge",
                "1 while a snapshot is being applied.",
                0,
            ),
            ("etcd_server_health_success", "counter", "Health checks that passed.", m.healthy.get()),
            ("etcd_server_health_failures", "counter", "Health checks that failed.", m.unhealthy.get()),
            (
                "etcd_server_quota_backend_bytes",
                "gauge",
                "The storage quota in bytes, or without one the size at which the disk is full.",
                self.size_limit(),
            ),
            (
                "etcd_disk_wal_write_bytes_total",
                "gauge",
                "Bytes appended to the log since the start.",
                self.appended(),
            ),
            (
                "etcd_network_client_grpc_received_bytes_total",
                "counter",
                "Bytes of messages from clients.",
                m.received_bytes.get(),
            ),
            (
                "etcd_network_client_grpc_sent_bytes_total",
                "counter",
                "Bytes of messages to clients.",
                m.sent_bytes.get(),
            ),
            ("etcd_debugging_lease_granted_total", "counter", "Leases granted.", m.leases_granted.get()),
            (
                "etcd_debugging_lease_revoked_total",
                "counter",
                "Leases revoked by a client.",
                m.leases_revoked.get(),
            ),
            ("etcd_debugging_lease_renewed_total", "counter", "Leases renewed.", m.leases_renewed.get()),
            ("etcd_debugging_server_lease_expired_total", "counter", "Leases that expired.", self.expired()),
        ]
    }

    fn store_rows(&self) -> Vec<Row> {
        let m = self.metrics();
        let size = self.size();
        let (live, _) = self.statistics();
        let revision = |revision: storage::Revision| revision.try_into().unwrap_or_default();
        vec![
            ("etcd_mvcc_db_total_size_in_bytes", "gauge", "Size of all data files in bytes.", size.bytes),
            (
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "gauge",
                "Size of the live data in bytes.",
                size.bytes_in_use,
            ),
            ("etcd_mvcc_put_total", "counter", "Puts, outside of transactions.", m.puts.get()),
            ("etcd_mvcc_range_total", "counter", "Ranges, outside of transactions.", m.ranges.get()),
            ("etcd_mvcc_delete_total", "counter", "Deletes, outside of transactions.", m.deletes.get()),
            ("etcd_mvcc_txn_total", "counter", "Transactions.", m.txns.get()),
            ("etcd_debugging_mvcc_keys_total", "gauge", "Live keys.", live as u64),
            ("etcd_debugging_mvcc_watch_stream_total", "gauge", "Open watch streams.", m.watch_streams.get()),
            ("etcd_debugging_mvcc_watcher_total", "gauge", "Watchers on all streams.", m.watchers.get()),
            ("etcd_debugging_mvcc_events_total", "counter", "Events sent to watchers.", m.events_sent.get()),
            (
                "etcd_debugging_mvcc_current_revision",
                "gauge",
                "The newest revision.",
                revision(self.current_revision()),
            ),
            (
                "etcd_debugging_mvcc_compact_revision",
                "gauge",
                "The revision that was compacted last.",
                revision(self.compacted()),
            ),
        ]
    }

    /// The size up to which the store can grow. Alerts compare its size with this.
    fn size_limit(&self) -> u64 {
        match self.shared.options.quota_bytes {
            0 if self.is_full() => self.size().bytes,
            0 => self.shared.disk.space().map_or(u64::MAX, |space| self.size().bytes + spare_bytes(space)),
            quota => quota,
        }
    }
}

/// Process metrics, with the names that Prometheus' client uses.
fn process(o: &mut String) {
    metrics::Process::default().render(o);

    // etcd also has names of its own for these.
    let open = std::fs::read_dir("/proc/self/fd").map(Iterator::count).unwrap_or_default();
    let limit = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE)
        .map_or(0, |(soft, _)| soft);
    one(o, "os_fd_used", "gauge", "Open file descriptors.", open);
    one(o, "os_fd_limit", "gauge", "Limit on open file descriptors.", limit);
}
