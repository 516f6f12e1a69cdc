//! Decides how an update that has failed, or that the user gives up, is undone. No old image starts on data that a new
//! image has used, unless the user has passed `--keep-data`.

use anyhow::{Context, Result};
use application::{Application, advice};
use backup::restore::{SavedDataState, saved_data_state};
use changes::downgrade::Downgrade;
use k8s_openapi::api::core::v1::ContainerStatus;
use terminal::{Consent, StandardStreams, Terminal, command};
use tokio::task::block_in_place;

use crate::record::Record;
use crate::session::Update;
use crate::survey::{Survey, statuses};
use crate::watch::runs;
use crate::workloads::Version;

/// How an update is undone.
#[derive(Debug, PartialEq)]
pub enum WayBack {
    ImagesAndData,
    OnlyImages,
    /// The old images must not start, because the data cannot return. The string says why, as a clause.
    Blocked(String),
}

/// The data that an update has saved before it changed the images.
struct SavedData<'a> {
    name: &'a str,
    state: SavedDataState,
    /// The age of the data, such as `3 days old`, if it is outdated.
    age: Option<&'a str>,
}

impl Update<'_> {
    /// Decides whether the data returns with the old images, and asks the user if need be. `is_continued` says that an
    /// earlier command has set the new images, so that pods may have come and gone unseen.
    pub async fn choose_way_back(&self, record: &Record, is_continued: bool) -> Result<WayBack> {
        if self.keeps_data || record.is_delegated && !record.may_have_used_data() {
            return Ok(WayBack::OnlyImages);
        }

        let way = match &record.backup {
            None => WayBack::Blocked("the update has saved none of it".into()),
            Some(name) => {
                let api = self.connection()?;
                let state = block_in_place(|| saved_data_state(self.config.backups.as_ref(), &api, name))?;
                let saved = SavedData { name, state, age: self.outdated_backup.as_deref() };
                saved.ask(&StandardStreams, self.consent)?
            }
        };
        if way == WayBack::ImagesAndData {
            return Ok(way);
        }

        let survey = Survey::read(self.api, None).await?.complete()?;
        let mut members = survey.listing.applications.iter().filter(|other| self.entry.includes(other));
        let has_data = record.backup.is_some() || members.any(Application::writes_data);
        Ok(if has_data && (record.has_new_program || may_have_started(&survey, record, is_continued)) {
            way
        } else {
            WayBack::OnlyImages
        })
    }
}

impl SavedData<'_> {
    /// Asks the user whether to restore the data. `--yes` agrees without a question, unless the data is outdated: then
    /// a person must answer.
    fn ask(&self, terminal: &impl Terminal, consent: Consent) -> Result<WayBack> {
        let name = recovery::update_copy::describe(self.name);
        let loss = match (&self.state, self.age) {
            (SavedDataState::Gone, _) => return Ok(WayBack::Blocked(format!("{name} is gone"))),
            (SavedDataState::OutOfReach, _) => {
                return Ok(WayBack::Blocked(format!("{name} is out of reach")));
            }
            (SavedDataState::Restorable, None) if consent.yes => return Ok(WayBack::ImagesAndData),
            (SavedDataState::Restorable, None) => "What was written since goes to the trash.".to_owned(),
            (SavedDataState::Restorable, Some(age)) if consent.yes || !terminal.is_interactive() => {
                return Ok(WayBack::Blocked(format!(
                    "{name} is {age}, so only a person's answer restores it, and --yes does not"
                )));
            }
            (SavedDataState::Restorable, Some(age)) => {
                format!("That data is {age}, and ALL that was written since goes to the trash.")
            }
        };

        let question = format!(
            "The new version may have changed the data. Restore the old images with the data from {name}? {loss}"
        );
        Ok(match terminal.confirm(&question).context("read the answer")? {
            true => WayBack::ImagesAndData,
            false => WayBack::Blocked("you have not agreed to restore it".into()),
        })
    }
}

/// Returns the message for an update whose old images must not start. `reason` is that of [`WayBack::Blocked`], and
/// `change` is the ID of the update's journal entry, if that is closed.
pub fn refusal(record: &Record, reason: &str, change: Option<&str>) -> String {
    let Record { namespace, application: name, .. } = record;
    let undo = advice::isopod(match change {
        Some(id) => command!("undo -n", namespace, name, "--change", id),
        None => command!("undo -n", namespace, name),
    });

    let mut lines = vec![format!(
        "{name} keeps the new images, because they may have changed its data, and {reason}. Your choices:"
    )];
    if record.backup.is_some() {
        lines.push(format!(
            "To restore the old images with the earlier data, run as root on a server: {undo}"
        ));
    }
    lines.push(format!(
        "To repair the new release, begin with: {}",
        advice::isopod(command!("why -n", namespace, name))
    ));
    lines.push(format!("To start the old images on the data as it is now, run: {undo} --keep-data"));
    lines.join("\n")
}

/// Returns the message that refuses a downgrade, with the user's choices. `to_keep_data` says how to go on all the
/// same.
pub fn downgrade_refusal(downgrade: &Downgrade, to_keep_data: &str) -> String {
    let mut lines = vec![format!("{downgrade}. Your choices:")];
    if let Some(undo) = &downgrade.undo_command {
        lines.push(format!(
            "To return to the earlier data and images, after which you can repeat this command, run: {undo}"
        ));
    }
    lines.push(format!(
        "To start it on the data as it is now, as after restoring that yourself, {to_keep_data}"
    ));
    lines.join("\n")
}

/// Whether a container of a new image has started, or may have in a pod that is gone.
fn may_have_started(survey: &Survey, record: &Record, is_continued: bool) -> bool {
    let mut has_new_pod = false;
    for workload in survey.workloads().filter(|workload| workload.object.namespace == record.namespace) {
        for change in record.changes.iter().filter(|change| change.is_of(workload) && !change.is_internal()) {
            for pod in survey.pods_of(workload).into_iter().filter(|pod| runs(pod, change, Version::New)) {
                has_new_pod = true;
                if statuses(pod).any(|status| status.name == change.container && has_started(status)) {
                    return true;
                }
            }
        }
    }
    is_continued && !has_new_pod
}

/// Whether the container's program has run. It has not if the runtime could not execute it.
fn has_started(status: &ContainerStatus) -> bool {
    let states: Vec<_> = status.state.iter().chain(&status.last_state).collect();
    let mut ends = states.iter().filter_map(|state| state.terminated.as_ref()).peekable();

    application::check::is_running(status)
        || ends.peek().is_none() && status.restart_count > 0
        || ends.any(|end| end.reason.as_deref() != Some("StartError"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use terminal::Scripted;

    use super::SavedDataState::*;
    use super::*;

    #[test]
    fn the_old_images_are_blocked_unless_the_data_returns_and_outdated_data_needs_a_person() {
        let old = Some("3 days old");
        for (consent, state, age, terminal, obstacle) in [
            (Consent::YES, Restorable, None, Scripted::pipe(false), None),
            (Consent::YES, Restorable, old, Scripted::person(true), old),
            (Consent::YES, OutOfReach, None, Scripted::person(true), Some("out of reach")),
            (Consent::YES, Gone, None, Scripted::person(true), Some("is gone")),
            (Consent::default(), Restorable, None, Scripted::person(false), Some("not agreed")),
            (Consent::default(), Restorable, old, Scripted::pipe(true), old),
            (Consent::default(), Restorable, old, Scripted::person(true), None),
        ] {
            match (SavedData { name: "b", state, age }.ask(&terminal, consent).unwrap(), obstacle) {
                (WayBack::Blocked(reason), Some(obstacle)) => assert!(reason.contains(obstacle), "{reason}"),
                (way, _) => assert_eq!((way, obstacle), (WayBack::ImagesAndData, None)),
            }
        }
    }

    #[test]
    fn a_container_has_started_unless_its_program_could_never_be_executed() {
        let waiting = json!({"waiting": {"reason": "CrashLoopBackOff"}});
        let ended = |reason: &str| json!({"terminated": {"exitCode": 1, "reason": reason}});

        for (status, expected) in [
            (json!({"state": {"waiting": {"reason": "CreateContainerConfigError"}}}), false),
            (json!({"state": waiting, "lastState": ended("StartError"), "restartCount": 2}), false),
            (json!({"state": waiting, "lastState": ended("Error"), "restartCount": 2}), true),
            (json!({"state": waiting, "restartCount": 2}), true),
            (json!({"state": {"running": {}}}), true),
            (
                json!({"state": {"waiting": {"message": "the container has started, and its postStart hook has not ended"}}}),
                true,
            ),
        ] {
            assert_eq!(has_started(&serde_json::from_value(status.clone()).unwrap()), expected, "{status}");
        }
    }
}
