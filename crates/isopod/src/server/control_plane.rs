//! Starts a server's controller manager and scheduler.

use std::sync::Arc;

use anyhow::Result;
use client::Alone;
use component::Supervisor;
use pki::Pki;
use tokio::sync::watch;

use super::Config;
use super::identities::{Elections, administrator, component, service_account_clients};
use super::local::Local;
use super::local_storage;
use super::maintenance::{Signers, with_signers};
use crate::settings::{self, Part};

/// A small machine keeps one finished pod for each so many bytes of its memory.
const MEMORY_PER_FINISHED_POD: u64 = 2 << 20;

/// Returns whether nothing but this server's own controller watches the heartbeat of its node.
pub fn start(
    components: &mut Supervisor,
    server: &Config,
    elections: &Elections,
    pki: &Pki,
    signers: watch::Receiver<Signers>,
    local: &Local,
) -> Result<Alone> {
    let given = &server.control_plane;
    let cluster = &server.node.cluster;
    let client = component(local, "system:kube-controller-manager", &[], "kube-controller-manager");
    // The last two are for machines that join.
    let mut controllers: Vec<String> =
        ["*", "bootstrap-signer-controller", "token-cleaner-controller"].map(String::from).to_vec();
    if !cluster.disable.contains(&Part::LocalStorage) {
        controllers.push("local-path-provisioner".to_owned());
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

    // Health and metrics, for this machine and clients with a cluster certificate.
    let serving =
        ["--bind-address=127.0.0.1".to_owned(), format!("--client-ca-file={}", pki.path("ca.crt").display())];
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
    defaults.extend(serving.clone());
    let mut config = given.kube_controller_manager(defaults, controllers)?;
    config.identity = server.membership.name.clone();
    config.election.alone = elections.alone.clone();
    config.own_node = server.has_node.then(|| server.name.clone());
    let watches_alone = if config.watches_heartbeats() { elections.alone.clone() } else { Alone::default() };
    config.keeps_unconfirmed_endpoints = cluster.failover.is_fast();
    config.credentials = Some(kube_controller_manager::Credentials(Arc::new(service_account_clients(local))));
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

    let client = component(local, "system:kube-scheduler", &[], "kube-scheduler");
    let configuration = kube_scheduler::Configuration {
        leader_election: elections.of("kube-scheduler"),
        ..given.kube_scheduler(serving.into())?
    };

    components.keep_running("kube-scheduler", move |shutdown| {
        kube_scheduler::run_configured(configuration.clone(), client.clone(), shutdown)
    });
    Ok(watches_alone)
}
