//! Decisions for random clusters, compared with those recorded from upstream's scheduler, v1.37.3.
//!
//! `decisions.txt` has a line for each seed, from 0. Where nodes are feasible it has a word for each node: its total score (`+` for
//! the only feasible one, which upstream does not score), the plugin that rejected it, or `-` if no filter ran on it. Otherwise it has
//! the message of the pod's event and, after `|`, the candidates of preemption as `node:victims:violated budgets`.
//!
//! With `ISOPOD_SCHEDULER_CASES=FILE` the clusters are written there as lines of JSON, to record another version's decisions.

mod clusters;

use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::selector::LabelSelector;
use kube_scheduler::configuration::Configuration;
use kube_scheduler::pod::Pod;
use kube_scheduler::preemption::{Budget, candidates};
use kube_scheduler::schedule::{Decision, Memory, choose, decide, feasible, reject_early};
use kube_scheduler::snapshot::Snapshot;
use serde_json::Value;

const CASES: u64 = 10_000;

fn encoded(value: &Value) -> Encoded {
    Encoded::new(serde_json::to_vec(value).unwrap().into(), 1, |_| vec![]).unwrap()
}

fn load(objects: &[Value]) -> serde_json::Result<(Snapshot, Vec<Budget>)> {
    let (mut snapshot, mut budgets) = (Snapshot::default(), Vec::new());
    for value in objects {
        let (object, selector) = (encoded(value), &value["spec"]["selector"]);
        match value["kind"].as_str().unwrap() {
            "Node" => drop(snapshot.set_node(&object)?),
            "Namespace" => {
                let labels = apimachinery::object::typed(&value["metadata"]["labels"])?;
                snapshot.namespace_labels.insert(object.name().into(), labels);
            }
            "Pod" => match Arc::new(Pod::decode(&object)?) {
                pod if pod.node_name.is_empty() => snapshot.nominate(pod.clone(), &pod.nominated_node),
                pod => snapshot.place(pod),
            },
            "Service" => snapshot.set_service(
                object.namespace(),
                object.name(),
                Some(LabelSelector::from_map(selector)),
            ),
            "ReplicaSet" => snapshot.set_controller(object.uid(), LabelSelector::from_value(selector).ok()),
            "PodDisruptionBudget" => budgets.push(Budget::decode(&object)?),
            "PersistentVolumeClaim" => snapshot.storage.set_claim(&object)?,
            "PersistentVolume" => snapshot.storage.set_volume(&object)?,
            "StorageClass" => snapshot.storage.set_class(&object)?,
            "CSIDriver" => snapshot.storage.set_driver(&object)?,
            "CSINode" => snapshot.storage.set_node_drivers(&object)?,
            "CSIStorageCapacity" => snapshot.storage.set_capacity(&object)?,
            "VolumeAttachment" => snapshot.storage.set_attachment(&object)?,
            kind => panic!("unknown kind {kind}"),
        }
    }
    Ok((snapshot, budgets))
}

/// A line as `decisions.txt` has them.
fn decision(case: &Value) -> String {
    let configuration = Configuration::parse(case["configuration"].to_string().as_bytes(), "test").unwrap();
    let profile = &configuration.profiles[0];
    let (snapshot, budgets) = load(case["objects"].as_array().unwrap()).unwrap();
    let pod = Arc::new(Pod::decode(&encoded(&case["pod"])).unwrap());
    let memory = &mut Memory::default();
    let found = feasible(profile, &pod, &snapshot, memory);
    let early = reject_early(profile, &pod, &snapshot, memory);
    match decide(profile, &pod, &snapshot, memory, 0) {
        Decision::Node(node) => {
            assert_eq!(node, snapshot.nodes[choose(&found.scores, 0).unwrap()].name);
            assert_eq!(early, None);
            let mut words = vec!["-".to_owned(); snapshot.nodes.len()];
            for (slot, rejection) in &found.refused.rejections {
                words[*slot] = rejection.plugin.into();
            }
            for (slot, score) in &found.scores {
                words[*slot] = if found.scores.len() == 1 { "+".into() } else { score.to_string() };
            }
            words.join(" ")
        }
        Decision::Unschedulable(why) => {
            if let Some(early) = early {
                let mut outcome = |why| candidates(profile, &pod, &snapshot, memory, why, &budgets, 0);
                assert_eq!(format!("{:?}", outcome(&early)), format!("{:?}", outcome(&why)));
                assert_eq!((early.message(), early.plugins()), (why.message(), why.plugins()));
            }
            let mut line = why.message() + " |";
            let mut all = candidates(profile, &pod, &snapshot, memory, &why, &budgets, 0).unwrap_or_default();
            all.sort_by(|a, b| a.node.cmp(&b.node));
            for candidate in all {
                let victims: Vec<&str> = candidate.victims.iter().map(|pod| &*pod.name).collect();
                line += &format!(" {}:{}:{}", candidate.node, victims.join(","), candidate.violations);
            }
            line
        }
    }
}

#[test]
fn feasible_nodes_scores_and_victims_equal_upstreams() {
    if let Some(path) = std::env::var_os("ISOPOD_SCHEDULER_CASES") {
        let lines: Vec<String> = (0..CASES).map(|seed| clusters::case(seed).to_string()).collect();
        std::fs::write(path, lines.join("\n")).unwrap();
        panic!("the cases are written; record their decisions");
    }
    let recorded = include_str!("decisions.txt");
    assert_eq!(recorded.lines().count() as u64, CASES);
    let mut different = 0;
    for (seed, want) in (0..).zip(recorded.lines()) {
        let got = decision(&clusters::case(seed));
        if got != want {
            println!("seed {seed}\n  upstream: {want}\n  isopod:   {got}");
            different += 1;
        }
    }
    assert_eq!(different, 0, "decisions differ");
}
