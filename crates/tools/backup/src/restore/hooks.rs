//! Runs Velero's restore hooks, from the annotations that pods had in the backup. An init hook runs before the restored
//! pod starts, and a post hook runs in the restored pod.
//!
//! Such a hook typically loads a dump. So a hook runs only for a pod that this very command restores, and never in a
//! pod that has kept its newer data.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use application::advice;
use k8s_openapi::api::core::v1::{
    self, Capabilities, Container, PodSpec, ResourceRequirements, SecurityContext,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use recovery::connection::Connection;
use recovery::pods::delete_pod;
use recovery::say;
use recovery::typed::{Claim, Namespace, Pod};
use recovery::volumes::{Volume, claims_of, short_hash, writable_without_claim};
use recovery::wait::{Wait, wait_until};
use serde_json::json;
use terminal::command;

use super::source::Restore;

/// How long a post hook's command may run, unless the pod's `exec-timeout` annotation says otherwise.
const EXEC_TIMEOUT: Duration = Duration::from_secs(30);
/// The default for how long a restore waits for an init hook to end, or for a post hook's container to run. Velero
/// would wait for ever, but no backup can start during a restore.
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
/// The upper limit for any timeout in a hook's annotations. One pod must not hold up the restore of all other pods for
/// ever.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// The readiness gate of an init hook's pod. Nothing sets this condition, so Services never send traffic to the pod.
const NEVER_READY: &str = "isopod.io/never-ready";

/// The value of the pod's annotation `<phase>.hook.restore.velero.io/<key>`. `None` if it is missing or empty.
fn annotation<'a>(pod: &'a Pod, phase: &str, key: &str) -> Option<&'a str> {
    pod.annotation(&format!("{phase}.hook.restore.velero.io/{key}")).filter(|value| !value.is_empty())
}

/// The command of the pod's hook for `phase` (`init` or `post`). The annotation is a JSON array, or a single word.
fn command(pod: &Pod, phase: &str) -> Option<Vec<String>> {
    annotation(pod, phase, "command")
        .map(|text| serde_json::from_str(text).unwrap_or_else(|_| vec![text.to_owned()]))
}

/// The duration in the annotation `key` of the pod's hook for `phase` (`init` or `post`), limited to [`TIMEOUT_MAX`].
/// `None` if it is missing, invalid or zero.
fn timeout(pod: &Pod, phase: &str, key: &str) -> Option<Duration> {
    let limit = annotation(pod, phase, key).and_then(apimachinery::duration::parse)?;
    (!limit.is_zero()).then_some(limit.min(TIMEOUT_MAX))
}

fn init_timeout(pod: &Pod) -> Duration {
    timeout(pod, "init", "timeout").unwrap_or(WAIT_TIMEOUT)
}

/// Selects the saved `pods` whose restore hooks, if they have any, must run: pods that use a `restored` volume, and
/// pods without claims for which `returns` is true because the restore recreates them. Mirror pods, ended pods, and
/// terminating pods that have a successor are left out.
pub fn due<'a>(pods: &'a [Pod], restored: &[Volume], returns: impl Fn(&Pod) -> bool) -> Vec<&'a Pod> {
    let is_due = |pod: &&Pod| {
        let is_restored = restored.iter().any(|volume| volume.is_used_by(pod));
        !pod.is_mirror()
            && !pod.has_ended()
            && (is_restored || claims_of(pod).next().is_none() && returns(pod))
    };
    // A pod that is being deleted counts only if it has no successor, as on a node that has died.
    let is_replaced = |pod: &Pod| {
        pod.is_terminating() && pods.iter().any(|other| !other.is_terminating() && is_successor(other, pod))
    };
    pods.iter().filter(is_due).filter(|pod| !is_replaced(pod)).collect()
}

/// Whether the `live` pod is the successor of the `stored` pod from the backup: it has the same name, or is a replica
/// of the same workload with the same claims.
pub fn is_successor(live: &Pod, stored: &Pod) -> bool {
    // Replicas are not recognized by generateName, which unrelated pods can share and a pod's node can change.
    let has_same_controller = live
        .controller()
        .zip(stored.controller())
        .is_some_and(|(live, stored)| live.kind == stored.kind && live.name == stored.name);
    // A new installation may have another template, and so another ReplicaSet.
    let has_same_deployment = claims_of(stored).next().is_some()
        && deployment(stored).is_some()
        && deployment(live) == deployment(stored);
    let is_replica = (has_same_controller || has_same_deployment) && claims_of(live).eq(claims_of(stored));
    live.namespace() == stored.namespace() && (live.name() == stored.name() || is_replica)
}

/// The name of the pod's Deployment, derived from the name of its ReplicaSet. `None` if it has no Deployment.
fn deployment(pod: &Pod) -> Option<&str> {
    let hash = pod.label("pod-template-hash")?;
    pod.controller()?.name.strip_suffix(hash)?.strip_suffix('-')
}

/// Builds the pod that runs the init hook of the `stored` pod from the backup: the container that its Velero
/// annotations ask to run before it is restored. Returns `None` if that pod has no init hook.
///
/// The hook gets a separate pod, because controllers make the restored pods from their templates. Like Velero's init
/// container, the pod mounts no volumes.
pub fn init_pod(stored: &Pod) -> Option<Pod> {
    let image = annotation(stored, "init", "container-image")?;
    let own = stored.spec().clone();
    let first = own.containers.into_iter().next().unwrap_or_default();
    let context = first.security_context.unwrap_or_default();

    let container = Container {
        name: annotation(stored, "init", "container-name").unwrap_or("restore-hook").into(),
        image: Some(image.into()),
        command: command(stored, "init"),
        resources: first.resources.map(|resources| ResourceRequirements { claims: None, ..resources }),
        security_context: Some(SecurityContext {
            allow_privilege_escalation: Some(false),
            capabilities: context.capabilities.map(|capabilities| Capabilities { add: None, ..capabilities }),
            run_as_user: context.run_as_user,
            run_as_non_root: context.run_as_non_root,
            seccomp_profile: context.seccomp_profile,
            ..SecurityContext::default()
        }),
        ..Container::default()
    };

    let spec = PodSpec {
        restart_policy: Some("Never".into()),
        containers: vec![container],
        service_account_name: own.service_account_name,
        automount_service_account_token: own.automount_service_account_token,
        image_pull_secrets: own.image_pull_secrets,
        security_context: own.security_context,
        tolerations: own.tolerations,
        runtime_class_name: own.runtime_class_name,
        host_users: own.host_users,
        ..PodSpec::default()
    };

    let name = Some(format!("restore-hook-{}", &short_hash(&[stored.name()])[..10]));
    let metadata = ObjectMeta { namespace: stored.metadata.namespace.clone(), name, ..ObjectMeta::default() };
    Some(v1::Pod { metadata, spec: Some(spec), status: None }.into())
}

/// Gives a hook's `pod` the labels of the `stored` pod, so that the same NetworkPolicies apply.
///
/// Workloads and Services select by the same labels. So the pod also gets its Namespace as a controller, which keeps
/// workloads from adopting it, and never becomes ready, which keeps traffic away.
fn inherit_labels(pod: &mut Pod, stored: &Pod, owner: &Namespace) {
    let [api_version, kind, name, uid] = ["v1", "Namespace", owner.name(), owner.uid()].map(String::from);
    let owner =
        OwnerReference { api_version, kind, name, uid, controller: Some(true), block_owner_deletion: None };

    pod.edit(|pod| {
        pod.metadata.labels.clone_from(&stored.metadata.labels);
        pod.metadata.owner_references = Some(vec![owner]);
        pod.spec.get_or_insert_default().readiness_gates =
            Some(vec![v1::PodReadinessGate { condition_type: NEVER_READY.into() }]);
    });
}

/// Runs the init hooks (from Velero's annotations) of these saved `pods` on `node`, one after the other, each in a pod
/// of its own. A failed hook fails the command only at its end, and not with `--partial`.
pub fn run_init(restore: &Restore<'_>, node: &str, pods: &[&Pod]) {
    for stored in pods {
        let Some(mut pod) = init_pod(stored) else { continue };
        pod.edit(|pod| pod.spec.get_or_insert_default().node_name = Some(node.into()));
        super::images::import(restore, node, [&pod]);

        let what = format!("the init hook of the pod {}/{}", stored.namespace(), stored.name());
        say!("running {what}");
        let owner = restore.api.get_object(None, stored.namespace()).wait();
        let ended = owner.map_err(anyhow::Error::from).and_then(|owner| {
            inherit_labels(&mut pod, stored, &owner);
            run_to_end(restore.api, &pod, init_timeout(stored))
        });
        report_failure(restore, &what, ended, !restore.request.partial);
    }
}

/// Warns if the hook's `outcome` is a failure. If the hook `must_succeed`, also records the failure, which fails the
/// command only once everything else is restored.
fn report_failure(restore: &Restore<'_>, what: &str, outcome: Result<()>, must_succeed: bool) {
    let Err(error) = outcome else { return };
    say!("warning: {what} failed: {error:#}");
    restore.source.failed_hooks.borrow_mut().extend(must_succeed.then(|| format!("{what}: {error:#}")));
}

/// Creates a hook's `pod`, waits up to `limit` for it to end, and deletes it. A pod that has failed stays, for its log.
fn run_to_end(api: &Connection, pod: &Pod, limit: Duration) -> Result<()> {
    if let Some(earlier) = api.find_object::<Pod>(Some(pod.namespace()), pod.name()).wait()? {
        delete_pod(api, &earlier, Some(0))?;
    }
    let pod = api.create_object(pod).wait()?;

    let mut phase = String::new();
    let waited = wait_until(&format!("the pod {} has ended", pod.name()), limit, || {
        phase = api.refresh(&pod).wait()?.context("its pod was deleted")?.phase().to_owned();
        Ok(phase == "Succeeded" || phase == "Failed")
    });

    if phase == "Failed" {
        // The pod stays for its log, and must not count towards the workload's disruption budget.
        api.patch_object(&pod, &json!({"metadata": {"labels": null, "ownerReferences": null}})).wait()?;
        bail!("see {}", advice::kubectl(command!("logs -n", pod.namespace(), pod.name())));
    }
    waited.and(delete_pod(api, &pod, None))
}

/// The state of the cluster when the restore began. It shows which containers are new, and which claims may have files
/// that a hook must not overwrite.
#[derive(Default)]
pub struct Before {
    /// The pods that existed when the restore began. No post hook runs in a container that these pods had already.
    pub pods: Vec<Pod>,
    /// The claims that existed when the restore began.
    claims: Vec<Claim>,
    /// The volumes of claims that had been created again since the backup, and whose files the restore has replaced.
    pub recreated: Vec<Volume>,
    /// The restore's CSI and NFS claims, as `NAMESPACE/NAME`. Their storage can have files even if the claim is new.
    pub mounted: Vec<String>,
}

impl Before {
    pub fn read(api: &Connection) -> Result<Before> {
        Ok(Before {
            pods: api.list_all::<Pod>().wait()?,
            claims: api.list_all::<Claim>().wait()?,
            ..Before::default()
        })
    }

    /// Describes a claim or volume of the `pod` whose files are not from the backup and may be newer, such as `claim
    /// data`. `None` if the pod has no such storage.
    fn kept_storage(&self, pod: &Pod, restored: &[Volume]) -> Option<String> {
        let claim = self.kept_claim(pod, restored).map(|claim| format!("claim {claim}"));
        claim.or_else(|| writable_without_claim(pod).pop().map(|place| format!("volume {place}")))
    }

    /// The name of a claim of the `pod` that may have had files before the restore, and whose volume is not among the
    /// `restored` volumes. `None` if the pod has no such claim.
    fn kept_claim<'a>(&self, pod: &'a Pod, restored: &[Volume]) -> Option<&'a str> {
        for (in_namespace, claim) in claims_of(pod) {
            let existed = self
                .claims
                .iter()
                .any(|live| live.key() == (in_namespace, claim) && !live.volume_name().is_empty());
            let may_have_files = existed || self.mounted.contains(&format!("{in_namespace}/{claim}"));
            if may_have_files && !restored.iter().any(|volume| volume.claim() == (in_namespace, claim)) {
                return Some(claim);
            }
        }
        None
    }
}

/// Runs the post hook (a command from Velero's annotations) of each saved pod in the live pod that succeeds it. Skips a
/// hook, with a warning, if the pod has storage that may have had files `before` and was not `restored`, because the
/// hook could overwrite newer files.
pub fn run_post(restore: &Restore<'_>, pods: &[&Pod], restored: &[Volume], before: &Before) {
    let api = restore.api;
    let mut served = Vec::new();
    for stored in pods {
        let Some(command) = command(stored, "post") else { continue };
        let what = format!("the post hook of the pod {}/{}", stored.namespace(), stored.name());

        if let Some(place) = before.kept_storage(stored, restored) {
            let sentence =
                format!("{what} was not run, because it could overwrite newer files in the {place}");
            say!("warning: {sentence}");

            // In a new installation, those files are probably a blank database.
            if !restore.request.partial && before.recreated.iter().any(|volume| volume.is_used_by(stored)) {
                restore.source.failed_hooks.borrow_mut().push(format!("{sentence}: {command:?}"));
            }
            continue;
        }
        say!("running {what}, once its container runs");

        let first = stored.containers().next().map_or("", |container| container.name.as_str());
        let container = annotation(stored, "post", "container").unwrap_or(first);
        let mut found = None;
        let limit = timeout(stored, "post", "wait-timeout").unwrap_or(WAIT_TIMEOUT);
        let waited = wait_until(&format!("the container {container:?} runs"), limit, || {
            let mut live = api.list_in::<Pod>(stored.namespace()).wait()?.into_iter();
            found = live.find(|live| {
                !served.contains(&live.uid().to_owned())
                    && can_run_hook(live, stored, container, &before.pods)
            });
            Ok(found.is_some())
        });

        let live = found.unwrap_or_default();
        served.push(live.uid().to_owned());
        let limit = timeout(stored, "post", "exec-timeout").unwrap_or(EXEC_TIMEOUT);
        let outcome = waited.and_then(|()| api.exec(&live, container, command, limit));
        report_failure(restore, &what, outcome, annotation(stored, "post", "on-error") == Some("Fail"));
    }
}

/// Warns, for each of the `pods` with a post hook, that the hook was not run and is left to the user. A restore calls
/// this when it fails before it reaches the hooks.
pub fn warn_of_skipped(pods: &[&Pod]) {
    for pod in pods.iter().filter(|pod| command(pod, "post").is_some()) {
        say!(
            "warning: the post hook of the pod {}/{} was not run; use kubectl exec once the pod runs",
            pod.namespace(),
            pod.name()
        );
    }
}

/// Whether the post hook of the `stored` pod can run in the `live` pod now. The live pod must be its successor, and
/// `container` must be running, ready if the hook asks for that, and not a container of the pods from `before` the
/// restore.
fn can_run_hook(live: &Pod, stored: &Pod, container: &str, before: &[Pod]) -> bool {
    let Some(status) = live.running_containers().find(|status| status.name == container) else {
        return false;
    };

    let needs_readiness =
        matches!(annotation(stored, "post", "wait-for-ready"), Some("true" | "True" | "TRUE" | "1"));
    is_successor(live, stored)
        && !live.is_terminating()
        && (status.ready || !needs_readiness)
        && !before.iter().flat_map(Pod::statuses).any(|old| old.container_id == status.container_id)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use recovery::testing::typed;

    fn pod(name: &str, claim: &str, container_id: &str) -> Pod {
        typed(json!({"metadata": {"namespace": "shop", "name": name, "generateName": "db-",
                "ownerReferences": [{"kind": "ReplicaSet", "name": "db", "controller": true}]},
            "spec": {"volumes": [{"persistentVolumeClaim": {"claimName": claim}}]},
            "status": {"containerStatuses": [{"name": "db", "containerID": container_id, "state": {"running": {}}}]}}))
    }

    #[test]
    fn no_hook_is_due_on_a_volume_that_has_kept_its_files() {
        let pods = [pod("db-0", "restored", ""), pod("db-1", "kept", "")];
        let restored =
            Volume(typed(json!({"spec": {"claimRef": {"namespace": "shop", "name": "restored"}}})));
        assert_eq!(due(&pods, &[restored], |_| true), [&pods[0]]);
    }

    #[test]
    fn a_post_hook_waits_for_a_new_container_on_the_same_claims() {
        let mut stored = pod("db-a", "data", "old");
        let before = [stored.clone()];
        assert!(can_run_hook(&pod("db-b", "data", "new"), &stored, "db", &before));
        assert!(!can_run_hook(&pod("db-b", "other", "new"), &stored, "db", &before));
        assert!(!can_run_hook(&stored, &stored, "db", &before));

        stored.annotate("post.hook.restore.velero.io/wait-for-ready", Some("true"));
        assert!(!can_run_hook(&pod("db-b", "data", "new"), &stored, "db", &before));
    }

    #[test]
    fn a_post_hook_runs_in_no_pod_of_another_controller() {
        let mut other = pod("db-b", "data", "new");
        other.edit(|pod| pod.metadata.owner_references.get_or_insert_default()[0].kind = "DaemonSet".into());

        assert!(!can_run_hook(&other, &pod("db-a", "data", "old"), "db", &[]));
    }

    #[test]
    fn an_init_hook_gets_the_pods_account_but_not_its_privileges() {
        let mut stored: Pod =
            typed(json!({"spec": {"serviceAccountName": "db", "hostPID": true, "hostUsers": false,
            "containers": [{"securityContext": {"privileged": true}}]}}));
        assert_eq!(init_pod(&stored), None);

        stored.annotate("init.hook.restore.velero.io/container-image", Some("tools"));
        let spec = Value::from(init_pod(&stored).unwrap())["spec"].take();
        assert_eq!(spec["serviceAccountName"], "db");
        assert_eq!(spec["hostUsers"], false);
        assert!(
            spec["hostPID"].is_null() && spec["containers"][0]["securityContext"]["privileged"].is_null()
        );
    }

    #[test]
    fn a_claim_that_existed_and_was_not_restored_is_spared_the_post_hook() {
        let claim =
            json!({"metadata": {"namespace": "shop", "name": "data"}, "spec": {"volumeName": "pvc-1"}});
        let restored = Volume(typed(json!({"spec": {"claimRef": claim["metadata"]}})));
        let before = Before { claims: vec![typed(claim)], ..Before::default() };

        assert_eq!(before.kept_claim(&pod("db", "data", ""), &[]), Some("data"));
        assert_eq!(before.kept_claim(&pod("db", "data", ""), &[restored]), None);
        assert_eq!(before.kept_claim(&pod("db", "new", ""), &[]), None);
    }

    #[test]
    fn an_init_hook_has_the_pods_labels_but_does_not_join_its_workload() {
        let mut stored = pod("db", "data", "");
        stored.edit(|pod| pod.metadata.labels = typed(json!({"app": "db"})));
        let mut hook = Pod::default();

        inherit_labels(&mut hook, &stored, &typed(json!({"metadata": {"name": "shop", "uid": "1"}})));
        assert_eq!(hook.label("app"), Some("db"));
        assert_eq!(hook.controller().unwrap().uid, "1");
        assert_eq!(hook.json()["spec"]["readinessGates"][0]["conditionType"], NEVER_READY);
    }

    #[test]
    fn an_init_hook_gets_an_hour_at_most() {
        for (written, seconds) in [("", 600), ("20m", 1200), ("9000h", 3600)] {
            let stored =
                json!({"metadata": {"annotations": {"init.hook.restore.velero.io/timeout": written}}});
            assert_eq!(init_timeout(&typed(stored)).as_secs(), seconds);
        }
    }

    #[test]
    fn a_post_hook_gets_an_hour_at_most() {
        let stored =
            json!({"metadata": {"annotations": {"post.hook.restore.velero.io/exec-timeout": "9000h"}}});
        assert_eq!(timeout(&typed(stored), "post", "exec-timeout"), Some(TIMEOUT_MAX));
    }

    #[test]
    fn a_writable_volume_without_a_claim_is_spared_the_post_hook() {
        let before = Before::default();
        for (kind, is_read_only, is_kept) in [
            ("nfs", false, true),
            ("hostPath", false, true),
            ("hostPath", true, false),
            ("emptyDir", false, false),
        ] {
            let stored = json!({"spec": {"volumes": [{"name": "v", kind: {"path": "/srv"}}],
                "containers": [{"volumeMounts": [{"name": "v", "readOnly": is_read_only}]}]}});
            assert_eq!(before.kept_storage(&typed(stored), &[]).is_some(), is_kept, "{kind}");
        }
    }

    #[test]
    fn a_post_hook_follows_its_deployment_to_another_template() {
        let replica = |deployment: &str, hash: &str| {
            let mut pod = pod(hash, "data", hash);
            pod.edit(|pod| {
                pod.metadata.labels = typed(json!({"pod-template-hash": hash}));
                pod.metadata.owner_references.get_or_insert_default()[0].name =
                    format!("{deployment}-{hash}");
            });
            pod
        };

        assert!(can_run_hook(&replica("db", "2"), &replica("db", "1"), "db", &[]));
        assert!(!can_run_hook(&replica("web", "2"), &replica("db", "1"), "db", &[]));
    }

    #[test]
    fn no_hook_runs_on_a_share_that_has_outlasted_its_claim() {
        let pod = pod("db", "db", "");
        let written = Volume(typed(json!({"spec": {"claimRef": {"namespace": "shop", "name": "db"}}})));
        let before = Before { mounted: vec!["shop/db".into()], ..Before::default() };

        assert_eq!(before.kept_claim(&pod, &[]), Some("db"));
        assert_eq!(before.kept_claim(&pod, &[written]), None);
    }
}
