//! What volumes need of the rest of the kubelet.

use std::path::PathBuf;
use std::sync::Arc;

use client::{Client, EventRecorder};
use cri::Cri;

use super::claims::SoleUsers;
use super::csi::Csi;
use super::local_path::Roots;
use super::mounter::Mounter;
use super::objects::Objects;
use super::pod_certificates::PodCertificates;
use super::trust_bundles::TrustBundles;
use super::usage::Usages;
use crate::metrics::Metrics;
use crate::model::node::NodeState;
use crate::model::pods::Pods;
use crate::plugins::PluginPaths;
use crate::runtime::RuntimeInfo;
use crate::runtime::images::Images;

pub struct Dependencies {
    pub paths: PluginPaths,
    pub mounter: Mounter,
    pub client: Client,
    pub events: EventRecorder,
    pub metrics: Arc<Metrics>,
    pub node: Arc<NodeState>,
    pub pods: Arc<Pods>,
    /// These three are for image volumes.
    pub cri: Cri,
    pub runtime: Arc<RuntimeInfo>,
    pub images: Arc<Images>,
    pub csi: Arc<Csi>,
    pub objects: Objects,
    pub trust_bundles: TrustBundles,
    pub pod_certificates: PodCertificates,
    pub usages: Usages,
    pub sole_users: SoleUsers,
    pub volume_roots: Arc<Roots>,
    pub awaited_paths_dir: PathBuf,
}

impl Dependencies {
    /// Stops watching and renewing what the pod's volumes project.
    pub fn release(&self, uid: &str) {
        self.objects.release(uid);
        self.trust_bundles.release(&self.client, uid);
        self.pod_certificates.release(uid);
    }
}
