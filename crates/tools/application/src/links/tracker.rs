//! Follows the links of one namespace from one state of its objects to the next. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Service;

use super::{BrokenLinks, Link};
use crate::addresses::{has_selector, is_external_name};
use crate::label_index::LabelIndex;
use crate::object_ref::ObjectRef;
use crate::routes::RoutedPath;

/// How long the links of a deleted Service or route stay in memory. `kubectl replace --force`, or a `delete` and an
/// `apply`, may bring the object back with a mistake.
pub(super) const DELETED_KEPT_FOR: Duration = Duration::from_secs(60 * 60);
/// The most workloads that are remembered for one link. A Service may select hundreds of an operator's pods.
const WORKLOADS_MAX: usize = 8;
/// The most links that are stored for one namespace, so that they fit a ConfigMap.
const STORED_MAX: usize = 1000;

type Workloads = BTreeSet<ObjectRef>;

/// A workload, and the labels by which Services select its pods.
pub(super) struct Selectable {
    pub workload: ObjectRef,
    pub labels: Option<BTreeMap<String, String>>,
}

/// The objects of one namespace that decide where its links lead.
pub(super) struct Snapshot {
    pub workloads: Vec<Selectable>,
    pub services: Vec<Service>,
    pub paths: Vec<RoutedPath>,
}

/// Where a link leads now, or has led last.
#[derive(Clone)]
struct Target {
    workloads: Workloads,
    is_broken: bool,
    /// When the link's object was first found deleted.
    deleted_at: Option<Instant>,
}

impl Target {
    fn new(workloads: impl IntoIterator<Item = ObjectRef>, is_broken: bool) -> Option<Target> {
        let workloads: Workloads = workloads.into_iter().take(WORKLOADS_MAX).collect();
        (!workloads.is_empty()).then_some(Target { workloads, is_broken, deleted_at: None })
    }
}

/// The links of one namespace that lead to a workload, or were seen to.
pub(super) struct Tracker(BTreeMap<Link, Target>);

impl Tracker {
    /// Continues from the links that an earlier run has stored.
    pub fn new(stored: BrokenLinks) -> Tracker {
        let targets =
            stored.0.into_iter().filter_map(|(link, workloads)| Some((link, Target::new(workloads, true)?)));
        Tracker(targets.collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a link is only kept because its object may come back. See [`DELETED_KEPT_FOR`].
    pub fn has_deleted(&self) -> bool {
        self.0.values().any(|target| target.deleted_at.is_some())
    }

    /// Takes in the namespace's present objects, and returns the links that are broken now.
    pub fn advance(&mut self, snapshot: &Snapshot, now: Instant) -> BrokenLinks {
        let services: HashMap<ObjectRef, &Service> = snapshot
            .services
            .iter()
            .map(|service| (ObjectRef::of("Service", &service.metadata), service))
            .collect();
        let mut targets = self.targets_of_services(&services, &snapshot.workloads);
        let of_routes = self.targets_of_routes(&snapshot.paths, &services, &targets);
        targets.extend(of_routes);

        let broken = targets.iter().filter(|(_, target)| target.is_broken).take(STORED_MAX);
        let broken = broken.map(|(link, target)| (link.clone(), target.workloads.clone())).collect();

        let existing: HashSet<&ObjectRef> =
            services.keys().chain(snapshot.paths.iter().map(|path| &path.source)).collect();
        for (link, mut target) in std::mem::replace(&mut self.0, targets) {
            if !existing.contains(&link.source)
                && now.duration_since(*target.deleted_at.get_or_insert(now)) < DELETED_KEPT_FOR
            {
                self.0.insert(link, target);
            }
        }
        BrokenLinks(broken)
    }

    fn targets_of_services(
        &self,
        services: &HashMap<ObjectRef, &Service>,
        workloads: &[Selectable],
    ) -> BTreeMap<Link, Target> {
        let index = LabelIndex::new(workloads, |own| (&own.workload.namespace, own.labels.as_ref()));
        let mut targets = BTreeMap::new();

        for (object, service) in services.iter().filter(|(_, service)| !is_external_name(service)) {
            let link = Link::of_service(object);
            let selected = index.selected_by(service).into_iter().map(|own| own.workload.clone());
            let target = Target::new(selected, false)
                .or_else(|| Target::new(self.0.get(&link)?.workloads.clone(), true));
            targets.extend(target.map(|target| (link, target)));
        }
        targets
    }

    fn targets_of_routes(
        &self,
        paths: &[RoutedPath],
        services: &HashMap<ObjectRef, &Service>,
        of_services: &BTreeMap<Link, Target>,
    ) -> BTreeMap<Link, Target> {
        let mut backends: BTreeMap<Link, &ObjectRef> = BTreeMap::new();
        for path in paths {
            backends
                .extend(path.backends.iter().map(|own| (Link::of_backend(&path.source, own), &own.service)));
        }

        // A misspelt backend is a new link, which takes the place of the backends that its route has just lost.
        let mut replaced: HashMap<&ObjectRef, Workloads> = HashMap::new();
        for (link, target) in self.0.iter().filter(|(link, _)| !backends.contains_key(link)) {
            replaced.entry(&link.source).or_default().extend(target.workloads.iter().cloned());
        }

        let mut targets = BTreeMap::new();
        for (link, service) in backends {
            let target = match of_services.get(&Link::of_service(service)) {
                Some(target) if !target.is_broken => Some(target.clone()),
                // The route leads out of the cluster, or to endpoints that somebody else maintains.
                None if services.get(service).is_some_and(|service| !has_selector(service)) => None,
                of_service => {
                    let own =
                        self.0.get(&link).map(|target| &target.workloads).or(replaced.get(&link.source));
                    let all = own.into_iter().chain(of_service.map(|target| &target.workloads));
                    Target::new(all.flatten().cloned(), true)
                }
            };
            targets.extend(target.map(|target| (link, target)));
        }
        targets
    }
}
