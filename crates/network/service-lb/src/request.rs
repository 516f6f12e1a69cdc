//! What a Service asks of its load balancer, in its spec and in MetalLB's annotations. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ip_family::IpFamily;
use k8s_openapi::api::core::v1::Service;

use crate::service::{families, is_local};

/// MetalLB's prefixes. If an annotation is there with both, the first prefix counts.
const PREFIXES: [&str; 2] = ["metallb.io", "metallb.universe.tf"];
const ADDRESSES: &str = "loadBalancerIPs";
const SHARING_KEY: &str = "allow-shared-ip";
const POOL: &str = "address-pool";

/// The addresses that a Service asks for, at most one of each IP family.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub addresses: Vec<IpAddr>,
    /// The address in `spec.loadBalancerIP`, which is also in `addresses`.
    pub in_spec: Option<IpAddr>,
    /// Whether the annotation lists the addresses. It has to list all of them.
    pub is_annotated: bool,
}

/// Why a Service's request makes no sense, whatever addresses are free.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    #[error("the requested address {0:?} is no IP address")]
    Malformed(String),
    #[error("the annotation {ADDRESSES} lists several {0} addresses")]
    SameFamily(IpFamily),
    #[error("the annotation {ADDRESSES} lists no {0} address, although the service has that IP family")]
    MissingFamily(IpFamily),
    #[error("the requested address {0} is of none of the service's IP families")]
    OtherFamily(IpAddr),
    #[error("the annotation {ADDRESSES} and spec.loadBalancerIP ask for different addresses")]
    Contradiction,
}

impl Request {
    pub fn of(service: &Service) -> Result<Request, InvalidRequest> {
        let in_spec = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
        let in_spec = in_spec.filter(|text| !text.is_empty()).map(parse).transpose()?;
        let listed = annotation(service, ADDRESSES);
        let addresses: Vec<IpAddr> = match listed {
            Some(list) => list.split(',').map(parse).collect::<Result<_, _>>()?,
            None => in_spec.into_iter().collect(),
        };
        if in_spec.is_some_and(|address| !addresses.contains(&address)) {
            return Err(InvalidRequest::Contradiction);
        }

        for (index, &address) in addresses.iter().enumerate() {
            if !families(service).contains(&IpFamily::of(address)) {
                return Err(InvalidRequest::OtherFamily(address));
            }
            if addresses[..index].iter().any(|earlier| IpFamily::of(*earlier) == IpFamily::of(address)) {
                return Err(InvalidRequest::SameFamily(IpFamily::of(address)));
            }
        }
        Ok(Request { addresses, in_spec, is_annotated: listed.is_some() })
    }

    pub fn address(&self, of_family: IpFamily) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|address| IpFamily::of(*address) == of_family)
    }

    /// The addresses as one word, such as `192.0.2.8,2001:db8::8`.
    pub fn text(&self) -> String {
        self.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }
}

fn parse(text: &str) -> Result<IpAddr, InvalidRequest> {
    let address = text.trim().parse::<IpAddr>();
    // A real address has at most 45 characters, and the error goes into an event.
    let shown = || text.chars().take(64).collect();
    address.map(|address| address.to_canonical()).map_err(|_| InvalidRequest::Malformed(shown()))
}

/// Services can share an address only if they have the same key.
pub fn sharing_key(service: &Service) -> Option<&str> {
    annotation(service, SHARING_KEY)
}

/// The selector of a Service whose address has to be on a node with its pods.
pub fn local_selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    let selector = service.spec.as_ref()?.selector.as_ref();
    selector.filter(|selector| is_local(service) && !selector.is_empty())
}

/// Whether the Service asks for one of MetalLB's pools by its name.
pub fn names_pool(service: &Service) -> bool {
    annotation(service, POOL).is_some()
}

fn annotation<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    let annotations = service.metadata.annotations.as_ref()?;
    let value = PREFIXES.iter().find_map(|prefix| annotations.get(&format!("{prefix}/{name}")))?;
    Some(value.as_str()).filter(|value| !value.is_empty())
}
