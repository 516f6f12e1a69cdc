//! Finds the places in a cluster's objects, and the rule for each. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use erased::Sort;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use recovery::projects::{self, Project};
use recovery::roots::{HostPath, Root};
use recovery::system_paths::{is_interface, is_system};
use recovery::typed::{Namespace, Node, PersistentVolume, Pod};
use recovery::volumes::{
    HostMount, Volume, has_opted_in, has_opted_out, host_mounts, is_being_reclaimed, is_node_agent,
    normalized, serves_machine, writable_on_network,
};
use recovery::workloads::Workload;

use super::inclusions::is_included;
use super::{EXCLUDE, Entry, InventoryItem, Objects, PodRefusal, Rule, State, is_excluded};

pub(super) const EXCLUDED: &str = "its owner excludes it";
pub const NOT_REQUESTED: &str = "a pod writes to this host path";
const SYSTEM: &str = "it is in a system directory";
/// Begins the problem of a path that only a refused template names. A stored entry with it may have a host.
const REFUSED: &str = "the cluster refuses the pods";

pub fn find(objects: &Objects, earlier: &[Entry]) -> Vec<InventoryItem> {
    let mut finder = Finder { objects, earlier, places: BTreeMap::new() };
    objects
        .volumes
        .iter()
        .filter(|volume| !is_being_reclaimed(volume))
        .for_each(|volume| finder.add_volume(volume));

    let (refused, admitted): (Vec<&Workload>, Vec<&Workload>) =
        objects.workloads.iter().partition(|workload| objects.refusals.contains_key(workload.uid()));

    // Pods first, because they know their nodes.
    objects.pods.iter().for_each(|pod| finder.add_mounts(pod, None));
    admitted.into_iter().for_each(|workload| finder.add_mounts(&workload.pod, Some(workload)));
    objects.namespaces.iter().for_each(|scope| finder.add_project_files(scope));
    objects.namespaces.iter().for_each(|scope| finder.add_dormant_mounts(scope));
    refused.into_iter().for_each(|workload| finder.add_mounts(&workload.pod, Some(workload)));

    let mut places: Vec<InventoryItem> = finder.places.into_values().collect();
    places.order_by(|a, b| a.label.cmp(&b.label));
    places
}

struct Finder<'a> {
    objects: &'a Objects,
    earlier: &'a [Entry],
    places: BTreeMap<String, InventoryItem>,
}

impl Finder<'_> {
    fn add(
        &mut self,
        key: String,
        label: String,
        root: Option<Root>,
        namespace: &str,
        rule: Rule,
    ) -> &mut InventoryItem {
        let new = InventoryItem {
            key: key.clone(),
            label,
            root,
            namespaces: BTreeSet::new(),
            volumes: Vec::new(),
            rule: rule.clone(),
        };
        let place = self.places.entry(key).or_insert(new);

        place.rule = place.rule.clone().max(rule);
        place.namespaces.insert(namespace.to_owned());
        place
    }

    fn add_host_path(&mut self, node: &str, path: &str, namespace: &str, rule: Rule) -> &mut InventoryItem {
        let host = HostPath { node: node.to_owned(), path: normalized(path) };
        self.add(host.key(), host.to_string(), Some(Root::Host(host)), namespace, rule)
    }

    fn add_volume(&mut self, object: &PersistentVolume) {
        let objects = self.objects;
        let mut volume = Volume::stored(object);
        let claim = objects.claim_of(object);
        let is_local_path = object.local_path_node().is_some();
        if !is_local_path
            && claim.is_none()
            && !self.earlier.iter().any(|entry| entry.volumes.iter().any(|known| known == volume.name()))
        {
            return;
        }

        let nodes = if is_local_path { BTreeSet::new() } else { self.nodes_of_static(&volume) };
        let rule = if objects.owners_of(object).any(has_opted_out) {
            Rule::Exclude("its claim opts out".into())
        } else if claim.is_some_and(|claim| claim.is_controlled_by("Pod")) {
            Rule::Exclude("it ends with its pod".into())
        } else if volume.is_block_device() {
            Rule::Uncovered(
                "it is a raw block device, which has no files. Save it otherwise, and annotate its claim with isopod.io/backup=false".into(),
            )
        } else if !is_local_path && !volume.needs_mount() && nodes.is_empty() {
            Rule::Uncovered(
                "it is not a directory of a known node. Save it otherwise, and annotate its claim with isopod.io/backup=false".into(),
            )
        } else if objects.owners_of(object).any(has_opted_in) {
            Rule::Requested
        } else if volume.is_share() {
            Rule::Uncovered(
                "it is a network share. To save it, annotate its claim with isopod.io/backup=true, or else with isopod.io/backup=false".into(),
            )
        } else if !is_local_path && is_system(volume.path()) {
            Rule::Uncovered(SYSTEM.into())
        } else {
            Rule::Save
        };

        // Two volumes of one name would be mixed up, also in restic's tags.
        if is_local_path && objects.claim(volume.claim()).is_some() && object.phase() == "Released" {
            volume.0.edit(|volume| volume.status.get_or_insert_default().phase = Some("Released".into()));
        }

        if volume.needs_mount() {
            let user = recovery::mounts::best_user(volume.claim(), &self.objects.pods);
            volume = volume.mounted_on(user.and_then(Pod::node).or(Some("")));
        }

        let (namespace, _) = volume.claim();
        for node in &nodes {
            self.add_host_path(node, volume.path(), namespace, rule.clone()).volumes.push(volume.clone());
        }
        if nodes.is_empty() {
            self.add(
                volume.name().to_owned(),
                volume.to_string(),
                (is_local_path || volume.needs_mount()).then(|| Root::Volume(volume.clone())),
                namespace,
                rule,
            );
        }
    }

    /// The nodes that have the directory of a static volume; none if it is no directory.
    fn nodes_of_static(&self, volume: &Volume) -> BTreeSet<String> {
        if volume.path().is_empty() || volume.path().starts_with("/dev/") {
            return BTreeSet::new();
        }

        let users = self.objects.pods.iter().filter(|pod| volume.is_used_by(pod));
        let used: BTreeSet<String> = users.filter_map(|pod| Some(pod.node()?.to_owned())).collect();
        let allowed: Vec<&Node> = self.objects.nodes.iter().filter(|node| volume.may_be_on(node)).collect();
        let known = self.earlier_nodes(&normalized(volume.path()), volume.claim().0);

        match allowed[..] {
            _ if !used.is_empty() => used,
            [only] => [only.name().to_owned()].into(),
            _ => known,
        }
    }

    fn earlier_nodes(&self, path: &str, namespace: &str) -> BTreeSet<String> {
        let entries = self.earlier.iter().filter(|entry| entry.namespaces.contains(namespace));
        let hosts = entries.filter_map(|entry| entry.host.as_ref()).filter(|host| host.path == path);
        hosts.map(|host| host.node.clone()).collect()
    }

    /// Whether a path stays a place of a namespace whose pods are refused now. A full quota must not end the backups of
    /// a stopped application, but a restore gives a place's files to each of its namespaces.
    fn outlasts_refusal(&self, host: &HostPath, namespace: &str) -> bool {
        let earlier = self
            .earlier
            .iter()
            .find(|entry| entry.host.as_ref() == Some(host) && entry.namespaces.contains(namespace));
        let was_own = earlier.is_some_and(|entry| match &entry.state {
            State::Saved => true,
            State::Problem(why) => !why.starts_with(REFUSED),
            State::Excluded(_) => false,
        });

        let belongs_to_others = self.places.get(&host.key()).is_some_and(|place| {
            !place.namespaces.contains(namespace) && !matches!(place.rule, Rule::Exclude(_))
        });
        was_own && !belongs_to_others
    }

    /// `template` is that of `workload`, or else a pod.
    fn add_mounts(&mut self, template: &Pod, workload: Option<&Workload>) {
        let namespace = template.namespace();
        let scope = self.objects.scope(namespace);
        let project = Project::of(scope).filter(|_| projects::is_service(template));
        let owners = [&template.metadata, scope];
        let refusal = workload.and_then(|workload| self.objects.refusals.get(workload.uid()));

        for mount in host_mounts(template) {
            let Some(rule) = rule_of(&mount, template, scope, project.as_ref()) else { continue };
            let pinned = project.as_ref().and_then(|project| project.node.as_deref());
            let nodes = match template.node().or(pinned) {
                Some(node) => [node.to_owned()].into(),
                None if workload.is_none() => BTreeSet::new(),
                None => self.nodes_of_stopped(&mount.path, namespace),
            };
            for node in nodes {
                let host = HostPath { node, path: mount.path.clone() };
                if refusal.is_none() || self.outlasts_refusal(&host, namespace) {
                    self.add_host_path(&host.node, &host.path, namespace, rule.clone());
                } else if let Some(PodRefusal::Other(why)) = refusal
                    && !matches!(rule, Rule::Exclude(_))
                {
                    self.add_unproven_path(&host, namespace, &why.to_string());
                }
            }
        }

        for (kind, path) in writable_on_network(template) {
            let rule = match is_excluded(&owners, path) {
                true => Rule::Exclude(EXCLUDED.into()),
                false => Rule::Uncovered(format!(
                    "it is on another machine. Backups save an NFS share only through a claim with isopod.io/backup=true. Otherwise annotate the namespace with {EXCLUDE}={path}"
                )),
            };
            let label = format!("{kind} {path} of a pod in {namespace}");
            self.add(label.clone(), label, None, namespace, rule);
        }
    }

    /// Adds a problem without a root, so that neither a restore nor a later backup takes the path for the namespace's.
    fn add_unproven_path(&mut self, host: &HostPath, namespace: &str, why: &str) {
        if self.places.get(&host.key()).is_some_and(|place| place.namespaces.contains(namespace)) {
            return;
        }

        let label = format!("hostPath {} of a workload in {namespace}", terminal::printable(&host.path));
        let problem =
            format!("{REFUSED} that would mount it ({why:.200}). Correct that, or list it in {EXCLUDE}");
        self.add(label.clone(), label, None, namespace, Rule::Uncovered(problem));
    }

    /// Where a workload has its files, unless a pod has told that already.
    fn nodes_of_stopped(&self, path: &str, namespace: &str) -> BTreeSet<String> {
        let has_pod = self.places.values().any(|place| {
            place.namespaces.contains(namespace)
                && place.root.as_ref().is_some_and(|root| root.path() == path)
        });
        let known = self.earlier_nodes(path, namespace);

        if has_pod {
            BTreeSet::new()
        } else if known.is_empty() {
            // A backup skips those that have no such path.
            self.objects.nodes.iter().map(|node| node.name().to_owned()).collect()
        } else {
            known
        }
    }

    fn add_project_files(&mut self, scope: &Namespace) {
        let (node, files_node, files) = match Project::read(&scope.metadata) {
            Ok(Some(Project { node: Some(node), files_node, files, .. })) => (node, files_node, files),
            Ok(_) => return,
            Err(error) => {
                let label = format!("the files of the Compose project {}", scope.name());
                let why = format!("{}. Correct or remove it", projects::malformed_settings(&error));
                self.add(label.clone(), label, None, scope.name(), Rule::Uncovered(why));
                return;
            }
        };
        let exists = |wanted: &String| self.objects.nodes.iter().any(|node| node.name() == wanted);
        let node = files_node.filter(exists).unwrap_or(node);

        for file in files.iter().filter(|file| Path::new(file).is_absolute()) {
            let rule = match is_excluded(&[&scope.metadata], file) {
                true => Rule::Exclude(EXCLUDED.into()),
                false => Rule::ProjectFile { is_requested: is_included(&[&scope.metadata], file) },
            };
            self.add_host_path(&node, file, scope.name(), rule);
        }
    }

    /// `compose down` removes the workloads, but the project keeps its bind mounts as it keeps its volumes.
    fn add_dormant_mounts(&mut self, scope: &Namespace) {
        let Finder { objects, earlier, .. } = *self;
        let is_up = objects.templates_in(scope.name()).any(projects::is_service);
        let Some(Project { node: Some(node), mounts, .. }) = Project::of(&scope.metadata) else {
            return;
        };

        // The last backup also knows what was included on request, and the mounts of other profiles.
        let saved = earlier.iter().filter(|entry| {
            !is_up
                && entry.namespaces.contains(scope.name())
                && entry.volumes.is_empty()
                && !matches!(entry.state, State::Excluded(_))
        });
        let paths = saved.filter_map(|entry| Some(&entry.host.as_ref()?.path)).chain(&mounts);

        for path in paths.filter(|path| Path::new(path).is_absolute() && !is_interface(path)) {
            if is_up
                && self.places.contains_key(&HostPath { node: node.clone(), path: normalized(path) }.key())
            {
                continue;
            }
            let rule = match is_excluded(&[&scope.metadata], path) {
                true => Rule::Exclude(EXCLUDED.into()),
                false => Rule::Dormant { is_requested: is_included(&[&scope.metadata], path) },
            };
            self.add_host_path(&node, path, scope.name(), rule);
        }
    }
}

/// `None` if the pod keeps no files there. `scope` is that of its namespace.
fn rule_of(mount: &HostMount, pod: &Pod, scope: &ObjectMeta, project: Option<&Project>) -> Option<Rule> {
    let owners = [&pod.metadata, scope];
    let path = &mount.path;
    let is_configuration = project.is_some_and(|project| project.contains(path));
    let keeps_files =
        (mount.is_writable || is_configuration) && !serves_machine(pod, path) && !mount.is_special;

    if is_excluded(&owners, path) {
        keeps_files.then(|| Rule::Exclude(EXCLUDED.into()))
    } else if is_included(&owners, path) {
        Some(Rule::Requested)
    } else if !keeps_files {
        None
    } else if is_system(path) {
        Some(Rule::Uncovered(SYSTEM.into()))
    } else if project.is_some() || is_node_agent(pod) {
        Some(Rule::Save)
    } else {
        Some(Rule::Uncovered(NOT_REQUESTED.into()))
    }
}
