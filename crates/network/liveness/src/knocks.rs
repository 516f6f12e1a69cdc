//! The connections that show whether another machine's programs run. Nothing here waits.

use std::io::{self, Read};
use std::net::Shutdown;

use socket2::Socket;

use crate::detector::{NodeId, Program, Reaction};

/// For how many rounds a knock is watched.
const VALID_ROUNDS: u32 = 12;

struct Knock {
    node: NodeId,
    program: Program,
    socket: Socket,
    has_sent_end: bool,
    age: u32,
}

impl Knock {
    fn advance(&mut self) -> Option<Reaction> {
        self.age += 1;
        match self.socket.read(&mut [0]).map_err(|error| error.kind()) {
            Ok(_) | Err(io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset) => {
                Some(Reaction::Closed)
            }
            Err(io::ErrorKind::WouldBlock) if self.has_sent_end => Some(Reaction::IgnoredBy(self.program)),
            Err(io::ErrorKind::WouldBlock) => {
                self.has_sent_end =
                    self.socket.peer_addr().is_ok() && self.socket.shutdown(Shutdown::Write).is_ok();
                None
            }
            Err(_) => {
                // A further read would look like an orderly end.
                self.age = VALID_ROUNDS;
                None
            }
        }
    }
}

#[derive(Default)]
pub struct Knocks(Vec<Knock>);

impl Knocks {
    /// `socket` has begun to connect, and does not block.
    pub fn add(&mut self, node: NodeId, program: Program, socket: Socket) {
        self.0.push(Knock { node, program, socket, has_sent_end: false, age: 0 });
    }

    pub fn take_reactions(&mut self) -> Vec<(NodeId, Reaction)> {
        let reactions =
            self.0.iter_mut().filter_map(|knock| knock.advance().map(|reaction| (knock.node, reaction)));
        let (closed, mut ignored): (Vec<_>, Vec<_>) =
            reactions.partition(|(_, reaction)| *reaction == Reaction::Closed);

        // One closed knock settles the node's others, whose packets may have been lost.
        let is_settled = |node: &NodeId| closed.iter().any(|(other, _)| other == node);
        self.0.retain(|knock| knock.age < VALID_ROUNDS && !is_settled(&knock.node));
        ignored.retain(|(node, _)| !is_settled(node));
        [ignored, closed].concat()
    }
}
