//! Counts and times a component's requests, under the names that client-go gives them.

use std::sync::{Arc, LazyLock};
use std::time::Instant;

use http::uri::Authority;
use http::{Method, Request, StatusCode};
use metrics::{Families, Family};

const BOUNDS: &[f64] = &[0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0];
/// The label of an API server in the same process.
const IN_PROCESS: &str = "in-process";

static OF_PROCESS: LazyLock<Arc<RequestMetrics>> = LazyLock::new(Arc::default);

/// The requests of one or several clients.
pub struct RequestMetrics {
    families: Families,
    total: Arc<Family>,
    durations: Arc<Family>,
}

impl Default for RequestMetrics {
    fn default() -> RequestMetrics {
        let families = Families::default();
        RequestMetrics {
            total: families.counter(
                "rest_client_requests_total",
                "[ALPHA] Requests that this component has sent, by their outcome.",
                &["code", "host", "method"],
            ),
            durations: families.histogram(
                "rest_client_request_duration_seconds",
                "[ALPHA] Seconds until the response to a request began.",
                &["host", "verb"],
                BOUNDS,
            ),
            families,
        }
    }
}

impl RequestMetrics {
    /// Those of all clients that are not counted apart, which includes every client over the network.
    pub fn of_process() -> &'static Arc<RequestMetrics> {
        &OF_PROCESS
    }

    pub fn begin<B>(&self, request: &Request<B>) -> CountedRequest<'_> {
        let (method, host) = (request.method().clone(), request.uri().authority().cloned());
        CountedRequest { metrics: self, method, host, began: Instant::now() }
    }

    pub fn render(&self, out: &mut String) {
        self.families.render(out);
    }
}

/// A request that is being sent. It does not count if its sender gives up.
pub struct CountedRequest<'a> {
    metrics: &'a RequestMetrics,
    method: Method,
    host: Option<Authority>,
    began: Instant,
}

impl CountedRequest<'_> {
    /// `status` is `None` if no response came.
    pub fn finish(self, status: Option<StatusCode>) {
        let code = status.as_ref().map_or("<error>", StatusCode::as_str);
        let host = self.host.as_ref().map_or(IN_PROCESS, Authority::host);

        self.metrics.total.inc(&[code, host, self.method.as_str()]);
        self.metrics.durations.took(&[host, self.method.as_str()], self.began.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_outcome_without_the_credentials_in_their_url() {
        let metrics = RequestMetrics::default();
        for (url, status) in [("/api", Some(StatusCode::CONFLICT)), ("https://ada:secret@hook.test/a", None)]
        {
            metrics.begin(&Request::post(url).body(()).unwrap()).finish(status);
        }

        let mut page = String::new();
        metrics.render(&mut page);

        for line in [
            r#"rest_client_requests_total{code="409",host="in-process",method="POST"} 1"#,
            r#"rest_client_requests_total{code="<error>",host="hook.test",method="POST"} 1"#,
            r#"rest_client_request_duration_seconds_count{host="hook.test",verb="POST"} 1"#,
        ] {
            assert!(page.lines().any(|found| found == line), "{line}\n{page}");
        }
    }
}
