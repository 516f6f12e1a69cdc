//! Preflight checks before a server starts. Each error message includes the remedy.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;

use anyhow::{Result, bail, ensure};
use data_dir::Marker;
use host::privileges;
use host::run_dir::Record;
use ipnet::IpNet;
use node::requirements::{self, kubelet_settings, report};

use crate::settings::component_flags;
use crate::settings::{ServerFlags, join};

const VIP_NEEDS_ROOT: &str = "--api-vip needs root, with CAP_NET_ADMIN";

/// What is wrong with the flags and the files that they name, whether or not a server is running.
fn mistakes(flags: &ServerFlags) -> Vec<String> {
    let mut problems = Vec::new();
    for check in [flags_agree, components_accept_flags, files_are_usable] {
        if let Err(error) = check(flags) {
            problems.push(format!("{error:#}"));
        }
    }
    problems.extend(flags.backups.check().err().map(|error| format!("{error:#}")));
    problems.extend(super::config::notifications(flags).err().map(|error| format!("{error:#}")));
    problems.extend(super::config::acme(flags).err().map(|error| format!("{error:#}")));
    match Marker::read(&flags.data_dir).and_then(|marker| Ok((marker.unwrap_or_default(), flags.fixed()?))) {
        Ok((marker, fixed)) => problems.extend(data_dir::changes(&marker.flags, &fixed)),
        Err(error) => problems.push(format!("{error:#}")),
    }
    problems
}

/// `isopod config check`. It changes nothing, and needs no port, so that it can precede a restart.
pub fn check_configuration(flags: &ServerFlags) -> Result<()> {
    // An agent takes the cluster's flags from its servers.
    let mut problems = match agent::has_joined(&flags.data_dir) {
        true => Vec::from_iter(flags.node_config().check_flags().err().map(|error| format!("{error:#}"))),
        false => mistakes(flags),
    };
    if !flags.disable_agent {
        problems
            .extend(kubelet_settings(&flags.node_config()).err().map(|error| format!("kubelet: {error:#}")));
    }
    if !problems.is_empty() {
        bail!("the configuration is not valid:\n  - {}", problems.join("\n  - "));
    }

    if !agent::has_joined(&flags.data_dir) {
        component_flags::warn_of_control_plane_gates(&flags.control_plane.with_emulation(&flags.node))?;
    }
    if !flags.disable_agent {
        component_flags::warn_of_node_settings(&flags.node_config())?;
    }
    Ok(())
}

/// Fails if this server could not start with these cluster-wide flags. It may be running meanwhile.
pub fn check_cluster_flags(flags: &ServerFlags) -> Result<()> {
    let mut problems = mistakes(flags);
    if flags.api_vip().is_some() && !privileges::may_configure_network() {
        problems.push(VIP_NEEDS_ROOT.into());
    }
    if !flags.disable_agent && flags.flannel_backend.starts_with("wireguard") {
        problems.extend(flannel::modules::load_wireguard().err().map(|missing| missing.to_string()));
    }

    ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(())
}

/// Comes before the other checks, because without privileges most of those would fail too.
pub fn check_privileges(flags: &ServerFlags) -> Result<()> {
    if flags.disable_agent { Ok(()) } else { privileges::check_for_node(&flags.cgroup_root) }
}

/// Reports every problem that would prevent a server with these flags from starting.
pub fn check(flags: &ServerFlags) -> Result<()> {
    adopt::check_may_start(&flags.data_dir)?;

    let mut problems = mistakes(flags);
    problems.extend(can_listen(flags, flags.https_listen_port).err().map(|error| format!("{error:#}")));
    if flags.is_replicated()
        && let Ok(node) = flags.node_ip()
    {
        let address = SocketAddr::new(node, crate::settings::PEER_PORT);
        // A stand-in address does not exist before the start.
        if let Err(error) = transport::socket::listen(address)
            && error.kind() != ErrorKind::AddrNotAvailable
        {
            problems.push(format!(
                "cannot listen on {address} (etcd peer port): {error}. Stop the process using the port"
            ));
        }
    }

    for problem in problems_of_machine(flags) {
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    report(problems)
}

/// What this machine lacks for a server with these flags, apart from free ports. A server may be running meanwhile.
fn problems_of_machine(flags: &ServerFlags) -> Vec<String> {
    let mut problems = Vec::new();
    for check in [kubeconfig_is_free, previous_cluster_is_gone] {
        problems.extend(check(flags).err().map(|error| format!("{error:#}")));
    }
    if flags.api_vip().is_some() && !privileges::may_configure_network() {
        problems.push(VIP_NEEDS_ROOT.into());
    } else if let Err(error) = super::api_vip::check_free(flags) {
        problems.push(format!("{error:#}"));
    }
    if !flags.disable_agent {
        requirements::node(&flags.node_config(), &mut problems);
    }

    let machine = flags.machine_config();
    match machine::assume(&machine) {
        // A cluster that exists cannot change its ranges, and must still start.
        Ok(assumed) => problems.extend(assumed.conflicts.into_iter().filter(|_| machine.is_new)),
        Err(error) => problems.push(format!("{error:#}")),
    }
    problems
}

/// Makes the checks of [`check`] while the server that is to be replaced still runs, on `present_port` if that is known.
pub fn check_restart(flags: &ServerFlags, present_port: Option<u16>) -> Result<()> {
    check_configuration(flags)?;

    let is_new_port = present_port.is_some_and(|port| port != flags.https_listen_port);
    can_listen(flags, if is_new_port { flags.https_listen_port } else { 0 })?;
    report(problems_of_machine(flags))
}

/// The checks that are possible while the cluster that is to be adopted still runs.
pub fn problems_of_takeover(flags: &ServerFlags) -> Vec<String> {
    let mut problems = mistakes(flags);
    problems.extend(kubeconfig_is_free(flags).err().map(|error| format!("{error:#}")));
    if !flags.disable_agent {
        problems.extend(check_privileges(flags).err().map(|error| error.to_string()));
        requirements::node(&flags.node_config(), &mut problems);
    }
    problems
}

fn can_listen(flags: &ServerFlags, port: u16) -> Result<()> {
    let address = SocketAddr::new(flags.bind_address, port);
    if let Err(error) = transport::socket::listen(address) {
        let remedy = match error.kind() {
            ErrorKind::AddrNotAvailable => "Give the machine that address, or change --bind-address",
            _ => "Stop the process using the port, or choose another with --https-listen-port",
        };
        bail!("cannot listen on {address}: {error}. {remedy}");
    }
    Ok(())
}

fn components_accept_flags(flags: &ServerFlags) -> Result<()> {
    component_flags::check(&flags.control_plane, flags.service_node_port_range.as_deref())?;
    flags.node_config().check_flags()
}

/// Checks for flags that are valid individually but conflict.
fn flags_agree(flags: &ServerFlags) -> Result<()> {
    let name = flags.node_name()?;
    if !is_dns_subdomain(&name) {
        bail!("--node-name {name:?}: expected lower case letters, digits, '-' and '.', such as worker-1");
    }
    if let Some(file) = flags
        .encryption
        .encryption_provider_config
        .as_ref()
        .filter(|_| flags.secrets_encryption == Some(true))
    {
        bail!(
            "--secrets-encryption cannot be used with --encryption-provider-config, which is {}. Drop one of them, also from \
             the flags that isopod up has saved (up.yaml)",
            file.display()
        );
    }
    flags.node_config().flannel_config()?;
    flags.snapshots.schedule()?;
    snapshots::Bucket::check(&flags.snapshots.s3)?;
    flags.api_service_ip()?;
    ranges_agree(flags)?;
    super::api_vip::check(flags)?;
    if !is_dns_subdomain(&flags.cluster_domain) {
        bail!("--cluster-domain {:?} is not a domain", flags.cluster_domain);
    }
    // The longest name below it is that of containerd's second socket.
    const SOCKET_PATH_MAX: usize = 107;
    let socket = flags.run_dir.join("containerd/containerd.sock.ttrpc");
    if socket.as_os_str().len() > SOCKET_PATH_MAX {
        bail!("--run-dir {} is too long a path for the sockets in it", flags.run_dir.display());
    }
    Ok(())
}

/// Validates CIDRs and addresses for single-stack and dual-stack clusters.
fn ranges_agree(flags: &ServerFlags) -> Result<()> {
    let family = |address: IpAddr| if address.is_ipv4() { "IPv4" } else { "IPv6" };
    let (pods, services) = (&flags.cluster_cidr, &flags.service_cidr);
    let first = |ranges: &[IpNet]| ranges.first().map(|range| range.addr());
    for (flag, addresses) in [
        ("cluster-cidr", pods.iter().map(IpNet::addr).collect::<Vec<_>>()),
        ("service-cidr", services.iter().map(IpNet::addr).collect()),
        ("cluster-dns", flags.cluster_dns.clone()),
        ("node-ip", flags.node_ip.clone()),
    ] {
        match addresses[..] {
            [] | [_] => {}
            [a, b] if a.is_ipv4() != b.is_ipv4() => {}
            [_, _] => bail!("--{flag}: of two values one has to be IPv4 and the other IPv6"),
            _ => bail!("--{flag} takes two values at most, one of each IP family"),
        }
    }
    for dns in flags.cluster_dns()? {
        if !services.iter().any(|range| range.contains(&dns)) {
            bail!("--cluster-dns {dns} is not in the range of --service-cidr {}", join(services));
        }
    }
    for (pods, services) in pods.iter().flat_map(|p| services.iter().map(move |s| (p, s))) {
        if pods.contains(&services.network()) || services.contains(&pods.network()) {
            bail!("--cluster-cidr {pods} and --service-cidr {services} overlap");
        }
    }
    for service in services {
        if !pods.iter().any(|range| range.addr().is_ipv4() == service.addr().is_ipv4()) {
            bail!(
                "--service-cidr {service}: pods have no {0} addresses; add a range to --cluster-cidr",
                family(service.addr())
            );
        }
    }
    // The `kubernetes` Service has one cluster IP, and its endpoints are the servers' advertise addresses.
    let advertised = flags.advertise_address.map_or_else(|| flags.node_ip(), Ok)?;
    if let Some(service) = first(services).filter(|ip| ip.is_ipv4() != advertised.is_ipv4()) {
        bail!(
            "the first --service-cidr is {}, and the API server's address {advertised} is not: put the range of its family first, \
             or choose the address with --advertise-address",
            family(service)
        );
    }
    Ok(())
}

fn is_dns_subdomain(name: &str) -> bool {
    let label = |label: &str| {
        let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        (1..=63).contains(&label.len())
            && label.chars().all(allowed)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && name.split('.').all(label)
}

/// Reads what the server will read, so that a mistake is reported at once.
fn files_are_usable(flags: &ServerFlags) -> Result<()> {
    component_flags::check_access(&flags.authentication, &flags.authorization)?;
    flags.encryption.config()?;
    super::config::audit(flags)?;
    super::config::datastore(flags)?;
    Ok(())
}

fn kubeconfig_is_free(flags: &ServerFlags) -> Result<()> {
    pki::kubeconfigs::check_replaceable(&flags.write_kubeconfig)
}

/// A server that was killed leaves pods behind; the next one with its run directory must be of the same cluster.
fn previous_cluster_is_gone(flags: &ServerFlags) -> Result<()> {
    let Some(record) = Record::read(&flags.run_dir)?.filter(|record| record.data_dir != flags.data_dir)
    else {
        return Ok(());
    };
    if record.node.is_some() && UnixStream::connect(flags.run_dir.join("containerd/containerd.sock")).is_ok()
    {
        bail!(
            "pods of the cluster in {} still run with the run directory {}. Stop them with isopod down, or choose another --run-dir",
            record.data_dir.display(),
            flags.run_dir.display()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: ServerFlags,
    }

    #[test]
    fn a_configuration_is_checked_beside_a_running_server() {
        let directory = tempfile::tempdir().unwrap();
        let running = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let flags = |more: &str| {
            let (data_dir, port) = (directory.path().display(), running.local_addr().unwrap().port());
            let common =
                format!("--data-dir {data_dir} --https-listen-port {port} --node-name n --node-ip 192.0.2.1");
            crate::settings::flags_of(&format!("{common} --disable-agent {more}"))
        };
        data_dir::claim(directory.path(), &flags("").fixed().unwrap()).unwrap();
        check_configuration(&flags("")).unwrap();
        let wrong = flags("--cluster-domain other --authentication-config /nonexistent");
        let error = check_configuration(&wrong).unwrap_err().to_string();
        assert!(error.contains("--cluster-domain is other") && error.contains("/nonexistent"), "{error}");
    }

    #[test]
    fn an_agent_is_not_checked_against_a_servers_default_ranges() {
        let directory = tempfile::tempdir().unwrap();
        let line = format!("--data-dir {} --node-name n --node-ip 2001:db8::1", directory.path().display());
        let check = |more: &str| check_configuration(&crate::settings::flags_of(&format!("{line} {more}")));
        assert!(check("").is_err());
        std::fs::write(directory.path().join("cluster.json"), "{}").unwrap();
        check("").unwrap();
        assert!(check("--kubelet-arg no-such-flag=1").is_err());
    }

    #[test]
    fn packages_check_the_configuration_of_a_running_unit_with_its_variables() {
        use std::os::unix::fs::symlink;
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        // `sh config check` runs this file.
        std::fs::write(at("config"), r#"[ "$1 $ISOPOD_A $AWS_B" = 'check a b $(c)' ]"#).unwrap();
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/check-before-restart");
        for (systemctl, variables, may_restart) in [
            ("/bin/true", "# comment\nISOPOD_A=\"a b\"\n\nAWS_B=$(c)", true),
            ("/bin/true", "ISOPOD_A=wrong\n", false),
            ("/bin/false", "ISOPOD_A=wrong\n", true),
        ] {
            let _ = std::fs::remove_file(at("systemctl"));
            symlink(systemctl, at("systemctl")).unwrap();
            std::fs::write(at("variables"), variables).unwrap();
            let mut shell = std::process::Command::new("/bin/sh");
            shell
                .args([script, "/bin/sh", "variables"])
                .current_dir(&directory)
                .env("PATH", directory.path());
            assert_eq!(shell.output().unwrap().status.success(), may_restart, "{systemctl} {variables}");
        }
    }

    #[test]
    fn flags_that_cannot_work_are_refused_before_a_start() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name).display().to_string();
        for (line, word) in [
            ("", ""),
            ("--node-name Bad_Name", "--node-name"),
            ("--flannel-backend ipsec", "--flannel-backend ipsec: choose"),
            ("--flannel-backend none", "--disable flannel"),
            ("--cluster-dns 10.0.0.10", "--cluster-dns 10.0.0.10 is not in"),
            ("--cluster-cidr 10.96.0.0/12", "overlap"),
            ("--cluster-cidr 10.1.0.0/16,10.2.0.0/16", "one has to be IPv4 and the other IPv6"),
            ("--cluster-cidr 10.1.0.0/16,fd00::/56,fd01::/56", "two values at most"),
            ("--service-cidr 10.1.0.0/16,fd00::/112", "pods have no IPv6 addresses"),
            (
                "--cluster-cidr fd01::/56 --service-cidr fd00::/112 --node-ip 192.0.2.1",
                "the first --service-cidr is IPv6",
            ),
            ("--service-cidr 10.96.0.0/31", "too small"),
            ("--cluster-domain .", "--cluster-domain"),
            ("--audit-policy-file /nonexistent --audit-log-path -", "/nonexistent"),
            ("--encryption-provider-config /nonexistent", "/nonexistent"),
            ("--secrets-encryption --encryption-provider-config /e", "config, which is /e"),
            ("--authentication-config /nonexistent", "/nonexistent"),
            ("--datastore-endpoint http://127.0.0.1:1 --datastore-cafile /nonexistent", "/nonexistent"),
            ("--write-kubeconfig /proc/self/status", "overwrite"),
        ] {
            let common = format!(
                "isopod --disable-agent --https-listen-port 0 --data-dir {} --run-dir {}",
                at("data"),
                at("run")
            );
            let kubeconfig = format!("--write-kubeconfig {}", at("kubeconfig"));
            let kubeconfig = if line.contains("--write-kubeconfig") { "" } else { &kubeconfig };
            let name = if line.contains("--node-name") { "" } else { "--node-name n" };
            let words = [&common, kubeconfig, name, line].map(str::split_whitespace).into_iter().flatten();
            let outcome = check(&Line::parse_from(words).flags);
            match outcome {
                Ok(()) => assert_eq!(word, "", "{line}"),
                Err(error) => {
                    assert!(!word.is_empty() && error.to_string().contains(word), "{line}: {error}")
                }
            }
        }
        assert!(!directory.path().join("data").exists(), "nothing was made");
    }
}
