//! Decides whether a redirect leads to one of the cluster's own sites, and explains the redirects that lead nowhere.

use application::browser::{DeadEnd, Journey, Url};

use super::objects::{self, Target};
use crate::browser::Page;
use crate::chain::{Chain, broken};
use crate::facts::{Flow, Optional, Stop};
use crate::json::{Json, Read};
use crate::kinds::POD;

const REDIRECTING: [&str; 7] = [
    "permanent-redirect",
    "temporal-redirect",
    "app-root",
    "from-to-www-redirect",
    "auth-signin",
    "rewrite-target",
    "force-ssl-redirect",
];

/// The URL that `page` redirects to; `None` if that is outside the cluster.
pub fn next(
    chain: &mut Chain<'_>,
    journey: &mut Journey,
    url: &Url,
    target: &Target<'_>,
    page: &Page,
    namespace: &str,
) -> Flow<Option<Url>> {
    let next = match journey.follow(url, &page.headers) {
        Ok(next) => next,
        Err(DeadEnd::Endless(circle)) => return endless(journey, url, &circle, target),
        Err(DeadEnd::NotHttp) => {
            chain.skip(url.into(), format!("Not followed: {url} redirects to something that is no HTTP URL"));
            return Ok(None);
        }
    };

    let next_target = match objects::locate(chain, &next, namespace) {
        // It names a Service that does not exist.
        Err(Stop::End(_)) => Target { is_internal: true, ..Target::default() },
        other => other?,
    };
    let is_served = next.host == url.host
        || next.ip().is_some_and(|ip| target.entrances.contains(&ip))
        || objects::has_host(chain.facts, &next.host, namespace)?;
    let fault = if next_target.is_internal || !is_served && is_local(chain, &next, target)? {
        Some("an address that means nothing to a visitor's browser".to_owned())
    } else if next.host == url.host
        && next.port != url.port
        && !next.has_usual_port()
        && next_target.object.is_none_or(|object| object.kind() == "Ingress")
    {
        Some(format!("but the site is not served on port {}", next.port))
    } else if next.host == url.host && next.port == url.port && next_target.object.is_none() {
        target.prefix().map(|prefix| {
            format!("which no rule takes: the application does not know that it is served under {prefix}")
        })
    } else {
        None
    };
    if let Some(fault) = fault {
        return broken("wrong-redirect", target.id(url), format!("{url} redirects to {next}, {fault}."))
                .with(annotations(target))
                .fix("Set the application's base URL to the one that visitors use, or have it redirect by relative paths.")
                .end();
    }

    chain.ok(url.into(), format!("{url} redirects to {next} ({})", page.status.as_u16()));
    if !is_served {
        chain.skip(url.into(), format!("Not followed: no rule of this cluster names {}", next.host));
    }
    Ok(is_served.then_some(next))
}

/// Explains a loop. `circle` has its URLs, of which the last is the target of `url`.
fn endless<T>(journey: &Journey, url: &Url, circle: &[Url], target: &Target<'_>) -> Flow<T> {
    let is_own_target = circle.last() == Some(url);
    let circle = &circle[..circle.len().min(4)];
    let has_plain = circle.iter().any(|url| !url.is_secure);
    let has_secure = circle.iter().any(|url| url.is_secure);
    let is_by_rule = ["permanent-redirect", "temporal-redirect", "auth-signin"]
        .iter()
        .any(|name| target.option(name).is_some())
        || target.option("app-root") == Some("/")
        || target.rule.is_some_and(|rule| {
            rule.list("filters").iter().any(|filter| filter["type"] == "RequestRedirect")
        });

    let fix = if is_by_rule {
        "The rule's redirect leads to a URL that the rule takes too. Give that URL a rule or listener without the redirect."
    } else if has_plain && has_secure {
        "One side redirects to HTTPS and the other back to HTTP. Set the application's base URL to https://."
    } else if has_plain && journey.has_secure_cookie() {
        "The application's cookie is marked Secure, so it is not sent back over HTTP. Serve the site by HTTPS."
    } else if target.option("rewrite-target").is_some() {
        "Because of rewrite-target, the application never sees the path that it redirects to. Remove it, or keep the path with a capture group."
    } else if has_secure && is_own_target {
        "TLS ends at a proxy, and what is behind it sees HTTP and redirects to HTTPS. Turn the application's redirect off, or have it trust X-Forwarded-Proto. Name a proxy in front of the cluster in the IngressClass's trusted-proxies."
    } else {
        "Correct the application's base URL or its redirect."
    };
    let circle: Vec<String> = circle.iter().map(ToString::to_string).collect();
    broken("redirect-loop", target.id(url), format!("The redirects never end: {}", circle.join(" -> ")))
        .with(annotations(target))
        .fix(fix)
        .end()
}

fn annotations(target: &Target<'_>) -> Vec<String> {
    REDIRECTING
        .iter()
        .filter_map(|name| Some(format!("The Ingress has the annotation {name}: {}", target.option(name)?)))
        .collect()
}

/// Whether the host is one by which an application knows itself: `localhost`, a short name, or a pod's address.
fn is_local(chain: &Chain<'_>, url: &Url, from: &Target<'_>) -> Flow<bool> {
    let namespace = from.object.map_or("default", |object| object.namespace());
    if url.ip().is_none() {
        return Ok(url.host.split_once('.').is_none_or(|(_, parent)| parent == namespace));
    }
    let pods = chain.facts.list(POD, namespace).optional()?.unwrap_or_default();
    let is_pod = pods.iter().any(|pod| pod.text("status.podIP") == url.host && !pod.flag("spec.hostNetwork"));
    Ok(url.is_loopback() || is_pod)
}
