//! The journal entry that an undo of objects opens before its first change. The journal is the ConfigMap that records
//! each restore, update, move and undo.

use anyhow::Result;
use application::jobs::{CONFIG_MAP, Job, Kind, Scope};
use client::JsonApi;
use recovery::connection::Connection;
use recovery::entry::Entry;
use recovery::journal::Journal;
use serde_json::json;
use tokio::task::block_in_place;

use crate::Config;
use crate::target::Target;

/// Builds the journal entry for the undo of an application or a namespace, without opening it. `undoes` is the ID
/// of the change to undo, and `is_partial` stands for `--partial`. If `jobs` has the open entry of an interrupted
/// attempt at the same undo, the result continues that entry. Returns `None` for the undo of a single object, which has
/// no entry.
pub fn plan(target: &Target, undoes: Option<&str>, is_partial: bool, jobs: &[Job]) -> Option<Job> {
    let (scope, mut command) = match &target.application {
        Some(own) => {
            (Scope::of(own), vec!["undo".into(), "-n".into(), own.namespace.clone(), own.name.clone()])
        }
        None if target.is_namespace() => {
            (Scope::Namespace(target.name.clone()), vec!["undo".into(), format!("namespace/{}", target.name)])
        }
        None => return None,
    };
    match (undoes, target.to) {
        (Some(id), _) => command.extend(["--change".into(), id.into()]),
        (None, Some(time)) => command.extend(["--to".into(), time.to_string()]),
        (None, None) => {}
    }
    command.extend(is_partial.then(|| "--partial".into()));

    let scopes = [scope].into();
    let entry =
        Job { kind: Kind::WayBack, command, scopes, takes_back: undoes.map(str::to_owned), ..Job::default() };
    let interrupted = jobs.iter().rfind(|job| {
        job.is_open
            && job.command.first() == entry.command.first()
            && (&job.scopes, &job.takes_back) == (&entry.scopes, &entry.takes_back)
    });
    Some(match interrupted {
        Some(job) => Job { command: entry.command, ..job.clone() },
        None => entry,
    })
}

/// Opens `job` as the undo's journal entry. Returns `None` if the user may not write the journal. The application's
/// list of changes then knows the undo only by its writes to objects.
pub async fn open(config: &Config, api: &JsonApi, job: Job) -> Result<Option<Entry>> {
    let attributes =
        json!({"verb": "patch", "resource": "configmaps", "namespace": "kube-system", "name": CONFIG_MAP});
    if !api.may(attributes).await? {
        return Ok(None);
    }

    block_in_place(|| Entry::open(&Connection::new(config.kube.clone())?, job).map(Some))
}

/// Closes the undo's journal entry, but leaves it open while one of its steps (a restore of files) is unfinished,
/// because pods may wait for that step.
///
/// After any other failure the entry is closed, because the user has been told what is missing, and may never be able
/// to complete the undo. The entry then records the failure, so that the change that was to be undone still counts as
/// in effect.
pub fn close(config: &Config, entry: Entry, has_failed: bool) -> Result<()> {
    block_in_place(|| {
        let jobs = Journal::load(&Connection::new(config.kube.clone())?)?.jobs;
        let mut steps = jobs.iter().filter(|step| step.part_of.as_ref() == Some(&entry.job().id));
        if steps.all(Job::is_finished) { entry.close_with(|job| job.has_failed = has_failed) } else { Ok(()) }
    })
}

/// Closes the journal entry of an interrupted undo as failed, when a repeated undo finds nothing more that it can do.
/// Does nothing unless `job` is an open entry.
pub async fn close_interrupted(config: &Config, api: &JsonApi, job: Option<Job>) -> Result<()> {
    let Some(job) = job.filter(|job| job.is_open) else { return Ok(()) };
    open(config, api, job).await?.map_or(Ok(()), |entry| close(config, entry, true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use changes::project_in;

    #[test]
    fn an_undo_continues_only_the_open_entry_that_undoes_the_same_change() {
        let target = Target::application(project_in("blog"));
        let first = plan(&target, Some("7"), false, &[]).unwrap();
        assert_eq!(first.command.join(" "), "undo -n blog blog --change 7");

        for (is_open, change, expected) in [(true, "7", "first"), (true, "8", ""), (false, "7", "")] {
            let jobs = [Job { id: "first".into(), is_open, ..first.clone() }];
            assert_eq!(plan(&target, Some(change), true, &jobs).unwrap().id, expected);
        }
    }
}
