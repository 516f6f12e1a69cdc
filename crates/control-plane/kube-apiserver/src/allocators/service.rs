//! Determines from a Service's spec which addresses and ports to allocate.

use std::collections::HashMap;
use std::net::IpAddr;

use apimachinery::status::Status;
use serde_json::{Value, json};

use super::fields::{invalid, is_headless, kind, texts};
use super::number_range::NumberRange;
use super::{Held, Range, Used, address, families, number};
use crate::interfaces::Reservation;
use crate::security::failure;

/// The values a service holds.
#[derive(Clone, Debug, Default)]
pub struct Values {
    pub addresses: Vec<IpAddr>,
    pub node_ports: Vec<u16>,
}

fn port_number(value: &Value) -> u16 {
    value.as_u64().and_then(|n| u16::try_from(n).ok()).unwrap_or_default()
}

fn needs_node_ports(service: &Value) -> bool {
    match kind(service) {
        "NodePort" => true,
        "LoadBalancer" => service["spec"]["allocateLoadBalancerNodePorts"].as_bool().unwrap_or(true),
        _ => false,
    }
}

fn may_have_node_ports(service: &Value) -> bool {
    matches!(kind(service), "NodePort" | "LoadBalancer")
}

fn needs_health_check(service: &Value) -> bool {
    kind(service) == "LoadBalancer" && service["spec"]["externalTrafficPolicy"] == "Local"
}

pub fn values(service: &Value) -> Values {
    let spec = &service["spec"];
    let mut out = Values::default();
    if kind(service) != "ExternalName" && !is_headless(service) {
        let mut ips = texts(&spec["clusterIPs"]);
        ips.extend(spec["clusterIP"].as_str().map(str::to_owned));
        for ip in ips.iter().filter_map(|ip| ip.parse().ok()) {
            if !out.addresses.contains(&ip) {
                out.addresses.push(ip);
            }
        }
    }
    if may_have_node_ports(service) {
        for port in spec["ports"].as_array().into_iter().flatten() {
            let port = port_number(&port["nodePort"]);
            if port != 0 && !out.node_ports.contains(&port) {
                out.node_ports.push(port);
            }
        }
    }
    let health = port_number(&spec["healthCheckNodePort"]);
    if needs_health_check(service) && health != 0 {
        out.node_ports.push(health);
    }
    out
}

struct Work<'a> {
    ranges: &'a [Range],
    ports: NumberRange,
    /// The node ports that the service names. None of them may be picked for another of its ports.
    named_ports: Vec<u16>,
    used: &'a Used,
    reservation: Reservation,
}

impl Work<'_> {
    fn is_port_taken(&self, port: u16) -> bool {
        self.used.has(Held::NodePort(port)) || self.reservation.node_ports.contains(&port)
    }

    fn take_address(&mut self, service: &Value, requested: &str, family: &str) -> Result<IpAddr, Status> {
        let name = service["metadata"]["name"].as_str().unwrap_or_default();
        let ip = if requested.is_empty() {
            let taken = |v4: bool, n: u128| self.used.has(Held::Address(address(n, v4)));
            let v4 = family == "IPv4";
            let mut ranges = self.ranges.iter().filter(|r| r.family() == family);
            let picked = ranges.find_map(|r| r.numbers.pick(|n| taken(v4, n)));
            address(
                picked.ok_or_else(|| {
                    failure::internal(format!(
                        "failed to allocate a serviceIP for Service {name:?}: range is full"
                    ))
                })?,
                v4,
            )
        } else {
            let list = json!([requested]);
            let fail = |why: &str| {
                invalid(
                    service,
                    "spec.clusterIPs",
                    &list,
                    &format!("failed to allocate IP {requested}: {why}"),
                )
            };
            let ip: IpAddr = requested.parse().map_err(|_| fail("not an IP address"))?;
            let in_family = self.ranges.iter().filter(|r| r.family() == family);
            let known = in_family.clone().any(|r| r.net.contains(&ip) && r.numbers.contains(number(ip)));
            if !known {
                let cidrs: Vec<String> = in_family.map(|r| r.net.to_string()).collect();
                return Err(fail(&format!(
                    "the provided IP ({ip}) is not in the valid range. The range of valid IPs is {}",
                    cidrs.join(",")
                )));
            }
            if self.used.has(Held::Address(ip)) {
                return Err(fail("provided IP is already allocated"));
            }
            ip
        };
        self.reservation.addresses.push(ip);
        Ok(ip)
    }

    fn take_port(&mut self, port: u16) -> Result<(), String> {
        if !self.ports.contains(u128::from(port)) {
            return Err(format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                self.ports.first, self.ports.last
            ));
        }
        if self.is_port_taken(port) {
            return Err("provided port is already allocated".into());
        }
        self.reservation.node_ports.push(port);
        Ok(())
    }

    fn any_port(&mut self) -> Result<u16, Status> {
        let picked =
            self.ports.pick(|n| self.is_port_taken(n as u16) || self.named_ports.contains(&(n as u16)));
        let port = picked.ok_or_else(|| failure::internal("failed to allocate a nodePort: range is full"))?;
        let port = port as u16;
        self.reservation.node_ports.push(port);
        Ok(port)
    }

    fn addresses(&mut self, service: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        if kind(service) == "ExternalName" || is_headless(service) {
            return Ok(());
        }
        let held = old.map(|o| values(o).addresses).unwrap_or_default();
        let families = texts(&service["spec"]["ipFamilies"]);
        let requested = texts(&service["spec"]["clusterIPs"]);
        let mut ips = Vec::new();
        for (i, family) in families.iter().enumerate() {
            let requested = requested.get(i).map(String::as_str).unwrap_or_default();
            let ip = match requested.parse::<IpAddr>() {
                Ok(ip) if held.contains(&ip) => ip,
                _ => self.take_address(service, requested, family)?,
            };
            ips.push(ip.to_string());
        }
        if let Some(first) = ips.first() {
            service["spec"]["clusterIP"] = json!(first);
        }
        service["spec"]["clusterIPs"] = json!(ips);
        Ok(())
    }

    fn node_ports(&mut self, service: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        if !may_have_node_ports(service) {
            return Ok(());
        }
        let mut held = old.map(|o| values(o).node_ports).unwrap_or_default();
        held.retain(|port| *port != port_number(&service["spec"]["healthCheckNodePort"]));
        let allocate = needs_node_ports(service);
        let mut ports = service["spec"]["ports"].as_array().cloned().unwrap_or_default();
        // TCP and UDP on the same port of one service share a node port, on creation.
        let mut by_port: HashMap<u64, u16> = HashMap::new();
        if old.is_none() {
            for port in &ports {
                let node_port = port_number(&port["nodePort"]);
                if node_port != 0 {
                    by_port.entry(port["port"].as_u64().unwrap_or_default()).or_insert(node_port);
                }
            }
        }
        let mut taken_here: Vec<u16> = Vec::new();
        for (i, port) in ports.iter_mut().enumerate() {
            let requested = port_number(&port["nodePort"]);
            if requested == 0 {
                if !allocate {
                    continue;
                }
                let number = port["port"].as_u64().unwrap_or_default();
                let node_port = match by_port.get(&number) {
                    Some(known) if taken_here.contains(known) => *known,
                    Some(known) => {
                        let known = *known;
                        self.take_port(known).map_err(|why| {
                            invalid(service, &format!("spec.ports[{i}].nodePort"), &json!(known), &why)
                        })?;
                        known
                    }
                    None => self.any_port()?,
                };
                if old.is_none() {
                    by_port.insert(number, node_port);
                }
                taken_here.push(node_port);
                port["nodePort"] = json!(node_port);
            } else if !held.contains(&requested) && !taken_here.contains(&requested) {
                self.take_port(requested).map_err(|why| {
                    invalid(service, &format!("spec.ports[{i}].nodePort"), &json!(requested), &why)
                })?;
                taken_here.push(requested);
            }
        }
        service["spec"]["ports"] = Value::Array(ports);
        Ok(())
    }

    fn health_check(&mut self, service: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        if !needs_health_check(service) || old.is_some_and(needs_health_check) {
            return Ok(());
        }
        let requested = port_number(&service["spec"]["healthCheckNodePort"]);
        if requested == 0 {
            service["spec"]["healthCheckNodePort"] = json!(self.any_port()?);
            return Ok(());
        }
        self.take_port(requested).map_err(|why| {
            failure::internal(format!("failed to allocate requested HealthCheck NodePort {requested}: {why}"))
        })
    }
}

/// `namespace/name`
pub(super) fn key(service: &Value) -> String {
    let text = |field: &str| service["metadata"][field].as_str().unwrap_or_default();
    apimachinery::object::object_key(text("namespace"), text("name"))
}

/// Fills in the values of a created or updated Service, avoiding those in `used`. Returns what must be reserved.
/// Addresses come from `ranges`; the `configured` ranges decide which IP families there are.
pub(super) fn choose(
    service: &mut Value,
    old: Option<&Value>,
    ranges: &[Range],
    configured: &[Range],
    ports: NumberRange,
    used: &Used,
) -> Result<Reservation, Status> {
    if !service["spec"].is_object() {
        return Ok(Reservation::default());
    }
    if texts(&service["spec"]["clusterIPs"]).is_empty()
        && let Some(ip) = service["spec"]["clusterIP"].as_str().filter(|ip| !ip.is_empty())
    {
        service["spec"]["clusterIPs"] = json!([ip]);
    }
    if kind(service) != "ExternalName" {
        families::choose(service, old, configured)?;
    }

    let named_ports = values(service).node_ports;
    let reservation = Reservation { service: key(service), ..Reservation::default() };
    let mut work = Work { ranges, ports, named_ports, used, reservation };
    work.addresses(service, old)?;
    work.node_ports(service, old)?;
    work.health_check(service, old)?;

    if let Some(old) = old {
        let kept = values(service).addresses;
        work.reservation.given_up =
            values(old).addresses.into_iter().filter(|ip| !kept.contains(ip)).collect();
    }
    Ok(work.reservation)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(spec: Value, old: Option<Value>) -> Result<Value, String> {
        let ranges = [Range::new("10.0.0.0/24".parse().unwrap())];
        let ports = NumberRange { first: 30000, last: 30099, static_part: 16 };
        let object = |spec| json!({"metadata": {"namespace": "a", "name": "s"}, "spec": spec});
        let mut service = object(spec);
        let mut used = Used::default();
        if let Some(old) = &old {
            used.add(&values(&object(old.clone())));
            api::strategy("", "services").prepare_for_update(&mut service, &object(old.clone()));
        }
        used.added.insert(Held::NodePort(30001));
        choose(&mut service, old.map(object).as_ref(), &ranges, &ranges, ports, &used)
            .map(|_| service["spec"].clone())
            .map_err(|e| e.message)
    }

    #[test]
    fn a_port_that_the_service_names_is_not_picked_for_another_of_its_ports() {
        // They name all ports but one of those that are picked first.
        let named = (30017..30099).map(|port| json!({"port": port, "nodePort": port}));
        let ports: Vec<Value> = [json!({"port": 80})].into_iter().chain(named).collect();
        let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": ports,
            "healthCheckNodePort": 30099});
        assert_eq!(run(spec, None).unwrap()["ports"][0]["nodePort"], 30016);
    }

    #[test]
    fn ip_fields_depend_on_the_service_type() {
        let headless = run(json!({"clusterIP": "None"}), None).unwrap();
        assert_eq!(headless["ipFamilies"], json!(["IPv4", "IPv6"]));
        assert_eq!(headless["ipFamilyPolicy"], "RequireDualStack");
        let headless = run(json!({"clusterIP": "None", "selector": {"a": "b"}}), None).unwrap();
        assert_eq!((&headless["ipFamilies"], &headless["clusterIPs"]), (&json!(["IPv4"]), &json!(["None"])));
        let name = run(json!({"type": "ExternalName", "externalName": "x.y"}), None).unwrap();
        assert!(name.get("clusterIP").is_none() && name.get("ipFamilies").is_none());
        let plain = run(json!({"ports": [{"port": 80}]}), None).unwrap();
        assert!(plain["clusterIP"].as_str().unwrap().starts_with("10.0.0."));
        assert!(plain["ports"][0].get("nodePort").is_none());
        let both = json!({"type": "NodePort", "ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]});
        let both = run(both, None).unwrap();
        assert_eq!(both["ports"][0]["nodePort"], both["ports"][1]["nodePort"]);
        let local =
            json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80}]});
        assert!(run(local, None).unwrap()["healthCheckNodePort"].as_u64().unwrap() >= 30000);
        let none =
            json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]});
        assert!(run(none, None).unwrap()["ports"][0].get("nodePort").is_none());
    }

    #[test]
    fn invalid_allocations_are_rejected() {
        for (spec, want) in [
            (
                json!({"clusterIP": "192.168.0.1"}),
                "is not in the valid range. The range of valid IPs is 10.0.0.0/24",
            ),
            (
                json!({"ipFamilies": ["IPv6"]}),
                "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
            ),
            (
                json!({"ipFamilyPolicy": "RequireDualStack"}),
                "this cluster is not configured for dual-stack services",
            ),
            (
                json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 20}]}),
                "provided port is not in the valid range. The range of valid ports is 30000-30099",
            ),
            (
                json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30001}]}),
                "provided port is already allocated",
            ),
        ] {
            let got = run(spec, None).unwrap_err();
            assert!(got.contains(want), "{got}");
        }
    }

    #[test]
    fn updates_keep_or_release_allocations() {
        let old = json!({"type": "NodePort", "clusterIP": "10.0.0.9", "clusterIPs": ["10.0.0.9"],
            "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "ports": [{"port": 80, "nodePort": 30050}]});
        let manifest = json!({"type": "NodePort", "ports": [{"port": 81}]});
        let again = run(manifest, Some(old.clone())).unwrap();
        assert_eq!(
            (&again["clusterIP"], &again["ports"][0]["nodePort"]),
            (&json!("10.0.0.9"), &json!(30050))
        );
        let mut name = old.clone();
        name["type"] = json!("ExternalName");
        let name = run(name, Some(old.clone())).unwrap();
        assert!(name.get("clusterIP").is_none() && name["ports"][0].get("nodePort").is_none());
        let back = run(json!({"type": "ClusterIP"}), Some(json!({"type": "ExternalName"}))).unwrap();
        assert!(back["clusterIP"].is_string());
    }

    #[test]
    fn an_update_cannot_give_the_health_check_port_to_another_port() {
        let spec = |node_port: u16| {
            json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local",
            "healthCheckNodePort": 30060, "ports": [{"port": 80, "nodePort": node_port}]})
        };
        assert!(run(spec(30060), Some(spec(30050))).unwrap_err().contains("already allocated"));
    }
}
