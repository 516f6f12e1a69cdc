//! Chooses the files to delete when there are too many. Whoever takes the most space loses first.

use std::collections::BTreeMap;
use std::time::SystemTime;

use erased::Sort;

pub struct File {
    /// `NAMESPACE.FAMILY.` and more. A family is the workloads whose names begin with the same word, such as the Jobs
    /// that one program keeps creating.
    pub name: String,
    pub bytes: u64,
    pub modified: SystemTime,
}

#[derive(Default)]
struct Group<T> {
    bytes: u64,
    members: T,
}

type Families<'a> = BTreeMap<&'a str, Group<Vec<&'a File>>>;

/// Takes the oldest file of the largest family in the largest namespace, until the rest fits into `limit`.
pub fn excess(files: &mut [File], limit: u64) -> Vec<&str> {
    files.order_by_key(|file| std::cmp::Reverse(file.modified));

    let mut total = 0;
    let mut namespaces: BTreeMap<&str, Group<Families<'_>>> = BTreeMap::new();
    for file in files.iter() {
        let mut parts = file.name.split('.');
        let namespace = namespaces.entry(parts.next().unwrap_or_default()).or_default();
        let family = namespace.members.entry(parts.next().unwrap_or_default()).or_default();
        family.members.push(file);
        family.bytes += file.bytes;
        namespace.bytes += file.bytes;
        total += file.bytes;
    }

    let mut excess = vec![];
    while total > limit
        && let Some(namespace) = namespaces.values_mut().max_by_key(|namespace| namespace.bytes)
        && let Some(family) = namespace.members.values_mut().max_by_key(|family| family.bytes)
        && let Some(file) = family.members.pop()
    {
        family.bytes -= file.bytes;
        namespace.bytes -= file.bytes;
        total -= file.bytes;
        excess.push(file.name.as_str());
    }
    excess
}
