//! The steps that surround every restore into a running cluster: the choice of the backup, the health check of the
//! applications, and the lock. [`with_chosen_backup`] calls [`with_health_check`], which begins a [`Session`].

use std::cell::RefCell;

use anyhow::{Result, ensure};
use application::advice;
use application::check::Check;
use journal::Outdated;
use journal::Scope;
use journal::lock::{self, Extent, Lock};
use recovery::connection::Connection;
use recovery::entry::OpenEntry;
use recovery::executor;
use recovery::typed::PersistentVolume;
use recovery::volumes::Volume;
use recovery::wait::Wait;

use super::machine::Machine;
use super::request::{Request, Subject};
use super::source::{Repository, Restore, Source};
use super::{images, latest};
use crate::config::Config;
use crate::status::Status;

/// The most plans that one restore makes while other commands keep changing the same files. Then the restore fails.
const PLANS_MAX: usize = 5;

/// Chooses and opens the backup for a restore that names no application. Fails if the backup is of an unrelated cluster
/// and the request names no namespace. Then runs `act`, the restore itself, through [`with_health_check`].
pub fn with_chosen_backup(
    config: &Config,
    machine: &dyn Machine,
    request: &Request,
    act: impl Fn(&Restore<'_>) -> Result<()>,
) -> Result<()> {
    let Repository { restic, catalog, .. } = &Repository::open(config)?;
    let api = machine.connect()?;
    let known = latest::Known::load(&api)?;
    let has_all = |source: &Source<'_>| latest::has_requested(source, &api, request);
    let source = latest::open(restic, catalog, &known, request, has_all)?;

    let backup = source.backup;
    ensure!(
        request.namespace.is_some() || known.lineage.is_some_and(|own| own.root() == backup.lineage.root()),
        "backup {} is of another cluster than the one that runs here. Restore a part of it with --namespace, or replace \
             this cluster: {}, then repeat the command with --force",
        backup.name,
        advice::isopod("down")
    );

    with_health_check(config, &api, source, request, None, act)
}

/// Runs `act`, the restore itself, in a [`Session`], and afterwards checks that the affected applications are
/// healthy. The application named `required`, in the request's namespace, must be healthy even if the restore has
/// stopped none of its pods.
pub fn with_health_check(
    config: &Config,
    api: &Connection,
    source: Source<'_>,
    request: &Request,
    required: Option<&str>,
    act: impl Fn(&Restore<'_>) -> Result<()>,
) -> Result<()> {
    let extent = &requested_extent(request);
    if !request.consent.dry_run {
        lock::await_idle(api, extent)?;
    }

    let digests = images::Digests::read(&source, request)?;
    let outcome = Check::around_blocking(api, request.promise(), request.wait_timeout, |check| {
        if let Some((namespace, name)) = request.scope().zip(required) {
            check.require(namespace, name);
        }
        let session = Session::begin(config, api, check, source, request.clone())?;
        session.end(retry_outdated_plans(&session.restore(), extent, &act))
    });

    digests.report(api, request);
    outcome
}

/// The part of the cluster that the request names, in which the restore waits for other commands to end. The plan may
/// turn out to change more.
fn requested_extent(request: &Request) -> Extent {
    let Some(namespace) = request.scope() else { return Extent::cluster() };
    let Subject::Files(files) = &request.subject else {
        return Extent::of_scopes([Scope::Namespace(namespace.into())]);
    };

    let scope = |name: &String| Scope::Application { namespace: namespace.into(), name: name.clone() };
    Extent {
        volumes: files.claims.iter().map(|claim| format!("{namespace}/{claim}")).collect(),
        ..Extent::of_scopes(files.application.iter().map(scope))
    }
}

/// Runs `act`, the restore, and runs it again if another command has outdated its plan meanwhile, up to [`PLANS_MAX`]
/// times in all. It repeats only with `--yes`, where the user has agreed to any plan, and not with JSON output. Before
/// each repetition, it waits until no other command has locked a part of `extent`.
fn retry_outdated_plans(
    restore: &Restore<'_>,
    extent: &Extent,
    act: impl Fn(&Restore<'_>) -> Result<()>,
) -> Result<()> {
    let consent = restore.request.consent;
    for _ in 1..PLANS_MAX {
        match act(restore) {
            Err(error) if error.is::<Outdated>() && consent.yes && !consent.is_json() => {
                terminal::note!("note: another command has run meanwhile, so the plan is made again");
                lock::await_idle(restore.api, extent)?;
                restore.lock.plan_again()?;
            }
            outcome => return outcome,
        }
    }
    act(restore)
}

/// Owns the parts of a [`Restore`] into a running cluster.
pub struct Session<'a> {
    config: &'a Config,
    api: &'a Connection,
    check: &'a Check,
    source: Source<'a>,
    request: Request,
    entry: RefCell<Option<OpenEntry>>,
    lock: Lock,
}

impl<'a> Session<'a> {
    /// Cleans up what interrupted commands have left. Nothing is locked yet: the restore locks what it changes once its
    /// plan is approved.
    pub fn begin(
        config: &'a Config,
        api: &'a Connection,
        check: &'a Check,
        mut source: Source<'a>,
        request: Request,
    ) -> Result<Session<'a>> {
        let lock = Lock::reserve(api, config.prepared_data_dir()?)?;
        if !request.consent.dry_run {
            if let Some(namespace) = request.scope() {
                check.cover(namespace).wait()?;
            }
            executor::clean_up(api, &lock)?;
        }

        if request.is_copy() {
            source.add_paths_as_volumes();
        }
        source.add_origins(
            source.catalog,
            api.list_all::<PersistentVolume>().wait()?.iter().filter_map(Volume::of).collect(),
        )?;
        Ok(Session { config, api, check, source, request, entry: RefCell::default(), lock })
    }

    pub fn restore(&self) -> Restore<'_> {
        let Session { config, api, check, source, request, entry, lock } = self;
        Restore { config, api, lock, entry, check, source, request }
    }

    /// Postpones a backup that is due, reports what is left to do, and returns the restore's `outcome`.
    pub fn end(&self, outcome: Result<()>) -> Result<()> {
        if self.lock.is_taken()
            && !self.request.consent.dry_run
            && let Err(error) = Status::record_restore(self.api)
        {
            terminal::note!("warning: failed to postpone a backup that may be due: {error:#}");
        }
        self.source.conclude(outcome)
    }
}
