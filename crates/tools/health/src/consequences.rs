//! Makes one problem of a fault that several checks notice, such as a lost machine.

use why::{Problem, Step};

use crate::findings::Findings;

/// Whether `effect` is only another sign of `origin`.
fn explains(origin: &Step, effect: &Step) -> bool {
    match (origin.cause.unwrap_or_default(), effect.cause.unwrap_or_default()) {
        ("no-quorum", "server-down" | "store-unavailable") => true,
        ("node-down", "server-down")
        | ("dns-unresponsive", "cluster-dns" | "dns-failed")
        | ("ingress-unresponsive", "ingress-failed")
        | ("server-down", "kubelet-unreachable") => origin.object.name == effect.object.name,
        _ => false,
    }
}

/// Turns each problem that another one explains into a line of that one's evidence.
pub fn fold(findings: &mut Findings) {
    for index in (0..findings.problems.len()).rev() {
        let Problem { step: effect, affected } = findings.problems[index].clone();
        let Some(origin) = findings.problems.iter_mut().find(|origin| explains(&origin.step, &effect)) else {
            continue;
        };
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
