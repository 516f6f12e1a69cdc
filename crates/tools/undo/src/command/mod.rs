//! `isopod undo`: its arguments, and the choice of what to undo. `objects` runs an undo of objects, for which
//! `proposal` has what the user approves, and `outcome` what is checked and printed afterwards.

mod objects;
mod of_update;
mod outcome;
mod proposal;

use std::time::Duration;

use anyhow::{bail, ensure};
use application::check::{Check, Promise};
use application::orphans;
use application::{Application, advice};
use changes::{Changes, Choice};
use client::JsonApi;
use jiff::Timestamp;
use journal::{Journal, Step};
use terminal::{CommandLine, Consent, Steps, command, note, printable};

pub use self::of_update::revert_writes;
use crate::error::Error;
use crate::target::Target;
use crate::{Config, data, entry};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Arguments {
    /// What was deleted or changed: an application such as blog, or an object such as namespace/shop or
    /// configmap/settings
    #[arg(value_name = "APPLICATION|KIND/NAME", required_unless_present = "change")]
    object: Option<String>,
    #[arg(hide = true)]
    name: Option<String>,
    /// Namespace of the object [default: that of the kubeconfig, or any for an application]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Undo this change of the application, as isopod history APPLICATION names it; a restore needs no application
    /// [default: the last change]
    #[arg(long, value_name = "ID", conflicts_with_all = ["to", "values_from", "name"])]
    change: Option<String>,
    /// Return to the state at this time, such as 2h (ago) or "2026-05-01 22:00"; for a namespace, restore what it held
    /// then [default: before the last change]
    #[arg(long, value_name = "TIME", value_parser = history::command::time)]
    to: Option<Timestamp>,
    /// Give a Secret or ConfigMap the values of this copy, which a restore or an undo has made
    #[arg(long, value_name = "NAME", conflicts_with_all = ["to", "partial"])]
    values_from: Option<String>,
    /// Go on although something cannot be restored; claims whose files are gone get new, empty volumes
    #[arg(long)]
    partial: bool,
    /// Start older images on the present data, although newer images have used it
    #[arg(long, conflicts_with_all = ["with", "data_from", "values_from"])]
    pub keep_data: bool,
    /// Restore the data of this application too, such as a database that others use; may be repeated
    #[arg(long, value_name = "APPLICATION", conflicts_with = "values_from")]
    with: Vec<String>,
    /// Restore the data from this backup with the older images [default: the data that the undone change has saved]
    #[arg(long, value_name = "BACKUP", conflicts_with = "values_from")]
    data_from: Option<String>,
    /// True if the databases that other applications use too return without being named in `with`.
    #[arg(skip)]
    pub with_shared_databases: bool,
    /// How long to wait for the applications to answer; 0 skips that check [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = terminal::duration::parse)]
    pub wait_timeout: Option<Duration>,
    #[command(flatten)]
    consent: Consent,
}

/// A request to undo an application's unfinished update. It is passed to the crate `update`, which alone can do that.
pub struct OfApplication<'a> {
    pub namespace: Option<&'a str>,
    pub name: &'a str,
    pub consent: Consent,
    pub wait_timeout: Option<Duration>,
    /// True if only the images return, as with `--keep-data`.
    pub keep_data: bool,
}

impl Arguments {
    /// The arguments of `isopod undo -n NAMESPACE APPLICATION --change ID`.
    pub fn of_change(namespace: &str, application: &str, id: &str, consent: Consent) -> Arguments {
        let [namespace, object, change] = [namespace, application, id].map(|text| Some(text.to_owned()));
        Arguments { namespace, object, change, consent, ..Arguments::default() }
    }

    async fn target(&self, kube: &kube::Client, object: &str) -> Result<Target, Error> {
        let namespace = self.namespace.as_deref().unwrap_or(kube.default_namespace());

        let target = match (object.split_once('/'), &self.name) {
            (Some(_), _) if self.change.is_some() => {
                return Err(Error::Refused(
                    "--change needs an application; for one object, pass --to".into(),
                ));
            }
            (Some((kind, name)), None) if !kind.is_empty() && !name.is_empty() => {
                Target::object(kind, namespace, name)
            }
            (None, Some(name)) if !object.is_empty() && !name.is_empty() => {
                Target::object(object, namespace, name)
            }
            (None, None) if !object.is_empty() && self.values_from.is_none() => {
                Target::named(kube, self.namespace.as_deref(), object).await?
            }
            _ => return Err(Error::Refused("name one object as KIND/NAME, such as namespace/shop".into())),
        };

        Ok(Target { to: self.to.or(target.to), values_from: self.values_from.clone(), ..target })
    }

    /// Runs `isopod undo`. The callback `roll_back_update` undoes an unfinished update, and returns false if the
    /// application has none.
    pub async fn run(
        &self,
        kube: kube::Client,
        config: &Config,
        roll_back_update: impl AsyncFnOnce(&OfApplication<'_>) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let Arguments { consent, wait_timeout, keep_data, .. } = *self;
        let kube = recovery::stamp::client(kube);
        let api = JsonApi::new(kube.clone());
        let journal = changes::read_journal(&api).await?;
        let Some(object) = &self.object else { return self.run_without_application(config, &journal) };

        let target = self.target(&kube, object).await?;
        let is_listed = self.change.is_some() || target.to.is_none();
        let Some(application) = target.application.clone().filter(|_| is_listed) else {
            if self.change.is_some() {
                let undo =
                    advice::isopod(command!("undo", ..CommandLine::flags("-n", &self.namespace), object));
                let orphans = orphans::advice(&api, Some(target.scope()), object).await;
                bail!(
                    "nothing was changed, because {object} has been deleted. To restore it, run: {undo}{orphans}"
                );
            }

            return self.revert(&kube, config, &target, &journal).await;
        };

        let changes = Changes::read(&kube, &journal, &application).await?;
        let choice = match &self.change {
            Some(id) => choose_named(&changes, &journal, &application, id),
            None => changes.choose_last(),
        };

        let Application { namespace, name, .. } = &application;
        match choice {
            // Only the application's deletion is left to undo, and `target.to` is the time just before it.
            Choice::Objects(_) if target.deletion.is_some() => {
                ensure!(
                    self.change.as_ref().is_some_and(|id| changes.is_last(id)),
                    "nothing was changed, because {name} has been deleted since. To restore it, run: {}{}",
                    advice::isopod(command!("undo -n", namespace, name)),
                    orphans::advice(&api, Some(namespace), name).await
                );
                self.revert(&kube, config, &target, &journal).await
            }
            Choice::Objects(reversal) => {
                self.revert(&kube, config, &Target { reversal, ..target }, &journal).await
            }
            Choice::Files { steps, notes } => self.restore_replaced(config, &steps, &notes),
            Choice::UnfinishedUpdate => {
                ensure!(
                    self.with.is_empty() && self.data_from.is_none(),
                    "nothing was changed: an unfinished update restores the data that it has saved, so --with and \
                     --data-from do not apply"
                );
                let request =
                    OfApplication { namespace: Some(namespace), name, consent, wait_timeout, keep_data };
                ensure!(
                    roll_back_update(&request).await?,
                    "nothing was changed: the update of {name} has just ended"
                );
                Ok(())
            }
            Choice::Nothing(reason) => {
                self.give_up_earlier_attempt(config, &api, &target, &journal).await?;
                self.check_only(config, &api, &application, &reason).await
            }
            Choice::Refuse(reason) => {
                self.give_up_earlier_attempt(config, &api, &target, &journal).await?;
                Err(Error::Refused(reason).into())
            }
        }
    }

    /// Runs `isopod undo --change ID` without an application's name. That works only for a restore, which may concern
    /// several applications, or none.
    fn run_without_application(&self, config: &Config, journal: &Journal) -> anyhow::Result<()> {
        let id = self.change.as_deref().unwrap_or_default();
        ensure!(self.namespace.is_none(), "--namespace needs an application");

        match Changes::of_journal(journal).choose_named(id) {
            Some(Choice::Files { steps, notes }) => self.restore_replaced(config, &steps, &notes[..1]),
            Some(Choice::Nothing(reason)) => self.do_nothing(config, &reason),
            Some(Choice::Refuse(reason)) => bail!(reason),
            _ => bail!(
                "nothing was changed: the journal has no restore {}. For another kind of change, name its application \
                 too. The files that an older restore has replaced may still be in: {}",
                printable(id),
                advice::isopod("trash list")
            ),
        }
    }

    fn restore_replaced(&self, config: &Config, steps: &[Step], notes: &[String]) -> anyhow::Result<()> {
        ensure!(!self.partial, "nothing was changed: --partial does not apply to the undo of a restore");
        ensure!(
            !self.keep_data && self.with.is_empty() && self.data_from.is_none(),
            "nothing was changed: --keep-data, --with and --data-from do not apply to the undo of a restore"
        );
        notes.iter().for_each(|line| note!("{line}"));
        data::restore_replaced(config, steps, self.consent, self.wait_timeout)
    }

    /// Called when `undo --change ID` is refused or has nothing to do: closes as failed the journal entry that an
    /// interrupted undo of the same change has left open, if there is one. A dry run closes nothing. An undo that later
    /// changes have overtaken must not count as unfinished work for ever.
    async fn give_up_earlier_attempt(
        &self,
        config: &Config,
        api: &JsonApi,
        target: &Target,
        journal: &Journal,
    ) -> anyhow::Result<()> {
        let Some(id) = self.change.as_deref().filter(|_| !self.consent.dry_run) else { return Ok(()) };
        entry::close_interrupted(config, api, journal, entry::plan(target, Some(id), self.flags(), &[])).await
    }

    fn do_nothing(&self, config: &Config, reason: &str) -> anyhow::Result<()> {
        note!("{reason}");
        self.consent.approve(&config.cluster, &Steps::new("Undo it?", Vec::new())).map(drop)
    }

    /// Prints the `reason` why there is nothing to undo, and then checks the application's health, except in a dry run.
    /// Even an undo that changes nothing fails if the application is unhealthy.
    async fn check_only(
        &self,
        config: &Config,
        api: &JsonApi,
        application: &Application,
        reason: &str,
    ) -> anyhow::Result<()> {
        self.do_nothing(config, reason)?;
        if self.consent.dry_run {
            return Ok(());
        }

        let work = async |check: &Check| {
            check.require(&application.namespace, &application.name);
            check.cover(&application.namespace).await
        };
        Check::around(api, Promise::Recovers, self.wait_timeout, work).await.map(drop)
    }
}

/// Decides what the undo of the application's change `id` has to do. Refuses if there is no such change.
fn choose_named(changes: &Changes, journal: &Journal, application: &Application, id: &str) -> Choice {
    // The undo command that a restore prints names the application that the restore was asked for. That application may
    // no longer use the restored files, so its own list may lack the restore.
    let is_in_scope = journal.entry(id).is_some_and(|entry| entry.scopes.contains(&application.scope()));
    let chosen = changes
        .choose_named(id)
        .or_else(|| is_in_scope.then(|| Changes::of_journal(journal).choose_named(id))?);

    chosen.unwrap_or_else(|| {
        let Application { namespace, name, .. } = application;
        Choice::Refuse(format!(
            "nothing was changed: {name} has no change {}. It may have expired, have changed nothing, or be visible only \
             to administrators. To see the changes, run: {}",
            printable(id),
            advice::isopod(command!("history -n", namespace, name, "--list"))
        ))
    })
}
