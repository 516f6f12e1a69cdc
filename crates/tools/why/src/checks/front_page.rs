//! What a pod behind a web Service answers to `GET /`.

use serde_json::Value;

use super::service::Endpoint;
use super::{causes, pod};
use crate::chain::{Chain, broken};
use crate::facts::{Flow, Reply, Request, pod_name};
use crate::json::{Json, Read};

const WEB_PORTS: [i64; 4] = [80, 3000, 8000, 8080];

pub fn check(chain: &mut Chain<'_>, service: &Value, port: &Value, endpoint: &Endpoint<'_>) -> Flow {
    let facts = chain.facts;
    let is_web =
        port["protocol"] == "TCP" && (port["name"] == "http" || WEB_PORTS.contains(&port.int("port")));
    let Some(pod) = endpoint.pod.filter(|_| is_web && facts.options.probe && !chain.is_brief) else {
        return Ok(());
    };

    let request = format!(
        "GET / HTTP/1.1\r\nHost: {}\r\nUser-Agent: isopod-why\r\nConnection: close\r\n\r\n",
        service.name()
    );
    let status = match facts.ask(Request::Forward(pod_name(pod), endpoint.port, request))? {
        Reply::Output(_, answer) => {
            answer.strip_prefix("HTTP/").and_then(|rest| rest.split_whitespace().nth(1)?.parse::<u16>().ok())
        }
        _ => None,
    };
    let place = format!("port {} of {}", endpoint.port, pod.id());
    let Some(status) = status else {
        chain.skip(pod.id(), format!("GET / got no HTTP answer on {place}"));
        return Ok(());
    };
    let text = format!("The application answers GET / with {status} on {place}");
    if !matches!(status, 403 | 404 | 500..) {
        chain.ok(pod.id(), text);
        return Ok(());
    }

    let step = broken("application-error", pod::source(facts, pod)?, format!("{text}."));
    if status >= 500 {
        return causes::of_answer(chain, pod, step, Some(status))?.end();
    }
    // Many applications have no page there.
    chain.skip(step.object, format!("{text}; other paths were not tried"));
    Ok(())
}
