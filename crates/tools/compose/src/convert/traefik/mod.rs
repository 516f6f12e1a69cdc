//! Turns Traefik's labels into Ingresses, for `--host traefik`.
//!
//! It takes that flag because Traefik's own configuration may protect all of its routes, and is known only if Traefik
//! is or was a service of a project.
//!
//! *Invariant:* a service is published on a host with all of its routers there, or not at all. Otherwise an open router
//! would take the requests of a protected one.

mod entry_points;
mod headers;
mod labels;
mod middlewares;
mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use anyhow::{Context, Result, bail, ensure};
use erased::Sort;
use serde_json::json;

use self::labels::{Options, defined, get, items, key_of};
use self::middlewares::Effects;
use self::rule::Match;
use super::draft::Draft;
use crate::file::Service;
use crate::model::Site;
use crate::names::digest;

const PLAIN_ENTRY_POINTS: [&str; 2] = ["web", "http"];
const SECURE_ENTRY_POINTS: [&str; 4] = ["websecure", "web-secure", "web-secured", "https"];
const ANNOTATION_PREFIX: &str = "nginx.ingress.kubernetes.io/";

struct Route {
    place: Match,
    priority: i64,
    port: NonZeroU16,
    effects: Effects,
}

fn routers(service: &Service) -> BTreeMap<String, Options> {
    let mut switches = service.labels.iter().filter(|(key, _)| key.eq_ignore_ascii_case("traefik.enable"));
    let is_off = switches.any(|(_, value)| !value.eq_ignore_ascii_case("true"));
    if is_off { BTreeMap::new() } else { defined(service, "routers") }
}

fn has_tls(router: &Options) -> bool {
    router.iter().any(|(key, value)| key.starts_with("tls") && value != "false")
        || items(get(router, "entrypoints")).any(|name| SECURE_ENTRY_POINTS.contains(&name))
}

/// `exposed` is the port that Traefik takes unless a label names one. Returns the ports that the Ingress must reach.
pub fn add(draft: &mut Draft<'_>, exposed: Option<i64>) -> BTreeSet<i64> {
    let routers = routers(draft.service);
    let others = ["traefik.tcp.", "traefik.udp.", "traefik.frontend."];
    if draft.service.labels.keys().any(|key| others.iter().any(|prefix| key.starts_with(prefix))) {
        draft.note("labels", "routes for TCP, UDP and Traefik 1 are not published. Use ports or --host");
    }
    if routers.is_empty() && draft.service.label("traefik.enable") == "true" {
        draft.note("labels", "without a router's rule, Traefik's labels publish no site. Use --host");
    }
    if !routers.is_empty() && !draft.facts.settings.traefik_labels {
        draft.note(
            "labels",
            "Traefik cannot see these labels. To serve their routes by the Ingress, pass --host traefik",
        );
        return BTreeSet::new();
    }

    let mut hosts: BTreeMap<String, Vec<(Match, &Options)>> = BTreeMap::new();
    for (name, router) in &routers {
        let Some(places) = rule::parse(get(router, "rule")) else {
            draft.note(
                "labels",
                format!("its routes are not published: the rule of {name} is not made of hosts and paths"),
            );
            return BTreeSet::new();
        };
        places
            .into_iter()
            .for_each(|place| hosts.entry(place.host.clone()).or_default().push((place, router)));
    }

    let mut ports = BTreeSet::new();
    for (host, mut matched) in hosts {
        // With TLS, the Ingress redirects all plain requests. Any other entry point may have TLS by itself.
        let is_secure = matched.iter().any(|(_, router)| has_tls(router));
        matched.retain(|(_, router)| {
            let entry_points = get(router, "entrypoints");
            has_tls(router) == is_secure || !PLAIN_ENTRY_POINTS.contains(&entry_points)
        });

        match routes(draft, &host, matched, exposed).and_then(|routes| unless_deleted(draft, routes)) {
            Ok(routes) => {
                let is_secure = is_secure || routes.iter().any(|route| route.effects.redirects_to_https);
                ports.extend(routes.iter().map(|route| i64::from(route.port.get())));
                routes.iter().for_each(|route| add_ingress(draft, route, is_secure));
                draft.plan.sites.extend(is_secure.then(|| Site {
                    service: draft.name.into(),
                    port: None,
                    host,
                }));
            }
            Err(error) => draft.note("labels", format!("{host} is not published: {error:#}")),
        }
    }
    ports
}

/// Traefik takes the route with the highest priority, and an Ingress the longest path. So hidden routes are left out.
fn routes(
    draft: &Draft<'_>,
    host: &str,
    matched: Vec<(Match, &Options)>,
    exposed: Option<i64>,
) -> Result<Vec<Route>> {
    ensure!(draft.facts.sites.iter().all(|site| site.host != host), "another --host has that name");
    ensure!(
        draft.network_selector().is_some(),
        "its network is another project's. Put the labels on its owner"
    );

    let all = matched.into_iter().map(|(place, router)| route(draft, place, router, exposed));
    let mut all = all.collect::<Result<Vec<Route>>>()?;
    all.order_by_key(|route| std::cmp::Reverse(route.priority));

    let mut kept: Vec<Route> = Vec::new();
    for route in all {
        match kept.iter().find(|earlier| earlier.place.covers(&route.place)) {
            Some(earlier) => ensure!(
                earlier.priority > route.priority || earlier.effects == route.effects,
                "two routers for {} have the same priority",
                route.place.path
            ),
            None => kept.push(route),
        }
    }
    Ok(kept)
}

/// Fails if a user has deleted the Ingress of one of a host's `routes`.
fn unless_deleted(draft: &mut Draft<'_>, routes: Vec<Route>) -> Result<Vec<Route>> {
    let names = routes.iter().map(|route| ingress_name(&route.place));
    let deleted: Vec<String> = names.filter(|name| draft.facts.is_deleted(name)).collect();
    let Some(first) = deleted.first() else { return Ok(routes) };

    draft.plan.deleted_ingresses.extend(deleted.iter().cloned());
    bail!(
        "ingress/{first} is gone, and may have had a password or other additions. To publish the site with only what \
         its labels say, pass --host traefik again"
    )
}

fn route(draft: &Draft<'_>, place: Match, router: &Options, exposed: Option<i64>) -> Result<Route> {
    for key in router.keys().filter(|key| !key.starts_with("tls.domains")) {
        let known = ["rule", "entrypoints", "middlewares", "service", "priority", "tls", "tls.certresolver"];
        ensure!(known.contains(&key.as_str()), "the Ingress cannot honour its router's {key}");
    }
    let entry_points = get(router, "entrypoints");
    let is_usual = |name| PLAIN_ENTRY_POINTS.contains(&name) || SECURE_ENTRY_POINTS.contains(&name);
    ensure!(
        entry_points.is_empty() || items(entry_points).any(is_usual),
        "the entry point {entry_points} may be a private one"
    );

    let used: Vec<&str> = items(entry_points).filter(|name| is_usual(*name)).collect();
    let list = entry_points::middlewares(draft, &used, get(router, "middlewares"))?;
    let mut effects = middlewares::effects(draft.project, &list)?;
    let mut port = exposed.and_then(|port| NonZeroU16::new(port.try_into().ok()?));
    for (key, value) in backend(draft.service, get(router, "service"))? {
        match (key.trim_start_matches("loadbalancer."), value.as_str()) {
            ("server.port", _) => port = value.parse().ok(),
            ("server.scheme", "http") | ("passhostheader", "true") => {}
            ("server.scheme", "https") => effects.annotations.extend([("backend-protocol", "HTTPS".into())]),
            ("server.scheme", "h2c") => effects.annotations.extend([("backend-protocol", "GRPC".into())]),
            _ => bail!("the Ingress cannot honour {key}"),
        }
    }

    let stated = get(router, "priority").parse().ok().filter(|priority| *priority != 0);
    let priority = stated.unwrap_or(get(router, "rule").len() as i64);
    Ok(Route {
        place,
        priority,
        effects,
        port: port.context("it needs a number in loadbalancer.server.port")?,
    })
}

fn backend(service: &Service, reference: &str) -> Result<Options> {
    let mut backends = defined(service, "services");
    if !reference.is_empty() {
        return backends
            .remove(&key_of(reference))
            .with_context(|| format!("{reference} is not defined by its labels"));
    }
    ensure!(backends.len() < 2, "its router names none of its several services");
    Ok(backends.into_values().next().unwrap_or_default())
}

/// As in Traefik, a restriction on a path that is not exact covers all paths that begin with its text.
fn path_type(place: &Match) -> &'static str {
    if place.is_exact { "Exact" } else { "ImplementationSpecific" }
}

fn ingress_name(place: &Match) -> String {
    let Match { host, path, is_exact } = place;
    if path == "/" && !is_exact {
        return host.clone();
    }
    format!("{host}-{}", digest(&format!("{}{path}", path_type(place))))
}

fn add_ingress(draft: &mut Draft<'_>, route: &Route, is_secure: bool) {
    let Match { host, path, .. } = &route.place;
    let (name, kind) = (ingress_name(&route.place), path_type(&route.place));

    let mut annotations = route.effects.annotations.clone();
    if let Some(users) = &route.effects.users {
        let name = format!("{name}-users");
        let secret = draft.object("v1", "Secret", &name, json!({"stringData": {"auth": users}}));
        draft.plan.network.push(secret);
        annotations.extend([("auth-type", "basic".into()), ("auth-secret", name)]);
    }

    let mut ingress =
        super::ports::ingress(draft, &name, (host, path, kind), route.port.get().into(), is_secure);
    for (key, value) in annotations {
        ingress.set_annotation(&format!("{ANNOTATION_PREFIX}{key}"), value);
    }
    draft.plan.network.push(ingress);
}
