//! Calls to system services over D-Bus. They block briefly.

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
    Ok(RpcConn::system_conn(REQUEST_TIMEOUT)?)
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
    if answer.typ == MessageType::Error {
        let text = answer.body.parser().get::<String>().unwrap_or_default();
        return Err(Error::Refused { name: answer.dynheader.error_name.unwrap_or_default(), text });
    }
    Ok(answer)
}
