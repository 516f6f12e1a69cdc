//! Chooses the controller of a service's pods, and completes their template.

use api::value::{Read, Write};
use apimachinery::validation::qualified_name;
use application::Workload;
use pod_options::{EARLIER_ANNOTATION, HOST_ACCESS, Options, TMPFS_ROOTS};
use serde_json::{Value, json};

use super::draft::{Draft, REPLICA_VARIABLE, push};
use super::secret_labels::may_hold_secret;
use crate::file::Service;
use crate::model::Unit;
use crate::names::{
    CONDITIONS, DEPENDS_ON, REVISION, REVISION_IMAGE, SERVICE_LABEL, SOURCE_FILE, digest, object_name,
};
use crate::object::{Meta, image_in, revision};
use crate::pins;

/// The commands of base images. What they run is up to their arguments.
const INTERPRETERS: [&str; 6] = ["sh", "bash", "node", "bun", "python", "python3"];

pub fn finish(mut draft: Draft<'_>) {
    if is_awaited(&draft, "service_healthy") && !draft.has_health_check {
        match draft.image {
            Some(_) => {
                draft.refuse("healthcheck", "another service waits for it to be healthy, but it has no check")
            }
            None => draft
                .note("healthcheck", "the image's check is unknown, so it counts as healthy once it runs"),
        }
    }

    let retries = job_retries(&mut draft);
    let selector = json!({"matchLabels": draft.selector()});
    let replicas = draft.service.replicas();
    let (api_version, kind, mut spec) = match retries {
        Some(retries) => {
            draft.pod["restartPolicy"] = json!("Never");
            let evicted = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
            let spec = json!({"parallelism": replicas, "completions": replicas, "backoffLimit": retries,
                "podFailurePolicy": {"rules": [evicted]}});
            ("batch/v1", "Job", spec)
        }
        // Only a StatefulSet waits for the end of a deleted or evicted pod before it starts the next.
        None if draft.writes_data => (
            "apps/v1",
            "StatefulSet",
            json!({"replicas": replicas, "selector": selector, "podManagementPolicy": "Parallel"}),
        ),
        None => (
            "apps/v1",
            "Deployment",
            json!({"replicas": replicas, "selector": selector, "strategy": {"type": "Recreate"}}),
        ),
    };

    if draft.numbers_replicas {
        number_replicas(&mut draft, kind, &mut spec);
    }

    let mut template = template(&mut draft);
    let reference = draft.project.image_of(draft.name);
    let image = draft.facts.pin(draft.name, &reference).unwrap_or(&reference);

    let configuration = configuration_digest(&draft, &template);

    // Where a file came from is no reason to replace a container.
    let mut secrets = draft.secrets.clone();
    secrets.iter_mut().for_each(|secret| secret.metadata.annotations = None);

    // A Job cannot be changed, so all of its spec counts. But another name for its image must not make it run again.
    let revision_with = |image: &str, id: Option<&str>| {
        let mut counted = template.clone();
        if retries.is_none() {
            pins::set_image(&mut counted, image);
        }
        digest(&json!([counted, secrets, id, retries.map(|_| &spec)]).to_string())
    };
    let earlier = image_of_revision(&draft, image, revision_with).filter(|_| retries.is_none());

    // An `up` of 0.7.0 from another machine knew no image. A pin alone is no reason to replace its containers.
    let unpinned = revision_with(&reference, None);
    let stays_unpinned = draft.facts.running_by_tag.contains(draft.name)
        && live_workload(&draft).is_some_and(|live| revision(live) == unpinned);

    let revision = match earlier {
        Some((pin, id)) => revision_with(pin, Some(id)),
        None if stays_unpinned => unpinned,
        None => revision_with(image, draft.image.map(|image| image.id.as_str())),
    };
    pins::set_image(&mut template, if stays_unpinned { &reference } else { image });
    template["metadata"]["annotations"][REVISION] = json!(revision);
    spec["template"] = template;

    let mut manifest = draft.object(api_version, kind, &object_name(draft.name), json!({"spec": spec}));
    if let Some((pin, id)) = earlier.filter(|(pin, _)| pin != image) {
        manifest.set_annotation(REVISION_IMAGE, format!("{pin} {id}"));
    }
    let dependencies = draft.service.depends_on.clone();
    if !dependencies.is_empty() {
        let names: Vec<String> = dependencies.keys().map(|name| object_name(name)).collect();
        manifest.set_annotation(DEPENDS_ON, names.join(","));
        manifest.set_annotation(CONDITIONS, json!(dependencies).to_string());
    }

    let workload = match manifest.workload() {
        Ok(workload) => workload,
        Err(error) => return draft.refuse("values", format!("one is out of Kubernetes' range: {error}")),
    };
    let Draft { name, secrets, health_timeout, plan, .. } = draft;
    plan.units.push(Unit {
        service: name.into(),
        secrets,
        manifest,
        workload,
        dependencies,
        health_timeout,
        configuration,
    });
}

/// See [`Unit::configuration`].
fn configuration_digest(draft: &Draft<'_>, template: &Value) -> String {
    // The default host name depends on the number of replicas.
    let mut template = template.clone();
    template["spec"]["hostnameOverride"] = json!([&draft.service.hostname, &draft.service.domainname]);

    let secrets: Vec<_> =
        draft.secrets.iter().filter(|secret| secret.annotation(SOURCE_FILE).is_empty()).collect();
    digest(&json!([template, secrets]).to_string())
}

/// Sets [`REPLICA_VARIABLE`] in the containers. `spec` is that of the StatefulSet or Job.
fn number_replicas(draft: &mut Draft<'_>, kind: &str, spec: &mut Value) {
    let mut label = "apps.kubernetes.io/pod-index";
    if kind == "Job" {
        spec["completionMode"] = json!("Indexed");
        label = "batch.kubernetes.io/job-completion-index";
    }

    let source = json!({"fieldRef": {"fieldPath": format!("metadata.labels['{label}']")}});
    for container in draft.pod.list_mut("initContainers").chain([&mut draft.container]) {
        push(&mut container["env"], json!({"name": REPLICA_VARIABLE, "valueFrom": source}));
    }
}

fn live_workload<'a>(draft: &Draft<'a>) -> Option<&'a Workload> {
    draft.facts.workloads.iter().find(|workload| workload.name() == object_name(draft.name))
}

/// The pin and ID of the image that gives the live revision, if the service runs `image` already.
///
/// `isopod update` replaces a workload's image and leaves its revision. That revision stays until something else
/// changes, because a new one would restart the service.
fn image_of_revision<'a>(
    draft: &Draft<'a>,
    image: &str,
    revision_with: impl Fn(&str, Option<&str>) -> String,
) -> Option<(&'a str, &'a str)> {
    let live = live_workload(draft)?;
    if image_in(&live.template.spec) != image || !pins::is_pin(image) {
        return None;
    }

    let recorded = live.annotation(REVISION_IMAGE).split_once(' ');
    let known = draft.facts.earlier_pins.iter().map(|(pin, id)| (pin.as_str(), id.as_str()));
    recorded.into_iter().chain(known).find(|&(pin, id)| revision_with(pin, Some(id)) == revision(live))
}

fn is_awaited(draft: &Draft<'_>, condition: &str) -> bool {
    let mut entries = draft.project.services.values().filter_map(|other| other.depends_on.get(draft.name));
    entries.any(|dependency| dependency.condition == condition)
}

/// How often a service that may finish is retried; `None` for one that is kept running.
fn job_retries(draft: &mut Draft<'_>) -> Option<i64> {
    let Service { deploy, restart, .. } = draft.service;
    let policy = deploy.restart_policy.condition.as_ref().unwrap_or(restart);
    let (policy, limit) = policy.split_once(':').unwrap_or((policy, ""));
    let limit: Option<i64> = limit.parse().ok().or(deploy.restart_policy.max_attempts);
    let must_finish = is_awaited(draft, "service_completed_successfully");

    match policy {
        "no" | "none" | "false" => Some(0),
        "always" | "unless-stopped" | "any" if !must_finish => None,
        "" | "on-failure" if !must_finish && limit.is_none() && is_server(draft) => None,
        "" => Some(0),
        "on-failure" | "always" | "unless-stopped" | "any" => Some(limit.unwrap_or(i32::MAX.into())),
        other => {
            draft.refuse("restart", format!("{other} is not a restart policy"));
            None
        }
    }
}

/// Most files leave `restart` out, for servers as for scripts. In doubt it is a script, which must not run twice.
fn is_server(draft: &Draft<'_>) -> bool {
    let service = draft.service;
    !service.ports.is_empty()
        || !service.expose.is_empty()
        || service.healthcheck.test.is_some() && draft.has_health_check
        || draft.has_site
        || super::shared_network::has_clients(draft)
        || is_awaited(draft, "service_healthy")
        || runs_server_of_image(draft)
}

/// Whether the service starts the program for which its image has `EXPOSE`, with nothing but options or a file.
fn runs_server_of_image(draft: &Draft<'_>) -> bool {
    let command: Vec<&str> = draft.service.command.iter().flatten().map(String::as_str).collect();
    let is_default = |word: &str| draft.image.is_some_and(|image| image.program == word);
    let keeps_program = match command[..] {
        [] => true,
        [option, ..] if option.starts_with('-') => true,
        [program, ..] if INTERPRETERS.contains(&program.rsplit('/').next().unwrap_or(program)) => false,
        [program] => is_default(program),
        [program, argument, ..] => is_default(program) && argument.starts_with(['-', '/']),
    };

    let has_server = draft.image.is_none_or(|image| !image.ports.is_empty() && !image.inherits_ports);
    has_server && keeps_program && draft.service.entrypoint.is_none()
}

fn template(draft: &mut Draft<'_>) -> Value {
    let mut annotations = json!({});
    for (key, entries) in [("labels", &draft.service.labels), ("annotations", &draft.service.annotations)] {
        for (name, value) in entries {
            if key == "labels" && may_hold_secret(draft.service, name, value) {
                let is_for_ingress = draft.facts.settings.traefik_labels && name.starts_with("traefik.http.");
                if !is_for_ingress {
                    draft.note(
                        key,
                        format!("{name} is left out: it may hold a secret, which the role view could read"),
                    );
                }
                continue;
            }

            match qualified_name(name).is_empty() {
                true => annotations[name] = json!(value),
                false => {
                    draft.note(key, format!("{name} is left out: it is not a valid name of an annotation"))
                }
            }
        }
    }
    annotations[SERVICE_LABEL] = json!(draft.name);
    annotations["kubectl.kubernetes.io/default-container"] = json!(object_name(draft.name));

    if !draft.tmpfs_roots.is_empty() {
        annotations[TMPFS_ROOTS] = json!(json!(draft.tmpfs_roots).to_string());
    }

    // Compose keeps the annotation's first spelling, because a changed template would restart the service.
    if draft.extras != Options::default() {
        annotations[EARLIER_ANNOTATION] = json!(json!(draft.extras).to_string());
    }
    if draft.needs_host_access || draft.extras.need_host_access() {
        let name = "isopod-host-access";
        draft.add_volume(name, json!({"hostPath": {"path": HOST_ACCESS, "type": "CharDevice"}}));
        push(
            &mut draft.container["volumeMounts"],
            json!({"name": name, "mountPath": format!("/.{name}"), "readOnly": true}),
        );
    }

    let mut pod = draft.pod.take();
    pod["containers"] = [&draft.container].into_iter().chain(pod.list("containers")).cloned().collect();
    if draft.setup.has("args") {
        pod["initContainers"] =
            [&draft.setup].into_iter().chain(pod.list("initContainers")).cloned().collect();
    }

    // Bind mounts, shared volumes, built images and published ports all assume one machine.
    if let Some(node) = &draft.facts.settings.node {
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!({"nodeSelectorTerms": [term]});
    }
    json!({"metadata": {"labels": draft.labels, "annotations": annotations}, "spec": pod})
}
