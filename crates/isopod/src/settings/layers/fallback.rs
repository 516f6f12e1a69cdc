//! Starts a server or agent with the flags of its last run, after `up --restart` has failed with a new configuration.
//!
//! Each process saves its flags in the run directory, because the files that they came from may have been edited since.
//! `up --restart` copies them to [`run_dir::FALLBACK`]. That file holds until the configuration is edited again, or
//! until the next `up` or boot.

use std::path::Path;

use anyhow::{Context, Result};
use host::run_dir;

use super::{Flags, Input, Origin, Settings};

/// The flags that choose a cluster on this machine.
const SELECTORS: [&str; 3] = ["name", "data-dir", "run-dir"];
/// Flags that a process that has started no longer needs.
const FOR_THE_START: [&str; 3] = ["config", "token", "token-file"];

impl Settings {
    /// All that the user has configured, wherever. A flag that a file clears has an empty list.
    pub fn configured(&self) -> Flags {
        let mut flags: Flags = self.cleared.iter().map(|flag| (flag.clone(), Vec::new())).collect();
        flags.extend(self.select(|flag| self.is_configured(flag)));
        flags
            .retain(|flag, _| !SELECTORS.contains(&flag.as_str()) && !FOR_THE_START.contains(&flag.as_str()));
        flags
    }

    /// Whether a start with these settings would have the flags that a process has saved.
    pub fn are_those_of(&self, last_run: &Flags) -> bool {
        let mut flags = self.configured();

        // `up` saves the node's name after a start, even if nobody has set it.
        let saved_by_up = Origin::File(self.paths().data_dir.join(data_dir::UP_FLAGS));
        if !last_run.contains_key("node-name") && self.origin("node-name") == Some(&saved_by_up) {
            flags.remove("node-name");
        }
        flags == *last_run
    }

    /// The settings of the same cluster, without the caller's other flags and variables.
    pub fn without_given_flags(&self) -> Settings {
        let mut input = self.input.clone();
        for flags in [&mut input.command_line, &mut input.variables] {
            flags.retain(|flag, _| SELECTORS.contains(&flag.as_str()));
        }
        Settings::load(input, self.reader)
    }

    /// Saves the flags of the last run for the next starts.
    pub fn set_fallback(&self, last_run: &Flags) -> Result<()> {
        run_dir::write_flags(&self.paths().run_dir, run_dir::FALLBACK, last_run)
    }

    /// Makes the next starts follow the configuration again.
    pub fn remove_fallback(&self) -> Result<()> {
        let file = self.paths().run_dir.join(run_dir::FALLBACK);
        match std::fs::remove_file(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("remove {}", file.display())),
        }
    }

    /// Takes the flags of [`Settings::set_fallback`] in place of the configuration, if they still hold.
    pub fn or_fallback(self) -> Settings {
        match self.valid_fallback(&self.paths().run_dir) {
            Some(flags) => Settings::load(Input { fallback: Some(flags), ..self.input }, self.reader),
            None => self,
        }
    }

    fn valid_fallback(&self, run_dir: &Path) -> Option<Flags> {
        let written = run_dir.join(run_dir::FALLBACK).metadata().ok()?.modified().ok()?;
        run_dir::read_flags(run_dir, run_dir::FALLBACK).filter(|_| self.edited_since(written).is_empty())
    }

    /// Replaces all but the command line and the cluster's directories by [`Input::fallback`], if there is one.
    pub(super) fn follow_fallback(&mut self) {
        let Some(flags) = self.input.fallback.clone() else { return };

        self.entries
            .retain(|flag, (_, origin)| *origin == Origin::CommandLine || SELECTORS.contains(&flag.as_str()));
        self.cleared =
            flags.iter().filter(|(_, values)| values.is_empty()).map(|(flag, _)| flag.clone()).collect();
        self.add_all(flags, Origin::LastRun);
        self.mistakes.push(
            "the present configuration has failed to start, so the flags of the run before are in use until the next \
             boot"
                .into(),
        );
    }
}
