//! Every path literal in the sources must exist in some type.

use std::path::Path;

use apimachinery::schema;
use regex::Regex;

use crate::value::testing::resolves;

/// Fields of the metrics that autoscaling/v1 keeps in annotations. No served type has them.
const IN_ANNOTATIONS: [&str; 5] =
    ["metricName", "metricSelector", "targetAverageUtilization", "targetAverageValue", "targetValue"];

/// The path literals in a source, without those in its tests and the keys of labels, annotations and data.
fn literals(source: &str) -> Vec<&str> {
    const CALL: &str = concat!(
        r"(?:[^.]\.(?:at|text|int|maybe_int|flag|list|entries|has|get|get_or_null|put|put_default|put_default_text",
        r"|remove|find_mut|list_mut|object_mut)\(|\.copy_from\([^,]+,|[\w)\]]\[)",
        r#"\s*"([\w.$]+|x-kubernetes-[\w-]+)""#
    );
    let code = source.split("#[cfg(test)]\nmod tests").next().unwrap();
    Regex::new(CALL).unwrap().captures_iter(code).map(|found| found.get(1).unwrap().as_str()).collect()
}

fn is_known(path: &str) -> bool {
    IN_ANNOTATIONS.contains(&path)
        || schema::all().any(|(_, schema)| !schema.fields().is_empty() && resolves(schema, path))
}

#[test]
fn every_path_literal_is_in_the_tables() {
    let (mut pending, mut checked, mut unknown) =
        (vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")], 0, vec![]);
    while let Some(file) = pending.pop() {
        let name = file.to_string_lossy();
        if name.ends_with("tests") || name.ends_with("tests.rs") {
            continue;
        }
        if file.is_dir() {
            pending.extend(file.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if name.ends_with(".rs") {
            for path in literals(&std::fs::read_to_string(&file).unwrap()) {
                checked += 1;
                if !is_known(path) {
                    unknown.push(format!("{name}: {path}"));
                }
            }
        }
    }
    assert!(checked > 2000, "only {checked} paths were found");
    assert!(unknown.is_empty(), "no type has these paths:\n{}", unknown.join("\n"));
}

#[test]
fn a_misspelt_literal_is_found() {
    let source = r#"pod.flag("spec.hostNetwork"); pod.flag("spec.hostNetwrok"); spec["hostPid"];
        new.copy_from(old, "metadata.label"); pod.text("spec.containers.name");"#;
    let unknown: Vec<&str> = literals(source).into_iter().filter(|path| !is_known(path)).collect();
    assert_eq!(unknown, ["spec.hostNetwrok", "hostPid", "metadata.label", "spec.containers.name"]);
}
