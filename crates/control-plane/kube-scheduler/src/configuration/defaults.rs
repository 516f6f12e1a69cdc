//! Completes a configuration file with the defaults in effect, for `--write-config-to` and `/configz`.

use apimachinery::duration;
use serde_json::{Value, json};

use super::Configuration;
use crate::profile::{Plugin, Profile, SpreadDefaults, Weights};

/// Upstream knows these only with alpha feature gates. Here they are on without being listed.
const UNLISTED: [Plugin; 3] =
    [Plugin::GangScheduling, Plugin::TopologyPlacementGenerator, Plugin::PodGroupPodsCount];

/// `configuration` is the result of reading `file`, which is therefore valid.
pub(super) fn complete(file: &mut Value, configuration: &Configuration) {
    let defaults = json!({
        "parallelism": 16,
        "percentageOfNodesToScore": 0,
        "podInitialBackoffSeconds": configuration.backoff.first.as_secs(),
        "podMaxBackoffSeconds": configuration.backoff.max.as_secs(),
    });
    fill(file, defaults);
    let given = list(&mut file["profiles"]);
    given.resize(configuration.profiles.len(), Value::Null);
    for (given, profile) in given.iter_mut().zip(&configuration.profiles) {
        given["schedulerName"] = profile.name.as_str().into();
        list_plugins(&mut given["plugins"]["multiPoint"]);
        list_arguments(list(&mut given["pluginConfig"]), profile);
    }
}

/// Sets the fields of an object that are absent or null.
fn fill(object: &mut Value, defaults: Value) {
    for (name, default) in defaults.as_object().into_iter().flatten() {
        if object[name].is_null() {
            object[name] = default.clone();
        }
    }
}

fn list(value: &mut Value) -> &mut Vec<Value> {
    match value {
        Value::Array(items) => items,
        absent => {
            *absent = json!([]);
            list(absent)
        }
    }
}

fn list_plugins(set: &mut Value) {
    let named =
        |part: &str, name: &str| set[part].as_array().into_iter().flatten().any(|p| p["name"] == name);
    let is_implied = |plugin: &&Plugin| {
        let name = plugin.name();
        !(UNLISTED.contains(plugin)
            || named("enabled", name)
            || named("disabled", name)
            || named("disabled", "*"))
    };
    let entry =
        |plugin: &Plugin| json!({"name": plugin.name(), "weight": plugin.default_weight().unwrap_or(0)});
    let implied: Vec<Value> = Plugin::ALL.iter().filter(is_implied).map(entry).collect();
    list(&mut set["enabled"]).splice(..0, implied);
}

fn list_arguments(configs: &mut Vec<Value>, profile: &Profile) {
    let resources = |weights: &Weights| -> Value {
        weights.iter().map(|(name, weight)| json!({"name": name, "weight": weight})).collect()
    };
    let spread = if profile.spread_defaults == SpreadDefaults::System { "System" } else { "List" };
    let defaults = json!({
        "DefaultPreemption": {
            "minCandidateNodesAbsolute": profile.candidates_least,
            "minCandidateNodesPercentage": profile.candidates_percent,
        },
        "DynamicResources": {
            "bindingTimeout": duration::format(profile.device_binding_timeout),
            "filterTimeout": duration::format(profile.device_search_timeout),
        },
        "InterPodAffinity": {"hardPodAffinityWeight": profile.hard_pod_affinity_weight},
        "NodeAffinity": {},
        "NodeResourcesBalancedAllocation": {"resources": resources(&profile.balance)},
        "NodeResourcesFit": {"scoringStrategy": {"type": "LeastAllocated", "resources": resources(&profile.fit)}},
        "PodTopologySpread": {"defaultingType": spread},
        "VolumeBinding": {"bindTimeoutSeconds": profile.volume_binding_timeout.as_secs()},
    });
    for (name, defaults) in defaults.as_object().into_iter().flatten() {
        let at = configs.iter().position(|config| config["name"] == **name).unwrap_or_else(|| {
            configs.push(json!({"name": name}));
            configs.len() - 1
        });
        let args = &mut configs[at]["args"];
        fill(args, json!({"apiVersion": super::VERSION, "kind": format!("{name}Args")}));
        fill(args, defaults.clone());
    }
}
