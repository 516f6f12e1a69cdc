//! Claims and their volumes, by the binder's rules.

use apimachinery::object::typed;
use journal::{Action, Journal};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube_controller_manager::decisions::{binding_error, find_volume, volume_mismatch};
use kube_scheduler::storage::SELECTED_NODE;
use serde_json::Value;

use super::{node, pod};
use crate::answer::Object;
use crate::chain::{Chain, broken, doubt, if_broken, waiting};
use crate::facts::{Facts, Flow, Optional};
use crate::json::{Json, Read};
use crate::kinds::{CLAIM, CONFIG_MAP, POD, STORAGE_CLASS, VOLUME, WORKLOADS};
use crate::words::list;

pub fn check(chain: &mut Chain<'_>, claim: &Value) -> Flow {
    let id = claim.id();
    if !waits_for_pod(chain.facts, claim)? {
        chain.ok(id.clone(), format!("{id} is bound to volume {}", claim.text("spec.volumeName")));
        return Ok(());
    }
    let pods = chain.facts.list(POD, claim.namespace())?.iter();
    let mut users =
        pods.filter(|pod| !pod::has_ended(pod) && pod::claims(pod).any(|name| name == claim.name()));
    match users.next() {
        None => {
            unused(chain, claim).optional()?;
            chain.ok(id.clone(), format!("{id} is pending as it should: it gets a volume with its first pod"))
        }
        Some(user) => {
            chain.ok(id.clone(), format!("{id} gets a volume when {} has a node", user.id()));
            pod::check(chain, user)?;
        }
    }
    Ok(())
}

/// Doubts a claim that waits for a pod, while the workloads beside it will never create one that uses it.
fn unused(chain: &Chain<'_>, claim: &Value) -> Flow {
    if chain.is_brief {
        return Ok(());
    }

    chain.facts.prefetch(WORKLOADS, claim.namespace())?;
    let mut workloads: Vec<&Value> = vec![];
    for kind in WORKLOADS {
        let all = chain.facts.list(kind, claim.namespace())?;
        workloads.extend(
            all.iter().filter(|workload| kind.name != "ReplicaSet" || workload.controller().is_none()),
        );
    }
    if workloads.is_empty() || workloads.iter().any(|workload| uses(workload, claim)) {
        return Ok(());
    }

    let text = format!("No pod or workload uses {}, so it has no volume and stores nothing.", claim.id());
    doubt("unused-claim", claim.id(), text)
        .fix("Add it to the volumes and volumeMounts of the workload whose data it should keep.")
        .end()
}

fn uses(workload: &Value, claim: &Value) -> bool {
    let templates = [workload.at("spec.template"), workload.at("spec.jobTemplate.spec.template")];
    let is_made_from =
        |template: &Value| claim.name().starts_with(&format!("{}-{}-", template.name(), workload.name()));
    templates.into_iter().any(|template| pod::claims(template).any(|name| name == claim.name()))
        || workload.list("spec.volumeClaimTemplates").iter().any(is_made_from)
}

/// Returns unless the claim keeps the pod from running.
pub fn for_pod(chain: &mut Chain<'_>, pod: &Value, name: &str, claim: Option<&Value>) -> Flow {
    let id = pod.beside(CLAIM.name, name);
    let Some(claim) = claim else {
        let source = pod::source(chain.facts, pod)?;
        let step = broken("missing-claim", id.clone(), format!("{id} does not exist."));
        if pod.list("spec.volumes").iter().any(|volume| volume["persistentVolumeClaim"]["claimName"] == name)
        {
            return step.fix(format!("Create it, or correct its name in {source}.")).end();
        }
        let failure = chain.facts.event(pod, &["FailedBinding"])?.map(|event| event.text("message"));
        return step.with(failure).after(chain.facts.since(pod, "metadata.creationTimestamp")).end();
    };
    if claim.is_deleting() && !pod.has("spec.nodeName") {
        return broken(
            "claim-deleting",
            id.clone(),
            format!("{id} is being deleted, and takes no new pods."),
        )
        .fix("Stop the pods that still use it, then create it again.")
        .end();
    }
    // A claim that waits for this pod is left to the scheduler.
    if !waits_for_pod(chain.facts, claim)? {
        return Ok(());
    }
    if pod.has("spec.nodeName") {
        let text = format!("{id} waits for the scheduler, which never sees a pod that has a nodeName.");
        return broken("claim-not-scheduled", pod::source(chain.facts, pod)?, text)
            .fix("Select the node with a nodeSelector on kubernetes.io/hostname.")
            .end();
    }
    Ok(())
}

/// A move deletes the PersistentVolume, and then creates it again.
fn is_being_moved(facts: &Facts, volume: &str) -> Flow<bool> {
    let stored = facts.get(CONFIG_MAP, "kube-system", journal::CONFIG_MAP).optional()?.flatten();
    let journal =
        Journal::stored_in(&stored.and_then(|stored| client::view(stored).ok()).unwrap_or_default());
    Ok(journal.unfinished_step(volume).is_some_and(|step| step.action == Action::Move))
}

/// Whether the claim waits for its first pod, or else is bound. Ends the chain otherwise.
fn waits_for_pod(facts: &Facts, claim: &Value) -> Flow<bool> {
    let (id, volume) = (claim.id(), claim.text("spec.volumeName"));
    if claim["status"]["phase"] == "Bound" {
        return Ok(false);
    }
    let decoded: PersistentVolumeClaim = typed(claim).unwrap_or_default();
    let binding = || waiting(id.clone(), format!("{id} is about to be bound."));
    if !volume.is_empty() {
        let found = facts.get(VOLUME, "", volume)?.and_then(|volume| typed::<PersistentVolume>(volume).ok());
        let volume_id = Object::new(VOLUME.name, None, volume);
        return match (binding_error(&decoded, found.as_ref()), found) {
            (Some(("ClaimLost", _)), _) if is_being_moved(facts, volume)? => {
                waiting(id.clone(), format!("{id} is being moved to another node.")).end()
            }
            (Some(("ClaimLost", message)), _) => {
                broken("volume-lost", volume_id, format!("{id} has lost its volume {volume}."))
                    .with([message])
                    .end()
            }
            (Some((_, message)), _) => {
                broken("volume-mismatch", id.clone(), format!("{id} cannot have the volume that it names."))
                    .with([message])
                    .end()
            }
            (None, None) => broken(
                "missing-volume",
                volume_id,
                format!("{id} names volume {volume}, which does not exist."),
            )
            .end(),
            (None, Some(_)) => binding().end(),
        };
    }
    let name = match claim.annotation("volume.beta.kubernetes.io/storage-class") {
        "" => claim.text("spec.storageClassName"),
        name => name,
    };
    let Some(classes) = facts.list(STORAGE_CLASS, "").optional()? else { return by_events(facts, claim) };
    let class = classes.iter().find(|class| class.name() == name);
    let node = claim.annotation(SELECTED_NODE);
    if class.is_some_and(|class| class["volumeBindingMode"] == "WaitForFirstConsumer") && node.is_empty() {
        return Ok(true);
    }
    let Some(volumes) = facts.list(VOLUME, "").optional()? else { return by_events(facts, claim) };
    let volumes: Vec<PersistentVolume> = volumes.iter().filter_map(|volume| typed(volume).ok()).collect();
    if find_volume(&decoded, volumes.iter(), false).is_some() && node.is_empty() {
        return binding().end();
    }
    let provisioner = class.map_or("", |class| class.text("provisioner"));
    if !matches!(provisioner, "" | "kubernetes.io/no-provisioner") {
        if !node.is_empty() {
            if_broken(node::is_up(facts, node))?;
        }
        let event = facts.event(claim, &["ProvisioningFailed", "Provisioning"])?;
        // The binder's own complaint about a missing class is over.
        let step = match event.filter(|event| !event.text("message").starts_with("storageclass.")) {
            Some(event) if event["reason"] == "Provisioning" => {
                waiting(id.clone(), format!("{provisioner} is making a volume for {id}."))
            }
            Some(event) => broken(
                "provisioning-failed",
                id.clone(),
                format!("{provisioner} fails to make a volume for {id}."),
            )
            .with([event.text("message")]),
            None => {
                let text = format!("Provisioner {provisioner} of StorageClass {name} has not taken up {id}.");
                broken("no-provisioner", Object::new(STORAGE_CLASS.name, None, name), text)
                    .fix("Install or start that provisioner, or use another class.")
                    .after(facts.since(claim, "metadata.creationTimestamp"))
            }
        };
        return step.end();
    }
    let of_class = |volume: &&PersistentVolume| {
        volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default() == name
    };
    let names = format!("The cluster's classes: {}.", list(classes.iter().map(Json::name)));
    if class.is_none() && !name.is_empty() && !volumes.iter().any(|volume| of_class(&volume)) {
        let text = format!("StorageClass {name} does not exist, so {id} gets no volume.");
        return broken("missing-storage-class", Object::new(STORAGE_CLASS.name, None, name), text)
            .with([names])
            .fix("Create the class, or create the claim again with another storageClassName.")
            .end();
    }
    let verdict = |volume: &PersistentVolume| {
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
        let why = match phase {
            "Bound" => return None,
            "Released" => "it is Released: remove its spec.claimRef to use it again",
            _ if volume.spec.as_ref()?.claim_ref.is_some() => "it is reserved for another claim",
            _ => volume_mismatch(&decoded, volume).unwrap_or("the claim's selector does not match it"),
        };
        Some(format!("{}: {why}", volume.metadata.name.as_deref()?))
    };
    let mut evidence: Vec<String> = volumes.iter().filter(of_class).filter_map(verdict).collect();
    if evidence.is_empty() {
        evidence.extend(volumes.iter().filter_map(verdict).take(3));
    }
    let (text, fix) = match name {
        "" => (
            format!("No volume matches {id}, and it has no class that would make one."),
            "Name a StorageClass, or mark one as the default.",
        ),
        _ => (
            format!("No volume matches {id}, and its class {name} makes none."),
            "Create a PersistentVolume that matches it.",
        ),
    };
    broken("no-volume", id, text).with(evidence).fix(fix).end()
}

/// For callers who cannot read classes and volumes: what the binder and the provisioner said.
fn by_events(facts: &Facts, claim: &Value) -> Flow<bool> {
    let (id, events) = (claim.id(), facts.events(claim)?);
    let failure = events.iter().find(|e| matches!(e.text("reason"), "ProvisioningFailed" | "FailedBinding"));
    match (failure, events.first()) {
        (None, Some(event)) if event.text("reason").starts_with("WaitFor") => Ok(true),
        (Some(event), _) => broken("provisioning-failed", id.clone(), format!("{id} gets no volume."))
            .with([event.text("message")])
            .end(),
        (None, event) => waiting(id.clone(), format!("{id} has no volume yet."))
            .with(event.map(|e| e.text("message")))
            .end(),
    }
}

pub fn volume(chain: &mut Chain<'_>, volume: &Value) -> Flow {
    let (id, phase) = (volume.id(), volume.text("status.phase"));
    if phase == "Failed" {
        return broken("volume-failed", id.clone(), format!("{id} could not be reclaimed."))
            .with([volume.text("status.message")])
            .end();
    }
    chain.ok(id.clone(), format!("{id} is {phase}"));
    Ok(())
}
