//! Requests to one pod through a forwarded port. They show what the application answers without the proxy.

use application::browser::{Standing, Url};
use http::StatusCode;

use super::objects::Backend;
use crate::checks::service;
use crate::facts::{Facts, Flow, Reply, Request, pod_name};

/// The shortest ClientHello. A TLS server answers with a handshake or an alert.
const CLIENT_HELLO: &str =
    "\x16\x03\x01\0\x2d\x01\0\0\x29\x03\x03isopod-why-asks-if-this-is-tls\n\n\0\0\x02\0\x2f\x01\0";

/// The beginning of the pod's answer.
fn exchange<'a>(facts: &'a Facts, backend: &Backend<'_>, text: String) -> Flow<Option<&'a str>> {
    let samples = service::samples(&backend.endpoints);
    let Some((endpoint, pod)) = samples.first().filter(|_| facts.options.probe) else { return Ok(None) };
    Ok(match facts.ask(Request::Forward(pod_name(pod), endpoint.port, text))? {
        Reply::Output(_, answer) => Some(answer.as_str()),
        _ => None,
    })
}

pub fn speaks_tls(facts: &Facts, backend: &Backend<'_>) -> Flow<bool> {
    let answer = exchange(facts, backend, CLIENT_HELLO.to_owned())?;
    Ok(answer.is_some_and(|answer| answer.starts_with("\x15\x03") || answer.starts_with("\x16\x03")))
}

/// The status of the answer to plain HTTP/1.1; `None` if there is none, or the caller may not ask.
pub fn status(facts: &Facts, backend: &Backend<'_>, url: &Url) -> Flow<Option<StatusCode>> {
    let text = format!(
        "GET {} HTTP/1.1\r\nHost: {}\r\nX-Forwarded-Proto: {}\r\nUser-Agent: isopod-why\r\nAccept: */*\r\nConnection: close\r\n\r\n",
        url.path_and_query(),
        url.uri.host().unwrap_or_default(),
        url.uri.scheme_str().unwrap_or_default()
    );
    let answer = exchange(facts, backend, text)?;
    Ok(answer.and_then(|answer| answer.strip_prefix("HTTP/")?.split_whitespace().nth(1)?.parse().ok()))
}

/// Whether the pod has a page for `link`, which is relative to `url`.
pub fn serves(facts: &Facts, backend: &Backend<'_>, url: &Url, link: &str) -> Flow<bool> {
    let Some(url) = url.join(link) else { return Ok(false) };
    Ok(status(facts, backend, &url)?
        .is_some_and(|status| Standing::of(status.as_u16(), true) == Standing::Works))
}
