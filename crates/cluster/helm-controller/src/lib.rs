//! Installs the charts that k3s' `HelmChart` and `HelmChartConfig` objects describe, with the server's `helm` program.
//!
//! [`guard`] reserves these objects for administrators. [`inputs`] collects what a chart is installed from, [`release`]
//! reads Helm's records, and [`plan`] decides (pure). [`reconcile`] acts through [`helm`], which runs in a [`workspace`].
//! [`records`] keeps the users of a namespace from steering Helm, and [`claims`] keeps an upgrade from deleting data.
//!
//! Helm runs unprivileged. Until the kind exists, the controller is one watch.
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

/// A chart whose hook waits for another chart must not block that chart. More workers would cost small servers too much memory.
const WORKERS: usize = 2;
/// A chart, its configuration and its Secrets are usually applied together.
const DEBOUNCE: Duration = Duration::from_secs(1);

/// Reconciles charts until `shutdown`. While the cluster lacks the kind `HelmChart`, it only waits for that definition.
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

    // Selects everything, but does not share the garbage collector's informer, which must not be stopped.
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
