//! Who deploys an object: that controller's error, and where a repair must be made in order to last.

use application::compose::Settings;
use application::{CONTROLLER_KINDS, Deployer, DeployerKind, ObjectRef};
use pod_options::MEMBER_LABEL;
use serde_json::Value;
use terminal::command;

use super::{applications, compose_advice};
use crate::answer::{DeployedBy, Object, Step};
use crate::chain::{Chain, broken, stopped};
use crate::facts::{Facts, Flow, Optional, Stop};
use crate::json::{Json, Read};
use crate::kinds::{DEPLOYMENT, JOB, Kind, NAMESPACE, STATEFUL_SET};
use crate::words::{capitalized, line, list};

/// The kinds of Argo CD and Flux that the cluster has. The crate `health` watches HelmCharts, as a task of the servers.
pub fn served_kinds(facts: &Facts) -> Flow<Vec<Kind<'_>>> {
    let watched = CONTROLLER_KINDS.into_iter().filter(|(_, kind)| *kind != "HelmChart");
    // Collected first, so that all are asked for at once.
    let documents = Vec::from_iter(watched.map(|kind| (kind, facts.path(&format!("/apis/{}", kind.0)))));

    let mut kinds = vec![];
    for ((api_version, name), document) in documents {
        let Some(document) = document.optional()?.flatten() else { continue };
        let (group, version) = api_version.split_once('/').unwrap_or_default();
        let mut resources = document.list("resources").iter();
        let resource =
            resources.find(|resource| resource["kind"] == name && !resource.text("name").contains('/'));
        kinds.extend(resource.map(|resource| Kind::new(group, version, resource.text("name"), name)));
    }
    Ok(kinds)
}

/// The error that a controller reports in its custom resource.
pub fn failure(deployer: &Deployer) -> Option<Step> {
    let error = deployer.error()?;
    let (_, kind) = deployer.resource_kind()?;
    let id = Object::new(kind, deployer.namespace.as_deref(), deployer.name.as_deref()?);

    let text = format!(
        "{} reports an error, so changes may not reach the cluster.",
        capitalized(&deployer.to_string())
    );
    Some(broken("condition", id, text).with(error.lines()))
}

/// Checks a HelmChart or a resource of Argo CD or Flux, and then what it has deployed into `target`.
pub fn check(chain: &mut Chain<'_>, resource: &Value, deployer: &Deployer, target: &str) -> Flow {
    let own = match failure(deployer) {
        Some(step) => step
            .with(types_of_error(resource, deployer))
            .with(super::conditions(resource, deployer.error()))
            .end(),
        None if chain.is_brief => Ok(()),
        None if resource.text("status.health.status") == "Healthy" => {
            let sync = resource.text("status.sync.status");
            chain.ok(resource.id(), format!("{} reports that it is Healthy and {sync}", resource.id()));
            super::conditions(resource, None).for_each(|condition| chain.note(condition));
            Ok(())
        }
        None => super::by_conditions(chain, resource),
    };
    // An overview comes to the workloads by itself.
    if chain.is_brief {
        return own;
    }

    match own {
        Err(Stop::End(step)) => chain.steps.push(*step),
        other => other?,
    }
    let Some(listing) = chain.facts.applications(target).optional()? else { return Ok(()) };
    let is_own = |other: &Deployer| other.kind == deployer.kind && other.name == deployer.name;
    let mut deployed =
        listing.applications.iter().filter(|found| found.deployer.as_ref().is_some_and(is_own));
    deployed.try_for_each(|application| applications::check(chain, application))
}

/// People search for these, such as Argo CD's `ComparisonError`.
fn types_of_error(resource: &Value, deployer: &Deployer) -> Option<String> {
    let conditions = resource.list("status.conditions").iter();
    let failed = conditions.filter(|condition| Some(condition.text("message")) == deployer.error());
    let types = Vec::from_iter(failed.map(|condition| condition.text("type")));
    (!types.is_empty()).then(|| format!("That is the message of its condition {}.", list(types)))
}

/// Adds the error of the controller that deploys the subject, and passes on how the subject's own chain has ended.
pub fn add_failure(chain: &mut Chain<'_>, subject: &Value, flow: Flow) -> Flow {
    if chain.is_brief || subject.namespace().is_empty() || !matches!(flow, Ok(()) | Err(Stop::End(_))) {
        return flow;
    }
    // Compose has no controller, and an operator mostly repeats that its workload is not ready.
    let has_controller = |deployer: Deployer| {
        !matches!(
            deployer.kind,
            DeployerKind::Compose | DeployerKind::Manifests | DeployerKind::Operator { .. }
        )
    };
    if !Deployer::of_object(subject).is_some_and(has_controller) {
        return flow;
    }

    let deployers = listed_deployers(chain.facts, subject)?;
    chain.merge(deployers.into_iter().filter_map(failure));
    flow
}

/// Says in the finding that ends a chain who deploys the object to repair. If that does not exist, the subject counts.
pub fn advise(chain: &Chain<'_>, subject: &Value, flow: Flow) -> Flow {
    let mut step = match flow {
        Err(Stop::End(step))
            if (step.cause.is_some() || step.fix.is_some()) && step.object.namespace.is_some() =>
        {
            step
        }
        other => return other,
    };
    let object = match super::find(chain.facts, &step.object) {
        Ok(object) => object,
        Err(Stop::Wanted) => return Err(Stop::Wanted),
        Err(_) => subject,
    };
    let Some(deployer) = deployer_of(chain.facts, object)? else { return step.end() };

    let is_compose = deployer.kind == DeployerKind::Compose;
    if is_compose {
        step.fix = step.fix.as_deref().and_then(compose_advice::translate);
    }

    let how = deployer.advice();
    let advice = if is_compose && step.cause == Some("scaled-to-zero") {
        step.fix = Some(start_command(chain.facts, object)?);
        None
    } else if matches!(step.cause, Some("scaled-to-zero" | "suspended" | "paused")) {
        Some(format!("That command's change may be overwritten {}. {how}.", deployer.when_it_overwrites()))
    } else {
        let (first, rest) = how.split_at_checked(1).unwrap_or_default();
        Some(format!("If its settings are wrong: {}{rest}.", first.to_lowercase()))
    };

    let name = line(&deployer.to_string());
    step.deployer = Some(Box::new(DeployedBy { application: deployer.name, name, advice }));
    step.end()
}

/// The marks of Helm's own releases and of a HelmChart's are the same, but they are changed in different places.
fn deployer_of(facts: &Facts, object: &Value) -> Flow<Option<Deployer>> {
    let marked = Deployer::of_object(object);
    if marked.as_ref().is_none_or(|deployer| deployer.kind != DeployerKind::Helm) {
        return Ok(marked);
    }

    let listed = listed_deployers(facts, object)?;
    Ok(listed.into_iter().find(|deployer| deployer.kind == DeployerKind::HelmChart).cloned().or(marked))
}

/// The deployers of the applications that have the object, with what their custom resources say.
fn listed_deployers<'a>(facts: &'a Facts, object: &Value) -> Flow<Vec<&'a Deployer>> {
    let Some(listing) = facts.applications(object.namespace()).optional()? else { return Ok(vec![]) };
    let applications = listing.containing(&ObjectRef::new(object.kind(), object.namespace(), object.name()));
    Ok(applications.into_iter().filter_map(|application| application.deployer.as_ref()).collect())
}

/// Ends the chain at an Ingress that `compose down` has kept for a service that it has removed.
pub fn is_service_up(facts: &Facts, ingress: &Value) -> Flow {
    let service = ingress.label(MEMBER_LABEL);
    if service.is_empty() || ingress.label(pod_options::GROUP_LABEL) != ingress.namespace() {
        return Ok(());
    }

    // Collected first, so that all are asked for at once.
    for workload in [DEPLOYMENT, STATEFUL_SET, JOB].map(|kind| facts.get(kind, ingress.namespace(), service))
    {
        if !matches!(workload.optional()?, Some(None)) {
            return Ok(());
        }
    }

    let id = ingress.id();
    stopped(
        "not-deployed",
        id.clone(),
        format!("{id} leads to the Compose service {service}, which is down."),
    )
    .fix(format!("In the project's directory, run: {}", application::advice::isopod("compose up")))
    .end()
}

/// Compose remembers how many replicas a stopped service had.
fn start_command(facts: &Facts, workload: &Value) -> Flow<String> {
    // Compose takes the names of its file, such as `my_shop`, which the objects cannot have.
    let namespace = facts.get(NAMESPACE, "", workload.namespace()).optional()?.flatten();
    let project = namespace.and_then(Settings::of_object).map(|settings| settings.project);
    let project = project.as_deref().unwrap_or(workload.namespace());
    let service = workload.at("spec.template.metadata.annotations")[MEMBER_LABEL].as_str();
    let service = service.unwrap_or(workload.name());

    Ok(line(&application::advice::isopod(command!("compose -p", project, "start", service))))
}
