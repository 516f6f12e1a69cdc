//! The two annotations that list paths for backups. Pure.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// On a namespace or a pod: the host paths whose mounts are saved.
pub const INCLUDE: &str = "isopod.io/backup-include";
/// On a namespace or a pod: the mounts, and the parts of mounts, that are not saved. On a claim: parts of its volume.
pub const EXCLUDE: &str = "isopod.io/backup-exclude";

/// The paths in one of these annotations. Commas or lines separate them.
pub fn listed<'a>(owner: &'a ObjectMeta, annotation: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let list = owner.annotations.as_ref().and_then(|all| all.get(annotation)).map_or("", String::as_str);
    list.split([',', '\n']).map(str::trim).filter(|entry| !entry.is_empty())
}
