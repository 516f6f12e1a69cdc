//! What the annotation [`EXCLUDE`] leaves out: whole host paths, and parts of any place. Pure.

use std::collections::BTreeSet;
use std::path::Path;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use recovery::projects::Project;
use recovery::roots::Root;
use recovery::typed::Pod;
use recovery::volumes::{has_opted_out, host_mounts, writable_on_network};
use volume_copy::exclusions::{Exclusions, Pattern};

use super::path_lists::listed;
use super::{EXCLUDE, InventoryItem, Objects};

/// For one annotation. Patterns are compared with each other and with every file, while the cluster's backup waits.
const ENTRIES_MAX: usize = 100;

/// The entries that count. A backup saves what the later ones name, and warns of them.
fn entries(owner: &ObjectMeta) -> impl Iterator<Item = &str> {
    listed(owner, EXCLUDE).take(ENTRIES_MAX)
}

/// An entry of a pod or a namespace. In a Compose project, it may be relative to the project's directory.
fn host_pattern(entry: &str, owners: &[&ObjectMeta]) -> Result<Pattern, &'static str> {
    let pattern = entry.parse()?;
    if entry.starts_with('/') {
        return Ok(pattern);
    }

    let project = owners.iter().find_map(|owner| Project::of(owner));
    let project = project.filter(|project| project.directory().is_absolute());
    let project =
        project.ok_or("it is not an absolute path of the host. For a part of a PVC, annotate the PVC")?;
    project.directory().join(entry).to_string_lossy().parse()
}

/// Whether a whole mount is excluded. `owners` are a pod or its template, and its namespace.
pub fn is_excluded(owners: &[&ObjectMeta], path: &str) -> bool {
    // Whoever excludes a mount of the whole machine does not mean all other mounts too, and `/` is no pattern.
    owners.iter().flat_map(|owner| entries(owner)).any(|entry| {
        Path::new(path) == Path::new(entry)
            || host_pattern(entry, owners).is_ok_and(|pattern| pattern.covers(path.as_bytes()))
    })
}

fn mounts(template: &Pod, path: &str) -> bool {
    host_mounts(template).iter().any(|mount| Path::new(path).starts_with(&mount.path))
}

/// What each user of a place in one namespace wants left out of it. Those who want nothing of it saved have no say.
fn wishes_in(scope: &str, place: &InventoryItem, objects: &Objects) -> Vec<BTreeSet<Pattern>> {
    let Some(root) = &place.root else { return Vec::new() };
    let mut wishes: Vec<BTreeSet<Pattern>> = Vec::new();
    let mut patterns = BTreeSet::new();
    let mut wants_files = Vec::new();

    for volume in place.volumes.iter().chain(root.volume()).filter(|volume| volume.claim().0 == scope) {
        patterns.extend(objects.owners_of(volume).flat_map(entries).flat_map(str::parse::<Pattern>));
        wants_files.push(!objects.owners_of(volume).any(has_opted_out));
    }

    if let Root::Host(host) = root {
        let object = objects.scope(scope);
        let parts_of = |owner: &ObjectMeta| -> BTreeSet<Pattern> {
            let parsed = entries(owner).flat_map(|entry| host_pattern(entry, &[object]));
            let partial = parsed.filter(|pattern| !pattern.covers(host.path.as_bytes()));
            partial.flat_map(|pattern| pattern.within(&host.path)).collect()
        };
        patterns.extend(parts_of(object));

        for user in objects.templates_in(scope).filter(|user| mounts(user, &host.path)) {
            if is_excluded(&[&user.metadata, object], &host.path) {
                wants_files.push(false);
            } else {
                wishes.push(parts_of(&user.metadata).union(&patterns).cloned().collect());
            }
        }
    }

    if wants_files.contains(&true) || (wants_files.is_empty() && wishes.is_empty()) {
        wishes.push(patterns);
    }
    wishes
}

/// The patterns on which all users of a place agree, and the others.
fn negotiate(place: &InventoryItem, objects: &Objects) -> (BTreeSet<Pattern>, BTreeSet<Pattern>) {
    let wishes: Vec<_> = place.namespaces.iter().flat_map(|scope| wishes_in(scope, place, objects)).collect();
    let is_agreed =
        |pattern: &Pattern| wishes.iter().all(|wish| wish.iter().any(|own| own.includes(pattern)));
    wishes.iter().flatten().cloned().partition(is_agreed)
}

/// The parts of a place that a backup leaves out.
pub fn within(place: &InventoryItem, objects: &Objects) -> Exclusions {
    Exclusions(negotiate(place, objects).0)
}

/// A sentence for each exclusion that cannot have an effect. Only a node can tell whether the others match a file.
pub fn warnings(places: &[InventoryItem], objects: &Objects) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    let mut warn = |entry: &str, owner: &str, why: &str| {
        warnings.insert(format!(
            "the exclusion {:.200} of {owner} has no effect: {why}",
            terminal::printable(entry)
        ));
    };

    let surplus =
        format!("only the first {ENTRIES_MAX} count. Replace several of them by one pattern with *");

    let claims = objects.claims.iter().map(|claim| (&claim.metadata, claim.key()));
    for (owner, (scope, name)) in
        claims.chain(objects.volumes.iter().map(|volume| (&volume.metadata, volume.key())))
    {
        let label = format!("{scope}/{name}");
        let label = label.trim_start_matches('/');
        for entry in entries(owner) {
            if let Err(why) = entry.parse::<Pattern>() {
                warn(entry, label, why);
            }
        }
        if let Some(entry) = listed(owner, EXCLUDE).nth(ENTRIES_MAX) {
            warn(entry, label, &surplus);
        }
    }

    for scope in &objects.namespaces {
        let templates: Vec<&Pod> = objects.templates_in(scope.name()).collect();
        let own = places.iter().filter(|place| place.namespaces.contains(scope.name()));
        let roots = own.filter_map(|place| place.root.as_ref()).filter(|root| root.volume().is_none());
        let mut all_paths: Vec<String> = roots.map(|root| root.path().to_owned()).collect();
        all_paths.extend(templates.iter().flat_map(|template| paths_of(template)));

        let owners = templates.iter().map(|template| (&template.metadata, paths_of(template), "a pod in"));
        for (owner, paths, kind) in owners.chain([(&scope.metadata, all_paths, "the namespace")]) {
            let label = format!("{kind} {}", scope.name());
            for entry in entries(owner) {
                if let Err(why) = check_reach(entry, &scope.metadata, &paths) {
                    warn(entry, &label, why);
                }
            }
            if let Some(entry) = listed(owner, EXCLUDE).nth(ENTRIES_MAX) {
                warn(entry, &label, &surplus);
            }
        }
    }

    for place in places {
        for pattern in negotiate(place, objects).1 {
            warn(
                &pattern.to_string(),
                &place.label,
                "another pod or namespace uses those files, and does not exclude them",
            );
        }
    }
    warnings
}

fn paths_of(template: &Pod) -> Vec<String> {
    let shares = writable_on_network(template).map(|(_, path)| path.to_owned());
    host_mounts(template).into_iter().map(|mount| mount.path).chain(shares).collect()
}

fn check_reach(entry: &str, scope: &ObjectMeta, paths: &[String]) -> Result<(), &'static str> {
    if paths.iter().any(|path| Path::new(path) == Path::new(entry)) {
        return Ok(());
    }

    let pattern = host_pattern(entry, &[scope])?;
    let reaches = |path: &String| pattern.covers(path.as_bytes()) || !pattern.within(path).is_empty();
    match paths.iter().any(reaches) {
        true => Ok(()),
        false => Err("it is in no mounted path of the host. For a part of a PVC, annotate the PVC"),
    }
}
