//! The change whose undo is advised, and the command for it in its deployer's own way. Pure.

use application::{Application, DeployerKind, advice};
use history::{Change, ChangeKind, ChangeState, Entry};
use jiff::Timestamp;
use terminal::command;

/// The change that may have broken an application: the newest of those that has made one of the `suspects`, or else the
/// last change. The application has not answered after it; `answered` is when it last did.
pub fn culprit<'a>(
    changes: &'a [Change],
    suspects: &[u64],
    answered: Option<Timestamp>,
) -> Option<&'a Change> {
    let mut open = changes
        .iter()
        .rev()
        .take_while(|change| Some(change.time) > answered)
        .filter(|change| change.state == ChangeState::Done && change.kind != ChangeKind::Move);
    let is_suspect = |change: &&Change| change.revisions.iter().any(|revision| suspects.contains(revision));

    let has_advice = |change: &&Change| change.undo_command.is_some() || change.data_note.is_some();
    open.clone().filter(has_advice).find(is_suspect).or_else(|| open.next()).filter(has_advice)
}

/// `last_write` is the newest write of the change. `None` if a controller would overwrite the outcome.
pub fn command(application: &Application, change: &Change, last_write: Option<&Entry>) -> Option<String> {
    let Application { namespace, name, .. } = application;
    let deployer = application.deployer.as_ref().filter(|_| change.kind != ChangeKind::Restore);
    let Some(deployer) = deployer.filter(|deployer| deployer.kind != DeployerKind::Compose) else {
        return change.undo_command.clone();
    };

    let last = last_write.filter(|_| deployer.kind == DeployerKind::Helm)?;
    // Only this undo brings the data back with the images, or has saved it.
    if change.data_note.is_some() || change.kind != ChangeKind::Objects {
        return change.undo_command.clone();
    }
    if last.client.eq_ignore_ascii_case("helm") {
        return Some(
            command!("helm rollback -n", deployer.namespace.as_ref().unwrap_or(namespace), name).to_string(),
        );
    }

    // After a change by hand, a rollback would return to the release before the one that worked.
    let undo = history::undo_command(&last.group, &last.kind, &last.namespace, &last.name);
    let before = change.time - jiff::SignedDuration::from_millis(1);
    Some(undo.append(&command!("--to", before)).append(&advice::selector()).to_string())
}

#[cfg(test)]
mod tests {
    use application::Deployer;

    use super::*;

    const UNDO: &str = "isopod undo -n home blog --change 7";

    fn change(second: i64, state: ChangeState) -> Change {
        Change {
            id: second.to_string(),
            time: Timestamp::from_second(second).unwrap(),
            state,
            revisions: vec![second.unsigned_abs()],
            undo_command: Some(UNDO.into()),
            ..Change::default()
        }
    }

    #[test]
    fn no_change_is_blamed_after_which_the_application_has_answered() {
        let changes = [
            change(10, ChangeState::Done),
            change(20, ChangeState::Done),
            change(30, ChangeState::Cancelled),
        ];

        for (suspects, answered, expected) in [
            (vec![], None, Some("20")),
            (vec![], Some(15), Some("20")),
            (vec![], Some(25), None),
            (vec![10], Some(5), Some("10")),
            (vec![10], Some(15), Some("20")),
            (vec![20], Some(25), None),
        ] {
            let time = answered.map(|second| Timestamp::from_second(second).unwrap());
            let found = culprit(&changes, &suspects, time).map(|change| change.id.as_str());
            assert_eq!(found, expected, "{suspects:?} {answered:?}");
        }
    }

    #[test]
    fn no_rollback_is_advised_that_starts_an_older_image_on_newer_data() {
        let helm = Deployer { kind: DeployerKind::Helm, name: None, namespace: None, status: None };
        let blog = Application { deployer: Some(helm), ..Application::default() };
        let write = Entry { client: "helm".into(), ..Entry::default() };

        for undo_command in [Some(UNDO.to_owned()), None] {
            let change =
                Change { data_note: Some("older".into()), undo_command, ..change(7, ChangeState::Done) };
            assert_eq!(command(&blog, &change, Some(&write)), change.undo_command);
            assert_eq!(culprit(std::slice::from_ref(&change), &[], None), Some(&change));
        }
    }

    #[test]
    fn the_undo_command_fits_the_deployer_and_the_author_of_the_change() {
        for (deployer, kind, client, expected) in [
            (None, ChangeKind::Objects, "kubectl", Some(UNDO)),
            (Some(DeployerKind::Compose), ChangeKind::Undo, "isopod-compose", Some(UNDO)),
            (Some(DeployerKind::Helm), ChangeKind::Objects, "helm", Some("helm rollback -n home blog")),
            (
                Some(DeployerKind::Helm),
                ChangeKind::Objects,
                "kubectl-edit",
                Some("isopod undo -n home secret/db --to 1970-01-01T00:00:06.999Z"),
            ),
            (Some(DeployerKind::Helm), ChangeKind::Restore, "helm", Some(UNDO)),
            (Some(DeployerKind::HelmChart), ChangeKind::Objects, "helm", None),
        ] {
            let blog = Application {
                namespace: "home".into(),
                name: "blog".into(),
                deployer: deployer.map(|kind| Deployer { kind, name: None, namespace: None, status: None }),
                ..Application::default()
            };
            let write = Entry {
                client: client.into(),
                kind: "Secret".into(),
                namespace: "home".into(),
                name: "db".into(),
                ..Entry::default()
            };

            let change = Change { kind, ..change(7, ChangeState::Done) };
            assert_eq!(command(&blog, &change, Some(&write)).as_deref(), expected);
        }
    }
}
