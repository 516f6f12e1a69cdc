//! `convert`, and the steps that `up` shares with it.

use anyhow::{Result, anyhow, ensure};
use serde_json::json;

use crate::cluster::migration::Stored;
use crate::cluster::project::Namespace;
use crate::cluster::survey::survey;
use crate::convert::convert;
use crate::entry_points;
use crate::file::Project;
use crate::images;
use crate::machine::Machine;
use crate::model::{Facts, Finding, Plan, Site};
use crate::node_images::Images;
use crate::selection::{self, Services};
use crate::source::Source;

/// Assumed by `convert` without a cluster.
const DEFAULT_SERVICE_RANGE: &str = "10.96.0.0/16";

#[derive(Debug, Default, clap::Args)]
pub struct Conversion {
    /// Serve a service over HTTPS under this name; `traefik` serves the routes in Traefik's labels. Later commands keep the hosts; `none` removes them
    #[arg(long = "host", value_name = "SERVICE[:PORT]=HOST")]
    hosts: Vec<String>,
    /// The node of all the project's pods [default: the one it has, or else this machine's]
    #[arg(long)]
    pub node: Option<String>,
}

fn describe(finding: &Finding) -> String {
    format!("{}: {}: {}", finding.owner, finding.key, finding.text)
}

pub fn refuse<'a>(findings: impl Iterator<Item = &'a Finding>) -> Result<()> {
    let refusals: Vec<String> = findings.filter(|finding| finding.is_refusal).map(describe).collect();
    ensure!(
        refusals.is_empty(),
        "nothing was changed, because these keys cannot be honoured:\n  {}",
        refusals.join("\n  ")
    );
    Ok(())
}

/// Converts, and reports the findings.
pub fn plan(project: &Project, chosen: &Services, facts: &Facts) -> Result<Plan> {
    let mut plan = convert(project, facts);
    selection::narrow(&mut plan, chosen);

    refuse(plan.findings.iter())?;
    plan.findings.iter().for_each(|finding| terminal::note!("note: {}", describe(finding)));
    Ok(plan)
}

impl Conversion {
    /// Reads what the conversion needs of the cluster.
    pub async fn survey(
        &self,
        machine: &impl Machine,
        namespace: &Namespace,
        stored: &Stored,
    ) -> Result<Facts> {
        if self.hosts.is_empty() {
            stored.note_lost_sites();
        }
        survey(machine, namespace, stored, self.node.clone()).await
    }

    pub fn add_facts(&self, project: &Project, facts: &mut Facts) -> Result<()> {
        let earlier = facts.settings.entry_points.take().filter(|_| self.hosts != ["none"]);
        facts.settings.entry_points = entry_points::read(project).or(earlier);

        facts.settings.project = project.name.clone();
        if self.hosts.is_empty() {
            return Ok(());
        }

        let mut named = Vec::new();
        for text in self.hosts.iter().filter(|text| !matches!(text.as_str(), "none" | "traefik")) {
            let site: Site = text.parse().map_err(|error| anyhow!("--host {text}: {error}"))?;
            ensure!(
                project.services.contains_key(&site.service),
                "--host {text}: there is no service {}",
                site.service
            );
            named.push(site);
        }

        facts.settings.traefik_labels = self.hosts.iter().any(|text| text == "traefik");
        // Deleted Ingresses are forgotten, so that they are created again.
        let mut created = facts.settings.label_ingresses.take().unwrap_or_default();
        created.retain(|name| facts.ingresses.contains(name));
        facts.settings.label_ingresses = facts.settings.traefik_labels.then_some(created);

        facts.sites = named;
        Ok(())
    }

    pub async fn print(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        let project = source.project()?;
        let mut facts = match Namespace::connect(machine, &project.name).await {
            Ok(namespace) => {
                let stored = Stored::load(&namespace, &project).await?;
                let mut facts = self.survey(machine, &namespace, &stored).await?;
                let runtime = facts.runtime(machine);
                match Images::open(&namespace, &facts, runtime.as_ref()).await {
                    Ok(images) => {
                        images::inspect(&images.on_node, &project, &mut facts.settings.images).await?
                    }
                    Err(error) => terminal::note!("note: {error:#}"),
                }
                facts
            }
            Err(_) => {
                terminal::note!("note: no cluster is reachable, so the default service CIDR is assumed");
                let mut facts =
                    Facts { service_ranges: vec![DEFAULT_SERVICE_RANGE.parse()?], ..Facts::default() };
                facts.settings.node = self.node.clone();
                facts
            }
        };
        self.add_facts(&project, &mut facts)?;
        source.read_files(&project, &mut facts)?;

        let mut unknown = images::references(&project);
        unknown.retain(|image| !facts.settings.images.contains_key(image));
        if !unknown.is_empty() {
            terminal::note!(
                "note: the objects lack the VOLUME and HEALTHCHECK of {}, because convert pulls no image",
                terminal::names(unknown)
            );
        }

        // The objects may be meant for another cluster.
        facts.settings.pins.clear();
        facts.settings.replaced.clear();

        let plan = plan(&project, &selection::named(&project, &[])?, &facts)?;
        for object in [&plan.namespace].into_iter().chain(plan.objects()) {
            let yaml = apimachinery::codec::yaml::write(&json!(object));
            terminal::write_bytes(format!("---\n{}\n", yaml.strip_suffix('\n').unwrap_or(&yaml)).as_bytes());
        }
        Ok(())
    }
}
