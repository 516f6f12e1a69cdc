//! The systemd-logind inhibitor lock, taken over D-Bus, that delays a shutdown until pods have terminated.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustbus::connection::Timeout;
use rustbus::message_builder::MarshalledMessage;
use rustbus::wire::UnixFd;
use rustbus::wire::unmarshal::traits::Variant;
use rustbus::{RpcConn, standard_messages};
use tokio::sync::watch;

use crate::host::dbus::{self, Error, SYSTEMD, Target, call, request};

const LOGIN: Target = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager");
const LOGIN_PROPERTIES: Target = (LOGIN.0, LOGIN.1, "org.freedesktop.DBus.Properties");
/// The drop-in directory for the maximum shutdown delay; it does not survive a reboot.
const DELAY_DIR: &str = "/run/systemd/logind.conf.d";
const DELAY_FILE: &str = "99-isopod.conf";

type Lock = Arc<Mutex<Option<UnixFd>>>;

/// A connection that delays every shutdown until [`Logind::release`].
pub struct Logind {
    /// True from the beginning of a shutdown, false again if it is cancelled. Closed when the connection is lost.
    pub shutdown: watch::Receiver<bool>,
    lock: Lock,
    socket: OwnedFd,
}

impl Logind {
    /// Connects and requests a shutdown `delay`. Blocks briefly.
    pub fn connect(delay: Duration) -> Result<Logind, Error> {
        let mut bus = dbus::connect()?;
        // SAFETY: the connection, and with it the descriptor, lives beyond this statement.
        let socket = unsafe { BorrowedFd::borrow_raw(bus.conn().as_raw_fd()) };
        let socket = socket.try_clone_to_owned().map_err(rustbus::connection::Error::from)?;
        allow(&mut bus, delay)?;
        let rule =
            format!("type='signal',sender='{}',interface='{}',member='PrepareForShutdown'", LOGIN.0, LOGIN.2);
        request(&mut bus, standard_messages::add_match(&rule))?;
        let lock: Lock = Arc::new(Mutex::new(Some(inhibit(&mut bus)?)));
        let (sender, shutdown) = watch::channel(false);
        let held = lock.clone();
        let thread = std::thread::Builder::new().name("logind".into()).stack_size(256 << 10);
        let started = thread.spawn(move || follow(bus, &held, &sender));
        started.map_err(rustbus::connection::Error::from)?;
        Ok(Logind { shutdown, lock, socket })
    }

    /// Releases the inhibitor lock.
    pub fn release(&self) {
        self.lock.lock().take();
    }
}

impl Drop for Logind {
    /// Stops the thread by closing its socket.
    fn drop(&mut self) {
        let _ = nix::sys::socket::shutdown(self.socket.as_raw_fd(), nix::sys::socket::Shutdown::Both);
    }
}

fn follow(mut bus: RpcConn, lock: &Lock, shutdown: &watch::Sender<bool>) {
    while let Ok(signal) = bus.wait_signal(Timeout::Infinite) {
        let Some(begins) = announced(&signal) else { continue };
        if !begins {
            match inhibit(&mut bus) {
                Ok(new) => *lock.lock() = Some(new),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to take logind's inhibitor lock; the next shutdown will not wait for pods"
                    )
                }
            }
        }
        shutdown.send_replace(begins);
    }
}

/// Whether a shutdown begins or is called off, if the signal is logind's word on that.
fn announced(signal: &MarshalledMessage) -> Option<bool> {
    // Any user of the machine may send signals. The bus checks a broadcast's sender against the match rule, but
    // delivers a signal with a destination regardless.
    if signal.dynheader.destination.is_some()
        || signal.dynheader.member.as_deref() != Some("PrepareForShutdown")
    {
        return None;
    }
    signal.body.parser().get::<bool>().ok()
}

fn inhibit(bus: &mut RpcConn) -> Result<UnixFd, Error> {
    let mut message = call(LOGIN, "Inhibit");
    message.body.push_param4("shutdown", "isopod", "Pods are being stopped", "delay")?;
    Ok(request(bus, message)?.body.parser().get::<UnixFd>()?)
}

fn allowed(bus: &mut RpcConn) -> Result<Duration, Error> {
    let mut message = call(LOGIN_PROPERTIES, "Get");
    message.body.push_param2(LOGIN.2, "InhibitDelayMaxUSec")?;
    let answer = request(bus, message)?;
    let value = answer.body.parser().get::<Variant<'_, '_>>()?;
    Ok(Duration::from_micros(value.get::<u64>()?))
}

/// Raises the time that a shutdown may be delayed, five seconds by default, where it is shorter than `delay`.
fn allow(bus: &mut RpcConn, delay: Duration) -> Result<(), Error> {
    if allowed(bus)? >= delay {
        return Ok(());
    }
    let text = format!("[Login]\nInhibitDelayMaxSec={}\n", delay.as_secs());
    std::fs::create_dir_all(DELAY_DIR)
        .and_then(|()| std::fs::write(format!("{DELAY_DIR}/{DELAY_FILE}"), text))
        .map_err(rustbus::connection::Error::from)?;
    let mut message = call(SYSTEMD, "KillUnit");
    message.body.push_param3("systemd-logind.service", "all", nix::libc::SIGHUP)?;
    request(bus, message)?;
    for _ in 0..20 {
        if allowed(bus)? >= delay {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    tracing::warn!(
        needed = ?delay,
        "failed to raise logind's InhibitDelayMaxSec, so a shutdown may cut pods' grace periods short; raise it in logind.conf"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_broadcast_announces_a_shutdown() {
        let mut signal =
            rustbus::MessageBuilder::new().signal(LOGIN.2, "PrepareForShutdown", LOGIN.1).build();
        signal.body.push_param(true).unwrap();
        assert_eq!(announced(&signal), Some(true));
        signal.dynheader.destination = Some(":1.7".into());
        assert_eq!(announced(&signal), None);
    }
}
