//! Keeps a copy of ingress-nginx's ConfigMap, so that its global restrictions outlast the removal of ingress-nginx.
//!
//! The IngressClass names the copy in `nginx-config-map`, unless an administrator has set another value there. So
//! proxies and `why` treat the copy like any ConfigMap that is named.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use client::{Client, Informer, Selection};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::IngressClass;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::ResourceExt;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::json;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::config::global::{self, LABEL, LABEL_VALUES, SEVERAL_ORIGINALS, TRUSTED_NAMESPACES};
use crate::config::table::is_our_class;
use crate::{CLASS, NAMESPACE};

const COPY: &str = "isopod-ingress-restrictions";
/// The annotation of the copy that has the keys of its originals, separated by commas.
const ORIGINALS: &str = "ingress.isopod.local/copy-of";
const SETTING: &str = "ingress.isopod.local/nginx-config-map";
const RETRY: Duration = Duration::from_secs(5);

struct Keeper {
    client: Client,
    classes: Informer<IngressClass>,
    bindings: Informer<ClusterRoleBinding>,
    /// The ConfigMaps with ingress-nginx's label, and those in its usual namespace.
    originals: [Informer<ConfigMap>; 2],
    copy: Informer<ConfigMap>,
}

/// Keeps the copy of ingress-nginx's global restrictions up to date. Runs until `shutdown`, once for a cluster.
pub async fn keep_restrictions(client: Client, shutdown: CancellationToken) -> Result<()> {
    let labelled = Selection::all().with_labels(format!("{LABEL} in ({})", LABEL_VALUES.join(",")));
    let originals = [labelled.clone(), Selection::namespace(global::USUAL_NAMESPACE)];
    let keeper = Keeper {
        classes: client.informer(),
        bindings: client.informer_selected(labelled),
        originals: originals.map(|selection| client.informer_selected(selection)),
        copy: client.informer_selected(Selection::namespace(NAMESPACE).with_name(COPY)),
        client,
    };
    shutdown.run_until_cancelled(keeper.run()).await;
    Ok(())
}

impl Keeper {
    async fn run(self) {
        let changed = Arc::new(Notify::new());
        let [labelled, usual] = &self.originals;
        for informer in
            [self.classes.raw(), self.bindings.raw(), self.copy.raw(), labelled.raw(), usual.raw()]
        {
            let wake = changed.clone();
            informer.subscribe(move |_| wake.notify_one());
            informer.synced().await;
        }

        loop {
            match self.sync().await {
                Ok(()) => changed.notified().await,
                Err(error) => {
                    // A conflict means that an informer lags, and will report the newer object.
                    if !matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 409) {
                        tracing::warn!("failed to keep ingress-nginx's restrictions; will retry: {error:#}");
                    }
                    let _ = tokio::time::timeout(RETRY, changed.notified()).await;
                }
            }
        }
    }

    /// The copy exists before a class names it, and until no class does, because a missing one closes all Ingresses.
    async fn sync(&self) -> Result<()> {
        let mut classes = self.classes.list_typed(None);
        classes.retain(is_our_class);
        let copy_key = format!("{NAMESPACE}/{COPY}");
        let names_copy = |class: &IngressClass| class.annotations().get(SETTING) == Some(&copy_key);
        let is_overridden =
            classes.iter().any(|class| class.annotations().contains_key(SETTING) && !names_copy(class));

        let maps: Vec<ConfigMap> = self.originals.iter().flat_map(|maps| maps.list_typed(None)).collect();
        let present = self.copy.get_typed(NAMESPACE, COPY);
        let trusted = trusted(&maps, &self.bindings.list_typed(None));
        let wanted = wanted_copy(&trusted, present.as_ref()).filter(|_| !is_overridden);

        let config_maps = self.client.namespaced::<ConfigMap>(NAMESPACE);
        let Some(wanted) = wanted else {
            for class in classes.iter().filter(|class| names_copy(class)) {
                self.name_in(class, None).await?;
            }
            if present.is_some() {
                config_maps.delete(COPY, &DeleteParams::default()).await.context("delete the copy")?;
            }
            return Ok(());
        };

        if present.as_ref() != Some(&wanted) {
            let written = match present {
                Some(_) => config_maps.replace(COPY, &PostParams::default(), &wanted).await,
                None => config_maps.create(&PostParams::default(), &wanted).await,
            };
            written.with_context(|| format!("write the ConfigMap {copy_key}"))?;
            tracing::info!(
                from = wanted.annotations().get(ORIGINALS),
                to = copy_key,
                "copied the global restrictions of ingress-nginx, which apply to all Ingresses"
            );
        }

        let own = classes.iter().find(|class| class.name_any() == CLASS).or(classes.first());
        match own.filter(|_| !classes.iter().any(names_copy)) {
            Some(class) => self.name_in(class, Some(&copy_key)).await,
            None => Ok(()),
        }
    }

    /// Fails if the class has changed, so that an administrator's value is never overwritten.
    async fn name_in(&self, class: &IngressClass, key: Option<&str>) -> Result<()> {
        let metadata = json!({"resourceVersion": class.resource_version(), "annotations": {SETTING: key}});
        let (name, patch) = (class.name_any(), Patch::Merge(json!({"metadata": metadata})));

        let patched = self.client.all::<IngressClass>().patch(&name, &PatchParams::default(), &patch).await;
        patched.map(drop).with_context(|| format!("annotate the IngressClass {name}"))
    }
}

fn key(map: &ConfigMap) -> String {
    format!("{}/{}", map.namespace().unwrap_or_default(), map.name_any())
}

/// The ConfigMaps of an ingress-nginx that an administrator has installed, each once. Beside the usual namespaces, that
/// is any namespace to which one of ingress-nginx's `bindings` refers, since a tenant cannot create those.
fn trusted<'a>(maps: &'a [ConfigMap], bindings: &[ClusterRoleBinding]) -> Vec<&'a ConfigMap> {
    let subjects = bindings.iter().flat_map(|binding| binding.subjects.iter().flatten());
    let mut namespaces = BTreeSet::from(TRUSTED_NAMESPACES);
    namespaces.extend(subjects.filter_map(|subject| subject.namespace.as_deref()));

    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for map in maps {
        let namespace = map.metadata.namespace.as_deref().unwrap_or_default();
        if namespaces.contains(namespace)
            && global::is_of_nginx(namespace, &map.name_any(), map.labels().get(LABEL).map(String::as_str))
            && seen.insert(key(map))
        {
            found.push(map);
        }
    }
    found
}

/// What the copy must be, given the `present` one. It ends when its original loses its restrictions by an edit, but not
/// when the original is deleted.
fn wanted_copy(trusted: &[&ConfigMap], present: Option<&ConfigMap>) -> Option<ConfigMap> {
    let restricting: Vec<&ConfigMap> = trusted.iter().copied().filter(|map| global::restricts(map)).collect();
    let originals = restricting.iter().map(|map| key(map)).collect::<BTreeSet<_>>();
    let originals = originals.into_iter().collect::<Vec<_>>().join(",");

    let data = match restricting[..] {
        [] => {
            let copy = present?;
            let mut earlier = copy.annotations().get(ORIGINALS).into_iter().flat_map(|keys| keys.split(','));
            let is_lifted = earlier.any(|original| trusted.iter().any(|map| key(map) == original));
            return (!is_lifted).then(|| copy.clone());
        }
        [only] => only.data.clone(),
        _ => Some([(SEVERAL_ORIGINALS.to_owned(), originals.clone())].into()),
    };

    let mut copy = present.cloned().unwrap_or_else(|| ConfigMap {
        metadata: ObjectMeta { name: Some(COPY.into()), ..ObjectMeta::default() },
        ..ConfigMap::default()
    });
    copy.annotations_mut().insert(ORIGINALS.into(), originals);
    Some(ConfigMap { data, ..copy })
}

#[cfg(test)]
mod tests {
    use apimachinery::object::typed;

    use super::*;

    const ALLOW_LIST: &str = "whitelist-source-range";

    fn original(namespace: &str, key: &str) -> ConfigMap {
        let metadata = json!({"namespace": namespace, "name": "map", "labels": {LABEL: "ingress-nginx"}});
        typed(&json!({"metadata": metadata, "data": {key: "192.0.2.0/24"}})).unwrap()
    }

    fn keys(copy: Option<ConfigMap>) -> Vec<String> {
        copy.and_then(|copy| copy.data).unwrap_or_default().into_keys().collect()
    }

    #[test]
    fn restrictions_outlast_their_config_map_and_follow_its_edits() {
        let first = original("ingress-nginx", ALLOW_LIST);
        let copy = wanted_copy(&[&first], None).unwrap();
        assert_eq!(wanted_copy(&[&first], Some(&copy)).as_ref(), Some(&copy));
        assert_eq!(keys(wanted_copy(&[], Some(&copy))), [ALLOW_LIST]);

        let (edited, lifted) = (original("ingress-nginx", "block-cidrs"), original("ingress-nginx", "other"));
        assert_eq!(keys(wanted_copy(&[&edited], Some(&copy))), ["block-cidrs"]);
        assert_eq!(wanted_copy(&[&lifted], Some(&copy)), None);
        assert_eq!(wanted_copy(&[&lifted], None), None);

        let (unrelated, rival) = (original("kube-system", "other"), original("kube-system", ALLOW_LIST));
        assert_eq!(keys(wanted_copy(&[&unrelated], Some(&copy))), [ALLOW_LIST]);
        assert_eq!(keys(wanted_copy(&[&first, &rival], Some(&copy))), [SEVERAL_ORIGINALS]);
    }

    #[test]
    fn a_namespace_is_trusted_if_an_administrator_has_installed_ingress_nginx_there() {
        let maps = ["ingress-nginx", "ingress-nginx", "network", "tenant"]
            .map(|namespace| original(namespace, ALLOW_LIST));
        let binding = typed(&json!({"roleRef": {"apiGroup": "", "kind": "ClusterRole", "name": "nginx"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "network", "name": "nginx"}]}));

        let found: Vec<String> = trusted(&maps, &[binding.unwrap()]).into_iter().map(key).collect();
        assert_eq!(found, ["ingress-nginx/map", "network/map"]);
    }

    #[test]
    fn a_released_copy_still_restricts_and_knows_its_originals() {
        for (stored, restriction) in [
            (include_str!("../../released/restrictions.json"), ALLOW_LIST),
            (include_str!("../../released/restrictions-of-several.json"), SEVERAL_ORIGINALS),
        ] {
            let copy: ConfigMap = serde_json::from_str(stored).unwrap();
            assert_eq!(key(&copy), format!("{NAMESPACE}/{COPY}"));
            assert!(global::restricts(&copy));

            assert_eq!(keys(wanted_copy(&[], Some(&copy))), [restriction]);
            assert_eq!(wanted_copy(&[&original("ingress-nginx", "other")], Some(&copy)), None);
        }
    }
}
