//! A plan while it is made, and its printed form.

use std::path::Path;

use crate::config::{Config, Host};
use crate::old::Found;
use crate::settings::Settings;
use crate::steps::Step;
use crate::steps::context::Facts;

pub struct Plan<'a> {
    pub config: &'a Config,
    pub host: &'a dyn Host,
    pub found: Found,
    pub settings: Settings,
    pub facts: Facts,
    /// Lines about the old cluster.
    pub summary: Vec<String>,
    /// How Isopod's copy of the objects differs.
    pub changes: Vec<String>,
    pub steps: Vec<Step>,
    pub has_storage_drivers: bool,
}

impl Plan<'_> {
    pub fn is_uninstalled(&self, path: &Path) -> bool {
        self.found.uninstalled.iter().any(|directory| path.starts_with(directory))
    }

    /// Applies the user's flags, and notes the settings that the steps depend on.
    pub fn fix_settings(&mut self) {
        for (name, values) in &self.config.overrides {
            let adds = ["disable", "tls-san"].contains(&name.as_str()) || name.ends_with("-arg");
            if !adds || values.is_empty() {
                self.settings.flags.remove(name);
            }
            values.iter().for_each(|value| self.settings.add(name, value));
        }

        self.facts.disabled =
            crate::settings::list(&self.settings.flags, "disable").map(str::to_owned).collect();
        if let Some(directory) = self.settings.get("default-local-storage-path") {
            self.facts.volumes_dir = directory.into();
        }
    }

    pub fn print(&self) {
        let flags =
            self.settings.flags.iter().filter(|(_, values)| !values.is_empty()).map(|(name, values)| {
                let is_secret =
                    ["token", "-key", "-proxy", "-url"].iter().any(|ending| name.ends_with(ending));
                let separator = if name.ends_with("-arg") { "\n      " } else { ", " };
                format!("{name}: {}", if is_secret { "(not shown)".into() } else { values.join(separator) })
            });
        let steps = self.steps.iter().filter_map(|step| step.describe(&self.facts));

        for (heading, lines) in [
            ("Found", &self.summary),
            ("Isopod's settings", &flags.collect()),
            ("Steps", &steps.collect()),
            ("Changes in Isopod's copy of the objects", &self.changes),
            ("Notes", &self.settings.notes),
            ("Cannot be taken over", &self.settings.refusals),
        ] {
            if !lines.is_empty() {
                self.host.print(&format!("{heading}:\n  - {}\n", lines.join("\n  - ")));
            }
        }
    }
}
