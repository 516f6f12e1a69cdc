//! Copies the files that settings name out of the directories that uninstalling deletes.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::files;
use crate::steps::Step;

/// A larger file is no configuration, and is copied as it is.
const TEXT_BYTES_MAX: u64 = 1 << 20;

pub struct Carrier<'a> {
    uninstalled: &'a [PathBuf],
    target: &'a Path,
    /// By the original's path. `None` while it is being read, since files may name each other.
    copies: BTreeMap<PathBuf, Option<Step>>,
}

impl<'a> Carrier<'a> {
    /// Each copy has its original's whole path below `target`, so that relative paths between them hold.
    pub fn new(uninstalled: &'a [PathBuf], target: &'a Path) -> Self {
        Carrier { uninstalled, target, copies: BTreeMap::new() }
    }

    pub fn is_uninstalled(&self, path: &Path) -> bool {
        self.uninstalled.iter().any(|directory| path.starts_with(directory))
    }

    /// A flag's value, with the paths of the copies.
    pub fn flag_value(&mut self, value: &str) -> Result<String> {
        let (name, path) = value.split_at(value.find("=/").map_or(0, |at| at + 1));
        let path = Path::new(path);
        if !self.is_uninstalled(path) || !path.exists() {
            return self.text(value, None);
        }

        for file in files::below(path)? {
            self.carry(&file)?;
        }
        Ok(format!("{name}{}", self.place(path).display()))
    }

    /// A configuration, with the paths of the copies. Its relative paths start at `directory`.
    pub fn text(&mut self, text: &str, directory: Option<&Path>) -> Result<String> {
        let is_separator = |c: char| c.is_whitespace() || "\"',:=[]{}".contains(c);
        let mut rewritten = String::new();
        for piece in text.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            let path = directory.unwrap_or(Path::new("")).join(word);
            if self.is_uninstalled(&path) && path.is_file() {
                self.carry(&path)?;
                if word.starts_with('/') {
                    rewritten += &self.target.to_string_lossy();
                }
            }
            rewritten += piece;
        }
        Ok(rewritten)
    }

    fn place(&self, path: &Path) -> PathBuf {
        self.target.join(path.strip_prefix("/").unwrap_or(path))
    }

    fn carry(&mut self, file: &Path) -> Result<()> {
        if self.copies.contains_key(file) {
            return Ok(());
        }
        self.copies.insert(file.to_owned(), None);

        let metadata = file.metadata()?;
        let mut step = Step::Copy { from: file.to_owned(), to: self.place(file) };
        if metadata.len() <= TEXT_BYTES_MAX
            && let Ok(original) = String::from_utf8(files::read(file)?)
        {
            let text = self.text(&original, file.parent())?;
            if text != original {
                step =
                    Step::Write { path: self.place(file), text, mode: metadata.permissions().mode() & 0o700 };
            }
        }
        self.copies.insert(file.to_owned(), Some(step));
        Ok(())
    }

    pub fn into_steps(self) -> impl Iterator<Item = Step> {
        self.copies.into_values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_come_along_with_those_that_they_name() {
        let directory = tempfile::tempdir().unwrap();
        let old = directory.path().display();
        let file = |name: &str| directory.path().join(name);
        let main =
            format!("# {old}/main.yaml\r\nca: \"{old}/ca.crt\"\r\npath: hook.yaml\r\nother: /etc/passwd\r\n");
        for (name, text) in [("main.yaml", main.as_str()), ("ca.crt", ""), ("hook.yaml", ""), ("unused", "")]
        {
            files::write(&file(name), text, 0o644).unwrap();
        }

        let uninstalled = [directory.path().to_owned()];
        let mut carrier = Carrier::new(&uninstalled, Path::new("/new"));
        assert_eq!(
            carrier.flag_value(&format!("config={old}/main.yaml")).unwrap(),
            format!("config=/new{old}/main.yaml")
        );
        assert_eq!(carrier.flag_value("/etc/passwd").unwrap(), "/etc/passwd");

        let place = |name: &str| PathBuf::from(format!("/new{old}/{name}"));
        let copy = |name: &str| Step::Copy { from: file(name), to: place(name) };
        let text = main.replace(&old.to_string(), &format!("/new{old}"));
        assert_eq!(
            carrier.into_steps().collect::<Vec<_>>(),
            [copy("ca.crt"), copy("hook.yaml"), Step::Write { path: place("main.yaml"), text, mode: 0o600 }]
        );
    }
}
