//! Explains a response, or the lack of one, where the objects on its way are sound.

use application::browser::{Standing, Url};
use ingress::explain::Cause;

use super::arrival::Arrival;
use super::objects::{Backend, Target};
use super::pod_request;
use crate::answer::{Log, Step};
use crate::browser::{Failure, Page, RESPONSE_TIMEOUT};
use crate::chain::{Chain, broken, unknown};
use crate::checks::{causes, pod, service, traffic};
use crate::facts::{Facts, Flow};
use crate::json::Json;
use crate::words::list;

pub fn check(
    chain: &mut Chain<'_>,
    url: &Url,
    target: &Target<'_>,
    backend: &Backend<'_>,
    page: &Page,
) -> Flow {
    if page.is_from_proxy() {
        return of_proxy(chain, url, target, backend, page);
    }
    let id = target.id(url);
    let path = url.uri.path();
    let text = format!("The application answers GET {path} with {}", page.status);
    if page.is_good() {
        chain.ok(id, text);
        return Ok(());
    }

    let facts = chain.facts;
    let code = page.status.as_u16();
    if code == 400 {
        expects_tls(facts, url, target, backend, &page.body)?;
    }
    if matches!(code, 400 | 403 | 404 | 421)
        && !target.changes_requests()
        && pod_request::serves(facts, backend, url, &format!("//localhost{path}"))?
    {
        let (cause, reason, fix) = match pod_request::serves(facts, backend, url, path)? {
            true => (
                "proxy-refused",
                "but serves it to a local client".to_owned(),
                "Add the nodes' and pods' addresses to the application's trusted proxies or allowed clients.",
            ),
            false => (
                "host-refused",
                format!("as it does not accept the host {}", url.host),
                "Add the host to the application's allowed hosts, or set the annotation upstream-vhost.",
            ),
        };
        return broken(cause, id, format!("{text}, {reason}.")).fix(fix).end();
    }
    if code == 404 {
        wrong_path(facts, url, target, backend)?;
    }

    let text =
        format!("The request reaches the application, which itself answers GET {path} with {}.", page.status);
    let mut step = match page.standing() {
        Standing::Fails => broken("application-error", id, text),
        _ => unknown(id, text).with(["That may be meant: the request was a plain GET without credentials."]),
    };
    if let Some((_, pod)) = service::samples(&backend.endpoints).first() {
        step.object = pod::source(facts, pod)?;
        step =
            step.see_log(pod.namespace(), Log { pod: pod.name().into(), container: None, previous: false });
    }
    if code == 404 {
        step = step.fix(match target.rewrite() {
            Some(rewrite) => {
                format!("The rule changes the path by {rewrite}: serve the new path, or correct the rule.")
            }
            None => "The path is passed on unchanged: serve it there, or correct the rule.".to_owned(),
        });
    }
    with_cause_in_pod(chain, backend, step, Some(code))?.end()
}

/// Looks for the cause of an application's answer in its log, mounts and environment.
fn with_cause_in_pod(
    chain: &Chain<'_>,
    backend: &Backend<'_>,
    symptom: Step,
    http_status: Option<u16>,
) -> Flow<Step> {
    match service::samples(&backend.endpoints).first() {
        Some((_, pod)) => causes::of_answer(chain, pod, symptom, http_status),
        None => Ok(symptom),
    }
}

/// Asks a pod instead of the URL, and returns whether it answered.
pub fn of_pod(chain: &mut Chain<'_>, url: &Url, target: &Target<'_>, backend: &Backend<'_>) -> Flow<bool> {
    if target.changes_requests() || target.is_service() && url.is_secure {
        return Ok(false);
    }
    match pod_request::status(chain.facts, backend, url)? {
        Some(status) => {
            if let Some((endpoint, pod)) = service::samples(&backend.endpoints).first() {
                chain.ok(
                    pod.id(),
                    format!("A request straight to port {} of {} is answered", endpoint.port, pod.id()),
                );
            }
            check(chain, url, target, backend, &Page { status, ..Page::default() }).map(|()| true)
        }
        None => expects_tls(chain.facts, url, target, backend, "").map(|()| false),
    }
}

fn of_proxy(
    chain: &mut Chain<'_>,
    url: &Url,
    target: &Target<'_>,
    backend: &Backend<'_>,
    page: &Page,
) -> Flow {
    let id = target.id(url);
    let start = format!("The proxy answers GET {} with {}", url.uri.path(), page.status);
    if let Some((route, mut cause)) = target.object.zip(page.proxy_cause()) {
        if matches!(cause, Cause::NotHttp | Cause::Closed) {
            expects_tls(chain.facts, url, target, backend, "")?;
        }
        if cause == Cause::Tls && pod_request::serves(chain.facts, backend, url, "")? {
            cause = Cause::NotTls;
        }
        let addresses = list(
            backend
                .endpoints
                .iter()
                .map(|endpoint| std::net::SocketAddr::new(endpoint.address, endpoint.port)),
        );
        let place = if backend.endpoints.is_empty() { String::new() } else { format!(" at {addresses}") };
        let protocol = backend.port.and_then(|port| port["appProtocol"].as_str());
        let step =
            traffic::explained(route, cause, format!("{start}: the backend{place} {}.", cause.description()))
                .with(protocol.map(|protocol| format!("The Service's port has the appProtocol {protocol}.")));
        return match cause {
            Cause::Closed | Cause::Silent | Cause::TooSlow => {
                with_cause_in_pod(chain, backend, step, None)?.end()
            }
            _ => step.end(),
        };
    }

    let text = format!("{start}: {}", page.body.trim());
    let annotations = |names: &[&str]| -> Vec<String> {
        names
            .iter()
            .filter_map(|name| {
                Some(format!("The Ingress has the annotation {name}: {}", target.option(name)?))
            })
            .collect()
    };
    match (page.status.as_u16(), target.object) {
        (code @ (400 | 401), _) if code == 401 || target.option("auth-tls-secret").is_some() => {
            chain.ok(id.clone(), text);
            if !of_pod(chain, url, target, backend)? {
                chain.skip(id, "The application behind the login was not asked");
            }
            Ok(())
        }
        (403, _) => unknown(id, format!("{text}."))
            .with(annotations(&["whitelist-source-range", "allowlist-source-range", "denylist-source-range", "auth-url"]))
            .fix("If this machine is meant to have access, allow its address. Name a proxy in front of the cluster in the IngressClass's trusted-proxies.")
            .end(),
        (500, Some(route)) if target.option("auth-url").is_some() => traffic::explained(route, Cause::Authentication, format!("{text}.")).end(),
        _ => broken("proxy-error", id, format!("{text}.")).with(annotations(&["limit-rps", "limit-rpm", "limit-connections"])).end(),
    }
}

/// Ends the chain if the backend speaks TLS and gets plain HTTP. `refusal` is what it said to that.
fn expects_tls(facts: &Facts, url: &Url, target: &Target<'_>, backend: &Backend<'_>, refusal: &str) -> Flow {
    let gets_tls = url.is_secure && (target.is_service() || target.option("ssl-passthrough") == Some("true"))
        || target.option("backend-protocol").is_some_and(|protocol| protocol.ends_with(['S', 's']));
    let Some(route) = target.object.filter(|_| !gets_tls) else { return Ok(()) };

    let says_so = ["HTTPS port", "HTTPS server", "SSL-enabled", "requires TLS"]
        .iter()
        .any(|words| refusal.contains(words));
    // A route's backend may get TLS by a policy, and have other reasons for its answer.
    let may_ask = refusal.is_empty() || !route.kind().ends_with("Route");
    if says_so || may_ask && pod_request::speaks_tls(facts, backend)? {
        return broken(
            "backend-protocol",
            route.id(),
            format!("The backend of {} expects HTTPS, but gets plain HTTP.", route.id()),
        )
        .fix(format!("Use its HTTP port, or {}", traffic::tls_advice(route)))
        .end();
    }
    Ok(())
}

/// Ends the chain if the application has the page under another path than the rule sends.
fn wrong_path(facts: &Facts, url: &Url, target: &Target<'_>, backend: &Backend<'_>) -> Flow {
    let id = target.id(url);
    let path = url.uri.path();
    if let Some(rewrite) = target.rewrite()
        && pod_request::serves(facts, backend, url, path)?
    {
        return broken(
            "wrong-rewrite",
            id.clone(),
            format!("The application serves {path}, but {id} changes the path by {rewrite}, and gets 404."),
        )
        .fix("Remove the rewrite, or correct its target.")
        .end();
    }

    let Some(prefix) = target.prefix() else { return Ok(()) };
    let rest = format!("/{}", path.strip_prefix(prefix).unwrap_or(path).trim_start_matches('/'));
    if !pod_request::serves(facts, backend, url, &rest)? {
        return Ok(());
    }
    let (cause, action) = match target.rewrite() {
        Some(rewrite) => ("wrong-rewrite", format!("changes {path} by {rewrite}")),
        None => ("missing-rewrite", format!("passes {path} on unchanged")),
    };
    let remedy = match id.kind.as_str() {
        "Ingress" => format!(
            "the path {prefix}(/|$)(.*) and the annotation nginx.ingress.kubernetes.io/rewrite-target: /$2"
        ),
        _ => "a URLRewrite filter that has replacePrefixMatch: /".to_owned(),
    };
    broken(cause, id.clone(), format!("The application serves {rest}, but {id} {action}, and gets 404."))
        .fix(format!("Set the application's base path to {prefix}, or strip the prefix with {remedy}"))
        .end()
}

/// Explains why no response came.
pub fn none(
    chain: &mut Chain<'_>,
    url: &Url,
    target: &Target<'_>,
    backend: &Backend<'_>,
    arrival: &Arrival<'_>,
    failure: &Failure,
) -> Flow {
    let id = target.id(url);
    let place = list(&arrival.visit.addresses);
    let step = match failure {
        Failure::Connection(error) if id.kind == "Ingress" && !url.has_usual_port() => {
            broken("no-matching-port", url.into(), format!("Nothing answers on port {}: Ingresses are served on 80 and 443, whatever their Service's port.", url.port))
                .with([error])
                .fix("Leave the port out of the URL.")
        }
        Failure::Connection(error) => {
            of_pod(chain, url, target, backend)?;
            let text = format!("This machine cannot connect to {place}.");
            let step = if arrival.is_by_name { broken("no-connection", url.into(), text) } else { unknown(url.into(), text) };
            let is_local = target.object.is_some_and(|object| object["spec"]["externalTrafficPolicy"] == "Local");
            let nodes = list(backend.endpoints.iter().map(|endpoint| endpoint.node));
            step.with([error])
                .with(is_local.then(|| format!("With externalTrafficPolicy: Local, only nodes with a pod answer: {nodes}.")))
                .fix("Check the address, and the firewalls, routers and network policies on the way.")
        }
        Failure::NotTls => broken("not-https", id, format!("{place} does not speak TLS.")).fix("Use http://, or the port for HTTPS. With ssl-passthrough, the pods have to speak TLS."),
        Failure::Tls(error) => broken("tls-handshake", id, format!("The TLS handshake with {place} fails.")).with([error]).fix("If the server there speaks plain HTTP, use http://, or remove ssl-passthrough."),
        Failure::NotHttp(error) => {
            expects_tls(chain.facts, url, target, backend, "")?;
            let text = format!("{place} takes the connection, but gives no HTTP/1 response.");
            with_cause_in_pod(chain, backend, broken("not-http", id, text).with([error]), None)?
        }
        Failure::TimedOut => {
            let text = format!("The connection to {place} is made, but the application does not answer GET {} in {} seconds.", url.uri.path(), RESPONSE_TIMEOUT.as_secs());
            let limit = target.option("proxy-read-timeout");
            let symptom = broken("no-response", id, text)
                .with(limit.map(|limit| format!("Visitors get 504 after the proxy-read-timeout of {limit} seconds.")))
                .fix("See in the application's log what it waits for.");
            with_cause_in_pod(chain, backend, symptom, None)?
        }
    };
    step.end()
}
