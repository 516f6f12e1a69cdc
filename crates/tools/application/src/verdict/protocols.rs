//! What this process has learnt about the protocols of published ports.
//!
//! That a published port speaks HTTP is a guess, and a printer prints whatever it is sent. So a port that has not
//! answered in HTTP gets no second request. The memory belongs to the process, because one command or console observes
//! the same port many times and through several crates.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::ports::{Port, Reply};
use crate::addresses::WEB_PORTS;

/// What is known about one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    /// Has the pod at whose address a plain connection was not refused, so that no further connection is needed.
    Other {
        connected_pod: Option<String>,
    },
}

/// A server's console runs for months, while workloads come and go. At this many ports, all are forgotten.
const KNOWN_MAX: usize = 20_000;

/// By the workload's UID and the port's number.
static KNOWN: Mutex<BTreeMap<(String, u16), Protocol>> = Mutex::new(BTreeMap::new());

fn key(port: &Port) -> (String, u16) {
    (port.workload_uid.clone(), port.number)
}

pub(super) fn of(port: &Port) -> Option<Protocol> {
    let mut known = KNOWN.lock();
    if known.len() >= KNOWN_MAX {
        known.clear();
    }
    known.get(&key(port)).cloned()
}

pub(super) fn set(port: &Port, protocol: Protocol) {
    KNOWN.lock().insert(key(port), protocol);
}

/// Learns from the reply to the first request that has reached the port. Silence on one of the usual web ports decides
/// nothing: that is a site that hangs, and the command may be about to repair it.
pub(super) fn learn(port: &Port, reply: Reply) {
    let protocol = match reply {
        Reply::Unknown | Reply::Closed => return,
        Reply::Silent if WEB_PORTS.contains(&port.number.into()) => return,
        Reply::Silent | Reply::Open => Protocol::Other { connected_pod: None },
        Reply::Status(_) | Reply::Misdirected(_) => Protocol::Http,
    };
    KNOWN.lock().entry(key(port)).or_insert(protocol);
}
