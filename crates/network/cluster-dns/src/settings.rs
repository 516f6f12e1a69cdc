//! What administrators set in a ConfigMap: extra hosts, stub domains and resolvers. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hickory_proto::rr::Name;

use crate::corefile::Custom;
use crate::hosts::{self, Hosts};
use crate::resolver::{Resolver, TLS_PREFIX};
use crate::rewrites::Rewrite;
use crate::zone::Zone;

pub const NAMESPACE: &str = "kube-system";
/// That of kube-dns, whose keys for stub domains and resolvers are taken over.
pub const CONFIG_MAP: &str = "kube-dns";
/// That in which users of k3s extend CoreDNS.
pub const CUSTOM_CONFIG_MAP: &str = "coredns-custom";

/// The parts of the data of k3s' ConfigMap `coredns-custom` that the server would leave out.
pub fn coredns_custom_problems(data: &BTreeMap<String, String>, cluster_domain: &str) -> Vec<String> {
    let Ok(zone) = Zone::new(cluster_domain) else { return vec![format!("{cluster_domain} is no domain")] };
    let mut settings = Settings::default();
    settings.add_custom(data, &zone, &[]);
    settings.custom_problems
}

#[derive(Debug, Default)]
pub struct Settings {
    pub hosts: Hosts,
    pub rewrites: Vec<Rewrite>,
    /// Resolvers by domain; the root stands for all other names. Without any, the domain's names fail.
    resolvers: Vec<(Name, Arc<[Resolver]>)>,
    /// The entries that were left out.
    pub problems: Vec<String>,
    /// The same for `coredns-custom`.
    pub custom_problems: Vec<String>,
}

impl Settings {
    /// `own` are the addresses of the cluster's DNS, which must not forward to itself.
    pub fn read(data: &BTreeMap<String, String>, zone: &Zone, own: &[SocketAddr]) -> Settings {
        let mut settings = Settings::default();
        for (key, text) in data.iter().filter(|(_, text)| !text.trim().is_empty()) {
            let read = match key.as_str() {
                "hosts" => {
                    text.lines().for_each(|line| settings.add_hosts(line, zone));
                    Ok(())
                }
                "stubDomains" => serde_json::from_str(text).map(|domains: BTreeMap<String, Vec<String>>| {
                    for (domain, resolvers) in domains {
                        if let Some(domain) = settings.name(&domain, zone, false) {
                            settings.add_resolvers(domain, &resolvers, own);
                        }
                    }
                }),
                "upstreamNameservers" => serde_json::from_str(text).map(|resolvers: Vec<String>| {
                    if !resolvers.is_empty() {
                        settings.add_resolvers(Name::root(), &resolvers, own);
                    }
                }),
                _ => Err(serde::de::Error::custom("the keys are hosts, stubDomains and upstreamNameservers")),
            };
            if let Err(error) = read {
                settings.problems.push(format!("{key}: {error}"));
            }
        }
        settings
    }

    /// Adds the data of `coredns-custom`. A domain that has resolvers already keeps them.
    pub fn add_custom(&mut self, data: &BTreeMap<String, String>, zone: &Zone, own: &[SocketAddr]) {
        let custom = Custom::read(data);
        let earlier = self.problems.len();
        self.problems.extend(custom.problems);

        custom.hosts.iter().for_each(|line| self.add_hosts(line, zone));
        for (text, resolvers) in &custom.forwards {
            let domain = if text == "." { Some(Name::root()) } else { self.name(text, zone, false) };
            let Some(domain) = domain else { continue };
            if self.resolvers.iter().any(|(known, _)| *known == domain) {
                self.problems.push(format!("{text} has resolvers already"));
                continue;
            }

            self.add_resolvers(domain, resolvers, own);
            // Resolvers that only CoreDNS can use must not cut the cluster off from all outside names. But queries that
            // were meant to be encrypted must not go to the node's resolvers.
            if !resolvers.iter().any(|resolver| resolver.starts_with(TLS_PREFIX)) {
                self.resolvers.pop_if(|(domain, addresses)| domain.is_root() && addresses.is_empty());
            }
        }
        for rule in custom.rewrite_rules {
            match rule.problem(zone) {
                Some(problem) => self.problems.push(problem),
                None => self.rewrites.push(rule),
            }
        }

        self.custom_problems = self.problems.split_off(earlier);
    }

    /// The resolvers of the longest domain that has `name`.
    pub fn resolvers(&self, name: &Name) -> Option<Arc<[Resolver]>> {
        let within = self.resolvers.iter().filter(|(domain, _)| domain.zone_of(name));
        within.max_by_key(|(domain, _)| domain.num_labels()).map(|(_, resolvers)| resolvers.clone())
    }

    fn name(&mut self, text: &str, zone: &Zone, may_be_wildcard: bool) -> Option<Name> {
        let problem = match hosts::name(text).filter(|name| may_be_wildcard || !name.is_wildcard()) {
            Some(name) if zone.contains(&name) => "is within the cluster's domain",
            Some(name) => return Some(name),
            None => "is no name",
        };
        self.problems.push(format!("{text} {problem}"));
        None
    }

    fn add_hosts(&mut self, line: &str, zone: &Zone) {
        let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
        let Some((address, names)) = words.split_first() else { return };
        let Some(address) = address.parse::<IpAddr>().ok().filter(|_| !names.is_empty()) else {
            return self
                .problems
                .push(format!("hosts: {:?} is not an address followed by names", line.trim()));
        };
        for name in names {
            if let Some(name) = self.name(name, zone, true) {
                self.hosts.add(&name, address);
            }
        }
    }

    fn add_resolvers(&mut self, domain: Name, resolvers: &[String], own: &[SocketAddr]) {
        let mut addresses = vec![];
        for text in resolvers {
            match Resolver::parse(text) {
                Some(resolver) if own.contains(&resolver.address) => {
                    self.problems.push(format!("{text} is the cluster's DNS"))
                }
                Some(resolver) => addresses.push(resolver),
                None => self.problems.push(format!("{text} is no IP address")),
            }
        }
        self.resolvers.push((domain, addresses.into()));
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::RecordType::{A, AAAA, MX, PTR};

    use super::*;
    use crate::zone::Lookup;

    fn read(data: &[(&str, &str)]) -> Settings {
        let data = data.iter().map(|(key, text)| (key.to_string(), text.to_string())).collect();
        Settings::read(&data, &Zone::new("cluster.local").unwrap(), &["10.96.0.10:53".parse().unwrap()])
    }

    #[test]
    fn hosts_are_found_by_name_wildcard_and_address() {
        let text = "# home\n192.0.2.1 NAS.home.test nas # disks\n\n2001:db8::1 nas.home.test.\n\
                    192.0.2.2 *.home.test\n192.0.2.3 *.lab.home.test";
        let settings = read(&[("hosts", text)]);
        assert_eq!(settings.problems, [""; 0]);
        for (name, kind, want) in [
            ("nas.Home.test.", A, Some("192.0.2.1")),
            ("nas.home.test.", AAAA, Some("2001:db8::1")),
            ("nas.", A, Some("192.0.2.1")),
            ("nas.", AAAA, Some("")),
            ("nas.", MX, None),
            ("a.b.home.test.", A, Some("192.0.2.2")),
            ("a.lab.home.test.", A, Some("192.0.2.3")),
            ("home.test.", A, None),
            (".", A, None),
            ("1.2.0.192.in-addr.arpa.", PTR, Some("nas.home.test.")),
            ("2.2.0.192.in-addr.arpa.", PTR, None),
        ] {
            let have = settings.hosts.lookup(&Name::from_ascii(name).unwrap(), kind, 0).map(|found| {
                let Lookup::Found(answer) = found else { panic!("{found:?}") };
                answer.records.iter().map(|record| record.data.to_string()).collect::<String>()
            });
            assert_eq!(have.as_deref(), want, "{name} {kind}");
        }
    }

    #[test]
    fn the_longest_domain_gives_the_resolvers() {
        let stubs = r#"{"corp.test": ["192.0.2.1", "192.0.2.2:5353"], "eu.corp.test": ["2001:db8::1"], "bad.test": ["x"]}"#;
        let settings = read(&[("stubDomains", stubs), ("upstreamNameservers", r#"["192.0.2.9"]"#)]);
        for (name, want) in [
            ("corp.test.", "[192.0.2.1:53, 192.0.2.2:5353]"),
            ("a.EU.corp.test.", "[[2001:db8::1]:53]"),
            ("notcorp.test.", "[192.0.2.9:53]"),
            ("secret.bad.test.", "[]"),
        ] {
            let resolvers = settings.resolvers(&Name::from_ascii(name).unwrap()).unwrap();
            assert_eq!(format!("{:?}", Vec::from_iter(resolvers.iter().map(|to| to.address))), want);
        }
        assert!(read(&[("upstreamNameservers", "[]")]).resolvers(&Name::from_ascii("a.").unwrap()).is_none());
    }

    #[test]
    fn each_entry_that_is_left_out_is_named() {
        for (key, text, want) in [
            ("Corefile", ".:53", "Corefile: the keys are"),
            ("hosts", "nas 192.0.2.1", "is not an address followed by names"),
            ("hosts", "192.0.2.1", "is not an address followed by names"),
            ("hosts", "192.0.2.1 a..b", "a..b is no name"),
            ("hosts", "192.0.2.1 a.*.b", "a.*.b is no name"),
            ("hosts", "192.0.2.1 a.cluster.local", "within the cluster's domain"),
            ("stubDomains", "a: b", "stubDomains: expected value"),
            ("stubDomains", r#"{"*.a": ["192.0.2.1"]}"#, "*.a is no name"),
            ("stubDomains", r#"{"a": ["ns.a"]}"#, "ns.a is no IP address"),
            ("upstreamNameservers", r#"["10.96.0.10"]"#, "10.96.0.10 is the cluster's DNS"),
        ] {
            let problems = read(&[(key, text)]).problems;
            assert!(problems.len() == 1 && problems[0].contains(want), "{text}: {problems:?}");
        }
    }

    #[test]
    fn names_that_are_forwarded_over_tls_never_go_to_the_nodes_resolvers() {
        for (text, want) in [
            ("forward . tls://192.0.2.1 { tls_servername dns.test }", "192.0.2.1:853 dns.test"),
            ("forward . tls://192.0.2.1:8853", "192.0.2.1:8853 192.0.2.1"),
            ("forward . tls://dns.test", ""),
        ] {
            let mut settings = Settings::default();
            let data = [("a.override".to_owned(), text.to_owned())].into();
            settings.add_custom(&data, &Zone::new("cluster.local").unwrap(), &[]);

            let resolvers = settings.resolvers(&Name::from_ascii("a.test.").unwrap()).unwrap();
            let show = |to: &Resolver| format!("{} {}", to.address, to.tls_name.as_ref().unwrap().to_str());
            assert_eq!(resolvers.first().map(show).unwrap_or_default(), want);
        }
    }
}
