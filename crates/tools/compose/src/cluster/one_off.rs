//! The container of `run`: a Job that owns its Secrets, its policy and its anonymous volumes.
//!
//! Kubernetes cannot attach to a container before it starts, so `compose-init` holds the command back until then.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::value::Write;
use client::Resource;
use k8s_openapi::api::core::v1::{self, PersistentVolumeClaim, Pod, PodSpec, Secret};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use super::changes::{self, POLL_INTERVAL, explain, find_live};
use super::project::Namespace;
use super::state::{self, State, has_ended};
use super::streams;
use crate::convert::{helper_container, literal};
use crate::model::{Image, Plan};
use crate::names::{ONE_OFF, object_name, owner_of_anonymous};
use crate::object::{Meta, Object, of_kind};

const GATE: &str = "/.isopod-run";
/// After this time, the cluster removes an ended container of `--rm` for which no command waits.
const REMOVAL_SECONDS: u32 = 60;

pub struct OneOff<'a> {
    /// Of the service's copy in the plan.
    pub name: &'a str,
    pub service: &'a str,
    pub is_attached: bool,
    pub is_removed: bool,
    pub has_terminal: bool,
    /// For its start.
    pub timeout: Duration,
}

impl OneOff<'_> {
    fn owns(&self, object: &impl Meta) -> bool {
        object.member() == self.name
            || object.kind() == "PersistentVolumeClaim"
                && owner_of_anonymous(object.name()) == Some(self.name)
    }

    /// Marks the copy's objects, and suspends its Job.
    pub fn adapt(&self, plan: &mut Plan, image: Option<&Image>) -> Result<()> {
        let unit = plan
            .units
            .iter_mut()
            .find(|unit| unit.service == self.name)
            .context("the service was not converted")?;
        let spec = &mut unit.manifest.body["spec"];
        spec["suspend"] = json!(true);
        // An evicted command must not run a second time.
        spec.remove("podFailurePolicy");
        if self.is_removed {
            spec["ttlSecondsAfterFinished"] = json!(REMOVAL_SECONDS);
        }
        spec["template"]["metadata"]["labels"][ONE_OFF] = json!(object_name(self.service));

        if self.is_attached {
            let secrets = of_kind::<Secret>(&unit.secrets)?;
            let preload = secrets.iter().find_map(|secret| secret.string_data.as_ref()?.get("LD_PRELOAD"));
            let mut pod = unit.workload.template.spec.clone().unwrap_or_default();
            add_gate(&mut pod, image, preload)?;
            spec["template"]["spec"] = json!(pod);
        }

        let claims = plan.claims.iter_mut().map(|claim| &mut claim.object);
        let objects = claims.chain(&mut plan.network).chain(&mut unit.secrets).chain([&mut unit.manifest]);
        for object in objects.filter(|object| self.owns(&**object)) {
            object.set_label(ONE_OFF, object_name(self.service));
        }
        Ok(())
    }

    /// `create` applies the adapted plan. Returns the exit code.
    pub async fn run(&self, namespace: &Namespace, create: impl Future<Output = Result<()>>) -> Result<i32> {
        let mut interrupted = signal(SignalKind::interrupt())?;
        let mut terminated = signal(SignalKind::terminate())?;
        let mut has_started = false;
        let running = async {
            create.await?;
            let pod = self.start(namespace).await?;
            has_started = true;
            self.follow(namespace, &pod).await
        };

        let (outcome, is_cancelled) = tokio::select! {
            outcome = running => (outcome, false),
            _ = interrupted.recv() => (Ok(130), true),
            _ = terminated.recv() => (Ok(143), true),
        };

        // A command that has only lost its connection goes on.
        if is_cancelled || !has_started || self.is_removed && self.is_attached && outcome.is_ok() {
            let api = &namespace.api;
            let job = self.job(namespace).await?.map(|job| job.workload()).transpose()?;
            changes::delete(api, job.as_slice()).await?;
            changes::delete(api, &self.accessories(namespace).await?).await?;
        }
        outcome
    }

    async fn job(&self, namespace: &Namespace) -> Result<Option<Object>> {
        find_live(&namespace.api, &Object::new("batch/v1", "Job", &namespace.name, self.name, Value::Null))
            .await
    }

    async fn accessories(&self, namespace: &Namespace) -> Result<Vec<Object>> {
        let mut objects = namespace.accessories().await?;
        let claims = Resource::of::<PersistentVolumeClaim>();
        objects.extend(namespace.api.list_selected::<Object>(&claims, &namespace.selection()).await?);
        objects.retain(|object| self.owns(object));
        Ok(objects)
    }

    /// Returns the pod, once its container has started.
    async fn start(&self, namespace: &Namespace) -> Result<Pod> {
        let api = &namespace.api;
        let job = self.job(namespace).await?.context("the Job was deleted")?;
        for object in self.accessories(namespace).await? {
            if self.is_removed || object.kind != "PersistentVolumeClaim" {
                changes::patch(api, &object, json!({"metadata": {"ownerReferences": [job.as_owner()]}}))
                    .await?;
            }
        }
        changes::patch(api, &job, json!({"spec": {"suspend": false}})).await?;

        let begun = Instant::now();
        loop {
            let pod = namespace.pods().await?.into_iter().find(|pod| self.owns(pod)).unwrap_or_default();
            let has_run = state::exit(&pod).is_some_and(|exit| exit.reason.as_deref() != Some("StartError"));
            if state::is_running(&pod) || !self.is_attached && has_run {
                return Ok(pod);
            }

            let may_start =
                !has_ended(&pod) && state::of_pod(&pod) != State::Failed && begun.elapsed() < self.timeout;
            ensure!(may_start, "the container did not start:\n{}", explain(api, &job).await);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn follow(&self, namespace: &Namespace, pod: &Pod) -> Result<i32> {
        if !self.is_attached {
            terminal::print_line!("{}", self.name);
            return Ok(0);
        }

        let status = streams::attach(namespace, pod, self.has_terminal, b"\n").await;
        let status =
            status.with_context(|| format!("lost the output of {}, which may still run", self.name))?;
        let message = status.message.unwrap_or_default();
        ensure!(status.status.as_deref() == Some("Success"), "failed to attach to {}: {message}", self.name);

        // A command may close its output long before it ends.
        loop {
            let live = namespace.api.refresh(pod).await?.context("the container was removed")?;
            if let Some(exit) = state::exit(&live) {
                return Ok(exit.exit_code);
            }
            ensure!(!has_ended(&live), "the container was lost:\n{}", explain(&namespace.api, &live).await);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// `preload` is the service's `LD_PRELOAD`, which must not reach the helper.
fn add_gate(pod: &mut PodSpec, image: Option<&Image>, preload: Option<&String>) -> Result<()> {
    let launch = image.and_then(|image| image.launch.as_ref());
    let container = pod.containers.first_mut().context("the service has no container")?;
    let mut entrypoint = container.command.take().unwrap_or_default();
    let mut arguments = container.args.take().unwrap_or_default();
    if entrypoint.is_empty() {
        let launch = launch.context("the image's entrypoint is unknown. Pass --entrypoint")?;
        entrypoint.extend(launch.entrypoint.iter().map(|word| literal(word)));
        if arguments.is_empty() {
            arguments.extend(launch.command.iter().map(|word| literal(word)));
        }
    }
    ensure!(
        !entrypoint.is_empty() || !arguments.is_empty(),
        "neither the service nor its image has a command"
    );

    let preload = preload.or(launch.map(|launch| &launch.preload)).map_or("", String::as_str);
    if !preload.is_empty() {
        let unset = v1::EnvVar { name: "LD_PRELOAD".into(), ..v1::EnvVar::default() };
        container.env.get_or_insert_default().push(unset);
    }
    container.command = Some(compose_init::command(GATE, &["gate", &literal(preload)]));
    container.args = Some([entrypoint, arguments].concat());
    container.stdin = Some(true);
    container.stdin_once = Some(true);
    let mount = json!({"name": "isopod-run", "mountPath": GATE, "readOnly": true});
    container.volume_mounts.get_or_insert_default().push(client::view(&mount)?);

    let mut installer = helper_container("isopod-run", &["install", GATE]);
    installer["image"] = json!(compose_init::GATE_IMAGE);
    installer["volumeMounts"] = json!([{"name": "isopod-run", "mountPath": GATE}]);
    pod.init_containers.get_or_insert_default().push(client::view(&installer)?);
    pod.volumes.get_or_insert_default().push(client::view(&json!({"name": "isopod-run", "emptyDir": {}}))?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::typed;

    #[test]
    fn the_gate_starts_what_the_runtime_would_have_started() {
        let stored =
            json!({"launch": {"entrypoint": ["/entry"], "command": ["serve", "$(A)"], "preload": ""}});
        let image: Image = apimachinery::object::typed(&stored).unwrap();

        for (container, expected) in [
            (json!({}), json!(["/entry", "serve", "$$(A)"])),
            (json!({"args": ["migrate"]}), json!(["/entry", "migrate"])),
            (json!({"command": ["sh"]}), json!(["sh"])),
        ] {
            let mut pod = typed(json!({"containers": [container]}));
            add_gate(&mut pod, Some(&image), None).unwrap();
            assert_eq!(json!(pod.containers[0].args), expected);
        }
        assert!(add_gate(&mut typed(json!({"containers": [{"args": ["migrate"]}]})), None, None).is_err());
    }
}
