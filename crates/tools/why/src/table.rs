//! The objects of one list. They stay JSON text until a check reads them, and are found through indexes.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use application::items::Item;
use erased::Sort;
use serde_json::Value;

use crate::answer::Object;
use crate::json::{Json, Read};

/// Positions of rows, in rising order, by a key.
type Index = HashMap<String, Vec<usize>>;

#[cfg(test)]
thread_local! {
    /// How often an object has been decoded.
    pub static DECODINGS: Cell<usize> = const { Cell::new(0) };
    /// How often an object has been handed to a check.
    pub static VISITS: Cell<usize> = const { Cell::new(0) };
}

/// The kind and name of the object that controls another one.
#[derive(Debug)]
pub struct Controller {
    pub kind: Box<str>,
    pub name: Box<str>,
}

/// One object, and what is known of it without decoding it.
#[derive(Debug, Default)]
pub struct Row {
    pub namespace: Box<str>,
    pub name: Box<str>,
    pub controller: Option<Controller>,
    /// Whether its own fields show nothing that needs a look: see [`crate::settled`].
    pub is_settled: bool,
    /// How many ports a Service or an EndpointSlice has.
    pub port_count: usize,
    /// A JSON object. For a workload, these are the labels of its pods.
    labels: Box<str>,
    /// Empty if the object has arrived decoded.
    json: Box<[u8]>,
    decoded: OnceCell<Value>,
}

impl Row {
    pub fn new(item: &Item<'_>, is_settled: bool) -> Row {
        let summary = &item.summary;
        let controller = summary.controller();
        Row {
            namespace: (*summary.metadata.namespace).into(),
            name: (*summary.metadata.name).into(),
            controller: controller
                .map(|owner| Controller { kind: (*owner.kind).into(), name: (*owner.name).into() }),
            is_settled,
            port_count: summary.port_count(),
            labels: summary.labels().into(),
            // A copy has no spare capacity, which an allocator may not give back.
            json: item.compact_json().as_slice().into(),
            decoded: OnceCell::new(),
        }
    }
}

/// A list, sorted by namespace and name.
#[derive(Debug, Default)]
pub struct Table {
    api_version: String,
    /// Empty for a custom resource, whose objects name their kind.
    kind: String,
    rows: Vec<Row>,
    /// How many settled pods were left out, because a twin is among the rows.
    pub left_out: usize,
    /// All objects of a namespace, or of the table under the empty name.
    slices: HashMap<Box<str>, OnceCell<Vec<Value>>>,
    by_controller: OnceCell<Index>,
    by_label: OnceCell<Index>,
    /// How many rows hold an object that [`Table::forget`] would drop.
    decoded: Cell<usize>,
}

impl Table {
    pub fn new(api_version: &str, kind: &str, mut rows: Vec<Row>) -> Table {
        rows.order_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
        let namespaces = rows.chunk_by(|a, b| a.namespace == b.namespace).map(|same| &*same[0].namespace);
        let slices = namespaces.chain([""]).map(|namespace| (namespace.into(), OnceCell::new())).collect();
        Table { api_version: api_version.to_owned(), kind: kind.to_owned(), rows, slices, ..Table::default() }
    }

    /// For a kind whose objects are never looked up by their controller or labels.
    pub fn of_values(api_version: &str, kind: &str, objects: Vec<Value>) -> Table {
        let rows = objects.into_iter().map(|object| Row {
            namespace: object.namespace().into(),
            name: object.name().into(),
            decoded: normalize(object, api_version, kind).into(),
            ..Row::default()
        });
        Table::new(api_version, kind, rows.collect())
    }

    pub fn kind(&self) -> &str {
        &self.kind
    }

    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    /// The positions of a namespace's rows, or of all rows if the name is empty.
    pub fn positions(&self, namespace: &str) -> Range<usize> {
        if namespace.is_empty() {
            return 0..self.rows.len();
        }
        let start = self.rows.partition_point(|row| *row.namespace < *namespace);
        start..self.rows.partition_point(|row| *row.namespace <= *namespace)
    }

    pub fn id(&self, position: usize) -> Object {
        let Row { namespace, name, .. } = &self.rows[position];
        Object::new(&self.kind, Some(&**namespace).filter(|namespace| !namespace.is_empty()), name)
    }

    pub fn object(&self, position: usize) -> &Value {
        #[cfg(test)]
        VISITS.set(VISITS.get() + 1);
        self.rows[position].decoded.get_or_init(|| {
            self.decoded.set(self.decoded.get() + 1);
            self.copy(position)
        })
    }

    /// The object, decoded for the caller alone.
    pub fn copy(&self, position: usize) -> Value {
        let row = &self.rows[position];
        row.decoded.get().cloned().unwrap_or_else(|| {
            #[cfg(test)]
            DECODINGS.set(DECODINGS.get() + 1);
            // The reader of the list has checked the syntax.
            normalize(
                apimachinery::object::read(&row.json).unwrap_or_default(),
                &self.api_version,
                &self.kind,
            )
        })
    }

    pub fn get(&self, namespace: &str, name: &str) -> Option<&Value> {
        let found = self.rows.binary_search_by(|row| (&*row.namespace, &*row.name).cmp(&(namespace, name)));
        Some(self.object(found.ok()?))
    }

    /// Decodes all objects of a namespace, or of the table if the name is empty.
    pub fn all(&self, namespace: &str) -> &[Value] {
        let Some(slice) = self.slices.get(namespace) else { return &[] };
        #[cfg(test)]
        VISITS.set(VISITS.get() + self.positions(namespace).len());
        slice.get_or_init(|| self.positions(namespace).map(|position| self.copy(position)).collect())
    }

    /// The positions of the objects whose controller has this name, whatever its kind.
    pub fn controlled_by(&self, namespace: &str, name: &str) -> &[usize] {
        let index = self.by_controller.get_or_init(|| {
            self.index(|row| row.controller.iter().map(|controller| controller.name.to_string()).collect())
        });
        self.look_up(index, namespace, name)
    }

    /// The positions of the objects with the rarest of these labels. They include the objects that have all of them.
    pub fn labelled<'l>(
        &self,
        namespace: &str,
        labels: impl Iterator<Item = (&'l str, &'l str)>,
    ) -> &[usize] {
        let index = self.by_label.get_or_init(|| {
            self.index(|row| {
                let labels: BTreeMap<String, String> = serde_json::from_str(&row.labels).unwrap_or_default();
                labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
            })
        });
        let having = labels.map(|(key, value)| self.look_up(index, namespace, &format!("{key}={value}")));
        having.min_by_key(|positions| positions.len()).unwrap_or_default()
    }

    fn index(&self, keys_of: fn(&Row) -> Vec<String>) -> Index {
        let mut index = Index::new();
        for (position, row) in self.rows.iter().enumerate() {
            for key in keys_of(row) {
                index.entry(key).or_default().push(position);
            }
        }
        index
    }

    fn look_up<'a>(&self, index: &'a Index, namespace: &str, key: &str) -> &'a [usize] {
        let Some(everywhere) = index.get(key) else { return &[] };
        let Range { start, end } = self.positions(namespace);
        let before = |limit: usize| everywhere.partition_point(|position| *position < limit);
        &everywhere[before(start)..before(end)]
    }

    /// How many objects [`Table::forget`] would drop.
    pub fn decoded(&self) -> usize {
        self.decoded.get()
    }

    /// Drops the objects that were decoded one by one. They are decoded again on demand.
    pub fn forget(&mut self) {
        if self.decoded.take() > 0 {
            self.rows.iter_mut().filter(|row| !row.json.is_empty()).for_each(|row| drop(row.decoded.take()));
        }
    }
}

/// Gives an item of a list its type, and keeps only the names of its managers: they show who deploys the object.
fn normalize(mut object: Value, api_version: &str, kind: &str) -> Value {
    if !kind.is_empty() {
        object["kind"] = kind.into();
    }
    object["apiVersion"] = api_version.into();

    if object.has("metadata.managedFields") {
        let managers = object["metadata"]["managedFields"].as_array_mut();
        for entry in managers.into_iter().flatten().filter_map(Value::as_object_mut) {
            entry.retain(|field, _| field == "manager");
        }
    }
    object
}
