//! Several users at once create, change and delete Services that compete for few node ports and cluster IPs.

use futures::future::join_all;
use rand::{random_bool, random_range};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::find;
use super::manifests::path;
use crate::api_servers::NODE_PORTS;
use crate::chance::{one_of, within_millis};
use crate::network::Link;

pub async fn act(admin: &Link) {
    let link = admin.unreliable();
    join_all((0..3).map(|_| change_one(&link))).await;
}

async fn change_one(link: &Link) {
    sleep(within_millis([0, 5])).await;
    let name = one_of(["north", "east", "south", "west"]);

    if find(link, "Service", name).is_none() {
        let mut spec = spec();
        if random_bool(0.3) {
            spec["clusterIP"] = one_of(["10.96.0.2", "10.96.0.3"]).into();
        }
        link.post(&path("Service", ""), json!({"metadata": {"name": name}, "spec": spec})).await;
    } else if random_bool(0.5) {
        link.merge(&path("Service", name), json!({"spec": spec()})).await;
    } else {
        link.delete(&path("Service", name), json!({})).await;
    }
}

fn spec() -> Value {
    match random_range(0..8) {
        0 => json!({"type": "ExternalName", "externalName": "example.com", "ports": [{"port": 80}]}),
        1 => json!({"type": "ClusterIP", "ports": [{"port": 80}]}),
        2 => json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80}]}),
        3..=4 => json!({"type": "NodePort", "ports": [{"port": 80}]}),
        _ => json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": random_range(NODE_PORTS)}]}),
    }
}
