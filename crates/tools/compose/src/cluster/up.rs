//! Applies a plan. As under Compose, the command itself holds a service back until its dependencies are met.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use api::value::Read;
use serde_json::{Value, json};
use terminal::print_line;

use super::namespace::{ACCESSORIES, CLAIM, Namespace, POLL_INTERVAL, WORKLOADS};
use super::state::{self, State, has_condition, revision};
use super::{https, ps, volumes};
use crate::model::{Plan, Site, Unit};
use crate::names::{SERVICE_LABEL, annotation, id, label, name_of, object_name};
use crate::pins;

/// On a Job that still ran when `up` returned. It may be a server, so the next `up` restarts it if it has ended.
const LEFT_RUNNING: &str = "compose.isopod.io/left-running";
/// A container without a health check is ready at once, even if it is about to crash.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// For a probe's result to reach the pod's status.
const REPORTING_TIME: Duration = Duration::from_secs(10);

pub struct Up<'a> {
    pub namespace: &'a Namespace,
    pub plan: &'a Plan,
    pub sites: &'a [Site],
    /// Of all profiles.
    pub all_services: Vec<String>,
    pub copies: volumes::Copies,
    pub timeout: Duration,
}

/// A service that was applied.
struct Progress {
    state: State,
    since: Instant,
    has_changed: bool,
}

type Started<'a> = BTreeMap<&'a str, Progress>;

impl Up<'_> {
    pub async fn run(&self) -> Result<()> {
        let namespace = self.namespace;
        namespace.apply(&self.plan.namespace).await?;
        // A renamed service must have left its volumes and ports before its successor starts.
        self.prune(&WORKLOADS).await?;
        volumes::create(namespace, self.plan, &self.copies, self.timeout).await?;

        for object in &self.plan.network {
            let is_headless = |service: &Value| service.text("spec.clusterIP") == "None";
            let in_the_way =
                namespace.live(object).await?.filter(|live| is_headless(live) != is_headless(object));
            namespace.delete(in_the_way.as_slice()).await?;
            namespace.apply(object).await?;
        }

        let outcome = self.start_services().await;
        self.mark_running_jobs().await?;
        outcome?;
        self.prune(&ACCESSORIES).await?;
        for claim in self.unplanned(&[CLAIM]).await? {
            eprintln!("note: volume {}: it is kept, though none of these services uses it", name_of(&claim));
        }

        let mut is_private = false;
        for site in self.sites {
            is_private |= https::secure(namespace, site).await?;
        }
        print_line!("\n{}", ps::table(&ps::list(namespace).await?));
        if is_private {
            print_line!("\nClients must trust the cluster's own CA: isopod private-ca > isopod-ca.crt");
        }
        Ok(())
    }

    /// The project's objects that belong neither to the plan nor to a service of another profile.
    async fn unplanned(&self, kinds: &[&str]) -> Result<Vec<Value>> {
        let planned: BTreeSet<String> = self.plan.objects().map(id).collect();
        let inactive = self.all_services.iter().filter(|name| !self.is_planned(name));
        let inactive: BTreeSet<String> = inactive.map(|name| object_name(name)).collect();

        let mut objects = self.namespace.list(kinds).await?;
        objects.retain(|object| {
            !planned.contains(&id(object)) && !inactive.contains(label(object, SERVICE_LABEL))
        });
        Ok(objects)
    }

    fn is_planned(&self, service: &str) -> bool {
        self.plan.units.iter().any(|unit| unit.service == service)
    }

    async fn prune(&self, kinds: &[&str]) -> Result<()> {
        let objects = self.unplanned(kinds).await?;
        objects.iter().for_each(|object| print_line!("removing {}", id(object)));
        self.namespace.delete(&objects).await
    }

    async fn mark_running_jobs(&self) -> Result<()> {
        for job in self.namespace.list(&["Job"]).await?.iter().filter(|job| job.int("status.active") > 0) {
            let service = annotation(job.at("spec.template"), SERVICE_LABEL);
            let awaits =
                |unit: &Unit| unit.dependencies[service]["condition"] == "service_completed_successfully";
            if !self.plan.units.iter().any(awaits) {
                self.namespace.patch_metadata(job, json!({"annotations": {LEFT_RUNNING: "true"}})).await?;
                eprintln!(
                    "note: service {service}: restart: the service runs only once. To keep it running, set restart: unless-stopped"
                );
            }
        }
        Ok(())
    }

    async fn start_services(&self) -> Result<()> {
        let begun = Instant::now();
        let mut started = Started::new();
        loop {
            self.observe(&mut started).await?;
            let count = started.len();
            for unit in &self.plan.units {
                if !started.contains_key(&*unit.service) && self.awaited(unit, &started).is_none() {
                    let restarts = started
                        .iter()
                        .any(|(name, other)| other.has_changed && unit.dependencies[*name].flag("restart"));
                    let has_changed = self.apply(unit, restarts).await?;
                    started.insert(
                        &unit.service,
                        Progress { state: State::Starting, since: Instant::now(), has_changed },
                    );
                }
            }

            let is_settled = started.values().all(|progress| match progress.state {
                State::Starting | State::Running => false,
                State::Ready => !progress.has_changed || progress.since.elapsed() > SETTLING_TIME,
                State::Failed | State::Completed => true,
            });
            // A dependency that is ready and still awaited has yet to complete.
            let may_advance =
                self.plan.units.iter().filter(|unit| !started.contains_key(&*unit.service)).any(|unit| {
                    self.awaited(unit, &started)
                        .and_then(|name| started.get(name))
                        .is_some_and(|other| other.state == State::Ready)
                });
            if is_settled && !may_advance || begun.elapsed() > self.timeout {
                return self.conclude(&started).await;
            }
            if started.len() == count {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// A dependency whose condition is not met.
    fn awaited<'u>(&self, unit: &'u Unit, started: &Started<'_>) -> Option<&'u str> {
        let mut dependencies = unit.dependencies.as_object().into_iter().flatten();
        let unmet = dependencies.find(|(name, dependency)| match started.get(name.as_str()) {
            Some(other) if other.state == State::Failed => dependency["required"] != false,
            Some(other) => !other.state.meets(dependency.text("condition")),
            None => self.is_planned(name),
        });
        unmet.map(|(name, _)| name.as_str())
    }

    async fn observe(&self, started: &mut Started<'_>) -> Result<()> {
        let workloads = self.namespace.list(&WORKLOADS).await?;
        let pods = self.namespace.list(&["Pod"]).await?;
        for unit in &self.plan.units {
            let Some(progress) = started.get_mut(&*unit.service) else { continue };
            let workload = workloads.iter().find(|workload| id(workload) == id(&unit.workload));
            let is_overdue = progress.since.elapsed().saturating_sub(REPORTING_TIME) > unit.health_timeout;
            let state = match (
                progress.state,
                workload.map_or(State::Failed, |workload| state::of_workload(workload, &pods)),
            ) {
                (State::Running, State::Running) if is_overdue => State::Failed,
                (State::Failed, State::Running) => State::Failed,
                (_, state) => state,
            };

            if state != progress.state {
                tracing::debug!(service = unit.service, ?state, "the service's state changed");
                progress.state = state;
                progress.since = Instant::now();
            }
        }
        Ok(())
    }

    /// Returns whether the service's containers change.
    async fn apply(&self, unit: &Unit, restarts: bool) -> Result<bool> {
        let namespace = self.namespace;
        let live = namespace.live(&unit.workload).await?;
        let obsolete = live.clone().filter(|live| {
            let has_stopped = has_condition(live, "Failed")
                || has_condition(live, "Complete") && !annotation(live, LEFT_RUNNING).is_empty();
            live.has("metadata.deletionTimestamp")
                || live["kind"] == "Job"
                    && (restarts || has_stopped || revision(live) != revision(&unit.workload))
        });
        namespace.delete(obsolete.as_slice()).await?;

        let mut pods = namespace.list(&["Pod"]).await?;
        for secret in &unit.secrets {
            namespace.apply(secret).await?;
        }

        let mut workload = unit.workload.clone();
        if let Some(job) = live.as_ref().filter(|live| live["kind"] == "Job" && obsolete.is_none()) {
            // It has the same image, perhaps by another name, which cannot be changed.
            pins::set_image(&mut workload["spec"]["template"], pins::image_in(job.at("spec.template")));
        }
        let applied = namespace.apply(&workload).await?;

        // A StatefulSet does not replace a pod that is not ready, and a crashed container may wait minutes to restart.
        pods.retain(|pod| {
            let is_outdated = applied["kind"] == "StatefulSet" && revision(pod) != revision(&applied);
            label(pod, SERVICE_LABEL) == name_of(&applied)
                && (restarts || is_outdated || state::of_pod(pod) == State::Failed)
        });
        namespace.delete(&pods).await?;

        let change = match live {
            None => Some("created"),
            Some(live) if revision(&live) != revision(&applied) => Some("updated"),
            Some(_) if obsolete.is_some() || !pods.is_empty() => Some("restarted"),
            Some(live) => (live["spec"] != applied["spec"]).then_some("updated"),
        };
        print_line!("{}: {}", unit.service, change.unwrap_or("unchanged"));
        Ok(change.is_some())
    }

    async fn conclude(&self, started: &Started<'_>) -> Result<()> {
        let mut failed = Vec::new();
        for unit in &self.plan.units {
            let reason = match started.get(&*unit.service) {
                Some(progress) if progress.state >= State::Ready => continue,
                Some(_) => {
                    format!("is not ready:\n{}", self.namespace.explain(&unit.workload).await.trim_end())
                }
                None => format!(
                    "was not started: it waits for {}",
                    self.awaited(unit, started).unwrap_or("another")
                ),
            };
            print_line!("\n{} {reason}", unit.service);
            failed.push(unit.service.as_str());
        }

        if !failed.is_empty() {
            bail!("not ready: {}. What has started keeps running; up continues from here", failed.join(", "));
        }
        Ok(())
    }
}
