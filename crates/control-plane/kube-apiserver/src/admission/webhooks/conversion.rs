//! Conversion webhooks: servers that turn custom resources of one version into another.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::field_path::Path;
use apimachinery::limits::Extent;
use apimachinery::status::Status;
use apimachinery::validation;
use serde_json::{Value, json};

use super::client::Client;
use crate::aggregate::aggregate;
use crate::interfaces::Objects;
use crate::security::failure;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Converts the objects of one custom resource definition.
pub struct Conversion {
    objects: Arc<dyn Objects>,
    client: Client,
    client_config: Value,
    review_version: Option<&'static str>,
}

impl std::fmt::Debug for Conversion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Conversion").field("client_config", &self.client_config).finish_non_exhaustive()
    }
}

impl Conversion {
    /// `spec` is that of a CustomResourceDefinition; `None` when its strategy is not `Webhook`.
    pub fn new(objects: Arc<dyn Objects>, spec: &Value) -> Option<Conversion> {
        if spec["conversion"]["strategy"] != "Webhook" {
            return None;
        }
        let webhook = &spec["conversion"]["webhook"];
        let versions = webhook["conversionReviewVersions"].as_array().map(Vec::as_slice).unwrap_or_default();
        let review_version = versions.iter().find_map(|v| match v.as_str() {
            Some("v1") => Some("v1"),
            Some("v1beta1") => Some("v1beta1"),
            _ => None,
        });
        Some(Conversion {
            objects,
            client: Client::default(),
            client_config: webhook["clientConfig"].clone(),
            review_version,
        })
    }

    pub async fn convert(&self, object: Value, to: &str) -> Result<Value, Status> {
        let described = format!(
            "{}, Kind={}",
            object["apiVersion"].as_str().unwrap_or_default(),
            object["kind"].as_str().unwrap_or_default()
        );
        let fail =
            |why: String| failure::internal(format!("conversion webhook for {described} failed: {why}"));
        let Some(version) = self.review_version else {
            return Err(fail("it accepts no known ConversionReview version (v1, v1beta1)".into()));
        };
        let uid = uuid::Uuid::new_v4().to_string();
        let review = json!({
            "apiVersion": format!("apiextensions.k8s.io/{version}"),
            "kind": "ConversionReview",
            "request": {"uid": uid, "desiredAPIVersion": to, "objects": [object]},
        });
        let answer = self.client.post(&*self.objects, &self.client_config, &review, TIMEOUT).await;
        // A v1beta1 webhook need not repeat the UID.
        let uid = (version == "v1").then_some(uid.as_str());
        converted(&object, to, uid, &answer.map_err(|why| fail(why.to_string()))?).map_err(fail)
    }

    /// [`Conversion::convert`] for callers that cannot await; the thread's other tasks move to other threads meanwhile.
    pub fn convert_blocking(&self, object: Value, to: &str) -> Result<Value, Status> {
        use tokio::runtime::{Handle, RuntimeFlavor};
        let handle = Handle::try_current().map_err(failure::internal)?;
        if handle.runtime_flavor() == RuntimeFlavor::CurrentThread {
            return Err(failure::internal("conversion webhooks need a runtime with several threads"));
        }
        tokio::task::block_in_place(|| handle.block_on(self.convert(object, to)))
    }
}

/// Extracts the converted object from a webhook's response. Its identity must not change; its labels and annotations
/// may.
fn converted(object: &Value, to: &str, uid: Option<&str>, answer: &Value) -> Result<Value, String> {
    let response = &answer["response"];
    if !response.is_object() {
        return Err("no response provided".into());
    }
    if let Some(uid) = uid
        && response["uid"] != uid
    {
        let got = response["uid"].as_str().unwrap_or_default();
        return Err(format!("expected response.uid={uid:?}, got {got:?}"));
    }
    let result = &response["result"];
    if result["status"] != "Success" {
        let why = result["message"].as_str().filter(|m| !m.is_empty());
        return Err(why.unwrap_or("the conversion did not succeed, without explanation").to_owned());
    }
    let objects = response["convertedObjects"].as_array().map(Vec::as_slice).unwrap_or_default();
    let [one] = objects else {
        return Err(format!("webhook returned {} objects, expected 1", objects.len()));
    };
    if one["apiVersion"] != to {
        return Err(format!("invalid converted object at index 0: invalid groupVersion (expected {to})"));
    }
    if one["kind"] != object["kind"] {
        return Err("invalid converted object at index 0: the kind changed".into());
    }
    let (before, after) = (&object["metadata"], &one["metadata"]);
    for (field, what) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
        if before[field] != after[field] {
            return Err(format!(
                "invalid metadata in object at index 0: must have the same {what}: {} != {}",
                before[field], after[field]
            ));
        }
    }
    check_labels_and_annotations(before, after)
        .map_err(|why| format!("invalid metadata in object at index 0: {why}"))?;

    let mut out = one.clone();
    let mut metadata = before.clone();
    for field in ["labels", "annotations"] {
        if let Some(members) = metadata.as_object_mut() {
            match after.get(field).filter(|value| !value.is_null()) {
                Some(value) => members.insert(field.to_owned(), value.clone()),
                None => members.remove(field),
            };
        }
    }
    out["metadata"] = metadata;
    // A stored object that is beyond the limits must stay readable, whatever its other versions add to it.
    if Extent::of(object).check().is_ok() {
        Extent::of(&out).check().map_err(|why| format!("invalid converted object at index 0: {why}"))?;
    }
    Ok(out)
}

/// Validates what a webhook has changed. No later step does, and one malformed object fails every client's list.
fn check_labels_and_annotations(before: &Value, after: &Value) -> Result<(), String> {
    for field in ["labels", "annotations"] {
        let value = &after[field];
        if value.is_null() || *value == before[field] {
            continue;
        }
        if !value.as_object().is_some_and(|map| map.values().all(Value::is_string)) {
            return Err(format!("metadata.{field} must be a map of strings"));
        }

        let path = Path::new("metadata").child(field);
        let errors = match field {
            "labels" => validation::labels(value, &path),
            _ => validation::annotations(value, &path),
        };
        if !errors.is_empty() {
            return Err(aggregate(&errors));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_responses_are_validated() {
        let object = json!({"apiVersion": "g/v1", "kind": "K", "metadata": {"name": "n", "generation": 2, "labels": {"a": "b"}}});
        let answer = |object: Value| json!({"response": {"uid": "u", "result": {"status": "Success"}, "convertedObjects": [object]}});
        let good = json!({"apiVersion": "g/v2", "kind": "K", "metadata": {"name": "n", "generation": 9, "labels": {"c": "d"}}, "x": 1});
        let out = converted(&object, "g/v2", Some("u"), &answer(good.clone())).unwrap();
        assert_eq!((&out["x"], &out["metadata"]["generation"]), (&json!(1), &json!(2)));
        assert_eq!(out["metadata"]["labels"], json!({"c": "d"}));
        let mut renamed = good.clone();
        renamed["metadata"]["name"] = json!("other");
        let mut huge = good.clone();
        huge["x"] = "x".repeat(apimachinery::limits::BYTES_MAX).into();
        let labelled = |value: Value| {
            let mut object = good.clone();
            object["metadata"]["labels"]["c"] = value;
            answer(object)
        };
        for (answer, want) in [
            (labelled(json!(1)), "must be a map of strings"),
            (labelled(json!("a b")), "metadata.labels[c]: Invalid value"),
            (answer(huge), "would be larger than"),
            (json!({}), "no response provided"),
            (json!({"response": {"uid": "x"}}), "expected response.uid"),
            (json!({"response": {"uid": "u", "result": {"status": "Failure", "message": "no"}}}), "no"),
            (answer(object.clone()), "invalid groupVersion"),
            (answer(renamed), "must have the same name"),
        ] {
            assert!(converted(&object, "g/v2", Some("u"), &answer).unwrap_err().contains(want));
        }
    }
}
