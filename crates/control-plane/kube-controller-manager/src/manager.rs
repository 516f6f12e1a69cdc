//! Starts and supervises the controllers.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context as _;
use apimachinery::clock::Clock;
use client::{Client, LeaderElection, LeaderElector};
use component::feature_gates::Component;
use component::{Diagnostics, Supervisor};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::Config;
use crate::context::{Context, Metrics};

const NAME: &str = "kube-controller-manager";

/// Controllers that run only when they are named.
const ON_REQUEST: [&str; 3] =
    ["bootstrap-signer-controller", "token-cleaner-controller", "local-path-provisioner"];

type Start = fn(Context) -> BoxFuture<'static, anyhow::Result<()>>;

macro_rules! controllers {
    ($($name:literal => $run:path),* $(,)?) => {
        &[$(($name, |ctx| $run(ctx).boxed())),*]
    };
}

/// Upstream's controller names. All but those in [`ON_REQUEST`] are on by default.
const CONTROLLERS: &[(&str, Start)] = controllers! {
    "namespace-controller" => crate::namespace::run,
    "serviceaccount-controller" => crate::serviceaccount::run,
    "serviceaccount-token-controller" => crate::serviceaccount_tokens::run,
    "legacy-serviceaccount-token-cleaner-controller" => crate::serviceaccount_token_cleaner::run,
    "root-ca-certificate-publisher-controller" => crate::root_ca::run,
    "replicaset-controller" => crate::replicaset::run_replica_sets,
    "replicationcontroller-controller" => crate::replicaset::run_replication_controllers,
    "deployment-controller" => crate::deployment::run,
    "garbage-collector-controller" => crate::garbagecollector::run,
    "node-lifecycle-controller" => crate::nodelifecycle::run,
    "node-ipam-controller" => crate::nodeipam::run,
    "taint-eviction-controller" => crate::tainteviction::run,
    "pod-garbage-collector-controller" => crate::podgc::run,
    "daemonset-controller" => crate::daemonset::run,
    "statefulset-controller" => crate::statefulset::run,
    "cronjob-controller" => crate::cronjob::run,
    "job-controller" => crate::job::run,
    "ttl-controller" => crate::ttl::run,
    "ttl-after-finished-controller" => crate::ttlafterfinished::run,
    "resourcequota-controller" => crate::resourcequota::run,
    "disruption-controller" => crate::disruption::run,
    "clusterrole-aggregation-controller" => crate::clusterroleaggregation::run,
    "persistentvolumeclaim-protection-controller" => crate::volumeprotection::run_claims,
    "persistentvolume-protection-controller" => crate::volumeprotection::run_volumes,
    "volumeattributesclass-protection-controller" => crate::volumeprotection::run_attributes_classes,
    "podgroup-protection-controller" => crate::podgroupprotection::run,
    "endpointslice-mirroring-controller" => crate::endpointslicemirroring::run,
    "service-cidr-controller" => crate::servicecidrs::run,
    "persistentvolume-binder-controller" => crate::volumebinder::run,
    "ephemeral-volume-controller" => crate::ephemeralvolume::run,
    "horizontal-pod-autoscaler-controller" => crate::podautoscaler::run,
    "persistentvolume-attach-detach-controller" => crate::attachdetach::run,
    "persistentvolume-expander-controller" => crate::attachdetach::run_expander,
    "resourceclaim-controller" => crate::resourceclaim::run,
    "device-taint-eviction-controller" => crate::devicetainteviction::run,
    "local-path-provisioner" => crate::local_path::run,
    "endpoints-controller" => crate::endpoints::run,
    "endpointslice-controller" => crate::endpointslice::run,
    "certificatesigningrequest-signing-controller" => crate::certificates::signing::run,
    "certificatesigningrequest-approving-controller" => crate::certificates::approving::run,
    "certificatesigningrequest-cleaner-controller" => crate::certificates::cleaner::run,
    "podcertificaterequest-cleaner-controller" => crate::certificates::pod_request_cleaner::run,
    "kube-apiserver-serving-clustertrustbundle-publisher-controller" => crate::certificates::trust_bundle_publisher::run,
    "storage-version-migrator-controller" => crate::storageversionmigrator::run,
    "bootstrap-signer-controller" => crate::bootstrap_tokens::run_signer,
    "token-cleaner-controller" => crate::bootstrap_tokens::run_cleaner,
};

/// Runs the controllers until `shutdown`; with leader election, only while holding the lease. Losing the lease is
/// an error, and the caller decides whether to restart.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    run_with_metrics(config, client, metrics::Families::default(), shutdown).await
}

/// As [`run`], for a caller that reads the metrics in `families` itself.
pub async fn run_with_metrics(
    mut config: Config,
    client: Client,
    families: metrics::Families,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    for entry in &config.controllers {
        let name = crate::config::canonical(entry.trim_start_matches('-'));
        if name != "*" && !CONTROLLERS.iter().any(|(known, _)| *known == name) {
            tracing::warn!(name, "ignoring an unknown controller name in --controllers");
        }
    }
    if let (None, Some(path)) = (&config.root_ca, &config.root_ca_file) {
        let pem = tokio::fs::read_to_string(path).await;
        config.root_ca = Some(pem.with_context(|| format!("--root-ca-file {}", path.display()))?);
    }
    // An invalid template fails the start instead of leaving the cluster without a binder.
    crate::volumebinder::Templates::load(&config.volumes)?;
    let (leader_elect, identity) = (config.leader_elect, config.identity.clone());
    let election = config.election.clone();
    let (serving, metrics) = (config.serving.clone(), Arc::new(Metrics::new(families)));
    config.feature_gates.activate(Component::ControllerManager, &metrics.families)?;
    let diagnostics = Diagnostics {
        families: metrics.families.clone(),
        refresh: {
            let metrics = metrics.clone();
            Arc::new(move || metrics.queues.refresh())
        },
        configuration: json!({"kubecontrollermanager.config.k8s.io": {"Generic": {
            "Controllers": config.controllers,
            "LeaderElection": {"LeaderElect": leader_elect, "ResourceName": NAME, "ResourceNamespace": "kube-system"},
        }}}),
        pages: BTreeMap::new(),
    };
    let ctx = Context {
        client: client.clone(),
        account: NAME,
        refusals: client.recorder(NAME, ""),
        config: Arc::new(config),
        clock: Clock::system(),
        shutdown: shutdown.clone(),
        metrics: metrics.clone(),
        subscribers: Arc::default(),
    };
    let reviewer = client.clone();
    let work = async {
        if !leader_elect {
            run_all(ctx, CONTROLLERS).await;
            return Ok(());
        }
        let election = LeaderElection { identity, ..election };
        let lease = format!("{}/{}", election.namespace, election.name);
        metrics.leads.set(&[NAME], 0.0);
        let lead = |leading| {
            metrics.leads.set(&[NAME], 1.0);
            run_all(Context { shutdown: leading, ..ctx }, CONTROLLERS)
        };
        let lost = LeaderElector::new(&client, election).run(shutdown.clone(), lead).await;
        anyhow::ensure!(!lost, "lost the lease {lease}");
        Ok(())
    };
    component::serve_beside("kube-controller-manager", serving, reviewer, diagnostics, shutdown.clone(), work)
        .await
}

/// The service account in kube-system whose role a controller acts under (upstream's bootstrap policy). Most are
/// named as the controller.
fn service_account(controller: &'static str) -> &'static str {
    match controller {
        "serviceaccount-controller" => "service-account-controller",
        "legacy-serviceaccount-token-cleaner-controller" => "legacy-service-account-token-cleaner",
        "root-ca-certificate-publisher-controller" => "root-ca-cert-publisher",
        "replicationcontroller-controller" => "replication-controller",
        "endpoints-controller" => "endpoint-controller",
        "endpointslice-mirroring-controller" => "endpointslicemirroring-controller",
        "garbage-collector-controller" => "generic-garbage-collector",
        "pod-garbage-collector-controller" => "pod-garbage-collector",
        "node-ipam-controller" | "node-lifecycle-controller" | "taint-eviction-controller" => {
            "node-controller"
        }
        "daemonset-controller" => "daemon-set-controller",
        "horizontal-pod-autoscaler-controller" => "horizontal-pod-autoscaler",
        "persistentvolume-binder-controller" => "persistent-volume-binder",
        "persistentvolumeclaim-protection-controller" => "pvc-protection-controller",
        "persistentvolume-protection-controller" => "pv-protection-controller",
        "resourceclaim-controller" => "resource-claim-controller",
        "service-cidr-controller" => "service-cidrs-controller",
        "persistentvolume-attach-detach-controller" => "attachdetach-controller",
        "persistentvolume-expander-controller" => "expand-controller",
        "certificatesigningrequest-signing-controller"
        | "certificatesigningrequest-approving-controller"
        | "certificatesigningrequest-cleaner-controller" => "certificate-controller",
        "podcertificaterequest-cleaner-controller" => "podcertificaterequestcleaner",
        "kube-apiserver-serving-clustertrustbundle-publisher-controller" => {
            "kube-apiserver-serving-clustertrustbundle-publisher"
        }
        "bootstrap-signer-controller" => "bootstrap-signer",
        "token-cleaner-controller" => "token-cleaner",
        same => same,
    }
}

/// Runs the enabled controllers until the context's shutdown, and restarts those that fail.
async fn run_all(ctx: Context, controllers: &'static [(&'static str, Start)]) {
    let mut supervisor = Supervisor::within(&ctx.shutdown);
    for &(name, start) in controllers {
        if !ctx.config.enables(name, !ON_REQUEST.contains(&name)) {
            continue;
        }
        let ctx = match &ctx.config.credentials {
            // It issues service account tokens and has no service account itself.
            Some(_) if name == "serviceaccount-token-controller" => ctx.clone(),
            Some(credentials) => {
                let account = service_account(name);
                Context { client: (credentials.0)(account), account, ..ctx.clone() }
            }
            None => ctx.clone(),
        };
        supervisor.restart_on_failure(name, move |shutdown| {
            run_one(name, start, Context { shutdown, subscribers: Arc::default(), ..ctx.clone() })
        });
    }
    ctx.shutdown.cancelled().await;
    supervisor.stop().await;
}

async fn run_one(name: &'static str, start: Start, ctx: Context) -> anyhow::Result<()> {
    let running = Running::new(name, ctx.clone());
    let span = tracing::error_span!("controller", %name);

    // One that still waits for its informers would not notice the shutdown.
    running.ctx.shutdown.run_until_cancelled(start(ctx).instrument(span)).await.unwrap_or(Ok(()))
}

/// One run of a controller. However it ends, its subscribers end with it; they hold their context, so they never do by
/// themselves.
struct Running {
    name: &'static str,
    ctx: Context,
}

impl Running {
    fn new(name: &'static str, ctx: Context) -> Running {
        ctx.metrics.running.set(&[NAME, name], 1.0);
        Running { name, ctx }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.ctx.subscribers.clear();
        self.ctx.metrics.running.set(&[NAME, self.name], 0.0);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use k8s_openapi::api::core::v1::Node;
    use parking_lot::Mutex;
    use tokio::sync::Notify;

    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn a_controller_that_fails_or_panics_is_restarted_without_its_subscribers() {
        /// Every run's subscriber holds a copy of the context, as those of real controllers do.
        static RUNS: Mutex<Vec<Weak<Context>>> = Mutex::new(Vec::new());
        static RECOVERED: Notify = Notify::const_new();

        async fn flaky(ctx: Context) -> anyhow::Result<()> {
            let held = Arc::new(ctx.clone());
            RUNS.lock().push(Arc::downgrade(&held));
            ctx.subscribe(&ctx.client.informer::<Node>(), move |_| held.shutdown.cancel());
            let run = RUNS.lock().len();
            anyhow::ensure!(run > 1, "an error");
            assert!(run > 2, "a panic");
            RECOVERED.notify_one();
            std::future::pending().await
        }

        const FLAKY: &[(&str, Start)] = controllers! { "flaky" => flaky };
        let (api, leading) = (FakeApi::with(vec![]).await, CancellationToken::new());
        let running = tokio::spawn(run_all(Context { shutdown: leading.clone(), ..api.ctx.clone() }, FLAKY));
        tokio::time::timeout(std::time::Duration::from_secs(60), RECOVERED.notified()).await.unwrap();
        let subscribed = || RUNS.lock().iter().map(Weak::strong_count).collect::<Vec<_>>();
        assert_eq!(subscribed(), [0, 0, 1]);
        leading.cancel();
        running.await.unwrap();
        assert_eq!(subscribed(), [0, 0, 0]);
    }

    #[tokio::test]
    async fn informers_keep_no_controller_that_has_stopped() {
        let api = FakeApi::with(vec![("nodes", json!({"metadata": {"name": "n"}}))]).await;
        let config = Arc::new(Config {
            controllers: vec!["node-lifecycle-controller".to_owned()],
            ..Config::default()
        });
        let leading = CancellationToken::new();
        let running = tokio::spawn(run_all(
            Context { config: config.clone(), shutdown: leading.clone(), ..api.ctx.clone() },
            CONTROLLERS,
        ));
        assert!(api.event().await.starts_with("Normal RegisteredNode"));
        leading.cancel();
        running.await.unwrap();
        let released = async {
            while Arc::strong_count(&config) > 1 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), released).await.unwrap();
    }

    #[tokio::test]
    async fn the_debug_log_explains_a_stalled_rollout() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // For the whole process, because a subscriber of one thread misses what other tests have logged first.
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(file.reopen().unwrap()));
        subscriber.with_ansi(false).with_max_level(tracing::Level::DEBUG).init();

        let template = |version: &str| json!({"spec": {"containers": [{"name": version, "env": [{"name": "A", "value": "hunter2"}]}]}});
        let deployment = json!({"metadata": {"namespace": "n", "name": "shop", "uid": "d"},
            "spec": {"replicas": 2, "selector": {"matchLabels": {"a": "b"}}, "template": template("new")}});
        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "shop", "uid": "d",
            "controller": true});
        let set = |name: &str, replicas: i32, available: i32| {
            json!({"metadata": {"namespace": "n", "name": name, "uid": name, "labels": {"a": "b"},
                    "ownerReferences": [owner]},
                "spec": {"replicas": replicas, "selector": {}, "template": template(name)},
                "status": {"replicas": replicas, "availableReplicas": available}})
        };
        let objects = vec![
            ("deployments", deployment),
            ("replicasets", set("old", 2, 2)),
            ("replicasets", set("new", 1, 0)),
        ];
        let api = FakeApi::with(objects).await;

        let &(name, start) = CONTROLLERS.iter().find(|(name, _)| *name == "deployment-controller").unwrap();
        tokio::spawn(run_one(name, start, api.ctx.clone()));
        // The counts are the last write of a reconciliation.
        while api.request().await.accept().await["status"]["updatedReplicas"].is_null() {}

        let log = String::from_utf8_lossy(&std::fs::read(file.path()).unwrap()).into_owned();
        let span = r#"controller{name=deployment-controller}:reconcile{object="n/shop"}"#;
        let log = log.lines().filter(|line| line.contains(span)).collect::<Vec<_>>().join("\n");
        for expected in [
            "maxSurge allows no more new pods, and maxUnavailable allows no fewer old pods",
            "new_replicas=1 new_available=0 old_replicas=2 old_available=2 max_surge=1 max_unavailable=0",
            r#"method=PUT path="/apis/apps/v1/namespaces/n/replicasets/new" status=201"#,
            "the rollout is not complete",
        ] {
            assert!(log.contains(expected), "{expected} is missing from:\n{log}");
        }
        assert!(!log.contains("hunter2"), "{log}");
    }
}
