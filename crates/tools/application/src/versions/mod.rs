//! Reports which versions of its images an application runs, and which newer versions are available.
//!
//! `isopod update` asks the registries, and keeps the result in one ConfigMap in each namespace: a [`StoredCheck`].
//! [`Checks::read`] gets these results with the caller's rights, and the pure [`Checks::versions_of`] compares them
//! with the images that an application has now.
//!
//! A result is about an image, and not about a workload. Newer tags count only while a container has the tag that was
//! checked, and a newer image only while a pod runs a digest that was found outdated. So a stale result never shows an
//! update that is already installed.
//!
//! Whoever may write to a namespace can forge its result, so all strings in a result must be escaped when they are
//! shown.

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

/// The results of the last check for newer images in each namespace, by the namespace's name.
#[derive(Clone, Debug, Default)]
pub struct Checks(pub BTreeMap<String, StoredCheck>);

/// The running and the available versions of one application's images.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Versions {
    /// The application's images, each once, in the order of the workloads. Isopod's own init containers are left out.
    pub images: Vec<ImageVersion>,
    /// Whether a newer version of any image is available. An image whose installation was undone does not count. See
    /// [`ImageVersion::waiting`].
    pub is_waiting: bool,
    /// When the registries were last asked about the application's present images. If the times differ, this is the
    /// oldest. `None` if no image was ever checked.
    pub checked_at: Option<Timestamp>,
    /// The command that installs the newer images to which the application's present tags point. `None` if there are no
    /// such images, or if only the application's deployer may change images.
    pub update_command: Option<String>,
    /// The command to run before a new version is installed. `None` unless a version waits, and a controller deploys
    /// the application. The advice for all other applications saves the data by itself.
    pub backup_command: Option<String>,
}

/// The running version of one image of an application, and its available updates.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageVersion {
    /// The image's name in the pod template, without a digest, such as `ghost:6`.
    pub image: String,
    /// The running version, such as `6.7.1`. It comes from the image's label, unless that contradicts the tag, and
    /// otherwise from the tag. `None` if neither gives a version.
    pub version: Option<String>,
    /// The digest of the running image, such as `sha256:3f1c…`. `None` if no pod reports a digest, or if the image is
    /// from no registry.
    pub digest: Option<String>,
    /// The image to which the same tag points now. `None` unless the last check found that it differs from the running
    /// image.
    pub newer_image: Option<NewerImage>,
    /// The newest tags that have the same form as the running tag, such as `1.2.9` and `2.0.1`. The tag closest to the
    /// running version comes first. No command installs these tags.
    pub newer_tags: Vec<NewerTag>,
    /// Instructions for changing this image, as one sentence without a full stop for each file or object that sets it.
    /// Empty unless there are newer tags, or a newer image that only the application's deployer may install.
    pub where_to_change: Vec<String>,
    /// When the registry was last asked about this tag. `None` if it never was.
    pub checked_at: Option<Timestamp>,
    /// The error that may have made the last check miss an update, such as `example.org: it does not answer`.
    pub problem: Option<String>,
}

/// The newer image to which the tag of a running image points now.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NewerImage {
    pub digest: String,
    /// The version in the newer image's label, if it has one. It equals the running version if the image was only
    /// rebuilt.
    pub version: Option<String>,
    /// Whether this image was installed before, and a failed update or an undo has undone that. The image then does not
    /// count as an available update, and `isopod update` installs it only with `--retry`.
    #[serde(rename = "wasTakenBack")]
    pub was_undone: bool,
}

/// A tag with a higher version than the one that runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewerTag {
    /// The tag, such as `17-alpine`.
    pub tag: String,
    /// Whether the tag is a new major version, which is likely to need more than another image.
    pub is_major: bool,
}

/// Displays the tag, and marks a major version, as in `2.0.1 (major)`.
impl std::fmt::Display for NewerTag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.tag, if self.is_major { " (major)" } else { "" })
    }
}

impl Checks {
    /// Reads the stored results of the checks for newer images with one request, for one namespace or, with `None`, for
    /// all.
    pub async fn read(api: &JsonApi, namespace: Option<&str>) -> Result<Checks, ApiError> {
        let selection = namespace.map_or_else(Selection::all, Selection::namespace).with_name(CONFIG_MAP);
        let config_maps: Vec<Value> = api.list_selected(&Resource::of::<ConfigMap>(), &selection).await?;

        let checks = config_maps.iter().filter_map(|config_map| {
            Some((config_map["metadata"]["namespace"].as_str()?.to_owned(), StoredCheck::of(config_map)))
        });
        Ok(Checks(checks.collect()))
    }

    /// Returns the versions that the checks for newer images have found in the labels of a namespace's images, also of
    /// images that no longer run. Empty if the namespace was never checked.
    pub fn labels(&self, namespace: &str) -> Labels {
        self.0.get(namespace).map(|check| check.labels.clone()).unwrap_or_default()
    }

    /// Returns the running and the available versions of the application's images. Without a stored check, the result
    /// has only the versions that the tags show.
    pub fn versions_of(&self, application: &Application) -> Versions {
        let unchecked = StoredCheck::default();
        let check = self.0.get(&application.namespace).unwrap_or(&unchecked);

        let mut images: Vec<ImageVersion> = Vec::new();
        for workload in &application.workloads {
            for container in workload.images.iter().filter(|container| !container.is_isopods_own()) {
                add_image(&mut images, image_version(check, application, workload, container));
            }
        }

        let Application { namespace, name, .. } = application;
        let can_update =
            !application.is_deployed_by_other() && images.iter().any(ImageVersion::has_due_image);
        let is_waiting = images.iter().any(|image| !image.waiting().is_empty());
        let needs_backup = is_waiting && application.is_deployed_by_controller();

        Versions {
            is_waiting,
            checked_at: images.iter().filter_map(|image| image.checked_at).min(),
            update_command: can_update.then(|| advice::isopod(command!("update -n", namespace, name))),
            backup_command: needs_backup
                .then(|| advice::isopod(command!("backup create -n", namespace, name))),
            images,
        }
    }
}

/// Reads the version labels of a namespace's images, as the last check for newer images has stored them. The result is
/// empty if they cannot be read, so that digests are shown instead.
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

    /// Lists the available updates of this image, for people. First comes the newer image behind the same tag, by its
    /// version or else by the start of its digest, unless its installation was undone before. The newer tags follow.
    pub fn waiting(&self) -> Vec<String> {
        let newer_image = self.describe_newer_image().filter(|_| self.has_due_image());

        let tags = self.newer_tags.iter().map(|newer| newer.tag.clone());
        let tags: Vec<String> = tags.filter(|tag| newer_image.as_ref() != Some(tag)).collect();
        newer_image.into_iter().chain(tags).collect()
    }

    /// Names the newer image behind the same tag as [`Self::waiting`] would, if its installation was undone.
    pub fn undone(&self) -> Option<String> {
        self.describe_newer_image().filter(|_| !self.has_due_image())
    }

    fn describe_newer_image(&self) -> Option<String> {
        self.newer_image.as_ref().map(|newer| match &newer.version {
            Some(version) if newer.version == self.version => format!("{version} ({})", short(&newer.digest)),
            Some(version) => version.clone(),
            None => short(&newer.digest),
        })
    }

    /// Whether the tag points to a newer image that is to be installed, because no earlier installation of it was
    /// undone.
    fn has_due_image(&self) -> bool {
        self.newer_image.as_ref().is_some_and(|newer| !newer.was_undone)
    }
}

/// Adds a container's image to `images`, or merges it into the entry of another container with the same image. An
/// unknown digest matches any digest, because a workload without pods shows none.
fn add_image(images: &mut Vec<ImageVersion>, new: ImageVersion) {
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
            was_undone: moved.was_undone || failed.any(|image| digest_in(image) == Some(&moved.to)),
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

/// Tells the user where to change a container's tag, in a sentence without its full stop. If the sentence has a
/// command, the command sets the first of `newer_tags`.
fn where_to_change(
    application: &Application,
    workload: &Workload,
    container: &ContainerImage,
    newer_tags: &[NewerTag],
) -> String {
    let object = &workload.object;
    let saving_first =
        |command: &str| advice::saving_first(&application.namespace, &application.name, command);

    let Some(deployer) = &application.deployer else {
        let apply = saving_first(&advice::kubectl("apply -f FILE".into()));
        let sentence = format!(
            "Change the image of the container {} in the manifest of {object}, and run: {apply}",
            container.container
        );
        let repository = without_digest(&container.image).rsplit_once(':').map(|(repository, _)| repository);

        // The template of a Job cannot be changed.
        return match repository.zip(newer_tags.first()).filter(|_| object.kind != "Job") {
            Some((repository, nearest)) => {
                let assignment = format!("{}={repository}:{}", container.container, nearest.tag);
                let set = advice::kubectl(command!("set image -n", object.namespace, object, assignment));
                format!("{sentence}. Or run: {}", saving_first(&set))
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
        DeployerKind::Helm => format!(
            "Change the image's tag in the values of {deployer}, or take a newer chart, with: {}",
            saving_first("helm upgrade …")
        ),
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
