//! The answer in words. Its length does not grow with the cluster; the JSON has the whole lists.

use std::cmp::Reverse;
use std::fmt::{self, Display};

use backup::NodeVolume;
use erased::Sort;
use jiff::Timestamp;
use why::words::{count, list, span};

use super::answer::{ApiImpact, Impact, Kind, Recovery, Stopped};

const MACHINES_SHOWN: usize = 4;

impl Impact {
    /// Whether the machine is the only one for the API, a site or a volume.
    pub fn lacks_redundancy(&self) -> bool {
        self.api.is_down() || !self.sites.is_empty() || !self.volumes.is_empty()
    }

    /// Sentences for a plan. That everything stops with a cluster's only machine goes without saying.
    pub fn lines(&self, now: Timestamp) -> Vec<String> {
        if self.is_only_machine {
            return Vec::from_iter(self.describe_volumes(now));
        }

        let mut lines = Vec::from_iter(describe_api(self.api));
        lines.extend(self.losses(now));
        if self.sites.is_empty() && self.unknown.is_empty() {
            lines.push("No site or Service depends on it alone.".into());
        }
        if !self.addresses.is_empty() {
            let addresses = list(&self.addresses);
            lines.push(format!("Clients of {addresses} must use another node's address."));
        }

        lines.extend(self.describe_pods());
        lines.extend(self.unknown.iter().map(|what| format!("Unknown: {what}.")));
        lines
    }

    fn losses(&self, now: Timestamp) -> Vec<String> {
        let groups = self.sites.chunk_by(|one, other| one.recovery == other.recovery);
        let describe =
            |sites: &[Stopped]| format!("{}: {}.", describe_outage(sites[0].recovery), list(sites));
        let mut lines = Vec::from_iter(groups.map(describe));
        lines.extend(self.describe_volumes(now));
        lines
    }

    /// A sentence with the volumes that only the machine has, and their backups.
    pub fn describe_volumes(&self, now: Timestamp) -> Option<String> {
        let volumes = self.volumes.iter().map(|volume| describe_volume(volume, now));
        (!self.volumes.is_empty()).then(|| format!("Volumes that only it has: {}.", list(volumes)))
    }

    fn describe_pods(&self) -> Option<String> {
        let total: usize = self.pods.values().sum();
        let moving = self.pods.get(&Recovery::Moves).copied().unwrap_or_default();
        let unknown = self.pods.get(&Recovery::Unknown).copied().unwrap_or_default();

        let parts = [
            (moving, "can move to another node"),
            (total - moving - unknown, "cannot move"),
            (unknown, "may or may not move"),
        ];
        let parts = parts
            .iter()
            .filter(|(pods, _)| *pods > 0)
            .map(|(pods, fate)| format!("{} {fate}", count(*pods, "pod")));
        (total > 0).then(|| format!("{}.", list(parts)))
    }
}

/// Lines about the machines that lack redundancy, the worst first.
pub fn notes(impacts: &[Impact], now: Timestamp) -> Vec<String> {
    let mut needed = Vec::from_iter(impacts.iter().filter(|impact| impact.lacks_redundancy()));
    needed.order_by_key(|impact| {
        Reverse((impact.api.is_down(), impact.sites.first().map(|site| site.recovery)))
    });

    let mut lines = Vec::new();
    for impact in needed.iter().take(MACHINES_SHOWN) {
        let api = describe_api(impact.api).filter(|_| impact.api.is_down());
        lines.push(format!("If {} stops:", impact.machine));
        lines.extend(api.into_iter().chain(impact.losses(now)).map(|line| format!("  {line}")));
    }
    if needed.len() > MACHINES_SHOWN {
        lines.push(format!(
            "isopod status -o json lists {}.",
            count(needed.len() - MACHINES_SHOWN, "more machine")
        ));
    }
    lines
}

fn describe_api(api: ApiImpact) -> Option<String> {
    Some(match api {
        ApiImpact::Unaffected => return None,
        ApiImpact::KeepsQuorum { left, voters } => {
            format!("The quorum holds, with {left} of {voters} servers.")
        }
        ApiImpact::LosesQuorum { left, voters } => {
            format!(
                "The API stops on all servers: the quorum needs {} of {voters}, and would have {left}.",
                voters / 2 + 1
            )
        }
        ApiImpact::HasNoQuorum => "The quorum is already lost.".into(),
        ApiImpact::LosesOnlyServer => "The API stops, because no other server runs.".into(),
        ApiImpact::DependsOnDatastore => {
            "Other servers keep the API up, unless the external datastore needs this machine.".into()
        }
        ApiImpact::Unknown => "The API may stop.".into(),
    })
}

fn describe_outage(recovery: Recovery) -> &'static str {
    match recovery {
        Recovery::Moves => "Down until their pods have moved",
        Recovery::Unknown => "Down unless their pods can move",
        Recovery::NeedsApi => "Down without it, as no pod moves without the API",
        Recovery::NoOtherNode => "Down without it, as no other node may run their pods",
        Recovery::NotReplaced => "Down without it, as nothing replaces their pods",
        Recovery::NeedsVolume => "Down without it, as it has their volumes",
        Recovery::PartOfMachine => "Down without it",
    }
}

fn describe_volume(volume: &NodeVolume, now: Timestamp) -> String {
    let Some(time) = volume.backup.time else { return format!("{} (no current backup)", volume.name) };
    format!("{} (backup {} old)", volume.name, span(now.duration_since(time)))
}

impl Display for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Kind::ClusterDns => return f.write_str("cluster DNS"),
            Kind::IngressProxy => return f.write_str("the Ingress proxy"),
            Kind::Ingress => "Ingress",
            Kind::Route => "route",
            Kind::LoadBalancer => "load balancer",
            Kind::HostPort => "host port",
            Kind::Service => "Service",
        };
        write!(f, "{kind} {}", self.name)
    }
}
