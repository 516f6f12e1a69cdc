//! Gathers the changes of a Service's slices while its workload scales up, because each write goes to every node. Pure.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use super::plan::Plan;
use crate::support::pod_view::PodView;
use crate::support::services::has_address;

/// For each full ten of nodes, so that small clusters never wait.
const PAUSE: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The least time from a write of a Service's slices to one that [can wait](can_wait).
pub(super) fn pause(nodes: usize) -> Duration {
    PAUSE.saturating_mul(u32::try_from(nodes / 10).unwrap_or(u32::MAX)).min(PAUSE_MAX)
}

/// Whether more changes are coming, and no client misses this one meanwhile: it takes no endpoint out of use, and does
/// not bring the Service's first. The pods of a headless Service look each other up by name, so its changes never wait.
pub(super) fn can_wait(
    plan: &Plan,
    service: &Service,
    pods: &[Arc<PodView>],
    present: &[EndpointSlice],
) -> bool {
    let is_starting = |pod: &Arc<PodView>| pod.is_active() && !pod.is_ready();
    if !service.spec.as_ref().is_some_and(has_address)
        || !pods.iter().any(is_starting)
        || !plan.delete.is_empty()
    {
        return false;
    }

    let by_name: HashMap<_, _> = present.iter().map(|slice| (&slice.metadata.name, slice)).collect();
    let only_adds = |new: &EndpointSlice| {
        by_name.get(&new.metadata.name).is_some_and(|old| {
            let mut kept = serving(old).peekable();
            kept.peek().is_none()
                || old.ports == new.ports && kept.all(|endpoint| serving(new).any(|other| other == endpoint))
        })
    };
    let is_ready =
        |endpoint: &Endpoint| endpoint.conditions.as_ref().is_some_and(|all| all.ready == Some(true));
    let brings_first = !present.iter().flat_map(serving).any(is_ready)
        && plan.create.iter().chain(&plan.update).flat_map(serving).next().is_some();

    !brings_first && plan.update.iter().all(only_adds)
}

/// The endpoints that may get traffic.
fn serving(slice: &EndpointSlice) -> impl Iterator<Item = &Endpoint> {
    slice.endpoints.iter().flatten().filter(|endpoint| {
        endpoint.conditions.as_ref().is_none_or(|all| all.ready != Some(false) || all.serving != Some(false))
    })
}

#[cfg(test)]
mod tests {
    use apimachinery::object::typed;
    use serde_json::json;

    use super::super::plan::plan;
    use super::*;

    /// A pod for each letter: `r`eady, `s`tarting, `t`erminating while it still serves, or `-` for none.
    fn pods(states: &str) -> Vec<Arc<PodView>> {
        let pod = |(number, state): (usize, char)| {
            let deleted = (state == 't').then_some("2026-01-01T00:00:00Z");
            let ready = json!([{"type": "Ready", "status": if state == 's' { "False" } else { "True" }}]);
            let address = format!("10.0.0.{number}");
            let pod = json!({"metadata": {"name": format!("p{number}"), "uid": address, "deletionTimestamp": deleted},
                "status": {"phase": "Running", "podIP": address, "conditions": ready}});
            Arc::new(typed(&pod).unwrap())
        };
        states.chars().enumerate().filter(|(_, state)| *state != '-').map(pod).collect()
    }

    fn waits(address: &str, before: &str, after: &str) -> bool {
        let service: Service = typed(&json!({"metadata": {"name": "s", "uid": "s"},
            "spec": {"clusterIP": address, "ipFamilies": ["IPv4"], "ports": [{"port": 80, "targetPort": 80}]}}))
        .unwrap();
        let planned =
            |states, present| plan(&service, &pods(states), present, 100, &Default::default(), |_| None);

        let mut present = planned(before, &[]).create;
        present[0].metadata.name = Some("slice".to_owned());
        can_wait(&planned(after, &present), &service, &pods(after), &present)
    }

    #[test]
    fn only_further_endpoints_wait_and_only_while_more_are_coming() {
        for (before, after, want) in [
            ("rss", "rrs", true),
            ("s--", "ss-", true),
            ("rrs", "rrr", false),
            ("sss", "rss", false),
            ("tss", "trs", false),
            ("rrs", "rss", false),
            ("rrs", "r-s", false),
            ("rss", "trs", false),
            ("trs", "-rs", false),
        ] {
            assert_eq!(waits("10.43.0.1", before, after), want, "{before} to {after}");
        }
        assert!(!waits("None", "rss", "rrs"));
    }

    #[test]
    fn the_pause_grows_with_the_nodes_up_to_a_second() {
        assert_eq!([9, 100, 5000].map(pause), [0, 100, 1000].map(Duration::from_millis));
    }
}
