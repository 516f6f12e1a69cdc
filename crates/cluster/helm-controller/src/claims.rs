//! Stops an upgrade that would delete a PersistentVolumeClaim: directly, with its owner, or with its namespace.

use anyhow::{Context, Result, anyhow, ensure};
use api::value::Read as _;
use client::Client;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::api::ListParams;
use serde_json::Value;
use terminal::command;

use crate::chart::{Chart, DELETABLE_CLAIMS};
use crate::release::Release;

const CLAIM: &str = "PersistentVolumeClaim";
/// With the value `keep`, Helm does not delete the object.
const RESOURCE_POLICY: &str = "helm.sh/resource-policy";

/// An object in the manifest of a release.
struct Object {
    kind: String,
    /// The release's namespace, unless the object names another.
    namespace: String,
    name: String,
    is_kept: bool,
}

impl Object {
    fn is(&self, other: &Object) -> bool {
        let is_same_place = self.kind == "Namespace" || self.namespace == other.namespace;
        self.kind == other.kind && self.name == other.name && is_same_place
    }

    /// Whether the claim is deleted when this object leaves the release.
    fn holds(&self, claim: &PersistentVolumeClaim) -> bool {
        let namespace = claim.namespace().unwrap_or_default();
        match self.kind.as_str() {
            CLAIM => {
                let is_kept = claim.annotations().get(RESOURCE_POLICY).is_some_and(|policy| policy == "keep");
                self.namespace == namespace && self.name == claim.name_any() && !is_kept
            }
            _ if self.is_kept => false,
            "Namespace" => self.name == namespace,
            kind => {
                let mut owners = claim.owner_references().iter();
                self.namespace == namespace
                    && owners.any(|owner| owner.kind == kind && owner.name == self.name)
            }
        }
    }
}

/// `preview` gives the record that the upgrade would write. It runs only if the release has claims to lose.
pub async fn check(
    admin: &Client,
    chart: &Chart,
    preview: impl Future<Output = Result<Value>>,
) -> Result<()> {
    let Some(release) = Release::read_current(admin, chart).await? else { return Ok(()) };
    let before = objects(release.content()?.text("manifest"), chart.target_namespace())?;

    let claims = admin.all::<PersistentVolumeClaim>().list(&ListParams::default()).await;
    let claims = claims.context("list the PersistentVolumeClaims")?.items;
    if deleted(&claims, &before, &[]).is_empty() {
        return Ok(());
    }

    let after = objects(preview.await?.text("manifest"), chart.target_namespace())?;
    let names = deleted(&claims, &before, &after);
    ensure!(
        names.iter().all(|name| chart.deletable_claims().contains(&name.as_str())),
        "the release is unchanged, because the upgrade would delete these PersistentVolumeClaims: {}. Correct the spec, \
         or allow the deletion: {}",
        names.join(", "),
        command!(
            "kubectl -n",
            chart.namespace(),
            "annotate --overwrite helmchart",
            chart.name(),
            format!("{DELETABLE_CLAIMS}={}", names.join(","))
        )
    );
    Ok(())
}

/// The names of the claims that go when the objects `after` replace those `before`.
fn deleted(claims: &[PersistentVolumeClaim], before: &[Object], after: &[Object]) -> Vec<String> {
    let removed: Vec<&Object> = before.iter().filter(|old| !after.iter().any(|new| new.is(old))).collect();
    let lost = claims.iter().filter(|claim| removed.iter().any(|object| object.holds(claim)));
    lost.map(ResourceExt::name_any).collect()
}

fn objects(manifest: &str, namespace: &str) -> Result<Vec<Object>> {
    let mut objects = Vec::new();
    // Helm writes this separator before each document.
    for document in format!("\n{manifest}").split("\n---\n") {
        if document.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#')) {
            continue;
        }

        let (json, _) = apimachinery::codec::yaml::to_json(document.as_bytes())
            .map_err(|error| anyhow!("look for claims in the release's manifest: {error}"))?;
        let value: Value = serde_json::from_slice(&json)?;
        let items = if value.has("items") { value.list("items") } else { std::slice::from_ref(&value) };

        objects.extend(items.iter().map(|item| Object {
            kind: item.text("kind").into(),
            namespace: match item.text("metadata.namespace") {
                "" => namespace.into(),
                own => own.into(),
            },
            name: item.text("metadata.name").into(),
            is_kept: item.at("metadata.annotations")[RESOURCE_POLICY] == "keep",
        }));
    }
    Ok(objects)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_is_lost_with_its_manifest_its_owner_or_its_namespace() {
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "1"});
        let claims: Vec<PersistentVolumeClaim> = apimachinery::object::typed(&json!([
            {"metadata": {"namespace": "shop", "name": "data"}},
            {"metadata": {"namespace": "shop", "name": "kept", "annotations": {RESOURCE_POLICY: "keep"}}},
            {"metadata": {"namespace": "shop", "name": "db-0", "ownerReferences": [owner]}},
            {"metadata": {"namespace": "bank", "name": "vault"}},
        ]))
        .unwrap();
        let object = |kind: &str, name: &str| format!("{{kind: {kind}, metadata: {{name: {name}}}}}");
        let parse =
            |text: &str| objects(&format!("---\n# Source: a\n---\n# Source: b\n{text}\n"), "shop").unwrap();

        for (before, after, want) in [
            (object(CLAIM, "data"), String::new(), "data"),
            (object(CLAIM, "data"), object(CLAIM, "renamed"), "data"),
            (object(CLAIM, "data"), object(CLAIM, "data, namespace: bank"), "data"),
            (object(CLAIM, "data"), object(CLAIM, "data, namespace: shop"), ""),
            (format!("items: [{}]", object(CLAIM, "data")), String::new(), "data"),
            (object(CLAIM, "kept"), String::new(), ""),
            (object(CLAIM, "vault"), String::new(), ""),
            (object("StatefulSet", "db"), object("Deployment", "db"), "db-0"),
            (object("Service", "db"), String::new(), ""),
            (object("Namespace", "bank"), String::new(), "vault"),
        ] {
            assert_eq!(deleted(&claims, &parse(&before), &parse(&after)).concat(), want, "{before} {after}");
        }
    }
}
