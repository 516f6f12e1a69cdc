//! Carries a plan out: the trials, then the installations, and the way back if either fails.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use erased::Sort;
use terminal::{note, print_line};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::gate::{self, KnownProblems, Stage};
use crate::plan::{Change, Machine, Plan, Release};
use crate::remote::{Answer, Remote};
use crate::session::Session;
use crate::waiting::{Setback, until};

/// How long a process must have run before the next machine restarts.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// Gives a fault of the last machine, or of all together, time to show.
const FINAL_WATCH: Duration = Duration::from_secs(20);
/// Longer than a machine waits for dpkg's lock.
const INSTALLATION_LIMIT: Duration = Duration::from_secs(900);

/// A machine on trial.
struct Trial<'a> {
    remote: Arc<Remote>,
    from: &'a Release,
    /// It goes back by itself when it has not heard from the command for so long.
    patience: Duration,
}

pub struct Rollout<'a> {
    session: &'a Session,
    plan: &'a Plan,
    known: &'a KnownProblems,
    /// The members of the store that answered at the start.
    members: Vec<String>,
    trials: Vec<Trial<'a>>,
    /// The machine whose trial has failed.
    suspect: Option<String>,
    /// The machines whose installation has begun.
    installing: Vec<&'a str>,
}

impl<'a> Rollout<'a> {
    pub async fn new(session: &'a Session, plan: &'a Plan, known: &'a KnownProblems) -> Result<Rollout<'a>> {
        let members = session.members().await.context("list the servers")?.into_iter();
        let members =
            members.filter(|member| member.votes && member.answers).map(|member| member.name).collect();
        Ok(Rollout {
            session,
            plan,
            known,
            members,
            trials: Vec::new(),
            suspect: None,
            installing: Vec::new(),
        })
    }

    /// An interrupt ends the trials. Once all have passed, it is safer to finish.
    pub async fn run(mut self, interrupt: &CancellationToken) -> Result<()> {
        let tried = interrupt.run_until_cancelled(self.try_all()).await;
        let outcome = match tried.unwrap_or_else(|| Err(anyhow!("the command was interrupted"))) {
            Ok(()) => self.install_all().await,
            failure => failure,
        };

        match outcome {
            Ok(()) => Ok(()),
            Err(error) => Err(self.give_up(error).await),
        }
    }

    async fn try_all(&mut self) -> Result<()> {
        // The user may have thought for long about the plan.
        let mut mark = None;
        let is_whole = async || gate::store(&self.session.members().await?, &self.members, &mut mark);
        until(self.session.timeout, is_whole).await?;

        for (machine, change, delay) in self.plan.trials() {
            print_line!("{}: trying {}", machine.name, change.to);
            let tried = self.try_one(machine, change, self.session.timeout + delay).await;
            if let Err(error) = tried {
                let ended = self.ended_trial(&machine.name).map(|(name, _)| name.to_owned());
                let suspect = self.suspect.insert(ended.unwrap_or_else(|| machine.name.clone()));
                return Err(error.context(format!("the trial has failed on {suspect}")));
            }
            print_line!("{}: passed", machine.name);
        }
        if self.trials.is_empty() {
            return Ok(());
        }

        print_line!("watching all machines for {} s", FINAL_WATCH.as_secs());
        sleep(FINAL_WATCH).await;
        until(self.session.timeout, async || self.check_all().await).await.context("the trial has failed")
    }

    async fn try_one(&mut self, machine: &Machine, change: &'a Change, patience: Duration) -> Result<()> {
        let remote = self.session.remote(&machine.name)?;
        *remote.last_status.lock() = None;
        self.trials.push(Trial { remote: remote.clone(), from: &change.from, patience });

        let arguments =
            Vec::from_iter([patience.as_secs().to_string()].into_iter().chain(change.trial_variables()));
        until(self.session.timeout, async || remote.ask("try", &arguments).await).await?;
        self.pass_gate(&remote, Stage::Trial).await
    }

    /// Waits until the right program has run for a while, the store has caught up and a pod has started. On trial,
    /// the cluster must also have no new problem.
    async fn pass_gate(&self, remote: &Remote, stage: Stage) -> Result<()> {
        let probe = self.session.new_probe(&remote.place);
        let mut has_started_pod = false;
        let mut mark = None;
        let mut process: Option<(String, Instant)> = None;

        until(self.session.timeout, async || {
            if stage == Stage::Trial
                && let Some((_, reason)) = self.ended_trial(remote.name())
            {
                return Err(Setback::Failed(reason));
            }
            let status = remote.ask("status", &[]).await?;
            gate::process(&status, stage)?;

            let invocation = status.get("invocation").unwrap_or_default();
            process.take_if(|(known, _)| known != invocation);
            let age = process.get_or_insert_with(|| (invocation.to_owned(), Instant::now())).1.elapsed();

            gate::store(&self.session.members().await?, &self.members, &mut mark)?;
            if !has_started_pod {
                self.session.check_probe(&probe).await?;
                has_started_pod = true;
            }
            if age < SETTLING_TIME {
                return Err(Setback::Pending("the release has only just started".into()));
            }
            if stage == Stage::Trial { self.check_problems(stage).await } else { Ok(()) }
        })
        .await
    }

    /// A machine that had passed before `current`, and has since reported the end of its trial, with the reason.
    fn ended_trial(&self, current: &str) -> Option<(&str, String)> {
        let mut earlier =
            self.trials.iter().map(|trial| &trial.remote).filter(|remote| remote.name() != current);
        earlier.find_map(|remote| Some((remote.name(), gate::failure(remote.last_status.lock().as_ref()?)?)))
    }

    async fn check_problems(&self, stage: Stage) -> Result<(), Setback> {
        self.known.check(&health::report(self.session.api.kube()).await.overview, stage)
    }

    async fn check_all(&self) -> Result<(), Setback> {
        for Trial { remote, .. } in &self.trials {
            let checked =
                remote.ask("status", &[]).await.and_then(|status| gate::process(&status, Stage::Trial));
            checked.map_err(|setback| match setback {
                Setback::Pending(reason) => Setback::Pending(format!("on {}, {reason}", remote.name())),
                Setback::Failed(reason) => Setback::Failed(format!("on {}, {reason}", remote.name())),
            })?;
        }
        self.check_problems(Stage::Trial).await
    }

    async fn install_all(&mut self) -> Result<()> {
        for machine in &self.plan.machines {
            let Some(change) = machine.work() else { continue };
            print_line!("{}: installing", machine.name);

            let installed = self.install_one(machine, change).await;
            installed.with_context(|| format!("the installation has failed on {}", machine.name))?;
            print_line!("{}: installed", machine.name);
        }

        if let Err(error) = until(FINAL_WATCH, async || self.check_problems(Stage::Installed).await).await {
            note!("warning: {error:#}");
            note!(
                "A pod that exits while the API is unavailable recovers by itself. Check again with isopod status."
            );
        }
        Ok(())
    }

    async fn install_one(&mut self, machine: &'a Machine, change: &Change) -> Result<()> {
        let remote = self.session.remote(&machine.name)?;
        let timeout = self.session.timeout;
        self.installing.push(&machine.name);
        until(timeout, async || remote.ask("install", &[]).await).await?;

        // A machine that answers may take long, but one that has lost power must not hold the others up.
        let mut last_answer = Instant::now();
        let mut has_explained = false;
        until(INSTALLATION_LIMIT, async || {
            let asked = remote.ask("status", &[]).await;
            let status = asked.map_err(|setback| setback.final_if(last_answer.elapsed() > timeout))?;
            last_answer = Instant::now();

            if status.get("waiting").is_some() && !std::mem::replace(&mut has_explained, true) {
                print_line!("{}: waiting for another program that has dpkg's lock", machine.name);
            }
            gate::process(&status, Stage::Installed)
        })
        .await?;
        self.trials.retain(|trial| trial.remote.name() != machine.name);
        self.pass_gate(&remote, Stage::Installed).await?;

        let found = until(timeout, async || remote.run("inspect", &[], None).await).await?;
        ensure!(found.get("installed-digest") == Some(&change.to.sha256), "another program is installed");
        ensure!(found.get("complete") == Some("yes"), "it is not recorded as complete");
        Ok(())
    }

    /// Ends the remaining trials. Returns the error with what has become of the cluster.
    async fn give_up(&self, error: anyhow::Error) -> anyhow::Error {
        let mut text = format!("{error:#}");
        let mut unconfirmed = Vec::new();

        for Trial { remote, from, patience } in self.order_of_return().await {
            let name = remote.name();
            let is_installing = self.installing.contains(&name);
            if !is_installing {
                print_line!("{name}: going back");
            }

            match take_back(self.session, name, *patience).await {
                Ok(_) if is_installing => {}
                Ok(status) => {
                    print_line!("{name}: back on {from}");
                    let log = gate::log(&status);
                    if self.suspect.as_deref() == Some(name) && !text.contains(&log) {
                        text.push_str(&log);
                    }
                }
                Err(error) => {
                    unconfirmed.push(format!("\n{name} could not be checked: {error:#}"));
                    // Without the API, the other machines have not heard from the command either.
                    if self.session.members().await.is_err() {
                        break;
                    }
                }
            }
        }

        text.extend(unconfirmed.iter().map(String::as_str));
        if !unconfirmed.is_empty() {
            text.push_str(
                "\nA machine on trial goes back by itself, at the latest when it boots. See isopod status.",
            );
        }
        if !self.installing.is_empty() {
            text.push_str("\nThe machines may run different releases now. Repeat the command to finish.");
        } else if unconfirmed.is_empty() {
            text.push_str("\nNothing was installed, and all machines run the release that they had.");
        } else {
            text.push_str("\nNothing was installed.");
        }
        anyhow!(text)
    }

    /// The latest trial comes first, but for servers that are down: another restart would cost the quorum.
    async fn order_of_return(&self) -> Vec<&Trial<'a>> {
        let members = self.session.members().await.unwrap_or_default();
        let is_down = |name: &str| members.iter().any(|member| member.name == name && !member.answers);

        let mut trials = Vec::from_iter(self.trials.iter().rev());
        trials.order_by_key(|trial| !is_down(trial.remote.name()));
        trials
    }
}

/// Ends a machine's trial, and waits until the installed release runs and its store has caught up. A machine that cannot
/// be reached goes back by itself within `patience`. Returns the machine's status.
pub async fn take_back(session: &Session, name: &str, patience: Duration) -> Result<Answer> {
    let remote = session.remote(name)?;
    remote.is_kept.store(false, Ordering::Relaxed);

    let mut mark = None;
    let status = until(patience + session.timeout, async || {
        remote.ask("back", &[]).await?;
        let status = remote.ask("status", &[]).await?;
        gate::process(&status, Stage::Back)?;

        let members = session.members().await?;
        let own =
            Vec::from_iter(members.iter().map(|member| member.name.clone()).filter(|member| member == name));
        gate::store(&members, &own, &mut mark)?;
        Ok(status)
    })
    .await?;

    remote.is_kept.store(true, Ordering::Relaxed);
    Ok(status)
}
