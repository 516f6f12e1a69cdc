//! Makes one problem of a fault that several checks notice, such as a lost machine.

use why::{Problem, Step};

use crate::findings::Findings;

/// The causes of the problems of which `effect` may be only another sign, each with the name that its object must have.
fn origins(effect: &Step) -> Vec<(&'static str, Option<&str>)> {
    let name = Some(effect.object.name.as_str());
    match effect.cause.unwrap_or_default() {
        "store-unavailable" => vec![("no-quorum", None)],
        "server-down" => vec![("no-quorum", None), ("node-down", name)],
        "cluster-dns" | "dns-failed" => vec![("dns-unresponsive", name)],
        "ingress-failed" => vec![("ingress-unresponsive", name)],
        "kubelet-unreachable" => vec![("server-down", name)],
        _ => Vec::new(),
    }
}

/// The position of the first problem that explains `effect`.
fn find_origin(problems: &[Problem], effect: &Step) -> Option<usize> {
    let positions = origins(effect).into_iter().filter_map(|(cause, name)| {
        let is_origin =
            |step: &Step| step.cause == Some(cause) && name.is_none_or(|name| name == step.object.name);
        problems.iter().position(|problem| is_origin(&problem.step))
    });
    positions.min()
}

/// Turns each problem that another one explains into a line of that one's evidence.
pub fn fold(findings: &mut Findings) {
    for index in (0..findings.problems.len()).rev() {
        let Some(origin) = find_origin(&findings.problems, &findings.problems[index].step) else { continue };
        let Problem { step: effect, affected } = findings.problems[index].clone();
        let origin = &mut findings.problems[origin];
        origin.step.evidence.push(effect.text);
        origin.affected.extend(affected);
        findings.problems.remove(index);
        findings.folded.extend(effect.cause);

        // A notice that was posted already has not ended.
        let prefix = match effect.object.kind.as_str() {
            "Server" => format!("server/{}/", effect.object.name),
            "Node" => format!("object/{}/{}/", effect.object, effect.cause.unwrap_or_default()),
            _ => format!("object/{}/", effect.object),
        };
        findings.notices.problems.retain(|key, _| !key.starts_with(&prefix));
        findings.notices.undecided.push(prefix);
    }
}
