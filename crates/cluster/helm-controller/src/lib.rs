//! The controller that installs the Helm charts that k3s' `HelmChart` and `HelmChartConfig` objects describe. It runs
//! the server's `helm` program.
//!
//! [`guard`] reserves these objects for administrators. [`inputs`] collects what a chart is installed from, [`release`]
//! reads Helm's release records, and [`plan`] decides what a release needs (pure). [`reconcile`] acts through [`helm`],
//! which runs in a temporary [`workspace`]. [`records`] keeps the users of a namespace from steering Helm by forged
//! release records, and [`claims`] keeps an upgrade from deleting PersistentVolumeClaims.
//!
//! Helm runs unprivileged. Until the CRD of `HelmChart` exists, the controller only watches for that CRD.
//!
//! # Invariants
//!
//! - Nothing is installed until the controller has seen that its admission policy reserves HelmCharts for
//!   administrators.
//! - Only a chart's deletion uninstalls a release.
//! - An upgrade deletes a claim only if an annotation names that claim.

mod chart;
mod claims;
mod config;
mod definitions;
mod guard;
mod helm;
mod identity;
mod inputs;
mod other_controller;
mod plan;
mod reconcile;
mod records;
mod release;
mod source;
mod spec;
mod status;
mod workspace;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use client::{Client, RawInformer, Resource, Selection, WorkQueue, run_workers};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

pub use crate::config::Config;
pub use crate::definitions::GROUP;
use crate::definitions::{CHARTS, CONFIGS};
pub use crate::guard::enable;
use crate::reconcile::Reconciler;

/// How many charts are reconciled at once. With one worker, a chart whose hook waits for another chart would block that
/// chart. More workers would cost small servers too much memory.
const WORKERS: usize = 2;
/// How long a chart's sync is delayed after a change, because a chart, its configuration and its Secrets are usually
/// applied together.
const DEBOUNCE: Duration = Duration::from_secs(1);

/// Installs, upgrades and uninstalls the Helm releases that `HelmChart` objects describe, until `shutdown`. While the
/// cluster lacks the CRD of `HelmChart`, only waits for that CRD.
pub async fn run(config: Config, admin: Client, shutdown: CancellationToken) -> Result<()> {
    let definition = Watch::start(
        &admin,
        Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions"),
        Selection::all().with_name(&CHARTS.definition_name()),
    );
    let changed = Arc::new(Notify::new());
    let wake = changed.clone();
    definition.informer.subscribe(move |_| wake.notify_one());

    let follow = async {
        loop {
            while definition.informer.is_empty() {
                changed.notified().await;
            }

            let removed = async {
                while !definition.informer.is_empty() {
                    changed.notified().await;
                }
            };
            tokio::select! {
                () = removed => {}
                outcome = reconcile_charts(&config, &admin, &shutdown) => return outcome,
            }
        }
    };
    shutdown.run_until_cancelled(follow).await.unwrap_or(Ok(()))
}

/// Sets up the CRDs and the admission policy that reserves HelmCharts for administrators, then watches and reconciles
/// charts until `shutdown`. First waits until the cluster has no other Helm controller.
async fn reconcile_charts(config: &Config, admin: &Client, shutdown: &CancellationToken) -> Result<()> {
    other_controller::wait_until_absent(admin).await?;

    if !definitions::are_being_deleted(admin).await? {
        definitions::create(admin).await?;
        // Each sync checks again, and reports a failure on its chart.
        if let Err(error) = guard::enforce(admin).await {
            tracing::warn!(
                "failed to set up the admission policy for HelmCharts, so no HelmChart can be installed: {error:#}"
            );
        }
    }
    workspace::remove_leftovers(config);

    // This selector matches every object. It differs from `Selection::all()` so that the informer is not shared with
    // the garbage collector, whose informer must not be stopped.
    let everything = Selection::all().with_fields("metadata.namespace!=");
    let queue = WorkQueue::<(String, String)>::new();
    let [charts, _configs] = [CHARTS, CONFIGS].map(|kind| {
        let watch = Watch::start(admin, Resource::new(GROUP, "v1", kind.plural), everything.clone());
        let queue = queue.clone();
        watch.informer.subscribe(move |delta| {
            queue.add_after((delta.object().namespace().into(), delta.object().name().into()), DEBOUNCE);
        });
        watch
    });

    let labelled = Selection::all().with_labels(guard::VALUES_LABEL);
    let secrets = Watch::start(admin, Resource::new("", "v1", "secrets"), labelled);
    let known_charts = charts.informer.clone();
    let pending = queue.clone();
    secrets.informer.subscribe(move |delta| {
        for chart in known_charts.list(Some(delta.object().namespace())) {
            pending.add_after((chart.namespace().into(), chart.name().into()), DEBOUNCE);
        }
    });

    let reconciler = Arc::new(Reconciler::new(config.clone(), admin.clone()));
    run_workers(queue, WORKERS, shutdown.clone(), move |(namespace, name)| {
        let reconciler = reconciler.clone();
        async move { reconciler.sync(&namespace, &name).await }
    })
    .instrument(tracing::error_span!("controller", name = %"helm-controller"))
    .await;
    Ok(())
}

/// An informer that stops when it is dropped.
struct Watch {
    client: Client,
    informer: RawInformer,
}

impl Watch {
    fn start(client: &Client, resource: Resource, selection: Selection) -> Watch {
        Watch { client: client.clone(), informer: client.raw_informer(resource, selection) }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.client.informers().stop(self.informer.resource(), self.informer.selection());
    }
}
