//! `isopod backup create`.

mod application;
mod before_update;
mod completion;
mod down_nodes;
mod expiry;
mod guard;
mod images;
mod places;
mod remainder;
mod replaced;
mod room;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ::application::advice;
use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use journal::lock::{Extent, Loan, Lock, Overtaken};
use journal::{Journal, Place, Step};
use recovery::connection::Connection;
use recovery::executor;
use recovery::say;
use volume_copy::Images;

pub use self::before_update::{UpdateBackup, Upload};
pub use self::completion::Completing;
use self::down_nodes::DownNodes;
use self::guard::{Guard, has_only_updates};
pub(crate) use self::remainder::save_remainders;
pub(crate) use self::replaced::ReplacedFiles;
use crate::application_data::ApplicationData;
use crate::catalog::{BROKEN_UPLOADS, Backup, Catalog, MANUAL, UNCOVERED};
use crate::config::Config;
use crate::index::{self, Index};
use crate::lineage::Lineage;
use crate::output::count_places;
use crate::restic::{Restic, Snapshot, WriteFailed, is_repository_full};
use crate::settings::Settings;
use crate::status::{EXPIRY_ADVICE, Faults, Status};
use crate::{cluster_archive, files, retention};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct CreateOptions {
    /// Save only the volumes and bind mounts of this application [default: the whole cluster]
    #[arg(conflicts_with_all = ["init", "if_due"])]
    pub application: Option<String>,
    /// The application's namespace [default: any]
    #[arg(long, short, requires = "application")]
    pub namespace: Option<String>,
    /// Save the data of this application of the namespace too, such as a shared database; may be repeated
    #[arg(long, value_name = "APPLICATION", requires = "application")]
    pub with: Vec<String>,
    /// Create the repository although one that this cluster used there has disappeared
    #[arg(long)]
    pub init: bool,
    /// Do nothing if another server has made the scheduled backup meanwhile
    #[arg(long, hide = true)]
    pub if_due: bool,
}

/// Provides the parts of a backup that come from the server on which it runs: the datastore's snapshot and the server's
/// settings.
pub trait Server {
    /// Takes a new snapshot of the cluster's datastore. `None` if the datastore is external.
    fn snapshot(&self, api: &Connection) -> Result<Option<File>>;
    fn settings(&self) -> Result<Settings>;
}

/// The repository that a backup of the whole cluster goes to.
#[derive(Clone, Copy, PartialEq)]
enum Target {
    /// The repository of `--backup-repository`.
    First,
    /// The repository of `--backup-second-repository`. `command_began` is when the command started, before its backup
    /// to the first repository.
    Second { command_began: Timestamp },
}

/// How an attempt at a backup has ended, unless it has failed.
enum Attempt {
    Complete,
    /// Nothing was done, because no scheduled backup is due, usually since another server has already made it.
    NotDue,
}

/// Makes a backup, deletes expired backups, and records the outcome in the cluster. Only a complete backup is a
/// success. If the whole cluster is saved, a second repository then gets a backup of its own, even if the first backup
/// has failed.
///
/// Other commands do not wait for the upload, so the files that were read meanwhile may be half changed. If an update
/// comes in between, a manual backup therefore starts again. If a restore does, the backup ends, because its hooks
/// could overwrite a restored dump.
pub fn create(config: &Config, api: &Connection, server: &dyn Server, options: &CreateOptions) -> Result<()> {
    if let Some(name) = &options.application {
        return application::create(config, api, options, name);
    }

    let command_began = Timestamp::now();
    let first = match create_despite_updates(config, api, server, options, Target::First) {
        Ok(Attempt::NotDue) => return Ok(()),
        Err(error) if error.is::<Overtaken>() => return end_after_restore(api, options),
        outcome => outcome.map(drop),
    };

    match (first, create_second(config, api, server, options, command_began)) {
        (Err(first), Err(second)) => bail!("{first:#}; and {second:#}"),
        (first, second) => first.and(second),
    }
}

/// Makes a new backup in the second repository, if there is one, unless the user has sent the first backup to another
/// repository than the usual one. It fails if a restore has run since `command_began`. It does not copy the first
/// backup, because that would spread any damage in the first repository.
fn create_second(
    config: &Config,
    api: &Connection,
    server: &dyn Server,
    options: &CreateOptions,
    command_began: Timestamp,
) -> Result<()> {
    let Some(second) = config.for_second_repository() else { return Ok(()) };
    // The user has sent this one backup elsewhere, such as to a USB disk.
    if !options.if_due && !Status::load(api)?.is_usual(&Restic::new(config)?.location()) {
        return Ok(());
    }

    say!("backing up to the second repository");
    let outcome = create_despite_updates(&second, api, server, options, Target::Second { command_began });
    let recorded =
        Status::record_second_attempt(api, outcome.as_ref().err().map(|error| format!("{error:#}")));
    outcome.context("the backup to the second repository failed").and(recorded)
}

/// Makes a backup of the whole cluster, and starts a manual backup again whenever an update interrupts it. Fails with
/// [`Overtaken`] after any other interruption.
fn create_despite_updates(
    config: &Config,
    api: &Connection,
    server: &dyn Server,
    options: &CreateOptions,
    target: Target,
) -> Result<Attempt> {
    loop {
        let mut earlier = Journal::default();
        match create_once(config, api, server, options, target, &mut earlier) {
            Err(error) if error.is::<Overtaken>() => {}
            outcome => return outcome,
        }

        if options.if_due || !has_only_updates(&Journal::load(api)?, &earlier) {
            bail!(Overtaken);
        }
        say!("note: an update has interrupted the backup, which now starts again");
    }
}

/// Makes one attempt at a backup of the whole cluster. Fails with [`Overtaken`] if another command has interrupted it.
///
/// `earlier_journal` is set to the journal as it was once the lock was taken. It includes the entries of the
/// commands that the backup has waited for.
fn create_once(
    config: &Config,
    api: &Connection,
    server: &dyn Server,
    options: &CreateOptions,
    target: Target,
    earlier_journal: &mut Journal,
) -> Result<Attempt> {
    let restic = &Restic::new(config)?;
    let schedule = config.flags.schedule()?;
    let (transfers, lock) = Lock::take_with_transfers(api, config.prepared_data_dir()?, &Extent::cluster())?;
    let status = Status::load(api)?;
    let now = Timestamp::now();

    if let Target::Second { command_began } = target {
        // The second backup's hooks could overwrite a restored dump.
        ensure!(!status.was_restored_since(command_began), "a restore has come in between");
    } else if options.if_due
        && schedule.as_ref().and_then(|schedule| status.due(schedule, now)).is_none_or(|due| due > now)
    {
        return Ok(Attempt::NotDue);
    }

    let is_second = target != Target::First;
    let is_usual = !is_second && (options.if_due || status.is_usual(&restic.location()));
    let (prune_deferred_since, expiry) = match is_second {
        true => (status.second.prune_deferred_since, status.second.expiry.clone()),
        false => (status.prune_deferred_since.filter(|_| is_usual), status.faults.expiry.clone()),
    };

    let backup = Backup::begin(Lineage::load(api)?, now);
    let mut run = Run {
        is_scheduled: options.if_due,
        prune_deferred_since,
        faults: Faults { expiry, ..Faults::default() },
        ..Run::new(config, api, restic, backup)
    };

    let earlier = run.prepare(&lock, &status, options);
    earlier_journal.clone_from(&run.journal);
    // After a failed preparation, the backup keeps the lock. If the journal has work that cannot be completed, each
    // retry of that work would otherwise take the lock, and so end the backup.
    let is_prepared = earlier.is_ok() && run.index.failures.is_empty();
    let loan = if is_prepared { lock.lend(api)? } else { Loan::Refused(Box::new(lock)) };
    let saved = earlier.and_then(|earlier| run.save(server, &loan, &earlier, &status, options));

    let mut lock = match loan.end(api, &config.data_dir) {
        Ok(lock) => lock,
        Err(error) => return saved.and(Err(error)),
    };
    if saved.as_ref().is_err_and(anyhow::Error::is::<Overtaken>) {
        anyhow::bail!(Overtaken);
    }

    let check_locks = |lock: &Lock| transfers.verify().and_then(|()| lock.verify());
    let saved_to = saved.is_ok().then(|| restic.location());
    let outcome = match saved
        .map(|catalog| check_locks(&lock).and_then(|()| run.expire(&lock, &catalog, options.if_due)))
    {
        Ok(Ok(Some(deleting))) => {
            let loan = lock.lend(api)?;
            let pruned = run.prune(deleting, &loan);
            lock = loan.end(api, &config.data_dir)?;
            run.conclude(pruned)
        }
        Ok(expiry) => run.conclude(expiry.map(drop)),
        Err(error) => Err(error),
    };

    // After any other failure, the uploaded data stays for the next attempt.
    if outcome.as_ref().is_err_and(is_repository_full)
        && let Err(error) = check_locks(&lock).and_then(|()| run.make_room(&lock))
    {
        say!("warning: failed to free space in the backup repository: {error:#}");
    }

    let mut status = Status::load(api)?;
    let failure = outcome.as_ref().err().map(|error| format!("{error:#}"));

    if is_usual {
        status.prune_deferred_since = run.prune_deferred_since;
        if let Some(repository) = saved_to {
            run.abandon_vanished_places()?;
            status.record_backup(&run.backup, &run.index, repository);
            status.inherited = std::mem::take(&mut run.inherited);
            status.record_attempt(Timestamp::now(), None);
            status.record_faults(run.faults);
            if config.flags.second_repository().is_some() {
                status.second.behind_since.get_or_insert(Timestamp::now());
            }
        } else {
            status.record_attempt(Timestamp::now(), failure);
        }
    } else if is_second {
        status.record_second_backup(saved_to, run.faults, run.prune_deferred_since);
    } else {
        status.record_elsewhere(saved_to, failure);
    }

    status.update_deadlines(schedule.as_ref(), now);
    outcome.and(status.save(api)).map(|()| Attempt::Complete)
}

/// Ends a backup that a restore has interrupted, and postpones the next scheduled backup. A manual backup fails. The
/// interruption is not recorded as a problem of the backups, unless it makes them overdue.
fn end_after_restore(api: &Connection, options: &CreateOptions) -> Result<()> {
    Status::record_restore(api)?;
    ensure!(
        options.if_due,
        "no backup was made, because {Overtaken}. Repeat the command, which continues the upload"
    );
    say!("{Overtaken}. It continues within an hour");
    Ok(())
}

/// The pass that a [`Run`] is making over the volumes and host paths. Only the backup before an update has two passes.
enum Pass<'a> {
    /// The single pass of an ordinary backup.
    Only,
    /// The first pass before an update, while the pods still run. `returning` is the data that a failed update would
    /// restore. Its copies go into `draft`, a temporary backup that is not listed.
    Upload { draft: Box<Backup>, returning: &'a ApplicationData },
    /// The second pass before an update, with the pods stopped. It saves the changes since the first pass.
    Remainder,
}

/// The state of one backup while it is being made.
struct Run<'a> {
    config: &'a Config,
    api: &'a Connection,
    restic: &'a Restic,
    backup: Backup,
    /// The data of the application that is backed up. `None` if the whole cluster is saved.
    application: Option<&'a ApplicationData>,
    pass: Pass<'a>,
    is_scheduled: bool,
    index: Index,
    /// The journal of restores and updates, as it was when the backup began.
    journal: Journal,
    /// The container images of this server. Empty until they are saved.
    own_images: Images,
    /// The nodes that were found to be down. Empty until the volumes and host paths are saved.
    down_nodes: DownNodes,
    /// The number of scheduled backups of each earlier cluster that this cluster was restored from. See
    /// [`retention::inherited`].
    inherited: BTreeMap<String, usize>,
    /// How many of the failures that the backup's index lists are volumes or host paths that the backup does not even
    /// try to save.
    uncovered: usize,
    /// The failures of single volumes and host paths, which the inventory shows too. They are appended to the index's
    /// failures once everything is saved.
    place_failures: Vec<String>,
    /// How many transfers from nodes broke off.
    broken_uploads: usize,
    /// Since when freeing the space of expired backups (restic's prune) has been put off. `None` if no prune is
    /// pending.
    prune_deferred_since: Option<Timestamp>,
    faults: Faults,
}

impl<'a> Run<'a> {
    fn new(config: &'a Config, api: &'a Connection, restic: &'a Restic, backup: Backup) -> Run<'a> {
        Run {
            config,
            api,
            restic,
            backup,
            application: None,
            pass: Pass::Only,
            is_scheduled: false,
            index: Index { format: index::FORMAT, ..Index::default() },
            journal: Journal::default(),
            own_images: Images::default(),
            down_nodes: DownNodes::default(),
            inherited: BTreeMap::new(),
            uncovered: 0,
            place_failures: Vec::new(),
            broken_uploads: 0,
            prune_deferred_since: None,
            faults: Faults::default(),
        }
    }

    /// Opens the repository, cleans up after interrupted commands, and loads the journal. Returns the backups that the
    /// repository already has.
    fn prepare(&mut self, lock: &Lock, status: &Status, options: &CreateOptions) -> Result<Catalog> {
        ensure!(
            !self.config.restore_marker().exists(),
            "a restore is unfinished. Repeat its command, isopod backup restore, to complete it"
        );

        save_remainders(self.restic);
        let earlier = self.open_repository(status, options)?;
        if !options.if_due || earlier.0.is_empty() {
            self.warn_of_shared_disk();
        }

        self.inherited = retention::inherited(&earlier, &self.backup.lineage, self.backup.began);
        if let Err(error) = executor::clean_up(self.api, lock) {
            self.index.failures.push(format!("{error:#}"));
        }
        self.journal = Journal::load(self.api)?;
        Ok(earlier)
    }

    /// Gives up the unfinished restores of volumes and host paths that no longer exist, because no command can finish
    /// them. Steps that began or changed during the backup are left alone, because they may write to a volume that the
    /// backup does not know.
    fn abandon_vanished_places(&self) -> Result<()> {
        let has_vanished = |step: &Step, place: &Place| {
            self.journal.step(&step.id) == Some(step)
                && self.index.inventory.iter().all(|entry| entry.key != place.key)
        };
        Journal::edit(self.api, |journal| drop(journal.abandon(has_vanished))).map(drop)
    }

    fn warn_of_shared_disk(&self) {
        let location = self.restic.location();
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        let shares_disk = |location: &str| {
            location.starts_with('/') && device(location.as_ref()) == device(&self.config.data_dir)
        };
        if shares_disk(&location) && self.config.flags.second_repository().is_none_or(shares_disk) {
            say!(
                "warning: the repository {location} is on the same disk as the cluster's data, and would be lost with it"
            );
        }
    }

    /// Saves the cluster's objects, the images, the volumes and host paths, and then the index. `loan` tells whether
    /// another command has taken the lock meanwhile, and `earlier` has the backups from before this one. Returns all
    /// backups in the repository, including the new one.
    fn save(
        &mut self,
        server: &dyn Server,
        loan: &Loan,
        earlier: &Catalog,
        status: &Status,
        options: &CreateOptions,
    ) -> Result<Catalog> {
        // Objects before volumes: a volume without its claim does no harm, but a claim without its volume does.
        self.save_cluster(server)?;
        // Images before volumes: a large volume may take all the room in the repository, except the room for the index.
        let guard = &Guard::Cluster(loan);
        self.save_images(guard)?;
        self.save_places(guard, earlier, status)?;
        self.save_index(earlier, status, !options.if_due)
    }

    /// Checks the repository's structure, reads saved files back if that is due, and writes the index: the backup's
    /// table of contents, which makes the data count as a backup. `earlier` has the backups from before this one.
    /// Returns all backups in the repository, including the new one.
    fn save_index(&mut self, earlier: &Catalog, status: &Status, is_manual: bool) -> Result<Catalog> {
        self.faults.parts = (!self.index.failures.is_empty()).then(|| self.index.failures.join("; "));
        self.index.failures.append(&mut self.place_failures);

        // Restic does not store data again that its own index lists, even if the file with that data is lost.
        self.restic.check_structure()?;
        let mut catalog = Catalog::read(self.restic)?;
        let stored = catalog.0.iter_mut().find(|backup| backup.name == self.backup.name);
        let stored = stored.context("the repository has lost the backup that was just saved")?;
        if status.damaged_repository().is_some() {
            // Any unchanged file may share the damage.
            self.read_back(stored, None);
        } else if let Some(turn) = earlier.due_read_back(&self.backup).filter(|_| self.application.is_none())
        {
            self.read_back(stored, Some(turn));
        }

        stored.snapshots.push(self.write_index(is_manual)?);
        Ok(catalog)
    }

    /// Fails unless all that was saved so far is sound.
    fn refuse_flaw(&mut self) -> Result<()> {
        self.index.failures.append(&mut self.place_failures);
        match self.index.flaw() {
            Some(flaw) => bail!("the backup would be {flaw}"),
            None => Ok(()),
        }
    }

    fn write_index(&self, is_manual: bool) -> Result<Snapshot> {
        let mut tags = vec![
            format!("{UNCOVERED}={}", self.uncovered),
            format!("{BROKEN_UPLOADS}={}", self.broken_uploads),
        ];
        tags.extend(is_manual.then(|| MANUAL.to_owned()));
        write_index(self.restic, &self.backup, &self.index, tags)
    }

    fn read_back(&mut self, stored: &Backup, turn: Option<u64>) {
        let read = files::read_back(self.restic, stored, &self.index, turn);
        if !read.damaged.is_empty() {
            let advice = self.restic.repair_advice();
            let damage = format!("{}. If the repository is damaged, {advice}", read.damaged.join("; "));
            self.index.failures.push(format!("reading it back failed: {damage}"));
            self.faults.read_back = Some(damage);
        } else if read.files > 0 {
            say!(
                "read back {} intact: {}",
                terminal::count(read.files as usize, "file"),
                terminal::size(read.bytes)
            );
        }
        self.index.read_back = Some(read);
    }

    fn open_repository(&self, status: &Status, options: &CreateOptions) -> Result<Catalog> {
        let location = self.restic.location();
        let may_create = options.init || !status.has_used(&location);
        let (snapshots, doubt) = match self.restic.snapshots() {
            Err(error) if may_create && self.restic.may_be_missing(&error) => (None, Some(error)),
            snapshots => (snapshots?, None),
        };

        if let Some(snapshots) = snapshots {
            self.restic.remove_stale_locks()?;
            let catalog = Catalog::of(snapshots);
            if catalog.has_interrupted_upload(&self.backup.lineage.cluster)
                && let Err(error) = self.restic.index_uploaded_data()
            {
                say!("warning: some data of the interrupted backup may be uploaded again: {error:#}");
            }
            return Ok(catalog);
        }

        let elsewhere = if self.restic.is_local() {
            ", or is on another server. All servers need the same one"
        } else {
            ""
        };
        ensure!(
            may_create,
            "the repository {location} has disappeared{elsewhere}. Mount its disk, or start a new one: {}",
            advice::isopod("backup create --init")
        );

        self.restic.init().map_err(|error| match doubt {
            Some(doubt) => anyhow::anyhow!("{doubt:#}; and {error:#}"),
            None => error,
        })?;
        say!("created the repository {location}. Keep a copy of its password on another machine");
        Ok(Catalog(Vec::new()))
    }

    fn save_cluster(&mut self, server: &dyn Server) -> Result<()> {
        let settings = server.settings()?;
        let snapshot = server.snapshot(self.api).context("cannot save a snapshot of the store")?;
        if snapshot.is_none() {
            self.index
                .not_covered
                .push("the external datastore: only namespaces and volumes can be restored".into());
        }

        self.index.cluster_bytes = self.restic.save(index::CLUSTER_FILE, &self.backup.tags(), |out| {
            let mut archive = cluster_archive::Writer::new(out);
            archive.add_objects(self.api, &mut self.index)?;
            archive.finish(snapshot, &settings, &self.config.data_dir)
        })?;
        say!("saved the cluster: {}", terminal::size(self.index.cluster_bytes));
        Ok(())
    }

    /// Saves the objects of one namespace. In the backup of an application, they show which workloads the saved files
    /// belong to.
    /// The namespaces of the application's databases are saved too.
    fn save_namespace(&mut self, namespace: &str) -> Result<()> {
        let of_databases = self.application.iter().flat_map(|data| &data.elsewhere);
        self.save_namespaces(
            of_databases.map(|part| part.namespace.clone()).chain([namespace.to_owned()]).collect(),
        )
    }

    fn save_namespaces(&mut self, namespaces: BTreeSet<String>) -> Result<()> {
        self.index.cluster_bytes = self.restic.save(index::CLUSTER_FILE, &self.backup.tags(), |out| {
            let mut archive = cluster_archive::Writer::new(out).only_namespaces(namespaces.clone());
            archive.add_objects(self.api, &mut self.index)?;
            archive.finish_objects()
        })?;
        Ok(())
    }

    /// Records in the backup's index that saving the part `what` has failed, and lets the backup go on. Use it for
    /// parts other than single volumes and host paths, such as images. Returns the error if a write to the repository
    /// has failed.
    fn fail(&mut self, what: &str, error: anyhow::Error) -> Result<()> {
        self.index.failures.push(tolerate(what, error)?);
        Ok(())
    }

    /// Prints the outcome of the backup, and fails unless it is complete. `expiry` is the result of deleting the
    /// expired backups, whose failure only gets a warning.
    fn conclude(&mut self, expiry: Result<()>) -> Result<()> {
        self.index.archive_notes().iter().for_each(|line| say!("{line}"));
        self.index.not_covered.iter().for_each(|line| say!("not covered: {line}"));

        if let Err(error) = expiry {
            say!("warning: the expired backups could not be deleted: {error:#}. {EXPIRY_ADVICE}");
            self.faults.expiry = Some(format!("{error:#}"));
        }

        let name = &self.backup.name;
        if let Some(flaw) = self.index.flaw() {
            bail!("backup {name} is {flaw}");
        }

        let bytes = self.index.files().map(|(_, bytes)| bytes).sum();
        say!(
            "backup {name} is complete: {}, {} in all",
            count_places(self.index.contents().count(), self.index.single_files()),
            terminal::size(bytes)
        );
        Ok(())
    }
}

/// Saves the `index`, which makes the snapshots of `backup` a backup.
fn write_index(
    restic: &Restic,
    backup: &Backup,
    index: &Index,
    further_tags: Vec<String>,
) -> Result<Snapshot> {
    let tags = [backup.index_tags(index), further_tags].concat();
    restic.save_whole(index::FILE, &tags, &serde_json::to_vec_pretty(index)?)
}

/// Turns the error of the part `what` into a message, so that the backup can go on without that part. Returns the error
/// instead if a write to the repository has failed.
fn tolerate(what: &str, error: anyhow::Error) -> Result<String> {
    if error.is::<WriteFailed>() {
        return Err(error);
    }
    Ok(format!("{what}: {error:#}"))
}
