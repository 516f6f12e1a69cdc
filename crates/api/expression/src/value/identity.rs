//! What tells the items of a set or a map list apart, by CEL's equality.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::Value;
use crate::types::{ListType, escape};

/// A number that equal items share, as do the items of a map list that have the same keys. Other items may share it too.
pub(super) fn identity(item: &Value<'_>, kind: &ListType) -> u64 {
    let mut hasher = DefaultHasher::new();
    match kind {
        ListType::Map(keys) => {
            keys.iter().filter_map(|key| key_of(item, key)).for_each(|value| hash(&value, &mut hasher));
        }
        _ => hash(item, &mut hasher),
    }
    hasher.finish()
}

fn hash(value: &Value<'_>, hasher: &mut DefaultHasher) {
    // Numbers of different types can be equal. Adding zero drops the sign of a negative zero.
    let mut number = |number: f64| (number + 0.0).to_bits().hash(hasher);
    match value {
        Value::Int(int) => number(*int as f64),
        Value::Uint(uint) => number(*uint as f64),
        Value::Double(double) => number(*double),
        Value::String(text) => str::hash(text, hasher),
        Value::Bytes(bytes) => bytes.hash(hasher),
        Value::Duration(nanoseconds) => nanoseconds.hash(hasher),
        Value::Timestamp(time) => time.hash(hasher),
        _ => {}
    }
}

fn key_of<'a>(item: &Value<'a>, key: &str) -> Option<Value<'a>> {
    let Value::Map(members) = item else { return None };
    members.member(escape(key).as_deref().unwrap_or(key))
}

pub(super) fn same_keys(a: &Value<'_>, b: &Value<'_>, keys: &[String]) -> bool {
    let same = |key: &String| match (key_of(a, key), key_of(b, key)) {
        (Some(a), Some(b)) => a.equals(&b),
        (a, b) => a.is_none() && b.is_none(),
    };
    matches!((a, b), (Value::Map(_), Value::Map(_))) && keys.iter().all(same)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_numbers_of_any_type_have_one_identity() {
        let of = |value| identity(&value, &ListType::Set);

        assert_eq!([Value::Uint(0), Value::Double(-0.0)].map(of), [of(Value::Int(0)); 2]);
        assert_eq!(of(Value::Double(3.0)), of(Value::Int(3)));
        assert_ne!(of(Value::Int(3)), of(Value::Int(4)));
    }
}
