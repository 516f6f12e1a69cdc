//! Applies an Ingress rule to a request.

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body::Body as _;
use http_body_util::Either;
use hyper::body::Incoming;

use super::answers::{Problem, answer, exhausted, no_content, redirect, reply};
use super::forward::{Sending, Tunnel, note_outcome, outgoing};
use super::{Proxy, Seen};
use crate::config::affinity::Affinity;
use crate::config::allowance::Exhausted;
use crate::config::backend::{Backend, Choice, key_of};
use crate::config::failures::Cause;
use crate::config::headers::{is_always_sent, remove_all_spellings};
use crate::config::options::Options;
use crate::config::paths;
use crate::config::routes::{Path, Rule};
use crate::config::steering::{Action, Course};
use crate::config::template::{Groups, Template, Variables};
use crate::confined::download::Body;
use crate::confined::pool::Outgoing;
use crate::confined::upload::Progress;

impl Proxy {
    /// Serves a rule that has annotations, or a request that snippets have given a `course`.
    pub(super) async fn serve_rule(
        &self,
        mut request: Request<Incoming>,
        seen: Seen<'_>,
        rule: &Rule,
        course: Option<Box<Course>>,
    ) -> Response<Body> {
        let none = Options::default();
        let options = rule.options.as_deref().unwrap_or(&none);
        let Course { arrival, uri, action, headers } =
            course.map_or_else(|| Course::straight(request.uri()), |course| *course);
        *request.uri_mut() = uri;
        // An authentication service judges the path that has led to the rule, and not the one before a rewrite.
        let (as_routed, seen) = (seen, Seen { arrival: Some(&arrival), ..seen });

        let groups =
            (!options.response_headers.is_empty()).then(|| rule.groups(request.uri().path())).flatten();
        let Ok(mut response_headers) =
            options.response_headers.render(&seen.variables(&request), groups.as_ref())
        else {
            return exhausted();
        };
        response_headers.nest(headers);

        let mut is_reply = false;
        let origin = options.cors.as_ref().and_then(|_| request.headers().get(header::ORIGIN).cloned());
        let mut slot = None;
        let mut response = 'response: {
            let vouched = match self.check_connection(&seen, rule) {
                Ok(headers) => headers,
                Err(refusal) => break 'response *refusal,
            };
            if options.body_max.is_some_and(|most| request.body().size_hint().lower() > most) {
                break 'response too_large(rule);
            }
            // Browsers send no credentials with a preflight.
            if request.method() == Method::OPTIONS
                && options.cors.as_ref().is_some_and(|cors| cors.admits(origin.as_ref()))
            {
                break 'response no_content(HeaderMap::new());
            }
            // As in nginx, `return` comes before limits, source ranges and logins. It shows nothing of the backend.
            let target = match action {
                Action::Reply(answer) => {
                    is_reply = true;
                    break 'response reply(answer);
                }
                Action::ForwardTo(target) => Some(target),
                Action::Forward => None,
            };
            if let Some(limits) = &options.limits {
                slot = self.tables.limiter.admit(limits, seen.entry.address);
                if slot.is_none() {
                    break 'response answer(
                        StatusCode::SERVICE_UNAVAILABLE,
                        "too many requests from this address",
                    );
                }
            }
            let (mut request, mut tunnel) = outgoing(request, seen.host, seen.entry);
            request.headers_mut().extend(vouched);
            if let Some(tunnel) = &mut tunnel {
                tunnel.slot = slot.clone();
            }
            let cookies = match self.check_access(&mut request, &as_routed, rule).await {
                Ok(cookies) => cookies,
                Err(refusal) => break 'response *refusal,
            };
            let mut response = self.pass_on(request, tunnel, &seen, rule, options, target).await;
            cookies.add_to(&mut response);
            response
        };
        if let Some(cors) = &options.cors {
            cors.answer(origin.as_ref(), response.headers_mut());
        }
        response_headers.apply(&mut response, is_reply);
        if options.read_within.is_some() || options.pace.is_some() || slot.is_some() {
            let watch = response.body_mut().watch();
            (watch.silence, watch.pace, watch.slot) = (options.read_within, options.pace, slot);
        }
        response
    }

    /// Sends a request that has passed the rule's restrictions on to its backend.
    ///
    /// A snippet's `final_target` takes the place of the annotations that redirect or rewrite.
    pub(super) async fn pass_on(
        &self,
        mut request: Request<Outgoing>,
        tunnel: Option<Tunnel>,
        seen: &Seen<'_>,
        rule: &Rule,
        options: &Options,
        final_target: Option<Uri>,
    ) -> Response<Body> {
        let of = seen.variables(&request);
        if let Some((status, to)) = options.redirect.as_ref().filter(|_| final_target.is_none()) {
            let url = to.render_with(&of, rule.groups(of.uri.path()).as_ref());
            return url.map_or_else(|Exhausted| exhausted(), |url| redirect(*status, &url));
        }
        let Ok(Rendered { target, hash_key, location, headers }) =
            Rendered::new(rule, options, final_target, &of)
        else {
            return exhausted();
        };
        if let Some(url) =
            target.as_ref().filter(|to| to.starts_with("http://") || to.starts_with("https://"))
        {
            return redirect(StatusCode::FOUND, url);
        }
        let Some((backend, affinity)) = choose(rule, options, request.headers()) else {
            return answer(StatusCode::SERVICE_UNAVAILABLE, "the rule's backend does not exist");
        };
        let session = affinity.and_then(|affinity| affinity.session(request.headers(), backend));
        let hashed = || hash_key.as_ref().map(|key| Choice::Key(key_of(key)));
        let choice =
            session.or_else(|| affinity.map(Affinity::new_session)).or_else(hashed).unwrap_or_default();
        for (name, value) in headers {
            if value.is_empty() && is_always_sent(name) {
                continue;
            }
            let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) else {
                return answer(StatusCode::BAD_REQUEST, "a header cannot be set");
            };
            remove_all_spellings(request.headers_mut(), std::slice::from_ref(name));
            if !value.is_empty() {
                request.headers_mut().insert(name, value);
            }
        }
        if let Some(target) = target {
            match paths::rewritten_uri(target) {
                Some(uri) => *request.uri_mut() = uri,
                None => return answer(StatusCode::BAD_REQUEST, "the rewritten path is invalid"),
            }
        }
        let has_timeout = options.send_within.is_some() || options.read_within.is_some();
        let progress = match request.body_mut() {
            Either::Left(_) => has_timeout.then(Progress::sent),
            Either::Right(upload) => Some(upload.watch(options.body_max)),
        };
        let sending = Sending { choice, ..Sending::to(backend, request.headers()).with_options(options) };
        let visit = seen.visit(request.headers());
        let overdue = async {
            match progress.as_ref().filter(|_| has_timeout) {
                Some(progress) => progress.overdue(options.send_within, options.read_within).await,
                None => std::future::pending().await,
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = self.send(Box::new(request), tunnel, sending) => outcome,
            () = overdue => Err(Problem::TimedOut),
        };
        if outcome.is_err() && progress.is_some_and(|progress| progress.is_too_large()) {
            return too_large(rule);
        }
        note_outcome(&rule.meter.failures, backend, visit, &outcome);
        let mut response = match outcome {
            Ok(response) => response,
            Err(problem) => return problem.response(),
        };
        if let Some((affinity, used)) = affinity.zip(response.body().endpoint)
            && let Ok(addresses) = backend.addresses(&self.tables.settings.load_full()).await
            && let Some(key) = affinity.new_key(choice, session.is_none(), &addresses, used)
            && let Some(cookie) = affinity.set_cookie(key, backend, rule.cookie_path(), seen.entry.secure)
        {
            response.headers_mut().append(header::SET_COOKIE, cookie);
        }
        if let Some((from, to)) = location
            && let Some(value) = response.headers_mut().get_mut(header::LOCATION)
            && let Some(rest) = value.to_str().ok().and_then(|value| value.strip_prefix(&from))
            && let Ok(new) = HeaderValue::from_bytes((to + rest).as_bytes())
        {
            *value = new;
        }
        response
    }
}

/// A rule's options that have variables, for one request.
struct Rendered<'a> {
    /// The new path and query, or a URL.
    target: Option<String>,
    hash_key: Option<String>,
    /// The start of the backend's `Location`, and what replaces it.
    location: Option<(String, String)>,
    headers: Vec<(&'a HeaderName, String)>,
}

impl<'a> Rendered<'a> {
    fn new(
        rule: &Rule,
        options: &'a Options,
        final_target: Option<Uri>,
        of: &Variables<'_>,
    ) -> Result<Rendered<'a>, Exhausted> {
        let target = match (final_target, &options.rewrite) {
            (Some(target), _) => Some(target.to_string()),
            (None, Some(target)) => rewritten(target, &rule.path, of)?,
            (None, None) => None,
        };
        let hash_key = options.hash_by.as_ref().map(|key| key.render(of)).transpose()?;
        let location = match &options.location {
            Some((from, to)) => Some((from.render(of)?, to.render(of)?)),
            None => None,
        };

        let groups = (!options.headers.is_empty()).then(|| rule.groups(of.uri.path())).flatten();
        let mut headers = vec![];
        for (name, value) in &options.headers {
            headers.push((name, value.render_with(of, groups.as_ref())?));
        }
        Ok(Rendered { target, hash_key, location, headers })
    }
}

fn too_large(rule: &Rule) -> Response<Body> {
    rule.meter.failures.failed(Cause::TooLarge, "proxy-body-size", None);
    Problem::TooLarge.response()
}

/// The main backend or the canary.
fn choose<'a>(
    rule: &'a Rule,
    options: &'a Options,
    request: &HeaderMap,
) -> Option<(&'a Arc<Backend>, Option<&'a Affinity>)> {
    let main = rule.backend.as_ref().map(|backend| (backend, options.affinity.as_ref()));
    let Some(canary) = rule.canary.as_ref().filter(|canary| !canary.backend.is_empty()) else { return main };
    let other = Some((
        &canary.backend,
        canary.affinity.as_ref().or(options.affinity.as_ref()).filter(|_| canary.split.sticky),
    ));
    let has_session = |(backend, affinity): &(&Arc<Backend>, Option<&Affinity>)| {
        !backend.is_empty() && affinity.is_some_and(|affinity| affinity.session(request, backend).is_some())
    };
    main.filter(has_session)
        .or(other.filter(has_session))
        .or_else(|| if canary.split.takes(request) { other } else { main })
}

/// The new path and query, or a URL. `None` if the path is its own target.
fn rewritten(target: &Template, path: &Path, of: &Variables<'_>) -> Result<Option<String>, Exhausted> {
    let pattern = path.pattern().filter(|pattern| !target.is_text(pattern.written()));
    pattern.map(|pattern| target.render_target(of, Groups::of(pattern, of.uri.path()).as_ref())).transpose()
}
