//! The part of the status that an owner asks about: applications, backups, disk, certificates and version.

use std::collections::BTreeMap;
use std::path::Path;

use application::verdict::{Depth, Observation, Scope, State};
use client::JsonApi;
use membership::members::Server;
use mounts::Space;
use terminal::size;

/// Such as `4 running, 1 stopped`. `None` for a caller who may not list the applications, such as an agent.
pub async fn applications(client: &kube::Client) -> Option<String> {
    // The list of problems has already requested their pages.
    let scope = Scope::new(None, Depth::Objects);
    match Observation::make(&JsonApi::new(client.clone()), &scope).await {
        Ok(observation) => Some(count_states(observation.verdicts().map(|(_, verdict)| verdict.state))),
        Err(error) if error.code() == Some(403) => None,
        Err(error) => Some(format!("not known: {error}")),
    }
}

fn count_states(states: impl Iterator<Item = State>) -> String {
    let mut counts = BTreeMap::<State, usize>::new();
    for state in states {
        *counts.entry(state).or_default() += 1;
    }

    let parts: Vec<_> =
        counts.iter().map(|(state, count)| format!("{count} {state}").to_lowercase()).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

/// The free space of the disk that has the data directory.
pub fn free_space(data_dir: &Path) -> String {
    match Space::of(data_dir) {
        Ok(disk) => format!("{} of {} at {}", size(disk.free_bytes), size(disk.bytes), data_dir.display()),
        Err(error) => format!("not known for {}: {error}", data_dir.display()),
    }
}

/// When the first of the servers' certificates expires. The sites' certificates are on the list of problems if they fail.
pub fn certificates(servers: &[Server]) -> Option<String> {
    let expires = servers.iter().filter_map(|server| server.about.certificate_expires).min()?;
    Some(format!("the API's is valid until {}", expires.strftime("%F")))
}

/// `reported` is the API server's version, such as `v1.37.0+isopod.0.7.0`.
pub fn version(reported: &str) -> String {
    let kubernetes = reported.split('+').next().unwrap_or_default();
    match membership::version::within(reported) {
        Some(isopod) => format!("Isopod {isopod}, Kubernetes {kubernetes}"),
        None => format!("Kubernetes {reported}"),
    }
}

/// The names of machines on one line, or `None` if there are none.
pub fn names(names: &[&str]) -> Option<String> {
    (!names.is_empty()).then(|| terminal::names(names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applications_are_counted_by_state_with_the_worst_first() {
        let states = [State::Running, State::Stopped, State::Running, State::NotReady];

        assert_eq!(count_states(states.into_iter()), "1 not ready, 2 running, 1 stopped");
        assert_eq!(count_states([].into_iter()), "none");
    }
}
