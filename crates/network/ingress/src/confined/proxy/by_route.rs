//! Applies a rule of an HTTPRoute or GRPCRoute to a request.

use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body::Body as _;
use http_body_util::{BodyExt, Either, Full};
use hyper::body::Incoming;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::answers::{Problem, answer};
use super::forward::{Sending, Tunnel, copy, note_outcome, outgoing};
use super::{Proxy, Seen};
use crate::config::backend::Backend;
use crate::config::buffering::Buffering;
use crate::config::failures::Visit;
use crate::config::gateway::filters::Mirror;
use crate::config::gateway::rules::{Action, Rule, Target};
use crate::confined::download::Body;
use crate::confined::pool::Outgoing;

/// Bodies up to this length are buffered if a route may send them more than once. Longer ones, and those of unknown
/// length, are sent once.
const KEPT_MAX: u64 = 1 << 20;
/// Limits in-flight mirror requests; further copies are dropped.
static MIRRORED: Semaphore = Semaphore::const_new(1000);
const MIRROR_WITHIN: Duration = Duration::from_secs(30);

impl Proxy {
    pub(super) async fn follow(
        &self,
        mut request: Request<Incoming>,
        seen: Seen<'_>,
        rule: &Rule,
        target: Option<&Target>,
    ) -> Response<Body> {
        let action = &rule.action;
        let Some((target, backend)) = target.and_then(|target| Some((target, target.backend.as_ref()?)))
        else {
            return answer(StatusCode::INTERNAL_SERVER_ERROR, "the route's backend does not exist");
        };
        let cors =
            action.filters.cors.as_ref().map(|cors| (cors, request.headers().get(header::ORIGIN).cloned()));
        // Backend filters run after the rule's filters.
        let filters = [&action.filters, &target.filters];
        if let Some(path) = filters.iter().rev().find_map(|filters| filters.rewrite.path.as_ref()) {
            let mut uri = path.of(request.uri().path(), &rule.conditions);
            if let Some(query) = request.uri().query() {
                uri = format!("{uri}?{query}");
            }
            match uri.parse() {
                Ok(uri) => *request.uri_mut() = uri,
                Err(_) => {
                    return answer(
                        StatusCode::INTERNAL_SERVER_ERROR,
                        "the rewritten path is not a valid URL path",
                    );
                }
            }
        }
        let (mut request, tunnel) = outgoing(request, seen.host, seen.entry);
        for filters in filters {
            if let Some(host) =
                filters.rewrite.host.as_deref().and_then(|host| HeaderValue::from_bytes(host.as_bytes()).ok())
            {
                request.headers_mut().insert(header::HOST, host);
            }
            filters.request.apply(request.headers_mut());
        }
        let mirrors: Vec<&Arc<Mirror>> = filters
            .iter()
            .flat_map(|filters| &filters.mirrors)
            .filter(|mirror| mirror.takes_next())
            .collect();
        let visit = seen.visit(request.headers());
        let sending = async {
            if !mirrors.is_empty() || action.retry.is_some() {
                match keep_body(request).await {
                    Ok(kept) => request = kept,
                    Err(_) => return Problem::BrokenBody.response(),
                }
            }
            for mirror in mirrors {
                self.mirror(mirror, copy(&request));
            }
            self.send_repeatedly(request, tunnel, backend, action, visit).await
        };
        let mut response = match action.timeout {
            None => sending.await,
            Some(limit) => timeout(limit, sending).await.unwrap_or_else(|_| {
                note_outcome(&action.meter.failures, backend, visit, &Err(Problem::TimedOut));
                Problem::TimedOut.response()
            }),
        };
        for filters in filters {
            filters.response.apply(response.headers_mut());
        }
        if let Some((cors, origin)) = cors {
            cors.answer(origin.as_ref(), response.headers_mut());
        }
        response
    }

    /// Sends a request, retrying according to its route's policy.
    async fn send_repeatedly(
        &self,
        mut request: Request<Outgoing>,
        mut tunnel: Option<Tunnel>,
        backend: &Backend,
        action: &Action,
        visit: Visit<'_>,
    ) -> Response<Body> {
        let mut left = action.retry.as_ref().map_or(0, |retry| retry.attempts);
        loop {
            let again = (left > 0).then(|| copy(&request)).flatten();
            let how = Sending {
                repeat: action.retry.is_none(),
                buffering: Buffering::UnlessStream,
                ..Sending::to(backend, request.headers())
            };
            let sending = self.send(Box::new(request), tunnel.take(), how);
            let outcome = match action.backend_timeout {
                None => sending.await,
                Some(limit) => timeout(limit, sending).await.unwrap_or(Err(Problem::TimedOut)),
            };
            note_outcome(&action.meter.failures, backend, visit, &outcome);
            let Some(retry) = &action.retry else { return outcome.unwrap_or_else(Problem::response) };
            let failed = match &outcome {
                Ok(response) => retry.codes.contains(&response.status().as_u16()),
                Err(problem) => !matches!(problem, Problem::NoEndpoints),
            };
            match (again, outcome) {
                (Some(copy), _) if failed => request = copy,
                (_, Ok(response)) => return response,
                // Routes with retries answer 503 instead of 502.
                (_, Err(problem @ Problem::NoResponse(_))) => {
                    let mut response = problem.response();
                    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
                    return response;
                }
                (_, Err(problem)) => return problem.response(),
            }
            left -= 1;
            tokio::time::sleep(retry.backoff).await;
        }
    }

    /// Sends a copy of a request to a mirror and discards the response.
    fn mirror(&self, mirror: &Mirror, request: Option<Request<Outgoing>>) {
        let (Some(request), Ok(permit)) = (request, MIRRORED.try_acquire()) else { return };
        let (proxy, backend) =
            (Proxy { tables: self.tables.clone(), pool: self.pool.clone() }, mirror.backend.clone());
        self.pool.tasks.spawn(async move {
            let _permit = permit;
            let how = Sending { repeat: false, ..Sending::to(&backend, request.headers()) };
            let sending = async {
                if let Ok(response) = proxy.send(Box::new(request), None, how).await {
                    let mut body = response.into_body();
                    while let Some(Ok(_)) = body.frame().await {}
                }
            };
            let _ = timeout(MIRROR_WITHIN, sending).await;
        });
    }
}

/// Buffers a body within the size limit, so that the request can be copied.
async fn keep_body(request: Request<Outgoing>) -> std::io::Result<Request<Outgoing>> {
    let (parts, body) = request.into_parts();
    let body = match body {
        Either::Right(body) if body.size_hint().exact().is_some_and(|length| length <= KEPT_MAX) => {
            Either::Left(Full::new(body.collect().await?.to_bytes()))
        }
        other => other,
    };
    Ok(Request::from_parts(parts, body))
}
