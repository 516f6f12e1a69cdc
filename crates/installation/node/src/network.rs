//! Starts the network components other than kube-proxy and flannel: network policies, load balancers and Ingress.

use anyhow::Result;
use client::Client;
use component::Supervisor;
use ipnet::IpNet;
use liveness::NodeState;

use crate::Node;
use crate::addons;
use crate::disabled::keep_removed;
use crate::edge::{Access, Edge};
use crate::own_faults::Checks;
use crate::{Config, Part};

const KUBELET_PORT: i32 = 10250;
/// The ports of the machine and the cluster that a new load balancer does not get.
const PROTECTED_PORTS: [(&str, u16, &str); 13] = [
    ("TCP", 22, "SSH"),
    ("TCP", 2379, "the store"),
    ("TCP", membership::PEER_PORT, "the store"),
    ("UDP", 8472, "the pod network"),
    ("UDP", 51820, "the pod network"),
    ("UDP", 51821, "the pod network"),
    ("TCP", addons::DNS_PORT, "cluster DNS"),
    ("UDP", addons::DNS_PORT, "cluster DNS"),
    ("TCP", 10248, "the kubelet"),
    ("TCP", 10249, "kube-proxy"),
    ("TCP", 10256, "kube-proxy"),
    ("TCP", 10257, "the controller manager"),
    ("TCP", 10259, "the scheduler"),
];
const PRIVATE_RANGES: [&str; 5] =
    ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"];

/// The ranges that cluster DNS answers besides the nodes. Another network plugin may take pods' addresses from anywhere.
pub fn dns_clients(settings: &Config) -> Vec<IpNet> {
    let private = PRIVATE_RANGES.iter().filter(|_| !settings.has(Part::Flannel));
    private
        .filter_map(|range| range.parse().ok())
        .chain(settings.cluster.cluster_cidr.iter().copied())
        .collect()
}

/// API clients of the per-node components.
pub struct Clients {
    pub network_policy: Client,
    /// Reads what kube-proxy reads.
    pub load_balancers: Client,
    /// `None` if Ingress is disabled.
    pub ingress: Option<Access>,
}

/// Starts the components that run on every node.
pub(crate) fn start_on_node(
    components: &mut Supervisor,
    settings: &Config,
    clients: Clients,
    node: &Node,
    checks: &Checks,
) -> Result<()> {
    if settings.has(Part::NetworkPolicy) {
        let client = clients.network_policy;
        let config = network_policy::Config {
            node_name: node.name.clone(),
            cluster_dns: settings.cluster_dns()?,
            attempts: checks.attempts(NodeState::Policies),
        };
        let network = settings.has(Part::Flannel).then(|| network_policy::PodNetwork {
            bridge: flannel::BRIDGE.to_owned(),
            ranges: settings.cluster.cluster_cidr.clone(),
        });
        components.keep_running("network-policy", move |shutdown| {
            let policies =
                network_policy::run_with(config.clone(), network.clone(), client.clone(), shutdown);
            config.attempts.clone().observe(Box::pin(policies))
        });
    } else {
        keep_removed(components, "network-policy", network_policy::cleanup);
    }
    if settings.has(Part::Servicelb) && !settings.cluster.load_balancer_pool.is_empty() {
        let client = clients.load_balancers;
        let run_dir = settings.run_dir.clone();
        let config = service_lb::AnnounceConfig {
            node_name: node.name.clone(),
            node_ips: node.addresses.clone(),
            pools: settings.cluster.load_balancer_pool.clone(),
            mode: settings.cluster.load_balancer_mode.unwrap_or_default(),
            failover: settings.cluster.failover,
            silent: node.liveness.subscribe(),
            is_proxy_unresponsive: checks.ingress.is_unresponsive.subscribe(),
        };
        components.keep_running("load-balancers", move |shutdown| {
            let run_dir = run_dir.clone();
            let is_leaving = async move { host::departure::is_leaving(&run_dir).await };
            service_lb::announce(config.clone(), client.clone(), is_leaving, shutdown)
        });
    } else {
        keep_removed(components, "load-balancers", service_lb::cleanup);
    }
    if let Some(access) = clients.ingress.filter(|_| settings.has(Part::Ingress)) {
        let config = ingress::Config::new(&node.name, node.addresses.clone());
        let (client, ports) = (access.client.clone(), [config.http_port, config.https_port]);
        let keeper =
            Edge::Ingress.keep_running(components, settings, node, &config, &ports, access, checks)?;
        if settings.cluster.failover.is_fast() && !settings.cluster.load_balancer_pool.is_empty() {
            let (config, client, run_dir) = (config.clone(), client.clone(), settings.run_dir.clone());
            components.keep_running("ingress-withdrawal", move |shutdown| {
                let (config, client, run_dir) = (config.clone(), client.clone(), run_dir.clone());
                async move {
                    shutdown.cancelled().await;
                    crate::withdrawal::of_ingress_if_leaving(&config, &client, &run_dir).await;
                    Ok(())
                }
            });
        }
        clear_reports_of_earlier_proxies(components, settings, node, client.clone(), &keeper);
        components.restart_on_failure("ingress-address", move |shutdown| {
            let (config, client, mut listening) = (config.clone(), client.clone(), keeper.listening());
            let announce = async move {
                let lacks_a_port = *listening.wait_for(Option::is_some).await? == Some(false);
                if lacks_a_port {
                    ingress::withdraw(&config, &client).await;
                }

                listening.wait_for(|listening| *listening == Some(true)).await.map(drop)?;
                ingress::announce(&config, &client).await;
                Ok(())
            };
            async move { shutdown.run_until_cancelled(announce).await.unwrap_or(Ok(())) }
        });
    } else {
        Edge::Ingress.keep_stopped(components, &settings.run_dir);
    }
    Ok(())
}

/// Acts whenever an Ingress proxy begins to serve.
fn clear_reports_of_earlier_proxies(
    components: &mut Supervisor,
    settings: &Config,
    node: &Node,
    client: Client,
    keeper: &privsep::Keeper,
) {
    let context = (client, node.name.clone(), settings.run_dir.clone(), keeper.listening());
    components.keep_running("ingress-reports", move |shutdown| {
        let (client, node, run_dir, mut listening) = context.clone();
        listening.mark_changed();
        async move {
            while let Some(Ok(())) = shutdown.run_until_cancelled(listening.changed()).await {
                let Some(started) = Edge::Ingress.started(&run_dir) else { continue };
                let clearing = ingress::clear_stale_reports(&client, &node, started);
                if let Some(Err(error)) = shutdown.run_until_cancelled(clearing).await {
                    tracing::info!(%error, "failed to withdraw an earlier proxy's reports; they expire by themselves");
                }
            }
            Ok(())
        }
    });
}

/// What load balancers must know of the server's ports.
pub struct ServerPorts {
    pub api: u16,
    /// Those that a load balancer may take although they are in use.
    pub allowed: Vec<u16>,
    /// Without a node, the server's other programs are not in a load balancer's way.
    pub has_node: bool,
}

/// Starts the components that run once per cluster. `clients` creates clients for service accounts of kube-system.
pub fn start_for_cluster(
    components: &mut Supervisor,
    settings: &Config,
    server: &ServerPorts,
    clients: &impl Fn(&str) -> Client,
    admin: Client,
) {
    let own = admin.clone();
    components
        .keep_running("runtime-classes", move |shutdown| super::runtime_classes::keep(own.clone(), shutdown));

    let enforces_alone = settings.has(Part::Flannel) && settings.has(Part::NetworkPolicy);
    if settings.has(Part::ClusterDns) && !enforces_alone {
        let admin = admin.clone();
        components
            .keep_running("dns-policies", move |shutdown| super::dns_policies::warn(admin.clone(), shutdown));
    }

    // Ports 80 and 443 count as used until the Ingresses have been read.
    let (report_sites, serves_sites) = tokio::sync::watch::channel(settings.has(Part::Ingress));
    if settings.has(Part::Ingress) {
        let issuer = admin.clone();
        let config = ingress::private_ca::Config { cluster_domain: settings.cluster.cluster_domain.clone() };
        components.keep_running("private-ca", move |shutdown| {
            ingress::private_ca::run(config.clone(), issuer.clone(), shutdown)
        });

        let keeper = admin.clone();
        components.keep_running("ingress-restrictions", move |shutdown| {
            ingress::keep_restrictions(keeper.clone(), shutdown)
        });

        let admin = admin.clone();
        components.keep_running("ingress-hosts", move |shutdown| {
            ingress::record_hosts(admin.clone(), report_sites.clone(), shutdown)
        });
    }

    let client = clients("service-controller");
    if settings.has(Part::Servicelb) {
        let reserved_ports = vec![(i32::from(server.api), "the API server"), (KUBELET_PORT, "the kubelet")];
        let config =
            service_lb::Config { reserved_ports, pools: settings.cluster.load_balancer_pool.clone() };
        let mut ports = PROTECTED_PORTS.to_vec();
        // WireGuard servers run as load balancers on the usual port.
        ports.retain(|(_, port, _)| {
            *port < 51820 || settings.cluster.flannel_backend.starts_with("wireguard")
        });
        let allowed = server.allowed.clone();
        let protected = service_lb::Protected {
            ports,
            listening: server.has_node,
            serves_sites: Some(serves_sites),
            allowed,
        };
        components.keep_running("service-controller", move |shutdown| {
            service_lb::run_with(config.clone(), protected.clone(), client.clone(), shutdown)
        });
    } else {
        components.keep_running("service-controller", move |shutdown| {
            let client = client.clone();
            async move {
                service_lb::release(&client, &shutdown).await?;
                shutdown.cancelled().await;
                Ok(())
            }
        });
    }
    let serves_ingresses = settings.has(Part::Ingress);
    let own_addresses = settings.has(Part::Servicelb) && !settings.cluster.load_balancer_pool.is_empty();
    let client = clients("ingress");
    components.keep_running("ingress-status", move |shutdown| {
        let (admin, client) = (admin.clone(), client.clone());
        async move {
            addons::apply_ingress_class(&admin, serves_ingresses).await?;
            if serves_ingresses {
                return ingress::run_status_with(client, own_addresses, shutdown).await;
            }
            shutdown.cancelled().await;
            Ok(())
        }
    });
}
