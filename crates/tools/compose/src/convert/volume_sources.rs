//! Where the files of a volume are: in a claim of this project or of another, or in what its `driver_opts` mount.

use serde_json::{Value, json};

use super::draft::Draft;
use crate::file::{Service, Volume};
use crate::model::{Anonymous, Claim, KnownVolume};
use crate::names::{
    EXTERNAL, PROJECT_LABEL, VOLUME_NAME, anonymous_claim, digest, object_name, replicas_claim,
};
use crate::object::Object;

/// Compose's volumes have no size, and `local-path` enforces this one on disks with project quotas. Listings
/// recognize it by `backup::Volume::is_placeholder_capacity`.
const CLAIM_SIZE: &str = "1Ti";
/// On the node's own tmpfs.
const SHARED_MEMORY: &str = "/run/isopod-compose/tmpfs";

/// The source of the pod's volume. `key` is empty for an anonymous one, which the service `owner` has at `target`.
pub fn of(draft: &mut Draft<'_>, key: &str, definition: &Volume, owner: &str, target: &str) -> Value {
    if !matches!(definition.driver.as_str(), "" | "local") {
        draft.refuse(
            "volumes",
            format!("{key} needs a plugin of Docker. Mount it on the machine, and use a bind mount"),
        );
        json!({})
    } else if !definition.driver_opts.is_empty() {
        mounted(draft, key, definition)
    } else if let Some(other) = lender(draft, definition) {
        json!({"hostPath": {"path": pod_options::claim_path(&other.namespace, &other.claim), "type": "Directory"}})
    } else {
        let is_per_replica = key.is_empty() && is_per_replica(draft, owner, target);
        claim(draft, definition, owner, target, is_per_replica)
    }
}

/// Whether each replica of `owner` has its own directory in the anonymous volume at `target`. That lasts when the
/// service is scaled back to one replica, which so keeps its files.
pub fn is_per_replica(draft: &Draft<'_>, owner: &str, target: &str) -> bool {
    draft.project.services.get(owner).is_some_and(|service| service.replicas() > 1)
        || draft.facts.has_claim(&draft.labels[PROJECT_LABEL], &replicas_claim(owner, target))
}

/// The source of the anonymous volume that the service had at `target` before it got several replicas, if any.
pub fn before_scaling(draft: &mut Draft<'_>, target: &str) -> Option<Value> {
    let name = draft.name;
    let exists = draft.facts.has_claim(&draft.labels[PROJECT_LABEL], &anonymous_claim(name, target));
    exists.then(|| claim(draft, &Volume::default(), name, target, false))
}

fn driver_option<'a>(definition: &'a Volume, name: &str) -> &'a str {
    definition.driver_opts.get(name).map_or("", |value| &value.0)
}

pub fn has_option(definition: &Volume, wanted: &str) -> bool {
    driver_option(definition, "o").split(',').any(|option| option.trim() == wanted)
}

fn mounted(draft: &mut Draft<'_>, key: &str, definition: &Volume) -> Value {
    let [kind, device, options] = ["type", "device", "o"].map(|name| driver_option(definition, name));
    if has_option(definition, "bind") || has_option(definition, "rbind") {
        for option in
            options.split(',').filter(|option| !["bind", "rbind", "rw", "ro"].contains(&option.trim()))
        {
            draft.note("volumes", format!("{key} is mounted without {option}"));
        }
        return json!({"hostPath": {"path": device, "type": "Directory"}});
    }

    let has_others =
        definition.driver_opts.keys().any(|name| !["type", "device", "o"].contains(&name.as_str()));
    if kind.is_empty() || device.is_empty() || has_others {
        draft.refuse("volumes", format!("the driver_opts of {key} must be type, device and perhaps o"));
    }

    let uses_it = |service: &&Service| {
        !service.volumes_from.is_empty() || service.volumes.iter().any(|mount| mount.source == key)
    };
    let users = draft.project.services.values().filter(uses_it).count();
    if kind == "tmpfs" && (users > 1 || draft.service.replicas() > 1) {
        let path = format!("{SHARED_MEMORY}/{}", digest(&definition.name));
        draft.note(
            "volumes",
            format!("{key} is shared, so it is the directory {path} until a reboot, without its options"),
        );
        return json!({"hostPath": {"path": path, "type": "DirectoryOrCreate"}});
    }

    // The options may hold a password.
    let name = format!("{}.volumes.{}", object_name(draft.name), object_name(key));
    let secret = draft.object("v1", "Secret", &name, json!({"stringData": {"options": options}}));
    draft.add_secret(secret);
    draft.needs_host_access = true;
    json!({"flexVolume": {"driver": pod_options::MOUNT_DRIVER, "fsType": kind, "options": {"device": device},
        "secretRef": {"name": name}}})
}

/// The claim of another project that is this volume. A volume belongs to the project that named it first.
fn lender<'a>(draft: &mut Draft<'a>, definition: &Volume) -> Option<&'a KnownVolume> {
    let name = Some(definition.name.as_str()).filter(|name| !name.is_empty())?;
    let claim = draft.project.claim_name(name);
    let (own, others): (Vec<&KnownVolume>, Vec<&KnownVolume>) =
        draft.facts.volumes.iter().partition(|volume| draft.labels[PROJECT_LABEL] == volume.namespace);
    let holders: Vec<&KnownVolume> = others.iter().copied().filter(|volume| volume.is_called(name)).collect();

    // A project that already has a volume of this name keeps it, with its files.
    if own
        .iter()
        .any(|volume| volume.claim == claim && volume.docker_name.as_ref().is_none_or(|known| known == name))
    {
        if let Some(other) = holders.first() {
            let text = format!(
                "the project {} has another volume {name}. Each project keeps its own",
                other.project
            );
            draft.note("volumes", text);
        }
        return None;
    }

    let problem = match holders[..] {
        [] => {
            let unnamed = others
                .iter()
                .find(|other| other.docker_name.is_none() && other.claim == object_name(name))?;
            format!(
                "{name} may be a volume of the project {}. Run up there first, which records its name, \
                 or annotate its claim with {VOLUME_NAME}=NAME",
                unnamed.project
            )
        }
        [only] if only.is_usable => {
            draft.note(
                "volumes",
                format!("{name} is shared with the project {}, which has its claim", only.project),
            );
            return Some(only);
        }
        [only] => format!("{name} of the project {} is being copied or deleted", only.project),
        [one, two, ..] => {
            format!("the projects {} and {} each have a volume {name}", one.project, two.project)
        }
    };
    draft.refuse("volumes", problem);
    None
}

/// Adds the volume's claim to the plan, and returns the source that mounts it.
fn claim(
    draft: &mut Draft<'_>,
    definition: &Volume,
    owner: &str,
    target: &str,
    is_per_replica: bool,
) -> Value {
    let docker_name = Some(definition.name.clone()).filter(|name| !name.is_empty());
    let name = match &docker_name {
        Some(name) => draft.project.claim_name(name),
        None if is_per_replica => replicas_claim(owner, target),
        None => anonymous_claim(owner, target),
    };

    let namespace = &draft.labels[PROJECT_LABEL];
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": CLAIM_SIZE}}});
    let mut object = Object::new("v1", "PersistentVolumeClaim", namespace, &name, json!({"spec": spec}));
    object.set_label(PROJECT_LABEL, namespace);
    if let Some(name) = &docker_name {
        object.set_annotation(VOLUME_NAME, name);
    }
    if definition.external {
        object.set_annotation(EXTERNAL, "true");
    }

    if !draft.plan.claims.iter().any(|claim| claim.object == object) {
        let anonymous = docker_name.is_none().then(|| {
            let reference = draft.project.image_of(owner);
            let image = draft.facts.image(owner, &reference).map_or(reference, |image| image.id.clone());
            Anonymous { service: owner.to_owned(), target: target.to_owned(), image, is_per_replica }
        });
        draft.plan.claims.push(Claim { object, docker_name, anonymous });
    }
    json!({"persistentVolumeClaim": {"claimName": name}})
}
