//! Decides when to write zeros ahead of the log's end.
//!
//! Syncing an append also commits the file system's journal, since the file's length has changed. For a small frame,
//! that makes 18 KiB on ext4 instead of 5. Syncing a frame that replaces zeros does not. But the new modification time
//! is committed within five seconds anyway, so a rare write gains nothing, and large frames would be written twice.
//! Zeros are thus for a steady flow of small frames, such as the renewals of Leases.
//!
//! Only the last file may end in zeros.

use std::time::Duration;

use tokio::time::Instant;

use crate::options::Options;

/// A longer pause ends a steady flow.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// So does a larger frame, whose zeros would cost more than the journal.
const FRAME_BYTES_MAX: u64 = 16 << 10;
/// The zeros written at a time.
const AHEAD_BYTES_MAX: u64 = 64 << 10;

/// The zeros in the file that is being written, and the flow of frames that decides about more.
#[derive(Default)]
pub(super) struct Zeros {
    /// The file has none from this offset on.
    end: u64,
    /// When the flow began, and its latest frame.
    flow: Option<(Instant, Instant)>,
    is_stopped: bool,
}

impl Zeros {
    /// Records a frame of `len` bytes that ends at `frame_end`. Returns how many zeros to write behind it.
    pub fn after_frame(&mut self, len: u64, frame_end: u64, now: Instant, options: &Options) -> u64 {
        let began = match self.flow {
            Some((began, latest)) if now - latest <= PAUSE_MAX => began,
            _ => now,
        };
        self.flow = (len <= FRAME_BYTES_MAX).then_some((began, now));

        // Without syncs, frames could reach the disk out of order, and a gap between them looks like damage.
        let pays_off = options.sync && self.flow.is_some() && now - began >= options.zero_fill_after;
        if !pays_off || self.is_stopped || self.may_follow(frame_end) {
            return 0;
        }

        let ahead = AHEAD_BYTES_MAX.min(options.segment_bytes / 4);
        self.end = frame_end + ahead;
        ahead
    }

    /// Whether the file may go on with zeros after `len` bytes.
    pub fn may_follow(&self, len: u64) -> bool {
        self.end > len
    }

    /// Records that the file ends with its last frame.
    pub fn clear(&mut self) {
        self.end = 0;
    }

    /// Asks for no more zeros in this file, which may no longer be the last.
    pub fn stop(&mut self) {
        self.is_stopped = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_steady_flow_of_small_synced_frames_gets_zeros() {
        for (what, sync, frames, len, pause_millis, want_fills) in [
            ("leader Leases", true, 1000, 600, 2000, 9),
            ("a node's heartbeat", true, 1000, 600, 10_000, 0),
            ("a start", true, 1000, 600, 10, 0),
            ("a busy store", true, 1000, 100_000, 100, 0),
            ("no syncs", false, 1000, 600, 2000, 0),
        ] {
            let options = Options { sync, ..Options::default() };
            let (mut zeros, start) = (Zeros::default(), Instant::now());
            let fills = (1..=frames).filter(|n| {
                let now = start + Duration::from_millis(n * pause_millis);
                zeros.after_frame(len, n * len, now, &options) > 0
            });
            assert_eq!(fills.count(), want_fills, "{what}");
        }
    }
}
