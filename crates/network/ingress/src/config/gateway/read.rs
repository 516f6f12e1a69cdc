//! Converts HTTPRoute rules into proxy actions. Pure.

use std::time::Duration;

use http::header::{HeaderName, HeaderValue};
use http::{Method, StatusCode};

use super::api::{self, PathChange, RequestMirror, RouteRule};
use super::filters::{Filters, HeaderChanges, NewPath, Redirect, Rewrite};
use super::grpc::METHOD;
use super::rules::{Action, Conditions, Retry, ValueTest};
use crate::config::cors::{Cors, Dialect};
use crate::config::headers::is_framing;
use crate::config::pattern::{InvalidPattern, Pattern};
use crate::config::routes::Path;

/// The default delay between retries.
const BACKOFF: Duration = Duration::from_millis(25);
/// The browsers' default.
const CORS_MAX_AGE: u32 = 5;

/// Why a rule cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    #[error("paths are not matched by {0}")]
    PathMatch(String),
    #[error("values are not matched by {0}")]
    ValueMatch(String),
    #[error(transparent)]
    Pattern(#[from] InvalidPattern),
    #[error(transparent)]
    Method(#[from] http::method::InvalidMethod),
    #[error("{0} is no duration")]
    Duration(String),
    #[error(transparent)]
    Status(#[from] http::status::InvalidStatusCode),
    #[error("the filter {0} is not supported")]
    Filter(String),
    #[error("{0} is no name of a header")]
    HeaderName(String),
    #[error("{0} cannot be changed")]
    FramingHeader(HeaderName),
    #[error("the value of {0} is invalid")]
    HeaderValue(String),
}

pub fn conditions(one: &api::Match) -> Result<Conditions, Unsupported> {
    let path = one.path.clone().unwrap_or_default();
    let value = path.value.as_deref().unwrap_or("/");
    let path = match path.kind.as_deref().unwrap_or("PathPrefix") {
        "PathPrefix" => Path::prefix(value),
        "Exact" => Path::exact(value),
        "RegularExpression" => Path::Pattern(Pattern::whole(value)?),
        METHOD => Path::Last(value.to_owned()),
        other => return Err(Unsupported::PathMatch(other.to_owned())),
    };
    let test = |one: &api::ValueMatch| match one.kind.as_deref().unwrap_or("Exact") {
        "Exact" => Ok(ValueTest::Exact(one.value.clone())),
        "RegularExpression" => Ok(ValueTest::Pattern(Pattern::whole(&one.value)?)),
        other => Err(Unsupported::ValueMatch(other.to_owned())),
    };
    let header = |one: &api::ValueMatch| Ok::<_, Unsupported>((header_name(&one.name)?, test(one)?));
    let parameter = |one: &api::ValueMatch| Ok::<_, Unsupported>((one.name.clone(), test(one)?));
    let method = one.method.as_deref().map(str::parse::<Method>).transpose()?;
    Ok(Conditions {
        path,
        method,
        headers: one.headers.iter().map(header).collect::<Result<_, _>>()?,
        query: one.query_params.iter().map(parameter).collect::<Result<_, _>>()?,
    })
}

/// A rule's action, without its backends and mirrors.
pub fn action(rule: &RouteRule) -> Result<Action, Unsupported> {
    let time = |text: &Option<String>| match text {
        None => Ok(None),
        Some(text) => duration(text).map(Some).ok_or_else(|| Unsupported::Duration(text.clone())),
    };
    let limit = |text| Ok::<_, Unsupported>(time(text)?.filter(|limit| !limit.is_zero()));
    let retry = match &rule.retry {
        None => None,
        Some(retry) => Some(Retry {
            attempts: retry.attempts.unwrap_or(1),
            codes: retry.codes.clone(),
            backoff: time(&retry.backoff)?.unwrap_or(BACKOFF),
        }),
    };
    Ok(Action {
        filters: filters(&rule.filters)?,
        timeout: limit(&rule.timeouts.request)?,
        backend_timeout: limit(&rule.timeouts.backend_request)?,
        retry,
        ..Action::default()
    })
}

/// Converts all filters except mirrors, which need backends.
pub fn filters(all: &[api::Filter]) -> Result<Filters, Unsupported> {
    let mut filters = Filters::default();
    for filter in all {
        match filter.kind.as_str() {
            "RequestHeaderModifier" => filters.request = header_changes(&filter.request_header_modifier)?,
            "ResponseHeaderModifier" => filters.response = header_changes(&filter.response_header_modifier)?,
            "RequestRedirect" => {
                let redirect = &filter.request_redirect;
                filters.redirect = Some(Redirect {
                    scheme: redirect.scheme.clone(),
                    host: redirect.hostname.clone(),
                    port: redirect.port,
                    path: new_path(redirect.path.as_ref()),
                    status: StatusCode::from_u16(redirect.status_code.unwrap_or(302))?,
                });
            }
            "URLRewrite" => {
                let path = new_path(filter.url_rewrite.path.as_ref());
                filters.rewrite = Rewrite { host: filter.url_rewrite.hostname.clone(), path };
            }
            "CORS" => {
                let cors = &filter.cors;
                filters.cors = Some(Cors {
                    dialect: Dialect::GatewayApi,
                    origins: cors.allow_origins.clone(),
                    methods: cors.allow_methods.clone(),
                    headers: cors.allow_headers.clone(),
                    exposed: cors.expose_headers.clone(),
                    credentials: cors.allow_credentials,
                    max_age: cors.max_age.unwrap_or(CORS_MAX_AGE),
                });
            }
            "RequestMirror" => {}
            other => return Err(Unsupported::Filter(other.to_owned())),
        }
    }
    Ok(filters)
}

/// The fraction of requests that a mirror gets.
pub fn share(mirror: &RequestMirror) -> (u64, u64) {
    match (&mirror.fraction, mirror.percent) {
        (Some(fraction), _) => (fraction.numerator, fraction.denominator.unwrap_or(100)),
        (None, percent) => (percent.unwrap_or(100), 100),
    }
}

fn header_name(name: &str) -> Result<HeaderName, Unsupported> {
    name.parse().map_err(|_| Unsupported::HeaderName(name.to_owned()))
}

fn header_changes(changes: &api::HeaderChanges) -> Result<HeaderChanges, Unsupported> {
    let name = |name: &String| match header_name(name)? {
        name if is_framing(&name) => Err(Unsupported::FramingHeader(name)),
        name => Ok(name),
    };
    let pair = |h: &api::Header| {
        let value = HeaderValue::from_bytes(h.value.as_bytes())
            .map_err(|_| Unsupported::HeaderValue(h.name.clone()))?;
        Ok::<_, Unsupported>((name(&h.name)?, value))
    };
    Ok(HeaderChanges {
        set: changes.set.iter().map(pair).collect::<Result<_, _>>()?,
        add: changes.add.iter().map(pair).collect::<Result<_, _>>()?,
        remove: changes.remove.iter().map(name).collect::<Result<_, _>>()?,
    })
}

fn new_path(change: Option<&PathChange>) -> Option<NewPath> {
    let change = change?;
    match change.kind.as_str() {
        "ReplaceFullPath" => change.replace_full_path.clone().map(NewPath::Whole),
        _ => change.replace_prefix_match.clone().map(NewPath::Prefix),
    }
}

/// Such as `1h30m`, `10s` or `500ms`.
fn duration(text: &str) -> Option<Duration> {
    let (mut total, mut rest) = (Duration::ZERO, text);
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit())?;
        let number: u64 = rest[..digits].parse().ok()?;
        let units = rest[digits..].find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len() - digits);
        total += match &rest[digits..digits + units] {
            "h" => Duration::from_secs(number.checked_mul(3600)?),
            "m" => Duration::from_secs(number.checked_mul(60)?),
            "s" => Duration::from_secs(number),
            "ms" => Duration::from_millis(number),
            _ => return None,
        };
        rest = &rest[digits + units..];
    }
    Some(total)
}
