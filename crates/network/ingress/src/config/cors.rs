//! CORS, for Ingresses and routes. Pure.

use http::Method;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Dialect {
    #[default]
    GatewayApi,
    /// The star in an origin stands for one label, a lone one is answered as it is, and every response has all headers.
    Nginx,
}

#[derive(Clone, Debug, Default)]
pub struct Cors {
    pub dialect: Dialect,
    /// `*`, or such as `https://*.example.com`, where the star stands for any number of labels.
    pub origins: Vec<String>,
    pub methods: Vec<String>,
    pub headers: Vec<String>,
    pub exposed: Vec<String>,
    pub credentials: bool,
    /// How long a browser may cache a preflight response, in seconds.
    pub max_age: u32,
}

/// The response headers that only this filter may set.
const ANSWERS: [HeaderName; 6] = [
    header::ACCESS_CONTROL_ALLOW_ORIGIN,
    header::ACCESS_CONTROL_ALLOW_METHODS,
    header::ACCESS_CONTROL_ALLOW_HEADERS,
    header::ACCESS_CONTROL_EXPOSE_HEADERS,
    header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
    header::ACCESS_CONTROL_MAX_AGE,
];

/// Whether this is a CORS preflight request.
pub fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    *method == Method::OPTIONS
        && headers.contains_key(header::ORIGIN)
        && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

impl Cors {
    fn allows(&self, origin: &str) -> bool {
        let matches = |pattern: &String| match pattern.split_once('*') {
            None => pattern.eq_ignore_ascii_case(origin),
            Some((start, end)) => {
                let (start, end, origin) =
                    (start.to_ascii_lowercase(), end.to_ascii_lowercase(), origin.to_ascii_lowercase());
                let is_label = |text: &str| text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
                let between = origin.strip_prefix(&start).and_then(|rest| rest.strip_suffix(&end));
                between.is_some_and(|text| {
                    !text.is_empty() && (self.dialect == Dialect::GatewayApi || is_label(text))
                })
            }
        };
        self.origins.iter().any(matches)
    }

    /// Browsers send no credentials where the answer is a star, which they would if the origin were echoed.
    fn answers_star(&self) -> bool {
        self.dialect == Dialect::Nginx && self.origins.iter().any(|origin| origin == "*")
    }

    pub fn admits(&self, origin: Option<&HeaderValue>) -> bool {
        self.answers_star()
            || origin.and_then(|origin| origin.to_str().ok()).is_some_and(|origin| self.allows(origin))
    }

    /// Sets the CORS response headers for the request's origin, replacing the backend's.
    pub fn answer(&self, origin: Option<&HeaderValue>, response: &mut HeaderMap) {
        for name in &ANSWERS {
            response.remove(name);
        }
        let echoed = origin.filter(|_| !self.answers_star()).cloned();
        if echoed.is_some() {
            response.append(header::VARY, HeaderValue::from_static("Origin"));
        }
        if !self.admits(origin) {
            return;
        }
        response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, echoed.unwrap_or(HeaderValue::from_static("*")));
        if self.dialect == Dialect::Nginx {
            set(response, header::ACCESS_CONTROL_ALLOW_METHODS, &self.methods, None);
            set(response, header::ACCESS_CONTROL_ALLOW_HEADERS, &self.headers, None);
            response.insert(header::ACCESS_CONTROL_MAX_AGE, self.max_age.into());
        }
        if self.credentials {
            response.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        }
        set(response, header::ACCESS_CONTROL_EXPOSE_HEADERS, &self.exposed, None);
    }

    /// The headers of a preflight response.
    pub fn answer_preflight(&self, request: &HeaderMap) -> HeaderMap {
        let mut response = HeaderMap::new();
        self.answer(request.get(header::ORIGIN), &mut response);
        if response.contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN) {
            let wanted = |name: HeaderName| request.get(name);
            let method = wanted(header::ACCESS_CONTROL_REQUEST_METHOD);
            set(&mut response, header::ACCESS_CONTROL_ALLOW_METHODS, &self.methods, method);
            let headers = wanted(header::ACCESS_CONTROL_REQUEST_HEADERS);
            set(&mut response, header::ACCESS_CONTROL_ALLOW_HEADERS, &self.headers, headers);
            response.insert(header::ACCESS_CONTROL_MAX_AGE, self.max_age.into());
        }
        response
    }
}

/// Sets a list-valued header. `*` echoes the requested values, because it is not a wildcard with credentials.
fn set(response: &mut HeaderMap, name: HeaderName, values: &[String], wanted: Option<&HeaderValue>) {
    let any = values.iter().any(|v| v == "*");
    let value = match wanted {
        Some(wanted) if any => Some(wanted.clone()),
        _ if values.is_empty() => None,
        _ => HeaderValue::from_bytes(values.join(", ").as_bytes()).ok(),
    };
    if let Some(value) = value {
        response.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_allowed_origins_may_use_a_route() {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let some = Cors {
            origins: list("https://a.test https://*.b.test"),
            methods: list("GET PUT"),
            headers: list("x-one x-two"),
            exposed: list("x-three"),
            credentials: true,
            max_age: 60,
            dialect: Dialect::GatewayApi,
        };
        let any = Cors { origins: list("*"), methods: list("*"), headers: list("*"), ..Cors::default() };
        for (cors, origin, allowed) in [
            (&some, "https://a.test", true),
            (&some, "https://A.test", true),
            (&some, "http://a.test", false),
            (&some, "https://x.y.b.test", true),
            (&some, "https://b.test", false),
            (&some, "https://a.test.evil", false),
            (&any, "http://x.test:81", true),
        ] {
            let mut request = HeaderMap::new();
            for (name, value) in [
                (header::ORIGIN, origin),
                (header::ACCESS_CONTROL_REQUEST_METHOD, "PUT"),
                (header::ACCESS_CONTROL_REQUEST_HEADERS, "x-one"),
            ] {
                request.insert(name, value.parse().unwrap());
            }
            assert!(is_preflight(&Method::OPTIONS, &request) && !is_preflight(&Method::GET, &request));
            let answer = cors.answer_preflight(&request);
            let text = |name: HeaderName| answer.get(name).map_or("", |v| v.to_str().unwrap());
            assert_eq!(text(header::ACCESS_CONTROL_ALLOW_ORIGIN), if allowed { origin } else { "" });
            if !allowed {
                assert_eq!(answer.len(), 1, "{origin}: only what caches need");
                continue;
            }
            let want =
                if cors.credentials { ["GET, PUT", "x-one, x-two", "true"] } else { ["PUT", "x-one", ""] };
            let names = [
                header::ACCESS_CONTROL_ALLOW_METHODS,
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            ];
            assert_eq!(names.map(text), want, "{origin}");
            // The backend's CORS headers are overridden.
            let mut response = HeaderMap::new();
            response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
            cors.answer(request.get(header::ORIGIN), &mut response);
            assert_eq!(response[header::ACCESS_CONTROL_ALLOW_ORIGIN], origin);
        }
    }
}
