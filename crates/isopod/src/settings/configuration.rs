//! Reads flags, keyed by name, from `/etc/isopod/config.yaml` and the drop-in directory `config.yaml.d`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use cluster_settings::formats::yaml::{self, Document};
use serde_json::Value;

use super::catalogue::Catalogue;

/// A flag's values and the file that sets them.
#[derive(Clone, Debug, PartialEq)]
pub struct Setting {
    pub flag: String,
    pub values: Vec<String>,
    pub file: PathBuf,
}

/// The flag that gives the same value in another way. Setting one overrides an earlier setting of the other.
pub fn alternative(flag: &str) -> Option<&'static str> {
    match flag {
        "token" => Some("token-file"),
        "token-file" => Some("token"),
        _ => None,
    }
}

/// Reads the file, then its drop-in files in name order. A later file replaces a flag's values, or appends to them if
/// the flag has a `+` suffix.
pub fn read(file: &Path, must_exist: bool) -> Result<Vec<Setting>> {
    read_all(files(file, must_exist)?)
}

/// As [`read`], but a key that a file repeats has its last value, and YAML decides what is a number.
pub fn read_like_k3s(file: &Path) -> Result<Vec<Setting>> {
    let mut settings = Vec::new();
    for path in files(file, false)? {
        let mut add = || -> Result<()> {
            let Some(mut document) = yaml::read_first(&std::fs::read(&path)?)? else { return Ok(()) };
            if let Some(warning) = ignored_text(&path) {
                tracing::warn!("{warning}");
            }

            // The document lacks the earlier values, which a key with `+` would need.
            document.repeated.retain(|repeated| repeated.key.contains('+'));
            merge_document(&mut settings, &path, &document, Scalars::AsYamlReadsThem)
        };
        add().with_context(|| format!("read {}", path.display()))?;
    }
    Ok(settings)
}

/// Describes the text after the file's first document, if there is any.
pub fn ignored_text(file: &Path) -> Option<String> {
    let problem = yaml::after_first(&std::fs::read(file).ok()?)?;
    Some(format!("{}: all settings after the first YAML document are ignored: {problem}", file.display()))
}

/// Reads a file without its drop-in files.
pub fn read_one(file: &Path) -> Result<Vec<Setting>> {
    read_all(vec![file.to_owned()])
}

/// The file and its drop-in files, in the order in which they are read.
pub fn files(file: &Path, must_exist: bool) -> Result<Vec<PathBuf>> {
    let directory = PathBuf::from(format!("{}.d", file.display()));
    let exists = file.try_exists().with_context(|| format!("read {}", file.display()))?;
    let mut more = further(&directory)?;
    // A link may lead to a disk that is not mounted, and no server must start without its settings.
    if exists || file.is_symlink() || (must_exist && more.is_empty()) {
        more.insert(0, file.to_owned());
    }
    Ok(more)
}

fn read_all(files: Vec<PathBuf>) -> Result<Vec<Setting>> {
    let mut settings = Vec::new();
    for path in files {
        // Keep the I/O error as the cause, so that callers can detect denied permission.
        let bytes = std::fs::read(&path).with_context(|| match path.read_link() {
            Ok(target) => format!("read {}, a link to {}", path.display(), target.display()),
            Err(_) => format!("read {}", path.display()),
        })?;
        merge(&mut settings, &path, &bytes).with_context(|| format!("read {}", path.display()))?;
    }
    Ok(settings)
}

fn further(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(|| format!("read {}", directory.display())),
    };
    let yaml = |path: &PathBuf| {
        let extension = path.extension().map(|e| e.to_string_lossy().to_lowercase());
        // Editors use hidden links without a target as locks.
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        let is_dangling = path.is_symlink() && !path.exists() && !is_hidden;
        matches!(extension.as_deref(), Some("yaml" | "yml")) && (path.is_file() || is_dangling)
    };
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(yaml).collect();
    paths.sort();
    Ok(paths)
}

fn merge(settings: &mut Vec<Setting>, file: &Path, bytes: &[u8]) -> Result<()> {
    let Some(document) = yaml::read_first(bytes)? else { return Ok(()) };
    merge_document(settings, file, &document, Scalars::AsWritten)
}

/// What a flag that takes text gets for an unquoted `0123` or `no`.
#[derive(Clone, Copy, PartialEq)]
enum Scalars {
    AsWritten,
    AsYamlReadsThem,
}

fn merge_document(
    settings: &mut Vec<Setting>,
    file: &Path,
    document: &Document,
    scalars: Scalars,
) -> Result<()> {
    if let Some(repeated) = document.repeated.first() {
        bail!("line {}: key {} already set in map", repeated.line, repeated.key);
    }
    let entries = match &document.value {
        Value::Object(entries) => entries,
        Value::Null => return Ok(()),
        _ => bail!(
            "line {}: expected a map of flag names to values, such as \"node-name: worker-1\", with a plain space \
             after the colon",
            document.line_of(&[])
        ),
    };

    for (name, value) in entries {
        let (flag, adds) = match name.strip_suffix('+') {
            Some(flag) => (flag, true),
            None => (name.as_str(), false),
        };
        let flag = flag.trim_start_matches('-').to_owned();
        let items = match value {
            Value::Array(items) => items.as_slice(),
            // Like an empty list, this clears the value from an earlier file.
            Value::Null => &[],
            value => std::slice::from_ref(value),
        };

        let mut values = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let path = [Ok(name.as_str()), Err(index)];
            let path = if value.is_array() { &path[..] } else { &path[..1] };
            let written = document.text_of(path).filter(|_| scalars == Scalars::AsWritten);
            values.push(
                scalar(&flag, item, written).with_context(|| format!("line {}", document.line_of(path)))?,
            );
        }

        let old = settings.iter().position(|setting| setting.flag == flag).map(|at| settings.remove(at));
        if adds && let Some(old) = old {
            values.splice(0..0, old.values);
        }
        settings.push(Setting { flag, values, file: file.to_owned() });
    }
    Ok(())
}

fn scalar(flag: &str, value: &Value, written: Option<&str>) -> Result<String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Bool(_) | Value::Number(_) => {
            let converted = value.to_string();
            let text = written.filter(|written| *written != converted && Catalogue::new().takes_text(flag));
            Ok(text.map_or(converted, str::to_owned))
        }
        _ => bail!("{flag}: expected a string, a number, true, false, or a list of them"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(files: &[&[u8]]) -> Result<Vec<(String, Vec<String>)>> {
        let mut settings = Vec::new();
        for file in files {
            merge(&mut settings, Path::new("config.yaml"), file)?;
        }
        Ok(settings.into_iter().map(|s| (s.flag, s.values)).collect())
    }

    #[test]
    fn files_give_flags_their_values() {
        let utf16: Vec<u8> = [0xff, 0xfe]
            .into_iter()
            .chain("node-name: a\r\n".encode_utf16().flat_map(u16::to_le_bytes))
            .collect();
        for (files, want) in [
            (
                &[b"node-name: a\nhttps-listen-port: 6444\ndisable-agent: true\n".as_slice()][..],
                "disable-agent=true https-listen-port=6444 node-name=a",
            ),
            (&[b"tls-san:\n- a\n- b\n", b"tls-san+: c\n"], "tls-san=a,b,c"),
            (&[b"tls-san: [a, b]\n", b"tls-san: c\n"], "tls-san=c"),
            (&[b"tls-san+: [a]\n"], "tls-san=a"),
            (&[b"node-name: a\n", b"node-name: b\n"], "node-name=b"),
            (&[b"\xef\xbb\xbfnode-name: a\r\n"], "node-name=a"),
            (&[b"# old Mac\rnode-name: a\r"], "node-name=a"),
            (&[b"tls-san: a\n", b"tls-san:\n"], "tls-san="),
            (&[b"node-name: a\n---\nnode-name: b\n"], "node-name=a"),
            (&[&utf16], "node-name=a"),
            (&[b"", b"# nothing\n", b"---\n"], ""),
        ] {
            let settings = settings(files).unwrap();
            let shown: Vec<String> =
                settings.iter().map(|(flag, values)| format!("{flag}={}", values.join(","))).collect();
            assert_eq!(shown.join(" "), want);
        }
    }

    #[test]
    fn a_flag_that_takes_text_gets_it_as_written() {
        for (line, want) in [
            ("token: 0123456789", "0123456789"),
            ("token: 0x1F", "0x1F"),
            ("token: 1_000e3", "1_000e3"),
            ("node-name: no", "no"),
            ("emulated-version: 1.40", "1.40"),
            ("tls-san: [&a 010, on, *a]", "010,on,010"),
            ("disable-agent: yes", "true"),
            ("secrets-encryption: Off", "false"),
            ("https-listen-port: 6_443", "6443"),
        ] {
            assert_eq!(settings(&[line.as_bytes()]).unwrap()[0].1.join(","), want, "{line}");
        }
    }

    #[test]
    fn invalid_files_are_reported() {
        for (file, word) in [
            (b"- node-name\n".as_slice(), "a map of flag names"),
            (b"node-name: {a: b}\n", "line 1: node-name: expected"),
            (b"node-name: a\nnode-name: b\n", "node-name"),
            (b"node-name: caf\xe9\n", "UTF-8"),
            (b"node-name:\xc2\xa0a\ntoken: b\n", "line 1: the line has a no-break"),
            (b"tls-san:\n\t- a\n", "line 2: the line is indented with a tab"),
            (b"```yaml\nnode-name: a\n```\n", "line 1: ``` belongs"),
        ] {
            let error = format!("{:#}", settings(&[file]).unwrap_err());
            assert!(error.contains(word), "{error}");
        }
    }

    #[test]
    fn drop_in_files_are_read_after_the_main_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("config.yaml");
        let beside = directory.path().join("config.yaml.d");
        assert_eq!(read(&file, false).unwrap(), []);
        assert!(read(&file, true).is_err());
        std::fs::create_dir(&beside).unwrap();
        std::fs::write(&file, "node-name: first\n").unwrap();
        std::fs::write(beside.join("20.yaml"), "node-name: third\n").unwrap();
        std::fs::write(beside.join("10.yml"), "node-name: second\n").unwrap();
        std::fs::write(beside.join("30.txt"), "node-name: not this\n").unwrap();
        let settings = read(&file, false).unwrap();
        assert_eq!((settings[0].values[0].as_str(), settings.len()), ("third", 1));
        assert_eq!(settings[0].file, beside.join("20.yaml"));
    }

    #[test]
    fn a_link_to_a_missing_file_is_an_error_unless_it_is_an_editors_lock() {
        for (link, fails) in [("c.yaml", true), ("c.yaml.d/a.yaml", true), ("c.yaml.d/.#a.yaml", false)] {
            let directory = tempfile::tempdir().unwrap();
            std::fs::create_dir(directory.path().join("c.yaml.d")).unwrap();
            std::os::unix::fs::symlink("missing", directory.path().join(link)).unwrap();

            assert_eq!(read(&directory.path().join("c.yaml"), false).is_err(), fails, "{link}");
        }
    }
}
