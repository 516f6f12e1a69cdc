//! Writes values as compact JSON. The bytes are those of [`numbers::to_writer`], which checks strings a byte at a time.

use serde_json::Value;

use super::numbers;
use super::scan::{is_special, special_bytes};

/// Appends compact JSON.
pub fn write_json(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::String(text) => write_string(out, text),
        Value::Object(fields) => write_fields(out, fields.iter(), |out, _, value| write_json(out, value)),
        Value::Array(items) => {
            out.push(b'[');
            for (i, item) in items.iter().enumerate() {
                if i > 0 {
                    out.push(b',');
                }
                write_json(out, item);
            }
            out.push(b']');
        }
        // Writing to memory cannot fail.
        _ => drop(numbers::to_writer(out, value)),
    }
}

#[inline(never)]
pub(crate) fn write_string(out: &mut Vec<u8>, text: &str) {
    if needs_escapes(text.as_bytes()) {
        return drop(numbers::to_writer(out, text));
    }
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

pub(crate) fn needs_escapes(text: &[u8]) -> bool {
    let special = |word: &[u8; 8]| special_bytes(u64::from_le_bytes(*word)) != 0;
    match text.last_chunk() {
        Some(last) => special(last) || text.as_chunks().0.iter().any(special),
        None => text.iter().copied().any(is_special),
    }
}

/// Appends the name of a field and its colon.
pub fn write_name(out: &mut Vec<u8>, name: &str) {
    write_string(out, name);
    out.push(b':');
}

/// Appends an object; `write` encodes each value.
pub fn write_fields<'a>(
    out: &mut Vec<u8>,
    fields: impl Iterator<Item = (&'a String, &'a Value)>,
    write: impl Fn(&mut Vec<u8>, &str, &Value),
) {
    out.push(b'{');
    for (i, (name, value)) in fields.enumerate() {
        if i > 0 {
            out.push(b',');
        }
        write_name(out, name);
        write(out, name, value);
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn characters_are_escaped_at_every_position() {
        for character in ['"', '\\', '\n', '\0', '\x1f', ' ', '\x7f', 'ä', '\u{2028}'] {
            for (before, after) in (0..18).flat_map(|before| (0..18).map(move |after| (before, after))) {
                let text = format!("{}{character}{}", "a".repeat(before), "b".repeat(after));
                let value = json!({&text: [text, 1, 1e21, null, true, {}, []], "": ""});
                let (mut got, mut want) = (Vec::new(), Vec::new());
                write_json(&mut got, &value);
                numbers::to_writer(&mut want, &value).unwrap();
                assert_eq!(got, want, "{value}");
            }
        }
    }
}
