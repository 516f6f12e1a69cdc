//! Failover can be tested on a test cluster, and its settings can change while its pods run.

use super::Host;
use crate::cluster::Cluster;

pub fn three_servers_outlive_each_fault_and_a_restart(cluster: &Cluster) {
    let host = Host::new(cluster);
    host.start_site("ha", "--nodes 4 --servers 3");
    let kubectl = "kubectl --kubeconfig /etc/isopod/ha.yaml --request-timeout 3s";
    let restarts =
        format!("{kubectl} get pods -o jsonpath={{.items[0].status.containerStatuses[0].restartCount}}");

    host.fails("isopod up --name ha --tls-san api.test", "--restart");
    host.run("isopod up --name ha --restart --tls-san api.test");
    host.run(&format!("{kubectl} --tls-server-name api.test get nodes"));
    assert_eq!(host.run(&restarts), "0");

    for (fault, node) in [("kill", "node-1"), ("disconnect", "node-3"), ("stop", "node-4")] {
        let address =
            host.run(&format!("{kubectl} get node {node} -o jsonpath={{.status.addresses[0].address}}"));
        let answers = format!("curl -sk -m 1 -o /dev/null https://{address}:10250 && echo yes || echo no");

        host.run(&format!("isopod node {fault} {node} --name ha"));
        assert_eq!(host.run(&answers), "no");
        host.awaits(
            &format!("{kubectl} label --overwrite namespace default after={fault} -o name"),
            "namespace/default",
        );

        host.run(&format!("isopod node start {node} --name ha"));
        assert_eq!(host.run(&answers), "yes");
    }

    host.in_site("ha", "echo kept >/claim/index.html");
    host.run("isopod node kill node-2 --name ha");
    assert_eq!(host.run("ps -eo stat=,comm= | grep -c '^[^Z].*httpd' || true"), "0");
    host.run("isopod node start node-2 --name ha");
    host.awaits(&format!("{kubectl} exec deployment/site -- cat /claim/index.html"), "kept");

    host.fails("isopod node kill node-5 --name ha", "no node node-5");
    host.fails("isopod template create t --name ha", "one server");
    host.run("isopod down --name ha; isopod up --name ha; isopod down --name ha --purge --force");
    host.assert_nothing_is_left();
}
