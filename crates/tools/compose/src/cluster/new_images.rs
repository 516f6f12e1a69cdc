//! Finds the services to which a plan gives other images, so that their data is saved first. Pure.

use std::collections::BTreeSet;

use application::Workload;
use journal::updates::ImageChange;

use super::kept_images::CurrentImages;
use crate::names::object_name;
use crate::object::{Meta, image_in, revision};

/// The project before an `up`.
pub struct Before<'a> {
    pub images: &'a CurrentImages,
    pub workloads: &'a [Workload],
    /// The services that the `up` does not remove.
    pub staying_services: &'a [String],
}

impl Before<'_> {
    /// Returns the change of image that `planned` makes, if any. A service that is down counts with its last image, and
    /// a renamed service with that of its predecessor.
    pub fn change_by(&self, planned: &Workload) -> Option<ImageChange> {
        let live = self.workloads.iter().find(|live| live.name() == planned.name());
        if live.is_some_and(|live| revision(live) == revision(planned)) {
            return None;
        }

        let old = self.images.of(planned.name()).or_else(|| self.image_of_predecessor(planned))?;
        let container = planned.template.spec.as_ref()?.containers.first()?;
        let new = image_in(&planned.template.spec);
        (old != new).then(|| ImageChange {
            kind: planned.kind().to_owned(),
            name: planned.name().to_owned(),
            container: container.name.clone(),
            old: old.to_owned(),
            new: new.to_owned(),
        })
    }

    /// The image of a service that is being removed, and whose files `planned` takes over.
    fn image_of_predecessor(&self, planned: &Workload) -> Option<&str> {
        let stays =
            |live: &Workload| self.staying_services.iter().any(|name| object_name(name) == live.name());
        let mut removed = self.workloads.iter().filter(|live| !stays(live) && !live.is_one_off());

        let predecessor = removed.find(|live| !storage_of(live).is_disjoint(&storage_of(planned)))?;
        Some(image_in(&predecessor.template.spec))
    }
}

/// The names of the workload's claims, and its host paths.
fn storage_of(workload: &Workload) -> BTreeSet<&str> {
    let volumes = workload.template.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let names = volumes.filter_map(|volume| match &volume.persistent_volume_claim {
        Some(claim) => Some(claim.claim_name.as_str()),
        None => Some(volume.host_path.as_ref()?.path.as_str()),
    });
    names.filter(|name| !application::is_machine_interface(name)).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1;
    use serde_json::json;

    use super::*;
    use crate::cluster::kept_images::remembered;
    use crate::names::REVISION;
    use crate::testing::{self, typed};

    fn service(name: &str, image: &str, claim: &str) -> Workload {
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
        let spec = json!({"containers": [{"name": name, "image": image}], "volumes": volumes});
        let template =
            json!({"metadata": {"annotations": {REVISION: format!("{image} {claim}")}}, "spec": spec});
        testing::workload(json!({"metadata": {"name": name}, "spec": {"template": template}}))
    }

    #[test]
    fn a_new_image_is_found_also_after_down_and_under_a_new_name() {
        let web = [service("web", "app:1", "data")];
        let down: v1::Namespace = typed(json!({"metadata": {"annotations": remembered(&web)}}));
        let up = v1::Namespace::default();

        for (case, record, workloads, planned, old) in [
            ("unchanged", &up, &web[..], service("web", "app:1", "data"), None),
            ("another volume", &up, &web, service("web", "app:1", "other"), None),
            ("a raised tag", &up, &web, service("web", "app:2", "data"), Some("app:1")),
            ("raised after down", &down, &[], service("web", "app:2", "data"), Some("app:1")),
            ("renamed and raised", &up, &web, service("site", "app:2", "data"), Some("app:1")),
            ("another service", &up, &web, service("site", "app:2", "other"), None),
        ] {
            let project = testing::project(json!({"services": {planned.name(): {"image": "app"}}}));
            let images = &CurrentImages::new(&project, record, workloads);
            let before = Before { images, workloads, staying_services: &[planned.name().to_owned()] };

            assert_eq!(before.change_by(&planned).map(|change| change.old).as_deref(), old, "{case}");
        }
    }
}
