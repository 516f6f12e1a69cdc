//! A URL: sends the request as a browser would, and explains what came back from the objects.
//!
//! For each request, `objects` finds what should take it, `arrival` sends it, and `response` judges the answer.
//! `unpublished` first checks that nodes admit this machine, if the URL names a pod or a cluster IP.
//! `redirects` lead to the next request, and `assets` are those that the last page needs. How redirects are followed,
//! and which status is a failure, is decided in [`application::browser`].

mod arrival;
mod assets;
mod objects;
mod pod_request;
mod redirects;
mod response;
mod unpublished;

use application::browser::{Journey, Url};
use ingress::explain::Cause;

use self::arrival::Arrival;
use self::objects::Target;
use super::{refuse, traffic};
use crate::answer::{Object, Step, Verdict};
use crate::chain::{Chain, if_broken, noting, unknown};
use crate::facts::{Flow, Stop};
use crate::json::Json;
use crate::words::list;

impl From<&Url> for Object {
    fn from(url: &Url) -> Object {
        Object::new("URL", None, &url.uri.to_string())
    }
}

pub fn check(chain: &mut Chain<'_>, text: &str, namespace: &str) -> Flow {
    let Some(url) = Url::parse(text) else {
        return refuse(format!("{text:?} is not an HTTP or HTTPS URL"));
    };
    let flow = follow(chain, url, namespace);

    // Requests to one host repeat the steps about its name and certificate.
    let mut seen = std::collections::HashSet::new();
    chain.steps.retain(|step| seen.insert(step.text.clone()));
    flow
}

fn follow(chain: &mut Chain<'_>, mut url: Url, namespace: &str) -> Flow {
    let mut journey = Journey::default();
    loop {
        unpublished::check(chain, &url, namespace)?;
        let target = objects::locate(chain, &url, namespace)?;
        let Some(arrival) = arrival::send(chain, &url, &target, journey.cookie(&url))? else {
            return without_request(chain, &url, &target, namespace);
        };
        let tried = list(&arrival.visit.addresses);
        match arrival.outcome {
            Ok(_) => chain.ok((&url).into(), format!("A request from this machine to {tried} is answered")),
            Err(_) => {
                chain.skip((&url).into(), format!("A request from this machine to {tried} got no response"))
            }
        }

        let Some(page) = arrival.outcome.as_ref().ok().filter(|page| page.is_redirect()) else {
            explain(chain, &url, &target, &arrival, namespace)?;
            return arrival.wrong_name.map_or(Ok(()), |step| step.end());
        };

        // The objects say more about a wrong certificate, and about what is behind a login.
        let certificate = arrival::certificate(chain, &url, page);
        if certificate.is_err() || target.option("auth-signin").is_some() {
            objects::check(chain, &url, &target, namespace, true)?;
        }
        certificate?;
        if let Some(step) = arrival.wrong_name {
            return step.end();
        }

        match redirects::next(chain, &mut journey, &url, &target, page, namespace)? {
            Some(next) => url = next,
            None => return Ok(()),
        }
    }
}

/// Explains the last request of a journey.
fn explain<'a>(
    chain: &mut Chain<'a>,
    url: &Url,
    target: &Target<'a>,
    arrival: &Arrival<'_>,
    namespace: &str,
) -> Flow {
    let page = match arrival.outcome {
        Ok(page) => page,
        Err(failure) => {
            let backend = objects::check(chain, url, target, namespace, true)?;
            return response::none(chain, url, target, &backend, arrival, failure);
        }
    };

    let symptom = format!("GET {url} is answered with {}.", page.status);
    let certificate = arrival::certificate(chain, url, page);
    let has_reached_application = page.is_good() && !page.is_from_proxy();
    let first_of_objects = chain.steps.len();
    let backend = match objects::check(chain, url, target, namespace, certificate.is_err()) {
        Ok(backend) => backend,
        // What no rule takes may be a pod's host port, and what cannot be read evidently works.
        Err(Stop::End(_)) if has_reached_application && target.object.is_none() => Default::default(),
        Err(Stop::Unread(_)) => Default::default(),
        Err(stop) if page.is_good() => return Err(stop),
        Err(stop) => return noting(Err(stop), &symptom),
    };
    certificate?;
    if has_reached_application {
        let of_objects = chain.steps.split_off(first_of_objects);
        chain.steps.extend(of_objects.into_iter().filter(|step| step.verdict != Verdict::Unknown));
    }

    response::check(chain, url, target, &backend, page)?;
    assets::check(chain, url, target, &arrival.visit, page)?;

    // A success shows nothing of uploads, slow requests, or what is behind the proxy's login.
    let Some(route) = target.object else { return Ok(()) };
    match traffic::reported(chain.facts, route)? {
        // The application may have recovered, or be slow for other paths.
        Some((Cause::TooSlow, step)) => return Step { verdict: Verdict::Unknown, ..step }.end(),
        Some((cause, step)) if cause.is_limit() || !has_reached_application => return step.end(),
        Some((_, step)) => {
            chain.skip(route.id(), format!("Not seen with this request, but reported earlier: {}", step.text))
        }
        None => {}
    }
    if let Some(limit) = target.option("proxy-body-size").filter(|limit| *limit != "0") {
        chain.skip(
            route.id(),
            format!("No upload was tried: those above {limit} get 413, by the annotation proxy-body-size"),
        );
    }
    Ok(())
}

/// For URLs that work only within the cluster, and for callers who want no probes.
fn without_request<'a>(chain: &mut Chain<'a>, url: &Url, target: &Target<'a>, namespace: &str) -> Flow {
    let backend = objects::check(chain, url, target, namespace, true)?;
    if let Some(route) = target.object {
        if_broken(traffic::check(chain, route))?;
    }

    if response::of_pod(chain, url, target, &backend)? && target.is_internal {
        return Ok(());
    }
    let reason =
        if chain.facts.options.probe { "it has no address for this machine" } else { "probes are off" };
    unknown(url.into(), format!("The objects show no fault, but no request was sent to {url}: {reason}."))
        .end()
}
