//! Fast lookup of fields in JSON objects. Defaulting and validation look up hundreds for each write.

use std::borrow::Borrow;
use std::cmp::Ordering;

use serde_json::{Map, Value};

/// A map key with the order of `str`. Most field names differ in their first byte; comparing that without a call of `memcmp`
/// halves the time of a lookup.
#[derive(Debug, PartialEq, Eq, Hash)]
#[repr(transparent)]
struct FieldName(str);

impl FieldName {
    #[inline]
    fn new(name: &str) -> &FieldName {
        // SAFETY: a transparent wrapper has the layout of its field.
        unsafe { &*(std::ptr::from_ref(name) as *const FieldName) }
    }
}

/// As `str::cmp`, for short strings: a call of `memcmp` takes longer than comparing them.
#[inline(always)]
pub fn compare_names(a: &str, b: &str) -> Ordering {
    match (a.as_bytes(), b.as_bytes()) {
        ([x, ..], [y, ..]) if x != y => x.cmp(y),
        (a, b) => compare_by_words(a, b),
    }
}

#[inline(never)]
fn compare_by_words(a: &[u8], b: &[u8]) -> Ordering {
    let (by_length, common) = (a.len().cmp(&b.len()), a.len().min(b.len()));
    let (a, b) = (&a[..common], &b[..common]);
    for (x, y) in a.as_chunks::<8>().0.iter().zip(b.as_chunks().0) {
        if x != y {
            return u64::from_be_bytes(*x).cmp(&u64::from_be_bytes(*y));
        }
    }
    last_word(a).cmp(&last_word(b)).then(by_length)
}

/// The last eight bytes, or all of fewer with some repeated, as a number that sorts like them.
#[inline(always)]
fn last_word(bytes: &[u8]) -> u64 {
    match (bytes.last_chunk(), bytes.first_chunk().zip(bytes.last_chunk())) {
        (Some(word), _) => u64::from_be_bytes(*word),
        (None, Some((high, low))) => {
            u64::from(u32::from_be_bytes(*high)) << 32 | u64::from(u32::from_be_bytes(*low))
        }
        (None, None) => bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

impl Ord for FieldName {
    #[inline]
    fn cmp(&self, other: &FieldName) -> Ordering {
        compare_names(&self.0, &other.0)
    }
}

impl PartialOrd for FieldName {
    fn partial_cmp(&self, other: &FieldName) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Borrow<FieldName> for String {
    #[inline]
    fn borrow(&self) -> &FieldName {
        FieldName::new(self)
    }
}

/// How the value of a field begins that [`crate::codec::partial`] did not decode.
pub(crate) const PLACEHOLDER: &str = "\0undecoded:";

fn assert_decoded(name: &str, value: &Value) {
    debug_assert!(
        !value.as_str().is_some_and(|text| text.starts_with(PLACEHOLDER)),
        "{name} is read in a partial update that declares it unread"
    );
}

/// As `Value::get`. One copy of the search stays in the instruction cache; inlined there would be thousands.
#[inline(never)]
pub fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    object.as_object()?.get(FieldName::new(name)).inspect(|value| assert_decoded(name, value))
}

/// As `Map::contains_key`.
pub(crate) fn has_field(object: &Map<String, Value>, name: &str) -> bool {
    object.contains_key(FieldName::new(name))
}

/// As `Map::remove`.
#[inline(never)]
pub fn remove_field(object: &mut Map<String, Value>, name: &str) -> Option<Value> {
    object.remove(FieldName::new(name))
}

/// As `Value::get_mut`.
#[inline(never)]
pub fn field_mut<'a>(object: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    object.as_object_mut()?.get_mut(FieldName::new(name)).inspect(|value| assert_decoded(name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_names_sort_like_strings() {
        let mut names = ["", "\0", "A", "a", "aa", "ab", "b", "ä", "ö"].map(str::to_owned).to_vec();
        for before in 0..18 {
            for middle in ["", "\0", "az", "za", "ä"] {
                names.extend(
                    [0, 1, 3, 9].map(|after| format!("{}{middle}{}", "m".repeat(before), "m".repeat(after))),
                );
            }
        }
        for a in &names {
            for b in &names {
                assert_eq!(FieldName::new(a).cmp(FieldName::new(b)), a.cmp(b), "{a:?} {b:?}");
            }
        }
    }
}
