//! `/statusz` and `/flagz`: text for people, or an object for clients that name its kind in `Accept`.

use http::{HeaderMap, HeaderValue, StatusCode, header};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{Answer, Dependencies, failed, refuse, text};
use crate::config::Config;

const GROUP: &str = "config.k8s.io";
const PATHS: [&str; 8] =
    ["/configz", "/flagz", "/healthz", "/logs", "/metrics", "/pods", "/stats", "/statusz"];
/// Flags that may hold credentials.
const SECRET: [&str; 3] = ["manifest-url", "manifest-url-header", "storage-driver-password"];

pub fn statusz(deps: &Dependencies, headers: &HeaderMap) -> Answer {
    let up = Timestamp::now().duration_since(deps.started_at).as_secs().max(0);
    let (started, version) = (
        deps.started_at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
        crate::node::VERSION.trim_start_matches('v'),
    );
    let (hours, minutes, seconds, paths) = (up / 3600, up / 60 % 60, up % 60, PATHS.join(" "));
    let lines = format!(
        "\nStarted: {started}\nUp: {hours} hr {minutes:02} min {seconds:02} sec\nBinary version: {version}\nPaths: {paths}\n"
    );
    page(
        headers,
        "Statusz",
        &lines,
        json!({"startTime": started, "uptimeSeconds": up, "binaryVersion": version, "paths": PATHS}),
    )
}

pub fn flagz(config: &Config, headers: &HeaderMap) -> Answer {
    let mut flags = config.flag_values.clone();
    flags.retain(|name, _| !SECRET.contains(&name.as_str()));
    let lines: String = flags.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
    page(headers, "Flagz", &lines, json!({"flags": flags}))
}

fn page(headers: &HeaderMap, kind: &str, lines: &str, mut object: Value) -> Answer {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    for clause in accept.split(',') {
        let words: Vec<&str> = clause.split(';').map(str::trim).collect();
        let parameter = |name: &str| words.iter().find_map(|word| word.strip_prefix(name));
        let is_named = parameter("g=") == Some(GROUP) && parameter("as=") == Some(kind);
        match (words[0], parameter("v=")) {
            ("" | "*/*" | "text/*" | "text/plain", None) => {
                return Ok(text(StatusCode::OK, format!("\nkubelet {}\n{lines}", kind.to_lowercase())));
            }
            (media @ ("application/json" | "application/yaml"), Some(version @ ("v1alpha1" | "v1beta1")))
                if is_named =>
            {
                (object["kind"], object["apiVersion"]) = (kind.into(), format!("{GROUP}/{version}").into());
                object["metadata"] = json!({"name": "kubelet"});
                let body = if media.ends_with("json") {
                    object.to_string()
                } else {
                    apimachinery::codec::yaml::write(&object)
                };
                let media =
                    HeaderValue::from_bytes(format!("{media};g={GROUP};v={version};as={kind}").as_bytes())
                        .map_err(failed)?;
                let mut response = text(StatusCode::OK, body);
                response.headers_mut().insert(header::CONTENT_TYPE, media);
                return Ok(response);
            }
            _ => {}
        }
    }
    let accepted =
        "only the following media types are accepted: application/json, application/yaml, text/plain";
    Err(refuse(StatusCode::NOT_ACCEPTABLE, accepted))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn flags_are_shown_in_the_form_asked_for_and_without_credentials() {
        let flag_values = [("max-pods", "9"), ("manifest-url-header", "Authorization:hidden")]
            .map(|(k, v)| (k.into(), v.into()))
            .into();
        let config = Config { flag_values, ..Config::new("n", "/d", "/r") };
        for (accept, want) in [
            ("", "max-pods: 9"),
            ("application/json;as=Flagz;v=v1beta1;g=config.k8s.io", r#""flags":{"max-pods":"9"}"#),
            ("application/json;as=Statusz;v=v1beta1;g=config.k8s.io, */*", "max-pods: 9"),
            ("application/json", "only the following media types"),
        ] {
            let headers = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accept))]);
            let body = flagz(&config, &headers)
                .unwrap_or_else(|refusal| *refusal)
                .into_body()
                .collect()
                .await
                .unwrap()
                .to_bytes();
            let body = String::from_utf8_lossy(&body);
            assert!(body.contains(want) && !body.contains("hidden"), "{accept}: {body}");
        }
    }
}
