//! The kernel's announcements that the clock was set, or that the machine has resumed.

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// A timer for the end of time, which the kernel cancels at each step of the clock.
pub(crate) struct Announcements(OwnedFd);

impl Announcements {
    pub(crate) fn open() -> io::Result<Announcements> {
        // SAFETY: the call takes no pointers.
        let created =
            unsafe { libc::timerfd_create(libc::CLOCK_REALTIME, libc::TFD_CLOEXEC | libc::TFD_NONBLOCK) };
        let created = Errno::result(created)?;
        // SAFETY: the descriptor is new, and nothing else owns it.
        let timer = unsafe { OwnedFd::from_raw_fd(created) };

        // SAFETY: the structure consists of integers.
        let mut never: libc::itimerspec = unsafe { std::mem::zeroed() };
        never.it_value.tv_sec = libc::time_t::MAX;
        let flags = libc::TFD_TIMER_ABSTIME | libc::TFD_TIMER_CANCEL_ON_SET;
        // SAFETY: the new value is valid for the call, and the old one may be null.
        Errno::result(unsafe {
            libc::timerfd_settime(timer.as_raw_fd(), flags, &never, std::ptr::null_mut())
        })?;

        Ok(Announcements(timer))
    }

    /// Blocks until the next announcement, for `limit` at most.
    pub(crate) fn wait(&self, limit: Duration) {
        let timeout = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
        match poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], timeout) {
            Ok(0) | Err(Errno::EINTR) => {}
            // The read fails with ECANCELED, and prepares the timer for the next step.
            Ok(_) => _ = nix::unistd::read(&self.0, &mut [0; 8]),
            Err(_) => std::thread::sleep(limit),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn the_kernel_is_asked_to_announce_steps_and_is_silent_without_one() {
        let announcements = Announcements::open().unwrap();
        let info =
            std::fs::read_to_string(format!("/proc/self/fdinfo/{}", announcements.0.as_raw_fd())).unwrap();
        assert!(info.contains("clockid: 0\n") && info.contains("settime flags: 03\n"), "{info}");

        let (start, limit) = (Instant::now(), Duration::from_millis(20));
        announcements.wait(limit);
        assert!(start.elapsed() >= limit);
    }
}
