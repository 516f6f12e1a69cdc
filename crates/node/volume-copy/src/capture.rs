//! Brings the listings of some trees to one instant, between the hooks of their pods and under a freeze.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::exclusions::Exclusions;
use crate::freezer::Frozen;
use crate::listing::Change;
use crate::protocol::{Connection, Proceed, Report};
use crate::room::WorkDir;
use crate::staging::Staging;
use crate::tracked::{Pass, Tracked};
use crate::tree::Tree;
use crate::users::{HookOutcome, RemoteUsers};
use crate::{priority, watch, writers};

const FREEZE_LIMIT: Duration = Duration::from_secs(10);
/// After a pass that was this short, another would hardly shorten the freeze.
const SHORT_PASS: Duration = Duration::from_millis(200);
const PASSES_MAX: usize = 3;

/// Takes a change, and the number of its root.
pub type Receiver<'a> = &'a mut dyn FnMut(usize, Change) -> io::Result<()>;

/// A directory or file that the kubelet allows a worker to read.
#[derive(Serialize, Deserialize)]
pub struct Root {
    pub path: PathBuf,
    pub excluded: Exclusions,
    /// Or why none could be made.
    pub work_dir: Result<WorkDir, String>,
}

impl Report {
    fn add(&mut self, hooks: HookOutcome) {
        self.failed_hooks.extend(hooks.failures);
        self.notes.extend(hooks.notes);
    }
}

/// If this ends early, the kubelet runs the post hooks that are owed.
pub struct Capture<'a> {
    pub connection: &'a Connection,
    pub users: RemoteUsers,
    pub proceed: Proceed<'a>,
    pub roots: Vec<Tracked>,
    /// Where a freeze is recorded.
    work_dir: Option<PathBuf>,
    makes_copies: bool,
    owes_post_hooks: bool,
    /// Why a file that changed before the pre hooks has no copy. The post hooks need not wait for such a file.
    uncopied_before_hooks: Option<String>,
}

impl<'a> Capture<'a> {
    pub fn new(
        connection: &'a Connection,
        users: RemoteUsers,
        proceed: Proceed<'a>,
        roots: &[Root],
    ) -> io::Result<Capture<'a>> {
        let work_dirs: Vec<PathBuf> =
            roots.iter().flat_map(|root| &root.work_dir).map(|work_dir| work_dir.path.clone()).collect();
        let allowance = watch::allowance();
        let track = |root: &Root| {
            let tree = match root.path.is_file() {
                true => Tree::of_file(&root.path),
                false => Tree::open(&root.path).map(|tree| tree.excluding(root.excluded.clone())),
            };
            Tracked::new(
                tree?.without(&work_dirs)?,
                Staging::new(&root.work_dir, roots.len()),
                allowance.clone(),
            )
        };
        let roots = roots.iter().map(track).collect::<io::Result<_>>()?;
        let work_dir = work_dirs.into_iter().next();
        Ok(Capture {
            connection,
            users,
            proceed,
            roots,
            work_dir,
            makes_copies: false,
            owes_post_hooks: false,
            uncopied_before_hooks: None,
        })
    }

    /// A pass while the pods run. The first lists all files.
    pub fn catch_up(&mut self, receiver: Receiver<'_>) -> io::Result<()> {
        let cgroups = self.users.cgroups()?;
        self.update(&cgroups, false, self.proceed, receiver)
    }

    fn update(
        &mut self,
        cgroups: &[PathBuf],
        is_still: bool,
        proceed: Proceed<'_>,
        receiver: Receiver<'_>,
    ) -> io::Result<()> {
        let writers = writers::find(cgroups).ok();
        let pass = Pass { makes_copies: self.makes_copies, is_still, writers: writers.as_ref(), proceed };
        for (number, root) in self.roots.iter_mut().enumerate() {
            root.update(&pass, &mut |change| receiver(number, change))?;
        }
        Ok(())
    }

    /// Brings the listings to one instant, or else says in the report why not. [`Capture::release`] must follow.
    pub fn capture(&mut self, makes_copies: bool, receiver: Receiver<'_>) -> io::Result<Report> {
        self.makes_copies = makes_copies;
        self.catch_up(receiver)?;
        self.uncopied_before_hooks = self.uncopied();
        self.roots.iter_mut().for_each(|root| root.uncopied = None);

        let mut report = Report { in_use: !self.users.cgroups()?.is_empty(), ..Report::default() };
        let outcome = if report.in_use {
            self.owes_post_hooks = true;
            report.add(self.connection.await_hooks(|| self.users.run_pre_hooks())?);
            for _ in 0..PASSES_MAX {
                let began = Instant::now();
                self.catch_up(receiver)?;
                // A walk of all files gets no shorter by being repeated.
                if began.elapsed() < SHORT_PASS || self.watch_error().is_some() {
                    break;
                }
            }

            self.users.set_frozen(true)?;
            let began = Instant::now();
            // The pods wait for this pass.
            let outcome = priority::raised(|| self.update_frozen(receiver));
            report.frozen_millis = began.elapsed().min(FREEZE_LIMIT).as_millis() as u64;
            self.users.set_frozen(false)?;

            if let Some(why) = self.watch_error() {
                report.notes.push(format!("all files were listed during the freeze, because {why}"));
            }
            outcome
        } else {
            self.update_until_quiet(&[], self.proceed, receiver)
        };

        if let Err(error) = outcome {
            report.inconsistent = Some(error.to_string());
            self.catch_up(receiver)?;
        }
        // A post hook may delete the dump that a pre hook has made, so it waits for the upload unless that has a copy.
        if self.roots.iter().all(|root| root.uncopied.is_none()) {
            self.release(&mut report)?;
        }
        Ok(report)
    }

    fn watch_error(&self) -> Option<&io::Error> {
        self.roots.iter().find_map(|root| root.watch_error.as_ref())
    }

    /// Why a file that changed has no copy.
    pub fn uncopied(&self) -> Option<String> {
        self.roots
            .iter()
            .find_map(|root| root.uncopied.clone())
            .or_else(|| self.uncopied_before_hooks.clone())
    }

    /// Runs the post hooks, if they have not run yet.
    pub fn release(&mut self, report: &mut Report) -> io::Result<()> {
        if std::mem::take(&mut self.owes_post_hooks) {
            report.add(self.connection.await_hooks(|| self.users.run_post_hooks())?);
        }
        Ok(())
    }

    fn update_frozen(&mut self, receiver: Receiver<'_>) -> io::Result<()> {
        let deadline = Instant::now() + FREEZE_LIMIT;
        let seconds = FREEZE_LIMIT.as_secs();
        let too_slow =
            || io::Error::other(format!("its changes could not be copied in a freeze of {seconds} s"));

        let cgroups = self.users.cgroups()?;
        let work_dir = self.work_dir.as_deref().ok_or_else(|| io::Error::other("the disk is not writable"));
        let frozen = work_dir
            .and_then(|work_dir| Frozen::new(&cgroups, FREEZE_LIMIT, work_dir))
            .map_err(|error| io::Error::other(format!("its pods could not be frozen: {error}")))?;

        let proceed = self.proceed;
        let in_time = || if Instant::now() < deadline { proceed() } else { Err(too_slow()) };
        self.update_until_quiet(&cgroups, &in_time, receiver)?;
        if frozen.holds() { in_time() } else { Err(too_slow()) }
    }

    fn update_until_quiet(
        &mut self,
        frozen: &[PathBuf],
        proceed: Proceed<'_>,
        receiver: Receiver<'_>,
    ) -> io::Result<()> {
        for _ in 0..PASSES_MAX {
            self.update(frozen, true, proceed, receiver)?;
            let was_quiet = self.roots.iter().all(|root| root.was_quiet(!frozen.is_empty()));
            if self.users.cgroups()?.iter().any(|cgroup| !frozen.contains(cgroup)) {
                return Err(io::Error::other("a pod started on it while it was read"));
            }
            if was_quiet {
                return Ok(());
            }
        }
        Err(io::Error::other("a process outside its pods kept changing its files while they were read"))
    }
}
