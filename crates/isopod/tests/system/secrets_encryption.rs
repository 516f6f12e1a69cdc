//! `isopod secrets-encrypt` on three servers.

use std::process::Command;

use crate::cluster::{Cluster, until};
use crate::credentials::Server;
use crate::hardening::files_with;
use crate::undo::undo;

/// A secret's value, and its stored form.
const VALUE: (&str, &str) = ("not-on-any-disk", "bm90LW9uLWFueS1kaXNr");

fn active_key(server: &Server) -> String {
    let status = server.isopod("secrets-encrypt status");
    let key = status.strip_prefix("encryption with the key ").and_then(|rest| rest.split_once(';'));
    assert!(!status.contains("not encrypted") && !status.contains("older"), "{status}");
    key.unwrap_or_else(|| panic!("{status}")).0.to_owned()
}

pub fn secrets_are_encrypted_and_rotated_on_all_servers(cluster: &Cluster) {
    let servers = [2, 3, 4].map(|number| Server::new(cluster, number));
    let [first, second, third] = &servers;
    first.up("--cluster-init");
    let join = format!("--server {} --token {}", first.url(), first.read("data/server-token"));
    second.up(&join);
    for name in ["kept", "deleted"] {
        first.kubectl(&format!("create secret generic {name} --from-literal=k={}", VALUE.0));
    }
    first.kubectl("delete secret deleted");
    let on_disk =
        |server: &Server, text: &str| !files_with(&server.directory.join("data/etcd"), text).is_empty();
    let reads = |server: &Server| server.kubectl("get secret kept -o jsonpath={.data.k}") == VALUE.1;
    until("the secret on the second server's disk", || on_disk(second, VALUE.1).then_some(()));
    assert!(first.isopod("secrets-encrypt status").contains("encryption is off"));
    let history = || first.kubectl("get --raw /apis/isopod.io/history?namespace=default&user=isopod-admin");
    assert!(history().contains(r#""name":"kept""#));

    second.isopod("secrets-encrypt enable");
    assert!(!history().contains(r#""kind":"Secret""#));
    third.up(&join);
    let old = active_key(first);
    for server in &servers {
        assert!(reads(server) && !on_disk(server, VALUE.1) && on_disk(server, &old), "{}", server.name);
    }
    first.isopod("secrets-encrypt enable");
    assert_eq!(active_key(third), old, "enabling twice changes nothing");

    third.isopod("down");
    let refused = first.try_isopod("secrets-encrypt rotate-keys").unwrap_err();
    assert!(refused.contains("needs all servers"), "{refused}");
    third.up("");
    assert_eq!(active_key(third), old);
    third.isopod("secrets-encrypt rotate-keys");
    let new = active_key(second);
    for server in &servers {
        assert!(reads(server) && !on_disk(server, &old) && on_disk(server, &new), "{}", server.name);
    }

    // Its value was kept by another server, before there was any key.
    undo(&third.machine, &third.directory.join("kubeconfig"), "secret/deleted --yes").unwrap();
    assert_eq!(second.kubectl("get secret deleted -o jsonpath={.data.k}"), VALUE.1);
    second.kubectl("delete secret deleted");

    let saved = first.isopod("snapshot save");
    let snapshot = saved.split(' ').next().unwrap();
    let unpacked = Command::new("gzip").args(["-dc", snapshot]).output().unwrap().stdout;
    let contains = |text: &str| unpacked.windows(text.len()).any(|window| window == text.as_bytes());
    assert!(contains(&new) && !contains(&old) && !contains(VALUE.1));
    let restored = Server::new(cluster, 5);

    // Isopod 0.1.0 sometimes left the file of --encryption-provider-config out of a snapshot.
    let released =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../cluster/snapshots/tests/released/joined-server.tar.gz");
    let remove_keys = r#"gzip -dc "$0" | tar --delete pki/encryption.yaml | gzip >"$1.keyless""#;
    let arguments = ["-o", "pipefail", "-c", remove_keys, released, snapshot];
    assert!(Command::new("bash").args(arguments).status().unwrap().success());
    let plan = restored.isopod(&format!("snapshot restore --dry-run {snapshot}.keyless"));
    assert!(plan.contains("lacks the keys"), "{plan}");

    restored.isopod(&format!("snapshot restore {snapshot}"));
    restored.up("");
    assert!(reads(&restored));
}
