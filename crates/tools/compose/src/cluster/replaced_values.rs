//! Keeps a password that a restore has replaced from returning out of the project's files.
//!
//! A restored database accepts only the password that it was made with. So a restore gives the Secret its saved values,
//! and keeps the replaced values in a copy. The project's `.env` may still have the replaced values.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use application::advice;
use k8s_openapi::api::core::v1::Secret;
use recovery::values::COPY_OF;
use terminal::{CommandLine, command};

use super::project::Namespace;
use crate::object::Meta;

/// The keys of a Secret that would get the replaced values again, which `copy` keeps.
struct Relapse<'a> {
    live: &'a Secret,
    copy: &'a Secret,
    keys: Vec<&'a str>,
}

/// Changes nothing. Fails if writing the `planned` Secrets would bring back a value that a restore or an undo of files
/// has replaced.
pub async fn check(namespace: &Namespace, planned: &[Secret]) -> Result<()> {
    if planned.is_empty() {
        return Ok(());
    }

    let secrets = namespace.api.list_in::<Secret>(&namespace.name).await?;
    let relapses: Vec<Relapse<'_>> = planned.iter().flat_map(|secret| relapses(secret, &secrets)).collect();
    if relapses.is_empty() {
        return Ok(());
    }

    let lines: Vec<String> = relapses
        .iter()
        .map(|relapse| format!("{}: {}", relapse.live.id(), relapse.keys.join(", ")))
        .collect();
    let restored = CommandLine::arguments(relapses.iter().map(|relapse| relapse.live.id()));
    let copies = CommandLine::arguments(relapses.iter().map(|relapse| relapse.copy.id()));
    bail!(
        "the project's files have values that a restore has replaced, and that the restored data may not accept:\n  {}\n\
         Put the restored values into the files, usually .env. To see them in base64, run: {}\n\
         To use the values of the files anyway, first run: {}",
        lines.join("\n  "),
        advice::kubectl(command!("get -o yaml -n", namespace.name, ..restored)),
        advice::kubectl(command!("delete -n", namespace.name, ..copies)),
    )
}

fn values(secret: &Secret) -> BTreeMap<&str, &[u8]> {
    let bytes = secret.data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice()));
    let texts = secret.string_data.iter().flatten().map(|(key, value)| (key.as_str(), value.as_bytes()));
    bytes.chain(texts).collect()
}

/// Compares one `planned` Secret with the live Secret and its copies, which are among `secrets`.
fn relapses<'a>(planned: &Secret, secrets: &'a [Secret]) -> Vec<Relapse<'a>> {
    let Some(live) = secrets.iter().find(|secret| secret.name() == planned.name()) else { return Vec::new() };
    let (wanted, present) = (values(planned), values(live));

    let mut found = Vec::new();
    for copy in secrets.iter().filter(|secret| secret.annotation(COPY_OF) == planned.name()) {
        let mut replaced = values(copy);
        replaced.retain(|key, value| {
            wanted.get(*key).is_some_and(|wanted| wanted == value)
                && present.get(*key).is_some_and(|present| present != value)
        });
        if !replaced.is_empty() {
            found.push(Relapse { live, copy, keys: replaced.into_keys().collect() });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::typed;

    fn secret(name: &str, copy_of: &str, values: Value) -> Secret {
        typed(json!({"metadata": {"name": name, "annotations": {COPY_OF: copy_of}}, "stringData": values}))
    }

    #[test]
    fn only_a_replaced_value_may_not_overwrite_a_restored_value() {
        let secrets = [
            secret("db", "", json!({"PASSWORD": "saved", "TZ": "UTC"})),
            secret("db-replaced-7", "db", json!({"PASSWORD": "new", "TZ": "UTC", "ADDED": "1"})),
            secret("web-replaced-8", "web", json!({"PASSWORD": "third"})),
        ];

        for (case, planned, expected) in [
            ("the same file", json!({"PASSWORD": "new", "TZ": "UTC", "ADDED": "1"}), vec!["PASSWORD"]),
            ("another edit", json!({"PASSWORD": "new", "TZ": "CET"}), vec!["PASSWORD"]),
            ("the restored password", json!({"PASSWORD": "saved", "TZ": "UTC", "ADDED": "1"}), vec![]),
            ("a changed password", json!({"PASSWORD": "third"}), vec![]),
        ] {
            let found = relapses(&secret("db", "", planned), &secrets);
            let keys: Vec<&str> = found.into_iter().flat_map(|relapse| relapse.keys).collect();
            assert_eq!(keys, expected, "{case}");
        }
    }
}
