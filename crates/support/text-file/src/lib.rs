//! Turns a file that a person has saved into text: UTF-8 with or without a byte-order mark, or UTF-16. Other encodings
//! are not guessed.
//!
//! Files that only programs write do not need this crate.

#![forbid(unsafe_code)]

use std::borrow::Cow;
use std::io;
use std::path::Path;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// An encoding error and its 1-based line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct NotText {
    pub line: usize,
    pub problem: &'static str,
}

/// Reads a file and [decodes](decode) it. The error does not name the file.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(text.into_owned())
}

/// Returns the text of a file's content, without its byte-order mark.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (encoding, content) = detect(bytes);
    if encoding == UTF_8 {
        return utf8(content);
    }

    let (text, is_malformed) = encoding.decode_without_bom_handling(content);
    if is_malformed {
        let valid = text.chars().take_while(|character| *character != char::REPLACEMENT_CHARACTER);
        let line = 1 + valid.filter(|character| *character == '\n').count();
        return Err(NotText { line, problem: "invalid UTF-16" });
    }
    Ok(text)
}

/// Like [`decode`], but replaces invalid bytes. It is for formats such as PEM, whose comments may be in any encoding.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    let (encoding, content) = detect(bytes);
    encoding.decode_without_bom_handling(content).0
}

/// Returns the text of bytes that have to be UTF-8.
pub fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|error| {
        let line = 1 + bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count();
        NotText { line, problem: "invalid UTF-8; save the file as UTF-8" }
    })
}

/// Removes the byte-order mark from a file that another program has read, as in `--token "$(cat FILE)"` or
/// `kubectl create configmap --from-file`.
pub fn without_mark(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Returns the encoding of a file's content, and the content after its byte-order mark.
fn detect(bytes: &[u8]) -> (&'static Encoding, &[u8]) {
    if let Some((encoding, mark_length)) = Encoding::for_bom(bytes) {
        return (encoding, &bytes[mark_length..]);
    }

    // In UTF-16 without a mark, one half of the first character is zero.
    let encoding = match bytes {
        [1..=255, 0, ..] if bytes.len().is_multiple_of(2) => UTF_16LE,
        [0, 1..=255, ..] if bytes.len().is_multiple_of(2) => UTF_16BE,
        _ => UTF_8,
    };
    (encoding, bytes)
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
            assert_eq!(decode_lossy(&bytes), text, "{bytes:x?}");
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

    #[test]
    fn a_file_in_another_encoding_is_refused_with_the_cause_unless_loss_is_allowed() {
        let latin = b"a\n# Z\xfcrich\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, latin).unwrap();

        assert_eq!(read(&file).unwrap_err().to_string(), "line 2: invalid UTF-8; save the file as UTF-8");
        assert_eq!(decode_lossy(latin), "a\n# Z\u{fffd}rich\n");
    }
}
