//! Equivalent versions of a resource: rule matching, and object conversion for webhooks and policies.

use std::borrow::Cow;

use apimachinery::codec::{self, Strictness};
use apimachinery::resources::api_version;
use apimachinery::schema::{self, Schema};
use apimachinery::status::Status;
use parking_lot::Mutex;
use serde_json::Value;

use crate::interfaces::{Presented, Versions};
use crate::resource::{Entry, builtin};
use crate::security::failure;

/// The number of converted objects cached per request: each may cost a conversion webhook call.
const KEPT: usize = 8;

struct Converted {
    from: Value,
    api_version: String,
    to: Value,
}

/// The versions of a served resource, or of none.
#[derive(Default)]
pub struct VersionsOf<'a> {
    entry: Option<&'a Entry>,
    converted: Mutex<Vec<Converted>>,
}

impl std::fmt::Debug for VersionsOf<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VersionsOf").finish_non_exhaustive()
    }
}

impl Versions for VersionsOf<'_> {
    fn others(&self, group: &str, version: &str, resource: &str) -> Vec<(String, String)> {
        match self.entry {
            Some(entry) => entry.strategy.other_versions(),
            None => builtin::other_versions(group, version, resource),
        }
    }

    /// Objects of other groups (options of connect requests, scales) stay as they are.
    fn present<'a>(&self, object: &'a Value, presented: &Presented) -> Result<Cow<'a, Value>, Status> {
        if !object.is_object() || object.get("metadata").is_none() {
            return Ok(Cow::Borrowed(object));
        }
        let to = api_version(&presented.group, &presented.version);
        let from = object["apiVersion"].as_str().unwrap_or(&to);
        let group = from.rsplit_once('/').map_or("", |(group, _)| group);
        let stored_in = self.entry.map(|e| e.storage_group.as_str());
        if group != presented.group && stored_in != Some(group) && !self.is_own_group(group) {
            return Ok(Cow::Borrowed(object));
        }
        let mut object = match object["apiVersion"] == to.as_str() {
            true => Cow::Borrowed(object),
            false => Cow::Owned(self.convert(object, &to)?),
        };
        if object.get("kind").is_none() {
            object.to_mut()["kind"] = Value::String(presented.kind.clone());
        }
        Ok(object)
    }

    fn schema(&self, presented: &Presented) -> Option<&Schema> {
        let Presented { group, version, kind, .. } = presented;
        let own = self.entry.filter(|entry| entry.kind == *kind);
        let custom = own.and_then(|entry| entry.strategy.custom_schema(&api_version(group, version)));
        custom.or(schema::for_kind(group, version, kind))
    }

    /// Reads the patched object as a request's body is read. Validation relies on that, and one stored field of the wrong
    /// type would fail every typed client's list of the resource.
    fn restore(&self, object: Value, original: &Value) -> Result<Value, Status> {
        let mut restored = match original["apiVersion"].as_str() {
            Some(own) if object["apiVersion"] != own => self.convert(&object, own)?,
            _ => object,
        };

        // A subresource may have another kind.
        let entry = self.entry.filter(|entry| restored["kind"] == entry.kind.as_str());
        let built_in = entry.filter(|entry| !entry.strategy.is_unstructured());
        let version = restored["apiVersion"].as_str().unwrap_or_default();
        if let Some(schema) = built_in.and_then(|entry| entry.strategy.converted_schema(version)) {
            restored = codec::into_normalized(restored, schema).map_err(failure::internal)?;
            apimachinery::defaults::apply(&mut restored, schema);
        } else if restored["metadata"].is_object() {
            codec::normalize(&restored["metadata"], schema::object_meta(), Strictness::Ignore)
                .map_err(failure::internal)?;
        }

        // The plugins, policies and webhooks that follow rely on defaults.
        if let Some(entry) = entry {
            entry.strategy.defaults(&mut restored);
        }
        Ok(restored)
    }
}

impl<'a> VersionsOf<'a> {
    pub fn new(entry: &'a Entry) -> VersionsOf<'a> {
        VersionsOf { entry: Some(entry), converted: Mutex::default() }
    }

    fn is_own_group(&self, group: &str) -> bool {
        self.entry.is_some_and(|e| e.group == group)
    }

    fn convert(&self, object: &Value, to: &str) -> Result<Value, Status> {
        let before = |c: &&Converted| c.api_version == to && c.from == *object;
        if let Some(found) = self.converted.lock().iter().find(before) {
            return Ok(found.to.clone());
        }
        let mut result = object.clone();
        match self.entry {
            Some(entry) => entry.strategy.convert(&mut result, to)?,
            None => builtin::convert(&mut result, to),
        }
        let mut converted = self.converted.lock();
        if converted.len() == KEPT {
            converted.remove(0);
        }
        converted.push(Converted { from: object.clone(), api_version: to.to_owned(), to: result.clone() });
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rules_on_other_versions_and_groups_of_a_resource_match() {
        let others = |g: &str, v: &str, r: &str| VersionsOf::default().others(g, v, r);
        let pair = |g: &str, v: &str| (g.to_owned(), v.to_owned());
        assert_eq!(others("autoscaling", "v1", "horizontalpodautoscalers"), [pair("autoscaling", "v2")]);
        assert_eq!(others("", "v1", "events"), [pair("events.k8s.io", "v1")]);
        assert_eq!(others("", "v1", "pods"), []);
    }

    #[test]
    fn objects_are_converted_for_the_presented_version_and_back() {
        let presented = |group: &str, version: &str| Presented {
            group: group.into(),
            version: version.into(),
            resource: "x".into(),
            kind: "HorizontalPodAutoscaler".into(),
        };
        let versions = VersionsOf::default();
        let stored = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
            "spec": {"maxReplicas": 3, "metrics": [{"type": "Resource",
                "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 70}}}]}});
        let shown = versions.present(&stored, &presented("autoscaling", "v1")).unwrap();
        assert_eq!(shown["apiVersion"], "autoscaling/v1");
        assert_eq!(shown["spec"]["targetCPUUtilizationPercentage"], 70);
        assert_eq!(
            versions.restore(shown.into_owned(), &stored).unwrap()["spec"]["metrics"],
            stored["spec"]["metrics"]
        );
        let scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {}});
        assert_eq!(*versions.present(&scale, &presented("apps", "v1")).unwrap(), scale);
    }
}
