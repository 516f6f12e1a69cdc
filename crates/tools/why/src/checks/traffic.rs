//! The failures that the nodes' proxies have reported for an Ingress or a route, and what to do about them.

use std::collections::HashSet;

use ingress::explain::{CLEARED, Cause, REPEAT_INTERVAL};
use serde_json::Value;

use super::node;
use crate::answer::{Step, Verdict};
use crate::chain::{Chain, broken};
use crate::facts::{Facts, Flow, Optional, event_time};
use crate::json::{Json, Read};
use crate::kinds::POD;
use crate::words::has_word;

const PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// An annotation of an Ingress, with either prefix that the proxy takes.
pub fn option<'a>(ingress: &'a Value, name: &str) -> Option<&'a str> {
    let values =
        ["ingress.isopod.local/", PREFIX].map(|prefix| ingress.annotation(&format!("{prefix}{name}")));
    values.into_iter().find(|value| !value.is_empty())
}

/// The gravest of the reports that their nodes have not withdrawn. `events` are sorted, the newest first.
fn standing(events: &[Value], now: jiff::Timestamp) -> Option<(Cause, &Value)> {
    let mut nodes = HashSet::new();
    let mut reports = vec![];
    for event in events {
        let cause = Cause::from_reason(event.text("reason"));
        // A proxy that has ended withdraws nothing, but it stops repeating itself.
        let is_fresh = event_time(event)
            .is_some_and(|at| now.duration_since(at).unsigned_abs() < REPEAT_INTERVAL * 5 / 4);
        if (cause.is_some() || event["reason"] == CLEARED)
            && nodes.insert(event.text("source.host"))
            && is_fresh
        {
            reports.extend(cause.map(|cause| (cause, event)));
        }
    }
    reports.into_iter().min_by_key(|(cause, _)| *cause)
}

pub fn reported(facts: &Facts, route: &Value) -> Flow<Option<(Cause, Step)>> {
    let events = facts.events(route).optional()?.unwrap_or_default();
    Ok(standing(events, facts.now).map(|(cause, event)| {
        let which = if cause.is_limit() { "Some requests" } else { "Requests" };
        let text = format!("{which} to {} fail: {}.", route.id(), event.text("message"));
        (
            cause,
            explained(route, cause, text)
                .with([format!("The proxy on node {} reports this.", event.text("source.host"))]),
        )
    }))
}

pub fn check(chain: &mut Chain<'_>, route: &Value) -> Flow {
    // Without events, nothing is known of the requests.
    if let Some((_, event)) = standing(chain.facts.events(route)?, chain.facts.now) {
        involves_lost_machine(chain.facts, route, event)?;
    }

    match reported(chain.facts, route)? {
        // The limit may be meant, and any visitor can exceed it.
        Some((cause, step)) if cause.is_limit() && chain.is_brief => {
            chain.steps.push(Step { verdict: Verdict::Unknown, ..step });
            Ok(())
        }
        Some((_, step)) => step.end(),
        None => Ok(()),
    }
}

/// Ends the chain if the proxy that has reported a failure, or the endpoint that it names, is on a machine that is down.
fn involves_lost_machine(facts: &Facts, route: &Value, event: &Value) -> Flow {
    if facts.absent.is_empty() {
        return Ok(());
    }

    let is_named = |pod: &&Value| {
        pod.list("status.podIPs").iter().any(|address| has_word(event.text("message"), address.text("ip")))
    };
    // No pod on a machine that is down counts as settled.
    let pods = match facts.unsettled(POD).optional()? {
        Some(pods) => pods,
        None => facts.list(POD, route.namespace())?.iter().collect(),
    };
    let mut nodes = pods
        .into_iter()
        .filter(is_named)
        .map(|pod| pod.text("spec.nodeName"))
        .chain([event.text("source.host")]);
    nodes.find(|name| facts.is_down(name)).map_or(Ok(()), |name| node::is_up(facts, name))
}

/// How to make the proxy use TLS for the backends of `route`.
pub fn tls_advice(route: &Value) -> String {
    match route.kind() {
        "Ingress" => format!("annotate the Ingress with {PREFIX}backend-protocol=HTTPS"),
        "Service" => "use https:// in the URL".to_owned(),
        _ => "give the Service a BackendTLSPolicy".to_owned(),
    }
}

/// The broken step for a cause, with the annotations that bear on it.
pub fn explained(route: &Value, cause: Cause, text: String) -> Step {
    const PROTOCOL: &[&str] = &["backend-protocol", "proxy-ssl-verify", "proxy-ssl-name"];
    let other_protocol = format!(
        "If it expects HTTPS, {}. Otherwise check its port and protocol, and see its log.",
        tls_advice(route)
    );
    let closed =
        format!("Its process may die during requests: ask isopod why about its Service. {other_protocol}");
    let (name, options, fix): (&'static str, &[&str], &str) = match cause {
        Cause::Refused => (
            "backend-refused",
            &[],
            "Start the server there, or correct the port in the Service or its EndpointSlice.",
        ),
        Cause::Unreachable => (
            "backend-unreachable",
            &[],
            "Check the address, and the firewalls and network policies between it and the nodes.",
        ),
        Cause::UnknownName => ("backend-name", &[], "Correct the Service's externalName, or the node's DNS."),
        Cause::ForbiddenAddress => (
            "backend-forbidden",
            &[],
            "kubectl annotate ingressclass isopod ingress.isopod.local/external-ranges=ADDRESS",
        ),
        Cause::NotTls => (
            "backend-protocol",
            PROTOCOL,
            "Remove the backend-protocol annotation or the BackendTLSPolicy, or use the backend's HTTPS port.",
        ),
        Cause::Tls => (
            "backend-protocol",
            PROTOCOL,
            "If it speaks plain HTTP, remove the backend-protocol annotation or the BackendTLSPolicy. Otherwise check its certificate's name and CA.",
        ),
        Cause::NotHttp => ("not-http", PROTOCOL, other_protocol.as_str()),
        Cause::Closed => ("backend-closed", PROTOCOL, closed.as_str()),
        Cause::Silent | Cause::TooSlow => (
            "backend-timeout",
            &["proxy-read-timeout", "proxy-send-timeout"],
            "Raise the timeout, or see in the application's log what takes so long.",
        ),
        Cause::Authentication => (
            "authentication-service",
            &["auth-url"],
            "Correct auth-url, or repair that service: it has to answer 2xx, 401 or 403.",
        ),
        Cause::ServerError => ("application-error", &[], "See the application's log."),
        Cause::NoRoom => (
            "body-too-large",
            &["proxy-request-buffering"],
            "Free space on the server's disk. If the application reads chunked bodies, set the annotation proxy-request-buffering to off.",
        ),
        Cause::TooLarge => {
            ("body-too-large", &["proxy-body-size"], "If such uploads are meant to work, raise that limit.")
        }
    };

    let set = options
        .iter()
        .filter_map(|name| Some(format!("It has the annotation {name}: {}", option(route, name)?)));
    broken(name, route.id(), text).with(set).fix(fix)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_report_stands_until_its_own_node_withdraws_it_or_falls_silent() {
        let event = |node: &str, reason: &str| json!({"reason": reason, "source": {"host": node}, "lastTimestamp": "2030-01-01T00:00:00Z"});
        let cause = |events: &[&Value], minute: u8| {
            standing(
                &events.iter().copied().cloned().collect::<Vec<_>>(),
                format!("2030-01-01T00:0{minute}:00Z").parse().unwrap(),
            )
            .map(|(cause, _)| cause)
        };
        let refused = event("a", "BackendRefused");

        assert_eq!(
            cause(&[&event("b", CLEARED), &event("a", "InvalidTLS"), &refused], 6),
            Some(Cause::Refused)
        );
        assert_eq!(cause(&[&event("a", CLEARED), &refused], 0), None);
        assert_eq!(cause(&[&refused], 8), None);
    }
}
