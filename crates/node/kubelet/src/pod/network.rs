//! Names inside a pod: hostname, `/etc/hosts`, and the resolver's configuration.

use std::io::ErrorKind;
use std::path::Path;

use cri::api::DnsConfig;
use k8s_openapi::api::core::v1::{HostAlias, Pod};
use resolver_config::ResolverConfig;

use crate::config::Config;
use crate::model::spec;

/// The name of a pod's `/etc/hosts` in its directory.
pub const HOSTS_FILE: &str = "etc-hosts";

/// A hostname and the domain it is in; either may be empty.
pub fn hostname(pod: &Pod, cluster_domain: &str) -> (String, String) {
    let spec = spec::spec(pod);
    if let Some(name) = spec.hostname_override.as_deref().filter(|h| !h.is_empty()) {
        return (name.to_owned(), String::new());
    }
    let mut name = spec.hostname.clone().filter(|h| !h.is_empty()).unwrap_or_else(|| {
        let mut name = spec::name(pod).to_owned();
        if name.len() > 63 {
            name.truncate(63);
            name = name.trim_end_matches(['-', '.']).to_owned();
        }
        name
    });
    let domain = match spec.subdomain.as_deref().filter(|s| !s.is_empty()) {
        Some(sub) => format!("{sub}.{}.svc.{cluster_domain}", spec::namespace(pod)),
        None => String::new(),
    };
    if spec.set_hostname_as_fqdn == Some(true) && !domain.is_empty() {
        name = format!("{name}.{domain}");
    }
    (name, domain)
}

/// `host_file` is the node's own, whose comments may be in any encoding.
pub fn hosts_file(
    host_network: bool,
    host_file: &[u8],
    ips: &[String],
    name: &str,
    domain: &str,
    aliases: &[HostAlias],
) -> Vec<u8> {
    let mut out = String::new();
    let mut of_host = Vec::new();
    if host_network {
        of_host.extend_from_slice(b"# Kubernetes-managed hosts file (host network).\n");
        of_host.extend_from_slice(host_file);
    } else {
        out.push_str("# Kubernetes-managed hosts file.\n");
        out.push_str("127.0.0.1\tlocalhost\n");
        out.push_str("::1\tlocalhost ip6-localhost ip6-loopback\n");
        out.push_str("fe00::0\tip6-localnet\n");
        out.push_str("fe00::0\tip6-mcastprefix\n");
        out.push_str("fe00::1\tip6-allnodes\n");
        out.push_str("fe00::2\tip6-allrouters\n");
        for ip in ips {
            if domain.is_empty() {
                out.push_str(&format!("{ip}\t{name}\n"));
            } else {
                let short = name.strip_suffix(&format!(".{domain}")).unwrap_or(name);
                out.push_str(&format!("{ip}\t{short}.{domain}\t{short}\n"));
            }
        }
    }
    if !aliases.is_empty() {
        out.push_str("\n# Entries added by HostAliases.\n");
        for alias in aliases {
            let names = alias.hostnames.as_deref().unwrap_or_default().join("\t");
            out.push_str(&format!("{}\t{names}\n", alias.ip));
        }
    }
    of_host.extend_from_slice(out.as_bytes());
    of_host
}

/// The settings that pods take from a node's `resolv.conf`. As upstream, they ignore its `domain`.
fn inherited(mut config: ResolverConfig) -> DnsConfig {
    let searches = config.search_lines.pop().unwrap_or_default();
    let searches =
        searches.iter().map(|domain| domain.trim_end_matches('.')).filter(|domain| !domain.is_empty());
    DnsConfig {
        servers: config.servers,
        searches: searches.map(str::to_owned).collect(),
        options: config.options,
    }
}

/// Where systemd-resolved writes the resolvers that it forwards to.
const RESOLVED: &str = "/run/systemd/resolve/resolv.conf";

/// The resolver's configuration, and a warning for each of its limits that was exceeded.
pub fn dns_config(pod: &Pod, config: &Config) -> std::io::Result<(DnsConfig, Vec<String>)> {
    let read = |path: &Path| ResolverConfig::read(path).map(inherited);
    let cluster_dns: Vec<String> = config.cluster_dns.iter().map(ToString::to_string).collect();
    let file = &config.resolv_conf;
    let host = if file.as_os_str().is_empty() {
        // A resolver's own defaults. Given nothing, the runtime would copy the host's file.
        let is_ipv6 = config.node_ips.first().is_some_and(|ip| ip.is_ipv6());
        let server = if is_ipv6 { "::1" } else { "127.0.0.1" };
        DnsConfig { servers: vec![server.into()], searches: vec![".".into()], options: vec![] }
    } else {
        let own = match read(file) {
            Err(error) if has_no_resolver(file, error.kind()) => DnsConfig::default(),
            own => own.map_err(atomic_file::at(file))?,
        };
        let resolved = || read(Path::new(RESOLVED)).unwrap_or_default();
        if spec::host_network(pod) { own } else { reachable_from_pods(own, resolved, &cluster_dns) }
    };
    Ok(within_limits(merged_dns(pod, || host.clone(), &cluster_dns, &config.cluster_domain)))
}

/// A machine without a network may lack the system's file. Any other was named by the user, and must be there.
fn has_no_resolver(file: &Path, error: ErrorKind) -> bool {
    error == ErrorKind::NotFound && file == Path::new(resolver_config::SYSTEM_FILE)
}

/// A resolver on the host's loopback is unreachable from pods. It is replaced with systemd-resolved's upstream servers,
/// or else with cluster DNS, which forwards to the host's resolver.
fn reachable_from_pods(
    own: DnsConfig,
    resolved: impl Fn() -> DnsConfig,
    cluster_dns: &[String],
) -> DnsConfig {
    let local = |s: &String| s.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if own.servers.is_empty() || !own.servers.iter().all(local) {
        return own;
    }
    let mut real = resolved();
    real.servers.retain(|s| !local(s));
    if !real.servers.is_empty() {
        return real;
    }
    DnsConfig { servers: if cluster_dns.is_empty() { own.servers } else { cluster_dns.to_vec() }, ..own }
}

fn merged_dns(
    pod: &Pod,
    host: impl Fn() -> DnsConfig,
    cluster_dns: &[String],
    cluster_domain: &str,
) -> DnsConfig {
    let spec = spec::spec(pod);
    let cluster_first = match spec.dns_policy.as_deref().unwrap_or("ClusterFirst") {
        "ClusterFirstWithHostNet" => true,
        "ClusterFirst" => !spec::host_network(pod),
        _ => false,
    };
    let mut dns = if spec.dns_policy.as_deref() == Some("None") {
        DnsConfig::default()
    } else if cluster_first && !cluster_dns.is_empty() {
        let namespace = spec::namespace(pod);
        let mut searches = vec![
            format!("{namespace}.svc.{cluster_domain}"),
            format!("svc.{cluster_domain}"),
            cluster_domain.to_owned(),
        ];
        if cluster_domain.is_empty() {
            searches.clear();
        }
        for search in host().searches {
            if search != "." && !searches.contains(&search) {
                searches.push(search);
            }
        }
        DnsConfig { servers: cluster_dns.to_vec(), searches, options: vec!["ndots:5".into()] }
    } else {
        host()
    };
    if let Some(extra) = &spec.dns_config {
        let add = |list: &mut Vec<String>, more: &Option<Vec<String>>| {
            for item in more.iter().flatten() {
                if !list.contains(item) {
                    list.push(item.clone());
                }
            }
        };
        add(&mut dns.servers, &extra.nameservers);
        add(&mut dns.searches, &extra.searches);
        for option in extra.options.iter().flatten() {
            let name = option.name.as_deref().unwrap_or_default();
            dns.options.retain(|o| o.split(':').next() != Some(name));
            dns.options.push(match option.value.as_deref().filter(|v| !v.is_empty()) {
                Some(value) => format!("{name}:{value}"),
                None => name.to_owned(),
            });
        }
    }
    dns
}

/// Truncates to the resolvers' limits.
fn within_limits(mut dns: DnsConfig) -> (DnsConfig, Vec<String>) {
    let (servers, searches) = (dns.servers.len(), dns.searches.len());
    dns.servers.truncate(3);
    dns.searches.truncate(32);
    dns.searches.retain(|search| search.trim_end_matches('.').len() <= 253);
    while dns.searches.join(" ").len() > 2048 {
        dns.searches.pop();
    }
    let mut warnings = Vec::new();
    if dns.servers.len() < servers {
        warnings.push(format!(
            "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is: {}",
            dns.servers.join(" ")
        ));
    }
    if dns.searches.len() < searches {
        warnings.push(format!(
            "Search Line limits were exceeded, some search paths have been omitted, the applied search line is: {}",
            dns.searches.join(" ")
        ));
    }
    (dns, warnings)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{PodDNSConfig, PodDNSConfigOption, PodSpec};

    use super::*;

    fn parse_resolv_conf(text: &str) -> DnsConfig {
        inherited(ResolverConfig::parse(text))
    }

    fn pod(spec: PodSpec) -> Pod {
        let mut pod = Pod { spec: Some(spec), ..Pod::default() };
        pod.metadata.name = Some("p".into());
        pod.metadata.namespace = Some("ns".into());
        pod
    }

    #[test]
    fn dns_configuration_follows_the_pod_spec() {
        let host = || parse_resolv_conf("nameserver 1.1.1.1\nsearch example.org.\noptions timeout:1\n");
        let cluster = ["10.0.0.10".to_owned()];
        let dns = merged_dns(&pod(PodSpec::default()), host, &cluster, "c.local");
        assert_eq!(dns.searches, ["ns.svc.c.local", "svc.c.local", "c.local", "example.org"]);
        assert_eq!((dns.servers, dns.options), (vec!["10.0.0.10".to_owned()], vec!["ndots:5".to_owned()]));
        let custom = PodSpec {
            dns_policy: Some("None".into()),
            dns_config: Some(PodDNSConfig {
                nameservers: Some(vec!["9.9.9.9".into()]),
                searches: Some(vec!["x".into()]),
                options: Some(vec![PodDNSConfigOption {
                    name: Some("ndots".into()),
                    value: Some("2".into()),
                }]),
            }),
            ..PodSpec::default()
        };
        let dns = merged_dns(&pod(custom), host, &cluster, "c.local");
        assert_eq!(
            (dns.servers, dns.searches, dns.options),
            (vec!["9.9.9.9".to_owned()], vec!["x".to_owned()], vec!["ndots:2".to_owned()])
        );
        let host_network = PodSpec { host_network: Some(true), ..PodSpec::default() };
        assert_eq!(merged_dns(&pod(host_network), host, &cluster, "c.local").servers, ["1.1.1.1"]);
    }

    #[test]
    fn pods_get_no_resolver_on_the_machines_loopback() {
        let stub =
            || parse_resolv_conf("nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch example.org\n");
        let cluster = ["10.96.0.10".to_owned()];
        let real = || parse_resolv_conf("nameserver 192.0.2.53\nsearch example.org\n");
        assert_eq!(reachable_from_pods(stub(), real, &cluster).servers, ["192.0.2.53"]);
        // dnsmasq or unbound: its upstream servers are unknown.
        let nothing = DnsConfig::default;
        let dns = reachable_from_pods(stub(), nothing, &cluster);
        assert_eq!((dns.servers, dns.searches), (cluster.to_vec(), vec!["example.org".to_owned()]));
        assert_eq!(reachable_from_pods(stub(), nothing, &[]).servers, ["127.0.0.53"]);
        let mixed = parse_resolv_conf("nameserver 127.0.0.1\nnameserver 192.0.2.1\n");
        assert_eq!(reachable_from_pods(mixed, real, &cluster).servers, ["127.0.0.1", "192.0.2.1"]);
    }

    #[test]
    fn hostname_and_domain_follow_the_pod_spec() {
        let with = |hostname: &str, subdomain: &str| {
            hostname_of(PodSpec {
                hostname: Some(hostname.into()),
                subdomain: Some(subdomain.into()),
                ..PodSpec::default()
            })
        };
        fn hostname_of(spec: PodSpec) -> (String, String) {
            hostname(&pod(spec), "c.local")
        }
        assert_eq!(with("", ""), ("p".into(), String::new()));
        assert_eq!(with("h", "s"), ("h".into(), "s.ns.svc.c.local".into()));
    }

    #[test]
    fn searches_stay_within_the_limits_of_resolvers() {
        let long = (0..10).map(|n| n.to_string().repeat(250));
        let searches: Vec<String> = std::iter::once("x".repeat(254)).chain(long).collect();
        let host = || DnsConfig { searches: searches.clone(), ..DnsConfig::default() };
        let (dns, warnings) = within_limits(merged_dns(&pod(PodSpec::default()), host, &[], "c.local"));
        assert_eq!(dns.searches, searches[1..9]);
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn only_omitted_nameservers_cause_a_warning() {
        for (count, want) in [(3, 0), (4, 1)] {
            let servers = (1..=count).map(|n| format!("192.0.2.{n}")).collect();
            let (dns, warnings) = within_limits(DnsConfig { servers, ..DnsConfig::default() });
            assert_eq!((dns.servers.len(), warnings.len()), (3, want));
            assert!(warnings.iter().all(|text| text.ends_with(": 192.0.2.1 192.0.2.2 192.0.2.3")));
        }
    }

    #[test]
    fn only_the_systems_resolver_file_may_be_missing() {
        assert!(has_no_resolver(&Config::new("n", "/d", "/r").resolv_conf, ErrorKind::NotFound));
        assert!(!has_no_resolver(Path::new("/etc/resolv.conf"), ErrorKind::PermissionDenied));
        assert!(!has_no_resolver(Path::new("/etc/pods.conf"), ErrorKind::NotFound));
    }

    #[test]
    fn without_a_cluster_domain_only_the_hosts_domains_are_searched() {
        let host = || parse_resolv_conf("search home.test");
        let dns = merged_dns(&pod(PodSpec::default()), host, &["192.0.2.10".into()], "");
        assert_eq!(dns.searches, ["home.test"]);
    }
}
