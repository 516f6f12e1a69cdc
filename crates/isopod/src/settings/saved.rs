//! Saves the flags of `isopod up` for later starts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use terminal::print_line;

/// Flags that a file holds so that the unit can start with them. They are taken out again unless they are confirmed:
/// those that a server refused must not spoil the next attempt.
pub struct Trial {
    file: PathBuf,
    earlier: Option<String>,
    is_settled: bool,
}

impl Trial {
    pub fn begin(file: &Path, given: &BTreeMap<String, Vec<String>>) -> Result<Trial> {
        let earlier = pki::files::read(file)?;
        keep_flags(file, given)?;
        Ok(Trial { file: file.to_owned(), earlier, is_settled: given.is_empty() })
    }

    pub fn confirm(mut self) {
        self.is_settled = true;
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        if self.is_settled {
            return;
        }
        let restored = match &self.earlier {
            Some(text) => pki::write_private(&self.file, text),
            None => std::fs::remove_file(&self.file).map_err(Into::into),
        };
        match restored {
            Ok(()) => print_line!("took the flags out of {} again", self.file.display()),
            Err(error) => terminal::note!(
                "isopod: failed to restore the previous flags in {}: {error:#}",
                self.file.display()
            ),
        }
    }
}

/// Returns the `given` flags that are saved for later starts. Leaves out the flags that locate the data directory, act
/// only once, or are secrets.
pub fn lasting(given: &BTreeMap<String, Vec<String>>) -> BTreeMap<String, Vec<String>> {
    const NOT_SAVED: [&str; 8] =
        ["name", "data-dir", "run-dir", "nodes", "servers", "cluster-reset", "token", "token-file"];
    given.clone().into_iter().filter(|(flag, _)| !NOT_SAVED.contains(&flag.as_str())).collect()
}

/// Adds flags to those that a file holds, and tells the user.
pub fn keep_flags(file: &Path, given: &BTreeMap<String, Vec<String>>) -> Result<()> {
    if given.is_empty() {
        return Ok(());
    }

    keep_flags_quietly(file, given)?;
    print_line!("saved the flags in {}", file.display());
    Ok(())
}

/// As [`keep_flags`], for values that the user has not given.
pub fn keep_flags_quietly(file: &Path, given: &BTreeMap<String, Vec<String>>) -> Result<()> {
    let old = if file.exists() { super::configuration::read(file, true)? } else { Vec::new() };
    let mut flags: BTreeMap<String, Vec<String>> =
        old.into_iter().map(|setting| (setting.flag, setting.values)).collect();
    // An empty list also clears the value of an earlier file.
    let replaced = given.keys().filter_map(|flag| super::configuration::alternative(flag));
    flags.extend(replaced.map(|flag| (flag.to_owned(), Vec::new())));
    flags.extend(given.clone());
    let mut text =
        "# Flags that isopod up was given. It adds to them; edit or delete this file to change that.\n"
            .to_owned();
    for (flag, values) in flags {
        // JSON is YAML; as text, no value is read as a number or a date.
        text += &format!("{flag}: {}\n", serde_json::to_string(&values)?);
    }
    if let Some(directory) = file.parent() {
        std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    }
    pki::write_private(file, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_kept_and_added_to() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("config.yaml.d/up.yaml");
        let flags = |pairs: &[(&str, &str)]| -> BTreeMap<String, Vec<String>> {
            pairs.iter().map(|(flag, value)| ((*flag).to_owned(), vec![(*value).to_owned()])).collect()
        };
        keep_flags(&file, &BTreeMap::new()).unwrap();
        assert!(!file.exists());
        keep_flags(&file, &flags(&[("node-name", "a"), ("write-kubeconfig-mode", "0644")])).unwrap();
        keep_flags(&file, &flags(&[("node-name", "b")])).unwrap();
        let settings = crate::settings::configuration::read(&file, true).unwrap();
        let kept: BTreeMap<_, _> = settings.into_iter().map(|s| (s.flag, s.values)).collect();
        assert_eq!(kept, flags(&[("node-name", "b"), ("write-kubeconfig-mode", "0644")]));
    }

    #[test]
    fn flags_that_no_server_started_with_are_taken_out_again() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("up.yaml");
        let begin =
            |flag: &str| Trial::begin(&file, &[(flag.to_owned(), vec!["a".to_owned()])].into()).unwrap();
        let text = || std::fs::read_to_string(&file).unwrap();
        drop(begin("disable"));
        assert!(!file.exists());
        begin("node-name").confirm();
        let (accepted, refused) = (text(), begin("disable"));
        assert!(accepted.contains("node-name") && text().contains("disable"));
        drop(refused);
        assert_eq!(text(), accepted);
    }
}
