//! `ps`, `ls`, `images` and `port`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use client::JsonApi;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::networking::v1::Ingress;
use serde::Serialize;
use terminal::{Output, print_line};

use crate::cluster::exec;
use crate::cluster::project::{Namespace, all_projects};
use crate::cluster::ps::{self, Phase};
use crate::machine::Machine;
use crate::names::EXTERNAL;
use crate::object::{Meta, image_in, service_of};

#[derive(Debug, clap::Args)]
pub struct Containers {
    /// With --quiet, --services or --format json, also list what does not run
    #[arg(long, short)]
    all: bool,
    /// Print only the names of the pods
    #[arg(long, short, conflicts_with = "output")]
    quiet: bool,
    /// Print only the names of the services
    #[arg(long, conflicts_with = "output")]
    services: bool,
    /// Only the containers in this state
    #[arg(long, value_enum)]
    status: Vec<Phase>,
    /// The same as --status STATE
    #[arg(long, value_name = "status=STATE", value_parser = status_filter)]
    filter: Option<Phase>,
    /// With json, print a line for each container, with Compose's field names
    #[arg(long, value_parser = ["table", "json"], conflicts_with_all = ["output", "quiet", "services"])]
    format: Option<String>,
    #[command(flatten)]
    output: Output,
    /// The services [default: all]
    #[arg(value_name = "SERVICE")]
    names: Vec<String>,
}

fn status_filter(text: &str) -> Result<Phase> {
    let state = text.strip_prefix("status=").and_then(|state| clap::ValueEnum::from_str(state, false).ok());
    state.context("expected status= and one of created, exited, removing, restarting and running")
}

impl Containers {
    pub async fn run(&self, namespace: &Namespace) -> Result<()> {
        let states: Vec<Phase> = self.status.iter().copied().chain(self.filter).collect();
        let mut containers = ps::list(namespace).await?;
        containers.retain(|container| self.names.is_empty() || self.names.contains(&container.service));
        containers.retain(|container| states.is_empty() || states.contains(&container.state));
        let is_json = self.format.as_deref() == Some("json");
        if !self.quiet && !self.services && !is_json {
            return self.output.print_list(&containers, || ps::table(&containers));
        }

        let is_active = |state: Phase| state == Phase::Running || is_json && state == Phase::Restarting;
        containers.retain(|container| self.all || !states.is_empty() || is_active(container.state));
        containers.retain(|container| !container.is_one_off || self.all && !self.services);
        if is_json {
            containers
                .iter()
                .for_each(|container| print_line!("{}", container.as_in_compose(&namespace.project)));
            return Ok(());
        }

        let name =
            |container: ps::Container| if self.quiet { container.pod } else { Some(container.service) };
        let mut names: Vec<String> = containers.into_iter().filter_map(name).collect();
        names.dedup();
        names.iter().for_each(|name| print_line!("{name}"));
        Ok(())
    }
}

#[derive(Debug, clap::Args)]
pub struct Projects {
    /// Also list the projects that are stopped, or are down and still have volumes or sites
    #[arg(long, short)]
    all: bool,
    /// Print only the names
    #[arg(long, short, conflicts_with = "output")]
    quiet: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Project {
    name: String,
    status: String,
    origin: String,
}

/// Whether `down --volumes` has anything left to delete. It keeps external volumes, and the namespace.
fn has_own_volume(claims: &[PersistentVolumeClaim]) -> bool {
    claims.iter().any(|claim| claim.annotation(EXTERNAL).is_empty())
}

impl Projects {
    pub async fn run(&self, machine: &impl Machine) -> Result<()> {
        let mut projects = Vec::new();
        for (namespace, settings) in all_projects(&JsonApi::new(machine.connect().await?)).await? {
            let mut counts: BTreeMap<Phase, usize> = BTreeMap::new();
            for container in ps::list(&namespace).await? {
                *counts.entry(container.state).or_default() += 1;
            }

            let is_listed = match self.all {
                true => {
                    !counts.is_empty()
                        || has_own_volume(&namespace.own().await?)
                        || !namespace.own::<Ingress>().await?.is_empty()
                }
                false => counts.keys().any(|state| *state != Phase::Exited),
            };
            if is_listed {
                let parts: Vec<String> = counts
                    .iter()
                    .map(|(state, count)| format!("{state:?}({count})").to_lowercase())
                    .collect();
                let status = if parts.is_empty() { "down".into() } else { parts.join(", ") };
                projects.push(Project { name: settings.project, status, origin: settings.origin });
            }
        }

        if self.quiet {
            projects.iter().for_each(|project| print_line!("{}", project.name));
            return Ok(());
        }
        let rows = projects.iter().map(|project| [&*project.name, &project.status, &project.origin]);
        self.output
            .print_list(&projects, || terminal::table([["NAME", "STATUS", "ORIGIN"]].into_iter().chain(rows)))
    }
}

#[derive(Debug, clap::Args)]
pub struct Images {
    /// Print only the images
    #[arg(long, short, conflicts_with = "output")]
    quiet: bool,
    #[command(flatten)]
    output: Output,
    /// The services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct ServiceImage<'a> {
    service: &'a str,
    image: &'a str,
}

impl Images {
    pub async fn run(&self, namespace: &Namespace) -> Result<()> {
        let workloads = namespace.workloads().await?;
        let mut images: Vec<ServiceImage<'_>> = workloads
            .iter()
            .map(|workload| ServiceImage {
                service: service_of(workload),
                image: image_in(&workload.template.spec),
            })
            .filter(|row| self.services.is_empty() || self.services.iter().any(|name| name == row.service))
            .collect();
        images.sort();

        if self.quiet {
            images.iter().for_each(|row| print_line!("{}", row.image));
            return Ok(());
        }
        let rows = images.iter().map(|row| [row.service, row.image]);
        self.output.print_list(&images, || terminal::table([["SERVICE", "IMAGE"]].into_iter().chain(rows)))
    }
}

#[derive(Debug, clap::Args)]
pub struct Port {
    /// The port's protocol
    #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp"])]
    protocol: String,
    /// The service
    service: String,
    /// The port in the container
    port: u16,
}

impl Port {
    pub async fn run(&self, namespace: &Namespace) -> Result<()> {
        let Port { protocol, service, port } = self;
        let pod = exec::running_pods(namespace, service, None).await?.remove(0);
        let is_on_host = pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
        ensure!(!is_on_host, "{service} is on the host's network, and publishes nothing");

        let mut published = ps::published(&pod, &namespace.own().await?).into_iter();
        let found = published.find(|(_, inner, kind)| *inner == i32::from(*port) && kind == protocol);
        let (address, ..) = found.with_context(|| format!("{service} does not publish {port}/{protocol}"))?;
        print_line!("{address}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{claim, typed};

    #[test]
    fn only_its_own_volumes_keep_a_removed_project_listed() {
        assert!(has_own_volume(&[claim("data")]));
        assert!(!has_own_volume(&[typed(json!({"metadata": {"annotations": {EXTERNAL: "true"}}}))]));
        assert!(!has_own_volume(&[]));
    }
}
