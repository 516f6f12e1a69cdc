//! Writes statuses, and the class that Isopod serves.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use client::{Client, Informer, Resource, Selection};
use http::{Method, Request};
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::config::budget::Budget;
use crate::config::claims::Claims;
use crate::config::gateway::api::GROUP;
use crate::config::gateway::attach::{Input, Status, attach};
use crate::config::gateway::balancers::GATEWAY_LABEL;
use crate::config::objects::Objects;
use crate::config::settings::Settings;
use crate::privileged::balancers;
use crate::watch::cluster_certificates;
use crate::watch::gateways::Watched;
use crate::watch::record::WatchedRecord;
use crate::watch::referenced::Referenced;
use crate::watch::server_names::WatchedServerNames;
use crate::{CLASS, CONTROLLER, HTTP_PORT, HTTPS_PORT};

/// The inputs for computing statuses.
pub struct Gateways {
    pub watched: Watched,
    record: WatchedRecord,
    server_names: WatchedServerNames,
    services: Informer<Service>,
    secrets: Informer<Secret>,
    config_maps: Referenced,
    /// The EndpointSlices created for Gateways.
    endpoints: Informer<EndpointSlice>,
    /// Whether each gateway gets addresses of its own.
    own_addresses: bool,
    /// Keeps the expressions of the last pass compiled for the next.
    last_budget: Mutex<Budget>,
}

impl Objects for Gateways {
    fn service(&self, key: &str) -> Option<Service> {
        self.services.get_key_typed(key)
    }
    /// No status depends on endpoints.
    fn slices(&self, _: &str) -> Vec<EndpointSlice> {
        vec![]
    }
    fn secret(&self, key: &str) -> Option<Secret> {
        self.secrets.get_key_typed(key)
    }
    fn config_map(&self, key: &str) -> Option<ConfigMap> {
        self.config_maps.get(key)
    }
}

impl Gateways {
    pub fn new(client: &Client, own_addresses: bool, changed: &Arc<Notify>) -> Gateways {
        let watched = Watched::new(client, changed);
        let services: Informer<Service> = client.informer();
        let secrets: Informer<Secret> =
            client.informer_selected(Selection::all().with_fields("type=kubernetes.io/tls"));
        let endpoints: Informer<EndpointSlice> =
            client.informer_selected(Selection::all().with_labels(GATEWAY_LABEL));
        for informer in [services.raw(), secrets.raw(), endpoints.raw()] {
            let (wake, definition) = (changed.clone(), watched.definition.clone());
            informer.subscribe(move |_| {
                if !definition.is_empty() {
                    wake.notify_one();
                }
            });
        }
        let config_maps = Referenced::new(client, changed, "configmaps", "status");
        let record = WatchedRecord::new(client, changed);
        Gateways {
            watched,
            record,
            server_names: WatchedServerNames::new(client, changed),
            services,
            secrets,
            config_maps,
            endpoints,
            own_addresses,
            last_budget: Mutex::default(),
        }
    }

    /// Writes the changes; `proxies` maps the proxies' addresses to their nodes. Returns `false` if a retry
    /// is needed.
    pub async fn write(
        &self,
        client: &Client,
        proxies: &BTreeMap<IpAddr, String>,
        ingress_claims: Claims,
        mut settings: Settings,
    ) -> bool {
        self.watched.synced().await;
        let Some(input) = self.watched.read() else { return true };
        // With unsynced caches, objects would be created again or be missing from statuses.
        tokio::join!(
            self.services.synced(),
            self.secrets.synced(),
            self.endpoints.synced(),
            self.record.synced(),
            self.server_names.synced()
        );
        self.config_maps.follow(input.config_maps().collect()).await;
        settings.cluster_certificates =
            cluster_certificates::read(&self.secrets, &self.server_names, &settings);
        let addresses = proxies.keys().map(ToString::to_string).collect();
        let own_addresses = self.own_addresses;
        let input = Input {
            addresses,
            own_addresses,
            ingress_claims,
            record: self.record.for_routing(),
            settings,
            http_port: HTTP_PORT,
            https_port: HTTPS_PORT,
            ..input
        };
        let mut outcomes = balancers::sync(client, &input, &self.services, &self.endpoints, proxies).await;
        outcomes.push(ensure_class(client, &input).await);
        let attached = attach(&input, self);
        *self.last_budget.lock() = attached.rules.budget;
        for status in attached.statuses {
            let current = input.status(status.resource, &status.namespace, &status.name);
            let (current, version) = current.unwrap_or((&Value::Null, ""));
            outcomes.push(write(client, &status, current, version).await);
        }
        let failed = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
        failed
            .inspect(
                |error| tracing::debug!(%error, "a gateway's status could not be written; will be retried"),
            )
            .count()
            == 0
    }
}

/// Creates Isopod's GatewayClass unless one exists.
async fn ensure_class(client: &Client, input: &Input) -> kube::Result<()> {
    if input.classes.iter().any(|class| class.spec.controller_name == CONTROLLER) {
        return Ok(());
    }
    let class = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "GatewayClass",
        "metadata": {"name": CLASS, "labels": {"app.kubernetes.io/managed-by": "isopod"}},
        "spec": {"controllerName": CONTROLLER}});
    let path = Resource::new(GROUP, "v1", "gatewayclasses").path(None);
    match send(client, Method::POST, &path, "application/json", &class).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        outcome => outcome,
    }
}

/// Writes a status if it changed. `current` is the object's status at resource version `version`.
async fn write(client: &Client, wanted: &Status, current: &Value, version: &str) -> kube::Result<()> {
    let status = with_times(&wanted.status, current, &now());
    let differs = |(member, value): (&String, &Value)| current.get(member) != Some(value);
    if !status.as_object().is_some_and(|members| members.iter().any(differs)) {
        return Ok(());
    }
    let namespace = Some(wanted.namespace.as_str()).filter(|namespace| !namespace.is_empty());
    let collection = Resource::new(GROUP, "v1", wanted.resource).path(namespace);
    let path = format!("{collection}/{}/status", wanted.name);
    // Other controllers also write a route's parent statuses, so the patch is conditional.
    let mut patch = json!({"metadata": {"resourceVersion": version}, "status": status});
    let mut outcome = send(client, Method::PATCH, &path, "application/merge-patch+json", &patch).await;
    // Early releases of the Gateway API had another list of features.
    if matches!(&outcome, Err(kube::Error::Api(status)) if status.code == 422)
        && patch["status"].as_object_mut().is_some_and(|status| status.remove("supportedFeatures").is_some())
    {
        outcome = send(client, Method::PATCH, &path, "application/merge-patch+json", &patch).await;
    }
    match outcome {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        outcome => outcome,
    }
}

async fn send(client: &Client, method: Method, path: &str, kind: &str, body: &Value) -> kube::Result<()> {
    let request = Request::builder().method(method).uri(path).header(http::header::CONTENT_TYPE, kind);
    let request = request.body(body.to_string().into_bytes()).map_err(kube::Error::HttpError)?;
    client.kube().request::<Value>(request).await.map(drop)
}

fn now() -> String {
    let now = k8s_openapi::jiff::Timestamp::now();
    k8s_openapi::jiff::Timestamp::from_second(now.as_second()).unwrap_or(now).to_string()
}

/// `new` with the `lastTransitionTime` of its conditions filled in.
fn with_times(new: &Value, old: &Value, now: &str) -> Value {
    match new {
        Value::Array(items) => {
            let same = |a: &Value, b: &Value| {
                ["type", "name", "parentRef", "ancestorRef", "controllerName"]
                    .iter()
                    .all(|key| a.get(*key) == b.get(*key))
            };
            let known = |item: &Value| old.as_array().into_iter().flatten().find(|o| same(o, item));
            items.iter().map(|item| with_times(item, known(item).unwrap_or(&Value::Null), now)).collect()
        }
        Value::Object(members) => {
            let mut out: Value = members
                .iter()
                .map(|(name, value)| (name.clone(), with_times(value, &old[name], now)))
                .collect();
            if members.contains_key("reason") && members.get("lastTransitionTime").is_none() {
                let since = old["lastTransitionTime"].as_str().filter(|_| old["status"] == out["status"]);
                out["lastTransitionTime"] = json!(since.unwrap_or(now));
            }
            out
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_keep_the_time_of_their_last_change() {
        let condition = |kind: &str, status: &str| json!({"type": kind, "status": status, "reason": "R"});
        let old = json!({"listeners": [{"name": "a", "conditions": [
            {"type": "Accepted", "status": "True", "reason": "Old", "lastTransitionTime": "then"},
            {"type": "Programmed", "status": "False", "reason": "R", "lastTransitionTime": "then"}]}]});
        let new = json!({"listeners": [
            {"name": "b", "conditions": [condition("Accepted", "True")]},
            {"name": "a", "conditions": [condition("Accepted", "True"), condition("Programmed", "True")]}]});
        let timed = with_times(&new, &old, "now");
        let time = |listener: usize, at: usize| &timed["listeners"][listener]["conditions"][at]["lastTransitionTime"];
        assert_eq!([time(0, 0), time(1, 0), time(1, 1)], ["now", "then", "now"]);
        assert_eq!(with_times(&new, &timed, "later"), timed);
    }
}
