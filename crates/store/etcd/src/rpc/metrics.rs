//! The member's metrics, served at `/metrics` under etcd's names.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use metrics::FamilyWriter;
use parking_lot::Mutex;
use tonic::Code;

use super::{CLUSTER_VERSION, Member, VERSION};
use crate::durations::Durations;

#[derive(Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }
    pub fn sub(&self, n: u64) {
        self.0.fetch_sub(n, Ordering::Relaxed);
    }
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
pub struct Metrics {
    pub puts: Counter,
    pub ranges: Counter,
    pub deletes: Counter,
    pub txns: Counter,
    pub leases_granted: Counter,
    pub leases_revoked: Counter,
    pub leases_renewed: Counter,
    pub watchers: Counter,
    pub watch_streams: Counter,
    pub events_sent: Counter,
    pub received_bytes: Counter,
    pub sent_bytes: Counter,
    pub healthy: Counter,
    pub unhealthy: Counter,
    pub leader_changes: Counter,
    pub defragmentations: Durations,
    pub snapshots: Durations,
    pub hashes: Durations,
    pub revision_hashes: Durations,
    /// Successful calls of the three hot methods.
    hot: [Counter; 3],
    calls: Mutex<BTreeMap<(String, &'static str), u64>>,
}

const HOT: [&str; 3] = ["/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"];
/// Bounds the per-method counters, because clients can send arbitrary method names.
const CALLS_MAX: usize = 1000;

impl Metrics {
    /// Counts a call that was answered.
    pub fn handled(&self, path: &str, code: Code) {
        if code == Code::Ok
            && let Some(i) = HOT.iter().position(|hot| *hot == path)
        {
            return self.hot[i].add(1);
        }
        let mut calls = self.calls.lock();
        let key = (path.to_owned(), code_name(code));
        if calls.len() < CALLS_MAX || calls.contains_key(&key) {
            *calls.entry(key).or_default() += 1;
        }
    }
}

/// gRPC's names, as etcd's metrics label them.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

fn one(out: &mut String, name: &str, kind: &str, help: &str, value: impl std::fmt::Display) {
    FamilyWriter::new(out, name, kind, help).sample(&[], value);
}

/// A metric without labels: name, kind, help, value.
type Row = (&'static str, &'static str, &'static str, u64);

impl Member {
    /// The text of `/metrics`.
    pub fn metrics_text(&self) -> String {
        let mut out = String::with_capacity(16 << 10);
        let o = &mut out;
        for (name, kind, help, value) in self.server_rows().into_iter().chain(self.store_rows()) {
            one(o, name, kind, help, value);
        }
        self.identity(o);
        let (syncs, commits) = self.engine.durations();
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
        let m = &self.metrics;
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
        self.calls(o);
        process(o);
        out
    }

    fn server_rows(&self) -> Vec<Row> {
        let m = &self.metrics;
        let index = self.engine.applied_index();
        let flag = |flag: &AtomicBool| u64::from(flag.load(Ordering::Relaxed));
        let leadership = self.engine.lead();
        let led = !self.engine.is_replicated() || leadership.leader != 0;
        vec![
            ("etcd_server_has_leader", "gauge", "1 if this member has a leader.", u64::from(led)),
            (
                "etcd_server_is_leader",
                "gauge",
                "1 if this member is the leader.",
                u64::from(self.engine.leads()),
            ),
            (
                "etcd_server_is_learner",
                "gauge",
                "1 if this member is a learner.",
                u64::from(self.is_learner()),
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
            ("etcd_server_proposals_pending", "gauge", "Pending proposals.", self.engine.pending()),
            ("etcd_server_proposals_failed_total", "counter", "Failed proposals.", self.engine.refused()),
            (
                "etcd_server_slow_apply_total",
                "counter",
                "Entries that took longer than 100 ms to apply.",
                self.engine.slow(),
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
                "Storage quota in bytes, above which puts are rejected.",
                self.limits.quota_bytes,
            ),
            (
                "etcd_disk_defrag_inflight",
                "gauge",
                "1 while the store is being defragmented.",
                flag(&self.defragmenting),
            ),
            (
                "etcd_disk_wal_write_bytes_total",
                "gauge",
                "Bytes appended to the log since the start.",
                self.engine.appended(),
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
            (
                "etcd_debugging_auth_revision",
                "gauge",
                "The revision of users and roles.",
                self.auth.revision(),
            ),
            ("etcd_debugging_lease_granted_total", "counter", "Leases granted.", m.leases_granted.get()),
            (
                "etcd_debugging_lease_revoked_total",
                "counter",
                "Leases revoked by a client.",
                m.leases_revoked.get(),
            ),
            ("etcd_debugging_lease_renewed_total", "counter", "Leases renewed.", m.leases_renewed.get()),
            (
                "etcd_debugging_server_lease_expired_total",
                "counter",
                "Leases that expired.",
                self.engine.expired(),
            ),
        ]
    }

    fn store_rows(&self) -> Vec<Row> {
        let m = &self.metrics;
        let size = self.engine.size();
        let (live, _) = self.engine.statistics();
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
                revision(self.engine.current_revision()),
            ),
            (
                "etcd_debugging_mvcc_compact_revision",
                "gauge",
                "The revision that was compacted last.",
                revision(self.engine.compacted()),
            ),
        ]
    }

    /// Writes the info metrics, whose values are in their labels.
    fn identity(&self, o: &mut String) {
        let id = format!("{:x}", self.header.member_id);
        for (name, help, label, value) in [
            (
                "etcd_server_version",
                "The version whose API is served, as a label.",
                "server_version",
                VERSION,
            ),
            ("etcd_server_id", "The member's id in hexadecimal, as a label.", "server_id", &id),
            (
                "etcd_cluster_version",
                "The cluster's version, as a label.",
                "cluster_version",
                CLUSTER_VERSION,
            ),
        ] {
            FamilyWriter::new(o, name, "gauge", help).sample(&[(label, value)], 1);
        }
    }

    fn calls(&self, o: &mut String) {
        let m = &self.metrics;
        let mut handled = m.calls.lock().clone();
        for (i, path) in HOT.iter().enumerate() {
            handled.insert(((*path).to_owned(), "OK"), m.hot[i].get());
        }
        let mut started: BTreeMap<&str, u64> = BTreeMap::new();
        for ((path, _), n) in &handled {
            *started.entry(path).or_default() += n;
        }
        let help = "Completed RPCs, by method and code.";
        let mut writer = FamilyWriter::new(o, "grpc_server_handled_total", "counter", help);
        for ((path, code), n) in &handled {
            write_calls(&mut writer, path, Some(*code), *n);
        }
        let help = "Started RPCs, by method; counted on completion.";
        let mut writer = FamilyWriter::new(o, "grpc_server_started_total", "counter", help);
        for (path, n) in started {
            write_calls(&mut writer, path, None, n);
        }
    }
}

/// Writes the call count of the gRPC method at `path`; skips a path that names no method.
fn write_calls(writer: &mut FamilyWriter<'_>, path: &str, code: Option<&str>, count: u64) {
    let path = path.replace(['"', '\\', '\n'], "_");
    let Some((service, method)) = path.trim_start_matches('/').split_once('/') else { return };
    let kind = match method {
        "Watch" | "LeaseKeepAlive" => "bidi_stream",
        "Snapshot" | "Observe" => "server_stream",
        _ => "unary",
    };
    let mut labels = vec![("grpc_method", method), ("grpc_service", service), ("grpc_type", kind)];
    if let Some(code) = code {
        labels.insert(0, ("grpc_code", code));
    }
    writer.sample(&labels, count);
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
