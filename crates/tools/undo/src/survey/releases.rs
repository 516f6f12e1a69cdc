//! The rules for the undo of a Helm release, of which Helm keeps revisions of its own.

use application::{Application, DeployerKind, advice};
use changes::records::Records;
use changes::story::{Steps, Story};
use changes::timeline::local;
use client::JsonApi;
use history::{Category, Change, Entry};
use jiff::Timestamp;
use recovery::object::{CLAIM, Id};
use serde_json::Value;
use terminal::{CommandLine, command};

use super::query;
use crate::error::Error;

/// The namespace of Helm's records, if the application is a release of the program Helm.
fn home(application: &Application) -> Option<&str> {
    let release = application.deployer.as_ref().filter(|deployer| deployer.kind == DeployerKind::Helm)?;
    Some(release.namespace.as_ref().unwrap_or(&application.namespace))
}

/// Whether an undo can return the application together with Helm's records. That is so for a Helm release that exists.
pub fn can_rewind(application: &Application) -> bool {
    home(application).is_some() && !application.workloads.is_empty()
}

/// Refuses the undo of a whole application, with advice, if Helm or a HelmChart deploys it. `helm rollback` then does
/// the job better, because it covers all kinds of objects and runs the chart's hooks.
pub async fn refuse(kube: &kube::Client, application: &Application) -> Result<(), Error> {
    let Application { name, namespace, .. } = application;
    let Some(release) = application.deployer.as_ref() else { return Ok(()) };
    let home = release.namespace.as_ref().unwrap_or(namespace);

    let remedy = match release.kind {
        DeployerKind::Helm | DeployerKind::HelmChart if application.workloads.is_empty() => {
            let history = advice::isopod(command!("history -n", namespace));
            format!("To find the command that restores it, run: {history}")
        }
        DeployerKind::Helm => {
            let deletions = deletions_of_claims(&mut Records::new(kube.clone()), application).await?;
            let claims = deletions.iter().map(|claim| {
                let undo = advice::isopod(command!("undo -n", namespace, format!("pvc/{}", claim.name)));
                format!(
                    "Its claim was deleted at {}. To restore those files, run: {undo}\n",
                    local(claim.time)
                )
            });

            // The records only improve the advice.
            let revisions = read_revisions(&JsonApi::new(kube.clone()), home, name).await.unwrap_or_default();
            let revision = recovery::helm::revision_before_last(&revisions).map(|number| number.to_string());
            let rollback = command!("helm rollback -n", home, name, ..CommandLine::arguments(revision));

            let changes = changes::of(kube.clone(), application.clone()).await?;
            let with_data = Change::last_by_helm(&changes).and_then(Change::advice_on_data);
            claims
                .chain([with_data.unwrap_or(format!("To undo its last upgrade, run: {rollback}"))])
                .collect()
        }
        DeployerKind::HelmChart => {
            let undo = advice::isopod(command!("undo -n", home, format!("helmchart/{name}")));
            format!("{}, or undo the last change of that resource: {undo}", release.advice())
        }
        _ => return Ok(()),
    };
    Err(Error::Refused(format!("nothing was changed: Helm keeps the revisions of {release}. {remedy}")))
}

/// Reads Helm's records (Secrets) of a release's revisions.
async fn read_revisions(api: &JsonApi, home: &str, release: &str) -> Result<Vec<Value>, Error> {
    let selector = client::path::query_value(&format!("owner=helm,name={release}"));
    Ok(api.list(&format!("/api/v1/namespaces/{home}/secrets?labelSelector={selector}")).await?)
}

/// Returns the history's last deletion of each of the application's claims that has one, as after an uninstall and a
/// new install.
async fn deletions_of_claims(records: &mut Records, application: &Application) -> Result<Vec<Entry>, Error> {
    let mut deletions = Vec::new();
    for claim in application.parts.iter().filter(|part| part.kind == CLAIM.1) {
        let wanted = query(Category::Deletions, CLAIM.1, &claim.namespace, &claim.name);
        deletions.extend(records.read_permitted(wanted).await?.pop());
    }
    Ok(deletions)
}

/// Completes the `steps` that return a Helm release's objects to an earlier state. The objects that were added since
/// are removed, and Helm's records return to `time`, so that its next upgrade starts from the revision that runs.
/// `story` is that of the release's objects. Does nothing for other applications.
pub async fn rewind(
    api: &JsonApi,
    records: &mut Records,
    application: &Application,
    story: &Story,
    time: Timestamp,
    steps: &mut Steps,
) -> Result<(), Error> {
    let Some(home) = home(application) else { return Ok(()) };
    let added = steps.added.extract_if(.., |id| id.kind != CLAIM.1);
    steps.removals.extend(added.filter_map(|id| story.live.get(&id).cloned()));

    let prefix = format!("sh.helm.release.v1.{}.v", application.name);
    let mut entries = records.read(query(Category::Changes, "Secret", home, "")).await?;
    entries
        .retain(|entry| entry.name.strip_prefix(&prefix).is_some_and(|number| number.parse::<u32>().is_ok()));
    let live = read_revisions(api, home, &application.name).await?;

    let live = live.into_iter().map(|record| (Id::of(&record), record)).collect();
    add_revisions(&Story { entries, live, is_project: false }, time, steps);
    Ok(())
}

/// Adds to `steps` what returns Helm's records, of which `revisions` is the story, to `time`.
fn add_revisions(revisions: &Story, time: Timestamp, steps: &mut Steps) {
    let own = revisions.steps(revisions.entries.partition_point(|write| write.time <= time), time, None);
    steps.removals.extend(own.added.iter().filter_map(|id| revisions.live.get(id).cloned()));

    // Helm creates the record of an upgrade before it changes any object.
    let is_pending = |record: &Value| {
        record["metadata"]["labels"]["status"].as_str().is_some_and(|status| status.starts_with("pending"))
    };
    steps.creations.extend(own.creations.into_iter().filter(|record| !is_pending(record)));
    for revert in own.reverts {
        match is_pending(&revert.earlier) {
            true => steps.removals.push(revert.live),
            false => steps.reverts.push(revert),
        }
    }
}

#[cfg(test)]
mod tests {
    use changes::testing::{at, entry};
    use history::Action;
    use recovery::object::name;
    use recovery::testing::object;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_undone_revision_leaves_helms_records_and_the_one_before_is_deployed_again() {
        let record = |name: &str, status: &str| {
            object(&format!("v1 Secret {name}"), json!({"metadata": {"labels": {"status": status}}}))
        };
        let entries = vec![
            entry(10, Action::Created, &record("v2", "pending-upgrade")),
            entry(12, Action::Changed, &record("v1", "deployed")),
            entry(13, Action::Changed, &record("v2", "pending-upgrade")),
        ];
        let live = [record("v1", "superseded"), record("v2", "deployed")].map(|own| (Id::of(&own), own));
        let revisions = Story { entries, live: live.into(), is_project: false };

        for second in [9, 11] {
            let mut steps = Steps::default();
            add_revisions(&revisions, at(second), &mut steps);

            assert_eq!(steps.removals.iter().map(name).collect::<Vec<_>>(), ["v2"], "{second}");
            let reverted: Vec<&Value> = steps.reverts.iter().map(|revert| &revert.earlier).collect();
            assert_eq!(reverted, [&record("v1", "deployed")], "{second}");
        }
    }
}
