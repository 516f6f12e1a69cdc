//! The checks, with a module for each kind of link in a chain of objects, such as a Service or a pod. A check adds a
//! step to the chain for each link that is fine. At the first link that is not, it ends the chain by returning that
//! link's step as the error of its `Flow`.

mod add_ons;
mod admission;
pub mod applications;
mod attachment;
mod autoscaler;
mod causes;
mod certificates;
mod claim;
pub mod compose_advice;
pub mod connection;
mod container;
pub mod dangling;
mod deletion;
pub mod deployers;
mod gateway;
mod image;
mod ingresses;
mod jobs;
mod listening;
pub mod lost_volume;
pub mod node;
mod past;
pub mod pod;
mod policy;
mod policy_rules;
mod probes;
mod progress;
mod related;
mod resolution;
mod roles;
mod rollout;
mod scheduling;
pub mod service;
pub mod silence;
mod traffic;
pub mod url;
pub mod verdicts;
mod workload;

use application::Deployer;
use serde_json::Value;
use terminal::command;

use crate::answer::{Error, Object};
use crate::chain::{Chain, broken, if_broken, noting, unknown};
use crate::facts::{Facts, Flow, Optional, Stop};
use crate::json::{Json, Read};
use crate::kinds::Kind;

/// Rejects what the user has asked `isopod why` as invalid, with the error message `text`, so that no diagnosis is
/// given.
fn refuse<T>(text: String) -> Flow<T> {
    Err(Stop::Error(Box::new(Error::Question(text))))
}

/// Resolves `text`, such as `deploy` or `certificates.cert-manager.io`, to a kind as kubectl does. Returns the kind and
/// whether it is namespaced; `None` if the cluster has no such kind.
fn kind<'a>(facts: &'a Facts, text: &str) -> Flow<Option<(Kind<'a>, bool)>> {
    let text = text.to_lowercase();
    let (name, group) =
        text.split_once('.').map_or((text.as_str(), None), |(name, group)| (name, Some(group)));
    let name = if name == "claim" { "pvc" } else { name };
    let is_group = |other: &str| group.is_none_or(|group| group == other);

    let builtin = Kind::builtin(|info| {
        is_group(info.group)
            && (name == info.resource || name == info.singular || info.short_names.contains(&name))
    });
    if let Some(kind) = builtin {
        let info = apimachinery::resources::find(kind.group, kind.version, kind.plural);
        return Ok(Some((kind, info.is_some_and(|info| info.namespaced))));
    }

    let groups = facts.path("/apis")?.map(|all| all.list("groups")).unwrap_or_default();
    let versions = groups.iter().filter(|group| is_group(group.text("name"))).flat_map(|group| {
        let versions = std::iter::once(group.at("preferredVersion")).chain(group.list("versions"));
        versions.map(move |version| (group.text("name"), version.text("version")))
    });
    // Collect before using `?`, so that all discovery documents are fetched in one round.
    let lists: Vec<_> = versions.map(|(g, v)| (g, v, facts.path(&format!("/apis/{g}/{v}")))).collect();

    let mut found = None;
    for (group, version, list) in lists {
        let resources = list.optional()?.flatten().map(|list| list.list("resources")).unwrap_or_default();
        for resource in resources.iter().filter(|resource| !resource.text("name").contains('/')) {
            let kind = Kind::new(group, version, resource.text("name"), resource.text("kind"));
            let is_route = name == "route" && kind.name == "HTTPRoute";
            if name == kind.plural
                || kind.name.eq_ignore_ascii_case(name)
                || resource.texts("shortNames").contains(&name)
                || is_route && found.is_none()
            {
                found = found.or(Some((kind, resource.flag("namespaced"))));
            }
        }
    }
    Ok(found)
}

/// Looks up the object that the user has asked `isopod why` about. An unknown kind or a missing object is an error of
/// the whole command, and no finding.
pub fn find<'a>(facts: &'a Facts, object: &Object) -> Flow<&'a Value> {
    let Some((kind, is_namespaced)) = kind(facts, &object.kind)? else {
        return refuse(format!("the cluster has no kind {:?}", object.kind));
    };
    let namespace = is_namespaced.then(|| object.namespace.as_deref().unwrap_or("default"));
    let found = facts.get(kind, namespace.unwrap_or_default(), &object.name)?;
    found.ok_or_else(|| {
        Stop::Error(Box::new(Error::NotFound(Object::new(kind.name, namespace, &object.name))))
    })
}

/// Whether `object` is a Namespace that is not being deleted.
pub fn is_active_namespace(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object.kind() == "Namespace" && !object.is_deleting()
}

/// Checks the object that the user has asked about. Unlike an object that the diagnosis only passes through, it also
/// gets the checks of its related objects, its deployer (the tool that created it, such as Helm) and its past.
pub fn subject(chain: &mut Chain<'_>, subject: &Value) -> Flow {
    let flow = object(chain, subject).and_then(|()| related::check(chain, subject));
    let flow = dangling::drop_impossible_advice(chain.facts, flow);
    let flow = deployers::add_failure(chain, subject, flow);
    let flow = deployers::advise(chain, subject, flow);
    let flow = silence::apply(chain, subject, flow);
    past::add(chain, subject, flow)
}

/// Runs the check for the object's kind, or explains its pending deletion.
fn object(chain: &mut Chain<'_>, object: &Value) -> Flow {
    if object.is_deleting() {
        return deletion::check(chain, object);
    }

    let group = object.text("apiVersion").rsplit_once('/').map_or("", |(group, _)| group);
    match (group, object.kind()) {
        ("", "Pod") => pod::check(chain, object),
        ("", "Service") => service::check(chain, object),
        ("", "Node") => node::check(chain, object),
        ("", "PersistentVolumeClaim") => claim::check(chain, object),
        ("", "PersistentVolume") => claim::volume(chain, object),
        ("", "ReplicationController")
        | ("apps", "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet")
        | ("batch", "Job" | "CronJob") => workload::check(chain, object),
        ("autoscaling", _) => autoscaler::check(chain, object),
        ("", "ConfigMap" | "Secret") => related::users(chain, object),
        ("", "ResourceQuota" | "LimitRange") => related::limited(chain, object),
        ("", "ServiceAccount") => roles::check(chain, object).and_then(|()| related::users(chain, object)),
        ("rbac.authorization.k8s.io", _) => roles::check(chain, object),
        ("networking.k8s.io", "NetworkPolicy") => policy_rules::check(chain, object),
        ("policy", "PodDisruptionBudget") => {
            related::has_pods(chain, object, "spec.selector").and_then(|()| node::budget(chain, object))
        }
        ("networking.k8s.io", "Ingress") => ingresses::check(chain, object),
        ("gateway.networking.k8s.io", "Gateway") => gateway::check(chain, object),
        ("gateway.networking.k8s.io", "HTTPRoute" | "GRPCRoute") => gateway::route(chain, object),
        ("apiregistration.k8s.io", _) => api_service(chain, object),
        (_, "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration") => {
            admission::webhooks(chain, object)
        }
        _ => match Deployer::of_resource(object) {
            Some((deployer, target)) => deployers::check(chain, object, &deployer, &target),
            None => by_conditions(chain, object),
        },
    }
}

/// Checks an APIService. If it is unavailable, looks for the cause in the Service behind it.
fn api_service(chain: &mut Chain<'_>, api: &Value) -> Flow {
    let id = api.id();
    let Some(condition) = api.condition("Available", "False") else {
        chain.ok(id.clone(), format!("{id} is available"));
        return Ok(());
    };
    let service = api.at("spec.service");
    let followed = service::by_reference(&mut chain.branch(), service, api.id());
    noting(if_broken(followed), &format!("So {id} is not available, and no namespace can be deleted."))?;
    broken("api-unavailable", id.clone(), format!("{id} is not available, so no namespace can be deleted."))
        .with([condition.text("message")])
        .fix(format!(
            "Repair its server. If that was uninstalled: {}",
            command!("kubectl delete apiservice", api.name())
        ))
        .end()
}

/// Judges an object by its `status.conditions` alone. This is the check for kinds that have no check of their own.
fn by_conditions(chain: &mut Chain<'_>, object: &Value) -> Flow {
    let id = object.id();
    // A condition without a status counts as true while it is listed.
    let is_error = |condition: &&Value| {
        condition.text("type").ends_with("Error") && matches!(condition.text("status"), "" | "True")
    };
    if let Some(error) = object.list("status.conditions").iter().find(is_error) {
        let text = format!("{id} reports the condition {}.", error.text("type"));
        return broken("condition", id, text).with([error.text("message")]).end();
    }

    for kind in ["Ready", "Available", "Accepted", "Established"] {
        if let Some(condition) = object.condition(kind, "False") {
            let text = format!("{id} reports that it is not {}.", kind.to_lowercase());
            return broken("condition", id, text)
                .with([condition.text("reason"), condition.text("message")])
                .end();
        }
        if object.condition(kind, "True").is_some() {
            chain.ok(id.clone(), format!("{id} reports that it is {}", kind.to_lowercase()));
            return Ok(());
        }
    }

    unknown(
        id.clone(),
        format!("{id} exists. There are no checks for its kind, and no condition says whether it is ready."),
    )
    .with(conditions(object, None))
    .end()
}

/// Returns a line of text for each of the object's conditions, except for conditions whose message equals `shown`, a
/// message that the caller prints already.
fn conditions<'a>(object: &'a Value, shown: Option<&'a str>) -> impl Iterator<Item = String> + 'a {
    let all = object.list("status.conditions").iter();
    all.filter(move |condition| Some(condition.text("message")) != shown).map(|condition| {
        let details = [condition.text("status"), condition.text("message")].join(" ");
        format!("{}: {}", condition.text("type"), details.trim())
    })
}
