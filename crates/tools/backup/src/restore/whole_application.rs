//! Implements `isopod backup restore BACKUP APPLICATION`: restores in place the data that an application has, and
//! creates the objects and files that it lacks.
//!
//! The two parts have one plan, one question and one entry in the journal. The in-place restore comes first, so that no
//! recreated workload ever starts on newer files. A pod that lacks a claim or a Secret waits for the second part.

use std::path::Path;

use anyhow::Result;
use application::{Application, Listing};
use recovery::claims::needed_claims;
use recovery::connection::Connection;
use recovery::helm;
use recovery::object::{CLAIM, Id, NAMESPACE, POD, kind, name};
use recovery::rebind::find_claim;
use recovery::say;
use recovery::typed::Claim;
use recovery::values::{Live, has_values};
use recovery::volumes::host_mounts;
use recovery::wait::Wait;
use recovery::workloads::Workload;
use serde_json::Value;

use super::application::{has_data, own_data, require_places, secrets_of, select_saved, warn_of_kept_data};
use super::lacking::{SavedObjects, SavedPaths, Storage, counterpart};
use super::plan::in_place::{InPlace, Purpose};
use super::plan::{Creates, ImageVerdict, Plan, Share, Stored};
use super::project_folders::MissingFolders;
use super::request::{ChosenFiles, Request};
use super::running_cluster::with_health_check;
use super::source::{Repository, Restore, Source};
use super::{chosen_files, execute, latest, other_claims, saved_application, sequence, survey};
use crate::application_data::{ApplicationData, find_application, read_applications};
use crate::catalog::Backup;
use crate::config::Config;
use crate::members::Members;

/// Restores the application `name`, which may have been deleted from the cluster, with its data and its missing
/// objects.
pub fn run(config: &Config, api: &Connection, request: &Request, name: &str) -> Result<()> {
    let live = read_applications(api)?;
    let wanted = saved_application::find(config, api, &live, request, name)?;
    let files = ChosenFiles { application: Some(wanted.name.clone()), ..ChosenFiles::default() };
    let request = Request { namespace: Some(wanted.namespace.clone()), ..request.with_files(&files) };
    let needs = BackupRequirements::read(api, &live, &wanted)?;

    let Repository { restic, catalog, .. } = &Repository::open(config)?;
    let known = latest::Known::load(api)?;
    let source = latest::open(restic, catalog, &known, &request, |source| needs.are_met_by(source))?;

    with_health_check(config, api, source, &request, Some(&wanted.name), |restore| {
        // The commands that this restore has waited for may have changed the application.
        let live = read_applications(api)?;
        let mut request = request.clone();
        let work = Work::read(config, api, restore.source, &live, &wanted, &mut request)?;
        work.run(&Restore { request: &request.with_files(&work.files), ..*restore })
    })
}

/// The requirements that a backup must meet to be chosen as `latest` for an application.
struct BackupRequirements<'a> {
    application: &'a Application,
    /// The claims and host paths that the application has now. `None` if the application is deleted, even if it has
    /// left claims behind.
    data: Option<ApplicationData>,
    /// The claims that the application's workloads name, and that do not exist.
    absent_claims: Vec<String>,
}

impl<'a> BackupRequirements<'a> {
    fn read(
        api: &Connection,
        live: &Listing,
        application: &'a Application,
    ) -> Result<BackupRequirements<'a>> {
        let mut needs = BackupRequirements { application, data: None, absent_claims: Vec::new() };
        let Some(present) = counterpart(live, application).filter(|present| is_deployed(present)) else {
            return Ok(needs);
        };

        let members = Members::read(api, live, present, &[]).wait()?;
        let (data, _) = ApplicationData::own(live, &members.all);
        for claim in &data.claims {
            needs
                .absent_claims
                .extend(find_claim(api, (&data.namespace, claim))?.is_none().then(|| claim.clone()));
        }
        Ok(BackupRequirements { data: Some(data), ..needs })
    }

    /// Whether the backup has enough of the application's present claims and host paths, as [`has_data`] decides, and
    /// has the claims that its workloads name but the cluster lacks. If the application is deleted or has no data, the
    /// backup must have the application itself.
    fn are_met_by(&self, source: &Source<'_>) -> Result<bool> {
        let data = self.data.as_ref().filter(|data| !data.is_empty());
        if data.is_some_and(|data| !has_data(source, data)) {
            return Ok(false);
        }

        let objects = source.objects_of(&self.application.namespace)?;
        if data.is_some() {
            let claims = Claim::among(&objects)?;
            return Ok(self
                .absent_claims
                .iter()
                .all(|absent| claims.iter().any(|claim| claim.name() == absent)));
        }

        let saved = saved_application::derive(&objects);
        Ok(counterpart(&saved, self.application).filter(|saved| is_deployed(saved)).is_some_and(
            |application| {
                source.backup.is_of_whole_cluster()
                    || has_data(source, &ApplicationData::own(&saved, &[application]).0)
            },
        ))
    }
}

/// Whether the application has workloads or a Compose project. False if only claims are left of it.
fn is_deployed(application: &Application) -> bool {
    !application.workloads.is_empty() || application.project.is_some()
}

/// The work that a restore has to do for an application: the data to restore in place, and the objects and storage to
/// create.
struct Work {
    /// The application as it will be after the restore, followed by the other applications whose data is restored with
    /// it.
    members: Vec<Application>,
    objects: SavedObjects,
    /// The application's existing claims and host paths, whose files are replaced with the saved files.
    files: ChosenFiles,
    paths: SavedPaths,
    /// The claims and host paths that are created together with the missing objects.
    share: Share,
}

impl Work {
    /// Compares the `wanted` application with the backup, and determines the work. `live` lists the applications that
    /// run now. Also changes `request`, so that the restore may write to the application's own host paths.
    fn read(
        config: &Config,
        api: &Connection,
        source: &Source<'_>,
        live: &Listing,
        wanted: &Application,
        request: &mut Request,
    ) -> Result<Work> {
        let objects = SavedObjects::read(api, source, live, wanted)?;
        let future = list_applications_after_restore(api, live, &objects)?;
        let application = match counterpart(&future, wanted) {
            Some(found) => found,
            None => find_application(&future, Some(&wanted.namespace), &wanted.name)?,
        };
        let found = Members::read_after(api, &future, vec![application], &objects.returning).wait()?;
        let (members, own) = own_data(source, &future, &found);

        let mut present: Vec<&Application> =
            members.iter().filter_map(|member| counterpart(live, member)).collect();
        let nothing = Application { namespace: wanted.namespace.clone(), ..Application::default() };
        present.insert(0, &nothing);
        let storage = Storage {
            all: &ApplicationData::all(&members),
            own: &own,
            live: &ApplicationData::all(&present),
        };

        let mut share = Share { claims: objects.claims_without_files(api)?, ..Share::default() };
        let paths = SavedPaths::read(config, api, source, &storage, &mut share, request)?;

        let existing = ApplicationData { claims: &own.claims - &share.claims, ..own.clone() };
        let mut files = ChosenFiles {
            application: Some(own.application.clone()),
            own_secrets: secrets_of(&members),
            is_whole_application: true,
            bind_mounts: paths.in_place.iter().map(ToString::to_string).collect(),
            ..select_saved(source, &existing)
        };
        let lacks_nothing = objects.returning.is_empty() && share.claims.is_empty() && share.paths.is_empty();
        if lacks_nothing && (objects.all.is_empty() || !own.is_empty()) {
            files = require_places(files, source, &own)?;
        }

        let mut restored = own.clone();
        restored.claims.extend(share.claims.iter().cloned());
        restored.host_paths.extend(share.paths.iter().chain(&paths.missing).cloned());
        warn_of_kept_data(source, &members, &restored);

        Ok(Work { members: members.into_iter().cloned().collect(), objects, files, paths, share })
    }

    /// Plans the restore, asks the user once, and carries the plan out in one journal entry.
    fn run(&self, restore: &Restore<'_>) -> Result<()> {
        let mut plan = self.plan_creation(restore)?;
        let mut holders = Vec::new();
        if self.files.has_places() {
            let compared = chosen_files::compare(restore, &self.files, Purpose::Restore, &mut holders)?;
            plan.in_place =
                Some(chosen_files::with_effects(compared, restore, &self.files, plan.returning())?);
        }
        plan.omissions = self.omissions(restore.source.backup);

        let is_approved = chosen_files::approve(restore, &plan)?;
        if restore.request.consent.dry_run {
            return Ok(());
        }
        if !is_approved {
            self.advise_after_nothing(restore)?;
        }

        // A repeated command finds the journal entry by its subjects. So the subjects leave out the missing files,
        // which only a first attempt has to write.
        let roots = plan.in_place.iter().flat_map(InPlace::roots);
        let mut extent = restore
            .extent_of_roots(roots.filter(|root| !self.paths.missing.contains(root.path())), is_approved)?;
        extent.subjects.insert(self.members[0].subject());
        extent.scopes.extend(self.members.iter().map(Application::scope));

        if plan.in_place.iter().any(|part| !part.is_empty()) {
            execute::verify(restore, &plan)?;
        }

        let folders = self.missing_folders(restore, &plan);
        let outcome = restore.in_entry(extent, || {
            let counts = sequence::run(restore, &plan, holders)?;
            if plan.creates == Creates::Nothing {
                return Ok(());
            }

            let extent = if execute::check_files(restore, &plan)? { "" } else { " in part" };
            recovery::pods::stop_all(restore.api, restore.check, &plan.replaced_pods)?;
            say!(
                "restored the application {}{extent}: created {}",
                self.members[0].name,
                terminal::count(counts.created, "object")
            );
            Ok(())
        });
        folders.give_to_owners();
        outcome
    }

    /// Plans the creation of the application's missing objects and places.
    fn plan_creation(&self, restore: &Restore<'_>) -> Result<Plan> {
        let Restore { api, source, request, .. } = *restore;
        let Work { objects, share, .. } = self;
        if objects.returning.is_empty() && share.claims.is_empty() && share.paths.is_empty() {
            return Ok(Plan { creates: Creates::Nothing, ..Plan::default() });
        }

        let namespace = &self.members[0].namespace;
        let saved = source.objects_of(namespace)?;
        let mut contents = survey::contents(source);
        contents.narrow(namespace, &saved, request)?;
        contents.keep_only(Share {
            claims_in_place: self.files.claims.clone(),
            paths_in_place: self.paths.in_place.clone(),
            ..share.clone()
        });

        let mut chosen = self.objects_to_plan(&saved);
        let omitted = super::role_bindings::omit_revoked(restore, &mut chosen)?;
        if !request.consent.dry_run {
            restore.recall_readiness(&objects.returning);
            restore.require_resources(&objects.returning);
        }
        let stored = Stored::new(chosen, namespace, &contents, request)?;
        let live = Live::read(api, [namespace.as_str()].into()).wait()?;

        let mut plan = super::namespace::plan_creation(restore, &contents, stored, &live)?;
        plan.notes.extend(omitted);

        // A site without files of its own may migrate the restored database, so it needs the backup's image too.
        for workload in Workload::among(&objects.returning)?.iter().filter(|_| self.files.has_places()) {
            let has_files =
                !needed_claims(&workload.object).is_empty() || !host_mounts(&workload.pod).is_empty();
            if !has_files {
                plan.images.entry(Id::of(&workload.object)).or_insert(ImageVerdict::SavedImages);
            }
        }
        plan.replaced_pods = plan.stale_pods.extract_if(.., |pod| pod.controller().is_some()).collect();

        let is_idle = objects.returning.is_empty()
            && plan.steps().is_empty()
            && plan.mounted.is_empty()
            && plan.gaps().is_empty();
        Ok(Plan { creates: if is_idle { Creates::Nothing } else { Creates::OfApplication }, ..plan })
    }

    /// Selects the `saved` objects that the planner gets: the objects to create, and the other objects that it needs to
    /// know.
    fn objects_to_plan(&self, saved: &[Value]) -> Vec<Value> {
        let Work { members, objects, files, share, .. } = self;
        let is_returning = |id: &Id| objects.returning.iter().any(|object| Id::of(object) == *id);

        let listing = saved_application::derive(saved);
        let workloads = listing.applications.iter().flat_map(|application| &application.workloads);
        let staying =
            workloads.filter(|workload| members.iter().any(|member| member.contains(&workload.object)));
        let pods: Vec<&str> = staying.flat_map(|workload| &workload.pods).map(String::as_str).collect();

        let has_records = objects.returning.iter().any(helm::is_record);
        let is_needed = |object: &&Value| match kind(object) {
            _ if is_returning(&Id::of(object)) => true,
            NAMESPACE => true,
            CLAIM => share.claims.contains(name(object)),
            // The saved pods have the hooks.
            POD => pods.contains(&name(object)),
            // The Helm records that exist show whether the missing records still fit the release.
            _ if helm::is_record(object) => has_records && objects.existing.contains(&Id::of(object)),
            // If files are restored in place, that part decides about the values of all Secrets.
            _ => has_values(object) && !files.has_places() && objects.existing.contains(&Id::of(object)),
        };
        saved.iter().filter(is_needed).cloned().collect()
    }

    /// Returns notes for the user about the saved objects and applications that stay deleted.
    fn omissions(&self, backup: &Backup) -> Vec<String> {
        let Application { namespace, name, .. } = &self.members[0];
        let removed = &self.objects.removed;
        let mut omissions = Vec::new();

        if !removed.is_empty() {
            let names: Vec<String> = removed.iter().map(ToString::to_string).collect();
            omissions.push(format!(
                "these stay deleted, because {name} may have been deployed without them since the backup: {}. If it \
                 needs them, deploy it again",
                names.join(", ")
            ));
        }
        let claims = removed.iter().filter(|id| id.kind == CLAIM.1).map(|id| id.name.as_str());
        omissions.extend(other_claims::advise(&claims.collect::<Vec<_>>(), &self.claims()));

        for other in &self.objects.deleted_dependencies {
            let command = backup.restore_command(namespace, other);
            omissions.push(format!(
                "{name} seems to use {other}, which stays deleted. To restore it, run: {command}"
            ));
        }
        omissions
    }

    /// The names of the application's claims.
    fn claims(&self) -> Vec<&str> {
        let claims = self.members[0].parts.iter().filter(|part| part.kind == CLAIM.1);
        claims.map(|claim| claim.name.as_str()).collect()
    }

    /// Suggests an older backup, if there is one, after a restore that had nothing to do. If the application is already
    /// as the backup has it, the backup may have been made after the damage.
    fn advise_after_nothing(&self, restore: &Restore<'_>) -> Result<()> {
        let Restore { source, check, .. } = *restore;
        let Application { namespace, name, .. } = &self.members[0];
        check.note_unchanged();

        let data = ApplicationData::all(&self.members.iter().collect::<Vec<_>>());
        let is_own = |other: &&Backup| other.application.as_ref().is_none_or(|label| *label == data.label());
        let Some(earlier) = source.catalog.before(source.backup).find(is_own) else { return Ok(()) };

        let saved_claims = earlier.claims_in(namespace);
        let has_claim = |claim: &String| saved_claims.contains_key(claim.as_str());
        let was_deployed = self.files.claims.iter().any(has_claim) || self.files.claims.is_empty();
        let mut gone = Vec::new();
        for claim in saved_claims.keys().copied().filter(|_| !was_deployed) {
            gone.extend(find_claim(restore.api, (namespace, claim))?.is_none().then_some(claim));
        }

        // After an application has got a new name, the newest backup has only its fresh files.
        if let Some(advice) = other_claims::advise(&gone, &self.claims()) {
            terminal::note!(
                "note: if {name} has had another name, backup {} may have its files. {advice}",
                earlier.name
            );
        } else {
            let command = earlier.restore_command(namespace, name);
            check.advise(format!(
                "Backup {} has the same files, so it may have been made after the damage. To try an older backup, \
                 run: {command}",
                source.backup.name
            ));
        }
        Ok(())
    }

    /// The folders of a Compose project that the restore is about to create on this machine.
    fn missing_folders(&self, restore: &Restore<'_>, plan: &Plan) -> MissingFolders {
        let projects = self.members.iter().filter_map(|member| member.project.as_ref());
        let compose_files: Vec<&Path> =
            projects.filter_map(|project| project.compose_file()).map(Path::new).collect();

        let created = plan.paths.iter().map(|(_, host)| host);
        let local =
            self.paths.in_place.iter().chain(created).filter(|host| host.node == restore.config.node_name);
        MissingFolders::find(&compose_files, &local.map(|host| Path::new(&host.path)).collect::<Vec<_>>())
    }
}

/// Lists the applications of all namespaces as they will be once the restore has created the missing `saved` objects.
fn list_applications_after_restore(
    api: &Connection,
    live: &Listing,
    saved: &SavedObjects,
) -> Result<Listing> {
    if saved.returning.is_empty() {
        return Ok(live.clone());
    }

    let mut objects = application::Objects::read_thinned(api, None).wait()?;
    saved.returning.iter().for_each(|object| objects.add(object));

    // A Compose project that has lost its settings gets the saved settings, which are on the Namespace.
    let namespace = saved.all.iter().find(|object| kind(object) == NAMESPACE);
    let has_project =
        |name: &str| live.applications.iter().any(|other| other.namespace == name && other.project.is_some());
    namespace
        .filter(|namespace| !has_project(name(namespace)))
        .into_iter()
        .for_each(|namespace| objects.add(namespace));
    Ok(application::derive(&objects))
}
