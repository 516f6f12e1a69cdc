//! Publishes this node's own faults as conditions of its Node: the components' failed attempts to apply their state,
//! and what the checks of the Ingress proxy and cluster DNS find.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use client::{Client, Informer, Selection, reference};
use component::{Attempt, Attempts, Supervisor};
use futures::future::select_all;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use liveness::{NodeState, OwnFault};
use privsep::Health;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// Until the first checks are done, a fault from before a restart of Isopod would seem to have ended.
const FIRST_CHECKS_WITHIN: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// A component that is disabled stays healthy, which removes the conditions of an earlier run.
#[derive(Clone, Default)]
pub struct Checks {
    pub ingress: Health,
    pub dns: Health,
    /// See [`crate::Config::mistakes`].
    pub mistakes: Vec<String>,
    /// Indexed by [`NodeState`].
    attempts: [Attempts; 5],
    /// Whether traffic between the node's pods passes the policies' rules. `None` if network policies are disabled.
    bridge_filter: Option<Attempts>,
    is_on_trial: bool,
    /// Whether the Node has had this run's conditions.
    is_published: watch::Sender<bool>,
}

/// What a fault's condition is to say.
#[derive(Debug, PartialEq)]
enum Finding {
    Absent,
    Unresponsive,
    Failed(String),
    NotAttempted,
}

impl Checks {
    pub fn new(is_enabled: impl Fn(NodeState) -> bool) -> Checks {
        let checks = Checks {
            bridge_filter: is_enabled(NodeState::Policies).then(Attempts::default),
            is_on_trial: host::on_trial::is_on_trial(),
            ..Checks::default()
        };
        for fault in OwnFault::ALL {
            if let OwnFault::NotApplied(state) = fault
                && !is_enabled(state)
            {
                checks.attempts(state).succeeded();
            }
        }
        checks
    }

    pub fn attempts(&self, state: NodeState) -> Attempts {
        self.attempts[state as usize].clone()
    }

    /// Where the pod network reports whether traffic between the node's pods passes the rules for network policies.
    pub fn bridge_filter(&self) -> Attempts {
        self.bridge_filter.clone().unwrap_or_default()
    }

    /// The outcome of the last attempt to apply `state`. Policies have also failed if traffic bypasses their rules.
    fn last_attempt(&self, state: NodeState) -> Attempt {
        match self.bridge_filter.as_ref().map(Attempts::last) {
            Some(failure @ Attempt::Failed(_)) if state == NodeState::Policies => failure,
            _ => self.attempts(state).last(),
        }
    }

    /// On trial, waits until the Node says which components have yet to make their first attempt. The kubelet starts
    /// after that, and no trial passes without the kubelet, so `isopod upgrade` cannot take silence for success.
    pub async fn published_if_on_trial(&self) {
        if self.is_on_trial {
            // It cannot fail, as `self` has the sender.
            let _ = self.is_published.subscribe().wait_for(|is_published| *is_published).await;
        }
    }

    /// `None` if nothing is known yet, so that the condition stays as it is.
    fn finding(&self, fault: OwnFault, has_checked: bool) -> Option<Finding> {
        let is_unresponsive = match fault {
            OwnFault::Ingress => *self.ingress.is_unresponsive.borrow(),
            OwnFault::Dns => *self.dns.is_unresponsive.borrow(),
            OwnFault::Resolvers => *self.dns.is_upstream_down.borrow(),
            OwnFault::Configuration if self.mistakes.is_empty() => return Some(Finding::Absent),
            OwnFault::Configuration => return Some(Finding::Failed(self.mistakes.join("\n"))),
            OwnFault::NotApplied(state) => {
                return match self.last_attempt(state) {
                    Attempt::Pending => self.is_on_trial.then_some(Finding::NotAttempted),
                    Attempt::Succeeded => Some(Finding::Absent),
                    Attempt::Failed(error) => Some(Finding::Failed(error)),
                };
            }
        };
        has_checked.then_some(if is_unresponsive { Finding::Unresponsive } else { Finding::Absent })
    }
}

impl Finding {
    fn status(&self) -> Option<&'static str> {
        match self {
            Finding::Absent => None,
            Finding::Unresponsive | Finding::Failed(_) => Some("True"),
            Finding::NotAttempted => Some("Unknown"),
        }
    }

    fn patch(&self, fault: OwnFault, node_name: &str) -> Value {
        let (reason, message) = match self {
            Finding::Absent => return json!({"type": fault.condition(), "$patch": "delete"}),
            Finding::Unresponsive => ("NoAnswer", fault.describe(node_name)),
            Finding::Failed(error) => ("AttemptFailed", error.clone()),
            Finding::NotAttempted => ("Starting", "The first attempt has not ended.".into()),
        };

        let now = Time(Timestamp::now());
        json!({"type": fault.condition(), "status": self.status(), "reason": reason, "message": message,
            "lastHeartbeatTime": now, "lastTransitionTime": now})
    }
}

/// Publishes the checks with the kubelet's client.
pub fn start(components: &mut Supervisor, checks: Checks, kubelet: Client, node_name: String) {
    components.keep_running("self-check", move |shutdown| {
        run(checks.clone(), kubelet.clone(), node_name.clone(), shutdown)
    });
}

async fn run(checks: Checks, client: Client, name: String, shutdown: CancellationToken) -> Result<()> {
    let nodes: Informer<Node> = client.informer_selected(Selection::all().with_name(&name));
    shutdown.run_until_cancelled(publish(&checks, &client, &nodes, &name)).await;
    Ok(())
}

async fn publish(checks: &Checks, client: &Client, nodes: &Informer<Node>, name: &str) {
    let first_checks = Instant::now() + FIRST_CHECKS_WITHIN;
    let node_changed = Arc::new(Notify::new());
    let wake = node_changed.clone();
    nodes.subscribe(move |_| wake.notify_one());
    let events = client.recorder("self-check", name);

    let mut attempts: Vec<_> =
        checks.attempts.iter().chain(&checks.bridge_filter).map(Attempts::subscribe).collect();
    let mut flags =
        [&checks.ingress.is_unresponsive, &checks.dns.is_unresponsive, &checks.dns.is_upstream_down]
            .map(watch::Sender::subscribe);

    nodes.synced().await;
    loop {
        let Some(node) = nodes.list_typed(None).pop() else {
            // Only the kubelet can register the Node, so it must not wait.
            checks.is_published.send_replace(true);
            node_changed.notified().await;
            continue;
        };

        let has_checked = Instant::now() >= first_checks;
        let changes = changes(&node, checks, has_checked);
        if changes.is_empty() {
            checks.is_published.send_replace(true);
            tokio::select! {
                () = node_changed.notified() => {}
                () = sleep_until(first_checks), if !has_checked => {}
                _ = select_all(flags.iter_mut().map(|flag| Box::pin(flag.changed()))) => {}
                _ = select_all(attempts.iter_mut().map(|attempt| Box::pin(attempt.changed()))) => {}
            }
            continue;
        }

        match write(client, name, &changes).await {
            Ok(()) => {
                checks.is_published.send_replace(true);
                // The condition is soon gone if a restart helps.
                for (fault, _) in changes.iter().filter(|(_, finding)| finding.status() == Some("True")) {
                    events.warning(&reference(&node), fault.condition(), fault.describe(name));
                }
            }
            Err(error) => {
                tracing::debug!(%error, ?changes, "failed to update the node's conditions; will retry")
            }
        }
        sleep(WRITE_INTERVAL_MIN).await;
    }
}

/// The faults about which `node` is wrong. Another error of a lasting fault is not worth a write.
fn changes(node: &Node, checks: &Checks, has_checked: bool) -> Vec<(OwnFault, Finding)> {
    OwnFault::ALL
        .into_iter()
        .filter_map(|fault| Some((fault, checks.finding(fault, has_checked)?)))
        .filter(|(fault, finding)| fault.find(node).map(|found| found.status.as_str()) != finding.status())
        .collect()
}

async fn write(client: &Client, name: &str, changes: &[(OwnFault, Finding)]) -> Result<()> {
    let conditions: Vec<Value> = changes.iter().map(|(fault, finding)| finding.patch(*fault, name)).collect();
    let patch = Patch::Strategic(json!({"status": {"conditions": conditions}}));
    timeout(WRITE_TIMEOUT, client.all::<Node>().patch_status(name, &PatchParams::default(), &patch))
        .await??;
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const RULES: OwnFault = OwnFault::NotApplied(NodeState::ServiceRules);

    fn node_with(faults: &[&str]) -> Node {
        let conditions: Vec<_> = faults.iter().map(|name| json!({"type": name, "status": "True"})).collect();
        serde_json::from_value(json!({"status": {"conditions": conditions}})).unwrap()
    }

    #[test]
    fn policies_that_traffic_bypasses_have_failed_unless_they_are_disabled() {
        let policies = OwnFault::NotApplied(NodeState::Policies);
        let checks = Checks::new(|_| true);
        checks.attempts(NodeState::Policies).succeeded();

        checks.bridge_filter().failed("no br_netfilter");
        let failure = Finding::Failed("no br_netfilter".into());
        assert_eq!(changes(&Node::default(), &checks, false), [(policies, failure)]);

        checks.bridge_filter().succeeded();
        let faulty = node_with(&["NetworkPoliciesFailed"]);
        assert_eq!(changes(&faulty, &checks, false), [(policies, Finding::Absent)]);

        let disabled = Checks::new(|state| state != NodeState::Policies);
        disabled.bridge_filter().failed("no br_netfilter");
        assert!(changes(&Node::default(), &disabled, false).is_empty());
    }

    #[test]
    fn only_the_beginning_and_the_end_of_a_fault_are_written() {
        let checks = Checks::default();
        assert!(changes(&Node::default(), &checks, true).is_empty());

        let node = node_with(&["IngressUnresponsive", "ClusterDNSUnresponsive"]);
        checks.ingress.is_unresponsive.send_replace(true);
        checks.dns.is_upstream_down.send_replace(true);
        assert!(changes(&node, &checks, false).is_empty());
        assert_eq!(
            changes(&node, &checks, true),
            [(OwnFault::Dns, Finding::Absent), (OwnFault::Resolvers, Finding::Unresponsive)]
        );
    }

    #[test]
    fn a_failed_attempt_is_written_at_once_and_stays_until_one_succeeds_or_the_component_is_disabled() {
        let checks = Checks::new(|_| true);
        let faulty = node_with(&["ServiceRulesFailed"]);
        assert!(changes(&faulty, &checks, true).is_empty());

        checks.attempts(NodeState::ServiceRules).failed("nft: syntax error\nadd chain shop/web");
        let failure = Finding::Failed("nft: syntax error".into());
        assert_eq!(changes(&Node::default(), &checks, false), [(RULES, failure)]);
        assert!(changes(&faulty, &checks, false).is_empty());

        checks.attempts(NodeState::ServiceRules).succeeded();
        assert_eq!(changes(&faulty, &checks, false), [(RULES, Finding::Absent)]);
        assert_eq!(changes(&faulty, &Checks::new(|_| false), false), [(RULES, Finding::Absent)]);
    }

    #[test]
    fn mistakes_in_the_configuration_are_written_and_go_with_the_next_clean_start() {
        let checks = Checks { mistakes: vec!["unknown flag a".into()], ..Checks::default() };
        let failure = Finding::Failed("unknown flag a".into());
        assert_eq!(changes(&Node::default(), &checks, false), [(OwnFault::Configuration, failure)]);

        let faulty = node_with(&["ConfigurationIgnored"]);
        assert_eq!(changes(&faulty, &Checks::default(), false), [(OwnFault::Configuration, Finding::Absent)]);
    }

    #[test]
    fn only_on_trial_does_the_kubelet_wait_until_the_missing_attempts_are_published() {
        let mut checks = Checks::new(|state| state == NodeState::ServiceRules);
        assert!(checks.published_if_on_trial().now_or_never().is_some());

        checks.is_on_trial = true;
        assert_eq!(changes(&Node::default(), &checks, false), [(RULES, Finding::NotAttempted)]);
        assert!(checks.published_if_on_trial().now_or_never().is_none());
    }

    #[tokio::test]
    async fn a_component_that_ends_with_an_error_or_a_panic_has_failed() {
        let attempts = Attempts::default();
        attempts.clone().observe(async { anyhow::bail!("no nft") }).await.unwrap_err();
        assert_eq!(attempts.last(), Attempt::Failed("no nft".into()));

        tokio::spawn(attempts.clone().observe(async { panic!("a bug") })).await.unwrap_err();
        assert_eq!(attempts.last(), Attempt::Failed("the component has crashed".into()));
    }
}
