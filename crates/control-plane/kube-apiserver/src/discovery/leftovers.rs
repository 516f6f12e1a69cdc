//! Drops the metric series and OpenAPI documents of deleted CRDs, webhooks, FlowSchemas and APIServices.

use std::collections::HashSet;

use serde::Deserialize;

use crate::resource::Table;
use crate::server::Server;

/// Compares with what exists now instead of following deletions, because a request is counted when it ends, which can
/// be after its resource was deleted.
pub fn forget(server: &Server) {
    let table = server.registry.table.load();
    let exists = |group: &str, resource: &str, name: &str| {
        let cache = table.find_any(group, resource).and_then(|entry| entry.cache.as_ref());
        cache.is_some_and(|cache| cache.get(name).is_some())
    };
    let has_api_service = |name: &str| exists("apiregistration.k8s.io", "apiservices", name);

    server.metrics.forget_resources(&|group, version, resource| match table.version(group, version) {
        Some(resources) => !resources.contains_key(resource),
        None => !group.is_empty() && !has_api_service(&format!("{version}.{group}")),
    });

    let families = &server.metrics.families;
    let webhooks = webhook_names(&table);
    families.forget("apiserver_admission_webhook_", "name", &|name| !webhooks.contains(name));
    families.forget("aggregator_unavailable_", "name", &|name| !has_api_service(name));
    families.forget("apiserver_flowcontrol_", "flow_schema", &|name| !server.flow_control.has_schema(name));

    server.documents.open_api.forget(|path| {
        path.strip_prefix("apis/").is_some_and(|rest| match rest.split_once('/') {
            Some((group, version)) => table.version(group, version).is_none(),
            None => table.groups().all(|(group, _)| group != rest),
        })
    });
}

fn webhook_names(table: &Table) -> HashSet<String> {
    #[derive(Deserialize)]
    struct Configuration {
        webhooks: Vec<Webhook>,
    }

    #[derive(Deserialize)]
    struct Webhook {
        name: String,
    }

    ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"]
        .into_iter()
        .filter_map(|resource| table.find_any("admissionregistration.k8s.io", resource)?.cache.as_ref())
        .flat_map(|cache| cache.readable(crate::cache::Filter::default()))
        .filter_map(|object| object.decode::<Configuration>().ok())
        .flat_map(|configuration| configuration.webhooks)
        .map(|webhook| webhook.name)
        .collect()
}
