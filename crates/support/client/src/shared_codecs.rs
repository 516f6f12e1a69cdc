//! Compiles the JSON codecs of the kinds that several components use, once for all of them.
//!
//! rustc instantiates generic code in each crate that uses it, unless a dependency already has. Without this module the binary
//! holds four copies of the pod's decoder alone, half a megabyte each. Crates at `opt-level = 3` share only functions that are
//! never inlined, so they should decode through `apimachinery::object::read`.
//!
//! `serde_json::from_slice` and `from_value` each compile another decoder. So decode Kubernetes' types only with
//! `apimachinery::object::read` and `typed`. `scripts/lint/decoders` checks the program for a second one.

use std::hint::black_box;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, StorageClass, VolumeAttachment};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Never called; it is public so that it is compiled.
#[inline(never)]
pub fn instantiate() {
    black_box([
        codec::<CertificateSigningRequest>,
        codec::<ConfigMap>,
        codec::<CronJob>,
        codec::<CSIDriver>,
        codec::<CSINode>,
        codec::<DaemonSet>,
        codec::<Deployment>,
        codec::<EndpointSlice>,
        codec::<Ingress>,
        codec::<IngressClass>,
        codec::<Job>,
        codec::<Lease>,
        codec::<Namespace>,
        codec::<Node>,
        codec::<PersistentVolume>,
        codec::<PersistentVolumeClaim>,
        codec::<Pod>,
        codec::<PodGroup>,
        codec::<ReplicaSet>,
        codec::<ResourceClaim>,
        codec::<ResourceSlice>,
        codec::<Secret>,
        codec::<Service>,
        codec::<StatefulSet>,
        codec::<StorageClass>,
        codec::<VolumeAttachment>,
    ]);
}

fn codec<T: DeserializeOwned + Serialize>(json: &[u8]) -> serde_json::Result<(Vec<u8>, serde_json::Value)> {
    let object: T = apimachinery::object::read(json)?;
    Ok((serde_json::to_vec(&object)?, serde_json::to_value(&object)?))
}
