//! The state of an nftables table, and the transactions that update it.
//!
//! Every object that rules are derived from owns a [`Part`]. A change to an object affects only its part; other
//! parts are neither listed nor touched. Several owners may share an element, chain or set, which is removed when
//! the last one releases it.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

/// How many elements go into one statement.
const BATCH: usize = 500;

/// The number of elements per transaction, when an update need not be atomic.
const STEP: usize = 10_000;

/// How long a chain stays, empty, after its last use: a kernel before 6.2 counts a map element's reference until some
/// time after its removal.
const STALE_FOR: Duration = Duration::from_secs(1);

pub type Name = Cow<'static, str>;

/// (set or map, key).
pub type ElementKey = (Name, String);

/// Everything a table holds for one owner.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// Sets with their type, flags and constant elements. A different definition needs a different name.
    pub sets: BTreeMap<Name, String>,
    /// Chains with their rules. One that several owners have must have the same rules with each of them.
    pub chains: BTreeMap<Name, Rules>,
    /// Elements of sets; of maps with what they map to.
    pub elements: BTreeMap<ElementKey, Option<String>>,
}

impl Part {
    pub fn is_empty(&self) -> bool {
        self.sets.is_empty() && self.chains.is_empty() && self.elements.is_empty()
    }
}

/// The rules of a chain, in order.
pub type Rules = Arc<Vec<String>>;
/// Nearly always one.
type Claims = SmallVec<(Arc<str>, Option<String>), 1>;

/// One desired table with what has been applied of it.
pub struct Table {
    /// Family and name.
    name: String,
    /// The base chains, maps and sets, which have no owner.
    base: String,
    parts: BTreeMap<Arc<str>, Part>,
    sets: HashMap<Name, (usize, String)>,
    chains: HashMap<Name, (usize, Rules)>,
    /// The owners of each element with their values; the first one wins.
    elements: HashMap<ElementKey, Claims>,
    stale: BTreeMap<Name, Instant>,
}

/// The previous kernel state of everything that a transaction touches.
#[derive(Default)]
struct Before {
    sets: BTreeMap<Name, bool>,
    chains: BTreeMap<Name, Option<Rules>>,
    elements: BTreeMap<ElementKey, Option<Option<String>>>,
}

impl Table {
    /// `name` is family and name; `base` the table's own text between its braces.
    pub fn new(name: impl Into<String>, base: impl Into<String>) -> Table {
        Table {
            name: name.into(),
            base: base.into(),
            parts: BTreeMap::new(),
            sets: HashMap::new(),
            chains: HashMap::new(),
            elements: HashMap::new(),
            stale: BTreeMap::new(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn part(&self, owner: &str) -> Option<&Part> {
        self.parts.get(owner)
    }

    pub(crate) fn owners(&self) -> impl Iterator<Item = &str> {
        self.parts.keys().map(|owner| &**owner)
    }

    /// The sets of all parts, with their definitions.
    pub(crate) fn sets(&self) -> impl Iterator<Item = (&Name, &str)> {
        self.sets.iter().map(|(name, (_, definition))| (name, definition.as_str()))
    }

    /// A copy with the base and only the parts of `owners`.
    pub(crate) fn only(&self, owners: &[&str]) -> Table {
        let mut copy = Table::new(&self.name, &self.base);
        let parts = owners.iter().map(|owner| ((*owner).to_owned(), self.part(owner).cloned()));
        copy.update(parts.collect(), Instant::now());
        copy
    }

    /// Returns whether the base changed, which takes a full transaction.
    pub fn set_base(&mut self, base: String) -> bool {
        let changed = self.base != base;
        self.base = base;
        changed
    }

    /// Stores new parts and returns the transaction that applies the difference; empty if nothing changed.
    pub fn update(&mut self, changes: Vec<(String, Option<Part>)>, now: Instant) -> String {
        let mut before = Before::default();
        for (owner, new) in changes {
            let old = self.parts.remove(owner.as_str()).unwrap_or_default();
            let new = new.unwrap_or_default();
            if old != new {
                let owner: Arc<str> = owner.as_str().into();
                self.claim(&owner, &old, &new, &mut before);
                self.release(&owner, &old, &new, &mut before);
            }
            if !new.is_empty() {
                self.parts.insert(owner.into(), new);
            }
        }
        self.transaction(before, now)
    }

    fn claim(&mut self, owner: &Arc<str>, old: &Part, new: &Part, before: &mut Before) {
        for (name, kind) in new.sets.iter().filter(|(name, _)| !old.sets.contains_key(*name)) {
            before.sets.entry(name.clone()).or_insert(self.sets.contains_key(name));
            self.sets.entry(name.clone()).or_insert_with(|| (0, kind.clone())).0 += 1;
        }
        for (name, rules) in new.chains.iter().filter(|(name, rules)| old.chains.get(*name) != Some(*rules)) {
            let have = self.chains.get(name).map(|(_, rules)| rules.clone());
            before.chains.entry(name.clone()).or_insert(have);
            let chain = self.chains.entry(name.clone()).or_insert_with(|| (0, rules.clone()));
            chain.0 += usize::from(!old.chains.contains_key(name));
            chain.1 = rules.clone();
        }
        for (key, value) in new.elements.iter().filter(|(key, value)| old.elements.get(*key) != Some(*value))
        {
            let claims = self.elements.entry(key.clone()).or_default();
            before.elements.entry(key.clone()).or_insert_with(|| claims.first().map(|c| c.1.clone()));
            match claims.iter_mut().find(|c| c.0 == *owner) {
                Some(claim) => claim.1 = value.clone(),
                None => claims.push((owner.clone(), value.clone())),
            }
        }
    }

    fn release(&mut self, owner: &Arc<str>, old: &Part, new: &Part, before: &mut Before) {
        for name in old.sets.keys().filter(|name| !new.sets.contains_key(*name)) {
            before.sets.entry(name.clone()).or_insert(true);
            if let Some(set) = self.sets.get_mut(name) {
                set.0 -= 1;
                if set.0 == 0 {
                    self.sets.remove(name);
                }
            }
        }
        for name in old.chains.keys().filter(|name| !new.chains.contains_key(*name)) {
            if let Some(chain) = self.chains.get_mut(name) {
                before.chains.entry(name.clone()).or_insert_with(|| Some(chain.1.clone()));
                chain.0 -= 1;
                if chain.0 == 0 {
                    self.chains.remove(name);
                }
            }
        }
        for key in old.elements.keys().filter(|key| !new.elements.contains_key(*key)) {
            if let Some(claims) = self.elements.get_mut(key) {
                before.elements.entry(key.clone()).or_insert_with(|| claims.first().map(|c| c.1.clone()));
                claims.retain(|c| c.0 != *owner);
                if claims.is_empty() {
                    self.elements.remove(key);
                }
            }
        }
    }

    fn transaction(&mut self, before: Before, now: Instant) -> String {
        let table = self.name.clone();
        let (mut out, mut rules, mut last) = (String::new(), String::new(), String::new());
        for (name, was) in &before.sets {
            match (was, self.sets.get(name)) {
                (false, Some((_, kind))) => {
                    let _ = writeln!(out, "add set {table} {name} {{ {kind} }}");
                }
                // The rules that referenced it are in chains that were already flushed.
                (true, None) => {
                    let _ = writeln!(last, "delete set {table} {name}");
                }
                _ => {}
            }
        }
        for (name, was) in &before.chains {
            match (was, self.chains.get(name)) {
                (Some(_), None) => {
                    let _ = writeln!(out, "flush chain {table} {name}");
                    self.stale.insert(name.clone(), now);
                }
                (was, Some((_, body))) if was.as_ref() != Some(body) => {
                    self.stale.remove(name);
                    let _ = writeln!(out, "add chain {table} {name}\nflush chain {table} {name}");
                    write_rules(&mut rules, &table, name, body);
                }
                _ => {}
            }
        }
        let (mut gone, mut come) = (vec![], vec![]);
        for (key, was) in before.elements {
            let is = self.elements.get(&key).and_then(|c| c.first()).map(|c| c.1.clone());
            if was == is {
                continue;
            }
            let set_goes = before.sets.contains_key(&key.0) && !self.sets.contains_key(&key.0);
            if let Some(value) = was
                && !set_goes
            {
                gone.push((key.clone(), value));
            }
            if let Some(value) = is {
                come.push((key, value));
            }
        }
        out.push_str(&rules);
        write_elements(&mut out, &table, "delete", gone.iter().map(|(key, value)| (key, value)));
        write_elements(&mut out, &table, "add", come.iter().map(|(key, value)| (key, value)));
        out.push_str(&last);
        out
    }

    /// When the oldest stale chain may be deleted.
    pub fn next_sweep(&self) -> Option<Instant> {
        self.stale.values().min().map(|t| *t + STALE_FOR)
    }

    /// The transaction deleting chains that have been out of use for long enough.
    pub fn sweep(&mut self, now: Instant) -> String {
        let mut out = String::new();
        let table = &self.name;
        self.stale.retain(|name, since| {
            let due = *since + STALE_FOR <= now;
            if due {
                let _ = writeln!(out, "delete chain {table} {name}");
            }
            !due
        });
        out
    }

    /// The transactions that replace the whole table: the first recreates it, the others add elements. Concatenated
    /// they are atomic; applied one by one they take a tenth of the memory.
    pub fn full(&mut self) -> Vec<String> {
        self.stale.clear();
        let table = &self.name;
        let mut first =
            format!("add table {table}\ndelete table {table}\ntable {table} {{\n{}\n}}\n", self.base);
        for (name, (_, kind)) in &self.sets {
            let _ = writeln!(first, "add set {table} {name} {{ {kind} }}");
        }
        for name in self.chains.keys() {
            let _ = writeln!(first, "add chain {table} {name}");
        }
        for (name, (_, rules)) in &self.chains {
            write_rules(&mut first, table, name, rules);
        }
        let mut all: Vec<(&ElementKey, &Option<String>)> =
            self.elements.iter().filter_map(|(key, c)| Some((key, &c.first()?.1))).collect();
        all.sort_unstable();
        let mut steps = vec![first];
        for step in all.chunks(STEP) {
            let mut script = String::new();
            write_elements(&mut script, table, "add", step.iter().copied());
            steps.push(script);
        }
        steps
    }
}

fn write_rules(out: &mut String, table: &str, chain: &str, rules: &[String]) {
    for rule in rules {
        let _ = writeln!(out, "add rule {table} {chain} {rule}");
    }
}

pub(crate) fn write_elements<'a>(
    out: &mut String,
    table: &str,
    verb: &str,
    elements: impl Iterator<Item = (&'a ElementKey, &'a Option<String>)>,
) {
    let mut by_set: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for ((set, key), value) in elements {
        let text = match value {
            Some(value) if verb == "add" => format!("{key} : {value}"),
            _ => key.clone(),
        };
        by_set.entry(set).or_default().push(text);
    }
    for (set, keys) in by_set {
        for batch in keys.chunks(BATCH) {
            let _ = writeln!(out, "{verb} element {table} {set} {{ {} }}", batch.join(", "));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(
        sets: &[&'static str],
        chains: &[(&'static str, &str)],
        elements: &[(&'static str, &str, &str)],
    ) -> Part {
        let value = |v: &str| (!v.is_empty()).then(|| v.to_owned());
        Part {
            sets: sets.iter().map(|s| ((*s).into(), "type ipv4_addr;".into())).collect(),
            chains: chains.iter().map(|(n, r)| ((*n).into(), Arc::new(vec![(*r).into()]))).collect(),
            elements: elements.iter().map(|(s, k, v)| (((*s).into(), (*k).into()), value(v))).collect(),
        }
    }

    #[test]
    fn updates_are_minimal_and_shared_items_stay_until_their_last_owner_is_removed() {
        let now = Instant::now();
        let mut table = Table::new("inet t", "");
        let change = |table: &mut Table, owner: &str, part: Option<Part>| {
            table.update(vec![(owner.into(), part)], now).replace(" inet t", "")
        };
        let one = part(&["s"], &[("c", "accept")], &[("m", "1", "goto c"), ("s", "2", "")]);
        assert_eq!(
            change(&mut table, "a", Some(one.clone())),
            "add set s { type ipv4_addr; }\nadd chain c\nflush chain c\nadd rule c accept\n\
             add element m { 1 : goto c }\nadd element s { 2 }\n"
        );
        assert_eq!(change(&mut table, "a", Some(one.clone())), "");
        // A second owner has the same part, one more element, and a different value for an existing element.
        let two = part(&["s"], &[("c", "accept")], &[("m", "1", "goto d"), ("s", "3", "")]);
        assert_eq!(change(&mut table, "b", Some(two.clone())), "add element s { 3 }\n");
        assert_eq!(
            change(&mut table, "a", None),
            "delete element m { 1 }\ndelete element s { 2 }\nadd element m { 1 : goto d }\n"
        );
        let other = part(&["s"], &[("c", "drop")], &[]);
        assert_eq!(
            change(&mut table, "b", Some(other)),
            "add chain c\nflush chain c\nadd rule c drop\ndelete element m { 1 }\ndelete element s { 3 }\n"
        );
        change(&mut table, "b", Some(two));
        // Elements are deleted with their set, chains after a delay.
        assert_eq!(change(&mut table, "b", None), "flush chain c\ndelete element m { 1 }\ndelete set s\n");
        assert_eq!(table.sweep(now), "");
        assert_eq!(table.next_sweep(), Some(now + STALE_FOR));
        assert_eq!(table.sweep(now + STALE_FOR), "delete chain inet t c\n");
        change(&mut table, "a", Some(one));
        assert!(
            table
                .full()
                .concat()
                .ends_with("add element inet t m { 1 : goto c }\nadd element inet t s { 2 }\n")
        );
    }
}
