//! Enforces the restrictions of an Ingress rule.

use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Either, Full};
use tokio::time::timeout;

use super::answers::{Problem, answer, exhausted, misdirected, redirect, reply};
use super::forward::Sending;
use super::{Proxy, Seen};
use crate::config::access::{Access, Refusal};
use crate::config::client_certificates::Rejection;
use crate::config::external_auth::ExternalAuth;
use crate::config::failures::{Cause, Failures, Visit};
use crate::config::gateway::rules::RequestView;
use crate::config::headers::{Host, parse_host};
use crate::config::options::Options;
use crate::config::paths;
use crate::config::routes::Rule;
use crate::config::steering::{Action, Course, steer};
use crate::confined::download::Body;
use crate::confined::pool::Outgoing;

/// The name under which an authentication service's failures are noted.
pub const AUTH_SOURCE: &str = "auth-url";
/// For an authentication service's answer, unless the Ingress has a read timeout.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// For the body of that answer, which is read only so that its connection can be used again.
const BODY_WITHIN: Duration = Duration::from_millis(100);

type Refused = Box<Response<Body>>;

/// Those that an authentication service sets.
#[derive(Default)]
pub struct Cookies {
    values: Vec<HeaderValue>,
    with_errors: bool,
}

impl Cookies {
    pub fn add_to(self, response: &mut Response<Body>) {
        if self.with_errors || response.status().as_u16() < 400 {
            response.headers_mut().extend(self.values.into_iter().map(|value| (header::SET_COOKIE, value)));
        }
    }
}

fn refuse(refusal: Refusal) -> Refused {
    Box::new(match refusal {
        Refusal::Closed => {
            answer(StatusCode::SERVICE_UNAVAILABLE, "the rule is not served; its events say why")
        }
        Refusal::Forbidden => answer(StatusCode::FORBIDDEN, "this address is not allowed"),
        Refusal::Unauthorized(challenge) => {
            let mut response = answer(StatusCode::UNAUTHORIZED, "a login is required");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
            response
        }
    })
}

/// Notes in an Ingress's `failures` whether an authentication service's `status` is a decision.
pub fn note_decision(failures: &Failures, status: StatusCode, visit: Visit<'_>) {
    if matches!(status.as_u16(), 200..=299 | 401 | 403) {
        failures.succeeded(AUTH_SOURCE);
    } else {
        failures.failed(Cause::Authentication, AUTH_SOURCE, None);
        failures.suspect(AUTH_SOURCE, visit);
    }
}

impl Proxy {
    /// The checks that come before all else. Returns the headers that describe the client's certificate.
    pub(super) fn check_connection(&self, seen: &Seen<'_>, rule: &Rule) -> Result<HeaderMap, Refused> {
        if matches!(rule.access.as_deref(), Some(Access::Closed)) {
            return Err(refuse(Refusal::Closed));
        }
        let Some(check) = &rule.clients else { return Ok(HeaderMap::new()) };
        let presented = seen
            .entry
            .presented
            .as_deref()
            .filter(|presented| presented.host.is_empty() || presented.host == seen.host_name());
        if presented.is_none() && seen.entry.encrypted {
            return Err(misdirected().into());
        }
        check.check(presented).map_err(|why| {
            Box::new(match (&why, &check.error_page) {
                (Rejection::Subject, _) => answer(StatusCode::FORBIDDEN, why.to_string()),
                (_, Some(page)) => redirect(StatusCode::FOUND, page),
                (_, None) => answer(StatusCode::BAD_REQUEST, why.to_string()),
            })
        })
    }

    /// Checks address and login, and puts what an authentication service says into the request.
    pub(super) async fn check_access(
        &self,
        request: &mut Request<Outgoing>,
        seen: &Seen<'_>,
        rule: &Rule,
    ) -> Result<Cookies, Refused> {
        let Some(access) = &rule.access else { return Ok(Cookies::default()) };
        if let Some(auth) = access.external() {
            auth.remove_forged(request.headers_mut());
        }
        let authorization = request.headers().get(header::AUTHORIZATION);
        let pending = access.check(seen.entry.address, authorization).await.map_err(refuse)?;
        let asked = match &pending {
            Some((auth, _)) => {
                let question = auth.question(&seen.variables(request));
                Some(self.consult(auth, question, seen, rule).await)
            }
            None => None,
        };
        if access.has_login() {
            request.headers_mut().remove(header::AUTHORIZATION);
        }
        if let Some(auth) = access.external() {
            auth.remove_replaced(request.headers_mut());
        }
        if seen.allowance.is_exhausted() {
            return Err(exhausted().into());
        }
        let Some(((auth, challenge), asked)) = pending.zip(asked) else { return Ok(Cookies::default()) };
        let (status, said) = asked;
        note_decision(&rule.meter.failures, status, seen.visit(request.headers()));
        let all = |name| said.get_all(name).into_iter().cloned();
        let cookies =
            Cookies { values: all(&header::SET_COOKIE).collect(), with_errors: auth.always_set_cookie };
        let mut refusal = match (status, auth.signin_location(&seen.variables(request))) {
            _ if status.is_success() => {
                auth.vouch(&said, request.headers_mut());
                return Ok(cookies);
            }
            (StatusCode::UNAUTHORIZED, Some(location)) => redirect(StatusCode::FOUND, &location),
            (StatusCode::UNAUTHORIZED, None) => {
                let mut response = answer(status, "a login is required");
                let challenges = all(&header::WWW_AUTHENTICATE).chain(challenge);
                response.headers_mut().extend(challenges.map(|value| (header::WWW_AUTHENTICATE, value)));
                response
            }
            (StatusCode::FORBIDDEN, _) => match challenge {
                Some(challenge) => *refuse(Refusal::Unauthorized(challenge)),
                None => answer(status, "the request is not allowed"),
            },
            _ => answer(StatusCode::INTERNAL_SERVER_ERROR, "the authentication service gives no decision"),
        };
        cookies.add_to(&mut refusal);
        Err(refusal.into())
    }

    /// Returns the status and the headers of the authentication service's answer. Without an answer, the status is 502.
    pub(super) async fn consult(
        &self,
        auth: &ExternalAuth,
        question: Option<Request<()>>,
        seen: &Seen<'_>,
        rule: &Rule,
    ) -> (StatusCode, HeaderMap) {
        let within = rule.options.as_ref().and_then(|options| options.read_within).unwrap_or(ANSWER_WITHIN);
        let asking = Box::pin(timeout(within, self.ask(auth, question, seen, rule)));
        asking.await.unwrap_or(Err(Problem::TimedOut)).unwrap_or_else(|problem| {
            tracing::debug!(?problem, "no answer from an authentication service");
            (StatusCode::BAD_GATEWAY, HeaderMap::new())
        })
    }

    async fn ask(
        &self,
        auth: &ExternalAuth,
        question: Option<Request<()>>,
        seen: &Seen<'_>,
        guarded: &Rule,
    ) -> Result<(StatusCode, HeaderMap), Problem> {
        let question = question.ok_or(Problem::NoResponse(Cause::Authentication))?;
        let request = || question.clone().map(|()| Either::Left(Full::default()));
        let response = match &auth.service {
            None => self.ask_own_rule(request(), seen.host, seen, guarded).await?,
            Some((backend, host)) => {
                let sending = Sending::to(backend, &HeaderMap::new());
                let is_usual_port =
                    backend.external.as_ref().is_some_and(|external| matches!(external.port, 80 | 443));
                match self.send(Box::new(request()), None, sending).await {
                    // By way of the network, the request would come from the node's address.
                    Err(Problem::Forbidden { is_node: true }) if is_usual_port => {
                        self.ask_own_rule(request(), parse_host(host.clone()).as_ref(), seen, guarded).await?
                    }
                    outcome => outcome?,
                }
            }
        };
        let (head, mut body) = response.into_parts();
        let _ = timeout(BODY_WITHIN, async { while let Some(Ok(_)) = body.frame().await {} }).await;
        Ok((head.status, head.headers))
    }

    /// Asks a service behind an Ingress of this proxy, as the client would.
    async fn ask_own_rule(
        &self,
        mut request: Request<Outgoing>,
        host: Option<&Host>,
        seen: &Seen<'_>,
        guarded: &Rule,
    ) -> Result<Response<Body>, Problem> {
        let seen = Seen { host, ..*seen };
        let path = paths::normalized(request.uri().path()).into_owned();
        // A broader Ingress must not answer in the place of a route: its 200 would let everybody in.
        let is_for_route = self.tables.rules.load().shared.forwards(
            &RequestView {
                secure: seen.entry.secure,
                port: seen.entry.port,
                host: seen.host_name(),
                path: &path,
                query: request.uri().query().unwrap_or_default(),
                method: request.method(),
                headers: request.headers(),
            },
            self.tables.routes.load().names(seen.host_name()),
        );
        if is_for_route {
            return Err(Problem::NoEndpoints);
        }
        let rule = self.tables.routes.load().find(seen.host_name(), &path).cloned();
        // Nor may another namespace's rule for all hosts, while the Ingress for this one is missing.
        let is_named = self.tables.routes.load().names(seen.host_name());
        let rule = rule
            .filter(|rule| is_named || rule.namespace == guarded.namespace)
            // Nor one that shares the host, with a longer path.
            .filter(|rule| {
                !self.tables.routes.load().is_taken_by(rule, seen.host_name(), &path, &guarded.namespace)
            })
            .filter(|_| !paths::escapes(&path) && path == request.uri().path())
            .ok_or(Problem::NoEndpoints)?;
        if let Err(refusal) = self.check_connection(&seen, &rule) {
            return Ok(*refusal);
        }
        if let Some(access) = &rule.access {
            match access.check(seen.entry.address, request.headers().get(header::AUTHORIZATION)).await {
                Ok(None) => {}
                Ok(Some(_)) => return Err(Problem::Loop),
                Err(refusal) => return Ok(*refuse(refusal)),
            }
        }

        // Without its snippet, the rule might lead to a page that answers 200 to everybody.
        let course = {
            let routes = self.tables.routes.load();
            let (reached, course) = steer(&routes, None, Some(&rule), &seen.variables(&request));
            if !reached.is_some_and(|reached| Arc::ptr_eq(reached, &rule)) {
                return Err(Problem::NoEndpoints);
            }
            course.map_or_else(|| Course::straight(request.uri()), |course| *course)
        };
        *request.uri_mut() = course.uri;
        let target = match course.action {
            Action::Reply(answer) => return Ok(reply(answer)),
            Action::ForwardTo(target) => Some(target),
            Action::Forward => None,
        };

        let none = Options::default();
        let seen = Seen { arrival: Some(&course.arrival), ..seen };
        Ok(self.pass_on(request, None, &seen, &rule, rule.options.as_deref().unwrap_or(&none), target).await)
    }
}
