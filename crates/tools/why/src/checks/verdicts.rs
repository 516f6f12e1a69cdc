//! Turns the verdict on an application into steps, for the faults that no check of a single object finds: a page that
//! fails, a start that does not end, and unfinished work.

use application::browser::Standing;
use application::verdict::{Fault, PAGE_CAUSE, Port, Reply, Verdict as Judgement};
use application::{Application, ObjectRef, Workload};
use jiff::SignedDuration;
use serde_json::Value;

use super::{causes, deployers, pod, silence};
use crate::answer::{Object, Step, Verdict};
use crate::chain::{Chain, broken, doubt};
use crate::facts::{Facts, Flow, Optional, Stop};
use crate::json::Json;
use crate::kinds::POD;
use crate::words::{capitalized, span};

const START_PATIENCE: SignedDuration = SignedDuration::from_mins(1);
const UNFINISHED_UPDATE: &str = "unfinished-update";
pub const UNFINISHED_RESTORE: &str = "unfinished-restore";

impl From<&ObjectRef> for Object {
    fn from(object: &ObjectRef) -> Object {
        Object::new(&object.kind, Some(&object.namespace), &object.name)
    }
}

impl Step {
    pub fn is_unfinished_work(&self) -> bool {
        matches!(self.cause, Some(UNFINISHED_UPDATE | UNFINISHED_RESTORE))
    }
}

/// Whether the step is a proxy's report of earlier errors, and the page has just been requested again.
pub fn is_superseded(step: &Step, judgement: &Judgement) -> bool {
    let is_of_proxy = matches!(step.object.kind.as_str(), "Ingress" | "HTTPRoute");
    let has_page = judgement.ports.iter().any(|port| port.is_routed && port.status().is_some());
    step.cause == Some(PAGE_CAUSE) && is_of_proxy && has_page
}

/// `known` is the worst that the checks of the application's objects have found, which may explain a page already.
pub fn findings(
    chain: &Chain<'_>,
    application: &Application,
    judgement: &Judgement,
    known: Verdict,
) -> Flow<Vec<Step>> {
    let mut steps = Vec::new();
    if let Some(work) = &judgement.unfinished {
        let cause = if work.is_update() { UNFINISHED_UPDATE } else { UNFINISHED_RESTORE };
        let step = broken(cause, (&application.object()).into(), capitalized(&format!("{work}.")));
        let verdict = if judgement.faults.len() > 1 { Verdict::Broken } else { Verdict::Unknown };
        steps.push(Step { verdict, undo_command: work.undo_command(), ..step.fix(work.advice()) });
    }

    if known == Verdict::Waiting && chain.facts.requests_pages() {
        for workload in &application.workloads {
            steps.extend(lasting_outage(chain.facts, workload)?);
        }
    }

    for fault in &judgement.faults {
        let Some(port) = &fault.port else { continue };
        // The check of a Service gives a program the time to open its port.
        let explained_from = if port.reply == Reply::Closed { Verdict::Waiting } else { Verdict::Broken };
        if known < explained_from {
            steps.push(explain(chain, fault, port)?);
        }
    }
    Ok(steps)
}

/// A start may be under way for many minutes without any error. Meanwhile the application does not answer.
fn lasting_outage(facts: &Facts, workload: &Workload) -> Flow<Option<Step>> {
    if workload.desired_pods == 0 || workload.ready_pods > 0 {
        return Ok(None);
    }

    for name in &workload.pods {
        let pod = facts.get(POD, &workload.object.namespace, name).optional()?.flatten();
        let Some(pod) = pod.filter(|pod| !pod::has_ended(pod) && !pod.is_deleting()) else { continue };
        let outage =
            pod.condition("Ready", "False").map(|condition| facts.since(condition, "lastTransitionTime"));

        if let Some(outage) = outage.filter(|outage| *outage >= START_PATIENCE) {
            let id = Object::from(&workload.object);
            let step =
                doubt("not-ready", id.clone(), format!("{id} has had no ready pod for {}.", span(outage)));
            return Ok(silence::by(facts, pod, &step)?.is_none().then_some(step));
        }
    }
    Ok(None)
}

/// The step for a fault that a port's reply shows.
pub fn explain(chain: &Chain<'_>, fault: &Fault, port: &Port) -> Flow<Step> {
    let text = format!("The pods are ready, but {}.", fault.text);
    with_cause(chain, broken(PAGE_CAUSE, (&fault.object).into(), text), port)
}

/// Adds the end of the pod's log, any cause that it confirms, and who deploys the workload.
fn with_cause(chain: &Chain<'_>, symptom: Step, port: &Port) -> Flow<Step> {
    let Some(pod) = chain.facts.get(POD, &port.workload.namespace, &port.pod).optional()?.flatten() else {
        return Ok(symptom);
    };

    let step = causes::of_answer(chain, pod, symptom.clone(), port.status()).optional()?;
    let flow = deployers::advise(chain, pod, step.unwrap_or_else(|| symptom.clone()).end());
    match silence::apply(&mut chain.branch(), pod, flow) {
        Err(Stop::End(step)) => Ok(*step),
        other => other.optional().map(|_| symptom),
    }
}

/// Adds a step for a page without a fault.
pub fn mention(chain: &mut Chain<'_>, port: &Port) -> Flow {
    let Some(url) = port.url.as_deref().filter(|_| chain.facts.options.probe) else { return Ok(()) };
    let id = Object::new("URL", None, url);
    let Some((status, standing)) = port.status().zip(port.standing()) else {
        chain.skip(id, format!("{url} was not seen to answer"));
        return Ok(());
    };

    let answer = match &port.redirected_to {
        Some(last) => format!("{url} redirects to {last}, which answers with {status}"),
        None => format!("{url} answers with {status}"),
    };
    match standing {
        Standing::Works => chain.ok(id, answer),
        Standing::Rejected if port.is_published => {
            let symptom = doubt(
                PAGE_CAUSE,
                (&port.workload).into(),
                format!("The pods are ready, but {answer}."),
            )
            .fix(
                "Unless it serves only WebSockets or TLS, add that host to the application's allowed hosts.",
            );
            let step = with_cause(chain, symptom, port)?;
            chain.steps.push(step);
        }
        // Many applications have no page there.
        _ => chain.skip(id, format!("{answer}; other paths were not tried")),
    }
    Ok(())
}

/// For a question about one Service: the page on this port of one of its pods.
pub fn check_page(chain: &mut Chain<'_>, pod: Option<&Value>, number: u16) -> Flow {
    let facts = chain.facts;
    let Some(pod) = pod.filter(|_| facts.options.probe && !chain.is_brief) else { return Ok(()) };
    let Some(listing) = facts.applications(pod.namespace()).optional()? else { return Ok(()) };
    let owners = listing.containing(&ObjectRef::new(POD.name, pod.namespace(), pod.name()));
    let Some(application) = owners.first() else { return Ok(()) };
    let Some(judgement) = facts.verdict(application)? else { return Ok(()) };

    let is_meant = |port: &&Port| {
        let mut workloads = application.workloads.iter();
        port.number == number
            && workloads.any(|own| own.object == port.workload && own.pods.contains(pod.name()))
    };
    for port in judgement.ports.iter().filter(is_meant) {
        match judgement.fault_of(port) {
            Some(fault) => return explain(chain, fault, port)?.end(),
            None => mention(chain, port)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::facts;

    #[test]
    fn a_start_becomes_a_problem_after_a_minute_without_a_ready_pod() {
        for (seconds, is_problem) in [(30, false), (90, true)] {
            let mut facts = Facts::new(crate::Options { probe: true });
            let since = facts.now - SignedDuration::from_secs(seconds);
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "shop", "name": "web"},
                "status": {"conditions": [{"type": "Ready", "status": "False", "lastTransitionTime": since}]}});
            let workload = Workload { pods: ["web".to_owned()].into(), ..Workload::decode(&pod).unwrap() };

            let path = |rest: &str| facts::Request::Get(format!("/api/v1/namespaces/shop{rest}"));
            facts.learn(path(""), facts::Reply::Missing);
            facts.learn(path("/pods/web"), facts::Reply::Object(pod));
            assert_eq!(lasting_outage(&facts, &workload).unwrap().is_some(), is_problem);
        }
    }
}
