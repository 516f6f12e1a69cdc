//! Why a probe fails.

use serde_json::Value;

use super::causes;
use super::listening::{self, Listening};
use crate::answer::{Object, Step};
use crate::chain::{Chain, broken};
use crate::facts::Flow;
use crate::json::{Json, Read};
use crate::words::{list, says};

/// The seconds after a container's start at which a probe can first have failed often enough to count.
pub fn allowance(probe: &Value) -> i64 {
    probe.int("initialDelaySeconds") + (probe.int("failureThreshold") - 1).max(0) * probe.int("periodSeconds")
}

/// Ends the chain if the probe in `field` names a port that the container does not declare.
pub fn has_port(container: &Value, field: &str, source: &Object) -> Flow {
    let declared: Vec<&str> =
        container.list("ports").iter().filter_map(|port| port["name"].as_str()).collect();
    let named = ["httpGet", "tcpSocket"].iter().find_map(|action| container[field][action]["port"].as_str());
    let Some(port) = named.filter(|port| !declared.contains(port)) else { return Ok(()) };

    let text = format!(
        "The {field} of container {} names the port {port}, which it does not declare. Its port names: {}.",
        container.text("name"),
        list(declared)
    );
    broken("probe-port-name", source.clone(), text).fix("Correct the name, or give the port's number.").end()
}

/// `kind` is `Liveness`, `Startup` or `Readiness`, and `event` the kubelet's report of the failure.
pub fn failure(
    chain: &Chain<'_>,
    (pod, container): (&Value, &Value),
    source: Object,
    kind: &str,
    text: &str,
    event: Option<&Value>,
) -> Flow<Step> {
    let (cause, probe) = match kind {
        "Liveness" => ("liveness-probe", container.at("livenessProbe")),
        "Startup" => ("startup-probe", container.at("startupProbe")),
        _ => ("readiness-probe", container.at("readinessProbe")),
    };
    let action = ["httpGet", "tcpSocket", "grpc"]
        .into_iter()
        .find_map(|action| probe.get(action))
        .unwrap_or(&Value::Null);
    let port = listening::probed_port(container, probe);
    let port_text = port.map_or(action.plain("port"), |port| port.to_string());
    let what = match action {
        Value::Null => "the command below".to_owned(),
        _ if probe.has("httpGet") => format!("GET {} on port {port_text}", action.text("path")),
        _ => format!("port {port_text}"),
    };

    let message = event.map_or("", |event| event.text("message"));
    let detail = message.split_once(": ").map_or(message, |(_, detail)| detail);
    let detail = detail.rsplit("container process: ").next().unwrap_or(detail);
    let has = |phrases: &[&str]| says(detail, phrases);
    let step = broken(cause, source, format!("{text}: {what}."))
        .with([probe.texts("exec.command").join(" ").as_str(), detail]);
    let too_early = format!(
        "The probe gives it about {} seconds to start. If it needs longer, {}.",
        allowance(probe),
        if kind == "Startup" {
            "raise failureThreshold"
        } else {
            "add a startupProbe, or raise initialDelaySeconds"
        }
    );

    let step = match port {
        _ if action.has("host") && !pod.flag("spec.hostNetwork") => step
            .with([format!("The probe has host: {}, so the kubelet connects there from the node, not to the pod.", action.text("host"))])
            .fix("Remove host. A Host header belongs under httpHeaders."),
        Some(port) if has(&["refused"]) || probe.has("grpc") && has(&["failed to connect"]) => match listening::observe(chain.facts, pod, "TCP", port)? {
            Listening::LoopbackOnly => step.with(["It listens on that port only for localhost."]).fix("Make it listen on 0.0.0.0."),
            Listening::No(others) if !others.is_empty() => step.with([format!("It listens on {}.", list(others))]).fix("Correct the probe's port."),
            Listening::No(_) if kind == "Readiness" => step.with(["It has no open port."]),
Listening::No(_) => step.with(["It has not opened any port yet."]).fix(too_early),
Listening::Yes if probe.has("grpc") => step.fix("The port is open: check that it speaks gRPC, without TLS."),
            Listening::Yes if kind != "Readiness" => step.with(["It listens on that port now, but did not in time."]).fix(too_early),
            _ => {
                let declared: Vec<i64> = container.list("ports").iter().map(|own| own.int("containerPort")).collect();
                match declared.is_empty() || declared.contains(&port.into()) {
                    true if kind == "Readiness" => step,
                    true => step.fix(format!("Check that it listens on 0.0.0.0:{port}. {too_early}")),
                    false => step.with([format!("The container declares port {}, not {port}.", list(declared))]).fix("Check the probe's port."),
                }
            }
        },
        None if has(&["refused", "connect"]) => {
            let sockets = listening::sockets(chain.facts, pod)?;
            step.with(sockets.map(|sockets| format!("Its listening TCP sockets: {}.", list(sockets.tcp))))
        }
        _ if has(&["statuscode: 404"]) => step.fix("Correct the probe's path, or make the program serve it."),
        _ if has(&["statuscode: 401", "statuscode: 403"]) => step.fix("The program denies the kubelet access. Probe a path that needs no login, or send httpHeaders."),
        _ if has(&["statuscode: 400"]) => step.fix("The probe's Host header is the pod's address: allow that, or set one in httpHeaders. Check its scheme, too."),
        _ if has(&["statuscode: 5"]) => step.fix("The program itself reports a fault: see its log, and what that path depends on."),
        _ if action["scheme"] == "HTTPS" && !has(&["statuscode"]) => step.fix("The probe has scheme: HTTPS. If the port speaks plain HTTP, remove that."),
        _ if has(&["executable file not found"]) => step.fix("The image lacks the probe's program. Use a program that it has. Or use httpGet or tcpSocket."),
        _ if has(&["timeout", "timed out", "deadline"]) => step.fix(format!("If it is only slow, raise timeoutSeconds, which is {}.", probe.int("timeoutSeconds"))),
        _ if probe.has("httpGet") && !detail.is_empty() && !has(&["statuscode"]) => step.fix("If the port does not speak plain HTTP, use tcpSocket or scheme: HTTPS."),
        _ if kind == "Liveness" => step.fix(format!("Check the probe. {too_early}")),
        _ => step,
    };

    // Only a command's output comes from the container.
    causes::of_failure(chain, pod, container, step, if action.is_null() { detail } else { "" })
}
