//! The journal entry that an undo of objects opens before its first change. The journal is the ConfigMap that records
//! each restore, update, move and undo.

use anyhow::Result;
use client::JsonApi;
use journal::{CONFIG_MAP, Entry, Journal, Scope, Work};
use recovery::connection::Connection;
use recovery::entry::OpenEntry;
use serde_json::json;
use tokio::task::block_in_place;

use crate::Config;
use crate::target::Target;

/// Builds the journal entry for the undo of an application or a namespace, without opening it. `undoes` is the ID
/// of the change to undo, `flags` are the command's further flags, and `owners` are the applications whose data
/// returns. Returns `None` for the undo of a single object without data, which has no entry.
pub fn plan(target: &Target, undoes: Option<&str>, flags: Vec<String>, owners: &[Scope]) -> Option<Entry> {
    let scope = match &target.application {
        Some(own) => own.scope(),
        None if target.is_namespace() => Scope::Namespace(target.name.clone()),
        None => owners.first()?.clone(),
    };

    let scopes = owners.iter().cloned().chain([scope]).collect();
    let command = [command(target, undoes), flags].concat();
    Some(Entry::new(Work::Undo { change: undoes.map(str::to_owned) }, command, scopes))
}

/// The arguments of the `isopod` command that undoes `target`. `undoes` is the ID of the change to undo.
pub fn command(target: &Target, undoes: Option<&str>) -> Vec<String> {
    let mut command = match &target.application {
        Some(own) => vec!["undo".into(), "-n".into(), own.namespace.clone(), own.name.clone()],
        None if target.is_namespace() => vec!["undo".into(), format!("namespace/{}", target.name)],
        None => vec![
            "undo".into(),
            "-n".into(),
            target.namespace.clone(),
            format!("{}/{}", target.kind, target.name),
        ],
    };
    match (undoes, target.to) {
        (Some(id), _) => command.extend(["--change".into(), id.into()]),
        (None, Some(time)) => command.extend(["--to".into(), time.to_string()]),
        (None, None) => {}
    }
    command
}

/// Opens the undo's journal entry, or continues that of an interrupted attempt. Returns `None` if the user may not
/// write the journal. The application's list of changes then knows the undo only by the stamp of its writes.
pub async fn open(config: &Config, api: &JsonApi, entry: Entry) -> Result<Option<OpenEntry>> {
    let attributes =
        json!({"verb": "patch", "resource": "configmaps", "namespace": "kube-system", "name": CONFIG_MAP});
    if !api.may(attributes).await? {
        return Ok(None);
    }

    block_in_place(|| OpenEntry::open(&Connection::new(config.kube.clone())?, entry).map(Some))
}

/// Closes the undo's journal entry, but leaves it open while one of its steps (a restore of files) is unfinished,
/// because pods may wait for that step.
///
/// After any other failure the entry is closed, because the user has been told what is missing, and may never be able
/// to complete the undo. The entry then records the failure, so that the change that was to be undone still counts as
/// in effect.
pub fn close(entry: OpenEntry, has_failed: bool) -> Result<()> {
    block_in_place(|| match entry.load()?.are_steps_finished() {
        true if has_failed => entry.close_as_failed(),
        true => entry.close(),
        false => Ok(()),
    })
}

/// Closes the journal entry of an interrupted undo as failed, when the `repeated` undo finds nothing more that it can
/// do. Does nothing unless `journal` has such an entry.
pub async fn close_interrupted(
    config: &Config,
    api: &JsonApi,
    journal: &Journal,
    repeated: Option<Entry>,
) -> Result<()> {
    let Some(entry) = repeated.filter(|entry| journal.continued_by(entry).is_some()) else { return Ok(()) };
    open(config, api, entry).await?.map_or(Ok(()), |entry| close(entry, true))
}

#[cfg(test)]
mod tests {
    use changes::project_in;

    use super::*;

    #[test]
    fn an_undo_continues_only_the_entry_that_undoes_the_same_change() {
        let target = Target::application(project_in("blog"));
        let first = plan(&target, Some("7"), Vec::new(), &[]).unwrap();
        assert_eq!(first.command.join(" "), "undo -n blog blog --change 7");

        for (change, expected) in [("7", true), ("8", false)] {
            assert_eq!(
                first.is_continued_by(&plan(&target, Some(change), vec!["--partial".into()], &[]).unwrap()),
                expected
            );
        }
    }
}
