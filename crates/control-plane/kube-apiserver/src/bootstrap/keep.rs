//! Keeps the default objects in place while the server runs. Each pass returns whether it has left nothing undone.

use std::time::Duration;

use api::flowcontrol_v1::bootstrap::MANDATORY;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Bootstrap, FLOW_CONTROL, Item, NETWORKING, RBAC, flow_control, flow_control_items, rbac};
use crate::resource::meta;

/// The delay of passes over resources that change often.
const SHORT_DELAY: Duration = Duration::from_secs(1);
/// The delay of passes that visit many objects, or in which servers of different releases may disagree.
const LONG_DELAY: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Groups and names of resources.
type Resources = &'static [(&'static str, &'static str)];

const ADDRESSES: Resources = &[("", "services"), (NETWORKING, "ipaddresses")];
const FLOWS: Resources = &[(FLOW_CONTROL, "flowschemas"), (FLOW_CONTROL, "prioritylevelconfigurations")];
const SERVICES: Resources = &[("", "services"), ("", "endpoints"), ("discovery.k8s.io", "endpointslices")];

impl Bootstrap {
    /// Runs for ever. `is_complete` says whether the start has written all default objects.
    pub(super) async fn keep(&self, mut is_complete: bool) {
        let completing = async {
            while !is_complete {
                sleep(RETRY_DELAY).await;
                is_complete = self.ensure_defaults().await;
            }
        };
        tokio::join!(
            completing,
            self.follow_servers(),
            self.follow(SERVICES, SHORT_DELAY, || self.ensure_kubernetes_service()),
            self.follow(&[("", "namespaces")], Duration::ZERO, || self.ensure_all(self.namespaces())),
            self.follow(&[("", "configmaps")], SHORT_DELAY, || self.keep_config_maps()),
            self.follow(&[(RBAC, "clusterroles")], Duration::ZERO, || self.aggregate()),
            self.follow(&[(NETWORKING, "servicecidrs")], SHORT_DELAY, || self.keep_service_cidr()),
            self.follow(ADDRESSES, LONG_DELAY, || self.repair_addresses()),
            self.follow(FLOWS, Duration::ZERO, || self.keep_mandatory_flows()),
            self.follow(FLOWS, LONG_DELAY, || self.ensure_all(flow_control_items())),
        );
    }

    /// Runs `pass` now, and again `delay` after each change of `resources`. A pass that fails is repeated without a change.
    async fn follow<F: Future<Output = bool>>(
        &self,
        resources: Resources,
        delay: Duration,
        pass: impl Fn() -> F,
    ) {
        loop {
            // Before the pass, so that no change during it is missed.
            let mut changes = Vec::new();
            for (group, resource) in resources {
                changes.push(Box::pin(changed(self.objects.changes(group, resource))));
            }
            let any_change = futures::future::select_all(changes);

            if Box::pin(pass()).await {
                let _ = any_change.await;
            } else {
                let _ = timeout(RETRY_DELAY, any_change).await;
            }
            sleep(delay).await;
        }
    }

    async fn follow_servers(&self) {
        let mut servers = self.servers.clone();
        while servers.changed().await.is_ok() {
            while !self.ensure_kubernetes_service().await {
                sleep(SHORT_DELAY).await;
            }
        }
    }

    fn is_missing(&self, item: &Item) -> bool {
        let namespace = meta::text(&item.object, "namespace");
        self.objects.get(item.group, item.resource, namespace, meta::text(&item.object, "name")).is_none()
    }

    async fn keep_config_maps(&self) -> bool {
        let mut items = vec![self.legacy_token_tracking()];
        // During a rotation the servers have different CAs, and would overwrite each other's.
        items.extend(self.extension_authentication().filter(|item| self.is_missing(item)));
        self.ensure_all(items).await
    }

    async fn keep_service_cidr(&self) -> bool {
        self.ensure(self.service_cidr()).await && self.service_cidr_status().await
    }

    async fn keep_mandatory_flows(&self) -> bool {
        let mut items = flow_control_items();
        items.retain(|item| MANDATORY.contains(&meta::text(&item.object, "name")) && self.is_missing(item));
        let restored = self.ensure_all(items).await;
        self.flow_schema_conditions().await && restored
    }

    async fn flow_schema_conditions(&self) -> bool {
        let mut settled = true;
        for schema in self.objects.list(FLOW_CONTROL, "flowschemas", None) {
            let Ok(value) = schema.to_value() else { continue };
            let level = value["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap_or_default();
            let exists = self.objects.get(FLOW_CONTROL, "prioritylevelconfigurations", "", level).is_some();
            let now = self.clock.now_rfc3339();
            if let Some(updated) = flow_control::with_condition(&value, exists, &now)
                && let Err(error) = self
                    .writer
                    .apply(
                        FLOW_CONTROL,
                        "v1",
                        "flowschemas/status",
                        updated,
                        flow_control::CONDITIONS_MANAGER,
                    )
                    .await
            {
                tracing::debug!(%error, "failed to update a FlowSchema condition");
                settled = false;
            }
        }
        settled
    }

    pub(super) async fn aggregate(&self) -> bool {
        let mut settled = true;
        let Ok(roles) = self.objects.try_list(RBAC, "clusterroles", None) else { return true };
        let roles: Vec<Value> = roles.iter().filter_map(|r| r.to_value().ok()).collect();
        for role in &roles {
            let Some(rules) = rbac::aggregated_rules(role, &roles) else { continue };
            let current = role["rules"].as_array().cloned().unwrap_or_default();
            if Value::Array(current) == rules {
                continue;
            }
            let mut object = role.clone();
            object["rules"] = rules;
            if let Err(error) = self.writer.update(RBAC, "v1", "clusterroles", object).await {
                tracing::debug!(%error, "failed to update an aggregated role");
                settled = false;
            }
        }
        settled
    }
}

/// Waits for the next change of a resource; for ever if the resource is turned off.
async fn changed(mut changes: watch::Receiver<u64>) {
    if changes.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
