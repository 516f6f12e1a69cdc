//! Calls to system services over D-Bus. They block briefly.
//!
//! The library leaves its socket and the descriptors that it receives open across exec, so both are marked here. A
//! child that had inherited logind's lock would hold up a reboot.

use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use rustbus::RpcConn;
use rustbus::connection::Timeout;
use rustbus::message_builder::{MarshalledMessage, MessageBuilder, MessageType};

pub const REQUEST_TIMEOUT: Timeout = Timeout::Duration(Duration::from_secs(5));

/// A service name, object path and interface.
pub type Target = (&'static str, &'static str, &'static str);

pub const SYSTEMD: Target =
    ("org.freedesktop.systemd1", "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager");

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("D-Bus: {0}")]
    Connection(#[from] rustbus::connection::Error),
    #[error("D-Bus: {0}")]
    Marshal(#[from] rustbus::wire::errors::MarshalError),
    #[error("D-Bus: {0}")]
    Unmarshal(#[from] rustbus::wire::errors::UnmarshalError),
    /// An error reply from the service.
    #[error("{name}: {text}")]
    Refused { name: String, text: String },
}

pub fn connect() -> Result<RpcConn, Error> {
    let bus = RpcConn::system_conn(REQUEST_TIMEOUT)?;
    close_on_exec(bus.conn().as_raw_fd());
    Ok(bus)
}

fn close_on_exec(descriptor: RawFd) {
    // SAFETY: the call takes only numbers. It fails only for a descriptor that is closed already.
    unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
}

fn close_received_on_exec(message: &MarshalledMessage) {
    message.body.get_fds().iter().filter_map(|received| received.get_raw_fd()).for_each(close_on_exec);
}

pub fn call(to: Target, method: &str) -> MarshalledMessage {
    let (service, path, interface) = to;
    MessageBuilder::new().call(method).with_interface(interface).on(path).at(service).build()
}

pub fn request(bus: &mut RpcConn, mut message: MarshalledMessage) -> Result<MarshalledMessage, Error> {
    let sent = bus.send_message(&mut message)?;
    let serial = sent.write_all().map_err(|(context, error)| {
        context.force_finish();
        error
    })?;
    let answer = bus.wait_response(serial, REQUEST_TIMEOUT)?;
    close_received_on_exec(&answer);
    if answer.typ == MessageType::Error {
        let text = answer.body.parser().get::<String>().unwrap_or_default();
        return Err(Error::Refused { name: answer.dynheader.error_name.unwrap_or_default(), text });
    }
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use std::os::fd::IntoRawFd;

    use rustbus::wire::UnixFd;

    use super::*;

    #[test]
    fn a_descriptor_in_a_message_does_not_reach_children() {
        let mut message = call(SYSTEMD, "Inhibit");
        let lock = UnixFd::new(tempfile::tempfile().unwrap().into_raw_fd());
        message.body.push_param(&lock).unwrap();

        let path = format!("/proc/self/fd/{}", message.body.get_fds()[0].get_raw_fd().unwrap());
        let reaches_child =
            || std::process::Command::new("test").args(["-f", &path]).status().unwrap().success();
        assert!(reaches_child());

        close_received_on_exec(&message);
        assert!(!reaches_child());
    }
}
