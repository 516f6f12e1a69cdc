//! Extenders: external HTTP servers that filter, score and bind for the scheduler, using upstream's protocol.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use apimachinery::object::Encoded;
use client::RawInformer;
use kube::config::{AuthInfo, Cluster, Kubeconfig, NamedAuthInfo, NamedCluster, NamedContext};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::plugins::Rejection;
use crate::pod::Pod;
use crate::preemption::{Candidate, importance};

/// The name under which extenders reject nodes.
const PLUGIN: &str = "Extender";
const TIMEOUT: Duration = Duration::from_secs(5);
/// Extenders score 0 to 10, plugins 0 to 100.
const SCALE: i64 = 10;

/// An entry of `extenders` in a KubeSchedulerConfiguration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ExtenderConfig {
    pub url_prefix: String,
    pub filter_verb: String,
    pub preempt_verb: String,
    pub prioritize_verb: String,
    pub weight: i64,
    pub bind_verb: String,
    #[serde(rename = "enableHTTPS")]
    pub enable_https: bool,
    pub tls_config: Option<TlsConfig>,
    pub http_timeout: Option<String>,
    pub node_cache_capable: bool,
    pub managed_resources: Vec<ManagedResource>,
    pub ignorable: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct TlsConfig {
    pub insecure: bool,
    pub server_name: String,
    pub cert_file: String,
    pub key_file: String,
    pub ca_file: String,
    pub cert_data: String,
    pub key_data: String,
    pub ca_data: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ManagedResource {
    pub name: String,
    pub ignored_by_scheduler: bool,
}

pub struct Extender {
    config: ExtenderConfig,
    client: kube::Client,
    timeout: Duration,
}

/// Why extenders gave no usable answer.
#[derive(Debug, thiserror::Error)]
pub enum ExtenderError {
    #[error("the pod is gone")]
    PodGone,
    #[error(transparent)]
    Request(#[from] kube::Error),
    /// The extender answered with this error.
    #[error("{0}")]
    Reported(String),
    #[error("the response is not a list of scores")]
    NotScores,
    #[error("node {0:?} is not a candidate")]
    NotACandidate(String),
    #[error("expected at least one victim pod on node {0:?}")]
    NoVictims(String),
}

/// The extenders' filter results and scores for the feasible nodes.
pub struct Filtered {
    pub scores: Vec<(String, i64)>,
    pub refused: Vec<(String, Rejection)>,
}

#[derive(Default)]
pub struct Extenders(Vec<Arc<Extender>>);

impl Extenders {
    pub async fn connect(mut configs: Vec<ExtenderConfig>) -> Result<Extenders> {
        // Ignorable extenders are called last.
        configs.sort_by_key(|config| config.ignorable);
        let mut all = Vec::new();
        for config in configs {
            all.push(Arc::new(Extender::connect(config).await?));
        }
        Ok(Extenders(all))
    }

    pub fn interested(&self, pod: &Pod) -> bool {
        self.0.iter().any(|e| e.interested(pod))
    }

    pub fn binder(&self, pod: &Pod) -> Option<Arc<Extender>> {
        self.0.iter().find(|e| !e.config.bind_verb.is_empty() && e.interested(pod)).cloned()
    }

    /// Filters the nodes through each extender in turn, then collects scores from all of them.
    pub async fn filter_and_score(
        &self,
        pod: &Pod,
        object: Option<&Encoded>,
        nodes: Vec<(String, i64)>,
        informer: &RawInformer,
    ) -> Result<Filtered, ExtenderError> {
        let mut filtered = Filtered { scores: nodes, refused: Vec::new() };
        let object = object.and_then(|o| o.to_value().ok()).ok_or(ExtenderError::PodGone)?;
        let interested = || self.0.iter().filter(|e| e.interested(pod));
        for extender in interested().filter(|e| !e.config.filter_verb.is_empty()) {
            if filtered.scores.is_empty() {
                break;
            }
            let outcome = extender.filter(&object, &mut filtered, informer).await;
            extender.forgive(outcome)?;
        }
        for extender in interested().filter(|e| !e.config.prioritize_verb.is_empty()) {
            if filtered.scores.len() < 2 {
                break;
            }
            match extender.prioritize(&object, &filtered.scores, informer).await {
                Ok(scores) => {
                    for (name, total) in &mut filtered.scores {
                        *total += scores.get(name).copied().unwrap_or(0) * extender.config.weight * SCALE;
                    }
                }
                // The plugins' scores are good enough.
                Err(error) => tracing::warn!(
                    extender = extender.config.url_prefix,
                    %error,
                    "the scheduler extender failed to score nodes; continuing without its scores"
                ),
            }
        }
        Ok(filtered)
    }
}

type Victims = BTreeMap<String, Candidate>;

impl Extenders {
    /// Whether any extender takes part in preemption for the pod.
    pub fn preempt(&self, pod: &Pod) -> bool {
        self.0.iter().any(|e| !e.config.preempt_verb.is_empty() && e.interested(pod))
    }

    /// Filters a pod's preemption candidates through each extender in turn.
    pub async fn process_preemption(
        &self,
        pod: &Pod,
        object: Option<&Encoded>,
        candidates: Vec<Candidate>,
        pods: &RawInformer,
    ) -> Result<Vec<Candidate>, ExtenderError> {
        let object = object.and_then(|o| o.to_value().ok()).ok_or(ExtenderError::PodGone)?;
        let mut all: Victims = candidates.into_iter().map(|c| (c.node.clone(), c)).collect();
        let requested = self.0.iter().filter(|e| !e.config.preempt_verb.is_empty() && e.interested(pod));
        for extender in requested {
            if all.is_empty() {
                break;
            }
            match extender.victims(&object, &all, pods).await {
                Ok(left) => all = left,
                Err(error) => extender.forgive(Err(error))?,
            }
        }
        Ok(all.into_values().collect())
    }
}

/// The victims that an extender's response names. It may add pods of the same node, which `find` looks up by UID.
fn chosen(
    answer: Value,
    all: &Victims,
    ignorable: bool,
    find: &dyn Fn(&str) -> Option<Pod>,
) -> Result<Victims, ExtenderError> {
    let nodes = lowered(answer).remove("nodenametometavictims").unwrap_or_default();
    let mut out = Victims::new();
    for (node, victims) in nodes.as_object().into_iter().flatten() {
        let candidate = all.get(node).ok_or_else(|| ExtenderError::NotACandidate(node.clone()))?;
        let victims = lowered(victims.clone());
        let mut uids: BTreeSet<&str> = victims
            .get("pods")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(|p| p["UID"].as_str().or(p["uid"].as_str()))
            .collect();
        let mut left = candidate.clone();
        left.victims.retain(|v| uids.remove(v.uid.as_str()));
        let added = uids.into_iter().filter_map(find).filter(|pod| pod.node_name == *node);
        left.victims.extend(added.map(Arc::new));
        left.victims.sort_by(|a, b| importance(a).cmp(&importance(b)));
        if left.victims.is_empty() {
            if ignorable {
                continue;
            }
            return Err(ExtenderError::NoVictims(node.clone()));
        }
        let violations = victims.get("numpdbviolations").and_then(Value::as_u64);
        left.violations = violations.map_or(left.violations, |n| n as usize);
        out.insert(node.clone(), left);
    }
    Ok(out)
}

/// Lowercases field names: extenders are written in many languages, and Go decodes them case-insensitively.
fn lowered(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(map) => map.into_iter().map(|(k, v)| (k.to_lowercase(), v)).collect(),
        _ => Map::new(),
    }
}

impl Extender {
    async fn connect(config: ExtenderConfig) -> Result<Extender> {
        let at = || format!("extender {}", config.url_prefix);
        let tls = config.tls_config.clone().unwrap_or_default();
        let text = |text: String| Some(text).filter(|t| !t.is_empty());
        let kubeconfig = Kubeconfig {
            clusters: vec![NamedCluster {
                name: "extender".into(),
                cluster: Some(Cluster {
                    server: Some(config.url_prefix.clone()),
                    insecure_skip_tls_verify: Some(tls.insecure),
                    certificate_authority: text(tls.ca_file),
                    certificate_authority_data: text(tls.ca_data),
                    tls_server_name: text(tls.server_name),
                    ..Cluster::default()
                }),
                ..NamedCluster::default()
            }],
            auth_infos: vec![NamedAuthInfo {
                name: "scheduler".into(),
                auth_info: Some(AuthInfo {
                    client_certificate: text(tls.cert_file),
                    client_certificate_data: text(tls.cert_data),
                    client_key: text(tls.key_file),
                    client_key_data: text(tls.key_data).map(Into::into),
                    ..AuthInfo::default()
                }),
                ..NamedAuthInfo::default()
            }],
            contexts: vec![NamedContext {
                name: "extender".into(),
                context: Some(kube::config::Context {
                    cluster: "extender".into(),
                    user: Some("scheduler".into()),
                    ..Default::default()
                }),
                ..NamedContext::default()
            }],
            current_context: Some("extender".into()),
            ..Kubeconfig::default()
        };
        let connection = client::kubeconfig::config(kubeconfig).await.with_context(at)?;
        let timeout = match &config.http_timeout {
            Some(text) => apimachinery::duration::parse(text)
                .with_context(|| format!("{}: httpTimeout {text:?}", at()))?,
            None => TIMEOUT,
        };
        let timeout = if timeout.is_zero() { TIMEOUT } else { timeout };
        let client = client::connect_to_webhook(connection).with_context(at)?;
        Ok(Extender { config, client, timeout })
    }

    /// An extender with managed resources is called only for pods that request one of them.
    fn interested(&self, pod: &Pod) -> bool {
        let managed = &self.config.managed_resources;
        managed.is_empty() || managed.iter().any(|r| pod.requests.get(&r.name) > 0)
    }

    fn forgive(&self, outcome: Result<(), ExtenderError>) -> Result<(), ExtenderError> {
        match outcome {
            Err(error) if self.config.ignorable => {
                tracing::warn!(
                    extender = self.config.url_prefix,
                    %error,
                    "failed to call the scheduler extender; skipping it because it is ignorable"
                );
                Ok(())
            }
            other => other,
        }
    }

    async fn ask(&self, verb: &str, body: &Value) -> kube::Result<Value> {
        let request = http::Request::post(format!("/{}", verb.trim_start_matches('/')))
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(body.to_string().into_bytes())
            .map_err(kube::Error::HttpError)?;
        match tokio::time::timeout(self.timeout, self.client.request(request)).await {
            Ok(answer) => answer,
            Err(_) => {
                let error =
                    std::io::Error::new(std::io::ErrorKind::TimedOut, "the extender did not answer in time");
                Err(kube::Error::Service(error.into()))
            }
        }
    }

    fn arguments(&self, pod: &Value, nodes: &[(String, i64)], informer: &RawInformer) -> Value {
        if self.config.node_cache_capable {
            let names: Vec<&String> = nodes.iter().map(|(name, _)| name).collect();
            return json!({"Pod": pod, "Nodes": null, "NodeNames": names});
        }
        let objects = nodes.iter().filter_map(|(name, _)| informer.get("", name)?.to_value().ok());
        let items: Vec<Value> = objects.collect();
        json!({"Pod": pod, "Nodes": {"metadata": {}, "items": items}, "NodeNames": null})
    }

    async fn filter(
        &self,
        pod: &Value,
        filtered: &mut Filtered,
        informer: &RawInformer,
    ) -> Result<(), ExtenderError> {
        let arguments = self.arguments(pod, &filtered.scores, informer);
        let answer = self.ask(&self.config.filter_verb, &arguments).await;
        let answer = lowered(answer?);
        if let Some(error) = answer.get("error").and_then(Value::as_str).filter(|e| !e.is_empty()) {
            return Err(ExtenderError::Reported(error.to_owned()));
        }
        let names = answer.get("nodenames").and_then(Value::as_array);
        let nodes = answer.get("nodes").and_then(|nodes| nodes["items"].as_array());
        let passed: HashSet<&str> = match names.filter(|_| self.config.node_cache_capable || nodes.is_none())
        {
            Some(names) => names.iter().filter_map(Value::as_str).collect(),
            None => nodes.into_iter().flatten().filter_map(|n| n["metadata"]["name"].as_str()).collect(),
        };
        for (name, _) in filtered.scores.extract_if(.., |(name, _)| !passed.contains(name.as_str())) {
            let listed = |member: &str, resolvable| {
                let why = answer.get(member)?.get(&name)?.as_str().unwrap_or_default();
                Some(Rejection::new(PLUGIN, why.to_owned(), resolvable))
            };
            let rejection =
                listed("failedandunresolvablenodes", false).or_else(|| listed("failednodes", true));
            // Even without a reason the queue must know of the extender, to retry the pod on any event.
            let unexplained = || Rejection { reasons: Vec::new(), ..Rejection::new(PLUGIN, "", false) };
            filtered.refused.push((name, rejection.unwrap_or_else(unexplained)));
        }
        Ok(())
    }

    /// The extender responds with the UIDs of pods from the request.
    async fn victims(
        &self,
        pod: &Value,
        all: &Victims,
        pods: &RawInformer,
    ) -> Result<Victims, ExtenderError> {
        let known = |victim: &Pod| pods.get(&victim.namespace, &victim.name)?.to_value().ok();
        let named = |whole: bool| -> Map<String, Value> {
            let one = |(node, candidate): (&String, &Candidate)| {
                let victims = candidate.victims.iter();
                let victims: Vec<Value> = match whole {
                    true => victims.filter_map(|v| known(v)).collect(),
                    false => victims.map(|v| json!({"UID": v.uid})).collect(),
                };
                (node.clone(), json!({"Pods": victims, "NumPDBViolations": candidate.violations}))
            };
            all.iter().map(one).collect()
        };
        let arguments = match self.config.node_cache_capable {
            true => json!({"Pod": pod, "NodeNameToVictims": null, "NodeNameToMetaVictims": named(false)}),
            false => json!({"Pod": pod, "NodeNameToVictims": named(true), "NodeNameToMetaVictims": null}),
        };
        let answer = self.ask(&self.config.preempt_verb, &arguments).await?;
        let by_uid = LazyCell::new(|| -> HashMap<String, _> {
            pods.list(None).into_iter().map(|pod| (pod.uid().to_owned(), pod)).collect()
        });
        chosen(answer, all, self.config.ignorable, &|uid| Pod::decode(by_uid.get(uid)?).ok())
    }

    async fn prioritize(
        &self,
        pod: &Value,
        nodes: &[(String, i64)],
        informer: &RawInformer,
    ) -> Result<BTreeMap<String, i64>, ExtenderError> {
        let arguments = self.arguments(pod, nodes, informer);
        let answer = self.ask(&self.config.prioritize_verb, &arguments).await?;
        let Value::Array(scores) = answer else { return Err(ExtenderError::NotScores) };
        let score = |score: Value| {
            let score = lowered(score);
            Some((score.get("host")?.as_str()?.to_owned(), score.get("score")?.as_i64()?))
        };
        Ok(scores.into_iter().filter_map(score).collect())
    }

    /// Returns `None` if the extender has failed and is ignorable, so that the scheduler binds the pod itself.
    pub async fn bind(&self, pod: &Pod, node: &str) -> Option<kube::Result<()>> {
        match self.ask_to_bind(pod, node).await {
            Err(error) if self.config.ignorable => {
                tracing::warn!(
                    extender = self.config.url_prefix,
                    %error,
                    "failed to bind a pod through the scheduler extender; skipping it because it is ignorable"
                );
                None
            }
            outcome => Some(outcome),
        }
    }

    async fn ask_to_bind(&self, pod: &Pod, node: &str) -> kube::Result<()> {
        let arguments =
            json!({"PodName": pod.name, "PodNamespace": pod.namespace, "PodUID": pod.uid, "Node": node});
        let answer = lowered(self.ask(&self.config.bind_verb, &arguments).await?);
        match answer.get("error").and_then(Value::as_str).filter(|e| !e.is_empty()) {
            Some(error) => Err(kube::Error::Service(error.to_owned().into())),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extenders_choose_among_victims() {
        let victim = |name: &str| Arc::new(Pod { uid: name.into(), ..Pod::default() });
        let candidate = |node: &str| Candidate {
            node: node.into(),
            victims: vec![victim("a"), victim("b")],
            violations: 1,
        };
        let all: Victims = ["x", "y"].map(|node| (node.to_owned(), candidate(node))).into();
        let answer = |node: &str, uids: &[&str]| {
            let pods: Vec<Value> = uids.iter().map(|uid| json!({"UID": uid})).collect();
            json!({"NodeNameToMetaVictims": {node: {"Pods": pods, "NumPDBViolations": 0}}})
        };
        let elsewhere = |uid: &str| Some(Pod { uid: uid.into(), node_name: "w".into(), ..Pod::default() });
        let chosen = |answer, all, ignorable| chosen(answer, all, ignorable, &elsewhere);
        let left = chosen(answer("y", &["b", "unknown"]), &all, false).unwrap();
        let names: Vec<&str> = left["y"].victims.iter().map(|v| v.uid.as_str()).collect();
        assert_eq!((left.len(), names, left["y"].violations), (1, vec!["b"], 0));
        assert!(chosen(answer("z", &["a"]), &all, false).is_err());
        assert!(
            chosen(answer("x", &[]), &all, false).unwrap_err().to_string().contains("at least one victim")
        );
        assert!(chosen(answer("x", &[]), &all, true).unwrap().is_empty());
        assert!(chosen(json!({"nodeNameToMetaVictims": null}), &all, false).unwrap().is_empty());
    }

    #[tokio::test]
    async fn only_trusted_server_certificates_are_accepted() {
        tls_cases::check(async |server| {
            let ca = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(ca.path(), &server.bundle).unwrap();
            let config = json!({"urlPrefix": server.url(), "tlsConfig": {"caFile": ca.path()}});
            let extender = Extender::connect(apimachinery::object::typed(&config).unwrap()).await.unwrap();
            let _ = extender.ask("filter", &Value::Null).await;
        })
        .await;
    }
}
