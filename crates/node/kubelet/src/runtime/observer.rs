//! Reads a pod's sandboxes and containers from the runtime, and the files that lie beside their logs.

use std::collections::HashMap;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;

use cri::Cri;
use cri::api::{self, ContainerState};

use crate::host::files::blocking;
use crate::model::observed::{Instance, Observed, Sandbox};

/// Queries the runtime, and caches results that can no longer change.
#[derive(Default)]
pub struct Observer {
    ended: HashMap<String, Arc<Instance>>,
    addresses: HashMap<String, Vec<String>>,
}

impl Observer {
    pub async fn observe(&mut self, cri: &Cri, host_ips: &[String], uid: &str) -> cri::Result<Observed> {
        // A pod's primary IP has the same family as its node's primary IP.
        let ipv6_first = host_ips.first().is_some_and(|ip| ip.contains(':'));
        let (sandboxes, containers) =
            tokio::try_join!(cri.list_sandboxes(Some(uid)), cri.list_containers(Some(uid)))?;
        let mut observed = Observed::default();
        for sandbox in sandboxes {
            let ready = sandbox.state == api::PodSandboxState::Ready as i32;
            let known = self.addresses.get(&sandbox.id).filter(|ips| !ips.is_empty()).cloned();
            let ips = match known {
                Some(ips) => ips,
                None if ready => match cri.sandbox_status(&sandbox.id).await {
                    Ok(status) => {
                        let ips = status.network.map(|n| addresses(n, ipv6_first)).unwrap_or_default();
                        self.addresses.insert(sandbox.id.clone(), ips.clone());
                        ips
                    }
                    Err(error) if error.is_not_found() => continue,
                    Err(error) => return Err(error),
                },
                None => vec![],
            };
            observed.sandboxes.push(Sandbox {
                ready,
                attempt: sandbox.metadata.as_ref().map_or(0, |m| m.attempt),
                created_at: sandbox.created_at,
                ips,
                id: sandbox.id,
            });
        }
        for container in containers {
            if let Some(ended) = self.ended.get(&container.id) {
                observed.instances.push(ended.clone());
                continue;
            }
            let status = match cri.container_status(&container.id).await {
                Ok(status) => status,
                Err(error) if error.is_not_found() => continue,
                Err(error) => return Err(error),
            };
            let mut instance = instance(container, status);
            instance.forget_interrupted_start();
            if instance.exited() {
                super::exits::correct(cri.socket(), &mut instance).await;
                read_message(&mut instance).await;
                instance.interrupted = was_interrupted(&instance).await;
                let instance = Arc::new(instance);
                self.ended.insert(instance.id.clone(), instance.clone());
                observed.instances.push(instance);
            } else {
                observed.instances.push(Arc::new(instance));
            }
        }
        observed.sort();
        self.ended.retain(|id, _| observed.instances.iter().any(|i| i.id == *id));
        self.addresses.retain(|id, _| observed.sandboxes.iter().any(|s| s.id == *id));
        Ok(observed)
    }
}

/// A pod's addresses: the first of each IP family.
fn addresses(network: api::PodSandboxNetworkStatus, ipv6_first: bool) -> Vec<String> {
    let mut ips = Vec::new();
    if !network.ip.is_empty() {
        ips.push(network.ip);
    }
    ips.extend(network.additional_ips.into_iter().map(|i| i.ip).filter(|i| !i.is_empty()));
    let of = |ipv6: bool| ips.iter().find(|ip| ip.contains(':') == ipv6).cloned();
    of(ipv6_first).into_iter().chain(of(!ipv6_first)).collect()
}

fn instance(container: api::Container, status: api::ContainerStatus) -> Instance {
    let annotation = |key: &str| status.annotations.get(key).cloned().unwrap_or_default();
    let name = status
        .labels
        .get(cri::CONTAINER_NAME_LABEL)
        .cloned()
        .or_else(|| status.metadata.as_ref().map(|m| m.name.clone()))
        .unwrap_or_default();
    let image_spec = status.image.clone().unwrap_or_default();
    Instance {
        restarts: annotation(cri::RESTART_COUNT_ANNOTATION)
            .parse()
            .unwrap_or_else(|_| status.metadata.as_ref().map_or(0, |m| m.attempt)),
        hash: annotation(cri::HASH_ANNOTATION),
        reset: annotation(cri::RESET_ANNOTATION).parse().ok(),
        first_resources: serde_json::from_str(&annotation(cri::RESOURCES_ANNOTATION)).ok(),
        message_path: annotation(cri::MESSAGE_PATH_ANNOTATION),
        message_policy: annotation(cri::MESSAGE_POLICY_ANNOTATION),
        name,
        sandbox: container.pod_sandbox_id,
        state: ContainerState::try_from(status.state).unwrap_or(ContainerState::Unknown),
        created_at: status.created_at,
        started_at: status.started_at,
        finished_at: status.finished_at,
        exit_code: status.exit_code,
        image: if image_spec.user_specified_image.is_empty() {
            image_spec.image
        } else {
            image_spec.user_specified_image
        },
        image_id: if status.image_ref.is_empty() { status.image_id } else { status.image_ref },
        reason: status.reason,
        message: status.message,
        log_path: status.log_path,
        user: status.user.and_then(|u| u.linux).map(|l| (l.uid, l.gid, l.supplemental_groups)),
        stop_signal: api::Signal::try_from(status.stop_signal).unwrap_or_default(),
        recursively_read_only: status
            .mounts
            .into_iter()
            .filter_map(|mount| mount.recursive_read_only.then_some(mount.container_path))
            .collect(),
        interrupted: false,
        awaits_post_start: false,
        id: status.id,
    }
}

/// Upstream's size limits for termination messages.
const MESSAGE_BYTES_MAX: usize = 4096;
const MESSAGE_LOG_LINES_MAX: usize = 80;
const MESSAGE_LOG_BYTES_MAX: usize = 2048;

/// Reads a terminated container's message from the end of its file or, if it failed and its policy allows, from the tail of its
/// log.
async fn read_message(instance: &mut Instance) {
    let Some(host_path) = message_file(instance) else { return };
    let mut text = blocking(move || message_in(&host_path)).await.unwrap_or_default();
    let fallback = instance.message_policy == "FallbackToLogsOnError" && instance.exit_code != 0;
    if text.is_empty() && fallback && !instance.log_path.is_empty() {
        let tail =
            super::logs::tail_text(&instance.log_path, MESSAGE_LOG_LINES_MAX, MESSAGE_LOG_BYTES_MAX).await;
        text = tail.unwrap_or_default();
    }
    if !text.is_empty() {
        let separator = if instance.message.is_empty() { "" } else { ": " };
        instance.message = format!("{}{separator}{}", instance.message, String::from_utf8_lossy(&text));
    }
}

fn message_in(path: &str) -> io::Result<Vec<u8>> {
    let (mut file, mut text) = (std::fs::File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(MESSAGE_BYTES_MAX as u64)))?;
    file.take(MESSAGE_BYTES_MAX as u64).read_to_end(&mut text)?;
    Ok(text)
}

fn message_file(instance: &Instance) -> Option<String> {
    if instance.message_path.is_empty() || instance.log_path.is_empty() {
        return None;
    }
    Some(message_host_path(&instance.log_path))
}

/// The host path of a container's termination message: beside its log, so that it can be found without the pod's spec.
pub fn message_host_path(log_path: &str) -> String {
    format!("{}.message", log_path.strip_suffix(".log").unwrap_or(log_path))
}

/// The file that outlasts the kubelet to say that an instance was interrupted. It holds the instance's ID.
fn interruption_path(instance: &Instance) -> String {
    format!("{}.interrupted", instance.log_path.strip_suffix(".log").unwrap_or(&instance.log_path))
}

/// To be called before the instance is stopped.
pub async fn mark_interrupted(instance: &Instance) {
    let (path, id) = (interruption_path(instance), instance.id.clone());
    if !instance.log_path.is_empty()
        && let Err(error) = blocking(move || atomic_file::write(path.as_ref(), id, 0o644)).await
    {
        tracing::warn!(
            container = instance.id,
            %error,
            file = ?interruption_path(instance),
            "failed to mark a container as stopped by the kubelet; if it exits with code 0, it may be reported as completed"
        );
    }
}

async fn was_interrupted(instance: &Instance) -> bool {
    let path = interruption_path(instance);
    blocking(move || std::fs::read_to_string(path)).await.is_ok_and(|id| id == instance.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_interruption_is_remembered_for_that_instance_alone() {
        let directory = tempfile::tempdir().unwrap();
        let log_path = directory.path().join("0.log").display().to_string();
        let instance =
            |id: &str| Instance { id: id.into(), log_path: log_path.clone(), ..Instance::default() };
        mark_interrupted(&instance("first")).await;
        assert!(was_interrupted(&instance("first")).await && !was_interrupted(&instance("second")).await);
    }
}
