//! The thread that runs the [`Claim`]s on the [`Links`].
//!
//! It has a high priority and shares no runtime with the rest of Isopod, so that an overloaded node keeps its addresses.
//! For the same reason it does not log as long as its sockets work. An address that leads only to this node's Ingress
//! proxy is the exception: it moves if the [`Pulse`] stops.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::claim::{Action, Claim, Place, View};
use crate::frames::Mac;
use crate::links::{Heard, Links, Wiring};
use crate::message::Message;
use crate::pulse::{Pulse, Starvation};

const NICENESS: i32 = -20;
/// Nobody acknowledges a farewell.
const FAREWELLS: usize = 3;
const STOPS_WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    pub place: Place,
    pub conflict: Option<Mac>,
    pub predecessor: Option<u64>,
}

type Statuses = BTreeMap<IpAddr, Status>;

#[derive(Clone, Default)]
struct Orders {
    views: Vec<View>,
    /// The addresses that this node serves only as long as its Ingress proxy answers.
    of_proxy: BTreeSet<IpAddr>,
    wiring: Wiring,
    valid_until: Option<Instant>,
}

impl Orders {
    fn without_proxy(mut self) -> Orders {
        for view in self.views.iter_mut().filter(|view| self.of_proxy.contains(&view.address)) {
            view.standing.reaches_endpoints = false;
        }
        self
    }
}

/// Dropping it ends the thread, which first asks the other nodes to wait for a restart.
pub struct Responder {
    orders: watch::Sender<Orders>,
    /// A byte announces new orders.
    bell: UnixStream,
    statuses: watch::Receiver<Statuses>,
    pulse: Pulse,
    logged: Vec<IpAddr>,
}

impl Responder {
    pub fn start() -> io::Result<Responder> {
        let (orders, received_orders) = watch::channel(Orders::default());
        let (report, statuses) = watch::channel(Statuses::new());
        let (bell, ringing) = UnixStream::pair()?;
        bell.set_nonblocking(true)?;
        ringing.set_nonblocking(true)?;

        let pulse = Pulse::default();
        let watched = pulse.clone();
        std::thread::Builder::new()
            .name("addresses".into())
            .spawn(move || run(&received_orders, &ringing, &watched, &report))?;
        Ok(Responder { orders, bell, statuses, pulse, logged: vec![] })
    }

    /// It must beat while there are addresses of the proxy.
    pub fn pulse(&self) -> Pulse {
        self.pulse.clone()
    }

    /// Competes for these addresses from now on. Those `of_proxy` are better off elsewhere if this node is starved.
    pub fn update(&self, views: Vec<View>, of_proxy: BTreeSet<IpAddr>, wiring: Wiring) {
        self.pulse.set_needed(!of_proxy.is_empty());
        self.order(Orders { views, of_proxy, wiring, valid_until: None });
    }

    /// Like [`Responder::update`], but gives the addresses up unless it is called again within `lifetime`.
    pub fn update_for(&self, lifetime: Duration, views: Vec<View>, wiring: Wiring) {
        self.order(Orders {
            views,
            wiring,
            valid_until: Some(Instant::now() + lifetime),
            ..Orders::default()
        });
    }

    fn order(&self, orders: Orders) {
        self.orders.send_replace(orders);
        // If the buffer is full, the thread will wake anyway.
        let _ = (&self.bell).write_all(&[0]);
    }

    pub fn statuses(&mut self) -> Statuses {
        let statuses = self.statuses.borrow_and_update().clone();

        let here = statuses.iter().filter(|(_, status)| status.place == Place::Here);
        let here: Vec<IpAddr> = here.map(|(address, _)| *address).collect();
        if here != self.logged {
            tracing::info!(addresses = ?here, "announcing addresses");
            self.logged = here;
        }
        statuses
    }

    pub async fn changed(&mut self) -> io::Result<()> {
        self.statuses
            .changed()
            .await
            .map_err(|_| io::Error::other("the thread that announces addresses has ended"))
    }

    /// Returns when the thread has sent its farewell.
    pub async fn stop(self) {
        let Responder { bell, mut statuses, .. } = self;
        drop(bell);
        let _ = tokio::time::timeout(STOPS_WITHIN, async { while statuses.changed().await.is_ok() {} }).await;
    }
}

fn run(
    orders: &watch::Receiver<Orders>,
    mut bell: &UnixStream,
    pulse: &Pulse,
    report: &watch::Sender<Statuses>,
) {
    // SAFETY: the call takes no pointers. On Linux it affects only this thread, which also works if it is refused.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };

    let started = Instant::now();
    let mut worker = Worker::default();
    let mut starvation = Starvation::default();
    let mut was_starved = false;
    loop {
        let now = started.elapsed();
        let has_new_orders = match bell.read(&mut [0; 64]) {
            Ok(0) => return worker.say_farewell(now),
            read => read.is_ok(),
        };

        let is_starved = starvation.observe(pulse.last(), Instant::now());
        if has_new_orders || is_starved != was_starved {
            let orders = orders.borrow().clone();
            worker.obey(if is_starved { orders.without_proxy() } else { orders }, now);
            was_starved = is_starved;
        }
        if worker.valid_until.is_some_and(|until| until <= Instant::now()) {
            worker.obey(Orders::default(), now);
        }

        worker.listen(now);
        worker.speak(now);

        let statuses = worker.statuses();
        if *report.borrow() != statuses {
            report.send_replace(statuses);
        }

        let due = worker.claims.values().filter_map(Claim::due).min();
        worker.links.wait(Some(bell.as_fd()), due.map(|due| due.saturating_sub(started.elapsed())));
    }
}

#[derive(Default)]
struct Worker {
    claims: BTreeMap<IpAddr, Claim>,
    links: Links,
    valid_until: Option<Instant>,
    has_failed: bool,
}

impl Worker {
    fn obey(&mut self, orders: Orders, now: Duration) {
        let outcome = self.links.rewire(orders.wiring);
        if let Some(error) = outcome.as_ref().err().filter(|_| !self.has_failed) {
            tracing::error!(%error, "failed to set up ARP or NDP on an interface, where addresses are not announced; will retry");
        }
        self.has_failed = outcome.is_err();
        self.valid_until = orders.valid_until;

        let views: BTreeMap<IpAddr, View> =
            orders.views.into_iter().map(|view| (view.address, view)).collect();
        self.claims.retain(|address, _| views.contains_key(address));
        for (address, view) in views {
            self.claims.entry(address).or_insert_with(|| Claim::new(view.clone(), now)).update(view, now);
        }
    }

    fn listen(&mut self, now: Duration) {
        let mut replies = vec![];
        for heard in self.links.receive() {
            match heard {
                Heard::Message(message) => {
                    replies.extend(
                        self.claims.get_mut(&message.address).and_then(|claim| claim.hear(message, now)),
                    );
                }
                Heard::Answer(address, mac) => {
                    self.claims.entry(address).and_modify(|claim| claim.hear_answer(mac, now));
                }
                Heard::Question(question, interface) => match self.claims.get(&question.about()) {
                    Some(claim) if claim.holds() => self.links.answer(question, interface),
                    Some(claim) if claim.stands_in() => self.links.answer_for_holder(question, interface),
                    _ => {}
                },
            }
        }
        self.links.send(&replies);
    }

    fn speak(&mut self, now: Duration) {
        let mut messages = vec![];
        let mut probed = vec![];
        let mut announced = vec![];
        for (address, claim) in &mut self.claims {
            for action in claim.step(now) {
                match action {
                    Action::Send(message) => messages.push(message),
                    Action::Probe => probed.push(*address),
                    Action::Announce => announced.push(*address),
                }
            }
        }

        // Messages go first, so that no node takes an announcement for a stranger's.
        self.links.send(&messages);
        announced.into_iter().for_each(|address| self.links.announce(address));
        probed.into_iter().for_each(|address| self.links.probe(address));
    }

    fn statuses(&self) -> Statuses {
        let status = |claim: &Claim| Status {
            place: claim.place(),
            conflict: claim.conflict(),
            predecessor: claim.predecessor(),
        };
        self.claims.iter().map(|(address, claim)| (*address, status(claim))).collect()
    }

    fn say_farewell(&self, now: Duration) {
        let farewells: Vec<Message> = self.claims.values().filter_map(|claim| claim.farewell(now)).collect();
        for _ in 0..FAREWELLS {
            self.links.send(&farewells);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::Arc;

    use super::*;
    use crate::interfaces::interfaces;
    use crate::message::Standing;

    /// Three interfaces on one bridge, in a network namespace of this thread.
    const NETWORK: &str = "echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
        ip link set lo up; ip link add lan up type bridge mcast_snooping 0
        for n in 1 2 3; do
            ip link add eth$n address 02:00:00:00:00:0$n type veth peer name to$n
            ip link set to$n master lan up; ip link set eth$n up; ip address add 192.0.2.$n/24 dev eth$n
        done";

    fn wiring(node: u8, address: IpAddr) -> Wiring {
        Wiring::new([address], &[[192, 0, 2, node].into()], &interfaces().unwrap())
    }

    fn compete(responder: &Responder, node: u8, address: IpAddr, is_eligible: bool) {
        responder.update(vec![view(node, address, is_eligible)], BTreeSet::new(), wiring(node, address));
    }

    fn view(node: u8, address: IpAddr, is_eligible: bool) -> View {
        View {
            address,
            service: 7,
            node: node.into(),
            rank: 0,
            standing: Standing { is_eligible, ..Standing::BEST },
            candidates: vec![1, 2],
            ready: Arc::new([1, 2].into()),
            is_first: node == 1,
            is_alone: false,
            is_prepared: true,
        }
    }

    async fn until(responder: &mut Responder, place: Place) {
        until_status(responder, |status| status.place == place).await;
    }

    async fn until_status(responder: &mut Responder, is_reached: impl Fn(&Status) -> bool) {
        let reached = responder.statuses.wait_for(|all| all.values().any(&is_reached));
        tokio::time::timeout(Duration::from_secs(20), reached).await.unwrap().unwrap();
    }

    /// The node whose hardware address a visitor on the third interface gets.
    fn look_up(address: IpAddr) -> Option<u8> {
        let mut visitor = Links::default();
        visitor.rewire(wiring(3, address)).unwrap();
        (0..200).find_map(|_| {
            visitor.probe(address);
            std::thread::sleep(Duration::from_millis(50));
            visitor.receive().into_iter().find_map(|heard| match heard {
                Heard::Answer(_, mac) => Some(mac.0[5]),
                _ => None,
            })
        })
    }

    #[tokio::test]
    async fn the_proxys_address_leaves_a_node_whose_runtime_does_not_run() {
        if !prerequisites::root() || !prerequisites::program("ip") {
            return;
        }
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        assert!(Command::new("sh").args(["-ec", NETWORK]).status().unwrap().success());
        let address = "198.51.100.1".parse().unwrap();

        let mut starved = Responder::start().unwrap();
        starved.update(vec![view(1, address, true)], [address].into(), wiring(1, address));
        until(&mut starved, Place::Here).await;

        let mut healthy = Responder::start().unwrap();
        healthy.update(vec![view(2, address, true)], [address].into(), wiring(2, address));
        let pulse = healthy.pulse();
        tokio::spawn(async move { pulse.beat().await });

        until(&mut healthy, Place::Here).await;
        until(&mut starved, Place::NotHere).await;
        assert_eq!(look_up(address), Some(2));
    }

    #[tokio::test]
    async fn an_address_stays_through_a_restart_and_is_handed_over_on_a_real_link() {
        if !prerequisites::root() || !prerequisites::program("ip") {
            return;
        }
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        assert!(Command::new("sh").args(["-ec", NETWORK]).status().unwrap().success());

        for address in ["198.51.100.1", "2001:db8::1"].map(|text| text.parse().unwrap()) {
            let first = Responder::start().unwrap();
            compete(&first, 1, address, true);
            assert_eq!(look_up(address), Some(1));
            let mut second = Responder::start().unwrap();
            compete(&second, 2, address, true);
            until(&mut second, Place::NotHere).await;

            first.stop().await;
            assert_eq!(look_up(address), Some(1), "{address} during the restart");
            let mut first = Responder::start().unwrap();
            compete(&first, 1, address, true);
            until(&mut first, Place::Here).await;

            compete(&first, 1, address, false);
            until_status(&mut second, |status| status.predecessor == Some(1)).await;
            until(&mut first, Place::NotHere).await;
            assert_eq!(look_up(address), Some(2));
            until_status(&mut second, |status| status.predecessor.is_none()).await;
        }
    }
}
