//! Requests the front page of a backend whose latest request has failed. Without this, a broken site would count as
//! repaired as soon as its visitors give up.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderValue};
use http::{Request, Uri};
use http_body_util::{Either, Full};
use tokio::time::timeout;

use super::answers::Problem;
use super::checks::{AUTH_SOURCE, note_decision};
use super::forward::{Sending, note_outcome};
use super::{Proxy, Seen};
use crate::config::allowance::Allowance;
use crate::config::backend::Backend;
use crate::config::entry::Entry;
use crate::config::failures::{Cause, Suspect, Visit};
use crate::config::headers::{FORWARDED_PROTO, parse_host};
use crate::config::meters::Meter;
use crate::config::options::Options;
use crate::confined::pool::Outgoing;

/// How long a backend may take to answer, unless its rule has a timeout.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// The front page of one backend of an Ingress or route, by its present rules.
struct FrontPage {
    backend: Arc<Backend>,
    path: String,
    options: Option<Arc<Options>>,
    timeout: Option<Duration>,
}

impl Proxy {
    /// Requests the front page of `suspect`, a backend of the object that `meter` counts, and notes the outcome.
    pub async fn recheck(self: Arc<Proxy>, meter: Arc<Meter>, suspect: Suspect) {
        if suspect.backend == AUTH_SOURCE {
            return self.recheck_authentication(&meter, suspect.visit()).await;
        }

        let mut pages = self.pages_of_ingress(&meter, &suspect.backend);
        pages.extend(self.pages_of_route(&meter, &suspect.backend));
        let Some(page) = pages.into_iter().min_by_key(|page| page.path.len()) else { return };

        let request = request_for(&page.path, suspect.visit());
        let mut sending = Sending::to(&page.backend, request.headers());
        if let Some(options) = &page.options {
            sending = sending.with_options(options);
        }
        let answer = timeout(page.timeout.unwrap_or(ANSWER_WITHIN), self.send(request, None, sending)).await;
        let outcome = answer.unwrap_or(Err(Problem::NoResponse(Cause::Silent)));

        let cause = note_outcome(&meter.failures, &page.backend, suspect.visit(), &outcome);
        tracing::debug!(backend = suspect.backend, ?cause, "requested the front page of a failed backend");
        if let Some(cause) = cause {
            meter.failures.confirm(cause, &suspect.backend);
        }
    }

    /// Asks an Ingress's authentication service about a request for the front page that has no login.
    async fn recheck_authentication(&self, meter: &Meter, visit: Visit<'_>) {
        let routes = self.tables.routes.load_full();
        let mut rules = routes.rules().filter(|rule| rule.meter.id == meter.id);
        let Some((rule, auth)) = rules.find_map(|rule| Some((rule, rule.access.as_ref()?.external()?)))
        else {
            return;
        };

        let request = request_for(rule.path.front_page(), visit);
        let host = request.headers().get(header::HOST).cloned().and_then(parse_host);
        let is_secure = visit.scheme == "https";
        let entry =
            Entry::new(Ipv4Addr::LOCALHOST.into(), is_secure, if is_secure { 443 } else { 80 }, None, 443);
        let allowance = Allowance::default();
        let seen = Seen { entry: &entry, host: host.as_ref(), arrival: None, allowance: &allowance };

        let question = auth.question(&seen.variables(&request));
        let (status, _) = self.consult(auth, question, &seen, rule).await;
        note_decision(&meter.failures, status, visit);
        meter.failures.confirm(Cause::Authentication, AUTH_SOURCE);
    }

    fn pages_of_ingress(&self, meter: &Meter, name: &str) -> Vec<FrontPage> {
        let mut pages = Vec::new();
        for rule in self.tables.routes.load().rules().filter(|rule| rule.meter.id == meter.id) {
            let mut backends = rule.backend.iter().chain(rule.canary.iter().map(|canary| &canary.backend));
            let Some(backend) = backends.find(|backend| backend.name == name) else { continue };

            let is_rewritten = rule.options.as_ref().is_some_and(|options| options.rewrite.is_some());
            pages.push(FrontPage {
                backend: backend.clone(),
                path: if is_rewritten { "/" } else { rule.path.front_page() }.to_owned(),
                options: rule.options.clone(),
                timeout: rule.options.as_ref().and_then(|options| options.read_within),
            });
        }
        pages
    }

    fn pages_of_route(&self, meter: &Meter, name: &str) -> Vec<FrontPage> {
        let mut pages = Vec::new();
        for rule in self.tables.rules.load().rules().filter(|rule| rule.action.meter.id == meter.id) {
            let action = &rule.action;
            let mut backends = action.targets.iter().filter_map(|target| target.backend.as_ref());
            let Some(backend) = backends.find(|backend| backend.name == name) else { continue };

            let is_rewritten = action.filters.rewrite.path.is_some();
            pages.push(FrontPage {
                backend: backend.clone(),
                path: if is_rewritten { "/" } else { rule.conditions.path.front_page() }.to_owned(),
                options: None,
                timeout: action.backend_timeout.or(action.timeout),
            });
        }
        pages
    }
}

fn request_for(path: &str, visit: Visit<'_>) -> Box<Request<Outgoing>> {
    let mut request = Box::new(Request::new(Either::Left(Full::default())));
    *request.uri_mut() = path.parse().unwrap_or(Uri::from_static("/"));

    let host = HeaderValue::from_bytes(visit.host.as_bytes()).ok().filter(|host| !host.is_empty());
    let headers = request.headers_mut();
    headers.insert(header::HOST, host.unwrap_or(HeaderValue::from_static("localhost")));
    headers.insert(header::USER_AGENT, HeaderValue::from_static("isopod-ingress"));
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static(visit.scheme));
    if visit.is_grpc {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    }
    request
}
