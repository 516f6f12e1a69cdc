//! The default encryption of Secrets, and `isopod secrets-encrypt` on three servers.

use std::process::Command;

use crate::cluster::{Cluster, until};
use crate::credentials::Server;
use crate::hardening::files_with;
use crate::machine::try_output;
use crate::recovery::Machines;
use crate::undo::undo;

/// A secret's value, and its stored form.
const VALUE: (&str, &str) = ("not-on-any-disk", "bm90LW9uLWFueS1kaXNr");

fn active_key(server: &Server) -> String {
    let status = server.isopod("secrets-encrypt status");
    let key = status.strip_prefix("encryption with the key ").and_then(|rest| rest.split_once(';'));
    assert!(!status.contains("not encrypted") && !status.contains("older"), "{status}");
    key.unwrap_or_else(|| panic!("{status}")).0.to_owned()
}

pub fn secrets_are_encrypted_unasked(cluster: &Cluster) {
    let m = Machines::new(cluster, "unasked");
    let create = format!("kubectl create secret generic kept --from-literal=k={}", VALUE.0);
    let read = "kubectl get secret kept -o jsonpath={.data.k}";
    let is_on_disk = |name: &str| {
        let search = format!("grep -rq -e {} -e {} data/etcd", VALUE.0, VALUE.1);
        try_output(&mut m.shell(name, &search)).is_ok()
    };

    m.run("d", &format!("isopod up && {create}"));
    assert!(!is_on_disk("d"));

    // A configuration of the user's own need not have Isopod's key.
    let own = "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, \
               resources: [{resources: [secrets], providers: [{identity: {}}]}]}";
    m.run(
        "d",
        &format!("echo '{own}' >own.yaml && isopod up --restart --encryption-provider-config own.yaml"),
    );
    assert_eq!(m.run("d", read), VALUE.1);
    m.run("d", "isopod snapshot create && isopod snapshot verify data/snapshots/* && isopod down");

    m.run("a", &format!("isopod up --cluster-init --secrets-encryption=false && {create}"));
    m.join("b", "");
    m.join("c", "");
    assert!(is_on_disk("a") && is_on_disk("c"));

    m.run("a", "isopod down && sed -i /secrets-encryption/d data/up.yaml && isopod up");
    for name in ["a", "b", "c"] {
        until("the erasure of the unencrypted Secret", || (!is_on_disk(name)).then_some(()));
        assert_eq!(m.run(name, read), VALUE.1);
    }
}

pub fn secrets_are_encrypted_and_rotated_on_all_servers(cluster: &Cluster) {
    let servers = [2, 3, 4].map(|number| Server::new(cluster, number));
    let [first, second, third] = &servers;
    first.up("--cluster-init --secrets-encryption=false");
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
    assert!(history().contains(r#""name":"kept""#) && !history().contains(VALUE.1));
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

    // A stored snapshot may lack the file of --encryption-provider-config.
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
