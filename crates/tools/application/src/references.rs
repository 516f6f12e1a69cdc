//! The ConfigMaps and Secrets that a workload names. Pure.

use crate::object_ref::ObjectRef;
use crate::workload::Workload;

/// The ConfigMap of the cluster's CA, which the API server adds to every pod.
const ROOT_CA: &str = "kube-root-ca.crt";

/// Returns the ConfigMaps and Secrets that the workload's pod template refers to. The list may have repetitions, and
/// leaves out [`ROOT_CA`].
pub(crate) fn configuration_of(workload: &Workload) -> Vec<ObjectRef> {
    let Some(spec) = &workload.template.spec else { return Vec::new() };
    let mut config_maps: Vec<&String> = Vec::new();
    let mut secrets: Vec<&String> =
        spec.image_pull_secrets.iter().flatten().map(|secret| &secret.name).collect();

    for volume in spec.volumes.iter().flatten() {
        config_maps.extend(volume.config_map.as_ref().map(|source| &source.name));
        secrets.extend(volume.secret.as_ref().and_then(|source| source.secret_name.as_ref()));
        secrets
            .extend(volume.flex_volume.as_ref().and_then(|source| Some(&source.secret_ref.as_ref()?.name)));
        for source in volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten()) {
            config_maps.extend(source.config_map.as_ref().map(|source| &source.name));
            secrets.extend(source.secret.as_ref().map(|source| &source.name));
        }
    }

    for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
        for source in container.env_from.iter().flatten() {
            config_maps.extend(source.config_map_ref.as_ref().map(|source| &source.name));
            secrets.extend(source.secret_ref.as_ref().map(|source| &source.name));
        }
        for source in container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()) {
            config_maps.extend(source.config_map_key_ref.as_ref().map(|source| &source.name));
            secrets.extend(source.secret_key_ref.as_ref().map(|source| &source.name));
        }
    }

    let namespace = &workload.object.namespace;
    let config_maps = config_maps.into_iter().filter(|name| *name != ROOT_CA);
    let config_maps = config_maps.map(|name| ObjectRef::new("ConfigMap", namespace, name));
    config_maps.chain(secrets.into_iter().map(|name| ObjectRef::new("Secret", namespace, name))).collect()
}
