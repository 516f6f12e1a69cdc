//! The objects of an informer, with their indexes. Pure.
//!
//! Each object has one [`Slot`], which the ordered set and all indexes point to. Most changes leave an object under the
//! same keys, so they cost one hash lookup and search no ordered set.

// A slot is ordered by its key alone, which never changes.
#![allow(clippy::mutable_key_type)]

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::ops::Bound;
use std::sync::Arc;

use apimachinery::object::Encoded;
use hashbrown::{DefaultHashBuilder, HashMap, HashTable};
use parking_lot::Mutex;

/// Returns the keys under which an index lists an object.
pub(crate) type Extract = fn(&Encoded) -> Vec<String>;

/// Sorts before every character of a namespace, so that keys are ordered by namespace first.
const SEPARATOR: &str = "\0";

/// Holds the current revision of one object.
struct Slot {
    /// The namespace, [`SEPARATOR`] and the name.
    key: Box<str>,
    namespace_len: usize,
    object: Mutex<Arc<Encoded>>,
}

/// A slot in a set that is ordered by namespace and name.
#[derive(Clone)]
struct Entry(Arc<Slot>);

impl Entry {
    fn new(object: Arc<Encoded>) -> Entry {
        Entry(Arc::new(Slot {
            key: [object.namespace(), SEPARATOR, object.name()].concat().into(),
            namespace_len: object.namespace().len(),
            object: Mutex::new(object),
        }))
    }

    /// The namespace and the name.
    fn names(&self) -> (&str, &str) {
        let (namespace, rest) = self.0.key.split_at(self.0.namespace_len);
        (namespace, &rest[SEPARATOR.len()..])
    }

    fn object(&self) -> Arc<Encoded> {
        self.0.object.lock().clone()
    }
}

impl Borrow<str> for Entry {
    fn borrow(&self) -> &str {
        &self.0.key
    }
}

impl Ord for Entry {
    fn cmp(&self, other: &Entry) -> Ordering {
        self.0.key.cmp(&other.0.key)
    }
}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Entry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for Entry {}

/// The objects of a store by the keys that one function extracts.
pub(crate) struct Index {
    extract: Extract,
    entries: HashMap<Box<str>, BTreeSet<Entry>>,
}

impl Index {
    /// The objects under `key`, ordered by namespace and name.
    pub(crate) fn objects(&self, key: &str) -> Vec<Arc<Encoded>> {
        self.entries.get(key).map(|set| set.iter().map(Entry::object).collect()).unwrap_or_default()
    }

    pub(crate) fn count(&self, key: &str) -> usize {
        self.entries.get(key).map_or(0, BTreeSet::len)
    }

    /// The keys under which a revision that this index has seen is listed.
    fn keys_of(&self, object: &Encoded) -> Vec<String> {
        // Indexes of rare features are mostly empty.
        if self.entries.is_empty() { Vec::new() } else { (self.extract)(object) }
    }

    fn insert(&mut self, entry: &Entry, keys: Vec<String>) {
        for key in keys {
            self.entries.entry(key.into()).or_default().insert(entry.clone());
        }
    }

    fn remove(&mut self, entry: &Entry, keys: &[String]) {
        for key in keys {
            if let Some(set) = self.entries.get_mut(key.as_str())
                && set.remove(entry)
                && set.is_empty()
            {
                self.entries.remove(key.as_str());
            }
        }
    }
}

#[derive(Default)]
pub(crate) struct Store {
    by_name: HashTable<Entry>,
    hasher: DefaultHashBuilder,
    ordered: BTreeSet<Entry>,
    indexes: Vec<(&'static str, Index)>,
}

impl Store {
    pub(crate) fn len(&self) -> usize {
        self.ordered.len()
    }

    fn entry(&self, names: (&str, &str)) -> Option<&Entry> {
        self.by_name.find(self.hasher.hash_one(names), |entry| entry.names() == names)
    }

    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
        self.entry((namespace, name)).map(Entry::object)
    }

    /// All objects, ordered by namespace and name.
    pub(crate) fn all(&self) -> Vec<Arc<Encoded>> {
        self.ordered.iter().map(Entry::object).collect()
    }

    /// The objects of one namespace, ordered by name.
    pub(crate) fn in_namespace(&self, namespace: &str) -> Vec<Arc<Encoded>> {
        let first = [namespace, SEPARATOR].concat();
        let entries = self.ordered.range::<str, _>((Bound::Included(first.as_str()), Bound::Unbounded));
        entries.take_while(|entry| entry.names().0 == namespace).map(Entry::object).collect()
    }

    /// Adds an object or replaces its revision. Returns the revision that it replaces.
    pub(crate) fn put(&mut self, new: &Arc<Encoded>) -> Option<Arc<Encoded>> {
        let Some(entry) = self.entry((new.namespace(), new.name())).cloned() else {
            self.insert(new);
            return None;
        };

        let old = std::mem::replace(&mut *entry.0.object.lock(), new.clone());
        for (_, index) in &mut self.indexes {
            let old_keys = index.keys_of(&old);
            let new_keys = (index.extract)(new);
            if old_keys != new_keys {
                index.remove(&entry, &old_keys);
                index.insert(&entry, new_keys);
            }
        }
        Some(old)
    }

    fn insert(&mut self, object: &Arc<Encoded>) {
        let entry = Entry::new(object.clone());
        for (_, index) in &mut self.indexes {
            index.insert(&entry, (index.extract)(object));
        }

        let hash = |entry: &Entry| self.hasher.hash_one(entry.names());
        self.by_name.insert_unique(hash(&entry), entry.clone(), hash);
        self.ordered.insert(entry);
    }

    /// Removes an object, and returns its last revision.
    pub(crate) fn remove(&mut self, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
        let names = (namespace, name);
        let found = self.by_name.find_entry(self.hasher.hash_one(names), |entry| entry.names() == names);
        let (entry, _) = found.ok()?.remove();
        self.ordered.remove(&entry);

        // Gives the memory of a past peak back.
        if self.by_name.len() < self.by_name.capacity() / 8 {
            self.by_name.shrink_to_fit(|entry| self.hasher.hash_one(entry.names()));
        }

        let old = entry.object();
        for (_, index) in &mut self.indexes {
            let keys = index.keys_of(&old);
            index.remove(&entry, &keys);
        }
        Some(old)
    }

    pub(crate) fn index(&self, name: &str) -> Option<&Index> {
        self.indexes.iter().find(|(known, _)| *known == name).map(|(_, index)| index)
    }

    /// Adds an index unless one of that name is there.
    pub(crate) fn add_index(&mut self, name: &'static str, extract: Extract) {
        if self.index(name).is_some() {
            return;
        }

        let mut index = Index { extract, entries: HashMap::new() };
        for entry in &self.ordered {
            index.insert(entry, extract(&entry.object()));
        }
        self.indexes.push((name, index));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    fn color(object: &Encoded) -> Vec<String> {
        object.attributes.label("color").map(str::to_owned).into_iter().collect()
    }

    fn revisions<'a>(objects: impl IntoIterator<Item = &'a Arc<Encoded>>) -> Vec<u64> {
        objects.into_iter().map(|object| object.resource_version).collect()
    }

    #[test]
    fn every_way_to_an_object_finds_its_current_revision_in_order() {
        // Some namespaces begin with others, and go on with a character that sorts before a slash.
        let namespaces = ["", "a", "a-b", "ab"];
        let mut store = Store::default();
        let mut model = BTreeMap::<(&str, String), Arc<Encoded>>::new();

        for step in 0..400 {
            if step == 20 {
                store.add_index("color", color);
            }
            let namespace = namespaces[step % 4];
            let name = format!("o{}", step % 11);
            let key = (namespace, name.clone());

            let (old, expected) = if step % 7 == 0 || step > 340 {
                (store.remove(namespace, &name), model.remove(&key))
            } else {
                let labels = [json!({}), json!({"color": "red"}), json!({"color": "blue"})];
                let metadata = json!({"namespace": namespace, "name": name, "labels": labels[step / 70 % 3]});
                let body = json!({"metadata": metadata}).to_string();
                let new = Arc::new(Encoded::new(body.into(), step as u64, |_| vec![]).unwrap());
                (store.put(&new), model.insert(key.clone(), new))
            };

            assert_eq!(revisions(&old), revisions(&expected));
            assert_eq!(revisions(&store.get(namespace, &name)), revisions(model.get(&key)));
            assert_eq!(revisions(&store.all()), revisions(model.values()));
            let neighbours = model.values().filter(|object| object.namespace() == namespace);
            assert_eq!(revisions(&store.in_namespace(namespace)), revisions(neighbours));
            if let Some(index) = store.index("color") {
                let red = model.values().filter(|object| color(object) == ["red"]);
                assert_eq!(revisions(&index.objects("red")), revisions(red));
            }
        }

        assert_eq!(store.len(), 0);
        assert!(store.by_name.is_empty() && store.indexes[0].1.entries.is_empty());
    }
}
