//! The rules of policies as data. Pure.
//!
//! The table's shape: a forwarded packet of a new connection goes through the chain of its source pod's group, then through
//! that of its destination's. A group is the set of policies that select a pod in one direction; its chain tries them in
//! turn and denies what none allows. Policies name pods by sets of addresses, one for each selector, however many policies
//! use it. So adding or removing a pod changes a few set elements, and the per-packet cost does not depend on the number of
//! pods. Cluster-wide policies come before and after those of the namespaces: see [`crate::tiers`].
//!
//! All that goes by address, so while policies exist a [`Guard`] and the [`crate::port_rules`] see to it that no other
//! address leads around them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use ip_family::IpFamily;
use ipnet::IpNet;
use nftables::{Name, Part, Rules};

use crate::cluster_policy::{ClusterPolicy, Stage, Tier};
use crate::conditions::{FAMILIES, conditions, declare_sets, pods_set, port_names, port_set, ranges_set};
use crate::model::{Direction, Labels, Pod, PodPeer, Policy, Rule, Scope, short_hash};
use crate::tiers::Tiers;
use crate::tunnels::{Tunnel, admitting};

/// IpFamily and name. Isopod's tables have the prefix `isopod`, so that flannel does not open them to pods as it does the
/// host's firewall.
pub const TABLE: &str = "inet isopod-network-policy";
pub const TABLE_NAME: &str = "isopod-network-policy";

/// The part of the table that no object owns. `dns`: the service addresses of the cluster's DNS. `ranges`: those of the
/// pod network.
pub fn base(dns: &[IpAddr], ranges: &[IpNet]) -> String {
    let mut out = String::from("comment \"rules for network policies\"\nset guarded { type ifname; }\n");
    out.push_str("set guarded-pod-addresses { type ifname; }\n");
    out.push_str("set node-guarded { type nf_proto; }\n");
    for family in FAMILIES {
        out.push_str(&ranges_set(family, ranges));
        let (ip, digit, kind) = (family.nft_name(), family.digit(), family.nft_address_type());
        let dns: Vec<String> =
            dns.iter().filter(|ip| IpFamily::of(**ip) == family).map(ToString::to_string).collect();
        let dns = match dns.is_empty() {
            true => String::new(),
            false => format!("elements = {{ {} }}; ", dns.join(", ")),
        };
        out.push_str(&format!(
            "set dns{digit} {{ type {kind}; {dns}}}
set known{digit} {{ type {kind}; }}
set open{digit} {{ type {kind}; }}
set self{digit} {{ type {kind} . {kind}; }}
set node-limited{digit} {{ type {kind}; }}
set node-ports{digit} {{ type {kind} . inet_service; }}
map ingress{digit} {{ type {kind} : verdict; }}
map egress{digit} {{ type {kind} : verdict; }}
"
        ));
        for direction in Direction::BOTH {
            out.push_str(&format!(
                "set {0}-denied{digit} {{ type {kind} . {kind} . inet_proto . inet_service; size 4096; flags dynamic,timeout; timeout 10m; }}
chain record-{0}{digit} {{
    meta l4proto {{ tcp, udp, sctp }} update @{0}-denied{digit} {{ {ip} saddr . {ip} daddr . meta l4proto . th dport counter }}
}}
",
                direction.name()
            ));
        }
    }
    for direction in Direction::BOTH {
        out.push_str(&format!(
            "counter {0}-denied {{ }}
chain deny-{0} {{
    counter name {0}-denied
    meta nfproto ipv4 jump record-{0}4
    meta nfproto ipv6 jump record-{0}6
    drop
}}
",
            direction.name()
        ));
    }
    // Neighbour discovery between pods crosses the bridge as IPv6 packets. The cluster's DNS is part of the node, as are
    // the probes, which come from the node itself and are not forwarded. Other nodes' probes of the pod network
    // end in flannel's rules, and reach no pod.
    out.push_str(
        "chain ingress {
    ip daddr vmap @ingress4
    ip6 daddr vmap @ingress6
    accept
}
chain from-bridge {
    ip saddr @known4 return
    ip6 saddr @known6 return
    ip saddr @ranges4 drop
    ip6 saddr @ranges6 drop
    ip daddr @ranges4 ip daddr != @open4 drop
    ip6 daddr @ranges6 ip6 daddr != @open6 drop
}
chain to-bridge {
    ip daddr @ranges4 ip daddr != @known4 meta pkttype != broadcast drop
    ip6 daddr @ranges6 ip6 daddr != @known6 drop
}
chain bridge-to-node {
    ip saddr @ranges4 ip saddr != @known4 drop
    ip6 saddr @ranges6 ip6 saddr != @known6 drop
}
chain input {
    type filter hook input priority filter; policy accept;
    meta nfproto != @node-guarded accept
    ct state established,related accept
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
    meta l4proto { tcp, udp } ct original proto-dst 53 accept
    iifname @guarded jump bridge-to-node
    iifname @guarded-pod-addresses jump bridge-to-node
    ip saddr . tcp dport @node-ports4 accept
    ip6 saddr . tcp dport @node-ports6 accept
    ip saddr @node-limited4 goto deny-egress
    ip6 saddr @node-limited6 goto deny-egress
}
chain forward {
    type filter hook forward priority filter; policy accept;
    ct state established,related accept
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
",
    );
    out.push_str(&format!("    {} accept\n", liveness::gateway::in_transit()));
    out.push_str(
        "    iifname @guarded ip saddr != @known4 drop
    iifname @guarded ip6 saddr != @known6 drop
    oifname @guarded ip daddr != @known4 drop
    oifname @guarded ip6 daddr != @known6 drop
    iifname @guarded-pod-addresses jump from-bridge
    oifname @guarded-pod-addresses jump to-bridge
    ip saddr . ip daddr @self4 accept
    ip6 saddr . ip6 daddr @self6 accept
    ct original ip daddr @dns4 meta l4proto { tcp, udp } ct original proto-dst 53 goto ingress
    ct original ip6 daddr @dns6 meta l4proto { tcp, udp } ct original proto-dst 53 goto ingress
    ip saddr vmap @egress4
    ip6 saddr vmap @egress6
    goto ingress
}",
    );
    out
}

/// flannel's network.
#[derive(Clone, Debug)]
pub struct PodNetwork {
    /// The bridge of this node's pods.
    pub bridge: String,
    /// The ranges of all nodes' pods.
    pub ranges: Vec<IpNet>,
}

/// Which addresses the pods' bridge passes only for known pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guard {
    Off,
    /// Those of the pod network, which covers a pod whose address is not in the API yet or any more. What a pod sends
    /// from another address reaches no selected pod, on any node.
    PodAddresses,
    /// For when the rules at the ports cannot tell selected pods from others.
    AllAddresses,
}

impl Guard {
    /// The change that puts this guard on `bridge`.
    pub fn change(self, bridge: &str) -> (String, Option<Part>) {
        let set = match self {
            Guard::Off => None,
            Guard::PodAddresses => Some("guarded-pod-addresses"),
            Guard::AllAddresses => Some("guarded"),
        };
        let elements = set.map(|set| ((set.into(), format!("\"{bridge}\"")), None)).into_iter().collect();
        ("guard".to_owned(), Some(Part { elements, ..Part::default() }))
    }
}

/// The new parts of the policies' table, and of that of the pods' ports.
pub struct Changes {
    pub policies: Vec<(String, Option<Part>)>,
    pub ports: Vec<(String, Option<Part>)>,
}

fn policy_chain(policy: &Policy, direction: Direction) -> String {
    let key = policy.key();
    // The kernel takes names of up to 255 bytes; the hash alone would do.
    let readable: String = key.chars().take(200).collect();
    format!("{}-{}-{readable}", direction.name(), short_hash(&key))
}

fn policy_part(policy: &Policy) -> Part {
    let mut part = Part::default();
    for direction in Direction::BOTH {
        let Some(rules) = policy.rules(direction) else { continue };
        let verdict = direction.allowed();
        let mut body: Vec<String> = vec![];
        let allowed: Vec<String> =
            rules.iter().flat_map(|rule| conditions(rule, direction, &mut part.sets)).collect();
        for line in allowed {
            let line = format!("{line}{verdict}");
            if !body.contains(&line) {
                body.push(line);
            }
        }
        part.chains.insert(policy_chain(policy, direction).into(), Arc::new(body));
        declare_sets(rules.iter(), &mut part);
    }

    // This also makes new pods wait, because the policy may select one whose address is not known yet.
    if policy.egress.is_some() && policy.own_node_ports.is_some() {
        for family in FAMILIES {
            part.elements.insert(("node-guarded".into(), format!("ipv{}", family.digit())), None);
        }
    }
    part
}

fn rules(policy: &Policy) -> impl Iterator<Item = &Rule> {
    policy.ingress.iter().chain(&policy.egress).flatten()
}

/// All inputs of the policies, and which rules must be recomputed.
pub struct Cluster {
    /// The node for whose pods policies are enforced.
    node: String,
    /// Whether its pods are on flannel's bridge.
    has_bridge: bool,
    /// Whether the bridge has a [`Guard`].
    guarded: bool,
    tunnels: Vec<Tunnel>,
    pods: HashMap<String, Pod>,
    /// The keys of this node's pods.
    own_pods: BTreeSet<String>,
    /// Whether `pods` has those of all other nodes.
    has_other_pods: bool,
    namespaces: HashMap<String, Labels>,
    policies: BTreeMap<String, Policy>,
    tiers: Tiers,
    /// Selectors in use and by how many rules, those of one namespace under its name.
    peers: HashMap<Option<String>, BTreeMap<String, (usize, PodPeer)>>,
    port_names: BTreeMap<String, usize>,
    changed_pods: BTreeSet<String>,
    changed_policies: BTreeSet<String>,
    changed_cluster_policies: BTreeSet<String>,
}

impl Cluster {
    pub fn new(node: impl Into<String>, has_bridge: bool) -> Cluster {
        Cluster {
            node: node.into(),
            has_bridge,
            guarded: false,
            tunnels: vec![],
            pods: HashMap::new(),
            own_pods: BTreeSet::new(),
            has_other_pods: false,
            namespaces: HashMap::new(),
            policies: BTreeMap::new(),
            tiers: Tiers::default(),
            peers: HashMap::new(),
            port_names: BTreeMap::new(),
            changed_pods: BTreeSet::new(),
            changed_policies: BTreeSet::new(),
            changed_cluster_policies: BTreeSet::new(),
        }
    }

    pub fn has_policies(&self) -> bool {
        !(self.policies.is_empty() && self.tiers.is_empty())
    }

    pub fn set_tunnels(&mut self, tunnels: Vec<Tunnel>) {
        self.tunnels = tunnels;
        let has_blocks =
            |policy: &Policy| policy.ingress.iter().flatten().any(|rule| !rule.blocks.is_empty());
        let affected = self.policies.iter().filter(|(_, policy)| has_blocks(policy));
        self.changed_policies.extend(affected.map(|(key, _)| key.clone()));
    }

    pub fn set_pod(&mut self, key: &str, pod: Option<Pod>) {
        if self.pods.get(key) == pod.as_ref() {
            return;
        }
        self.changed_pods.insert(key.to_owned());
        match pod.as_ref().is_some_and(|pod| pod.node == self.node) {
            true => self.own_pods.insert(key.to_owned()),
            false => self.own_pods.remove(key),
        };
        match pod {
            Some(pod) => self.pods.insert(key.to_owned(), pod),
            None => self.pods.remove(key),
        };
    }

    /// Forgets the pods of other nodes. `is_complete` says that the caller sets all of them before the next
    /// [`Cluster::take_changes`]; otherwise the rules deny what depends on them.
    pub fn clear_other_pods(&mut self, is_complete: bool) {
        let others = self.pods.extract_if(|key, pod| !pod.is_node && !self.own_pods.contains(key));
        self.changed_pods.extend(others.map(|(key, _)| key));
        self.pods.shrink_to_fit();

        if std::mem::replace(&mut self.has_other_pods, is_complete) != is_complete {
            self.changed_pods.extend(self.own_pods.iter().cloned());
        }
    }

    /// Whether the rules for a pod of this node depend on pods of other nodes.
    pub fn needs_other_pods(&self) -> bool {
        self.own_pods.iter().filter_map(|key| self.pods.get(key)).any(|pod| {
            // What a router forwards reaches only pods that are known to be open.
            let is_guarded_router = pod.may_route
                && self.has_bridge
                && self.has_policies()
                && self.is_open(pod, Direction::Egress);
            is_guarded_router
                || Direction::BOTH.into_iter().any(|direction| self.names_other_pods(pod, direction))
        })
    }

    /// Whether a policy that decides the pod's traffic in this direction names pods of other nodes.
    fn names_other_pods(&self, pod: &Pod, direction: Direction) -> bool {
        let none = Labels::new();
        let namespace = self.namespaces.get(&pod.namespace).unwrap_or(&none);
        let is_selected = self.selecting(pod, direction).next().is_some();

        self.tiers.stages((pod, namespace), direction, is_selected).iter().any(|stage| match stage {
            Stage::Cluster(_, entries) => entries.iter().any(|entry| entry.names_other_pods(direction)),
            Stage::Namespace => {
                let mut rules = self.selecting(pod, direction).filter_map(|p| p.rules(direction)).flatten();
                rules.any(|rule| rule.names_other_pods(direction))
            }
        })
    }

    pub fn set_namespace(&mut self, name: &str, labels: Option<Labels>) {
        if self.namespaces.get(name) == labels.as_ref() {
            return;
        }
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels),
            None => self.namespaces.remove(name),
        };
        let pods = self.pods.iter().filter(|(_, pod)| pod.namespace == name).map(|(key, _)| key.clone());
        self.changed_pods.extend(pods);
    }

    pub fn set_policy(&mut self, key: &str, policy: Option<Policy>) {
        let old = self.policies.remove(key);
        if old == policy {
            self.policies.extend(old.map(|old| (key.to_owned(), old)));
            return;
        }
        self.changed_policies.insert(key.to_owned());
        // Previously or newly selected pods change their group; others change only if a selector or port name was added or removed.
        let selected = |pod: &Pod| [&old, &policy].into_iter().flatten().any(|p| p.selects(pod));
        let pods = self.pods.iter().filter(|(_, pod)| selected(pod));
        self.changed_pods.extend(pods.map(|(key, _)| key.clone()));
        if let Some(policy) = &policy {
            rules(policy).for_each(|rule| self.use_rule(rule));
        }
        if let Some(old) = &old {
            rules(old).for_each(|rule| self.leave_rule(rule));
        }
        self.policies.extend(policy.map(|policy| (key.to_owned(), policy)));
    }

    pub fn set_cluster_policy(&mut self, key: &str, policy: Option<ClusterPolicy>) {
        if self.tiers.get(key) == policy.as_ref() {
            return;
        }
        self.changed_cluster_policies.insert(key.to_owned());
        let old = self.tiers.set(key, policy.clone());
        for policy in [&old, &policy].into_iter().flatten() {
            self.mark_selected(&policy.subject);
        }
        for rule in policy.iter().flat_map(ClusterPolicy::all_rules) {
            self.use_rule(rule);
        }
        for rule in old.iter().flat_map(ClusterPolicy::all_rules) {
            self.leave_rule(rule);
        }
    }

    fn use_rule(&mut self, rule: &Rule) {
        for peer in &rule.pods {
            let peers = self.peers.entry(scope_key(peer)).or_default();
            let entry = peers.entry(peer.id.clone()).or_insert_with(|| (0, peer.clone()));
            entry.0 += 1;
            if entry.0 == 1 {
                self.mark_selected(peer);
            }
        }
        for name in port_names(rule) {
            let uses = self.port_names.entry(name.to_owned()).or_default();
            *uses += 1;
            if *uses == 1 {
                self.mark_with_port(name);
            }
        }
    }

    fn leave_rule(&mut self, rule: &Rule) {
        for peer in &rule.pods {
            let scope = scope_key(peer);
            let Some(peers) = self.peers.get_mut(&scope) else { continue };
            let Some(entry) = peers.get_mut(&peer.id) else { continue };
            entry.0 -= 1;
            if entry.0 == 0 {
                peers.remove(&peer.id);
                if peers.is_empty() {
                    self.peers.remove(&scope);
                }
                self.mark_selected(peer);
            }
        }
        for name in port_names(rule) {
            let Some(uses) = self.port_names.get_mut(name) else { continue };
            *uses -= 1;
            if *uses == 0 {
                self.port_names.remove(name);
                self.mark_with_port(name);
            }
        }
    }

    fn mark_selected(&mut self, peer: &PodPeer) {
        let none = Labels::new();
        let pods = self
            .pods
            .iter()
            .filter(|(_, pod)| peer.selects(pod, self.namespaces.get(&pod.namespace).unwrap_or(&none)));
        self.changed_pods.extend(pods.map(|(key, _)| key.clone()));
    }

    fn mark_with_port(&mut self, name: &str) {
        let pods = self.pods.iter().filter(|(_, pod)| pod.named_ports.iter().any(|(n, _, _)| n == name));
        self.changed_pods.extend(pods.map(|(key, _)| key.clone()));
    }

    /// The current rules of everything that changed since the last call.
    pub fn take_changes(&mut self) -> Changes {
        let guarded = self.has_bridge && self.has_policies();
        if std::mem::replace(&mut self.guarded, guarded) != guarded {
            self.changed_pods.extend(self.pods.keys().cloned());
        }

        let pods = std::mem::take(&mut self.changed_pods);
        let ports = pods.iter().map(|key| {
            let pod = self.pods.get(key).filter(|pod| guarded && pod.node == self.node);
            (key.clone(), pod.map(|pod| self.port_part(pod)))
        });
        let ports = ports.collect();

        let policies = std::mem::take(&mut self.changed_policies).into_iter();
        let policies = policies.map(|key| {
            let part = self.policies.get(&key).map(|policy| policy_part(&admitting(policy, &self.tunnels)));
            (format!("policy {key}"), part)
        });
        let cluster_policies = std::mem::take(&mut self.changed_cluster_policies).into_iter();
        let cluster_policies = cluster_policies.map(|key| {
            let part = self.tiers.part(&key);
            (format!("cluster policy {key}"), part)
        });
        let pods = pods.into_iter().map(|key| {
            let part = self.pods.get(&key).map(|pod| self.pod_part(pod));
            (format!("pod {key}"), part)
        });
        Changes { policies: policies.chain(cluster_policies).chain(pods).collect(), ports }
    }

    fn port_part(&self, pod: &Pod) -> Part {
        let open = Direction::BOTH.into_iter().filter(|direction| self.is_open(pod, *direction));
        crate::port_rules::part(&pod.ips, &open.collect::<Vec<_>>())
    }

    /// Whether no policy of any kind selects the pod in this direction.
    fn is_open(&self, pod: &Pod, direction: Direction) -> bool {
        let none = Labels::new();
        let namespace = self.namespaces.get(&pod.namespace).unwrap_or(&none);
        let is_selected = self.selecting(pod, direction).next().is_some();
        self.tiers.stages((pod, namespace), direction, is_selected).is_empty()
    }

    /// The NetworkPolicies that select the pod in this direction.
    fn selecting<'a>(&'a self, pod: &'a Pod, direction: Direction) -> impl Iterator<Item = &'a Policy> {
        let from = format!("{}/", pod.namespace);
        let policies = self.policies.range(from.clone()..).take_while(move |(key, _)| key.starts_with(&from));
        policies
            .map(|(_, policy)| policy)
            .filter(move |policy| policy.rules(direction).is_some() && policy.selects(pod))
    }

    fn pod_part(&self, pod: &Pod) -> Part {
        let mut part = Part::default();
        let mut put = |set: String, key: String, value: Option<String>| {
            part.elements.insert((set.into(), key), value);
        };
        let none = Labels::new();
        let namespace = self.namespaces.get(&pod.namespace).unwrap_or(&none);
        let scopes = [self.peers.get(&None), self.peers.get(&Some(pod.namespace.clone()))];
        for (_, peer) in scopes.into_iter().flatten().flat_map(|peers| peers.values()) {
            if peer.selects(pod, namespace) {
                for ip in &pod.ips {
                    put(pods_set(IpFamily::of(*ip), peer), ip.to_string(), None);
                }
            }
        }
        for (name, protocol, port) in &pod.named_ports {
            if self.port_names.contains_key(name) {
                for ip in &pod.ips {
                    let key = format!("{ip} . {} . {port}", protocol.name());
                    put(port_set(IpFamily::of(*ip), name), key, None);
                }
            }
        }
        if self.guarded && !pod.is_node && self.is_open(pod, Direction::Ingress) {
            for ip in &pod.ips {
                put(format!("open{}", IpFamily::of(*ip).digit()), ip.to_string(), None);
            }
        }
        if pod.node != self.node {
            return part;
        }
        for ip in pod.ips.iter().filter(|_| self.guarded) {
            put(format!("known{}", IpFamily::of(*ip).digit()), ip.to_string(), None);
        }
        for ports in
            self.selecting(pod, Direction::Egress).filter_map(|policy| policy.own_node_ports.as_ref())
        {
            for ip in &pod.ips {
                let digit = IpFamily::of(*ip).digit();
                put(format!("node-limited{digit}"), ip.to_string(), None);
                for port in ports {
                    put(format!("node-ports{digit}"), format!("{ip} . {port}"), None);
                }
            }
        }

        let mut groups: Vec<(Name, Rules)> = vec![];
        for direction in Direction::BOTH {
            let chains = self.chains(pod, namespace, direction);
            let Some((chain, _)) = chains.last() else { continue };
            for ip in &pod.ips {
                let digit = IpFamily::of(*ip).digit();
                // A pod may always reach itself, through a service too.
                put(format!("self{digit}"), format!("{ip} . {ip}"), None);
                put(format!("{}{digit}", direction.name()), ip.to_string(), Some(format!("goto {chain}")));
            }
            groups.extend(chains.into_iter().map(|(chain, rules)| (chain.into(), Arc::new(rules))));
        }
        part.chains.extend(groups);
        part
    }

    /// The chains that filter a pod's connections, with the entry chain last; none if no policy selects the pod,
    /// which allows everything. Pods selected by the same policies share chains.
    fn chains(&self, pod: &Pod, namespace: &Labels, direction: Direction) -> Vec<(String, Vec<String>)> {
        let mut chains = vec![];
        let mut next = direction.allowed().to_owned();
        let jumps: Vec<String> = self
            .selecting(pod, direction)
            .map(|policy| format!("jump {}", policy_chain(policy, direction)))
            .collect();
        // From the last, as each names the chain of the next.
        for stage in self.tiers.stages((pod, namespace), direction, !jumps.is_empty()).into_iter().rev() {
            let (kind, rules) = match stage {
                Stage::Namespace => {
                    let deny = format!("goto deny-{}", direction.name());
                    ("group", jumps.iter().cloned().chain([deny]).collect::<Vec<String>>())
                }
                Stage::Cluster(tier, entries) => {
                    let kind = if tier == Tier::Admin { "admin" } else { "baseline" };
                    (kind, crate::tiers::rules(&entries, direction, &next, self.has_other_pods))
                }
            };
            let name = format!("{}-{kind}-{}", direction.name(), short_hash(&rules.join("\n")));
            next = format!("goto {name}");
            chains.push((name, rules));
        }
        chains
    }
}

fn scope_key(peer: &PodPeer) -> Option<String> {
    match &peer.scope {
        Scope::One(namespace) => Some(namespace.clone()),
        Scope::Matching(_) | Scope::Nodes => None,
    }
}
