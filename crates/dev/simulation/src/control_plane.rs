//! Starts the real controllers and scheduler, each under the identity that it has in a cluster, and restarts those that crash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::user::UserInfo;
use client::{Client, Informers};
use kube_controller_manager::Credentials;
use metrics::Families;
use tokio_util::sync::CancellationToken;

use crate::informers::LaggingSource;
use crate::network::Link;
use crate::{chance, kubelet, trace};

/// Queues that run on a timer, to notice what no event announces: a silent node, and a change of an aggregated API.
const PERIODIC: [&str; 2] = ["node_lifecycle_controller", "garbage_collector_discovery"];

/// One life of a component's process.
#[derive(Clone)]
struct Process {
    name: &'static str,
    admin: Link,
    life: CancellationToken,
    informers: Informers,
}

impl Process {
    fn client(&self, actor: &str, user: UserInfo) -> Client {
        let link = self.admin.of(actor, user, Some(self.life.clone()));
        let source = LaggingSource { world: link.world.clone(), process: self.name };
        Client::new(link.kube(), Arc::new(source), self.informers.clone(), actor)
    }

    fn own_client(&self) -> Client {
        self.client(self.name, UserInfo::new(format!("system:{}", self.name), &[]))
    }
}

async fn keep_running<F>(name: &'static str, admin: Link, start: impl Fn(Process) -> F)
where
    F: Future<Output = anyhow::Result<()>>,
{
    loop {
        let life = CancellationToken::new();
        let informers = Informers::new(life.clone());
        let running = start(Process { name, admin: admin.clone(), life: life.clone(), informers });
        let outcome = life.run_until_cancelled(running).await;
        if !life.is_cancelled() {
            trace::fail(format_args!("{name} stopped: {outcome:?}"));
        }
        tokio::time::sleep(chance::within_millis([500, 10_000]) + Duration::from_millis(10)).await;
        trace::line(name, "starts again");
    }
}

pub fn start_scheduler(admin: &Link) {
    tokio::spawn(keep_running("kube-scheduler", admin.clone(), |process| {
        kube_scheduler::run(kube_scheduler::Config::default(), process.own_client(), process.life)
    }));
}

pub struct Controllers(Families);

impl Controllers {
    pub fn start(admin: &Link, without: Option<String>) -> Controllers {
        let families = Families::default();
        let metrics = families.clone();
        tokio::spawn(keep_running("kube-controller-manager", admin.clone(), move |process| {
            let (client, life) = (process.own_client(), process.life.clone());
            let of_account = move |account: &str| {
                let groups = ["system:serviceaccounts", "system:serviceaccounts:kube-system"];
                process.client(
                    account,
                    UserInfo::new(format!("system:serviceaccount:kube-system:{account}"), &groups),
                )
            };
            let mut config = kube_controller_manager::Config {
                leader_elect: false,
                node_monitor_grace_period: kubelet::GRACE_PERIOD,
                credentials: Some(Credentials(Arc::new(of_account))),
                ..Default::default()
            };
            config.controllers.extend(without.iter().map(|name| format!("-{name}")));
            kube_controller_manager::run_with_metrics(config, client, metrics.clone(), life)
        }));
        Controllers(families)
    }

    /// How many keys each work queue has been given, but for the periodic ones.
    pub fn syncs(&self) -> BTreeMap<String, String> {
        let mut text = String::new();
        self.0.render(&mut text);
        let samples = text
            .lines()
            .filter_map(|line| line.strip_prefix("workqueue_adds_total{name=\"")?.split_once("\"} "));
        let samples = samples.filter(|(queue, _)| !PERIODIC.contains(queue));
        samples.map(|(queue, count)| (queue.to_owned(), count.to_owned())).collect()
    }
}
