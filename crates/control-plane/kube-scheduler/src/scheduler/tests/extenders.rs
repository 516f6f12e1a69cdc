//! What may change while extenders are asked.

use std::sync::Arc;

use serde_json::{Value, json};

use super::{encoded, node, on_node, pod, with};
use crate::extender::Filtered;
use crate::pod::Pod;
use crate::schedule::Memory;
use crate::scheduler::{Outcome, ProfileState, State};

fn decoded(pod: &Value) -> Arc<Pod> {
    Arc::new(Pod::decode(&encoded(pod)).unwrap())
}

/// The node that a pod gets if the extenders prefer `a` to `b`.
fn selected(pod: &Value, meanwhile: impl FnOnce(&mut State)) -> String {
    let mut state = State::default();
    let profile = ProfileState { profile: Arc::default(), memory: Memory::default() };
    state.profiles.insert("default-scheduler".into(), profile);
    for name in ["a", "b"] {
        state.snapshot.set_node(&encoded(&node(name))).unwrap();
    }
    let pod = decoded(pod);
    state.pod_changed(pod.clone());

    let found = state.feasible(&pod).unwrap();
    meanwhile(&mut state);
    let filtered = Filtered { scores: vec![("a".into(), 2), ("b".into(), 1)], refused: Vec::new() };
    let Outcome::Bind { node, .. } = state.select(&pod, found, filtered, false) else { panic!("no node") };
    node
}

#[test]
fn a_node_that_has_filled_up_is_passed_over() {
    assert_eq!(selected(&pod("p", 0), |_| {}), "a");
    let other = decoded(&on_node(&pod("other", 0), "a"));
    assert_eq!(selected(&pod("p", 0), |state| state.pod_changed(other)), "b");
}

#[test]
fn the_nominated_node_wins_whatever_the_scores() {
    assert_eq!(selected(&with(&pod("p", 0), "status.nominatedNodeName", json!("b")), |_| {}), "b");
}
