//! Kernel events for links, addresses and routes.

use std::io;

use ipnet::IpNet;
use netlink::route::{self, RTM_DELADDR, RTM_DELLINK, RTM_DELROUTE, RTM_NEWADDR, RTM_NEWLINK};
use netwatch::{Events, Message, Protocol};

const GROUP_LINK: u32 = 1;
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
}

/// Watches the network namespace it was opened in.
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
        _ => None,
    }
}
