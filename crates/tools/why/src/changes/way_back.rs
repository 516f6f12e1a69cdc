//! The command that takes back an application's last change, in its deployer's own way. Pure.

use application::{Application, DeployerKind, advice};
use history::Entry;
use jiff::SignedDuration;
use recovery::writes::REVERT_MANAGER;
use terminal::{CommandLine, command};
use undo::COMMAND_DURATION;

/// `changes` are the application's, the newest first. `None` if a controller would overwrite the outcome.
pub fn command(application: &Application, changes: &[Entry]) -> Option<String> {
    let Application { namespace, name, .. } = application;
    let last = changes.first()?;

    // A plain undo never takes back another undo.
    let of_undo = changes
        .iter()
        .take_while(|entry| entry.client == REVERT_MANAGER && entry.time + COMMAND_DURATION >= last.time);
    let time =
        CommandLine::flags("--to", of_undo.last().map(|first| first.time - SignedDuration::from_millis(1)));

    let Some(deployer) = &application.deployer else {
        return Some(advice::isopod(command!("undo -n", namespace, name, ..time)));
    };
    match deployer.kind {
        DeployerKind::Compose => Some(advice::isopod(command!("undo", name, ..time))),
        DeployerKind::Helm if last.client.eq_ignore_ascii_case("helm") => Some(
            command!("helm rollback -n", deployer.namespace.as_ref().unwrap_or(namespace), name).to_string(),
        ),
        // After a change by hand or by a restore, a rollback would return to the release before the one that worked.
        DeployerKind::Helm => {
            let undo = history::undo_command(&last.group, &last.kind, &last.namespace, &last.name);
            Some(undo.append(&time).append(&advice::selector()).to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use application::Deployer;

    use super::*;

    #[test]
    fn the_way_back_fits_the_deployer_and_the_author_of_the_last_change() {
        for (kind, client, expected) in [
            (None, "kubectl", Some("isopod undo -n home blog")),
            (None, REVERT_MANAGER, Some("isopod undo -n home blog --to 2027-01-01T11:59:59.999Z")),
            (Some(DeployerKind::Compose), "isopod-compose", Some("isopod undo blog")),
            (Some(DeployerKind::Helm), "helm", Some("helm rollback -n home blog")),
            (Some(DeployerKind::Helm), "kubectl-edit", Some("isopod undo -n home secret/db")),
            (
                Some(DeployerKind::Helm),
                REVERT_MANAGER,
                Some("isopod undo -n home secret/db --to 2027-01-01T11:59:59.999Z"),
            ),
            (Some(DeployerKind::HelmChart), "helm", None),
        ] {
            let deployer = kind.map(|kind| Deployer { kind, name: None, namespace: None, status: None });
            let blog = Application {
                namespace: "home".into(),
                name: "blog".into(),
                deployer,
                ..Application::default()
            };
            let change = Entry {
                client: client.into(),
                kind: "Secret".into(),
                namespace: "home".into(),
                name: "db".into(),
                time: "2027-01-01T12:00:00Z".parse().unwrap(),
                ..Entry::default()
            };

            assert_eq!(command(&blog, &[change]).as_deref(), expected);
        }
    }
}
