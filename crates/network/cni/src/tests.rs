//! The plugins in real network namespaces, with real traffic.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::netns::{Namespace, privileged};

use crate::plugins::{flannel, invoke};
use crate::protocol::answer;
use crate::request::{Command, Request};
use crate::types::Error;
use crate::{STATE_LINK, leaks};

fn call(command: &str, plugin: &str, id: &str, netns: &str, config: &Value) -> Result<Option<Value>, Error> {
    let env = |name: &str| match name {
        "CNI_COMMAND" => command.to_owned(),
        "CNI_CONTAINERID" => id.to_owned(),
        "CNI_NETNS" => netns.to_owned(),
        "CNI_IFNAME" => "eth0".to_owned(),
        "CNI_PATH" => "/nowhere".to_owned(),
        _ => String::new(),
    };
    answer(plugin, &env, &config.to_string()).1
}

fn serve(pod: &Namespace, port: u16, text: &'static str) {
    pod.run(move || {
        let listener = TcpListener::bind(("0.0.0.0", port)).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let peer = stream.peer_addr().unwrap().ip();
                let _ = write!(stream, "{text} {peer}");
            }
        });
    });
}

fn fetch(from: &Namespace, to: &str) -> Result<String, String> {
    let to: SocketAddr = to.parse().unwrap();
    from.run(move || {
        let mut stream =
            TcpStream::connect_timeout(&to, Duration::from_secs(3)).map_err(|e| format!("{to}: {e}"))?;
        let mut out = String::new();
        stream.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
        stream.read_to_string(&mut out).map_err(|e| format!("{to}: {e}"))?;
        Ok(out)
    })
}

/// As [`fetch`] with a source address of choice.
fn fetch_from(from: &Namespace, source: &'static str, to: &'static str) -> String {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, socket};
    use std::os::fd::AsRawFd;
    from.run(move || {
        let fd = socket(AddressFamily::Inet, SockType::Stream, SockFlag::empty(), None).unwrap();
        let source = SocketAddr::new(source.parse().unwrap(), 0);
        bind(fd.as_raw_fd(), &SockaddrStorage::from(source)).unwrap();
        let to: SocketAddr = to.parse().unwrap();
        connect(fd.as_raw_fd(), &SockaddrStorage::from(to)).unwrap();
        let mut out = String::new();
        std::net::TcpStream::from(fd).read_to_string(&mut out).unwrap();
        out
    })
}

fn flannel_config(dir: &Path) -> Value {
    let env = dir.join("subnet.env");
    std::fs::write(
        &env,
        "FLANNEL_NETWORK=10.244.0.0/16\nFLANNEL_SUBNET=10.244.3.1/24\nFLANNEL_MTU=1450\nFLANNEL_IPMASQ=true\n",
    )
    .unwrap();
    json!({"cniVersion": "1.0.0", "name": "cbr0", "type": "flannel", "subnetFile": env,
        "dataDir": dir.join("flannel"), "ipam": {"dataDir": dir.join("networks")},
        "delegate": {"hairpinMode": true, "isDefaultGateway": true}})
}

/// Also CVE-2020-8558 (pods reach the node's loopback addresses) and CVE-2020-10749 (they advertise routes to it).
#[test]
fn pods_talk_and_host_ports_reach_them() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (node, a, b) = (Namespace::new(), Namespace::new(), Namespace::new());
    let config = flannel_config(dir.path());
    let add = |id: &str, pod: &Namespace| {
        let (path, config, id) = (pod.path.clone(), config.clone(), id.to_owned());
        node.run(move || call("ADD", "flannel", &id, &path, &config).unwrap().unwrap())
    };
    let (ra, rb) = (add("a", &a), add("b", &b));
    assert_eq!(ra["ips"][0]["address"], "10.244.3.2/24");
    assert_eq!(ra["ips"][0]["gateway"], "10.244.3.1");
    assert_eq!(ra["interfaces"][0]["name"], "cni0");
    assert_eq!(ra["interfaces"][1]["name"], "vethpod0af40302");
    assert_eq!(ra["interfaces"][2]["mac"], "0a:58:0a:f4:03:02");
    assert_eq!(rb["ips"][0]["address"], "10.244.3.3/24");
    serve(&a, 80, "a");
    serve(&b, 80, "b");
    assert_eq!(fetch(&a, "10.244.3.3:80").unwrap(), "b 10.244.3.2");
    assert_eq!(fetch(&node, "10.244.3.2:80").unwrap(), "a 10.244.3.1");

    // Host ports: from the node by address and by loopback, from the other pod, from the pod itself.
    let mut ports = json!({"cniVersion": "1.0.0", "name": "cbr0", "type": "portmap", "prevResult": ra,
        "runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"},
            {"hostPort": 8081, "containerPort": 80, "protocol": "tcp", "hostIP": "10.244.3.1"},
            {"hostPort": 8082, "containerPort": 80, "protocol": "tcp", "hostIP": "127.0.0.1"}]}});
    let portmap = |command: &'static str, config: &Value| {
        let (config, path) = (config.clone(), a.path.clone());
        node.run(move || call(command, "portmap", "a", &path, &config))
    };
    assert_eq!(portmap("ADD", &ports).unwrap().unwrap()["ips"], ra["ips"]);
    portmap("CHECK", &ports).unwrap();
    for (from, to) in [
        (&node, "10.244.3.1:8080"),
        (&node, "127.0.0.1:8080"),
        (&b, "10.244.3.1:8080"),
        (&b, "10.244.3.1:8081"),
        (&a, "10.244.3.1:8080"),
    ] {
        assert!(fetch(from, to).unwrap().starts_with("a "), "{to}");
    }
    assert!(fetch(&node, "127.0.0.1:8081").is_err());
    // From another address of the node than the loopback one it goes to.
    assert!(fetch_from(&node, "10.244.3.1", "127.0.0.1:8082").starts_with("a "));
    // The host's loopback addresses stay closed to pods, and so do its routes.
    serve(&node, 9000, "node");
    let sh =
        |script: &str| std::process::Command::new("sh").args(["-ec", script]).status().unwrap().success();
    assert!(b.run(move || sh("ip addr flush dev lo; echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
        ip route add 127.0.0.0/8 via 10.244.3.1")));
    assert!(fetch(&b, "10.244.3.1:9000").is_ok() && fetch(&b, "127.0.0.1:9000").is_err());
    assert!(node.run(move || sh("grep -qx 0 /proc/sys/net/ipv6/conf/cni0/accept_ra")));
    ports["prevResult"] = Value::Null;
    portmap("DEL", &ports).unwrap();
    portmap("DEL", &ports).unwrap();
    assert!(fetch(&node, "10.244.3.1:8080").is_err());

    // CHECK finds the pod; DEL removes everything, is idempotent, and succeeds when the namespace is gone.
    let flannel = |command: &'static str, id: &'static str, path: &str, previous: &Value| {
        let (mut config, path) = (config.clone(), path.to_owned());
        config["prevResult"] = previous.clone();
        node.run(move || call(command, "flannel", id, &path, &config))
    };
    flannel("CHECK", "a", &a.path, &ra).unwrap();
    flannel("DEL", "a", &a.path, &ra).unwrap();
    flannel("DEL", "a", &a.path, &ra).unwrap();
    assert!(flannel("CHECK", "a", &a.path, &ra).is_err());
    flannel("DEL", "b", "/no/such/namespace", &Value::Null).unwrap();
    let left: Vec<_> = std::fs::read_dir(dir.path().join("networks/cbr0"))
        .unwrap()
        .map(|e| e.unwrap().file_name().into_string().unwrap())
        .filter(|n| n.starts_with("10."))
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn udp_flows_follow_a_host_port_that_comes_and_goes() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [node, pod, client] = [(); 3].map(|()| Namespace::new());
    let result = add_pod(&node, "pod", &pod, &flannel_config(dir.path())).unwrap();
    add_pod(&node, "client", &client, &flannel_config(dir.path())).unwrap();
    pod.serve(80, "pod");
    node.serve(5353, "node");
    client.serve(5353, "elsewhere");

    let connect = |from: &Namespace, to: &str| {
        let socket = from.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        socket.connect(to).unwrap();
        socket
    };
    let ask = |socket: &UdpSocket| {
        let mut buffer = [0; 16];
        let length = socket.send(b"?").and_then(|_| socket.recv(&mut buffer)).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };

    // Another table translates a flow to the same port number, and could not do so again.
    node.sh("ip route add 192.0.2.0/24 dev cni0");
    node.nft(
        "table ip other { chain c { type nat hook output priority -100; dnat to 10.244.3.3; }; }".into(),
    );
    let (flow, unrelated) = (connect(&client, "10.244.3.1:5353"), connect(&node, "192.0.2.1:5353"));
    assert_eq!([ask(&flow), ask(&unrelated)], ["node", "elsewhere"]);
    node.nft("flush table ip other".into());

    let ports = json!({"cniVersion": "1.0.0", "name": "cbr0", "type": "portmap", "prevResult": result,
        "runtimeConfig": {"portMappings": [{"hostPort": 5353, "containerPort": 80, "protocol": "udp"}]}});
    add_pod(&node, "pod", &pod, &ports).unwrap();
    assert_eq!([ask(&flow), ask(&unrelated)], ["pod", "elsewhere"]);

    node.run(move || call("DEL", "portmap", "pod", "", &ports)).unwrap();
    assert_eq!([ask(&flow), ask(&unrelated)], ["node", "elsewhere"]);
}

/// How long `from` takes to send so many bytes to `to` at `address`.
fn send(from: &Namespace, to: &Namespace, address: &'static str, bytes: usize) -> Duration {
    let listener = to.run(move || TcpListener::bind(address).unwrap());
    let receiver = std::thread::spawn(move || {
        let mut received = vec![];
        listener.accept().unwrap().0.read_to_end(&mut received).unwrap();
        received.len()
    });
    let begin = Instant::now();
    from.run(move || TcpStream::connect(address).unwrap().write_all(&vec![7; bytes]).unwrap());
    assert_eq!(receiver.join().unwrap(), bytes);
    begin.elapsed()
}

#[test]
fn bandwidth_limits_apply_to_ingress_and_egress() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (node, pod) = (Namespace::new(), Namespace::new());
    let (config, path) = (flannel_config(dir.path()), pod.path.clone());
    let added = node.run(move || call("ADD", "flannel", "a", &path, &config).unwrap().unwrap());
    // Half a megabyte a second one way, a quarter the other.
    let mut config = json!({"cniVersion": "1.0.0", "name": "cbr0", "type": "bandwidth", "prevResult": added,
        "runtimeConfig": {"bandwidth": {"ingressRate": 4_000_000, "ingressBurst": 256_000,
            "egressRate": 2_000_000, "egressBurst": 256_000}}});
    let bandwidth = |command: &'static str, config: &Value| {
        let (config, path) = (config.clone(), pod.path.clone());
        node.run(move || call(command, "bandwidth", "a", &path, &config))
    };
    assert_eq!(bandwidth("ADD", &config).unwrap().unwrap()["ips"], added["ips"]);
    bandwidth("CHECK", &config).unwrap();
    let received = send(&node, &pod, "10.244.3.2:81", 250_000);
    assert!(received > Duration::from_millis(300), "{received:?}");
    let sent = send(&pod, &node, "10.244.3.1:81", 250_000);
    assert!(sent > Duration::from_millis(600), "{sent:?}");
    bandwidth("DEL", &config).unwrap();
    bandwidth("DEL", &config).unwrap();
    assert!(bandwidth("CHECK", &config).is_err());
    let links = || node.run(|| netlink::route::Netlink::open().unwrap().links().unwrap());
    assert!(!links().iter().any(|l| l.kind == "ifb"));
    // Most pods have no limits.
    config["runtimeConfig"] = json!({});
    assert_eq!(bandwidth("ADD", &config).unwrap().unwrap()["ips"], added["ips"]);
}

#[test]
fn bridge_plugin_masquerades_per_attachment() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (node, pod) = (Namespace::new(), Namespace::new());
    let config = json!({"cniVersion": "0.3.1", "name": "n", "type": "bridge", "bridge": "br7", "isDefaultGateway": true,
        "ipMasq": true, "ipam": {"type": "host-local", "dataDir": dir.path(), "subnet": "10.9.0.0/24"}});
    let path = pod.path.clone();
    node.run(move || {
        let result = call("ADD", "bridge", "c", &path, &config).unwrap().unwrap();
        assert_eq!(result["ips"][0]["version"], "4");
        let text = |t: Option<Value>| t.unwrap().to_string();
        assert!(text(crate::nft::table("ip", "isopod-cni-masquerade").unwrap()).contains("n/c/eth0"));
        // The address on the bridge is another network's: refused, and nothing is left behind.
        let mut other = config.clone();
        other["ipam"]["subnet"] = json!("10.10.0.0/24");
        let fresh = Namespace::new();
        let e = call("ADD", "bridge", "d", &fresh.path, &other).unwrap_err();
        assert!(e.msg.contains("already has an IP address different from"), "{e}");
        assert!(fresh.run(|| netlink::route::Netlink::open().unwrap().link("eth0").unwrap().is_none()));
        call("DEL", "bridge", "c", &path, &config).unwrap();
        call("DEL", "bridge", "c", &path, &config).unwrap();
        assert!(!text(crate::nft::table("ip", "isopod-cni-masquerade").unwrap()).contains("n/c/eth0"));
    });
}

#[test]
fn loopback_comes_up() {
    if !privileged() {
        return;
    }
    let (node, pod) = (Namespace::new(), Namespace::new());
    let path = pod.path.clone();
    node.run(move || {
        let config = json!({"cniVersion": "1.0.0", "name": "lo", "type": "loopback"});
        call("ADD", "loopback", "c", &path, &config).unwrap();
        let result = call("ADD", "loopback", "c", &path, &config).unwrap().unwrap();
        assert_eq!(result["ips"][0]["address"], "127.0.0.1/8");
        call("DEL", "loopback", "c", &path, &config).unwrap();
    });
}

fn add_pod(node: &Namespace, id: &'static str, pod: &Namespace, config: &Value) -> Result<Value, Error> {
    let path = pod.path.clone();
    let config = config.clone();
    node.run(move || call("ADD", config["type"].as_str().unwrap(), id, &path, &config).map(Option::unwrap))
}

fn succeeds(namespace: &Namespace, script: &str) -> bool {
    let script = script.to_owned();
    namespace.run(move || std::process::Command::new("sh").args(["-ec", &script]).status().unwrap().success())
}

#[test]
fn one_call_and_a_chain_set_up_and_delete_the_same() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let of_pod = json!({"portMappings": [{"hostPort": 8080, "containerPort": 80}],
        "bandwidth": {"egressRate": 2_000_000, "egressBurst": 256_000}});
    let chained =
        |kind| json!({"cniVersion": "1.0.0", "name": "cbr0", "type": kind, "runtimeConfig": of_pod});
    let chain = vec![flannel_config(dir.path()), chained("portmap"), chained("bandwidth")];
    let without_capabilities = vec![flannel_config(dir.path())];
    let mut one_call = without_capabilities.clone();
    one_call[0]["runtimeConfig"] = of_pod.clone();

    for (adding, deleting) in
        [(&one_call, &one_call), (&chain, &one_call), (&one_call, &chain), (&one_call, &without_capabilities)]
    {
        let [node, pod] = [(); 2].map(|()| Namespace::new());
        let run = |command: &'static str, previous: Value, config: &Value| {
            let path = pod.path.clone();
            let mut config = config.clone();
            config["prevResult"] = previous;
            node.run(move || call(command, config["type"].as_str().unwrap(), "a", &path, &config).unwrap())
        };

        let result =
            adding.iter().fold(Value::Null, |previous, config| run("ADD", previous, config).unwrap());
        run("CHECK", result.clone(), &one_call[0]);
        serve(&pod, 80, "a");
        assert_eq!(fetch(&node, "10.244.3.1:8080").unwrap(), "a 10.244.3.1");
        assert!(succeeds(&node, "ip link | grep -q 'bwp.*tbf'"));

        for _ in 0..2 {
            for config in deleting.iter().rev() {
                run("DEL", result.clone(), config);
            }
            assert!(!succeeds(&node, "(ip link; nft list ruleset) | grep -E 'bwp|veth|cbr0/a'"));
            assert!(leaks::Reservations::read(dir.path()).unwrap().is_empty());
        }
    }
}

#[test]
fn only_addresses_without_a_sandbox_and_a_link_are_freed() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let config = flannel_config(dir.path());
    let [node, lost, starting, older] = [(); 4].map(|()| Namespace::new());
    let free = |listed: &[&str]| {
        let listed = listed.iter().map(|id| (*id).to_owned()).collect();
        let reservations = leaks::Reservations::read(dir.path()).unwrap();
        node.run(move || reservations.free_leaked(&listed))
    };

    let result = add_pod(&node, "lost", &lost, &config).unwrap();
    let ports = json!({"cniVersion": "1.0.0", "name": "cbr0", "type": "portmap", "prevResult": result,
        "runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]}});
    add_pod(&node, "lost", &lost, &ports).unwrap();
    assert!(succeeds(&lost, "ip link delete eth0"));
    add_pod(&node, "starting", &starting, &config).unwrap();
    let result = add_pod(&node, "older", &older, &config).unwrap();
    let port = result["interfaces"][1]["name"].as_str().unwrap();
    assert!(succeeds(&node, &format!("ip link set {port} down; ip link set {port} name veth-random")));

    assert!(free(&[]).unwrap_err().msg.contains("does not list"));
    assert!(free(&["older", "lost"]).unwrap().is_empty());
    let adding = flannel::lock(&dir.path().join("flannel"), nix::fcntl::FlockArg::LockShared).unwrap();
    assert!(free(&["older"]).is_err());
    drop(adding);

    std::fs::write(dir.path().join("networks/cbr0/10.244.3.9"), "").unwrap();
    assert_eq!(free(&["older"]).unwrap().len(), 2);
    let is_reserved = |host: u8| dir.path().join(format!("networks/cbr0/10.244.3.{host}")).exists();
    assert_eq!([2, 3, 4, 9].map(is_reserved), [false, true, true, false]);
    assert!(!succeeds(&node, "nft list ruleset | grep 8080"));
}

#[test]
fn a_deletion_without_the_data_directory_frees_the_address() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [node, pod] = [(); 2].map(|()| Namespace::new());
    add_pod(&node, "a", &pod, &flannel_config(dir.path())).unwrap();
    std::fs::create_dir(dir.path().join(".isopod")).unwrap();
    std::os::unix::fs::symlink(dir.path().join("flannel"), dir.path().join(STATE_LINK)).unwrap();

    let request = Request {
        container_id: "a".into(),
        netns: pod.path.clone(),
        ifname: "eth0".into(),
        args: BTreeMap::new(),
        raw_args: String::new(),
        path: vec![dir.path().into()],
        config: json!({"cniVersion": "1.0.0", "name": "cbr0", "type": "flannel"}),
    };
    node.run(move || invoke("flannel", Command::Del, &request)).unwrap();
    assert!(leaks::Reservations::read(dir.path()).unwrap().is_empty());
}

#[test]
fn a_pod_whose_records_a_power_cut_damaged_can_be_deleted() {
    for (damage, has_lease) in [(&b""[..], true), (b"\0\0\0", true), (b"{\"na\xff", false), (b"7", false)] {
        let dir = tempfile::tempdir().unwrap();
        let config = flannel_config(dir.path());
        let [record, address] = ["flannel/a", "networks/cbr0/10.244.3.2"].map(|name| dir.path().join(name));
        for path in [&record, &address] {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, damage).unwrap();
        }
        if !has_lease {
            std::fs::remove_file(dir.path().join("subnet.env")).unwrap();
        }

        call("DEL", "flannel", "a", "", &config).unwrap();

        assert!(!record.exists(), "{damage:?}");
        // Otherwise the search for leaked addresses frees it.
        assert_eq!(leaks::Reservations::read(dir.path()).unwrap().is_empty(), has_lease, "{damage:?}");
    }
}

#[test]
fn a_vlan_separates_pods_or_is_refused() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [node, a, b, other, trunk] = [(); 5].map(|()| Namespace::new());
    let config = |bridge: &str, vlan: u16| {
        json!({"cniVersion": "1.0.0", "name": bridge, "type": "bridge", "bridge": bridge, "vlan": vlan,
            "isGateway": vlan == 7, "preserveDefaultVlan": false,
            "ipam": {"type": "host-local", "subnet": "10.9.0.0/24", "dataDir": dir.path()}})
    };
    assert!(succeeds(&node, "ip link add plain type bridge"));
    assert!(add_pod(&node, "a", &a, &config("plain", 7)).unwrap_err().msg.contains("vlan_filtering 1"));
    if !succeeds(&node, "ip link set plain type bridge vlan_filtering 1") {
        let refusal = add_pod(&node, "a", &a, &config("br", 7)).unwrap_err();
        assert!(refusal.msg.contains("CONFIG_BRIDGE_VLAN_FILTERING"), "{refusal}");
        return;
    }

    for (id, pod, vlan) in [("a", &a, 7), ("b", &b, 7), ("other", &other, 8)] {
        add_pod(&node, id, pod, &config("br", vlan)).unwrap();
    }
    serve(&a, 80, "a");
    assert_eq!(fetch(&b, "10.9.0.2:80").unwrap(), "a 10.9.0.3");
    assert_eq!(fetch(&node, "10.9.0.2:80").unwrap(), "a 10.9.0.1");
    assert!(fetch(&other, "10.9.0.2:80").is_err());

    let tagged = json!({"cniVersion": "1.0.0", "name": "br", "type": "bridge", "bridge": "br",
        "vlanTrunk": [{"minID": 5, "maxID": 7}, {"id": 20}]});
    add_pod(&node, "trunk", &trunk, &tagged).unwrap();
    assert!(succeeds(
        &trunk,
        "ip link add link eth0 name v7 up type vlan id 7; ip address add 10.9.0.99/24 dev v7"
    ));
    assert_eq!(fetch(&trunk, "10.9.0.2:80").unwrap(), "a 10.9.0.99");
}
