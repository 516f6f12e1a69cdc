//! The command line, and the gathering of facts for the listing and the plan.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use application::orphans;
use application::restart::Restart;
use application::versions::read_labels;
use application::{Application, Readiness};
use backup::Members;
use changes::downgrade;
use clap::builder::Resettable;
use client::JsonApi;
use journal::updates::{ImageChange, UpdateSummary};
use journal::{Entry, Journal};
use recovery::connection::Connection;
use terminal::{Consent, Output, Undecided, command};

use crate::check::{Extent, Findings};
use crate::entry::{Interrupted, ONLY_ADMINISTRATORS, UpdateEntry};
use crate::execute::Finished;
use crate::plan::{Choice, Plan};
use crate::record::{Change, Phase, Record};
use crate::registry::Answers;
use crate::session::Update;
use crate::survey::Survey;
use crate::watch::Patience;
use crate::work::Work;
use crate::{Config, UserLogins, helm, listing, notices, saving, tag_advice, workloads};
use crate::{way_back, wrapped};

// The arguments of `isopod update`. Clap would take a doc comment for the command's own.
#[derive(Debug, clap::Args)]
#[command(mut_arg("output", |flag| {
    flag.requires(Resettable::<clap::Id>::Reset).help("The format of the list, or of the plan in a dry run [default: text]")
}))]
#[command(mut_arg("dry_run", |flag| flag.requires("target")))]
#[command(mut_arg("yes", |flag| {
    flag.requires("target").help("Do not ask, not even before the data of a failed update returns")
}))]
pub struct Arguments {
    /// The application to update [default: only list the newer images]
    #[arg(group = "target")]
    application: Option<String>,
    #[command(flatten)]
    choice: Choice,
    /// Update each Compose project and plain workload that has newer images, one after another
    #[arg(long, group = "target", conflicts_with_all = ["output", "with"])]
    all: bool,
    /// The namespace [default: all]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Back up and restore the data of this application of the namespace too, such as a shared database; may be
    /// repeated
    #[arg(long, value_name = "APPLICATION", requires = "application")]
    with: Vec<String>,
    /// Save no data, so that a failed update is undone only with --keep-data
    #[arg(long, requires = "target", conflicts_with = "with")]
    no_backup: bool,
    /// If the update fails, start the old images on the data as the new ones have left it
    #[arg(long, requires = "target")]
    keep_data: bool,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    consent: Consent,
    /// Restart the application's workloads in place of a command, as the console does if that brings a new image
    #[arg(long, hide = true, requires = "application", conflicts_with_all = ["command", "services", "retry"])]
    restart: bool,
    /// Your own command that changes the application, such as helm upgrade or kubectl apply
    #[arg(last = true, value_name = "COMMAND", requires = "application", conflicts_with_all = ["services", "retry"])]
    command: Vec<String>,
}

/// The configuration, registry logins and API client that each step of the command needs.
struct Context<'a, U> {
    config: &'a Config,
    user: &'a U,
    api: JsonApi,
}

impl Arguments {
    /// Lists the newer images, or updates applications. It needs a runtime with several threads.
    pub async fn run(&self, config: &Config, user: &impl UserLogins) -> Result<()> {
        let api = JsonApi::new(recovery::stamp::client(client::connect(config.kube.clone())?));
        let context = Context { config, user, api };
        if self.all {
            return self.update_all(&context).await;
        }

        let Some(name) = &self.application else { return self.list(&context).await };
        ensure!(
            self.consent.output.is_none() || self.consent.dry_run,
            "with an application, --output needs --dry-run"
        );

        let survey = context.survey(self.namespace.as_deref()).await?;
        let application = match survey.listing.find(name) {
            Ok(application) => application,
            Err(error) => {
                bail!("{error}{}", orphans::advice(&context.api, self.namespace.as_deref(), name).await)
            }
        };

        let work = self.work(&context, application).await?;
        let is_own = |update: &UpdateSummary| update.is_of(&application.namespace, &application.name);
        if application.is_deployed_by_other()
            && work.is_none()
            && !context.unfinished_updates().await?.iter().any(is_own)
        {
            let mut plan = self.plan_images(&context, &survey, application).await;
            if let Some(advice) = helm::advice(&context.api, application, &plan.changes).await {
                plan.note(advice);
            }
            return self.consent.approve(&config.cluster, &plan).map(drop);
        }
        self.update(&context, application, work).await
    }

    /// Returns the command that the update wraps, if any. Fails if the application's deployer allows none.
    async fn work(
        &self,
        context: &Context<'_, impl UserLogins>,
        application: &Application,
    ) -> Result<Option<Work>> {
        if self.command.is_empty() && !self.restart {
            return Ok(None);
        }
        wrapped::refuse_deployer(application)?;

        Ok(Some(if self.restart {
            let restart = Restart::prepare(&context.api, &application.namespace, &application.name).await?;
            Work::Restart(Box::new(restart))
        } else {
            Work::program(&self.command, context.config.kubeconfig.clone())?
        }))
    }

    /// Runs `--all`: updates each application that has newer images or an unfinished update, one after another, except
    /// those that another tool such as Helm deploys. It begins no update of a stopped application. A failed update does
    /// not stop the others. Skipping an image that a Watchtower label excludes, or whose update was undone before, is
    /// no failure.
    async fn update_all(&self, context: &Context<'_, impl UserLogins>) -> Result<()> {
        let survey = context.survey(self.namespace.as_deref()).await?.complete()?;
        let applications = &survey.listing.applications;
        let unfinished = context.unfinished_updates().await?;
        let own =
            Vec::from_iter(applications.iter().filter(|application| !application.is_deployed_by_other()));

        let findings = context.check(&survey, &own, Extent::Digests).await;
        // With the results stored, the later checks of this command read no image label again.
        if !self.consent.dry_run {
            findings.store(&context.api).await;
        }
        let answers = findings.answers;

        let mut failures = Vec::new();
        let mut undecided = Vec::new();
        let mut unchecked = Vec::new();
        for application in own {
            let name = format!("{}/{}", application.namespace, application.name);
            if survey.images_of(application).iter().any(|image| image.is_unchecked(&answers)) {
                unchecked.push(name.clone());
            }

            let is_own = |update: &UpdateSummary| update.is_of(&application.namespace, &application.name);
            if !unfinished.iter().any(is_own) {
                if Plan::new(&survey, application, &answers, &self.choice).changes.is_empty() {
                    continue;
                }
                if application.readiness() == Readiness::Stopped {
                    terminal::print_line!(
                        "{name} is skipped: it is stopped, so nothing would try its new images"
                    );
                    continue;
                }
            }
            match self.update(context, application, None).await {
                Ok(()) => {}
                Err(error) if Undecided::is_cause_of(&error) => {
                    terminal::note!("warning: {name}: {error:#}");
                    undecided.push(name);
                }
                Err(error) => {
                    terminal::note!("error: {name}: {error:#}");
                    failures.push(format!("the update of {name} has failed"));
                }
            }
        }

        if !unchecked.is_empty() {
            failures.push(format!("images of {} could not be checked", terminal::names(&unchecked)));
            if !self.consent.dry_run {
                notices::post(&context.api, "could not check for updates", &terminal::names(&unchecked))
                    .await;
            }
        }
        self.list(context).await?;
        ensure!(failures.is_empty(), "{}. The lines above say why", failures.join(", and "));
        ensure!(
            undecided.is_empty(),
            Undecided(format!(
                "the update of {} is undecided. The lines above say why",
                terminal::names(&undecided)
            ))
        );
        Ok(())
    }

    async fn list(&self, context: &Context<'_, impl UserLogins>) -> Result<()> {
        let survey = match context.survey(self.namespace.as_deref()).await {
            Err(error) if self.namespace.is_none() && notices::is_forbidden(&error) => {
                let own = &context.config.kube.default_namespace;
                terminal::note!("note: you may not list all namespaces, so this is only {own}");
                context.survey(Some(own)).await?
            }
            survey => survey?,
        };
        for unread in &survey.listing.unread {
            terminal::note!("warning: the {} were not checked: {}", unread.resource, unread.reason);
        }

        let mut unfinished = context.unfinished_updates().await?;
        unfinished.retain(|update| self.namespace.as_ref().is_none_or(|own| *own == update.namespace));
        for UpdateSummary { namespace, application: name, .. } in unfinished {
            let command = application::advice::isopod(command!("update -n", namespace, name));
            let orphans = orphans::advice(&context.api, Some(&namespace), &name).await;
            terminal::note!(
                "warning: the update of {name} is unfinished. Unless it is still running, run: {command}{orphans}"
            );
        }

        let applications = &survey.listing.applications;
        let findings = context.check(&survey, &Vec::from_iter(applications), Extent::DigestsAndTags).await;
        if !self.consent.dry_run {
            findings.store_and_announce(&context.api, applications).await;
        }

        let items = listing::items(&survey, &findings.answers, &findings.checks);
        let advice = context.advice_for_others(&survey, &findings.answers).await;
        let tag_advice = context.advice_on_tags(applications, &findings).await;
        Output { output: self.consent.output.unwrap_or_default() }
            .print_list(&items, || listing::text(&items, &advice) + &tag_advice)
    }

    /// Plans and runs the update of one application, or continues its interrupted update. Reads the cluster anew,
    /// because an earlier update of the same command may have changed it.
    async fn update(
        &self,
        context: &Context<'_, impl UserLogins>,
        application: &Application,
        work: Option<Work>,
    ) -> Result<()> {
        let Context { config, ref api, .. } = *context;
        let Application { namespace, name, .. } = application;
        let for_administrators = |error: anyhow::Error| {
            if notices::is_forbidden(&error) { error.context(ONLY_ADMINISTRATORS) } else { error }
        };
        let mut interrupted = Interrupted::find(api, namespace, name).await.map_err(for_administrators)?;
        if work.is_some() && !self.consent.dry_run {
            interrupted = wrapped::continuable(config, interrupted)?;
        }

        // Applications of other namespaces may share its data and its tags.
        let survey = context.survey(None).await.map_err(for_administrators)?.complete()?;
        let application = backup::find_application(&survey.listing, Some(namespace), name)?;
        let members = Members::read_for_update(api, &survey.listing, application, &self.with).await?;

        if let Some(Interrupted { record, .. }) = &mut interrupted
            && self.no_backup
            && record.backup.is_none()
        {
            record.data = backup::ApplicationData::default();
        }
        let outdated_backup = interrupted.as_ref().and_then(Interrupted::outdated_backup);
        let plan = match &interrupted {
            Some(interrupted) => Plan::continuing(&interrupted.record, outdated_backup.as_deref())
                .with_labels(read_labels(api, namespace).await),
            None => self.plan(context, &survey, &members, work.as_ref()).await?,
        };

        let approval = self.consent.approve(&config.cluster, &plan);
        if let Err(error) = &approval
            && self.all
            && self.consent.yes
            && !self.consent.dry_run
        {
            let reason = [notices::reason(error)];
            notices::post_outcome(api, application, notices::NOT_UPDATED, &plan.changes, &reason).await;
        }
        if !approval? {
            return Ok(());
        }

        let connection = Connection::new(config.kube.clone())?;
        let (entry, mut record) = match interrupted {
            Some(interrupted) => (UpdateEntry::resume(connection, &interrupted).await, interrupted.record),
            None => {
                let mut record = Record::new(application, plan.changes, plan.data);
                if work.is_some() {
                    let answers = if wrapped::images::needs_registry(application) {
                        context.check(&survey, &[application], Extent::Digests).await.answers
                    } else {
                        Answers::new()
                    };
                    record.images_before = wrapped::images::before_command(&survey, application, &answers);
                    record.is_delegated = true;
                }
                (UpdateEntry::open(connection, &record, &members.all).await, record)
            }
        };
        let finished = match entry.map_err(for_administrators) {
            Ok(entry) => {
                let Arguments { consent, patience, keep_data: keeps_data, .. } = *self;
                let update = Update {
                    config,
                    api,
                    entry,
                    consent,
                    patience,
                    keeps_data,
                    outdated_backup,
                    is_given_up: false,
                    work,
                };
                context.carry_out(update, &mut record).await
            }
            Err(error) => Finished::not_updated(error),
        };

        if finished.keeps_new_images
            && application.project.is_some()
            && let Err(error) = workloads::move_tags(api, context.user, &record).await
        {
            terminal::note!("warning: a service that is created anew would get the old image: {error:#}");
        }
        notices::post_outcome(api, application, finished.notice, &record.changes, &finished.remarks).await;
        finished.result
    }

    /// Checks one application for newer images, and plans their changes. Adds notes on newer tags, except with `--all`,
    /// which lists the newer tags once, at its end.
    async fn plan_images(
        &self,
        context: &Context<'_, impl UserLogins>,
        survey: &Survey,
        application: &Application,
    ) -> Plan {
        let extent = if self.all { Extent::Digests } else { Extent::DigestsAndTags };
        let findings = context.check(survey, &[application], extent).await;
        if !self.consent.dry_run {
            findings.store(&context.api).await;
        }

        let labels = findings.checks.labels(&application.namespace);
        let mut plan = Plan::new(survey, application, &findings.answers, &self.choice).with_labels(labels);
        if extent == Extent::Digests {
            return plan;
        }

        let versions = findings.checks.versions_of(application);
        for line in tag_advice::lines(&context.api, application, &versions).await {
            plan.note(line.trim_start().to_owned());
        }
        for image in &versions.images {
            let result = findings
                .checks
                .0
                .get(&application.namespace)
                .and_then(|check| check.images.get(&image.image));
            if let Some(problem) = result.and_then(|result| result.tags_problem.as_ref()) {
                plan.note(format!("newer tags of {} may be missing: {problem}", image.image));
            }
        }
        plan
    }

    async fn plan(
        &self,
        context: &Context<'_, impl UserLogins>,
        survey: &Survey,
        members: &Members<'_>,
        work: Option<&Work>,
    ) -> Result<Plan> {
        let application = members.all[0];
        let mut plan = match work {
            Some(work) => Plan::wrapping(application, work.step()),
            None => self.plan_images(context, survey, application).await,
        };
        if !plan.acts() {
            return Ok(plan);
        }

        let planned: Vec<ImageChange> = plan.changes.iter().map(Change::summary).collect();
        if !self.keep_data
            && let Some(found) = downgrade::find(context.api.kube(), application, &planned, None).await?
        {
            plan.refuse(format!(
                "nothing was changed: {}",
                way_back::downgrade_refusal(&found, "add --keep-data")
            ));
            return Ok(plan);
        }

        saving::add_to_plan(&mut plan, context.config, survey, members, self.no_backup)?;
        Ok(plan)
    }
}

impl<U: UserLogins> Context<'_, U> {
    async fn carry_out(&self, update: Update<'_>, record: &mut Record) -> Finished {
        let needs_preparation = record.phase == Phase::Preparing && record.backup.is_none();
        if needs_preparation && let Err(error) = update.prepare(self.user, record).await {
            return update.give_up(record, error).await;
        }
        update.finish(record).await
    }

    /// Returns the updates that are running or were interrupted. Empty if the user may not read the journal.
    async fn unfinished_updates(&self) -> Result<Vec<UpdateSummary>> {
        let journal = Journal::read_if_allowed(&self.api).await.context("look for interrupted updates")?;
        Ok(journal.entries().filter_map(Entry::open_update).collect())
    }

    async fn survey(&self, namespace: Option<&str>) -> Result<Survey> {
        let journal = Journal::read_if_allowed(&self.api).await.context("look for earlier updates")?;
        let updates = journal.entries().filter_map(Entry::update).collect();
        let survey = Survey { updates, ..Survey::read(&self.api, namespace).await? };
        Ok(survey.with_nodes(self.api.list_all().await.unwrap_or_default()))
    }

    /// Returns a line of advice for each application that has newer images, but that only its deployer (such as Helm)
    /// may change.
    async fn advice_for_others(&self, survey: &Survey, answers: &Answers) -> Vec<String> {
        let mut lines = Vec::new();
        for application in survey.listing.applications.iter().filter(|other| other.is_deployed_by_other()) {
            let changes = Plan::new(survey, application, answers, &Choice::default()).changes;
            let Some(deployer) = application.deployer.as_ref().filter(|_| !changes.is_empty()) else {
                continue;
            };

            let advice = helm::advice(&self.api, application, &changes).await.unwrap_or_else(|| {
                let images = BTreeSet::from_iter(changes.iter().map(|change| change.new.as_str()));
                format!("{}: {}", deployer.where_to_change(), Vec::from_iter(images).join(", "))
            });
            lines.push(format!("{}/{}: {advice}", application.namespace, application.name));
        }
        lines
    }

    /// Returns text with a paragraph of advice for each application that has newer tags. Each paragraph begins with an
    /// empty line.
    async fn advice_on_tags(&self, applications: &[Application], findings: &Findings) -> String {
        let mut text = String::new();
        for application in applications {
            let lines =
                tag_advice::lines(&self.api, application, &findings.checks.versions_of(application)).await;
            if !lines.is_empty() {
                text += &format!("\n\n{}/{}:", application.namespace, application.name);
                text.extend(lines.iter().map(|line| format!("\n  {}", terminal::printable(line))));
            }
        }
        text
    }

    async fn check(&self, survey: &Survey, applications: &[&Application], extent: Extent) -> Findings {
        Findings::gather(&self.api, self.user, &self.config.registries, survey, applications, extent).await
    }
}
