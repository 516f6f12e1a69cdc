//! Finds a project's sites again. The Ingress of a `--host` is its only record, so no `up` can publish a site again
//! without the protection that a user has given that Ingress. Other sites are also known from Traefik's labels or from
//! the settings of 0.5.0. Once the Ingress of such a site is deleted, only a `--host` publishes the site again.

use std::collections::BTreeSet;

use anyhow::Result;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Map, json};
use terminal::command;

use super::project::Namespace;
use crate::model::{Facts, Settings, Site};
use crate::names::{SETTINGS, SITE};
use crate::object::{Meta, Object};

/// `None` for the Ingress of a Traefik label, for one that 0.5.0 has written, and for a user's copy.
pub fn site_of(object: &impl Meta) -> Option<Site> {
    object.annotation(SITE).parse::<Site>().ok().filter(|site| site.host == object.name())
}

/// The sites in the settings of 0.5.0 that no Ingress records yet.
fn unrecorded(settings: &Settings, ingresses: &[Ingress]) -> Vec<Site> {
    let is_recorded = |site: &&Site| ingresses.iter().filter_map(site_of).any(|own| own.host == site.host);
    settings.earlier_sites.iter().filter(|site| !is_recorded(site)).cloned().collect()
}

/// Gives `facts` the sites that the last commands have left.
pub fn add_facts(ingresses: &[Ingress], facts: &mut Facts) {
    facts.ingresses = ingresses.iter().map(|ingress| ingress.name().to_owned()).collect();
    facts.settings.earlier_sites = unrecorded(&facts.settings, ingresses);
    facts.sites = ingresses.iter().filter_map(site_of).chain(facts.settings.earlier_sites.clone()).collect();
}

/// Takes the sites of 0.5.0 whose Ingress is gone out of the project.
pub fn drop_deleted(facts: &mut Facts) {
    facts.settings.earlier_sites.retain(|site| facts.ingresses.contains(&site.host));
    for site in facts.sites.extract_if(.., |site| !facts.ingresses.contains(&site.host)) {
        terminal::note!(
            "note: {} is not published: its Ingress is gone, and may have had a password or other additions. To publish \
             it without them, pass {} with the project's other hosts",
            site.host,
            command!("--host", site.to_string())
        );
    }
}

/// Puts `sites` in place of the project's. A host of 0.5.0 that stays also stays in the settings, because this command
/// may leave its Ingress as it is.
pub fn replace(facts: &mut Facts, sites: Vec<Site>) {
    let is_earlier =
        |site: &&Site| facts.settings.earlier_sites.iter().any(|earlier| earlier.host == site.host);
    let earlier_sites = sites.iter().filter(is_earlier).cloned().collect();
    facts.settings.earlier_sites = earlier_sites;
    facts.sites = sites;
}

/// Whether the `planned` object has a site that is not served, or is forgotten, unless the object is applied.
pub fn needs_applying(planned: &Object, live: &[Object], settings: &Settings) -> bool {
    let Some(site) = site_of(planned) else { return false };
    let Some(present) = live.iter().find(|other| other.id() == planned.id()) else { return true };

    let is_in_settings = settings.earlier_sites.iter().any(|earlier| earlier.host == site.host);
    !is_in_settings && present.annotation(SITE) != planned.annotation(SITE)
}

/// Updates the stored `settings` after `up` has applied the Ingresses. The sites of 0.5.0 leave them once their Ingresses
/// record them. The Ingresses of Traefik's labels are listed, with those that stay `deleted`.
pub async fn record(namespace: &Namespace, settings: &Settings, deleted: &BTreeSet<String>) -> Result<()> {
    let ingresses: Vec<Ingress> = namespace.own().await?;
    let earlier_sites = unrecorded(settings, &ingresses);

    let of_labels = ingresses.iter().filter(|ingress| site_of(*ingress).is_none());
    let names = of_labels.map(|ingress| ingress.name().to_owned()).chain(deleted.iter().cloned());
    let label_ingresses: Option<BTreeSet<String>> = settings.traefik_labels.then(|| names.collect());

    if earlier_sites.len() == settings.earlier_sites.len() && label_ingresses == settings.label_ingresses {
        return Ok(());
    }
    store(namespace, &Settings { earlier_sites, label_ingresses, ..settings.clone() }).await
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
    fn a_site_is_in_the_settings_only_until_its_ingress_records_it() {
        let stored =
            json!({"sites": [{"service": "web", "host": "a.lan"}, {"service": "web", "host": "b.lan"}]});
        let mut facts = Facts { settings: typed(stored), ..Facts::default() };
        let ingresses =
            [("a.lan", "my_app:81=a.lan"), ("b.lan", ""), ("copy", "web=c.lan")].map(|(name, site)| {
                typed(json!({"metadata": {"name": name, "annotations": {"compose.isopod.io/site": site}}}))
            });
        add_facts(&ingresses, &mut facts);

        let texts = |sites: &[Site]| sites.iter().map(Site::to_string).collect::<Vec<_>>();
        assert_eq!(texts(&facts.sites), ["my_app:81=a.lan", "web=b.lan"]);
        assert_eq!(texts(&facts.settings.earlier_sites), ["web=b.lan"]);
    }

    #[test]
    fn an_earlier_site_whose_ingress_is_gone_is_not_published_again() {
        let stored =
            json!({"sites": [{"service": "web", "host": "a.lan"}, {"service": "web", "host": "b.lan"}]});
        let mut facts = Facts { settings: typed(stored), ..Facts::default() };
        add_facts(&[typed(json!({"metadata": {"name": "b.lan"}}))], &mut facts);
        drop_deleted(&mut facts);

        for sites in [&facts.sites, &facts.settings.earlier_sites] {
            assert_eq!(sites.iter().map(Site::to_string).collect::<Vec<_>>(), ["web=b.lan"]);
        }
    }

    #[test]
    fn an_earlier_host_that_is_named_again_stays_in_the_settings() {
        let stored =
            json!({"sites": [{"service": "web", "host": "a.lan"}, {"service": "web", "host": "b.lan"}]});
        let mut facts = Facts { settings: typed(stored), ..Facts::default() };
        replace(&mut facts, vec!["app:81=a.lan".parse().unwrap(), "web=c.lan".parse().unwrap()]);

        let texts = |sites: &[Site]| sites.iter().map(Site::to_string).collect::<Vec<_>>();
        assert_eq!(texts(&facts.sites), ["app:81=a.lan", "web=c.lan"]);
        assert_eq!(texts(&facts.settings.earlier_sites), ["app:81=a.lan"]);
    }

    #[test]
    fn an_ingress_may_stay_as_it_is_only_if_its_site_is_recorded() {
        let ingress = |site: &str| {
            let mut object = Object::new("networking.k8s.io/v1", "Ingress", "shop", "a.lan", json!({}));
            object.set_annotation(SITE, site);
            object
        };
        let earlier: Settings = typed(json!({"sites": [{"service": "web", "host": "a.lan"}]}));
        let none = Settings::default();

        for (case, live, settings, expected) in [
            ("unchanged", vec![ingress("web=a.lan")], &none, false),
            ("in the settings", vec![ingress("")], &earlier, false),
            ("recorded nowhere", vec![ingress("")], &none, true),
            ("another port", vec![ingress("web:81=a.lan")], &none, true),
            ("new", Vec::new(), &none, true),
        ] {
            assert_eq!(needs_applying(&ingress("web=a.lan"), &live, settings), expected, "{case}");
        }
    }
}
