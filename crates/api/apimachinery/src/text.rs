//! Decodes text files: UTF-8 with or without a byte-order mark, and UTF-16.

use std::borrow::Cow;

/// An encoding error and its 1-based line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct NotText {
    pub line: usize,
    pub problem: &'static str,
}

/// The text without its byte-order mark. Other encodings are not guessed: the error gives the line that is not UTF-8.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let utf16 = |from_bytes: fn([u8; 2]) -> u16, rest: &[u8]| decode_utf16(rest, from_bytes).map(Cow::Owned);
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        [0xff, 0xfe, rest @ ..] => utf16(u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => utf16(u16::from_be_bytes, rest),
        // A zero byte indicates UTF-16 without a byte-order mark.
        [first, 0, ..] if *first != 0 && bytes.len().is_multiple_of(2) => utf16(u16::from_le_bytes, bytes),
        [0, second, ..] if *second != 0 && bytes.len().is_multiple_of(2) => utf16(u16::from_be_bytes, bytes),
        _ => utf8(bytes),
    }
}

/// Bytes that have to be UTF-8.
pub fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|error| {
        let line = 1 + bytes[..error.valid_up_to()].iter().filter(|b| **b == b'\n').count();
        NotText { line, problem: "invalid UTF-8; save the file as UTF-8" }
    })
}

fn decode_utf16(bytes: &[u8], from_bytes: fn([u8; 2]) -> u16) -> Result<String, NotText> {
    let mut text = String::with_capacity(bytes.len() / 2);
    let wrong = |text: &str| NotText { line: 1 + text.matches('\n').count(), problem: "invalid UTF-16" };
    let (pairs, rest) = bytes.as_chunks::<2>();
    for unit in char::decode_utf16(pairs.iter().map(|pair| from_bytes(*pair))) {
        text.push(unit.map_err(|_| wrong(&text))?);
    }
    if rest.is_empty() { Ok(text) } else { Err(wrong(&text)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_utf8_and_utf16_and_reports_invalid_lines() {
        let text = "a: Zürich 😀\nb\n";
        let units =
            |to_bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to_bytes).collect::<Vec<u8>>();
        let (little, big) = (units(u16::to_le_bytes), units(u16::to_be_bytes));
        let marked = |mark: &[u8], bytes: &[u8]| [mark, bytes].concat();
        for bytes in [
            text.as_bytes().to_vec(),
            marked(&[0xef, 0xbb, 0xbf], text.as_bytes()),
            marked(&[0xff, 0xfe], &little),
            marked(&[0xfe, 0xff], &big),
            little.clone(),
            big.clone(),
        ] {
            assert_eq!(decode(&bytes).unwrap(), text, "{bytes:x?}");
        }
        for (bytes, line) in [
            (b"a\nb\nZ\xfcrich\n".to_vec(), 3),
            (b"\xfc".to_vec(), 1),
            (marked(&[0xff, 0xfe], &little[..little.len() - 1]), 2),
            (marked(&[0xff, 0xfe], b"a\0\n\0\x00\xd8a\0"), 2),
        ] {
            assert_eq!(decode(&bytes).unwrap_err().line, line, "{bytes:x?}");
        }
    }
}
