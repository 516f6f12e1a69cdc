//! What the cluster is about to run out of, or has run out of.

use std::collections::BTreeMap;
use std::net::IpAddr;

use application::items;
use client::{ApiError, JsonApi, unless_absent};
use ipnet::IpNet;
use membership::capacity::{Capacity, Usage};
use serde::Deserialize;
use serde_json::Value;
use terminal::size;
use why::{Object, Step};

use crate::findings::{Findings, cluster};
use crate::node::Node;
use crate::tasks::is_silenced;

pub const PREFIX: &str = "limit/";
const WARNING_PERCENT: u128 = 90;
/// Lower, so that a usage at the threshold is not posted again and again.
const RECOVERED_BELOW_PERCENT: u128 = 85;
const NEIGHBOUR_TABLE: &str = "neighbour-table";

/// One limit, and how near the cluster is to it.
pub struct Limit {
    cause: &'static str,
    /// Tells the limits of one cause apart, such as `ipv4`.
    name: String,
    object: Object,
    usage: Usage,
    /// A sentence about the usage, without its full stop.
    text: String,
    /// What fails at the limit, as a clause.
    consequence: &'static str,
    fix: String,
}

impl Limit {
    fn percent(&self) -> u128 {
        (u128::from(self.usage.used) * 100).checked_div(self.usage.limit.into()).unwrap_or_default()
    }

    pub fn has_run_out(&self) -> bool {
        self.percent() >= 100
    }

    /// The node or other object that has the limit, if the usage must be watched.
    pub fn subject_if_near(&self) -> Option<&Object> {
        (self.percent() >= RECOVERED_BELOW_PERCENT).then_some(&self.object)
    }

    pub fn step(&self) -> Step {
        let Limit { text, consequence, .. } = self;
        let text = match self.has_run_out() {
            true => format!("{text}. Nothing is left, so {consequence}."),
            false => format!("{text}. Once nothing is left, {consequence}."),
        };
        Step::broken(self.cause, self.object.clone(), text).fix(&self.fix)
    }
}

/// Adds a problem for each limit that is near or reached, unless the namespace `kube-system` silences its cause.
pub fn add(findings: &mut Findings, limits: &[Limit], system_namespace: &Value) {
    // The problem of a node without a pod range says the same.
    let has_rangeless_node =
        findings.problems.iter().any(|problem| problem.step.cause == Some(why::NO_POD_RANGE));

    for limit in limits.iter().filter(|limit| !is_silenced(system_namespace, limit.cause)) {
        let key = format!("{PREFIX}{}/{}/", limit.cause, limit.name);
        if limit.percent() >= WARNING_PERCENT && !(has_rangeless_node && limit.cause == "pod-ranges") {
            // Reaching the limit is news, and does not end the warning.
            let stage = if limit.has_run_out() { "reached" } else { "near" };
            findings.add(format!("{key}{stage}/"), limit.step());
        }
        if limit.subject_if_near().is_some() {
            findings.notices.undecided.push(key);
        }
    }
}

/// The limits of the servers, and the pod ranges.
pub fn of_servers(capacities: &[Capacity], nodes: &[Node]) -> Vec<Limit> {
    let mut limits = Vec::new();
    for Capacity { server, connections, store_disk, store_quota, .. } in capacities {
        let object = Object::new("Server", None, server);
        limits.extend(connections.map(|usage| Limit {
            cause: "api-connections",
            name: server.clone(),
            object: object.clone(),
            usage,
            text: format!("Server {server} uses {} of its {} API connections", usage.used, usage.limit),
            consequence: "further clients wait, even kubelets and kubectl",
            fix: "Stop clients that leak connections, or add a server.".to_owned(),
        }));
        limits.extend(store_disk.map(|usage| Limit {
            cause: "store-space",
            name: server.clone(),
            object,
            usage,
            text: format!(
                "The disk with the store of Server {server} has {} of {} in use",
                size(usage.used),
                size(usage.limit)
            ),
            consequence: "the store takes no writes",
            fix: "Delete files, or enlarge the disk.".to_owned(),
        }));
        limits.extend(store_quota.map(|usage| Limit {
            cause: "store-space",
            name: "quota".to_owned(),
            object: cluster(),
            usage,
            text: format!("The external etcd uses {} of its quota of {}", size(usage.used), size(usage.limit)),
            consequence: "the store takes no writes",
            fix: "Run etcdctl defrag, or raise etcd's --quota-backend-bytes. Then run etcdctl alarm disarm.".to_owned(),
        }));
    }

    let ranges = capacities.iter().map(|capacity| &capacity.cluster_cidrs).find(|ranges| !ranges.is_empty());
    limits.extend(ranges.into_iter().flatten().filter_map(|range| pod_ranges(range.parse().ok()?, nodes)));
    limits
}

/// Says which servers could not measure their store's space, and keeps an earlier warning about it from ending.
pub fn note_unmeasured(findings: &mut Findings, capacities: &[Capacity]) {
    for Capacity { server, store_failure, .. } in capacities {
        let Some(failure) = store_failure else { continue };
        findings.unobserved.push(format!("Server {server} could not measure its store's space: {failure}."));
        findings.notices.undecided.push(format!("{PREFIX}store-space/"));
    }
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ipv4" } else { "ipv6" }
}

fn addresses_in(range: &IpNet) -> u128 {
    1u128.checked_shl((range.max_prefix_len() - range.prefix_len()).into()).unwrap_or(u128::MAX)
}

/// `None` while no node has a part of `whole`, and if one node has all of it: that cluster is meant to stay alone.
fn pod_ranges(whole: IpNet, nodes: &[Node]) -> Option<Limit> {
    let parts: Vec<IpNet> =
        nodes.iter().flat_map(Node::pod_ranges).filter(|part| whole.contains(part)).collect();
    let smallest = parts.iter().map(addresses_in).min()?;
    let count = |addresses: u128| u64::try_from(addresses / smallest).unwrap_or(u64::MAX);
    let used = parts.iter().map(|part| count(addresses_in(part))).fold(0, u64::saturating_add);
    let usage = Usage { used, limit: count(addresses_in(&whole)) };

    (usage.limit > 1).then(|| Limit {
        cause: "pod-ranges",
        name: family(whole.addr()).to_owned(),
        object: cluster(),
        usage,
        text: format!("The nodes use {used} of the {} pod ranges in {whole}", usage.limit),
        consequence: "a further node cannot become Ready",
        fix: why::MORE_POD_RANGES.to_owned(),
    })
}

/// The addresses of Services, for each IP family.
pub async fn service_addresses(api: &JsonApi) -> Result<Vec<Limit>, ApiError> {
    let objects =
        unless_absent(api.list("/apis/networking.k8s.io/v1/servicecidrs").await)?.unwrap_or_default();
    let texts = objects.iter().flat_map(|object| object["spec"]["cidrs"].as_array().into_iter().flatten());
    let mut ranges: Vec<IpNet> = texts.filter_map(|text| text.as_str()?.parse().ok()).collect();
    ranges.sort();
    ranges.dedup();
    if ranges.is_empty() {
        return Ok(Vec::new());
    }

    let mut usages = BTreeMap::<&str, Usage>::new();
    for range in
        ranges.iter().filter(|range| !ranges.iter().any(|other| other != *range && other.contains(*range)))
    {
        // No Service gets the first address of a range, or the broadcast address.
        let usable = addresses_in(range).saturating_sub(if range.addr().is_ipv4() { 2 } else { 1 });
        let usage = usages.entry(family(range.addr())).or_default();
        usage.limit = usage.limit.saturating_add(usable.try_into().unwrap_or(u64::MAX));
    }
    items::each(api, "/api/v1/services", &mut |item| {
        let addresses = item.summary.spec.cluster_ips.iter().flatten().filter_map(|text| text.parse().ok());
        for address in addresses.filter(|address: &IpAddr| ranges.iter().any(|range| range.contains(address)))
        {
            usages.entry(family(address)).or_default().used += 1;
        }
        Ok(())
    })
    .await?;

    let describe = |(name, usage): (&str, Usage)| {
        let own = terminal::names(ranges.iter().filter(|range| family(range.addr()) == name));
        Limit {
            cause: "service-addresses",
            name: name.to_owned(),
            object: cluster(),
            usage,
            text: format!("Services use {} of the {} addresses in {own}", usage.used, usage.limit),
            consequence: "a new Service is refused unless it is headless",
            fix: "Delete Services that are not needed, or create a ServiceCIDR with a further range."
                .to_owned(),
        }
    };
    Ok(usages.into_iter().map(describe).collect())
}

/// As [`service_addresses`], and records a failure in `findings`.
pub async fn read_service_addresses(api: &JsonApi, findings: &mut Findings) -> Vec<Limit> {
    let prefix = format!("{PREFIX}service-addresses/");
    match service_addresses(api).await {
        // A monitor's role may not allow these requests.
        Err(error) if error.code() == Some(403) => {
            findings
                .unobserved
                .push("The addresses of Services were not counted, for lack of a permission.".to_owned());
            findings.notices.undecided.push(prefix);
            Vec::new()
        }
        answer => findings.read("addresses of Services", &prefix, answer).unwrap_or_default(),
    }
}

/// A kubelet's report on its kernel's neighbour table of one IP family.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct NeighbourTable {
    family: String,
    /// The entries of all network namespaces.
    entries: u64,
    /// The node's own permanent entries, which do not count towards the limit.
    permanent: u64,
    limit: u64,
}

/// Empty for upstream's kubelets.
pub async fn ask_for_neighbours(api: &JsonApi, node: &str) -> Result<Vec<NeighbourTable>, ApiError> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Answer {
        tables: Vec<NeighbourTable>,
    }

    let path = format!("/api/v1/nodes/{}/proxy/neighbourTables", client::path::segment(node)?);
    Ok(api.find_as::<Answer>(&path).await?.unwrap_or_default().tables)
}

/// The beginning of the keys of the notices about a node's neighbour tables.
pub fn neighbour_prefix(node: &str) -> String {
    format!("{PREFIX}{NEIGHBOUR_TABLE}/{node}/")
}

/// One limit for each kernel and IP family. The nodes of `isopod up --nodes` share a kernel, and so its tables.
pub fn neighbour_tables(reports: &[(&Node, Vec<NeighbourTable>)]) -> Vec<Limit> {
    let mut shared = BTreeMap::<_, Vec<_>>::new();
    for (node, tables) in reports.iter().filter(|(node, _)| !node.ignores(NEIGHBOUR_TABLE)) {
        for table in tables {
            shared.entry((node.kernel(), table.family.as_str())).or_default().push((*node, table));
        }
    }

    let describe = |((_, family), views): ((&str, &str), Vec<(&Node, &NeighbourTable)>)| {
        let (node, table) = *views.first()?;
        let permanent: u64 = views.iter().map(|(_, table)| table.permanent).sum();
        let usage = Usage { used: table.entries.saturating_sub(permanent), limit: table.limit };
        // A node's words may leave the cluster only as names and numbers.
        let family = if family == "ipv6" { "ipv6" } else { "ipv4" };
        let owner = match views.len() - 1 {
            0 => node.id().to_string(),
            others => format!("{} and {}", node.id(), terminal::count(others, "other node")),
        };
        Some(Limit {
            cause: NEIGHBOUR_TABLE,
            name: format!("{}/{family}", node.name()),
            object: node.id(),
            usage,
            text: format!(
                "The kernel of {owner} uses {} of the {} entries of its neighbour table",
                usage.used, usage.limit
            ),
            consequence: "it drops the packets to further machines and pods",
            fix: format!(
                "On that machine, run this and add the setting to /etc/sysctl.d: sysctl -w \
                 net.{family}.neigh.default.gc_thresh3={}",
                usage.limit.saturating_mul(4)
            ),
        })
    };
    shared.into_iter().filter_map(describe).collect()
}
