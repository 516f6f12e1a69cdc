//! Answers "what stops if this machine does?", for `status` and `down`.
//!
//! [`Facts::read`] does all the I/O, and [`Facts::impact_of`] is pure. The answer is about a cluster that works, so it is
//! never among the problems. What could not be read is in [`Impact::unknown`], and does not count as safe.

mod answer;
mod facts;
mod pods;
mod quorum;
mod read;
mod routes;
mod sites;
#[cfg(test)]
mod tests;
mod text;

use std::collections::BTreeSet;

use erased::Sort;

pub use self::answer::{ApiImpact, Impact, Kind, Recovery, Stopped};
pub use self::facts::Facts;
pub use self::read::Reader;
pub use self::text::notes;

impl Facts {
    /// The names of all nodes and servers, including those that are down.
    pub fn machines(&self) -> BTreeSet<&str> {
        let servers = self.servers.iter().flatten().map(|server| &server.name);
        self.nodes.keys().chain(servers).map(String::as_str).filter(|name| !name.is_empty()).collect()
    }

    /// What stops if `machine` does, while the machines that are down stay down.
    pub fn impact_of(&self, machine: &str) -> Impact {
        let api = quorum::impact(self, machine);
        let recoveries = pods::recoveries(self, machine, api.is_down());
        let (sites, addresses) = sites::stopped(self, machine, &recoveries);

        let mut volumes =
            Vec::from_iter(self.node_volumes.iter().filter(|volume| volume.node == machine).cloned());
        volumes.order_by_key(|volume| volume.backup.time);

        let machines = self.machines();
        let mut unknown = self.unknown.clone();
        if unknown.is_empty() && !machines.contains(machine) {
            unknown.push(format!(
                "what runs on {machine}, because no node or member of the store has that name"
            ));
        }

        let is_only_machine = api.is_down() && machines.len() == 1 && unknown.is_empty();
        let pods = pods::stopped(self, machine, &recoveries);
        Impact { machine: machine.to_owned(), is_only_machine, api, sites, addresses, pods, volumes, unknown }
    }
}
