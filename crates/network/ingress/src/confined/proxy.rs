//! Proxies one request: finds its rule, forwards it to an endpoint, and returns the response.

mod answers;
mod buffered;
mod by_ingress;
mod by_route;
mod checks;
mod forward;
mod recheck;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use http::{HeaderMap, Request, Response, StatusCode};
use hyper::body::Incoming;
use tokio::sync::Notify;

use self::answers::{Problem, answer, misdirected, no_content, not_found, redirect, reply};
use self::forward::{Sending, note_outcome, outgoing};
use crate::config::allowance::Allowance;
use crate::config::cors::is_preflight;
use crate::config::entry::Entry;
use crate::config::failures::Visit;
use crate::config::gateway::rules::{RequestView, RuleTable};
use crate::config::headers::{self, Host};
use crate::config::meters::{self, Meter, UNMATCHED};
use crate::config::paths;
use crate::config::rates::Limiter;
use crate::config::routes::Routes;
use crate::config::settings::{Settings, within};
use crate::config::steering::{Action, Course, steer};
use crate::config::template::{Arrival, Variables};
use crate::confined::access_log::Line;
use crate::confined::download::Body;
use crate::confined::handshake::is_misdirected;
use crate::confined::health::SilentEndpoints;
use crate::confined::pool::Pool;
use crate::watch::challenges::Challenges;

/// Served at any host, to the clients that the settings name.
const METRICS_PATH: &str = "/.well-known/isopod/metrics";

/// The routing tables, replaced without closing connections.
#[derive(Default)]
pub struct Tables {
    pub routes: ArcSwap<Routes>,
    /// The rules of the Gateway API.
    pub rules: ArcSwap<RuleTable>,
    pub settings: ArcSwap<Settings>,
    pub challenges: Challenges,
    pub silent: SilentEndpoints,
    pub limiter: Limiter,
    /// Notified when `rules` is replaced.
    pub changed: Notify,
}

pub struct Proxy {
    pub tables: Arc<Tables>,
    pub pool: Arc<Pool>,
}

/// Whom a request is from, and for.
#[derive(Clone, Copy)]
struct Seen<'a> {
    entry: &'a Entry,
    host: Option<&'a Host>,
    arrival: Option<&'a Arrival>,
    allowance: &'a Allowance,
}

impl<'a> Seen<'a> {
    fn host_name(&self) -> &'a str {
        self.host.map_or("", |host| &host.name)
    }

    fn visit(&self, request: &HeaderMap) -> Visit<'a> {
        Visit {
            host: self.host_name(),
            scheme: self.entry.scheme(),
            is_grpc: headers::is_grpc(request),
            is_recheck: false,
        }
    }

    fn variables<'b, B>(&self, request: &'b Request<B>) -> Variables<'b>
    where
        'a: 'b,
    {
        let Seen { entry, host, arrival, allowance } = *self;
        Variables {
            entry,
            host,
            method: request.method(),
            uri: request.uri(),
            headers: request.headers(),
            arrival,
            allowance,
        }
    }
}

/// Where a request is counted and logged.
struct Record {
    meter: Option<Arc<Meter>>,
    line: Option<Box<Line>>,
}

impl Record {
    fn taken_by(&mut self, meter: &Arc<Meter>, is_logged: bool) {
        self.meter = Some(meter.clone());
        if let Some(line) = &mut self.line {
            (line.route, line.is_wanted) = (Some(meter.clone()), is_logged);
        }
    }
}

impl Proxy {
    pub async fn handle(
        self: Arc<Proxy>,
        request: Box<Request<Incoming>>,
        entry: Arc<Entry>,
    ) -> Response<Body> {
        let (began, settings) = (Instant::now(), self.tables.settings.load());
        let entry = entry.forwarded(request.headers(), &settings.trusted_proxies).map_or(entry, Arc::new);
        if within(&settings.metrics_clients, entry.address) && request.uri().path() == METRICS_PATH {
            return answer(StatusCode::OK, meters::render().trim_end());
        }
        let line = settings.access_log.then(|| Box::new(Line::new(&request, entry.address)));
        drop(settings);
        let mut record = Record { meter: None, line };
        let mut response = self.route(request, &entry, &mut record).await;
        record.meter.as_ref().unwrap_or(&UNMATCHED).count(response.status(), began.elapsed());
        if let Some(mut line) = record.line {
            (line.status, line.endpoint) = (response.status().as_u16(), response.body().endpoint);
            response.body_mut().watch().line = Some(line);
        }
        response
    }

    async fn route(
        &self,
        request: Box<Request<Incoming>>,
        entry: &Entry,
        record: &mut Record,
    ) -> Response<Body> {
        let host = match headers::check(&request) {
            Ok(host) => host,
            Err((status, text)) => return answer(status, text),
        };
        let allowance = Allowance::default();
        let seen = Seen { entry, host: host.as_ref(), arrival: None, allowance: &allowance };
        let (name, written) = (seen.host_name(), request.uri().path());
        let path = &*paths::normalized(written);
        if paths::escapes(path) {
            return answer(StatusCode::BAD_REQUEST, "the path has elements . or .., or a NUL");
        }
        if let Some(text) = self.tables.challenges.answer(path) {
            return Response::new(Body::of(text));
        }
        if is_misdirected(&self.tables, entry, name) {
            return misdirected();
        }
        let routes = self.tables.routes.load();
        let table = self.tables.rules.load();
        // A Gateway's dedicated address serves only its own routes.
        let own = table.at(entry.original_destination);
        let (rules, port) = own.unwrap_or((&table.shared, entry.port));
        let view = RequestView {
            secure: entry.secure,
            port,
            host: name,
            path,
            query: request.uri().query().unwrap_or_default(),
            method: request.method(),
            headers: request.headers(),
        };
        let is_for_console = routes.is_consoles(name);
        // An Ingress for this specific host takes precedence over catch-all routes.
        if !is_for_console && let Some(rule) = rules.find(&view, own.is_none() && routes.names(view.host)) {
            record.taken_by(&rule.action.meter, true);
            if let Some(cors) =
                rule.action.filters.cors.as_ref().filter(|_| is_preflight(view.method, view.headers))
            {
                return no_content(cors.answer_preflight(view.headers));
            }
            let target = rule.action.target();
            let of_target = target.and_then(|target| target.filters.redirect.as_ref());
            if let Some(to) = rule.action.filters.redirect.as_ref().or(of_target) {
                return redirect(
                    to.status,
                    &to.location(&RequestView { path: written, ..view }, &rule.conditions),
                );
            }
            drop(routes);
            // Box the rare path; otherwise every request's future would be as large as the largest.
            return Box::pin(self.follow(*request, seen, rule, target)).await;
        }
        if own.is_some() {
            return not_found();
        }
        let (site, rule) = routes.find_with_site(name, path);
        let (of, scheme) = (seen.variables(&request), entry.scheme());
        if let Some(host) = &site.alias_of {
            let port = of.host_as_written().rfind(':').map_or("", |at| &of.host_as_written()[at..]);
            return redirect(
                StatusCode::PERMANENT_REDIRECT,
                &format!("{scheme}://{host}{port}{}", of.target()),
            );
        }
        if let Some(root) = site.app_root.as_ref().filter(|_| path == "/" && seen.host.is_some()) {
            return redirect(StatusCode::FOUND, &format!("{scheme}://{}{root}", of.host_as_written()));
        }

        let (rule, course) = steer(&routes, site.snippet.as_ref(), rule, &of);
        let Some(rule) = rule.cloned() else { return without_rule(course) };
        // The restrictions that count are those of the new path.
        let new_path =
            course.as_ref().map(|course| (course.uri.path(), paths::normalized(course.uri.path())));
        let (written, path) =
            new_path.as_ref().map_or((written, path), |(written, path)| (*written, &**path));

        record.taken_by(&rule.meter, rule.options.as_ref().is_none_or(|options| !options.unlogged));
        if !entry.secure && rule.needs_https(site) {
            let port = if entry.https_port == 443 { String::new() } else { format!(":{}", entry.https_port) };
            return redirect(StatusCode::PERMANENT_REDIRECT, &format!("https://{name}{port}{}", of.target()));
        }
        // A trusted proxy has reported HTTPS, and would go round in circles if it were redirected.
        if is_for_console && !entry.encrypted {
            return answer(
                StatusCode::FORBIDDEN,
                "a proxy in front of the console must use HTTPS to the cluster too",
            );
        }
        // A backend that reads the path otherwise would serve what another rule restricts.
        if path != written
            && paths::other_readings(written).iter().any(|reading| {
                routes.find(name, reading).is_some_and(|other| other.restricts_more_than(&rule))
            })
        {
            return answer(StatusCode::BAD_REQUEST, "the path is ambiguous");
        }
        drop((routes, table));

        let Some(backend) = rule.backend.as_ref().filter(|_| rule.is_plain() && course.is_none()) else {
            return Box::pin(self.serve_rule(*request, seen, &rule, course)).await;
        };
        let (request, tunnel) = outgoing(*request, seen.host, entry);
        let request = Box::new(request);
        let sending = Sending::to(backend, request.headers());
        let visit = seen.visit(request.headers());
        let outcome = self.send(request, tunnel, sending).await;
        note_outcome(&rule.meter.failures, backend, visit, &outcome);
        outcome.unwrap_or_else(Problem::response)
    }
}

/// The reply of the host's `server-snippet`, or else 404.
fn without_rule(course: Option<Box<Course>>) -> Response<Body> {
    let Some(Course { action: Action::Reply(answer), headers, .. }) = course.map(|course| *course) else {
        return not_found();
    };
    let mut response = reply(answer);
    headers.apply(&mut response, true);
    response
}

/// The client's address, with IPv4-mapped addresses converted to IPv4.
pub fn client_ip(peer: SocketAddr) -> IpAddr {
    peer.ip().to_canonical()
}
