//! What the detector asks of the network.

use std::net::{IpAddr, SocketAddr};

use ip_family::IpFamily;

use super::hang::{Program, Reaction};
use super::ring::NodeId;

/// So many hints fit into a ping that no tunnel has to fragment.
pub const HINTS_PER_PING: usize = 96;

/// How far a probe has to get to be answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// To the node's own address.
    Machine,
    /// Over the pod network, and through the host's input rules.
    Input(IpFamily),
    /// Over the pod network only.
    Arrival(IpFamily),
    /// Over the pod network, and through the host's forwarding rules.
    Forwarding(IpFamily),
}

impl Path {
    /// `None` outside the pod network.
    pub fn family(self) -> Option<IpFamily> {
        match self {
            Path::Machine => None,
            Path::Input(family) | Path::Arrival(family) | Path::Forwarding(family) => Some(family),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// An ICMP echo request.
    Ping(IpAddr),
    /// A TCP handshake. A refusal is an answer too.
    Connect(SocketAddr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trend {
    Failing,
    Recovering,
}

/// One node's claim about another. It proves nothing: its recipient only looks for itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint {
    pub node: NodeId,
    pub trend: Trend,
}

/// A ping that this node has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    /// From a prober that sends and understands hints.
    Prober { sender: NodeId, hints: Vec<Hint> },
    /// From any other program, such as `ping`.
    Other { source: IpAddr },
}

pub trait Network {
    /// Returns whether the probe has left this process.
    fn send(&mut self, node: NodeId, path: Path, probe: Probe) -> bool;

    /// The probes that were answered since the last call.
    fn take_answers(&mut self) -> Vec<(NodeId, Path)>;

    /// Sends hints in a ping whose answer does not matter.
    fn tell(&mut self, node: NodeId, ip: IpAddr, hints: &[Hint]);

    /// The pings that have arrived. Call it after [`Network::take_answers`].
    fn take_pings(&mut self) -> Vec<Heard>;

    fn knock(&mut self, node: NodeId, program: Program, address: SocketAddr);

    /// What has become of the knocks that got through. Call it once in each round.
    fn take_reactions(&mut self) -> Vec<(NodeId, Reaction)>;
}
