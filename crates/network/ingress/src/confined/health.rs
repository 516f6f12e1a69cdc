//! Sets endpoints aside that are dead or hang, so that not every request waits for them.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use tokio::time::Instant;

const ASIDE_FOR: Duration = Duration::from_secs(10);
/// An endpoint hangs if it has had several requests, and has responded to none for so long.
const HANGS_AFTER: Duration = Duration::from_secs(2);

/// The addresses of the endpoints on silent nodes.
#[derive(Clone, Default)]
pub struct SilentEndpoints(Arc<ArcSwap<HashSet<IpAddr>>>);

impl SilentEndpoints {
    /// Reads `slices` only while a node is silent.
    pub fn update(&self, nodes: &BTreeSet<String>, slices: impl Iterator<Item = EndpointSlice>) {
        let mut silent = HashSet::new();
        if !nodes.is_empty() {
            for endpoint in slices.flat_map(|slice| slice.endpoints.into_iter().flatten()) {
                let Some(node) = &endpoint.node_name else { continue };
                let addresses = endpoint.addresses.iter().filter_map(|ip| ip.parse::<IpAddr>().ok());
                silent.extend(addresses.filter(|ip| liveness::is_avoided(nodes, node, *ip)));
            }
        }
        self.0.store(Arc::new(silent));
    }

    pub fn contains(&self, address: SocketAddr) -> bool {
        self.0.load().contains(&address.ip())
    }
}

#[derive(Default)]
struct Record {
    /// Set while the last connection attempt has failed: when the next request may try.
    dead_until: Option<Instant>,
    unanswered: Option<Unanswered>,
    /// Whether a connection attempt runs that no request waits for.
    is_checked: bool,
}

/// The requests since an endpoint's last response, whether or not their visitors still wait.
struct Unanswered {
    first: Instant,
    last: Instant,
    are_several: bool,
}

enum Verdict {
    Usable,
    Hanging,
    Dead,
}

#[derive(Default)]
pub struct Health {
    records: Mutex<BTreeMap<SocketAddr, Record>>,
    silent: SilentEndpoints,
}

impl Health {
    pub fn new(silent: SilentEndpoints) -> Health {
        Health { records: Mutex::default(), silent }
    }

    fn with<T>(&self, address: SocketAddr, change: impl FnOnce(&mut Record) -> T) -> T {
        change(self.records.lock().entry(address).or_default())
    }

    pub fn failed(&self, address: SocketAddr) {
        self.with(address, |record| {
            record.dead_until = Some(Instant::now() + ASIDE_FOR);
            record.unanswered = None;
        });
    }

    pub fn connected(&self, address: SocketAddr) {
        self.with(address, |record| record.dead_until = None);
    }

    pub fn asked(&self, address: SocketAddr) {
        let now = Instant::now();
        self.with(address, |record| {
            let first = record.unanswered.as_ref().map(|earlier| earlier.first);
            record.unanswered =
                Some(Unanswered { first: first.unwrap_or(now), last: now, are_several: first.is_some() });
        });
    }

    pub fn responded(&self, address: SocketAddr) {
        self.with(address, |record| record.unanswered = None);
    }

    /// Returns false if a check is already running.
    pub fn begin_check(&self, address: SocketAddr) -> bool {
        self.with(address, |record| !std::mem::replace(&mut record.is_checked, true))
    }

    pub fn end_check(&self, address: SocketAddr) {
        self.with(address, |record| record.is_checked = false);
    }

    pub fn keep(&self, wanted: impl Fn(&SocketAddr) -> bool) {
        self.records.lock().retain(|address, _| wanted(address));
    }

    /// Whether the endpoint's node is silent, or the last connection attempt has failed.
    pub fn is_dead(&self, address: SocketAddr) -> bool {
        self.silent.contains(address) || self.with(address, |record| record.dead_until.is_some())
    }

    /// When its time is up, one caller gets to try an endpoint that was set aside.
    fn judge(&self, address: SocketAddr) -> Verdict {
        if self.silent.contains(address) {
            return Verdict::Dead;
        }

        self.with(address, |record| match (&mut record.dead_until, &record.unanswered) {
            (Some(until), _) if Instant::now() < *until => Verdict::Dead,
            (Some(until), _) => {
                *until = Instant::now() + ASIDE_FOR;
                Verdict::Usable
            }
            (None, Some(Unanswered { first, last, are_several: true }))
                if first.elapsed() >= HANGS_AFTER && last.elapsed() < ASIDE_FOR =>
            {
                Verdict::Hanging
            }
            (None, _) => Verdict::Usable,
        })
    }

    /// All `addresses`, beginning at the index `first`. Those that hang come late, and the dead ones last.
    ///
    /// An endpoint that hangs may only be slow, so it keeps its place if the request `is_sticky`.
    pub fn order<'a>(
        &'a self,
        addresses: &'a [SocketAddr],
        first: usize,
        is_sticky: bool,
    ) -> impl Iterator<Item = SocketAddr> + 'a {
        let mut at = 0;
        let mut hanging = VecDeque::new();
        let mut dead = VecDeque::new();
        std::iter::from_fn(move || {
            while at < addresses.len() {
                let address = addresses[first.wrapping_add(at) % addresses.len()];
                at += 1;
                match self.judge(address) {
                    Verdict::Dead => dead.push_back(address),
                    Verdict::Hanging if !is_sticky => hanging.push_back(address),
                    Verdict::Hanging | Verdict::Usable => return Some(address),
                }
            }
            hanging.pop_front().or_else(|| dead.pop_front())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(number: u8) -> SocketAddr {
        ([10, 0, 0, number], number.into()).into()
    }

    fn order(health: &Health, first: usize, is_sticky: bool) -> Vec<u16> {
        health.order(&[1, 2, 3].map(endpoint), first, is_sticky).map(|address| address.port()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_endpoint_comes_last_until_one_request_finds_it_alive() {
        let health = Health::default();
        let ports = |first| order(&health, first, false);
        assert_eq!([ports(0), ports(4)], [[1, 2, 3], [2, 3, 1]]);
        health.failed(endpoint(1));
        assert_eq!(ports(0), [2, 3, 1]);
        tokio::time::advance(ASIDE_FOR).await;
        assert_eq!([ports(0), ports(0)], [[1, 2, 3], [2, 3, 1]]);
        health.connected(endpoint(1));
        assert_eq!(ports(0), [1, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_endpoint_that_responds_to_nothing_keeps_only_its_sessions() {
        let health = Health::default();
        health.asked(endpoint(1));
        tokio::time::advance(HANGS_AFTER).await;
        assert_eq!(order(&health, 0, false), [1, 2, 3], "one slow request");

        health.asked(endpoint(1));
        assert_eq!([order(&health, 0, false), order(&health, 0, true)], [[2, 3, 1], [1, 2, 3]]);
        tokio::time::advance(ASIDE_FOR).await;
        assert_eq!(order(&health, 0, false), [1, 2, 3]);

        health.asked(endpoint(1));
        health.responded(endpoint(1));
        assert_eq!(order(&health, 0, false), [1, 2, 3]);
    }

    #[test]
    fn the_endpoints_of_a_silent_node_come_last() {
        let slice = serde_json::json!({"addressType": "IPv4", "endpoints": [
            {"addresses": ["10.0.0.1"], "nodeName": "a"}, {"addresses": ["10.0.0.2"], "nodeName": "b"}]});
        let health = Health::default();

        health
            .silent
            .update(&["a".to_owned()].into(), std::iter::once(apimachinery::object::typed(&slice).unwrap()));
        assert_eq!(order(&health, 0, true), [2, 3, 1]);
        health.silent.update(&BTreeSet::new(), std::iter::empty());
        assert_eq!(order(&health, 0, true), [1, 2, 3]);
    }
}
