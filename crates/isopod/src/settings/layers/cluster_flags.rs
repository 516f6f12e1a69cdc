//! The cluster-wide flags among the settings: the server's own values, and the cluster's that replace them.

use std::collections::BTreeSet;

use anyhow::Result;
use cluster_settings::flags::{Local, Values};
use data_dir::{Marker, Stage};
use membership::life;

use super::{Flags, Reader, Settings, catalogue, is_cluster_wide};
use crate::settings::ServerFlags;
use crate::settings::shared::CLUSTER_WIDE;

/// A second spelling of one value of `--disable`.
const DISABLE_HELM: &str = "disable-helm-controller";

/// Whether `is_true_of` holds for a cluster-wide flag in any of its spellings.
fn in_any_spelling(flag: &str, is_true_of: impl Fn(&str) -> bool) -> bool {
    is_true_of(flag) || flag == "disable" && is_true_of(DISABLE_HELM)
}

fn names() -> impl Iterator<Item = &'static str> {
    CLUSTER_WIDE.iter().map(|(flag, _)| *flag)
}

impl Settings {
    /// The cluster-wide flags that this server leaves to the cluster when it joins. A former member leaves all, because
    /// the cluster may have overridden its values.
    pub fn left_to_cluster(&self) -> BTreeSet<String> {
        let marker = life::marker_to_rejoin(&self.paths().data_dir).unwrap_or_default();
        names().filter(|flag| life::has_had_others(&marker) || !self.sets(flag)).map(String::from).collect()
    }

    /// The cluster-wide flags that this server's configuration sets, each in its one spelling.
    pub fn own_cluster_flags(&self) -> Result<Values> {
        let own =
            self.select(|flag| (is_cluster_wide(flag) || flag == DISABLE_HELM) && self.is_configured(flag));
        let (flags, _) =
            catalogue::typed::<ServerFlags>(own.iter().map(|(flag, values)| (&**flag, &values[..])))?;
        Ok(flags.shared().into_iter().filter(|(flag, _)| self.sets(flag)).collect())
    }

    /// What this server remembers of the cluster-wide flags. `None` if it shares none.
    pub fn local_cluster_flags(&self) -> Option<Local> {
        let data_dir = self.paths().data_dir;
        let mut local = match Marker::read(&data_dir).ok().flatten() {
            Some(marker) if marker.stage == Some(Stage::Restored) => life::has_had_others(&marker)
                .then(|| Local::read(&data_dir).unwrap_or_default().after_restore(&marker.flags))?,
            _ => Local::read(&data_dir)?,
        };

        let is_passed = |flag: &&str| in_any_spelling(flag, |flag| self.is_on_command_line(flag));
        for flag in names().filter(is_passed).filter(|_| self.insists) {
            local.insist_on(flag);
        }
        Some(local)
    }

    /// Makes the cluster-wide flags on the command line count as edits, even if this server had them before.
    pub fn insisting(self) -> Settings {
        Settings { insists: true, ..self }
    }

    /// Takes the cluster-wide flags that this server last ran with in place of the cluster's.
    pub fn with_last_cluster_flags(self) -> Settings {
        Settings { keeps_cluster_flags: true, ..self }
    }

    /// Whether other servers have changed the flags since this one last started.
    pub fn has_new_cluster_flags(&self) -> bool {
        let Some(local) = self.local_cluster_flags() else { return false };
        self.own_cluster_flags().is_ok_and(|own| local.wanted(&own) != local.fallback(&own))
    }

    /// Replaces the cluster-wide flags among `flags`. A command gets those that the server runs with.
    pub fn apply_cluster_flags(&self, flags: &mut Flags) {
        let Some(local) = self.local_cluster_flags().filter(|_| self.reader != Reader::Agent) else { return };
        // A value that cannot be parsed stays, so that it is reported with its file.
        let Ok(own) = self.own_cluster_flags() else { return };
        let values = match self.reader {
            Reader::Server if self.keeps_cluster_flags => local.fallback(&own),
            Reader::Server => local.wanted(&own),
            Reader::Command | Reader::Agent => local.running,
        };

        for (flag, value) in values {
            // Agents restart when the spelling of a flag changes.
            let is_own = self.is_configured(&flag) && own.get(&flag) == Some(&value);
            if is_own || self.reader == Reader::Command && self.is_given(&flag) {
                continue;
            }

            flags.retain(|name, _| !in_any_spelling(&flag, |spelling| spelling == name));
            if !value.is_empty() {
                flags.insert(flag, vec![value]);
            }
        }
    }

    /// Whether the configuration has a cluster-wide flag, if only with an empty list.
    fn sets(&self, flag: &str) -> bool {
        in_any_spelling(flag, |flag| self.is_configured(flag)) || self.cleared.contains(flag)
    }
}
