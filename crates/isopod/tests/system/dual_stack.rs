//! Pods, services, node ports and names over IPv4 and IPv6.

use std::net::{IpAddr, TcpListener};

use crate::cluster::{Cluster, until};
use crate::machine::output;
use crate::several::{Several, with_nodes};

pub fn pods_and_services_have_addresses_of_both_families(cluster: &Cluster) {
    let flags = [
        "--cluster-cidr",
        "10.244.0.0/16,fd00:10:244::/56",
        "--service-cidr",
        "10.96.0.0/16,fd00:10:96::/112",
        "--load-balancer-pool",
        "203.0.113.10-203.0.113.20,2001:db8:77::10/124",
    ];
    with_nodes(cluster, "dual", "2", &flags, |several| {
        several.apply(EACH);
        several.kubectl("rollout status --timeout=120s daemonset/each");
        nodes_and_pods(several);
        services(several);
        names(several);
        outside(cluster, several);
        policies(several);
    });
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// The addresses in URL form, after a check that there is one of each family, IPv4 first.
fn both(addresses: &[String]) -> Vec<String> {
    let parsed: Vec<IpAddr> = addresses.iter().map(|a| a.parse().expect("an address")).collect();
    assert!(matches!(parsed[..], [IpAddr::V4(_), IpAddr::V6(_)]), "{addresses:?}");
    parsed.iter().map(|ip| if ip.is_ipv4() { ip.to_string() } else { format!("[{ip}]") }).collect()
}

fn pods(several: &Several) -> Vec<String> {
    let pods = words(&several.kubectl("get pods -l app=each -o name"));
    assert_eq!(pods.len(), 2, "{pods:?}");
    pods
}

fn reaches(several: &Several, pod: &str, target: &str) -> bool {
    several.try_kubectl(&format!("exec {pod} -- timeout 5 wget -q -O- http://{target}/")).is_ok()
}

fn nodes_and_pods(several: &Several) {
    for node in words(&several.kubectl("get nodes -o name")) {
        let path = "{.status.addresses[?(@.type==\"InternalIP\")].address}";
        both(&words(&several.kubectl(&format!("get {node} -o jsonpath={path}"))));
        assert_eq!(
            words(&several.kubectl(&format!("get {node} -o jsonpath={{.spec.podCIDRs[*]}}"))).len(),
            2
        );
    }
    let pods = pods(several);
    for to in &pods {
        let of = |path: &str| words(&several.kubectl(&format!("get {to} -o jsonpath={path}")));
        both(&of("{.status.hostIPs[*].ip}"));
        let addresses = of("{.status.podIPs[*].ip}");
        assert_eq!(of("{.status.podIP}")[0], addresses[0]);
        for (from, address) in
            pods.iter().flat_map(|from| both(&addresses).into_iter().map(move |a| (from, a)))
        {
            assert!(reaches(several, from, &address), "{from} does not reach {to} at {address}");
        }
    }
}

fn services(several: &Several) {
    let ips = words(&several.kubectl("get service each -o jsonpath={.spec.clusterIPs[*]}"));
    let targets = both(&ips);
    for pod in pods(several) {
        for target in &targets {
            assert!(reaches(several, &pod, target), "{pod} does not reach the service at {target}");
        }
    }
    let slices = several
        .kubectl("get endpointslices -l kubernetes.io/service-name=each -o jsonpath={.items[*].addressType}");
    let mut families = words(&slices);
    families.sort();
    assert_eq!(families, ["IPv4", "IPv6"]);
    // From outside: by every node's port at each of its addresses, by the service's addresses, and by the load balancer.
    let nodes = "get nodes -o jsonpath={.items[*].status.addresses[?(@.type==\"InternalIP\")].address}";
    let url = |ip: &String| if ip.contains(':') { format!("[{ip}]") } else { ip.clone() };
    let nodes: Vec<String> = words(&several.kubectl(nodes)).iter().map(url).collect();
    let balancer = "get service each -o jsonpath={.status.loadBalancer.ingress[*].ip}";
    let given = until("the load balancer's addresses", || {
        let given = words(&several.kubectl(balancer));
        (given.len() == 2).then_some(given)
    });
    assert_eq!(given, ["203.0.113.10", "2001:db8:77::10"]);
    // In the network of the nodes others find them by ARP and neighbour discovery.
    let link =
        several.host.interfaces().into_iter().find(|name| name.starts_with("iso")).expect("the nodes' link");
    for net in ["203.0.113.0/24", "2001:db8:77::/64"] {
        output(several.host.command("ip").args(["route", "add", net, "dev", &link]));
    }
    until("somebody to answer for them", || {
        given.iter().all(|ip| several.try_curl(&format!("{}:8080", url(ip))).is_ok()).then_some(())
    });
    let balanced = given.iter().map(|ip| format!("{}:8080", url(ip)));
    let cluster_ips = targets.iter().map(|ip| format!("{ip}:8080"));
    for target in nodes.iter().map(|node| format!("{node}:30092")).chain(balanced).chain(cluster_ips) {
        assert!(several.curl(&target).starts_with("each-"), "{target}");
    }
    // A service that does not choose has an address of the cluster's first family, and may choose another.
    several.kubectl("create service clusterip plain --tcp=80");
    assert_eq!(several.kubectl("get service plain -o jsonpath={.spec.ipFamilies[*]}"), "IPv4");
    several.apply(
        "
apiVersion: v1
kind: Service
metadata: {name: six}
spec: {ipFamilies: [IPv6], selector: {app: each}, ports: [{port: 80}]}
",
    );
    let six = several.kubectl("get service six -o jsonpath={.spec.clusterIP}");
    assert!(reaches(several, &pods(several)[0], &format!("[{six}]")));
}

fn names(several: &Several) {
    let (pod, name) = (&pods(several)[0], "each.default.svc.cluster.local");
    let ips = words(&several.kubectl("get service each -o jsonpath={.spec.clusterIPs[*]}"));
    let servers =
        words(&several.kubectl("get service kube-dns -n kube-system -o jsonpath={.spec.clusterIPs[*]}"));
    both(&servers);
    for server in &servers {
        for (kind, ip) in ["a", "aaaa"].iter().zip(&ips) {
            let answer = several.kubectl(&format!("exec {pod} -- nslookup -type={kind} {name} {server}"));
            assert!(answer.contains(ip.as_str()), "{server}: {answer}");
        }
        for ip in &ips {
            let answer = several.kubectl(&format!("exec {pod} -- nslookup {ip} {server}"));
            assert!(answer.contains(name), "{server}: {answer}");
        }
    }
}

/// Pods reach a machine beyond the host, which has no route back to them or their nodes.
fn outside(cluster: &Cluster, several: &Several) {
    let other = cluster.network.add(5);
    for (machine, address) in [(&several.host, "2001:db8:5::1/64"), (&other, "2001:db8:5::2/64")] {
        output(machine.command("ip").args(["address", "add", address, "dev", "eth0", "nodad"]));
    }
    let listener = other.run(|| TcpListener::bind("[::]:7000")).expect("listen");
    listener.set_nonblocking(true).expect("do not block");
    let pod = &pods(several)[0];
    let (_, client) = until("a pod to connect over IPv6", || {
        let _ = several.try_kubectl(&format!("exec {pod} -- timeout 2 nc 2001:db8:5::2 7000"));
        listener.accept().ok()
    });
    assert_eq!(client.ip().to_string(), "2001:db8:5::1");
}

fn policies(several: &Several) {
    let pods = pods(several);
    let of_second = format!("get {} -o jsonpath={{.status.podIPs[*].ip}}", pods[1]);
    let targets = both(&words(&several.kubectl(&of_second)));
    several.apply(
        "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: none}
spec: {podSelector: {matchLabels: {app: each}}, policyTypes: [Ingress]}
",
    );
    for target in &targets {
        until("the policy to deny", || (!reaches(several, &pods[0], target)).then_some(()));
    }
    several.kubectl("delete networkpolicy none");
    for target in &targets {
        until("the policy's end", || reaches(several, &pods[0], target).then_some(()));
    }
}

const EACH: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: each}
spec:
  selector: {matchLabels: {app: each}}
  template:
    metadata: {labels: {app: each}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: isopod.local/examples/busybox:1
          command: [sh, -c, 'mkdir -p /w; hostname > /w/index.html; exec httpd -f -p 80 -h /w']
          readinessProbe: {httpGet: {path: /, port: 80}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: each}
spec:
  type: LoadBalancer
  ipFamilyPolicy: RequireDualStack
  selector: {app: each}
  ports: [{name: web, port: 80, nodePort: 30092}, {name: other, port: 8080, targetPort: 80}]
";
