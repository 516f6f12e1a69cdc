//! What a store counts of its clients and peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Families, Family, FamilyWriter};
use parking_lot::Mutex;
use tonic::Code;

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
    /// What passes between the members, by the other member.
    pub peers: PeerMetrics,
    /// Successful calls of the three hot methods.
    hot: [Counter; 3],
    calls: Mutex<BTreeMap<(String, &'static str), u64>>,
}

pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
const HOT: [&str; 3] = ["/etcdserverpb.KV/Put", RANGE, TXN];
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

    pub fn write_calls(&self, o: &mut String) {
        let mut handled = self.calls.lock().clone();
        for (i, path) in HOT.iter().enumerate() {
            handled.insert(((*path).to_owned(), "OK"), self.hot[i].get());
        }
        let mut started: BTreeMap<String, u64> = BTreeMap::new();
        for ((path, _), n) in &handled {
            *started.entry(path.clone()).or_default() += n;
        }

        // A stream is counted when it begins.
        if let Some(watches) = handled.get_mut(&(WATCH.to_owned(), "OK")) {
            *watches = watches.saturating_sub(self.watch_streams.get());
        }

        let help = "Completed RPCs, by method and code.";
        let mut writer = FamilyWriter::new(o, "grpc_server_handled_total", "counter", help);
        for ((path, code), n) in &handled {
            write_method(&mut writer, path, Some(*code), *n);
        }
        let help = "RPCs whose response has begun, by method.";
        let mut writer = FamilyWriter::new(o, "grpc_server_started_total", "counter", help);
        for (path, n) in started {
            write_method(&mut writer, &path, None, n);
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

/// Writes the call count of the gRPC method at `path`; skips a path that names no method.
fn write_method(writer: &mut FamilyWriter<'_>, path: &str, code: Option<&str>, count: u64) {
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

/// A client's watch in this process, which counts as open until this is dropped.
pub struct OpenWatch(Arc<Metrics>);

impl OpenWatch {
    pub fn new(metrics: Arc<Metrics>) -> OpenWatch {
        metrics.watch_streams.add(1);
        metrics.watchers.add(1);
        metrics.handled(WATCH, Code::Ok);
        OpenWatch(metrics)
    }

    pub fn sent(&self, events: usize, bytes: usize) {
        self.0.events_sent.add(events as u64);
        self.0.sent_bytes.add(bytes as u64);
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.0.watchers.sub(1);
        self.0.watch_streams.sub(1);
    }
}

const ROUND_TRIP_BOUNDS: &[f64] = &[
    0.0001, 0.0002, 0.0004, 0.0008, 0.0016, 0.0032, 0.0064, 0.0128, 0.0256, 0.0512, 0.1024, 0.2048, 0.4096,
    0.8192, 1.6384, 3.2768,
];

pub struct PeerMetrics {
    pub families: Families,
    sent_bytes: Arc<Family>,
    received_bytes: Arc<Family>,
    failures: Arc<Family>,
    round_trips: Arc<Family>,
}

impl Default for PeerMetrics {
    fn default() -> PeerMetrics {
        let families = Families::default();
        PeerMetrics {
            sent_bytes: families.counter(
                "etcd_network_peer_sent_bytes_total",
                "Bytes of Raft's messages to a member.",
                &["To"],
            ),
            received_bytes: families.counter(
                "etcd_network_peer_received_bytes_total",
                "Bytes of Raft's messages from a member.",
                &["From"],
            ),
            failures: families.counter(
                "etcd_network_peer_sent_failures_total",
                "Connections to a member that failed or broke.",
                &["To"],
            ),
            round_trips: families.histogram(
                "etcd_network_peer_round_trip_time_seconds",
                "Round trips to a member.",
                &["To"],
                ROUND_TRIP_BOUNDS,
            ),
            families,
        }
    }
}

impl PeerMetrics {
    pub fn bytes_to(&self, member: u64) -> Arc<AtomicU64> {
        self.sent_bytes.cell(&[&format!("{member:x}")])
    }

    pub fn bytes_from(&self, member: u64) -> Arc<AtomicU64> {
        self.received_bytes.cell(&[&format!("{member:x}")])
    }

    pub fn failed_to_reach(&self, member: u64) {
        self.failures.inc(&[&format!("{member:x}")]);
    }

    pub fn round_trip(&self, member: u64, took: Duration) {
        self.round_trips.took(&[&format!("{member:x}")], took);
    }
}
