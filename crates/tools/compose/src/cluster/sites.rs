//! Finds a project's sites again. The Ingress of a `--host` is its only record, so no `up` can publish a site again
//! without the protection that a user has given that Ingress. Other sites are known from Traefik's labels. Once
//! the Ingress of such a site is deleted, only a `--host` publishes the site again.

use std::collections::BTreeSet;

use anyhow::Result;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Map, json};

use super::project::Namespace;
use crate::model::{Facts, Settings, Site};
use crate::names::{SETTINGS, SITE};
use crate::object::{Meta, Object};

/// `None` for the Ingress of a Traefik label, and for a user's copy.
pub fn site_of(object: &impl Meta) -> Option<Site> {
    object.annotation(SITE).parse::<Site>().ok().filter(|site| site.host == object.name())
}

/// Gives `facts` the sites that the last commands have left.
pub fn add_facts(ingresses: &[Ingress], facts: &mut Facts) {
    facts.ingresses = ingresses.iter().map(|ingress| ingress.name().to_owned()).collect();
    facts.served_sites = ingresses.iter().filter_map(site_of).collect();
    facts.sites.clone_from(&facts.served_sites);
}

/// Whether the `planned` object has a site that is not `served` unless the object is applied.
pub fn needs_applying(planned: &Object, served: &[Site]) -> bool {
    site_of(planned).is_some_and(|site| !served.contains(&site))
}

/// Lists the Ingresses of Traefik's labels in the stored `settings` after `up` has applied them, with those that stay
/// `deleted`.
pub async fn record(namespace: &Namespace, settings: &Settings, deleted: &BTreeSet<String>) -> Result<()> {
    let ingresses: Vec<Ingress> = namespace.own().await?;
    let of_labels = ingresses.iter().filter(|ingress| site_of(*ingress).is_none());
    let names = of_labels.map(|ingress| ingress.name().to_owned()).chain(deleted.iter().cloned());
    let label_ingresses: Option<BTreeSet<String>> = settings.traefik_labels.then(|| names.collect());

    if label_ingresses == settings.label_ingresses {
        return Ok(());
    }
    store(namespace, &Settings { label_ingresses, ..settings.clone() }).await
}

/// Lets the next `up` create the Ingresses of Traefik's labels again that are among `removed`, the objects that `down`
/// has deleted. They had no additions.
pub async fn forget_removed(namespace: &Namespace, removed: &[Object]) -> Result<()> {
    let ingresses: Vec<&str> =
        removed.iter().filter(|object| object.kind == "Ingress").map(Meta::name).collect();
    if ingresses.is_empty() {
        return Ok(());
    }

    let Some(mut settings) = namespace.settings().await? else { return Ok(()) };
    let Some(created) = &mut settings.label_ingresses else { return Ok(()) };
    created.retain(|name| !ingresses.contains(&name.as_str()));
    store(namespace, &settings).await
}

async fn store(namespace: &Namespace, settings: &Settings) -> Result<()> {
    namespace.remember(Map::from_iter([(SETTINGS.into(), json!(settings).to_string().into())])).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::typed;

    #[test]
    fn only_the_ingress_that_is_named_after_its_host_records_a_site() {
        let ingresses =
            [("a.lan", "my_app:81=a.lan"), ("b.lan", ""), ("copy", "web=c.lan")].map(|(name, site)| {
                typed(json!({"metadata": {"name": name, "annotations": {"compose.isopod.io/site": site}}}))
            });
        let mut facts = Facts::default();

        add_facts(&ingresses, &mut facts);

        assert_eq!(facts.sites.iter().map(Site::to_string).collect::<Vec<_>>(), ["my_app:81=a.lan"]);
    }

    #[test]
    fn an_ingress_may_stay_as_it_is_only_if_it_serves_the_same_site() {
        let mut planned = Object::new("networking.k8s.io/v1", "Ingress", "shop", "a.lan", json!({}));
        planned.set_annotation(SITE, "web=a.lan");

        for (served, expected) in [("web=a.lan", false), ("web:81=a.lan", true), ("web=b.lan", true)] {
            assert_eq!(needs_applying(&planned, &[served.parse().unwrap()]), expected, "{served}");
        }
    }
}
