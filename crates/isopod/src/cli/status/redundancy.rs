//! The part of the status that says what would stop with each machine. These are notes, and never problems.

use health::impact::{self, Facts, Impact, Reader};
use jiff::Timestamp;
use membership::members::Server;
use serde::Serialize;

use crate::cli::impact::{READ_WITHIN, read_facts};
use crate::cli::installation::Local;

/// The answer for all machines needs every pod, and compares each machine with all others.
const NODES_MAX: usize = 256;

#[derive(Serialize)]
pub struct Redundancy {
    /// On an agent, only itself.
    machines: Vec<Impact>,
    unknown: Vec<String>,
}

impl Redundancy {
    /// `None` for a cluster of one machine.
    pub async fn read(
        local: &Local,
        client: &kube::Client,
        members: &[Server],
        nodes: usize,
    ) -> Option<Redundancy> {
        if nodes > NODES_MAX {
            let unknown =
                format!("what would stop with each machine, in a cluster of more than {NODES_MAX} nodes");
            return Some(Redundancy { machines: Vec::new(), unknown: vec![unknown] });
        }

        // An empty list may be a failure to read it.
        let servers = (!members.is_empty()).then(|| members.to_vec());
        let agent = local.first().name.as_deref().filter(|_| local.is_worker());
        let facts = match agent {
            Some(name) => read_facts(local, name, READ_WITHIN).await,
            None => {
                Facts::read(&Reader::Administrator { client: client.clone(), servers }, READ_WITHIN).await
            }
        };

        let mut names = facts.machines();
        if names.len() < 2 && facts.unknown().is_empty() {
            return None;
        }

        names.retain(|name| agent.is_none_or(|own| own == *name));
        let machines = names.into_iter().map(|name| facts.impact_of(name)).collect();
        Some(Redundancy { machines, unknown: facts.unknown().to_vec() })
    }

    pub fn lines(&self) -> Vec<String> {
        let mut lines = impact::notes(&self.machines, Timestamp::now());
        lines.extend(self.unknown.iter().map(|what| format!("Unknown: {what}.")));
        lines
    }
}
