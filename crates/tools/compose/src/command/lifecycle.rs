//! The commands that act on services as the last `up` left them. The file only selects and orders them.

use anyhow::{Context, Result, ensure};
use application::Workload;
use application::check::{Check, DEFAULT_TIMEOUT, Promise};
use client::JsonApi;
use nix::sys::signal::Signal;
use terminal::{Consent, print_line};

use super::{Patience, open};
use crate::cluster::project::Namespace;
use crate::cluster::rollout::{Change, Member, Rollout};
use crate::cluster::{down, exec, files, power, state};
use crate::file::{Dependencies, Dependency, Project};
use crate::machine::Machine;
use crate::names::{CONDITIONS, DEPENDS_ON, SERVICE_LABEL};
use crate::object::{Meta, service_of};
use crate::selection::{self, Services};
use crate::source::Source;

#[derive(Debug, clap::Args)]
pub struct Stop {
    /// How long a container gets to stop before it is killed [default: its stop_grace_period]
    #[arg(long, short, value_name = "SECONDS")]
    timeout: Option<u32>,
    /// The services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct Start {
    #[command(flatten)]
    patience: Patience,
    /// The services, with their dependencies [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct Restart {
    /// Do not restart the services that depend on these with restart: true
    #[arg(long)]
    no_deps: bool,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    stop: Stop,
}

#[derive(Debug, clap::Args)]
pub struct Kill {
    /// The signal. After SIGKILL, the services stay stopped
    #[arg(long, short, default_value = "SIGKILL", value_parser = signal)]
    signal: Signal,
    /// The services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct Down {
    /// Also delete the volumes, except external ones, and forget the sites, the settings and what you have added
    #[arg(long, short)]
    volumes: bool,
    /// Also remove the services that the file does not name
    #[arg(long)]
    remove_orphans: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    stop: Stop,
}

#[derive(Debug, clap::Args)]
pub struct Remove {
    /// The same as --yes
    #[arg(long, short)]
    force: bool,
    /// Also stop and remove services that run
    #[arg(long, short)]
    stop: bool,
    /// Also delete the services' anonymous volumes
    #[arg(long, short)]
    volumes: bool,
    #[command(flatten)]
    consent: Consent,
    /// The services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

fn signal(name: &str) -> Result<Signal> {
    crate::model::parse_signal(name).context("there is no such signal")
}

/// A project that exists in the cluster.
struct Deployed {
    namespace: Namespace,
    /// The file, or what the workloads show of it.
    project: Project,
    workloads: Vec<Workload>,
}

impl Deployed {
    async fn find(machine: &impl Machine, source: &Source, names: &[String]) -> Result<Deployed> {
        let (name, file) = source.name_and_file(|source| source.project_with(names))?;
        let namespace = open(machine, &name).await?;
        let mut workloads = namespace.workloads().await?;
        workloads.retain(|workload| !workload.is_one_off());

        let project = file.map_or_else(|| outline(&workloads), Ok)?;
        Ok(Deployed { namespace, project, workloads })
    }

    fn workloads_of(&self, chosen: &Services) -> Vec<Workload> {
        self.workloads.iter().filter(|workload| chosen.contains(service_of(workload))).cloned().collect()
    }

    /// Calls `act` for each workload once its dependencies are met, and waits until the project answers. Returns false if
    /// the project has a fault that fails no command.
    async fn roll_out(
        &self,
        names: &[String],
        chosen: &Services,
        patience: &Patience,
        act: impl AsyncFn(&Workload) -> Result<Change>,
    ) -> Result<bool> {
        let workloads = self.workloads_of(chosen);
        for name in chosen.iter().filter(|name| workloads.is_empty() || names.contains(name)) {
            let exists = workloads.iter().any(|workload| service_of(workload) == name);
            ensure!(exists, "the service {name} has no container. Create it with isopod compose up");
        }
        ensure!(!workloads.is_empty(), "the project has no container. Start it with isopod compose up");

        let timeout = patience.wait_timeout.unwrap_or(DEFAULT_TIMEOUT);
        let members = workloads.iter().map(|workload| {
            let service = service_of(workload);
            let dependencies = self.project.services[service].depends_on.clone();
            Member { service, workload, dependencies, health_timeout: timeout }
        });
        let work = async |check: &Check| {
            if names.is_empty() {
                check.require(&self.namespace.name, &self.namespace.name);
            }

            let report: fn(&str) = |line| print_line!("{line}");
            let rollout = Rollout { namespace: &self.namespace, members: members.collect(), check, report };
            rollout.run(async |index, _| act(&workloads[index]).await).await
        };
        Ok(self.namespace.change_checked(Promise::Answers, patience.wait_timeout, work).await?.all_answer)
    }
}

/// The services and their order, for a project that was chosen by its name alone.
fn outline(workloads: &[Workload]) -> Result<Project> {
    let mut project = Project::default();
    for workload in workloads {
        let mut recorded: Dependencies = match workload.annotation(CONDITIONS) {
            // The workloads of releases before 0.4 have only the names of their dependencies.
            "" => Dependencies::new(),
            text => {
                serde_json::from_str(text).context(format!("{}: annotation {CONDITIONS}", workload.id()))?
            }
        };

        let service = project.services.entry(service_of(workload).into()).or_default();
        let is_needed =
            |other: &&Workload| workload.annotation(DEPENDS_ON).split(',').any(|name| name == other.name());
        for other in workloads.iter().filter(is_needed).map(service_of) {
            let assumed = Dependency { condition: "service_healthy".into(), ..Dependency::default() };
            service.depends_on.insert(other.into(), recorded.remove(other).unwrap_or(assumed));
        }
    }
    Ok(project)
}

impl Stop {
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        let deployed = Deployed::find(machine, source, &self.services).await?;
        let chosen = selection::named(&deployed.project, &self.services)?;

        let work = async |_: &Check| {
            for wave in power::in_stopping_order(deployed.workloads_of(&chosen)) {
                power::stop(&deployed.namespace, &wave, self.timeout).await?;
                wave.iter().for_each(|workload| print_line!("{}: stopped", service_of(workload)));
            }
            Ok(())
        };
        deployed.namespace.change(Promise::Warns, None, work).await
    }
}

impl Start {
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        let deployed = Deployed::find(machine, source, &self.services).await?;
        let named = selection::named(&deployed.project, &self.services)?;
        let chosen = selection::with_dependencies(&deployed.project, named);

        let start = async |workload: &Workload| {
            let starts = power::would_start(&deployed.namespace, workload).await?;
            files::refresh(&deployed.namespace, &deployed.project, service_of(workload), starts).await?;
            power::start(&deployed.namespace, workload).await
        };
        deployed.roll_out(&self.services, &chosen, &self.patience, start).await.map(drop)
    }
}

impl Restart {
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        let Stop { timeout, services } = &self.stop;
        let deployed = Deployed::find(machine, source, services).await?;
        let named = selection::named(&deployed.project, services)?;
        let chosen =
            selection::with_dependents(&deployed.project, named, |entry| entry.restart && !self.no_deps);

        let restart = async |workload: &Workload| {
            files::refresh(&deployed.namespace, &deployed.project, service_of(workload), true).await?;
            power::restart(&deployed.namespace, workload, *timeout).await
        };
        deployed.roll_out(services, &chosen, &self.patience, restart).await.map(drop)
    }
}

/// Restarts the planned workloads of a project, as `isopod compose -p NAME restart` does away from the project's files.
/// It reads no file, and runs no command in a pod. Returns false if the project has a fault that fails no command.
pub async fn restart(api: &JsonApi, plan: &application::restart::Restart) -> Result<bool> {
    let name = plan.application.namespace.clone();
    let namespace = Namespace { api: api.clone(), project: name.clone(), name, may_probe: false };
    let deployed =
        Deployed { namespace, project: outline(&plan.workloads)?, workloads: plan.workloads.clone() };
    let chosen = selection::named(&deployed.project, &[])?;

    let restart = async |workload: &Workload| power::restart(&deployed.namespace, workload, None).await;
    deployed.roll_out(&[], &chosen, &Patience { wait_timeout: None }, restart).await
}

impl Kill {
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        // The kubelet would restart a container that was merely killed.
        if self.signal == Signal::SIGKILL {
            return Stop { timeout: Some(0), services: self.services.clone() }.run(machine, source).await;
        }

        let deployed = Deployed::find(machine, source, &self.services).await?;
        let chosen = selection::named(&deployed.project, &self.services)?;
        let mut pods = deployed.namespace.pods().await?;
        pods.retain(|pod| chosen.contains(pod.annotation(SERVICE_LABEL)) && state::is_running(pod));
        ensure!(!pods.is_empty(), "none of these services is running");

        for pod in &pods {
            let container =
                exec::local_container(machine, pod, "signals", "Or use exec SERVICE kill").await?;
            container.signal(self.signal)?;
            print_line!("{}: sent {}", pod.annotation(SERVICE_LABEL), self.signal);
        }
        Ok(())
    }
}

/// The project, and all that its file names of it.
async fn whole_scope(machine: &impl Machine, source: &Source) -> Result<(Namespace, down::Scope)> {
    let (name, file) = source.name_and_file(Source::whole_project)?;
    Ok((Namespace::connect(machine, &name).await?, down::Scope { file, ..down::Scope::default() }))
}

async fn project_of(namespace: &Namespace, scope: &down::Scope) -> Result<Project> {
    match &scope.file {
        Some(file) => Ok(file.clone()),
        None => outline(&namespace.workloads().await?),
    }
}

async fn remove(
    machine: &impl Machine,
    namespace: &Namespace,
    scope: &down::Scope,
    consent: Consent,
) -> Result<()> {
    let work = async |_: &Check| down::run(namespace, scope, &machine.cluster_name(), consent).await;
    namespace.change(Promise::Warns, None, work).await
}

impl Down {
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        let (namespace, mut scope) = whole_scope(machine, source).await?;
        scope.with_orphans = self.remove_orphans;
        scope.with_volumes = self.volumes;
        scope.grace_seconds = self.stop.timeout;

        if let Some(file) = scope.file.as_ref().filter(|_| self.remove_orphans || self.volumes) {
            scope.unread = source.all_services(file)?;
            scope.unread.retain(|service| !file.services.contains_key(service));
        }

        if !self.stop.services.is_empty() {
            let project = project_of(&namespace, &scope).await?;
            scope.only = selection::named(&project, &self.stop.services)?;
        }
        remove(machine, &namespace, &scope, self.consent).await
    }
}

impl Remove {
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        let (namespace, mut scope) = whole_scope(machine, source).await?;
        scope.only = selection::named(&project_of(&namespace, &scope).await?, &self.services)?;
        scope.spares_running = !self.stop;
        scope.with_volumes = self.volumes;
        scope.spares_named_volumes = true;

        let consent = Consent { yes: self.consent.yes || self.force, ..self.consent };
        remove(machine, &namespace, &scope, consent).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing;

    #[test]
    fn without_the_file_a_service_waits_for_its_migration_but_not_for_the_end_of_other_jobs() {
        let depends_on = json!({"db_migrate": {"condition": "service_completed_successfully"},
            "db": {"condition": "service_started"}});
        let project = json!({"name": "shop", "services": {"db_migrate": {"image": "a"},
            "db": {"image": "a", "restart": "no"}, "web": {"image": "a", "depends_on": depends_on}}});
        let plan = crate::convert::convert(&testing::project(project), &crate::model::Facts::default());
        let workloads: Vec<Workload> = plan.units.into_iter().map(|unit| unit.workload).collect();

        assert_eq!(json!(outline(&workloads).unwrap().services["web"].depends_on), depends_on);
    }

    #[test]
    fn stored_dependencies_are_read_with_and_without_their_conditions() {
        let workload = |name: &str, annotations: Value| {
            let template = json!({"metadata": {"annotations": {SERVICE_LABEL: name}}});
            testing::workload(
                json!({"metadata": {"name": name, "annotations": annotations}, "spec": {"template": template}}),
            )
        };
        for (stored, want) in [
            (r#"{"db":{"condition":"service_started"}}"#, Some("service_started")),
            ("", Some("service_healthy")),
            ("[", None),
        ] {
            let web = workload(
                "web",
                json!({"compose.isopod.io/depends-on": "db", "compose.isopod.io/conditions": stored}),
            );
            let project = outline(&[workload("db", json!({})), web]).ok();
            assert_eq!(
                project.as_ref().map(|project| &*project.services["web"].depends_on["db"].condition),
                want
            );
        }
    }
}
