//! Applies a plan, and removes what the file no longer has.

use std::collections::BTreeSet;

use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, ensure};
use application::Workload;
use application::check::Check;
use journal::updates::ImageChange;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::json;
use terminal::print_line;
use update::Switch;

use super::anonymous::Renewal;
use super::changes::{self, find_live};
use super::copies::Copies;
use super::inheritance::Inheritance;
use super::own_files::{self, Shrinking};
use super::project::Namespace;
use super::rollout::{Change, Member, Rollout};
use super::state::{self, State, is_stopped};
use super::{addresses, files, https, kept_images, power, ps, replaced_values, sites, volumes};
use crate::file::Dependencies;
use crate::model::{Plan, Settings, Site, Unit};
use crate::names::{LAST_COMMAND, REVISION, STOPPED, object_name};
use crate::object::{Meta, Object, image_in, of_kind, revision, service_of};
use crate::pins;
use crate::selection::Services;

pub struct Up<'a> {
    pub namespace: &'a Namespace,
    pub plan: &'a Plan,
    pub settings: &'a Settings,
    pub sites: &'a [Site],
    /// The sites that the project's Ingresses record before this `up`.
    pub served_sites: &'a [Site],
    /// Also those that are not in the plan, and stay as they are.
    pub all_services: &'a [String],
    pub copies: &'a Copies,
    pub renewal: &'a Renewal,
    pub manner: Manner,
    /// The services whose images this `up` changes.
    pub new_images: Vec<ImageChange>,
    /// Prints a line of progress.
    pub report: fn(&str),
    /// [`Up::checked`] fills it in.
    pub inheritance: Inheritance,
    /// The revision of the first write of [`Up::run`], by which the project's list of changes knows this `up`.
    pub first_write: Arc<OnceLock<u64>>,
}

/// Exceptions to the rule that changed services are replaced and all are started.
#[derive(Default)]
pub struct Manner {
    /// Replaced in any case.
    pub forced: Services,
    pub keeps_existing: bool,
    pub leaves_stopped: bool,
}

impl Manner {
    /// What `up` would do to a service, or `None` if it stays as it is.
    fn verb(
        &self,
        planned: &Workload,
        live: Option<&Workload>,
        pods: &[Pod],
        restarts: bool,
    ) -> Option<&'static str> {
        let Some(live) = live else { return Some("Create") };
        let is_idle = state::is_idle(live) || state::of_workload(live, pods) == State::Failed;

        if !self.keeps_existing && revision(live) != revision(planned) {
            Some("Update")
        } else if restarts {
            Some("Restart")
        } else if self.leaves_stopped {
            None
        } else if is_idle {
            Some("Start")
        } else {
            (live.desired_pods != planned.desired_pods).then_some("Scale")
        }
    }
}

impl Up<'_> {
    /// Changes nothing. Fails unless all that users have added to the project's objects survives, and so do
    /// restored passwords.
    pub async fn checked(mut self) -> Result<Self> {
        let namespace = self.namespace;
        let kept = if self.manner.keeps_existing { namespace.workloads().await? } else { Vec::new() };
        let mut live = namespace.objects().await?;
        live.retain(|object| !object.is_one_off());
        let is_live = |id: &str| live.iter().any(|object| object.id() == id);

        let (untouched, planned): (Vec<&Object>, Vec<&Object>) =
            self.plan.objects().partition(|object| owner_among(&kept, *object).is_some());
        for object in untouched {
            ensure!(
                !sites::needs_applying(object, self.served_sites),
                "nothing was changed: --no-recreate cannot add the site {}, or change it",
                object.name()
            );
        }

        let secrets: Vec<Object> =
            planned.iter().copied().filter(|object| object.kind == "Secret").cloned().collect();
        let secrets = of_kind(&secrets)?;
        replaced_values::check(namespace, &secrets).await.context("nothing was changed")?;

        let obsolete = self.obsolete(live.clone(), &kept);
        self.inheritance = Inheritance::check(&namespace.api, &planned, &live, &obsolete).await?;

        for object in planned.iter().filter(|object| object.kind == "Ingress" && !is_live(&object.id())) {
            let id = object.id();
            if let Some(inherited) = self.inheritance.describe(object) {
                terminal::note!(
                    "note: {id} gets what was added to the other sites of its service: {inherited}"
                );
            }
        }
        Ok(self)
    }

    /// Makes the first write of this `up`, unless it has done so, and returns the project's Namespace.
    async fn begin(&self) -> Result<Object> {
        let api = &self.namespace.api;
        let mut record = self.plan.namespace.clone();
        if self.first_write.get().is_some() {
            return find_live(api, &record).await?.context("the project's namespace was deleted");
        }

        record.set_annotation(LAST_COMMAND, format!("up {}", jiff::Timestamp::now()));
        let record = changes::apply(api, &record).await?;
        if let Some(Ok(revision)) = record.metadata.resource_version.as_deref().map(str::parse) {
            self.first_write.get_or_init(|| revision);
        }
        Ok(record)
    }

    /// Ends the pods of the services that get new images, and gives these services their new definitions, stopped. An
    /// `up` that fails or is killed afterwards thus cannot leave an old image on data that a migration has changed.
    async fn switch(&self) -> Result<()> {
        self.begin().await?;

        let (mut outgoing, others): (Vec<Workload>, Vec<Workload>) =
            self.namespace.workloads().await?.into_iter().partition(|live| self.gets_new_image(live));
        outgoing.extend(self.obsolete(others, &[]));
        power::stop(self.namespace, &outgoing, None).await?;

        for unit in self.plan.units.iter().filter(|unit| self.gets_new_image(&unit.workload)) {
            self.apply(unit, false, true).await?;
        }
        Ok(())
    }

    fn gets_new_image(&self, workload: &Workload) -> bool {
        self.new_images.iter().any(|change| change.name == workload.name())
    }

    /// Applies the plan. With a `switch`, the project's data is saved first.
    pub async fn run_after(&self, switch: Option<&Switch>, check: &Check) -> Result<()> {
        match switch {
            Some(switch) => switch.run(check, self.switch(), self.run(check)).await,
            None => self.run(check).await,
        }
    }

    async fn run(&self, check: &Check) -> Result<()> {
        let namespace = self.namespace;
        let api = &namespace.api;
        let record = self.begin().await?;

        let kept = if self.manner.keeps_existing { namespace.workloads().await? } else { Vec::new() };
        own_files::discard(namespace, &self.obsolete(namespace.workloads().await?, &kept)).await?;
        // A renamed service must have left its volumes and ports before its successor starts.
        self.prune(namespace.workloads().await?, &kept).await?;
        self.renewal.run(namespace).await?;
        volumes::create(namespace, self.plan, self.copies, check.timeout()).await?;

        for site in self.planned_sites() {
            https::prepare(namespace, site).await?;
        }
        let network = self.plan.network.iter().filter(|object| owner_among(&kept, *object).is_none());
        for service in network.clone().filter(|object| object.kind == "Service") {
            addresses::prepare(api, &record, service).await?;
        }
        for object in network {
            self.inheritance.apply(api, object).await?;
        }
        // A route that has gained a protection which the Ingress lacks must close, even if a service fails to start.
        self.prune(namespace.own::<Ingress>().await?, &kept).await?;
        sites::record(namespace, self.settings, &self.plan.deleted_ingresses).await?;

        let members = self.plan.units.iter().map(|unit| Member {
            workload: owner_among(&kept, &unit.workload).unwrap_or(&unit.workload),
            dependencies: if self.manner.leaves_stopped {
                Dependencies::new()
            } else {
                unit.dependencies.clone()
            },
            health_timeout: unit.health_timeout,
            service: &unit.service,
        });
        let act = async |index: usize, restarts: bool| {
            let unit = &self.plan.units[index];
            if let Some(live) = owner_among(&kept, &unit.workload) {
                return self.keep(unit, live).await;
            }

            let restarts = restarts || self.manner.forced.contains(&unit.service);
            Ok(match self.apply(unit, restarts, self.manner.leaves_stopped).await? {
                Change::Started | Change::Restarted if self.gets_new_image(&unit.workload) => Change::Updated,
                change => change,
            })
        };
        let shrinking = Shrinking::find(namespace, &self.plan.units).await?;
        Rollout { namespace, members: members.collect(), check, report: self.report }.run(act).await?;
        if !self.manner.leaves_stopped {
            shrinking.finish(namespace).await?;
        }
        kept_images::forget(namespace, &record, self.plan).await?;
        self.prune(namespace.accessories().await?, &kept).await
    }

    /// A sentence for each thing that [`Up::run`] would change. It changes nothing.
    pub async fn preview(&self) -> Result<Vec<String>> {
        let namespace = self.namespace;
        let api = &namespace.api;
        let workloads = namespace.workloads().await?;
        let kept = if self.manner.keeps_existing { &workloads[..] } else { &[] };

        let obsolete =
            self.obsolete(workloads.clone(), kept).into_iter().map(|workload| workload.reference());
        let obsolete = obsolete.chain(self.obsolete(namespace.accessories().await?, kept));
        let mut steps: Vec<String> = obsolete.map(|object| format!("Remove {}.", object.id())).collect();

        for claim in self.plan.claims.iter().map(|claim| &claim.object) {
            if find_live::<Object>(api, claim).await?.is_none() {
                steps.push(format!("Create the volume {}.", claim.name()));
            }
        }

        for object in self.plan.network.iter().filter(|object| owner_among(kept, *object).is_none()) {
            let verb = match find_live(api, object).await? {
                None => Some("Create"),
                Some(live) => changes::would_change(api, object, live).await?.then_some("Update"),
            };
            steps.extend(verb.map(|verb| format!("{verb} {}.", object.id())));
        }

        let pods = namespace.own::<Pod>().await?;
        let mut verbs = Vec::new();
        for unit in &self.plan.units {
            let live = owner_among(kept, &unit.workload)
                .or(workloads.iter().find(|live| live.object == unit.workload.object));
            let restarts = self.manner.forced.contains(&unit.service)
                || !self.manner.keeps_existing && files::differ(api, &unit.secrets).await?;
            verbs.push((unit, self.manner.verb(&unit.workload, live, &pods, restarts)));
        }

        for (unit, verb) in &verbs {
            let follows = verbs.iter().any(|(other, verb)| {
                matches!(verb, Some("Create" | "Update" | "Restart"))
                    && unit.dependencies.get(&other.service).is_some_and(|dependency| dependency.restart)
            });
            let verb = verb.or((follows && !self.manner.keeps_existing).then_some("Restart"));
            steps.extend(verb.map(|verb| format!("{verb} the service {}.", unit.service)));
        }
        Ok(steps)
    }

    /// Waits for the certificates, and prints the project's addresses.
    pub async fn finish(&self) -> Result<()> {
        let namespace = self.namespace;
        self.note_running_jobs().await?;
        if self.all_services.iter().all(|service| self.is_planned(service)) {
            for claim in self.unplanned(namespace.own::<PersistentVolumeClaim>().await?) {
                terminal::note!(
                    "note: volume {}: it is kept, though none of these services uses it",
                    claim.name()
                );
            }
        }

        let mut is_private = false;
        for site in self.planned_sites() {
            is_private |= https::secure(namespace, site).await?;
        }
        print_line!("\n{}", ps::table(&ps::list(namespace).await?));
        if is_private {
            print_line!(
                "\nDevices must trust the cluster's own CA. Import it once for all sites: isopod private-ca > isopod-ca.crt"
            );
        }
        Ok(())
    }

    /// The project's objects that belong neither to the plan nor to a service that stays as it is.
    fn unplanned<T: Meta>(&self, mut objects: Vec<T>) -> Vec<T> {
        let planned: BTreeSet<String> = self.plan.objects().map(Meta::id).collect();
        let inactive = self.all_services.iter().filter(|name| !self.is_planned(name));
        let inactive: BTreeSet<String> = inactive.map(|name| object_name(name)).collect();

        objects.retain(|object| {
            !object.is_one_off() && !planned.contains(&object.id()) && !inactive.contains(object.member())
        });
        objects
    }

    fn planned_sites(&self) -> impl Iterator<Item = &Site> {
        self.sites.iter().chain(&self.plan.sites).filter(|site| self.is_planned(&site.service))
    }

    fn is_planned(&self, service: &str) -> bool {
        self.plan.units.iter().any(|unit| unit.service == service)
    }

    /// The objects that are to be removed.
    fn obsolete<T: Meta>(&self, objects: Vec<T>, kept: &[Workload]) -> Vec<T> {
        // An Ingress that stayed would publish its site again, so it goes even if its service is left as it is.
        let is_former_site = |object: &T| {
            sites::site_of(object)
                .is_some_and(|former| self.sites.iter().all(|site| site.host != former.host))
                && self.plan.network.iter().all(|planned| planned.id() != object.id())
        };
        let (mut obsolete, mut objects): (Vec<T>, Vec<T>) = objects.into_iter().partition(is_former_site);

        objects.retain(|object| {
            !owner_among(kept, object).is_some_and(|owner| self.is_planned(service_of(owner)))
        });
        obsolete.extend(self.unplanned(objects));
        obsolete
    }

    async fn prune(&self, objects: Vec<impl Meta>, kept: &[Workload]) -> Result<()> {
        let objects = self.obsolete(objects, kept);
        objects.iter().for_each(|object| (self.report)(&format!("removing {}", object.id())));
        changes::delete(&self.namespace.api, &objects).await
    }

    async fn note_running_jobs(&self) -> Result<()> {
        let workloads = self.namespace.workloads().await?;
        for service in
            workloads.iter().filter(|job| job.kind() == "Job" && !state::is_idle(job)).map(service_of)
        {
            let mut entries = self.plan.units.iter().filter_map(|unit| unit.dependencies.get(service));
            let is_awaited = entries.any(|entry| entry.condition == "service_completed_successfully");
            if self.is_planned(service) && !is_awaited {
                terminal::note!(
                    "note: service {service}: restart: the service runs only once. To keep it running, set restart: unless-stopped"
                );
            }
        }
        Ok(())
    }

    /// Starts a service as it is. Only the number of its replicas follows the plan.
    async fn keep(&self, unit: &Unit, live: &Workload) -> Result<Change> {
        if self.manner.leaves_stopped {
            return Ok(Change::Unchanged);
        }

        let change = power::start(self.namespace, live).await?;
        let wanted = unit.workload.desired_pods;
        if live.kind() != "Job" && unit.workload.kind() != "Job" && live.desired_pods != wanted {
            changes::patch(&self.namespace.api, live, json!({"spec": {"replicas": wanted}})).await?;
            return Ok(Change::Started);
        }
        Ok(change)
    }

    async fn apply(&self, unit: &Unit, restarts: bool, leaves_stopped: bool) -> Result<Change> {
        let namespace = self.namespace;
        let api = &namespace.api;
        let live = find_live::<Object>(api, &unit.manifest).await?.map(|live| live.workload()).transpose()?;
        let is_current = live.as_ref().is_some_and(|live| revision(live) == revision(&unit.workload));
        let restarts = restarts || is_current && files::differ(api, &unit.secrets).await?;
        let is_idle = live.as_ref().is_some_and(state::is_idle);

        own_files::prepare(namespace, unit, live.as_ref(), self.manner.forced.contains(&unit.service))
            .await?;

        let mut manifest = unit.manifest.clone();
        if leaves_stopped {
            if is_current && !restarts {
                return Ok(Change::Unchanged);
            }
            power::stop(namespace, live.as_slice(), None).await?;
            power::mark_stopped(&unit.workload, &mut manifest);
        }

        // As in Docker, a service that has ended runs again: the files that it mounts may have changed.
        let obsolete = live.clone().filter(|live| {
            live.is_being_deleted() || live.kind() == "Job" && (restarts || is_idle || !is_current)
        });
        changes::delete(api, obsolete.as_slice()).await?;

        let mut pods = namespace.own::<Pod>().await?;
        for secret in &unit.secrets {
            changes::apply(api, secret).await?;
        }

        if let Some(job) = live.as_ref().filter(|live| live.kind() == "Job" && obsolete.is_none()) {
            // It has the same image, perhaps by another name, which cannot be changed.
            pins::set_image(&mut manifest.body["spec"]["template"], image_in(&job.template.spec));
        }
        let applied = self.inheritance.apply(api, &manifest).await?.workload()?;
        if is_stopped(&manifest.workload()?) {
            return Ok(Change::LeftStopped);
        }
        if !applied.annotation(STOPPED).is_empty() {
            changes::annotate(api, &applied, json!({STOPPED: null})).await?;
        }
        if restarts && is_current && !is_idle && obsolete.is_none() {
            return power::restart(namespace, &applied, None).await;
        }

        // A StatefulSet does not replace a pod that is not ready, and a crashed container may wait minutes to restart.
        pods.retain(|pod| {
            let is_outdated =
                applied.kind() == "StatefulSet" && pod.annotation(REVISION) != revision(&applied);
            pod.member() == applied.name() && (is_outdated || state::of_pod(pod) == State::Failed)
        });
        changes::delete(api, &pods).await?;

        Ok(match live {
            None => Change::Created,
            Some(_) if !is_current => Change::Updated,
            Some(_) if is_idle && !restarts => Change::Started,
            Some(_) if obsolete.is_some() || !pods.is_empty() => Change::Restarted,
            Some(live) if live.template != applied.template || live.desired_pods != applied.desired_pods => {
                Change::Updated
            }
            Some(_) => Change::Unchanged,
        })
    }
}

/// The workload of the service that an object belongs to.
fn owner_among<'a>(workloads: &'a [Workload], object: &impl Meta) -> Option<&'a Workload> {
    workloads.iter().find(|workload| workload.name() == object.member())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_names_only_the_services_that_would_change() {
        let manifest = |revision: &str, replicas: i64| {
            let template = json!({"metadata": {"annotations": {REVISION: revision}}});
            let spec = json!({"replicas": replicas, "template": template});
            Object::new("apps/v1", "Deployment", "", "", json!({"spec": spec}))
        };
        let workload = |revision, replicas| manifest(revision, replicas).workload().unwrap();
        let mut stopped = manifest("a", 1);
        power::mark_stopped(&workload("a", 1), &mut stopped);

        for (live, restarts, expected) in [
            (None, false, Some("Create")),
            (Some(workload("a", 1)), false, None),
            (Some(workload("a", 1)), true, Some("Restart")),
            (Some(workload("b", 1)), false, Some("Update")),
            (Some(workload("a", 2)), false, Some("Scale")),
            (stopped.workload().ok(), false, Some("Start")),
        ] {
            assert_eq!(
                Manner::default().verb(&workload("a", 1), live.as_ref(), &[], restarts),
                expected,
                "{live:?}"
            );
        }
    }
}
