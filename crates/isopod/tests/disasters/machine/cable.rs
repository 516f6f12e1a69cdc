//! A slow cable between a machine and the switch. Many kernels lack netem, so a thread holds each frame back between two
//! tap devices.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::sh;

/// A narrow cable drops a frame that would have to wait longer, as a router with a full buffer does.
const QUEUED_AT_MOST: Duration = Duration::from_millis(200);
/// How soon an idle thread notices that its cable is removed.
const IDLE_WAIT: Duration = Duration::from_millis(100);
const FRAME_BYTES_MAX: usize = 2048;

/// What a cable does to the frames of each direction.
#[derive(Clone, Copy, Debug, Default)]
pub struct Quality {
    pub delay: Duration,
    /// Each frame is delayed by up to this much more. Frames keep their order.
    pub jitter: Duration,
    /// The share of frames that are lost.
    pub loss: f64,
    pub bits_per_second: Option<u32>,
}

pub struct SlowCable {
    /// The bridge at the machine's end.
    pub bridge: String,
    is_removed: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl SlowCable {
    /// Lays a cable from the switch to a new bridge for the machine `name`.
    pub fn lay(name: &str, quality: Quality, seed: u64) -> SlowCable {
        let [near, far] = ["near", "far"].map(|end| Arc::new(open_tap(&format!("{end}-{name}"))));
        let bridge = format!("end-{name}");
        sh(&format!(
            "ip link add {bridge} up type bridge; ip link set far-{name} master {bridge} up; \
             ip link set near-{name} master switch up"
        ));

        let is_removed = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for (from, to) in [(near.clone(), far.clone()), (far, near)] {
            let random = StdRng::seed_from_u64(seed.wrapping_add(threads.len() as u64));
            let direction = Direction { quality, random, frames: VecDeque::new(), free_at: Instant::now() };
            let is_removed = is_removed.clone();
            threads.push(std::thread::spawn(move || direction.carry(&from, &to, &is_removed)));
        }
        SlowCable { bridge, is_removed, threads }
    }
}

impl Drop for SlowCable {
    fn drop(&mut self) {
        // The tap devices end with the threads' files.
        self.is_removed.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
        sh(&format!("ip link delete {}", self.bridge));
    }
}

/// Creates a tap device in this thread's network.
fn open_tap(name: &str) -> File {
    let tap = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let tap = tap.expect("open /dev/net/tun");

    // SAFETY: all zeros are a valid value of this plain structure.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI) as libc::c_short;
    for (place, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *place = byte as libc::c_char;
    }

    // SAFETY: the descriptor is open and the structure outlives the call.
    let status = unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNSETIFF, &mut request) };
    assert_eq!(status, 0, "create {name}: {}", std::io::Error::last_os_error());
    tap
}

struct Frame {
    due: Instant,
    bytes: Vec<u8>,
}

/// One direction of a cable.
struct Direction {
    quality: Quality,
    random: StdRng,
    frames: VecDeque<Frame>,
    /// When a narrow cable has sent all the frames that it has accepted.
    free_at: Instant,
}

impl Direction {
    fn carry(mut self, mut from: &File, mut to: &File, is_removed: &AtomicBool) {
        let mut buffer = [0; FRAME_BYTES_MAX];
        while !is_removed.load(Ordering::Relaxed) {
            let next = self.frames.front().map(|frame| frame.due.saturating_duration_since(Instant::now()));
            // Rounded up, because `poll` counts milliseconds.
            let wait = next.unwrap_or(IDLE_WAIT) + Duration::from_micros(999);
            let timeout = PollTimeout::try_from(wait).expect("a short wait");
            let _ = poll(&mut [PollFd::new(from.as_fd(), PollFlags::POLLIN)], timeout);

            while let Ok(length) = from.read(&mut buffer) {
                self.accept(&buffer[..length]);
            }
            while let Some(frame) = self.frames.pop_front_if(|frame| frame.due <= Instant::now()) {
                // A device that is down loses the frame.
                let _ = to.write(&frame.bytes);
            }
        }
    }

    fn accept(&mut self, bytes: &[u8]) {
        let Quality { delay, jitter, loss, bits_per_second } = self.quality;
        let now = Instant::now();
        if self.random.random_bool(loss) || self.free_at > now + QUEUED_AT_MOST {
            return;
        }

        let seconds_to_send = bits_per_second.map_or(0.0, |rate| 8.0 * bytes.len() as f64 / f64::from(rate));
        self.free_at = self.free_at.max(now) + Duration::from_secs_f64(seconds_to_send);
        let due = self.free_at + delay + jitter.mul_f64(self.random.random());
        self.frames.push_back(Frame { due, bytes: bytes.to_vec() });
    }
}
