//! The failures of the servers' background tasks.

use application::advice;
use membership::tasks::{Paused, Task};
use serde_json::Value;
use terminal::{CommandLine, command};
use why::{Object, Step};

use crate::findings::Findings;

/// The cause of the problem that a restore has paused backups, uploads or notifications.
pub const PAUSED_SETTING: &str = "paused-setting";

/// The cause, what the server has failed to do, and the remedy.
fn describe(task: &str) -> (&'static str, &'static str, &'static str) {
    match task {
        "acme" => {
            ("acme", "get a certificate by ACME", "See kubectl describe ingress. The order is repeated.")
        }
        "acme-dns" => (
            "acme",
            "keep the wildcard certificates up to date",
            "See kubectl describe ingressclass isopod. A change of the Secret isopod-acme-dns is tried at once.",
        ),
        "configuration" => (
            "configuration",
            "apply all of its configuration",
            "Correct it there, then run sudo isopod up --restart.",
        ),
        "api-vip" => (
            "api-vip",
            "provide the API's virtual address",
            "Free the address, or repair the servers' links to its network. Or choose another with --api-vip.",
        ),
        "heartbeat" => {
            ("heartbeat", "send its heartbeat", "Check --notify-heartbeat-url, then run isopod notify test.")
        }
        "manifests" => (
            "manifests",
            "apply its manifests directory",
            "Correct the file there. The server then applies it.",
        ),
        "notifications" => {
            ("notifications", "deliver a notification", "Check --notify-url, then run isopod notify test.")
        }
        "policy-files" => (
            "configuration",
            "apply an edited policy file",
            "Correct the file there. The server then applies it.",
        ),
        "settings" | "flags" => {
            ("settings", "use the settings that the servers share", "See sudo isopod status there.")
        }
        "snapshot" => (
            "snapshot",
            "save or upload its latest snapshot",
            "Remove the cause, then run isopod snapshot create there.",
        ),
        // A server of a later release may have more.
        _ => ("task", "run a background task", "See isopod logs there."),
    }
}

/// The annotation of the namespace `kube-system` silences what is no object, such as a task. Its value `all` does not:
/// that is meant for the objects in the namespace.
pub fn is_silenced(system_namespace: &Value, cause: &str) -> bool {
    why::is_ignored(system_namespace, cause) && !why::is_ignored(system_namespace, "all")
}

pub fn add_failures(findings: &mut Findings, system_namespace: &Value) {
    for task in findings.tasks.clone() {
        let Task { name, server: Some(server), error: Some(error), paused, .. } = task else { continue };
        if let Some(paused) = paused {
            findings.add(format!("server/{server}/{name}/"), describe_paused(&name, &server, paused));
            continue;
        }

        let (cause, action, fix) = describe(&name);
        if is_silenced(system_namespace, cause) {
            continue;
        }

        let text = format!("Server {server} failed to {action}.");
        let step = Step::broken(cause, Object::new("Task", None, &name), text).with(error.lines()).fix(fix);
        if cause == "notifications" {
            // A notice of this could arrive only once it is no longer true.
            findings.list(step);
        } else {
            findings.add(format!("server/{server}/{name}/"), step);
        }
    }
}

fn describe_paused(task: &str, server: &str, Paused { subject, resume, turn_off }: Paused) -> Step {
    let restart =
        |flags: Vec<String>| advice::isopod(command!("up --restart", ..CommandLine::arguments(flags)));

    let text = format!("Server {server} was restored, and its {subject} are paused.");
    let fix =
        format!("To resume them, unless the original cluster still runs, run there: {}", restart(resume));
    let step = Step::broken(PAUSED_SETTING, Object::new("Task", None, task), text);

    // `Step::fix` would cut off a long command.
    Step { fix: Some(fix), abandon: Some(restart(turn_off)), ..step }
}
