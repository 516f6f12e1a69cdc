//! Restores the volumes whose claims exist and whose files do not: their Node was deleted, or lacks their directory.

use anyhow::Result;
use recovery::say;
use recovery::typed::Namespace;
use recovery::wait::Wait;

use super::source::Restore;
use super::{execute, latest, mounted, plan, proposal, sequence, survey};
use crate::lineage::Lineage;

/// Plans the restore of all lost volumes and host paths in the running cluster, asks the user, and carries it out.
pub fn restore_all(restore: &Restore<'_>) -> Result<()> {
    let Restore { api, source, request, .. } = *restore;
    let contents = survey::contents(source);
    let mut plan =
        plan::decide(&contents, &survey::facts(restore, &contents, None, Vec::new())?, None, request)?;
    latest::check_lost_places(source, &Lineage::load(api)?, &plan, request)?;
    mounted::check(restore, &plan.mounted)?;

    plan.warnings.extend(restore.backup_warning());
    if !proposal::approve(request, &plan)? {
        return Ok(());
    }

    let is_affected = |scope: &str| {
        plan.lost_volumes.iter().any(|lost| lost.volume.claim().0 == scope)
            || plan.mounted.iter().any(|claim| claim.is_held && claim.namespace == scope)
            || plan.moved_projects.iter().any(|(project, _)| project == scope)
            || contents
                .paths_in(scope)
                .any(|saved| plan.paths.iter().any(|(written, _)| written.place == saved.place))
    };
    for namespace in
        api.list_all::<Namespace>().wait()?.iter().filter(|namespace| is_affected(namespace.name()))
    {
        restore.check.cover(namespace.name()).wait()?;
    }

    plan.pods = source.pods()?;
    sequence::run(restore, &plan, Vec::new())?;

    if execute::check_files(restore, &plan)? && plan.steps().is_empty() && !source.has_written_mounts.get() {
        say!(
            "no volume is lost, and nothing was changed. To restore objects or earlier files, see --namespace and --claim"
        );
    }
    Ok(())
}
