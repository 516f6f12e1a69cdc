//! Parses YAML or JSON configuration files, tolerating any self-identifying encoding, leading empty documents and
//! fields without a value. Errors include line and field; the caller reads the file and adds its name.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::codec::yaml::{self, Document};
use crate::schema::{Kind, Schema};

/// An error in a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problem {
    /// 1-based; 0 if the error concerns the whole file.
    pub line: usize,
    /// A path such as `rules[0].users`; empty if the error concerns no field.
    pub field: String,
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line > 0 {
            write!(f, "line {}: ", self.line)?;
        }
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        f.write_str(&self.message)
    }
}

impl std::error::Error for Problem {}

/// A segment of the path to a value.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Member(String),
    Item(usize),
}

fn path_text(steps: &[Step]) -> String {
    let mut text = String::new();
    for step in steps {
        match step {
            Step::Item(index) => text.push_str(&format!("[{index}]")),
            Step::Member(name) if text.is_empty() => text.push_str(name),
            Step::Member(name) => text.push_str(&format!(".{name}")),
        }
    }
    text
}

/// A file's document. Null fields are removed from `value`, as they are equivalent to absent ones.
pub struct File {
    pub value: Value,
    /// Duplicate keys; `value` has the last occurrence.
    pub repeated: Vec<Problem>,
    /// The line of a further document, which is not read.
    pub next_document: Option<usize>,
    document: Option<Document>,
}

/// The decoded settings and the file's unknown fields.
#[derive(Debug)]
pub struct Decoded<T> {
    pub value: T,
    pub unknown: Vec<Problem>,
}

/// Reads the first non-empty document; `null` if there is none.
pub fn read(bytes: &[u8]) -> Result<File, Problem> {
    let text = text_file::decode(bytes).map_err(|e| Problem {
        line: e.line,
        message: e.problem.to_owned(),
        ..Problem::default()
    })?;
    let of_yaml = |problem: yaml::Problem| Problem {
        line: problem.line,
        message: problem.message,
        ..Problem::default()
    };
    let document = Document::parse(&text, true);
    let (json, repeated, document) = match document.and_then(|d| Ok((d.to_json()?, d))) {
        Ok(((json, repeated), document)) => (json, repeated, Some(document)),
        // Some JSON escapes are invalid in YAML.
        Err(_) if yaml::is_json(&text) => (text.into_owned().into_bytes(), Vec::new(), None),
        Err(problem) => return Err(of_yaml(problem.naming_pasted_character(&text))),
    };
    let mut value: Value = serde_json::from_slice(&json).map_err(|e| Problem {
        line: e.line(),
        message: e.to_string(),
        ..Problem::default()
    })?;
    drop_nulls(&mut value);
    let repeated = repeated.into_iter().map(|r| Problem {
        line: r.line,
        message: format!("key {} already set in map", r.key),
        ..Problem::default()
    });
    let next_document = document.as_ref().and_then(|d| d.next);
    Ok(File { value, repeated: repeated.collect(), next_document, document })
}

fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

impl File {
    /// The text of a top-level member; empty where there is none.
    pub fn text(&self, name: &str) -> &str {
        self.value[name].as_str().unwrap_or_default()
    }

    /// The settings, read from all members but `apiVersion` and `kind`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<Decoded<T>, Problem> {
        let mut value = self.value.clone();
        if let Some(members) = value.as_object_mut() {
            members.remove("apiVersion");
            members.remove("kind");
        }
        self.decode_value(value)
    }

    /// The first value whose type does not match `schema`.
    pub fn mistyped(&self, schema: &Schema) -> Option<Problem> {
        let mut steps = Vec::new();
        let (expected, found) = mistyped(&self.value, schema, &mut steps)?;
        Some(self.problem(&steps, format!("expected {expected}, found {found}")))
    }

    /// As [`File::decode`], for types that have `apiVersion` and `kind` themselves.
    pub fn decode_whole<T: DeserializeOwned>(&self) -> Result<Decoded<T>, Problem> {
        self.decode_value(self.value.clone())
    }

    fn decode_value<T: DeserializeOwned>(&self, value: Value) -> Result<Decoded<T>, Problem> {
        let mut unknown = Vec::new();
        let mut track = serde_path_to_error::Track::new();
        let mut note = |path: serde_ignored::Path<'_>| unknown.push(ignored_steps(&path));
        let value = serde_path_to_error::Deserializer::new(value, &mut track);
        let read = T::deserialize(serde_ignored::Deserializer::new(value, &mut note));
        match read {
            Ok(value) => {
                let unknown =
                    unknown.iter().map(|steps| self.problem(steps, "unknown field".to_owned())).collect();
                Ok(Decoded { value, unknown })
            }
            Err(error) => {
                let steps = error_steps(&track.path());
                Err(self.problem(&steps, redact_value(&error.to_string())))
            }
        }
    }

    fn problem(&self, steps: &[Step], message: String) -> Problem {
        let line = self.document.as_ref().and_then(|document| {
            document.line_of(steps.iter().map(|step| match step {
                Step::Member(name) => Ok(name.as_str()),
                Step::Item(index) => Err(*index),
            }))
        });
        Problem { line: line.unwrap_or_default(), field: path_text(steps), message }
    }
}

/// The expected and actual types of a mismatch; `steps` is left at its path.
fn mistyped(value: &Value, schema: &Schema, steps: &mut Vec<Step>) -> Option<(&'static str, &'static str)> {
    let mut within = |step: Step, value: &Value, schema: &Schema| {
        steps.push(step);
        let found = mistyped(value, schema, steps);
        if found.is_none() {
            steps.pop();
        }
        found
    };
    let expected = match (&schema.kind, value) {
        (_, Value::Null) => return None,
        (Kind::Object(fields), Value::Object(members)) => {
            return members.iter().find_map(|(name, value)| {
                let field = fields.iter().find(|field| field.name == *name)?;
                within(Step::Member(name.clone()), value, &field.schema)
            });
        }
        (Kind::Map(of), Value::Object(members)) => {
            return members.iter().find_map(|(name, value)| within(Step::Member(name.clone()), value, of));
        }
        (Kind::List(of, _), Value::Array(items)) => {
            return items.iter().enumerate().find_map(|(i, value)| within(Step::Item(i), value, of));
        }
        (Kind::Object(_) | Kind::Map(_), _) => "an object",
        (Kind::List(..), _) => "a list",
        (Kind::String | Kind::Bytes | Kind::Time | Kind::MicroTime, value) if !value.is_string() => {
            "a string"
        }
        (Kind::Bool, value) if !value.is_boolean() => "true or false",
        (Kind::Int32 | Kind::Int64, value) if !(value.is_i64() || value.is_u64()) => "an integer",
        (Kind::Double, value) if !value.is_number() => "a number",
        _ => return None,
    };
    let found = match value {
        Value::Null => return None,
        Value::Bool(_) => "true or false",
        Value::Number(number) if number.is_f64() => "a number",
        Value::Number(_) => "an integer",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    };
    Some((expected, found))
}

fn ignored_steps(path: &serde_ignored::Path<'_>) -> Vec<Step> {
    use serde_ignored::Path;
    let (parent, step) = match path {
        Path::Root => return Vec::new(),
        Path::Seq { parent, index } => (parent, Some(Step::Item(*index))),
        Path::Map { parent, key } => (parent, Some(Step::Member(key.clone()))),
        Path::Some { parent } | Path::NewtypeStruct { parent } | Path::NewtypeVariant { parent } => {
            (parent, None)
        }
    };
    let mut steps = ignored_steps(parent);
    steps.extend(step);
    steps
}

fn error_steps(path: &serde_path_to_error::Path) -> Vec<Step> {
    use serde_path_to_error::Segment;
    let step = |segment: &Segment| match segment {
        Segment::Seq { index } => Some(Step::Item(*index)),
        Segment::Map { key } => Some(Step::Member(key.clone())),
        Segment::Enum { .. } | Segment::Unknown => None,
    };
    path.iter().filter_map(step).collect()
}

/// Removes the offending value from a decoding error, since it may be a secret.
fn redact_value(error: &str) -> String {
    let words = |text: &str| -> String {
        let text = text.trim();
        match text {
            "a sequence" | "sequence" => "a list".to_owned(),
            "a map" | "map" => "an object".to_owned(),
            "a boolean" | "boolean" => "true or false".to_owned(),
            "integer" => "an integer".to_owned(),
            "floating point" => "a number".to_owned(),
            "string" => "a string".to_owned(),
            _ if text.starts_with("struct ") => "an object".to_owned(),
            "i8" | "i16" | "i32" | "i64" => "an integer".to_owned(),
            "u8" | "u16" | "u32" | "u64" | "usize" => "an integer that is not negative".to_owned(),
            _ => text.to_owned(),
        }
    };
    for (start, range) in [("invalid type: ", false), ("invalid value: ", true)] {
        let Some((found, expected)) = error.strip_prefix(start).and_then(|e| e.rsplit_once(", expected "))
        else {
            continue;
        };
        let found = found.split(['"', '`']).next().unwrap_or_default();
        let found = if range { format!("{} out of range", words(found)) } else { words(found) };
        return format!("expected {}, found {found}", words(expected));
    }
    error.to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, Deserialize, PartialEq)]
    #[serde(default, rename_all = "camelCase")]
    struct Settings {
        names: Vec<String>,
        mode: u8,
        labels: BTreeMap<String, String>,
        inner: Vec<Settings>,
        on: bool,
        secret: String,
    }

    fn decode(text: &str) -> Result<Decoded<Settings>, String> {
        read(text.as_bytes()).and_then(|file| file.decode()).map_err(|e| e.to_string())
    }

    #[test]
    fn reads_files_as_people_save_them() {
        let wanted = Settings { mode: 8, names: vec!["a".into()], ..Settings::default() };
        for text in [
            "kind: Settings\nnames: [a]\nmode: 010\n",
            "---\n# nothing\n---\nnames: [a]\nmode: 010\nlabels:\n---\n",
            "\u{feff}names:\r\n- a\r\nmode: 8\r\n...\r\n",
            "{\"names\": [\"a\"], \"mode\": 8, \"secret\": null}",
            "{\n\t\"names\": [\"\\u0061\"],\n\t\"mode\": 8\n}",
        ] {
            let decoded = decode(text).unwrap();
            assert_eq!((&decoded.value, decoded.unknown), (&wanted, vec![]), "{text}");
        }
        assert_eq!(read(b"a: 1\n---\n# no more\n").unwrap().next_document, None);
        assert_eq!(read(b"a: 1\n---\nb: 1\n").unwrap().next_document, Some(3));
        assert_eq!(read(b"# nothing\n").unwrap().value, Value::Null);
        assert_eq!(read(br#"{"a": "\ud83d\ude00"}"#).unwrap().value["a"], "😀");
    }

    #[test]
    fn errors_include_line_and_field() {
        for (text, why) in [
            ("names: a\n", "line 1: names: expected a list, found a string"),
            (
                "on: true\ninner:\n- mode: 1\n- names:\n  - 1\n",
                "line 5: inner[1].names[0]: expected a string, found an integer",
            ),
            ("secret: 1234\n", "line 1: secret: expected a string, found an integer"),
            (
                "mode: 1000\n",
                "line 1: mode: expected an integer that is not negative, found an integer out of range",
            ),
            ("labels:\n  a.b/c: yes\n", "line 2: labels.a.b/c: expected a string, found true or false"),
            ("a: 1\nb\n", "line 2: could not find expected ':'"),
            ("a:\n\tb: 1\n", "line 2: the line is indented with a tab; use spaces"),
            ("a: *x\n", "line 1: unknown anchor 'x' referenced"),
        ] {
            assert_eq!(decode(text).unwrap_err(), why, "{text}");
        }
        let unknown = decode("Names: [a]\ninner:\n- mode: 1\n  nosuch: {a: 1}\n").unwrap().unknown;
        let unknown: Vec<String> = unknown.iter().map(ToString::to_string).collect();
        assert_eq!(unknown, ["line 1: Names: unknown field", "line 4: inner[0].nosuch: unknown field"]);
        let pod = crate::schema::for_kind("", "v1", "Pod").unwrap();
        for (text, why) in [
            (
                "spec: {containers: [{name: a, ports: [{containerPort: '80'}]}]}",
                "spec.containers[0].ports[0].containerPort: expected an integer, found a string",
            ),
            ("metadata: {labels: {a: 1.5}}", "metadata.labels.a: expected a string, found a number"),
            ("spec: {containers: {name: a}}", "spec.containers: expected a list, found an object"),
            (
                "spec: {hostNetwork: 'yes', nosuch: 1}",
                "spec.hostNetwork: expected true or false, found a string",
            ),
        ] {
            let problem = read(text.as_bytes()).unwrap().mistyped(pod).unwrap();
            assert_eq!(problem.to_string(), format!("line 1: {why}"));
        }
        let fine =
            read(b"spec: {containers: [{name: a, resources: {limits: {cpu: 1, memory: 1Gi}}}]}").unwrap();
        assert_eq!(fine.mistyped(pod), None);
        let repeated = read(b"a: 1\nb: 2\na: 3\n").unwrap().repeated;
        assert_eq!(repeated[0].to_string(), "line 3: key \"a\" already set in map");
    }
}
