//! Projections: the few fields that a component needs from many objects, kept decoded and updated incrementally.
//! Otherwise every change, including each node heartbeat, would decode all objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use crate::{Delta, Informer};

/// The value extracted from each object, by key.
#[derive(Debug)]
pub struct Projection<T>(Mutex<BTreeMap<String, T>>);

impl<T: Clone> Projection<T> {
    /// Whether the object of this key has a value.
    pub fn contains(&self, key: &str) -> bool {
        self.0.lock().contains_key(key)
    }

    /// Ordered by the keys of their objects.
    pub fn values(&self) -> Vec<T> {
        self.0.lock().values().cloned().collect()
    }
}

impl<K: DeserializeOwned + Send + Sync + 'static> Informer<K> {
    /// Caches the result of `extract` for each object; `None` omits the object. Calls `changed` in the informer's task
    /// when a value is added, removed or modified.
    pub fn project<T: PartialEq + Send + 'static>(
        &self,
        extract: impl Fn(&K) -> Option<T> + Send + Sync + 'static,
        changed: impl Fn() + Send + Sync + 'static,
    ) -> Arc<Projection<T>> {
        let projection = Arc::new(Projection(Mutex::default()));
        let (kept, informer) = (projection.clone(), self.clone());
        self.subscribe(move |delta| {
            let new = match delta {
                Delta::Deleted(_) => None,
                _ => informer.decode_shared(delta.object()).and_then(|object| extract(&object)),
            };
            let mut all = kept.0.lock();
            let differs = all.get(&delta.key()) != new.as_ref();
            match new {
                Some(new) if differs => drop(all.insert(delta.key(), new)),
                None if differs => drop(all.remove(&delta.key())),
                _ => {}
            }
            drop(all);
            if differs {
                changed();
            }
        });
        projection
    }
}
