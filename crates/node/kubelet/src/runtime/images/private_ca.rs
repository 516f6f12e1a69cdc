//! Lets containerd pull from a registry whose certificate comes from the cluster's private CA. The CA is read only
//! for a registry that containerd has refused, or that has needed it before.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use client::{Api, Client};
use k8s_openapi::api::core::v1::ConfigMap;

/// The Ingress's issuer keeps it in `kube-system`.
const CONFIG_MAP: &str = "isopod-private-ca";
/// containerd trusts each `*.crt` in a registry's directory, unless there is a `hosts.toml`.
const FILE: &str = "isopod-private-ca.crt";
const READ_LIMIT: Duration = Duration::from_secs(10);

pub struct PrivateCa {
    config_maps: Api<ConfigMap>,
    registry_dir: PathBuf,
}

impl PrivateCa {
    pub fn new(client: &Client, registry_dir: PathBuf) -> PrivateCa {
        PrivateCa { config_maps: client.namespaced("kube-system"), registry_dir }
    }

    /// Follows a new key, or the removal of the registry's domain. `image` is a full name.
    pub async fn before_pull(&self, image: &str) {
        if self.registry_dir.join(registry_of(image)).join(FILE).exists() {
            self.update(image).await;
        }
    }

    /// Returns whether the failed pull is worth another attempt.
    pub async fn mends(&self, image: &str, failure: &str) -> bool {
        failure.contains("unknown authority") && self.update(image).await
    }

    async fn update(&self, image: &str) -> bool {
        let registry = registry_of(image);
        let updated = async {
            let published = tokio::time::timeout(READ_LIMIT, self.config_maps.get_opt(CONFIG_MAP)).await??;
            let certificate = published.as_ref().and_then(|published| certificate_for(published, registry));
            set_trust(&self.registry_dir.join(registry), certificate)
        };

        updated.await.unwrap_or_else(|error| {
            tracing::warn!(registry, %error, "failed to check whether the private CA vouches for a registry");
            false
        })
    }
}

fn registry_of(image: &str) -> &str {
    image.split_once('/').map_or(image, |(registry, _)| registry)
}

fn certificate_for<'a>(published: &'a ConfigMap, registry: &str) -> Option<&'a str> {
    let data = published.data.as_ref()?;
    let host = format!(".{}", registry.split(':').next()?.to_ascii_lowercase());
    let is_private = data.get("domains")?.split(',').any(|domain| host.ends_with(&format!(".{domain}")));

    data.get("ca.crt").filter(|_| is_private).map(String::as_str)
}

/// Returns whether a CA is trusted now.
fn set_trust(directory: &Path, certificate: Option<&str>) -> Result<bool> {
    let path = directory.join(FILE);
    match certificate {
        _ if fs::read_to_string(&path).ok().as_deref() == certificate => {}
        Some(certificate) => {
            atomic_file::replace(&path, certificate.as_bytes()).map_err(atomic_file::at(&path))?
        }
        None => {
            fs::remove_file(&path).map_err(atomic_file::at(&path))?;
            // An empty directory would hide the one for all registries. It stays if the user has files in it.
            let _ = fs::remove_dir(directory);
        }
    }
    Ok(certificate.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_registries_within_the_private_domains_get_the_ca() {
        let published = serde_json::json!({"data": {"ca.crt": "pem", "domains": "home.arpa,lan"}});
        let published = apimachinery::object::typed(&published).unwrap();

        for (image, want) in [
            ("git.home.arpa/a/b:1", Some("pem")),
            ("NAS.lan:5000/a:1", Some("pem")),
            ("myhome.arpa/a:1", None),
            ("docker.io/git.lan/a:1", None),
        ] {
            assert_eq!(certificate_for(&published, registry_of(image)), want, "{image}");
        }
    }

    #[test]
    fn the_trust_follows_a_new_key_and_ends_without_a_trace() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("git.lan");

        for certificate in [None, Some("first"), Some("second"), None] {
            set_trust(&directory, certificate).unwrap();
            assert_eq!(fs::read_to_string(directory.join(FILE)).ok().as_deref(), certificate);
            assert_eq!(directory.exists(), certificate.is_some());
        }
    }
}
