//! Finds the parts of stored JSON without decoding it.
//!
//! The text is taken to be valid. For any other, the positions mean nothing, but are never beyond its end.

/// Longer stretches of a string are searched with vector instructions, which take longer to start.
const SHORT_STRETCH: usize = 64;

/// A member of an object.
pub(crate) struct Member<'a> {
    pub quoted_name: &'a [u8],
    /// Where its value begins.
    pub value: usize,
}

/// The first position from `at` on that has no white space.
#[inline(always)]
pub(crate) fn after_spaces(json: &[u8], mut at: usize) -> usize {
    while json.get(at).is_some_and(u8::is_ascii_whitespace) {
        at += 1;
    }
    at
}

/// The member that follows the opening brace or the value which ends before `at`.
pub(crate) fn next_member(json: &[u8], mut at: usize) -> Option<Member<'_>> {
    at = after_spaces(json, at);
    if json.get(at) == Some(&b',') {
        at = after_spaces(json, at + 1);
    }
    if json.get(at) != Some(&b'"') {
        return None;
    }

    let end = end_of_string(json, at);
    let value = after_spaces(json, after_spaces(json, end) + 1);
    (value < json.len()).then(|| Member { quoted_name: &json[at..end], value })
}

/// Where the value of a member begins. The members of its object begin at `at`.
pub(crate) fn member(json: &[u8], mut at: usize, name: &[u8]) -> Option<usize> {
    loop {
        let Member { quoted_name, value } = next_member(json, at)?;
        if quoted_name[1..quoted_name.len() - 1] == *name {
            return Some(value);
        }
        at = end_of_value(json, value);
    }
}

/// The position after the object whose members begin at `at`. For an object that is mostly lists, such as metadata with
/// managed fields, this is quicker than [`end_of_value`].
pub(crate) fn end_of_members(json: &[u8], mut at: usize) -> usize {
    while let Some(member) = next_member(json, at) {
        at = end_of_value(json, member.value);
    }
    (after_spaces(json, at) + 1).min(json.len())
}

/// The position after the value that begins at `at`.
pub(crate) fn end_of_value(json: &[u8], at: usize) -> usize {
    let end = match json.get(at) {
        Some(b'"') => end_of_string(json, at),
        Some(b'{') => end_of_object(json, at),
        Some(b'[') => end_of_list(json, at),
        _ => {
            let rest = json.iter().skip(at);
            at + rest.take_while(|b| !matches!(b, b',' | b'}' | b']') && !b.is_ascii_whitespace()).count()
        }
    };
    end.min(json.len())
}

#[inline(always)]
fn end_of_string(json: &[u8], mut at: usize) -> usize {
    loop {
        let near = json.len().min(at + SHORT_STRETCH);
        at = next_special(&json[..near], at + 1);
        if at == near {
            at = memchr::memchr2(b'"', b'\\', &json[near..]).map_or(json.len(), |further| near + further);
        }
        match json.get(at) {
            Some(b'"') | None => return at + 1,
            Some(b'\\') => at += 1,
            Some(_) => {}
        }
    }
}

fn end_of_object(json: &[u8], mut at: usize) -> usize {
    let mut depth = 0_usize;
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => {
                at = end_of_string(json, at);
                continue;
            }
            b'{' => depth += 1,
            b'}' if depth == 1 => return at + 1,
            b'}' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
    json.len()
}

/// Square brackets and escapes are rare, above all in managed fields. So this jumps from one to the next, and only counts
/// the quotes between them.
fn end_of_list(json: &[u8], mut at: usize) -> usize {
    let (mut depth, mut in_string) = (0_usize, false);
    while let Some(rest) = json.get(at..)
        && let Some(next) = memchr::memchr3(b'[', b']', b'\\', rest)
    {
        in_string ^= memchr::memchr_iter(b'"', &rest[..next]).count() % 2 == 1;
        at += next + 1;
        match rest[next] {
            b'\\' => at += 1,
            _ if in_string => {}
            b'[' => depth += 1,
            _ if depth == 1 => return at,
            _ => depth -= 1,
        }
    }
    json.len()
}

/// The position of the first quote, backslash or control character from `at` on, or else the end.
#[inline(always)]
pub(super) fn next_special(json: &[u8], at: usize) -> usize {
    let mut rest = json.get(at..).unwrap_or_default();
    while let Some((word, after)) = rest.split_first_chunk() {
        let special = special_bytes(u64::from_le_bytes(*word));
        if special != 0 {
            return json.len() - rest.len() + special.trailing_zeros() as usize / 8;
        }
        rest = after;
    }

    let plain = rest.iter().take_while(|byte| !is_special(**byte)).count();
    json.len() - rest.len() + plain
}

/// Whether a byte cannot stand for itself in a string.
pub(super) fn is_special(byte: u8) -> bool {
    matches!(byte, 0..0x20 | b'"' | b'\\')
}

/// As [`is_special`] for eight bytes. The lowest bit that is set is in the first special one.
#[inline(always)]
pub(super) fn special_bytes(eight: u64) -> u64 {
    const ONES: u64 = u64::MAX / 255;
    const TOPS: u64 = ONES << 7;
    let zero = |x: u64| x.wrapping_sub(ONES) & !x;
    let control = eight.wrapping_sub(ONES * 0x20) & !eight;
    (zero(eight ^ (ONES * u64::from(b'"'))) | zero(eight ^ (ONES * u64::from(b'\\'))) | control) & TOPS
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Values with brackets, quotes and escapes at every position of a word.
    fn values() -> Vec<Value> {
        let mut values = vec![json!(null), json!(-1.5), json!([]), json!({}), json!([[], [[1]], {}])];
        for tricky in ["]", "[", "}", "{", "\"", "\\", "\\\"", "\"]", "\\\\]", "\u{1}", "ä", ","] {
            for padding in (0..18).chain(SHORT_STRETCH - 4..SHORT_STRETCH + 3) {
                let text = format!("{}{tricky}", "a".repeat(padding));
                values.extend([
                    json!(text),
                    json!([text, [text], {&text: [text]}]),
                    json!({&text: {&text: [text, {}]}, "z": text}),
                ]);
            }
        }
        values
    }

    #[test]
    fn a_value_ends_where_its_text_does_whatever_its_strings_hold() {
        for value in values() {
            for text in [format!("{value}"), format!("{value:#}")] {
                for after in ["", " }", r#","b":["]"],"c":{}}"#] {
                    let json = format!(r#"{{"a":{text}{after}"#);
                    assert_eq!(end_of_value(json.as_bytes(), 5), 5 + text.len(), "{json}");
                }

                let json = format!(r#"{{ "a" : {text} , "b" : 1}}"#);
                assert_eq!(member(json.as_bytes(), 1, b"b"), Some(json.len() - 2), "{json}");
                assert_eq!(member(json.as_bytes(), 1, b"z"), None, "{json}");
                assert_eq!(end_of_members(format!("{json},{{}}").as_bytes(), 1), json.len(), "{json}");
            }
        }
    }

    #[test]
    fn no_position_is_beyond_a_truncated_text() {
        for value in values() {
            let json = json!({"a": value, "b": 1}).to_string();
            for cut in (0..json.len()).map(|length| &json.as_bytes()[..length]) {
                assert!(end_of_value(cut, 5) <= cut.len(), "{json}");
                assert!(member(cut, 1, b"b").is_none_or(|at| at < cut.len()), "{json}");
            }
        }
    }
}
