//! Starts restored workloads on the images that wrote their data. A tag may lead to a newer version by now, which would
//! migrate that data. Only then does the workload get a pin: the tag with the digest that it had in the backup, such as
//! `shop:1@sha256:…`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use application::advice;
use application::image_names::{digest_in, pinned, short};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Container;
use recovery::object::{controller, is_custom, kind, namespace};
use recovery::pull::{self, Image, Puller};
use recovery::say;
use recovery::typed::{Node, Pod};
use recovery::wait::Wait;
use recovery::workloads::{POD_SPECS, Workload};
use serde_json::Value;

use super::digests::{Digests, Key, digests_of, key};
use crate::restore::plan::Plan;
use crate::restore::source::Restore;

/// The ID that all pods share that pull images for a restore, and by which they are deleted afterwards.
const PULLER_ID: &str = "restore";
/// The most images that are pulled at the same time. Each pull needs a pod, which counts towards its node's pod limit.
const PULLS_AT_ONCE: usize = 16;

/// A container in the backup that names its image only by a tag, and so may need a pin: the backup's digest added to
/// that tag.
struct Candidate<'a> {
    pod: &'a Pod,
    container: &'a Container,
    /// The container's tag with the digest that the container ran at the time of the backup.
    pinned: String,
}

/// The containers that need a digest to run the image of the backup. Maps a container (namespace, name and tag) to its
/// pinned image, which is the tag with that digest.
#[derive(Default)]
pub struct Pins(BTreeMap<Key, String>);

/// Finds the containers of the `workloads` that could be pinned to the backup's digest: their image is only a tag, and
/// the `saved` pods show its digest. A container whose replicas ran different images is left out, so that the user
/// chooses.
fn candidates<'a>(saved: &'a [Pod], workloads: &[Workload]) -> BTreeMap<Key, Candidate<'a>> {
    let mut wanted = BTreeSet::new();
    for Workload { pod, .. } in
        workloads.iter().filter(|workload| is_user_defined(&workload.object, workloads))
    {
        let images = pod.containers().filter_map(|own| Some((&own.name, own.image.as_deref()?)));
        let tags = images.filter(|(_, image)| !image.contains('@'));
        wanted.extend(tags.map(|(name, image)| key(pod.namespace(), name, image)));
    }

    let digests = Digests::from_pods(saved);
    let mut found = BTreeMap::new();
    for pod in saved.iter().filter(|pod| !pod.has_ended()) {
        for (key, container, digest) in digests_of(pod) {
            if wanted.contains(&key) && digests.is_unanimous(&key) {
                let pinned = pinned(&key.2, digest, pod.label(pod_options::GROUP_LABEL).is_some());
                found.insert(key, Candidate { pod, container, pinned });
            }
        }
    }
    found
}

/// Whether the workload `object` is defined by a user, or is a ReplicaSet of such a Deployment among `all`. False for
/// Jobs, custom resources and any other object with a controller. Those get no pins (the backup's image digests): an
/// operator would overwrite a pin, and a Job cannot take one.
fn is_user_defined(object: &Value, all: &[Workload]) -> bool {
    let Some(owner) = controller(object) else { return !is_custom(object) && kind(object).1 != "Job" };

    // A Deployment recognizes its present revision by the template, so its ReplicaSet needs the same pin.
    let is_its_deployment =
        |other: &Workload| owner["uid"] == other.uid() && controller(&other.object).is_none();
    kind(object).1 == "ReplicaSet" && kind(owner).1 == "Deployment" && all.iter().any(is_its_deployment)
}

impl Pins {
    /// Whether any container of the `workloads` could need a pin. It pulls no image.
    pub fn are_possible(plan: &Plan, workloads: &[Workload]) -> bool {
        !candidates(&plan.pods, workloads).is_empty()
    }

    /// Returns the pins for the containers of the `workloads` whose tag no longer leads to the image of the `plan`'s
    /// saved pods. A tag that cannot be checked is pinned too. The workloads' namespaces and credentials must exist.
    ///
    /// It has the nodes pull the tags, because only a node knows which image it would run, given its mirrors and the
    /// images that it has.
    pub fn find(restore: &Restore<'_>, plan: &Plan, workloads: &[Workload]) -> Result<Pins> {
        let Restore { api, config, request, .. } = *restore;
        let candidates = candidates(&plan.pods, workloads);
        if candidates.is_empty() {
            return Ok(Pins::default());
        }
        say!("pulling the images, to compare them with those of the backup");

        // Each image is pulled on the node that has or gets the pod's volumes, because the pod will run there.
        let mut nodes = api.list_all::<Node>().wait()?;
        nodes.retain(|node| node.is_ready() && !plan.removed_nodes.iter().any(|lost| lost == node.name()));
        let node_for = |pod: &Pod| {
            let own = nodes.iter().find(|node| pod.is_on(node.name())).map(Node::name);
            request.to.as_deref().or(own).unwrap_or(&config.node_name)
        };

        let decide = async |(key, candidate): (&Key, &Candidate<'_>)| {
            let is_needed = candidate.needs_pin(restore, key, node_for(candidate.pod)).await;
            is_needed.then(|| (key.clone(), candidate.pinned.clone()))
        };
        let decisions = futures::stream::iter(&candidates).map(decide).buffer_unordered(PULLS_AT_ONCE);
        let pins: BTreeMap<Key, String> =
            decisions.collect::<Vec<_>>().wait().into_iter().flatten().collect();

        for namespace in BTreeSet::from_iter(candidates.keys().map(|key| &key.0)) {
            pull::release(api, namespace, PULLER_ID).wait()?;
        }
        if !pins.is_empty() {
            say!(
                "note: deploying a pinned workload again installs the newer image without a backup. For updates that \
                 can be undone, run: {}",
                advice::isopod("update")
            );
        }
        Ok(Pins(pins))
    }

    /// Pins the images in `object`, unless it is a Job, a custom resource, or has a controller. The ReplicaSet of a
    /// Deployment among `workloads` is pinned too.
    pub fn apply(&self, object: &mut Value, workloads: &[Workload]) {
        if is_user_defined(object, workloads) {
            self.write(object);
        }
    }

    /// Adds the backup's digest to the image of each container in `object` that these pins list.
    pub fn write(&self, object: &mut Value) {
        let scope = namespace(object).to_owned();
        for spec in POD_SPECS {
            for list in ["containers", "initContainers"] {
                let containers = object.pointer_mut(&format!("{spec}/{list}")).and_then(Value::as_array_mut);
                for container in containers.into_iter().flatten() {
                    let [name, image] =
                        ["name", "image"].map(|field| container[field].as_str().unwrap_or_default());
                    if let Some(pinned) = self.pinned_image(&scope, name, image) {
                        container["image"] = pinned.into();
                    }
                }
            }
        }
    }

    /// The pinned image for a container. `None` if the container has no pin, or `image` has a digest already.
    pub fn pinned_image(&self, namespace: &str, container: &str, image: &str) -> Option<&str> {
        self.0.get(&key(namespace, container, image)).filter(|_| !image.contains('@')).map(String::as_str)
    }
}

impl Candidate<'_> {
    /// Pulls the container's tag on `node`, and returns true if the tag has moved away from the backup's image, unless
    /// that image is no longer available. Also returns true if the tag cannot be checked, because the data's safety
    /// counts more than an unchanged object.
    async fn needs_pin(&self, restore: &Restore<'_>, (scope, _, tag): &Key, node: &str) -> bool {
        let pinned = &self.pinned;
        let reason = match self.pull(restore, tag, node).await {
            Ok(present) if digest_in(&present) == digest_in(pinned) => return false,
            Ok(present) => match self.pull(restore, pinned, node).await {
                Ok(saved) if saved == present => return false,
                Ok(_) => format!("its tag has moved to {}", short(digest_in(&present).unwrap_or(&present))),
                Err(error) if error.is::<tokio::time::error::Elapsed>() => "its tag has moved".to_owned(),
                Err(error) => {
                    say!("warning: {tag} has moved, and the image of the backup is not available: {error:#}");
                    return false;
                }
            },
            Err(error) => format!("its tag could not be checked ({error:#})"),
        };

        let digest = short(digest_in(pinned).unwrap_or_default());
        say!("{tag} in {scope} is pinned to the image of the backup, {digest}, because {reason}");
        true
    }

    /// Pulls the image `name` on `node`, with the saved pod's credentials, and returns the image ID that the node
    /// reports.
    async fn pull(&self, restore: &Restore<'_>, name: &str, node: &str) -> Result<String> {
        let Candidate { pod, container, .. } = self;
        let policy = container.image_pull_policy.as_deref().unwrap_or("IfNotPresent");
        let images = &[Image { name, policy, resources: container.resources.as_ref() }];

        // The saved pod may be tied to a node that is lost.
        let mut spec = pod.spec().clone();
        (spec.node_selector, spec.affinity) = (None, None);

        let puller =
            Puller { namespace: pod.namespace(), id: PULLER_ID, spec: &spec, node: Some(node), images };
        let created = puller.create(restore.api).await?;
        let pulled =
            tokio::time::timeout(restore.check.timeout(), pull::image_id(restore.api, &created)).await;
        pulled.context("the pull takes too long")?
    }
}

#[cfg(test)]
mod tests {
    use recovery::testing::object;
    use serde_json::json;

    use super::*;
    use crate::restore::images::digests::tests::pod;

    fn workload(title: &str, image: &str, owner: Option<(&str, &str)>) -> Value {
        let template = json!({"spec": {"containers": [{"name": "web", "image": image}]}});
        let mut workload = object(title, json!({"spec": {"template": template}}));
        let owners = owner.map(|(kind, uid)| json!([{"kind": kind, "uid": uid, "controller": true}]));
        workload["metadata"] =
            json!({"namespace": "home", "uid": workload["metadata"]["name"], "ownerReferences": owners});
        workload
    }

    #[test]
    fn only_a_tag_that_meant_one_pulled_image_can_be_pinned() {
        for (image, ids, expected) in [
            ("shop:1", &["shop@sha256:a", "shop@sha256:a"][..], "shop:1@sha256:a"),
            ("shop", &["shop@sha256:a"], "shop:latest@sha256:a"),
            ("shop:1", &["shop@sha256:a", "shop@sha256:b"], ""),
            ("shop:1", &["sha256:imported"], ""),
            ("shop:1@sha256:a", &["shop@sha256:a"], ""),
        ] {
            let saved = Vec::from_iter(ids.iter().map(|id| pod("home", image, id)));
            let workloads = Workload::among(&[workload("apps/v1 Deployment web", image, None)]).unwrap();

            let found = candidates(&saved, &workloads).into_values().map(|candidate| candidate.pinned);
            assert_eq!(String::from_iter(found), expected, "{image} {ids:?}");
        }
    }

    #[test]
    fn a_deployment_is_pinned_with_its_revisions_unless_an_operator_owns_it() {
        let mut objects = [
            workload("apps/v1 Deployment own", "shop:1", None),
            workload("apps/v1 ReplicaSet own-1", "shop:1", Some(("Deployment", "own"))),
            workload("apps/v1 ReplicaSet own-0", "shop:0", Some(("Deployment", "own"))),
            workload("apps/v1 Deployment managed", "shop:1", Some(("Shop", "resource"))),
            workload("apps/v1 ReplicaSet managed-1", "shop:1", Some(("Deployment", "managed"))),
        ];
        let workloads = Workload::among(&objects).unwrap();

        let pins = Pins([(key("home", "web", "shop:1"), "pinned".into())].into());
        objects.iter_mut().for_each(|object| pins.apply(object, &workloads));

        let images =
            objects.map(|mut object| object["spec"]["template"]["spec"]["containers"][0]["image"].take());
        assert_eq!(images, ["pinned", "pinned", "shop:0", "shop:1", "shop:1"]);
    }
}
