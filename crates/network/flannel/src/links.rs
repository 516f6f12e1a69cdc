//! Kernel events for links, addresses, routes and neighbours.

use std::io;

use ipnet::IpNet;
use netlink::route::{
    self, RTM_DELADDR, RTM_DELLINK, RTM_DELNEIGH, RTM_DELROUTE, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWNEIGH,
    RTM_NEWROUTE, ReportedNeighbour, Route,
};
use netwatch::{Events, Message, Protocol};

const GROUP_LINK: u32 = 1;
const GROUP_NEIGHBOUR: u32 = 3;
const GROUP_IPV4_ADDRESS: u32 = 5;
const GROUP_IPV4_ROUTE: u32 = 7;
const GROUP_IPV6_ADDRESS: u32 = 9;
const GROUP_IPV6_ROUTE: u32 = 11;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The link with this index was added, removed or changed.
    Link(u32),
    /// An address of the link with this index was added, removed or changed.
    Address(u32),
    RouteDeleted(IpNet),
    /// A route was added or replaced.
    RouteSet(Route),
    NeighbourDeleted(ReportedNeighbour),
    /// A neighbour or forwarding entry was added or changed.
    NeighbourSet(ReportedNeighbour),
}

/// Watches the network namespace it was opened in. The default watches nothing.
#[derive(Default)]
pub struct Links {
    events: Option<Events>,
}

impl Links {
    pub fn open() -> Links {
        let groups = [GROUP_LINK, GROUP_IPV4_ADDRESS, GROUP_IPV4_ROUTE, GROUP_IPV6_ADDRESS, GROUP_IPV6_ROUTE];
        let events = Events::open(Protocol::Route, &groups)
            .inspect_err(|error| tracing::warn!(%error, "failed to watch network interfaces; deleted routes to pods will not be restored"));
        Links { events: events.ok() }
    }

    /// Watches only the neighbour and forwarding entries of these tunnels. The entries of other links change all the
    /// time, even on an idle node.
    pub fn of_tunnel_entries(tunnels: &[u32]) -> Links {
        if tunnels.is_empty() {
            return Links::default();
        }

        let events = Events::open(Protocol::Route, &[GROUP_NEIGHBOUR])
            .and_then(|events| events.keep_only_links(tunnels).map(|()| events))
            .inspect_err(|error| tracing::warn!(%error, "failed to watch the tunnel's entries; deleted ones will not be restored"));
        Links { events: events.ok() }
    }

    /// Waits for an event that `matters`. Safe to cancel.
    pub async fn changed(&mut self, matters: impl Fn(&Event) -> bool) {
        loop {
            let Some(events) = &mut self.events else { return std::future::pending().await };
            match events.ready().await.and_then(|()| take(events, &matters)) {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to read network interface events; deleted routes to pods will no longer be restored"
                    );
                    self.events = None;
                }
            }
        }
    }

    /// Discards pending events.
    pub fn skip(&mut self) {
        if let Some(events) = &mut self.events {
            let _ = events.drain(|_| {});
        }
    }
}

fn take(events: &mut Events, matters: impl Fn(&Event) -> bool) -> io::Result<bool> {
    let mut any = false;
    let complete = events.drain(|message| any = any || read(message).is_some_and(|event| matters(&event)))?;
    Ok(any || !complete)
}

fn read(message: Message<'_>) -> Option<Event> {
    match message.kind {
        RTM_NEWLINK | RTM_DELLINK => Some(Event::Link(route::parse_link(message.body).index)),
        RTM_NEWADDR | RTM_DELADDR => {
            let index = message.body.get(4..8)?.try_into().ok()?;
            Some(Event::Address(u32::from_ne_bytes(index)))
        }
        RTM_DELROUTE => route::parse_route(message.body).map(|route| Event::RouteDeleted(route.dst)),
        RTM_NEWROUTE => route::parse_route(message.body).map(Event::RouteSet),
        RTM_DELNEIGH => route::parse_neighbour(message.body).map(Event::NeighbourDeleted),
        RTM_NEWNEIGH => route::parse_neighbour(message.body).map(Event::NeighbourSet),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use netlink::route::{Mac, Neighbour, Netlink};
    use testkit::netns::{Namespace, privileged};

    use super::*;

    #[test]
    fn the_neighbours_of_other_links_never_reach_the_daemon() {
        if !privileged() {
            return;
        }
        let node = Namespace::new();
        node.sh("ip link add tunnel up type veth peer name eth0; ip link set eth0 up");

        node.run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let _context = runtime.enter();
            let mut netlink = Netlink::open().unwrap();
            let [eth0, tunnel] = ["eth0", "tunnel"].map(|name| netlink.link(name).unwrap().unwrap().index);
            let mut links = Links::of_tunnel_entries(&[tunnel]);

            for device in [eth0, tunnel] {
                netlink
                    .set_neighbour(&Neighbour { device, mac: Mac([2; 6]), ip: [192, 0, 2, 9].into() })
                    .unwrap();
            }

            let devices = RefCell::new(BTreeSet::new());
            let record = |event: &Event| {
                if let Event::NeighbourSet(entry) = event {
                    devices.borrow_mut().insert(entry.device);
                }
                false
            };
            take(links.events.as_mut().unwrap(), record).unwrap();
            assert_eq!(devices.into_inner(), BTreeSet::from([tunnel]));
        });
    }
}
