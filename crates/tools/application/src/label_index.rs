//! Finds the pods or workloads that a Service selects, without a scan.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::Service;

use crate::object_ref::namespace_of;

type Labels = BTreeMap<String, String>;

/// An index of objects by label. The key is a namespace, a label's key and the label's value. The value has the objects
/// with that label, each with all its labels.
pub(crate) struct LabelIndex<'a, T>(HashMap<(&'a str, &'a str, &'a str), Vec<(&'a T, &'a Labels)>>);

impl<'a, T> LabelIndex<'a, T> {
    /// Indexes `objects`. `describe` returns an object's namespace, and the labels that Services select the object by.
    pub fn new(objects: &'a [T], describe: fn(&'a T) -> (&'a str, Option<&'a Labels>)) -> LabelIndex<'a, T> {
        let mut index: HashMap<_, Vec<_>> = HashMap::new();
        for object in objects {
            let (namespace, Some(labels)) = describe(object) else { continue };
            for (key, value) in labels {
                index.entry((namespace, key.as_str(), value.as_str())).or_default().push((object, labels));
            }
        }
        LabelIndex(index)
    }

    /// Returns the objects that the Service selects, in their original order. Only the objects with the selector's
    /// rarest label are visited.
    pub fn selected_by(&self, service: &'a Service) -> Vec<&'a T> {
        let Some(selector) = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else {
            return Vec::new();
        };
        let namespace = namespace_of(&service.metadata);

        let matches_by_label =
            selector.iter().map(|(key, value)| self.0.get(&(namespace, key.as_str(), value.as_str())));
        let fewest = matches_by_label.min_by_key(|found| found.map_or(0, Vec::len)).flatten();

        let has_all = |labels: &Labels| selector.iter().all(|(key, value)| labels.get(key) == Some(value));
        fewest
            .into_iter()
            .flatten()
            .filter(|(_, labels)| has_all(labels))
            .map(|(object, _)| *object)
            .collect()
    }
}
