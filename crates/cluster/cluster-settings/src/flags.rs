//! The cluster-wide flags: the shared settings that a server takes only when it starts, such as `--api-vip`.
//!
//! Edits are merged as for the other shared settings. These flags hold no secret and belong in snapshots, so the store
//! has them unsealed. Each server keeps a copy, [`Local`], because it needs them before its store is open.

use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::merge::Own;
pub use crate::merge::{Stored, Values};
use crate::report::Report;

const FILE: &str = "flags.json";

/// Each cluster-wide flag, with the spelling of its default.
pub const DEFAULTS: [(&str, &str); 10] = [
    ("allow-routing-from", ""),
    ("api-vip", ""),
    ("default-local-storage-path", ""),
    ("disable", ""),
    ("failover", ""),
    ("flannel-backend", "vxlan"),
    ("load-balancer-mode", ""),
    ("load-balancer-pool", ""),
    ("service-node-port-range", ""),
    ("trash-retention", ""),
];

/// Returns a value for each flag that this release knows, and for no other: the one in `values`, or else the default.
pub fn complete(values: &Values) -> Values {
    let value = |flag: &str| values.get(flag).map(String::as_str).filter(|value| !value.is_empty());
    DEFAULTS.iter().map(|(flag, default)| (flag.to_string(), value(flag).unwrap_or(default).into())).collect()
}

/// What a server remembers of the cluster-wide flags. Its methods take `own`, the flags that its configuration sets.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Local {
    /// The server's name.
    pub server: String,
    /// The cluster's flags, when the server last read them.
    pub cluster: Stored,
    /// The server's own flags, when it last had no edits to publish. Every difference from them is an edit.
    pub seen: Values,
    /// The flags with which the server last opened its store.
    pub running: Values,
    /// Whether edits must wait, because an upgrade is under way.
    pub is_held: bool,
}

impl Local {
    /// `None` on a server that has never shared its flags. A damaged file counts as missing, which loses only edits.
    pub fn read(data_dir: &Path) -> Option<Local> {
        files::read_json(&files::path(data_dir, FILE)).ok().flatten()
    }

    pub fn write(&self, data_dir: &Path) -> Result<()> {
        files::write(data_dir, FILE, &serde_json::to_vec(self)?)
    }

    pub fn remove(data_dir: &Path) -> Result<()> {
        files::remove(data_dir, FILE)?;
        Report::default().write_for_flags(data_dir)
    }

    /// The state after the restore of a snapshot with these flags. The server's own flags override the snapshot's,
    /// except for those that the cluster had overridden before.
    pub fn after_restore(mut self, snapshot: &Values) -> Local {
        let before = complete(&self.cluster.values());
        self.seen.retain(|flag, value| before.get(flag) != Some(value));
        self.running = complete(snapshot);
        Local { cluster: Stored::default().with_values(&self.running), is_held: false, ..self }
    }

    /// Makes the server's own value of a flag an edit, even if it has not changed.
    pub fn insist_on(&mut self, flag: &str) {
        self.seen.remove(flag);
    }

    /// The cluster's flags with this server's edits.
    pub fn merged(&self, own: &Values) -> Stored {
        let mut merged = self.with_edits(self.cluster.clone(), own);
        if complete(&merged.values()) == complete(&self.cluster.values()) {
            // A server that only repeats a value does not become its author.
            merged = self.cluster.clone();
        }

        for (flag, entry) in &mut merged.flags {
            if entry.server.is_empty() && own.get(flag) == Some(&entry.value) {
                entry.server.clone_from(&self.server);
            }
        }
        merged
    }

    /// Whether this server would change a value of the cluster.
    pub fn has_edits(&self, own: &Values) -> bool {
        complete(&self.merged(own).values()) != complete(&self.cluster.values())
    }

    /// The flags that this server should run with.
    pub fn wanted(&self, own: &Values) -> Values {
        complete(&if self.is_held { self.cluster.values() } else { self.merged(own).values() })
    }

    /// The flags for a server that cannot start with the wanted ones: its last ones, with its own edits.
    pub fn fallback(&self, own: &Values) -> Values {
        let last = self.cluster.clone().with_values(&self.running);
        complete(&if self.is_held { last } else { self.with_edits(last, own) }.values())
    }

    /// Says where each value comes from, and which of this server's own flags have no effect.
    pub fn report(&self, own: &Values) -> Report {
        let merged = self.merged(own);
        let author = |flag: &str| merged.flags.get(flag).map(|entry| &entry.server).filter(|s| !s.is_empty());
        let mut report = Report { is_pending: !self.is_held && self.has_edits(own), ..Report::default() };

        let (values, wanted, defaults) =
            (complete(&merged.values()), self.wanted(own), complete(&Values::new()));
        for (flag, value) in &values {
            let origin = author(flag).map(|server| format!(", as set on {server}")).unwrap_or_default();
            if *value != defaults[flag] && *value == wanted[flag] {
                // The store has no authors before an upgrade has ended.
                let origin = if self.is_held { "" } else { &origin };
                report.sources.push(format!("{flag}: {value} for all servers{origin}"));
            }

            if own.get(flag).is_some_and(|own| own != value) {
                let value = if value.is_empty() { "the default" } else { value };
                report.warnings.push(format!(
                    "{flag} on this server has no effect, because the cluster has {value}{origin}. Delete it here, or \
                     pass it to isopod up --restart to set it for all servers"
                ));
            }
        }
        report
    }

    fn with_edits(&self, mut stored: Stored, own: &Values) -> Stored {
        stored.apply_edits(&Own { server: &self.server, now: own, before: Some(&self.seen) });
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `disable=ingress api-vip=`.
    fn values(text: &str) -> Values {
        let pairs = text.split_whitespace().map(|word| word.split_once('=').unwrap());
        pairs.map(|(flag, value)| (flag.to_owned(), value.to_owned())).collect()
    }

    /// A server that has seen its own flags `seen`, in a cluster where `a` has set `disable=ingress`.
    fn server(name: &str, seen: &str) -> Local {
        let set = values("disable=ingress");
        let cluster = Local { server: "a".into(), ..Local::default() }.merged(&set);
        Local { server: name.into(), cluster, seen: values(seen), running: complete(&set), is_held: false }
    }

    #[test]
    fn only_an_edit_changes_the_cluster() {
        struct Case {
            name: &'static str,
            server: &'static str,
            seen: &'static str,
            own: &'static str,
            want: &'static str,
        }
        let (old, new) = ("disable=ingress", "disable=servicelb");
        for case in [
            Case { name: "no value", server: "b", seen: "", own: "", want: old },
            Case { name: "a new value", server: "b", seen: "", own: new, want: new },
            Case { name: "an unchanged other value", server: "b", seen: new, own: new, want: old },
            Case { name: "the author deletes it", server: "a", seen: old, own: "", want: "" },
            Case { name: "a copy is deleted", server: "b", seen: old, own: "", want: old },
            Case { name: "an empty value", server: "b", seen: "", own: "disable=", want: "" },
            Case {
                name: "another flag",
                server: "b",
                seen: new,
                own: "disable=servicelb failover=upstream",
                want: "disable=ingress failover=upstream",
            },
        ] {
            let wanted = server(case.server, case.seen).wanted(&values(case.own));
            assert_eq!(wanted, complete(&values(case.want)), "{}", case.name);
        }
    }

    #[test]
    fn an_overridden_flag_is_reported_and_can_be_set_again() {
        let own = values("disable=servicelb");
        let mut local = server("b", "disable=servicelb");
        let report = local.report(&own);
        assert_eq!(report.sources, ["disable: ingress for all servers, as set on a"]);
        assert!(report.warnings[0].starts_with("disable on this server has no effect") && !report.is_pending);

        local.insist_on("disable");
        let report = local.report(&own);
        assert_eq!(local.wanted(&own), complete(&own));
        assert!(report.warnings.is_empty() && report.is_pending);
    }

    #[test]
    fn a_value_without_an_author_goes_to_a_server_that_has_it() {
        let own = values("disable=ingress");
        let mut local = server("b", "disable=ingress");
        assert_eq!(local.merged(&own).flags["disable"].server, "a");

        local.cluster = Stored::default().with_values(&own);
        assert_eq!(local.merged(&own).flags["disable"].server, "b");
        assert!(!local.has_edits(&own));
    }

    #[test]
    fn an_edit_waits_for_the_end_of_an_upgrade() {
        let own = values("disable=servicelb");
        let local = Local { is_held: true, ..server("b", "") };
        assert_eq!(
            [local.wanted(&own), local.fallback(&own)],
            [local.running.clone(), local.running.clone()]
        );
        assert!(local.has_edits(&own) && !local.report(&own).is_pending);
    }

    #[test]
    fn the_fallback_has_this_servers_edits_but_not_those_of_others() {
        let local = Local { running: complete(&Values::new()), ..server("b", "") };
        let own = values("failover=upstream");
        assert_eq!(local.fallback(&own), complete(&own));
    }

    #[test]
    fn a_restore_revives_no_overridden_flag() {
        let own = values("disable=ingress failover=upstream");
        let local = server("b", "disable=ingress failover=upstream");
        let restored =
            local.after_restore(&values("disable=servicelb api-vip=192.0.2.9 service-cidr=10.0.0.0/16"));
        assert_eq!(restored.wanted(&own), complete(&values("disable=ingress api-vip=192.0.2.9")));
    }

    #[test]
    fn the_stored_form_stays_readable_and_keeps_the_flags_of_later_releases() {
        let stored = include_str!("../released/flags.json").trim_end();
        let data_dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(data_dir.path().join("cluster-settings")).unwrap();
        std::fs::write(data_dir.path().join("cluster-settings/flags.json"), stored).unwrap();

        let local = Local::read(data_dir.path()).unwrap();
        let own = values("api-vip=192.0.2.9");
        assert_eq!(local.wanted(&own), complete(&values("disable=ingress api-vip=192.0.2.9")));
        assert_eq!(local.merged(&own).values()["later"], "1");
        assert_eq!(serde_json::to_string(&local).unwrap(), stored);
    }
}
