//! YAML converted to JSON, as upstream reads it: YAML 1.1 scalars, string keys, one document.

mod document;
mod pasted;
mod scalar;
mod to_json;
mod write;

pub use document::{Document, Problem};
pub use to_json::Repeated;
pub use write::write;

use super::DecodeError;

/// The document as JSON text, and warnings about duplicate keys.
pub fn to_json(bytes: &[u8]) -> Result<(Vec<u8>, Vec<String>), DecodeError> {
    let refused = |why: String| DecodeError::new(format!("error converting YAML to JSON: {why}"));
    let text = text_file::decode(bytes).map_err(|e| refused(format!("yaml: {e}")))?;
    // Clients often send JSON with a YAML content type.
    if is_json(&text) {
        return Ok((text.into_owned().into_bytes(), vec![]));
    }
    let read = Document::parse(&text, false).and_then(|document| document.to_json());
    let (json, repeated) = read.map_err(|problem| refused(problem.printed()))?;
    if repeated.is_empty() {
        return Ok((json, vec![]));
    }
    let lines = repeated.iter().map(|r| format!("\n  line {}: key {} already set in map", r.line, r.key));
    Ok((json, vec![format!("yaml: unmarshal errors:{}", lines.collect::<String>())]))
}

/// Whether a text is a JSON object.
pub(crate) fn is_json(text: &str) -> bool {
    text.trim_ascii_start().starts_with('{') && super::json::decode_any(text.as_bytes()).is_ok()
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::Value;

    use super::*;

    /// A document and its result in sigs.k8s.io/yaml v1.6.0.
    #[derive(Deserialize)]
    struct Case {
        yaml: String,
        json: Option<String>,
        error: Option<String>,
        /// The additional error in strict mode.
        strict: Option<String>,
        /// The JSON as YAML again.
        back: Option<String>,
    }

    fn cases() -> Vec<Case> {
        let lines = include_str!("upstream.jsonl").lines();
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn a_text_may_end_inside_a_block_scalar() {
        let cases = [
            ("a: |\n  x\n  ü", "x\nü"),
            ("a: >\n  x\n  y", "x y"),
            ("a: |-\n  x", "x"),
            ("a: |+\n  x", "x"),
            ("a: |\n  x\n  ", "x\n"),
            ("a: |+\n  x\n\n  ", "x\n\n"),
            ("a: |\n  x\n# end", "x\n"),
            ("a: |", ""),
        ];

        for (yaml, expected) in cases {
            let parsed = Document::parse(yaml, false).unwrap();
            let document::Kind::Scalar { text, .. } = &parsed.nodes[2].kind else { panic!("{yaml:?}") };
            assert_eq!(text, expected, "{yaml:?}");
        }
    }

    #[test]
    fn reads_as_upstream_does() {
        let mut wrong = Vec::new();
        for case in cases() {
            let read = to_json(case.yaml.as_bytes());
            let fits = match (&read, &case.json, &case.error) {
                (Ok((json, strict_errors)), Some(wanted), _) => {
                    let value = |text: &[u8]| serde_json::from_slice::<Value>(text).ok();
                    value(json) == value(wanted.as_bytes()) && strict_errors.first() == case.strict.as_ref()
                }
                (Err(error), None, Some(wanted)) => {
                    error.message.strip_prefix("error converting YAML to JSON: ") == Some(wanted)
                }
                _ => false,
            };
            if !fits {
                let got = read.map(|(json, strict_errors)| (String::from_utf8(json).unwrap(), strict_errors));
                wrong.push(format!(
                    "{:?}\n  got {got:?}\n  not {:?} {:?} {:?}",
                    case.yaml, case.json, case.strict, case.error
                ));
            }
        }
        assert!(wrong.is_empty(), "{} differ:\n{}", wrong.len(), wrong.join("\n"));
    }

    #[test]
    fn writes_as_upstream_does() {
        let mut wrong = Vec::new();
        for case in cases() {
            let (Some(json), Some(back)) = (case.json, case.back) else { continue };
            let value = crate::codec::decode_any(json.as_bytes(), crate::codec::MediaType::Json).unwrap();
            let written = write(&value);
            if written != back {
                wrong.push(format!("{json}\n  got {written:?}\n  not {back:?}"));
            }
            let (again, _) = to_json(written.as_bytes()).unwrap();
            let again = crate::codec::decode_any(&again, crate::codec::MediaType::Json).unwrap();
            assert_eq!(again.to_string(), value.to_string(), "{written}");
        }
        assert!(wrong.is_empty(), "{} differ:\n{}", wrong.len(), wrong.join("\n"));
    }

    #[test]
    fn free_form_values_keep_their_meaning() {
        let text = b"free: {a: 0777, b: 010, c: 123e4567, d: 1_000.5}\n";
        let value = crate::codec::decode_any(text, crate::codec::MediaType::Yaml).unwrap();
        assert_eq!(value, serde_json::json!({"free": {"a": 511, "b": 8, "c": "123e4567", "d": 1000.5}}));
    }

    /// CVE-2019-11254.
    #[test]
    fn nesting_depth_is_bounded() {
        let deep = ["[", "{a: ", "- ", "? "].map(|open| open.repeat(1_000_000));
        for text in deep {
            let error = to_json(text.as_bytes()).unwrap_err().message;
            assert!(error.ends_with("exceeded max depth"), "{error}");
        }
    }

    #[test]
    fn aliases_of_long_texts_add_no_more_than_a_request_holds() {
        let long = "x".repeat(100_000);
        for (anchor, used) in [
            (format!("&a {long}"), "*a"),
            (format!("&a {long}"), "{*a : 1}"),
            (format!("&a {{k: {long}}}"), "{<<: *a}"),
        ] {
            let read =
                |times: usize| to_json(format!("[{anchor}, {}]", vec![used; times].join(",")).as_bytes());
            assert!(read(20).is_ok(), "{used}");
            assert!(
                read(40).unwrap_err().message.ends_with("document contains excessive aliasing"),
                "{used}"
            );
        }
    }

    /// CVE-2019-11253.
    #[test]
    fn alias_expansion_is_bounded() {
        let chain = |first: &str, next: &dyn Fn(usize) -> String| -> String {
            (1..400)
                .fold(format!("a: [{}]\na0: &a0 {first}\n", "y,".repeat(20_000)), |text, i| text + &next(i))
        };
        let lists = chain("[x]", &|i| format!("a{i}: &a{i} [*a{}]\n", i - 1));
        let merges = chain("{x: y}", &|i| format!("a{i}: &a{i} {{<<: *a{}}}\n", i - 1));
        let wide = (1..9).fold("a0: &a0 [x]\n".to_owned(), |text, i| {
            format!("{text}a{i}: &a{i} [{}]\n", format!("*a{},", i - 1).repeat(9))
        });
        let key = format!("{wide}? *a8\n: x\n");
        let same = "a: 1\n".repeat(20_000);
        for (text, why) in [
            (lists, Some("exceeded max depth")),
            (merges, Some("exceeded max depth")),
            (wide, Some("document contains excessive aliasing")),
            (key, Some("invalid map key: []interface {}{*a7, *a7, *a7, *a7, *a7, *a7, *a7, *a7, *a7}")),
            (same, None),
        ] {
            let read = to_json(text.as_bytes());
            match why {
                Some(why) => assert!(read.unwrap_err().message.ends_with(why)),
                None => assert_eq!(read.unwrap().0, b"{\"a\":1}"),
            }
        }
    }

    #[test]
    fn encoding_errors_include_the_line() {
        for (bytes, why) in [
            (&b"a: 1\nb: Z\xfcrich\n"[..], "yaml: line 2: invalid UTF-8; save the file as UTF-8"),
            (b"a: 1\nb: \x07\n", "yaml: line 2: control characters are not allowed"),
        ] {
            let error = to_json(bytes).unwrap_err().message;
            assert_eq!(error, format!("error converting YAML to JSON: {why}"));
        }
    }
}
