//! The default priority levels and flow schemas.

use serde_json::{Value, json};

use crate::check::{Errors, Report};
use crate::equality;
use crate::path::Path;
use crate::value::{Read, Write};

/// The schemas and levels whose specs are fixed, so that administrators always get through and every request has a level.
pub const MANDATORY: [&str; 2] = ["exempt", "catch-all"];
/// The annotation that says whether the API server keeps an object's spec at its default.
pub const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

enum Response {
    Exempt,
    Reject,
    /// Queues and hand size; every queue is 50 long.
    Queue(u32, u32),
}

/// Name, concurrency shares, percentage that may be lent, what happens when it is full.
const LEVELS: [(&str, u32, u32, Response); 8] = [
    ("exempt", 0, 0, Response::Exempt),
    ("catch-all", 5, 0, Response::Reject),
    ("system", 30, 33, Response::Queue(64, 6)),
    ("node-high", 40, 25, Response::Queue(64, 6)),
    ("leader-election", 10, 0, Response::Queue(16, 4)),
    ("workload-high", 40, 50, Response::Queue(128, 6)),
    ("workload-low", 100, 90, Response::Queue(128, 6)),
    ("global-default", 20, 50, Response::Queue(128, 6)),
];

const EVERYBODY: &[&str] = &["group:system:unauthenticated", "group:system:authenticated"];

/// Which requests a schema matches.
#[derive(Clone, Copy)]
enum What {
    All,
    Probes,
    Leases,
    NodesAndLeases,
}

/// Name, level, precedence, distinguisher, subjects, requests.
const SCHEMAS: [(&str, &str, u32, &str, &[&str], What); 11] = [
    ("exempt", "exempt", 1, "", &["group:system:masters"], What::All),
    ("probes", "exempt", 2, "", EVERYBODY, What::Probes),
    (
        "system-leader-election",
        "leader-election",
        100,
        "ByUser",
        &["user:system:kube-controller-manager", "user:system:kube-scheduler", "kube-system"],
        What::Leases,
    ),
    ("system-node-high", "node-high", 400, "ByUser", &["group:system:nodes"], What::NodesAndLeases),
    ("system-nodes", "system", 500, "ByUser", &["group:system:nodes"], What::All),
    (
        "kube-controller-manager",
        "workload-high",
        800,
        "ByNamespace",
        &["user:system:kube-controller-manager"],
        What::All,
    ),
    ("kube-scheduler", "workload-high", 800, "ByNamespace", &["user:system:kube-scheduler"], What::All),
    ("kube-system-service-accounts", "workload-high", 900, "ByNamespace", &["kube-system"], What::All),
    ("service-accounts", "workload-low", 9000, "ByUser", &["group:system:serviceaccounts"], What::All),
    ("global-default", "global-default", 9900, "ByUser", EVERYBODY, What::All),
    ("catch-all", "catch-all", 10000, "ByUser", EVERYBODY, What::All),
];

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "flowcontrol.apiserver.k8s.io/v1",
        "kind": kind,
        "metadata": {"name": name, "annotations": {AUTO_UPDATE: "true"}},
        "spec": spec,
    })
}

fn level(name: &str, shares: u32, lendable: u32, response: &Response) -> Value {
    let share = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable});
    let limited = |response: Value| {
        let mut limited = share.clone();
        limited["limitResponse"] = response;
        json!({"type": "Limited", "limited": limited})
    };
    let spec = match response {
        Response::Exempt => json!({"type": "Exempt", "exempt": share}),
        Response::Reject => limited(json!({"type": "Reject"})),
        Response::Queue(queues, hand) => limited(json!({
            "type": "Queue",
            "queuing": {"queues": queues, "handSize": hand, "queueLengthLimit": 50},
        })),
    };
    object("PriorityLevelConfiguration", name, spec)
}

fn subject(word: &str) -> Value {
    match word.split_once(':') {
        Some(("group", name)) => json!({"kind": "Group", "group": {"name": name}}),
        Some((_, name)) => json!({"kind": "User", "user": {"name": name}}),
        None => json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": word, "name": "*"}}),
    }
}

fn rules(subjects: &[&str], what: What) -> Value {
    let resources = |verbs: &[&str], group: &str, resources: &[&str], cluster: bool| {
        let mut rule =
            json!({"verbs": verbs, "apiGroups": [group], "resources": resources, "namespaces": ["*"]});
        if cluster {
            rule["clusterScope"] = json!(true);
        }
        rule
    };
    let leases = "coordination.k8s.io";
    let (resource_rules, path_rules) = match what {
        What::All => (
            vec![resources(&["*"], "*", &["*"], true)],
            vec![json!({"verbs": ["*"], "nonResourceURLs": ["*"]})],
        ),
        What::Probes => {
            (vec![], vec![json!({"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]})])
        }
        What::Leases => (vec![resources(&["get", "create", "update"], leases, &["leases"], false)], vec![]),
        What::NodesAndLeases => (
            vec![
                resources(&["*"], "", &["nodes", "nodes/status"], true),
                resources(&["*"], leases, &["leases"], false),
            ],
            vec![],
        ),
    };
    let subjects: Vec<Value> = subjects.iter().map(|s| subject(s)).collect();
    let mut rule = json!({"subjects": subjects});
    if !resource_rules.is_empty() {
        rule["resourceRules"] = json!(resource_rules);
    }
    if !path_rules.is_empty() {
        rule["nonResourceRules"] = json!(path_rules);
    }
    json!([rule])
}

/// All default objects, with their resource.
pub fn defaults() -> Vec<(&'static str, Value)> {
    let levels = LEVELS.iter().map(|(name, shares, lendable, response)| {
        ("prioritylevelconfigurations", level(name, *shares, *lendable, response))
    });
    let schemas = SCHEMAS.iter().map(|(name, level, precedence, distinguisher, subjects, what)| {
        let mut spec = json!({
            "priorityLevelConfiguration": {"name": level},
            "matchingPrecedence": precedence,
            "rules": rules(subjects, *what),
        });
        if !distinguisher.is_empty() {
            spec["distinguisherMethod"] = json!({"type": distinguisher});
        }
        ("flowschemas", object("FlowSchema", name, spec))
    });
    levels.chain(schemas).collect()
}

/// Whether `object` has the spec of `default`. The exempt level's shares are left to administrators.
pub fn has_default_spec(object: &Value, default: &Value) -> bool {
    let mut expected = default.clone();
    if default["spec"]["type"] == "Exempt" {
        expected.copy_from(object, "spec.exempt");
    }
    equality::same_at(object, &expected, "spec")
}

/// Refuses a mandatory object of `resource` whose spec is not the default.
pub(super) fn validate_mandatory(errors: &mut Errors, resource: &str, object: &Value) {
    let name = object.text("metadata.name");
    if !MANDATORY.contains(&name) {
        return;
    }

    for (of, default) in defaults() {
        if of == resource && default["metadata"]["name"] == name && !has_default_spec(object, &default) {
            let except =
                if default["spec"]["type"] == "Exempt" { " except the 'spec.exempt' field" } else { "" };
            let why = format!("spec of '{name}'{except} must equal the fixed value");
            errors.invalid(&Path::new("spec"), object.at("spec").clone(), why);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flowcontrol_v1::GROUP;

    #[test]
    fn the_specs_of_mandatory_objects_are_fixed() {
        for (resource, name, path, is_allowed) in [
            ("flowschemas", "exempt", "spec.matchingPrecedence", false),
            ("flowschemas", "catch-all", "spec.matchingPrecedence", false),
            ("flowschemas", "probes", "spec.matchingPrecedence", true),
            ("prioritylevelconfigurations", "catch-all", "spec.limited.lendablePercent", false),
            ("prioritylevelconfigurations", "exempt", "spec.exempt.lendablePercent", true),
        ] {
            let (_, old) = defaults()
                .into_iter()
                .find(|(of, o)| *of == resource && o["metadata"]["name"] == name)
                .unwrap();
            let mut new = old.clone();
            new.put(path, 7);

            let errors = crate::strategy(GROUP, resource).validate_update(&new, &old);
            assert_eq!(errors.is_empty(), is_allowed, "{resource} {name}: {errors:?}");
        }
    }
}
