//! Every path literal in this crate, the API server and the tools that read objects must exist in some type.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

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
        r"|texts|time|plain|selector|remove|find_mut|list_mut|object_mut)\(|\.copy_from\([^,]+,|[\w)\]]\[)",
        r#"\s*"([\w.$]+|x-kubernetes-[\w-]+)""#
    );
    static CALLS: LazyLock<Regex> = LazyLock::new(|| Regex::new(CALL).unwrap());

    let code = source.split("#[cfg(test)]\nmod tests").next().unwrap();
    CALLS.captures_iter(code).map(|found| found.get(1).unwrap().as_str()).collect()
}

fn is_known(path: &str) -> bool {
    let is_api_group = path.ends_with(".k8s.io");
    is_api_group
        || IN_ANNOTATIONS.contains(&path)
        || schema::all().any(|(_, schema)| !schema.fields().is_empty() && resolves(schema, path))
}

/// How many path literals the sources in `directory` have, and those that no type has, each after its file's name.
fn unknown_literals(directory: &str) -> (usize, BTreeSet<String>) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut pending = vec![root.join(directory)];
    let mut checked = 0;
    let mut unknown = BTreeSet::new();

    while let Some(file) = pending.pop() {
        let name = file.strip_prefix(&root).unwrap().to_string_lossy();
        if ["tests", "tests.rs", "testing.rs"].iter().any(|end| name.ends_with(end)) {
            continue;
        }
        if file.is_dir() {
            pending.extend(file.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if name.ends_with(".rs") {
            for path in literals(&std::fs::read_to_string(&file).unwrap()) {
                checked += 1;
                if !is_known(path) {
                    unknown.insert(format!("{name}: {path}"));
                }
            }
        }
    }
    (checked, unknown)
}

#[test]
fn every_path_literal_is_in_the_tables() {
    let mut unknown = BTreeSet::new();
    for (directory, at_least) in [
        ("api/api/src", 2000),
        ("control-plane/kube-apiserver/src", 500),
        ("tools/why/src", 300),
        ("tools/changes/src", 20),
        ("tools/undo/src", 15),
        ("tools/recovery/src", 100),
        ("tools/backup/src", 20),
        ("tools/compose/src", 100),
    ] {
        let (checked, found) = unknown_literals(directory);
        assert!(checked > at_least, "only {checked} paths were found in {directory}");
        unknown.extend(found);
    }

    let list = concat!(env!("CARGO_MANIFEST_DIR"), "/src/path_tests/other_documents.txt");
    let list = std::fs::read_to_string(list).unwrap();
    for (file, paths) in
        list.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(": "))
    {
        for path in paths.split(' ') {
            unknown.remove(&format!("{file}: {path}"));
        }
    }
    assert!(
        unknown.is_empty(),
        "no type has these paths, and other_documents.txt does not list them: {unknown:#?}"
    );
}

#[test]
fn a_misspelt_literal_is_found() {
    let source = r#"pod.flag("spec.hostNetwork"); pod.flag("spec.hostNetwrok"); spec["hostPid"];
        new.copy_from(old, "metadata.label"); pod.text("spec.containers.name");"#;
    let unknown: Vec<&str> = literals(source).into_iter().filter(|path| !is_known(path)).collect();
    assert_eq!(unknown, ["spec.hostNetwrok", "hostPid", "metadata.label", "spec.containers.name"]);
}
