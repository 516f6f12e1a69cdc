//! Lets a service keep the image that `isopod undo` or `isopod update` has put into its workload.
//!
//! `up` gives a service the image of its tag only if that tag has moved since the service's last `up`. The workload
//! records what the tag meant then, so an `up` that fails halfway leaves each service's record right.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use application::Workload;
use application::compose::{FAILED_IMAGES, FAILED_IMAGES_PREFIX};
use image_name::ImageName;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Map, Value, json};

use super::project::Namespace;
use super::state::container_status;
use crate::file::{Project, Service};
use crate::images::{self, Refresh};
use crate::machine::Runtime;
use crate::model::{Facts, Plan, Settings};
use crate::names::{IMAGE_PREFIX, TAGGED_IMAGE, object_name};
use crate::node_images::Images;
use crate::object::{Meta, Object, image_in};
use crate::pins;
use crate::selection::Services;

/// The image that a service runs, or ran before `down`.
#[derive(Debug, PartialEq)]
struct Current {
    image: String,
    /// The ID of the image that the service's tag meant at its last `up`, if that is known.
    tagged: Option<String>,
}

impl Current {
    /// `tagged_now` is `None` without access to the node's images.
    fn stays(&self, project: &str, reference: &str, tagged_now: Option<&str>) -> bool {
        let has_moved = self.tagged.as_deref().zip(tagged_now).is_some_and(|(then, now)| then != now);
        pins::is_pin_of(&self.image, project, reference) && !has_moved
    }
}

/// The images of a project's services before an `up`, by the names of their workloads.
pub struct CurrentImages(BTreeMap<String, Current>);

impl CurrentImages {
    /// `record` is the Namespace object.
    pub fn new(project: &Project, record: &impl Meta, workloads: &[Workload]) -> CurrentImages {
        let mut images = BTreeMap::new();
        for name in project.services.keys() {
            let key = object_name(name);
            let (image, tagged) = match workloads.iter().find(|workload| workload.name() == key) {
                Some(workload) => of_workload(workload),
                None => match record.annotation(&format!("{IMAGE_PREFIX}{key}")).split_once(' ') {
                    Some(remembered) => remembered,
                    None => continue,
                },
            };

            let tagged = Some(tagged.to_owned()).filter(|id| !id.is_empty());
            images.insert(key, Current { image: image.to_owned(), tagged });
        }
        CurrentImages(images)
    }

    /// The image of the service whose workload has this name.
    pub fn of(&self, workload: &str) -> Option<&str> {
        Some(&self.0.get(workload)?.image)
    }

    /// The workload of a service that has another image from the repository of `image`. `None` if a service has `image`.
    pub fn with_other_version_of(&self, image: &str) -> Option<&str> {
        let name = ImageName::new(image);
        let mut related = self
            .0
            .iter()
            .filter(|(_, current)| ImageName::new(&current.image).repository() == name.repository());

        let is_in_use = related.clone().any(|(_, current)| current.image == image);
        related.next().filter(|_| !is_in_use).map(|(workload, _)| workload.as_str())
    }

    /// The names under which the services have their images.
    pub fn names(&self) -> BTreeSet<String> {
        self.0.values().map(|current| current.image.clone()).collect()
    }

    /// The services of `project` that keep another image than their tag's, each with that image. `settings` have the
    /// tags' images. The service `one_off` of `run` goes with the service that it copies.
    pub fn kept(
        &self,
        project: &Project,
        one_off: Option<&str>,
        settings: &Settings,
        refresh: &Refresh,
        has_asked_node: bool,
    ) -> BTreeMap<String, String> {
        let mut kept = BTreeMap::new();
        for (name, service) in &project.services {
            let Some(current) = self.0.get(&object_name(name)) else { continue };
            let reference = project.image_of(name);
            let tagged_now =
                settings.images.get(&reference).filter(|_| has_asked_node).map(|image| &*image.id);

            if current.stays(&settings.project, &reference, tagged_now)
                && !refresh.is_asked_for(service)
                && settings.pins.get(&reference) != Some(&current.image)
            {
                kept.insert(name.clone(), current.image.clone());
            }
        }

        if let Some(one_off) = one_off
            && let Some((_, image)) =
                kept.iter().find(|(name, _)| project.image_of(name) == project.image_of(one_off))
        {
            kept.insert(one_off.to_owned(), image.clone());
        }
        kept
    }

    /// Writes into the planned workloads what their tags mean now.
    pub fn record_tags(&self, project: &Project, settings: &Settings, has_asked_node: bool, plan: &mut Plan) {
        for unit in &mut plan.units {
            let reference = project.image_of(&unit.service);
            let known = settings.images.get(&reference).map(|image| &image.id);
            let recorded = self.0.get(unit.workload.name()).and_then(|current| current.tagged.as_ref());

            if let Some(id) = if has_asked_node { known } else { recorded.or(known) } {
                unit.manifest.set_annotation(TAGGED_IMAGE, id);
            }
        }
    }
}

/// A workload's image, and its record of the tag's.
fn of_workload(workload: &Workload) -> (&str, &str) {
    (image_in(&workload.template.spec), workload.annotation(TAGGED_IMAGE))
}

/// Reads what the images declare that the services of `part` keep. Only with `may_pull` does it fetch a missing one.
pub async fn inspect(
    images: &Images<'_, impl Runtime>,
    part: &Project,
    may_pull: bool,
    facts: &mut Facts,
) -> Result<()> {
    for (name, service) in &part.services {
        let Some(image) = facts.kept_images.get(name).cloned() else { continue };
        let reference = part.image_of(name);

        let is_missing = !images.has(&image).await?;
        if is_missing && !image.contains('@') {
            terminal::note!("note: service {name}: the node lacks {image}, so the service gets {reference}");
            facts.kept_images.remove(name);
            continue;
        }
        if is_missing && may_pull {
            let pulled = images.pull(&image).await;
            pulled.with_context(|| format!("service {name}: pull {image}; --pull takes the newest"))?;
        }

        let services = [(name.clone(), Service { image: image.clone(), ..service.clone() })].into();
        let pinned = Project { services, ..Project::default() };
        images::inspect(&images.on_node, &pinned, &mut facts.settings.images).await?;

        let id = |name: &str| facts.settings.images.get(name).map(|image| &image.id);
        if id(&image) != id(&reference) {
            terminal::note!(
                "note: service {name}: it keeps its image until {reference} moves to a new one, or you pass --pull or --build"
            );
        }
    }
    Ok(())
}

/// The services whose `pods` name their image only by its tag, and run the image that the tag means in `settings`.
pub fn running_by_tag(part: &Project, settings: &Settings, pods: &[Pod]) -> Services {
    let mut services = Services::new();
    for name in part.services.keys() {
        let reference = part.image_of(name);
        let Some(image) = settings.images.get(&reference) else { continue };
        let digest = settings.pins.get(&reference).and_then(|pin| ImageName::new(pin).digest());

        let mut own = pods.iter().filter(|pod| pod.member() == object_name(name)).peekable();
        let runs_it = |pod: &Pod| {
            let running = container_status(pod).map_or("", |status| &status.image_id);
            image_in(&pod.spec) == reference
                && (running == image.id || digest.is_some_and(|digest| running.ends_with(digest)))
        };
        if own.peek().is_some() && own.all(runs_it) {
            services.insert(name.clone());
        }
    }
    services
}

/// The annotations of the namespace by which these workloads' images outlast `down`, and those that were taken back.
pub fn remembered(workloads: &[Workload]) -> Map<String, Value> {
    let mut annotations = Map::new();
    for workload in workloads.iter().filter(|workload| !workload.is_one_off()) {
        let (image, tagged) = of_workload(workload);
        annotations.insert(format!("{IMAGE_PREFIX}{}", workload.name()), json!(format!("{image} {tagged}")));

        let failed = workload.annotation(FAILED_IMAGES);
        if !failed.is_empty() {
            annotations.insert(format!("{FAILED_IMAGES_PREFIX}{}", workload.name()), json!(failed));
        }
    }
    annotations
}

/// Removes what `record`, the Namespace object, remembers of the services that have their workloads again.
pub async fn forget(namespace: &Namespace, record: &Object, plan: &Plan) -> Result<()> {
    let keys = plan.units.iter().map(|unit| format!("{IMAGE_PREFIX}{}", unit.workload.name()));
    let obsolete: Map<String, Value> =
        keys.filter(|key| !record.annotation(key).is_empty()).map(|key| (key, Value::Null)).collect();

    if obsolete.is_empty() {
        return Ok(());
    }
    namespace.remember(obsolete).await
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};
    use k8s_openapi::api::core::v1;

    use super::*;
    use crate::testing::{self, typed};

    fn workload(image: &str, tagged: &str) -> Workload {
        let template = json!({"spec": {"containers": [{"image": image}]}});
        let metadata = json!({"name": "web", "annotations": {"compose.isopod.io/tagged-image": tagged}});
        testing::workload(json!({"metadata": metadata, "spec": {"template": template}}))
    }

    /// The settings while the tag `app` means the image `id`.
    fn settings(id: &str) -> Settings {
        let stored =
            json!({"project": "blog", "images": {"app": {"id": id}}, "pins": {"app": format!("app@{id}")}});
        apimachinery::object::typed(&stored).unwrap()
    }

    fn project() -> Project {
        testing::project(json!({"name": "blog", "services": {"web": {"image": "app"}}}))
    }

    fn refresh(flags: &str) -> Refresh {
        let command = Refresh::augment_args(clap::Command::new("up").no_binary_name(true));
        Refresh::from_arg_matches(&command.get_matches_from(flags.split_whitespace())).unwrap()
    }

    #[test]
    fn a_service_keeps_its_image_until_its_tag_moves_or_the_user_asks() {
        for (image, tagged_then, tagged_now, flags, has_asked_node, is_kept) in [
            ("app@good", "bad", "bad", "", true, true),
            ("isopod.local/compose/blog/app:good", "bad", "bad", "", true, true),
            ("app@good", "bad", "bad", "--build", true, true),
            ("app@good", "bad", "bad", "--pull", true, false),
            ("app@good", "bad", "fixed", "", true, false),
            ("app@good", "bad", "fixed", "", false, true),
            ("app:1@good", "bad", "bad", "", true, false),
            // The last up failed before it reached this service.
            ("app@good", "good", "bad", "", true, false),
        ] {
            let workloads = [workload(image, tagged_then)];
            let after_down: v1::Namespace =
                typed(json!({"metadata": {"annotations": remembered(&workloads)}}));

            for (record, workloads) in [(&Default::default(), &workloads[..]), (&after_down, &[][..])] {
                let current = CurrentImages::new(&project(), record, workloads);
                let kept =
                    current.kept(&project(), None, &settings(tagged_now), &refresh(flags), has_asked_node);
                assert_eq!(
                    kept.get("web").map(String::as_str),
                    is_kept.then_some(image),
                    "{image} {tagged_then} {tagged_now} {flags} {record:?}"
                );
            }
        }
    }

    #[test]
    fn a_service_without_a_pin_is_current_only_while_it_runs_the_image_of_its_tag() {
        for (named, running, is_current) in [
            ("app", "sha256:new", true),
            ("app", "docker.io/library/app@sha256:new", true),
            ("app", "sha256:old", false),
            ("app", "", false),
            ("app@sha256:new", "sha256:new", false),
        ] {
            let pod = typed(json!({"metadata": {"labels": {crate::names::SERVICE_LABEL: "web"}},
                "spec": {"containers": [{"image": named}]},
                "status": {"containerStatuses": [{"name": "web", "imageID": running}]}}));

            let current = running_by_tag(&project(), &settings("sha256:new"), &[pod]);
            assert_eq!(current.contains("web"), is_current, "{named} {running}");
        }
    }

    #[test]
    fn the_images_that_were_undone_outlast_down() {
        let key = "failed-images.compose.isopod.io/web";
        let metadata = json!({"name": "web", "annotations": {"isopod.io/failed-images": "app@bad"}});

        assert_eq!(remembered(&[testing::workload(json!({"metadata": metadata}))])[key], "app@bad");
        assert!(!remembered(&[workload("app@good", "good")]).contains_key(key));
    }

    #[test]
    fn the_stored_records_are_read() {
        let annotations = json!({"image.compose.isopod.io/web": "app@sha256:1 sha256:2"});
        let record: v1::Namespace = typed(json!({"metadata": {"annotations": annotations}}));
        let live = workload("app@sha256:1", "sha256:2");

        for (record, workloads) in [(record, vec![]), (Default::default(), vec![live])] {
            let current = CurrentImages::new(&project(), &record, &workloads);
            assert_eq!(
                current.0["web"],
                Current { image: "app@sha256:1".into(), tagged: Some("sha256:2".into()) }
            );
        }
    }
}
