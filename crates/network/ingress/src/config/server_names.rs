//! The servers' own names: their node names and `--tls-san` values. A site with a trusted certificate for one of them
//! could pass for the server, so no issuer gives it one unless the administrator allows that. Pure.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ConfigMap;

use crate::config::claims::is_within;

/// The ConfigMap in `kube-system` in which the servers publish their names, for all proxies and issuers.
pub const CONFIG_MAP: &str = "isopod-server-names";
/// Its entry, which has a name on each line.
pub const KEY: &str = "names";

/// Without the names, every host may be a server's.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the servers have not published their names in the ConfigMap kube-system/{CONFIG_MAP} yet")]
pub struct NotPublished;

/// Reads the names from their ConfigMap.
pub fn read(published: Option<&ConfigMap>) -> Result<BTreeSet<String>, NotPublished> {
    let text = published.and_then(|map| map.data.as_ref()?.get(KEY)).ok_or(NotPublished)?;
    Ok(text.lines().map(str::to_owned).collect())
}

/// The value of the entry [`KEY`].
pub fn text(servers: &BTreeSet<String>) -> String {
    servers.iter().flat_map(|name| [name.as_str(), "\n"]).collect()
}

/// In lower case, and without a final dot.
fn normalized(servers: &BTreeSet<String>) -> impl Iterator<Item = String> {
    servers.iter().map(|name| name.trim_end_matches('.').to_ascii_lowercase())
}

/// Whether a host is one of the names, which may be wildcards themselves.
pub fn contains(servers: &BTreeSet<String>, host: &str) -> bool {
    normalized(servers).any(|name| name == host || is_within(host, &name))
}

/// The names at which a certificate for `host`, which may be a wildcard, could pass for a server.
pub fn covered_by(servers: &BTreeSet<String>, host: &str) -> Vec<String> {
    if contains(servers, host) {
        return vec![host.to_owned()];
    }
    normalized(servers).filter(|name| is_within(name, host)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_published_names_keep_their_form_and_are_unknown_without_their_entry() {
        let config_map = |data| apimachinery::object::typed::<ConfigMap>(&json!({"data": data})).unwrap();
        let stored = "192.0.2.1\napi.example.com\n";

        let servers = read(Some(&config_map(json!({"names": stored})))).unwrap();
        assert!(contains(&servers, "api.example.com"));
        assert_eq!(text(&servers), stored);

        assert!(read(None).is_err());
        assert!(read(Some(&config_map(json!({})))).is_err());
    }
}
