//! The workloads, sites, volumes and nodes that the crate `why` finds broken.

use why::{Object, Overview, Verdict};

use crate::findings::{Findings, Notices};

/// The causes whose sentence is made of names and numbers. Others may quote a container's last words, a command with
/// the values of Secrets in it, or an event of the confined proxy.
const QUOTABLE_CAUSES: [&str; 11] = [
    "certificate-chain",
    "certificate-expired",
    "certificate-expiring",
    "crash",
    "missing-claim",
    "missing-service",
    why::NO_POD_RANGE,
    "node-down",
    "out-of-memory",
    "unschedulable",
    "wrong-selector",
];

pub fn judge(overview: Overview) -> Findings {
    let mut findings = Findings::default();
    add_notices(&mut findings.notices, &overview);
    findings.problems = overview.problems;
    findings.unobserved = overview.unobserved;

    // Other people's namespaces are no more a limited user's concern than the servers are.
    (findings.forbidden, findings.unread) =
        overview.unread.into_iter().partition(|what| what.starts_with(why::OTHER_NAMESPACES));
    findings
}

fn add_notices(notices: &mut Notices, overview: &Overview) {
    // Without the cause, as one outage of a workload passes through several.
    let key = |object: &Object| format!("object/{object}/");
    if !overview.unread.is_empty() {
        notices.undecided.push("object/".into());
        notices.problems.insert("unread/".into(), "Some objects could not be read: see isopod why.".into());
    }

    notices.undecided.extend(overview.skipped.iter().filter(|object| object.kind != "Node").map(key));
    for problem in &overview.problems {
        let step = &problem.step;
        notices.undecided.extend(problem.affected.iter().chain([&step.object]).map(key));
        if step.verdict <= Verdict::Waiting {
            continue;
        }

        let affected = problem.affected_text();
        let mut text = match step.cause {
            Some(cause) if QUOTABLE_CAUSES.contains(&cause) => format!("{} Affects {affected}.", step.text),
            cause => {
                let doubt = if step.verdict == Verdict::Unknown { "possibly " } else { "" };
                format!(
                    "{}: {doubt}{}, see isopod why. Affects {affected}.",
                    step.object,
                    cause.unwrap_or("broken")
                )
            }
        };
        if let Some(deployer) = &step.deployer {
            text.push_str(&format!(" The cause is in {}.", deployer.name));
        }
        // A node that goes down is news, even if it was short of memory before.
        let cause = step.cause.filter(|_| step.object.kind == "Node").map(|cause| format!("{cause}/"));
        notices.problems.entry(key(&step.object) + &cause.unwrap_or_default()).or_insert(text);
    }
}

#[cfg(test)]
mod tests {
    use why::{Problem, Step};

    use super::*;

    #[test]
    fn faults_and_doubts_are_posted_without_logs() {
        let problem = |verdict, cause: &'static str, text: &str| {
            let object = Object::new("Deployment", Some("shop"), cause);
            let hidden = Some("hidden".to_owned());
            let step = Step {
                verdict,
                cause: Some(cause),
                text: text.into(),
                object: object.clone(),
                evidence: vec!["hidden".into()],
                changed: hidden.clone(),
                fix: hidden,
                log: None,
                undo_command: None,
                abandon: None,
                undoes: None,
                deployer: None,
                dependent: None,
                since: None,
            };
            Problem { step, affected: vec![object] }
        };
        let problems = vec![
            problem(Verdict::Broken, "crash", "It crashes."),
            problem(Verdict::Broken, "command-not-found", "It has no program hidden."),
            problem(Verdict::Broken, "backend-refused", "Requests fail: hidden."),
            problem(Verdict::Unknown, "doubt", "hidden"),
            problem(Verdict::Waiting, "rollout", "hidden"),
        ];

        let mut notices = Notices::default();
        add_notices(&mut notices, &Overview::new(problems, vec![]));
        assert_eq!(notices.problems.len(), 4);
        assert!(!format!("{notices:?}").contains("hidden"), "{notices:?}");
    }

    #[test]
    fn other_namespaces_can_be_skipped_but_no_gap_in_the_users_own() {
        let others = format!("{} shop", why::OTHER_NAMESPACES);
        for (unread, skips, is_healthy) in [
            (vec![others.clone()], true, true),
            (vec![others.clone()], false, false),
            (vec![others, "pods in shop".into()], true, false),
        ] {
            let mut findings = judge(Overview::new(vec![], unread));
            if skips {
                findings.skip_forbidden();
            }

            let report = crate::Report::from(findings);
            assert_eq!(report.is_healthy(), is_healthy, "{report}");
            assert!(report.to_string().contains("other than shop"), "{report}");
        }
    }
}
