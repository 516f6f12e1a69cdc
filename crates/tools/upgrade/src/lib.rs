//! `isopod upgrade`: brings all machines of a cluster to another release of Isopod.
//!
//! The `survey` reaches each machine through a privileged pod, unpacks its `package` there, and checks it. After the
//! `plan` is approved, the `rollout` has the machines run the new program, while the old one stays installed: servers
//! one by one, and agents in growing `batches`. Each must pass the `gate`. Only then is the release installed, again in
//! batches. After a failure, the `way_back` ends the trials.
//!
//! A machine's part is the script `machine.sh`, which the host's shell runs. It ends a trial by itself when the new
//! program exits or the command falls silent, so going back needs neither the API, the new program nor the command.
//!
//! No progress is stored: a repetition asks the machines what they have. The cluster needs nothing that 0.4.0 lacks.

#![forbid(unsafe_code)]

mod batches;
mod config;
#[cfg(test)]
mod fake;
mod fleet;
mod gate;
mod image;
mod interrupts;
mod lock;
mod machine;
mod package;
mod plan;
mod pods;
mod remote;
mod rollout;
#[cfg(test)]
mod rollout_tests;
mod scale;
#[cfg(test)]
mod script_tests;
mod session;
mod summary;
mod survey;
mod waiting;
mod way_back;

use std::ops::ControlFlow;
use std::time::Duration;

use admin_api::{Call, Request};
use anyhow::{Context, Result, ensure};
use terminal::{Consent, Plan as _, print_line};
use tokio_util::sync::CancellationToken;
use why::words::list;

pub use crate::config::{Arguments, Config};
use crate::gate::KnownProblems;
use crate::package::Package;
use crate::plan::Plan;
use crate::rollout::Rollout;
use crate::session::Session;

/// A machine must hear from the command several times within its timeout, and has to settle.
const TIMEOUT_MIN: Duration = Duration::from_secs(30);
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Upgrades the cluster. Handles SIGINT, SIGTERM and SIGHUP from when it has taken its lock.
pub async fn run(config: &Config, arguments: &Arguments) -> Result<()> {
    ensure!((TIMEOUT_MIN..=TIMEOUT_MAX).contains(&arguments.timeout), "--timeout must be between 30s and 1h");
    let files = arguments.files.clone();
    let packages = erased::spawn_blocking(move || package::open_all(&files)).await??;

    let session = Session::begin(config, arguments.timeout).await?;
    let (interrupt, _listening) = interrupts::listen()?;
    let outcome = Box::pin(upgrade(&session, config, arguments, &packages, &interrupt)).await;
    Box::pin(session.end()).await;

    if let Some(plan) = outcome? {
        let skipped = plan.machines.iter().filter(|machine| machine.is_skipped);
        let skipped: Vec<&str> = skipped.map(|machine| machine.name.as_str()).collect();
        let exception = if skipped.is_empty() { String::new() } else { format!(" but {}", list(skipped)) };
        let version = plan.machines.iter().find_map(|machine| Some(&machine.work()?.to.version));
        print_line!("Done. All machines{exception} run Isopod {}.", version.map_or("", String::as_str));
    }
    Ok(())
}

/// Returns the plan if it was carried out.
async fn upgrade(
    session: &Session,
    config: &Config,
    arguments: &Arguments,
    packages: &[Package],
    interrupt: &CancellationToken,
) -> Result<Option<Plan>> {
    let preparing = async {
        let mut plan = survey::run(session, packages, arguments).await?;
        let known = record_problems(session, &mut plan, &arguments.ignore).await?;
        let unverified = packages.iter().filter(|package| !package.is_verified);
        plan.notes.extend(unverified.map(|package| format!("No SHA256SUMS confirms {}.", package.name())));

        if !approve(arguments.consent, &config.cluster, &plan).await? {
            return Ok(None);
        }
        if !arguments.no_snapshot {
            let failure =
                "nothing was changed, as no snapshot was saved. To do without one, pass --no-snapshot";
            // Otherwise a restore would bring their Jobs back, without the image.
            session.without_helpers(async { save_snapshot(session, &plan).await.context(failure) }).await?;
        }
        anyhow::Ok(Some((plan, known)))
    };

    let prepared = interrupt.run_until_cancelled(preparing).await;
    let Some((plan, known)) = prepared.context("the command was interrupted, and nothing was changed")??
    else {
        return Ok(None);
    };

    Box::pin(Rollout::new(session, &plan, &known).await?.run(interrupt)).await?;
    Ok(Some(plan))
}

async fn record_problems(session: &Session, plan: &mut Plan, ignored: &[String]) -> Result<KnownProblems> {
    if plan.is_empty() || plan.refusal().is_some() {
        return Ok(KnownProblems::default());
    }

    let report = Box::pin(health::report(session.api.kube())).await;
    ensure!(!report.is_outage, "nothing was changed, as the cluster cannot be checked:\n{report}");

    let known = KnownProblems::new(&report.overview, ignored);
    let notes = known.texts.iter().map(|text| format!("This problem does not stop the upgrade: {text}"));
    plan.notes.extend(summary::shorten(notes.collect(), "problem"));
    Ok(known)
}

/// Asks in a thread of its own, so that an interrupt at the question still cleans up.
async fn approve(consent: Consent, cluster: &str, plan: &Plan) -> Result<bool> {
    let (cluster, plan) = (cluster.to_owned(), plan.clone());
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(consent.approve(&cluster, &plan)));
    answer.await?
}

/// Its name has the release that wrote it, as an earlier one may be unable to restore it.
async fn save_snapshot(session: &Session, plan: &Plan) -> Result<()> {
    let name = format!("before-upgrade-from-{}", plan.servers_version().unwrap_or("unknown"));
    let call = Call::start(session.api.kube(), &Request::CreateSnapshot { name }).await?;
    let server = call.server().to_owned();
    let saved = call.finish(|_, _| ControlFlow::Continue(())).await?;

    let path = saved["path"].as_str().context("the server does not name the file")?;
    print_line!("saved a snapshot on {server}: {path}");
    Ok(())
}
