//! What the old cluster's objects add to the plan.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use api::value::Read;
use cri::Cri;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use serde_json::Value;

use super::draft::Plan;
use super::parts::{self, AddOns};
use crate::config::Join;
use crate::old::Kind;
use crate::steps::context::{Machine, connect, is_listening, list};
use crate::steps::{machines, runtime, store};
use crate::{files, workloads};

impl Plan<'_> {
    /// For the first server: reads the store, and tries the import in memory.
    pub async fn read_cluster(&mut self, scratch: &Path) -> Result<()> {
        let keys = self.read_keys()?;
        let encryption = self.choose_encryption(keys.encryption_config)?;
        let is_running = is_listening(self.facts.api_address).await;
        let mut cluster = self.facts.old.read_store(is_running, encryption, scratch).await?;

        let survey = cluster.survey();
        self.add_nodes(&survey);
        let has = |resource: &str| cluster.objects(resource).next().is_some();
        let add_ons = AddOns {
            workloads: cluster.objects("deployments").chain(cluster.objects("daemonsets")).collect(),
            has_ingress_class: has("ingressclasses"),
            has_metrics_api: cluster
                .objects("apiservices")
                .any(|api| api.text("spec.group") == "metrics.k8s.io"),
            has_network_plugin: self.has_network_plugin().await?,
        };
        parts::choose(self.facts.old.kind, &add_ons, &mut self.settings);
        self.fix_settings();
        if self.facts.old.kind == Kind::K3s {
            let manifests = self.try_manifests(Some(cluster.objects("customresourcedefinitions").collect()));
            self.follow_k3s(&cluster, &survey, &manifests);
            self.fix_settings();
        }
        parts::complete(!self.facts.others.is_empty(), &mut self.settings);

        self.check_add_ons(&cluster, &survey);
        self.check_dns(&cluster)?;
        self.check_volumes(&survey.volumes);
        let changes = cluster.edit(&store::edits(&survey.volumes, &self.facts))?;
        self.changes = changes.iter().map(ToString::to_string).collect();
        let pods = cluster.objects("pods").filter(|pod| pod.text("spec.nodeName") == self.facts.node);
        self.add_pods(&pods.collect::<Vec<_>>());
        self.runtime_classes = cluster.objects("runtimeclasses").collect();

        let edited = cluster.survey();
        self.summary.push(format!(
            "objects: {}, volumes: {}, Helm releases: {}, ready workloads: {}",
            survey.objects,
            survey.volumes.len(),
            survey.helm_releases.len(),
            edited.ready_workloads.len()
        ));
        self.settings.refusals.extend(edited.refusals);
        self.settings.notes.extend(edited.warnings);
        // Pods on other machines are checked when those follow.
        if self.facts.others.is_empty() {
            self.facts.workloads = edited.ready_workloads;
        }
        Ok(())
    }

    /// For a further machine: asks the first server, with the old kubelet's credentials.
    pub async fn ask_first_server(&mut self, join: &Join) -> Result<()> {
        membership::join_token::Token::parse(&join.token, &[])?;
        self.settings.set("server", &join.server);
        self.settings.set("token", &join.token);
        self.fix_settings();
        self.facts.node_was_ready = self.settings.get("disable-agent").is_none();

        let pods = async {
            let client = connect(&self.facts.old.node_kubeconfig, Some(&join.server)).await?;
            self.runtime_classes = list::<RuntimeClass>(&client, "").await?;
            list::<Pod>(&client, &format!("spec.nodeName={}", self.facts.node)).await
        };
        let pods = pods.await.with_context(|| format!("list this node's pods at {}", join.server));
        if self.facts.old.server.is_none() {
            // An agent gets them from its servers.
            self.settings.flags.retain(|flag, _| !["cluster-dns", "cluster-domain"].contains(&flag.as_str()));
            machines::verify(join).await?;
            self.add_pods(&pods?);
            return Ok(());
        }

        // The old cluster loses its quorum while its servers stop.
        match pods {
            Ok(pods) => self.add_pods(&pods),
            Err(error) => {
                self.settings.notes.push(format!("only the node is waited for: failed to {error:#}"))
            }
        }
        self.try_manifests(None);
        self.read_keys()?;
        // A server that joins gets the first one's.
        self.settings.flags.remove("encryption-provider-config");
        parts::complete(true, &mut self.settings);
        Ok(())
    }

    /// Returns the file that decrypts the old store. A key that k3s manages gives way to one that Isopod can rotate.
    fn choose_encryption(&mut self, of_k3s: Option<PathBuf>) -> Result<Option<PathBuf>> {
        const FLAG: &str = "encryption-provider-config";

        let Some(file) = of_k3s.filter(|_| self.settings.get(FLAG).is_none()) else {
            return Ok(self.settings.get(FLAG).map(PathBuf::from));
        };

        let mut flags = self.settings.flags.keys().chain(self.config.overrides.keys());
        if !flags.any(|name| name.starts_with(FLAG)) && encrypts_only_secrets(&files::read_yaml(&file)?) {
            self.settings.notes.push("Isopod encrypts its copy of the Secrets with a new key".into());
            self.facts.replaced_encryption = Some(file.clone());
        } else {
            self.settings.set(FLAG, file.display());
        }
        Ok(Some(file))
    }

    fn read_keys(&mut self) -> Result<import::Keys> {
        let keys = self.facts.old.keys()?;
        self.settings.notes.extend(keys.warnings.iter().cloned());
        for name in &keys.tls_sans {
            self.settings.add("tls-san", name);
        }
        Ok(keys)
    }

    async fn has_network_plugin(&self) -> Result<bool> {
        if self.facts.old.kind == Kind::K3s {
            return Ok(true);
        }
        let endpoint = runtime::endpoint(&self.facts.old);
        let directories = Cri::new(&endpoint).cni_directories().await;
        let directories = directories.with_context(|| format!("ask the container runtime at {endpoint}"))?;
        Ok(files::entries(&directories.configuration)?.iter().any(|file| !files::name(file).starts_with('.')))
    }

    fn add_nodes(&mut self, survey: &import::Survey) {
        let mut address = self.settings.get("advertise-address").and_then(|address| address.parse().ok());
        for node in &survey.nodes {
            let role = if node.is_server { "server" } else { "worker" };
            if node.name == self.facts.node {
                self.summary.push(format!("{role} {} ({}): this machine", node.name, node.version));
                self.facts.node_was_ready = node.is_ready;
                address = address.or(node.addresses.first().and_then(|address| address.parse().ok()));
                continue;
            }

            self.summary
                .push(format!("{role} {} ({}): follows by a printed command", node.name, node.version));
            let import::Node { name, is_server, addresses, .. } = node.clone();
            // No node gets a certificate for a name that a server has.
            if !is_server && let Some(names) = self.settings.flags.get_mut("tls-san") {
                names.retain(|known| *known != name && !addresses.contains(known));
            }
            self.facts.others.push(Machine { name, is_server, addresses });
        }

        let is_unknown = !survey.nodes.is_empty() && self.facts.others.len() == survey.nodes.len();
        if is_unknown && self.settings.get("disable-agent").is_none() {
            let why = format!(
                "the cluster has no node {}. Name this machine's with --set node-name=NAME",
                self.facts.node
            );
            self.settings.refusals.push(why);
        }

        let port = self.facts.api_address.port();
        self.facts.url = match address {
            Some(address) => format!("https://{}", SocketAddr::new(address, port)),
            None => format!("https://{}:{port}", self.facts.node),
        };
        if self.facts.others.iter().any(|machine| machine.is_server) {
            self.settings.set("cluster-init", true);
            self.settings.set("token", membership::token::random_password());
        }
    }

    fn check_dns(&mut self, cluster: &import::Cluster) -> Result<()> {
        let custom = cluster.get("configmaps", "kube-system", cluster_dns::CUSTOM_CONFIG_MAP);
        let Some(custom) = custom.filter(|map| map.has("data") && self.facts.has("cluster-dns")) else {
            return Ok(());
        };

        let domain = self.settings.get("cluster-domain").unwrap_or("cluster.local");
        for problem in
            cluster_dns::coredns_custom_problems(&serde_json::from_value(custom["data"].clone())?, domain)
        {
            self.settings
                .notes
                .push(format!("coredns-custom: {problem}. --set disable=cluster-dns keeps CoreDNS"));
        }
        Ok(())
    }

    fn check_volumes(&mut self, volumes: &[import::Volume]) {
        let storage = self.facts.old.storage();
        for volume in volumes {
            let Some(path) = volume.path.as_ref().filter(|path| self.is_uninstalled(path)) else { continue };
            let is_moved = storage.as_ref().is_some_and(|storage| path.starts_with(storage));
            let is_found_by_name = volume.is_local_path
                && path.parent() == storage.as_deref()
                && files::name(path).starts_with("pvc-");

            let why = match is_moved {
                true if is_found_by_name || store::is_here(volume, &self.facts) => continue,
                true => "moves when its node follows, and would not be found",
                false => "is deleted when the old cluster is uninstalled",
            };
            self.settings
                .refuse("host-paths", format!("{}, of the volume {}, {why}", path.display(), volume.name));
        }
    }

    fn add_pods(&mut self, pods: &[Value]) {
        for pod in pods.iter().filter(|pod| pod.text("status.phase") == "Running") {
            self.facts.pods.push(workloads::Pod::of(pod));
            self.running_pods.push(pod.clone());
            let name = workloads::full_name(pod);
            if pod.text("spec.restartPolicy") == "Never" {
                self.settings
                    .notes
                    .push(format!("the pod {name} has restartPolicy Never, and is interrupted"));
            }
            if pod.text("metadata.labels.tier") != "control-plane" {
                for volume in pod.list("spec.volumes") {
                    self.check_host_path(&name, Path::new(volume.text("hostPath.path")));
                }
            }
        }
    }

    fn check_host_path(&mut self, pod: &str, path: &Path) {
        let old = &self.facts.old;
        let mounts = format!("the pod {pod} mounts {}", path.display());
        if path.starts_with(&old.kubelet_dir) {
            self.has_storage_drivers |= path.starts_with(old.kubelet_dir.join("plugins_registry"));
        } else if old.kind == Kind::K3s && (path.starts_with(&old.directory) || path.starts_with("/run/k3s"))
        {
            self.settings.refuse("host-paths", format!("{mounts}, which Isopod does not use"));
        } else if self.is_uninstalled(path) {
            self.settings.notes.push(format!("{mounts}, which uninstalling {} deletes", old.kind));
        }
    }
}

/// Whether an EncryptionConfiguration is as k3s writes it, and turned on.
fn encrypts_only_secrets(config: &Value) -> bool {
    let [rule] = config.list("resources") else { return false };
    let writer = &rule["providers"][0];
    rule.list("resources") == ["secrets"] && (writer.has("aescbc") || writer.has("secretbox"))
}
