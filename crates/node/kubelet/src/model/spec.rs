//! Properties of a pod's spec.

use const_fnv1a_hash::fnv1a_hash_str_32;
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStatus, EphemeralContainer, Pod, PodSpec, Volume,
};

/// A container's role in its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    Init,
    Main,
    Ephemeral,
}

pub fn spec(pod: &Pod) -> &PodSpec {
    static EMPTY: std::sync::OnceLock<PodSpec> = std::sync::OnceLock::new();
    pod.spec.as_ref().unwrap_or_else(|| EMPTY.get_or_init(PodSpec::default))
}

pub fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

pub fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Whether a UID can be the name of a pod's directory and cgroup.
pub fn is_plain_uid(uid: &str) -> bool {
    !uid.is_empty()
        && !uid.starts_with('.')
        && uid.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

pub fn init_containers(pod: &Pod) -> &[Container] {
    spec(pod).init_containers.as_deref().unwrap_or_default()
}

pub fn ephemeral_containers(pod: &Pod) -> &[EphemeralContainer] {
    spec(pod).ephemeral_containers.as_deref().unwrap_or_default()
}

/// The volumes that a container mounts, uses as a device or reads variables from. Only these are set up.
pub fn used_volumes(pod: &Pod) -> Vec<&Volume> {
    let ephemeral: Vec<Container> = ephemeral_containers(pod).iter().map(as_container).collect();
    let is_used = |volume: &&Volume| {
        init_containers(pod).iter().chain(&spec(pod).containers).chain(&ephemeral).any(|container| {
            container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name)
                || container.volume_devices.iter().flatten().any(|device| device.name == volume.name)
                || super::env::files(container).any(|(name, _)| name == volume.name)
        })
    };
    spec(pod).volumes.iter().flatten().filter(is_used).collect()
}

/// An init container that keeps running beside the main ones.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

pub fn has_post_start(container: &Container) -> bool {
    container.lifecycle.as_ref().is_some_and(|hooks| hooks.post_start.is_some())
}

/// The position of a sidecar among the init containers; `None` for other containers.
pub fn sidecar_position(pod: &Pod, name: &str) -> Option<usize> {
    init_containers(pod).iter().position(|container| container.name == name && is_sidecar(container))
}

/// Whether the pod has a critical priority: such pods are stopped last and never evicted.
pub fn is_critical(pod: &Pod) -> bool {
    spec(pod).priority.unwrap_or(0) >= 2_000_000_000
}

pub fn host_network(pod: &Pod) -> bool {
    spec(pod).host_network.unwrap_or(false)
}

/// Converts an ephemeral container to a `Container`.
pub fn as_container(e: &EphemeralContainer) -> Container {
    Container {
        args: e.args.clone(),
        command: e.command.clone(),
        env: e.env.clone(),
        env_from: e.env_from.clone(),
        image: e.image.clone(),
        image_pull_policy: e.image_pull_policy.clone(),
        name: e.name.clone(),
        security_context: e.security_context.clone(),
        stdin: e.stdin,
        stdin_once: e.stdin_once,
        termination_message_path: e.termination_message_path.clone(),
        termination_message_policy: e.termination_message_policy.clone(),
        tty: e.tty,
        volume_devices: e.volume_devices.clone(),
        volume_mounts: e.volume_mounts.clone(),
        working_dir: e.working_dir.clone(),
        ..Container::default()
    }
}

/// Finds a container of any kind by name.
pub fn find(pod: &Pod, name: &str) -> Option<(Kind, Container)> {
    if let Some(c) = spec(pod).containers.iter().find(|c| c.name == name) {
        return Some((Kind::Main, c.clone()));
    }
    if let Some(c) = init_containers(pod).iter().find(|c| c.name == name) {
        return Some((Kind::Init, c.clone()));
    }
    ephemeral_containers(pod).iter().find(|c| c.name == name).map(|e| (Kind::Ephemeral, as_container(e)))
}

/// The action of a container's `restartPolicyRules` for an exit code: `Restart` or `RestartAllContainers`.
fn restart_action(container: &Container, exit_code: i32) -> Option<&str> {
    let mut rules = container.restart_policy_rules.iter().flatten();
    let rule = rules.find(|rule| {
        rule.exit_codes.as_ref().is_some_and(|codes| {
            let listed = codes.values.as_deref().unwrap_or_default().contains(&exit_code);
            match codes.operator.as_str() {
                "In" => listed,
                "NotIn" => !listed,
                _ => false,
            }
        })
    });
    rule.map(|rule| rule.action.as_str())
}

/// Whether all of the pod's containers restart when this one exits with `exit_code`.
pub fn restarts_all(container: &Container, exit_code: i32) -> bool {
    restart_action(container, exit_code) == Some("RestartAllContainers")
}

/// Whether any container has a `RestartAllContainers` rule.
pub fn could_restart_all(pod: &Pod) -> bool {
    let mut containers = init_containers(pod).iter().chain(&spec(pod).containers);
    let has_rule = |c: &Container| {
        c.restart_policy_rules.iter().flatten().any(|rule| rule.action == "RestartAllContainers")
    };
    containers.any(has_rule)
}

pub fn restart_policy<'a>(pod: &'a Pod, container: &'a Container) -> &'a str {
    container.restart_policy.as_deref().or(spec(pod).restart_policy.as_deref()).unwrap_or("Always")
}

/// Whether a container that exited with `exit_code` is restarted.
pub fn restarts(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    if restart_action(container, exit_code).is_some() {
        return true;
    }
    match restart_policy(pod, container) {
        "Never" => false,
        "OnFailure" => exit_code != 0,
        _ => true,
    }
}

/// A container's status in the API, which outlasts the runtime's records.
pub fn reported<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    let lists =
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten().find(|status| status.name == name)
}

/// Whether a container's state in the API says that its program runs, which includes the wait for its postStart hook.
pub fn is_reported_running(state: &ContainerState) -> bool {
    let message = state.waiting.as_ref().and_then(|waiting| waiting.message.as_deref());
    state.running.is_some() || message == Some(pod_report::POST_START_RUNS)
}

/// Whether the API has a termination of the container that it lets no status take back.
pub fn has_finished(pod: &Pod, container: &Container) -> bool {
    let ended = reported(pod, &container.name).and_then(|status| status.state.as_ref()?.terminated.as_ref());
    !could_restart_all(pod) && ended.is_some_and(|ended| !restarts(pod, container, ended.exit_code))
}

/// Whether failed main containers are never restarted.
pub fn never_restarts(pod: &Pod) -> bool {
    spec(pod).restart_policy.as_deref() == Some("Never")
}

/// As good as endless; the API accepts periods that no clock can add.
pub const GRACE_SECONDS_MAX: i64 = i32::MAX as i64;

/// The pod's effective termination grace period.
pub fn grace_seconds(pod: &Pod) -> i64 {
    let grace = pod
        .metadata
        .deletion_grace_period_seconds
        .or(spec(pod).termination_grace_period_seconds)
        .unwrap_or(30);
    // Zero would give the processes no time to exit.
    grace.clamp(1, GRACE_SECONDS_MAX)
}

pub const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// A hash of the fields, such as the image, whose change replaces the container.
pub fn container_hash(container: &Container) -> String {
    let text = format!("{}\0{}", container.name, container.image.as_deref().unwrap_or_default());
    format!("{:x}", fnv1a_hash_str_32(&text))
}

pub use pod_rules::QosClass as Qos;

/// The quality of service class.
pub fn qos(pod: &Pod) -> Qos {
    Qos::of(pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_never_changes_so_that_an_upgrade_replaces_no_container() {
        let container =
            Container { name: "web".into(), image: Some("nginx:1".into()), ..Container::default() };
        assert_eq!(container_hash(&container), "49819f64");
    }
}
