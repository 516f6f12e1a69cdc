//! Setup, refresh and teardown of a pod's volumes.

pub mod atomic;
mod block;
pub(crate) mod claims;
mod counts;
pub mod csi;
#[cfg(test)]
mod csi_tests;
mod dependencies;
mod directory_sizes;
mod disk;
pub mod empty_dir;
pub mod failure;
mod file_system;
pub mod host_path;
pub mod image;
pub mod in_memory;
pub mod iscsi;
pub mod local;
pub mod local_path;
pub mod mounter;
pub mod nested;
pub mod nfs;
pub mod objects;
pub mod ownership;
pub mod pod_certificates;
pub(crate) mod project_quota;
mod projected;
mod setup;
pub mod subpath;
#[cfg(test)]
pub(crate) mod sync_tests;
pub mod teardown;
pub mod trust_bundles;
mod types;
pub mod usage;

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use erased::Sort;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Volume};

use self::claims::BoundClaim;
pub use self::dependencies::Dependencies;
use self::failure::{Failure, SetupError, Step};
use self::setup::{Outcome, RESYNC_INTERVAL, Setup, Token};
pub use self::types::plugin;
use crate::model::mounted::{Measure, Mounted};
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::plugins::host_view::{self, Scope};

/// The volumes of one pod.
#[derive(Default)]
pub struct PodVolumes {
    /// The volumes that have been set up, by their name in the pod's spec.
    mounted: HashMap<String, Mounted>,
    /// The supplemental group IDs that the pod's persistent volumes require through their group annotation.
    groups: BTreeSet<u32>,
    /// The projected service account tokens, by volume name and path within the volume.
    tokens: HashMap<(String, String), Token>,
    /// When to sync the mounted volumes again: a volume may have grown, its driver may want newer tokens, or its
    /// refresh has failed. `None` if no volume needs that.
    resync_at: Option<Timestamp>,
}

/// How long the setup of a volume may take before a `FailedMount` event reports that it is still waiting.
const SLOW_SETUP: Duration = Duration::from_secs(30);
const TMPFS: &str = "tmpfs";
const HOST_PATH: &str = "kubernetes.io/host-path";

/// The directory of a pod's volumes and other files, below the kubelet's root directory.
pub fn pod_dir(root: &Path, uid: &str) -> PathBuf {
    root.join("pods").join(uid)
}

fn volume_dir(root: &Path, uid: &str, plugin: &str, name: &str) -> PathBuf {
    pod_dir(root, uid).join("volumes").join(format!("kubernetes.io~{plugin}")).join(name)
}

impl PodVolumes {
    /// The volumes that have been set up, by their name in the pod's spec.
    pub fn mounted(&self) -> &HashMap<String, Mounted> {
        &self.mounted
    }

    /// Adds the groups that the volumes require to a container's supplemental groups.
    pub fn add_groups(&self, groups: &mut Vec<i64>) {
        for group in self.groups.iter().copied().map(i64::from) {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
    }

    /// When the next token renewal or volume resync is due. `None` if the pod needs neither.
    pub fn refresh_at(&self) -> Option<Timestamp> {
        let now = Timestamp::now();
        // After the clock went back, the resync must not wait until it has caught up.
        let resync_at =
            self.resync_at.map(|at| if at > now + RESYNC_INTERVAL { Timestamp::UNIX_EPOCH } else { at });
        self.tokens.values().map(|token| token.due(now)).chain(resync_at).min()
    }

    /// Whether every volume that the pod uses is set up and still mounted, even if its content is out of date.
    pub fn are_usable(&self, deps: &Dependencies, pod: &Pod) -> bool {
        let is_there = |volume: &Mounted| {
            !matches!(volume.measure, Measure::FileSystem | Measure::Driver { .. })
                || deps.mounter.is_mount_point(&volume.path).unwrap_or(false)
        };
        spec::used_volumes(pod).iter().all(|volume| self.mounted.get(&volume.name).is_some_and(is_there))
    }

    /// Sets up the pod's missing volumes and refreshes the others. Volumes that no container uses are skipped, and a
    /// host path is checked only once. The error has one failure for each volume that failed.
    pub async fn sync(
        &mut self,
        deps: &Dependencies,
        handle: &Arc<PodHandle>,
        pod: &Pod,
        pod_ips: &[String],
    ) -> Result<(), Vec<Failure>> {
        let mut failures = Vec::new();
        self.resync_at = None;
        let mut volumes = spec::used_volumes(pod);
        // Some CSI drivers put a socket into an emptyDir of the pod.
        volumes.order_by_key(|volume| volume.empty_dir.is_none());

        for volume in volumes {
            let next_resync = &mut self.resync_at;
            let mut setup = Setup { deps, handle, pod, pod_ips, tokens: &mut self.tokens, next_resync };
            let mounted = self.mounted.contains_key(&volume.name);
            // A host path is checked only once. Checking again would fail, or create the path, while a program of the
            // host replaces it.
            if self.mounted.get(&volume.name).is_some_and(|known| known.plugin == HOST_PATH) {
                continue;
            }
            if !mounted {
                tracing::debug!(volume = volume.name, "setting up a volume");
            }

            let mut fail = |step, message: String| {
                if mounted {
                    tracing::debug!(volume = volume.name, error = %message, "failed to refresh a volume");
                } else {
                    tracing::debug!(volume = volume.name, reason = %message, "waiting for a volume");
                }
                failures.push(Failure { volume: volume.name.clone(), step, mounted, message })
            };

            let claim = match claims::resolve(&deps.client, pod, volume).await {
                Ok(claim) => claim,
                Err(error) => {
                    fail(Step::Resolve, error.to_string());
                    continue;
                }
            };
            let plugin = plugin(volume, claim.as_deref());
            self.groups.extend(claim.as_ref().and_then(|bound| bound.group()));

            let started_at = Instant::now();
            let _waiting = handle.progress.begin(match &volume.image {
                Some(image) => pod_report::Work::Image(image.reference.clone().unwrap_or_default()),
                None => pod_report::Work::Volume(volume.name.clone()),
            });
            let outcome = tokio::select! {
                biased;
                outcome = set_up(&mut setup, volume, claim.as_deref()) => outcome,
                // A pull has events of its own.
                never = report_waiting(deps, pod, &volume.name, &plugin), if volume.image.is_none() => match never {},
            };

            let step = outcome.as_ref().err().map_or(Step::SetUp, SetupError::step);
            if !mounted && step == Step::SetUp {
                deps.metrics.volume_operation(&plugin, "volume_mount", started_at.elapsed(), outcome.is_ok());
                if outcome.is_ok() {
                    tracing::debug!(volume = volume.name, %plugin, "the volume is ready");
                    deps.metrics.volume_ready(&plugin, handle.seen_since.elapsed());
                }
            }
            match outcome {
                Ok(mounted) => {
                    self.mounted.insert(volume.name.clone(), Mounted { plugin, ..mounted });
                }
                Err(error) => fail(step, error.to_string()),
            }
        }

        if failures.iter().any(|failure| failure.mounted) {
            self.resync_at = Some(Timestamp::now() + RESYNC_INTERVAL);
        }
        host_view::update(&deps.paths.root, Scope::Pod(&handle.uid));
        handle.set_volumes(&self.mounted);
        if failures.is_empty() { Ok(()) } else { Err(failures) }
    }
}

/// Records a `FailedMount` event every so often while the setup of a volume is slow, until this future is dropped. The
/// setup has no timeout, because formatting a disk or applying `fsGroup` must not be cut short.
async fn report_waiting(
    deps: &Dependencies,
    pod: &Pod,
    volume: &str,
    plugin: &str,
) -> std::convert::Infallible {
    tokio::time::sleep(SLOW_SETUP).await;
    loop {
        let text = format!(
            "MountVolume.SetUp has not finished for volume {volume:?} : still waiting for its storage ({plugin})"
        );
        deps.events.warning(&crate::model::events::pod_reference(pod), "FailedMount", text);
        tokio::time::sleep(SLOW_SETUP * 4).await;
    }
}

/// Sets up or refreshes one volume according to its type. For a volume with a `claim`, the type of the bound persistent
/// volume decides.
async fn set_up(setup: &mut Setup<'_>, volume: &Volume, claim: Option<&BoundClaim>) -> Outcome {
    refuse_git_repo(volume)?;
    let Some(bound) = claim else {
        let inline = types::inline(volume).ok_or(SetupError::UnsupportedType("volume"))?;
        return inline.set_up(setup, &volume.name).await;
    };

    bound.check_not_restoring(setup)?;
    // The scheduler checks node affinity and `ReadWriteOncePod` too, but not for pods that set `nodeName` themselves.
    bound.check_node(setup).await?;
    bound.reserve(setup)?;

    let name = bound.volume.metadata.name.as_deref().unwrap_or_default();
    let mut mounted = match (types::persistent(bound), claims::is_block(&bound.volume)) {
        (Some(persistent), false) => persistent.set_up(setup, name).await?,
        (Some(persistent), true) => persistent.set_up_device(setup, name).await?,
        (None, false) => return Err(SetupError::UnsupportedType("persistent volume")),
        (None, true) => return Err(SetupError::NoBlockMode),
    };

    mounted.read_only |=
        volume.persistent_volume_claim.as_ref().is_some_and(|source| source.read_only == Some(true));
    mounted.persistent_volume = Some(name.to_owned());
    // A holder pod only keeps the volume mounted for a backup or restore. Its SELinux label would lock the application
    // out of its files.
    mounted.relabel &= !claims::is_holder(setup.pod);
    Ok(mounted)
}

/// Fails for a `gitRepo` volume, because cloning would run the repository's hooks as root on the node.
fn refuse_git_repo(volume: &Volume) -> Result<(), SetupError> {
    match volume.git_repo {
        Some(_) => Err(SetupError::GitRepo),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PersistentVolume;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_has_the_plugin_of_its_persistent_volume() {
        for (spec, want) in [
            (json!({"nfs": {"server": "s", "path": "/"}}), "kubernetes.io/nfs"),
            (json!({"hostPath": {"path": "/"}}), "kubernetes.io/host-path"),
            (json!({"local": {"path": "/"}}), "kubernetes.io/local-volume"),
            (json!({"csi": {"driver": "d", "volumeHandle": "h"}}), "kubernetes.io/csi:d"),
            (json!({}), "N/A"),
        ] {
            let volume = apimachinery::object::typed(&json!({"spec": spec})).unwrap();
            assert_eq!(
                plugin(&Volume::default(), Some(&BoundClaim { claim: Default::default(), volume })),
                want
            );
        }
    }

    #[test]
    fn only_volumes_that_containers_refer_to_are_used() {
        let volumes = ["mount", "device", "unused", "env", "debug"].map(|name| json!({"name": name}));
        let file = json!({"fileKeyRef": {"volumeName": "env", "path": "p", "key": "k"}});
        let pod = json!({"spec": {"volumes": volumes,
            "initContainers": [{"name": "i", "volumeMounts": [{"name": "mount", "mountPath": "/a"}]}],
            "containers": [{"name": "c", "volumeDevices": [{"name": "device", "devicePath": "/a"}],
                "env": [{"name": "E", "valueFrom": file}]}],
            "ephemeralContainers": [{"name": "e", "volumeMounts": [{"name": "debug", "mountPath": "/a"}]}]}});
        let pod: Pod = apimachinery::object::typed(&pod).unwrap();
        let used: Vec<&str> = spec::used_volumes(&pod).iter().map(|volume| &*volume.name).collect();
        assert_eq!(used, ["mount", "device", "env", "debug"]);
    }

    /// CVE-2024-10220, CVE-2025-1767.
    #[test]
    fn repositories_are_never_cloned_on_the_node() {
        let volume = json!({"name": "v", "gitRepo": {"repository": "/srv/other", "directory": "a/.git"}});
        assert!(refuse_git_repo(&apimachinery::object::typed(&volume).unwrap()).is_err());
        assert!(refuse_git_repo(&Volume::default()).is_ok());
    }

    #[test]
    fn disks_of_read_only_claims_are_not_written_to() {
        let iscsi = json!({"targetPortal": "p", "iqn": "i", "lun": 0});
        let volume = json!({"spec": {"claimRef": {"name": "data"}, "iscsi": iscsi}});
        let volume: PersistentVolume = apimachinery::object::typed(&volume).unwrap();
        for read_only in [true, false] {
            let source =
                json!({"name": "v", "persistentVolumeClaim": {"claimName": "data", "readOnly": read_only}});
            let pod =
                json!({"spec": {"containers": [], "securityContext": {"fsGroup": 7}, "volumes": [source]}});
            let pod: Pod = apimachinery::object::typed(&pod).unwrap();
            let source = volume.spec.as_ref().and_then(|spec| spec.iscsi.as_ref()).unwrap();
            assert_eq!(iscsi::as_claimed(source, &pod, &volume).read_only == Some(true), read_only);
            assert_eq!(local::ownership(&pod, &volume).is_none(), read_only);
        }
    }
}
