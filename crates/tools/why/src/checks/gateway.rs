//! Gateways and routes, from the conditions that their controller has written.

use serde_json::Value;

use super::service::{self, Endpoint};
use super::{certificates, traffic};
use crate::answer::{Object, Step};
use crate::chain::{Chain, broken, waiting};
use crate::facts::{Flow, Optional};
use crate::json::{Json, Read};
use crate::kinds::{GATEWAY, GATEWAY_CLASS};
use crate::words::list;

/// The step for the first of `conditions` that is false, or out of date.
fn fault(object: &Value, what: &str, conditions: &[Value], cause: &'static str) -> Option<Step> {
    let id = object.id();
    if conditions.iter().any(|c| {
        c.has("observedGeneration") && c.int("observedGeneration") < object.int("metadata.generation")
    }) {
        return Some(waiting(
            id.clone(),
            format!("{id} has changed, and its controller has not reported on it yet."),
        ));
    }
    let is_false = |kind: &str| conditions.iter().find(|c| c["type"] == kind && c["status"] == "False");
    let (condition, state) = [
        ("Accepted", "is not accepted"),
        ("ResolvedRefs", "has a reference that does not resolve"),
        ("Programmed", "is not served"),
    ]
    .into_iter()
    .find_map(|(kind, state)| Some((is_false(kind)?, state)))?;
    let fix = match condition.text("reason") {
        "NotAllowedByListeners" => Some("Admit the route's namespace in the listener's allowedRoutes."),
        "RefNotPermitted" => Some("Create a ReferenceGrant in the namespace that is referred to."),
        _ => None,
    };
    let step =
        broken(cause, id, format!("{what} {state}: {}.", condition.text("message").trim_end_matches('.')));
    Some(fix.into_iter().fold(step, Step::fix))
}

pub fn check(chain: &mut Chain<'_>, gateway: &Value) -> Flow {
    listeners(chain, gateway, "")?;

    for reference in
        gateway.list("spec.listeners").iter().flat_map(|listener| listener.list("tls.certificateRefs"))
    {
        let namespace = reference["namespace"].as_str().unwrap_or(gateway.namespace());
        certificates::check(chain.facts, namespace, reference.text("name"))?;
    }
    Ok(())
}

/// Checks a Gateway with one listener, or with all if `section` is empty.
fn listeners(chain: &mut Chain<'_>, gateway: &Value, section: &str) -> Flow {
    let (facts, id, class) = (chain.facts, gateway.id(), gateway.text("spec.gatewayClassName"));
    if let Some(classes) = facts.list(GATEWAY_CLASS, "").optional()?
        && !classes.iter().any(|other| other.name() == class)
    {
        return broken(
            "missing-gateway-class",
            id.clone(),
            format!("Nothing serves {id}: its class {class} does not exist."),
        )
        .with([format!("The cluster's classes: {}.", list(classes.iter().map(Json::name)))])
        .fix(format!("Set spec.gatewayClassName to {}.", ingress::CLASS))
        .end();
    }
    let all = gateway
        .list("status.listeners")
        .iter()
        .filter(|listener| section.is_empty() || listener["name"] == section);
    let mut faults = all.filter_map(|listener| {
        fault(
            gateway,
            &format!("Listener {} of {id}", listener.text("name")),
            listener.list("conditions"),
            "listener",
        )
    });
    if let Some(step) = faults
        .next()
        .or_else(|| fault(gateway, &id.to_string(), gateway.list("status.conditions"), "gateway"))
    {
        return step.end();
    }
    if gateway.condition("Programmed", "True").is_none() {
        return broken(
            "gateway",
            id.clone(),
            format!("No controller has reported on {id}, of class {class}."),
        )
        .after(facts.since(gateway, "metadata.creationTimestamp"))
        .end();
    }
    chain.ok(
        id.clone(),
        format!(
            "{id} is served at {}",
            list(gateway.list("status.addresses").iter().map(|a| a.text("value")))
        ),
    );
    Ok(())
}

/// Whether the route's Gateways take it.
pub fn attached(chain: &mut Chain<'_>, route: &Value) -> Flow {
    let id = route.id();
    let parents = route.list("spec.parentRefs");
    if parents.is_empty() {
        return broken("missing-gateway", id.clone(), format!("{id} names no Gateway in its parentRefs."))
            .end();
    }
    for parent in parents.iter().filter(|parent| matches!(parent.text("kind"), "" | "Gateway")) {
        let namespace = parent["namespace"].as_str().unwrap_or(route.namespace());
        let gateway = Object::new(GATEWAY.name, Some(namespace), parent.text("name"));
        let is_own = |status: &&Value| {
            ["name", "namespace", "sectionName"]
                .iter()
                .all(|field| status["parentRef"].text(field) == parent.text(field))
        };
        let status = route.list("status.parents").iter().find(is_own);
        match chain.facts.get(GATEWAY, namespace, &gateway.name).optional()? {
            Some(Some(found))
                if status.is_none()
                    || parent.has("sectionName")
                    || found.list("spec.listeners").len() == 1 =>
            {
                listeners(chain, found, parent.text("sectionName"))?;
            }
            Some(None) => {
                return broken(
                    "missing-gateway",
                    gateway.clone(),
                    format!("{gateway}, the parent of {id}, does not exist."),
                )
                .fix(format!("Create it, or correct the name and namespace in parentRefs. If it was removed on purpose, delete {id}."))
                .end();
            }
            _ => {}
        }
        let Some(status) = status else {
            return broken("route", id.clone(), format!("{gateway} has not reported on {id}."))
                .after(chain.facts.since(route, "metadata.creationTimestamp"))
                .end();
        };
        // The check of the backends says more about one that is missing.
        let conditions: Vec<Value> =
            status.list("conditions").iter().filter(|c| c["reason"] != "BackendNotFound").cloned().collect();
        if let Some(step) = fault(route, &id.to_string(), &conditions, "route") {
            return step.end();
        }
    }
    Ok(())
}

pub fn route(chain: &mut Chain<'_>, route: &Value) -> Flow {
    attached(chain, route)?;
    chain.ok(route.id(), format!("{} is accepted", route.id()));
    for rule in route.list("spec.rules") {
        let flow = backends(chain, route, rule);
        chain.past_stopped(flow)?;
    }
    traffic::check(chain, route)
}

/// Checks a rule's backends, and returns the port and the endpoints of the last.
pub fn backends<'a>(
    chain: &mut Chain<'a>,
    route: &Value,
    rule: &Value,
) -> Flow<(Option<&'a Value>, Vec<Endpoint<'a>>)> {
    let mut last = (None, vec![]);
    for backend in rule
        .list("backendRefs")
        .iter()
        .filter(|b| b["weight"] != 0 && matches!(b.text("kind"), "" | "Service"))
    {
        let namespace = backend["namespace"].as_str().unwrap_or(route.namespace());
        let (service, port) =
            service::find(chain, (namespace, backend.text("name")), &backend["port"], route.id())?;
        last = (port, service::reach(chain, service, port.as_slice())?);
    }
    if rule.list("backendRefs").is_empty()
        && !rule.list("filters").iter().any(|filter| filter["type"] == "RequestRedirect")
    {
        return broken(
            "route",
            route.id(),
            format!("A rule of {} has no backendRefs, and answers 500.", route.id()),
        )
        .end();
    }
    Ok(last)
}
