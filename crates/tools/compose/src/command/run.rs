//! `run`: adds a changed copy of a service to the project, and brings that up with its dependencies.

use anyhow::{Result, bail, ensure};
use application::advice;
use application::check::Promise;
use serde_json::json;
use terminal::Consent;
use update::Risks;

use super::Patience;
use super::conversion::Conversion;
use super::up::Request;
use crate::cluster::copies::Filling;
use crate::cluster::one_off::OneOff;
use crate::cluster::streams;
use crate::cluster::up::Manner;
use crate::file::{Healthcheck, Mount, Project, Scalar, Service};
use crate::images::Refresh;
use crate::machine::Machine;
use crate::names::{digest, object_name};
use crate::selection::{self, Services};
use crate::source::{Source, assignment};

#[derive(Debug, clap::Args)]
pub struct Run {
    /// Remove the container and its anonymous volumes when it ends
    #[arg(long)]
    rm: bool,
    /// Print the container's name, and leave it running
    #[arg(long, short)]
    detach: bool,
    /// Do not start the service's dependencies
    #[arg(long)]
    no_deps: bool,
    /// Give the command no terminal, even if this is one
    #[arg(long, short = 'T', alias = "no-TTY")]
    no_tty: bool,
    /// Do not report the start of dependencies
    #[arg(long, short)]
    quiet: bool,
    /// Replace the entrypoint
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Set a variable
    #[arg(long, short, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Set the variables of a file
    #[arg(long, value_name = "FILE")]
    env_from_file: Vec<String>,
    /// Set a label
    #[arg(long, short, value_name = "NAME=VALUE")]
    label: Vec<String>,
    /// Run as this user
    #[arg(long, short, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Run in this directory
    #[arg(long, short, value_name = "DIRECTORY")]
    workdir: Option<String>,
    /// Mount a path, or one of the project's volumes
    #[arg(long, short, value_name = "SOURCE:TARGET")]
    volume: Vec<String>,
    /// Publish a port
    #[arg(long, short, value_name = "HOST_PORT:PORT")]
    publish: Vec<String>,
    /// Publish the service's ports
    #[arg(long, short = 'P', conflicts_with = "publish")]
    service_ports: bool,
    /// Add a capability
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop a capability
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    #[command(flatten)]
    refresh: Refresh,
    #[command(flatten)]
    filling: Filling,
    #[command(flatten)]
    risks: Risks,
    #[command(flatten)]
    patience: Patience,
    /// The service, then a command in place of its own
    #[arg(value_names = ["SERVICE", "COMMAND"], required = true, num_args = 1.., trailing_var_arg = true)]
    words: Vec<String>,
}

impl Run {
    /// Returns the container's exit code.
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<i32> {
        let service = &self.words[0];
        let mut project = source.project_with(&self.words[..1])?;
        selection::named(&project, &self.words[..1])?;

        let unique = digest(&format!("{} {}", jiff::Timestamp::now(), std::process::id()));
        let name = format!("{:.30}-run-{unique}", object_name(service));
        let has_terminal = !self.no_tty && streams::is_terminal();
        let mut copy = copy_of(&project, service, self.service_ports);
        self.apply_flags(&project, &mut copy)?;
        copy.tty = Some(has_terminal);
        let image = copy.image.clone();
        project.services.insert(name.clone(), copy);

        let alone = Services::from([name.clone()]);
        let request = Request {
            source,
            project: &project,
            chosen: if self.no_deps { alone } else { selection::with_dependencies(&project, alone) },
            renewed: Services::new(),
            one_off: Some(&name),
            conversion: &Conversion::default(),
            refresh: &self.refresh,
            filling: self.filling,
            remove_orphans: false,
            consent: Consent::YES,
        };
        let mut prepared = request.prepare(machine).await?;

        let timeout = self.patience.wait_timeout.unwrap_or(application::check::DEFAULT_TIMEOUT);
        let one_off = OneOff {
            name: &name,
            service,
            is_attached: !self.detach,
            is_removed: self.rm,
            has_terminal,
            timeout,
        };
        one_off.adapt(&mut prepared.plan, prepared.facts.image(&name, &image))?;

        // Standard output belongs to the container.
        let report: fn(&str) = if self.quiet { |_| {} } else { |line| terminal::note!("{line}") };
        let up = prepared.up(Manner::default(), report).await?;
        let switch = prepared.plan_switch(machine, &up.new_images, self.risks).await?;

        // A later `up` would save data that the container has migrated already.
        if let Some(change) = prepared.change_by_one_off(&name, service)
            && prepared.plan_switch(machine, std::slice::from_ref(&change), self.risks).await?.is_some()
        {
            bail!(
                "nothing was run, because the container would use the data with another image than {} has. To save the \
                 data and give the services their new images first, run: {}\n\
                 To run the container without saving the data, add --no-backup",
                change.name,
                advice::isopod("compose up --no-start")
            );
        }

        // The container may be the very migration that a failing service needs, so it runs in any case.
        let starting = prepared
            .namespace
            .change(Promise::Warns, Some(timeout), async |check| up.run_after(switch.as_ref(), check).await);
        one_off.run(&prepared.namespace, starting).await
    }

    fn apply_flags(&self, project: &Project, service: &mut Service) -> Result<()> {
        let given = Source::long_syntax(
            &json!({"image": "none", "entrypoint": self.entrypoint, "env_file": self.env_from_file,
            "labels": self.label, "volumes": self.volume, "ports": self.publish, "cap_add": self.cap_add, "cap_drop": self.cap_drop}),
        )?;
        for Mount { source, .. } in given.volumes.iter().filter(|mount| mount.kind == "volume") {
            let is_known = source.is_empty() || project.volumes.contains_key(source);
            ensure!(is_known, "--volume: no service of the file uses a volume {source}");
        }

        service.cap_add.retain(|capability| !given.cap_drop.contains(capability));
        service.cap_drop.retain(|capability| !given.cap_add.contains(capability));
        service.cap_add.extend(given.cap_add);
        service.cap_drop.extend(given.cap_drop);
        service.volumes.extend(given.volumes);
        service.ports.extend(given.ports);
        service.labels.extend(given.labels);
        service.unread_keys.extend(given.unread_keys);
        service.environment.extend(given.environment);
        for (name, value) in self.env.iter().filter_map(|text| assignment(text)) {
            service.environment.insert(name.into(), Some(Scalar(value)));
        }
        service.user = self.user.clone().unwrap_or(service.user.clone());
        service.working_dir = self.workdir.clone().or(service.working_dir.take());

        let command = &self.words[1..];
        if self.entrypoint.is_some() {
            service.entrypoint = Some(given.entrypoint.unwrap_or_default());
        }
        if self.entrypoint.is_some() || !command.is_empty() {
            service.command = Some(command.strip_prefix(&["--".to_owned()]).unwrap_or(command).to_vec());
        }
        Ok(())
    }
}

/// A service that runs once, and takes neither names, addresses nor requests from the original.
fn copy_of(project: &Project, name: &str, keeps_ports: bool) -> Service {
    let mut copy = Service {
        container_name: None,
        healthcheck: Healthcheck { disable: true, ..Healthcheck::default() },
        image: project.image_of(name),
        restart: "no".into(),
        scale: Some(1),
        ..project.services[name].clone()
    };
    copy.deploy.restart_policy = Default::default();
    copy.ports.retain(|_| keeps_ports);
    copy.networks.values_mut().for_each(|membership| *membership = None);
    copy.labels.retain(|key, _| !key.starts_with("traefik."));

    let dropped = ["networks.", "healthcheck.", "deploy.restart_policy."];
    copy.unread_keys.retain(|key| !dropped.iter().any(|start| key.starts_with(start)));
    copy
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::project;

    #[test]
    fn the_copy_has_the_image_and_networks_but_gets_no_requests() {
        let web = json!({"build": {}, "container_name": "site", "restart": "always", "ports": [{"target": 80}],
            "networks": {"proxy": {"aliases": ["www"]}}, "labels": {"traefik.enable": "true"}});

        let copy = copy_of(&project(json!({"name": "shop", "services": {"web": web}})), "web", false);

        assert_eq!((&*copy.image, &*copy.restart), ("docker.io/library/shop-web", "no"));
        assert!(copy.container_name.is_none() && copy.ports.is_empty() && copy.labels.is_empty());
        assert!(copy.networks["proxy"].is_none() && copy.healthcheck.disable);
    }
}
