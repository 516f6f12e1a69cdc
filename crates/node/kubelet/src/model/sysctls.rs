//! Which sysctls a pod may set: those that the kernel isolates per pod, and that are safe or allowed by the operator.

use k8s_openapi::api::core::v1::Pod;

use super::spec;

/// These cannot affect other pods or the node.
const SAFE: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_notsent_lowat",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// The name with dots as separators. Where slashes separate, a dot is part of a name, such as a VLAN interface's.
pub fn dotted(name: &str) -> String {
    if name.chars().find(|c| matches!(c, '.' | '/')) != Some('/') {
        return name.to_owned();
    }
    name.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

/// The kind of namespace that isolates a dotted name, or all names that begin with it.
fn namespace(name: &str) -> Option<&'static str> {
    const IPC: [&str; 10] =
        ["sem", "shm", "shmall", "shmmax", "shmmni", "shm_rmid_forced", "msg", "msgmax", "msgmnb", "msgmni"];
    let is_ipc = name.strip_prefix("kernel.").is_some_and(|rest| IPC.contains(&rest));
    if is_ipc || name.starts_with("fs.mqueue.") {
        Some("IPC")
    } else {
        name.starts_with("net.").then_some("Net")
    }
}

/// The first entry of `allowedUnsafeSysctls` that would let pods change the whole machine.
pub fn not_namespaced(allowed: &[String]) -> Option<&String> {
    allowed.iter().find(|pattern| namespace(dotted(pattern).trim_end_matches('*')).is_none())
}

/// Why the pod may not set its sysctls. `allowed` has names, and prefixes followed by `*`.
pub fn refusal(pod: &Pod, allowed: &[String]) -> Option<String> {
    let spec = spec::spec(pod);
    spec.security_context.as_ref()?.sysctls.iter().flatten().find_map(|sysctl| {
        let name = dotted(&sysctl.name);
        let covering = |pattern: String| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix).then(|| prefix.to_owned()),
            None => (pattern == name).then_some(pattern),
        };
        let entry = SAFE.into_iter().chain(allowed.iter().map(String::as_str)).map(dotted).find_map(covering);
        let why = match entry.as_deref().and_then(namespace) {
            None => "not allowlisted".to_owned(),
            Some(kind) => {
                let of_host = if kind == "Net" { spec.host_network } else { spec.host_ipc };
                (of_host == Some(true)).then(|| format!("not allowed with host {kind} enabled"))?
            }
        };
        Some(format!("forbidden sysctl: {name:?} {why}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_sets_only_allowed_sysctls_of_its_own_namespaces() {
        let allowed = ["kernel.msg*".to_owned(), "net/ipv4/conf/eth0.7/rp_filter".to_owned()];
        for (name, host, want) in [
            ("net.ipv4.tcp_syncookies", "hostIPC", ""),
            ("net/ipv4/tcp_syncookies", "hostNetwork", "not allowed with host Net enabled"),
            ("net.ipv4.tcp_notsent_lowat", "hostIPC", ""),
            ("net.ipv4.tcp_slow_start_after_idle", "hostIPC", ""),
            ("kernel.msgmax", "hostNetwork", ""),
            ("kernel.msgmax", "hostIPC", "not allowed with host IPC enabled"),
            ("net.ipv4.conf.eth0/7.rp_filter", "hostIPC", ""),
            ("net.ipv4.conf.eth0.7.rp_filter", "hostIPC", "not allowlisted"),
            ("kernel.core_pattern", "hostIPC", "not allowlisted"),
        ] {
            let sysctls = json!({"sysctls": [{"name": name, "value": "1"}]});
            let pod = json!({"spec": {"containers": [], host: true, "securityContext": sysctls}});
            let refusal = refusal(&apimachinery::object::typed(&pod).unwrap(), &allowed).unwrap_or_default();
            assert_eq!(refusal.rsplit("\" ").next(), Some(want), "{name} {host}");
        }
    }
}
