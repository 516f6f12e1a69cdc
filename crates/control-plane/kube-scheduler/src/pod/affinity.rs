//! A pod's inter-pod affinity and anti-affinity terms, parsed once.

use std::collections::BTreeMap;

use apimachinery::selector::LabelSelector;
use k8s_openapi::api::core::v1::{Affinity, PodAffinityTerm, WeightedPodAffinityTerm};
use serde_json::Value;

use super::Pod;

/// Labels of namespaces, by name.
pub type NamespaceLabels = BTreeMap<String, BTreeMap<String, String>>;

#[derive(Clone, Debug, PartialEq)]
pub struct PodTerm {
    pub selector: LabelSelector,
    /// Defaults to the pod's namespace if the term has neither namespaces nor a namespace selector.
    pub namespaces: Vec<String>,
    pub namespace_selector: Option<LabelSelector>,
    pub topology_key: String,
    pub weight: i64,
}

impl PodTerm {
    fn parse(term: &PodAffinityTerm, weight: i64, namespace: &str) -> PodTerm {
        let selector = serde_json::to_value(&term.label_selector).unwrap_or(Value::Null);
        let mut namespaces = term.namespaces.clone().unwrap_or_default();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.push(namespace.to_owned());
        }
        let parse =
            |value: &Value| LabelSelector::from_value(value).unwrap_or_else(|_| LabelSelector::nothing());
        PodTerm {
            selector: parse(&selector),
            namespaces,
            namespace_selector: term
                .namespace_selector
                .as_ref()
                .map(|s| parse(&serde_json::to_value(s).unwrap_or_default())),
            topology_key: term.topology_key.clone(),
            weight,
        }
    }

    pub fn matches(&self, pod: &Pod, namespace_labels: &NamespaceLabels) -> bool {
        let namespace = self.namespaces.contains(&pod.namespace)
            || self.namespace_selector.as_ref().is_some_and(|s| {
                s.is_everything()
                    || namespace_labels
                        .get(&pod.namespace)
                        .is_some_and(|labels| s.matches_with(|k| labels.get(k).map(String::as_str)))
            });
        namespace && self.selector.matches_with(|k| pod.labels.get(k).map(String::as_str))
    }
}

/// A pod's terms, by kind.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodTerms {
    pub required: Vec<PodTerm>,
    pub required_anti: Vec<PodTerm>,
    pub preferred: Vec<PodTerm>,
    pub preferred_anti: Vec<PodTerm>,
}

impl PodTerms {
    /// `None` without pod affinity or anti-affinity terms. The pod's labels do not matter: the API server merged `matchLabelKeys`
    /// into the selectors when the pod was created, and later changes of labels must not change the terms.
    pub fn parse(
        affinity: &Affinity,
        namespace: &str,
        _labels: &BTreeMap<String, String>,
    ) -> Option<PodTerms> {
        let required = |terms: Option<&Vec<PodAffinityTerm>>| -> Vec<PodTerm> {
            terms.into_iter().flatten().map(|t| PodTerm::parse(t, 0, namespace)).collect()
        };
        let preferred = |terms: Option<&Vec<WeightedPodAffinityTerm>>| -> Vec<PodTerm> {
            let parse = |t: &WeightedPodAffinityTerm| {
                PodTerm::parse(&t.pod_affinity_term, t.weight.into(), namespace)
            };
            terms.into_iter().flatten().map(parse).collect()
        };
        let (with, apart) = (affinity.pod_affinity.as_ref(), affinity.pod_anti_affinity.as_ref());
        let terms = PodTerms {
            required: required(
                with.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref()),
            ),
            preferred: preferred(
                with.and_then(|a| a.preferred_during_scheduling_ignored_during_execution.as_ref()),
            ),
            required_anti: required(
                apart.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref()),
            ),
            preferred_anti: preferred(
                apart.and_then(|a| a.preferred_during_scheduling_ignored_during_execution.as_ref()),
            ),
        };
        (terms != PodTerms::default()).then_some(terms)
    }
}
