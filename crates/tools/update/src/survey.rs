//! Finds the images that an application runs, and compares them with the images to which their tags point now.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use application::compose::{FAILED_IMAGES, FAILED_IMAGES_PREFIX};
use application::image_names::digest_in;
use application::newer_tags::is_version;
use application::{Application, ContainerImage, Listing, ObjectRef, Objects, Readiness, Workload};
use client::JsonApi;
use erased::Sort;
use journal::updates::{UpdateOutcome, UpdateSummary};
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Node, Pod, PodSpec};
use recovery::typed::annotation;
use serde::Serialize;

use crate::reference::{Reference, Tag};
use crate::registry::{Answers, Running};
use crate::services;

/// The Watchtower labels, as key and value, that exclude a container from updates. `isopod update` honours them too.
const HOLD_LABELS: [(&str, &str); 2] = [
    ("com.centurylinklabs.watchtower.enable", "false"),
    ("com.centurylinklabs.watchtower.monitor-only", "true"),
];

/// The applications of one namespace or of the cluster, and the objects from which they are derived.
#[derive(Default)]
pub struct Survey {
    pub objects: Objects,
    pub listing: Listing,
    /// The CPU architecture of each node, by the node's name. Empty until [`Survey::with_nodes`] is called.
    pub architectures: BTreeMap<String, String>,
    /// The names of the nodes that are not ready. Empty until [`Survey::with_nodes`] is called.
    pub unready_nodes: BTreeSet<String>,
    /// The updates in the journal, oldest first. Empty unless the survey is for choosing updates.
    pub updates: Vec<UpdateSummary>,
}

/// The image of one container of a workload.
pub struct ImageUse<'a> {
    pub workload: &'a Workload,
    pub container: &'a ContainerImage,
    pub reference: Reference,
    /// The digests that the workload's pods run for this container, the oldest pod first. If no pod shows one, this has
    /// the digest in the template's image name, or else the digests that the application's other containers run under
    /// the same name.
    pub running: Vec<Running>,
    /// True if the container is in a Job, and a long-running service of the application has the same tag. The Job then
    /// gets the new image only together with that service.
    pub follows_others: bool,
    /// The images, each named with its digest, that the workload was updated to before, and that a failed update or an
    /// undo has removed. They are installed again only with `--retry`.
    failed: Vec<String>,
}

/// How a running image compares with the image to which its tag points in the registry now.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "state", rename_all = "camelCase")]
pub enum State {
    Newer { from: String, to: String },
    Unknown { reason: String },
    Local,
    DigestOnly,
    Current,
}

impl Survey {
    pub fn new(objects: Objects) -> Survey {
        Survey { listing: application::derive(&objects), objects, ..Survey::default() }
    }

    pub async fn read(api: &JsonApi, namespace: Option<&str>) -> Result<Survey> {
        Ok(Survey::new(Objects::read(api, namespace).await?))
    }

    /// Adds the nodes' architectures and readiness. Without the nodes, the images of all architectures are compared.
    pub fn with_nodes(mut self, nodes: Vec<Node>) -> Survey {
        let unready = nodes.iter().filter(|node| !is_ready(node));
        self.unready_nodes = unready.filter_map(|node| node.metadata.name.clone()).collect();

        let of_node = |node: Node| Some((node.metadata.name?, node.status?.node_info?.architecture));
        self.architectures = nodes.into_iter().filter_map(of_node).collect();
        self
    }

    /// Returns the survey, but fails if some kind of object could not be read, so that nothing is decided on a part of
    /// an application.
    pub fn complete(self) -> Result<Survey> {
        match self.listing.unread.first() {
            Some(unread) => anyhow::bail!("cannot read the {}: {}", unread.resource, unread.reason),
            None => Ok(self),
        }
    }

    pub fn workloads(&self) -> impl Iterator<Item = &Workload> {
        self.listing.applications.iter().flat_map(|application| &application.workloads)
    }

    /// Returns the workload's pods, oldest first.
    pub fn pods_of(&self, workload: &Workload) -> Vec<&Pod> {
        let is_own = |pod: &&Pod| {
            pod.metadata.namespace.as_ref() == Some(&workload.object.namespace)
                && pod.metadata.name.as_ref().is_some_and(|name| workload.pods.contains(name))
        };

        let mut pods = Vec::from_iter(self.objects.pods.iter().filter(is_own));
        pods.order_by_key(|pod| pod.metadata.creation_timestamp.clone());
        pods
    }

    /// Returns the image of each container of the application, without the init containers that Isopod adds. A Job
    /// counts only if it is a Compose service, and another service waits for it or a long-running service has the same
    /// image.
    pub fn images_of<'a>(&self, application: &'a Application) -> Vec<ImageUse<'a>> {
        let mut uses: Vec<ImageUse<'a>> = application
            .workloads
            .iter()
            .filter(|workload| workload.object.kind != "Job" || services::runs_once(workload))
            .flat_map(|workload| {
                workload.images.iter().map(move |container| self.image_use(application, workload, container))
            })
            .filter(|image| {
                !(image.container.is_init && Reference::parse(&image.container.image) == Reference::Local)
            })
            .collect();

        let lasting = Vec::from_iter(
            uses.iter().filter(|image| !image.is_of_job()).map(|image| image.reference.clone()),
        );
        for image in uses.iter_mut().filter(|image| image.is_of_job()) {
            image.follows_others =
                matches!(image.reference, Reference::Tag(_)) && lasting.contains(&image.reference);
        }
        uses.retain(|image| {
            !image.is_of_job() || image.follows_others || services::is_awaited(application, image.workload)
        });

        // A CronJob without pods would run the same digests as the application's other workloads with that image.
        for index in 0..uses.len() {
            let is_same = |other: &&ImageUse<'_>| other.container.image == uses[index].container.image;
            let known = uses.iter().filter(is_same).find(|other| !other.running.is_empty());
            if let Some(running) = known.map(|known| known.running.clone())
                && uses[index].running.is_empty()
            {
                uses[index].running = running;
            }
        }
        uses
    }

    fn image_use<'a>(
        &self,
        application: &Application,
        workload: &'a Workload,
        container: &'a ContainerImage,
    ) -> ImageUse<'a> {
        let mut reference = Reference::of(application, &container.image);
        if pull_policy(workload, &container.container) == "Never" {
            reference = Reference::Local;
        }

        let pin = digest_in(&container.image);
        let mut running = Vec::new();
        for pod in self.pods_of(workload) {
            let Some(spec) = &pod.spec else { continue };
            let has_image = find_container(spec, &container.container)
                .is_some_and(|found| found.image.as_ref() == Some(&container.image));
            let status = statuses(pod).find(|status| status.name == container.container);
            let Some(status) = status.filter(|status| has_image && !status.image_id.is_empty()) else {
                continue;
            };

            let architecture = spec.node_name.as_ref().and_then(|node| self.architectures.get(node)).cloned();
            match pin.or(digest_in(&status.image_id)) {
                Some(digest) => running.push(Running { digest: digest.to_owned(), architecture }),
                None => reference = Reference::Local,
            }
        }

        if running.is_empty() {
            running.extend(pin.map(|digest| Running { digest: digest.to_owned(), architecture: None }));
        }
        ImageUse {
            workload,
            container,
            reference,
            running,
            follows_others: false,
            failed: self.failed_images(workload),
        }
    }

    /// Returns the images that a failed update or an undo has removed from the workload. That includes the failed
    /// images of an earlier workload of the same name, which `compose down` has recorded on the namespace. The journal
    /// knows the recent ones too, even if the workload was deleted and then restored from an earlier backup.
    fn failed_images(&self, workload: &Workload) -> Vec<String> {
        let ObjectRef { kind, namespace, name } = &workload.object;
        let mut namespaces = self.objects.namespaces.iter().map(|record| &record.metadata);
        let record = namespaces.find(|record| record.name.as_ref() == Some(namespace));
        let earlier = record.and_then(|record| annotation(record, &format!("{FAILED_IMAGES_PREFIX}{name}")));

        let lists = annotation(&workload.metadata, FAILED_IMAGES).into_iter().chain(earlier);
        let noted = lists.flat_map(str::split_whitespace);

        let mut outcomes: BTreeMap<&str, UpdateOutcome> = BTreeMap::new();
        for update in self.updates.iter().filter(|update| update.namespace == *namespace) {
            let own = update.changes.iter().filter(|change| change.kind == *kind && change.name == *name);
            outcomes.extend(own.filter_map(|change| Some((change.new.as_str(), update.outcome?))));
        }
        outcomes.retain(|_, latest| latest.is_undone());

        noted.chain(outcomes.into_keys()).map(str::to_owned).collect()
    }
}

impl ImageUse<'_> {
    /// Whether the workload has had the image with this digest before, and a failed update or an undo has removed it.
    pub fn has_failed_with(&self, digest: &str) -> bool {
        self.failed.iter().any(|image| digest_in(image) == Some(digest))
    }

    /// Returns the key of the Watchtower label that excludes the workload from updates, if it has one. Such a workload
    /// is updated only if the user names it. Compose's labels are annotations of the pod template.
    pub fn hold(&self) -> Option<&'static str> {
        let metadata = self.workload.template.metadata.as_ref()?;
        HOLD_LABELS
            .into_iter()
            .find(|(key, value)| annotation(metadata, key) == Some(*value))
            .map(|(key, _)| key)
    }

    /// Whether `name` is the name of the container's workload, or of its Compose service.
    pub fn is_of(&self, name: &str) -> bool {
        self.workload.object.name == name || self.workload.compose_service() == Some(name)
    }

    fn is_of_job(&self) -> bool {
        self.workload.object.kind == "Job"
    }

    /// Returns the tag whose present digest the registry is to be asked for. `None` if the image has no tag in a
    /// registry, or if there is no running digest to compare with.
    pub fn tag_to_ask(&self) -> Option<&Tag> {
        match &self.reference {
            Reference::Tag(tag) if !self.running.is_empty() => Some(tag),
            _ => None,
        }
    }

    /// Returns the image's tag if the image is from a registry and the tag names a version, so that newer tags are
    /// worth listing. That also holds if the image is pinned to a digest, or has no pod.
    pub fn version_tag(&self) -> Option<Tag> {
        match Reference::parse(&self.container.image) {
            Reference::Tag(tag) if self.reference != Reference::Local && is_version(&tag.tag) => Some(tag),
            _ => None,
        }
    }

    /// Whether the registries' `answers` leave it unknown if the image is current, so that an update may have been
    /// missed. False if a Watchtower label excludes the workload from updates, or if there is nothing to compare
    /// because the workload is not meant to have a pod.
    pub fn is_unchecked(&self, answers: &Answers) -> bool {
        let is_idle = self.running.is_empty() && self.workload.readiness >= Readiness::Ready;
        matches!(self.state(answers), State::Unknown { .. }) && self.hold().is_none() && !is_idle
    }

    pub fn state(&self, answers: &Answers) -> State {
        let unknown = |reason: &str| State::Unknown { reason: reason.to_owned() };
        let answer = match &self.reference {
            Reference::Local => return State::Local,
            Reference::DigestOnly => return State::DigestOnly,
            Reference::Invalid => return unknown("it is not a valid name of an image"),
            Reference::Tag(_) => self.tag_to_ask().and_then(|tag| answers.get(tag)),
        };

        match answer {
            None => unknown("no pod shows which image runs"),
            Some(Err(reason)) => unknown(reason),
            Some(Ok(answer)) => match self.running.iter().find(|image| answer.outdated.contains(*image)) {
                Some(old) => State::Newer { from: old.digest.clone(), to: answer.digest.clone() },
                None => State::Current,
            },
        }
    }
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

pub fn find_container<'a>(spec: &'a PodSpec, name: &str) -> Option<&'a Container> {
    spec.containers
        .iter()
        .chain(spec.init_containers.iter().flatten())
        .find(|container| container.name == name)
}

pub fn pull_policy<'a>(workload: &'a Workload, container: &str) -> &'a str {
    let container = workload.template.spec.as_ref().and_then(|spec| find_container(spec, container));
    container.and_then(|container| container.image_pull_policy.as_deref()).unwrap_or_default()
}

/// Returns the statuses of the pod's init containers and containers.
pub fn statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten()
}

pub fn has_ended(pod: &Pod) -> bool {
    matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
}

#[cfg(test)]
mod tests {
    use crate::testing::{answers, deployment, survey};

    #[test]
    fn an_image_is_current_only_if_its_registry_has_said_so() {
        for (image, image_id, is_reachable, expected) in [
            ("app:1", "app@sha256:new", true, "current"),
            ("app:1", "app@sha256:old", true, "newer"),
            ("app:1@sha256:old", "", true, "newer"),
            ("app:1", "app@sha256:new", false, "unknown"),
            ("app:1", "", true, "unknown"),
            ("app:1", "sha256:imported", true, "local"),
            ("app@sha256:old", "app@sha256:old", true, "digestOnly"),
        ] {
            let survey = survey(&deployment("web", image, image_id));
            let state = survey.images_of(&survey.listing.applications[0])[0].state(&answers(is_reachable));
            assert_eq!(serde_json::json!(state)["state"], expected, "{image} {image_id}");
        }
    }

    #[test]
    fn the_journal_holds_back_an_image_although_its_workload_was_created_again() {
        use journal::updates::UpdateOutcome::{Held, ImagesUndone};

        for (name, outcomes, is_held_back) in [
            ("web", &[ImagesUndone][..], true),
            ("web", &[ImagesUndone, Held], false),
            ("other", &[ImagesUndone], false),
        ] {
            let change = serde_json::json!({"kind": "Deployment", "name": name, "container": "main",
                "old": "app:1@sha256:old", "new": "app:1@sha256:new"});
            let mut survey = survey(&deployment("web", "app:1", "app@sha256:old"));
            for outcome in outcomes {
                let update = serde_json::json!({"namespace": "home", "application": name, "changes": [change], "outcome": outcome});
                survey.updates.push(serde_json::from_value(update).unwrap());
            }

            let images = survey.images_of(&survey.listing.applications[0]);
            assert_eq!(images[0].has_failed_with("sha256:new"), is_held_back, "{name} {outcomes:?}");
        }
    }

    #[test]
    fn neither_an_imported_image_nor_an_unused_one_counts_as_unchecked() {
        for (image_id, replicas, is_unchecked) in
            [("app@sha256:old", 1, true), ("sha256:imported", 1, false), ("", 1, true), ("", 0, false)]
        {
            let mut objects = deployment("web", "app:1", image_id);
            objects[0]["spec"]["replicas"] = replicas.into();
            objects[0]["status"] = serde_json::json!({});

            let survey = survey(&objects);
            let image = survey.images_of(&survey.listing.applications[0]).remove(0);
            assert_eq!(image.is_unchecked(&answers(false)), is_unchecked, "{image_id} {replicas}");
        }
    }
}
