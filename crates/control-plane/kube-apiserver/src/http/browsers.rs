//! CORS and HSTS response headers.

use anyhow::{anyhow, ensure};
use apimachinery::regexp;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use regex::Regex;

/// The CORS headers that grant access to allowed origins.
const PERMISSIONS: [(HeaderName, HeaderValue); 4] = [
    (
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE, PATCH"),
    ),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static(
            "Content-Type, Content-Length, Accept-Encoding, X-CSRF-Token, Authorization, X-Requested-With, If-Modified-Since",
        ),
    ),
    (header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("Date")),
    (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true")),
];

#[derive(Clone, Debug, Default)]
pub struct Browsers {
    /// The allowed CORS origins.
    origins: Vec<Regex>,
    transport_security: Option<HeaderValue>,
}

impl Browsers {
    /// `origins` are patterns, `directives` those of the header Strict-Transport-Security.
    pub fn new(origins: &[String], directives: &[String]) -> anyhow::Result<Browsers> {
        for directive in directives {
            let is_known = matches!(directive.as_str(), "includeSubDomains" | "preload")
                || directive.split_once('=').is_some_and(|(name, _)| name == "max-age");
            ensure!(
                is_known,
                "--strict-transport-security-directives invalid, allowed values: max-age=expireTime, includeSubDomains, preload"
            );
        }
        let transport_security = (!directives.is_empty())
            .then(|| HeaderValue::from_bytes(directives.join("; ").as_bytes()))
            .transpose()?;
        for origin in origins {
            // Otherwise `example.com` would also let `example.com.other.org` use a browser's credentials.
            ensure!(
                (origin.contains('^') || origin.contains("//")) && origin.contains(['$', ':']),
                "--cors-allowed-origins has an invalid regular expression: {origin:?} does not pin to start/end of host in the origin header"
            );
        }
        let pattern = |origin: &String| {
            regexp::compile(origin)
                .map_err(|why| anyhow!("--cors-allowed-origins has an invalid regular expression: {why}"))
        };
        Ok(Browsers { origins: origins.iter().map(pattern).collect::<Result<_, _>>()?, transport_security })
    }

    /// The request's origin, if it is allowed.
    pub fn origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        let origin = headers.get(header::ORIGIN).filter(|_| !self.origins.is_empty())?;
        let text = origin.to_str().ok()?;
        self.origins.iter().any(|allowed| allowed.is_match(text)).then(|| origin.clone())
    }

    pub fn add_headers(&self, headers: &mut HeaderMap, origin: Option<HeaderValue>) {
        if let Some(directives) = &self.transport_security {
            headers.entry(header::STRICT_TRANSPORT_SECURITY).or_insert_with(|| directives.clone());
        }
        if let Some(origin) = origin {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.extend(PERMISSIONS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(list: &[&str]) -> Vec<String> {
        list.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn cors_permits_allowed_origins() {
        let browsers = Browsers::new(&texts(&["^https://[a-z]+\\.example$"]), &[]).unwrap();
        for (origin, allowed) in
            [("https://a.example", true), ("https://a.example.org", false), ("http://a.example", false)]
        {
            let request = HeaderMap::from_iter([(header::ORIGIN, origin.parse().unwrap())]);
            let mut answer = HeaderMap::new();
            browsers.add_headers(&mut answer, browsers.origin(&request));
            let is_allowed =
                answer.get(header::ACCESS_CONTROL_ALLOW_ORIGIN).is_some_and(|value| value == origin);
            assert_eq!((is_allowed, answer.len()), (allowed, if allowed { 5 } else { 0 }), "{origin}");
        }
        assert!(Browsers::new(&texts(&["("]), &[]).is_err());
    }

    #[test]
    fn hsts_directives_are_set_on_every_response() {
        let browsers = Browsers::new(&[], &texts(&["max-age=31536000", "includeSubDomains"])).unwrap();
        let mut answer = HeaderMap::new();
        browsers.add_headers(&mut answer, None);
        assert_eq!(answer[header::STRICT_TRANSPORT_SECURITY], "max-age=31536000; includeSubDomains");
        assert!(Browsers::new(&[], &texts(&["maxage=1"])).is_err());
    }

    #[test]
    fn cors_patterns_must_pin_the_host() {
        for (pattern, valid) in [
            ("", false),
            ("a.example", false),
            ("//a.example", false),
            ("a.example$", false),
            ("//a.example(:|$)", true),
        ] {
            assert_eq!(Browsers::new(&texts(&[pattern]), &[]).is_ok(), valid, "{pattern}");
        }
    }
}
