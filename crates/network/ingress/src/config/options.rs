//! What annotations change about an Ingress's requests. Pure.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, StatusCode};

use crate::config::affinity::Affinity;
use crate::config::backend::Backend;
use crate::config::backend_tls::BackendTls;
use crate::config::buffering::Buffering;
use crate::config::cors::Cors;
use crate::config::headers::cookie;
use crate::config::pattern::Pattern;
use crate::config::rates::Limits;
use crate::config::snippet::{Block, ResponseHeaders};
use crate::config::template::Template;

/// A limit on the speed of one response.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    pub bytes_per_second: u64,
    /// So many bytes go at full speed.
    pub after: u64,
}

#[derive(Debug, Default)]
pub struct Options {
    pub limits: Option<Limits>,
    pub pace: Option<Pace>,
    pub body_max: Option<u64>,
    pub buffering: Buffering,
    pub response_headers: ResponseHeaders<Template>,
    /// What the `configuration-snippet` does to each request.
    pub script: Option<Arc<Block>>,
    pub cors: Option<Cors>,
    pub redirect: Option<(StatusCode, Template)>,
    /// The new path, perhaps with a query.
    pub rewrite: Option<Template>,
    /// Set in requests to the backend. An empty value removes a header.
    pub headers: Vec<(HeaderName, Template)>,
    /// Replaces the start of the backend's `Location`.
    pub location: Option<(Template, Template)>,
    pub http2: bool,
    pub tls: Option<BackendTls>,
    pub connect_within: Option<Duration>,
    pub send_within: Option<Duration>,
    pub read_within: Option<Duration>,
    pub affinity: Option<Affinity>,
    pub hash_by: Option<Template>,
    /// Left out of the access log.
    pub unlogged: bool,
}

impl Options {
    pub fn is_empty(&self) -> bool {
        matches!(self, Options {
            limits: None, pace: None, body_max: None, cors: None, redirect: None, rewrite: None, headers, location: None,
            http2: false, tls: None, connect_within: None, send_within: None, read_within: None, affinity: None,
            hash_by: None, unlogged: false, buffering: Buffering::Always, script: None, response_headers,
        } if headers.is_empty() && response_headers.is_empty())
    }
}

#[derive(Clone, Debug)]
pub enum HeaderTest {
    AlwaysOrNever,
    Value(String),
    Pattern(Pattern),
}

/// Which requests go to a canary.
#[derive(Clone, Debug)]
pub struct Split {
    pub header: Option<(HeaderName, HeaderTest)>,
    pub cookie: Option<String>,
    pub weight: u32,
    pub total: u32,
    /// Whether sessions stay with the canary.
    pub sticky: bool,
}

#[derive(Debug)]
pub struct Canary {
    pub split: Split,
    pub backend: Arc<Backend>,
    /// In place of the main Ingress's.
    pub affinity: Option<Affinity>,
}

impl Split {
    pub fn takes(&self, request: &HeaderMap) -> bool {
        let word = |value: &[u8]| match value {
            b"always" => Some(true),
            b"never" => Some(false),
            _ => None,
        };
        let by_header = self.header.as_ref().and_then(|(name, test)| {
            let value = request.get(name)?.as_bytes();
            match test {
                HeaderTest::AlwaysOrNever => word(value),
                HeaderTest::Value(wanted) => (value == wanted.as_bytes()).then_some(true),
                HeaderTest::Pattern(wanted) => wanted.matches(value).then_some(true),
            }
        });
        by_header
            .or_else(|| word(cookie(request, self.cookie.as_ref()?)?.as_bytes()))
            .unwrap_or_else(|| rand::random_range(0..self.total) < self.weight)
    }
}
