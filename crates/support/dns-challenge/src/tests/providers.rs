//! Mocks of the providers' APIs. Like real ones, they quote a wrong token in their refusal.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fixtures::{Failure, Hiccups};
use http::{Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::{Sending, Transport};

pub const TOKEN: &str = "0123456789-right";
/// The TXT values at `_acme-challenge.example.test`, in quotes.
pub type Values = Arc<Mutex<Vec<String>>>;

fn transport(answer: impl Fn(&Request<Bytes>) -> (u16, String) + Send + Sync + 'static) -> Transport {
    let answer = Arc::new(answer);
    let hiccups = Hiccups::from_environment();

    Arc::new(move |request| -> Sending {
        let answer = answer.clone();
        let hiccups = hiccups.clone();
        Box::pin(async move {
            if let Some(failure) = hiccups.before(&format!("{} {}", request.method(), request.uri())).await {
                return failure.outcome();
            }
            let (status, body) = answer(&request);
            Ok(Response::builder().status(status).body(body.into()).unwrap())
        })
    })
}

/// For tests that change no record, or that are to meet a dead network.
pub fn unreachable() -> Transport {
    Arc::new(|request| -> Sending { Box::pin(async move { Err(format!("{}: no route", request.uri())) }) })
}

/// Answers the first request with 502, and passes the others on.
pub fn failing_once(provider: Transport) -> Transport {
    let failure = Mutex::new(Some(Failure::Status(502)));
    Arc::new(move |request| -> Sending {
        match failure.lock().take() {
            Some(failure) => Box::pin(std::future::ready(failure.outcome())),
            None => provider(request),
        }
    })
}

fn refusal(request: &Request<Bytes>, scheme: &str) -> Option<(u16, String)> {
    let given = request.headers()["authorization"].to_str().unwrap();
    (given != format!("{scheme} {TOKEN}")).then(|| (403, format!("invalid: {given}")))
}

fn body(request: &Request<Bytes>) -> Value {
    serde_json::from_slice(request.body()).unwrap()
}

pub fn cloudflare(values: Values) -> Transport {
    transport(move |request| {
        assert_eq!(request.uri().host(), Some("api.cloudflare.com"));
        if let Some(refusal) = refusal(request, "Bearer") {
            return refusal;
        }

        let mut values = values.lock();
        let query = request.uri().query().unwrap_or_default();
        let result = match (request.method().as_str(), request.uri().path()) {
            ("GET", "/client/v4/zones") if query == "name=example.test" => {
                json!([{"id": "z", "name": "example.test"}])
            }
            ("GET", "/client/v4/zones/z/dns_records")
                if query.starts_with("name=_acme-challenge.example.test&") =>
            {
                let listed = |(id, value): (usize, &String)| json!({"id": id.to_string(), "type": "TXT", "content": value});
                values.iter().enumerate().map(listed).collect()
            }
            ("POST", "/client/v4/zones/z/dns_records") => {
                assert_eq!(body(request)["name"], "_acme-challenge.example.test");
                values.push(body(request)["content"].as_str().unwrap().to_owned());
                json!({})
            }
            ("DELETE", path) => {
                values.remove(path.strip_prefix("/client/v4/zones/z/dns_records/").unwrap().parse().unwrap());
                json!({})
            }
            _ => return (404, String::new()),
        };
        (200, json!({"success": true, "errors": [], "result": result}).to_string())
    })
}

pub fn desec(values: Values) -> Transport {
    transport(move |request| {
        assert_eq!(request.uri().host(), Some("desec.io"));
        if let Some(refusal) = refusal(request, "Token") {
            return refusal;
        }

        let mut values = values.lock();
        let path = request.uri().path().strip_prefix("/api/v1/domains/example.test/");
        match (request.method().as_str(), path, values.is_empty()) {
            ("GET", Some(""), _) => return (200, "{}".to_owned()),
            ("GET", Some("rrsets/_acme-challenge/TXT/"), false) => {}
            ("PUT", Some("rrsets/_acme-challenge/TXT/"), false) | ("POST", Some("rrsets/"), true) => {
                assert_eq!(body(request)["subname"], "_acme-challenge");
                *values = serde_json::from_value(body(request)["records"].take()).unwrap();
            }
            ("DELETE", Some("rrsets/_acme-challenge/TXT/"), _) => {
                values.clear();
                return (204, String::new());
            }
            _ => return (404, String::new()),
        }
        let set = json!({"created": "", "touched": "", "domain": "example.test", "subname": "_acme-challenge",
            "name": "_acme-challenge.example.test.", "type": "TXT", "ttl": 3600, "records": *values});
        (200, set.to_string())
    })
}

/// `set` gets each new value of `lab.duckdns.org`.
pub fn duckdns(set: impl Fn(&[&str]) + Send + Sync + 'static) -> Transport {
    transport(move |request| {
        assert_eq!(request.uri().host(), Some("www.duckdns.org"));
        let query = BTreeMap::from_iter(form_urlencoded::parse(request.uri().query().unwrap().as_bytes()));
        if query["token"] != TOKEN || query["domains"] != "lab" {
            return (200, "KO".to_owned());
        }

        set(&Vec::from_iter(query["txt"].split_whitespace()));
        (200, "OK".to_owned())
    })
}
