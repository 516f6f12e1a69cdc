//! Restores the saved files of claims and host paths (`--claim` and `--bind-mount`), in place or into a directory. Such
//! an in-place restore is called a rollback here. It creates no deleted objects.

use std::io;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use application::advice;
use application::jobs::{Job, Kind};
use recovery::connection::Connection;
use recovery::executor::{Stop, Work};
use recovery::holds;
use recovery::journal::Journal;
use recovery::mounts::{self, Mount};
use recovery::object::{Id, kind};
use recovery::projects::Project;
use recovery::rebind::find_claim;
use recovery::roots::{HostPath, Root};
use recovery::typed::{Claim, Namespace, Pod};
use recovery::values::{Live, Returning, Values, has_values};
use recovery::volumes::normalized;
use recovery::wait::Wait;
use serde::Serialize;
use serde_json::Value;
use terminal::{WithoutTerminal, command, shell_word};

use super::in_place::{self, Target, Writing};
use super::request::{ChosenFiles, Request};
use super::source::{Restore, Source};
use super::{other_claims, other_images, own_storage, provisioning, survey, undo};
use crate::files::{Changes, Destination, Files, Keeping, Selection};
use crate::inventory::{Inventory, Objects};
use crate::status::Status;

/// The warning for a user who later restores the files that the undo of an update has replaced.
const UPDATED_FILES: &str = "those files are as the update's images left them. If the update has migrated them, they \
    work only after isopod update has installed it again, with --retry";

/// The plan for restoring files in place or into a directory, as it is shown to the user.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    /// The changes to each volume, host path or directory that gets files.
    places: Vec<PlaceChanges>,
    /// True if files that the backup lacks are deleted.
    deletes_extra_files: bool,
    /// True if replaced and deleted files are kept. False with `--overwrite`.
    keeps_replaced_files: bool,
    /// True if the plan is for `--to-dir`. Replaced files that are kept are then moved aside, because a local directory
    /// has no trash.
    #[serde(skip)]
    is_extraction: bool,
    /// True if the pods are stopped and the restore runs even if no file differs, as when an interrupted restore has
    /// left the pods waiting.
    resumes: bool,
    /// The pods that are stopped while the files are written, each as `namespace/name`.
    stopped_pods: Vec<String>,
    /// A line for each Secret that gets its saved values, and for each pod that restarts because of that.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    value_steps: Vec<String>,
    warnings: Vec<String>,
}

/// How a restore would change the files of one volume, host path or directory.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PlaceChanges {
    /// The name of the volume, host path or directory, as the user sees it.
    place: String,
    /// The claim in the backup that the files come from, if `--claim OLD=NEW` names another claim than the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    saved_claim: Option<String>,
    /// When the backup with the files began.
    as_of: jiff::Timestamp,
    /// Why the saved files do not all date from one instant. `None` if the copy is consistent.
    inconsistent: Option<String>,
    changes: Changes,
}

impl PlaceChanges {
    /// Compares the selected `files` with `destination`, whose name for the user is `place`.
    fn read(
        source: &Source<'_>,
        place: String,
        files: &Files<'_>,
        destination: &Destination<'_>,
        selection: &Selection,
    ) -> Result<PlaceChanges> {
        let changes = files
            .compare(destination, selection)
            .map_err(|error| suggest_backup(error, source, files, selection))
            .with_context(|| format!("cannot compare {place} with the backup"))?;
        Ok(PlaceChanges {
            place,
            saved_claim: None,
            as_of: files.backup.began,
            inconsistent: files.content.report.inconsistent.clone(),
            changes,
        })
    }
}

/// If `error` says that the backup lacks a selected file, adds the name of the newest backup that has all selected
/// files. Any other error is returned unchanged.
fn suggest_backup(
    error: anyhow::Error,
    source: &Source<'_>,
    files: &Files<'_>,
    selection: &Selection,
) -> anyhow::Error {
    let is_missing =
        error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::NotFound);
    if !is_missing || selection.paths.is_empty() {
        return error;
    }

    terminal::note!("{error}; looking in the other backups");
    let restic = source.restic;
    let mut others = source
        .catalog
        .finished()
        .rev()
        .filter(|other| other.name != files.backup.name && other.is_past_of(&source.backup.lineage));
    let newest = others.find(|backup| {
        let Ok(index) = backup.index(restic) else { return false };
        index.contents().any(|(_, content)| {
            is_same_place(&content.file, &files.content.file)
                && Files { restic, backup, content }.has(selection)
        })
    });

    match newest {
        Some(backup) => anyhow::anyhow!("{error}. The newest backup that has it is {}", backup.name),
        None => anyhow::anyhow!(
            "{error}, and no other readable backup has it. The path begins at the top of the volume"
        ),
    }
}

/// Whether two file names in the repository stand for the same host path, or for volumes of the same claim.
fn is_same_place(one: &str, other: &str) -> bool {
    let claim = |name: &str| name.rsplit_once('_').map(|(claim, _)| claim.to_owned());
    one == other || !one.starts_with("host_") && claim(one) == claim(other)
}

impl Plan {
    /// Compares the `targets` with the backup, and returns a plan with only the changes to files.
    fn of_files(
        restore: &Restore<'_>,
        targets: &[Target<'_>],
        selection: &Selection,
        purpose: Purpose<'_>,
    ) -> Result<Plan> {
        let journal = Journal::load(restore.api)?;
        let keeping = restore.keeping()?;
        let mut plan = Plan {
            deletes_extra_files: selection.remove_extra,
            keeps_replaced_files: keeping != Keeping::Nowhere,
            ..Plan::default()
        };

        for target @ Target { files, root, .. } in targets {
            root.admit_if_local(restore.config.server())?;
            plan.resumes |= is_unfinished(restore.api, &journal, root, selection, purpose)?;

            let destination = &target.destination(restore, keeping);
            plan.places.push(PlaceChanges::read(
                restore.source,
                root.to_string(),
                files,
                destination,
                selection,
            )?);
        }
        Ok(plan)
    }

    /// Adds the restore's effects besides files to the plan: the `values` of Secrets, the pods that stop, and warnings.
    fn add_effects(&mut self, restore: &Restore<'_>, targets: &[Target<'_>], values: &Values) -> Result<()> {
        self.value_steps = values.steps().into_iter().map(|(verb, rest)| format!("{verb} {rest}")).collect();

        if self.stops_pods() {
            let roots: Vec<&Root> = targets.iter().map(|target| &target.root).collect();
            self.warnings = mounts::sharing::check(restore.api, roots.iter().copied())?;
            let pods = holds::users_of(restore.api, &roots)?;
            self.stopped_pods =
                pods.iter().map(|pod| format!("{}/{}", pod.namespace(), pod.name())).collect();
        }

        self.warnings.extend(restore.backup_warning());
        self.warnings.extend(values.warnings.iter().cloned());
        Ok(())
    }

    /// Whether the plan replaces or deletes any file that exists now.
    fn replaces_or_deletes(&self) -> bool {
        let mut all = self.places.iter().map(|place| &place.changes);
        all.any(|changes| {
            changes.replaced.count > 0
                || changes.stale_logs.count > 0
                || self.deletes_extra_files && changes.extra.count > 0
        })
    }

    /// Whether the pods that use the files must be stopped. False if the plan is empty, or only adds single missing
    /// files, which is safe under a running application.
    fn stops_pods(&self) -> bool {
        !terminal::Plan::is_empty(self)
            && (self.resumes || self.deletes_extra_files || self.replaces_or_deletes())
    }
}

impl terminal::Plan for Plan {
    fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for PlaceChanges { place, saved_claim, as_of, inconsistent, changes } in &self.places {
            let origin =
                saved_claim.as_ref().map(|claim| format!("the claim {claim} as of ")).unwrap_or_default();
            lines.push(format!("{place} gets the files of {origin}{}:", as_of.strftime("%F %R UTC")));
            let extra = if self.deletes_extra_files { "delete" } else { "keep" };
            for (verb, tally) in [
                ("add", &changes.added),
                ("replace", &changes.replaced),
                ("delete the later database logs", &changes.stale_logs),
                (extra, &changes.extra),
            ] {
                lines.extend((tally.count > 0).then(|| format!("  - {verb} {tally}")));
            }

            lines.push(format!(
                "  - write {}, and skip {}",
                terminal::size(changes.bytes),
                terminal::count(changes.equal as usize, "equal file")
            ));

            if self.replaces_or_deletes() && changes.newer.count > 0 {
                lines.push(format!("warning: newer than the backup: {}", changes.newer));
            }
            lines
                .extend(inconsistent.iter().map(|why| format!("warning: the copy is not consistent: {why}")));
        }

        if self.replaces_or_deletes() {
            let fate = if self.keeps_replaced_files { "goes" } else { "does not go" };
            let place = if self.is_extraction { volume_copy::aside::DIRECTORY } else { "the trash" };
            lines.push(format!("What is replaced or deleted {fate} to {place}."));
        }

        lines.extend(self.value_steps.iter().map(|step| format!("Also {step}.")));
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        lines.extend(self.stopped_pods.iter().map(|pod| format!("The pod {pod} is stopped meanwhile.")));
        lines
    }

    fn question(&self) -> String {
        "Go ahead?".into()
    }

    fn is_empty(&self) -> bool {
        let adds_files = self.places.iter().any(|place| place.changes.added.count > 0);
        !self.resumes && !self.replaces_or_deletes() && !adds_files && self.value_steps.is_empty()
    }

    fn without_terminal(&self) -> WithoutTerminal {
        let needs_consent = self.replaces_or_deletes() || !self.value_steps.is_empty();
        if needs_consent { WithoutTerminal::Refuse } else { WithoutTerminal::Proceed }
    }
}

/// Writes the saved files of one claim or bind mount into `directory` on this machine (`--to-dir`). It needs no running
/// cluster.
pub fn extract(
    source: &Source<'_>,
    cluster: &str,
    directory: &Path,
    request: &Request,
    chosen: &ChosenFiles,
) -> Result<()> {
    let mut path = std::path::absolute(directory)?;
    let (origin, files) = match (&chosen.claims[..], &chosen.bind_mounts[..]) {
        ([claim], []) => (format!("the claim {claim}"), files_of_claim(source, request, claim)?),
        ([], [written]) => {
            let (host, files) = files_of_mount(source, request, chosen, written)?;
            path.extend(Path::new(&host.path).file_name().filter(|_| files.is_single_file()));
            (host.to_string(), files)
        }
        _ => bail!("--to-dir takes the files of one --claim or --bind-mount"),
    };

    let label = path.display().to_string();
    let destination =
        if request.overwrite { Destination::Local(&path) } else { Destination::LocalKeeping(&path) };
    let selection = Selection { paths: chosen.paths.clone(), remove_extra: false };

    let plan = Plan {
        places: vec![PlaceChanges::read(source, label.clone(), &files, &destination, &selection)?],
        keeps_replaced_files: !request.overwrite,
        is_extraction: true,
        ..Plan::default()
    };
    if !request.consent.approve(cluster, &plan)? {
        return Ok(());
    }

    // Damage must stop the restore before it replaces anything.
    if plan.replaces_or_deletes() && !request.partial {
        request.tolerate(files.refuse_damage(&files.check_selected(&selection)?))?;
    }
    in_place::report(&origin, &label, &files, &files.restore(&destination, &selection)?, request)
}

/// The update or undo that a restore is a part of.
#[derive(Clone)]
pub struct Caller {
    /// The arguments of the `isopod` command that continues the work.
    pub command: Vec<String>,
    /// The ID of its open entry in the journal. The restore's job is a step of that entry.
    pub entry: String,
}

/// The reason for which files are restored in place.
#[derive(Clone, Copy)]
pub enum Purpose<'a> {
    /// The user has asked for the restore with `isopod backup restore`.
    Restore,
    /// The restore is a part of an update or undo.
    PartOf(&'a Caller),
    /// The restore undoes an earlier restore, whose journal record this is, from the backup of the files that it has
    /// replaced.
    Undo(&'a Job),
}

/// Plans the in-place restore of the `chosen` files, asks the user, and carries the plan out. `cluster` is the
/// cluster's name in plans.
pub fn run(restore: &Restore<'_>, cluster: &str, chosen: &ChosenFiles, purpose: Purpose<'_>) -> Result<()> {
    let rollback = Prepared::new(restore, chosen, purpose, Returning::default())?;
    if restore.request.consent.approve(cluster, &rollback.plan)? {
        return rollback.carry_out(restore);
    }

    rollback.skip(restore);
    if restore.request.consent.dry_run {
        return Ok(());
    }
    if matches!(purpose, Purpose::Restore) {
        restore.check.note_unchanged();
    }
    in_own_entry(restore, &rollback.targets, purpose, false, || Ok(()))
}

/// An in-place restore that has been planned, and is ready to be shown to the user and carried out.
pub struct Prepared<'a> {
    pub plan: Plan,
    pub targets: Vec<Target<'a>>,
    /// True if an interrupted job has left one of the targets unfinished.
    pub is_unfinished: bool,
    chosen: &'a ChosenFiles,
    purpose: Purpose<'a>,
    selection: Selection,
    /// The changes to the Secrets and ConfigMaps that go with the files.
    values: Values,
    /// The pods that keep the CSI and NFS volumes among the targets mounted.
    holders: Vec<mounts::Holder<'a>>,
}

impl<'a> Prepared<'a> {
    /// Compares the `chosen` claims and host paths with the backup, and plans their restore.
    ///
    /// `besides` lists the claims and host paths that get saved files from another part of the same restore. Their
    /// Secrets are planned here too.
    pub fn new(
        restore: &Restore<'a>,
        chosen: &'a ChosenFiles,
        purpose: Purpose<'a>,
        besides: Returning,
    ) -> Result<Prepared<'a>> {
        let Restore { api, source, request, .. } = *restore;
        let mut targets = targets(restore, chosen, purpose)?;
        let mut holders = Vec::new();
        for Target { root, .. } in &mut targets {
            let Some(volume) = root.mounted() else { continue };
            let mount = Mount::hold(api, volume, None, &mut holders)
                .with_context(|| format!("cannot restore {volume}"))?;
            *root = Root::Volume(mount.volume);
        }
        let selection = selection(chosen, purpose, &targets)?;

        let mut plan = Plan::of_files(restore, &targets, &selection, purpose)?;
        let is_unfinished = plan.resumes;
        // Files that are still unchanged can change until their pods have stopped.
        plan.resumes |= matches!(purpose, Purpose::PartOf(_));

        let values = match purpose {
            Purpose::Undo(job) => undo::values_before(api, job)?,
            _ if selection.paths.is_empty() => changed_values(restore, chosen, &targets, besides)?,
            _ => Values::default(),
        };
        plan.add_effects(restore, &targets, &values)?;
        // An update exchanges the images itself, and the undo of a job has its own warning.
        if matches!(purpose, Purpose::Restore) && !plan.stopped_pods.is_empty() {
            plan.warnings.extend(other_images::check(
                restore,
                &plan.stopped_pods,
                selection.paths.is_empty(),
            )?);
        }

        // The claims come first among the targets, in the order of `chosen.claims`.
        for (place, claim) in plan.places.iter_mut().zip(&chosen.claims) {
            place.saved_claim = chosen.saved_names.get(claim).cloned();
        }

        if !chosen.saved_names.is_empty() && selection.paths.is_empty() {
            let saved = source.objects_of(request.namespace.as_deref().unwrap_or_default())?;
            let pods = api.list_in::<Pod>(request.scope().unwrap_or_default()).wait()?;
            let live: Vec<Value> = pods.iter().map(|pod| pod.json().clone()).collect();
            let remedy = |pair: String| request.restore_of_values(&source.backup.name, &[pair]);
            plan.warnings.extend(other_claims::warn_of_passwords(chosen, &saved, &live, remedy));
        }
        Ok(Prepared { plan, targets, is_unfinished, chosen, purpose, selection, values, holders })
    }

    /// Ends a restore that is not carried out, because it has nothing to do or is a dry run. It only gives the advice
    /// on Secrets and ConfigMaps that differ from the backup.
    pub fn skip(&self, restore: &Restore<'_>) {
        restore.advise_on_values(&self.values);
    }

    /// Carries out the plan, which the user has approved.
    pub fn carry_out(mut self, restore: &Restore<'a>) -> Result<()> {
        self.verify(restore)?;
        in_own_entry(restore, &self.targets.clone(), self.purpose, true, || {
            self.stop_pods(restore)?.finish()?;
            self.holders.clear();
            Ok(self.values.restart(restore.api, restore.check).wait()?)
        })?;
        Ok(self.values.check(restore.api).wait()?)
    }

    /// Fails if the restore would stop pods for saved files that are damaged.
    pub fn verify(&self, restore: &Restore<'_>) -> Result<()> {
        let mut targets = self.targets.iter().filter(|_| self.plan.stops_pods());
        targets.try_for_each(|target| target.verify(&self.selection, restore.request))
    }

    /// Stops the pods, saves the present files, and replaces the values of Secrets.
    pub fn stop_pods(&self, restore: &Restore<'a>) -> Result<Writing<'a>> {
        let Prepared { plan, targets, chosen, purpose, selection, values, .. } = self;
        restore.lock.verify()?;
        let stop = if plan.stops_pods() { Stop::AllPods } else { Stop::NoPods };
        let mut work = work(restore, chosen, targets, selection, stop, *purpose);
        work.job.values = values.in_journal();

        let writing = Writing::begin(restore, work, targets, selection)?;
        // The executor does not count a job that stops no pods as a change.
        writing.continue_after(restore.begin_changes().and_then(|()| restore.write_values(values)))
    }
}

/// Runs `work` within a journal entry for the `targets`. If the restore is a part of another command, `work` runs
/// without an entry of its own. With `has_work` false, no new entry is opened, and only an interrupted one is closed.
fn in_own_entry(
    restore: &Restore<'_>,
    targets: &[Target<'_>],
    purpose: Purpose<'_>,
    has_work: bool,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    if !matches!(purpose, Purpose::Restore) {
        return work();
    }
    restore.in_entry(restore.extent_of_roots(targets.iter().map(|target| &target.root), has_work)?, work)
}

/// Builds the executor's job that writes the `targets`, with the kind and the command that fit the `purpose`.
fn work<'a>(
    restore: &Restore<'_>,
    chosen: &ChosenFiles,
    targets: &'a [Target<'_>],
    selection: &Selection,
    stop: Stop,
    purpose: Purpose<'a>,
) -> Work<'a> {
    let mut work = in_place::work(restore, targets, selection, stop);
    // The claims come first among the targets, in the order of `chosen.claims`.
    for (place, claim) in work.job.places.iter_mut().zip(&chosen.claims) {
        let label = format!("{}/{claim}", restore.request.scope().unwrap_or_default());
        place.static_claim = place.claim.is_none().then_some(label);
    }

    match purpose {
        Purpose::Restore => {}
        Purpose::PartOf(caller) => {
            work.job.kind = Kind::Step;
            work.job.command.clone_from(&caller.command);
            work.job.part_of = Some(caller.entry.clone());
            work.job.caveat = Some(UPDATED_FILES.to_owned());
        }
        Purpose::Undo(job) => {
            work.job.kind = Kind::WayBack;
            work.job.command = ["trash", "restore", &job.id].map(str::to_owned).into();
            work.takes_back = Some(&job.id);
            for place in &mut work.job.places {
                let restored = job.places.iter().find(|restored| restored.key == place.key);
                place.static_claim = restored.and_then(|restored| restored.static_claim.clone());
            }
        }
    }
    work
}

/// Decides which files within the `targets` are restored, and whether extra files are deleted.
///
/// A restore deletes extra files only without `--path`. The undo of a job selects the job's paths, and also deletes the
/// files that the job has added within the selected directories.
fn selection(chosen: &ChosenFiles, purpose: Purpose<'_>, targets: &[Target<'_>]) -> Result<Selection> {
    let Purpose::Undo(job) = purpose else {
        return Ok(Selection { paths: chosen.paths.clone(), remove_extra: chosen.paths.is_empty() });
    };

    let restored = job.places.first().map_or(&[][..], |place| &place.paths);
    let existed = |path: &PathBuf| {
        let alone = Selection { paths: vec![path.clone()], remove_extra: false };
        targets.iter().any(|target| target.files.has(&alone))
    };
    let (paths, added): (Vec<PathBuf>, Vec<PathBuf>) = restored.iter().cloned().partition(existed);

    for path in &added {
        terminal::note!("warning: {} stays, although it did not exist before the restore", path.display());
    }
    ensure!(
        added.is_empty() || !paths.is_empty(),
        "nothing was changed, because the restore has only added files"
    );
    Ok(Selection { paths, remove_extra: true })
}

/// Compares the namespace's Secrets and ConfigMaps with the backup, because they may not match the restored files, and
/// plans which of them get their saved values. `files` lists further claims and host paths that get saved files.
fn changed_values(
    restore: &Restore<'_>,
    chosen: &ChosenFiles,
    targets: &[Target<'_>],
    mut files: Returning,
) -> Result<Values> {
    let Restore { api, source, request, .. } = *restore;
    let from = request.namespace.as_deref().unwrap_or_default();
    let scope = request.into.as_deref().unwrap_or(from);
    let mut saved = source.objects_of(from)?;
    recovery::recreate::move_to_namespace(&mut saved, from, scope);

    let live = Live::read(api, [scope].into()).wait()?;
    let claims = chosen.claims.iter().filter(|claim| !chosen.saved_names.contains_key(*claim));
    files.claims.extend(claims.map(|claim| Id::new(("", "PersistentVolumeClaim"), scope, claim)));
    files.host_paths.extend(targets.iter().map(|target| target.root.path().to_owned()));

    let remedy =
        |object: &Value| request.restore_of_values(&source.backup.name, &[Id::of(object).to_string()]);
    Ok(compare_values(&saved, &live, &files, &chosen.own_secrets, remedy))
}

/// Compares the `saved` Secrets and ConfigMaps with the `live` ones. Only the `own_secrets` can get their saved values
/// together with the `files`, because the other objects may belong to other applications. `remedy` builds the command
/// that restores an object that stays different.
fn compare_values(
    saved: &[Value],
    live: &Live,
    files: &Returning,
    own_secrets: &[String],
    remedy: impl Fn(&Value) -> String,
) -> Values {
    let is_own = |object: &Value| kind(object).1 == "Secret" && own_secrets.contains(&Id::of(object).name);

    let mut values = Values::default();
    for (wanted, files) in [(true, files), (false, &Returning::default())] {
        let objects = saved.iter().filter(|object| !has_values(object) || is_own(object) == wanted);
        values.compare(&Vec::from_iter(objects.cloned()), live, files, &remedy);
    }
    values
}

/// Whether an interrupted job has left the volume or host path `root` unfinished. Fails if the `selection` covers only
/// some paths, and would let pods start on files that another restore has left half written.
fn is_unfinished(
    api: &Connection,
    journal: &Journal,
    root: &Root,
    selection: &Selection,
    purpose: Purpose<'_>,
) -> Result<bool> {
    let begun = journal.unfinished(&root.key());
    let is_unfinished = begun.is_some() || holds::is_held(api, &root.in_journal())?;
    let takes_it_back =
        matches!(purpose, Purpose::Undo(job) if journal.unfinished_job(&root.key()) == Some(job));

    ensure!(
        !is_unfinished
            || takes_it_back
            || selection.paths.is_empty()
            || begun.is_some_and(|begun| begun.paths == selection.paths),
        "another restore of {root} is unfinished. Repeat that one, or leave out --path"
    );
    Ok(is_unfinished)
}

/// Finds the saved files of each `chosen` claim and bind mount, and the volume or host path where the application has
/// those files now. The claims come first in the result.
fn targets<'a>(restore: &Restore<'a>, chosen: &ChosenFiles, purpose: Purpose<'_>) -> Result<Vec<Target<'a>>> {
    let Restore { api, source, request, .. } = *restore;
    let scope = request.scope().unwrap_or_default();
    for claim in &chosen.claims {
        provisioning::await_volume(api, scope, claim)?;
    }

    let mut objects = Objects::read(api)?;
    objects.try_templates(api);
    let inventory = Inventory::of(&objects, &Status::load(api)?.inventory);

    let mut targets = Vec::new();
    for claim in &chosen.claims {
        let saved = chosen.saved_name(claim);
        let files = files_of_claim(source, request, saved)?;
        let live = find_claim(api, (scope, claim))?
            .with_context(|| other_claims::explain_absence(scope, saved, claim, &objects.claims))?;
        ensure!(
            holds::outlasts_pods(&live),
            "the claim {scope}/{claim} would be deleted as soon as its pods stop. To get the files, add --to-dir"
        );

        let bound = (live.phase() == "Bound").then(|| live.volume_name());
        ensure!(
            live.phase() != "Pending",
            "the claim {scope}/{claim} has no volume yet. Choose its node, and repeat this command: {}",
            advice::kubectl(command!(
                "-n",
                scope,
                "annotate pvc",
                claim,
                "volume.kubernetes.io/selected-node=NODE"
            ))
        );

        let mut places = inventory.0.iter();
        let place = places.find(|place| {
            Some(&*place.key) == bound || place.volumes.iter().any(|volume| Some(volume.name()) == bound)
        });
        let root = place.and_then(|place| place.root.clone());
        let root =
            root.with_context(|| format!("the claim {scope}/{claim} is bound neither to a directory of a node, nor to a CSI or NFS file system"))?;
        ensure!(
            matches!(root, Root::Volume(_)) || request.allows(root.path()),
            "the claim {scope}/{claim} is the host path {root}. To write there, add --host-paths={}",
            shell_word(root.path())
        );
        targets.push(Target { files, root, occupant: None });
    }

    for written in &chosen.bind_mounts {
        let (host, files) = files_of_mount(source, request, chosen, written)?;
        let own = inventory.0.iter().filter(|place| place.namespaces.contains(scope));
        let present: Vec<&Root> =
            own.filter_map(|place| place.root.as_ref()).filter(|root| root.path() == host.path).collect();
        let has_host_paths = inventory
            .0
            .iter()
            .any(|place| place.namespaces.contains(scope) && matches!(place.root, Some(Root::Host(_))));
        ensure!(
            chosen.is_whole_application || !has_host_paths || inventory.covers(scope, &host.path),
            "nothing was changed, because no workload in {scope} uses {} now. If the directory has moved, stop its \
             pods, and name the new one with --to-dir",
            host.path
        );

        let root = if let [only] = present[..] { only.clone() } else { Root::Host(host.clone()) };
        targets.push(Target { files, root, occupant: None });
    }

    if let Purpose::Undo(_) = purpose {
        targets.extend(source.paths.iter().map(|copy| Target {
            files: copy.files(source.restic),
            root: Root::Host(copy.saved.host.clone()),
            occupant: None,
        }));
    }
    Ok(targets)
}

/// Whether the backup has every claim and host path that `--claim` and `--bind-mount` select, with the paths of
/// `--path` in each. It decides which backup `latest` means.
pub fn has_selected_files(source: &Source<'_>, request: &Request, chosen: &ChosenFiles) -> Result<bool> {
    // Damage must not pass for absence, and so lead to an older backup.
    source.objects_of(request.namespace.as_deref().unwrap_or_default())?;

    let claims = chosen.claims.iter().map(|claim| files_of_claim(source, request, chosen.saved_name(claim)));
    let mounts =
        chosen.bind_mounts.iter().map(|written| Ok(files_of_mount(source, request, chosen, written)?.1));
    let selection = Selection { paths: chosen.paths.clone(), remove_extra: false };
    for files in claims.chain(mounts) {
        let Ok(files) = files else { return Ok(false) };
        if !chosen.paths.is_empty() && selection.narrow(&files.listing()?).is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Finds the saved files of `claim` in the request's namespace. The backup may have them as a volume or as a host path.
/// Fails if the backup lacks them.
fn files_of_claim<'a>(source: &'a Source<'a>, request: &Request, claim: &str) -> Result<Files<'a>> {
    let scope = request.namespace.as_deref().unwrap_or_default();
    let objects = source.objects_of(scope)?;
    let mut contents = survey::contents(source);
    contents.narrow(scope, &objects, request)?;

    let stored = Claim::among(&objects)?.into_iter().find(|stored| stored.name() == claim);
    let mut volume = stored.as_ref().map_or("", Claim::volume_name);
    if stored.is_none() && request.is_copy() {
        let mut borrowed =
            own_storage::borrowed_volumes(&Pod::among(&objects)?, scope, &contents).into_iter();
        volume = borrowed
            .find(|(path, _)| own_storage::claim_name(path) == claim)
            .map_or("", |(_, shared)| shared.name());
    }

    let on_host = contents
        .path_of(volume)
        .and_then(|saved| source.paths.iter().find(|copy| copy.saved.host == saved.place));
    let mut converted = source.paths.iter().filter(|copy| {
        let host = &copy.saved.host;
        request.is_copy()
            && own_storage::claim_name(&host.path) == claim
            && contents.paths_in(scope).any(|saved| saved.place == *host)
    });
    let on_host = on_host.or_else(|| converted.next_back());

    let files = source
        .copy_of(volume)
        .filter(|_| contents.volume(volume).is_some())
        .map(|copy| copy.files(source.restic))
        .or(on_host.map(|copy| copy.files(source.restic)));
    files.with_context(|| {
        let saved: Vec<&str> = source.backup.claims_in(scope).into_keys().collect();
        let other = other_claims::advise(&saved, &[claim]).map(|advice| format!("\n{advice}"));
        let (name, list) = (&source.backup.name, list_command(source));
        format!("backup {name} has no files of {scope}/{claim}. See {list}{}", other.unwrap_or_default())
    })
}

/// The command that lists the contents of this backup.
fn list_command(source: &Source<'_>) -> String {
    advice::isopod(command!("backup list", source.backup.name))
}

/// The absolute path of a bind mount that is `written` as in the project's Compose file, such as `./html`. `None` if
/// `written` has the form `NODE:PATH`.
fn in_project(project: &Project, written: &str) -> Option<String> {
    let mut path = project.directory().to_owned();
    for part in Path::new(written).components() {
        match part {
            Component::ParentDir => path = path.parent()?.to_owned(),
            part => path.push(part),
        }
    }
    (!written.contains(":/")).then(|| normalized(&path.to_string_lossy()))
}

/// Finds the saved host path that a `--bind-mount` names, and returns it with its files. `written` is `PATH` or
/// `NODE:PATH`. A relative path begins at the directory of the namespace's Compose project.
fn files_of_mount<'a>(
    source: &'a Source<'a>,
    request: &Request,
    chosen: &ChosenFiles,
    written: &str,
) -> Result<(&'a HostPath, Files<'a>)> {
    let scope = request.namespace.as_deref().unwrap_or_default();
    let written = normalized(written);
    let mut contents = survey::contents(source);
    let objects = source.objects_of(scope)?;
    let project = Namespace::among(&objects)?.iter().find_map(|stored| Project::of(&stored.metadata));
    let written = project.and_then(|project| in_project(&project, &written)).unwrap_or(written);

    // With `--to-dir`, an administrator may extract files that the namespace itself is not allowed to get.
    if chosen.to_dir.is_none() {
        contents.narrow(scope, &objects, request)?;
        ensure!(
            !contents.denied.contains_key(&written),
            "no pod of the namespace {scope} had mounted {written} at the backup. To get its files, add --to-dir"
        );
    }

    let mut copies = source.paths.iter().filter(|copy| {
        let host = &copy.saved.host;
        (host.path == written || host.to_string() == written)
            && contents.paths_in(scope).any(|saved| saved.place == *host)
    });

    let copy = copies.next().with_context(|| {
        format!(
            "backup {} has no path {written} for the namespace {scope}. See {}, or name another backup from {}",
            source.backup.name,
            list_command(source),
            advice::isopod("backup list")
        )
    })?;
    ensure!(copies.next().is_none(), "several nodes have {written}. Name one, as in {}", copy.saved.host);
    Ok((&copy.saved.host, copy.files(source.restic)))
}

#[cfg(test)]
mod tests {
    use terminal::{Consent, Scripted};

    use super::*;

    #[test]
    fn a_bind_mount_can_be_named_as_in_its_compose_file() {
        let project = serde_json::from_str(r#"{"directory": "/srv/blog"}"#).unwrap();
        for (written, expected) in [
            ("./html", Some("/srv/blog/html")),
            ("../media", Some("/srv/media")),
            ("/mnt", Some("/mnt")),
            ("a:/mnt", None),
        ] {
            assert_eq!(in_project(&project, written).as_deref(), expected);
        }
    }

    #[test]
    fn only_what_replaces_or_deletes_needs_a_yes_and_a_missing_file_stops_no_pod() {
        for (is_whole, [added, replaced, extra], stops_pods, unasked) in [
            (false, [1, 0, 1], false, Some(true)),
            (false, [0, 1, 0], true, None),
            (true, [0, 0, 1], true, None),
            (true, [1, 0, 0], true, Some(true)),
            (true, [0, 0, 0], false, Some(false)),
        ] {
            let mut changes = Changes::default();
            (changes.added.count, changes.replaced.count, changes.extra.count) = (added, replaced, extra);
            let place = PlaceChanges {
                place: "a".into(),
                saved_claim: None,
                as_of: Default::default(),
                inconsistent: None,
                changes,
            };
            let plan = Plan { places: vec![place], deletes_extra_files: is_whole, ..Plan::default() };

            assert_eq!(plan.stops_pods(), stops_pods);
            assert_eq!(Consent::default().approve_on(&Scripted::pipe(true), "c", &plan).ok(), unasked);
        }
    }

    #[test]
    fn an_applications_recreated_secret_returns_with_its_files_but_no_other_applications() {
        let secret = |name: &str, value: &str| {
            serde_json::json!({"apiVersion": "v1", "kind": "Secret", "data": {"password": value},
                "metadata": {"namespace": "shop", "name": name, "uid": value}})
        };
        let reader = |name: &str| {
            serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "shop", "name": name},
                "spec": {"containers": [{"envFrom": [{"secretRef": {"name": name}}]}]}})
        };
        let saved = [secret("own", "old"), secret("other", "old"), reader("own"), reader("other")];
        let live = Live { objects: vec![secret("own", "new"), secret("other", "new")], ..Live::default() };
        let files = Returning { host_paths: vec!["/srv/shop".into()], ..Returning::default() };

        for (own_secrets, replaced, warnings) in [(vec!["own".to_owned()], 1, 1), (Vec::new(), 0, 2)] {
            let values = compare_values(&saved, &live, &files, &own_secrets, |_| String::new());
            assert_eq!([values.replaced(), values.warnings.len()], [replaced, warnings]);
            assert!(!values.replaces(&Id::of(&saved[1])));
        }
    }
}
