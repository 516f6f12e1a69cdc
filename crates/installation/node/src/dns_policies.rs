//! Warns of NetworkPolicies that are meant to allow DNS, and block it when another program enforces them.
//!
//! Such policies allow port 53, or CoreDNS' pods. The built-in DNS is [`DNS_PORT`] of the nodes, and only Isopod's own
//! enforcement knows that.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use client::{Client, reference};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::addons::DNS_PORT;

/// Events expire after an hour.
const REPORT_EVERY: Duration = Duration::from_secs(30 * 60);

pub async fn warn(admin: Client, shutdown: CancellationToken) -> Result<()> {
    let message = format!(
        "Where another network plugin enforces policies, allowing port 53 or the pods of kube-dns does not allow \
         Isopod's DNS, which is port {DNS_PORT} of the nodes. Allow that port over UDP and TCP, or run CoreDNS with \
         --disable cluster-dns"
    );
    // The plugins' own kinds of policy get no event.
    tracing::info!("{message}");

    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    let policies = admin.informer::<NetworkPolicy>();
    let if_mistaken = |policy: &NetworkPolicy| misses_dns(policy).then(|| reference(policy));
    let mistaken = policies.project(if_mistaken, move || notify.notify_one());

    let events = admin.recorder("cluster-dns", "");
    let mut reported = HashSet::new();
    let mut repeat = tokio::time::interval(REPORT_EVERY);
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(()),
            _ = repeat.tick() => reported.clear(),
            () = changed.notified() => {}
        }
        for policy in mistaken.values() {
            if reported.insert(policy.uid.clone()) {
                events.warning(&policy, "ClusterDNSNotAllowed", &message);
            }
        }
    }
}

fn misses_dns(policy: &NetworkPolicy) -> bool {
    let rules = policy.spec.as_ref().and_then(|spec| spec.egress.as_deref()).unwrap_or_default();
    rules.iter().any(is_meant_for_dns) && !rules.iter().any(may_allow_built_in_dns)
}

fn is_meant_for_dns(rule: &NetworkPolicyEgressRule) -> bool {
    let selectors = rule.to.iter().flatten().filter_map(|peer| peer.pod_selector.as_ref());
    let mut apps = selectors.filter_map(|selector| selector.match_labels.as_ref()?.get("k8s-app"));
    let mut ports = rule.ports.iter().flatten();
    apps.any(|app| app == "kube-dns") || ports.any(|port| port.port == Some(IntOrString::Int(53)))
}

fn may_allow_built_in_dns(rule: &NetworkPolicyEgressRule) -> bool {
    let covers_dns = |port: &NetworkPolicyPort| match port.port {
        _ if port.protocol.as_deref() != Some("UDP") => false,
        None => true,
        Some(IntOrString::Int(first)) => {
            (first..=port.end_port.unwrap_or(first)).contains(&i32::from(DNS_PORT))
        }
        Some(IntOrString::String(_)) => false,
    };

    let peers = rule.to.as_deref().unwrap_or_default();
    let ports = rule.ports.as_deref().unwrap_or_default();
    // A range without ports is usually the Internet's, without the nodes.
    if ports.is_empty() {
        return peers.is_empty();
    }
    ports.iter().any(covers_dns) && (peers.is_empty() || peers.iter().any(|peer| peer.ip_block.is_some()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn policies_that_allow_only_coredns_are_found() {
        let coredns =
            json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}]);
        let udp = |port: u16| json!([{"protocol": "UDP", "port": port}]);
        for (egress, want) in [
            (json!([{"to": coredns}]), true),
            (json!([{"ports": udp(53)}]), true),
            (json!([{"to": coredns, "ports": udp(10053)}]), true),
            (json!([{"ports": udp(53)}, {"ports": udp(10053)}]), false),
            (json!([{"to": coredns}, {}]), false),
            (json!([{"ports": udp(123)}]), false),
            (json!([]), false),
        ] {
            let policy = serde_json::from_value(json!({"spec": {"egress": egress}})).unwrap();
            assert_eq!(super::misses_dns(&policy), want, "{egress}");
        }
    }
}
