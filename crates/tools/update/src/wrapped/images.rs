//! Finds out which images a wrapped command has changed. Pure.

use std::collections::BTreeSet;

use application::image_names::{digest_in, pinned};
use application::{Application, ContainerImage, Workload};

use crate::record::Change;
use crate::registry::Answers;
use crate::survey::{State, Survey, pull_policy};

/// Returns each container of the application's lasting workloads as a change to the image that it has now.
pub fn present(survey: &Survey, application: &Application) -> Vec<Change> {
    let lasting = application.workloads.iter().filter(|workload| !runs_once(workload));
    let changes = lasting.flat_map(|workload| {
        let pods = survey.pods_of(workload);
        let nodes: BTreeSet<String> =
            pods.iter().filter_map(|pod| pod.spec.as_ref()?.node_name.clone()).collect();

        workload.images.iter().map(move |container| Change {
            kind: workload.object.kind.clone(),
            name: workload.object.name.clone(),
            container: container.container.clone(),
            written: container.image.clone(),
            old: container.image.clone(),
            new: container.image.clone(),
            nodes: nodes.clone(),
            moves_tag: false,
        })
    });
    changes.collect()
}

/// As [`present`], before the command runs. A container that pulls its tag at every start gets another image from the
/// mere stop, unless the registry's `answers` say that the tag has not moved. Its old image is named by digest.
pub fn before_command(survey: &Survey, application: &Application, answers: &Answers) -> Vec<Change> {
    let mut changes = present(survey, application);
    for image in survey.images_of(application) {
        let container = image.container;
        let may_move = pulls_tag(image.workload, container) && image.state(answers) != State::Current;

        let is_own =
            |change: &&mut Change| change.is_of(image.workload) && change.container == container.container;
        if let Some((change, running)) = changes.iter_mut().find(is_own).zip(image.running.first())
            && may_move
        {
            change.old = pinned(&container.image, &running.digest, false);
        }
    }
    changes
}

/// Whether [`before_command`] needs the registry's answers. A registry that is out of reach would delay the update.
pub fn needs_registry(application: &Application) -> bool {
    let mut workloads = application.workloads.iter();
    workloads.any(|workload| workload.images.iter().any(|container| pulls_tag(workload, container)))
}

/// Whether the container pulls a tag at every start.
fn pulls_tag(workload: &Workload, container: &ContainerImage) -> bool {
    pull_policy(workload, &container.container) == "Always" && digest_in(&container.image).is_none()
}

/// Returns the containers of `before` that have another image `now`, or whose tag may have moved.
pub fn changed(before: &[Change], now: &[Change]) -> Vec<Change> {
    let with_present_image = |earlier: &Change| {
        let present = now.iter().find(|own| is_same_container(own, earlier))?;
        Some(Change { new: present.new.clone(), ..earlier.clone() })
    };
    before.iter().filter_map(with_present_image).filter(|change| change.new != change.old).collect()
}

/// Whether the application has a container `now` that it did not have `before`.
pub fn has_added(before: &[Change], now: &[Change]) -> bool {
    now.iter().any(|present| !before.iter().any(|earlier| is_same_container(present, earlier)))
}

fn is_same_container(one: &Change, other: &Change) -> bool {
    (&one.kind, &one.name, &one.container) == (&other.kind, &other.name, &other.container)
}

/// Whether the workload is a Job or a pod without a controller, as the hooks of a chart are.
pub fn runs_once(workload: &Workload) -> bool {
    matches!(workload.object.kind.as_str(), "Job" | "Pod")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{answers, deployment, survey};

    #[test]
    fn a_container_has_changed_if_it_has_another_name_or_pulls_a_tag_that_may_have_moved() {
        for (case, policy, running, is_reachable, later, expected) in [
            ("the same image", "IfNotPresent", "old", true, "app:1", None),
            ("a raised tag", "IfNotPresent", "old", true, "app:2", Some(("app:1", "app:2"))),
            ("a current tag", "Always", "new", true, "app:1", None),
            ("a moved tag", "Always", "old", true, "app:1", Some(("app:1@sha256:old", "app:1"))),
            ("a silent registry", "Always", "new", false, "app:1", Some(("app:1@sha256:new", "app:1"))),
        ] {
            let mut objects = deployment("web", "app:1", &format!("app@sha256:{running}"));
            objects[0]["spec"]["template"]["spec"]["containers"][0]["imagePullPolicy"] = policy.into();
            let (earlier, later) = (survey(&objects), survey(&deployment("web", later, "")));

            let before = before_command(&earlier, &earlier.listing.applications[0], &answers(is_reachable));
            let changes = changed(&before, &present(&later, &later.listing.applications[0]));

            let found: Vec<_> = changes.iter().map(|change| (&*change.old, &*change.new)).collect();
            assert_eq!(found, Vec::from_iter(expected), "{case}");
            assert_eq!(needs_registry(&earlier.listing.applications[0]), policy == "Always", "{case}");
        }
    }
}
