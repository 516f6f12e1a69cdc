//! `isopod upgrade`: upgrades all machines of a cluster to another release of Isopod.
//!
//! The `survey` reaches each machine through a privileged pod, unpacks the machine's `package` there, and checks it.
//! After the `plan` is approved, the `rollout` starts a *trial* on each machine: the machine runs the new program,
//! while the old program stays installed. Servers start one by one, and agents in growing `batches`. Each machine must
//! pass the checks of the `gate`. Only then is the release installed, again in batches. After a failure, `undo_trials`
//! undoes the trials.
//!
//! A machine's part is the script `machine.sh`, which the host's shell runs. The script ends a trial by itself when the
//! new program exits or the command falls silent. So undoing a trial needs neither the API, the new program nor the
//! command.
//!
//! No progress is stored: a repeated command asks the machines what they have. The command needs nothing of the cluster
//! that the last release lacks.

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
mod undo_trials;
mod waiting;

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

/// The shortest `--timeout` that is accepted. Within the timeout, a machine must hear from the command several times,
/// and has to settle.
const TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// The longest `--timeout` that is accepted.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Upgrades the cluster. Once it has taken the upgrade lock, it handles SIGINT, SIGTERM and SIGHUP itself.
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

/// Checks the machines, asks for approval, saves a snapshot and rolls the release out. Returns the plan that was
/// carried out; `None` if the plan was not approved or there was nothing to do.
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
            // Keep the helper pods' Jobs out of the snapshot. A restore would recreate them without their image.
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

/// Returns the problems that the cluster has before the upgrade, and adds them to the plan's notes. These problems do
/// not stop the upgrade. `ignored` has the values of `--ignore`. Checks nothing if the plan is empty or refused, and
/// fails if the cluster cannot be checked.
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

/// Asks the user to approve `plan`, and returns whether to go ahead. Asks on a separate thread, so that an interrupt at
/// the question still cleans up.
async fn approve(consent: Consent, cluster: &str, plan: &Plan) -> Result<bool> {
    let (cluster, plan) = (cluster.to_owned(), plan.clone());
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(consent.approve(&cluster, &plan)));
    answer.await?
}

/// Has a server save a snapshot before the upgrade. The snapshot's name includes the installed release, because an
/// older release may be unable to restore it.
async fn save_snapshot(session: &Session, plan: &Plan) -> Result<()> {
    let name = format!("before-upgrade-from-{}", plan.servers_version().unwrap_or("unknown"));
    let call = Call::start(session.api.kube(), &Request::CreateSnapshot { name }).await?;
    let server = call.server().to_owned();
    let saved = call.finish(|_, _| ControlFlow::Continue(())).await?;

    let path = saved["path"].as_str().context("the server does not name the file")?;
    print_line!("saved a snapshot on {server}: {path}");
    Ok(())
}
