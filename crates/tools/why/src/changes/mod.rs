//! Finds in the history the change that probably caused a failure, says who made it, and suggests how to undo it.

mod files;
mod healthy;
mod undo_advice;
mod undone_update;

use application::check::answered;
use application::image_version::short_name;
use application::versions::{self, StoredCheck};
use application::{Application, ObjectRef};
use erased::Sort;
use history::{Action, Category, Change, Entry, FieldChange};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::answer::{Object, Step, Verdict};
use crate::checks::{pod, service};
use crate::facts::{Facts, Flow, Optional, Reply, Request, Stop};
use crate::fetch;
use crate::inputs::{self, data_key};
use crate::json::{Json, Read};
use crate::kinds::{CONFIG_MAP, POD, REPLICA_SET, SECRET, SERVICE};
use crate::secrets::is_sensitive;
use crate::words::{has_word, line, span};

/// The most failing steps (findings about one object each) in one result of `isopod why` for which the history is
/// searched for the change that caused them.
const STEPS_MAX: usize = 20;
/// The most changes from the history that `isopod why` names as possible causes of one failure.
const CHANGES_MAX: usize = 2;
/// The most changed fields that `isopod why` lists when it describes one suspected change. The others are only counted.
const FIELDS_MAX: usize = 2;

/// The causes of failure that may come from a change of anything that a pod reads, such as its spec, a ConfigMap or a
/// Secret.
const INPUT_CAUSES: [&str; 16] = [
    "crash",
    "exits",
    "readiness-probe",
    "liveness-probe",
    "startup-probe",
    "hook-failed",
    "out-of-memory",
    "application-error",
    "not-listening",
    "listens-on-localhost",
    "command-not-found",
    "missing-variable",
    "hidden-by-volume",
    "wrong-sub-path",
    "connects-to-localhost",
    "unreachable",
];

/// The causes of failure that may come from a wrong address in the settings of the workload that connects.
const ADDRESS_CAUSES: [&str; 3] = ["missing-service", "wrong-service-port", "dns-name"];
/// The age up to which a change or restore is suspected of causing a failure on weak evidence, such as when nothing
/// tells when the failure began, or the change was of another workload.
const RECENT: SignedDuration = SignedDuration::from_mins(30);

/// Returns substrings of the paths of the fields whose change can lead to `cause`, the name of a failure such as
/// `wrong-target-port`. Changes of the object's other fields are irrelevant. Empty if no field is known to cause it.
fn relevant_fields(cause: &str) -> &'static [&'static str] {
    match cause {
        "wrong-target-port" | "wrong-protocol" | "wrong-port-name" => &["targetPort", "protocol"],
        "wrong-selector" | "no-endpoints" => &["spec.selector"],
        "wrong-service-port" | "no-matching-path" | "shadowed-rule" | "unsupported-backend" | "route" => {
            &["spec.rules", "spec.defaultBackend", "spec.parentRefs", "spec.hostnames"]
        }
        "missing-ingress-class" | "no-ingress-controller" | "missing-gateway-class" => {
            &["ClassName", "ingress.class"]
        }
        "access-not-enforceable" => &["metadata.annotations"],
        "no-certificate" => &["spec.tls"],
        "scaled-to-zero" => &["spec.replicas"],
        "paused" | "suspended" => &["spec.paused", "spec.suspend"],
        "node-cordoned" => &["spec.unschedulable"],
        "insufficient-cpu"
        | "insufficient-memory"
        | "insufficient-resource"
        | "quota-needs-requests"
        | "limit-range" => &[".resources"],
        "memory-unit" => &[".resources"],
        "node-selector" => &["nodeSelector"],
        "node-affinity" | "pod-affinity" | "pod-anti-affinity" => &[".affinity"],
        "taint" => &["tolerations"],
        "dns-policy" => &["dnsPolicy", "hostNetwork"],
        "missing-secret-key" | "missing-configmap-key" | "line-endings" => &["data"],
        "runs-as-root" | "read-only-root" | "capability" | "file-owner" => {
            &["securityContext", "].image", ".volume"]
        }
        "read-only-volume" | "file-mode" | "wrong-mount-path" | "mount-is-directory" => &[".volume"],
        "start-failed" | "wrong-architecture" | "no-shell" => &["ontainers["],

        _ if INPUT_CAUSES.contains(&cause) => &["ontainers", "spec.template.spec."],
        "quota" | "disruption-budget" | "ingress-policy" | "egress-policy" | "pod-security" | "listener" => {
            &["spec."]
        }
        _ if cause.starts_with("image-") || cause.starts_with("registry-") => &["].image"],
        _ => &[],
    }
}

/// Adds to the first [`STEPS_MAX`] failing `steps` (findings about one object each) the changes that may have caused
/// them (`Step::changed`) and, where one is known, a command that undoes them. Offers no undo in a namespace with an
/// unfinished update or restore. Adds nothing if there is no history, or the caller may not read it.
pub async fn add(client: &kube::Client, facts: &mut Facts, mut steps: Vec<&mut Step>) {
    let unfinished = steps.iter().filter(|step| step.is_unfinished_work());
    let busy_namespaces: Vec<_> = unfinished.map(|step| step.object.namespace.clone()).collect();
    steps.retain(|step| step.cause.is_some() && step.verdict >= Verdict::Stopped);
    steps.truncate(STEPS_MAX);

    let blame_all = |facts: &Facts| {
        let mut is_complete = true;
        for step in &mut steps {
            match blame(facts, step) {
                Ok(changed) => step.changed = changed,
                Err(stop) => is_complete &= !matches!(stop, Stop::Wanted),
            }
        }
        is_complete.then_some(())
    };
    // Ignore errors: the answer is valid without the changes.
    let _ = fetch::until_known(client, facts, blame_all).await;

    // Offer no undo in a namespace with an unfinished update or restore. That work has to end first, and has its own
    // command for undoing it.
    steps.retain(|step| !busy_namespaces.contains(&step.object.namespace));
    for step in steps {
        let _ = fetch::until_known(client, facts, |facts| match advise(facts, step) {
            Err(Stop::Wanted) => None,
            _ => Some(()),
        })
        .await;
        add_edited_files(client, facts, step).await;
    }
}

/// Adds to `step.changed` the mounted host files that were edited after the last good start of the workload that `step`
/// finds failing. Does so only for a failure that a pod's inputs can cause ([`INPUT_CAUSES`]), such as a crash.
pub async fn add_edited_files(client: &kube::Client, facts: &mut Facts, step: &mut Step) {
    if step.verdict < Verdict::Unknown || !INPUT_CAUSES.contains(&step.cause.unwrap_or_default()) {
        return;
    }

    let search = |facts: &Facts| match edited_files(facts, step) {
        Err(Stop::Wanted) => None,
        found => Some(found.unwrap_or_default()),
    };
    let sentences = fetch::until_known(client, facts, search).await.unwrap_or_default();
    if !sentences.is_empty() {
        let all: Vec<String> = sentences.into_iter().chain(step.changed.take()).collect();
        step.changed = Some(line(&all.join(". ")));
    }
}

/// Returns a sentence for each of the newest files in the failing pod's host paths that were edited after its
/// workload's last good start.
fn edited_files(facts: &Facts, step: &Step) -> Flow<Vec<String>> {
    let Some(pod) = failing_pod(&pods_of(facts, &step.object)?) else { return Ok(Vec::new()) };
    if !pod.list("spec.volumes").iter().any(|volume| volume.has("hostPath")) {
        return Ok(Vec::new());
    }

    let Some(application) = application_of(facts, &step.object)? else { return Ok(Vec::new()) };
    match last_good_start(facts, application, step)? {
        Some(since) => files::edited(facts, pod, since),
        None => Ok(Vec::new()),
    }
}

/// The first application that contains `object`; `None` if there is none.
fn application_of<'a>(facts: &'a Facts, object: &Object) -> Flow<Option<&'a Application>> {
    let Object { kind, namespace: Some(namespace), name } = object else { return Ok(None) };
    Ok(facts.applications(namespace)?.containing(&ObjectRef::new(kind, namespace, name)).first().copied())
}

/// The last time at which the workload that `step` finds failing is known to have worked: its application passed a
/// command's health check, or a pod started that proved healthy. `None` if no such time is known. Changes before that
/// time are not suspected.
fn last_good_start(facts: &Facts, application: &Application, step: &Step) -> Flow<Option<Timestamp>> {
    let events_of = |object: &Object| facts.history(object, &[Category::Events, Category::Restarts]);
    // Collect before using `?`, so that all histories are fetched in one round.
    let histories: Vec<_> =
        application.workloads.iter().map(|own| events_of(&Object::from(&own.object))).collect();
    let events = histories.into_iter().collect::<Flow<Vec<_>>>()?.concat();
    let answers = events.iter().filter(|event| event.message.split(':').next() == Some(answered::REASON));
    let answers = answers.map(|event| event.time);

    // If the fault is in the responses of ready pods, a pod's successful start proves nothing.
    let pods = pods_of(facts, &step.object)?;
    let Some(pod) = failing_pod(&pods).filter(|pod| step.cause == Some("crash") || !pod::is_ready(pod))
    else {
        return Ok(answers.max());
    };

    // A program may pass a command's check and exit soon afterwards, so only answers from before the failing pod count.
    let created = pod.time("metadata.creationTimestamp").map(|time| time + healthy::ROUNDING);
    let of_earlier_pod = answers.filter(|time| Some(*time) < created).max();
    Ok(of_earlier_pod.max(healthy::last_start(&events_of(&step.object)?, &pods)))
}

/// Adds to `step`, the finding of a failure, how to recover. Normally that is the command that undoes the suspected
/// change. If the failure follows the undoing of an image update, it is to restore the update's backup. Without such a
/// backup, only the newer image fits the data.
fn advise(facts: &Facts, step: &mut Step) -> Flow {
    let Some(update) = reverted_update(facts, step).optional()?.flatten() else {
        return offer_undo(facts, step);
    };

    // This comes first, because it may have to wait for facts, and the whole function then runs again.
    if undone_update::backup_of(&update).is_none() {
        offer_undo(facts, step).optional()?;
        // A second rollback leads to the release that the user has just left.
        if step.undo_command.take_if(|command| command.starts_with("helm rollback")).is_some() {
            step.undoes = None;
        }
    }

    let remark = line(&undone_update::remark(step, &update, facts.now));
    step.evidence.push(remark);
    if let Some(deployer) = step.deployer.as_deref_mut() {
        deployer.advice = None;
    }
    Ok(())
}

/// If the last suspected change before the failure has undone an image update, returns the history entry of that
/// update.
fn reverted_update(facts: &Facts, step: &Step) -> Flow<Option<Entry>> {
    let cause = step.cause.unwrap_or_default();
    if step.changed.is_none() || !INPUT_CAUSES.contains(&cause) {
        return Ok(None);
    }

    let suspects = suspects(facts, step, &step.object, cause)?;
    let entries = facts.history(&step.object, &[Category::Changes])?;
    let found = suspects.first().zip(failing_pod(&pods_of(facts, &step.object)?));
    Ok(found.and_then(|(suspect, pod)| undone_update::reverted_update(&entries, suspect, pod)).cloned())
}

/// The pods whose spec comes from `workload`, sorted by name. `workload` may itself be a pod.
fn pods_of<'a>(facts: &'a Facts, workload: &Object) -> Flow<Vec<&'a Value>> {
    let (namespace, name) = (workload.namespace.as_deref().unwrap_or_default(), workload.name.as_str());
    let mut candidates = facts.controlled_by(POD, namespace, name)?;
    candidates.extend(facts.kept_pod(namespace, name)?);
    for set in facts.controlled_by(REPLICA_SET, namespace, name).optional()?.unwrap_or_default() {
        candidates.extend(facts.owned(POD, set)?);
    }
    candidates.order_by(|a, b| a.name().cmp(b.name()));
    candidates.dedup_by(|a, b| a.name() == b.name());

    let mut pods = vec![];
    for pod in candidates {
        if pod::source(facts, pod)? == *workload {
            pods.push(pod);
        }
    }
    Ok(pods)
}

/// Picks the pod that best shows a failure: preferably one that is not being deleted, then one that is not ready, then
/// the newest.
fn failing_pod<'a>(pods: &[&'a Value]) -> Option<&'a Value> {
    let rank =
        |pod: &&Value| (!pod.is_deleting(), !pod::is_ready(pod), pod.time("metadata.creationTimestamp"));
    pods.iter().copied().max_by_key(rank)
}

/// Sets `step.undo_command` to the command that undoes the change or restore that is suspected of causing the step's
/// failure. Does nothing if the application is known to have worked since that change, if no command can undo it, or if
/// the result is for other readers than the caller.
fn offer_undo(facts: &Facts, step: &mut Step) -> Flow {
    if step.verdict < Verdict::Unknown || facts.is_for_others {
        return Ok(());
    }
    let Some(application) = application_of(facts, &step.object)? else { return Ok(()) };
    let Application { namespace, name, .. } = application;

    // A Service's port is also wrong if a new release listens on another one.
    let cause = step.cause.unwrap_or_default();
    let may_follow_others = INPUT_CAUSES.contains(&cause) || cause == "wrong-target-port";
    let restore =
        if may_follow_others { recent_restore(facts, namespace).optional()?.flatten() } else { None };
    if restore.is_none()
        && step.changed.is_none()
        && !(may_follow_others && has_recent_update(facts, application)?)
    {
        return Ok(());
    }

    let Reply::Changes(own) = facts.ask(Request::Changes(namespace.clone(), name.clone()))? else {
        return Ok(());
    };
    let mut changes = own.clone();
    changes.extend(restore.filter(|restore| own.iter().all(|change| change.id != restore.id)));
    changes.order_by_key(|change| change.time);

    let suspects: Vec<u64> = suspects_of(facts, step)?.iter().map(|entry| entry.revision).collect();
    let Some(change) = undo_advice::culprit(&changes, &suspects, last_good_start(facts, application, step)?)
    else {
        return Ok(());
    };
    let age = facts.now.duration_since(change.time);
    if step.changed.is_none() && age >= RECENT {
        return Ok(());
    }

    let writes = writes_of(facts, application, change)?;
    step.undo_command = undo_advice::command(application, change, writes.last()).as_deref().map(line);
    step.evidence.extend(change.data_note.as_deref().map(line));
    if step.undo_command.is_some() {
        step.undoes = Some(line(&format!("{}, {} ago", change.summary, span(age))).into());
    }
    Ok(())
}

/// The last restore in `namespace` within [`RECENT`], as a change that can be undone; `None` if there is no such
/// restore. The whole namespace counts, because a site can fail when its database's files are restored.
fn recent_restore(facts: &Facts, namespace: &str) -> Flow<Option<Change>> {
    let stored = facts.get(CONFIG_MAP, "kube-system", journal::CONFIG_MAP)?;
    let journal =
        journal::Journal::stored_in(&stored.and_then(|stored| client::view(stored).ok()).unwrap_or_default());

    let recent = journal.steps().filter(|step| {
        let is_own = step.backup.as_ref().is_some_and(|backup| backup.namespace == namespace);
        is_own && step.is_reversible() && facts.now.duration_since(step.time) < RECENT
    });
    Ok(recent.max_by_key(|step| step.time).and_then(|step| ::changes::of_id(&journal, &step.id)))
}

/// The history entries by which `change` wrote to the application's present objects, oldest first. Creations and
/// restarts are left out.
fn writes_of(facts: &Facts, application: &Application, change: &Change) -> Flow<Vec<Entry>> {
    let objects = application.workloads.iter().map(|workload| &workload.object).chain(&application.parts);
    let histories = Vec::from_iter(objects.map(|object| facts.history(&object.into(), &[Category::Changes])));

    let mut entries = histories.into_iter().collect::<Flow<Vec<_>>>()?.concat();
    entries.retain(|entry| {
        entry.action != Action::Created && !is_restart(entry) && change.revisions.contains(&entry.revision)
    });
    entries.order_by_key(|entry| entry.time);
    Ok(entries)
}

/// Whether a write only makes a workload replace its pods, as `kubectl rollout restart` does.
fn is_restart(entry: &Entry) -> bool {
    let is_mark = |change: &FieldChange| change.path.contains("kubectl.kubernetes.io/restartedAt");
    !entry.changes.is_empty() && entry.changes.iter().all(is_mark)
}

/// Whether the pod template of any of the application's workloads has changed within [`RECENT`], other than by
/// `kubectl rollout restart`. An update of one workload can break another workload that has not changed itself.
fn has_recent_update(facts: &Facts, application: &Application) -> Flow<bool> {
    let workloads = application.workloads.iter().map(|workload| Object::from(&workload.object));
    // Collect before using `?`, so that all histories are fetched in one round.
    let histories = Vec::from_iter(workloads.map(|workload| facts.history(&workload, &[Category::Changes])));
    let is_update = |entry: &Entry| {
        entry.action == Action::Changed
            && !is_restart(entry)
            && facts.now.duration_since(entry.time) < RECENT
            && entry.changes.iter().any(|change| change.path.starts_with("spec.template."))
    };

    for entries in histories {
        if entries?.iter().any(is_update) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Describes the newest changes that may have caused the step's failure, with their authors; `None` if no change is
/// suspected.
fn blame(facts: &Facts, step: &Step) -> Flow<Option<String>> {
    let mut entries = suspects_of(facts, step)?;
    entries.truncate(CHANGES_MAX);
    for entry in &mut entries {
        label_images(facts, entry)?;
    }

    let texts = entries.iter().map(|entry| describe(entry, &step.object.kind, facts.now));
    Ok((!entries.is_empty()).then(|| line(&Vec::from_iter(texts).join(". "))))
}

/// Returns the [`suspects`] of the step's object or, if a wrong address has none, of the pod or route that uses it.
fn suspects_of(facts: &Facts, step: &Step) -> Flow<Vec<Entry>> {
    let cause = step.cause.unwrap_or_default();
    let own = suspects(facts, step, &step.object, cause)?;

    match step.dependent.as_deref().filter(|_| own.is_empty() && ADDRESS_CAUSES.contains(&cause)) {
        Some(route) if route.is_route() => {
            let names_service = |change: &FieldChange| {
                change
                    .after
                    .as_ref()
                    .is_some_and(|value| value.to_string().contains(&format!("\"{}\"", step.object.name)))
            };
            let mut entries =
                relevant_entries(facts.history(route, &[Category::Changes])?, cause, names_service);
            entries.retain(|entry| entry.action == Action::Changed);
            entries.truncate(1);
            Ok(entries)
        }
        Some(workload) => suspects(facts, step, workload, "unreachable"),
        None => Ok(own),
    }
}

/// Names the entry's images by their version labels instead of their digests, if `isopod update` has recorded any.
fn label_images(facts: &Facts, entry: &mut Entry) -> Flow {
    if !entry.changes.iter().any(FieldChange::is_of_image) {
        return Ok(());
    }

    let stored = facts.get(CONFIG_MAP, &entry.namespace, versions::CONFIG_MAP).optional()?.flatten();
    let labels = stored.map(StoredCheck::of).unwrap_or_default().labels;
    for change in &mut entry.changes {
        *change = change.with_labels(&labels);
    }
    Ok(())
}

/// Returns the history entries that may have led to `cause`, the name of the failure in `step`, newest first. They are
/// changes of the relevant fields of `object` and, for [`INPUT_CAUSES`], of the ConfigMaps and Secrets that its failing
/// pod reads. For a workload, changes from before its last healthy pod are normally left out.
fn suspects(facts: &Facts, step: &Step, object: &Object, cause: &str) -> Flow<Vec<Entry>> {
    if relevant_fields(cause).is_empty() && !cause.starts_with("missing-") && cause != "invalid-certificate" {
        return Ok(Vec::new());
    }

    let mut suspects = relevant_entries(facts.history(object, &[Category::Changes])?, cause, |change| {
        relevant_fields(cause).iter().any(|part| change.path.contains(part))
            && (cause == "access-not-enforceable"
                || cause.contains("ingress-c")
                || !change.path.starts_with("metadata."))
            && data_key(&change.path).is_none_or(|key| has_word(&step.text, key))
    });

    let namespace = object.namespace.as_deref().unwrap_or_default();
    let is_switch = matches!(cause, "scaled-to-zero" | "paused" | "suspended");
    match object.kind.as_str() {
        "Pod" | "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet" | "Job" if !is_switch => {
            let pods = pods_of(facts, object)?;
            if let Some(pod) = failing_pod(&pods).filter(|_| INPUT_CAUSES.contains(&cause)) {
                // Another name for the same image changes nothing.
                suspects.retain_mut(|entry| {
                    entry
                        .changes
                        .retain(|change| undone_update::has_changed_image(change, pod) != Some(false));
                    entry.action != Action::Changed || !entry.changes.is_empty()
                });
                suspects.extend(changes_of_inputs(facts, pod)?);
            }

            let healthy =
                healthy::last_start(&facts.history(object, &[Category::Events, Category::Restarts])?, &pods);
            // A change from before the workload was created cannot have broken it.
            let created = facts
                .history(object, &[Category::Changes])?
                .into_iter()
                .find(|entry| entry.action == Action::Created)
                .map(|entry| entry.time);
            let mut since = healthy.or(created);

            // Pods that fail while they are ready do not clear the changes before them.
            let fails_while_ready = cause != "crash" && failing_pod(&pods).is_some_and(pod::is_ready);
            if fails_while_ready && suspects.iter().all(|entry| Some(entry.time) <= since) {
                since = created.max(Some(facts.now - RECENT));
            }
            suspects.retain(|entry| Some(entry.time) > since);
        }
        "Service" if !cause.starts_with("missing-") => {
            // If the pods are newer than the Service's change, the fault may as well come from a change of the pods.
            let own = facts.get(SERVICE, namespace, &object.name).optional()?.flatten();
            let selected = own.map_or(Ok(Vec::new()), |own| service::selected_pods(facts, own))?;
            suspects.truncate(1);

            let is_about_selector = matches!(cause, "wrong-selector" | "no-endpoints");
            let all =
                if is_about_selector && !suspects.is_empty() { facts.list(POD, namespace)? } else { &[] };
            suspects.retain(|entry| {
                let was_selected = |pod: &Value| {
                    entry.changes.iter().all(|change| {
                        change.before.as_ref().and_then(Value::as_str).is_none_or(|old| {
                            old == history::HIDDEN
                                || pod.entries("metadata.labels").any(|(_, value)| value == old)
                        })
                    })
                };
                match is_about_selector {
                    true => all.iter().any(was_selected),
                    false => {
                        selected.iter().any(|pod| pod.time("metadata.creationTimestamp") < Some(entry.time))
                    }
                }
            });

            if let Some(pod) = selected.iter().max_by_key(|pod| pod.time("metadata.creationTimestamp"))
                && suspects.is_empty()
                && cause == "wrong-target-port"
            {
                suspects = changes_of_port(facts, pod, step)?;
            }
        }
        _ => suspects.truncate(1),
    }

    suspects.order_by_key(|entry| std::cmp::Reverse((entry.time, entry.revision)));
    suspects.dedup_by_key(|entry| entry.revision);
    Ok(suspects)
}

/// The recent changes that have set a value in the pod's spec, ConfigMaps or Secrets to a port number that the step's
/// text mentions.
fn changes_of_port(facts: &Facts, pod: &Value, step: &Step) -> Flow<Vec<Entry>> {
    let mut entries = changes_of_inputs(facts, pod)?;
    entries.extend(facts.history(&pod::source(facts, pod)?, &[Category::Changes])?);

    for entry in &mut entries {
        entry.changes.retain(|change| {
            let value = change.after.as_ref().map(Value::to_string).unwrap_or_default();
            value.trim_matches('"').parse::<u16>().is_ok_and(|port| has_word(&step.text, &port.to_string()))
        });
    }
    entries.retain(|entry| !entry.changes.is_empty() && facts.now.duration_since(entry.time) < RECENT);
    Ok(entries)
}

/// The changes of the ConfigMap and Secret keys that `pod` has read.
fn changes_of_inputs(facts: &Facts, pod: &Value) -> Flow<Vec<Entry>> {
    let mut all = vec![];
    for container in inputs::containers(pod) {
        let started = pod::status_of(pod, container).time("state.running.startedAt");
        for used in inputs::references(pod, container) {
            let entries = facts.history(&pod.beside(used.kind, used.name), &[Category::Changes])?;
            let replaced =
                entries.windows(2).find(|pair| pair[0].action == Action::Created).map(|pair| pair[0].clone());
            let changed = relevant_entries(entries, "", |change| {
                change.path == "data" || data_key(&change.path).is_some_and(|key| used.reads(key))
            });
            let is_read = |entry: &Entry| {
                !used.is_read_once
                    || started.is_none_or(|started| entry.time.as_second() <= started.as_second())
            };
            all.extend(changed.into_iter().chain(replaced).filter(is_read));
        }
    }
    Ok(all)
}

/// Filters one object's history `entries` (newest first) down to the entries that are relevant to `cause`. Each kept
/// entry retains only the field changes for which `is_relevant` is true. A deletion is always kept, a creation only for
/// a failure by a NetworkPolicy, and nothing from before either.
fn relevant_entries(
    entries: Vec<Entry>,
    cause: &str,
    is_relevant: impl Fn(&FieldChange) -> bool,
) -> Vec<Entry> {
    let mut kept = vec![];
    for mut entry in entries {
        entry.changes.retain(&is_relevant);
        let action = entry.action;
        let counts = match action {
            Action::Deleted => true,
            // The mere creation of a policy can break what worked.
            Action::Created => cause.ends_with("gress-policy"),
            _ => !entry.changes.is_empty(),
        };
        kept.extend(counts.then_some(entry));
        // Older entries belong to another object of the same name.
        if matches!(action, Action::Created | Action::Deleted) {
            break;
        }
    }
    kept
}

/// Describes a history entry in one sentence: what was changed, when and by whom. The sentence names the entry's object
/// unless its kind is `own_kind`, the kind of the step's object.
fn describe(entry: &Entry, own_kind: &str, now: Timestamp) -> String {
    let by = format!("{} ago by {}", span(now.duration_since(entry.time)), entry.author());
    let object =
        if entry.kind == own_kind { String::new() } else { format!(" {} {}", entry.kind, entry.name) };
    let mut fields: Vec<String> =
        entry.changes.iter().map(|change| describe_field(&entry.kind, change)).collect();
    // Several containers may have got the same image.
    fields.dedup();
    if let more @ 1.. = fields.len().saturating_sub(FIELDS_MAX) {
        fields.truncate(FIELDS_MAX);
        fields.push(format!("and {more} more"));
    }

    match entry.action {
        Action::Deleted => format!("Deleted{object} {by}"),
        Action::Created => format!("Created{object} {by}"),
        _ => format!("Changed{object} {by}: {}", fields.join(", ")),
    }
}

/// Describes one field's change, such as `targetPort 3000 -> 8080`. The field is named by the part of its path after
/// the last list. Values that may be secret are left out.
fn describe_field(kind: &str, change: &FieldChange) -> String {
    const VALUE_MAX: usize = 60;
    let name = change.path.rsplit_once("].").map_or(change.path.as_str(), |(_, name)| name);
    let name = name.trim_start_matches("spec.template.").trim_start_matches("spec.");
    let name = change.path.find("env[").map_or(name, |start| &change.path[start..]);

    let is_setting = kind == CONFIG_MAP.name
        || [".env", ".args", ".command", "httpHeaders"].iter().any(|part| change.path.contains(part));
    let mut texts = change.before.iter().chain(&change.after).map(Value::to_string).chain([name.to_owned()]);
    if kind == SECRET.name
        || change.has_no_visible_value()
        || is_setting && texts.any(|text| is_sensitive(&text) || text.contains('@') || text.contains("\\n"))
    {
        return if change.after.is_some() { name.to_owned() } else { format!("{name} removed") };
    }

    let display = |value: &Value, other: &Value| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        if text.contains("@sha256:") {
            short_name(&text, other.as_str().unwrap_or_default())
        } else if text.chars().count() > VALUE_MAX && !change.is_of_image() {
            text.chars().take(VALUE_MAX).chain("...".chars()).collect()
        } else {
            text
        }
    };
    match (&change.before, &change.after) {
        (Some(before), Some(after)) => {
            format!("{name} {} -> {}", display(before, after), display(after, before))
        }
        (None, Some(after)) => format!("{name} set to {}", display(after, &Value::Null)),
        (_, None) => format!("{name} removed"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_change_that_is_named_bears_on_the_cause() {
        let now = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(14);
        let entry = |action, path: &str| Entry {
            action,
            user: "alice".into(),
            client: "kubectl-edit".into(),
            changes: vec![FieldChange {
                path: path.into(),
                before: Some(3000.into()),
                after: Some(8080.into()),
            }],
            ..Entry::default()
        };
        let (port, label) =
            (entry(Action::Changed, "spec.ports[0].targetPort"), entry(Action::Changed, "metadata.labels.a"));
        let by = "14 minutes ago by alice (kubectl-edit)";
        for (entries, cause, want) in [
            (
                vec![label.clone(), port.clone()],
                "wrong-target-port",
                Some(format!("Changed {by}: targetPort 3000 -> 8080")),
            ),
            (vec![label, port.clone()], "wrong-selector", None),
            // That was an earlier object of the same name.
            (vec![entry(Action::Created, ""), port], "wrong-target-port", None),
            (vec![entry(Action::Deleted, "")], "missing-service", Some(format!("Deleted {by}"))),
        ] {
            let kept = relevant_entries(entries, cause, |change| {
                relevant_fields(cause).iter().any(|part| change.path.contains(part))
            });
            assert_eq!(kept.first().map(|entry| describe(entry, "", now)), want, "{cause}");
        }
    }

    #[test]
    fn an_image_of_several_containers_is_named_once() {
        let image = |version: &str| Some(format!("app:{version}@sha256:{}", version.repeat(64)).into());
        let change = |from: &str, to: &str| {
            let of = |list: &str| FieldChange {
                path: format!("spec.template.spec.{list}[web].image"),
                before: image(from),
                after: image(to),
            };
            Entry { changes: vec![of("containers"), of("initContainers")], ..Entry::default() }
        };

        let text = describe(&change("2", "1"), "", Timestamp::UNIX_EPOCH);
        assert!(text.ends_with(": image app:2 -> app:1"), "{text}");
    }

    #[test]
    fn an_image_is_named_by_its_version_label() {
        let name = "registry.example.org/a-team-with-a-long-name/machine-learning:latest";
        let image = |digest: &str| Some(format!("{name}@sha256:{digest}").into());
        let change =
            FieldChange { path: "spec.containers[a].image".into(), before: image("aa"), after: image("bb") };
        let mut entry = Entry { namespace: "blog".into(), changes: vec![change], ..Entry::default() };

        let labels =
            json!([{"digest": "sha256:aa", "version": "1.0"}, {"digest": "sha256:bb", "version": "1.1"}]);
        let stored = json!({"data": {versions::KEY: json!({"labels": labels}).to_string()}});
        let mut facts = Facts::new(crate::Options::default());
        while matches!(label_images(&facts, &mut entry), Err(Stop::Wanted)) {
            for request in facts.take_wanted() {
                facts.learn(request, Reply::Object(stored.clone()));
            }
        }

        let text = describe(&entry, "", Timestamp::UNIX_EPOCH);
        assert!(text.ends_with(&format!(": image {name} (1.0) -> {name} (1.1)")), "{text}");
    }

    #[test]
    fn a_changed_password_is_named_without_its_values() {
        for (kind, path, value, want) in [
            ("ConfigMap", "data.MODE", "bad", "data.MODE set to bad"),
            ("ConfigMap", "data.URL", "postgres://app:abc@db", "data.URL"),
            ("Pod", "spec.containers[a].env[DB_PASSWORD].value", "abc", "env[DB_PASSWORD].value"),
        ] {
            assert_eq!(
                describe_field(
                    kind,
                    &FieldChange { path: path.into(), before: None, after: Some(value.into()) }
                ),
                want
            );
        }
    }

    #[test]
    fn undo_is_offered_only_for_a_recent_change_after_which_the_project_has_not_answered() {
        let image = "spec.template.spec.containers[a].image";
        let restart = "spec.template.metadata.annotations[kubectl.kubernetes.io/restartedAt]";
        for (cause, minutes, path, has_answered, is_offered) in [
            ("crash", 2, image, false, true),
            ("application-error", 2, image, true, false),
            ("wrong-target-port", 2, image, false, true),
            ("wrong-selector", 2, image, false, false),
            ("crash", 600, "spec.template.spec", false, false),
            ("crash", 2, "spec.replicas", false, false),
            ("crash", 2, restart, false, false),
        ] {
            let mut facts = Facts::new(crate::Options::default());
            let time = facts.now - SignedDuration::from_mins(minutes);
            let changes = vec![FieldChange { path: path.into(), before: None, after: None }];
            let entry = Entry { time, action: Action::Changed, changes, ..Entry::default() };
            let page = json!(history::Page { entries: vec![entry], ..Default::default() });
            let answer = Entry { time: facts.now, message: "Answered: yes".into(), ..Entry::default() };
            let entries = has_answered.then_some(answer).into_iter().collect();
            let events = json!(history::Page { entries, ..Default::default() });
            let change = Change {
                time,
                summary: "changed deployment/db".into(),
                undo_command: Some("isopod undo --change 7".into()),
                ..Change::default()
            };
            let service = |name| {
                let labels = json!({pod_options::GROUP_LABEL: "blog"});
                let metadata = json!({"namespace": "blog", "name": name, "labels": labels});
                serde_json::from_value(json!({"metadata": metadata, "spec": {}})).unwrap()
            };
            let objects = application::Objects {
                deployments: vec![service("db"), service("web")],
                ..Default::default()
            };

            let mut step = Step::broken(cause, Object::new("Deployment", Some("blog"), "web"), "");
            while matches!(offer_undo(&facts, &mut step), Err(Stop::Wanted)) {
                for request in facts.take_wanted() {
                    let reply = match &request {
                        Request::Applications(_) => Reply::Applications(application::derive(&objects)),
                        Request::Changes(..) => Reply::Changes(vec![change.clone()]),
                        Request::List { .. } => {
                            Reply::List(crate::table::Table::of_values("v1", "Pod", Vec::new()).into())
                        }
                        Request::Get(path) if path.contains("events") => Reply::Object(events.clone()),
                        _ => Reply::Object(page.clone()),
                    };
                    facts.learn(request, reply);
                }
            }
            assert_eq!(
                step.to_string().contains("(changed deployment/db, 2 minutes ago): isopod undo --change 7"),
                is_offered,
                "{cause}, {path} after {minutes} minutes"
            );
        }
    }

    #[test]
    fn an_edit_after_the_first_failure_is_named_before_an_earlier_update() {
        let mut facts = Facts::new(crate::Options::default());
        let ago = |minutes| facts.now - SignedDuration::from_mins(minutes);
        let entry = |revision, minutes, field: &str| {
            let change = FieldChange {
                path: format!("spec.containers[a].{field}"),
                before: None,
                after: Some("new".into()),
            };
            Entry {
                revision,
                time: ago(minutes),
                action: Action::Changed,
                changes: vec![change],
                ..Entry::default()
            }
        };
        let entries = vec![entry(2, 1, "env[URL].value"), entry(1, 20, "image")];
        let page = json!(history::Page { entries, ..Default::default() });
        let pod = json!({"kind": "Pod", "metadata": {"namespace": "blog", "name": "web", "creationTimestamp": ago(19)}});
        let step = Step::broken("crash", pod.id(), "");

        while matches!(blame(&facts, &step), Err(Stop::Wanted)) {
            for request in facts.take_wanted() {
                let reply = match &request {
                    Request::List { .. } => {
                        Reply::List(crate::table::Table::of_values("v1", "Pod", vec![pod.clone()]).into())
                    }
                    _ => Reply::Object(page.clone()),
                };
                facts.learn(request, reply);
            }
        }

        let changed = blame(&facts, &step).unwrap().unwrap();
        assert!(changed.split(". ").next().unwrap().contains("env[URL]"), "{changed}");
    }

    #[test]
    fn a_missing_service_is_blamed_on_the_change_of_a_route_that_has_named_it() {
        for (new_backend, is_named) in [("tlil", true), ("other", false)] {
            let mut facts = Facts::new(crate::Options::default());
            let path = "spec.rules[0].http.paths[0].backend.service.name".into();
            let changes =
                vec![FieldChange { path, before: Some("till".into()), after: Some(new_backend.into()) }];
            let entry = Entry { time: facts.now, kind: "Ingress".into(), changes, ..Entry::default() };
            let page = json!(history::Page { entries: vec![entry], ..Default::default() });

            let step = Step::broken("missing-service", Object::new("Service", Some("home"), "tlil"), "");
            let step =
                Step { dependent: Some(Box::new(Object::new("Ingress", Some("home"), "door"))), ..step };
            while matches!(blame(&facts, &step), Err(Stop::Wanted)) {
                for request in facts.take_wanted() {
                    let is_of_route = matches!(&request, Request::Get(path) if path.contains("door"));
                    facts.learn(
                        request,
                        if is_of_route { Reply::Object(page.clone()) } else { Reply::Missing },
                    );
                }
            }

            assert_eq!(blame(&facts, &step).unwrap().is_some(), is_named, "{new_backend}");
        }
    }

    #[test]
    fn a_ready_pod_that_answers_with_errors_does_not_clear_a_recent_change() {
        for (cause, minutes, is_named) in [
            ("application-error", 1, true),
            ("missing-variable", 1, true),
            ("application-error", 600, false),
            ("crash", 1, false),
            ("connects-to-localhost", 1, true),
            ("missing-service", 1, true),
            ("missing-service", 600, false),
        ] {
            let mut facts = Facts::new(crate::Options::default());
            let time = facts.now - SignedDuration::from_mins(minutes);
            let pod = json!({"kind": "Pod",
                "metadata": {"namespace": "blog", "name": "web", "creationTimestamp": time},
                "spec": {"containers": [{"envFrom": [{"secretRef": {"name": "login"}}]}]},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
            let changes =
                vec![FieldChange { path: "data.PASSWORD".into(), before: None, after: Some("a".into()) }];
            let entry =
                Entry { time, action: Action::Changed, kind: "Secret".into(), changes, ..Entry::default() };
            let page = json!(history::Page { entries: vec![entry], ..Default::default() });
            let object = if cause == "missing-service" { pod.beside("Service", "db") } else { pod.id() };
            let step = Step { dependent: Some(Box::new(pod.id())), ..Step::broken(cause, object, "") };

            while matches!(blame(&facts, &step), Err(Stop::Wanted)) {
                for request in facts.take_wanted() {
                    let reply = match &request {
                        Request::List { .. } => {
                            Reply::List(crate::table::Table::of_values("v1", "Pod", vec![pod.clone()]).into())
                        }
                        Request::Get(path) if path.contains("login") => Reply::Object(page.clone()),
                        _ => Reply::Missing,
                    };
                    facts.learn(request, reply);
                }
            }
            assert_eq!(blame(&facts, &step).unwrap().is_some(), is_named, "{cause} after {minutes} minutes");
        }
    }
}
