//! Volumes that a storage driver attaches to one node at a time, and what a pod waits for until its node has them.

use serde_json::Value;
use terminal::{CommandLine, command};

use super::{node, pod};
use crate::answer::Object;
use crate::chain::{broken, if_broken, waiting};
use crate::facts::{Facts, Flow, Optional};
use crate::json::{Json, Read};
use crate::kinds::{ATTACHMENT, CLAIM, NODE};
use crate::words::{count, span};

/// The taint by which an administrator confirms that a machine is off. Its pods are then deleted, and its volumes
/// detached, without waiting for the machine.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

fn is_out_of_service(node: &Value) -> bool {
    node.list("spec.taints").iter().any(|taint| taint["key"] == OUT_OF_SERVICE)
}

fn taint(node: &Value, taint: String) -> CommandLine {
    command!("kubectl taint node", node.name(), taint)
}

/// The evidence for a node that is down while volumes are attached to it, with the command that frees those volumes.
pub fn held_by(node: &Value) -> Vec<String> {
    let attached = node.list("status.volumesAttached").len();
    if attached == 0 || is_out_of_service(node) {
        return Vec::new();
    }

    let release = taint(node, format!("{OUT_OF_SERVICE}=nodeshutdown:NoExecute"));
    vec![
        format!(
            "It has {} attached. Pods that need one wait for proof that this machine no longer writes to it.",
            count(attached, "volume")
        ),
        format!("If you are sure that the machine is off, start those pods on other nodes with: {release}"),
    ]
}

/// Ends the chain if a node that runs again is still marked as out of service, which keeps all pods away from it.
pub fn check_back_in_service(node: &Value) -> Flow {
    if !is_out_of_service(node) {
        return Ok(());
    }

    let id = node.id();
    broken("node-out-of-service", id.clone(), format!("{id} runs, but is still marked as out of service."))
        .with(["It gets no pods, and its volumes are detached without waiting for it."])
        .fix(taint(node, format!("{OUT_OF_SERVICE}-")))
        .end()
}

/// Ends the chain if a pod waits for a driver to attach or detach one of its volumes, or for the node that has it.
pub fn check(facts: &Facts, pod: &Value) -> Flow {
    for name in pod::claims(pod) {
        let Some(claim) = facts.get(CLAIM, pod.namespace(), &name).optional()?.flatten() else { continue };
        let Some(all) = facts.list(ATTACHMENT, "").optional()? else { return Ok(()) };

        let volume = claim.text("spec.volumeName");
        let attachments = all.iter().filter(|one| one.text("spec.source.persistentVolumeName") == volume);
        let (own, others): (Vec<&Value>, Vec<&Value>) =
            attachments.partition(|one| one["spec"]["nodeName"] == pod["spec"]["nodeName"]);

        // A volume that many nodes may share has its own attachment at once, so the others do not matter.
        match (own.first(), others.first()) {
            (Some(own), _) => check_driver(facts, claim, own)?,
            (None, Some(other)) => {
                check_driver(facts, claim, other)?;
                check_holder(facts, claim, other.text("spec.nodeName"))?;
            }
            (None, None) => {}
        }
    }
    Ok(())
}

/// Ends the chain if the driver has not yet done what the VolumeAttachment asks for.
fn check_driver(facts: &Facts, claim: &Value, attachment: &Value) -> Flow {
    let (work, asked_at, error) = if attachment.is_deleting() {
        ("detach it from", "metadata.deletionTimestamp", "status.detachError.message")
    } else if !attachment.flag("status.attached") {
        ("attach it to", "metadata.creationTimestamp", "status.attachError.message")
    } else {
        return Ok(());
    };

    let (id, waited) = (claim.id(), facts.since(attachment, asked_at));
    let (driver, node) = (attachment.text("spec.attacher"), attachment.text("spec.nodeName"));
    let text = format!("{id} has waited {} for the driver {driver} to {work} node {node}.", span(waited));
    broken("attach-failed", id, text)
        .with([attachment.text(error)])
        .fix("Check the driver's pods, above all its attacher, and their logs.")
        .after(waited)
        .end()
}

/// Ends the chain if the node that has a claim's volume cannot give it up.
fn check_holder(facts: &Facts, claim: &Value, holder: &str) -> Flow {
    match facts.get(NODE, "", holder).optional()? {
        Some(None) => {
            let node = Object::new(NODE.name, None, holder);
            let text = format!("{} is still attached to {node}, which was removed.", claim.id());
            waiting(claim.id(), text)
                .with(["The volume is detached six minutes after its last pod there."])
                .end()
        }
        _ => if_broken(node::is_up(facts, holder)),
    }
}
