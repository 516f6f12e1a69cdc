//! A pod, from its place on a node to its readiness.

use serde_json::Value;
use terminal::command;

use super::{attachment, claim, container, deletion, lost_volume, node, scheduling};
use crate::answer::{Object, Step};
use crate::chain::{Chain, broken, doubt, if_broken, noting, stopped, waiting};
use crate::facts::{Facts, Flow, Optional};
use crate::inputs;
use crate::json::{Json, Read};
use crate::kinds::{CLAIM, CONFIG_MAP, Kind, POD, REPLICA_SET, SECRET};
use crate::words::{between, in_namespace, list, span};

pub fn has_ended(pod: &Value) -> bool {
    matches!(pod.text("status.phase"), "Succeeded" | "Failed")
}

pub fn is_ready(pod: &Value) -> bool {
    pod.condition("Ready", "True").is_some() && !pod.is_deleting() && !has_ended(pod)
}

/// The object in which the pod's spec is edited.
pub fn source(facts: &Facts, pod: &Value) -> Flow<Object> {
    let Some(mut owner) = pod.controller().filter(|owner| owner["kind"] != "Node") else {
        return Ok(pod.id());
    };
    if owner["kind"] == "ReplicaSet" {
        let set = facts.get(REPLICA_SET, pod.namespace(), owner.text("name")).optional()?.flatten();
        owner = set.and_then(Json::controller).unwrap_or(owner);
    }
    Ok(pod.beside(owner.text("kind"), owner.text("name")))
}

/// The status of one of the pod's containers; null if it has none yet.
pub fn status_of<'a>(pod: &'a Value, container: &Value) -> &'a Value {
    let mut all = pod.list("status.initContainerStatuses").iter().chain(pod.list("status.containerStatuses"));
    all.find(|status| status["name"] == container["name"]).unwrap_or(&Value::Null)
}

/// Whether it is somebody's terminal, as from `kubectl run -it`. Its exit code and its log are those of typed commands.
pub fn is_interactive(pod: &Value) -> bool {
    let is_terminal =
        |container: &Value| container.flag("stdin") && container.flag("tty") && !container.has("ports");
    pod.controller().is_none() && pod.list("spec.containers").iter().all(is_terminal)
}

pub fn claims(pod: &Value) -> impl Iterator<Item = String> {
    pod.list("spec.volumes").iter().filter_map(|volume| match volume.has("ephemeral") {
        true => Some(format!("{}-{}", pod.name(), volume.text("name"))),
        false => volume.at("persistentVolumeClaim.claimName").as_str().map(str::to_owned),
    })
}

pub fn check(chain: &mut Chain<'_>, pod: &Value) -> Flow {
    let (facts, id, node) = (chain.facts, pod.id(), pod.text("spec.nodeName"));
    if !is_ready(pod) && !has_ended(pod) {
        lost_volume::check(facts, pod.namespace(), claims(pod)).optional()?;
    }
    if pod.is_deleting() {
        return deletion::check(chain, pod);
    }
    if !is_ready(pod) && pod.text("status.phase") != "Succeeded" {
        memory_unit(facts, pod)?;
    }
    match pod.text("status.phase") {
        "Succeeded" => {
            chain.ok(id.clone(), format!("{id} has completed"));
            return Ok(());
        }
        "Failed" => return failed(chain, pod),
        _ if node.is_empty() => {
            replaces_lost_pod(facts, pod)?;
            return scheduling::check(chain, pod);
        }
        _ => {}
    }
    if is_ready(pod) && !facts.is_down(node) {
        container::check_all(chain, pod)?;
        chain.ok(id.clone(), format!("{id} is ready on node {node}"));
        return Ok(());
    }
    if_broken(node::is_up(facts, node))?;
    chain.ok(id.clone(), format!("{id} is on node {node}"));
    if pod.condition("PodReadyToStartContainers", "True").is_none() {
        attachment::check(facts, pod)?;
        sandbox(chain, pod)?;
    }
    super::progress::check(chain, pod)?;
    container::check_all(chain, pod)?;
    let source = source(facts, pod)?;
    outlived(facts, pod, &source)?;
    match pod.condition("Ready", "False") {
        Some(ready) if ready["reason"] == "ReadinessGatesNotReady" => {
            let gates = list(pod.list("spec.readinessGates").iter().map(|gate| gate.text("conditionType")));
            broken(
                "readiness-gate",
                source,
                format!("The containers are ready, but not the readiness gate {gates}."),
            )
            .with([ready.text("message")])
            .fix("Start the controller that sets this condition, or remove the gate.")
            .after(facts.since(ready, "lastTransitionTime"))
            .end()
        }
        _ => waiting(source, format!("The kubelet of node {node} has not reported the pod ready yet.")).end(),
    }
}

/// Ends the chain if a pod needs a place only because the machine of another replica is down.
fn replaces_lost_pod(facts: &Facts, pod: &Value) -> Flow {
    let Some(controller) = pod.controller().filter(|_| !facts.absent.is_empty()) else { return Ok(()) };

    let namesakes = facts.controlled_by(POD, pod.namespace(), controller.text("name"))?;
    let replicas = namesakes.iter().filter(|other| other.controller() == Some(controller));
    let lost = replicas.map(|replica| replica.text("spec.nodeName")).find(|node| facts.is_down(node));
    lost.map_or(Ok(()), |name| node::is_up(facts, name))
}

/// A memory limit in which no process can start, because its unit is wrong or missing.
fn memory_unit(facts: &Facts, pod: &Value) -> Flow {
    for container in inputs::containers(pod) {
        let limit = api::value::quantity(container.at("resources.limits.memory"));
        if let Some(limit) = limit.filter(|limit| (1..256 << 10).contains(&limit.value())) {
            let text = format!(
                "Container {} has a memory limit of {limit}, which is {} bytes.",
                container.text("name"),
                limit.as_f64()
            );
            return broken("memory-unit", source(facts, pod)?, text)
                .fix("Write Mi or Gi. A bare number is in bytes, and m is a thousandth of one.")
                .end();
        }
    }
    Ok(())
}

/// Ends the chain if some containers have completed, while others keep the pod running.
fn outlived(facts: &Facts, pod: &Value, source: &Object) -> Flow {
    let (ended, running): (Vec<&Value>, Vec<&Value>) = pod
        .list("spec.containers")
        .iter()
        .partition(|container| status_of(pod, container).has("state.terminated"));
    let since = ended
        .iter()
        .map(|container| facts.since(status_of(pod, container), "state.terminated.finishedAt"))
        .min();
    let Some(since) = since.filter(|_| !running.is_empty()) else { return Ok(()) };

    let names = |containers: &[&Value]| list(containers.iter().map(|container| container.text("name")));
    let text = format!(
        "Container {} completed {} ago, but container {} still runs, so the pod neither completes nor is ready.",
        names(&ended),
        span(since),
        names(&running)
    );
    doubt("never-ends", source.clone(), text)
        .fix("If that is a sidecar, move it to initContainers with restartPolicy: Always.")
        .after(since)
        .end()
}

fn failed(chain: &mut Chain<'_>, pod: &Value) -> Flow {
    let (facts, node) = (chain.facts, pod.text("spec.nodeName"));
    let (message, source) = (pod.text("status.message"), source(facts, pod)?);
    let has_exited = |container: &Value| status_of(pod, container).text("state.terminated.reason") == "Error";
    let step = match pod.text("status.reason") {
        "" if is_interactive(pod) && pod.list("spec.containers").iter().all(has_exited) => {
            let text = format!("{source} was an interactive session, which has ended with an error.");
            stopped("session-ended", source, text).fix(command!(
                "kubectl delete pod",
                pod.name(),
                ..in_namespace(pod.namespace())
            ))
        }
        "Evicted" if message.contains("The node ") => {
            noting(if_broken(node::has_room(facts, node)), &format!("It evicted {}.", pod.id()))?;
            broken("evicted", source, format!("Node {node} evicted the pod when it ran short.")).fix(
                "Set requests that cover what the pod uses. An evicted pod does not start again: replace it.",
            )
        }
        "Evicted" => {
            broken("storage-limit", source, "The pod was evicted for using more storage than its limit.")
                .fix("Raise the limit of ephemeral-storage or the volume's sizeLimit, or write to a claim.")
        }
        "DeadlineExceeded" => {
            let seconds = pod.int("spec.activeDeadlineSeconds");
            broken(
                "deadline",
                source,
                format!("The pod was stopped after its activeDeadlineSeconds of {seconds}."),
            )
        }
        reason if message.starts_with("Pod was rejected") => {
            broken("rejected-by-node", source, format!("Node {node} rejected the pod: {reason}."))
        }
        reason => {
            if reason.is_empty() {
                container::check_all(chain, pod)?;
            }
            broken("pod-failed", source, format!("The pod has failed. {reason}"))
        }
    };
    step.with([message]).end()
}

/// What the kubelet does before it creates containers.
fn sandbox(chain: &mut Chain<'_>, pod: &Value) -> Flow {
    const REASONS: [&str; 7] = [
        "FailedMount",
        "FailedAttachVolume",
        "FailedCreatePodSandBox",
        "FailedCreatePodContainer",
        "FailedPrepareDynamicResources",
        "NetworkNotReady",
        "SuccessfulAttachVolume",
    ];
    let facts = chain.facts;
    let Some(event) = facts.event(pod, &REASONS)? else { return Ok(()) };
    let (message, source) = (event.text("message"), source(facts, pod)?);
    let node = pod.text("spec.nodeName");
    let step = match event.text("reason") {
        "SuccessfulAttachVolume" => return Ok(()),
        "FailedMount" => {
            missing_reference(facts, pod, message)?;
            for name in claims(pod) {
                if let Some(found) = facts.get(CLAIM, pod.namespace(), &name).optional()? {
                    if_broken(claim::for_pod(&mut chain.branch(), pod, &name, found))?;
                }
            }
            let volume =
                between(message, "for volume \"", "\"").map_or("A volume".into(), |v| format!("Volume {v}"));
            broken("mount-failed", source, format!("{volume} cannot be mounted on node {node}."))
        }
        // Controllers before Kubernetes v1.37 say "Multi-Attach".
        "FailedAttachVolume" if message.contains("Waiting for detach") || message.contains("Multi-Attach") => broken(
            "volume-in-use",
            source,
            "The pod's volume is attached to another node.",
        )
        .fix("Stop the pod that uses it there. A Deployment with such a volume needs the strategy Recreate."),
        "FailedAttachVolume" => {
            broken("attach-failed", source, format!("A volume cannot be attached to node {node}."))
        }
        _ if message.contains("OOM-killed") => {
            let limits = list(
                inputs::containers(pod)
                    .filter_map(|container| container.at("resources.limits.memory").as_str()),
            );
            broken(
                "out-of-memory",
                source,
                format!("The pod runs out of memory while it is set up. Its memory limit: {limits}."),
            )
            .fix("Raise resources.limits.memory.")
        }
        _ => broken("sandbox-failed", source, format!("The pod cannot be set up on node {node}.")),
    };
    step.with([message]).end()
}

/// Ends the chain if the kubelet's message is about a Secret, a ConfigMap or a key that is missing.
pub fn missing_reference(facts: &Facts, pod: &Value, message: &str) -> Flow {
    for (kind, missing, no_key) in [
        (SECRET, "missing-secret", "missing-secret-key"),
        (CONFIG_MAP, "missing-configmap", "missing-configmap-key"),
    ] {
        let lower = message.to_lowercase();
        let word = kind.name.to_lowercase();
        if let Some(name) =
            between(&lower, &format!("{word} \""), "\"").filter(|_| lower.contains("\" not found"))
        {
            return absent(facts, kind, pod, name, missing)?.end();
        }
        let in_environment = || {
            let name = between(&lower, &format!(" in {word} {}/", pod.namespace()), " ")?;
            Some((name, between(message, "couldn't find key ", " ")?))
        };
        let in_volume = || {
            let key = message
                .rsplit_once(" key: ")
                .filter(|_| lower.contains(&format!("non-existent {}", &word[..6])))?
                .1;
            let volume = between(message, "for volume \"", "\"")?;
            let volume = pod.list("spec.volumes").iter().find(|v| v["name"] == volume)?;
            Some((
                volume.at(if kind == SECRET { "secret.secretName" } else { "configMap.name" }).as_str()?,
                key,
            ))
        };
        let Some((name, key)) = in_environment().or_else(in_volume) else { continue };
        let id = pod.beside(kind.name, name);
        let found = facts.get(kind, pod.namespace(), name).optional()?.flatten();
        let data = found.iter().flat_map(|found| [found.at("data"), found.at("binaryData")]);
        let keys: Vec<&String> = data.filter_map(Value::as_object).flat_map(|data| data.keys()).collect();
        if keys.iter().any(|other| *other == key) {
            return waiting(id.clone(), format!("{id} has the key {key} now; the kubelet will try again."))
                .end();
        }
        let evidence = found.map(|_| format!("Its keys: {}.", list(keys)));
        return broken(no_key, id.clone(), format!("{id} has no key {key}."))
            .with(evidence)
            .fix(format!("Add the key, or correct it in {}.", source(facts, pod)?))
            .end();
    }
    Ok(())
}

/// The step for a Secret or ConfigMap that the kubelet did not find.
pub fn absent(facts: &Facts, kind: Kind<'_>, pod: &Value, name: &str, cause: &'static str) -> Flow<Step> {
    let id = pod.beside(kind.name, name);
    let all = facts.list(kind, pod.namespace()).optional()?.unwrap_or_default();
    if let Some(found) = all.iter().find(|object| object.name() == name) {
        let age = span(facts.since(found, "metadata.creationTimestamp"));
        return Ok(waiting(id.clone(), format!("{id} was created {age} ago; the kubelet will try again.")));
    }
    let command = command!("kubectl get", kind.plural, ..in_namespace(pod.namespace()));
    let others = all
        .iter()
        .map(Json::name)
        .filter(|name| *name != "kube-root-ca.crt" && !application::OWN_CONFIG_MAPS.contains(name));
    let evidence = match others.clone().count() {
        0 => None,
        1..=6 => Some(format!("The namespace has {}.", list(others))),
        _ => Some(format!("See those that do with {command}")),
    };
    let everywhere = facts.list(kind, "").optional()?.unwrap_or_default();
    let namesake = everywhere.iter().find(|other| other.name() == name);
    let namesake = namesake.map(|other| {
        format!("There is one in namespace {}, but a pod can use only those of its own.", other.namespace())
    });
    let other_kind = if kind == SECRET { CONFIG_MAP } else { SECRET };
    let confused = facts.get(other_kind, pod.namespace(), name).optional()?.flatten();
    let confused = confused.map(|_| format!("There is a {} of that name.", other_kind.name));

    let fix = format!("Create it, or correct its name in {}.", source(facts, pod)?);
    Ok(broken(cause, id.clone(), format!("{id} does not exist."))
        .with(namesake)
        .with(confused)
        .with(evidence)
        .fix(fix))
}
