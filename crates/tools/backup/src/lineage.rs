//! Which cluster a backup is of. A restored cluster gets an identity of its own, because the original may still exist.

use anyhow::{Context, Result};
use jiff::Timestamp;
use recovery::connection::Connection;
use recovery::typed::Namespace;
use recovery::volumes::short_hash;
use recovery::wait::Wait;
use serde::{Deserialize, Serialize};
use serde_json::json;

const HOLDER: &str = "kube-system";
const ANNOTATION: &str = "isopod.io/backup-lineage";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Lineage {
    /// For a cluster that was never restored, the UID of its namespace `kube-system`.
    pub cluster: String,
    /// The clusters that it descends from, oldest first, each with the time of the backup that was restored.
    pub ancestors: Vec<(String, Timestamp)>,
}

impl Lineage {
    pub fn original(cluster: &str) -> Lineage {
        Lineage { cluster: cluster.to_owned(), ancestors: Vec::new() }
    }

    pub fn load(api: &Connection) -> Result<Lineage> {
        Lineage::of(&api.get_object(None, HOLDER).wait()?)
    }

    /// `holder` is the namespace `kube-system`.
    pub fn of(holder: &Namespace) -> Result<Lineage> {
        match holder.annotation(ANNOTATION) {
            Some(text) => serde_json::from_str(text)
                .with_context(|| format!("read the annotation {ANNOTATION} of the namespace kube-system")),
            None => Ok(Lineage::original(holder.uid())),
        }
    }

    pub fn save(&self, api: &Connection) -> Result<()> {
        let patch = json!({"metadata": {"annotations": {ANNOTATION: serde_json::to_string(self)?}}});
        Ok(api.patch_named::<Namespace>(None, HOLDER, &patch).wait().map(drop)?)
    }

    /// For the cluster that is restored `now` from this one's backup of `began`.
    pub fn child(&self, began: Timestamp, now: Timestamp) -> Lineage {
        let mut ancestors = self.ancestors.clone();
        ancestors.push((self.cluster.clone(), began));
        Lineage { cluster: short_hash(&[&self.cluster, &now.to_string()]), ancestors }
    }

    /// The UID of the namespace `kube-system`, which all descendants of a cluster share.
    pub fn root(&self) -> &str {
        self.ancestors.first().map_or(&self.cluster, |(cluster, _)| cluster)
    }

    /// The tags of a restic snapshot. The ancestors share one, because restic need not keep the order of tags.
    pub fn tags(&self) -> Vec<String> {
        let ancestors: Vec<String> =
            self.ancestors.iter().map(|(cluster, began)| format!("{cluster}@{began}")).collect();

        let mut tags = vec![format!("cluster={}", self.cluster)];
        if !ancestors.is_empty() {
            tags.push(format!("ancestors={}", ancestors.join("/")));
        }
        tags
    }

    /// From the values of [`Lineage::tags`].
    pub fn from_tags(cluster: String, ancestors: Option<&str>) -> Lineage {
        let ancestors = ancestors.unwrap_or_default().split('/').filter_map(|ancestor| {
            let (cluster, began) = ancestor.split_once('@')?;
            Some((cluster.to_owned(), began.parse().ok()?))
        });
        Lineage { cluster, ancestors: ancestors.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_is_read_from_the_cluster_and_from_tags() {
        let stored =
            r#"{"cluster":"c","ancestors":[["a","2026-01-01T03:30:00Z"],["b","2026-02-01T03:30:00.5Z"]]}"#;
        let tag = "a@2026-01-01T03:30:00Z/b@2026-02-01T03:30:00.5Z";
        let lineage: Lineage = serde_json::from_str(stored).unwrap();

        assert_eq!(lineage.root(), "a");
        assert_eq!(lineage.tags(), ["cluster=c".to_owned(), format!("ancestors={tag}")]);
        assert_eq!(Lineage::from_tags("c".into(), Some(tag)), lineage);
    }
}
