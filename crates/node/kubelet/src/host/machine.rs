//! What the kernel reports about memory, disks, processes and addresses.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;

/// The number of PIDs in use, and their limit.
pub fn pids() -> Option<(u64, u64)> {
    pids_in(Path::new("/proc"))
}

fn pids_in(proc: &Path) -> Option<(u64, u64)> {
    // systemd raises the first to millions, so that the second is reached long before.
    let limits = ["pid_max", "threads-max"].into_iter().map(|name| proc.join("sys/kernel").join(name));
    let max: u64 = limits.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min()?;
    let load = fs::read_to_string(proc.join("loadavg")).ok()?;
    let used: u64 = load.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()?;
    Some((used, max))
}

/// The number of CPUs that are online. This process may be confined to fewer, but pods are not confined with it.
pub fn cpus() -> usize {
    cpus_in(&fs::read_to_string("/proc/stat").unwrap_or_default())
}

fn cpus_in(stat: &str) -> usize {
    let lines = stat.lines().filter_map(|line| line.strip_prefix("cpu"));
    lines.filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit())).count().max(1)
}

/// The name of the resource for huge pages of this size.
pub fn hugepages_resource(kilobytes: u64) -> String {
    match kilobytes {
        _ if kilobytes >= 1 << 20 => format!("hugepages-{}Gi", kilobytes >> 20),
        _ if kilobytes >= 1 << 10 => format!("hugepages-{}Mi", kilobytes >> 10),
        _ => format!("hugepages-{kilobytes}Ki"),
    }
}

/// The processor architecture, as images and nodes' labels name it.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

/// `major:minor` of the whole disk that holds `path`, if it is on one.
pub fn disk_of(path: &Path) -> Option<String> {
    let device = nix::sys::stat::stat(path).ok()?.st_dev;
    let own = Path::new("/sys/dev/block").join(format!("{}:{}", libc::major(device), libc::minor(device)));
    let file = if own.join("partition").exists() { "../dev" } else { "dev" };
    Some(fs::read_to_string(own.join(file)).ok()?.trim().to_owned())
}

/// Whether root here is not the kernel's root, as in an unprivileged LXC container.
pub fn in_user_namespace() -> bool {
    // The kernel gives its first user namespace this inode.
    const INITIAL: u64 = 0xEFFF_FFFD;
    nix::sys::stat::stat("/proc/self/ns/user").is_ok_and(|namespace| namespace.st_ino != INITIAL)
}

/// Whether containers can get AppArmor profiles.
pub fn apparmor_enabled() -> bool {
    // The host's AppArmor is visible there, but its profiles are the host's to manage.
    if in_user_namespace() {
        return false;
    }

    let on = std::fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    on.is_ok_and(|text| text.starts_with('Y')) && Path::new("/sys/kernel/security/apparmor").exists()
}

/// A line of /proc/meminfo, in bytes.
pub fn memory_info(field: &str) -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find(|l| l.split(':').next() == Some(field))?;
    let kb: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kb * 1024)
}

/// The address of a node that was given none.
pub fn default_addresses() -> Vec<IpAddr> {
    node_addresses(&[])
}

/// The `given` addresses, in which an unspecified one stands for the machine's own, if possible of its family.
pub fn node_addresses(given: &[IpAddr]) -> Vec<IpAddr> {
    completed(given, default_address)
}

fn completed(given: &[IpAddr], detect: impl Fn(bool) -> Option<IpAddr>) -> Vec<IpAddr> {
    if given.is_empty() {
        return detect(false).into_iter().collect();
    }
    let mut all: Vec<IpAddr> = given
        .iter()
        .filter_map(|ip| if ip.is_unspecified() { detect(ip.is_ipv6()) } else { Some(*ip) })
        .collect();
    all.dedup();
    all
}

/// The source address of a default route. No packet is sent.
fn default_address(prefers_ipv6: bool) -> Option<IpAddr> {
    let from = |bind: IpAddr, to: IpAddr| -> Option<IpAddr> {
        let socket = UdpSocket::bind((bind, 0)).ok()?;
        socket.connect((to, 53)).ok()?;
        let ip = socket.local_addr().ok()?.ip();
        (!ip.is_unspecified() && !ip.is_loopback()).then_some(ip)
    };
    let v4 = from(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(198, 51, 100, 1).into());
    let v6 = from(Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into());
    v6.filter(|_| prefers_ipv6).or(v4).or(v6).or_else(interface_address)
}

/// The fallback without a default route: the first address of an interface that is up.
fn interface_address() -> Option<IpAddr> {
    let mut found: Vec<IpAddr> = Vec::new();
    for interface in nix::ifaddrs::getifaddrs().ok()? {
        let Some(address) = interface.address else { continue };
        if let Some(v4) = address.as_sockaddr_in() {
            found.push(v4.ip().into());
        }
    }
    found.iter().copied().find(|ip| !ip.is_loopback()).or_else(|| found.first().copied())
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn the_lower_of_the_kernels_limits_on_tasks_counts() {
        let proc = tempfile::tempdir().unwrap();
        fs::create_dir_all(proc.path().join("sys/kernel")).unwrap();
        for (file, text) in [
            ("sys/kernel/pid_max", "4194304\n"),
            ("sys/kernel/threads-max", "7000\n"),
            ("loadavg", "0 0 0 1/250 9\n"),
        ] {
            fs::write(proc.path().join(file), text).unwrap();
        }
        assert_eq!(pids_in(proc.path()), Some((250, 7000)));
    }

    #[test]
    fn every_online_cpu_counts() {
        assert_eq!(cpus_in("cpu  9 0 9\ncpu0 3 0 3\ncpu2 3 0 3\ncpu10 3 0 3\nintr 5\n"), 3);
    }

    #[test]
    fn huge_pages_of_every_size_have_a_name() {
        let names = [64, 2048, 1 << 20].map(hugepages_resource);
        assert_eq!(names, ["hugepages-64Ki", "hugepages-2Mi", "hugepages-1Gi"]);
    }

    #[test]
    fn an_unspecified_address_stands_for_the_machines_own() {
        let ips = |text: &str| text.split_whitespace().map(|ip| ip.parse().unwrap()).collect::<Vec<IpAddr>>();
        let own = ips("192.0.2.1 2001:db8::1");
        for (given, want) in
            [("", "192.0.2.1"), ("0.0.0.0", "192.0.2.1"), ("::", "2001:db8::1"), ("192.0.2.9", "192.0.2.9")]
        {
            assert_eq!(completed(&ips(given), |ipv6| Some(own[usize::from(ipv6)])), ips(want));
        }
    }
}
