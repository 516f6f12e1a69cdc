//! Gives Services their addresses from the pools, and lets them share an address by MetalLB's rules. Pure.
//!
//! First every Service keeps the addresses that it has and still wants. Then those that name an address get it, and
//! last the others get any. So no Service takes another's address, whatever their ages.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use erased::Sort;
use ip_family::IpFamily;
use k8s_openapi::api::core::v1::Service;

use crate::conditions::Conditions;
use crate::pool::Pool;
use crate::ports::{self, Port};
use crate::request::{InvalidRequest, Request, local_selector, names_pool, sharing_key};
use crate::service::{addresses_now, families, key};

/// The result of the assignment for one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Addresses(Vec<IpAddr>),
    /// The service has addresses, but not those that it asks for.
    NotAsRequested(Vec<IpAddr>, String),
    /// The service gets no address, for example because a port or address that it needs is taken.
    Refused(String),
}

impl Outcome {
    pub fn addresses(&self) -> &[IpAddr] {
        match self {
            Outcome::Addresses(addresses) | Outcome::NotAsRequested(addresses, _) => addresses,
            Outcome::Refused(_) => &[],
        }
    }

    /// Why the service does not get what it asks for.
    pub fn problem(&self) -> Option<&str> {
        match self {
            Outcome::Addresses(_) => None,
            Outcome::NotAsRequested(_, why) | Outcome::Refused(why) => Some(why),
        }
    }
}

#[cfg(test)]
impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.addresses().iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))?;
        self.problem().map_or(Ok(()), |why| write!(f, ": {why}"))
    }
}

/// Why a Service gets no address.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum NoAddress {
    #[error("the address {0} is in none of the pools")]
    Outside(IpAddr),
    #[error("the address {0} belongs to a service of another controller")]
    Foreign(IpAddr),
    #[error(
        "the address {0} belongs to another service, {1}; to share it, both need the same value in the annotation \
         metallb.io/allow-shared-ip"
    )]
    Taken(IpAddr, String),
    #[error("{protocol} port {number} of the address {0} belongs to service {1}", protocol = .2.0, number = .2.1)]
    PortTaken(IpAddr, String, Port),
    #[error(
        "the address {0} can be shared with service {1} only if both have the externalTrafficPolicy Cluster, or both \
         have Local and the same selector"
    )]
    OtherPods(IpAddr, String),
    #[error("all addresses of the pools are taken")]
    Exhausted,
    #[error("the pools have no addresses of the service's IP families")]
    OtherFamily,
}

/// A Service on its way to its addresses.
struct Applicant<'a> {
    service: &'a Service,
    /// The Service's IP families in which the pools have addresses.
    families: Vec<IpFamily>,
    /// After an error, the Service keeps what it has and gets nothing new.
    request: Result<Request, String>,
    addresses: Vec<IpAddr>,
}

struct Allocator<'a> {
    pools: &'a [Pool],
    /// The addresses that other controllers assigned.
    foreign: &'a BTreeSet<IpAddr>,
    /// The addresses that Services name. They are left free for these Services.
    named: BTreeSet<IpAddr>,
    users: BTreeMap<IpAddr, Vec<&'a Service>>,
}

/// Returns the outcome for each of `services` by its key. Where all else is equal, earlier Services take precedence.
pub fn allocate(
    services: &[&Service],
    pools: &[Pool],
    foreign: &BTreeSet<IpAddr>,
) -> BTreeMap<String, Outcome> {
    let named = services.iter().flat_map(|service| Request::of(service)).flat_map(|asked| asked.addresses);
    let mut allocator = Allocator { pools, foreign, named: named.collect(), users: BTreeMap::new() };
    let mut applicants: Vec<Applicant<'_>> =
        services.iter().map(|service| Applicant::new(service, pools)).collect();

    // If an edit ends the sharing of an address, the Service that added a port or dropped its key is the one to leave.
    applicants.order_by_key(|Applicant { service, .. }| {
        let has_new_ports = !ports::wanted(service).is_subset(&ports::published(service));
        (addresses_now(service).is_empty(), has_new_ports, sharing_key(service).is_none())
    });
    applicants.iter_mut().for_each(|applicant| allocator.keep(applicant));

    applicants.order_by_key(|applicant| {
        let names_none = applicant.request.as_ref().is_ok_and(|request| request.addresses.is_empty());
        let Applicant { service, .. } = applicant;
        (names_none, service.metadata.creation_timestamp.as_ref().map(|time| time.0), key(service))
    });
    applicants.into_iter().map(|applicant| (key(applicant.service), allocator.complete(applicant))).collect()
}

impl<'a> Applicant<'a> {
    fn new(service: &'a Service, pools: &[Pool]) -> Applicant<'a> {
        let mut families = families(service);
        families.retain(|wanted| pools.iter().any(|pool| IpFamily::of(pool.first()) == *wanted));

        let request = Request::of(service).map_err(|error| error.to_string()).and_then(|request| {
            let missing = families.iter().find(|wanted| request.address(**wanted).is_none());
            if let Some(missing) = missing.filter(|_| request.is_annotated) {
                return Err(InvalidRequest::MissingFamily(*missing).to_string());
            }
            postponement(service, &request, pools).map_or(Ok(request), Err)
        });
        Applicant { service, families, request, addresses: vec![] }
    }
}

/// Explains that the Service stays at another address than its annotation names, if it got that address while the
/// annotation had no effect. Clients rely on the address by now.
///
/// The explanation begins with the request. Once the request differs from the stored explanation, the Service moves.
fn postponement(service: &Service, request: &Request, pools: &[Pool]) -> Option<String> {
    let mut has = addresses_now(service);
    has.retain(|address| pools.iter().any(|pool| pool.contains(*address)));
    let lacking = request.addresses.iter().find(|address| !has.contains(address))?;
    if has.is_empty() || request.in_spec.is_some_and(|address| !has.contains(&address)) {
        return None;
    }

    let asked = request.text();
    let is_unchanged = match Conditions::of(service).request {
        None => true,
        Some(stored) => stored.is_err_and(|why| why.split(' ').next() == Some(&asked)),
    };
    is_unchanged.then(|| {
        format!(
            "{asked} is in the annotation loadBalancerIPs, but the service keeps the address that an earlier release of \
             Isopod gave it; to move it, set its spec.loadBalancerIP to {lacking}"
        )
    })
}

impl<'a> Allocator<'a> {
    /// Lets the Service keep its addresses, unless it asks for others.
    fn keep(&mut self, applicant: &mut Applicant<'a>) {
        let has = addresses_now(applicant.service);
        for wanted in applicant.families.clone() {
            let named = applicant.request.as_ref().ok().and_then(|request| request.address(wanted));
            let kept = has.iter().copied().find(|address| {
                IpFamily::of(*address) == wanted
                    && named.is_none_or(|named| named == *address)
                    && self.admits(*address, applicant.service).is_ok()
            });
            self.assign(applicant, kept);
        }
    }

    /// Gives the Service all addresses that it lacks, or none of them.
    fn complete(&mut self, mut applicant: Applicant<'a>) -> Outcome {
        let unmet = match &applicant.request {
            Err(why) => Some(why.clone()),
            Ok(request) => match self.choose(&applicant, request) {
                Err(why) => Some(why.to_string()),
                Ok(chosen) => {
                    let needs_pool = request.addresses.is_empty() && names_pool(applicant.service);
                    self.assign(&mut applicant, chosen);
                    needs_pool.then(|| {
                        "the annotation address-pool has no effect, as the pools have no names; name an address in the \
                         annotation metallb.io/loadBalancerIPs"
                            .to_owned()
                    })
                }
            },
        };

        let Applicant { mut addresses, families, .. } = applicant;
        addresses
            .order_by_key(|address| families.iter().position(|listed| *listed == IpFamily::of(*address)));
        match unmet {
            None => Outcome::Addresses(addresses),
            Some(why) if addresses.is_empty() => Outcome::Refused(why),
            Some(why) => Outcome::NotAsRequested(addresses, why),
        }
    }

    fn choose(&self, applicant: &Applicant<'_>, request: &Request) -> Result<Vec<IpAddr>, NoAddress> {
        let mut chosen = request.addresses.clone();
        chosen.retain(|address| !applicant.addresses.contains(address));
        chosen.iter().try_for_each(|address| self.admits(*address, applicant.service))?;
        if applicant.families.is_empty() {
            return Err(NoAddress::OtherFamily);
        }

        for wanted in &applicant.families {
            if !applicant.addresses.iter().chain(&chosen).any(|address| IpFamily::of(*address) == *wanted) {
                chosen.push(self.any(*wanted, applicant.service).ok_or(NoAddress::Exhausted)?);
            }
        }
        Ok(chosen)
    }

    /// An address that the Service can share, or else the lowest free address.
    fn any(&self, of_family: IpFamily, service: &Service) -> Option<IpAddr> {
        if sharing_key(service).is_some() {
            let mut in_use = self.users.keys().copied().filter(|address| IpFamily::of(*address) == of_family);
            if let Some(shared) = in_use.find(|address| self.admits(*address, service).is_ok()) {
                return Some(shared);
            }
        }

        let is_taken = |address: &IpAddr| {
            self.users.contains_key(address) || self.foreign.contains(address) || self.named.contains(address)
        };
        self.pools
            .iter()
            .filter(|pool| IpFamily::of(pool.first()) == of_family)
            .find_map(|pool| pool.free(is_taken))
    }

    /// Checks that the Service can have the address, beside the Services that have it so far.
    fn admits(&self, address: IpAddr, service: &Service) -> Result<(), NoAddress> {
        if !self.pools.iter().any(|pool| pool.contains(address)) {
            return Err(NoAddress::Outside(address));
        }
        if self.foreign.contains(&address) {
            return Err(NoAddress::Foreign(address));
        }

        for user in self.users.get(&address).into_iter().flatten() {
            if sharing_key(service).is_none() || sharing_key(service) != sharing_key(user) {
                return Err(NoAddress::Taken(address, key(user)));
            }
            if local_selector(service) != local_selector(user) {
                return Err(NoAddress::OtherPods(address, key(user)));
            }
            if let Some(port) = ports::wanted(service).intersection(&ports::wanted(user)).next() {
                return Err(NoAddress::PortTaken(address, key(user), port.clone()));
            }
        }
        Ok(())
    }

    fn assign(&mut self, applicant: &mut Applicant<'a>, addresses: impl IntoIterator<Item = IpAddr>) {
        for address in addresses {
            self.users.entry(address).or_default().push(applicant.service);
            applicant.addresses.push(address);
        }
    }
}
