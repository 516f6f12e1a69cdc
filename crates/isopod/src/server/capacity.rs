//! Tells the health check how much is left of what this server can run out of.

use apimachinery::status::Status;
use etcd::remote::{Quota, Remote};
use futures::FutureExt as _;
use kube_apiserver::Handle;
use membership::capacity::{self, Capacity, Usage};
use mounts::Space;

use super::config::Config;

/// Adds the capacity to this server's report, and serves it for a cluster with an `external` etcd, whose servers
/// exchange no reports.
pub fn serve(handle: &Handle, config: &Config, external: Option<Remote>) {
    let fixed = Capacity {
        server: config.name.clone(),
        cluster_cidrs: config.node.cluster.cluster_cidr.iter().map(ToString::to_string).collect(),
        ..Capacity::default()
    };
    let store_dir = (external.is_none() && !config.has_node).then(|| config.data_dir.clone());
    let count_connections = handle.connection_counter();

    let gauge = config.membership.capacity.clone();
    gauge.set(move || {
        let disk = store_dir.as_deref().map(Space::of).transpose();
        let store_failure = disk.as_ref().err().map(ToString::to_string);
        let disk = disk.unwrap_or_default();

        Capacity {
            connections: Some(Usage {
                used: count_connections(),
                limit: kube_apiserver::server::CONNECTIONS_MAX as u64,
            }),
            store_disk: disk
                .map(|disk| Usage { used: disk.bytes.saturating_sub(disk.free_bytes), limit: disk.bytes }),
            store_failure,
            ..fixed.clone()
        }
    });

    let answer = move |method: http::Method, _: bytes::Bytes| {
        let (mut capacity, external) = (gauge.read(), external.clone());
        async move {
            if method != http::Method::GET {
                return Err(Status::no_such_method());
            }
            if let Some(etcd) = external {
                // A proxy in front of etcd may not pass this request on.
                match etcd.quota().await {
                    Ok(quota) => capacity.store_quota = usage_of(quota),
                    Err(error) => capacity.store_failure = Some(error.to_string()),
                }
            }
            serde_json::to_value(capacity).map_err(Status::internal)
        }
        .boxed()
    };
    handle.extend(capacity::PATH, Box::new(answer));
}

/// `None` if etcd has outgrown the quota without an alarm, so that its real quota is unknown.
fn usage_of(Quota { size, limit, is_exceeded }: Quota) -> Option<Usage> {
    match is_exceeded {
        true => Some(Usage { used: size.max(limit), limit }),
        false => (size < limit).then_some(Usage { used: size, limit }),
    }
}
