//! One reader for each format of the files that administrators write for a server. Pure: the caller reads the file, and
//! adds its name to a [`Problem`].
//!
//! A problem counts lines from the start of the file. It never quotes a value, which may be a secret.

pub mod environment;
pub mod manifest;
pub mod systemd;
pub mod yaml;

pub use apimachinery::config_file::Problem;

fn problem(line: usize, message: impl Into<String>) -> Problem {
    Problem { line, message: message.into(), ..Problem::default() }
}

/// The text of a file in UTF-8 or UTF-16, without a byte-order mark, and with `\n` for every kind of line end.
fn decode(bytes: &[u8]) -> Result<String, Problem> {
    let text = text_file::decode(bytes).map_err(|error| problem(error.line, error.problem))?;
    Ok(with_line_feeds(&text))
}

fn with_line_feeds(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// The ways in which editors save a text.
#[cfg(test)]
fn saved_forms(text: &str) -> [Vec<u8>; 5] {
    let marked = format!("\u{feff}{text}");
    [
        text.into(),
        text.replace('\n', "\r\n").into(),
        text.replace('\n', "\r").into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.into(),
    ]
}
