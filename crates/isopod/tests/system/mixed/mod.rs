//! Isopod's components among upstream's, and upstream's among Isopod's.
//!
//! The real kubeadm writes the certificates, kubeconfigs, manifests and settings. So each component runs with
//! kubeadm's flags, under its own identity. Every cluster must pass the check in [`workloads`].

mod host;
mod kubeadm;
mod node;
mod workloads;

use std::fs;
use std::path::Path;

use crate::Scenario;
use crate::cluster::Cluster;
use crate::lab::until_true;
use crate::machine::output;
use host::Component::{ApiServer, ControllerManager, Etcd, Flannel, KubeProxy, Kubelet, Scheduler};
use host::{Component, Host, Isopods};

pub const SCENARIOS: &[Scenario] = &[
    ("outside_programs_mixed_isopods_etcd_works_among_upstreams", |cluster| {
        isopods_in_upstreams_cluster(cluster, Etcd)
    }),
    ("outside_programs_mixed_isopods_api_server_works_among_upstreams", |cluster| {
        isopods_in_upstreams_cluster(cluster, ApiServer)
    }),
    ("outside_programs_mixed_isopods_controller_manager_works_among_upstreams", |cluster| {
        isopods_in_upstreams_cluster(cluster, ControllerManager)
    }),
    ("outside_programs_mixed_isopods_scheduler_works_among_upstreams", |cluster| {
        isopods_in_upstreams_cluster(cluster, Scheduler)
    }),
    ("outside_programs_mixed_isopods_kubelet_works_among_upstreams", |cluster| {
        isopods_in_upstreams_cluster(cluster, Kubelet)
    }),
    ("outside_programs_mixed_isopods_kube_proxy_works_among_upstreams", |cluster| {
        isopods_in_upstreams_cluster(cluster, KubeProxy)
    }),
    ("outside_programs_mixed_isopods_flannel_works_among_upstreams", |cluster| {
        isopods_in_upstreams_cluster(cluster, Flannel)
    }),
    ("outside_programs_mixed_upstreams_etcd_works_among_isopods", upstreams_etcd),
    ("outside_programs_mixed_upstreams_api_server_works_among_isopods", upstreams_api_server),
    ("outside_programs_mixed_upstreams_controller_manager_works_among_isopods", upstreams_controller_manager),
    ("outside_programs_mixed_upstreams_scheduler_works_among_isopods", upstreams_scheduler),
    ("outside_programs_mixed_upstreams_kubelet_works_among_isopods", upstreams_kubelet),
    ("outside_programs_mixed_upstreams_kube_proxy_works_among_isopods", upstreams_kube_proxy),
];

const ROTATED_CERTIFICATE: &str = "/var/lib/kubelet/pki/kubelet-client-current.pem";

/// A cluster of `kubeadm init`, in which only `component` is Isopod's.
fn isopods_in_upstreams_cluster(cluster: &Cluster, component: Component) {
    check_a_cluster_of_kubeadm(cluster, Isopods::Only(component));
}

/// A server cannot leave out its API server, so Isopod's other components run standalone.
fn upstreams_api_server(cluster: &Cluster) {
    check_a_cluster_of_kubeadm(cluster, Isopods::AllBut(ApiServer));
}

fn check_a_cluster_of_kubeadm(cluster: &Cluster, isopods: Isopods) {
    let Some(mut host) = Host::prepare(cluster, &cluster.machine, "node-1", isopods) else { return };
    node::start_containerd(&mut host);

    kubeadm::begin(&mut host, "init");
    for component in [Etcd, ApiServer, ControllerManager, Scheduler] {
        kubeadm::start_static_pod(&mut host, component);
    }
    kubeadm::start_kubelet(&mut host);
    kubeadm::finish(&mut host);
    fs::copy("/etc/kubernetes/admin.conf", cluster.kubeconfig()).unwrap();

    // `kubeadm init` ends with a restart of the kubelet, which it has pointed at the rotated certificate.
    let kubeconfig = fs::read_to_string("/etc/kubernetes/kubelet.conf").unwrap();
    assert!(kubeconfig.contains(ROTATED_CERTIFICATE), "kubeadm found no rotated certificate");
    host.stop(Kubelet.name());
    kubeadm::start_kubelet(&mut host);

    kubeadm::start_kube_proxy(&mut host);
    node::start_pod_network(&mut host);
    workloads::provide_volumes(cluster);
    workloads::check(&mut host);
    the_kubelet_was_issued_a_certificate(cluster);
}

/// The kubelet replaces the certificate that kubeadm has signed, and the controller manager approves and signs that.
fn the_kubelet_was_issued_a_certificate(cluster: &Cluster) {
    let issued = "get csr -o jsonpath={.items[?(@.status.certificate)].spec.username}";
    until_true("the kubelet's own certificate", || cluster.kubectl(issued).contains("system:node:node-1"));
}

fn upstreams_etcd(cluster: &Cluster) {
    let Some(mut host) = beside_the_server(cluster, Etcd) else { return };
    for phase in ["certs all", "etcd local"] {
        kubeadm::phase(&host, phase);
    }
    kubeadm::start_static_pod(&mut host, Etcd);

    start_server(
        cluster,
        "--datastore-endpoint https://127.0.0.1:2379 --datastore-cafile /etc/kubernetes/pki/etcd/ca.crt \
         --datastore-certfile /etc/kubernetes/pki/apiserver-etcd-client.crt \
         --datastore-keyfile /etc/kubernetes/pki/apiserver-etcd-client.key",
    );
    import_busybox(cluster);
    workloads::check(&mut host);

    // The server's pods can end only while it has its store.
    cluster.down(true);
}

fn upstreams_controller_manager(cluster: &Cluster) {
    replace_a_part_of_the_server(cluster, ControllerManager);
}

fn upstreams_scheduler(cluster: &Cluster) {
    replace_a_part_of_the_server(cluster, Scheduler);
}

fn replace_a_part_of_the_server(cluster: &Cluster, component: Component) {
    let Some(mut host) = beside_the_server(cluster, component) else { return };
    let part = component.name().trim_start_matches("kube-");
    start_server(cluster, &format!("--disable-{part}"));

    for file in ["ca.crt", "ca.key", "front-proxy-ca.crt", "front-proxy-ca.key", "sa.key"] {
        let contents = fs::read(cluster.data_dir().join("pki").join(file)).unwrap();
        host::write(Path::new("/etc/kubernetes/pki").join(file), contents);
    }
    kubeadm::phase(&host, &format!("kubeconfig {part}"));
    kubeadm::phase(&host, &format!("control-plane {part}"));
    kubeadm::start_static_pod(&mut host, component);

    import_busybox(cluster);
    workloads::check(&mut host);
}

fn upstreams_kube_proxy(cluster: &Cluster) {
    let Some(mut host) = beside_the_server(cluster, KubeProxy) else { return };
    start_server(cluster, "--disable kube-proxy");
    kubeadm::start_kube_proxy(&mut host);

    import_busybox(cluster);
    workloads::check(&mut host);

    host.stop(KubeProxy.name());
    output(host.command(KubeProxy).arg("--cleanup"));
}

/// A second machine joins with `kubeadm join`, and runs all pods. The check asks their Service from the first.
fn upstreams_kubelet(cluster: &Cluster) {
    let machine = cluster.network.add(2);
    let Some(mut host) = Host::prepare(cluster, &machine, "node-2", Isopods::AllBut(Kubelet)) else { return };
    // The class local-path needs Isopod's kubelet.
    start_server(cluster, "--node-taint reserved=true:NoSchedule --disable local-storage");
    node::start_containerd(&mut host);
    // kubeadm refuses the phases of `init` on a machine that has joined.
    kubeadm::start_kube_proxy(&mut host);

    kubeadm::begin(&mut host, "join");
    kubeadm::start_kubelet(&mut host);
    kubeadm::finish(&mut host);
    host.until("the kubelet's serving certificate", || {
        Path::new("/var/lib/kubelet/pki/kubelet-server-current.pem").exists()
    });

    node::start_pod_network(&mut host);
    workloads::provide_volumes(cluster);
    workloads::check(&mut host);
}

/// Prepares the server's machine for one component of upstream.
fn beside_the_server(cluster: &Cluster, component: Component) -> Option<Host<'_>> {
    Host::prepare(cluster, &cluster.machine, "node-1", Isopods::AllBut(component))
}

fn start_server(cluster: &Cluster, flags: &str) {
    output(cluster.isopod("up", &[]).args(flags.split_whitespace()));
}

fn import_busybox(cluster: &Cluster) {
    output(cluster.isopod("images", &[]).arg("import").arg(cluster.image("busybox.tar")));
}
