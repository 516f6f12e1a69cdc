//! Files of environment variables in a pod's volumes, which an init container may have written (`fileKeyRef`): lines of
//! `NAME='value'`, as a shell would read them.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::Mode;

/// Far larger than any process environment.
const BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct SyntaxError {
    line: usize,
    problem: &'static str,
}

/// Reads `part` of a volume. Containers can write there, so symlinks must not escape it, and only a regular file of
/// bounded size is accepted.
pub fn read(volume: &Path, part: &str) -> io::Result<String> {
    let failed = |why: &dyn std::fmt::Display| io::Error::other(format!("{part}: {why}"));
    let root = nix::fcntl::open(volume, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
    let root = root.map_err(|e| io::Error::other(format!("{}: {e}", volume.display())))?;
    let how = OpenHow::new()
        // A pipe without a writer would keep the caller waiting.
        .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let file = File::from(openat2(&root, Path::new(part), how).map_err(|e| failed(&e))?);
    let metadata = file.metadata().map_err(|e| failed(&e))?;
    if !metadata.is_file() || metadata.len() > BYTES_MAX {
        return Err(failed(&format!("not a file of {BYTES_MAX} bytes at most")));
    }
    let mut bytes = Vec::new();
    file.take(BYTES_MAX).read_to_end(&mut bytes).map_err(|e| failed(&e))?;
    Ok(text_file::decode_lossy(&bytes).into_owned())
}

/// The value of `key`; `None` if it is missing or empty. Later lines are not parsed.
pub fn value(text: &str, key: &str) -> Result<Option<String>, SyntaxError> {
    let blank = [' ', '\t'];
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start_matches(blank);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let wrong = |problem| Err(SyntaxError { line: number, problem });
        let Some((name, rest)) = line.split_once('=') else { return wrong("missing '='") };
        if name.is_empty() || name.ends_with(blank) {
            return wrong("expected a name right before '='");
        }
        if rest.starts_with(blank) {
            // To a shell, this is an empty value and a command.
            if name == key {
                return Ok(None);
            }
            continue;
        }
        let Some(mut rest) = rest.strip_prefix('\'') else {
            return wrong("the value must be in single quotes");
        };
        let mut value = String::new();
        let after = loop {
            if let Some((end, after)) = rest.split_once('\'') {
                value.push_str(end);
                break after.trim_start_matches(blank);
            }
            value.push_str(rest);
            value.push('\n');
            let Some((next, _)) = lines.next() else { return wrong("the quote is not closed") };
            rest = next;
        };
        if !after.is_empty() && !after.starts_with('#') {
            return wrong("only a comment may follow the value");
        }
        if name == key {
            return Ok(Some(value).filter(|value| !value.is_empty()));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_a_shell_reads_them() {
        for (text, want) in [
            ("A='x'", Ok(Some("x"))),
            ("  A='x' # why\r\n", Ok(Some("x"))),
            ("# A='no'\n\nB='y'\nA=' x=$Y # '\n", Ok(Some(" x=$Y # "))),
            ("A='one\ntwo'", Ok(Some("one\ntwo"))),
            ("B='one\nA=no'\nA='x'", Ok(Some("x"))),
            ("A=''", Ok(None)),
            ("A= 'x'", Ok(None)),
            ("B='x'", Ok(None)),
            ("A='x'\nnonsense", Ok(Some("x"))),
            ("nonsense\nA='x'", Err("line 1: missing '='")),
            ("A ='x'", Err("line 1: expected a name right before '='")),
            ("='x'", Err("line 1: expected a name right before '='")),
            ("B='y'\nA=x", Err("line 2: the value must be in single quotes")),
            ("A=\"x\"", Err("line 1: the value must be in single quotes")),
            ("A='x''y'", Err("line 1: only a comment may follow the value")),
            ("\nA='x", Err("line 2: the quote is not closed")),
        ] {
            let want = want.map(|value| value.map(str::to_owned)).map_err(str::to_owned);
            assert_eq!(value(text, "A").map_err(|e| e.to_string()), want, "{text:?}");
        }
    }

    #[test]
    fn files_outside_the_volume_and_pipes_are_not_read() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("volume");
        std::fs::create_dir(&volume).unwrap();
        std::fs::write(directory.path().join("secret"), "A='secret'").unwrap();
        std::fs::write(volume.join("env"), "\u{feff}A='x'").unwrap();
        std::os::unix::fs::symlink("../secret", volume.join("out")).unwrap();
        std::os::unix::fs::symlink("/env", volume.join("in")).unwrap();
        nix::unistd::mkfifo(&volume.join("pipe"), Mode::S_IRUSR | Mode::S_IWUSR).unwrap();
        assert_eq!(read(&volume, "env").unwrap(), "A='x'");
        assert_eq!(read(&volume, "in").unwrap(), "A='x'", "the volume is its root");
        for wrong in ["out", "pipe", "missing", "../secret", "."] {
            assert!(read(&volume, wrong).is_err(), "{wrong}");
        }
    }
}
