//! Carries a plan out, batch by batch: the trials, then the installations, and the way back if either fails.
//!
//! Each machine is asked about itself only during its own batch, and once more after the last trial. The checks of the
//! whole cluster are made for a batch, not for each of its machines.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use terminal::{note, print_line};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use why::words::list;

use crate::fleet::Fleet;
use crate::gate::{self, KnownProblems, Stage};
use crate::plan::{Plan, Step};
use crate::summary;
use crate::undo_trials::{self, Trial};
use crate::waiting::{Setback, for_each, until};

/// How long a process must have run before the next machines restart.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// Gives a fault of the last machines, or of all together, time to show.
const FINAL_WATCH: Duration = Duration::from_secs(20);
/// Longer than a machine waits for dpkg's lock.
const INSTALLATION_LIMIT: Duration = Duration::from_secs(900);

pub struct Rollout<'a, F> {
    fleet: &'a F,
    plan: &'a Plan,
    known: &'a KnownProblems,
    /// The members of the store that answered at the start.
    members: Vec<String>,
    /// The machines on trial, in their batches.
    trials: Vec<Vec<Trial<'a>>>,
    /// The machines whose installation has begun.
    installing: BTreeSet<&'a str>,
}

/// Why the rollout has ended early.
struct Failure<'a> {
    /// The machines that are to blame, if any.
    suspects: Vec<&'a str>,
    error: anyhow::Error,
}

impl<'a> Failure<'a> {
    fn of_cluster(error: anyhow::Error) -> Failure<'a> {
        Failure { suspects: Vec::new(), error }
    }

    /// Fails with all machines that have failed.
    fn unless_all_succeed<T>(outcomes: Vec<(&'a str, Result<T>)>) -> Result<(), Failure<'a>> {
        let outcomes = outcomes.into_iter().map(|(name, outcome)| {
            (name, outcome.map(drop).map_err(|error| Setback::Failed(format!("{error:#}"))))
        });
        Holdup::unless_all_pass(outcomes)
            .map_err(|Holdup { machines, setback }| Failure { suspects: machines, error: setback.into() })
    }

    /// Says which work has failed, and where.
    fn during(self, work: &str) -> Failure<'a> {
        let place =
            if self.suspects.is_empty() { String::new() } else { format!(" on {}", list(&self.suspects)) };
        Failure { error: self.error.context(format!("the {work} has failed{place}")), ..self }
    }
}

/// Why a batch has not passed one round of checks.
struct Holdup<'a> {
    /// Empty if a check of the whole cluster has not passed.
    machines: Vec<&'a str>,
    setback: Setback,
}

impl From<Setback> for Holdup<'_> {
    fn from(setback: Setback) -> Self {
        Holdup { machines: Vec::new(), setback }
    }
}

impl<'a> Holdup<'a> {
    /// Names all machines that have failed, or else all that are pending.
    fn unless_all_pass(
        outcomes: impl IntoIterator<Item = (&'a str, Result<(), Setback>)>,
    ) -> Result<(), Holdup<'a>> {
        let setbacks = outcomes.into_iter().filter_map(|(name, outcome)| Some((name, outcome.err()?)));
        let (failed, pending): (Vec<_>, Vec<_>) =
            setbacks.partition(|(_, setback)| matches!(setback, Setback::Failed(_)));
        let is_final = !failed.is_empty();
        let setbacks = if is_final { failed } else { pending };
        if setbacks.is_empty() {
            return Ok(());
        }

        let machines = setbacks.iter().map(|(name, _)| *name).collect();
        let reason =
            summary::reasons(setbacks.into_iter().map(|(name, setback)| (name, setback.to_string())));
        Err(Holdup { machines, setback: Setback::Pending(reason).final_if(is_final) })
    }
}

/// What one machine has shown at the gate so far.
struct Showing<'a, F: Fleet> {
    name: &'a str,
    /// Made when it is first needed.
    probe: Option<F::Probe>,
    has_started_pod: bool,
    /// The ID of the process that runs, and when it was first seen.
    process: Option<(String, Instant)>,
}

impl<F: Fleet> Showing<'_, F> {
    async fn check_process(&mut self, fleet: &F, stage: Stage) -> Result<(), Setback> {
        let status = fleet.ask(self.name, "status", &[]).await?;
        gate::process(&status, stage)?;

        let invocation = status.get("invocation").unwrap_or_default();
        self.process.take_if(|(known, _)| known != invocation);
        self.process.get_or_insert_with(|| (invocation.to_owned(), Instant::now()));
        Ok(())
    }

    /// Succeeds if a pod has started, and the process has run for long enough.
    async fn check_settled(&mut self, fleet: &F) -> Result<(), Setback> {
        let is_young = self.process.as_ref().is_none_or(|(_, seen)| seen.elapsed() < SETTLING_TIME);
        if !self.has_started_pod {
            let probe = match &mut self.probe {
                Some(probe) => probe,
                missing => missing.insert(fleet.new_probe(self.name)?),
            };
            fleet.check_probe(probe).await?;
            self.has_started_pod = true;
        }

        if is_young { Err(Setback::Pending("the release has only just started".into())) } else { Ok(()) }
    }
}

impl<'a, F: Fleet> Rollout<'a, F> {
    pub async fn new(fleet: &'a F, plan: &'a Plan, known: &'a KnownProblems) -> Result<Rollout<'a, F>> {
        let members = fleet.members().await.context("list the servers")?.into_iter();
        let members =
            members.filter(|member| member.votes && member.answers).map(|member| member.name).collect();
        Ok(Rollout { fleet, plan, known, members, trials: Vec::new(), installing: BTreeSet::new() })
    }

    /// An interrupt ends the trials. Once all have passed, it is safer to finish.
    pub async fn run(mut self, interrupt: &CancellationToken) -> Result<()> {
        let tried = interrupt.run_until_cancelled(self.try_all()).await;
        let outcome = match tried {
            Some(Ok(())) => self.install_all().await,
            Some(failure) => failure,
            None => Err(Failure::of_cluster(anyhow!("the command was interrupted"))),
        };

        match outcome {
            Ok(()) => Ok(()),
            Err(failure) => Err(self.give_up(failure).await),
        }
    }

    async fn try_all(&mut self) -> Result<(), Failure<'a>> {
        // The user may have thought for long about the plan.
        let mut mark = None;
        let is_whole = until(self.fleet.timeout(), async || self.check_store(&mut mark).await).await;
        is_whole.map_err(Failure::of_cluster)?;

        let batches = self.plan.trials();
        for (index, batch) in batches.iter().enumerate() {
            for group in summary::group(batch.iter().map(|step| (step.name(), step.change.to.to_string()))) {
                print_line!("{}: trying {}", list(group.names), group.text);
            }
            self.try_batch(batch).await.map_err(|failure| failure.during("trial"))?;
            print_line!("{}: passed{}", list(names(batch)), self.progress(&batches, index));
        }
        if batches.is_empty() {
            return Ok(());
        }

        print_line!("watching all machines for {} s", FINAL_WATCH.as_secs());
        sleep(FINAL_WATCH).await;
        self.check_all().await.map_err(|failure| failure.during("trial"))
    }

    /// The end of a line about the batch with this index, such as ` (32 of 500)`. A small cluster needs none.
    fn progress(&self, batches: &[Vec<Step<'_>>], index: usize) -> String {
        if self.plan.scale().is_small() {
            return String::new();
        }
        let [done, all] = [&batches[..=index], batches].map(|part| part.iter().map(Vec::len).sum::<usize>());
        format!(" ({done} of {all})")
    }

    async fn try_batch(&mut self, batch: &[Step<'a>]) -> Result<(), Failure<'a>> {
        let (fleet, timeout) = (self.fleet, self.fleet.timeout());
        let trials = batch.iter().map(|step| Trial {
            machine: step.machine,
            from: Some(&step.change.from),
            patience: timeout + step.delay,
        });
        self.trials.push(trials.collect());

        let starts = batch.iter().map(async |step| {
            let patience = (timeout + step.delay).as_secs().to_string();
            let arguments: Vec<_> = [patience].into_iter().chain(step.change.trial_variables()).collect();
            fleet.set_kept(step.name(), true);
            (step.name(), until(timeout, async || fleet.ask(step.name(), "try", &arguments).await).await)
        });
        Failure::unless_all_succeed(for_each(starts).await)?;
        self.pass_gate(&names(batch), Stage::Trial).await
    }

    /// Waits until the right program has run for a while on each machine, the store has caught up and a pod has started
    /// on each machine. On trial, the cluster must also have no new problem.
    async fn pass_gate(&self, batch: &[&'a str], stage: Stage) -> Result<(), Failure<'a>> {
        let fleet = self.fleet;
        let mut showings: Vec<Showing<'a, F>> = batch
            .iter()
            .map(|&name| Showing { name, probe: None, has_started_pod: false, process: None })
            .collect();
        let mut mark = None;

        self.until_passed(batch, async || {
            if stage == Stage::Trial {
                check_kept(fleet, &self.trials[..self.trials.len() - 1])?;
            }
            let processes = showings
                .iter_mut()
                .map(async |showing| (showing.name, showing.check_process(fleet, stage).await));
            Holdup::unless_all_pass(for_each(processes).await)?;

            self.check_store(&mut mark).await?;
            let settled =
                showings.iter_mut().map(async |showing| (showing.name, showing.check_settled(fleet).await));
            Holdup::unless_all_pass(for_each(settled).await)?;

            if stage == Stage::Trial {
                self.check_problems(stage).await?;
            }
            Ok(())
        })
        .await
    }

    /// Repeats a round of checks until it passes. If no machine is to blame for a failure, the whole batch is.
    async fn until_passed(
        &self,
        batch: &[&'a str],
        mut round: impl AsyncFnMut() -> Result<(), Holdup<'a>>,
    ) -> Result<(), Failure<'a>> {
        let mut suspects = Vec::new();
        let passed = until(self.fleet.timeout(), async || {
            let Err(Holdup { machines, setback }) = round().await else { return Ok(()) };
            suspects = machines;
            Err(setback)
        })
        .await;

        let suspects = if suspects.is_empty() { batch.to_vec() } else { suspects };
        passed.map_err(|error| Failure { suspects, error })
    }

    async fn check_store(&self, mark: &mut Option<u64>) -> Result<(), Setback> {
        gate::store(&self.fleet.members().await?, &self.members, mark)
    }

    async fn check_problems(&self, stage: Stage) -> Result<(), Setback> {
        self.known.check(&self.fleet.problems().await, stage)
    }

    /// Waits until the cluster has no new problem, and then until each machine confirms that its trial goes on.
    async fn check_all(&self) -> Result<(), Failure<'a>> {
        let fleet = self.fleet;
        self.until_passed(&[], async || {
            check_kept(fleet, &self.trials)?;
            Ok(self.check_problems(Stage::Trial).await?)
        })
        .await?;

        let mut unconfirmed: Vec<&'a str> = self.trials.iter().flatten().map(Trial::name).collect();
        self.until_passed(&[], async || {
            let checks = unconfirmed.iter().map(async |&name| {
                let status = fleet.ask(name, "status", &[]).await;
                (name, status.and_then(|status| gate::process(&status, Stage::Trial)))
            });
            let outcomes = for_each(checks).await;
            Holdup::unless_all_pass(outcomes).inspect_err(|holdup| unconfirmed.clone_from(&holdup.machines))
        })
        .await
    }

    async fn install_all(&mut self) -> Result<(), Failure<'a>> {
        let batches = self.plan.installations();
        for (index, batch) in batches.iter().enumerate() {
            print_line!("{}: installing", list(names(batch)));
            self.install_batch(batch).await.map_err(|failure| failure.during("installation"))?;
            print_line!("{}: installed{}", list(names(batch)), self.progress(&batches, index));
        }

        if let Err(error) = until(FINAL_WATCH, async || self.check_problems(Stage::Installed).await).await {
            note!("warning: {error:#}");
            note!(
                "A pod that exits while the API is unavailable recovers by itself. Check again with isopod status."
            );
        }
        Ok(())
    }

    /// An installation cannot be stopped, so all of the batch are awaited even if one fails.
    async fn install_batch(&mut self, batch: &[Step<'a>]) -> Result<(), Failure<'a>> {
        let fleet = self.fleet;
        self.installing.extend(names(batch));
        let outcomes =
            for_each(batch.iter().map(async |step| (step.name(), install(fleet, step.name()).await))).await;

        let installed: BTreeSet<&str> =
            outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(name, _)| *name).collect();
        for trials in &mut self.trials {
            trials.retain(|trial| !installed.contains(trial.name()));
        }
        Failure::unless_all_succeed(outcomes)?;

        self.pass_gate(&names(batch), Stage::Installed).await?;
        let checks = batch.iter().map(async |step| (step.name(), check_installed(fleet, step).await));
        Failure::unless_all_succeed(for_each(checks).await)
    }

    /// Ends the remaining trials, the latest first. Returns the error with what has become of the cluster.
    async fn give_up(mut self, Failure { suspects, error }: Failure<'a>) -> anyhow::Error {
        for trial in self.trials.iter_mut().flatten() {
            trial.from.take_if(|_| self.installing.contains(trial.machine.name.as_str()));
        }
        self.trials.reverse();
        let outcomes = undo_trials::run(self.fleet, self.trials).await;

        let mut text = format!("{error:#}");
        let first_suspect = outcomes.iter().find(|(trial, _)| suspects.first() == Some(&trial.name()));
        if let Some((Trial { from: Some(_), .. }, Ok(status))) = first_suspect
            && !text.contains(&gate::log(status))
        {
            text.push_str(&gate::log(status));
        }

        let unconfirmed: Vec<(&str, String)> = outcomes
            .iter()
            .filter_map(|(trial, status)| Some((trial.name(), format!("{:#}", status.as_ref().err()?))))
            .collect();
        let is_confirmed = unconfirmed.is_empty();
        if !is_confirmed {
            let names = list(unconfirmed.iter().map(|(name, _)| name));
            text.push_str(&format!("\n{names} could not be checked: {}", summary::reasons(unconfirmed)));
            text.push_str(
                "\nA machine on trial undoes the upgrade by itself, at the latest when it boots. See isopod status.",
            );
        }

        if !self.installing.is_empty() {
            text.push_str("\nThe machines may run different releases now. Repeat the command to finish.");
        } else if is_confirmed {
            text.push_str("\nNothing was installed, and all machines run the release that they had.");
        } else {
            text.push_str("\nNothing was installed.");
        }
        anyhow!(text)
    }
}

fn names<'a>(batch: &[Step<'a>]) -> Vec<&'a str> {
    batch.iter().map(Step::name).collect()
}

/// Fails if machines that had passed have since reported the end of their trials.
fn check_kept<'a>(fleet: &impl Fleet, passed: &[Vec<Trial<'a>>]) -> Result<(), Holdup<'a>> {
    Holdup::unless_all_pass(passed.iter().flatten().filter_map(|trial| {
        let reason = gate::failure(&fleet.last_status(trial.name())?)?;
        Some((trial.name(), Err(Setback::Failed(reason))))
    }))
}

/// Has a machine install the release, and waits until the installed program runs.
async fn install(fleet: &impl Fleet, name: &str) -> Result<()> {
    let timeout = fleet.timeout();
    until(timeout, async || fleet.ask(name, "install", &[]).await).await?;

    // A machine that answers may take long, but one that has lost power must not hold the others up.
    let mut last_answer = Instant::now();
    let mut has_explained = false;
    until(INSTALLATION_LIMIT, async || {
        let asked = fleet.ask(name, "status", &[]).await;
        let status = asked.map_err(|setback| setback.final_if(last_answer.elapsed() > timeout))?;
        last_answer = Instant::now();

        if status.get("waiting").is_some() && !std::mem::replace(&mut has_explained, true) {
            print_line!("{name}: waiting for another program that has dpkg's lock");
        }
        gate::process(&status, Stage::Installed)
    })
    .await
}

async fn check_installed(fleet: &impl Fleet, step: &Step<'_>) -> Result<()> {
    let found = until(fleet.timeout(), async || fleet.inspect(step.name()).await).await?;
    ensure!(found.get("installed-digest") == Some(&step.change.to.sha256), "another program is installed");
    ensure!(found.get("complete") == Some("yes"), "it is not recorded as complete");
    Ok(())
}
