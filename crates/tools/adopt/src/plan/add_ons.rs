//! What the old cluster's add-ons need in order to behave as before.

use std::net::IpAddr;

use api::value::Read;
use import::{Cluster, Patch, Survey};
use serde_json::{Value, json};

use super::dns;
use super::draft::Plan;
use crate::workloads::{full_name, ready_replicas};

/// The Deployments that k3s bundles, and the parts of Isopod that replace them.
const BUNDLED: [(&str, &str); 3] = [
    ("kube-system/coredns", "cluster-dns"),
    ("kube-system/local-path-provisioner", "local-storage"),
    ("kube-system/metrics-server", "metrics-server"),
];
const PING_ROLE: &str = "isopod:ping";

impl Plan<'_> {
    /// `manifests` are the objects in the user's files.
    pub fn follow_k3s(&mut self, cluster: &Cluster, survey: &Survey, manifests: &[Value]) {
        // The file would bring a retired add-on back beside its replacement.
        for (name, part) in BUNDLED {
            let is_users =
                manifests.iter().any(|object| object["kind"] == "Deployment" && full_name(object) == name);
            if is_users && self.settings.has(part) {
                self.settings.add("disable", part);
                self.settings
                    .notes
                    .push(format!("{name} keeps running, because one of your manifests has it"));
            }
        }

        if self.settings.has("cluster-dns")
            && let Some(map) = cluster.get("configmaps", "kube-system", "coredns")
        {
            let coredns = cluster.get("deployments", "kube-system", "coredns").unwrap_or_default();
            let runs = ready_replicas(&coredns) > 0;
            self.facts.patches.extend(dns::translate(&map, &survey.nodes, runs, &mut self.settings));
        }
        self.keep_volume_directory(cluster, survey);

        if self.settings.flannel_uses_external_ips {
            self.facts.patches.extend(cluster.objects("nodes").flat_map(|node| external_addresses(&node)));
        }
        self.facts.patches.extend(open_ping());
        self.check_chart_manifests(cluster, manifests);
    }

    /// Isopod applies the files at its start, which would undo an edit by kubectl and so upgrade the release.
    fn check_chart_manifests(&mut self, cluster: &Cluster, manifests: &[Value]) {
        for object in manifests.iter().filter(|object| object["apiVersion"] == "helm.cattle.io/v1") {
            let kind = object.text("kind");
            let resource = format!("{}s.helm.cattle.io", kind.to_lowercase());
            let namespace = object.at("metadata.namespace").as_str().unwrap_or("default");
            let Some(stored) = cluster.get(&resource, namespace, object.text("metadata.name")) else {
                continue;
            };

            for field in ["chart", "repo", "version", "valuesContent", "set"] {
                let [in_file, in_cluster] = [object, &stored].map(|copy| &copy["spec"][field]);
                if !in_file.is_null() && !in_cluster.is_null() && in_file != in_cluster {
                    let why = format!(
                        "spec.{field} of the {kind} {} differs from its manifest, which Isopod would apply. Make them agree",
                        full_name(&stored)
                    );
                    self.settings.refuse("manifests", why);
                }
            }
        }
    }

    pub fn check_add_ons(&mut self, cluster: &Cluster, survey: &Survey) {
        let charts: Vec<Value> = cluster.objects("helmcharts.helm.cattle.io").collect();
        self.summary.extend(charts.iter().map(|chart| describe_chart(chart, &survey.helm_releases)));
        if !charts.is_empty() && search_path::find("helm").is_none() {
            self.settings
                .notes
                .push("the releases of HelmCharts keep running; install helm to change them".into());
        }

        if cluster.objects("plans.upgrade.cattle.io").next().is_some() {
            self.settings.notes.push(
                "delete the Plans that upgrade k3s: system-upgrade-controller would cordon nodes for them"
                    .into(),
            );
        }

        if cluster.objects("deployments").any(|deployment| is_longhorn_without_directory(&deployment)) {
            let why = "Longhorn cannot detect the directory of Isopod's kubelet. First set csi.kubeletRootDir=/var/lib/kubelet \
                in its chart, or the variable KUBELET_ROOT_DIR in the Deployment longhorn-driver-deployer";
            self.settings.refuse("longhorn", why);
        }
    }
}

fn describe_chart(chart: &Value, releases: &[String]) -> String {
    let namespace = match chart.text("spec.targetNamespace") {
        "" => chart.text("metadata.namespace"),
        target => target,
    };
    let release = format!("{namespace}/{}", chart.text("metadata.name"));

    let fate = if chart.has("metadata.deletionTimestamp") {
        "is being uninstalled, and Isopod finishes that"
    } else if releases.contains(&release) {
        "stays as it is until the HelmChart changes"
    } else {
        "is not deployed, so the Helm controller will install it"
    };
    format!("HelmChart {}: the release {release} {fate}", full_name(chart))
}

fn is_longhorn_without_directory(deployment: &Value) -> bool {
    let containers = deployment.at("spec.template.spec.containers").to_string();
    deployment.text("metadata.name") == "longhorn-driver-deployer"
        && !["KUBELET_ROOT_DIR", "--kubelet-root-dir"].iter().any(|setting| containers.contains(setting))
}

/// Has the other nodes send this node's pod traffic to its external addresses.
fn external_addresses(node: &Value) -> Vec<Patch> {
    let external = node.list("status.addresses").iter().filter(|address| address["type"] == "ExternalIP");
    let mut patches = Vec::new();
    // The first address of a family wins.
    for address in external.filter_map(|address| address.text("address").parse::<IpAddr>().ok()).rev() {
        let family = if address.is_ipv4() { "ip" } else { "ipv6" };
        let key = format!("flannel.alpha.coreos.com/public-{family}-overwrite");
        if node.at("metadata.annotations")[&key].is_null() {
            let what = format!("its pods are reached at {address}, as flannel-external-ip asks");
            let fields = json!({"metadata": {"annotations": {key: address}}});
            patches.push(Patch::new("nodes", "", node.text("metadata.name"), &what, fields));
        }
    }
    patches
}

/// Load balancers and monitors ask k3s for `/ping` without credentials.
fn open_ping() -> [Patch; 2] {
    let reference = |kind, name| json!({"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": name});
    let everybody = ["system:authenticated", "system:unauthenticated"].map(|name| reference("Group", name));
    let role = json!({"rules": [{"nonResourceURLs": ["/ping"], "verbs": ["get", "head"]}]});
    let binding = json!({"roleRef": reference("ClusterRole", PING_ROLE), "subjects": everybody});

    [("clusterroles", role), ("clusterrolebindings", binding)]
        .map(|(resource, fields)| Patch::new(resource, "", PING_ROLE, "keeps /ping open to all", fields))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_external_address_replaces_none_that_the_user_chose() {
        let addresses = ["203.0.113.1", "2001:db8::1"].map(|ip| json!({"type": "ExternalIP", "address": ip}));
        let node = json!({"status": {"addresses": addresses},
            "metadata": {"annotations": {"flannel.alpha.coreos.com/public-ip-overwrite": "203.0.113.9"}}});

        let patches = external_addresses(&node);
        let added: Vec<_> = patches.iter().map(|patch| patch.fields.at("metadata.annotations")).collect();
        assert_eq!(added, [&json!({"flannel.alpha.coreos.com/public-ipv6-overwrite": "2001:db8::1"})]);
    }
}
