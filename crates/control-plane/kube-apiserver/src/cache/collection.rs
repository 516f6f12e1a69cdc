//! The current objects of one resource, in key order. A kubelet selects by name or by node, and neither selection looks
//! at other objects.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use apimachinery::object::{Attributes, Encoded};

/// The field that names the node of a pod, a ResourceSlice or a PodCertificateRequest.
pub const NODE_FIELD: &str = "spec.nodeName";
const NAME_FIELD: &str = "metadata.name";

/// Which objects of a resource a read wants.
#[derive(Clone, Copy, Default)]
pub struct Filter<'a> {
    /// Empty, or `namespace/`.
    pub prefix: &'a str,
    pub matches: Option<&'a dyn Fn(&Attributes) -> bool>,
    /// A field, and its value in every object that `matches` accepts.
    pub required: Option<(&'a str, &'a str)>,
}

/// Whether the objects with this value of a field are found without a scan.
pub fn is_indexed(field: &str, value: &str) -> bool {
    matches!(field, NAME_FIELD | NODE_FIELD) && !value.is_empty()
}

type Objects<'a> = Box<dyn Iterator<Item = &'a Arc<Encoded>> + 'a>;

#[derive(Default)]
pub(super) struct Collection {
    by_key: BTreeMap<Arc<str>, Arc<Encoded>>,
    keys_by_node: HashMap<Box<str>, BTreeSet<Arc<str>>>,
}

fn node_of(object: &Encoded) -> Option<&str> {
    object.attributes.field(NODE_FIELD).filter(|node| !node.is_empty())
}

impl Collection {
    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(super) fn get(&self, key: &str) -> Option<&Arc<Encoded>> {
        self.by_key.get(key)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Arc<Encoded>> {
        self.by_key.values()
    }

    /// Adds an object or replaces it, and returns the revision that it replaces.
    pub(super) fn insert(&mut self, key: Arc<str>, object: Arc<Encoded>) -> Option<Arc<Encoded>> {
        let previous = self.by_key.insert(key.clone(), object.clone());

        let (before, now) = (previous.as_deref().and_then(node_of), node_of(&object));
        if before != now {
            self.unlist(before, &key);
            if let Some(node) = now {
                self.keys_by_node.entry(node.into()).or_default().insert(key);
            }
        }
        previous
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Arc<Encoded>> {
        let last = self.by_key.remove(key)?;
        self.unlist(node_of(&last), key);
        Some(last)
    }

    fn unlist(&mut self, node: Option<&str>, key: &str) {
        if let Some(node) = node
            && let Some(keys) = self.keys_by_node.get_mut(node)
            && keys.remove(key)
            && keys.is_empty()
        {
            self.keys_by_node.remove(node);
        }
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&str) -> bool) {
        let kept = std::mem::take(&mut self.by_key).into_iter().filter(|(key, _)| keeps(key));
        *self = kept.collect();
    }

    /// The objects that `filter` wants, in key order.
    pub(super) fn select<'a>(&'a self, filter: Filter<'a>) -> impl Iterator<Item = &'a Arc<Encoded>> {
        let is_wanted =
            move |object: &&Arc<Encoded>| filter.matches.is_none_or(|matches| matches(&object.attributes));
        self.candidates(filter).filter(is_wanted)
    }

    /// The only object that `filter` can want, if it selects by name and that object exists.
    pub(super) fn named(&self, Filter { prefix, required, .. }: Filter<'_>) -> Option<&Arc<Encoded>> {
        let (_, name) = required.filter(|(field, _)| *field == NAME_FIELD && self.is_name_key(prefix))?;
        self.get(&[prefix, name].concat())
    }

    /// Whether a name and `prefix` make a key. Without a namespace, each namespace may have an object of one name.
    fn is_name_key(&self, prefix: &str) -> bool {
        !prefix.is_empty() || self.values().next().is_none_or(|any| any.namespace().is_empty())
    }

    fn candidates<'a>(&'a self, Filter { prefix, required, .. }: Filter<'a>) -> Objects<'a> {
        match required.filter(|(field, value)| is_indexed(field, value)) {
            Some((NODE_FIELD, node)) => {
                let keys = self.keys_by_node.get(node).into_iter().flatten();
                Box::new(
                    keys.filter(move |key| key.starts_with(prefix)).filter_map(|key| self.by_key.get(key)),
                )
            }
            Some((NAME_FIELD, name)) if self.is_name_key(prefix) => {
                Box::new(self.get(&[prefix, name].concat()).into_iter())
            }
            _ => self.under(prefix),
        }
    }

    fn under(&self, prefix: &str) -> Objects<'_> {
        let Some(namespace) = prefix.strip_suffix('/') else { return Box::new(self.values()) };

        // The digit zero is the character after the slash.
        let end = [namespace, "0"].concat();
        let range = self.by_key.range::<str, _>((Bound::Included(prefix), Bound::Excluded(end.as_str())));
        Box::new(range.map(|(_, object)| object))
    }

    pub(super) fn count_under(&self, prefix: &str) -> usize {
        if prefix.is_empty() { self.len() } else { self.under(prefix).count() }
    }
}

impl FromIterator<(Arc<str>, Arc<Encoded>)> for Collection {
    /// Builds the map at once, which leaves its nodes full. Insertions in key order would leave them half empty.
    fn from_iter<I: IntoIterator<Item = (Arc<str>, Arc<Encoded>)>>(objects: I) -> Collection {
        let mut collection =
            Collection { by_key: objects.into_iter().collect(), keys_by_node: HashMap::new() };
        for (key, object) in &collection.by_key {
            if let Some(node) = node_of(object) {
                collection.keys_by_node.entry(node.into()).or_default().insert(key.clone());
            }
        }
        collection
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use apimachinery::object::object_key;
    use serde_json::json;

    use super::*;

    fn object(namespace: &str, name: &str, node: &str) -> (Arc<str>, Arc<Encoded>) {
        let body = json!({"metadata": {"namespace": namespace, "name": name}}).to_string();
        let encoded = Encoded::new(body.into(), 1, |_| vec![(NODE_FIELD, node.to_owned())]).unwrap();
        (object_key(namespace, name).into(), Arc::new(encoded))
    }

    /// The keys of the objects with this value of a field, and how many objects were looked at.
    fn find(collection: &Collection, prefix: &str, field: &str, value: &str) -> (Vec<String>, usize) {
        let looked_at = Cell::new(0);
        let matches = |attributes: &Attributes| {
            looked_at.set(looked_at.get() + 1);
            attributes.field(field) == Some(value)
        };
        let filter = Filter { prefix, matches: Some(&matches), required: Some((field, value)) };
        let keys = collection.select(filter).map(|object| object.key()).collect();
        (keys, looked_at.get())
    }

    #[test]
    fn a_kubelet_s_selections_cost_the_same_at_ten_times_the_size() {
        for nodes in [10, 100] {
            let pods: Collection =
                (0..nodes * 3).map(|i| object("a", &format!("p{i}"), &format!("n{}", i / 3))).collect();
            let of_node = ["a/p3", "a/p4", "a/p5"].map(str::to_owned).to_vec();
            assert_eq!(find(&pods, "", NODE_FIELD, "n1"), (of_node, 3));
            assert_eq!(find(&pods, "a/", NAME_FIELD, "p7"), (vec!["a/p7".to_owned()], 1));

            let all_nodes: Collection = (0..nodes).map(|i| object("", &format!("n{i}"), "")).collect();
            assert_eq!(find(&all_nodes, "", NAME_FIELD, "n7"), (vec!["n7".to_owned()], 1));
        }
    }

    #[test]
    fn selections_follow_changes_and_stay_in_their_namespace() {
        let mut pods = Collection::default();
        for (namespace, name, node) in [
            ("a", "p", ""),
            ("a", "p", "n"),
            ("a-b", "p", "n"),
            ("a0", "q", "m"),
            ("a0", "q", "n"),
            ("a", "r", ""),
        ] {
            let (key, pod) = object(namespace, name, node);
            pods.insert(key, pod);
        }

        assert_eq!(find(&pods, "", NODE_FIELD, "n").0, ["a-b/p", "a/p", "a0/q"]);
        assert_eq!(find(&pods, "a/", NODE_FIELD, "n").0, ["a/p"]);
        assert_eq!(find(&pods, "", NODE_FIELD, "").0, ["a/r"]);
        assert_eq!(find(&pods, "", NAME_FIELD, "p").0, ["a-b/p", "a/p"]);
        assert_eq!(pods.count_under("a/"), 2);

        pods.remove("a/p");
        pods.retain(|key| key != "a-b/p");
        assert_eq!(find(&pods, "", NODE_FIELD, "n"), (vec!["a0/q".to_owned()], 1));
        assert_eq!(pods.keys_by_node.len(), 1);
    }
}
