//! Decides which volumes and host paths of a backup a namespace may get. Its users can name any volume in a claim and
//! any path in a template, so only the storage that the cluster has granted them counts.

use std::path::Path;

use anyhow::Result;
use recovery::projects::Project;
use recovery::typed::{Namespace, Pod};
use recovery::volumes::host_mounts;
use recovery::workloads::Workload;
use serde_json::Value;

use super::Contents;
use super::host_paths::used_by;
use crate::restore::own_storage::borrowed_volumes;
use crate::restore::request::Request;

const POD_SECURITY: &str = "pod-security.kubernetes.io/enforce";

impl Contents {
    /// Limits these contents to the volumes and host paths that `namespace`, or its copy, may get. No files are
    /// touched. `objects` are all objects that the backup has of that namespace.
    pub fn narrow(&mut self, namespace: &str, objects: &[Value], request: &Request) -> Result<()> {
        let pods = Pod::among(objects)?;
        let scope = Namespace::among(objects)?.pop().unwrap_or_default();
        self.static_volumes.retain(|volume| volume.claim().0 == namespace);
        self.narrow_inventory(namespace, &scope, &pods, &Workload::among(objects)?, request);

        let mut mounted: Vec<String> = Vec::new();
        if request.is_copy() {
            mounted.extend(self.paths_in(namespace).map(|saved| saved.place.key()));
            let borrowed = borrowed_volumes(&pods, namespace, self);
            mounted.extend(borrowed.values().map(|volume| volume.name().to_owned()));
        }

        // An existing copy may have lost volumes of its own.
        self.volumes.retain(|saved| {
            let (owner, _) = saved.place.claim();
            owner == namespace
                || request.into.as_deref() == Some(owner)
                || mounted.iter().any(|name| name == saved.place.name())
        });
        Ok(())
    }

    /// Removes from the inventory the saved host paths that `namespace` may not get, and records in `denied` the ones
    /// that it asks for. The inventory alone proves nothing, because it can list a namespace for a template whose pods
    /// were refused.
    fn narrow_inventory(
        &mut self,
        namespace: &str,
        scope: &Namespace,
        pods: &[Pod],
        workloads: &[Workload],
        request: &Request,
    ) {
        let project = Project::of(&scope.metadata).unwrap_or_default();

        let mounts = pods.iter().flat_map(host_mounts);
        let mut granted: Vec<String> = mounts.map(|mount| mount.path).collect();
        granted.extend(self.static_volumes.iter().map(|volume| volume.path().to_owned()));
        granted.extend(project.mounts.into_iter().chain(project.files));
        granted.retain(|path| path.starts_with('/'));

        // Admission control still guards a path that is restored in place, but not the claim that a copy gets for it.
        let needs_proof =
            request.is_copy() || matches!(scope.label(POD_SECURITY), Some("baseline" | "restricted"));

        let users =
            workloads.iter().filter_map(Workload::pod_with_files).filter(|pod| !used_by([*pod]).is_empty());
        let mounts = users.flat_map(host_mounts);
        let mut written: Vec<String> =
            mounts.filter(|mount| mount.is_writable).map(|mount| mount.path).collect();
        // Another node may have the same path for another namespace.
        written.retain(|path| !self.paths_in(namespace).any(|own| own.place.path == *path));

        self.inventory.retain_mut(|entry| {
            entry.volumes.retain(|name| self.static_volumes.iter().any(|own| own.name() == name));
            let Some(saved) = self.paths.iter().find(|saved| entry.host.as_ref() == Some(&saved.place))
            else {
                return true;
            };

            let path = &saved.place.path;
            let is_listed = entry.namespaces.contains(namespace);
            let is_own =
                is_listed && (!needs_proof || granted.iter().any(|own| Path::new(path).starts_with(own)));
            if !is_own && (is_listed || written.contains(path)) {
                self.denied.insert(path.clone(), entry.namespaces.first().cloned().unwrap_or_default());
            }
            is_own
        });
    }
}
