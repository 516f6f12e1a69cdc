//! Accessors for `serde_json::Value`. An absent or mistyped field reads as the empty value: decoding has already
//! checked types against the schema. `path_tests` checks the paths that callers give.

#[cfg(test)]
pub(crate) mod testing;

use apimachinery::field_name::{field, field_mut, remove_field};
use apimachinery::quantity::Quantity;
use serde_json::{Map, Value};

static NULL: Value = Value::Null;

/// Reading access by name and dotted path.
pub trait Read {
    /// The member of that name; null where there is none.
    #[cfg_attr(test, track_caller)]
    fn get_or_null(&self, name: &str) -> &Value;
    /// The value at a dotted path; null where there is none.
    #[cfg_attr(test, track_caller)]
    fn at(&self, path: &str) -> &Value;
    #[cfg_attr(test, track_caller)]
    fn text(&self, path: &str) -> &str;
    #[cfg_attr(test, track_caller)]
    fn int(&self, path: &str) -> i64;
    #[cfg_attr(test, track_caller)]
    fn maybe_int(&self, path: &str) -> Option<i64>;
    #[cfg_attr(test, track_caller)]
    fn flag(&self, path: &str) -> bool;
    #[cfg_attr(test, track_caller)]
    fn list(&self, path: &str) -> &[Value];
    /// The members of an object, in order.
    #[cfg_attr(test, track_caller)]
    fn entries(&self, path: &str) -> Entries<'_>;
    #[cfg_attr(test, track_caller)]
    fn has(&self, path: &str) -> bool;
}

pub type Entries<'a> = std::iter::FlatMap<
    std::option::IntoIter<&'a Map<String, Value>>,
    serde_json::map::Iter<'a>,
    fn(&'a Map<String, Value>) -> serde_json::map::Iter<'a>,
>;

fn iterate(map: &Map<String, Value>) -> serde_json::map::Iter<'_> {
    map.iter()
}

/// The first name of a dotted path, and the path behind it.
#[inline]
pub(crate) fn first(path: &str) -> (&str, Option<&str>) {
    match find_dot(path.as_bytes()) {
        Some(dot) => (&path[..dot], Some(&path[dot + 1..])),
        None => (path, None),
    }
}

/// Paths are short and most have no dot, so this beats a search optimized for long strings.
#[inline]
fn find_dot(path: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 255;
    let in_word = |start: usize, word: &[u8; 8]| {
        // Dots become zero bytes, the first of which gets its top bit set.
        let word = u64::from_le_bytes(*word) ^ (ONES * u64::from(b'.'));
        let dots = word.wrapping_sub(ONES) & !word & (ONES << 7);
        (dots != 0).then(|| start + dots.trailing_zeros() as usize / 8)
    };
    let Some(last) = path.last_chunk() else { return path.iter().position(|b| *b == b'.') };
    let mut words = path.as_chunks().0.iter().enumerate();
    words.find_map(|(i, word)| in_word(i * 8, word)).or_else(|| in_word(path.len() - 8, last))
}

#[inline(never)]
fn at_dotted<'a>(mut value: &'a Value, mut path: &str) -> &'a Value {
    while value.as_object().is_some_and(|fields| !fields.is_empty()) {
        let (name, below) = first(path);
        value = value.get_or_null(name);
        match below {
            Some(below) => path = below,
            None => return value,
        }
    }
    &NULL
}

impl Read for Value {
    #[inline(never)]
    fn get_or_null(&self, name: &str) -> &Value {
        #[cfg(test)]
        testing::record(self, name);
        field(self, name).unwrap_or(&NULL)
    }

    // Inlined, the search for a dot in a constant path is done at compile time, if it has no early exit.
    #[inline(always)]
    fn at(&self, path: &str) -> &Value {
        #[cfg(test)]
        testing::record(self, path);
        if path.bytes().fold(false, |found, byte| found | (byte == b'.')) {
            at_dotted(self, path)
        } else {
            self.get_or_null(path)
        }
    }

    #[inline(always)]
    fn text(&self, path: &str) -> &str {
        self.at(path).as_str().unwrap_or_default()
    }

    #[inline(always)]
    fn int(&self, path: &str) -> i64 {
        self.at(path).as_i64().unwrap_or_default()
    }

    #[inline(always)]
    fn maybe_int(&self, path: &str) -> Option<i64> {
        self.at(path).as_i64()
    }

    #[inline(always)]
    fn flag(&self, path: &str) -> bool {
        self.at(path).as_bool().unwrap_or_default()
    }

    #[inline(always)]
    fn list(&self, path: &str) -> &[Value] {
        self.at(path).as_array().map(Vec::as_slice).unwrap_or_default()
    }

    fn entries(&self, path: &str) -> Entries<'_> {
        let map = self.at(path).as_object();
        map.into_iter().flat_map(iterate as fn(&Map<String, Value>) -> serde_json::map::Iter<'_>)
    }

    #[inline(always)]
    fn has(&self, path: &str) -> bool {
        !self.at(path).is_null()
    }
}

/// Write access. Missing intermediate objects are created; if an intermediate value has another type, nothing happens.
pub trait Write {
    /// The object at a dotted path, created if missing.
    #[cfg_attr(test, track_caller)]
    fn object_mut(&mut self, path: &str) -> Option<&mut Map<String, Value>>;
    /// The value at a dotted path, if it is there and not null.
    #[cfg_attr(test, track_caller)]
    fn find_mut(&mut self, path: &str) -> Option<&mut Value>;
    /// The elements of the list at a dotted path.
    #[cfg_attr(test, track_caller)]
    fn list_mut(&mut self, path: &str) -> std::slice::IterMut<'_, Value>;
    #[cfg_attr(test, track_caller)]
    fn put(&mut self, path: &str, value: impl Into<Value>);
    /// Sets the value if it is absent or null.
    #[cfg_attr(test, track_caller)]
    fn put_default(&mut self, path: &str, value: impl Into<Value>);
    /// Sets the string if it is absent or empty.
    #[cfg_attr(test, track_caller)]
    fn put_default_text(&mut self, path: &str, text: &str);
    #[cfg_attr(test, track_caller)]
    fn remove(&mut self, path: &str) -> Option<Value>;
    /// Copies the field at the path from `from`, or removes it if it is absent there.
    #[cfg_attr(test, track_caller)]
    fn copy_from(&mut self, from: &Value, path: &str);
}

fn split(path: &str) -> (Option<&str>, &str) {
    let mut last = path;
    while let (_, Some(rest)) = first(last) {
        last = rest;
    }
    ((path.len() - last.len()).checked_sub(1).map(|dot| &path[..dot]), last)
}

fn descend<'a>(root: &'a mut Value, path: Option<&str>) -> Option<&'a mut Map<String, Value>> {
    let mut value = root;
    for name in path.into_iter().flat_map(|p| p.split('.')) {
        if value.is_null() {
            *value = Value::Object(Map::new());
        }
        value = value.as_object_mut()?.entry(name).or_insert(Value::Null);
    }
    if value.is_null() {
        *value = Value::Object(Map::new());
    }
    value.as_object_mut()
}

impl Write for Value {
    fn object_mut(&mut self, path: &str) -> Option<&mut Map<String, Value>> {
        #[cfg(test)]
        testing::record(self, path);
        descend(self, Some(path))
    }

    #[inline(never)]
    fn find_mut(&mut self, path: &str) -> Option<&mut Value> {
        #[cfg(test)]
        testing::record(self, path);
        let (mut value, mut rest) = (self, Some(path));
        while let Some(path) = rest {
            let (name, below) = first(path);
            value = field_mut(value, name)?;
            rest = below;
        }
        (!value.is_null()).then_some(value)
    }

    fn list_mut(&mut self, path: &str) -> std::slice::IterMut<'_, Value> {
        match self.find_mut(path) {
            Some(Value::Array(items)) => items.iter_mut(),
            _ => [].iter_mut(),
        }
    }

    fn put(&mut self, path: &str, value: impl Into<Value>) {
        #[cfg(test)]
        testing::record(self, path);
        let (head, last) = split(path);
        if let Some(map) = descend(self, head) {
            map.insert(last.to_owned(), value.into());
        }
    }

    fn put_default(&mut self, path: &str, value: impl Into<Value>) {
        if !self.has(path) {
            self.put(path, value);
        }
    }

    fn put_default_text(&mut self, path: &str, text: &str) {
        if self.text(path).is_empty() {
            self.put(path, text);
        }
    }

    fn remove(&mut self, path: &str) -> Option<Value> {
        #[cfg(test)]
        testing::record(self, path);
        let (head, last) = split(path);
        let holder = match head {
            Some(head) => self.find_mut(head)?,
            None => self,
        };
        remove_field(holder.as_object_mut()?, last)
    }

    fn copy_from(&mut self, from: &Value, path: &str) {
        match from.at(path) {
            Value::Null => {
                self.remove(path);
            }
            value if value == self.at(path) => {}
            value => self.put(path, value.clone()),
        }
    }
}

/// Whether two quantities are of the same amount, however they are written.
pub fn same_quantity(a: &Value, b: &Value) -> bool {
    a == b || matches!((quantity(a), quantity(b)), (Some(a), Some(b)) if a == b)
}

/// A quantity, given as text or number.
pub fn quantity(value: &Value) -> Option<Quantity> {
    match value {
        Value::String(s) => Quantity::parse(s).ok(),
        Value::Number(n) => Quantity::parse(&n.to_string()).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_split_at_dots_in_every_position() {
        for (a, b) in (0..20).flat_map(|a| (0..20).map(move |b| ("/".repeat(a), "-".repeat(b)))) {
            assert_eq!((first(&a), split(&a)), ((&*a, None), (None, &*a)));
            let (two, three) = (format!("{a}.{b}"), format!("{a}.{b}.{a}"));
            assert_eq!(first(&two), (&*a, Some(&*b)));
            assert_eq!(split(&three), (Some(&*two), &*a));
        }
    }

    #[test]
    fn reads_and_writes_by_path() {
        let mut v = json!({"a": {"b": [1, 2], "s": ""}, "n": null});
        assert_eq!(v.list("a.b").len(), 2);
        assert_eq!(v.text("a.missing.deeper"), "");
        v.put_default_text("a.s", "x");
        v.put_default("n.made", 1);
        v.put("a.b.c", 5); // through a list: nothing happens
        assert_eq!(v, json!({"a": {"b": [1, 2], "s": "x"}, "n": {"made": 1}}));
        assert_eq!(v.remove("a.s"), Some(json!("x")));
        v.copy_from(&json!({"a": {}}), "a.b");
        assert_eq!(v, json!({"a": {}, "n": {"made": 1}}));
    }
}
