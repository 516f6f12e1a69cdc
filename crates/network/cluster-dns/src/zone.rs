//! Answers DNS queries for the cluster's own names, as a pure function of the index of Services and endpoints.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::index::{Endpoint, Index, Kind, Port};
use crate::names::ServiceName;

/// The time to live, in seconds, of the records in the cluster's zone.
pub const TTL_S: u32 = 5;
/// The version of the DNS-based service discovery specification.
const DNS_VERSION: &str = "1.1.0";
/// The total weight that the SRV records of one answer share equally.
const WEIGHT: usize = 100;

/// The records that answer a query.
#[derive(Debug, Default, PartialEq)]
pub struct Answer {
    pub records: Vec<Record>,
    /// The records for the additional section, such as the addresses of SRV targets.
    pub additionals: Vec<Record>,
    /// The target of an ExternalName Service's CNAME record, which the caller must also resolve for the client. `None`
    /// if the answer is complete.
    pub chase: Option<Name>,
}

/// The result of looking up a name in the cluster's zone.
#[derive(Debug, PartialEq)]
pub enum Lookup {
    Found(Answer),
    /// The name exists, but has no records of this type.
    NoData,
    NxDomain,
    /// The cluster has no answer: the name is outside its domain, and is not the reverse name of one of its addresses.
    Foreign,
}

/// Selects the Service endpoints whose names a reverse (PTR) lookup of an address may return.
#[derive(Clone, Copy, PartialEq)]
pub enum Endpoints {
    /// Only the endpoints that have a hostname, or belong to a headless Service.
    Named,
    /// Any ready endpoint with the address, even without a hostname or a headless Service. A PTR lookup tries this
    /// last, after the hosts entries and the nodes' names.
    All,
}

/// The DNS zone of the cluster's domain, such as `cluster.local`.
#[derive(Clone, Debug)]
pub struct Zone {
    origin: Name,
    /// The domain in lower case, without a trailing dot.
    text: String,
}

impl Zone {
    pub fn new(domain: &str) -> Result<Zone, hickory_proto::ProtoError> {
        let text = domain.trim_matches('.').to_ascii_lowercase();
        let mut origin = Name::from_ascii(&text)?;
        origin.set_fqdn(true);
        Ok(Zone { origin, text })
    }

    pub fn domain(&self) -> &str {
        &self.text
    }

    pub fn contains(&self, name: &Name) -> bool {
        self.origin.zone_of(name)
    }

    /// The fully qualified name that results from putting `below`, such as `web.shop.svc`, before the zone's domain.
    /// `None` if that is not a valid DNS name.
    fn name(&self, below: &str) -> Option<Name> {
        let mut name = Name::from_ascii(format!("{below}.{}", self.text)).ok()?;
        name.set_fqdn(true);
        Some(name)
    }

    /// The zone's SOA record, which is sent with the negative answers for names in the zone. `None` if the domain is
    /// too long to form the names in it.
    pub fn soa(&self, serial: u32) -> Option<Record> {
        let (ns, mailbox) = (self.name("ns.dns")?, self.name("hostmaster")?);
        let soa = SOA::new(ns, mailbox, serial, 7200, 1800, 86400, TTL_S);
        Some(Record::from_rdata(self.origin.clone(), TTL_S, RData::SOA(soa)))
    }

    /// Answers a query for a name in the cluster's domain, or for the reverse name of an address.
    ///
    /// `serial` is the number in the SOA record. `turn` rotates the records of an answer, so that clients spread over
    /// the addresses.
    pub fn lookup(&self, index: &Index, name: &Name, kind: RecordType, serial: u32, turn: usize) -> Lookup {
        if !self.contains(name) {
            return self.reverse(index, name, kind, Endpoints::Named);
        }

        // `web.shop.svc.cluster.local` becomes `["svc", "shop", "web"]`.
        let lower = name.to_lowercase().to_ascii();
        let below = lower.trim_end_matches('.').strip_suffix(&self.text).unwrap_or_default();
        let labels: Vec<&str> = below.trim_end_matches('.').rsplit('.').filter(|l| !l.is_empty()).collect();

        match labels.as_slice() {
            [] => self.apex(name, kind, serial),
            ["dns-version"] => match kind {
                RecordType::TXT => TXT::try_from(DNS_VERSION.to_owned())
                    .map_or(Lookup::NoData, |text| one(name, RData::TXT(text))),
                _ => Lookup::NoData,
            },
            ["dns"] | ["svc"] | ["pod"] => Lookup::NoData,
            ["dns", "ns"] => match index.service("kube-system", "kube-dns").map(|service| &service.kind) {
                Some(Kind::ClusterIp(ips)) => addresses(name, ips.iter().copied(), kind, turn),
                _ => Lookup::NoData,
            },
            ["svc" | "pod", namespace] => match index.has_namespace(namespace) {
                true => Lookup::NoData,
                false => Lookup::NxDomain,
            },
            ["pod", namespace, pod] if index.has_namespace(namespace) => pod_record(name, pod, kind),
            other => {
                let look_up = |parts: Option<ServiceName<'_>>| {
                    parts.map_or(Lookup::NxDomain, |parts| self.service(index, name, &parts, kind, turn))
                };
                match look_up(ServiceName::of(other)) {
                    Lookup::NxDomain => look_up(alias(index, other)),
                    found => found,
                }
            }
        }
    }

    /// Answers a query for the cluster's domain itself, which has only SOA and NS records.
    fn apex(&self, name: &Name, kind: RecordType, serial: u32) -> Lookup {
        let data = match kind {
            RecordType::SOA => self.soa(serial).map(|r| r.data),
            RecordType::NS => self.name("ns.dns").map(|n| RData::NS(NS(n))),
            _ => None,
        };
        data.map_or(Lookup::NoData, |data| one(name, data))
    }

    /// Answers a query for a Service, or for one of its ports or endpoints.
    fn service(
        &self,
        index: &Index,
        name: &Name,
        parts: &ServiceName<'_>,
        kind: RecordType,
        turn: usize,
    ) -> Lookup {
        let Some(service) = index.service(parts.namespace, parts.service) else { return Lookup::NxDomain };
        if let Kind::ExternalName(target) = &service.kind {
            if parts.port.is_some() || parts.endpoint.is_some() {
                return Lookup::NxDomain;
            }
            return external(name, target, kind);
        }

        let wanted = |port: &Port| parts.port.is_none_or(|(n, p)| *port.name == *n && *port.protocol == *p);
        // The targets of the name. Each has its SRV target name below the zone, its address, and its port if any.
        let mut targets: Vec<(String, IpAddr, Option<u16>)> = vec![];
        let service_name = format!("{}.{}.svc", parts.service, parts.namespace);
        match &service.kind {
            Kind::ClusterIp(ips) if parts.endpoint.is_none() => {
                for port in service.ports.iter().filter(|p| wanted(p)) {
                    targets.extend(ips.iter().map(|ip| (service_name.clone(), *ip, Some(port.port))));
                }
                if service.ports.is_empty() && parts.port.is_none() {
                    targets.extend(ips.iter().map(|ip| (service_name.clone(), *ip, None)));
                }
            }
            _ => {
                let silent_nodes = index.silent_nodes();
                let mut on_silent_nodes = vec![];
                for slice in index.slices(parts.namespace, parts.service) {
                    let is_wanted = |e: &&Endpoint| parts.endpoint.is_none_or(|label| e.label() == label);
                    for e in slice.endpoints.iter().filter(is_wanted) {
                        let is_silent = e
                            .node
                            .as_deref()
                            .is_some_and(|node| liveness::is_avoided(&silent_nodes, node, e.ip));
                        let is_avoided = is_silent && !service.publishes_not_ready;
                        let targets = if is_avoided { &mut on_silent_nodes } else { &mut targets };
                        let target = format!("{}.{service_name}", e.label());
                        for port in slice.ports.iter().filter(|p| wanted(p)) {
                            targets.push((target.clone(), e.ip, Some(port.port)));
                        }
                        if slice.ports.is_empty() && parts.port.is_none() {
                            targets.push((target, e.ip, None));
                        }
                    }
                }

                // Endpoints on silent nodes (which have stopped answering their peers) are left out, unless their IP
                // family would then have no address.
                on_silent_nodes.retain(|(_, ip, _)| {
                    !targets.iter().any(|(_, other, _)| other.is_ipv4() == ip.is_ipv4())
                });
                targets.append(&mut on_silent_nodes);
            }
        }

        if targets.is_empty() {
            return Lookup::NxDomain;
        }
        match kind {
            RecordType::SRV => self.srv(name, targets),
            _ => addresses(name, targets.into_iter().map(|(_, ip, _)| ip), kind, turn),
        }
    }

    /// Builds an SRV answer from targets (name below the zone, address, port), with their addresses as additional
    /// records.
    fn srv(&self, name: &Name, targets: Vec<(String, IpAddr, Option<u16>)>) -> Lookup {
        let mut answer = Answer::default();
        let mut pairs: Vec<(&str, u16)> = vec![];
        let mut hosts: Vec<(&str, IpAddr)> = vec![];
        for (target, ip, port) in &targets {
            let Some(port) = port else { continue };
            if !pairs.contains(&(target, *port)) {
                pairs.push((target, *port));
            }
            if !hosts.contains(&(target, *ip)) {
                hosts.push((target, *ip));
            }
        }

        let weight = (WEIGHT / pairs.len().max(1)).max(1) as u16;
        for (target, port) in pairs {
            let Some(target) = self.name(target) else { continue };
            let data = RData::SRV(SRV::new(0, weight, port, target));
            answer.records.push(Record::from_rdata(name.clone(), TTL_S, data));
        }
        for (target, ip) in hosts {
            let Some(target) = self.name(target) else { continue };
            answer.additionals.push(Record::from_rdata(target, TTL_S, address(ip)));
        }
        if answer.records.is_empty() { Lookup::NoData } else { Lookup::Found(answer) }
    }

    /// Answers a reverse (PTR) query for a cluster IP, or for the address of one of the selected `endpoints`. Any other
    /// name is `Foreign`. Most clients take only the first name, so a pod's own hostname comes first.
    pub fn reverse(&self, index: &Index, name: &Name, kind: RecordType, endpoints: Endpoints) -> Lookup {
        let Some(ip) = reverse_address(name) else { return Lookup::Foreign };

        let mut names = vec![];
        if let Some((namespace, service)) = index.by_cluster_ip(ip) {
            names.push(format!("{service}.{namespace}.svc"));
        } else {
            let mut by_address = vec![];
            for (namespace, service) in index.by_endpoint_ip(ip) {
                let headless = index.service(namespace, service).is_some_and(|s| s.kind == Kind::Headless);
                let slices = index.slices(namespace, service);
                let endpoint = slices.flat_map(|s| s.endpoints.iter()).find(|e| e.ip == ip);
                if let Some(endpoint) = endpoint
                    && (endpoints == Endpoints::All || headless || endpoint.hostname.is_some())
                {
                    let full = format!("{}.{service}.{namespace}.svc", endpoint.label());
                    let list = if endpoint.hostname.is_some() { &mut names } else { &mut by_address };
                    if !list.contains(&full) {
                        list.push(full);
                    }
                }
            }
            names.append(&mut by_address);
        }

        if names.is_empty() {
            return Lookup::Foreign;
        }
        if kind != RecordType::PTR {
            // The answer is empty instead of `NoData`, which would be sent with the SOA record of the cluster's domain.
            return Lookup::Found(Answer::default());
        }
        let names = names.iter().filter_map(|n| self.name(n));
        let records = names.map(|n| Record::from_rdata(name.clone(), TTL_S, RData::PTR(PTR(n)))).collect();
        Lookup::Found(Answer { records, ..Answer::default() })
    }
}

/// Finds the Service that has the queried name as an alias, in its annotation `isopod.io/dns-aliases`. `labels` are the
/// name's labels below the zone, last first. `None` if there is no such Service, or if another Service has that name as
/// its own.
fn alias<'a>(index: &'a Index, labels: &[&'a str]) -> Option<ServiceName<'a>> {
    let ["svc", namespace, ref rest @ ..] = *labels else { return None };
    let alias = rest.iter().rev().copied().collect::<Vec<_>>().join(".");
    let service = index.by_alias(namespace, &alias).filter(|_| index.service(namespace, &alias).is_none())?;
    Some(ServiceName { namespace, service, port: None, endpoint: None })
}

/// An answer with a single record.
pub fn one(name: &Name, data: RData) -> Lookup {
    let records = vec![Record::from_rdata(name.clone(), TTL_S, data)];
    Lookup::Found(Answer { records, ..Answer::default() })
}

fn address(ip: IpAddr) -> RData {
    match ip {
        IpAddr::V4(v4) => RData::A(A(v4)),
        IpAddr::V6(v6) => RData::AAAA(AAAA(v6)),
    }
}

/// An answer with the A or AAAA records of those `ips` that suit the query type, rotated by `turn`. `NoData` if none
/// does.
pub fn addresses(name: &Name, ips: impl Iterator<Item = IpAddr>, kind: RecordType, turn: usize) -> Lookup {
    let mut wanted: Vec<IpAddr> = ips
        .filter(|ip| match kind {
            RecordType::A => ip.is_ipv4(),
            RecordType::AAAA => ip.is_ipv6(),
            RecordType::ANY => true,
            _ => false,
        })
        .collect();
    wanted.sort();
    wanted.dedup();

    if wanted.is_empty() {
        return Lookup::NoData;
    }
    let by = turn % wanted.len();
    wanted.rotate_left(by);
    let records = wanted.into_iter().map(|ip| Record::from_rdata(name.clone(), TTL_S, address(ip))).collect();
    Lookup::Found(Answer { records, ..Answer::default() })
}

/// Answers a query for a pod name such as `10-244-0-5`. The name encodes the address, so the index is not needed.
fn pod_record(name: &Name, pod: &str, kind: RecordType) -> Lookup {
    let v4 = (pod.bytes().filter(|b| *b == b'-').count() == 3)
        .then(|| pod.replace('-', ".").parse().ok())
        .flatten();
    let v6 = || pod.replace('-', ":").parse::<Ipv6Addr>().ok().map(IpAddr::V6);
    match v4.map(IpAddr::V4).or_else(v6) {
        Some(ip) => addresses(name, std::iter::once(ip), kind, 0),
        None => Lookup::NxDomain,
    }
}

/// Answers a query for an ExternalName Service with a CNAME record for `target`, the Service's `externalName`. A target
/// that is an IP address gives `NoData`.
fn external(name: &Name, target: &str, kind: RecordType) -> Lookup {
    // An IP address is not a valid CNAME target, so such a Service resolves to nothing.
    if target.parse::<IpAddr>().is_ok() {
        return Lookup::NoData;
    }
    let Ok(mut target) = Name::from_str_relaxed(target) else { return Lookup::NxDomain };
    target.set_fqdn(true);
    let record = Record::from_rdata(name.clone(), TTL_S, RData::CNAME(CNAME(target.clone())));
    let chase = (kind != RecordType::CNAME).then_some(target);
    Lookup::Found(Answer { records: vec![record], additionals: vec![], chase })
}

/// The address a name under `in-addr.arpa` or `ip6.arpa` stands for.
pub fn reverse_address(name: &Name) -> Option<IpAddr> {
    let text = name.to_lowercase().to_ascii();
    let text = text.trim_end_matches('.');
    if let Some(digits) = text.strip_suffix(".in-addr.arpa") {
        let mut bytes = [0u8; 4];
        let mut labels = digits.rsplit('.');
        for byte in &mut bytes {
            *byte = labels.next()?.parse().ok()?;
        }
        return labels.next().is_none().then(|| IpAddr::V4(Ipv4Addr::from(bytes)));
    }

    let nibbles = text.strip_suffix(".ip6.arpa")?;
    let mut value = 0u128;
    let mut count = 0;
    for label in nibbles.rsplit('.') {
        value = (value << 4) | u128::from(u8::from_str_radix(label, 16).ok().filter(|_| label.len() == 1)?);
        count += 1;
        if count > 32 {
            return None;
        }
    }
    (count == 32).then(|| IpAddr::V6(value.into()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::index::{Service, Slice};

    fn index() -> Index {
        let mut index = Index::default();
        for ns in ["default", "kube-system", "empty"] {
            index.put_namespace(ns, true);
        }
        let mut service = |name: &str, spec: Value| {
            let body = serde_json::to_vec(&json!({ "spec": spec })).unwrap();
            index.put_service("default", name, Service::decode(&body));
        };
        let http = json!([{"name": "http", "port": 80}, {"name": "dns", "protocol": "UDP", "port": 53}]);
        service(
            "web",
            json!({"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7", "fd00::7"], "ports": http}),
        );
        service("db", json!({"clusterIP": "None", "ports": [{"name": "sql", "port": 5432}]}));
        service("bare", json!({"clusterIP": "None"}));
        service("idle", json!({"clusterIP": "None", "ports": [{"port": 1}]}));
        service("ext", json!({"type": "ExternalName", "externalName": "example.com."}));
        let mut slice = |name: &str, service: &str, value: Value| {
            let body = serde_json::to_vec(&value).unwrap();
            index.put_slice("default", name, Some((service, Slice::decode(&body).unwrap())));
        };
        slice(
            "db-1",
            "db",
            json!({"ports": [{"name": "sql", "port": 5432}], "endpoints": [
                {"addresses": ["10.244.0.5"], "hostname": "db-0", "conditions": {"ready": true}},
                {"addresses": ["10.244.0.6"]},
                {"addresses": ["10.244.0.7"], "conditions": {"ready": false}}]}),
        );
        slice("bare-1", "bare", json!({"ports": null, "endpoints": [{"addresses": ["10.244.0.9"]}]}));
        slice("web-1", "web", json!({"ports": [], "endpoints": [{"addresses": ["10.244.0.8"]}]}));
        index
    }

    fn resolve(name: &str, kind: RecordType) -> String {
        let zone = Zone::new("cluster.local").unwrap();
        let mut name = Name::from_ascii(name).unwrap();
        name.set_fqdn(true);
        match zone.lookup(&index(), &name, kind, 1, 0) {
            Lookup::Found(answer) => {
                let show = |r: &Record| format!("{}", r.data);
                let mut out: Vec<String> = answer.records.iter().map(show).collect();
                out.extend(answer.additionals.iter().map(|r| format!("+{} {}", r.name, r.data)));
                out.extend(answer.chase.map(|n| format!("-> {n}")));
                out.join(", ")
            }
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn a_headless_service_omits_silent_nodes_unless_none_remain() {
        let (verdict, silent) = liveness::SilentNodes::channel();
        let mut index = Index::avoiding(silent);
        let slice = json!({"endpoints": [{"addresses": ["10.0.0.1"], "nodeName": "a", "hostname": "first"},
            {"addresses": ["10.0.0.2"], "nodeName": "b"}]});
        for name in ["web", "peers"] {
            let service = json!({"spec": {"clusterIP": "None", "publishNotReadyAddresses": name == "peers"}});
            index.put_service("n", name, Service::decode(service.to_string().as_bytes()));
            index.put_slice("n", name, Some((name, Slice::decode(slice.to_string().as_bytes()).unwrap())));
        }

        let zone = Zone::new("cluster.local").unwrap();
        for (silent, name, want) in [
            ("a", "web", "10.0.0.2"),
            ("a", "first.web", "10.0.0.1"),
            ("a", "peers", "10.0.0.1 10.0.0.2"),
            ("a b", "web", "10.0.0.1 10.0.0.2"),
            ("", "web", "10.0.0.1 10.0.0.2"),
        ] {
            verdict.send_replace(liveness::Names::new(silent.split_whitespace().map(String::from).collect()));
            let name = Name::from_ascii(format!("{name}.n.svc.cluster.local.")).unwrap();
            let Lookup::Found(answer) = zone.lookup(&index, &name, RecordType::A, 1, 0) else {
                panic!("{name}")
            };
            let addresses = Vec::from_iter(answer.records.iter().map(|record| record.data.to_string()));
            assert_eq!(addresses.join(" "), want, "{name} without {silent}");
        }
    }

    #[test]
    fn aliases_count_in_their_namespace_while_their_service_exists() {
        let mut index = index();
        let annotations = json!({crate::names::ALIASES_ANNOTATION: "My_DB, db.example.org,web,db-0.db"});
        let body = json!({"metadata": {"annotations": annotations}, "spec": {"clusterIP": "10.96.0.8"}});
        index.put_service("default", "my-db", Service::decode(body.to_string().as_bytes()));
        let address = |index: &Index, name: &str| {
            let name = Name::from_ascii(format!("{name}.svc.cluster.local.")).unwrap();
            match Zone::new("cluster.local").unwrap().lookup(index, &name, RecordType::A, 1, 0) {
                Lookup::Found(answer) => answer.records[0].data.to_string(),
                other => format!("{other:?}"),
            }
        };

        assert_eq!(address(&index, "my_db.default"), "10.96.0.8");
        assert_eq!(address(&index, "db.example.org.default"), "10.96.0.8");
        assert_eq!(address(&index, "web.default"), "10.96.0.7");
        assert_eq!(address(&index, "db-0.db.default"), "10.244.0.5");
        assert_eq!(address(&index, "my_db.empty"), "NxDomain");

        index.put_service("default", "my-db", None);
        assert_eq!(index.by_alias("default", "my_db"), None);
    }

    #[test]
    fn records_follow_the_dns_specification() {
        use RecordType::*;
        let cases = [
            ("web.default.svc.cluster.local", A, "10.96.0.7"),
            ("WEB.Default.svc.Cluster.local", A, "10.96.0.7"),
            ("web.default.svc.cluster.local", AAAA, "fd00::7"),
            ("web.default.svc.cluster.local", MX, "NoData"),
            ("_http._tcp.web.default.svc.cluster.local", A, "10.96.0.7"),
            (
                "_http._tcp.web.default.svc.cluster.local",
                SRV,
                "0 100 80 web.default.svc.cluster.local., +web.default.svc.cluster.local. 10.96.0.7, +web.default.svc.cluster.local. fd00::7",
            ),
            ("_http._udp.web.default.svc.cluster.local", SRV, "NxDomain"),
            ("http.tcp.web.default.svc.cluster.local", SRV, "NxDomain"),
            ("db.default.svc.cluster.local", A, "10.244.0.5, 10.244.0.6"),
            ("db.default.svc.cluster.local", AAAA, "NoData"),
            ("db-0.db.default.svc.cluster.local", A, "10.244.0.5"),
            ("10-244-0-6.db.default.svc.cluster.local", A, "10.244.0.6"),
            ("10-244-0-7.db.default.svc.cluster.local", A, "NxDomain"),
            (
                "_sql._tcp.db.default.svc.cluster.local",
                SRV,
                "0 50 5432 db-0.db.default.svc.cluster.local., 0 50 5432 10-244-0-6.db.default.svc.cluster.local., +db-0.db.default.svc.cluster.local. 10.244.0.5, +10-244-0-6.db.default.svc.cluster.local. 10.244.0.6",
            ),
            ("bare.default.svc.cluster.local", A, "10.244.0.9"),
            ("bare.default.svc.cluster.local", SRV, "NoData"),
            ("idle.default.svc.cluster.local", A, "NxDomain"),
            ("ext.default.svc.cluster.local", A, "example.com., -> example.com."),
            ("ext.default.svc.cluster.local", CNAME, "example.com."),
            ("_a._tcp.ext.default.svc.cluster.local", SRV, "NxDomain"),
            ("nobody.default.svc.cluster.local", A, "NxDomain"),
            ("default.svc.cluster.local", A, "NoData"),
            ("nowhere.svc.cluster.local", A, "NxDomain"),
            ("svc.cluster.local", A, "NoData"),
            ("cluster.local", A, "NoData"),
            ("cluster.local", NS, "ns.dns.cluster.local."),
            ("what.cluster.local", A, "NxDomain"),
            ("a.b.c.web.default.svc.cluster.local", A, "NxDomain"),
            ("dns-version.cluster.local", TXT, "1.1.0"),
            ("dns-version.cluster.local", A, "NoData"),
            ("10-244-0-5.default.pod.cluster.local", A, "10.244.0.5"),
            ("fd00--5.default.pod.cluster.local", AAAA, "fd00::5"),
            ("10-244-0-5.nowhere.pod.cluster.local", A, "NxDomain"),
            ("10-244-0.default.pod.cluster.local", A, "NxDomain"),
            ("example.com", A, "Foreign"),
            ("7.0.96.10.in-addr.arpa", PTR, "web.default.svc.cluster.local."),
            ("5.0.244.10.in-addr.arpa", PTR, "db-0.db.default.svc.cluster.local."),
            ("6.0.244.10.in-addr.arpa", PTR, "10-244-0-6.db.default.svc.cluster.local."),
            ("8.0.244.10.in-addr.arpa", PTR, "Foreign"),
            ("1.1.1.1.in-addr.arpa", PTR, "Foreign"),
            (
                "7.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa",
                PTR,
                "web.default.svc.cluster.local.",
            ),
        ];
        for (name, kind, want) in cases {
            assert_eq!(resolve(name, kind), want, "{name} {kind}");
        }
    }

    #[test]
    fn a_pods_hostname_is_its_first_reverse_name() {
        let mut index = Index::default();
        for (service, hostname) in [("all", None), ("db", Some("db-0")), ("metrics", None)] {
            let slice = json!({"endpoints": [{"addresses": ["10.0.0.1"], "hostname": hostname}]}).to_string();
            index.put_service("n", service, Service::decode(br#"{"spec": {"clusterIP": "None"}}"#));
            index.put_slice("n", service, Some((service, Slice::decode(slice.as_bytes()).unwrap())));
        }

        let name = Name::from_ascii("1.0.0.10.in-addr.arpa.").unwrap();
        let zone = Zone::new("cluster.local").unwrap();
        let Lookup::Found(answer) = zone.lookup(&index, &name, RecordType::PTR, 1, 0) else {
            panic!("no names")
        };
        assert_eq!(answer.records.len(), 3);
        assert_eq!(answer.records[0].data.to_string(), "db-0.db.n.svc.cluster.local.");
    }

    #[test]
    fn deleted_services_and_slices_leave_the_index() {
        let mut index = index();
        index.put_service("default", "web", None);
        index.put_slice("default", "db-1", None);
        assert!(index.by_cluster_ip("10.96.0.7".parse().unwrap()).is_none());
        assert_eq!(index.by_endpoint_ip("10.244.0.5".parse().unwrap()).count(), 0);
        assert_eq!(index.slices("default", "db").count(), 0);
    }
}
