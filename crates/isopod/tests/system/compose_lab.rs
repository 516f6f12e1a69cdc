//! Several Compose projects on one machine. A script prints each resolved project in the place of Compose.

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::cluster::{Cluster, until};
use crate::machine::try_output;
use crate::sandbox::path_with;

const COMPOSE: &str = r#"#!/bin/sh
case "$*" in
  *version*) echo 2.40.0 ;;
  "image inspect"*registry.test/*) echo "No such image" >&2; exit 1 ;;
  volume*|ps*|inspect*) eval "$ENGINE" ;;
  *--services) echo "$SERVICES" ;;
  *) printf %s "$PROJECT" ;;
esac
"#;

fn project(name: &str, mut services: Value) -> Value {
    for service in services.as_object_mut().unwrap().values_mut() {
        service["image"] = json!("isopod.local/examples/busybox:1");
        service["restart"] = json!("always");
        service["stop_grace_period"] = json!("1s");
    }
    json!({"name": name, "services": services, "networks": {"lab": {"name": "lab"}}, "volumes": {"films": {"name": "films"}}})
}

/// Runs `isopod compose` on a resolved project.
pub fn run(cluster: &Cluster, project: &Value, arguments: &[&str]) -> Result<String, String> {
    try_output(&mut command(cluster, project, arguments))
}

/// The command of [`run`]. Docker has no volumes, unless the variable `ENGINE` has a script that answers for it.
fn command(cluster: &Cluster, project: &Value, arguments: &[&str]) -> Command {
    let directory = cluster.directory.join("compose-lab");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("docker"), COMPOSE).unwrap();
    std::fs::set_permissions(directory.join("docker"), std::fs::Permissions::from_mode(0o755)).unwrap();
    // The machine's own Podman stays out of the test. The link may exist already.
    std::os::unix::fs::symlink("/bin/false", directory.join("podman")).ok();

    let services: Vec<&str> = project["services"].as_object().unwrap().keys().map(String::as_str).collect();
    let mut command = cluster.machine.command(crate::sandbox::isopod());
    command.env("PATH", path_with(&[&directory]));
    command.env("KUBECONFIG", cluster.kubeconfig()).env("ISOPOD_RUN_DIR", cluster.run_dir());
    command.env("PROJECT", project.to_string()).env("SERVICES", services.join("\n"));
    command.current_dir(&directory).arg("compose").args(arguments).stdin(Stdio::null());
    command
}

/// A Docker in which the project has a named volume, and a container with an anonymous one. Their files are in `$OLD`.
const DOCKER_WITH_VOLUMES: &str = r#"case "$*" in
  "volume ls"*) printf 'moved\nnameless\n' ;;
  "volume inspect"*) echo '[{"Driver": "local", "Mountpoint": "'"$OLD/$4"'"}]' ;;
  "ps --all"*) echo c1 ;;
  ps*) echo "$RUNNING" ;;
  inspect*) echo '[{"Mounts": [{"Name": "nameless", "Destination": "/own"}], "Config": {"Labels":
    {"com.docker.compose.project": "lab-moved", "com.docker.compose.service": "db"}}}]' ;;
esac"#;

pub fn dockers_volumes_are_copied_once_and_replicas_keep_theirs(cluster: &Cluster) {
    let old = cluster.directory.join("dockers-volumes");
    for volume in ["moved", "nameless"] {
        std::fs::create_dir_all(old.join(volume)).unwrap();
        std::fs::write(old.join(volume).join(volume), "").unwrap();
    }
    let volumes = json!([{"type": "volume", "source": "data", "target": "/data"}, {"type": "volume", "target": "/own"}]);
    let mut moved = project("lab-moved", json!({"db": {"command": ["sleep", "999"], "volumes": volumes}}));
    moved["volumes"] = json!({"data": {"name": "moved"}});

    let compose = |running: &str, line: &str| {
        let mut command = command(cluster, &moved, &line.split(' ').collect::<Vec<_>>());
        command.env("ENGINE", DOCKER_WITH_VOLUMES).env("OLD", &old).env("RUNNING", running);
        // Without the node's runtime, the command asks the node through the API, as from another machine.
        try_output(command.env("ISOPOD_RUN_DIR", old.join("no-node")))
    };
    let files = |pod: &str, path: &str| cluster.kubectl(&format!("exec -n lab-moved {pod} -- ls {path}"));

    assert!(compose("c1", "up").unwrap_err().contains("a running container uses Docker's volume"));
    compose("", "up").unwrap();
    assert_eq!([files("db-0", "/data").trim(), files("db-0", "/own").trim()], ["moved", "nameless"]);
    assert!(cluster.kubectl("get -n lab-moved statefulset db -o wide").contains("isopod.local/compose/"));

    compose("", "up --scale db=2").unwrap();
    cluster.kubectl("exec -n lab-moved db-1 -- touch /own/second");
    compose("", "restart").unwrap();
    assert_eq!([files("db-0", "/own").trim(), files("db-1", "/own").trim()], ["nameless", "second"]);

    compose("", "down --volumes").unwrap();
    compose("", "up").unwrap();
    assert_eq!([files("db-0", "/data").trim(), files("db-0", "/own").trim()], ["", ""]);

    compose("", "down --volumes").unwrap();
    cluster.kubectl("delete namespace lab-moved --wait=false");
}

pub fn projects_share_names_volumes_and_a_vpn(cluster: &Cluster) {
    let directory = cluster.directory.join("compose-lab");
    std::fs::create_dir_all(&directory).unwrap();
    let compose = |project: &Value, arguments: &[&str]| run(cluster, project, arguments);

    let films = json!([{"type": "volume", "source": "films", "target": "/films"}]);
    let idle = ["sleep", "999"];
    let vpn = json!({"command": idle, "networks": {"lab": null}, "cap_add": ["NET_ADMIN"], "devices": ["/dev/net/tun"]});
    let client = json!({"command": idle, "network_mode": "service:vpn", "volumes": films, "pids_limit": 50});
    let serve = "sleep 999 | nc -l -p 53 >/queries & exec httpd -f -h /films";
    let tool = json!({"command": idle, "networks": {"lab": null}, "dns": ["172.20.0.5"],
        "ulimits": {"nofile": 1500}, "volumes": [{"type": "volume", "target": "/cache"}]});
    let app = json!({"command": ["sh", "-c", serve], "container_name": "player", "volumes": films,
        "networks": {"lab": {"ipv4_address": "172.20.0.5"}}, "ports": [{"target": 80, "published": "18096"}]});
    let fetch = project("lab-fetch", json!({"vpn": vpn, "client": client}));
    let mut media = project("lab-media", json!({"app": app, "tool": tool}));
    let token = directory.join("token");
    std::fs::write(&token, "first").unwrap();
    media["secrets"] = json!({"token": {"file": token}});
    media["services"]["app"]["secrets"] = json!([{"source": "token"}]);
    let shell = |service: &str, line: &str| compose(&fetch, &["exec", "-T", service, "sh", "-c", line]);
    let get =
        |service: &str, host: &str| shell(service, &format!("timeout 2 wget -qO- http://{host}/list")).ok();

    compose(&fetch, &["up"]).unwrap();
    compose(&media, &["up"]).unwrap();
    shell("client", "echo Metropolis >/films/list").unwrap();
    for host in ["player", "172.20.0.5"] {
        assert_eq!(until(host, || get("client", host)).trim(), "Metropolis");
    }
    shell("client", "nslookup -type=a player. 127.0.0.11").unwrap();
    let looked_up = |service: &str| {
        shell(service, "timeout 3 nslookup -type=a example.test. 127.0.0.11 2>&1; true").unwrap()
    };
    assert!(looked_up("client").contains("REFUSED") && !looked_up("vpn").contains("REFUSED"));
    shell("vpn", "true </dev/net/tun").unwrap();
    shell("client", "cat /sys/fs/cgroup/pids.max /sys/fs/cgroup/pids/pids.max | grep -x 50").unwrap();

    let in_tool = |line: &str| compose(&media, &["exec", "-T", "tool", "sh", "-c", line]);
    in_tool("wget -qO- http://player/list").unwrap();
    // The image has no DNS server, so the app only records the query for nas.lan, which is sent over TCP.
    let query = r"\0\31\0\1\1\0\0\1\0\0\0\0\0\0\3nas\3lan\0\0\1\0\1";
    in_tool(&format!("(printf '{query}'; sleep 1) | timeout 2 nc 127.0.0.11 53; true")).unwrap();
    until("the query", || compose(&media, &["exec", "-T", "app", "grep", "-c", "nas", "/queries"]).ok());

    in_tool("grep 'open files *1500 *1500' /proc/1/limits && touch /cache/stale").unwrap();
    compose(&media, &["up", "-V", "tool"]).unwrap();
    in_tool("test ! -e /cache/stale").unwrap();

    // This VPN never opens a tunnel. The node's address stands for the outside.
    let node = cluster.kubectl("get pods -n lab-media -o jsonpath={.items[0].status.hostIP}");
    let outside = format!("{}:18096", node.trim());
    until("the published port", || get("vpn", &outside));
    assert_eq!(get("client", &outside), None);

    cluster.kubectl("delete pod -n lab-fetch -l compose.isopod.io/service=vpn");
    until("the client in the VPN's new pod", || get("client", "player"));
    assert_eq!(get("client", &outside), None);

    for (content, command) in [("second", "restart"), ("first", "up")] {
        std::fs::write(&token, content).unwrap();
        compose(&media, &[command, "app"]).unwrap();
        compose(&media, &["exec", "-T", "app", "grep", content, "/run/secrets/token"]).unwrap();
    }

    let claims = || cluster.kubectl("get -n lab-fetch pvc -o name").lines().count();
    for (project, left) in [(&fetch, 1), (&media, 1), (&fetch, 0)] {
        compose(project, &["down", "--volumes"]).unwrap();
        assert_eq!(claims(), left);
    }
    cluster.kubectl("delete namespace lab-fetch lab-media --wait=false");
}

pub fn a_container_keeps_its_files_until_it_is_recreated_and_its_tmpfs_for_one_run(cluster: &Cluster) {
    // Each run adds a line to all three files. It crashes when `/crash` appears.
    let run = "for file in /runs /pids/runs /dev/shm/runs; do echo >>$file; done; until rm /crash; do sleep 0.2; done; exit 1";
    let web = json!({"command": ["sh", "-c", run.replace('$', "$$")], "tmpfs": ["/pids:mode=750,uid=7"]});
    let blog = project("lab-files", json!({"web": web}));
    let compose = |line: &str| self::run(cluster, &blog, &line.split_whitespace().collect::<Vec<_>>());
    let await_runs = |runs: usize| {
        let lines = |file: &str| compose(&format!("exec -T web cat {file}")).map(|text| text.lines().count());
        until("the container's runs", || (lines("/runs") == Ok(runs)).then_some(()));
        assert_eq!([lines("/pids/runs"), lines("/dev/shm/runs")], [Ok(1), Ok(1)]);
    };

    compose("up").unwrap();
    assert_eq!(compose("exec -T web stat -c %a:%u /pids").unwrap().trim(), "750:7");
    // The crash may end this command too.
    let _ = compose("exec -T web touch /crash");
    await_runs(2);

    compose("restart").unwrap();
    await_runs(3);

    compose("up --force-recreate").unwrap();
    await_runs(1);

    compose("down --volumes").unwrap();
    cluster.kubectl("delete namespace lab-files --wait=false");
}
