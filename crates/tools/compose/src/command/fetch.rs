//! `pull` and `build`. They move an image's tag, and the services keep their images until the next `up`.

use anyhow::{Context, Result, ensure};

use crate::cluster::migration::Stored;
use crate::cluster::project::Namespace;
use crate::cluster::survey::survey;
use crate::file::{self, Project, Service};
use crate::machine::{Machine, NEEDS_NODE, Runtime};
use crate::node_images::pull_as_user;
use crate::source::{Source, assignment};
use crate::{images, selection};

#[derive(Debug, clap::Args)]
pub struct Pull {
    /// Skip the services that have a build key
    #[arg(long)]
    ignore_buildable: bool,
    /// Succeed even if some images cannot be pulled
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Also pull for the services' dependencies
    #[arg(long)]
    include_deps: bool,
    /// Overrides each service's pull_policy
    #[arg(long, value_parser = ["missing", "always"])]
    policy: Option<String>,
    /// Print only failures
    #[arg(long, short)]
    quiet: bool,
    /// The services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct Build {
    /// A variable for the build
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Do not use the builder's cache
    #[arg(long)]
    no_cache: bool,
    /// Pull newer base images
    #[arg(long)]
    pull: bool,
    /// Hide the builder's progress
    #[arg(long, short)]
    quiet: bool,
    /// An SSH agent or key for the build
    #[arg(long, value_name = "ID[=PATH]")]
    ssh: Option<String>,
    /// Also build the services' dependencies
    #[arg(long)]
    with_dependencies: bool,
    /// The services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

async fn runtime<M: Machine>(machine: &M, project: &Project) -> Result<M::Runtime> {
    let namespace = Namespace::connect(machine, &project.name).await?;
    let stored = Stored::load(&namespace, project).await?;
    survey(machine, &namespace, &stored, None)
        .await?
        .runtime(machine)
        .with_context(|| format!("pull and build {NEEDS_NODE}"))
}

fn choose(project: &Project, names: &[String], with_dependencies: bool) -> Result<selection::Services> {
    let named = selection::named(project, names)?;
    Ok(if with_dependencies { selection::with_dependencies(project, named) } else { named })
}

impl Pull {
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        let project = source.project_with(&self.services)?;
        let chosen = choose(&project, &self.services, self.include_deps)?;
        let runtime = runtime(machine, &project).await?;

        let mut failed = Vec::new();
        for name in chosen {
            let service = &project.services[&name];
            let image = project.image_of(&name);
            match self.pull(&runtime, service, &image).await {
                Ok(_) if self.quiet => {}
                Ok(outcome) => terminal::print_line!("{name}: {image}: {outcome}"),
                Err(error) => {
                    terminal::note!("{name}: failed to pull {image}: {error:#}");
                    // As in Compose, an image that can be built need not be in a registry.
                    failed.extend(service.build.is_none().then_some(name));
                }
            }
        }
        ensure!(failed.is_empty() || self.ignore_pull_failures, "not pulled: {}", failed.join(", "));
        Ok(())
    }

    async fn pull(&self, runtime: &impl Runtime, service: &Service, image: &str) -> Result<&'static str> {
        let before = runtime.images().id(image).await?;
        let is_latest =
            image.ends_with(":latest") || image.rsplit('/').next().is_some_and(|end| !end.contains(':'));
        let is_skipped = match self.policy.as_deref().unwrap_or(&service.pull_policy) {
            "never" | "build" => true,
            "missing" | "if_not_present" => before.is_some() && !is_latest,
            _ => false,
        };
        if is_skipped || service.image.is_empty() || self.ignore_buildable && service.build.is_some() {
            return Ok("skipped");
        }

        pull_as_user(runtime, image).await?;
        Ok(if runtime.images().id(image).await? == before { "up to date" } else { "pulled" })
    }
}

impl Build {
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        let project = source.project_with(&self.services)?;
        let chosen = choose(&project, &self.services, self.with_dependencies)?;
        let runtime = runtime(machine, &project).await?;

        for (name, service) in images::in_build_order(&project, &chosen) {
            let Some(build) = &service.build else {
                terminal::note!("{name}: skipped, because it has no build key");
                continue;
            };

            let image = project.image_of(name);
            let built = images::build(&runtime, source, &project, &self.with_flags(build), &image).await;
            built.with_context(|| format!("service {name}"))?;
            terminal::note!("{name}: {image}: built");
        }
        Ok(())
    }

    fn with_flags(&self, build: &file::Build) -> file::Build {
        let mut changed = build.clone();
        let arguments = self.build_arg.iter().filter_map(|text| assignment(text));
        changed.args.extend(arguments.map(|(name, value)| (name.to_owned(), Some(value))));
        changed.no_cache |= self.no_cache;
        changed.pull |= self.pull;
        changed.quiet = self.quiet;
        changed.ssh.extend(self.ssh.clone());
        changed
    }
}
