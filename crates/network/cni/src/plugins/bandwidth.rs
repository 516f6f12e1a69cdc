//! `bandwidth`: shapes a pod's traffic. Ingress is limited on the host end of its veth; egress is redirected
//! through a dedicated `ifb` device that has the limit.

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};

use netlink::route::{Link, Netlink};
use serde_json::Value;

use crate::request::Request;
use crate::types::{Doing, Error, INVALID_CONFIG, Success, lower_keys};

/// A rate in bytes per second and a burst in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limit {
    rate: u64,
    burst: u32,
}

/// The minimum burst that lets large packets pass.
const BURST_MIN: u64 = 32 * 1024;

fn limit(config: &Value, direction: &str) -> Result<Option<Limit>, Error> {
    let number = |name: &str| match &config[format!("{direction}{name}")] {
        Value::Null => Ok(0),
        value => value.as_u64().ok_or_else(|| {
            Error::new(INVALID_CONFIG, format!("{direction}{name} {value} is not a positive number"))
        }),
    };
    let (rate, burst) = (number("rate")?, number("burst")?);
    match (rate, burst) {
        (0, 0) => return Ok(None),
        (0, _) => return Err(Error::new(INVALID_CONFIG, "if burst is set, rate must also be set")),
        (_, 0) => return Err(Error::new(INVALID_CONFIG, "if rate is set, burst must also be set")),
        _ => {}
    }
    if burst / 8 >= u64::from(u32::MAX) {
        return Err(Error::new(INVALID_CONFIG, "burst cannot be more than 4GB"));
    }
    let rate = (rate / 8).max(1);
    // Runtimes pass the maximum burst for pods that only have a rate, so the limit would apply only after half a
    // gigabyte.
    let burst = if burst == u64::from(u32::MAX) { (rate / 10).max(BURST_MIN) } else { burst / 8 };
    Ok(Some(Limit { rate, burst: u32::try_from(burst.max(1)).unwrap_or(u32::MAX) }))
}

/// The pod's ingress and egress limits.
fn limits(request: &Request) -> Result<[Option<Limit>; 2], Error> {
    let config = lower_keys(&request.config);
    let of_pod = &config["runtimeconfig"]["bandwidth"];
    let config = if of_pod.is_null() { &config } else { of_pod };
    Ok([limit(config, "ingress")?, limit(config, "egress")?])
}

/// The name of the `ifb` device for the pod's egress.
fn ifb_name(request: &Request) -> String {
    let mut hasher = DefaultHasher::new();
    (request.network(), &request.container_id, &request.ifname).hash(&mut hasher);
    format!("bwp{:012x}", hasher.finish() & 0xffff_ffff_ffff)
}

/// The host's end of the pod's link.
fn host_link(netlink: &mut Netlink, previous: &Success) -> Result<Link, Error> {
    for interface in previous.interfaces.iter().filter(|i| i.sandbox.is_empty()) {
        let link = netlink.link(&interface.name).doing(|| format!("failed to find {:?}", interface.name))?;
        if let Some(link) = link.filter(|link| link.kind == "veth") {
            return Ok(link);
        }
    }
    Err(Error::generic("no host interface found in the result of the previous plugins"))
}

pub fn add(request: &Request) -> Result<Success, Error> {
    let limits = limits(request)?;
    let Some(previous) = request.previous()? else {
        return Err(Error::new(INVALID_CONFIG, "must be called as chained plugin"));
    };
    if limits == [None, None] {
        return Ok(previous);
    }
    let mut netlink = Netlink::open().doing(|| "failed to open netlink".into())?;
    let host = host_link(&mut netlink, &previous)?;
    let [receives, sends] = limits;
    if let Some(limit) = receives {
        netlink
            .limit_sending(host.index, limit.rate, limit.burst)
            .doing(|| format!("failed to limit what {} sends", host.name))?;
    }
    if let Some(limit) = sends {
        let name = ifb_name(request);
        netlink.create_ifb(&name, host.mtu).doing(|| format!("failed to create {name}"))?;
        let through = netlink.link(&name).doing(|| format!("failed to find {name}"))?;
        let through = through.ok_or_else(|| Error::generic(format!("{name} disappeared")))?.index;
        let limited = netlink
            .limit_sending(through, limit.rate, limit.burst)
            .and_then(|()| netlink.redirect_received(host.index, through));
        if limited.is_err() {
            let _ = netlink.delete_link(through);
        }
        limited.doing(|| format!("failed to limit what {} receives", host.name))?;
    }
    Ok(previous)
}

/// The limit on the pod's veth is removed together with the veth.
pub fn del(request: &Request) -> Result<(), Error> {
    let (name, mut netlink) = (ifb_name(request), Netlink::open().doing(|| "failed to open netlink".into())?);
    let Some(link) = netlink.link(&name).doing(|| format!("failed to find {name}"))? else { return Ok(()) };
    match netlink.delete_link(link.index) {
        Err(e) if e.raw_os_error() != Some(libc::ENODEV) => {
            Err(e).doing(|| format!("failed to delete {name}"))
        }
        _ => Ok(()),
    }
}

pub fn check(request: &Request) -> Result<(), Error> {
    let mut netlink = Netlink::open().doing(|| "failed to open netlink".into())?;
    let name = ifb_name(request);
    let missing = limits(request)?[1].is_some()
        && netlink.link(&name).doing(|| format!("failed to find {name}"))?.is_none();
    if missing {
        Err(Error::generic(format!("{name} is missing, which limits what the pod sends")))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_limits_override_network_limits() {
        let all = u32::MAX;
        for (config, want) in [
            (json!({}), Ok([None, None])),
            (
                json!({"ingressRate": 8_000_000, "ingressBurst": 800_000}),
                Ok([Some(Limit { rate: 1_000_000, burst: 100_000 }), None]),
            ),
            (
                json!({"ingressRate": 8, "ingressBurst": 8, "runtimeConfig": {"bandwidth":
                    {"egressRate": 80_000_000u64, "egressBurst": all}}}),
                Ok([None, Some(Limit { rate: 10_000_000, burst: 1_000_000 })]),
            ),
            (json!({"egressRate": 8}), Err("if rate is set, burst must also be set")),
            (json!({"egressBurst": 8}), Err("if burst is set, rate must also be set")),
            (json!({"egressRate": 8, "egressBurst": 1u64 << 36}), Err("burst cannot be more than 4GB")),
        ] {
            let request = Request {
                container_id: "c".into(),
                netns: String::new(),
                ifname: "eth0".into(),
                args: Default::default(),
                raw_args: String::new(),
                path: vec![],
                config: config.clone(),
            };
            assert_eq!(limits(&request).map_err(|e| e.msg), want.map_err(str::to_owned), "{config}");
        }
    }
}
