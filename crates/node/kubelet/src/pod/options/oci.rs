//! Edits of a container's OCI spec, for which the CRI has no fields. Pure, and each can be repeated.

use api::value::{Read, Write};
use pod_options::{JOINED_SANDBOX, Options};
use serde_json::{Value, json};

pub const RESOLV_CONF: &str = "/etc/resolv.conf";
/// A VPN points the resolver of its clients into the tunnel by writing to its own file.
const NETWORK_FILES: [&str; 2] = [RESOLV_CONF, "/etc/hosts"];

pub fn add_limits(spec: &mut Value, options: &Options) {
    if let Some(limit) = options.pids_limit {
        spec["linux"]["resources"]["pids"] = json!({"limit": limit});
    }

    for (name, limit) in &options.ulimits {
        let kind = format!("RLIMIT_{}", name.to_uppercase());
        let (soft, hard) = limit.values();

        let mut limits = spec.list("process.rlimits").to_vec();
        limits.retain(|other| other["type"] != kind);
        limits.push(json!({"type": kind, "soft": soft, "hard": hard}));
        spec["process"]["rlimits"] = json!(limits);
    }

    let mut rules = spec.list("linux.resources.devices").to_vec();
    for mut rule in options.device_rules.iter().map(|rule| json!(rule)) {
        rule["allow"] = json!(true);
        if !rules.contains(&rule) {
            rules.push(rule);
        }
    }
    spec["linux"]["resources"]["devices"] = json!(rules);
}

/// The path of the container's network namespace.
pub fn network(spec: &Value) -> Option<&str> {
    spec.list("linux.namespaces").iter().find(|namespace| namespace["type"] == "network")?["path"].as_str()
}

/// The node's path of the file that the container has at `destination`.
pub fn mount_source<'a>(spec: &'a Value, destination: &str) -> Option<&'a str> {
    spec.list("mounts").iter().find(|mount| mount["destination"] == destination)?["source"].as_str()
}

pub fn joined_sandbox(spec: &Value) -> Option<&str> {
    spec["annotations"][JOINED_SANDBOX].as_str()
}

/// Moves the container to the network of `owner`. `own_mounts` are the paths of its volumes, which stay.
/// `None` if either is on the host's network.
pub fn join(spec: &mut Value, owner: &Value, sandbox: &str, own_mounts: &[&str]) -> Option<()> {
    let namespace = spec.list_mut("linux.namespaces").find(|namespace| namespace["type"] == "network")?;
    namespace["path"] = json!(network(owner)?);
    spec["annotations"][JOINED_SANDBOX] = json!(sandbox);

    for file in NETWORK_FILES.into_iter().filter(|file| !own_mounts.contains(file)) {
        let theirs = owner.list("mounts").iter().find(|mount| mount["destination"] == file);
        let ours = spec.list_mut("mounts").find(|mount| mount["destination"] == file);
        if let Some((ours, theirs)) = ours.zip(theirs) {
            *ours = theirs.clone();
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ulimit_replaces_the_runtimes_own_and_leaves_the_others() {
        let options =
            apimachinery::object::typed(&json!({"ulimits": {"memlock": {"soft": 8, "hard": -1}}})).unwrap();
        let nofile = json!({"type": "RLIMIT_NOFILE", "soft": 1, "hard": 1});
        let mut spec =
            json!({"process": {"rlimits": [{"type": "RLIMIT_MEMLOCK", "soft": 1, "hard": 1}, nofile]}});

        add_limits(&mut spec, &options);
        add_limits(&mut spec, &options);
        let memlock = json!({"type": "RLIMIT_MEMLOCK", "soft": 8, "hard": u64::MAX});
        assert_eq!(spec["process"]["rlimits"], json!([nofile, memlock]));
    }

    #[test]
    fn a_client_gets_the_network_and_resolver_of_its_owner_and_keeps_the_rest() {
        let spec = |shared: &str, own: &str| {
            json!({"linux": {"namespaces": [{"type": "ipc", "path": own}, {"type": "network", "path": shared}]},
                "mounts": [{"destination": "/etc/resolv.conf", "source": shared}, {"destination": "/etc/hosts", "source": own}],
                "annotations": {JOINED_SANDBOX: shared}})
        };
        let mut client = spec("client", "client");

        assert_eq!(join(&mut client, &json!({}), "vpn", &[]), None);
        join(&mut client, &spec("vpn", "vpn"), "vpn", &["/etc/hosts"]).unwrap();
        assert_eq!(client, spec("vpn", "client"));
    }
}
