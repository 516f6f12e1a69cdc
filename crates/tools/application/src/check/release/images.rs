//! Finds out whether a command has given a workload other images. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::pods_of;
use crate::object_ref::ObjectRef;
use crate::verdict::Observation;
use crate::workload::{ContainerImage, Workload, container_statuses};

/// The images of a namespace's workloads before a command, by workload and container.
#[derive(Clone, Default)]
pub(in crate::check) struct Images(BTreeMap<ObjectRef, BTreeMap<String, Image>>);

#[derive(Clone)]
struct Image {
    /// The image as the template names it.
    name: String,
    /// The digests or IDs of the images that the pods run under this name.
    ids: BTreeSet<String>,
}

impl Image {
    fn new(now: &Observation, workload: &Workload, own: &ContainerImage) -> Image {
        let mut ids = BTreeSet::new();
        for pod in pods_of(now, workload) {
            let mut containers = pod
                .spec
                .iter()
                .flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
            if containers.any(|found| found.name == own.container && found.image.as_ref() == Some(&own.image))
            {
                let status = container_statuses(pod).find(|status| status.name == own.container);
                let id = status.and_then(|status| status.image_id.rsplit('@').next());
                ids.extend(id.filter(|id| !id.is_empty()).map(str::to_owned));
            }
        }
        Image { name: own.image.clone(), ids }
    }

    /// Whether this is another image than `earlier`. A tag may have moved, and one image may have two names.
    fn differs_from(&self, earlier: &Image) -> bool {
        if self.ids.is_empty() || earlier.ids.is_empty() {
            return self.name != earlier.name;
        }
        !self.ids.is_subset(&earlier.ids)
    }
}

impl Images {
    pub fn new(now: &Observation) -> Images {
        let workloads = now.verdicts().flat_map(|(application, _)| &application.workloads);
        Images(workloads.map(|workload| (workload.object.clone(), images_of(now, workload))).collect())
    }

    /// Returns the workloads that have another image `now`, and the new workloads of their applications, such as a Job
    /// that migrates the data.
    pub fn changed(&self, now: &Observation) -> BTreeSet<ObjectRef> {
        let mut changed = BTreeSet::new();
        for (application, _) in now.verdicts() {
            let workloads = application.workloads.iter();
            let mut own: Vec<&Workload> =
                workloads.clone().filter(|own| self.has_changed(now, own)).collect();
            if !own.is_empty() {
                own.extend(workloads.filter(|workload| !self.0.contains_key(&workload.object)));
            }
            changed.extend(own.into_iter().map(|workload| workload.object.clone()));
        }
        changed
    }

    fn has_changed(&self, now: &Observation, workload: &Workload) -> bool {
        let Some(earlier) = self.0.get(&workload.object) else { return false };
        let images = images_of(now, workload);
        images
            .iter()
            .any(|(container, image)| earlier.get(container).is_some_and(|old| image.differs_from(old)))
    }
}

fn images_of(now: &Observation, workload: &Workload) -> BTreeMap<String, Image> {
    let own = workload.images.iter().filter(|image| !image.is_isopods_own());
    own.map(|image| (image.container.clone(), Image::new(now, workload, image))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::verdict::tests::Site;
    use crate::verdict::{Reply, WorkingPorts};

    fn running(image: &str, id: &str) -> Observation {
        let site = Site::replying(Reply::Status(200)).with(|site| {
            site.deployment["spec"]["template"]["spec"]["containers"][0]["image"] = image.into();
            site.pod["spec"]["containers"][0]["image"] = image.into();
            site.pod["status"]["containerStatuses"] = json!([{"name": "web", "imageID": id}]);
        });
        site.observe(&WorkingPorts::default())
    }

    #[test]
    fn an_image_has_changed_if_the_pods_run_another_one_whatever_its_name() {
        let before = Images::new(&running("app:1", "app@sha256:a"));

        for (case, image, id, has_changed) in [
            ("a restart", "app:1", "app@sha256:a", false),
            ("a restart that has yet to start", "app:1", "", false),
            ("a pin", "app:1@sha256:a", "app@sha256:a", false),
            ("a moved tag", "app:1", "app@sha256:b", true),
            ("a new tag that has yet to start", "app:2", "", true),
        ] {
            assert_eq!(!before.changed(&running(image, id)).is_empty(), has_changed, "{case}");
        }
    }
}
