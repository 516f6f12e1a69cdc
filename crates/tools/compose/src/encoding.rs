//! Refuses variables that are not in UTF-8. Compose replaces each invalid byte with U+FFFD, which would silently change a
//! password from a file in Latin-1.

use std::path::PathBuf;

use anyhow::{Result, ensure};

/// Fails unless one of `files`, the Compose files and files of variables, really has the character U+FFFD that was found
/// in their project, and all are in UTF-8.
pub fn explain_replacement(files: &[PathBuf]) -> Result<()> {
    let mut faults = Vec::new();
    let mut is_meant = false;
    for file in files {
        let bytes = std::fs::read(file).unwrap_or_default();
        faults.extend(invalid_lines(&bytes).map(|line| format!("{}: line {line}", file.display())));
        is_meant |= bytes.utf8_chunks().any(|chunk| chunk.valid().contains(char::REPLACEMENT_CHARACTER));
    }

    ensure!(
        faults.is_empty(),
        "nothing was changed, because these lines are not UTF-8, but probably Latin-1. Save their files as UTF-8:\n  {}",
        faults.join("\n  ")
    );
    ensure!(is_meant, "nothing was changed, because a variable that the project uses is not UTF-8");
    Ok(())
}

/// The numbers of the lines that are not UTF-8, except for comments.
fn invalid_lines(bytes: &[u8]) -> impl Iterator<Item = usize> {
    let lines = (1..).zip(bytes.split(|byte| *byte == b'\n'));
    lines
        .filter(|(_, line)| str::from_utf8(line).is_err() && !line.trim_ascii_start().starts_with(b"#"))
        .map(|(number, _)| number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain(content: &[u8]) -> Result<()> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        explain_replacement(&[file.path().to_owned()])
    }

    #[test]
    fn a_value_in_latin_1_is_refused_with_its_line_and_is_not_shown() {
        let error = explain(b"# caf\xe9\r\nUSER=ann\r\nPASSWORD=hunter\xe4\r\n").unwrap_err().to_string();
        assert!(
            error.ends_with(": line 3") && !error.contains("line 1") && !error.contains("hunter"),
            "{error}"
        );
    }

    #[test]
    fn a_replacement_character_is_accepted_only_if_a_file_has_it() {
        assert!(explain("PASSWORD=p\u{fffd}ss\n".as_bytes()).is_ok());
        assert!(explain("PASSWORD=p\u{e4}ss\n".as_bytes()).is_err());
    }
}
