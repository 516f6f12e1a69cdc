//! Finds the settings in effect on a server, and publishes its edits.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use pki::files::CLUSTER_SETTINGS;
use pki::keyring::{Keyring, Wait};
use serde::{Deserialize, Serialize};

use crate::files;
use crate::merge::{Own, Stored, Values, merge};
use crate::report::Report;
use crate::table::{GROUPS, Group};

const SEEN: &str = "seen.json";
/// With the cluster's keys, and encoded once more, this fits into one value of an external etcd.
const STORED_BYTES_MAX: usize = 768 << 10;

/// The values of flags, by their long names.
pub type Flags = BTreeMap<String, Vec<String>>;

/// The cluster's settings by group. Those of later releases are passed on.
type Groups = BTreeMap<String, Stored>;

#[derive(Clone)]
pub struct Config {
    pub data_dir: PathBuf,
    /// `None` for the name that the server last ran with.
    pub server: Option<String>,
    /// This server's own flags, shared or not.
    pub own: Flags,
    /// False for a command, which does not see the server's command line and variables. What it lacks is no removal.
    pub is_complete: bool,
}

/// A server's own values when it last published its edits.
#[derive(Default, Serialize, Deserialize)]
struct Seen {
    server: String,
    groups: BTreeMap<String, Values>,
}

impl Seen {
    /// Without this record a server has no edits, which is safe.
    fn read(data_dir: &Path) -> Seen {
        files::read_json(&files::path(data_dir, SEEN)).unwrap_or_default()
    }
}

pub struct Resolved {
    /// [`Config::own`], with the cluster's values for the shared flags.
    pub flags: Flags,
    pub report: Report,
    stored: Groups,
    merged: Groups,
    seen: Seen,
}

fn stored_path(data_dir: &Path) -> PathBuf {
    data_dir.join("pki").join(CLUSTER_SETTINGS)
}

/// Whether the cluster in a data directory has shared settings that this user may see.
pub fn exist(data_dir: &Path) -> bool {
    stored_path(data_dir).exists()
}

/// Whether the server in a data directory has some of a group's settings only from the other servers.
pub fn is_inherited(data_dir: &Path, group: &Group) -> Result<bool> {
    let stored: Groups = files::read_json(&stored_path(data_dir))?;
    let own = Seen::read(data_dir).groups.remove(group.name).unwrap_or_default();
    Ok(stored
        .get(group.name)
        .is_some_and(|stored| stored.values() != own && !stored.has_initial_conflict(group, &own)))
}

/// Needs no running server. It writes nothing but this server's copies of the others' files.
pub fn resolve(config: &Config) -> Result<Resolved> {
    let stored: Groups = files::read_json(&stored_path(&config.data_dir))?;
    let mut seen = Seen::read(&config.data_dir);
    seen.server = config.server.clone().unwrap_or(seen.server);

    let mut resolved = Resolved {
        flags: config.own.clone(),
        report: Report::default(),
        merged: stored.clone(),
        stored,
        seen,
    };
    for group in GROUPS {
        match own_values(group, &config.own) {
            Ok(own) => resolved.add(config, group, &own)?,
            Err(error) => resolved.report.warnings.push(format!(
                "this server uses only its own {} settings, and cannot share them: {error:#}",
                group.name
            )),
        }
    }

    resolved.report.is_pending = resolved.merged != resolved.stored;
    Ok(resolved)
}

/// Gives this server's edits to the others, and remembers that. Fails if the settings have changed since [`resolve`].
pub async fn publish(config: &Config, resolved: &Resolved, keyring: &Keyring) -> Result<()> {
    let data_dir = &config.data_dir;
    if resolved.merged != resolved.stored {
        let text = serde_json::to_string(&resolved.merged)?;
        ensure!(
            text.len() <= STORED_BYTES_MAX,
            "with their files, they exceed {} KiB",
            STORED_BYTES_MAX >> 10
        );

        let mut change = keyring.begin(Wait::Running).await?;
        let stored: Groups = files::read_json(&stored_path(data_dir))?;
        ensure!(stored == resolved.stored, "another server has changed them meanwhile");
        change.publish([(CLUSTER_SETTINGS.to_owned(), Some(text))].into()).await?;
        tracing::info!("shared this server's settings with the other servers");
    }
    files::write(data_dir, SEEN, &serde_json::to_vec(&resolved.seen)?)?;

    let mut unused =
        GROUPS.iter().flat_map(|group| group.files).filter(|flag| !resolved.flags.contains_key(**flag));
    unused.try_for_each(|flag| files::remove(data_dir, flag))
}

impl Config {
    /// Whether this server has files whose content it shares.
    pub fn has_files(&self) -> bool {
        GROUPS.iter().flat_map(|group| group.files).any(|flag| self.own.contains_key(*flag))
    }
}

fn own_values(group: &Group, own: &Flags) -> Result<Values> {
    let mut values = Values::new();
    for flag in group.flags() {
        let Some(text) = own.get(flag).and_then(|values| values.last()) else { continue };
        let is_file = group.files.contains(&flag) && !text.is_empty();
        values.insert(flag.to_owned(), if is_file { files::content(text)? } else { text.clone() });
    }
    Ok(values)
}

impl Resolved {
    fn add(&mut self, config: &Config, group: &Group, own: &Values) -> Result<()> {
        let name = group.name;
        let before = self.seen.groups.insert(name.to_owned(), own.clone());
        let mut now = before.clone().filter(|_| !config.is_complete).unwrap_or_default();
        now.extend(own.clone());

        let edits = Own { server: &self.seen.server, now: &now, before: before.as_ref() };
        let Some(merged) = merge(group, self.stored.get(name), &edits) else { return Ok(()) };
        self.merged.insert(name.to_owned(), merged.clone());

        let authors: BTreeSet<&str> = merged.flags.values().map(|entry| entry.server.as_str()).collect();
        let authors = Vec::from_iter(authors).join(" and ");
        now.retain(|flag, value| !value.is_empty() || flag == group.switch);
        if merged.has_initial_conflict(group, &now) {
            self.report.warnings.push(format!(
                "this server's {name} settings differ from the cluster's, which were set on {authors}. It keeps its own \
                 until you delete them, or edit one on any server"
            ));
            return Ok(());
        }

        self.report.sources.push(match merged.flags.get(group.switch) {
            Some(switch) if switch.value != group.off => {
                format!("{name}: for all servers, as set on {authors}")
            }
            _ => format!("{name}: off for all servers"),
        });
        group.flags().try_for_each(|flag| self.follow(config, group, flag, &merged, own))
    }

    /// Gives one flag the cluster's value.
    fn follow(
        &mut self,
        config: &Config,
        group: &Group,
        flag: &str,
        cluster: &Stored,
        own: &Values,
    ) -> Result<()> {
        let own = own.get(flag).filter(|value| !value.is_empty());
        let why = match cluster.flags.get(flag) {
            Some(entry) if own == Some(&entry.value) => return Ok(()),
            Some(entry) => {
                let is_file = group.files.contains(&flag);
                let value = if is_file {
                    files::copy(&config.data_dir, flag, &entry.value)?
                } else {
                    entry.value.clone()
                };
                self.flags.insert(flag.to_owned(), vec![value]);
                format!("the cluster's value, set on {}, overrides it", entry.server)
            }
            None => {
                self.flags.remove(flag);
                "the cluster's settings are without it".to_owned()
            }
        };

        if own.is_some() {
            self.report.warnings.push(format!(
                "{flag} on this server has no effect, because {why}. Delete it here, or change it to set it for all servers"
            ));
        }
        Ok(())
    }
}
