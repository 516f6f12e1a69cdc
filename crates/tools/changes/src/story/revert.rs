//! Puts an earlier state into an object that exists. Pure.

use history::FieldChange;
use recovery::object::{CLAIM, JOB, POD, SERVICE, STATEFUL_SET, VOLUME, copy, kind, uid};
use serde_json::Value;

const WHEN_SCALED: &str = "/spec/persistentVolumeClaimRetentionPolicy/whenScaled";
/// The annotations that keep their present values in an undo, because controllers record the current state in them.
const PRESENT_ANNOTATIONS: [&str; 8] = [
    application::compose::TAGGED_IMAGE,
    "deployment.kubernetes.io/revision",
    "deprecated.daemonset.template.generation",
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/selected-node",
    "volume.kubernetes.io/storage-provisioner",
];

/// Whether a PersistentVolume keeps its files when its claim is deleted.
pub fn is_retained(volume: &Value) -> bool {
    volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
}

/// The undo of changes to one existing object: `live` is edited in place to match its `earlier` state.
#[derive(Clone, Debug)]
pub struct Revert {
    pub earlier: Value,
    pub live: Value,
}

impl Revert {
    /// Whether somebody has overwritten this undo: `live`, the object as read after the undo, again has all the values
    /// that the undo replaced.
    pub fn is_overwritten(&self, live: Value) -> bool {
        let planned = self.changes();
        let left = Revert { earlier: self.earlier.clone(), live }.changes();
        !planned.is_empty() && planned.iter().all(|change| left.contains(change))
    }

    /// Returns the object to write: the earlier state, with the identity, owners, finalizers, status and bindings of
    /// the live object.
    pub fn desired(&self) -> Value {
        let Revert { earlier, live } = self;
        let mut desired = earlier.clone();
        copy(live, &mut desired, "", &["metadata", "status"]);
        copy(earlier, &mut desired, "/metadata", &["labels", "annotations"]);
        copy(live, &mut desired, "/metadata/annotations", &PRESENT_ANNOTATIONS);

        let has_address =
            |service: &Value| service["spec"]["clusterIP"].as_str().is_some_and(|ip| ip != "None");
        let assigned: &[&str] = match kind(live) {
            SERVICE if has_address(earlier) && has_address(live) => &["clusterIP", "clusterIPs"],
            CLAIM => &["volumeName", "storageClassName"],
            VOLUME => &["claimRef"],
            POD => &["nodeName", "ephemeralContainers"],
            JOB if uid(earlier) != uid(live) => &["selector", "template"],
            ("", "Node") => &["podCIDR", "podCIDRs", "providerID"],
            _ => &[],
        };
        copy(live, &mut desired, "/spec", assigned);

        if let Some(policy) = self.safeguard().and_then(|(field, _)| desired.pointer_mut(field)) {
            *policy = "Retain".into();
        }
        desired
    }

    /// Finds a policy field that the undo must set to `Retain`, because its earlier value would delete data: a
    /// PersistentVolume's reclaim policy, or `whenScaled` of a StatefulSet that loses pods. Returns the field's JSON
    /// pointer, and a warning for the user.
    pub fn safeguard(&self) -> Option<(&'static str, &'static str)> {
        let earlier = &self.earlier["spec"];
        let live = &self.live["spec"];
        let loses_pods = earlier["replicas"].as_u64()
            < live["replicas"].as_u64().max(self.live["status"]["replicas"].as_u64())
            || earlier["ordinals"] != live["ordinals"];

        match kind(&self.live) {
            VOLUME if !is_retained(&self.earlier) && is_retained(&self.live) => Some((
                "/spec/persistentVolumeReclaimPolicy",
                "the reclaim policy stays Retain, because the earlier one could erase the volume",
            )),
            STATEFUL_SET
                if loses_pods
                    && self.earlier.pointer(WHEN_SCALED).is_some_and(|policy| policy == "Delete") =>
            {
                Some((
                    WHEN_SCALED,
                    "whenScaled is set to Retain, so that the pods that stop keep their claims",
                ))
            }
            _ => None,
        }
    }

    pub fn changes(&self) -> Vec<FieldChange> {
        history::differences(self.live.clone(), self.desired())
    }
}
