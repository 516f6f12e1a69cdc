//! Anonymous volumes, which outlast `down` and new images because users may have data there. `up -V` renews them.

use anyhow::{Result, ensure};
use application::Workload;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use terminal::{command, print_line};

use super::project::Namespace;
use super::{changes, copies, power, sharing, state};
use crate::file::Project;
use crate::model::{Anonymous, Plan, Settings};
use crate::names::{EXTERNAL, VOLUME_NAME, object_name, owner_of_anonymous};
use crate::object::{Meta, image_in, mounts_claim, mounts_in, service_of, volumes_in};
use crate::pins;
use crate::selection::Services;

/// The workload that a claim is an anonymous volume of. `file` rules out named volumes that look like one.
pub fn owner<'a>(claim: &'a PersistentVolumeClaim, file: Option<&Project>) -> Option<&'a str> {
    let name = claim.name();
    let is_in_file = file.is_some_and(|file| file.volume_of_claim(name).is_some());
    let is_named = is_in_file || [VOLUME_NAME, EXTERNAL].iter().any(|key| !claim.annotation(key).is_empty());
    owner_of_anonymous(name).filter(|_| !is_named)
}

/// The note for the user if the volume was `last_used` by another image. `last_used` is empty if the claim
/// records no image.
pub fn note_of_new_image(volume: &Anonymous, last_used: &str) -> Option<String> {
    let Anonymous { service, target, image, .. } = volume;
    // A claim may record only the image's name, which cannot be compared with an ID.
    let is_comparable =
        !last_used.is_empty() && last_used.starts_with("sha256:") == image.starts_with("sha256:");

    (is_comparable && last_used != image).then(|| {
        format!(
            "note: service {service}: volumes: the image is new, but {target} keeps its earlier files. \
             To move them to the trash and start with the image's own, run {}",
            command!("isopod compose up -V", service)
        )
    })
}

/// A sentence for each running service that loses files when it gets its anonymous volume. 0.7.0 gave no such volume to
/// several replicas, or to a service whose image it had not inspected. `stored` are the settings before this `up`.
pub fn lost_files(plan: &Plan, workloads: &[Workload], stored: &Settings) -> Vec<String> {
    let mut steps = Vec::new();
    for Anonymous { service, target, .. } in plan.claims.iter().filter_map(|claim| claim.anonymous.as_ref()) {
        let live = workloads.iter().find(|live| service_of(live) == service && !state::is_idle(live));
        let Some(spec) = live.map(|live| &live.template.spec) else { continue };

        let is_lost = match mounts_in(spec).find(|mount| mount.mount_path == *target) {
            Some(mount) => volumes_in(spec).any(|volume| {
                volume.name == mount.name && volume.empty_dir.as_ref().is_some_and(|dir| dir.medium.is_none())
            }),
            None => !stored.images.keys().any(|reference| {
                reference == image_in(spec) || pins::is_pin_of(image_in(spec), &stored.project, reference)
            }),
        };
        if is_lost {
            steps.push(format!(
                "Give {service} a volume at {target}, and lose the files that it has there now. Save them first, \
                 with isopod compose cp or exec."
            ));
        }
    }
    steps
}

/// The claims that `up -V` deletes, so that it creates them again.
#[derive(Default)]
pub struct Renewal {
    claims: Vec<PersistentVolumeClaim>,
    /// The workloads that mount them.
    users: Vec<Workload>,
}

impl Renewal {
    /// Changes nothing. The volumes of `renewed` are meant, and `started` are all services that the command starts.
    pub async fn find(
        namespace: &Namespace,
        file: &Project,
        renewed: &Services,
        started: &Services,
    ) -> Result<Renewal> {
        if renewed.is_empty() {
            return Ok(Renewal::default());
        }

        let workloads = namespace.workloads().await?;
        let renewal = Renewal::choose(file, renewed, started, namespace.own().await?, workloads)?;

        for (claim, project) in sharing::lent_claims(namespace).await? {
            let is_renewed = renewal.claims.iter().any(|own| own.name() == claim);
            ensure!(!is_renewed, "-V: the project {project} mounts the volume {claim}. Take that down first");
        }
        Ok(renewal)
    }

    fn choose(
        file: &Project,
        renewed: &Services,
        started: &Services,
        mut claims: Vec<PersistentVolumeClaim>,
        mut users: Vec<Workload>,
    ) -> Result<Renewal> {
        let is_renewed = |workload: &str| renewed.iter().any(|service| object_name(service) == workload);
        claims.retain(|claim| owner(claim, Some(file)).is_some_and(is_renewed));
        users.retain(|workload| claims.iter().any(|claim| mounts_claim(workload, claim.name())));

        for user in &users {
            let service = service_of(user);
            ensure!(
                started.contains(service) && !user.is_one_off(),
                "-V: {service} also mounts a volume to renew. Name that service too, or remove it first"
            );
        }
        Ok(Renewal { claims, users })
    }

    /// For the plan that `up` shows.
    pub fn steps(&self) -> impl Iterator<Item = String> {
        self.claims
            .iter()
            .map(|claim| format!("Delete the anonymous volume {} with its files.", claim.name()))
    }

    /// Leaves the volumes' services stopped. If it is interrupted, the next `up` starts them.
    pub async fn run(&self, namespace: &Namespace) -> Result<()> {
        if self.claims.is_empty() {
            return Ok(());
        }

        for wave in power::in_stopping_order(self.users.clone()) {
            power::stop(namespace, &wave, None).await?;
        }

        // A pod that has ended still holds its claims.
        let mut ended = namespace.own::<Pod>().await?;
        ended.retain(|pod| self.users.iter().any(|user| user.name() == pod.member()));
        changes::delete(&namespace.api, &ended).await?;

        namespace.remember(copies::removal_records(&self.claims)).await?;
        self.claims.iter().for_each(|claim| print_line!("removing the volume {}", claim.name()));
        changes::delete(&namespace.api, &self.claims).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::names::SERVICE_LABEL;
    use crate::testing::{claim, project, typed, workload};

    #[test]
    fn only_the_anonymous_volumes_of_the_named_services_are_renewed() {
        let file = project(json!({"name": "shop", "volumes": {"old": {"name": "shop_my-web-aaaaaaaaaa"}}}));
        let mut claims =
            ["my-web-0123456789", "my-web-aaaaaaaaaa", "db-0123456789", "data"].map(claim).to_vec();
        claims.push(typed(
            json!({"metadata": {"name": "my-web-bbbbbbbbbb", "annotations": {VOLUME_NAME: "named"}}}),
        ));
        let workloads = ["my_web", "borrower"].map(|service| {
            let volumes = json!([{"persistentVolumeClaim": {"claimName": "my-web-0123456789"}}]);
            workload(json!({"spec": {"template": {"metadata": {"annotations": {SERVICE_LABEL: service}}, "spec": {"volumes": volumes}}}}))
        });
        let web = Services::from(["my_web".into()]);
        let all = Services::from(["my_web", "borrower", "db"].map(String::from));

        let renewal = Renewal::choose(&file, &web, &all, claims.clone(), workloads.to_vec()).unwrap();
        assert_eq!(renewal.claims.iter().map(Meta::name).collect::<Vec<_>>(), ["my-web-0123456789"]);
        assert_eq!(renewal.users.len(), 2);

        // The borrower would stay stopped.
        assert!(Renewal::choose(&file, &web, &web, claims, workloads.to_vec()).is_err());
    }

    #[test]
    fn files_are_lost_only_where_a_running_service_had_no_lasting_volume() {
        let file = project(json!({"name": "shop", "services": {"db": {"image": "app",
            "volumes": [{"type": "volume", "target": "/data"}]}}}));
        let plan = crate::convert::convert(&file, &Default::default());

        for (case, source, inspected, is_lost) in [
            ("the image was unknown", None, "other", true),
            ("the volume is new", None, "app", false),
            ("replicas", Some(json!({"name": "v", "emptyDir": {}})), "app", true),
            (
                "a claim",
                Some(json!({"name": "v", "persistentVolumeClaim": {"claimName": "db"}})),
                "other",
                false,
            ),
        ] {
            let mounts = source.as_ref().map(|_| json!([{"name": "v", "mountPath": "/data"}]));
            let spec = json!({"containers": [{"image": "app", "volumeMounts": mounts}], "volumes": source.as_slice()});
            let template = json!({"metadata": {"annotations": {SERVICE_LABEL: "db"}}, "spec": spec});
            let live = workload(json!({"spec": {"template": template}}));

            let lost = lost_files(&plan, &[live], &typed(json!({"images": {inspected: {}}})));
            assert_eq!(!lost.is_empty(), is_lost, "{case}");
        }
    }

    #[test]
    fn a_kept_volume_is_mentioned_only_if_its_image_is_known_to_be_new() {
        for (last_used, image, is_mentioned) in [
            ("sha256:a", "sha256:b", true),
            ("app:1", "app:2", true),
            ("sha256:a", "sha256:a", false),
            ("app:1", "sha256:a", false),
            ("", "app:1", false),
        ] {
            let volume = Anonymous {
                service: "web".into(),
                target: "/data".into(),
                image: image.into(),
                is_per_replica: false,
            };
            assert_eq!(note_of_new_image(&volume, last_used).is_some(), is_mentioned, "{last_used} {image}");
        }
    }
}
