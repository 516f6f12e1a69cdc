//! Removes a project's objects. The namespace stays: it has the settings and certificates, and perhaps a user's objects.

use anyhow::{Result, ensure};
use application::Workload;
use client::Resource;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde::{Serialize, Serializer};
use terminal::{Consent, print_line};

use super::project::Namespace;
use super::{addresses, anonymous, changes, kept_images, power, state};
use crate::file::{Project, Service};
use crate::names::{EXTERNAL, LAST_COMMAND, ONE_OFF, object_name, owner_of_anonymous};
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

#[derive(Serialize)]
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
        Removal { project: project.into(), workloads, accessories, claims, kept_workloads, kept_claims }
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
        if !self.accessories.is_empty() {
            let objects = terminal::count(self.accessories.len(), "other object");
            lines.push(format!("  - Remove {objects}, such as Services and Secrets."));
        }
        lines.extend(
            self.claims.iter().map(|claim| format!("  - Delete the volume {} with its files.", claim.name())),
        );
        lines
    }

    fn is_empty(&self) -> bool {
        self.removed().next().is_none()
    }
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
        anyhow::Ok(removal)
    };

    let plan = survey().await?;
    let check = async |_: &()| {
        let left: Vec<String> = survey().await?.removed().collect();
        ensure!(left.is_empty(), "these were created meanwhile: {}", left.join(", "));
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
        for claim in plan.kept_claims.iter().map(Meta::name) {
            let reason = lent.get(claim).map(|project| format!(", which the project {project} uses"));
            print_line!("keeping the volume {claim}{}", reason.unwrap_or_default());
        }
    }
    Ok(())
}

async fn remove(namespace: &Namespace, plan: &Removal, grace_seconds: Option<u32>) -> Result<()> {
    let mut annotations = kept_images::remembered(&plan.workloads);
    annotations.insert(LAST_COMMAND.into(), format!("down {}", jiff::Timestamp::now()).into());
    // Whoever may not annotate the namespace can still remove services.
    if let Err(error) = namespace.remember(annotations).await {
        terminal::note!("note: the next up gives the services the images of their tags: {error:#}");
    }

    for next in power::in_stopping_order(plan.workloads.clone()) {
        next.iter().for_each(|workload| print_line!("removing {}", workload.id()));
        power::remove(namespace, &next, grace_seconds).await?;
    }

    // A pod needs its network policy and its Services until it has stopped.
    let (pods, others): (Vec<_>, Vec<_>) =
        plan.accessories.iter().cloned().partition(|object| object.kind == "Pod");
    changes::delete(&namespace.api, &pods).await?;
    addresses::remember(namespace, &of_kind(&others)?).await;
    changes::delete(&namespace.api, &others).await?;

    plan.claims.iter().for_each(|claim| print_line!("removing the volume {}", claim.name()));
    changes::delete(&namespace.api, &plan.claims).await
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::names::SERVICE_LABEL;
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
            "keptWorkloads": [], "keptClaims": ["persistentvolumeclaim/db"]});
        assert_eq!(
            json!(Removal::new("shop", &Scope::default(), vec![job], vec![claim("db")], vec![secret])),
            expected
        );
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
