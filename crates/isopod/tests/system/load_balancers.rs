//! Load balancers that spread their connections over nodes.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use crate::cluster::{Cluster, until};
use crate::several::{Several, with_nodes};

pub fn load_balancers_spread_connections_over_nodes(cluster: &Cluster) {
    let flags = [
        "--cluster-cidr=10.244.0.0/16,fd00:10:244::/56",
        "--service-cidr=10.96.0.0/16,fd00:10:96::/112",
        "--load-balancer-mode=spread",
    ];
    with_nodes(cluster, "spread", "3", &flags, |several| several.host.run(|| scenario(several)));
}

fn scenario(several: &Several) {
    several.apply(ECHO);
    let addresses: Vec<IpAddr> = until("an address of each family", || {
        let given = several.kubectl("get service echo -o jsonpath={.status.loadBalancer.ingress[*].ip}");
        let given: Vec<IpAddr> = given.split_whitespace().map(|ip| ip.parse().expect("an address")).collect();
        (given.len() == 2).then_some(given)
    });
    let mut open: Vec<Connection> = vec![];
    let mut expect_pods = |count: usize| {
        for address in &addresses {
            open.extend(until(&format!("{count} pods to answer at {address}"), || {
                let new: Vec<Connection> =
                    (0..16).map(|_| Connection::open(*address, 7000)).collect::<Option<_>>()?;
                let pods: BTreeSet<&str> = new.iter().map(|connection| connection.pod.as_str()).collect();
                (pods.len() == count).then_some(new)
            }));
        }
        for connection in &mut open {
            assert!(connection.echoes(), "a connection to {} broke", connection.pod);
        }
    };
    let nodes = several.kubectl("get nodes -o name");
    for (index, node) in nodes.split_whitespace().enumerate() {
        several.kubectl(&format!("label {node} echo=here"));
        expect_pods(index + 1);
    }

    // A Service that joins the addresses is spread too, and the next step finds the open connections intact.
    several.apply(SECOND_PORT);
    for address in &addresses {
        until(&format!("several pods to answer at the second port of {address}"), || {
            let pods = (0..16).map(|_| Some(Connection::open(*address, 7001)?.pod));
            pods.collect::<Option<BTreeSet<String>>>().filter(|pods| pods.len() > 1)
        });
    }

    let pod = several.kubectl("get pods -l app=echo -o jsonpath={.items[0].metadata.name}");
    several.kubectl(&format!("exec {pod} -- touch /unready"));
    expect_pods(2);
    several.kubectl(r#"patch service echo -p {"spec":{"sessionAffinity":"ClientIP"}}"#);
    expect_pods(1);

    // Pods see the client's own address.
    for pod in open.iter().map(|connection| &connection.pod).collect::<BTreeSet<_>>() {
        let sockets = several.kubectl(&format!("exec {pod} -- cat /proc/net/tcp6"));
        for connection in open.iter().filter(|connection| connection.pod == *pod) {
            let client = connection.stream.get_ref().local_addr().expect("the client's address");
            assert!(sockets.contains(&as_in_proc(client)), "{client}: {sockets}");
        }
    }
}

/// An address as `/proc/net/tcp6` shows it. BusyBox's netstat truncates long ones.
fn as_in_proc(address: SocketAddr) -> String {
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let words = octets.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    format!("{}:{:04X}", words.collect::<String>(), address.port())
}

struct Connection {
    stream: BufReader<TcpStream>,
    pod: String,
}

impl Connection {
    fn open(address: IpAddr, port: u16) -> Option<Connection> {
        let stream = TcpStream::connect_timeout(&(address, port).into(), Duration::from_secs(2)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
        let mut stream = BufReader::new(stream);
        let pod = (&mut stream).lines().next()?.ok()?;
        Some(Connection { stream, pod })
    }

    fn echoes(&mut self) -> bool {
        let mut line = String::new();
        self.stream.get_mut().write_all(b"ping\n").is_ok()
            && self.stream.read_line(&mut line).is_ok()
            && line == "ping\n"
    }
}

const ECHO: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: echo}
spec:
  selector: {matchLabels: {app: echo}}
  template:
    metadata: {labels: {app: echo}}
    spec:
      nodeSelector: {echo: here}
      terminationGracePeriodSeconds: 1
      containers:
        - name: echo
          image: isopod.local/examples/busybox:1
          command: [nc, -ll, -p, '7000', -e, sh, -c, 'hostname; exec cat']
          readinessProbe: {exec: {command: [test, '!', -e, /unready]}, periodSeconds: 1, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: echo, annotations: {metallb.io/allow-shared-ip: echo}}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  ipFamilyPolicy: RequireDualStack
  selector: {app: echo}
  ports: [{port: 7000}]
";

const SECOND_PORT: &str = "
apiVersion: v1
kind: Service
metadata: {name: second-port, annotations: {metallb.universe.tf/allow-shared-ip: echo}}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  ipFamilyPolicy: RequireDualStack
  selector: {app: echo}
  ports: [{port: 7001, targetPort: 7000}]
";
