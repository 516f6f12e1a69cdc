//! An address that moves between machines, whose holder serves it with its own sockets.
//!
//! The machines settle on the link which of them holds it, with the same [`Claim`](crate::claim::Claim) as for a pool
//! address. They need not know each other: each one counts as the first candidate, and their ranks break a tie.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use netwatch::netlink::{NLM_F_CREATE, NLM_F_REPLACE, Payload, Protocol, Socket};

use crate::claim::{LOST_AFTER, PROBES, Place, STEP, View};
use crate::frames::Mac;
use crate::interfaces::{Interface, interfaces, leading_to};
use crate::links::{Heard, Links, Wiring};
use crate::message::{Kind, Standing};
use crate::plan::{hash, rank};
use crate::responder::Responder;

/// The loopback interface has this index in every network namespace.
const LOOPBACK: u32 = 1;
/// Without an update for this long, the address is given up. The kernel then removes it within two more seconds, so
/// that it does not outlast a process that is killed or hangs.
const LIFETIME: Duration = Duration::from_secs(4);

/// How well this machine can serve the address, apart from its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fitness {
    /// No other machine could serve it, so this one holds it even without a link.
    Alone,
    Ready,
    /// It keeps the address only until a machine that is ready wants it.
    Doubtful,
    Unfit,
}

/// The state of the address, as this machine sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Holding {
    pub is_here: bool,
    /// Whether an interface that leads to the address works.
    pub has_link: bool,
    /// A machine that answers for the address, but does not negotiate with this one.
    pub conflict: Option<Mac>,
}

/// A machine that answers for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Occupant {
    pub mac: Mac,
    /// Whether it sends a holder's heartbeats, as Isopod does in any cluster.
    pub sends_heartbeats: bool,
}

/// This machine's bid for such an address, which ends when this is dropped.
pub struct Floating {
    address: IpAddr,
    node_ips: Vec<IpAddr>,
    cluster: u64,
    name: String,
    responder: Responder,
    /// Whether the machine has had an interface in the address's subnet.
    has_been_on_link: bool,
    /// When the kernel's address was last renewed. `None` while this machine is not the holder.
    renewed: Option<Instant>,
}

impl Floating {
    /// Machines with the same `cluster` negotiate, each under its own `name`. An address outside all of the machine's
    /// subnets is announced on the interfaces of `node_ips`.
    pub fn new(address: IpAddr, node_ips: Vec<IpAddr>, cluster: &str, name: &str) -> io::Result<Floating> {
        Ok(Floating {
            address,
            node_ips,
            cluster: hash(cluster),
            name: name.to_owned(),
            responder: Responder::start()?,
            has_been_on_link: false,
            renewed: None,
        })
    }

    /// Asks the link whether another machine has the address. Blocks for less than a second if none has.
    pub fn who_has(address: IpAddr, node_ips: &[IpAddr]) -> io::Result<Option<Occupant>> {
        let all = interfaces()?;
        let mut links = Links::default();
        links.rewire(Wiring::new([address], node_ips, &all))?;

        let mut heard = Vec::new();
        for _ in 0..PROBES {
            links.probe(address);
            heard.extend(listen(&mut links, STEP));
        }
        let answer = heard.iter().find_map(|heard| match heard {
            Heard::Answer(_, mac) if !is_own(*mac, &all) => Some(*mac),
            _ => None,
        });
        let Some(mac) = answer else { return Ok(None) };

        if !heard.iter().any(is_heartbeat) {
            heard = listen(&mut links, LOST_AFTER);
        }
        Ok(Some(Occupant { mac, sends_heartbeats: heard.iter().any(is_heartbeat) }))
    }

    /// Takes, keeps or gives up the address. Call it every second, and after [`Floating::changed`].
    pub fn update(&mut self, fitness: Fitness) -> io::Result<Holding> {
        let all = interfaces()?;
        let has_link = self.has_link(&all);
        let competes = fitness == Fitness::Alone || has_link && fitness != Fitness::Unfit;

        // After a stall, the status is from before the successor took over.
        let has_lapsed = self.renewed.is_some_and(|renewed| renewed.elapsed() >= LIFETIME);
        let status = self.responder.statuses().remove(&self.address).filter(|_| competes && !has_lapsed);
        let is_here = status.is_some_and(|status| status.place == Place::Here);
        if is_here {
            self.renewed = Some(Instant::now());
            assign(self.address)?;
        } else if self.renewed.take().is_some() {
            Floating::remove(self.address)?;
        }

        let views = Vec::from_iter(competes.then(|| self.view(fitness, is_here)));
        self.responder.update_for(LIFETIME, views, Wiring::new([self.address], &self.node_ips, &all));

        let conflict = status.and_then(|status| status.conflict).filter(|mac| !is_own(*mac, &all));
        Ok(Holding { is_here, has_link, conflict })
    }

    fn has_link(&mut self, all: &BTreeMap<String, Interface>) -> bool {
        // A network manager removes the addresses of a link that is down. Another network must not take its place.
        let is_on_link = all.values().any(|interface| interface.is_on_link(self.address));
        self.has_been_on_link |= is_on_link;
        if self.has_been_on_link && !is_on_link {
            return false;
        }

        // Without any such interface, the address is routed to this machine, as through a tunnel.
        let leading = leading_to(self.address, &self.node_ips, all);
        leading.is_empty() || leading.iter().any(|interface| interface.has_carrier)
    }

    fn view(&self, fitness: Fitness, is_prepared: bool) -> View {
        let node = hash(&self.name);
        View {
            address: self.address,
            service: self.cluster,
            node,
            rank: rank(&self.name, self.address),
            standing: Standing { reaches_endpoints: fitness != Fitness::Doubtful, ..Standing::BEST },
            // No other machine is listed, so none is awaited while it restarts: its sockets are closed meanwhile.
            candidates: vec![node],
            ready: Default::default(),
            is_first: true,
            // Even an only holder keeps probing, to notice another machine that gets the address later.
            is_alone: false,
            is_prepared,
        }
    }

    /// Waits until the address comes or goes, or turns out to be in use.
    pub async fn changed(&mut self) -> io::Result<()> {
        self.responder.changed().await
    }

    /// Removes the address from this machine, if it has it.
    pub fn remove(address: IpAddr) -> io::Result<()> {
        match Socket::open(Protocol::Route)?.request(libc::RTM_DELADDR, 0, &message(address)) {
            Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => Ok(()),
            outcome => outcome,
        }
    }
}

impl Drop for Floating {
    fn drop(&mut self) {
        if let Err(error) = Floating::remove(self.address) {
            tracing::warn!(
                address = %self.address,
                %error,
                "failed to remove the floating IP address from this node; it will expire by itself"
            );
        }
    }
}

/// The kernel answers for its addresses on all interfaces, and two of them may be on one link.
fn is_own(mac: Mac, all: &BTreeMap<String, Interface>) -> bool {
    all.values().any(|interface| interface.mac == mac.0)
}

fn is_heartbeat(heard: &Heard) -> bool {
    matches!(heard, Heard::Message(message) if matches!(message.kind, Kind::Holding { .. }))
}

fn listen(links: &mut Links, duration: Duration) -> Vec<Heard> {
    let began = Instant::now();
    let mut heard = Vec::new();
    while let Some(left) = duration.checked_sub(began.elapsed()) {
        links.wait(None, Some(left));
        heard.extend(links.receive());
    }
    heard
}

/// Gives this machine the address for [`LIFETIME`].
fn assign(address: IpAddr) -> io::Result<()> {
    let mut message = message(address);
    // Never preferred, so that no outgoing connection chooses it as its source.
    let times = [0, LIFETIME.as_secs() as u32, 0, 0];
    message.attr(libc::IFA_CACHEINFO, &times.map(u32::to_ne_bytes).concat());
    Socket::open(Protocol::Route)?.request(libc::RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, &message)
}

fn message(address: IpAddr) -> Payload {
    let (family, prefix) = if address.is_ipv4() { (libc::AF_INET, 32) } else { (libc::AF_INET6, 128) };
    let mut message = Payload::default();
    message.raw(&[family as u8, prefix, libc::IFA_F_NODAD as u8, 0]);
    message.raw(&LOOPBACK.to_ne_bytes());
    message.ip(libc::IFA_LOCAL, address);
    message
}
