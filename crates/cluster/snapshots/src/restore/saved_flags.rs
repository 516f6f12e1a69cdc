//! The flags that a restored server takes from its snapshot. They are defaults: its own configuration overrides them.

use std::path::Path;

use anyhow::Result;
use membership::{ENCRYPTION_FLAG, Settings, life};
use terminal::command;

use crate::archive::{ENCRYPTION, NODE_NAME_FLAG, TLS_SAN_FLAG};
use crate::config::Config;

/// Combines the cluster's flags from the snapshot with the machine's from its own marker. Any other flag in the
/// snapshot is left out.
pub fn merge(mut machine: Settings, saved: &Settings, config: &Config, has_encryption: bool) -> Settings {
    let fixed = &config.fixed_flags;
    let shared = &config.shared_flags;

    machine.retain(|name, value| {
        // An equal value stays, because the configuration may have it only from here.
        let differs = saved.get(name).map_or(name != membership::flags::INHERITED, |saved| saved != value);
        let is_replaced = shared.contains_key(name) && differs;
        !is_replaced && !fixed.contains_key(name) && name != life::JOINED && name != ENCRYPTION_FLAG
    });

    for (name, value) in saved {
        // A value that the configuration has anyway is not recorded, so that it can still be removed there.
        let differs = shared.get(name).is_some_and(|configured| configured != value);
        if name == ENCRYPTION_FLAG && has_encryption {
            machine.insert(name.clone(), config.data_dir.join(ENCRYPTION).to_string_lossy().into_owned());
        } else if fixed.contains_key(name) || name == life::REPLICATED || differs {
            machine.insert(name.clone(), value.clone());
        }
    }
    machine
}

/// The names of the server that saved a snapshot. Volumes are tied to its node name, and clients use the others.
pub struct Names {
    node: Option<String>,
    was_only_server: bool,
    tls_san: Vec<String>,
}

impl Names {
    /// Reads the names from a snapshot's `saved` flags. One of several servers saves no node name, which is then taken
    /// from the API server's certificate.
    pub fn read(staged: &Path, saved: &Settings) -> Result<Names> {
        let certificate = pki::files::read(&staged.join("pki/apiserver.crt"))?.unwrap_or_default();
        // The Service's full name is followed by the node name.
        let certified = pki::certificate::dns_names(&certificate)
            .into_iter()
            .skip_while(|name| !name.starts_with("kubernetes.default.svc."))
            .nth(1);

        let tls_san = saved.get(TLS_SAN_FLAG).into_iter().flat_map(|names| names.split(','));
        Ok(Names {
            node: saved.get(NODE_NAME_FLAG).cloned().or(certified),
            was_only_server: saved.contains_key(NODE_NAME_FLAG),
            tls_san: tls_san.map(str::to_owned).collect(),
        })
    }

    /// Adds the node name to `flags` if this machine takes the place of the only server. Returns what to tell the user.
    pub fn keep_node_name(
        &self,
        flags: &mut Settings,
        config: &Config,
        is_new_machine: bool,
    ) -> Option<String> {
        let saved = self.node.as_ref().filter(|saved| **saved != config.node_name)?;

        if self.was_only_server && is_new_machine && !config.has_node_name_flag {
            flags.insert(NODE_NAME_FLAG.into(), saved.clone());
            return Some(format!(
                "this server keeps --node-name {saved}, because local volumes are tied to that name"
            ));
        }
        Some(format!(
            "the snapshot is from the server {saved}, and this one is {}. Local volumes are tied to their node's name: if \
             this machine replaces {saved}, start it with {}",
            config.node_name,
            command!("--node-name", saved)
        ))
    }

    /// Adds the API's names to `flags`, unless the configuration has others. Returns what to tell the user.
    pub fn keep_tls_san(&self, flags: &mut Settings, config: &Config) -> Option<String> {
        let mut missing = self.tls_san.clone();
        missing.retain(|name| !config.tls_san.contains(name));
        if missing.is_empty() {
            return None;
        }

        let missing = missing.join(",");
        if !config.tls_san.is_empty() {
            return Some(format!(
                "the API also had the names {missing}: add them to --tls-san if clients use them"
            ));
        }
        flags.insert(TLS_SAN_FLAG.into(), missing.clone());
        Some(format!("this server keeps --tls-san {missing}"))
    }
}
