//! Starts services in order, and waits for them. As under Compose, the command itself holds a service back until its
//! dependencies are met.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use application::check::Check;
use application::{ObjectRef, Workload};
use k8s_openapi::api::core::v1::Pod;

use super::changes::POLL_INTERVAL;
use super::project::Namespace;
use super::state::{self, State};
use crate::file::Dependencies;

/// A container without a health check is ready at once, even if it is about to crash.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// For a probe's result to reach the pod's status.
const REPORTING_TIME: Duration = Duration::from_secs(10);

pub struct Rollout<'a> {
    pub namespace: &'a Namespace,
    pub members: Vec<Member<'a>>,
    /// A rollout only orders the services. This decides whether the project answers in the end.
    pub check: &'a Check,
    /// Prints a line of progress.
    pub report: fn(&str),
}

pub struct Member<'a> {
    pub service: &'a str,
    pub workload: &'a Workload,
    pub dependencies: Dependencies,
    /// How long a container may run without passing its health check.
    pub health_timeout: Duration,
}

/// What a command did to a service.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Created,
    Updated,
    Restarted,
    Started,
    LeftStopped,
    Unchanged,
}

impl Change {
    fn word(self) -> &'static str {
        match self {
            Change::Created | Change::LeftStopped => "created",
            Change::Updated => "updated",
            Change::Restarted => "restarted",
            Change::Started => "started",
            Change::Unchanged => "unchanged",
        }
    }

    fn is_new_container(self) -> bool {
        matches!(self, Change::Created | Change::Updated | Change::Restarted)
    }
}

/// A service that was applied.
struct Progress {
    state: State,
    since: Instant,
    /// When the service was applied, or a release was last seen working while the service was not healthy.
    last_work: Instant,
    restarts: i32,
    change: Change,
}

type Started<'a> = BTreeMap<&'a str, Progress>;

impl Rollout<'_> {
    /// Calls `act` with each member's index, and with whether a dependency demands its restart.
    pub async fn run(&self, act: impl AsyncFn(usize, bool) -> Result<Change>) -> Result<()> {
        let mut watch = self.check.watch();
        let mut started = Started::new();
        loop {
            self.observe(&mut started).await?;
            let count = started.len();
            for (index, member) in self.members.iter().enumerate() {
                if !started.contains_key(member.service) && self.awaited(member, &started).is_none() {
                    let restarts = started.iter().any(|(name, other)| {
                        other.change.is_new_container()
                            && member.dependencies.get(*name).is_some_and(|entry| entry.restart)
                    });
                    let change = act(index, restarts).await?;
                    (self.report)(&format!("{}: {}", member.service, change.word()));
                    started.insert(
                        member.service,
                        Progress {
                            state: State::Starting,
                            since: Instant::now(),
                            last_work: Instant::now(),
                            restarts: 0,
                            change,
                        },
                    );
                }
            }

            let is_settled = started.values().all(|progress| match progress.state {
                State::Starting | State::Running => false,
                State::Ready => {
                    matches!(progress.change, Change::Unchanged | Change::LeftStopped)
                        || progress.since.elapsed() > SETTLING_TIME
                }
                State::Failed | State::Completed => true,
            });
            // A dependency that is ready and still awaited has yet to complete.
            let may_advance =
                self.members.iter().filter(|member| !started.contains_key(member.service)).any(|member| {
                    self.awaited(member, &started)
                        .and_then(|name| started.get(name))
                        .is_some_and(|other| other.state == State::Ready)
                });
            if is_settled && !may_advance {
                return self.conclude(&started).await;
            }
            if let Some(doubt) = watch.unfinished_work() {
                let doubt = format!("{doubt}\nWhat has started keeps running; up continues from here");
                return Err(self.check.undecided(doubt).await);
            }
            if let Some(note) = watch.timeout_note() {
                return self.conclude(&started).await.map_err(|error| anyhow!("{error}\n{note}"));
            }

            if started.len() == count {
                self.check.follow_work(&mut watch, &self.slow_workloads(&started)).await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            // A health check that fails during a migration does not use up the service's time.
            for progress in
                started.values_mut().filter(|own| own.state == State::Running && watch.is_working())
            {
                progress.last_work = Instant::now();
            }
        }
    }

    /// The workloads that have been starting for a while, or running as a Job.
    fn slow_workloads(&self, started: &Started<'_>) -> Vec<ObjectRef> {
        let slow = self.members.iter().filter(|member| {
            started.get(member.service).is_some_and(|progress| {
                let is_pending = matches!(progress.state, State::Starting | State::Running)
                    || progress.state == State::Ready && member.workload.object.kind == "Job";
                is_pending && progress.since.elapsed() > SETTLING_TIME
            })
        });
        slow.map(|member| member.workload.object.clone()).collect()
    }

    /// A dependency whose condition is not met.
    fn awaited<'u>(&self, member: &'u Member<'_>, started: &Started<'_>) -> Option<&'u str> {
        let unmet = member.dependencies.iter().find(|(name, dependency)| match started.get(name.as_str()) {
            Some(other) if other.state == State::Failed => dependency.required != Some(false),
            Some(other) => !other.state.meets(&dependency.condition),
            None => self.members.iter().any(|other| other.service == *name),
        });
        unmet.map(|(name, _)| name.as_str())
    }

    async fn observe(&self, started: &mut Started<'_>) -> Result<()> {
        let workloads = self.namespace.workloads().await?;
        let pods = self.namespace.own::<Pod>().await?;
        for member in &self.members {
            let Some(progress) = started.get_mut(member.service) else { continue };
            let workload = workloads.iter().find(|workload| workload.object == member.workload.object);
            let waited = progress.since.max(progress.last_work).elapsed();
            let is_overdue = waited.saturating_sub(REPORTING_TIME) > member.health_timeout;
            let state = match (
                progress.state,
                workload.map_or(State::Failed, |workload| state::of_workload(workload, &pods)),
            ) {
                (State::Running, State::Running) if is_overdue => State::Failed,
                (State::Failed, State::Running) => State::Failed,
                (_, state) => state,
            };

            // A container can crash and run again between two looks.
            let restarts = state::restarts(member.workload, &pods);
            let has_restarted = std::mem::replace(&mut progress.restarts, restarts) != restarts;
            if state != progress.state || has_restarted && state == State::Ready {
                tracing::debug!(service = member.service, ?state, "the service's state changed");
                progress.state = state;
                progress.since = Instant::now();
            }
        }
        Ok(())
    }

    async fn conclude(&self, started: &Started<'_>) -> Result<()> {
        let mut failed = Vec::new();
        for member in &self.members {
            let reason = match started.get(member.service) {
                Some(progress) if progress.state >= State::Ready => continue,
                Some(_) => {
                    format!("is not ready:\n{}", self.namespace.explain(member.workload).await.trim_end())
                }
                None => format!(
                    "was not started: it waits for {}",
                    self.awaited(member, started).unwrap_or("another")
                ),
            };
            (self.report)(&format!("\n{} {reason}", member.service));
            failed.push(member.service);
        }

        if !failed.is_empty() {
            bail!("not ready: {}. What has started keeps running; up continues from here", failed.join(", "));
        }
        Ok(())
    }
}
