//! Invalid and valid requests, with the responses recorded from upstream v1.37.3.
//!
//! Each line of `answers/*.jsonl` has a request and its response. Groups depend on earlier ones, so all groups and
//! lines are sent in order to one server. Placeholders such as `${sa.uid}` take their value from an earlier response
//! marked `save`. A response consists of its code, its reason, the field and reason of each cause, and the message
//! unless that prints upstream's internal data structures; `object` is the whole object, without values that vary
//! between runs.

mod access;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use http_body_util::BodyExt;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::time::timeout;

use crate::common::{client_without_retries, cluster};

const GROUPS: [(&str, &str); 17] = [
    ("setup", include_str!("answers/setup.jsonl")),
    ("fields", include_str!("answers/fields.jsonl")),
    ("defaults", include_str!("answers/defaults.jsonl")),
    ("protocol", include_str!("answers/protocol.jsonl")),
    ("http", include_str!("answers/http.jsonl")),
    ("pods", include_str!("answers/pods.jsonl")),
    ("core", include_str!("answers/core.jsonl")),
    ("apps", include_str!("answers/apps.jsonl")),
    ("batch", include_str!("answers/batch.jsonl")),
    ("policy", include_str!("answers/policy.jsonl")),
    ("rbac", include_str!("answers/rbac.jsonl")),
    ("networking", include_str!("answers/networking.jsonl")),
    ("storage", include_str!("answers/storage.jsonl")),
    ("small", include_str!("answers/small.jsonl")),
    ("extensions", include_str!("answers/extensions.jsonl")),
    ("admission", include_str!("answers/admission.jsonl")),
    ("updates", include_str!("answers/updates.jsonl")),
];

/// The timeout after which a response counts as never ending.
const ENDLESS: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    name: String,
    method: String,
    path: String,
    /// Text is sent as it is, all else as JSON.
    #[serde(default)]
    body: Option<Value>,
    /// Content type; JSON by default, none if empty.
    #[serde(rename = "type")]
    content_type: Option<String>,
    /// Token: an administrator's by default, none if empty.
    token: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// The name under which the response's UID and resource version are saved.
    save: Option<String>,
    /// Whether to retry until success, for changes that take effect asynchronously.
    #[serde(default)]
    wait: bool,
    answer: Answer,
}

#[derive(Deserialize, Serialize, Debug, PartialEq)]
#[serde(deny_unknown_fields)]
struct Answer {
    code: u16,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    reason: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    message: Option<Message>,
    /// Field and reason of each cause.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    causes: BTreeSet<(String, String)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    object: Option<Value>,
    /// The texts of Warning headers, where the case has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    warnings: Option<Vec<String>>,
}

/// The message of a refusal. Two are equal if they list the same errors, in any order, because upstream's order
/// follows from its hash maps and from which of its validators finds an error.
#[derive(Deserialize, Serialize, Debug)]
struct Message(String);

impl Message {
    fn new(text: &str) -> Message {
        // A scheme is named after a line of upstream's source, with a path that depends on how it was built.
        let (without_scheme, _) = text.split_once(" in scheme ").unwrap_or((text, ""));
        Message(settled(without_scheme))
    }

    fn parts(&self) -> Vec<&str> {
        let mut parts: Vec<&str> = self.0.split([',', '[', ']']).map(str::trim).collect();
        parts.retain(|part| !part.is_empty());
        parts.sort_unstable();
        parts
    }
}

impl PartialEq for Message {
    fn eq(&self, other: &Message) -> bool {
        self.parts() == other.parts()
    }
}

/// Replaces values that vary between runs with fixed text.
fn settled(text: &str) -> String {
    let is_uid = |t: &str| {
        t.len() == 36
            && t.bytes().enumerate().all(|(i, b)| match i {
                8 | 13 | 18 | 23 => b == b'-',
                _ => b.is_ascii_hexdigit(),
            })
    };
    let is_time = |t: &str| {
        t.as_bytes().get(4) == Some(&b'-') && t.as_bytes().get(10) == Some(&b'T') && t.ends_with('Z')
    };
    let is_service_ip = |t: &str| {
        t.parse::<std::net::Ipv4Addr>().is_ok_and(|a| a.octets()[0] == 10 && a.octets()[1] & 0xf0 == 96)
    };
    let mut out = String::new();
    let word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | ':');
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest.find(|c| !word(c)).unwrap_or(rest.len());
        let (found, after) = rest.split_at(end);
        // Punctuation at the end of a sentence is no part of the word.
        let bare = found.trim_end_matches([':', '.']);
        out.push_str(match bare {
            _ if is_uid(bare) => "<uid>",
            _ if is_time(bare) => "<time>",
            _ if is_service_ip(bare) => "<ip>",
            _ if bare.starts_with("kube-api-access-") => "kube-api-access-<r>",
            _ => bare,
        });
        out.push_str(&found[bare.len()..]);
        let skip = after.find(word).unwrap_or(after.len());
        out.push_str(&after[..skip]);
        rest = &after[skip..];
    }
    out
}

fn settled_object(value: &mut Value, at: &str) {
    match value {
        Value::Object(object) => {
            object.remove("managedFields");
            object.iter_mut().for_each(|(key, value)| settled_object(value, key));
        }
        Value::Array(list) => list.iter_mut().for_each(|v| settled_object(v, "")),
        Value::String(_) | Value::Number(_)
            if matches!(at, "uid" | "resourceVersion" | "creationTimestamp" | "nodePort") =>
        {
            *value = "<v>".into();
        }
        Value::String(text) => *text = settled(text),
        _ => {}
    }
}

fn with_saved(text: &str, saved: &BTreeMap<String, String>) -> String {
    let mut out = text.to_owned();
    for (name, value) in saved.iter().filter(|_| text.contains("${")) {
        out = out.replace(&format!("${{{name}}}"), value);
    }
    out
}

fn request(case: &Case, saved: &BTreeMap<String, String>) -> http::Request<kube::client::Body> {
    let path = with_saved(&case.path, saved).replace(' ', "%20");
    let mut request = http::Request::builder().method(case.method.as_str()).uri(path);
    if !case.headers.contains_key("Accept") {
        request = request.header("Accept", "application/json");
    }
    for (name, value) in &case.headers {
        request = request.header(name, with_saved(value, saved));
    }
    let body = case.body.as_ref().map(|body| match body {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    });
    match (&body, case.content_type.as_deref()) {
        (None, _) | (_, Some("")) => {}
        (_, named) => request = request.header("Content-Type", named.unwrap_or("application/json")),
    }
    let body = with_saved(&body.unwrap_or_default(), saved);
    request.body(body.into_bytes().into()).unwrap()
}

fn answer(code: u16, body: &Value, whole: bool) -> Answer {
    let text = |name: &str| body[name].as_str().unwrap_or_default().to_owned();
    let failed = body["kind"] == "Status" && body["status"] == "Failure";
    let causes = body["details"]["causes"].as_array().into_iter().flatten().map(|cause| {
        let text = |name: &str| cause[name].as_str().unwrap_or_default().to_owned();
        (text("field"), text("reason"))
    });
    let mut object = body.clone();
    settled_object(&mut object, "");
    Answer {
        code,
        reason: if failed { text("reason") } else { String::new() },
        message: failed.then(|| Message::new(&text("message"))),
        causes: if failed { causes.collect() } else { BTreeSet::new() },
        object: (whole && !failed).then_some(object),
        warnings: None,
    }
}

/// A line of a group, and the answer that a server gave to it.
struct Exchange {
    group: &'static str,
    line: &'static str,
    case: Case,
    got: Answer,
}

/// Sends all requests in order to the API server at `url`.
async fn exchanges(url: &str) -> Vec<Exchange> {
    let mut saved: BTreeMap<String, String> = BTreeMap::new();
    let mut clients: BTreeMap<String, kube::Client> = BTreeMap::new();
    let mut exchanges = Vec::new();
    for (group, text) in GROUPS {
        for line in text.lines().filter(|l| !l.is_empty()) {
            let case: Case = serde_json::from_str(line).unwrap_or_else(|e| panic!("{group}: {e}: {line}"));
            let token = with_saved(case.token.as_deref().unwrap_or("t"), &saved);
            let client = clients.entry(token.clone()).or_insert_with(|| {
                client_without_retries(url, Some(token.as_str()).filter(|t| !t.is_empty()))
            });
            let mut attempts = if case.wait { 40 } else { 1 };
            let (code, warnings, body) = loop {
                let exchange = async {
                    let response = client.send(request(&case, &saved)).await.unwrap();
                    let code = response.status().as_u16();
                    let warnings = response.headers().get_all("warning").iter();
                    let warnings: Vec<String> =
                        warnings.filter_map(|w| w.to_str().ok()).map(str::to_owned).collect();
                    (code, warnings, response.into_body().collect().await.unwrap().to_bytes())
                };
                // A response that times out is a mismatch too.
                let (code, warnings, bytes) = timeout(ENDLESS, exchange).await.unwrap_or_default();
                attempts -= 1;
                if attempts == 0 || code < 300 {
                    break (code, warnings, serde_json::from_slice(&bytes).unwrap_or(Value::Null));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            if let Some(name) = &case.save {
                for (part, pointer) in [
                    ("uid", "/metadata/uid"),
                    ("rv", "/metadata/resourceVersion"),
                    ("continue", "/metadata/continue"),
                    ("token", "/status/token"),
                ] {
                    let value = body.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
                    saved.insert(format!("{name}.{part}"), value.to_owned());
                }
            }
            let mut got = answer(code, &body, case.answer.object.is_some());
            if case.answer.message.is_none() {
                got.message = None;
            }
            got.warnings = case.answer.warnings.is_some().then_some(warnings);
            exchanges.push(Exchange { group, line, case, got });
        }
    }
    exchanges
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_as_upstream_does() {
    let cluster = cluster().await;
    let all = exchanges(&format!("https://{}", cluster.handle.address())).await;
    let wrong: Vec<String> = all
        .iter()
        .filter(|e| e.got != e.case.answer)
        .map(|e| format!("{}: {}\n  want {:?}\n  got  {:?}", e.group, e.case.name, e.case.answer, e.got))
        .collect();
    assert!(wrong.is_empty(), "{} of {} answers are wrong:\n{}", wrong.len(), all.len(), wrong.join("\n"));
}

/// The line with only its response replaced.
fn with_answer(line: &str, answer: &Answer) -> String {
    #[derive(Deserialize)]
    struct Recorded<'a> {
        #[serde(borrow)]
        answer: &'a RawValue,
    }
    let old: Recorded<'_> = serde_json::from_str(line).unwrap();
    let start = old.answer.get().as_ptr() as usize - line.as_ptr() as usize;
    let end = start + old.answer.get().len();
    format!("{}{}{}", &line[..start], serde_json::to_string(answer).unwrap(), &line[end..])
}

#[test]
fn a_line_keeps_all_but_its_answer() {
    let line = r#"{"name":"n","answer":{"code":200},"method":"GET"}"#;
    let answer =
        answer(404, &serde_json::json!({"kind": "Status", "status": "Failure", "reason": "NotFound"}), false);
    let want = r#"{"name":"n","answer":{"code":404,"reason":"NotFound","message":""},"method":"GET"}"#;
    assert_eq!(with_answer(line, &answer), want);
}

/// Records the answers of another API server: `scripts/upstream/record-answers` runs it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "changes the recorded answers to those of the API server in RECORD_FROM"]
async fn record_answers() {
    let url = std::env::var("RECORD_FROM").expect("RECORD_FROM is the URL of an API server");
    let all = exchanges(&url).await;
    let mut changed = 0;
    for (group, _) in GROUPS {
        let mut text = String::new();
        for exchange in all.iter().filter(|e| e.group == group) {
            if exchange.got == exchange.case.answer {
                text.push_str(exchange.line);
            } else {
                changed += 1;
                println!("{group}: {}", exchange.case.name);
                text.push_str(&with_answer(exchange.line, &exchange.got));
            }
            text.push('\n');
        }
        let path = format!("{}/tests/integration/answers/{group}.jsonl", env!("CARGO_MANIFEST_DIR"));
        std::fs::write(path, text).unwrap();
    }
    println!("{changed} of {} answers changed", all.len());
}
