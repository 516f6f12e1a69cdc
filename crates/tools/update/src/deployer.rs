//! An update for a deployer that knows its new images and sets them itself, as `isopod compose up` does.
//!
//! The journal's entry is closed as soon as the data is saved, before the deployer's first write. So nothing is left to
//! continue: the deployer's own command can be repeated at any point, and its writes have the entry's stamp, by which
//! `isopod undo` finds their data. A failed release stays, because the user's file names it.

use std::sync::OnceLock;

use anyhow::{Context, Result, bail};
use application::check::Check;
use application::verdict::Unfinished;
use application::{Application, advice};
use backup::Members;
use changes::downgrade;
use client::JsonApi;
use journal::updates::{ImageChange, UpdateOutcome};
use recovery::connection::Connection;
use recovery::executor::Stopped;
use recovery::wait::Wait;
use terminal::{Consent, Plan as _, StandardStreams, Undecided, command, note, print_line};
use tokio::task::block_in_place;

use crate::Config;
use crate::entry::UpdateEntry;
use crate::execute::asks_to_keep;
use crate::notices::{self, UNDECIDED};
use crate::plan::Plan;
use crate::record::{Change, Phase, Record};
use crate::saving::{self, Saving};
use crate::survey::Survey;
use crate::way_back::downgrade_refusal;

// The risks to its data that the user accepts with a new image. Clap would take a doc comment for the command's own.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Risks {
    /// Do not save the data before a service gets another image, so that no undo can restore it
    #[arg(long)]
    pub no_backup: bool,
    /// Start an older image on the present data, although a newer image has used it
    #[arg(long)]
    pub keep_data: bool,
}

/// A planned change of images that needs the application's data to be saved first.
pub struct Switch {
    config: Config,
    api: JsonApi,
    application: Application,
    plan: Plan,
    /// The ID of the journal's entry, once the data is saved.
    entry: OnceLock<String>,
}

impl Switch {
    /// Plans to save the data of the application `name` before its images change. `None` if it has no data, or with
    /// `--no-backup`. Fails if the data cannot be saved, or if one of the images is older than the data.
    ///
    /// `absent_workloads` are those that the deployer is about to create. Without them, the files that a stopped
    /// project only reads would count as its data.
    pub async fn plan(
        config: Config,
        namespace: &str,
        name: &str,
        changes: &[ImageChange],
        absent_workloads: &[serde_json::Value],
        risks: Risks,
    ) -> Result<Option<Switch>> {
        let api = JsonApi::new(recovery::stamp::client(client::connect(config.kube.clone())?));
        let (survey, is_whole) = match Survey::read(&api, None).await.and_then(Survey::complete) {
            Ok(survey) => (survey, true),
            Err(_) if !api.may(serde_json::json!({"verb": "*", "group": "*", "resource": "*"})).await? => {
                (Survey::read(&api, Some(namespace)).await?, false)
            }
            Err(error) => return Err(error),
        };
        let mut objects = survey.objects;
        absent_workloads.iter().for_each(|workload| objects.add(workload));
        let survey = Survey::new(objects);

        let mut named = survey.listing.named(name).into_iter();
        let Some(application) = named.find(|own| own.namespace == namespace) else { return Ok(None) };

        let members = Members::read_for_update(&api, &survey.listing, application, &[]).await?;
        if !members.all.iter().any(|member| member.writes_data()) {
            return Ok(None);
        }
        if !risks.keep_data
            && let Some(found) = downgrade::find(api.kube(), application, changes, None).await?
        {
            bail!("nothing was changed: {}", downgrade_refusal(&found, "add --keep-data"));
        }
        if risks.no_backup {
            return Ok(None);
        }
        if !is_whole {
            bail!(
                "nothing was changed, because only an administrator can save the data before a new image uses it. To do \
                 without, add --no-backup"
            );
        }

        let mut plan = Plan::of_deployer(application, changes.iter().map(Change::from).collect());
        saving::add_to_plan(&mut plan, &config, &survey, &members, false)?;
        if let Some(refusal) = plan.refusal() {
            bail!(refusal);
        }

        let application = application.clone();
        Ok(Some(Switch { config, api, application, plan, entry: OnceLock::new() }))
    }

    /// The sentences that say what [`Switch::run`] does, and what it leaves out.
    pub fn steps(&self) -> Vec<String> {
        self.plan.saving_lines()
    }

    /// Saves the data, runs `switch` while no pod can use that data, and then runs `start`. After `switch`, no pod of
    /// an old image may be left, and none of a new image may have started.
    pub async fn run(
        &self,
        check: &Check,
        switch: impl Future<Output = Result<()>>,
        start: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let (switch, start) = (Box::pin(switch), Box::pin(start));
        self.steps().iter().for_each(|line| note!("{}", terminal::printable(line)));
        if self.plan.data.is_empty() {
            return start.await;
        }

        let Application { namespace, name, .. } = &self.application;
        let survey = Survey::read(&self.api, None).await?.complete()?;
        let application = backup::find_application(&survey.listing, Some(namespace), name)?;
        let members = Members::read_for_update(&self.api, &survey.listing, application, &[]).await?.all;

        let record = Record::new(application, self.plan.changes.clone(), self.plan.data.clone());
        let record = Record { is_delegated: true, ..record };
        let mut entry = Some(self.open_entry(&record, &members).await?);

        let saving = Saving {
            config: &self.config,
            check,
            members: &members,
            data: record.data.clone(),
            entry: entry.iter().map(UpdateEntry::id).collect(),
            command: record.command(),
        };
        let while_stopped = |name: String, _: &mut Stopped<'_>| {
            let entry = entry.take().context("the update's entry is closed")?;
            self.entry.get_or_init(|| entry.id());

            let record = Record { backup: Some(name), phase: Phase::Updating, ..record.clone() };
            entry.store(&record)?;
            entry.close(&record, Some(UpdateOutcome::Held))?;
            switch.wait()
        };
        let spared_pods = || Ok(saving::pods_of_others(&survey, &members));
        let saved = block_in_place(|| saving.run(spared_pods, while_stopped));

        if let Some(unused) = entry {
            unused.close(&record, None)?;
            return saved.map(drop).context("no service was changed");
        }
        let _completing = saved?.completing;
        start.await
    }

    async fn open_entry(&self, record: &Record, members: &[&Application]) -> Result<UpdateEntry> {
        // An earlier command may have been killed while it saved the data.
        let connection = Connection::new(self.config.kube.clone())?;
        block_in_place(|| recovery::executor::clean_up_as_client(&connection))?;

        let unfinished = Unfinished::read(&self.api).await?;
        if let Some(work) =
            unfinished.iter().find(|work| work.is_update() && work.concerns(&self.application))
        {
            let undo = work.undo_command().unwrap_or_default();
            bail!("no service was changed, because {work}. {}. Or undo it: {undo}", work.advice());
        }
        UpdateEntry::open(connection, record, members).await
    }

    /// Ends the update with the `outcome` of the deployer's command. If that is undecided, a person is asked whether
    /// the release stays. Without a person it stays, and a notification says so.
    pub async fn conclude(&self, outcome: Result<()>, consent: Consent) -> Result<()> {
        let Some(id) = self.entry.get() else { return outcome };
        let Application { namespace, name, .. } = &self.application;

        let error = match outcome {
            Ok(()) => {
                let undo = advice::isopod(command!("undo -n", namespace, name, "--change", id));
                print_line!("To undo the update, run: {undo}");
                return Ok(());
            }
            Err(error) if Undecided::is_cause_of(&error) => error,
            Err(error) => return Err(error),
        };

        let reason = format!("{error:#}");
        if !consent.yes && terminal::Terminal::is_interactive(&StandardStreams) {
            note!("{reason}");
        }
        match asks_to_keep(&StandardStreams, consent)? {
            Some(true) => Ok(()),
            Some(false) => {
                self.undo(id).await?;
                bail!("the new images were undone, with their data")
            }
            None => {
                notices::post_outcome(&self.api, &self.application, UNDECIDED, &self.plan.changes, &[reason])
                    .await;
                Err(error)
            }
        }
    }

    async fn undo(&self, id: &str) -> Result<()> {
        let Config { kube, cluster, backups, .. } = &self.config;
        let config = undo::Config { kube: kube.clone(), cluster: cluster.clone(), backups: backups.clone() };

        let Application { namespace, name, .. } = &self.application;
        let mut arguments = undo::Arguments::of_change(namespace, name, id, Consent::YES);
        arguments.with_shared_databases = true;
        Box::pin(arguments.run(client::connect(kube.clone())?, &config, async |_| Ok(false))).await
    }
}
