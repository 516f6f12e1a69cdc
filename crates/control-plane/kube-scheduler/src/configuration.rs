//! KubeSchedulerConfiguration (kubescheduler.config.k8s.io/v1): profiles, plugins with their arguments, extenders.

mod defaults;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use backoff::Backoff;
use client::LeaderElection;
use component::flags::Serving;
use k8s_openapi::api::core::v1::NodeAffinity;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::extender::ExtenderConfig;
use crate::pod::RawSpread;
use crate::profile::{DOMAIN_SCORES, Plugin, PluginSet, Profile, SpreadDefaults, Strategy, Weights};
use crate::queue::{BACKOFF, UNSCHEDULABLE_MAX};

const VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";

/// Everything that can be configured.
#[derive(Clone, Debug)]
pub struct Configuration {
    pub profiles: Vec<Profile>,
    pub extenders: Vec<ExtenderConfig>,
    pub backoff: Backoff,
    /// If set, the scheduler runs only while it holds this lease.
    pub leader_election: Option<LeaderElection>,
    /// Where health and metrics are served.
    pub serving: Option<Serving>,
    /// After this time an unschedulable pod is retried, even if no event suggests it.
    pub unschedulable_max: Duration,
    /// How a standalone scheduler reaches the API server.
    pub kubeconfig: Option<PathBuf>,
    /// The KubeSchedulerConfiguration that this was read from, with its defaults.
    pub file: Value,
    pub feature_gates: component::feature_gates::FeatureGates,
}

impl Default for Configuration {
    fn default() -> Configuration {
        Configuration {
            profiles: vec![Profile::default()],
            extenders: Vec::new(),
            backoff: BACKOFF,
            leader_election: None,
            serving: None,
            unschedulable_max: UNSCHEDULABLE_MAX,
            kubeconfig: None,
            file: empty_file(),
            feature_gates: Default::default(),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct File {
    api_version: String,
    kind: String,
    parallelism: Option<i64>,
    leader_election: FileElection,
    /// Only `kubeconfig` is used: the API server limits rates by itself.
    client_connection: Option<BTreeMap<String, Value>>,
    #[serde(rename = "enableProfiling")]
    _enable_profiling: Option<bool>,
    #[serde(rename = "enableContentionProfiling")]
    _enable_contention_profiling: Option<bool>,
    percentage_of_nodes_to_score: Option<i64>,
    pod_initial_backoff_seconds: Option<i64>,
    pod_max_backoff_seconds: Option<i64>,
    profiles: Vec<FileProfile>,
    extenders: Vec<ExtenderConfig>,
    #[serde(rename = "delayCacheUntilActive")]
    _delay_cache_until_active: Option<bool>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct FileElection {
    leader_elect: bool,
    lease_duration: String,
    renew_deadline: String,
    retry_period: String,
    resource_lock: String,
    resource_name: String,
    resource_namespace: String,
}

impl Default for FileElection {
    fn default() -> FileElection {
        let text = str::to_owned;
        FileElection {
            leader_elect: true,
            lease_duration: text("15s"),
            renew_deadline: text("10s"),
            retry_period: text("2s"),
            resource_lock: text("leases"),
            resource_name: text("kube-scheduler"),
            resource_namespace: text("kube-system"),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct FileProfile {
    scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<i64>,
    /// By extension point.
    plugins: BTreeMap<String, FilePlugins>,
    plugin_config: Vec<PluginConfig>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct FilePlugins {
    enabled: Vec<FilePlugin>,
    disabled: Vec<FilePlugin>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct FilePlugin {
    name: String,
    weight: i64,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PluginConfig {
    name: String,
    args: Value,
}

const POINTS: [&str; 15] = [
    "preEnqueue",
    "queueSort",
    "preFilter",
    "filter",
    "postFilter",
    "preScore",
    "score",
    "reserve",
    "permit",
    "preBind",
    "bind",
    "postBind",
    "multiPoint",
    "placementGenerate",
    "placementScore",
];

/// A configuration file that sets nothing.
pub(crate) fn empty_file() -> Value {
    json!({"apiVersion": VERSION, "kind": KIND})
}

/// Decodes YAML or JSON.
pub(crate) fn decode(text: &[u8]) -> Result<Value> {
    let (json, repeated) = apimachinery::codec::yaml::to_json(text).map_err(|e| anyhow!("{}", e.message))?;
    if let Some(first) = repeated.first() {
        bail!("strict decoding error: {first}");
    }
    let mut file = serde_json::from_slice(&json)?;
    remove_nulls(&mut file);
    Ok(file)
}

/// A key without a value, such as a section whose lines are commented out, sets nothing.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

impl Configuration {
    /// Takes from the profiles what the feature gates turn off.
    pub fn apply_feature_gates(&mut self) {
        if self.feature_gates.is_on("StorageCapacityScoring") {
            return;
        }

        for profile in &mut self.profiles {
            profile.weights.retain(|(plugin, _)| *plugin != Plugin::VolumeBinding);
            if profile.storage_shape != Profile::default().storage_shape {
                tracing::warn!(
                    profile = profile.name,
                    "VolumeBinding's shape has no effect: the feature gate StorageCapacityScoring is off"
                );
            }
        }
    }

    /// Reads a configuration file, YAML or JSON.
    pub fn parse(text: &[u8], identity: &str) -> Result<Configuration> {
        Configuration::from_file(decode(text)?, identity)
    }

    pub(crate) fn from_file(mut document: Value, identity: &str) -> Result<Configuration> {
        ensure!(has_expected_nesting(&document), "a list stands where an object is expected");
        let file: File = read(document.clone())?;
        ensure!(!file.kind.is_empty(), "Object 'Kind' is missing");
        ensure!(!file.api_version.is_empty(), "Object 'apiVersion' is missing");
        ensure!(
            file.api_version == VERSION && file.kind == KIND,
            "no kind {:?} is registered for version {:?}",
            file.kind,
            file.api_version
        );
        ensure!(
            file.parallelism.is_none_or(|n| n > 0),
            "parallelism: Invalid value: {}: should be an integer value greater than zero",
            file.parallelism.unwrap_or_default()
        );
        percentage("percentageOfNodesToScore", file.percentage_of_nodes_to_score)?;
        let (first, max) =
            (file.pod_initial_backoff_seconds.unwrap_or(1), file.pod_max_backoff_seconds.unwrap_or(10));
        ensure!(first > 0, "podInitialBackoffSeconds: Invalid value: {first}: must be greater than 0");
        ensure!(
            max >= first,
            "podMaxBackoffSeconds: Invalid value: {max}: must be greater than or equal to PodInitialBackoffSeconds"
        );
        extenders(&file.extenders)?;
        let managed = file.extenders.iter().flat_map(|extender| &extender.managed_resources);
        let left_to_extenders: Vec<String> =
            managed.filter(|resource| resource.ignored_by_scheduler).map(|r| r.name.clone()).collect();
        let single = file.profiles.len() <= 1;
        let mut profiles = Vec::new();
        let given = if file.profiles.is_empty() { vec![FileProfile::default()] } else { file.profiles };
        for (i, profile) in given.into_iter().enumerate() {
            let mut profile = profile.build(single).map_err(|e| anyhow!("profiles[{i}].{e}"))?;
            if !left_to_extenders.is_empty() {
                // Upstream replaces the plugin's own list too.
                profile.ignored_resources.clone_from(&left_to_extenders);
            }
            if let Some(other) = profiles.iter().position(|p: &Profile| p.name == profile.name) {
                bail!("profiles[{i}].schedulerName: Duplicate value: \"profiles[{other}].schedulerName\"");
            }
            profiles.push(profile);
        }
        let seconds = |n: i64| Duration::from_secs(n.unsigned_abs());
        let election = file.leader_election.with_defaults();
        document["leaderElection"] = serde_json::to_value(&election)?;
        let kubeconfig = file.client_connection.unwrap_or_default().remove("kubeconfig").unwrap_or_default();
        let kubeconfig: Option<String> =
            read(kubeconfig).map_err(|e| anyhow!("clientConnection.kubeconfig: {e}"))?;
        let configuration = Configuration {
            profiles,
            extenders: file.extenders,
            backoff: Backoff::exact(seconds(first), seconds(max)),
            leader_election: election.build(identity)?,
            kubeconfig: kubeconfig.filter(|path| !path.is_empty()).map(PathBuf::from),
            ..Configuration::default()
        };
        defaults::complete(&mut document, &configuration);
        Ok(Configuration { file: document, ..configuration })
    }
}

/// Whether objects are not given as lists, which serde would read field by field.
fn has_expected_nesting(file: &Value) -> bool {
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let profile = |profile: &Value| {
        !profile.is_array()
            && !profile["plugins"]["multiPoint"].is_array()
            && items(&profile["pluginConfig"])
                .iter()
                .all(|config| !config.is_array() && !config["args"].is_array())
    };
    !file.is_array() && items(&file["profiles"]).iter().all(profile)
}

/// Decodes strictly: an unknown field is an error that names the field.
fn read<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| {
        let text = error.to_string();
        match text.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next()) {
            Some(field) => anyhow!("strict decoding error: unknown field {field:?}"),
            None => anyhow!("{text}"),
        }
    })
}

fn percentage(path: &str, value: Option<i64>) -> Result<()> {
    let value = value.unwrap_or(0);
    ensure!((0..=100).contains(&value), "{path}: Invalid value: {value}: not in valid range [0-100]");
    Ok(())
}

fn extenders(all: &[ExtenderConfig]) -> Result<()> {
    for (i, extender) in all.iter().enumerate() {
        let weight = extender.weight;
        ensure!(
            extender.prioritize_verb.is_empty() || weight > 0,
            "extenders[{i}].weight: Invalid value: {weight}: must have a positive weight applied to it"
        );
    }
    let binders = all.iter().filter(|e| !e.bind_verb.is_empty()).count();
    ensure!(
        binders <= 1,
        "extenders: Invalid value: \"found {binders} extenders implementing bind\": only one extender can implement bind"
    );
    Ok(())
}

impl FileElection {
    /// Go cannot tell zero values from absent ones, and its programs write them.
    fn with_defaults(self) -> FileElection {
        let default = FileElection::default();
        let or = |given: String, default| if given.is_empty() { default } else { given };
        let time_or = |given: String, default| match apimachinery::duration::parse(&given) {
            Some(Duration::ZERO) => default,
            _ => or(given, default),
        };
        FileElection {
            leader_elect: self.leader_elect,
            lease_duration: time_or(self.lease_duration, default.lease_duration),
            renew_deadline: time_or(self.renew_deadline, default.renew_deadline),
            retry_period: time_or(self.retry_period, default.retry_period),
            resource_lock: or(self.resource_lock, default.resource_lock),
            resource_name: or(self.resource_name, default.resource_name),
            resource_namespace: or(self.resource_namespace, default.resource_namespace),
        }
    }

    fn build(self, identity: &str) -> Result<Option<LeaderElection>> {
        let time = |name: &str, text: &str| {
            let parsed = apimachinery::duration::parse(text).filter(|d| !d.is_zero());
            parsed.ok_or_else(|| {
                anyhow!("leaderElection.{name}: Invalid value: {text:?}: must be greater than zero")
            })
        };
        if !self.leader_elect {
            return Ok(None);
        }
        let lock = &self.resource_lock;
        ensure!(
            lock == "leases",
            "leaderElection.resourceLock: Invalid value: {lock:?}: resourceLock value must be \"leases\""
        );
        let election = LeaderElection {
            lease_duration: time("leaseDuration", &self.lease_duration)?,
            renew_deadline: time("renewDeadline", &self.renew_deadline)?,
            retry_period: time("retryPeriod", &self.retry_period)?,
            ..LeaderElection::new(self.resource_namespace, self.resource_name, identity)
        };
        ensure!(
            election.lease_duration > election.renew_deadline,
            "leaderElection.leaseDuration: Invalid value: {:?}: LeaseDuration must be greater than RenewDeadline",
            self.lease_duration
        );
        Ok(Some(election))
    }
}

impl FileProfile {
    fn build(self, single: bool) -> Result<Profile> {
        let mut profile = Profile::default();
        match self.scheduler_name.filter(|n| !n.is_empty()) {
            Some(name) => profile.name = name,
            None if single => {}
            None => bail!("schedulerName: Required value"),
        }
        percentage("percentageOfNodesToScore", self.percentage_of_nodes_to_score)?;
        if let Some(unknown) = self.plugins.keys().find(|point| !POINTS.contains(&point.as_str())) {
            bail!("plugins: strict decoding error: unknown field {unknown:?}");
        }
        choose_plugins(&self.plugins, &mut profile)?;
        let mut seen = Vec::new();
        for (i, config) in self.plugin_config.into_iter().enumerate() {
            let name = config.name.clone();
            ensure!(!seen.contains(&name), "pluginConfig[{i}]: Duplicate value: {name:?}");
            configure(config, &mut profile)
                .map_err(|e| anyhow!("pluginConfig[{i}]: decoding args for plugin {name}: {e}"))?;
            seen.push(name);
        }
        Ok(profile)
    }
}

/// The plugins that filter even where `preFilter` is disabled. Upstream's others cannot.
const FILTERS_WITHOUT_PRE_FILTER: [Plugin; 6] = [
    Plugin::NodeUnschedulable,
    Plugin::NodeName,
    Plugin::TaintToleration,
    Plugin::NodeAffinity,
    Plugin::NodeVolumeLimits,
    Plugin::VolumeZone,
];

/// The plugins that upstream cannot score with where `preScore` is disabled.
const SCORES_NEEDING_PRE_SCORE: [Plugin; 3] =
    [Plugin::TaintToleration, Plugin::PodTopologySpread, Plugin::InterPodAffinity];

/// Which plugins filter, score and preempt, from the sets for all extension points and for single ones.
fn choose_plugins(sets: &BTreeMap<String, FilePlugins>, profile: &mut Profile) -> Result<()> {
    let empty = FilePlugins::default();
    let set = |point: &str| sets.get(point).unwrap_or(&empty);
    for (point, set) in sets {
        for plugin in &set.enabled {
            let name = plugin.name.as_str();
            if Plugin::find(name).is_none() {
                bail!("plugins.{point}: plugin {name:?} does not exist");
            }
        }
    }
    let names = |plugins: &[FilePlugin], plugin: Plugin| plugins.iter().any(|p| p.name == plugin.name());
    let off = |set: &FilePlugins, plugin| {
        names(&set.disabled, plugin) || set.disabled.iter().any(|p| p.name == "*")
    };
    let everywhere = set("multiPoint");
    let on = |point: &str, plugin: Plugin| {
        let here = set(point);
        if names(&here.enabled, plugin) {
            return true;
        }
        let general = names(&everywhere.enabled, plugin) || !off(everywhere, plugin);
        general && !off(here, plugin)
    };
    let weight = |here: &FilePlugins, plugin: Plugin| {
        let enabled = here.enabled.iter().chain(&everywhere.enabled);
        enabled.filter(|p| p.name == plugin.name()).map(|p| if p.weight == 0 { 1 } else { p.weight }).next()
    };
    profile.filters = PluginSet::default();
    profile.weights.clear();
    for plugin in Plugin::ALL.iter().copied() {
        let can_filter = on("preFilter", plugin) || FILTERS_WITHOUT_PRE_FILTER.contains(&plugin);
        if plugin.filters() && on("filter", plugin) && can_filter {
            profile.filters.insert(plugin);
        }

        let can_score = on("preScore", plugin) || !SCORES_NEEDING_PRE_SCORE.contains(&plugin);
        let Some(default) = plugin.default_weight().filter(|_| on("score", plugin) && can_score) else {
            continue;
        };
        profile.weights.push((plugin, weight(set("score"), plugin).unwrap_or(default)));
    }
    let scores = DOMAIN_SCORES.into_iter().filter(|plugin| on("placementScore", *plugin));
    profile.domain_weights =
        scores.map(|plugin| (plugin, weight(set("placementScore"), plugin).unwrap_or(1))).collect();
    profile.topology = on("placementGenerate", Plugin::TopologyPlacementGenerator);
    profile.preempts = on("postFilter", Plugin::DefaultPreemption);
    profile.gates = on("preEnqueue", Plugin::SchedulingGates);
    profile.gangs = on("preEnqueue", Plugin::GangScheduling) && on("permit", Plugin::GangScheduling);
    for (point, plugin) in [("queueSort", Plugin::PrioritySort), ("bind", Plugin::DefaultBinder)] {
        ensure!(
            on(point, plugin),
            "plugins.{point}: {} is the only plugin for this and must be enabled",
            plugin.name()
        );
    }
    Ok(())
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct Args {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    kind: String,
    // DefaultPreemption
    min_candidate_nodes_percentage: Option<usize>,
    min_candidate_nodes_absolute: Option<usize>,
    // InterPodAffinity
    hard_pod_affinity_weight: Option<i64>,
    ignore_preferred_terms_of_existing_pods: bool,
    // NodeResourcesFit
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    scoring_strategy: Option<FileStrategy>,
    // NodeResourcesBalancedAllocation
    resources: Vec<ResourceSpec>,
    // PodTopologySpread
    default_constraints: Vec<RawSpread>,
    defaulting_type: String,
    // VolumeBinding
    bind_timeout_seconds: Option<i64>,
    shape: Option<Vec<Point>>,
    // DynamicResources
    filter_timeout: Option<String>,
    binding_timeout: Option<String>,
    // NodeAffinity
    added_affinity: Option<NodeAffinity>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct FileStrategy {
    #[serde(rename = "type")]
    type_: String,
    resources: Vec<ResourceSpec>,
    requested_to_capacity_ratio: Option<Ratio>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Ratio {
    shape: Vec<Point>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Point {
    utilization: i64,
    score: i64,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ResourceSpec {
    name: String,
    weight: i64,
}

/// Which members of [`Args`] belong to which plugin.
const MEMBERS: [(&str, &[&str]); 8] = [
    ("DefaultPreemption", &["minCandidateNodesPercentage", "minCandidateNodesAbsolute"]),
    ("InterPodAffinity", &["hardPodAffinityWeight", "ignorePreferredTermsOfExistingPods"]),
    ("NodeResourcesFit", &["ignoredResources", "ignoredResourceGroups", "scoringStrategy"]),
    ("NodeResourcesBalancedAllocation", &["resources"]),
    ("PodTopologySpread", &["defaultConstraints", "defaultingType"]),
    ("VolumeBinding", &["bindTimeoutSeconds", "shape"]),
    ("NodeAffinity", &["addedAffinity"]),
    ("DynamicResources", &["filterTimeout", "bindingTimeout"]),
];

fn configure(config: PluginConfig, profile: &mut Profile) -> Result<()> {
    let known = MEMBERS.iter().find(|(name, _)| *name == config.name);
    let Some((name, members)) = known else {
        ensure!(Plugin::find(&config.name).is_some(), "there is no such plugin");
        return Ok(());
    };
    for member in config.args.as_object().into_iter().flat_map(|args| args.keys()) {
        let known = members.contains(&member.as_str()) || member == "apiVersion" || member == "kind";
        ensure!(known, "strict decoding error: unknown field {member:?}");
    }
    if config.args.is_null() {
        return Ok(());
    }
    let args: Args = read(config.args)?;
    let kind = format!("{name}Args");
    ensure!(args.kind.is_empty() || args.kind == kind, "args were not of type {kind}, got {}", args.kind);
    match *name {
        "DefaultPreemption" => {
            let (percent, least) = (
                args.min_candidate_nodes_percentage.unwrap_or(10),
                args.min_candidate_nodes_absolute.unwrap_or(100),
            );
            ensure!(
                percent <= 100,
                "minCandidateNodesPercentage: Invalid value: {percent}: not in valid range [0, 100]"
            );
            ensure!(
                percent + least > 0,
                "minCandidateNodesPercentage and minCandidateNodesAbsolute cannot both be zero"
            );
            (profile.candidates_percent, profile.candidates_least) = (percent, least);
        }
        "InterPodAffinity" => {
            let weight = args.hard_pod_affinity_weight.unwrap_or(1);
            ensure!(
                (0..=100).contains(&weight),
                "hardPodAffinityWeight: Invalid value: {weight}: not in valid range [0-100]"
            );
            profile.hard_pod_affinity_weight = weight;
            profile.ignore_preferred_terms_of_existing_pods = args.ignore_preferred_terms_of_existing_pods;
        }
        "NodeResourcesFit" => {
            profile.ignored_resources = args.ignored_resources;
            profile.ignored_resource_groups = args.ignored_resource_groups;
            if let Some(strategy) = args.scoring_strategy {
                (profile.strategy, profile.fit) = strategy.build()?;
            }
        }
        "NodeResourcesBalancedAllocation" => profile.balance = weights(args.resources)?,
        "PodTopologySpread" => {
            let kind = args.defaulting_type.as_str();
            ensure!(
                matches!(kind, "" | "System" | "List"),
                "defaultingType: Unsupported value: {kind:?}: supported values: \"System\", \"List\""
            );
            let list = kind == "List";
            ensure!(
                list || args.default_constraints.is_empty(),
                "defaultingType: Invalid value: \"System\": when .defaultConstraints are specified"
            );
            let empty = BTreeMap::new();
            let constraints = args.default_constraints.iter().map(|c| c.parse(&empty)).collect();
            profile.spread_defaults =
                if list { SpreadDefaults::List(constraints) } else { SpreadDefaults::System };
        }
        "VolumeBinding" => {
            let seconds = args.bind_timeout_seconds.unwrap_or(600);
            ensure!(
                seconds >= 0,
                "bindTimeoutSeconds: Invalid value: {seconds}: invalid BindTimeoutSeconds, should not be a negative value"
            );
            profile.volume_binding_timeout = Duration::from_secs(seconds.unsigned_abs());
            if let Some(points) = args.shape.filter(|points| !points.is_empty()) {
                profile.storage_shape = shape("shape", &points)?;
            }
        }
        "DynamicResources" => {
            if let Some(text) = &args.filter_timeout {
                profile.device_search_timeout = apimachinery::duration::parse(text).ok_or_else(|| {
                    anyhow!("filterTimeout: Invalid value: {text:?}: must be zero or positive")
                })?;
            }
            if let Some(text) = &args.binding_timeout {
                let wait_limit = apimachinery::duration::parse(text).filter(|t| t.as_secs() >= 1);
                profile.device_binding_timeout = wait_limit.ok_or_else(|| {
                    anyhow!("bindingTimeout: Invalid value: {text:?}: must be at least 1 second")
                })?;
            }
        }
        _ => profile.added_affinity = args.added_affinity,
    }
    Ok(())
}

fn weights(specs: Vec<ResourceSpec>) -> Result<Weights> {
    if specs.is_empty() {
        return Ok(Profile::default().fit);
    }
    let weight = |spec: ResourceSpec| {
        let weight = if spec.weight == 0 { 1 } else { spec.weight };
        ensure!(
            (1..=100).contains(&weight),
            "resources: Invalid value: {weight}: resource weight of {} not in valid range [1, 100]",
            spec.name
        );
        Ok((spec.name, weight))
    };
    specs.into_iter().map(weight).collect()
}

/// Checks the points of a scoring function, and scales their scores to 100.
fn shape(field: &str, points: &[Point]) -> Result<Vec<(i64, i64)>> {
    let rising = points.windows(2).all(|p| p[0].utilization < p[1].utilization);
    ensure!(rising, "{field}: utilization values must be sorted in increasing order");

    let valid = |p: &Point| (0..=100).contains(&p.utilization) && (0..=10).contains(&p.score);
    ensure!(
        points.iter().all(valid),
        "{field}: utilization must be within 0 and 100, scores within 0 and 10"
    );
    Ok(points.iter().map(|p| (p.utilization, p.score * 10)).collect())
}

impl FileStrategy {
    fn build(self) -> Result<(Strategy, Weights)> {
        let strategy = match self.type_.as_str() {
            "LeastAllocated" => Strategy::LeastAllocated,
            "MostAllocated" => Strategy::MostAllocated,
            "RequestedToCapacityRatio" => {
                let points = self.requested_to_capacity_ratio.unwrap_or_default().shape;
                ensure!(
                    !points.is_empty(),
                    "scoringStrategy.requestedToCapacityRatio.shape: Required value: at least one point must be specified"
                );
                Strategy::RequestedToCapacityRatio(shape(
                    "scoringStrategy.requestedToCapacityRatio.shape",
                    &points,
                )?)
            }
            other => bail!(
                "scoringStrategy.type: Unsupported value: {other:?}: supported values: \"LeastAllocated\", \"MostAllocated\", \"RequestedToCapacityRatio\""
            ),
        };
        Ok((strategy, weights(self.resources)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";

    fn parse(text: &str) -> Result<Configuration, String> {
        Configuration::parse(format!("{HEAD}{text}").as_bytes(), "me").map_err(|e| e.to_string())
    }

    #[test]
    fn an_empty_configuration_gives_the_default_profile() {
        let configuration = parse("").unwrap();
        let (profile, default) = (&configuration.profiles[0], Profile::default());
        assert_eq!((&profile.name, profile.filters), (&default.name, default.filters));
        assert_eq!(profile.weights, default.weights);
        assert!(profile.preempts && configuration.leader_election.is_some());
    }

    #[test]
    fn disabling_pre_filter_and_pre_score_keeps_the_plugins_that_need_neither() {
        let text = "profiles: [{plugins: {preFilter: {disabled: [{name: '*'}]}, preScore: {disabled: [{name: '*'}]}}}]";
        let configuration = parse(text).unwrap();
        let profile = &configuration.profiles[0];

        assert!(profile.filters(Plugin::TaintToleration));
        assert!(!profile.filters(Plugin::InterPodAffinity));
        assert_eq!(profile.weight(Plugin::ImageLocality), 1);
        assert_eq!(profile.weight(Plugin::InterPodAffinity), 0);
    }

    #[test]
    fn profiles_plugins_and_arguments() {
        let configuration = parse(
            "leaderElection: {leaderElect: false}
podMaxBackoffSeconds: 30
profiles:
- schedulerName: packing
  plugins:
    score:
      disabled: [{name: ImageLocality}]
      enabled: [{name: NodeResourcesFit, weight: 7}]
    postFilter: {disabled: [{name: '*'}]}
  pluginConfig:
  - name: NodeResourcesFit
    args:
      scoringStrategy: {type: MostAllocated, resources: [{name: cpu, weight: 3}]}
  - name: PodTopologySpread
    args: {defaultingType: List}
- schedulerName: plain
  plugins:
    multiPoint:
      disabled: [{name: '*'}]
      enabled: [{name: PrioritySort}, {name: DefaultBinder}, {name: NodeResourcesFit}]
",
        )
        .unwrap();
        let [packing, plain] = &configuration.profiles[..] else { panic!("two profiles") };
        assert_eq!((packing.weight(Plugin::NodeResourcesFit), packing.weight(Plugin::ImageLocality)), (7, 0));
        assert_eq!(
            (&packing.strategy, &packing.fit),
            (&Strategy::MostAllocated, &vec![("cpu".to_owned(), 3)])
        );
        assert_eq!(packing.spread_defaults, SpreadDefaults::List(Vec::new()));
        assert!(!packing.preempts && packing.filters(Plugin::TaintToleration));
        assert!(packing.gangs && !plain.gangs);
        assert!(plain.filters(Plugin::NodeResourcesFit) && !plain.filters(Plugin::TaintToleration));
        assert_eq!(plain.weights, [(Plugin::NodeResourcesFit, 1)]);
        assert_eq!(configuration.backoff.max, Duration::from_secs(30));
        assert!(configuration.leader_election.is_none());
    }

    #[test]
    fn the_completed_file_means_the_same_as_the_given_one() {
        for text in [
            "",
            "leaderElection:\nextenders:\nprofiles:\n- plugins:\n    score:",
            "podMaxBackoffSeconds: 30\nleaderElection: {leaderElect: false, resourceName: second}",
            "profiles: [{plugins: {score: {disabled: [{name: ImageLocality}]}, multiPoint: {enabled: [{name: NodeAffinity}]}}}]",
            "profiles: [{plugins: {multiPoint: {disabled: [{name: TaintToleration}]}}}]",
            "profiles: [{plugins: {multiPoint: {disabled: [{name: '*'}], enabled: [{name: PrioritySort}, {name: DefaultBinder}]}}}]",
            "profiles: [{schedulerName: a}, {schedulerName: b, pluginConfig: [{name: VolumeBinding},
                {name: NodeResourcesFit, args: {scoringStrategy: {type: MostAllocated}}},
                {name: DefaultPreemption, args: {minCandidateNodesAbsolute: 3}}]}]",
        ] {
            let given = parse(text).unwrap();
            let written = apimachinery::codec::yaml::write(&given.file);
            let again = Configuration::parse(written.as_bytes(), "me").unwrap();
            assert_eq!(format!("{again:?}"), format!("{given:?}"), "{written}");
        }
        let profile = &parse("").unwrap().file["profiles"][0];
        let enabled = profile["plugins"]["multiPoint"]["enabled"].as_array().unwrap();
        assert!(enabled.contains(&json!({"name": "TaintToleration", "weight": 3})), "{enabled:?}");
        assert_eq!(profile["pluginConfig"][0]["args"]["minCandidateNodesAbsolute"], 100);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (text, why) in [
            ("profiles: [[a]]", "a list stands where an object is expected"),
            ("profiles: [{plugins: {multiPoint: []}}]", "a list stands where an object is expected"),
            ("clientConnection: {kubeconfig: 1}", "clientConnection.kubeconfig: invalid type"),
            (
                "profiles: [{pluginConfig: [{name: PodTopologySpread, args: {defaultingType: list}}]}]",
                "defaultingType: Unsupported value: \"list\"",
            ),
            ("profile: []", "unknown field \"profile\""),
            ("percentageOfNodesToScore: 101", "not in valid range [0-100]"),
            ("podInitialBackoffSeconds: 20", "podMaxBackoffSeconds: Invalid value: 10"),
            (
                "profiles: [{schedulerName: a}, {schedulerName: a}]",
                "profiles[1].schedulerName: Duplicate value",
            ),
            ("profiles: [{schedulerName: a}, {}]", "profiles[1].schedulerName: Required value"),
            ("profiles: [{plugins: {filter: {enabled: [{name: Mine}]}}}]", "plugin \"Mine\" does not exist"),
            ("profiles: [{plugins: {filters: {}}}]", "unknown field \"filters\""),
            (
                "profiles: [{pluginConfig: [{name: NodeAffinity, args: {resources: []}}]}]",
                "unknown field \"resources\"",
            ),
            (
                "profiles: [{pluginConfig: [{name: NodeResourcesFit, args: {scoringStrategy: {type: Best}}}]}]",
                "Unsupported value: \"Best\"",
            ),
            (
                "extenders: [{urlPrefix: 'http://127.0.0.1:1', prioritizeVerb: p}]",
                "must have a positive weight",
            ),
        ] {
            let error = parse(text).err().unwrap_or_default();
            assert!(error.contains(why), "{text}: {error}");
        }
        let other = b"apiVersion: v1\nkind: Pod\n";
        let error = Configuration::parse(other, "me").unwrap_err().to_string();
        assert_eq!(error, "no kind \"Pod\" is registered for version \"v1\"");
    }

    #[test]
    fn an_invalid_storage_shape_is_refused() {
        for (score, want) in [(10, Some(vec![(0, 100)])), (100, None)] {
            let plugin = json!({"name": "VolumeBinding", "args": {"shape": [{"score": score}]}});
            let configuration = parse(&format!("profiles: [{{pluginConfig: [{plugin}]}}]")).ok();
            assert_eq!(configuration.map(|parsed| parsed.profiles[0].storage_shape.clone()), want);
        }
    }
}
