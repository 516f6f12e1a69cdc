//! A whole application: its deployer, its workloads, what leads to them, and what its addresses answer.

use application::{Application, ObjectRef};
use serde_json::Value;
use terminal::command;

use super::{deployers, silence, verdicts};
use crate::answer::{Object, Step, Verdict};
use crate::chain::{Chain, stopped, unknown};
use crate::facts::{Flow, Optional, Stop};
use crate::words::{capitalized, list};

/// Claims, Services and routes have checks of their own. ConfigMaps and Secrets are checked by the pods that use them.
const CHECKED_PARTS: [&str; 4] = ["PersistentVolumeClaim", "Service", "Ingress", "HTTPRoute"];

/// Adds a step for each cause. The steps that hold are left out, because there would be a dozen for each workload.
pub fn check(chain: &mut Chain<'_>, application: &Application) -> Flow {
    let id = Object::from(&application.object());
    let title = match &application.deployer {
        Some(deployer) if deployer.name.is_some() => capitalized(&deployer.to_string()),
        _ => format!("The application {}", application.name),
    };

    let mut found = chain.branch();
    if let Some(error) = application.deployer.as_ref().and_then(deployers::failure) {
        found.steps.push(error);
        silence::apply(&mut found, &Value::Null, Ok(()))?;
    }
    members(&mut found, application, &id)?;
    let Some(judgement) = chain.facts.verdict(application)? else {
        return unknown(id, format!("{title} has just been deleted.")).end();
    };

    found.steps.retain(|step| !verdicts::is_superseded(step, judgement));
    chain.steps.retain(|step| !verdicts::is_superseded(step, judgement));
    let known = found.steps.iter().map(|step| step.verdict).max().unwrap_or(Verdict::Ok);
    let findings = verdicts::findings(&found, application, judgement, known)?;
    found.steps.splice(..0, findings);
    for port in judgement.ports.iter().filter(|port| judgement.fault_of(port).is_none()) {
        verdicts::mention(&mut found, port)?;
    }

    let namespace = &application.namespace;
    if application.workloads.is_empty() {
        found.steps.push(stopped("not-deployed", id, format!("{title} has no workloads in {namespace}.")));
    } else {
        let workloads = list(application.workloads.iter().map(|workload| &workload.object));
        let is_sound =
            judgement.faults.is_empty() && found.steps.iter().all(|step| step.verdict <= Verdict::Skipped);
        let verdict = if is_sound { "; nothing of it is broken" } else { "" };
        chain.ok(
            id,
            format!("{title} has {workloads} in {namespace}{verdict}. Its status: {}", judgement.state),
        );
    }
    chain.merge(found.steps);
    Ok(())
}

/// Says so if a namespace has no application, because whoever asks by its name may expect one there.
pub fn check_presence(chain: &mut Chain<'_>, namespace: &str) -> Flow {
    let Some(listing) = chain.facts.applications(namespace).optional()? else { return Ok(()) };

    if listing.applications.is_empty() && listing.unread.is_empty() {
        let id = Object::new("Namespace", None, namespace);
        let step = stopped("not-deployed", id, format!("No application runs in {namespace}."));
        let history = application::advice::isopod(command!("history -n", namespace));
        chain.steps.push(step.fix(format!("If one was deleted, this shows how to restore it: {history}")));
    }
    Ok(())
}

fn members(found: &mut Chain<'_>, application: &Application, id: &Object) -> Flow {
    let facts = found.facts;
    let workloads = application.workloads.iter().map(|workload| (&workload.object, false));
    let parts = application.parts.iter().filter(|part| CHECKED_PARTS.contains(&part.kind.as_str()));

    // All are checked in each round, so that what they need is asked for at once.
    let mut is_complete = true;
    for (own, is_brief) in workloads.chain(parts.map(|part| (part, true))) {
        let member = Object::from(own);
        let mut branch = Chain { is_brief, ..found.branch() };
        match super::find(facts, &member).and_then(|object| super::subject(&mut branch, object)) {
            Err(Stop::Wanted) => is_complete = false,
            Err(Stop::End(step)) => branch.steps.push(*step),
            Err(Stop::Unread(unread)) => branch.steps.push(unread.step(member)),
            // A workload that names a missing claim reports that itself.
            Ok(()) | Err(Stop::Error(_)) => {}
        }
        // The Service of a Job has no pod most of the time, and the Job is checked by itself.
        let is_finding = |step: &Step| step.verdict > Verdict::Skipped && step.cause != Some("not-running");
        branch.steps.retain(|step| !is_about_neighbour(application, own, step));
        found.merge(branch.steps.into_iter().filter(is_finding));
    }

    // Few users may read the Gateway in front of their routes, and it is no part of the application.
    let unread =
        facts.applications(&application.namespace)?.unread.iter().map(|unread| unread.resource.as_str());
    let unread = Vec::from_iter(unread.filter(|resource| !matches!(*resource, "gateway" | "namespaces")));
    if !unread.is_empty() {
        found
            .steps
            .push(unknown(id.clone(), format!("Not checked, as you cannot read them: {}.", list(unread))));
    }
    if is_complete { Ok(()) } else { Err(Stop::Wanted) }
}

/// Whether `step`, a finding of the check of `member`, is about the Service of another application, with which this
/// application only shares a route.
fn is_about_neighbour(application: &Application, member: &ObjectRef, step: &Step) -> bool {
    let Object { kind, namespace, name } = &step.object;
    Object::from(member).is_route()
        && !application.dead_ends.contains_key(member)
        && kind == "Service"
        && namespace.as_ref() == Some(&application.namespace)
        && !application.contains(&ObjectRef::new(kind, &application.namespace, name))
}
