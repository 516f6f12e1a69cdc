//! The steps of `up`, which `run` takes too.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use application::Workload;
use application::check::{Check, Promise};
use futures::future::BoxFuture;
use history::ChangeKind;
use journal::updates::ImageChange;
use serde_json::{Value, json};
use terminal::{Consent, Steps, WithoutTerminal, print_line, printable};
use update::{Risks, Switch};

use super::Patience;
use super::conversion::{Conversion, plan, refuse};
use crate::cluster::anonymous::{self, Renewal};
use crate::cluster::copies::{self, Copies, Filling, Finder};
use crate::cluster::inheritance::Inheritance;
use crate::cluster::kept_images::{self, CurrentImages};
use crate::cluster::migration::Stored;
use crate::cluster::new_images::Before;
use crate::cluster::project::Namespace;
use crate::cluster::up::{Manner, Up};
use crate::cluster::{bind_sources, collection, preflight, relocation};
use crate::convert::convert;
use crate::file::Project;
use crate::images::{self, Refresh};
use crate::machine::{Machine, Runtime};
use crate::model::{Facts, Finding, Plan, Settings, Unit};
use crate::names::object_name;
use crate::node_images::Images;
use crate::object::{Meta, image_in, service_of};
use crate::pins;
use crate::selection::{self, Services};
use crate::source::Source;
use crate::sudo;

/// The step of the plan for the first `--host traefik`, if no project on the node has had a Traefik service.
const UNKNOWN_TRAEFIK: &str = "Publish the routes in Traefik's labels without any login or allow-list that Traefik has for \
    a whole entry point. To keep those, add Traefik's service to the project.";

#[derive(Debug, clap::Args)]
#[command(mut_arg("wait_timeout", |flag| flag.alias("timeout")))]
pub struct UpFlags {
    #[command(flatten)]
    conversion: Conversion,
    #[command(flatten)]
    refresh: Refresh,
    /// Do not start the services' dependencies
    #[arg(long)]
    no_deps: bool,
    /// Replace the services' containers even if nothing has changed
    #[arg(long)]
    force_recreate: bool,
    /// Replace the containers of the services' dependencies even if nothing has changed
    #[arg(long)]
    always_recreate_deps: bool,
    /// Leave the services that exist as they are, and only start them
    #[arg(long, conflicts_with_all = ["force_recreate", "always_recreate_deps"])]
    no_recreate: bool,
    /// Replace the services' containers, and give them new anonymous volumes. The old ones go to the trash
    #[arg(long, short = 'V', conflicts_with = "no_recreate")]
    renew_anon_volumes: bool,
    /// Leave new and changed services stopped
    #[arg(long)]
    no_start: bool,
    /// Run this many replicas of a service, until its next up
    #[arg(long, value_name = "SERVICE=NUMBER", value_parser = replicas)]
    scale: Vec<(String, u16)>,
    #[command(flatten)]
    filling: Filling,
    #[command(flatten)]
    risks: Risks,
    #[command(flatten)]
    patience: Patience,
    /// Remove the services that the file does not name, even if they came from another file
    #[arg(long)]
    remove_orphans: bool,
    #[command(flatten)]
    consent: Consent,
    /// The services, with their dependencies [default: all]
    #[arg(value_name = "SERVICE", conflicts_with = "hosts")]
    services: Vec<String>,
}

fn replicas(text: &str) -> Result<(String, u16)> {
    let (service, number) = text.split_once('=').context("expected SERVICE=NUMBER")?;
    Ok((service.to_owned(), number.parse()?))
}

impl UpFlags {
    pub async fn run(&self, machine: &impl Machine, source: &Source) -> Result<()> {
        let mut project = source.project_with(&self.services)?;
        let named = selection::named(&project, &self.services)?;
        ensure!(!named.is_empty(), "the project has no service to start. Is a --profile missing?");
        let chosen =
            if self.no_deps { named.clone() } else { selection::with_dependencies(&project, named.clone()) };
        for (service, replicas) in &self.scale {
            let scaled = project.services.get_mut(service).filter(|_| chosen.contains(service));
            let scaled =
                scaled.with_context(|| format!("--scale: {service} is not among the services to start"))?;
            scaled.scale = Some(i32::from(*replicas));
        }

        let is_forced = |name: &&String| {
            if named.contains(*name) {
                self.force_recreate || self.renew_anon_volumes
            } else {
                self.always_recreate_deps
            }
        };
        let manner = Manner {
            forced: chosen.iter().filter(is_forced).cloned().collect(),
            keeps_existing: self.no_recreate,
            leaves_stopped: self.no_start,
        };
        let request = Request {
            source,
            project: &project,
            chosen,
            renewed: if self.renew_anon_volumes { manner.forced.clone() } else { Services::new() },
            one_off: None,
            conversion: &self.conversion,
            refresh: &self.refresh,
            filling: self.filling,
            remove_orphans: self.remove_orphans,
            consent: self.consent,
        };
        let prepared = request.prepare(machine).await?;

        let up = prepared.up(manner, |line| print_line!("{line}")).await?;
        let switch = prepared.plan_switch(machine, &up.new_images, self.risks).await?;
        if self.consent.dry_run {
            let saving = switch.as_ref().map(Switch::steps).unwrap_or_default();
            let steps = [prepared.pending.clone(), saving, up.preview().await?].concat();
            return self.consent.approve(&machine.cluster_name(), &Steps::new("Go ahead?", steps)).map(drop);
        }

        let work = async |check: &Check| {
            check.offer_undo_command_from(prepared.undo_command(&up));
            if self.services.is_empty() {
                check.require(&prepared.namespace.name, &prepared.namespace.name);
            }
            prepared.with_undo_command(&up, up.run_after(switch.as_ref(), check).await).await
        };
        let promise = if self.no_start { Promise::Warns } else { Promise::Answers };
        let outcome = prepared.namespace.change(promise, self.patience.wait_timeout, work).await;
        match &switch {
            Some(switch) => switch.conclude(outcome, self.consent).await?,
            None => outcome?,
        }

        if let Some((runtime, node)) = prepared.runtime.as_ref().zip(prepared.facts.settings.node.as_deref())
            && let Err(error) =
                collection::run(runtime, &prepared.namespace, node, &prepared.earlier_images).await
        {
            terminal::note!("note: failed to remove replaced images: {error:#}");
        }
        prepared.with_undo_command(&up, up.finish().await).await
    }
}

/// `None` if a profile cannot be read, so that any image may still be in use.
fn images_of_all_profiles(
    project: &Project,
    all_services: &[String],
    read_whole: impl FnOnce() -> Result<Project>,
) -> Result<Option<BTreeSet<String>>> {
    let is_complete = |project: &Project| all_services.iter().all(|name| project.services.contains_key(name));
    let mut references = images::references(project);
    if is_complete(project) {
        return Ok(Some(references));
    }

    let whole = read_whole()?;
    references.extend(images::references(&whole));
    Ok(is_complete(&whole).then_some(references))
}

/// What to bring up.
pub struct Request<'a> {
    pub source: &'a Source,
    pub project: &'a Project,
    pub chosen: Services,
    /// The services that get new anonymous volumes.
    pub renewed: Services,
    /// The service that `run` has added to the project.
    pub one_off: Option<&'a str>,
    pub conversion: &'a Conversion,
    pub refresh: &'a Refresh,
    pub filling: Filling,
    pub remove_orphans: bool,
    pub consent: Consent,
}

/// A checked plan whose images are on the node.
pub struct Prepared<R> {
    pub namespace: Namespace,
    pub plan: Plan,
    pub facts: Facts,
    runtime: Option<R>,
    /// Those that are not removed.
    all_services: Vec<String>,
    copies: Copies,
    renewal: Renewal,
    /// The planned changes of the services' images.
    new_images: Vec<ImageChange>,
    current_images: CurrentImages,
    /// What the services ran until now.
    earlier_images: Vec<String>,
    /// After a dry run: the steps that it has left out, such as pulls.
    pending: Vec<String>,
}

impl<R> Prepared<R> {
    /// The advice for a failure, if this `up` has changed something. A project's first `up` has nothing to return to.
    fn undo_command(&self, up: &Up<'_>) -> BoxFuture<'static, Option<String>> {
        let first_write = (!self.earlier_images.is_empty()).then(|| up.first_write.clone());
        let (kube, project) = (self.namespace.api.kube().clone(), changes::project_in(&self.namespace.name));

        Box::pin(async move {
            let revision = *first_write?.get()?;
            let changes = changes::of(kube, project).await.ok()?;
            let own = changes.into_iter().find(|change| change.revisions.contains(&revision))?;
            let verb = if own.kind == ChangeKind::Update { "is an " } else { "" };
            Some(format!(
                "To undo this up, which {verb}{}, run: {}",
                printable(&own.summary),
                own.undo_command?
            ))
        })
    }

    async fn with_undo_command(&self, up: &Up<'_>, outcome: Result<()>) -> Result<()> {
        let Err(error) = outcome else { return Ok(()) };
        // An undecided outcome has its undo command already, and must keep its exit status.
        if terminal::Undecided::is_cause_of(&error) {
            return Err(error);
        }

        match self.undo_command(up).await {
            Some(sentence) => Err(anyhow!("{error:#}\n{sentence}")),
            None => Err(error),
        }
    }

    /// Plans to save the project's data before `new_images` start. `None` if there is nothing to save. Fails if the
    /// data cannot be saved, or is of a later version than a new image, unless the user has accepted that risk.
    pub async fn plan_switch(
        &self,
        machine: &impl Machine,
        new_images: &[ImageChange],
        risks: Risks,
    ) -> Result<Option<Switch>> {
        if new_images.is_empty() {
            return Ok(None);
        }

        let live = self.namespace.workloads().await?;
        let is_absent = |unit: &&Unit| live.iter().all(|workload| workload.name() != unit.workload.name());
        let absent: Vec<Value> =
            self.plan.units.iter().filter(is_absent).map(|unit| json!(unit.manifest)).collect();

        let name = &self.namespace.name;
        Switch::plan(machine.update_config().await?, name, name, new_images, &absent, risks).await
    }

    /// Returns the change of image that the container `one_off` would make, compared with the `service` that it copies.
    /// If that service has no image yet, as a migration in a profile, a service with the same program stands in for it.
    pub fn change_by_one_off(&self, one_off: &str, service: &str) -> Option<ImageChange> {
        let unit = self.plan.units.iter().find(|unit| unit.service == one_off)?;
        let (own, new) = (object_name(service), image_in(&unit.workload.template.spec));
        let name = match self.current_images.of(&own) {
            Some(_) => own,
            None => self.current_images.with_other_version_of(new)?.to_owned(),
        };
        let old = self.current_images.of(&name)?;

        (old != new).then(|| ImageChange {
            container: name.clone(),
            name,
            old: old.to_owned(),
            new: new.to_owned(),
            ..ImageChange::default()
        })
    }

    /// Changes nothing yet. Fails if the plan would drop what a user has added to an object.
    pub async fn up(&self, manner: Manner, report: fn(&str)) -> Result<Up<'_>> {
        // A service that is left as it is keeps its image.
        let kept = if manner.keeps_existing { self.namespace.workloads().await? } else { Vec::new() };
        let mut new_images = self.new_images.clone();
        new_images.retain(|change| kept.iter().all(|workload| workload.name() != change.name));

        let up = Up {
            namespace: &self.namespace,
            plan: &self.plan,
            settings: &self.facts.settings,
            sites: &self.facts.sites,
            served_sites: &self.facts.served_sites,
            all_services: &self.all_services,
            copies: &self.copies,
            renewal: &self.renewal,
            manner,
            new_images,
            report,
            inheritance: Inheritance::default(),
            first_write: Default::default(),
        };
        up.checked().await
    }
}

impl Request<'_> {
    /// Changes no service. A dry run leaves the node's images alone too.
    pub async fn prepare<M: Machine>(&self, machine: &M) -> Result<Prepared<M::Runtime>> {
        let Request { source, project, .. } = *self;
        let part = selection::part(project, &self.chosen);
        let namespace = Namespace::connect(machine, &project.name).await?;
        let stored = Stored::load(&namespace, project).await?;
        let mut facts = self.conversion.survey(machine, &namespace, &stored).await?;
        let is_local = facts.is_local;
        ensure!(facts.settings.node.is_some(), "the cluster has no node");
        relocation::check(&namespace, &part, &stored.settings, &facts).await?;
        bind_sources::warn_of_copies(machine, &part, facts.settings.node.as_deref().unwrap_or_default());
        let served_labels = facts.settings.traefik_labels;
        self.conversion.add_facts(project, &mut facts)?;
        source.read_files(&part, &mut facts)?;

        let mut all_services = source.all_services(project)?;
        let workloads = stored.workloads.clone();
        if facts.settings.origin != source.origin()? && !self.remove_orphans {
            let removes = self.one_off.is_none();
            preflight::check_same_application(&workloads, &all_services, &facts.settings.origin, removes)?;
        }
        if self.one_off.is_some() {
            all_services.extend(workloads.iter().map(|workload| service_of(workload).to_owned()));
            all_services.extend(facts.sites.iter().map(|site| site.service.clone()));
        }
        facts.sites.retain(|site| all_services.contains(&site.service));
        self.record_files(&mut facts.settings, is_local)?;

        // What does not depend on the images is refused before minutes are spent on them.
        let runtime = facts.runtime(machine);
        let mut draft = convert(project, &facts);
        selection::narrow(&mut draft, &self.chosen);
        draft
            .findings
            .retain(|finding| !["user", "group_add", "healthcheck"].contains(&finding.key.as_str()));
        draft.findings.extend(self.check_machine(&part, &facts, runtime.is_some()));
        refuse(draft.findings.iter())?;

        let renewal = Renewal::find(&namespace, project, &self.renewed, &self.chosen).await?;
        facts.workloads.clone_from(&workloads);
        let images = self.open_images(&namespace, &part, &facts, runtime.as_ref()).await?;
        let mut warnings: Vec<String> = renewal.steps().collect();
        if facts.settings.traefik_labels && !served_labels && facts.entry_points().is_empty() {
            warnings.push(UNKNOWN_TRAEFIK.to_owned());
        }
        let is_dry_run = self.consent.dry_run;
        let mut pending = Vec::new();
        if is_dry_run && let Some(images) = &images {
            pending = images::pending(&images.on_node, &part, self.refresh).await?;
        } else if !is_dry_run && self.one_off.is_none() {
            self.approve(&machine.cluster_name(), &part, &all_services, &workloads, &warnings)?;
        }

        let current = CurrentImages::new(project, &stored.record, &workloads);
        facts.earlier_pins = pins::known(&facts.settings);
        self.provide_images(images.as_ref(), &part, &all_services, &current, &mut facts).await?;
        facts.running_by_tag = kept_images::running_by_tag(&part, &facts.settings, &namespace.pods().await?);

        let mut plan = if pending.is_empty() {
            plan(project, &self.chosen, &facts)?
        } else {
            // What the missing images declare is unknown, and so no reason to refuse.
            let mut plan = convert(project, &facts);
            selection::narrow(&mut plan, &self.chosen);
            plan
        };
        pending.extend(warnings.into_iter().filter(|_| is_dry_run));
        current.record_tags(project, &facts.settings, images.is_some(), &mut plan);

        let renewed = self.renewed.iter().cloned().chain(self.one_off.map(str::to_owned)).collect();
        let (record, filling) = (&stored.record, self.filling);
        let finder = Finder { namespace: &namespace, record, facts: &facts, filling, renewed, is_dry_run };
        let copies = finder.find(&plan).await?;
        let losses = anonymous::lost_files(&plan, &workloads, &stored.settings);
        if is_dry_run {
            pending.extend(copies::steps(&copies).chain(losses));
        } else if !losses.is_empty() {
            ensure!(
                self.one_off.is_none(),
                "nothing was changed: run up first, which gives services new volumes"
            );
            let steps = Steps::new("Go ahead?", losses).with_rule(WithoutTerminal::Refuse);
            self.consent.approve(&machine.cluster_name(), &steps)?;
        }

        preflight::check(&namespace, &plan, &facts).await?;
        if !is_local && !is_dry_run {
            bind_sources::check(&namespace, &part, &facts).await?;
        }

        let own = [&facts.settings.files[..], &facts.settings.mounts[..]].concat();
        if let Some(node) = facts.settings.node.as_deref().filter(|_| is_local && !is_dry_run)
            && let Err(error) = machine.declare_files(node, plan.namespace.name(), &own)
        {
            terminal::note!(
                "note: backups save the project's own files only once up has run as root: {error:#}"
            );
        }

        if !is_dry_run {
            stored.save_conversion(&namespace).await?;
        }

        let before = Before { images: &current, workloads: &workloads, staying_services: &all_services };
        let new_images = plan.units.iter().filter_map(|unit| before.change_by(&unit.workload)).collect();

        let running = workloads.iter().map(|workload| image_in(&workload.template.spec).to_owned());
        let earlier_images = running.chain(current.names()).collect();
        Ok(Prepared {
            namespace,
            plan,
            facts,
            runtime,
            all_services,
            copies,
            renewal,
            new_images,
            current_images: current,
            earlier_images,
            pending,
        })
    }

    /// Records what backups save. What only `run` mounts or reads is no part of the project.
    fn record_files(&self, settings: &mut Settings, is_local: bool) -> Result<()> {
        if self.one_off.is_some() && !settings.origin.is_empty() {
            return Ok(());
        }

        let mut lasting = selection::named(self.project, &[])?;
        lasting.retain(|name| Some(name.as_str()) != self.one_off);
        let project = selection::part(self.project, &lasting);
        let directory = self.source.directory()?;

        settings.origin = self.source.origin()?;
        settings.directory = Some(directory.to_string_lossy().into_owned());
        settings.files = if is_local { self.source.own_files(&project)? } else { Vec::new() };
        settings.files_node = None;
        settings.mounts = crate::source::own_mounts(&project, &directory);
        Ok(())
    }

    /// `None` if the node cannot be asked, and need not be: an earlier `up` has inspected and pinned all images.
    async fn open_images<'a, R: Runtime>(
        &self,
        namespace: &'a Namespace,
        part: &Project,
        facts: &Facts,
        runtime: Option<&'a R>,
    ) -> Result<Option<Images<'a, R>>> {
        match Images::open(namespace, facts, runtime).await {
            Ok(images) => Ok(Some(images)),
            Err(error) if images::need_no_node(part, self.refresh, &facts.settings) => {
                terminal::note!("note: the services keep the images of the last up: {error:#}");
                Ok(None)
            }
            Err(error) => Err(error.context(
                "nothing was changed, because only the node can tell where the images keep their data",
            )),
        }
    }

    async fn provide_images(
        &self,
        images: Option<&Images<'_, impl Runtime>>,
        part: &Project,
        all_services: &[String],
        current: &CurrentImages,
        facts: &mut Facts,
    ) -> Result<()> {
        if self.one_off.is_none()
            && let Some(in_file) =
                images_of_all_profiles(self.project, all_services, || self.source.whole_project())?
        {
            pins::retire_others(&mut facts.settings, &(&in_file | &current.names()));
        }

        let Some(images) = images else {
            facts.kept_images =
                current.kept(self.project, self.one_off, &facts.settings, self.refresh, false);
            return Ok(());
        };

        let is_dry_run = self.consent.dry_run;
        if !is_dry_run {
            images::provide(images, self.source, self.project, &self.chosen, self.refresh, &facts.settings)
                .await?;
        }
        images::inspect(&images.on_node, part, &mut facts.settings.images).await?;
        pins::update(&images.on_node, &mut facts.settings, &images::references(part), is_dry_run).await?;

        facts.kept_images = current.kept(self.project, self.one_off, &facts.settings, self.refresh, true);
        kept_images::inspect(images, part, !is_dry_run, facts).await
    }

    /// Shows the plan before any image is replaced. It asks only if a service would be removed, or with `warnings`.
    fn approve(
        &self,
        cluster: &str,
        project: &Project,
        all_services: &[String],
        workloads: &[Workload],
        warnings: &[String],
    ) -> Result<()> {
        let is_named =
            |workload: &Workload| all_services.iter().any(|name| object_name(name) == workload.name());
        let removed = workloads.iter().filter(|workload| !is_named(workload));
        let mut steps: Vec<String> = removed
            .map(|workload| format!("Remove {}, which the file does not name.", workload.id()))
            .collect();
        steps.extend_from_slice(warnings);
        let consent = Consent { yes: self.consent.yes || steps.is_empty(), ..self.consent };

        let services: Vec<&str> = project.services.keys().map(String::as_str).collect();
        steps.push(format!("Start or update in the project {}: {}.", project.name, services.join(", ")));
        consent.approve(cluster, &Steps::new("Go ahead?", steps)).map(drop)
    }

    /// The keys that need more of this machine than it has.
    fn check_machine(&self, project: &Project, facts: &Facts, has_runtime: bool) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (name, service) in &project.services {
            let mut refuse =
                |key: &str, text: &str| findings.push(Finding::refusal(format!("service {name}"), key, text));
            let is_built = facts.settings.images.contains_key(&project.image_of(name));
            let refreshes = service.build.is_some() && service.pull_policy == "build";
            for (key, needs_runtime) in
                [("build", service.build.is_some() && !is_built), ("pull_policy", refreshes)]
            {
                if needs_runtime && !has_runtime {
                    refuse(
                        key,
                        "run up as root on the project's node, with ISOPOD_RUN_DIR if it has a --run-dir",
                    );
                }
            }

            for mount in service.bind_mounts() {
                let path = &mount.source;
                if !facts.is_local && self.conversion.node.is_none() && self.one_off.is_none() {
                    refuse(
                        "volumes",
                        &format!("the node is another machine. If {path} is there too, pass --node"),
                    );
                } else if facts.is_local
                    && !mount.is_engine_socket()
                    && Path::new(path).try_exists().is_ok_and(|exists| !exists)
                {
                    if let Some(meant) = sudo::callers_path(Path::new(path)) {
                        let advice = format!(
                            "{path} does not exist, but {} does. Under sudo, ~, $HOME and $USER are root's. Write the \
                             full path, or create {path}",
                            meant.display()
                        );
                        refuse("volumes", &advice);
                    } else if !mount.creates_source() {
                        refuse("volumes", &format!("{path} does not exist"));
                    }
                }
            }
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::project;

    #[test]
    fn no_image_counts_as_unused_while_a_profile_cannot_be_read() {
        let active = project(json!({"services": {"web": {"image": "a"}}}));
        let whole = project(json!({"services": {"web": {"image": "a"}, "tool": {"image": "b"}}}));
        let all = ["web", "tool"].map(String::from);
        let used = |read: &Project| images_of_all_profiles(&active, &all, || Ok(read.clone())).unwrap();

        assert_eq!(used(&whole), Some(["a", "b"].map(String::from).into()));
        assert_eq!(used(&active), None);
    }
}
