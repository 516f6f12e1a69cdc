//! Loads a project, and converts what earlier releases have stored of it, so that other code knows only the current form.
//!
//! A restore or an undo can bring an old form back at any time, so each load converts, and no progress is recorded.

use anyhow::Result;
use application::Workload;
use k8s_openapi::api::core::v1;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use terminal::command;

use super::changes;
use super::project::Namespace;
use super::sites::site_of;
use crate::file::Project;
use crate::model::{Settings, Site};
use crate::names::{IMAGE_PREFIX, SITE, TAGGED_IMAGE, object_name};
use crate::object::{Meta, Object};

/// What the last commands have left of a project, in the current form.
#[derive(Default)]
pub struct Stored {
    /// The Namespace object.
    pub record: v1::Namespace,
    pub settings: Settings,
    pub ingresses: Vec<Ingress>,
    /// Without those of `run`.
    pub workloads: Vec<Workload>,
    /// The annotations that the objects above have only here so far.
    unsaved: Vec<Annotation>,
    /// The sites that cannot be converted, because their Ingress is gone.
    lost_sites: Vec<Site>,
}

struct Annotation {
    object: Object,
    key: &'static str,
    value: String,
}

fn set_annotation(metadata: &mut ObjectMeta, key: &str, value: String) {
    metadata.annotations.get_or_insert_default().insert(key.to_owned(), value);
}

impl Stored {
    /// Changes nothing in the cluster. Fails if the namespace is not this project's.
    pub async fn load(namespace: &Namespace, project: &Project) -> Result<Stored> {
        let mut stored = Stored {
            settings: namespace.settings().await?.unwrap_or_default(),
            record: namespace.record().await?.unwrap_or_default(),
            ingresses: namespace.own().await?,
            workloads: namespace.workloads().await?,
            ..Stored::default()
        };
        stored.workloads.retain(|workload| !workload.is_one_off());

        stored.record_tagged_images(project);
        stored.move_sites_to_ingresses();
        Ok(stored)
    }

    /// Writes the conversion into the cluster. It must precede a write of the settings, which held the old forms.
    pub async fn save_conversion(&self, namespace: &Namespace) -> Result<()> {
        for Annotation { object, key, value } in &self.unsaved {
            changes::annotate(&namespace.api, object, json!({*key: value})).await?;
        }
        Ok(())
    }

    pub fn note_lost_sites(&self) {
        for site in &self.lost_sites {
            terminal::note!(
                "note: {} is not published: its Ingress is gone, and may have had a password or other additions. To publish \
                 it without them, pass {} with the project's other hosts",
                site.host,
                command!("--host", site.to_string())
            );
        }
    }

    /// Isopod 0.4.0 and earlier recorded the image that a service's tag meant only in the settings.
    fn record_tagged_images(&mut self, project: &Project) {
        for service in project.services.keys() {
            let Some(tagged) = self.settings.images.get(&project.image_of(service)) else { continue };
            let name = object_name(service);

            let workload = self.workloads.iter_mut().find(|workload| workload.name() == name);
            if let Some(workload) = workload.filter(|workload| workload.annotation(TAGGED_IMAGE).is_empty()) {
                set_annotation(&mut workload.metadata, TAGGED_IMAGE, tagged.id.clone());
                let object = workload.reference();
                self.unsaved.push(Annotation { object, key: TAGGED_IMAGE, value: tagged.id.clone() });
            }

            // What `down` has remembered of such a workload.
            let key = format!("{IMAGE_PREFIX}{name}");
            if let Some((image, "")) = self.record.annotation(&key).split_once(' ') {
                let remembered = format!("{image} {}", tagged.id);
                set_annotation(&mut self.record.metadata, &key, remembered);
            }
        }
    }

    /// Isopod 0.5.0 and earlier stored the values of `--host` in the settings.
    fn move_sites_to_ingresses(&mut self) {
        for site in std::mem::take(&mut self.settings.earlier_sites) {
            match self.ingresses.iter_mut().find(|ingress| ingress.name() == site.host) {
                None => self.lost_sites.push(site),
                Some(ingress) if site_of(&*ingress).is_some() => {}
                Some(ingress) => {
                    set_annotation(&mut ingress.metadata, SITE, site.to_string());
                    let object = ingress.reference();
                    self.unsaved.push(Annotation { object, key: SITE, value: site.to_string() });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, typed};

    fn texts(sites: impl IntoIterator<Item = Site>) -> Vec<String> {
        sites.into_iter().map(|site| site.to_string()).collect()
    }

    fn unsaved(stored: &Stored) -> Vec<String> {
        stored.unsaved.iter().map(|unsaved| format!("{} {}", unsaved.object.name(), unsaved.value)).collect()
    }

    /// A project of 0.5.0 with the sites a.lan and b.lan, after its conversion.
    fn with_sites(ingresses: &[(&str, &str)]) -> Stored {
        let settings =
            json!({"sites": [{"service": "web", "host": "a.lan"}, {"service": "web", "host": "b.lan"}]});
        let ingresses = ingresses.iter().map(|(name, site)| {
            typed(json!({"metadata": {"name": name, "annotations": {"compose.isopod.io/site": site}}}))
        });

        let mut stored =
            Stored { settings: typed(settings), ingresses: ingresses.collect(), ..Stored::default() };
        stored.move_sites_to_ingresses();
        stored
    }

    #[test]
    fn a_site_moves_from_the_settings_to_an_ingress_that_records_none() {
        let stored = with_sites(&[("a.lan", "my_app:81=a.lan"), ("b.lan", "")]);

        assert_eq!(texts(stored.ingresses.iter().filter_map(site_of)), ["my_app:81=a.lan", "web=b.lan"]);
        assert_eq!(unsaved(&stored), ["b.lan web=b.lan"]);
        assert!(stored.settings.earlier_sites.is_empty() && stored.lost_sites.is_empty());
    }

    #[test]
    fn a_site_whose_ingress_is_gone_is_not_published_again() {
        let stored = with_sites(&[("b.lan", "")]);

        assert_eq!(texts(stored.ingresses.iter().filter_map(site_of)), ["web=b.lan"]);
        assert!(stored.settings.earlier_sites.is_empty());
        assert_eq!(texts(stored.lost_sites), ["web=a.lan"]);
    }

    #[test]
    fn a_service_without_a_record_of_its_tag_gets_that_of_the_settings() {
        let project = testing::project(json!({"name": "blog", "services": {"web": {"image": "app"}}}));
        let key = "image.compose.isopod.io/web";

        for (recorded, converted, saved) in [("", "last", &["web last"][..]), ("own", "own", &[])] {
            let metadata =
                json!({"name": "web", "annotations": {"compose.isopod.io/tagged-image": recorded}});
            let mut stored = Stored {
                record: typed(json!({"metadata": {"annotations": {key: format!("app@good {recorded}")}}})),
                settings: typed(json!({"project": "blog", "images": {"app": {"id": "last"}}})),
                workloads: vec![testing::workload(json!({"metadata": metadata}))],
                ..Stored::default()
            };

            stored.record_tagged_images(&project);

            assert_eq!(stored.workloads[0].annotation(TAGGED_IMAGE), converted);
            assert_eq!(stored.record.annotation(key), format!("app@good {converted}"));
            assert_eq!(unsaved(&stored), saved);
        }
    }
}
