//! The currently served resources, by group, version and name.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::resources::ResourceInfo;
use apimachinery::version::Minor;

use super::Entry;

/// The currently served resources.
#[derive(Clone, Default)]
pub struct Table {
    /// The version of Kubernetes whose built-in resources these are.
    pub emulated: Minor,
    /// group → version → resource
    groups: BTreeMap<String, BTreeMap<String, BTreeMap<String, Arc<Entry>>>>,
    /// Precomputed results of [`Table::find_any`], by group and resource: it is called many times for every request.
    any: hashbrown::HashMap<Name, Arc<Entry>>,
}

#[derive(Clone, Hash, PartialEq, Eq)]
struct Name {
    group: String,
    resource: String,
}

#[derive(Hash)]
struct NameRef<'a> {
    group: &'a str,
    resource: &'a str,
}

impl hashbrown::Equivalent<Name> for NameRef<'_> {
    fn equivalent(&self, name: &Name) -> bool {
        self.resource == name.resource && self.group == name.group
    }
}

impl Table {
    pub fn find(&self, group: &str, version: &str, resource: &str) -> Option<&Arc<Entry>> {
        // Most requests are for the storage version, which takes one lookup.
        let usual = self.find_any(group, resource).filter(|entry| entry.version == version);
        usual.or_else(|| self.groups.get(group)?.get(version)?.get(resource))
    }

    pub fn serves(&self, info: &ResourceInfo) -> bool {
        self.find(info.group, info.version, info.resource).is_some()
    }

    /// A resource in its storage version, or else in any.
    pub fn find_any(&self, group: &str, resource: &str) -> Option<&Arc<Entry>> {
        self.any.get(&NameRef { group, resource })
    }

    fn choose_any(&self, group: &str, resource: &str) -> Option<&Arc<Entry>> {
        let versions = self.groups.get(group)?;
        let mut found = versions.values().filter_map(|v| v.get(resource));
        let first = found.next()?;
        Some(if first.is_storage_version() {
            first
        } else {
            found.find(|e| e.is_storage_version()).unwrap_or(first)
        })
    }

    pub fn find_kind(&self, group: &str, version: &str, kind: &str) -> Option<&Arc<Entry>> {
        self.groups.get(group)?.get(version)?.values().find(|e| e.kind == kind)
    }

    pub fn insert(&mut self, entry: Arc<Entry>) {
        let name = Name { group: entry.group.clone(), resource: entry.resource.clone() };
        self.groups
            .entry(entry.group.clone())
            .or_default()
            .entry(entry.version.clone())
            .or_default()
            .insert(entry.resource.clone(), entry);
        if let Some(any) = self.choose_any(&name.group, &name.resource).cloned() {
            self.any.insert(name, any);
        }
    }

    /// Removes every version of a resource.
    pub fn remove(&mut self, group: &str, resource: &str) {
        self.any.remove(&NameRef { group, resource });
        if let Some(versions) = self.groups.get_mut(group) {
            for resources in versions.values_mut() {
                resources.remove(resource);
            }
            versions.retain(|_, r| !r.is_empty());
            if versions.is_empty() {
                self.groups.remove(group);
            }
        }
    }

    pub fn groups(&self) -> impl Iterator<Item = (&str, &BTreeMap<String, BTreeMap<String, Arc<Entry>>>)> {
        self.groups.iter().map(|(g, v)| (g.as_str(), v))
    }

    pub fn group_versions(&self) -> Vec<(String, String)> {
        let pairs =
            self.groups().flat_map(|(g, versions)| versions.keys().map(move |v| (g.to_owned(), v.clone())));
        pairs.collect()
    }

    pub fn version(&self, group: &str, version: &str) -> Option<&BTreeMap<String, Arc<Entry>>> {
        self.groups.get(group)?.get(version)
    }

    pub fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.groups.values().flat_map(|v| v.values()).flat_map(|r| r.values())
    }
}
