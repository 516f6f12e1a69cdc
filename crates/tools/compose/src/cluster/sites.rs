//! Finds a project's sites again. The Ingress of a `--host` is its only record, so no `up` can publish a site again
//! without the protection that a user has given that Ingress.

use anyhow::Result;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Map, json};

use super::project::Namespace;
use crate::model::{Facts, Settings, Site};
use crate::names::{SETTINGS, SITE};
use crate::object::Meta;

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
}
