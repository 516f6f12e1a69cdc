//! Makes one problem of a fault that several checks notice, such as a lost machine, or that many nodes share.

use std::collections::BTreeSet;

use jiff::Timestamp;
use why::{Problem, Step, Verdict};

use crate::findings::{Findings, NoticeGroup};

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

/// Turns the same problem of many nodes into one, and says which notices belong together.
pub fn merge_nodes(findings: &mut Findings) {
    for group in why::merge_nodes(&mut findings.problems, Timestamp::now()) {
        let (step, number) = (&group.problem.step, group.members.len());
        let Some(cause) = step.cause.filter(|_| step.verdict > Verdict::Waiting) else { continue };
        findings.folded.extend(std::iter::repeat_n(cause, number - 1));

        let single = &findings.notices.problems;
        let keys = group.members.iter().flat_map(|Step { object, .. }| {
            [format!("object/{object}/{cause}/"), format!("node/{}/{cause}/", object.name)]
        });
        let keys: BTreeSet<String> = keys.filter(|key| single.contains_key(key)).collect();
        let Some(example) = keys.first().map(|key| &single[key]) else { continue };

        // Only the single notice of another cause is known to quote nothing.
        let text = match group.is_outage() {
            true => format!(
                "{} Check the network, switch or power supply that they share. Affects {}.",
                step.text,
                group.problem.affected_text()
            ),
            false => {
                format!("{number} nodes have the same problem: {}. For example: {example}", group.names())
            }
        };
        findings.notices.groups.push(NoticeGroup { keys, text });
    }
}
