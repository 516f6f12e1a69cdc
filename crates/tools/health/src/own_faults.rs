//! What a node reports of its own components and resolvers.

use liveness::OwnFault;
use why::{Object, Step, Verdict};

use crate::findings::Findings;
use crate::node::Node;

/// `node` has to be Ready, as a machine that is down cannot withdraw its report.
pub fn check(node: &Node, findings: &mut Findings) {
    let name = node.name();
    for fault in OwnFault::ALL {
        if let Some(step) = problem(node, fault) {
            findings.add(format!("node/{name}/{}/", fault.cause()), step);
        }
    }
}

fn problem(node: &Node, fault: OwnFault) -> Option<Step> {
    let condition = node.condition(fault.condition())?;
    if condition.status == "False" || node.ignores(fault.cause()) {
        return None;
    }

    let name = node.name();
    let step = Step::broken(fault.cause(), Object::new("Node", None, name), fault.describe(name));
    Some(match fault {
        OwnFault::Ingress | OwnFault::Dns => step.fix(
            "Isopod restarts the process if it hangs. If the problem lasts, see isopod logs on that machine, and \
             whether it is short of CPU or memory.",
        ),
        OwnFault::Resolvers => step.fix(
            "isopod logs on that machine names the resolvers. Make them reachable, or replace them in its \
             /etc/resolv.conf or in the settings of cluster DNS. If it is meant to have none, annotate the Node \
             with isopod.io/why-ignore=resolvers-unresponsive.",
        ),
        OwnFault::Configuration => {
            step.with(condition.message.lines()).fix("Correct it there, then restart the agent.")
        }
        OwnFault::NotApplied(state) if condition.status == "Unknown" => {
            let text = format!("Node {name} has not set up {} yet.", state.describe());
            Step { verdict: Verdict::Unknown, text, ..step }
        }
        OwnFault::NotApplied(_) => step
            .with([&condition.message])
            .fix("Isopod keeps trying. isopod logs on that machine has the whole error."),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stored_condition_is_a_problem_unless_it_is_ignored() {
        for (condition, status, expected) in [
            ("IngressUnresponsive", "True", Some(("ingress-unresponsive", Verdict::Broken))),
            ("IngressUnresponsive", "False", None),
            ("ClusterDNSUnresponsive", "True", Some(("dns-unresponsive", Verdict::Broken))),
            ("ResolversUnresponsive", "True", None),
            ("ConfigurationIgnored", "True", Some(("configuration", Verdict::Broken))),
            ("ServiceRulesFailed", "True", Some(("service-rules-failed", Verdict::Broken))),
            ("IngressFailed", "Unknown", Some(("ingress-failed", Verdict::Unknown))),
        ] {
            let node = json!({"metadata": {"annotations": {"isopod.io/why-ignore": "resolvers-unresponsive"}},
                "status": {"conditions": [{"type": condition, "status": status}]}});
            let node = serde_json::from_value(node).unwrap();
            let step = OwnFault::ALL.into_iter().find_map(|fault| problem(&node, fault));

            assert_eq!(step.map(|step| (step.cause.unwrap(), step.verdict)), expected, "{condition}");
        }
    }
}
