//! Configuration that admission derives from API objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::status::Status;
use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::watch;

use crate::interfaces::Objects;

/// A value that is rebuilt when objects of some resources change. Every write checks that, so the check takes no lock.
/// `Parts` is what one build leaves for the next.
#[derive(Default)]
pub(super) struct Derived<T, Parts> {
    current: ArcSwap<Snapshot<T>>,
    /// Locked during a build, so that one request builds for all that arrive meanwhile.
    parts: Mutex<Parts>,
}

#[derive(Default)]
pub(super) struct Snapshot<T> {
    /// Empty until the value is first built.
    changes: Vec<watch::Receiver<u64>>,
    pub(super) value: T,
}

pub(super) type Current<T> = Guard<Arc<Snapshot<T>>>;

impl<T, Parts> Derived<T, Parts> {
    pub(super) fn get(
        &self,
        objects: &dyn Objects,
        group: &str,
        resources: &[&str],
        build: &dyn Fn(&mut Parts) -> Result<T, Status>,
    ) -> Result<Current<T>, Status> {
        let unchanged = |(changes, resource): (&watch::Receiver<u64>, &&str)| match changes.has_changed() {
            Ok(changed) => !changed,
            // The resource was not served.
            Err(_) => *changes.borrow() == 0 && objects.revision(group, resource) == 0,
        };
        let if_current = || {
            let cached = self.current.load();
            (!cached.changes.is_empty() && cached.changes.iter().zip(resources).all(unchanged))
                .then_some(cached)
        };
        if let Some(cached) = if_current() {
            return Ok(cached);
        }

        let mut parts = self.parts.lock();
        if let Some(cached) = if_current() {
            return Ok(cached);
        }

        // Subscribe first, so that a change during the build is not missed.
        let changes = resources.iter().map(|resource| objects.changes(group, resource)).collect();
        let fresh = Arc::new(Snapshot { changes, value: build(&mut parts)? });
        self.current.store(fresh.clone());
        Ok(Guard::from_inner(fresh))
    }
}

/// What is derived from each object of a resource without namespaces, until that object changes.
pub(super) struct Each<T>(BTreeMap<Box<str>, Part<T>>);

struct Part<T> {
    object: Arc<Encoded>,
    value: T,
}

impl<T> Default for Each<T> {
    fn default() -> Each<T> {
        Each(BTreeMap::new())
    }
}

impl<T> Each<T> {
    /// Follows the resource's present `objects`. `derive` gets each that is new or changed, with what was derived under
    /// its name before.
    pub(super) fn update(
        &mut self,
        objects: Vec<Arc<Encoded>>,
        derive: impl Fn(Value, Option<T>) -> T,
    ) -> Result<(), Status> {
        let mut earlier = std::mem::take(&mut self.0);
        for object in objects {
            let (name, part) = match earlier.remove_entry(object.name()) {
                Some((name, part)) if Arc::ptr_eq(&part.object, &object) => (name, part),
                replaced => {
                    let decoded = object.decode_without_managed_fields().map_err(Status::internal)?;
                    let value = derive(decoded, replaced.map(|(_, part)| part.value));
                    (object.name().into(), Part { object, value })
                }
            };
            self.0.insert(name, part);
        }
        Ok(())
    }

    /// In the order of the objects' names.
    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values().map(|part| &part.value)
    }
}

/// The webhooks or policies that apply to a request.
pub(super) struct InForce<T> {
    pub from_files: Guard<Arc<Vec<T>>>,
    /// `None` if the request is exempt from them.
    pub stored: Option<Current<Vec<T>>>,
}

impl<T> InForce<T> {
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        let stored = self.stored.as_ref().map(|stored| stored.value.as_slice());
        self.from_files.iter().chain(stored.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;

    use super::*;
    use crate::security::testing::FakeObjects;

    #[test]
    fn each_object_is_derived_once_for_each_change_and_forgotten_when_it_is_gone() {
        let objects = FakeObjects::default();
        let (mut each, derivations) = (Each::default(), Cell::new(0));
        let mut update = |objects: Vec<Arc<Encoded>>| {
            let derive = |_, earlier: Option<usize>| {
                derivations.set(derivations.get() + 1);
                earlier.unwrap_or(0) + 1
            };
            each.update(objects, derive).unwrap();
            Vec::from_iter(each.values().copied())
        };

        for name in (0..100).chain([1]) {
            objects.put("", "things", json!({"metadata": {"name": format!("{name:03}")}}));
            update(objects.list("", "things", None));
        }

        assert_eq!(derivations.get(), 101);
        assert_eq!(update(objects.list("", "things", None)[..3].to_vec()), [1, 2, 1]);
    }
}
