//! Repeats a request that the server is too busy for.

use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{HeaderMap, Request, Response};
use kube::client::Body;
use kube::client::retry::RetryPolicy;
use tokio::time::{Instant, Sleep, sleep_until};
use tower::BoxError;
use tower::retry::Policy;

/// A request does not wait for a longer `Retry-After`. Its caller gets the refusal instead.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// An extension of a request whose caller has a backoff of its own.
#[derive(Clone, Copy)]
pub(crate) struct RetriedByCaller;

/// Three quick retries after the statuses 429, 503 and 504, none of them earlier than the server has asked for.
///
/// The library's policy for `Retry-After` has no jitter and no limit.
#[derive(Clone, Default)]
pub(crate) struct Retries(RetryPolicy);

impl<B> Policy<Request<Body>, Response<B>, BoxError> for Retries {
    type Future = Sleep;

    fn retry(
        &mut self,
        request: &mut Request<Body>,
        result: &mut Result<Response<B>, BoxError>,
    ) -> Option<Sleep> {
        let backoff = self.0.retry(request, result)?.deadline();
        let headers = result.as_ref().ok()?.headers();
        if requested_delay(headers).is_some_and(|delay| delay > WAIT_MAX) {
            return None;
        }

        let asked = Instant::now() + retry_after(headers, WAIT_MAX).unwrap_or_default();
        Some(sleep_until(backoff.max(asked)))
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        match request.extensions().get::<RetriedByCaller>() {
            Some(_) => None,
            None => Policy::<_, Response<B>, _>::clone_request(&mut self.0, request),
        }
    }
}

/// The response's `Retry-After` up to `limit`, lengthened at random to at most twice that, because many clients get the
/// same value at the same time.
pub(crate) fn retry_after(headers: &HeaderMap, limit: Duration) -> Option<Duration> {
    Some(requested_delay(headers)?.min(limit).mul_f64(1.0 + rand::random::<f64>()))
}

fn requested_delay(headers: &HeaderMap) -> Option<Duration> {
    headers.get(RETRY_AFTER)?.to_str().ok()?.trim().parse().ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tower::ServiceExt as _;
    use tower::retry::Retry;

    use super::*;

    /// The pauses between the attempts at a request that is always throttled.
    async fn pauses(request: Request<Body>, retry_after: &'static str) -> Vec<Duration> {
        let times = Arc::new(Mutex::new(Vec::new()));
        let attempts = times.clone();
        let server = tower::service_fn(move |_: Request<Body>| {
            attempts.lock().push(Instant::now());
            let response = Response::builder().status(429).header(RETRY_AFTER, retry_after).body(());
            std::future::ready(response.map_err(BoxError::from))
        });

        let response = Retry::new(Retries::default(), server).oneshot(request).await.unwrap();
        assert_eq!(response.status(), 429);
        times.lock().windows(2).map(|pair| pair[1] - pair[0]).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_throttled_request_is_never_repeated_earlier_than_the_server_asks() {
        let request = || Request::new(Body::empty());

        let obeyed = pauses(request(), "8").await;
        assert!(obeyed.len() == 3 && obeyed.iter().all(|pause| pause.as_secs() >= 8), "{obeyed:?}");
        assert_eq!(pauses(request(), "soon").await.len(), 3);
        assert_eq!(pauses(request(), "18446744073709551615").await.len(), 0);

        let mut of_reflector = request();
        of_reflector.extensions_mut().insert(RetriedByCaller);
        assert_eq!(pauses(of_reflector, "1").await.len(), 0);
    }
}
