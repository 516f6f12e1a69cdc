//! The tasks that one server runs for the whole cluster.

use std::sync::Arc;

use anyhow::ensure;
use client::LeaderElector;
use component::Supervisor;
use in_process::Local;
use membership::claims::Claims;
use node::network;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::identities::{Elections, administrator, service_account_clients};
use super::maintenance::{Reloader, with_signers};
use super::{Config, helm_chart, join_objects};

/// Cluster-wide tasks that run on one server at a time, other than controllers and scheduler.
#[derive(Clone)]
pub struct ForCluster {
    pub claims: Claims,
    pub config: Arc<Config>,
    pub reloader: Arc<Reloader>,
    pub local: Local,
    pub elections: Elections,
}

/// The lease that elects the server to run them.
const LEASE: &str = "isopod";

impl ForCluster {
    /// Runs the tasks: always on a single server, otherwise while holding the lease. The result indicates whether the
    /// node token file has been written.
    pub fn start(self, components: &mut Supervisor) -> watch::Receiver<bool> {
        let admin = administrator(&self.local);
        let reloader = self.reloader.clone();
        let (written, token_written) = watch::channel(false);
        components.keep_running("token", move |shutdown| {
            let reloader = reloader.clone();
            let written = written.clone();
            async move {
                reloader.keep_token().await?;
                written.send_replace(true);
                shutdown.cancelled().await;
                Ok(())
            }
        });

        let Some(election) = self.elections.of(LEASE) else {
            self.start_here(components);
            return token_written;
        };

        components.keep_running("servers", move |shutdown| {
            let this = self.clone();
            let elector = LeaderElector::new(&admin, election.clone());
            async move {
                let lead = |leading: CancellationToken| async move {
                    let mut components = Supervisor::within(&leading);
                    this.start_here(&mut components);
                    leading.cancelled().await;
                    components.stop().await;
                };
                let lost = elector.run(shutdown, lead).await;
                ensure!(!lost, "lost the lease kube-system/{LEASE}");
                Ok(())
            }
        });
        token_written
    }

    fn start_here(&self, components: &mut Supervisor) {
        let admin = administrator(&self.local);
        let ports = network::ServerPorts {
            api: self.config.api.port,
            allowed: self.config.load_balancer_allow_ports.clone(),
            has_node: self.config.has_node,
        };
        network::start_for_cluster(
            components,
            &self.config.node,
            &ports,
            &service_account_clients(&self.local),
            admin.clone(),
        );

        let client = admin.clone();
        components.keep_running("links", move |shutdown| {
            application::links::recorder::run(client.clone(), shutdown)
        });

        if self.config.has_helm_controller {
            helm_chart::start(components, &self.config.api, self.reloader.signers(), admin.clone());
        }

        // Supports joining: publishes cluster-info and approves node CSRs.
        let client = admin.clone();
        let this = self.clone();
        components.keep_running("cluster-info", move |shutdown| {
            let client = client.clone();
            let this = this.clone();
            with_signers(this.reloader.signers(), shutdown, move |signers, stop| {
                let client = client.clone();
                let this = this.clone();
                async move {
                    let config = &this.config;
                    let server = config.api.public_url();
                    join_objects::publish(&client, &config.node, &config.flag_values, &server, &signers.ca)
                        .await?;
                    stop.cancelled().await;
                    Ok(())
                }
            })
        });

        let cluster = &self.config.node.cluster;
        let reserved = node_approver::Reserved::new(
            [&cluster.service_cidr[..], &cluster.cluster_cidr].concat(),
            cluster.load_balancer_pool.iter().map(service_lb::Pool::addresses).collect(),
            cluster.cluster_domain.clone(),
            &self.config.api.server_names(),
        );
        let claims = self.claims.clone();
        components.keep_running("node-approver", move |shutdown| {
            node_approver::run(admin.clone(), reserved.clone(), claims.clone(), shutdown)
        });
    }
}
