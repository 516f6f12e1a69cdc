//! Finds other claims whose volumes have some of the same files as a restored volume. A restore neither stops the pods
//! of those claims nor keeps them from starting.

use std::path::Path;

use anyhow::{Result, bail};

use super::is_holder;
use crate::connection::Connection;
use crate::roots::Root;
use crate::typed::{PersistentVolume, Pod};
use crate::volumes::Volume;
use crate::wait::Wait;

/// Whether `other` is a different, bound PersistentVolume that has some of the files of `volume`: an overlapping NFS
/// export, or the same CSI volume.
pub fn shares_files(volume: &PersistentVolume, other: &PersistentVolume) -> bool {
    let (own, theirs) = (volume.spec(), other.spec());
    let on_nfs = own.nfs.as_ref().zip(theirs.nfs.as_ref()).is_some_and(|(own, theirs)| {
        let (path, other_path) = (Path::new(&own.path), Path::new(&theirs.path));
        own.server == theirs.server && (path.starts_with(other_path) || other_path.starts_with(path))
    });
    let on_csi = own.csi.as_ref().zip(theirs.csi.as_ref()).is_some_and(|(own, theirs)| {
        own.driver == theirs.driver && own.volume_handle == theirs.volume_handle
    });
    volume.name() != other.name() && other.phase() == "Bound" && (on_nfs || on_csi)
}

/// Returns a warning for each other claim whose files would change together with the files of the CSI and NFS volumes
/// among `roots`, which a restore is about to write. Fails if such a claim is used by a pod that the restore does not
/// stop.
pub fn check<'a>(api: &Connection, roots: impl IntoIterator<Item = &'a Root>) -> Result<Vec<String>> {
    let written = Vec::from_iter(roots.into_iter().filter_map(Root::mounted));
    if written.is_empty() {
        return Ok(Vec::new());
    }
    judge(&written, &api.list_all::<PersistentVolume>().wait()?, &api.list_all::<Pod>().wait()?)
}

fn judge(written: &[&Volume], volumes: &[PersistentVolume], pods: &[Pod]) -> Result<Vec<String>> {
    let is_stopped = |pod: &Pod| written.iter().any(|volume| volume.is_used_by(pod));
    let mut warnings = Vec::new();

    for volume in written {
        for other in volumes.iter().filter(|other| shares_files(volume, other)).map(Volume::stored) {
            if let Some(pod) =
                pods.iter().find(|pod| other.is_used_by(pod) && !is_stopped(pod) && !is_holder(pod))
            {
                bail!(
                    "nothing was changed, because {volume} shares its files with {other}, which the pod {}/{} uses. Stop \
                     that claim's pods, and repeat the command",
                    pod.namespace(),
                    pod.name()
                );
            }
            warnings.push(format!("{other} shares files with {volume}, so they change for both"));
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn an_overlapping_share_is_named_and_is_not_written_under_its_pods() {
        let export = |claim: &str, path: &str| {
            json!({"metadata": {"name": claim}, "status": {"phase": "Bound"},
                "spec": {"nfs": {"server": "nas", "path": path}, "claimRef": {"namespace": "shop", "name": claim}}})
        };

        for (path, used, warnings) in [
            ("/srv", vec!["other"], None),
            ("/srv/a/b", vec!["other"], None),
            ("/srv/a", vec!["own"], Some(1)),
            ("/srv/a", vec!["own", "other"], Some(1)),
            ("/srv/ab", vec!["other"], Some(0)),
        ] {
            let volumes = [export("own", "/srv/a"), export("other", path)].map(typed);
            let used = Vec::from_iter(
                used.iter().map(|claim| json!({"persistentVolumeClaim": {"claimName": claim}})),
            );
            let pod = json!({"metadata": {"namespace": "shop"}, "spec": {"volumes": used}});

            let outcome = judge(&[&Volume::stored(&volumes[0])], &volumes, &[typed(pod)]);
            assert_eq!(outcome.ok().map(|all| all.len()), warnings, "{path}");
        }
    }
}
