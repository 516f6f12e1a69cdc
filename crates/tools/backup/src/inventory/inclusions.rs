//! What the annotation [`INCLUDE`] selects. Pure.

use std::collections::BTreeSet;
use std::path::Path;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use recovery::roots::Root;
use recovery::system_paths::is_chosen_by;
use recovery::typed::Pod;
use recovery::volumes::host_mounts;

use super::inner_disks::is_below;
use super::path_lists::{INCLUDE, listed};
use super::{InventoryItem, Objects, Rule};

/// The paths that `owners` include. They are a pod or its template, and its namespace.
pub fn included<'a>(owners: &'a [&ObjectMeta]) -> impl Iterator<Item = &'a Path> {
    owners.iter().flat_map(|owner| listed(owner, INCLUDE)).map(Path::new)
}

pub fn is_included(owners: &[&ObjectMeta], path: &str) -> bool {
    included(owners).any(|chosen| is_chosen_by(path, chosen))
}

/// A sentence for each included path that selects nothing, in the namespace `only` or else in all.
pub fn warnings(places: &[InventoryItem], objects: &Objects, only: Option<&str>) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for scope in objects.namespaces.iter().filter(|scope| only.is_none_or(|only| only == scope.name())) {
        let name = scope.name();
        let saved = saved_paths(places, name);

        let mut selectable = saved.clone();
        for template in objects.templates_in(name) {
            let mut own = mounted_paths(template);
            selectable.extend(own.iter().cloned());

            // A pod can also include a disk that is mounted within one of its host paths.
            let disks = saved.iter().filter(|disk| own.iter().any(|mount| is_below(disk, mount)));
            own.extend(disks.cloned().collect::<Vec<_>>());
            warnings.extend(unmatched(&template.metadata, &own, &format!("a pod in {name}")));
        }
        warnings.extend(unmatched(&scope.metadata, &selectable, &format!("the namespace {name}")));

        for claim in objects.claims.iter().filter(|claim| claim.namespace() == name) {
            let label = format!("{name}/{}", claim.name());
            let why = "a PVC is saved as a whole, with isopod.io/backup=true";
            warnings.extend(listed(&claim.metadata, INCLUDE).map(|entry| warning(entry, &label, why)));
        }
    }
    warnings
}

/// The host paths of a namespace that backups save. Some are mounted by no pod, such as a project's files.
fn saved_paths(places: &[InventoryItem], namespace: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for place in places.iter().filter(|place| place.namespaces.contains(namespace)) {
        if let Some(Root::Host(host)) = &place.root
            && !matches!(place.rule, Rule::Uncovered(_))
        {
            paths.push(host.path.clone());
        }
    }
    paths
}

fn mounted_paths(template: &Pod) -> Vec<String> {
    host_mounts(template).into_iter().map(|mount| mount.path).collect()
}

/// A sentence for each path that `owner` includes, and that selects none of the `paths`.
fn unmatched(owner: &ObjectMeta, paths: &[String], label: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    for entry in listed(owner, INCLUDE) {
        if paths.iter().any(|path| is_chosen_by(path, Path::new(entry))) {
            continue;
        }

        let why = match paths.iter().find(|path| is_below(entry, path)) {
            _ if !entry.starts_with('/') => "it is not an absolute path of the host".to_owned(),
            Some(outer) => format!("it is only a part of the mount {}", terminal::printable(outer)),
            None => "it leads to no mounted host path. A system directory needs its exact path".to_owned(),
        };
        warnings.push(warning(entry, label, &why));
    }
    warnings
}

fn warning(entry: &str, owner: &str, why: &str) -> String {
    format!("the included path {:.200} of {owner} selects nothing: {why}", terminal::printable(entry))
}
