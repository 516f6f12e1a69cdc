//! Remembers, for this process, which published ports speak HTTP.
//!
//! That a published port speaks HTTP is a guess, and a printer prints whatever it is sent. So a port that has not
//! answered in HTTP gets no second request. The memory belongs to the process, because one command or console observes
//! the same port many times and through several crates.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::ports::{Port, Reply};

/// The protocol that a port was found to speak.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    /// The port does not speak HTTP. `connected_pod` is the pod that was behind the port when a plain TCP connection to
    /// its published address was not refused. While that pod stays, no further connection is needed.
    Other {
        connected_pod: Option<String>,
    },
}

/// The most ports whose protocol is remembered. At this number, all are forgotten, because a server's console runs for
/// months while workloads come and go.
const KNOWN_MAX: usize = 20_000;

/// The known protocol of each port, by its workload's UID and its number.
static KNOWN: Mutex<BTreeMap<(String, u16), Protocol>> = Mutex::new(BTreeMap::new());

fn key(port: &Port) -> (String, u16) {
    (port.workload_uid.clone(), port.number)
}

/// Returns whether this process has found the port to speak HTTP or another protocol, or `None` if it does not know.
pub(super) fn lookup(port: &Port) -> Option<Protocol> {
    let mut known = KNOWN.lock();
    if known.len() >= KNOWN_MAX {
        known.clear();
    }
    known.get(&key(port)).cloned()
}

pub(super) fn set(port: &Port, protocol: Protocol) {
    KNOWN.lock().insert(key(port), protocol);
}

/// Records the port's protocol from its reply to a request, unless the protocol is known already. Silence on one of the
/// usual web ports decides nothing: that is a site that hangs, and the command may be about to repair it.
pub(super) fn learn(port: &Port, reply: Reply) {
    let protocol = match reply {
        Reply::Unknown | Reply::Closed => return,
        Reply::Silent if port.is_web_port() => return,
        Reply::Silent | Reply::Open => Protocol::Other { connected_pod: None },
        Reply::Status(_) | Reply::Misdirected(_) => Protocol::Http,
    };
    KNOWN.lock().entry(key(port)).or_insert(protocol);
}
