//! The settings that come from the cluster, or from the running server.

use anyhow::Result;
use cluster_settings::{Config, GROUPS};

use super::{Flags, Origin, Reader, Settings, catalogue};

/// Flags that only find a cluster or join it, which a running server has done.
const FOR_THE_START: [&str; 4] = ["name", "config", "token", "token-file"];
const AMAZONS_VARIABLES: [(&str, &str); 3] = [
    ("etcd-s3-access-key", "AWS_ACCESS_KEY_ID"),
    ("etcd-s3-secret-key", "AWS_SECRET_ACCESS_KEY"),
    ("etcd-s3-session-token", "AWS_SESSION_TOKEN"),
];

impl Settings {
    pub(super) fn select(&self, is_wanted: impl Fn(&str) -> bool) -> Flags {
        let wanted = self.entries.iter().filter(|(flag, _)| is_wanted(flag));
        wanted.map(|(flag, (values, _))| (flag.clone(), values.clone())).collect()
    }

    pub(super) fn is_configured(&self, flag: &str) -> bool {
        !matches!(self.origin(flag), None | Some(Origin::FirstStart | Origin::Derived))
    }

    /// What the user has configured for the server on this machine. A command's own flags count only for that command.
    pub fn of_server(&self) -> Flags {
        let is_server = self.reader == Reader::Server;
        let mut flags = self.select(|flag| {
            let is_lasting = !FOR_THE_START.contains(&flag) && !catalogue::NOT_FOR_SERVERS.contains(&flag);
            is_lasting && self.is_configured(flag) && (is_server || !self.is_given(flag))
        });

        // The other servers do not have this one's variables.
        if is_server && flags.contains_key("etcd-s3-bucket") {
            let has_own_key = flags.contains_key("etcd-s3-access-key");
            for (flag, variable) in AMAZONS_VARIABLES {
                let is_for_other_key = has_own_key && flag == "etcd-s3-session-token";
                if let Ok(value) = std::env::var(variable)
                    && !value.is_empty()
                    && !is_for_other_key
                {
                    flags.entry(flag.to_owned()).or_insert(vec![value]);
                }
            }
        }
        flags
    }

    /// `None` if the cluster shares no settings, or if the running server has applied them already.
    pub fn of_cluster(&self) -> Result<Option<cluster_settings::Resolved>> {
        let data_dir = self.paths().data_dir;
        if self.reader == Reader::Agent || self.input.running.is_some() || !cluster_settings::exist(&data_dir)
        {
            return Ok(None);
        }

        let is_complete = self.reader == Reader::Server;
        cluster_settings::resolve(&Config { data_dir, server: None, own: self.of_server(), is_complete })
            .map(Some)
    }

    /// A flag's values, or the cluster's if it is shared.
    pub fn effective_values(&self, flag: &str) -> Vec<String> {
        self.effective().remove(flag).unwrap_or_default()
    }

    /// All flags, with the cluster's values for those that are shared.
    pub(super) fn effective(&self) -> Flags {
        let mut flags = self.select(|_| true);
        self.apply_cluster_flags(&mut flags);
        self.apply_protections(&mut flags);

        // The server and `config check` report damaged settings, which must not stop the commands that repair them.
        let Ok(Some(mut cluster)) = self.of_cluster() else { return flags };

        let is_server = self.reader == Reader::Server;
        for group in GROUPS {
            let applies = if is_server {
                // A start is refused only for mistakes that can be corrected on this machine.
                group.flags().any(|flag| self.is_configured(flag))
            } else {
                // The cluster's credentials go to no other destination.
                group
                    .destination()
                    .all(|flag| !self.is_given(flag) || flags.get(flag) == cluster.flags.get(flag))
            };
            for flag in group.flags().filter(|flag| applies && (is_server || !self.is_given(flag))) {
                flags.remove(flag);
                flags.extend(cluster.flags.remove_entry(flag));
            }
        }
        flags
    }

    /// Replaces all but the command line by the settings of the server that has started this command.
    pub(super) fn follow_running_server(&mut self, running: Flags) {
        self.entries.retain(|_, (_, origin)| matches!(origin, Origin::CommandLine));
        self.cleared.clear();
        self.add_all(running, Origin::RunningServer);

        if let Some(unread) = self.unread.take() {
            self.warnings
                .push(format!("warning: the server will not start again until this is corrected: {unread}"));
        }
    }
}
