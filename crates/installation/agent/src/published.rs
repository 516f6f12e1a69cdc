//! Reads the settings that servers publish for their agents.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use anyhow::{Result, anyhow};
use joining::cluster_info::ALLOW_ROUTING_ANNOTATION;
use k8s_openapi::api::core::v1::ConfigMap;
use node::ClusterConfig;

/// The names of the flags that may also be stored apart from the others.
pub const TRASH_RETENTION: &str = "trash-retention";
pub const FAILOVER: &str = "failover";
pub const ALLOW_ROUTING_FROM: &str = "allow-routing-from";

/// The flags in the config map [`joining::cluster_info::SETTINGS`], by their names.
pub fn shared_flags(map: ConfigMap) -> BTreeMap<String, String> {
    let mut flags = map.data.unwrap_or_default();
    let mut annotations = map.metadata.annotations.unwrap_or_default();
    for (flag, annotation) in [
        (ALLOW_ROUTING_FROM, ALLOW_ROUTING_ANNOTATION),
        // Only servers of 0.7.0 publish these two as annotations.
        (TRASH_RETENTION, "isopod.io/trash-retention"),
        (FAILOVER, "isopod.io/failover"),
    ] {
        flags.extend(annotations.remove(annotation).map(|value| (flag.to_owned(), value)));
    }
    flags
}

/// Reads the result of [`shared_flags`]. A setting of a later release is an error, because this node would not follow it.
pub fn parse_settings(settings: &BTreeMap<String, String>) -> Result<ClusterConfig> {
    let mut cluster = ClusterConfig::default();
    for (name, value) in settings {
        set(&mut cluster, name, value)
            .map_err(|why| anyhow!("the cluster's setting {name}={value:?}: {why}"))?;
    }
    Ok(cluster)
}

fn set(cluster: &mut ClusterConfig, name: &str, value: &str) -> Result<(), String> {
    match name {
        "cluster-cidr" => cluster.cluster_cidr = list(value)?,
        "service-cidr" => cluster.service_cidr = list(value)?,
        "cluster-dns" => cluster.cluster_dns = list(value)?,
        "cluster-domain" => cluster.cluster_domain = value.into(),
        "flannel-backend" => cluster.flannel_backend = value.into(),
        ALLOW_ROUTING_FROM => cluster.allow_routing_from = list(value)?,
        "load-balancer-pool" => cluster.load_balancer_pool = list(value)?,
        "load-balancer-mode" => cluster.load_balancer_mode = Some(one(value)?),
        "default-local-storage-path" if value.is_empty() => return Err("expected a directory".into()),
        "default-local-storage-path" => cluster.default_local_storage_path = Some(value.into()),
        TRASH_RETENTION => cluster.trash_retention = node::config::trash_retention(value)?,
        FAILOVER => cluster.failover = clap::ValueEnum::from_str(value, false)?,
        "disable" => {
            let parts = value.split(',').map(|part| clap::ValueEnum::from_str(part, false));
            cluster.disable = parts.collect::<Result<_, _>>()?;
        }
        _ => return Err("this release does not know it".into()),
    }
    Ok(())
}

fn one<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    T::from_str(text).map_err(|error| error.to_string())
}

fn list<T: FromStr<Err: Display>>(text: &str) -> Result<Vec<T>, String> {
    text.split(',').map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;

    #[test]
    fn a_setting_that_the_node_cannot_follow_is_named() {
        for (name, value) in
            [("of-a-later-release", "1"), ("cluster-cidr", "10.0.0.1"), ("disable", "no-such")]
        {
            let error = parse_settings(&[(name.into(), value.into())].into()).unwrap_err();
            assert!(error.to_string().contains(name), "{error}");
        }
    }

    #[test]
    fn the_stored_networks_reach_the_node_and_are_saved_where_an_earlier_agent_skips_them() {
        let stored =
            r#"{"metadata": {"annotations": {"isopod.io/allow-routing-from": "192.0.2.0/24,fd00::/8"}}}"#;
        let settings = shared_flags(serde_json::from_str(stored).unwrap());
        assert_eq!(parse_settings(&settings).unwrap().allow_routing_from.len(), 2);

        let (cluster, data_dir) = (Cluster { settings, ..Cluster::default() }, tempfile::tempdir().unwrap());
        cluster.save(data_dir.path()).unwrap();
        let saved = std::fs::read(Cluster::file(data_dir.path())).unwrap();
        assert_eq!(
            serde_json::from_slice::<serde_json::Value>(&saved).unwrap(),
            serde_json::json!({"servers": [], "settings": {}, "allowRoutingFrom": "192.0.2.0/24,fd00::/8"})
        );
        assert_eq!(Cluster::load(data_dir.path()), Some(cluster));
    }

    #[test]
    fn flags_that_were_saved_beside_the_settings_are_loaded_and_saved_among_them() {
        let data_dir = tempfile::tempdir().unwrap();
        let file = Cluster::file(data_dir.path());
        let stored = r#"{"servers": [], "settings": {}, "trashRetention": "5h", "failover": "upstream"}"#;
        std::fs::write(&file, stored).unwrap();

        Cluster::load(data_dir.path()).unwrap().save(data_dir.path()).unwrap();

        assert_eq!(
            serde_json::from_slice::<serde_json::Value>(&std::fs::read(&file).unwrap()).unwrap(),
            serde_json::json!({"servers": [], "settings": {"trash-retention": "5h", "failover": "upstream"}})
        );
    }

    #[test]
    fn the_published_failover_reaches_the_node() {
        for (stored, is_fast) in [
            (r#"{"metadata": {"annotations": {"isopod.io/failover": "upstream"}}}"#, false),
            (r#"{"data": {"failover": "upstream"}}"#, false),
            (r#"{"metadata": {}}"#, true),
        ] {
            let flags = shared_flags(serde_json::from_str(stored).unwrap());
            assert_eq!(parse_settings(&flags).unwrap().failover.is_fast(), is_fast, "{stored}");
        }
    }
}
