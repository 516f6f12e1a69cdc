//! Changes the images of workloads, and ends the pods of the version that is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use application::compose::{FAILED_IMAGES, TAGGED_IMAGE};
use application::image_names::without_digest;
use application::{Application, ObjectRef, Workload};
use changes::images::{REPLACED_IMAGES, UPDATE_BACKUP};
use client::JsonApi;
use k8s_openapi::api::core::v1::PodSpec;
use recovery::object::Id;
use recovery::typed::annotation;
use serde_json::{Value, json};

use crate::UserLogins;
use crate::record::{Change, MANAGER, Record};
use crate::reference::Reference;
use crate::survey::{Survey, find_container, pull_policy};

/// How long to wait for the pods of a deleted Job to end.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(600);
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Which image of an updated container is meant: the one from before the update, or the one that the update installs.
#[derive(Clone, Copy, PartialEq)]
pub enum Version {
    Old,
    New,
}

impl Version {
    pub fn image(self, change: &Change) -> &str {
        match self {
            Version::Old => &change.old,
            Version::New => &change.new,
        }
    }
}

/// Returns the image that the change's container has in its pod template now. `None` if the workload or the container
/// is gone.
pub fn present_image<'a>(survey: &'a Survey, change: &Change) -> Option<&'a str> {
    let workload = survey.workloads().find(|workload| change.is_of(workload))?;
    let container = workload.images.iter().find(|image| image.container == change.container)?;
    Some(&container.image)
}

/// Whether somebody else has removed the container that an update's `change` is about, or has given it an image that is
/// neither the update's old nor its new one.
pub fn is_superseded(survey: &Survey, change: &Change) -> bool {
    let is_known =
        |image: &str| [&change.written, &change.old, &change.new].iter().any(|known| *known == image);
    !present_image(survey, change).is_some_and(is_known)
}

/// Annotates each changed Compose workload with the ID of the image that its tag means on its node now. Otherwise the
/// next `up` would take an image that was pulled since the last `up` for a new one, although it is older than the
/// update's image.
pub async fn record_tags(
    api: &JsonApi,
    user: &impl UserLogins,
    workloads: &[Workload],
    changes: &[Change],
) -> Result<()> {
    for workload in workloads {
        let Some(recorded) = annotation(&workload.metadata, TAGGED_IMAGE) else { continue };
        let Some(change) = changes.iter().find(|change| change.is_of(workload)) else { continue };
        let Some(node) = change.nodes.first() else { continue };

        if let Some(id) = user.image_id(node, without_digest(&change.new)).await?.filter(|id| id != recorded)
        {
            let patch = json!({"metadata": {"annotations": {TAGGED_IMAGE: id}}});
            api.merge_patch(&format!("{}?fieldManager={MANAGER}", workload.path()), &patch).await?;
        }
    }
    Ok(())
}

/// After a successful update of a Compose project, points its tags at the new images, as a pull would, on those of its
/// nodes that are this machine. Otherwise a service that `up` creates anew would run the old image on the new image's
/// data. A tag that other workloads use too stays.
pub async fn move_tags(api: &JsonApi, user: &impl UserLogins, record: &Record) -> Result<()> {
    let survey = Survey::read(api, None).await?.complete()?;
    let is_updated = |workload: &Workload| {
        workload.object.namespace == record.namespace
            && record.changes.iter().any(|change| change.is_of(workload))
    };
    let (updated, others): (Vec<&Workload>, Vec<&Workload>) =
        survey.workloads().partition(|workload| is_updated(workload));

    // Another service with that tag would get the new image at its next `up`, without a backup.
    let tag = |image: &str| Reference::parse(without_digest(image));
    let mut changes = record.changes.clone();
    changes.retain(|change| {
        others.iter().flat_map(|other| &other.images).all(|theirs| tag(&theirs.image) != tag(&change.new))
    });

    for change in &changes {
        for node in &change.nodes {
            user.tag(node, &change.new, without_digest(&change.new)).await?;
        }
    }
    record_tags(api, user, &Vec::from_iter(updated.into_iter().cloned()), &changes).await
}

/// Sets the old or new images in the workloads that the update in `record` changes. Skips Jobs, and containers to which
/// somebody else has given another image. `survey` must be of the update's namespace.
pub async fn set_images(api: &JsonApi, survey: &Survey, record: &Record, version: Version) -> Result<()> {
    send_all(api, patches(survey, record, version)).await
}

/// Sets the new images in the update's workloads other than Jobs, while the pods are stopped for the backup. In the
/// same request, it scales to zero the workloads that have to wait for a Job, such as a migration
/// ([`Record::waiting`]).
pub async fn switch(api: &JsonApi, survey: &Survey, record: &Record) -> Result<()> {
    send_all(api, switch_patches(survey, record)).await
}

/// Sends the patches of [`switch`] as a dry run. Fails if the cluster would refuse them, for example because of a
/// policy on images.
pub async fn try_switch(api: &JsonApi, survey: &Survey, record: &Record) -> Result<()> {
    for (workload, patch) in switch_patches(survey, record) {
        send(api, workload, &patch, "&dryRun=All").await?;
    }
    Ok(())
}

/// Pins to their old digests the containers that have the pull policy `Always` and are about to be stopped for the
/// backup. If the update is then cancelled, they would otherwise restart with the new image.
pub async fn pin_old_images(api: &JsonApi, application: &Application, record: &Record) -> Result<()> {
    for (workload, patch) in pin_patches(application, record) {
        send(api, workload, &patch, "").await?;
    }
    Ok(())
}

fn pin_patches<'a>(application: &'a Application, record: &Record) -> Vec<(&'a Workload, Value)> {
    let mut patches = Vec::new();
    for workload in application.workloads.iter().filter(|workload| workload.desired_pods > 0) {
        let mut mounts = application.data.iter().flat_map(|data| &data.mounts);
        let follows_tag = |change: &&Change| {
            change.is_of(workload)
                && change.written != change.old
                && pull_policy(workload, &change.container) == "Always"
        };
        let changes: Vec<&Change> = record.changes.iter().filter(follows_tag).collect();
        if changes.is_empty() || !mounts.any(|mount| mount.workload == workload.object) {
            continue;
        }

        // The patch is built as an update to the old image, which keeps the pull policy and records no failure.
        let to_old: Vec<Change> =
            changes.into_iter().map(|change| Change { new: change.old.clone(), ..change.clone() }).collect();
        let mut patch = patch(workload, &to_old.iter().collect::<Vec<_>>(), Version::New, None);
        patch["metadata"]["annotations"] =
            json!({REPLACED_IMAGES: patch["metadata"]["annotations"][REPLACED_IMAGES]});
        patches.push((workload, patch));
    }
    patches
}

/// Scales the changed workloads in `record` that [`switch`] has scaled to zero, to wait for the update's Jobs, back up
/// to their earlier number of replicas. Leaves alone a workload that is no longer at zero.
pub async fn start_waiting(api: &JsonApi, record: &Record) -> Result<()> {
    if record.waiting.is_empty() {
        return Ok(());
    }

    let survey = Survey::read(api, Some(&record.namespace)).await?.complete()?;
    for workload in survey.workloads().filter(|own| record.changes_workload(own) && own.desired_pods == 0) {
        if let Some(replicas) = record.waiting.get(&workload.object.to_string()) {
            let path = format!("{}?fieldManager={MANAGER}", workload.path());
            let scaled = api.merge_patch(&path, &json!({"spec": {"replicas": replicas}})).await;
            scaled.with_context(|| format!("start {}", workload.object))?;
        }
    }
    Ok(())
}

fn patches<'a>(survey: &'a Survey, record: &Record, version: Version) -> Vec<(&'a Workload, Value)> {
    let mut patches = Vec::new();
    for workload in survey.workloads().filter(|workload| workload.object.kind != "Job") {
        let own = record.changes.iter().filter(|change| change.is_of(workload));
        let changes = Vec::from_iter(own.filter(|change| !is_superseded(survey, change)));
        if !changes.is_empty() {
            patches.push((workload, patch(workload, &changes, version, record.backup.as_deref())));
        }
    }
    patches
}

fn switch_patches<'a>(survey: &'a Survey, record: &Record) -> Vec<(&'a Workload, Value)> {
    let mut patches = patches(survey, record, Version::New);
    for (workload, patch) in &mut patches {
        if record.waiting.contains_key(&workload.object.to_string()) {
            patch["spec"]["replicas"] = 0.into();
        }
    }
    patches
}

async fn send_all(api: &JsonApi, patches: Vec<(&Workload, Value)>) -> Result<()> {
    for (workload, patch) in patches {
        send(api, workload, &patch, "").await?;

        let ObjectRef { kind, namespace, name } = &workload.object;
        recovery::rollout::replace_stuck_pods(api, &Id::new(("apps", kind), namespace, name)).await?;
    }
    Ok(())
}

/// Sends a strategic merge patch to the workload. `options` is appended to the request's query, such as `&dryRun=All`.
async fn send(api: &JsonApi, workload: &Workload, patch: &Value, options: &str) -> Result<()> {
    let request = http::Request::patch(format!("{}?fieldManager={MANAGER}{options}", workload.path()))
        .header(http::header::CONTENT_TYPE, "application/strategic-merge-patch+json")
        .body(serde_json::to_vec(patch)?.into())?;
    api.send(request).await.map(drop).with_context(|| format!("change the images of {}", workload.object))
}

fn patch(workload: &Workload, changes: &[&Change], version: Version, backup: Option<&str>) -> Value {
    let mut spec = json!({});
    for (list, is_init) in [("containers", false), ("initContainers", true)] {
        let mut entries = Vec::new();
        for image in workload.images.iter().filter(|image| image.is_init == is_init) {
            let Some(change) = changes.iter().find(|change| change.container == image.container) else {
                continue;
            };
            let mut entry = json!({"name": change.container, "image": version.image(change)});

            // The node has the old image, but its registry may have deleted it when the tag moved.
            if version == Version::Old && pull_policy(workload, &change.container) == "Always" {
                entry["imagePullPolicy"] = "IfNotPresent".into();
            }
            entries.push(entry);
        }
        if !entries.is_empty() {
            spec[list] = entries.into();
        }
    }

    let mut patch = json!({"spec": {"template": {"spec": spec}}});
    if workload.object.kind == "CronJob" {
        patch = json!({"spec": {"jobTemplate": patch}});
    }

    // The failed images of the workload's other containers stay recorded, so that no update installs them again.
    let is_of_other =
        |image: &&str| changes.iter().all(|change| without_digest(&change.new) != without_digest(image));
    let noted = annotation(&workload.metadata, FAILED_IMAGES).unwrap_or_default();
    let mut failed = BTreeSet::from_iter(noted.split_whitespace().filter(is_of_other));
    if version == Version::Old {
        failed.extend(changes.iter().map(|change| change.new.as_str()));
    }
    let failed = (!failed.is_empty()).then(|| Vec::from_iter(failed).join(" "));
    let backup = backup.filter(|_| version == Version::New);
    patch["metadata"]["annotations"] = json!({UPDATE_BACKUP: backup, FAILED_IMAGES: failed});

    // The earlier template does not say which image its tag meant, and `isopod undo` needs that.
    let unpinned = changes.iter().filter(|change| change.written != change.old);
    let replaced: BTreeMap<&String, &String> =
        unpinned.map(|change| (&change.written, &change.old)).collect();
    if !replaced.is_empty() {
        patch["metadata"]["annotations"][REPLACED_IMAGES] = json!(replaced).to_string().into();
    }
    patch
}

/// Which pods [`end_pods`] ends, by the image that they run.
#[derive(Clone, Copy, PartialEq)]
pub enum Ending {
    /// The pods of the old images, other than the pods of Jobs. For the switch to the new images.
    Old,
    /// The pods of the new images. For an undo without the data, where a pod from before the update may go on serving.
    New,
    /// The pods of the new images, and the pods that name only the tag. For an undo that restores the data: the
    /// successor of a pod with only the tag would follow that tag, perhaps to the new image.
    NewAndUnpinned,
}

impl Ending {
    fn applies_to(self, change: &Change, spec: Option<&PodSpec>) -> bool {
        let container = spec.and_then(|spec| find_container(spec, &change.container));
        let Some(image) = container.and_then(|container| container.image.as_ref()) else { return false };

        match self {
            Ending::Old => !change.is_of_job() && (*image == change.written || *image == change.old),
            Ending::New => *image == change.new,
            Ending::NewAndUnpinned => {
                *image == change.new || *image == change.written && *image != change.old
            }
        }
    }
}

/// Ends the pods that `ending` selects by their image, among the workloads that the update in `record` changes. Returns
/// once they are gone, and nothing is left that would create more such pods.
pub async fn end_pods(api: &JsonApi, record: &Record, ending: Ending) -> Result<()> {
    let workload = |change: &Change| ObjectRef::new(&change.kind, &record.namespace, &change.name);
    let workloads: Vec<ObjectRef> = record.changes.iter().map(workload).collect();

    let is_outgoing = |own: &ObjectRef, spec: &PodSpec| {
        record.changes.iter().any(|change| workload(change) == *own && ending.applies_to(change, Some(spec)))
    };
    recovery::rollout::end_pods(api, &workloads, is_outgoing).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{deployment, survey};

    fn change() -> Change {
        let [written, old, new] = ["app:1", "app:1@sha256:old", "app:1@sha256:new"].map(String::from);
        let [kind, name, container] = ["Deployment", "web", "main"].map(String::from);
        Change { kind, name, container, written, old, new, ..Change::default() }
    }

    #[test]
    fn the_undo_does_not_depend_on_the_registry() {
        let mut objects = deployment("web", "app:1", "");
        objects[0]["spec"]["template"]["spec"]["containers"][0]["imagePullPolicy"] = "Always".into();
        let survey = survey(&objects);
        let spec = |version| {
            patch(survey.workloads().next().unwrap(), &[&change()], version, None)["spec"]["template"]["spec"]
                .take()
        };

        assert_eq!(
            spec(Version::New),
            json!({"containers": [{"name": "main", "image": "app:1@sha256:new"}]})
        );
        assert_eq!(spec(Version::Old)["containers"][0]["imagePullPolicy"], "IfNotPresent");
    }

    #[test]
    fn the_workload_records_which_image_its_tag_meant() {
        let survey = survey(&deployment("web", "app:1", ""));
        let patch = patch(survey.workloads().next().unwrap(), &[&change()], Version::New, None);

        assert_eq!(patch["metadata"]["annotations"][REPLACED_IMAGES], r#"{"app:1":"app:1@sha256:old"}"#);
    }

    #[test]
    fn an_update_forgets_only_the_failures_of_its_own_tags() {
        let mut objects = deployment("web", "app:1", "");
        objects[0]["metadata"]["annotations"] = json!({FAILED_IMAGES: "app:1@sha256:bad proxy@sha256:bad"});
        let survey = survey(&objects);

        for (version, expected) in
            [(Version::New, "proxy@sha256:bad"), (Version::Old, "app:1@sha256:new proxy@sha256:bad")]
        {
            let patch = patch(survey.workloads().next().unwrap(), &[&change()], version, None);
            assert_eq!(patch["metadata"]["annotations"][FAILED_IMAGES], expected);
        }
    }

    #[test]
    fn every_pod_of_the_old_image_ends_before_the_data_is_released() {
        for (image, ends) in [("app:1", true), ("app:1@sha256:old", true), ("app:1@sha256:new", false)] {
            let survey = survey(&deployment("web", image, ""));
            assert_eq!(
                Ending::Old.applies_to(&change(), survey.objects.pods[0].spec.as_ref()),
                ends,
                "{image}"
            );
        }
    }

    #[test]
    fn the_switch_scales_down_only_the_workloads_that_wait_for_a_job() {
        let survey = survey(&deployment("web", "app:1", ""));
        let mut record = Record { changes: vec![change()], ..Record::default() };
        assert_eq!(switch_patches(&survey, &record)[0].1["spec"].get("replicas"), None);

        record.waiting.insert("deployment/web".into(), 2);
        assert_eq!(switch_patches(&survey, &record)[0].1["spec"]["replicas"], 0);
    }

    #[test]
    fn a_container_that_pulls_its_tag_at_every_start_is_pinned_before_it_is_stopped() {
        for (policy, has_data, is_pinned) in
            [("Always", true, true), ("IfNotPresent", true, false), ("Always", false, false)]
        {
            let mut objects = deployment("web", "app:1", "");
            let spec = &mut objects[0]["spec"]["template"]["spec"];
            spec["containers"][0]["imagePullPolicy"] = policy.into();
            if has_data {
                spec["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
                spec["volumes"] = json!([{"name": "data", "hostPath": {"path": "/srv/web"}}]);
            }
            let survey = survey(&objects);
            let record = Record { changes: vec![change()], ..Record::default() };

            let patches = pin_patches(&survey.listing.applications[0], &record);

            let specs: Vec<&Value> =
                patches.iter().map(|(_, patch)| &patch["spec"]["template"]["spec"]).collect();
            let pinned = json!({"containers": [{"name": "main", "image": "app:1@sha256:old"}]});
            assert_eq!(specs, Vec::from_iter(is_pinned.then_some(&pinned)), "{policy} {has_data}");
        }
    }

    #[test]
    fn only_the_pinned_old_image_may_meet_the_restored_data() {
        for (image, ends, is_foreign) in [
            ("app:1@sha256:new", [true, true], false),
            ("app:1", [false, true], false),
            ("app:1@sha256:old", [false, false], false),
            ("app:2", [false, false], true),
        ] {
            let survey = survey(&deployment("web", image, ""));
            let spec = survey.objects.pods[0].spec.as_ref();

            assert_eq!(
                [Ending::New, Ending::NewAndUnpinned].map(|ending| ending.applies_to(&change(), spec)),
                ends
            );
            assert_eq!(is_superseded(&survey, &change()), is_foreign, "{image}");
        }
    }
}
