//! Decodes and validates admission manifests. Pure.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use api::admissionregistration_v1::{GROUP, STATIC_SUFFIX};
use api::value::{Read as _, Write as _};
use apimachinery::codec::Strictness;
use erased::Sort;
use serde_json::Value;

use crate::admission::configuration;
use crate::config_file;
use crate::encode::decoding::{self, Shape};
use crate::http::negotiation::Encoding;

const API_VERSION: &str = "admissionregistration.k8s.io/v1";

/// The objects in the files, with their defaults and sorted by name. Each must be valid, and of one of `kinds`.
pub(super) fn parse(files: &[(PathBuf, String)], kinds: &[&str]) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for (path, text) in files {
        for (index, document) in documents(text).iter().enumerate() {
            read(document)
                .and_then(|document| add(&mut objects, document, kinds))
                .with_context(|| format!("{}, document {}", path.display(), index + 1))?;
        }
    }

    for binding in objects.iter().filter(|object| object.has("spec.policyName")) {
        let policy = binding.text("spec.policyName");
        ensure!(
            objects.iter().any(|other| other["kind"] != binding["kind"] && name(other) == policy),
            "the binding {:?} names the policy {policy:?}, which is not in its directory",
            name(binding)
        );
    }

    objects.order_by(|a, b| name(a).cmp(name(b)));
    Ok(objects)
}

fn name(object: &Value) -> &str {
    object.text("metadata.name")
}

/// Splits YAML before each `---`. The marker stays with its document, which may begin on the same line.
fn documents(text: &str) -> Vec<String> {
    let mut documents: Vec<String> = Vec::new();
    for line in text.split_inclusive('\n') {
        let is_marker = line.split(char::is_whitespace).next() == Some("---");
        match documents.last_mut() {
            Some(document) if !is_marker => document.push_str(line),
            _ => documents.push(line.to_owned()),
        }
    }
    documents
}

fn read(document: &str) -> Result<Value> {
    let file = apimachinery::config_file::read(document.as_bytes())?;
    ensure!(
        file.next_document.is_none() && (file.value.is_null() || is_read_to_the_end(document)),
        "documents must be separated by a line with ---"
    );
    if let Some(problem) = file.repeated.first() {
        bail!("{problem}");
    }
    Ok(file.value)
}

/// The reader ignores malformed text after a document, such as a second JSON object. It then finds no later document.
fn is_read_to_the_end(document: &str) -> bool {
    let continued = format!("{document}\n--- end");
    serde_json::from_str::<serde::de::IgnoredAny>(document).is_ok()
        || apimachinery::config_file::read(continued.as_bytes())
            .is_ok_and(|file| file.next_document.is_some())
}

/// Adds an object, or the items of a list.
fn add(objects: &mut Vec<Value>, document: Value, kinds: &[&str]) -> Result<()> {
    if document.is_null() {
        return Ok(());
    }

    if let Some(kind) = document.text("kind").strip_suffix("List") {
        ensure!(document["items"].is_array(), "the list has no items");
        for mut item in document.list("items").iter().cloned() {
            if !kind.is_empty() {
                item.put_default("kind", kind);
                item.put_default("apiVersion", document.text("apiVersion"));
            }
            add(objects, item, kinds)?;
        }
        return Ok(());
    }

    let shown = format!("{} {:?}", document.text("kind"), name(&document));
    let object = validated(&document, kinds).context(shown.clone())?;
    let is_same = |other: &Value| other["kind"] == object["kind"] && name(other) == name(&object);
    ensure!(!objects.iter().any(is_same), "{shown} is defined twice");
    objects.push(object);
    Ok(())
}

fn validated(document: &Value, kinds: &[&str]) -> Result<Value> {
    let kind = document.text("kind");
    let info = apimachinery::resources::find_kind(GROUP, "v1", kind)
        .filter(|_| kinds.contains(&kind) && document["apiVersion"] == API_VERSION)
        .with_context(|| format!("this directory can hold only {} of {API_VERSION}", kinds.join(" and ")))?;

    let shape = Shape::builtin(GROUP, "v1", kind);
    let (mut object, problems) =
        decoding::decode(document.to_string().as_bytes(), Encoding::Json, Strictness::Warn, shape)?;
    ensure!(problems.is_empty(), "{}", problems.join(", "));

    let rules = api::strategy(GROUP, info.resource);
    rules.defaults(&mut object);
    config_file::aggregate(&rules.validate(&object))?;
    // A file counts as stored, because stricter rules must not keep an upgraded server from starting.
    config_file::aggregate(&configuration::errors(info.resource, &object, None, expression::Stored::All))?;
    ensure!(name(&object).ends_with(STATIC_SUFFIX), "the name must end with {STATIC_SUFFIX}");

    // Whoever could change a Service or a parameter through the API could lift the rule.
    for field in ["spec.paramKind", "spec.paramRef"] {
        ensure!(!object.has(field), "{field} is not supported in static manifests");
    }
    ensure!(
        !object.list("webhooks").iter().any(|webhook| webhook.has("clientConfig.service")),
        "clientConfig.service is not supported in static manifests; use clientConfig.url"
    );
    Ok(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, \
        metadata: {name: p.static.k8s.io}, spec: {validations: [{expression: 'false'}], matchConstraints: \
        {resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [pods]}]}}}";
    const BINDING: &str = "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, \
        metadata: {name: p.static.k8s.io}, spec: {policyName: p.static.k8s.io, validationActions: [Deny]}}";
    const WEBHOOK: &str = "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, \
        metadata: {name: w.static.k8s.io}, webhooks: [{name: w.example.com, sideEffects: None, \
        admissionReviewVersions: [v1], clientConfig: {service: {namespace: a, name: b}}}]}";

    fn parsed(text: String) -> Result<Vec<Value>> {
        let kinds = [
            "ValidatingAdmissionPolicy",
            "ValidatingAdmissionPolicyBinding",
            "ValidatingWebhookConfiguration",
        ];
        parse(&[("a.yaml".into(), text)], &kinds)
    }

    #[test]
    fn every_document_and_item_is_read_and_gets_its_defaults() {
        for text in [
            format!("# A comment.\n---\n{POLICY}\n--- {BINDING}\n---\n"),
            format!("apiVersion: v1\nkind: List\nitems: [{POLICY}, {BINDING}]"),
        ] {
            let objects = parsed(text).unwrap();
            assert_eq!(objects.len(), 2);
            assert_eq!(objects[0]["spec"]["failurePolicy"], "Fail");
        }
    }

    #[test]
    fn a_manifest_that_would_not_be_enforced_as_written_is_refused() {
        for (text, want) in [
            (POLICY.replace(".static.k8s.io", ""), "must end with"),
            (POLICY.replace("Validating", "Mutating"), "can hold only"),
            (POLICY.replace("io/v1", "io/v1beta1"), "can hold only"),
            (POLICY.replace("spec: {", "spec: {failurPolicy: Fail, "), "failurPolicy"),
            (POLICY.replace("spec: {", "spec: {}, spec: {"), "already set"),
            (POLICY.replace("spec: {", "spec: {paramKind: {apiVersion: v1, kind: Secret}, "), "paramKind"),
            (POLICY.replace("'false'", "'1 +'"), "compilation failed"),
            (POLICY.replace("CREATE", "MAKE"), "MAKE"),
            (format!("{POLICY}\n---\n{POLICY}"), "twice"),
            (format!("{POLICY}\n{BINDING}"), "a.yaml"),
            (BINDING.to_owned(), "not in its directory"),
            (WEBHOOK.to_owned(), "use clientConfig.url"),
        ] {
            let error = format!("{:#}", parsed(text).expect_err(want));
            assert!(error.contains(want), "{want}: {error}");
        }
    }
}
