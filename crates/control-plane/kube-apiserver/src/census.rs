//! Counts which values the objects of one resource hold, such as the cluster IPs of Services. An update decodes only the
//! objects that have changed since the last one.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::status::Status;
use serde_json::Value;

use crate::interfaces::Objects;

/// The values that the objects of a resource in the core group hold.
pub struct Census<T> {
    resource: &'static str,
    extract: fn(&Value) -> Vec<T>,
    /// The revision of the resource's cache at the last update.
    revision: Option<u64>,
    /// By key, each object's revision and values.
    objects: HashMap<String, (u64, Vec<T>)>,
    holders: Arc<HashMap<T, usize>>,
}

impl<T: Clone + Eq + Hash> Census<T> {
    pub fn new(resource: &'static str, extract: fn(&Value) -> Vec<T>) -> Census<T> {
        Census { resource, extract, revision: None, objects: HashMap::new(), holders: Arc::default() }
    }

    /// Follows the watch cache. Fails if an object cannot be read, since that object may hold any value.
    pub fn update(&mut self, objects: &dyn Objects) -> Result<(), Status> {
        let revision = objects.revision("", self.resource);
        if self.revision == Some(revision) {
            return Ok(());
        }

        match self.revision.and_then(|last| objects.changed_since("", self.resource, last)) {
            Some(changed) => {
                for attributes in changed {
                    let (namespace, name) = (&*attributes.namespace, &*attributes.name);
                    let object = objects.try_get("", self.resource, namespace, name)?;
                    self.set(apimachinery::object::object_key(namespace, name), object.as_deref())?;
                }
            }
            None => {
                let listed = objects.try_list("", self.resource, None)?;
                let listed: HashMap<String, &Encoded> =
                    listed.iter().map(|object| (object.key(), &**object)).collect();
                for key in self.objects.keys().chain(listed.keys()).cloned().collect::<Vec<_>>() {
                    let object = listed.get(&key).copied();
                    self.set(key, object)?;
                }
            }
        }

        self.revision = Some(revision);
        Ok(())
    }

    /// Counts the values of `object` instead of those that its key had.
    fn set(&mut self, key: String, object: Option<&Encoded>) -> Result<(), Status> {
        let known = self.objects.get(&key).map(|(revision, _)| *revision);
        if known == object.map(|object| object.resource_version) {
            return Ok(());
        }

        let holders = Arc::make_mut(&mut self.holders);
        let old = match object {
            Some(object) => {
                let values =
                    (self.extract)(&object.decode_without_managed_fields().map_err(Status::internal)?);
                for value in &values {
                    *holders.entry(value.clone()).or_default() += 1;
                }
                self.objects.insert(key, (object.resource_version, values))
            }
            None => self.objects.remove(&key),
        };

        for value in old.into_iter().flat_map(|(_, values)| values) {
            match holders.get_mut(&value) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(holders.remove(&value)),
            }
        }
        Ok(())
    }

    /// How often each value is held.
    pub fn holders(&self) -> &Arc<HashMap<T, usize>> {
        &self.holders
    }

    /// The values of the object with this key.
    pub fn values_of(&self, key: &str) -> &[T] {
        self.objects.get(key).map_or(&[], |(_, values)| values)
    }

    /// Each object's key and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[T])> {
        self.objects.iter().map(|(key, (_, values))| (key.as_str(), values.as_slice()))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::interfaces::Writer;
    use crate::registry::access::Access;
    use crate::registry::testing::{lagging_registry, put};

    thread_local!(static DECODED: Cell<usize> = const { Cell::new(0) });

    fn colour(object: &Value) -> Vec<String> {
        DECODED.set(DECODED.get() + 1);
        vec![object["data"]["colour"].as_str().unwrap().to_owned()]
    }

    #[tokio::test]
    async fn an_update_decodes_only_what_changed_even_if_the_events_are_forgotten() {
        let (registry, _data) = lagging_registry();
        let stop = CancellationToken::new();
        let _stopping = stop.clone().drop_guard();
        tokio::spawn(registry.cache.clone().run(stop));
        let access = Access(registry.clone());

        let add = async |name: String, colour: &str| {
            let object = json!({"metadata": {"namespace": "a", "name": name}, "data": {"colour": colour}});
            put(&registry, "", "configmaps", object).await;
        };
        let mut census = Census::new("configmaps", colour);
        let mut update = async || {
            assert!(registry.cache.wait_for(1, Duration::from_secs(30)).await);
            while !registry.cache.catch_up().await.unwrap() {}
            census.update(&access).unwrap();
            (DECODED.take(), ["red", "blue"].map(|colour| census.holders().get(colour).copied()))
        };

        add("first".into(), "red").await;
        assert_eq!(update().await, (1, [Some(1), None]));

        add("second".into(), "red").await;
        add("third".into(), "blue").await;
        access.delete("", "configmaps", "a", "first").await.unwrap();
        assert_eq!(update().await, (2, [Some(1), Some(1)]));

        access.delete("", "configmaps", "a", "second").await.unwrap();
        for number in 0..150 {
            add(format!("more-{number}"), "blue").await;
        }
        while !registry.cache.catch_up().await.unwrap() {}
        registry.cache.expire_history(u64::MAX);
        assert_eq!(update().await, (150, [None, Some(151)]));
    }
}
