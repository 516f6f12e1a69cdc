//! Finds a project's sites again. The Ingress of a `--host` is its only record, so no `up` can publish a site again
//! without the protection that a user has given that Ingress.

use anyhow::Result;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Map, json};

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
    facts.settings.earlier_sites = unrecorded(&facts.settings, ingresses);
    facts.sites = ingresses.iter().filter_map(site_of).chain(facts.settings.earlier_sites.clone()).collect();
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

/// Takes the sites of 0.5.0 out of the stored `settings` once their Ingresses record them.
pub async fn forget_earlier(namespace: &Namespace, settings: &Settings) -> Result<()> {
    let earlier_sites = unrecorded(settings, &namespace.own().await?);
    if earlier_sites.len() == settings.earlier_sites.len() {
        return Ok(());
    }

    let stored = json!(Settings { earlier_sites, ..settings.clone() }).to_string();
    namespace.remember(Map::from_iter([(SETTINGS.into(), stored.into())])).await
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
