//! Backups that have failed, lack something or are overdue, and what restores have left to do.

use application::orphans;
use application::verdict::Unfinished;
use backup::status::{CONFIG_MAP, EXPIRY_ADVICE, Status, Subject, UnprotectedPlace, newer_files};
use client::JsonApi;
use jiff::Timestamp;
use membership::tasks::Task;
use serde_json::Value;
use why::{Object, Problem, Step};

use crate::findings::Findings;
use crate::nodes::Listings;

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
/// The key of the notice that nothing is saved. The keys of the other notices begin with `backup/`.
const SAVING: &str = "object/ConfigMap kube-system/isopod-backup/";
const REPEAT: &str = "Remove the cause, then run isopod backup create.";

pub async fn check(api: &JsonApi, system_namespace: &Value, listings: &Listings, findings: &mut Findings) {
    check_latest(api, findings).await;

    check_unfinished(api, findings).await;

    if listings.is_empty() {
        return;
    }
    let volumes = api.list("/api/v1/persistentvolumes").await;
    let volumes = findings.read("persistentvolumes", "disk/", volumes).unwrap_or_default();
    for (node, listing) in listings {
        let directories = newer_files(system_namespace, &volumes, node, listing);
        let directories = findings.read("restored volumes", "disk/", directories).unwrap_or_default();
        if !directories.is_empty() {
            let text = format!("Node {node} has files that may be newer than those of a restored volume.");
            let step = Step::broken("newer-files", Object::new("Node", None, node), text);
            findings.add(format!("disk/{node}/newer-files/"), step.with(directories));
        }
    }
}

/// Reports the restores and moves that no application's verdict has shown, as when its workloads have yet to return.
async fn check_unfinished(api: &JsonApi, findings: &mut Findings) {
    let unfinished =
        findings.read("backups", "backup/restore/", Unfinished::read(api).await).unwrap_or_default();

    for work in unfinished {
        if findings.problems.iter().any(|known| known.step.fix == Some(work.advice())) {
            continue;
        }

        // An update is reported with its application, as long as that exists.
        let abandon = orphans::abandon_command(api, &work.0).await;
        if work.is_update() && abandon.is_none() {
            continue;
        }

        let object = config_map(journal::CONFIG_MAP);
        let step = Step::broken(why::UNFINISHED_RESTORE, object.clone(), format!("In the journal, {work}."));

        let step = Step { undo_command: work.undo_command(), abandon, ..step.fix(work.advice()) };
        findings.problems.push(Problem { step, affected: vec![object] });
        findings
            .notices
            .problems
            .insert("backup/restore/".into(), "A restore is unfinished: see isopod why.".into());
    }
}

fn config_map(name: &str) -> Object {
    Object::new("ConfigMap", Some("kube-system"), name)
}

async fn check_latest(api: &JsonApi, findings: &mut Findings) {
    let answer = api.find(&format!("{CONFIG_MAPS}/{CONFIG_MAP}")).await;
    if answer.is_err() {
        findings.notices.undecided.push("backup/".into());
    }
    if let Some(stored) = findings.read("backups", SAVING, answer).flatten() {
        judge(&Status::of(&stored), findings);
    }
}

fn judge(status: &Status, findings: &mut Findings) {
    let problems = status.problems(Timestamp::now());
    if status.is_on() {
        let worst = problems.iter().find(|(subject, _)| **subject != Subject::Expiry);
        findings.tasks.push(Task {
            name: "backup".into(),
            server: None,
            last_success: status.last_success,
            error: worst.map(|(_, problem)| format!("the {problem}")),
            paused: None,
        });
    }

    for (subject, problem) in problems {
        let fix = match subject {
            Subject::Saving => {
                format!("{REPEAT} To turn backups off, start the servers with --backup-repository none.")
            }
            Subject::Expiry => format!("{REPEAT} {EXPIRY_ADVICE}"),
            _ => REPEAT.to_owned(),
        };
        let step = Step::broken("backup", config_map(CONFIG_MAP), format!("The {problem}.")).fix(fix);
        findings.problems.push(Problem { step, affected: vec![config_map(CONFIG_MAP)] });
        findings.notices.problems.extend(notices(status, subject));
    }
}

/// The keys and texts of a problem's notices. Its own text may quote restic, and so must not leave the cluster.
fn notices(status: &Status, subject: Subject) -> Vec<(String, String)> {
    let (key, text) = match subject {
        Subject::Saving => (SAVING, "Nothing was saved, because the latest backup failed or is overdue"),
        Subject::Damage => ("backup/damage/", "Data in the backup repository cannot be read"),
        Subject::Coverage if status.unprotected_places().next().is_some() => {
            return status.unprotected_places().map(notice_of_place).collect();
        }
        Subject::Coverage => ("backup/consistency/", "The latest backup is not consistent"),
        Subject::Parts => ("backup/parts/", "A part of the latest backup failed"),
        Subject::Elsewhere => ("backup/elsewhere/", "A backup to another repository failed"),
        Subject::Expiry => ("backup/expiry/", "Expired backups could not be deleted"),
    };
    vec![(key.to_owned(), format!("{text}: see isopod why."))]
}

/// With the namespace in its key, it counts towards that namespace's limit of notifications.
fn notice_of_place(place: UnprotectedPlace<'_>) -> (String, String) {
    let UnprotectedPlace { id, label, namespace } = place;
    (
        format!("backup/volume {namespace}/{id}/"),
        format!("The latest backup lacks a sound copy of {label}: see isopod why."),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn saving_each_volume_and_expiry_have_their_own_notices_that_quote_nothing() {
        let place =
            |key| json!({"key": key, "label": key, "namespaces": ["shop"], "state": {"problem": "hidden"}});
        let status = json!({"failure": "hidden", "inventory": [place("a"), place("b")],
            "faults": {"parts": "hidden", "readBack": "hidden", "expiry": "hidden"}});

        let mut findings = Findings::default();
        judge(&Status::of(&json!({"data": {"status": status.to_string()}})), &mut findings);
        let report = crate::Report::from(findings);
        assert_eq!((report.problems().count(), report.notices.problems.len()), (5, 6));
        assert!(!format!("{:?}", report.notices).contains("hidden"));
    }
}
