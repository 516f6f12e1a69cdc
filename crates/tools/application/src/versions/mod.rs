//! Which versions an application runs, and which newer ones wait.
//!
//! `isopod update` asks the registries, and keeps the result in one ConfigMap in each namespace: a [`StoredCheck`].
//! [`Checks::read`] gets these with the caller's rights, and the pure [`Checks::versions_of`] compares them with the
//! images that an application has now.
//!
//! A result is about an image, and not about a workload. Newer tags count only while a container has the tag that was
//! checked, and a newer image only while a pod runs a digest that was found outdated. So a stale result marks nothing.
//!
//! Whoever may write to a namespace can forge its result. Show all of its texts as text.

mod stored;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use client::{ApiError, JsonApi, Resource, Selection};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use terminal::command;

pub use self::stored::{CONFIG_MAP, ImageCheck, KEY, MovedTag, StoredCheck};
use crate::compose::FAILED_IMAGES;
use crate::image_names::{digest_in, short, without_digest};
use crate::image_version::{Labels, versioned_name};
use crate::object_ref::annotation;
use crate::{Application, ContainerImage, DeployerKind, Workload, advice};

/// The results of the last checks, by namespace.
#[derive(Clone, Debug, Default)]
pub struct Checks(pub BTreeMap<String, StoredCheck>);

/// The versions of one application.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Versions {
    /// Each image once, in the order of the workloads. Isopod's own init containers are left out.
    pub images: Vec<ImageVersion>,
    /// Whether any image has something that waits. See [`ImageVersion::waiting`].
    pub is_waiting: bool,
    /// When the registries were last asked about its present images: the oldest of their times. `None` if they never were.
    pub checked_at: Option<Timestamp>,
    /// The command that installs the newer images of its present tags. `None` if there are none, or if only the
    /// application's deployer may change images.
    pub update_command: Option<String>,
    /// The command that backs its data up. `None` unless it has data, and a new major version waits.
    pub backup_command: Option<String>,
}

/// One image of an application.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageVersion {
    /// The name as its owner wrote it, without a digest, such as `ghost:6`.
    pub image: String,
    /// The version in the running image's label, such as `6.7.1`, unless it contradicts the tag. Otherwise it is the
    /// tag, if that is a version.
    pub version: Option<String>,
    /// The digest that runs, such as `sha256:3f1c…`. `None` if no pod shows it, or if the image is from no registry.
    pub digest: Option<String>,
    /// The other image to which the same tag points now.
    pub newer_image: Option<NewerImage>,
    /// The newest tags of the same form, the nearest first, such as `1.2.9` and `2.0.1`. No command installs them.
    pub newer_tags: Vec<NewerTag>,
    /// A sentence without a full stop for each place where the owner changes this image. Empty unless it has newer tags,
    /// or a newer image that only its deployer may install.
    pub where_to_change: Vec<String>,
    /// When its registry was last asked. `None` if it never was about this tag.
    pub checked_at: Option<Timestamp>,
    /// Why that check may have missed something, such as `example.org: it does not answer`.
    pub problem: Option<String>,
}

/// The image to which a tag has moved.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NewerImage {
    pub digest: String,
    /// The version in its label. It equals the running version if the image was only rebuilt.
    pub version: Option<String>,
    /// Whether a failed update or an undo has taken it back. It then does not wait, and needs `--retry`.
    pub was_taken_back: bool,
}

/// A tag with a higher version than the one that runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewerTag {
    /// Such as `17-alpine`.
    pub tag: String,
    /// Whether it is a new major version, which may migrate the data. The owner should make a backup first.
    pub is_major: bool,
}

/// Such as `2.0.1 (major)`.
impl std::fmt::Display for NewerTag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.tag, if self.is_major { " (major)" } else { "" })
    }
}

impl Checks {
    /// Reads the results of one namespace, or of all, with one request.
    pub async fn read(api: &JsonApi, namespace: Option<&str>) -> Result<Checks, ApiError> {
        let selection = namespace.map_or_else(Selection::all, Selection::namespace).with_name(CONFIG_MAP);
        let config_maps: Vec<Value> = api.list_selected(&Resource::of::<ConfigMap>(), &selection).await?;

        let checks = config_maps.iter().filter_map(|config_map| {
            Some((config_map["metadata"]["namespace"].as_str()?.to_owned(), StoredCheck::of(config_map)))
        });
        Ok(Checks(checks.collect()))
    }

    /// The version labels that the checks of a namespace have seen, also of images that no longer run.
    pub fn labels(&self, namespace: &str) -> Labels {
        self.0.get(namespace).map(|check| check.labels.clone()).unwrap_or_default()
    }

    /// Whether the tag of a container pointed to another image than its pods run, even to one that was taken back.
    pub(crate) fn has_moved(
        &self,
        application: &Application,
        workload: &Workload,
        container: &ContainerImage,
    ) -> bool {
        let check = self.0.get(&application.namespace);
        check
            .is_some_and(|check| image_version(check, application, workload, container).newer_image.is_some())
    }

    /// The versions of an application. Without a check, they are only what its tags say.
    pub fn versions_of(&self, application: &Application) -> Versions {
        let unchecked = StoredCheck::default();
        let check = self.0.get(&application.namespace).unwrap_or(&unchecked);

        let mut images: Vec<ImageVersion> = Vec::new();
        for workload in &application.workloads {
            for container in workload.images.iter().filter(|container| !container.is_isopods_own()) {
                add(&mut images, image_version(check, application, workload, container));
            }
        }

        let Application { namespace, name, .. } = application;
        let can_update =
            !application.is_deployed_by_other() && images.iter().any(ImageVersion::has_due_image);
        let needs_backup = !application.data.is_empty()
            && images.iter().flat_map(|image| &image.newer_tags).any(|newer| newer.is_major);
        Versions {
            is_waiting: images.iter().any(|image| !image.waiting().is_empty()),
            checked_at: images.iter().filter_map(|image| image.checked_at).min(),
            update_command: can_update.then(|| advice::isopod(command!("update -n", namespace, name))),
            backup_command: needs_backup
                .then(|| advice::isopod(command!("backup create -n", namespace, name))),
            images,
        }
    }
}

/// The version labels of a namespace's images. They are empty if they cannot be read, so that digests are shown instead.
pub async fn read_labels(api: &JsonApi, namespace: &str) -> Labels {
    match Checks::read(api, Some(namespace)).await {
        Ok(checks) => checks.labels(namespace),
        Err(error) => {
            tracing::debug!(%error, namespace, "failed to read the versions of images");
            Labels::default()
        }
    }
}

impl ImageVersion {
    /// The last part of the image's name, such as `ghost` for `example.org/team/ghost:6`.
    pub fn program(&self) -> &str {
        let last = self.image.rsplit('/').next().unwrap_or_default();
        last.split_once(':').map_or(last, |(program, _)| program)
    }

    /// What waits, for people: the version or else the first digits of the newer image, and then the newer tags.
    pub fn waiting(&self) -> Vec<String> {
        let newer_image = self.newer_image.as_ref().filter(|_| self.has_due_image());
        let newer_image = newer_image.map(|newer| match &newer.version {
            Some(version) if newer.version == self.version => format!("{version} ({})", short(&newer.digest)),
            Some(version) => version.clone(),
            None => short(&newer.digest),
        });

        let tags = self.newer_tags.iter().map(|newer| newer.tag.clone());
        let tags: Vec<String> = tags.filter(|tag| newer_image.as_ref() != Some(tag)).collect();
        newer_image.into_iter().chain(tags).collect()
    }

    fn has_due_image(&self) -> bool {
        self.newer_image.as_ref().is_some_and(|newer| !newer.was_taken_back)
    }
}

/// Adds a container's image, unless another container has it too. A workload without pods shows no digest.
fn add(images: &mut Vec<ImageVersion>, new: ImageVersion) {
    let is_same = |known: &&mut ImageVersion| {
        known.image == new.image
            && (known.digest == new.digest || known.digest.is_none() || new.digest.is_none())
    };
    let Some(known) = images.iter_mut().find(is_same) else { return images.push(new) };

    let places: BTreeSet<String> =
        known.where_to_change.iter().chain(&new.where_to_change).cloned().collect();
    if known.digest.is_none() {
        *known = new;
    }
    known.where_to_change = places.into_iter().collect();
}

fn image_version(
    check: &StoredCheck,
    application: &Application,
    workload: &Workload,
    container: &ContainerImage,
) -> ImageVersion {
    let name = without_digest(&container.image);
    let result = check.images.get(name);
    let digests: Vec<&str> = match digest_in(&container.image) {
        Some(pinned) => vec![pinned],
        None => container.digests.iter().map(String::as_str).collect(),
    };

    let moved = result.and_then(|result| result.moved.as_ref());
    let outdated = digests.iter().find(|digest| moved.is_some_and(|moved| moved.outdated.contains(**digest)));
    let newer_image = moved.filter(|_| outdated.is_some()).map(|moved| {
        let mut failed = annotation(&workload.metadata, FAILED_IMAGES).unwrap_or_default().split_whitespace();
        NewerImage {
            digest: moved.to.clone(),
            version: check.labels.version_under(name, &moved.to).map(str::to_owned),
            was_taken_back: moved.was_taken_back || failed.any(|image| digest_in(image) == Some(&moved.to)),
        }
    });

    let digest = outdated.or(digests.first()).copied();
    let tag = versioned_name(name).and_then(|name| name.rsplit(':').next());
    let mut version = ImageVersion {
        image: name.to_owned(),
        version: digest
            .and_then(|digest| check.labels.version_under(name, digest))
            .or(tag)
            .map(str::to_owned),
        digest: digest.map(str::to_owned),
        newer_image,
        newer_tags: result.map(|result| result.newer_tags.clone()).unwrap_or_default(),
        where_to_change: Vec::new(),
        checked_at: result.map(|result| result.time),
        problem: result.and_then(|result| result.problem.clone().or(result.tags_problem.clone())),
    };

    if !version.newer_tags.is_empty() || version.has_due_image() && application.is_deployed_by_other() {
        version.where_to_change.push(where_to_change(application, workload, container, &version.newer_tags));
    }
    version
}

/// Says where a container's tag is written, as a sentence without its full stop. A command in it sets the nearest tag.
fn where_to_change(
    application: &Application,
    workload: &Workload,
    container: &ContainerImage,
    newer_tags: &[NewerTag],
) -> String {
    let object = &workload.object;
    let Some(deployer) = &application.deployer else {
        let sentence =
            format!("Change the image of the container {} in the manifest of {object}", container.container);
        let repository = without_digest(&container.image).rsplit_once(':').map(|(repository, _)| repository);

        // The template of a Job cannot be changed.
        return match repository.zip(newer_tags.first()).filter(|_| object.kind != "Job") {
            Some((repository, nearest)) => {
                let assignment = format!("{}={repository}:{}", container.container, nearest.tag);
                let command = advice::kubectl(command!("set image -n", object.namespace, object, assignment));
                format!("{sentence}, or run: {command}")
            }
            None => sentence,
        };
    };

    match deployer.kind {
        DeployerKind::Compose => {
            let service = workload.compose_service().unwrap_or(&object.name);
            let origin = application.project.as_ref().map(|project| project.origin.as_str());
            let file = origin.filter(|origin| !origin.is_empty()).unwrap_or("the Compose file");
            let up = advice::isopod("compose up");
            format!("Change the image of the service {service} in {file}, and run there: {up}")
        }
        DeployerKind::Helm => {
            format!(
                "Change the image's tag in the values of {deployer}, or take a newer chart, with helm upgrade"
            )
        }
        DeployerKind::HelmChart | DeployerKind::FluxHelmRelease => {
            let place = if deployer.kind == DeployerKind::HelmChart { "" } else { ", in its repository" };
            format!("Change the image's tag in the values of {deployer}, or the version of its chart{place}")
        }
        DeployerKind::ArgoCd | DeployerKind::FluxKustomization => {
            format!("Change the image of {object} in the source of {deployer}")
        }
        DeployerKind::Manifests => {
            format!("Change the image of {object} in {deployer}, on every server that has the file")
        }
        DeployerKind::Operator { .. } => format!("Change the image or the version in {deployer}"),
    }
}
