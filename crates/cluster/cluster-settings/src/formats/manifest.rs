//! The API objects in a file with any number of documents and lists.

use apimachinery::codec::yaml::Repeated;
use serde_json::Value;

use super::{Problem, decode, problem, yaml};

/// If one of these is repeated, two objects have run together. Taking the last value would lose the first object.
const OBJECT_KEYS: [&str; 4] = ["apiVersion", "kind", "metadata", "items"];
/// Taking the last value of one of these would remove the first block's content from the live object.
const CONTENT_KEYS: [&str; 4] = ["spec", "data", "stringData", "binaryData"];

/// What a file defines.
#[derive(Debug, Default)]
pub struct Manifest {
    /// Each object with its first line. All have an API version, a kind and a name.
    pub objects: Vec<(usize, Value)>,
    /// Repeated keys, which have their last value, as with kubectl.
    pub warnings: Vec<Problem>,
    /// The file has not even a comment, as a failed `generate > file` leaves it.
    pub is_empty: bool,
}

/// Reads all objects of a file, or none.
pub fn read(bytes: &[u8]) -> Result<Manifest, Problem> {
    let is_empty = decode(bytes)?.split_whitespace().all(|word| word == "---");
    let mut manifest = Manifest { is_empty, ..Manifest::default() };

    for document in yaml::read(bytes)? {
        for Repeated { line, key } in &document.repeated {
            if OBJECT_KEYS.contains(&key.trim_matches('"')) {
                return Err(problem(
                    *line,
                    format!("key {key} is repeated; separate objects by a line with ---"),
                ));
            }
            if CONTENT_KEYS.contains(&key.trim_matches('"')) {
                return Err(problem(*line, format!("key {key} is repeated; merge the two blocks")));
            }
            manifest
                .warnings
                .push(problem(*line, format!("key {key} is repeated, and only one value counts")));
        }

        let is_list = document.value["kind"].as_str().is_some_and(|kind| kind.ends_with("List"));
        if is_list && let Some(items) = document.value["items"].as_array() {
            for (index, item) in items.iter().enumerate() {
                manifest.objects.push((document.line_of(&[Ok("items"), Err(index)]), item.clone()));
            }
        } else {
            manifest.objects.push((document.line_of(&[]), document.value));
        }
    }

    for (line, object) in &manifest.objects {
        let required = [&object["apiVersion"], &object["kind"], &object["metadata"]["name"]];
        if required.iter().any(|field| field.as_str().is_none_or(str::is_empty)) {
            return Err(problem(*line, "an object needs apiVersion, kind and metadata.name"));
        }
    }
    Ok(manifest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formats::saved_forms;

    const OBJECT: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n";

    #[test]
    fn a_repeated_label_is_only_a_warning() {
        let manifest = read(format!("# one\n---\n{OBJECT}  labels: {{a: b, a: c}}\n").as_bytes()).unwrap();

        let (line, object) = &manifest.objects[0];
        assert_eq!(object["metadata"]["labels"]["a"], "c");
        assert_eq!((*line, manifest.warnings[0].line), (3, 7));
    }

    #[test]
    fn a_file_in_which_an_object_may_be_lost_is_refused() {
        for (rest, line) in [
            (OBJECT, 5),
            ("data: {a: b}\ndata: {c: d}\n", 6),
            ("---\n# cut off\napiVersion: v1\n", 7),
            ("---\nkind: List\nitems:\n- kind: Pod\n", 8),
            ("---\nnull\n", 6),
            ("---\n\0\0\0\0", 6),
        ] {
            assert_eq!(read(format!("{OBJECT}{rest}").as_bytes()).unwrap_err().line, line, "{rest}");
        }
    }

    #[test]
    fn a_truncated_file_differs_from_one_that_is_commented_out() {
        for (text, is_empty) in [("", true), (" \n", true), ("---\n", true), ("# kind: Pod\n", false)] {
            for bytes in saved_forms(text) {
                assert_eq!(read(&bytes).unwrap().is_empty, is_empty, "{bytes:?}");
            }
        }
    }
}
