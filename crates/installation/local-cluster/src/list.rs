//! The host's one list of its test clusters: a copy of each [`Plan`], outside the cluster's directories.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::plan::{Plan, resolved};
use crate::user::is_rootless;

/// The directory with what belongs to the host and to no cluster. `--name` cannot give a data directory this name.
const OF_SYSTEM: &str = "/var/lib/isopod.d";
/// The same below the home of an ordinary user.
const OF_USER: &str = ".local/share/isopod.d";
const CLUSTERS: &str = "clusters";

/// The directory with the list and the templates of the user for whom this process works.
pub(crate) fn base() -> PathBuf {
    match std::env::home_dir() {
        Some(home) if is_rootless() => resolved(&home.join(OF_USER)),
        _ => OF_SYSTEM.into(),
    }
}

/// As [`base`], for root.
pub(crate) fn base_of_system() -> &'static Path {
    Path::new(OF_SYSTEM)
}

fn directory() -> PathBuf {
    base().join(CLUSTERS)
}

fn file_of(plan: &Plan) -> PathBuf {
    directory().join(format!("{}.json", plan.id))
}

/// The plans of this user's test clusters, running or not, by their data directories.
pub fn all() -> Result<Vec<Plan>> {
    read(&directory())
}

/// The plans of root's test clusters, which every user may read.
pub fn of_system() -> Result<Vec<Plan>> {
    read(&Path::new(OF_SYSTEM).join(CLUSTERS))
}

fn read(directory: &Path) -> Result<Vec<Plan>> {
    let mut plans = Vec::new();
    for path in mounts::entries(directory).with_context(|| format!("read {}", directory.display()))? {
        if path.extension().is_some_and(|extension| extension == "json") {
            plans.extend(Plan::read(&path)?);
        }
    }

    plans.sort_by(|one, other| one.data_dir.cmp(&other.data_dir));
    Ok(plans)
}

/// The listed cluster with this data directory, which may be gone.
pub fn with_data_dir(data_dir: &Path) -> Result<Option<Plan>> {
    let data_dir = resolved(data_dir);
    Ok(all()?.into_iter().find(|plan| plan.data_dir == data_dir))
}

/// The listed cluster that runs with this run directory, although the directory has lost its record.
pub fn running_in(run_dir: &Path) -> Result<Option<Plan>> {
    let run_dir = resolved(run_dir);
    Ok(all()?.into_iter().find(|plan| plan.run_dir == run_dir && plan.running_nodes() > 0))
}

/// The right to change the list and the templates' names, which one process has at a time.
pub(crate) struct Lock {
    _file: File,
}

impl Lock {
    pub fn take() -> Result<Lock> {
        let take = || {
            std::fs::create_dir_all(directory())?;
            // Whoever can open the file can lock it.
            let file = File::options().append(true).create(true).mode(0o600).open(base().join("lock"))?;
            file.lock().map(|()| Lock { _file: file })
        };
        take().with_context(|| format!("lock the list of test clusters in {}", base().display()))
    }

    /// The listed clusters but the one in `data_dir`. Forgets the stopped ones whose directories were deleted. A fork
    /// stays, because its entry keeps its template, and its directory may be on a disk that is not mounted.
    pub fn others(&self, data_dir: &Path) -> Result<Vec<Plan>> {
        let mut others = Vec::new();
        for plan in all()?.into_iter().filter(|plan| plan.data_dir != data_dir) {
            if plan.is_lost() && plan.running_nodes() == 0 && plan.template.is_none() {
                self.remove(&plan)?;
            } else {
                others.push(plan);
            }
        }
        Ok(others)
    }

    pub fn put(&self, plan: &Plan) -> Result<()> {
        match with_data_dir(&plan.data_dir)? {
            Some(listed) if listed == *plan => return Ok(()),
            Some(listed) if listed.id != plan.id => self.remove(&listed)?,
            _ => {}
        }
        plan.write(&file_of(plan))
    }

    pub fn remove(&self, plan: &Plan) -> Result<()> {
        let Some(listed) = with_data_dir(&plan.data_dir)? else { return Ok(()) };
        let file = file_of(&listed);
        std::fs::remove_file(&file).with_context(|| format!("delete {}", file.display()))
    }
}
