//! Sources of projected volumes that need an optional API.

use serde_json::Value;

use crate::features::Features;
use crate::strategy::Rules;
use crate::value::{Read, Write};

impl Rules {
    /// Drops the projected sources whose API is not served, unless the stored object has such a source. Returns a warning
    /// for each.
    pub fn drop_unserved_sources(
        &self,
        new: &mut Value,
        old: Option<&Value>,
        features: Features,
    ) -> Vec<String> {
        let (pod, old) = match (self.group, self.resource) {
            ("", "pods") => (Some(new), old),
            _ if self.template.is_empty() => (None, None),
            _ => (new.find_mut(self.template), old.map(|old| old.at(self.template))),
        };
        let Some(pod) = pod else { return Vec::new() };

        let mut warnings = Vec::new();
        for (kind, is_served) in
            [("clusterTrustBundle", features.trust_bundles), ("podCertificate", features.pod_certificates)]
        {
            let projects =
                |volume: &Value| volume.list("projected.sources").iter().any(|source| source.has(kind));
            if is_served || old.is_some_and(|old| old.list("spec.volumes").iter().any(projects)) {
                continue;
            }
            for volume in pod.list_mut("spec.volumes").filter(|volume| projects(volume)) {
                for source in volume.list_mut("projected.sources") {
                    source.remove(kind);
                }
                warnings.push(format!(
                    "volume {:?}: the source {kind} was dropped; it needs the API server's --runtime-config=certificates.k8s.io/v1beta1=true",
                    volume.text("name")
                ));
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sources_without_their_api_are_dropped_with_a_warning_unless_stored() {
        let sources = json!([{"podCertificate": {"keyPath": "k"}}, {"clusterTrustBundle": {"path": "b"}}]);
        let pod = json!({"spec": {"volumes": [{"name": "v", "projected": {"sources": sources}}]}});
        let deployment = json!({"spec": {"template": pod}});
        let features = Features { trust_bundles: true, ..Features::default() };
        for (group, resource, object) in [("", "pods", pod), ("apps", "deployments", deployment)] {
            let rules = crate::strategy(group, resource);
            let mut new = object.clone();
            assert!(rules.drop_unserved_sources(&mut new, Some(&object), features).is_empty());
            assert_eq!(new, object);

            assert_eq!(rules.drop_unserved_sources(&mut new, None, features).len(), 1);
            let text = new.to_string();
            assert!(text.contains("clusterTrustBundle") && !text.contains("podCertificate"), "{text}");
        }
    }
}
