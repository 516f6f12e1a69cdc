//! Log lines on standard error, which containerd copies into its own log.

use std::fmt::Display;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

static DEBUG: AtomicBool = AtomicBool::new(false);

pub fn set_debug(enabled: bool) {
    DEBUG.store(enabled, Ordering::Relaxed);
}

pub fn debug(id: &str, message: impl Display) {
    if DEBUG.load(Ordering::Relaxed) {
        write("debug", id, &message.to_string());
    }
}

pub fn warn(id: &str, message: impl Display) {
    write("warning", id, &message.to_string());
}

/// Logs the failure of a step that the caller can do without.
pub fn tolerate<T>(id: &str, result: crate::error::Result<T>) -> Option<T> {
    result.map_err(|error| warn(id, error)).ok()
}

fn write(level: &str, id: &str, message: &str) {
    let line = format!("level={level} msg={message:?} id={id:?} shim=isopod\n");
    // The pipe can fill up while containerd is away. The line is then dropped.
    let _ = std::io::stderr().write_all(line.as_bytes());
}
