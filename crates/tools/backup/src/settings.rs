//! A server's flags in a backup, and which of them apply on a new machine.

use std::collections::BTreeMap;
use std::path::Path;

/// The values of flags, by name.
pub type Settings = BTreeMap<String, Vec<String>>;

/// Flags that describe the old machine or its place among the servers, that the snapshot restores, or that the restore
/// itself is given.
const NOT_PORTABLE: &[&str] = &[
    "advertise-address",
    "backup-ca-file",
    "backup-env-file",
    "backup-password-file",
    "backup-repository",
    "backup-second-repository",
    "bind-address",
    "cgroup-root",
    "cluster-init",
    "cluster-reset",
    "config",
    "container-runtime-endpoint",
    "data-dir",
    "disable-agent",
    "encryption-provider-config",
    "flannel-iface",
    "name",
    "node-external-ip",
    "node-ip",
    "node-name",
    "node-taint",
    "nodes",
    "publish",
    "rehearse",
    "run-dir",
    "secrets-encryption",
    "server",
    "token",
    "token-file",
    "write-kubeconfig",
];
/// Flags that name what the server writes.
const OUTPUTS: &[&str] = &["audit-log-path", "default-local-storage-path", "etcd-snapshot-dir"];

/// Divides a value such as `/etc/a` or `config=/etc/a` before the path of a file that the server reads.
fn input<'a>(flag: &str, value: &'a str) -> Option<(&'a str, &'a Path)> {
    let start = if value.starts_with('/') { 0 } else { value.find("=/")? + 1 };
    let (prefix, path) = value.split_at(start);
    let is_output = OUTPUTS.contains(&flag) || OUTPUTS.contains(&prefix.trim_matches(['-', '=']));
    (!is_output && !NOT_PORTABLE.contains(&flag)).then_some((prefix, Path::new(path)))
}

/// The files and directories that flags name, such as an audit policy.
pub(crate) fn inputs(settings: &Settings) -> impl Iterator<Item = &Path> {
    settings.iter().flat_map(|(flag, values)| values.iter().filter_map(|value| Some(input(flag, value)?.1)))
}

/// The settings for a new machine. Where it lacks a file that a flag names, the flag names the copy below `copies`.
pub(crate) fn portable(mut settings: Settings, copies: &Path) -> Settings {
    settings.retain(|flag, _| !NOT_PORTABLE.contains(&flag.as_str()));
    for (flag, values) in &mut settings {
        for value in values {
            let Some((prefix, path)) = input(flag, value) else { continue };
            let copy = copies.join(path.strip_prefix("/").unwrap_or(path));
            if !path.exists() && copy.exists() {
                *value = format!("{prefix}{}", copy.display());
            }
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_machine_gets_the_clusters_flags_and_their_files_but_not_the_old_address() {
        let settings = |pairs: &[(&str, &str)]| -> Settings {
            pairs.iter().map(|(flag, value)| (flag.to_string(), vec![value.to_string()])).collect()
        };
        let copies = tempfile::tempdir().unwrap();
        std::fs::write(copies.path().join("lost.yaml"), "").unwrap();
        let saved = settings(&[
            ("node-ip", "192.0.2.1"),
            ("backup-password-file", "/password"),
            ("audit-log-path", "/log"),
            ("kubelet-arg", "config=/lost.yaml"),
        ]);

        assert!(inputs(&saved).eq([Path::new("/lost.yaml")]));
        let moved = format!("config={}/lost.yaml", copies.path().display());
        assert_eq!(
            portable(saved, copies.path()),
            settings(&[("audit-log-path", "/log"), ("kubelet-arg", &moved)])
        );
    }
}
