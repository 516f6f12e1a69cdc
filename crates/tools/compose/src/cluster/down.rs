//! Removes a project's objects. The namespace stays: it has the settings and certificates, and perhaps a user's objects.
//!
//! What the file cannot bring back goes only with `down --volumes`. Without that flag, the Ingresses stay, and a service
//! with a user's [`additions`] is only stopped.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use application::compose::FAILED_IMAGES_PREFIX;
use application::{Workload, additions};
use client::Resource;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};
use terminal::{Consent, print_line};

use super::project::Namespace;
use super::{addresses, anonymous, changes, copies, kept_images, power, sites, state};
use crate::file::{Project, Service};
use crate::model::Settings;
use crate::names::{
    ADDRESS_PREFIX, EXTERNAL, IMAGE_PREFIX, LAST_COMMAND, ONE_OFF, SETTINGS, object_name, owner_of_anonymous,
};
use crate::object::{Meta, Object, mounts_claim, of_kind, service_of};
use crate::selection::{Services, with_volume_borrowers};

/// What to remove. Unrelated files can have the same project name, so the project's label is not enough.
#[derive(Default)]
pub struct Scope {
    /// `None` if the project was chosen by its name alone, which selects all of it.
    pub file: Option<Project>,
    /// Services that `file` lacks because their profiles cannot be read. They stay, and may use any volume.
    pub unread: Vec<String>,
    pub with_orphans: bool,
    pub with_volumes: bool,
    /// Limits `with_volumes` to the anonymous ones.
    pub spares_named_volumes: bool,
    /// Unless it is empty, the file's other services stay, and the volumes that none of these mounts.
    pub only: Services,
    pub spares_running: bool,
    pub grace_seconds: Option<u32>,
}

impl Scope {
    fn is_in_file(&self, service: &str) -> bool {
        self.file.as_ref().is_none_or(|file| file.services.keys().any(|name| object_name(name) == service))
    }

    fn is_orphan(&self, service: &str) -> bool {
        !self.is_in_file(service) && !self.unread.iter().any(|name| object_name(name) == service)
    }

    fn has_service(&self, service: &str) -> bool {
        match self.is_in_file(service) {
            true => self.only.is_empty() || self.only.iter().any(|name| object_name(name) == service),
            false => self.with_orphans && self.is_orphan(service),
        }
    }

    /// True for `down --volumes`.
    fn forgets(&self) -> bool {
        self.with_volumes && !self.spares_named_volumes
    }

    /// Whether the service's sites and additions go too.
    fn forgets_service(&self, service: &str) -> bool {
        self.forgets() && self.has_service(service)
    }

    fn has_workload(&self, workload: &Workload) -> bool {
        self.has_service(owner(workload, workload.name()))
            && (state::is_idle(workload) || !self.spares_running)
    }

    /// Whether the file gives a volume to the named services alone. Their workloads may be gone already.
    fn is_only_for_named(&self, claim: &str) -> bool {
        let Some(file) = &self.file else { return false };
        let uses_it = |name: &str, service: &Service| match file.volume_of_claim(claim) {
            Some((key, _)) => service.volumes.iter().any(|mount| mount.source == *key),
            None => owner_of_anonymous(claim).is_some_and(|owner| owner == object_name(name)),
        };

        let users = file.services.iter().filter(|(name, service)| uses_it(name, service));
        let users = with_volume_borrowers(file, users.map(|(name, _)| name.clone()).collect());
        self.unread.is_empty() && !users.is_empty() && users.is_subset(&self.only)
    }

    /// `orphans` are the workloads that stay.
    fn has_claim(&self, claim: &PersistentVolumeClaim, orphans: &[Workload]) -> bool {
        let name = claim.name();
        let is_in_use = orphans.iter().any(|workload| mounts_claim(workload, name));
        if !self.with_volumes || is_in_use || !claim.annotation(EXTERNAL).is_empty() {
            return false;
        }

        if self.spares_named_volumes && anonymous::owner(claim, self.file.as_ref()).is_none() {
            return false;
        }

        let Some(file) = &self.file else { return true };
        match file.volume_of_claim(name) {
            Some((_, volume)) => !volume.external,
            None => owner_of_anonymous(name).is_some_and(|service| self.has_service(owner(claim, service))),
        }
    }
}

/// The objects of `run` go with the service that it copied.
fn owner<'a>(object: &'a impl Meta, service: &'a str) -> &'a str {
    if object.is_one_off() { object.label(ONE_OFF) } else { service }
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Removal {
    project: String,
    #[serde(serialize_with = "ids")]
    workloads: Vec<Workload>,
    /// Pods, Services, Secrets and the like.
    #[serde(serialize_with = "ids")]
    accessories: Vec<Object>,
    #[serde(serialize_with = "ids")]
    claims: Vec<PersistentVolumeClaim>,
    #[serde(serialize_with = "ids")]
    kept_workloads: Vec<Workload>,
    #[serde(serialize_with = "ids")]
    kept_claims: Vec<PersistentVolumeClaim>,
    /// The running workloads that are stopped instead of removed.
    #[serde(serialize_with = "ids")]
    stopped_workloads: Vec<Workload>,
    #[serde(serialize_with = "ids")]
    kept_sites: Vec<Object>,
    /// The paths of the additions for which their services stay, by the IDs of their objects.
    kept_additions: BTreeMap<String, String>,
    forgets_project: bool,
}

fn ids<S: Serializer>(objects: &[impl Meta], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(objects.iter().map(Meta::id))
}

impl Removal {
    fn new(
        project: &str,
        scope: &Scope,
        workloads: Vec<Workload>,
        claims: Vec<PersistentVolumeClaim>,
        mut accessories: Vec<Object>,
    ) -> Removal {
        let (workloads, kept_workloads): (Vec<_>, Vec<_>) =
            workloads.into_iter().partition(|workload| scope.has_workload(workload));
        let is_chosen = |claim: &PersistentVolumeClaim| {
            let mut users = workloads.iter().filter(|workload| mounts_claim(workload, claim.name()));
            scope.only.is_empty()
                || users.any(|user| scope.only.contains(service_of(user)))
                || scope.is_only_for_named(claim.name())
        };
        let (claims, kept_claims) =
            claims.into_iter().partition(|claim| is_chosen(claim) && scope.has_claim(claim, &kept_workloads));

        accessories.retain(|object| {
            let service = object.member();
            let is_kept =
                service.is_empty() || kept_workloads.iter().any(|workload| workload.name() == service);
            kept_workloads.is_empty() || !is_kept && scope.has_service(owner(object, service))
        });
        let is_kept_site =
            |object: &mut Object| object.kind == "Ingress" && !scope.forgets_service(object.member());
        let kept_sites = accessories.extract_if(.., is_kept_site).collect();

        let project = project.into();
        Removal {
            project,
            workloads,
            accessories,
            claims,
            kept_workloads,
            kept_claims,
            kept_sites,
            ..Removal::default()
        }
    }

    /// Keeps the services to whose `objects` a user has added something. Each stays whole, so that `start` finds its
    /// variables and its network policy.
    fn spare_additions(&mut self, scope: &Scope, objects: &[Object]) {
        let removed: Vec<String> = self.removed().collect();
        for object in objects.iter().filter(|object| !object.is_one_off() && removed.contains(&object.id())) {
            let service = object.member();
            let added = additions::of(&json!(object));
            if added.is_empty() || scope.forgets_service(service) {
                continue;
            }

            self.kept_additions.insert(object.id(), additions::names(&added));
            self.accessories.retain(|other| other.member() != service || other.kind == "Pod");
            let spared = self.workloads.extract_if(.., |workload| workload.name() == service);
            self.stopped_workloads.extend(spared.filter(|workload| !state::is_idle(workload)));
        }
    }

    /// Whether no service of the project is left, and the file is the project's. `record` is the Namespace object,
    /// which names the services of a project that is down already.
    fn ends_project(&self, scope: &Scope, record: &impl Meta) -> bool {
        let keys = record.meta().annotations.iter().flat_map(|annotations| annotations.keys());
        let earlier: Vec<&str> = keys.filter_map(|key| key.strip_prefix(IMAGE_PREFIX)).collect();
        let is_own_file = !self.workloads.is_empty()
            || earlier.is_empty()
            || earlier.iter().any(|service| scope.has_service(service));

        let keeps_service =
            !self.kept_workloads.is_empty() || !self.kept_sites.is_empty() || !self.kept_additions.is_empty();
        scope.forgets() && scope.only.is_empty() && is_own_file && !keeps_service
    }

    /// Keeps the Ingresses with additions that are not the record of their site, as those of Traefik's labels. Until the
    /// project ends, its settings would publish such a site again without the additions.
    fn spare_remembered_sites(&mut self) {
        let is_spared = |object: &mut Object| {
            let object = &*object;
            object.kind == "Ingress"
                && sites::site_of(object).is_none()
                && !additions::of(&json!(object)).is_empty()
        };
        self.kept_sites.extend(self.accessories.extract_if(.., is_spared));
    }

    fn removed(&self) -> impl Iterator<Item = String> {
        let others = self.accessories.iter().map(Meta::id).chain(self.claims.iter().map(Meta::id));
        self.workloads.iter().map(Meta::id).chain(others)
    }
}

impl terminal::Plan for Removal {
    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("Project: {}", self.project)];
        lines.extend(self.workloads.iter().map(|workload| format!("  - Stop and remove {}.", workload.id())));
        lines.extend(self.stopped_workloads.iter().map(|workload| format!("  - Stop {}.", workload.id())));
        if !self.accessories.is_empty() {
            let objects = terminal::count(self.accessories.len(), "other object");
            lines.push(format!("  - Remove {objects}, such as Services and Secrets."));
        }
        lines.extend(
            self.claims.iter().map(|claim| format!("  - Delete the volume {} with its files.", claim.name())),
        );
        if self.forgets_project {
            lines.push(
                "  - Forget the project's sites and settings. Backups no longer save its bind mounts.".into(),
            );
        }
        lines
    }

    fn is_empty(&self) -> bool {
        self.removed().next().is_none() && self.stopped_workloads.is_empty() && !self.forgets_project
    }
}

/// The changes of annotations by which `record`, the Namespace object, forgets its project. While it `has_claims`, it
/// keeps the project's name and node, by which this and other projects find those volumes.
fn forgetting(record: &impl Meta, has_claims: bool) -> Map<String, Value> {
    let prefixes = [ADDRESS_PREFIX, FAILED_IMAGES_PREFIX, IMAGE_PREFIX];
    let keys = record.meta().annotations.iter().flat_map(|annotations| annotations.keys());
    let remembered = keys.filter(|key| prefixes.iter().any(|prefix| key.starts_with(prefix)));
    let mut annotations: Map<String, Value> = remembered.map(|key| (key.clone(), Value::Null)).collect();

    let rest = Settings::of(record.meta()).filter(|_| has_claims).map(
        |Settings { project, origin, node, .. }| {
            json!(Settings { project, origin, node, ..Settings::default() }).to_string()
        },
    );
    if rest.as_deref().unwrap_or_default() != record.annotation(SETTINGS) {
        annotations.insert(SETTINGS.into(), json!(rest));
    }
    annotations
}

/// As [`forgetting`], for the namespace as it is now.
async fn left_to_forget(namespace: &Namespace) -> Result<Map<String, Value>> {
    let record = namespace.record().await?.unwrap_or_default();
    let claims = namespace.api.list_in::<PersistentVolumeClaim>(&namespace.name).await?;
    Ok(forgetting(&record, !claims.is_empty()))
}

pub async fn run(namespace: &Namespace, scope: &Scope, cluster: &str, consent: Consent) -> Result<()> {
    let lent =
        if scope.with_volumes { super::sharing::lent_claims(namespace).await? } else { Default::default() };
    let survey = async || {
        if namespace.settings().await?.is_none() {
            terminal::note!("note: there is no project {}", namespace.name);
            return Ok(Removal::new(&namespace.name, scope, Vec::new(), Vec::new(), Vec::new()));
        }

        let workloads = namespace.workloads().await?;
        let pods = namespace.api.list_selected(&Resource::of::<Pod>(), &namespace.selection()).await?;
        let accessories = [pods, namespace.accessories().await?].concat();
        let mut removal =
            Removal::new(&namespace.name, scope, workloads, namespace.own().await?, accessories);
        removal.kept_claims.extend(removal.claims.extract_if(.., |claim| lent.contains_key(claim.name())));
        removal.spare_additions(scope, &namespace.objects().await?);

        if removal.ends_project(scope, &namespace.record().await?.unwrap_or_default()) {
            let removes_objects = removal.removed().next().is_some();
            removal.forgets_project = removes_objects || !left_to_forget(namespace).await?.is_empty();
        } else {
            removal.spare_remembered_sites();
        }
        anyhow::Ok(removal)
    };

    let plan = survey().await?;
    let check = async |_: &()| {
        let left: Vec<String> = survey().await?.removed().collect();
        ensure!(left.is_empty(), "these were created meanwhile: {}", terminal::names(&left));
        Ok(())
    };
    consent
        .carry_out(cluster, &plan, async || remove(namespace, &plan, scope.grace_seconds).await, check)
        .await?;

    if !consent.is_json() {
        for kept in &plan.kept_workloads {
            let service = owner(kept, kept.name());
            if scope.is_orphan(service) {
                print_line!(
                    "keeping {}, which the file does not name. --remove-orphans removes it",
                    kept.id()
                );
            } else if !scope.is_in_file(service) {
                print_line!("keeping {}, because a profile of the file cannot be read", kept.id());
            }
        }
        for (id, added) in &plan.kept_additions {
            print_line!("keeping {id} and its stopped service, because of what was added to it: {added}");
        }
        for site in &plan.kept_sites {
            let extent = if scope.forgets() { " with the whole project" } else { "" };
            print_line!(
                "keeping {}, so that the site returns as it is. --volumes removes it{extent}",
                site.id()
            );
        }
        for claim in plan.kept_claims.iter().map(Meta::name) {
            let reason = lent.get(claim).map(|project| format!(", which the project {project} uses"));
            print_line!("keeping the volume {claim}{}", reason.unwrap_or_default());
        }
    }
    Ok(())
}

async fn remove(namespace: &Namespace, plan: &Removal, grace_seconds: Option<u32>) -> Result<()> {
    let mut annotations = kept_images::remembered(&plan.workloads);
    annotations.extend(copies::removal_records(&plan.claims));
    annotations.insert(LAST_COMMAND.into(), format!("down {}", jiff::Timestamp::now()).into());
    // Whoever may not annotate the namespace can still remove services.
    if let Err(error) = namespace.remember(annotations).await {
        terminal::note!("note: the next up gives the services the images of their tags: {error:#}");
    }

    for wave in power::in_stopping_order([&plan.workloads[..], &plan.stopped_workloads[..]].concat()) {
        let is_removed =
            |workload: &Workload| plan.workloads.iter().any(|other| other.object == workload.object);
        let (removed, stopped): (Vec<_>, Vec<_>) = wave.into_iter().partition(is_removed);

        stopped.iter().for_each(|workload| print_line!("stopping {}", workload.id()));
        power::stop(namespace, &stopped, grace_seconds).await?;
        removed.iter().for_each(|workload| print_line!("removing {}", workload.id()));
        power::remove(namespace, &removed, grace_seconds).await?;
    }

    if plan.workloads.is_empty() {
        super::own_files::try_discard(namespace, &[]).await;
    }

    // A pod needs its network policy and its Services until it has stopped.
    let (pods, others): (Vec<_>, Vec<_>) =
        plan.accessories.iter().cloned().partition(|object| object.kind == "Pod");
    changes::delete(&namespace.api, &pods).await?;
    addresses::remember(namespace, &of_kind(&others)?).await;
    changes::delete(&namespace.api, &others).await?;
    if !plan.forgets_project
        && let Err(error) = sites::forget_removed(namespace, &others).await
    {
        terminal::note!("note: the next up needs --host to publish the removed sites again: {error:#}");
    }

    plan.claims.iter().for_each(|claim| print_line!("removing the volume {}", claim.name()));
    changes::delete(&namespace.api, &plan.claims).await?;

    // This comes last, so that an interrupted command still finds the project.
    if plan.forgets_project
        && let Err(error) = namespace.remember(left_to_forget(namespace).await?).await
    {
        terminal::note!("warning: the namespace keeps the project's settings: {error:#}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::{SERVICE_LABEL, SITE};
    use crate::testing::{claim, project, workload};

    fn removed(scope: &Scope, workloads: &[Workload], claims: &[&str]) -> String {
        let claims = claims.iter().copied().map(claim).collect();
        let removal = Removal::new("shop", scope, workloads.to_vec(), claims, Vec::new());
        let names = removal.workloads.iter().map(Meta::name).chain(removal.claims.iter().map(Meta::name));
        Vec::from_iter(names).join(" ")
    }

    #[test]
    fn the_plan_names_objects_without_their_secrets() {
        let job = workload(json!({"kind": "Job", "metadata": {"name": "db"}}));
        let secret = Object::new("v1", "Secret", "shop", "db", json!({"data": "hunter2"}));

        let expected = json!({"project": "shop", "workloads": ["job/db"], "accessories": ["secret/db"], "claims": [],
            "keptWorkloads": [], "keptClaims": ["persistentvolumeclaim/db"], "stoppedWorkloads": [], "keptSites": [],
            "keptAdditions": {}, "forgetsProject": false});
        assert_eq!(
            json!(Removal::new("shop", &Scope::default(), vec![job], vec![claim("db")], vec![secret])),
            expected
        );
    }

    /// An object of the service `name`. A user has added a label to it if it `is_edited`.
    fn member(kind: &str, name: &str, is_edited: bool) -> Object {
        let entry =
            json!({"manager": "kubectl-label", "fieldsV1": {"f:metadata": {"f:labels": {"f:team": {}}}}});
        let managers = if is_edited { json!([entry]) } else { json!([]) };
        let metadata =
            json!({"name": name, "labels": {SERVICE_LABEL: name, "team": "a"}, "managedFields": managers});
        crate::testing::typed(
            json!({"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": {"replicas": 1}}),
        )
    }

    #[test]
    fn sites_and_additions_go_only_with_the_volumes() {
        let workloads = [member("Deployment", "web", false), member("StatefulSet", "db", true)];
        let accessories =
            [member("Ingress", "web", true), member("Service", "web", false), member("Service", "db", false)];
        let plan = |scope: &Scope| {
            let decoded = workloads.iter().map(|object| object.workload().unwrap()).collect();
            let mut removal = Removal::new("shop", scope, decoded, Vec::new(), accessories.to_vec());
            removal.spare_additions(scope, &[&workloads[..], &accessories[..]].concat());
            removal
        };

        let remove = Scope { with_volumes: true, spares_named_volumes: true, ..Scope::default() };
        for scope in [Scope::default(), remove] {
            let removal = plan(&scope);
            assert_eq!(removal.removed().collect::<Vec<_>>(), ["deployment/web", "service/web"]);
            assert_eq!(json!(removal)["stoppedWorkloads"], json!(["statefulset/db"]));
            assert_eq!(json!(removal)["keptAdditions"], json!({"statefulset/db": "metadata.labels.team"}));
            assert!(!removal.ends_project(&scope, &Object::default()));
        }

        let scope = Scope { with_volumes: true, ..Scope::default() };
        assert_eq!(plan(&scope).removed().count(), 5);
        assert!(plan(&scope).ends_project(&scope, &Object::default()));
    }

    #[test]
    fn a_site_that_the_settings_would_publish_again_keeps_its_additions() {
        let scope = Scope { only: Services::from(["web".into()]), with_volumes: true, ..Scope::default() };
        let mut recorded = member("Ingress", "web", true);
        recorded.metadata.name = Some("a.lan".into());
        recorded.set_annotation(SITE, "web=a.lan");

        for (case, site, is_kept) in [
            ("in the settings", member("Ingress", "web", true), true),
            ("nothing was added", member("Ingress", "web", false), false),
            ("its own record", recorded, false),
        ] {
            let mut removal = Removal::new("shop", &scope, Vec::new(), Vec::new(), vec![site]);
            assert!(!removal.ends_project(&scope, &Object::default()), "{case}");

            removal.spare_remembered_sites();
            assert_eq!(removal.kept_sites.len(), usize::from(is_kept), "{case}");
            assert_eq!(removal.accessories.is_empty(), is_kept, "{case}");
        }
    }

    #[test]
    fn an_unrelated_file_does_not_end_a_project_that_is_down() {
        let mut record = Object::default();
        record.set_annotation("image.compose.isopod.io/web", "app@1 1");

        for (service, is_own) in [("web", true), ("wiki", false)] {
            let file = project(json!({"name": "shop", "services": {service: {}}}));
            let scope = Scope { file: Some(file), with_volumes: true, ..Scope::default() };
            let plan = |sites| Removal::new("shop", &scope, Vec::new(), Vec::new(), sites);

            assert_eq!(plan(Vec::new()).ends_project(&scope, &record), is_own);
            assert_eq!(plan(vec![member("Ingress", "web", false)]).kept_sites.is_empty(), is_own);
        }
    }

    #[test]
    fn a_forgotten_project_keeps_only_what_leads_to_its_remaining_volumes() {
        let mut record = Object::default();
        record.set_annotation(
            SETTINGS,
            r#"{"project":"shop","node":"one","mounts":["/srv"],"traefikLabels":true}"#,
        );
        record.set_annotation("address.compose.isopod.io/web", "10.96.0.9");
        record.set_annotation("isopod.io/backup-exclude", "/srv/cache");
        assert_eq!(
            json!(forgetting(&record, false)),
            json!({SETTINGS: null, "address.compose.isopod.io/web": null})
        );

        let rest = forgetting(&record, true)[SETTINGS].as_str().unwrap().to_owned();
        assert!(rest.contains("one") && !rest.contains("/srv") && !rest.contains("traefik"), "{rest}");
        record.set_annotation(SETTINGS, rest);
        assert!(!forgetting(&record, true).contains_key(SETTINGS));
    }

    #[test]
    fn one_service_goes_with_its_runs_and_only_its_own_volumes() {
        let job = |name: &str, copied: &str, claims: &[&str]| {
            let volumes: Value =
                claims.iter().map(|name| json!({"persistentVolumeClaim": {"claimName": name}})).collect();
            workload(json!({"kind": "Job", "metadata": {"name": name, "labels": {ONE_OFF: copied}},
                "spec": {"template": {"metadata": {"annotations": {SERVICE_LABEL: name}}, "spec": {"volumes": volumes}}}}))
        };
        let own = ["own", "shared", "web-0123456789"];
        let jobs = [job("web", "", &own), job("web-run", "web", &[]), job("db", "", &["shared"])];
        let claims = ["own", "shared", "unused", "web-0123456789"];
        let mut scope =
            Scope { only: Services::from(["web".into()]), with_volumes: true, ..Scope::default() };
        assert_eq!(removed(&scope, &jobs, &claims), "web web-run own web-0123456789");

        scope.spares_named_volumes = true;
        assert_eq!(removed(&scope, &jobs, &claims), "web web-run web-0123456789");

        scope.spares_running = true;
        assert_eq!(removed(&scope, &jobs, &claims), "");
    }

    #[test]
    fn only_what_the_file_names_is_removed() {
        let file = json!({"name": "docker", "services": {"my_wiki": {}}, "volumes": {
            "pages": {"name": "docker_pages"}, "data": {"name": "docker_data"}, "media": {"name": "media", "external": true}}});
        let scope = Scope { file: Some(project(file)), with_volumes: true, ..Scope::default() };
        let volumes = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);
        let orphans = [workload(json!({"spec": {"template": {"spec": {"volumes": volumes}}}}))];

        assert!(scope.has_service("my-wiki") && !scope.has_service("photos"));
        for (name, want) in [
            ("pages", true),
            ("my-wiki-0123456789", true),
            ("my-wiki-old", false),
            ("photos", false),
            ("photos-0123456789", false),
            ("data", false),
            ("media", false),
        ] {
            assert_eq!(scope.has_claim(&claim(name), &orphans), want, "{name}");
        }
    }

    #[test]
    fn a_service_of_an_unreadable_profile_is_no_orphan_and_keeps_its_volumes() {
        let file = json!({"name": "shop", "volumes": {"data": {"name": "shop_data"}},
            "services": {"web": {"volumes": [{"source": "data"}]}}});
        let scope = Scope {
            file: Some(project(file)),
            unread: vec!["dump".into()],
            only: Services::from(["web".into()]),
            with_orphans: true,
            with_volumes: true,
            ..Scope::default()
        };
        let workloads = ["dump", "old"].map(|name| workload(json!({"metadata": {"name": name}})));
        assert_eq!(removed(&scope, &workloads, &["data", "dump-0123456789"]), "old");
    }

    #[test]
    fn a_service_that_is_down_already_loses_the_volumes_that_are_its_alone() {
        let file = json!({"name": "shop", "volumes": {"own": {"name": "shop_own"}, "shared": {"name": "shop_shared"}},
            "services": {"web": {"volumes": [{"source": "own"}, {"source": "shared"}]},
                "db": {"volumes": [{"source": "shared"}]}, "dump": {"volumes_from": ["db:ro"]}}});
        let claims = ["own", "shared", "unused", "web-0123456789", "db-0123456789"];

        for (service, with_volumes, want) in
            [("web", true, "own web-0123456789"), ("web", false, ""), ("db", true, "")]
        {
            let only = Services::from([service.into()]);
            let scope = Scope { file: Some(project(file.clone())), only, with_volumes, ..Scope::default() };
            assert_eq!(removed(&scope, &[], &claims), want, "{service}");
        }
    }
}
