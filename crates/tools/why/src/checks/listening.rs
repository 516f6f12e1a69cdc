//! Whether a pod listens on a port, by its readiness probe, its node's report, or a connection.

use std::collections::BTreeSet;

use jiff::SignedDuration;
use pod_report::{Query, Sockets};
use serde_json::Value;

use crate::facts::{Facts, Flow, Reply, Request, pod_name};
use crate::json::{Json, Read};
use crate::reports;

#[derive(Debug, PartialEq, Eq)]
pub enum Listening {
    Yes,
    LoopbackOnly,
    /// With the ports that it is known to listen on.
    No(BTreeSet<u16>),
    /// Why it is not known.
    Unobserved(&'static str),
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let sidecars = pod.list("spec.initContainers").iter().filter(|c| c["restartPolicy"] == "Always");
    pod.list("spec.containers").iter().chain(sidecars)
}

/// The entries of the containers' `ports` for a protocol.
pub fn declared<'a>(pod: &'a Value, protocol: &str) -> Vec<&'a Value> {
    containers(pod).flat_map(|c| c.list("ports")).filter(|port| port["protocol"] == protocol).collect()
}

pub fn number(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

/// The port that a probe connects to.
pub fn probed_port(container: &Value, probe: &Value) -> Option<u16> {
    let action = ["httpGet", "tcpSocket", "grpc"].into_iter().find(|action| probe.has(action))?;
    let port = &probe[action]["port"];
    let named = || container.list("ports").iter().find(|declared| declared["name"] == *port);
    number(port)
        .or_else(|| number(&named()?["containerPort"]))
        .filter(|_| probe[action].text("host").is_empty())
}

pub fn running_containers(pod: &Value) -> impl Iterator<Item = &str> {
    let statuses = pod.list("status.containerStatuses").iter();
    statuses.filter(|status| status.has("state.running")).map(|status| status.text("name"))
}

/// Whether the kubelet's readiness probe connects to the port, and succeeds.
pub fn is_probed(pod: &Value, port: u16) -> bool {
    pod.condition("ContainersReady", "True").is_some()
        && containers(pod).any(|container| probed_port(container, &container["readinessProbe"]) == Some(port))
}

pub fn observe(facts: &Facts, pod: &Value, protocol: &str, port: u16) -> Flow<Listening> {
    if protocol == "TCP" && is_probed(pod, port) {
        return Ok(Listening::Yes);
    }
    if !facts.options.probe || protocol == "SCTP" {
        return Ok(Listening::Unobserved("it was not probed"));
    }
    if running_containers(pod).next().is_none() {
        return Ok(Listening::Unobserved("none of their containers runs"));
    }
    let Some(sockets) = sockets(facts, pod)? else {
        return match protocol {
            "TCP" => from_outside(facts, pod, port),
            _ => Ok(Listening::Unobserved("their node did not report its sockets")),
        };
    };

    let sockets = if protocol == "TCP" { sockets.tcp } else { sockets.udp };
    let reachable = sockets.iter().filter(|socket| !socket.ip().is_loopback());
    let open: BTreeSet<u16> = reachable.map(|socket| socket.port()).collect();
    Ok(if open.contains(&port) {
        Listening::Yes
    } else if sockets.iter().any(|socket| socket.port() == port) {
        Listening::LoopbackOnly
    } else {
        Listening::No(open)
    })
}

/// Whether a container has started so recently that it need not have opened its ports yet. A container that starts
/// again after an early crash does not count, because waiting has not helped it before.
pub fn is_starting(facts: &Facts, pod: &Value) -> bool {
    const START_MAX: SignedDuration = SignedDuration::from_mins(1);
    let mut starts = pod
        .list("status.containerStatuses")
        .iter()
        .filter(|status| {
            let last = status.at("lastState.terminated");
            !super::container::is_early_crash(last) || super::container::ended_in_earlier_sandbox(pod, last)
        })
        .filter_map(|status| status.time("state.running.startedAt"));
    starts.any(|start| facts.now.duration_since(start) < START_MAX)
}

pub fn sockets(facts: &Facts, pod: &Value) -> Flow<Option<Sockets>> {
    match running_containers(pod).next().filter(|_| facts.options.probe) {
        Some(container) => Ok(reports::of(facts, pod, container, Query::Sockets)?.sockets),
        None => Ok(None),
    }
}

/// For nodes that send no report. The proxy connects to the pod's address, a forwarded port to its loopback interface.
fn from_outside(facts: &Facts, pod: &Value, port: u16) -> Flow<Listening> {
    let accepts = |port: u16| -> Flow<Option<bool>> {
        Ok(match facts.ask(Request::Forward(pod_name(pod), port, String::new()))? {
            Reply::Output(..) | Reply::TimedOut => Some(true),
            Reply::Refused => Some(false),
            _ => None,
        })
    };
    let is_refused = match facts.ask(Request::Proxy(pod_name(pod), port))? {
        Reply::Output(..) => return Ok(Listening::Yes),
        Reply::Refused => true,
        _ => false,
    };
    Ok(match (is_refused, accepts(port)?) {
        (true, Some(true)) => Listening::LoopbackOnly,
        (true, _) => {
            let ports = declared(pod, "TCP").into_iter().filter_map(|port| number(&port["containerPort"]));
            let mut open = BTreeSet::new();
            for other in ports.filter(|other| *other != port).take(5) {
                if is_probed(pod, other) || accepts(other)? == Some(true) {
                    open.insert(other);
                }
            }
            Listening::No(open)
        }
        (false, Some(true)) => {
            Listening::Unobserved("they do on localhost, but their own address could not be tried")
        }
        (false, Some(false)) => {
            Listening::Unobserved("they do not on localhost, and their own address could not be tried")
        }
        (false, None) => {
            Listening::Unobserved("their node sent no report, and no proxy or port-forward was possible")
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_container_is_starting_after_a_reboot_but_not_after_an_early_crash() {
        let facts = Facts::new(crate::Options::default());

        for (case, code, reason, minutes, expected) in [
            ("an early crash", 1, "Error", 1, false),
            ("a shutdown", 143, "Error", 600, true),
            ("a power cut soon after the start", 255, "Unknown", 1, true),
            ("a clean exit", 0, "Completed", 1, true),
        ] {
            let began = facts.now - SignedDuration::from_mins(minutes);
            let last =
                json!({"exitCode": code, "reason": reason, "startedAt": began, "finishedAt": facts.now});
            let status =
                json!({"state": {"running": {"startedAt": facts.now}}, "lastState": {"terminated": last}});

            let pod = json!({"status": {"containerStatuses": [status]}});
            assert_eq!(is_starting(&facts, &pod), expected, "{case}");
        }

        let ago = |minutes| facts.now - SignedDuration::from_mins(minutes);
        let last = json!({"exitCode": 143, "reason": "Error", "startedAt": ago(4), "finishedAt": ago(3)});
        let pod = json!({"status": {
            "conditions": [{"type": "PodReadyToStartContainers", "status": "True", "lastTransitionTime": ago(1)}],
            "containerStatuses": [{"state": {"running": {"startedAt": facts.now}}, "lastState": {"terminated": last}}]}});
        assert!(is_starting(&facts, &pod), "a shutdown soon after the start");
    }
}
