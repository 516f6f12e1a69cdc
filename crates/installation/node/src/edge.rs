//! The components that face the network, the Ingress proxy and cluster DNS. Each runs in a confined process of this
//! program, which outlives the server.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, Result, bail};
use client::{Client, WatchSource};
use component::{Attempts, Supervisor};
use host::{heap, process, run_dir};
use liveness::NodeState;
use privsep::{Directory, Gate, Keeper, Role};
use serde::Serialize;

use crate::config::{Config, Node};
use crate::disabled::keep_removed;
use crate::own_faults::Checks;

/// How a confined process is given what it needs of the API.
pub struct Access {
    /// Records its events.
    pub client: Client,
    pub source: Arc<dyn WatchSource>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Edge {
    Ingress,
    Dns,
}

impl Edge {
    const ALL: [Edge; 2] = [Edge::Ingress, Edge::Dns];

    /// The one that this process was started as.
    pub fn of_this_process() -> Option<Edge> {
        let name = std::env::args_os().next()?;
        Edge::ALL.into_iter().find(|edge| name == edge.process_name())
    }

    fn process_name(self) -> &'static str {
        match self {
            Edge::Ingress => run_dir::INGRESS_PROCESS,
            Edge::Dns => "isopod-dns",
        }
    }

    fn component(self) -> &'static str {
        match self {
            Edge::Ingress => "ingress",
            Edge::Dns => "cluster-dns",
        }
    }

    /// Debian and systemd give these to nobody, so they need no account.
    fn user(self) -> u32 {
        match self {
            Edge::Ingress => 65520,
            Edge::Dns => 65521,
        }
    }

    fn gate(self) -> fn() -> Box<dyn Gate> {
        match self {
            Edge::Ingress => ingress::new_gate,
            Edge::Dns => cluster_dns::new_gate,
        }
    }

    /// Keeps the process running with `config` and at `ports`, and `checks` up to date. The process
    /// goes on when `components` stop.
    pub(crate) fn keep_running(
        self,
        components: &mut Supervisor,
        settings: &Config,
        node: &Node,
        config: &impl Serialize,
        ports: &[u16],
        access: Access,
        checks: &Checks,
    ) -> Result<Arc<Keeper>> {
        let (health, attempts) = match self {
            Edge::Ingress => (checks.ingress.clone(), checks.attempts(NodeState::Ingress)),
            Edge::Dns => (checks.dns.clone(), checks.attempts(NodeState::Dns)),
        };

        let directory = run_dir::confined(&settings.run_dir);
        let data_dir = settings.data_dir.to_string_lossy().into_owned();
        let path = directory.path().to_str().context("--run-dir is not UTF-8")?.to_owned();
        let level = logging::initial().to_string();
        let role = Role {
            name: self.process_name(),
            arguments: vec![path, level, serde_json::to_string(config)?, data_dir],
            ports: ports.to_vec(),
            gate: self.gate(),
            source: access.source,
            events: access.client.recorder(self.component(), &node.name),
            silent_nodes: node.liveness.subscribe().into(),
        };
        let keeper = Arc::new(Keeper::new(directory, role));
        let kept = keeper.clone();
        components.keep_running(self.component(), move |shutdown| {
            let running = attempts.clone().observe(Box::pin(run_process(kept.clone(), attempts.clone())));
            async move { shutdown.run_until_cancelled(running).await.unwrap_or(Ok(())) }
        });

        let checked = keeper.clone();
        components.keep_running("self-check", move |shutdown| {
            let keeper = checked.clone();
            let health = health.clone();
            async move {
                shutdown.run_until_cancelled(keeper.check(&health)).await;
                Ok(())
            }
        });
        Ok(keeper)
    }

    /// When its newest process was started, which is when that one's control socket was made.
    pub fn started(self, run_dir: &Path) -> Option<SystemTime> {
        let entries = std::fs::read_dir(run_dir::confined(run_dir).path()).ok()?.flatten();
        let sockets =
            entries.filter(|entry| entry.path().file_stem().is_some_and(|stem| stem == self.process_name()));
        sockets.filter_map(|socket| socket.metadata().ok()?.modified().ok()).max()
    }

    /// For one that is disabled: ends the process of an earlier run.
    pub fn keep_stopped(self, components: &mut Supervisor, run_dir: &Path) {
        let directory = run_dir::confined(run_dir);
        keep_removed(components, self.component(), move || {
            let directory = directory.clone();
            async move { Ok(directory.stop(self.process_name()).await?) }
        });
    }

    /// The whole life of the process. `set_up` starts its log.
    ///
    /// # Safety
    /// No other thread may run, and no file may be open but the standard ones.
    pub unsafe fn main(self, set_up: impl FnOnce(logging::Filter)) -> Result<()> {
        let arguments: Vec<String> = std::env::args().skip(1).collect();
        let [directory, level, config, data_dir] = arguments.as_slice() else {
            bail!("{} is started by isopod server", self.process_name());
        };
        set_up(level.parse()?);
        // For uploads. The run directory is usually in memory.
        let scratch_dir = (self == Edge::Ingress).then_some(Path::new(data_dir));
        // SAFETY: by the caller's promise.
        let control = unsafe {
            privsep::confine(&Directory::new(directory), self.process_name(), self.user(), scratch_dir)
        }?;
        let mut runtime = match self {
            // It accepts connections on the worker while this thread builds tables, and has further threads for requests.
            Edge::Ingress => tokio::runtime::Builder::new_multi_thread(),
            Edge::Dns => tokio::runtime::Builder::new_current_thread(),
        };
        let runtime =
            runtime.worker_threads(1).on_thread_park(heap::release_thread_heap).enable_all().build()?;
        let outcome = runtime.block_on(async {
            let shutdown = process::shutdown_on_signal()?;
            let client = privsep::connect(control, self.component(), &shutdown)?;
            erased::spawn(heap::release_when_idle(shutdown.clone()));
            match self {
                Edge::Ingress => {
                    Box::pin(ingress::serve(serde_json::from_str(config)?, client, shutdown)).await
                }
                Edge::Dns => {
                    Box::pin(cluster_dns::run(serde_json::from_str(config)?, client, shutdown)).await
                }
            }
        });
        runtime.shutdown_background();
        outcome.context(self.process_name())
    }
}

/// Runs until the process exits, which is its only way to fail: it builds its tables in memory, and then serves.
///
/// A port that another program has is a problem of the Ingresses, which the proxy reports on them. Many machines run
/// another web server and no Ingress.
async fn run_process(keeper: Arc<Keeper>, attempts: Attempts) -> Result<()> {
    let mut serving = keeper.listening();
    let mut running = std::pin::pin!(keeper.run());
    loop {
        tokio::select! {
            Err(error) = &mut running => return Err(error.into()),
            Ok(()) = serving.changed() => attempts.succeeded(),
        }
    }
}

/// Ends both processes, and removes their directory. No server may be running.
pub async fn stop(run_dir: &Path) -> Result<()> {
    let directory = run_dir::confined(run_dir);
    let [ingress, dns] = Edge::ALL.map(|edge| directory.stop(edge.process_name()));
    let (ingress, dns) = tokio::join!(ingress, dns);
    ingress.and(dns)?;
    let path = directory.path();
    mounts::remove_tree(path).with_context(|| format!("delete {}", path.display()))
}
