//! What parent and child tell each other. Both are the same program, except when a parent greets the child of another
//! release: it then reads only the descriptors, up to the message `State`, which must therefore keep its name.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use apimachinery::object::Encoded;
use k8s_openapi::api::core::v1::ObjectReference;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::gate::WatchId;
use crate::sockets::Port;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ToParent {
    /// With a socket that the child listens on. All of them precede each `State`.
    Holds,
    /// Ends the child's greeting, and comes again when it begins to serve.
    State {
        serving: bool,
    },
    Watch(Watch),
    Unwatch(WatchId),
    Listen(Port),
    Event {
        about: Box<ObjectReference>,
        is_warning: bool,
        reason: String,
        message: String,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Watch {
    pub id: WatchId,
    pub group: String,
    pub version: String,
    pub plural: String,
    pub namespace: Option<String>,
    pub labels: Option<String>,
    pub fields: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum ToChild {
    /// With the child's new standard output.
    Output,
    /// With its new standard error.
    Errors,
    /// With the socket at which the parent's checks arrive. Each gets an [`Answer`].
    Checks,
    /// With a client's connection, which the parent has accepted.
    Connection,
    /// The parent's log filter, at the start of a session and after each change.
    LogFilter(String),
    /// The nodes that do not answer the parent's probes.
    SilentNodes(BTreeSet<String>),
    /// With the socket.
    Bound(Port),
    /// With the number of the system's error.
    NotBound(Port, i32),
    /// An item of the list that the next `Replace` ends.
    Listed(Object),
    Replace(WatchId, u64),
    Applied(WatchId, Object),
    Deleted(WatchId, Object),
}

/// The child's reply to a check.
#[derive(Debug, Serialize, Deserialize)]
pub struct Answer {
    pub is_serving: bool,
    pub cannot_accept: bool,
    pub is_upstream_down: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Object(u64, Box<RawValue>);

impl Object {
    pub fn of(object: &Encoded) -> io::Result<Object> {
        Ok(Object(object.resource_version, serde_json::from_slice(&object.body)?))
    }

    pub fn encoded(self) -> io::Result<Arc<Encoded>> {
        let body = String::from(Box::<str>::from(self.1));
        Ok(Arc::new(Encoded::new(body.into(), self.0, |_| vec![])?))
    }
}
