//! Prometheus finds the built-in components as it finds upstream's, and nobody outside the cluster does.

use crate::cluster::Cluster;
use crate::programs::images::PROMETHEUS;
use crate::test_clusters::Host;

const KUBECTL: &str = "kubectl --kubeconfig /etc/isopod/seen.yaml";
/// Prints the metrics ports that the first node has open at its address.
const OPEN_PORTS: &str = "isopod node exec --name seen node-1 -- ss -Htln src 198.18.0.0/15 | \
                          { grep -oE ':(2381|9153|10249|10257|10259) ' || true; } | sort -u | wc -l";

/// The store of the second server.
const SMALL_DISK: &str = "/var/lib/isopod-seen/nodes/node-2/etcd";
/// Delays each sync of the second server's log, and prints the ID of the process that does so.
const SLOW_SYNCS: &str = r#"
thread=$(ps -L -o lwp=,comm= -p "$(pgrep -of 'isopod.* serve[r].*node-[2]')" | awk '$2 == "etcd-log" { print $1 }')
strace -p "$thread" -e trace=fdatasync,fsync -e inject=fdatasync,fsync:delay_enter=600000 &>/dev/null &
echo $!
"#;

fn write_services(host: &Host<'_>) {
    std::fs::write(host.directory.join("services.yaml"), include_str!("services.yaml")).unwrap();
}

fn address_of(host: &Host<'_>, node: &str) -> String {
    host.run(&format!("{KUBECTL} get node {node} -o jsonpath={{.status.addresses[0].address}}"))
}

/// Waits until both kinds of endpoints of a Service have exactly these nodes.
#[track_caller]
fn await_endpoints(host: &Host<'_>, namespace: &str, service: &str, nodes: &str) {
    let slices = format!("endpointslices -l kubernetes.io/service-name={service}");
    for (objects, path) in [
        (slices, "{.items[*].endpoints[*].nodeName}"),
        (format!("endpoints {service}"), "{.subsets[*].addresses[*].nodeName}"),
    ] {
        host.awaits(
            &format!(
                "{KUBECTL} -n {namespace} get {objects} -o jsonpath='{path}' | xargs -n1 | sort | xargs"
            ),
            nodes,
        );
    }
}

pub fn ports_open_only_for_the_cluster_and_on_request(cluster: &Cluster) {
    let host = Host::new(cluster);
    write_services(&host);
    host.start_site("seen", "--nodes 2");
    let server = address_of(&host, "node-1");

    host.run(&format!("{KUBECTL} -n default create -f services.yaml"));
    await_endpoints(&host, "default", "scrape-store", "");
    assert_eq!(host.run(OPEN_PORTS), "0");

    host.run(&format!("{KUBECTL} -n kube-system create -f services.yaml"));
    for service in ["scrape-scheduler", "scrape-controllers", "scrape-store"] {
        await_endpoints(&host, "kube-system", service, "node-1");
    }
    for service in ["scrape-proxy", "scrape-dns"] {
        await_endpoints(&host, "kube-system", service, "node-1 node-2");
    }
    host.awaits(OPEN_PORTS, "5");
    await_endpoints(&host, "default", "scrape-store", "");

    pods_read_the_open_pages(&host, &server);
    only_authorized_users_read_the_others(&host, &server);
    for port in [2381, 9153, 10249, 10257, 10259] {
        // The server answers plain HTTP at an HTTPS port with an alert, so any byte would count.
        let from_outside = format!("curl -s --http0.9 -m 20 http://{server}:{port}/metrics | wc -c || true");
        assert_eq!(host.run(&from_outside), "0", "{port}");
    }
    host.run("isopod status --name seen --check");

    host.run("isopod up --name seen --restart");
    pods_read_the_open_pages(&host, &server);

    host.run(&format!("{KUBECTL} -n kube-system delete -f services.yaml"));
    host.awaits(OPEN_PORTS, "0");
    host.awaits(&format!("{KUBECTL} get nodes --show-labels | grep -c metrics.isopod.io || true"), "0");
    host.run("isopod down --name seen --purge --force");
}

/// The site's pod runs on the agent.
fn pods_read_the_open_pages(host: &Host<'_>, server: &str) {
    let agent = address_of(host, "node-2");
    for (address, port, series) in [
        (server, 2381, "etcd_server_has_leader 1"),
        (server, 9153, "coredns_dns_requests_total{"),
        (&agent, 9153, "coredns_dns_requests_total{"),
        (&agent, 10249, "rest_client_requests_total{"),
    ] {
        let page = format!("{KUBECTL} exec deployment/site -- wget -qO- http://{address}:{port}/metrics");
        host.awaits(&format!("{page} | grep -F '{series}' >/dev/null && echo found"), "found");
    }
}

fn only_authorized_users_read_the_others(host: &Host<'_>, server: &str) {
    let status = |port: u16, token: &str| {
        let curl = format!("curl -sk -o /dev/null -w %{{http_code}} https://{server}:{port}/metrics");
        host.run(&format!("isopod node exec --name seen node-2 -- {curl} -H 'Authorization: Bearer {token}'"))
    };
    host.on("seen", "kubectl create serviceaccount scraper");
    host.on("seen", "kubectl create clusterrolebinding scraper --clusterrole system:monitoring --serviceaccount default:scraper");
    let [scraper, stranger] =
        ["scraper", "default"].map(|name| host.on("seen", &format!("kubectl create token {name}")));

    for port in [10257, 10259] {
        assert_eq!(
            [status(port, &scraper), status(port, &stranger), status(port, "wrong")],
            ["200", "403", "401"]
        );
    }
}

pub fn prometheus_sees_three_servers_and_their_faults(cluster: &Cluster) {
    if let Some(path) = PROMETHEUS.lack() {
        return prerequisites::missing(path);
    }
    if !prerequisites::program("strace") {
        return;
    }

    let host = Host::new(cluster);
    write_services(&host);
    host.run(&format!("mkdir -p {SMALL_DISK}; mount -t tmpfs -o size=300m disk {SMALL_DISK}"));
    host.start_site("seen", "--servers 3");
    start_prometheus(&host);
    let prometheus = address_of(&host, "node-1");
    let awaits = |query: &str, count: &str| {
        let ask =
            format!("curl -fsS -m 20 http://{prometheus}:9090/api/v1/query --data-urlencode 'query={query}'");
        host.awaits(&format!("{ask} | {{ grep -o '\"metric\":' || true; }} | wc -l"), count);
    };

    for series in [
        r#"up{job="scheduler"} == 1"#,
        r#"up{job="controllers"} == 1"#,
        r#"count by (instance) (rest_client_requests_total{job="controllers"})"#,
        r#"kubeproxy_sync_proxy_rules_duration_seconds_count{job="proxy",ip_family="IPv4"}"#,
        r#"count by (instance) (coredns_dns_requests_total{job="dns"})"#,
        r#"etcd_disk_wal_fsync_duration_seconds_count{job="store"}"#,
        r#"etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes < 0.95"#,
        r#"sum by (instance) (rate(etcd_network_peer_round_trip_time_seconds_count[1m])) > 0"#,
        r#"sum by (instance) (rate(grpc_server_handled_total{grpc_method="Txn",grpc_code="OK"}[1m])) > 0"#,
        r#"kubelet_certificate_manager_server_ttl_seconds > 30 * 86400"#,
        r#"count by (instance) (isopod_member_up)"#,
    ] {
        awaits(series, "3");
    }
    awaits("kubelet_volume_stats_used_bytes < 100000", "1");
    awaits("up == 0", "0");
    awaits("ALERTS", "0");

    // The store frees what it can, so the filler goes well beyond the 95 % that it may use.
    host.run(&format!(
        "fallocate -l $(($(df --output=avail -m {SMALL_DISK} | tail -1) - 9))M {SMALL_DISK}/filler"
    ));
    awaits("etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.95", "1");
    host.run(&format!("rm {SMALL_DISK}/filler"));

    let slowing = host.run(SLOW_SYNCS);
    awaits("histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[1m])) > 0.5", "1");
    host.run(&format!("kill {slowing}"));

    host.run("isopod node stop node-3 --name seen");
    awaits(r#"up{job=~"scheduler|controllers|store"} == 0"#, "3");
    awaits("sum by (To) (rate(etcd_network_peer_sent_failures_total[1m])) > 0.01", "1");
    awaits(r#"ALERTS{alertname="IsopodServerDown"}"#, "1");

    host.run("isopod node start node-3 --name seen");
    awaits("up == 0", "0");
    host.run(&format!(
        "isopod down --name seen --force; umount {SMALL_DISK}; isopod down --name seen --purge --force"
    ));
}

/// With the alert rules that Isopod ships.
fn start_prometheus(host: &Host<'_>) {
    let manifests = include_str!("prometheus.yaml");
    let rules = include_str!("../../../../../examples/monitoring/rules.yaml");
    for (name, text) in [("prometheus.yaml", manifests), ("rules.yaml", rules)] {
        std::fs::write(host.directory.join(name), text).unwrap();
    }

    host.on("seen", &format!("isopod images import {}", PROMETHEUS.archive().display()));
    host.on(
        "seen",
        "kubectl create configmap rules --from-file rules.yaml; kubectl create -f prometheus.yaml",
    );
    host.on("seen", "kubectl -n kube-system create -f services.yaml");
}
