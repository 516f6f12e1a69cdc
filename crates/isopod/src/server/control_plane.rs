//! Starts a server's controller manager and scheduler.

use std::sync::Arc;

use anyhow::Result;
use client::{Alone, Client};
use component::Supervisor;
use component::scraping::{BuiltIn, MetricsPorts};
use in_process::Local;
use pki::Pki;
use tokio::sync::watch;

use super::Config;
use super::identities::{Elections, administrator, component, service_account_clients};
use super::local_storage;
use super::maintenance::{Signers, with_signers};
use crate::settings::{self, Part};

/// A small machine keeps one finished pod for each so many bytes of its memory.
const MEMORY_PER_FINISHED_POD: u64 = 2 << 20;

const PROVISIONER: &str = "local-path-provisioner";

/// Returns whether nothing but this server's own controller watches the heartbeat of its node.
pub fn start(
    components: &mut Supervisor,
    server: &Config,
    elections: &Elections,
    pki: &Pki,
    signers: watch::Receiver<Signers>,
    local: &Local,
    ports: &MetricsPorts,
) -> Result<Alone> {
    if has_local_storage(server) {
        let admin = administrator(local);
        components.keep_running("local-storage", move |shutdown| {
            let admin = admin.clone();
            async move {
                local_storage::apply(&admin).await?;
                shutdown.cancelled().await;
                Ok(())
            }
        });
    }

    let mut watches_alone = Alone::default();
    if !server.control_plane.disable_controller_manager {
        let local = &local.counted_apart();
        watches_alone = start_controller_manager(components, server, elections, pki, signers, local, ports)?;
    } else if has_local_storage(server) {
        start_provisioner(components, elections, local);
    }

    if !server.control_plane.disable_scheduler {
        start_scheduler(components, server, elections, pki, &local.counted_apart(), ports)?;
    }
    Ok(watches_alone)
}

fn has_local_storage(server: &Config) -> bool {
    !server.node.cluster.disable.contains(&Part::LocalStorage)
}

/// Health and metrics, for this machine and clients with a cluster certificate.
fn serving_flags(pki: &Pki) -> Vec<String> {
    vec!["--bind-address=127.0.0.1".to_owned(), format!("--client-ca-file={}", pki.path("ca.crt").display())]
}

fn manager_client(local: &Local) -> Client {
    component(local, "system:kube-controller-manager", &[], "kube-controller-manager")
}

fn credentials(local: &Local) -> kube_controller_manager::Credentials {
    kube_controller_manager::Credentials(Arc::new(service_account_clients(local)))
}

fn start_controller_manager(
    components: &mut Supervisor,
    server: &Config,
    elections: &Elections,
    pki: &Pki,
    signers: watch::Receiver<Signers>,
    local: &Local,
    ports: &MetricsPorts,
) -> Result<Alone> {
    // The last two are for machines that join.
    let mut controllers: Vec<String> =
        ["*", "bootstrap-signer-controller", "token-cleaner-controller"].map(String::from).to_vec();
    if has_local_storage(server) {
        controllers.push(PROVISIONER.to_owned());
    }

    let cluster = &server.node.cluster;
    let mut defaults = vec![
        format!("--cluster-cidr={}", settings::join(&cluster.cluster_cidr)),
        format!("--service-cluster-ip-range={}", settings::join(&cluster.service_cidr)),
        "--allocate-node-cidrs=true".to_owned(),
        format!("--leader-elect={}", server.membership.may_have_others),
        format!("--service-account-private-key-file={}", pki.path("sa.key").display()),
        format!("--cluster-signing-cert-file={}", pki.path("ca.crt").display()),
        format!("--cluster-signing-key-file={}", pki.path("ca.key").display()),
    ];
    // Upstream's 12,500 finished pods would take more memory than a small machine has.
    let finished_pods = kubelet::config::small_machine::memory().map(|bytes| bytes / MEMORY_PER_FINISHED_POD);
    defaults.extend(finished_pods.map(|count| format!("--terminated-pod-gc-threshold={count}")));
    defaults.extend(serving_flags(pki));

    let mut config = server.control_plane.kube_controller_manager(defaults, controllers)?;
    config.identity = server.membership.name.clone();
    config.election.alone = elections.alone.clone();
    config.own_node = server.has_node.then(|| server.name.clone());
    let watches_alone = if config.watches_heartbeats() { elections.alone.clone() } else { Alone::default() };
    config.keeps_unconfirmed_endpoints = cluster.failover.is_fast();
    config.credentials = Some(credentials(local));
    if let Some(serving) = &mut config.serving {
        serving.for_cluster = Some(ports.offer(BuiltIn::ControllerManager));
    }

    let client = manager_client(local);
    components.keep_running("kube-controller-manager", move |shutdown| {
        let config = config.clone();
        let client = client.clone();
        with_signers(signers.clone(), shutdown, move |signers, stop| {
            let mut config = config.clone();
            if config.root_ca_file.is_none() {
                config.root_ca = Some(signers.ca);
            }
            kube_controller_manager::run(config, client.clone(), stop)
        })
    });
    Ok(watches_alone)
}

/// Runs the provisioner of the class `local-path` by itself, because no other controller manager has it. It leaves
/// the controller manager's lease and port to the replacement.
fn start_provisioner(components: &mut Supervisor, elections: &Elections, local: &Local) {
    let mut config = kube_controller_manager::Config {
        controllers: vec![PROVISIONER.to_owned()],
        credentials: Some(credentials(local)),
        leader_elect: false,
        serving: None,
        ..Default::default()
    };
    if let Some(election) = elections.of(PROVISIONER) {
        config.leader_elect = true;
        config.identity = election.identity.clone();
        config.election = election;
    }

    let client = manager_client(local);
    components.keep_running(PROVISIONER, move |shutdown| {
        kube_controller_manager::run(config.clone(), client.clone(), shutdown)
    });
}

fn start_scheduler(
    components: &mut Supervisor,
    server: &Config,
    elections: &Elections,
    pki: &Pki,
    local: &Local,
    ports: &MetricsPorts,
) -> Result<()> {
    let client = component(local, "system:kube-scheduler", &[], "kube-scheduler");
    let mut configuration = kube_scheduler::Configuration {
        leader_election: elections.of("kube-scheduler"),
        ..server.control_plane.kube_scheduler(serving_flags(pki))?
    };
    if let Some(serving) = &mut configuration.serving {
        serving.for_cluster = Some(ports.offer(BuiltIn::Scheduler));
    }

    components.keep_running("kube-scheduler", move |shutdown| {
        kube_scheduler::run_configured(configuration.clone(), client.clone(), shutdown)
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use fixtures::Wait;
    use k8s_openapi::api::coordination::v1::Lease;
    use kube_apiserver::Component::{Port, Within};

    use super::*;
    use crate::server::testing::start_two_servers;

    #[test]
    fn a_disabled_component_is_probed_instead_of_reported_healthy() {
        for (flags, scheduler, manager) in [
            ("", Within, Within),
            ("--disable-scheduler", Port(10259), Within),
            ("--disable-controller-manager", Within, Port(10257)),
        ] {
            let probes = Config::of(flags).unwrap().api.component_probes;
            assert_eq!(probes, [("scheduler", scheduler), ("controller-manager", manager)]);
        }
    }

    #[tokio::test]
    async fn the_provisioner_alone_leaves_the_controller_managers_lease_free() {
        let servers = start_two_servers().await;
        let mut components = Supervisor::default();
        start_provisioner(&mut components, &Elections::among_others("a"), &servers.local);

        let leases = servers.admin.namespaced::<Lease>("kube-system");
        Wait::seconds(60)
            .until("the provisioner's lease", async || leases.get(PROVISIONER).await.is_ok())
            .await;
        assert!(leases.get_opt("kube-controller-manager").await.unwrap().is_none());
        components.stop().await;
    }
}
