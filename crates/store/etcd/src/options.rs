//! The engine's settings.

use std::time::Duration;

/// The engine's options; the defaults suit a cluster's API server.
#[derive(Clone, Debug)]
pub struct Options {
    /// Whether writes are synced to disk. If not, a machine crash (but not a process crash) loses the newest writes.
    pub sync: bool,
    /// How long small writes must have kept coming until the log is written into zero-filled space, where syncs cost less.
    pub zero_fill_after: Duration,
    /// Writes of keys with this prefix may wait a few heartbeats at a quiet leader, to share a sync with others.
    pub patient_prefix: Option<&'static str>,
    /// Commands waiting for the log thread.
    pub queue_max: usize,
    /// Commands in one frame.
    pub batch_commands_max: usize,
    /// Bytes in one frame, beyond the first command.
    pub batch_bytes_max: usize,
    /// The maximum frame size, which only an oversized single request can exceed. At most
    /// [`PAYLOAD_MAX`](crate::frame::PAYLOAD_MAX), past which a frame is treated as corrupt.
    pub frame_bytes_max: usize,
    /// A new file begins past this length.
    pub segment_bytes: u64,
    /// The log growth that triggers a checkpoint; four times this if the last one was recent, and never less than that
    /// one's size.
    pub checkpoint_bytes: u64,
    /// The size of the cache of recently written or read key-values.
    pub cache_bytes: usize,
    /// Events kept for watchers before the engine compacts by itself; 0 leaves compaction to the caller.
    pub history_events_max: usize,
    /// Whether the engine compacts early when its disk runs low, and reserves the room to recover from a full one. Each
    /// member does so on its own, so a transaction that writes and also reads a past revision is then refused.
    pub frees_disk: bool,
    /// Events in one batch of a watch.
    pub watch_batch_events: usize,
    /// Bytes of keys and values in one batch of a watch.
    pub watch_batch_bytes: usize,
    /// Bytes in use past which puts are refused and the alarm is raised; 0 is no limit.
    pub quota_bytes: u64,
    /// The member ID under which this engine raises alarms.
    pub member_id: u64,
    /// The minimum lease TTL; shorter requests are raised to it.
    pub lease_ttl_seconds_min: i64,
    /// How often the remaining TTLs of leases that are not being renewed are written to the log.
    pub lease_checkpoint_interval: Duration,
    /// How long a linearizable read waits for the leader.
    pub read_timeout: Duration,
    /// Run as tasks of the current runtime instead of threads. With one thread and a paused clock, execution is then
    /// deterministic.
    pub tasks: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            sync: true,
            zero_fill_after: Duration::from_secs(30),
            patient_prefix: None,
            queue_max: 8192,
            batch_commands_max: 4096,
            batch_bytes_max: 8 << 20,
            frame_bytes_max: 64 << 20,
            segment_bytes: 64 << 20,
            checkpoint_bytes: 16 << 20,
            cache_bytes: 8 << 20,
            history_events_max: 100_000,
            frees_disk: false,
            watch_batch_events: 1024,
            watch_batch_bytes: 8 << 20,
            quota_bytes: 0,
            member_id: 0,
            lease_ttl_seconds_min: 1,
            lease_checkpoint_interval: Duration::from_secs(300),
            read_timeout: Duration::from_secs(7),
            tasks: false,
        }
    }
}
