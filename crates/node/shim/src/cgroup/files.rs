//! Reads, writes and parses the files of a cgroup.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// Adds the action and the path to an error.
pub fn failure(action: &str, path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("failed to {action} {}: {error}", path.display()))
}

pub fn read(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path).map_err(|error| failure("read", path, error))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A file's text. It is empty if the cgroup was removed, or if the kernel lacks the file or has disabled it.
pub fn text(directory: &Path, name: &str) -> io::Result<String> {
    let path = directory.join(name);
    fs::read_to_string(&path).or_else(|error| match error.raw_os_error() {
        Some(libc::ENOENT | libc::ENODEV | libc::EOPNOTSUPP) => Ok(String::new()),
        _ => Err(failure("read", &path, error)),
    })
}

pub fn write(directory: &Path, name: &str, value: &str) -> io::Result<()> {
    let path = directory.join(name);
    let written =
        File::options().append(true).open(&path).and_then(|mut file| file.write_all(value.as_bytes()));
    written.map_err(|error| failure("write", &path, error))
}

/// The number in a file, or 0 if the file is missing.
pub fn number(directory: &Path, name: &str) -> io::Result<u64> {
    Ok(parse(text(directory, name)?.trim()))
}

/// `max` is the largest number. Some counters are briefly negative, and count as 0.
pub fn parse(word: &str) -> u64 {
    if word == "max" { u64::MAX } else { word.parse().unwrap_or(0) }
}

/// A value from lines of the form `key value`.
pub fn keyed(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).map(parse)
}

/// A value from words of the form `key=value`, or the empty string.
pub fn assigned<'a>(line: &'a str, key: &str) -> &'a str {
    line.split(' ').find_map(|word| word.strip_prefix(key)?.strip_prefix('=')).unwrap_or_default()
}

/// The sizes, such as `2MB`, for which the cgroup has a file `hugetlb.SIZE.SUFFIX`.
pub fn huge_page_sizes(directory: &Path, suffix: &str) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| failure("list", directory, error))?,
    };

    let mut sizes = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let parts = name.to_str().and_then(|name| name.strip_prefix("hugetlb.")?.split_once('.'));
        sizes.extend(parts.filter(|(_, rest)| *rest == suffix).map(|(size, _)| size.to_owned()));
    }
    sizes.sort();
    Ok(sizes)
}
