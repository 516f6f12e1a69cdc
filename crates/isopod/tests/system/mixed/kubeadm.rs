//! Runs the real kubeadm, and starts the components as its files describe them.
//!
//! Tests have no registry, so the commands of kubeadm's pods run as plain processes.

use std::fs;
use std::process::Command;

use apimachinery::codec::yaml;
use aws_lc_rs::digest::{SHA256, digest};
use rcgen::{KeyPair, PublicKeyData};
use serde_json::Value;

use super::host::{Component, Host, UPSTREAM, write};
use crate::cluster::Cluster;
use crate::joining;
use crate::machine::{output, try_output};

/// Starts `kubeadm init` or `kubeadm join`, and returns when it waits for the kubelet.
pub fn begin(host: &mut Host<'_>, action: &str) {
    // The preflight checks would pull images.
    let (skipped, configuration) = match action {
        "init" => ("preflight,addon", init_configuration(host)),
        _ => ("preflight", join_configuration(host)),
    };
    let mut kubeadm = configured(host, &format!("{action} --skip-phases {skipped}"), &configuration);
    host.start("kubeadm", &mut kubeadm);

    let log = host.path("kubeadm.log");
    host.until("kubeadm's files", || fs::read_to_string(&log).unwrap().contains("Starting the kubelet"));
}

pub fn finish(host: &mut Host<'_>) {
    assert!(host.wait_for_exit("kubeadm").success(), "{}", host.log("kubeadm"));
}

/// Runs one phase of `kubeadm init`, such as `etcd local`, and returns its output.
pub fn phase(host: &Host<'_>, phase: &str) -> String {
    output(&mut configured(host, &format!("init phase {phase}"), &init_configuration(host)))
}

fn kubeadm(host: &Host<'_>, line: &str) -> Command {
    let mut kubeadm = host.machine.command(format!("{UPSTREAM}/bin/kubeadm"));
    // Without systemctl, kubeadm leaves the kubelet's start to the test.
    kubeadm.args(line.split(' ')).env("PATH", "/nonexistent");
    kubeadm
}

fn configured(host: &Host<'_>, line: &str, configuration: &str) -> Command {
    let patch = include_str!("kubelet-patch.yaml").replace("$CGROUP_ROOT", &host.cgroup_root());
    write("/etc/kubernetes/patches/kubeletconfiguration.yaml", patch);
    write("/etc/kubernetes/kubeadm.yaml", configuration);
    kubeadm(host, &format!("{line} --config /etc/kubernetes/kubeadm.yaml"))
}

fn init_configuration(host: &Host<'_>) -> String {
    // kubeadm chooses etcd's flags by its version. Isopod's components get the defaults, which are the empty strings.
    let etcd_version =
        if host.has_isopods(Component::Etcd) { String::new() } else { installed_etcd_version() };
    let proxy_mode = if host.has_isopods(Component::KubeProxy) { "" } else { "nftables" };

    // This feature of v1.37 writes the status of claims, which the roles of v1.34 do not allow.
    let is_newer = host.has_isopods(Component::ControllerManager);
    let manager_gates = if is_newer { "PersistentVolumeClaimUnusedSinceTime=false" } else { "" };

    include_str!("init.yaml")
        .replace("$ADDRESS", &host.cluster.machine.address.to_string())
        .replace("$KUBERNETES_VERSION", output(&mut kubeadm(host, "version -o short")).trim())
        .replace("$ETCD_VERSION", &etcd_version)
        .replace("$PROXY_MODE", proxy_mode)
        .replace("$MANAGER_GATES", manager_gates)
}

fn installed_etcd_version() -> String {
    let text = output(Command::new("etcd").arg("--version"));
    text.lines().find_map(|line| line.strip_prefix("etcd Version: ")).unwrap().to_owned()
}

fn join_configuration(host: &Host<'_>) -> String {
    let token = joining::token(host.cluster, &["create"]);
    let (_, id_and_secret) = token.trim().split_once("::").unwrap();

    include_str!("join.yaml")
        .replace("$ADDRESS", &host.cluster.machine.address.to_string())
        .replace("$TOKEN", id_and_secret)
        .replace("$CA_HASH", &hash_of_the_cas_public_key(host.cluster))
}

fn hash_of_the_cas_public_key(cluster: &Cluster) -> String {
    let key = fs::read_to_string(cluster.data_dir().join("pki/ca.key")).unwrap();
    hex::encode(digest(&SHA256, &KeyPair::from_pem(&key).unwrap().subject_public_key_info()))
}

/// Runs the command of the component's manifest, and waits until all probes of the manifest succeed.
pub fn start_static_pod(host: &mut Host<'_>, component: Component) {
    let manifest =
        fs::read_to_string(format!("/etc/kubernetes/manifests/{}.yaml", component.name())).unwrap();
    let container = &parse(&manifest)["spec"]["containers"][0];
    host.start(component.name(), host.command(component).args(flags(container)));

    let probes = ["startupProbe", "livenessProbe", "readinessProbe"];
    for probe in probes.iter().filter_map(|kind| container[kind].get("httpGet")) {
        // Debian 12's etcd is older than the paths that kubeadm probes.
        let is_debians = component == Component::Etcd && !host.has_isopods(component);
        let path = if is_debians { "/health" } else { text(&probe["path"]) };
        let port = &container["ports"][0]["containerPort"];
        let url = format!("{}://{}:{port}{path}", text(&probe["scheme"]), text(&probe["host"]));

        let mut curl = host.machine.command("curl");
        curl.args(["--fail", "--insecure", "--max-time", "15", &url]);
        host.until(&url, || try_output(&mut curl).is_ok());
    }
}

/// Starts the kubelet as the systemd unit of kubeadm's packages does.
pub fn start_kubelet(host: &mut Host<'_>) {
    let environment = fs::read_to_string("/var/lib/kubelet/kubeadm-flags.env").unwrap();
    let flags = environment.trim().strip_prefix("KUBELET_KUBEADM_ARGS=").unwrap().trim_matches('"');

    let mut kubelet = host.command(Component::Kubelet);
    kubelet.arg("--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf");
    kubelet.args(["--kubeconfig=/etc/kubernetes/kubelet.conf", "--config=/var/lib/kubelet/config.yaml"]);
    host.start(Component::Kubelet.name(), kubelet.args(flags.split_whitespace()));
}

/// Creates the objects of kubeadm's add-on, and runs its DaemonSet's command with the files that the pod would have.
pub fn start_kube_proxy(host: &mut Host<'_>) {
    let manifests = phase(host, "addon kube-proxy --print-manifest");
    let (others, daemon_set) = manifests.rsplit_once("---\n").unwrap();
    let cluster = host.cluster;
    cluster.apply(others);

    let settings = parse(&cluster.kubectl("-n kube-system get configmap kube-proxy -o yaml"));
    for (name, contents) in settings["data"].as_object().unwrap() {
        write(format!("/var/lib/kube-proxy/{name}"), text(contents));
    }
    let account = "/var/run/secrets/kubernetes.io/serviceaccount";
    write(format!("{account}/token"), cluster.kubectl("-n kube-system create token kube-proxy").trim());
    let authority = "-n kube-system get configmap kube-root-ca.crt --ignore-not-found -o jsonpath={.data.*}";
    host.until("the published CA", || !cluster.kubectl(authority).is_empty());
    write(format!("{account}/ca.crt"), cluster.kubectl(authority));

    let container = &parse(daemon_set)["spec"]["template"]["spec"]["containers"][0];
    let mut kube_proxy = host.command(Component::KubeProxy);
    kube_proxy.args(flags(container).map(|flag| flag.replace("$(NODE_NAME)", host.node_name)));
    host.start(Component::KubeProxy.name(), &mut kube_proxy);
}

/// A container's command without the program.
fn flags(container: &Value) -> impl Iterator<Item = &str> {
    container["command"].as_array().unwrap().iter().skip(1).map(text)
}

fn parse(manifest: &str) -> Value {
    let (json, _) = yaml::to_json(manifest.as_bytes()).unwrap();
    serde_json::from_slice(&json).unwrap()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}
