//! What this machine is in its cluster, and which other servers answer. Advice asks for both before it names a command.

use std::time::Duration;

use data_dir::{Marker, Stage};
use futures::future::join_all;

use super::Local;

const READY_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// `servers` are URLs, and may include servers that have left. They are empty if this user may not read them.
    Agent { servers: Vec<String> },
    /// Also a machine that has no cluster yet.
    OnlyServer,
    /// `peers` are the URLs of the other servers. With an external datastore, they are not known.
    OneOfSeveral { peers: Vec<String> },
}

impl Role {
    /// The name of the process that runs on such a machine.
    pub fn noun(&self) -> &'static str {
        match self {
            Role::Agent { .. } => "agent",
            Role::OnlyServer | Role::OneOfSeveral { .. } => "server",
        }
    }

    /// The URLs of the API servers on other machines.
    pub fn other_servers(&self) -> &[String] {
        match self {
            Role::Agent { servers } | Role::OneOfSeveral { peers: servers } => servers,
            Role::OnlyServer => &[],
        }
    }

    /// The other servers that are ready, when asked with the credentials of `config`.
    pub async fn ready_servers(&self, config: &kube::Config) -> Vec<String> {
        let ask = async |url: &String| is_ready(at(config, url)?).await.then(|| url.clone());
        join_all(self.other_servers().iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Points an agent's credentials at a server that is ready. Its kubeconfigs name only the first server, which may
    /// be the one that has failed.
    pub async fn with_ready_server(&self, config: kube::Config) -> kube::Config {
        let has_choice = matches!(self, Role::Agent { servers } if servers.len() > 1);
        if !has_choice || is_ready(config.clone()).await {
            return config;
        }

        let ready = self.ready_servers(&config).await;
        ready.first().and_then(|url| at(&config, url)).unwrap_or(config)
    }
}

fn at(config: &kube::Config, url: &str) -> Option<kube::Config> {
    let mut config = config.clone();
    config.cluster_url = url.parse().ok()?;
    Some(config)
}

async fn is_ready(config: kube::Config) -> bool {
    let (Ok(client), Ok(request)) = (client::connect(config), http::Request::get("/readyz").body(Vec::new()))
    else {
        return false;
    };
    tokio::time::timeout(READY_WITHIN, client.request_text(request)).await.is_ok_and(|answer| answer.is_ok())
}

impl Local {
    pub fn role(&self) -> Role {
        if self.is_worker() {
            let servers = agent::Cluster::load(&self.data_dir).unwrap_or_default().servers;
            return Role::Agent { servers };
        }

        let data_dir = &self.first().data_dir;
        let marker = Marker::read(data_dir).ok().flatten().filter(|marker| !marker.rehearsal);
        let peers = marker.unwrap_or_default().peers;
        if peers.is_empty() && !data_dir.join(data_dir::DATASTORE_ID).exists() {
            return Role::OnlyServer;
        }
        Role::OneOfSeveral { peers }
    }

    /// Whether the machine is an agent.
    pub fn is_worker(&self) -> bool {
        let has = |entry: &str| self.data_dir.join(entry).exists();
        let has_store = has("etcd") || has(data_dir::DATASTORE_ID);
        // A machine may have been a cluster of its own before it joined, and still have that store.
        has("cluster.json") && (!has_store || self.runs_agent() || self.has_joined_after_removal())
    }

    /// Whether this is a server that was removed from its cluster, and has joined as an agent since. An agent's file
    /// without flags may be left from before it became a server.
    fn has_joined_after_removal(&self) -> bool {
        let marker = Marker::read(&self.data_dir).ok().flatten();
        marker.is_some_and(|marker| marker.stage == Some(Stage::Removed))
            && agent::Cluster::load(&self.data_dir).is_some_and(|cluster| cluster.flags.is_some())
    }

    fn runs_agent(&self) -> bool {
        let machine = self.first();
        let kubelets = self.data_dir.join("pki/node.kubeconfig");
        machine.record.as_ref().is_some_and(|record| record.kubeconfig == kubelets)
            && machine.process().is_some()
    }

    pub fn has_other_servers(&self) -> bool {
        self.role() != Role::OnlyServer
    }

    /// For a command that only a server can run.
    pub fn refuse_agent(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.is_worker(),
            "this machine is an agent, and has no store. Run the command on a server. {}",
            self.how_to_promote()
        );
        Ok(())
    }

    pub fn how_to_promote(&self) -> String {
        format!(
            "To make this machine a server, copy server-token from a server's data directory, and run: {}",
            self.command("up --token-file server-token")
        )
    }
}
