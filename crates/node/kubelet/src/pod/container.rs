//! A container's configuration for CRI.

use cri::api::*;
use k8s_openapi::api::core::v1::{Container, Pod, SeccompProfile};

use super::container_edits::ContainerEdits;
use super::sandbox;
use super::user_namespace::Users;
use crate::config::Config;
use crate::model::{security_context, spec};
use crate::resources::cgroup::Cgroups;

/// Why `runAsNonRoot` refuses a container. `place` names it and its pod.
#[derive(Debug, thiserror::Error)]
pub enum NonRootError {
    #[error("container's runAsUser breaks non-root policy {place}")]
    RunAsUser { place: String },
    #[error("container has runAsNonRoot and image will run as root {place}")]
    RootImage { place: String },
    #[error(
        "container has runAsNonRoot and image has an invalid user id ({uid}). (Must be 1-(2147483647)) {place}"
    )]
    InvalidUid { uid: i64, place: String },
    #[error(
        "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root {place}"
    )]
    NamedUser { name: String, place: String },
}

/// Why a container's spec makes no CRI configuration.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Command(#[from] crate::model::env::Error),
    #[error(transparent)]
    Seccomp(#[from] sandbox::SeccompError),
}

/// The resolved inputs of a container's CRI configuration.
pub struct Parts<'a> {
    pub pod: &'a Pod,
    pub container: &'a Container,
    pub restarts: u32,
    /// The image's own name or id in the runtime.
    pub image: String,
    /// The user the image runs as: a number or a name.
    pub image_user: (Option<i64>, String),
    pub env: Vec<(String, String)>,
    pub mounts: Vec<Mount>,
    pub users: Users,
    /// An ephemeral container's target, whose processes it sees.
    pub target_id: Option<String>,
    /// Settings from the container's devices.
    pub edits: ContainerEdits,
}

pub fn log_name(container: &str, restarts: u32) -> String {
    format!("{container}/{restarts}.log")
}

/// Verifies `runAsNonRoot`.
pub fn check_non_root(
    pod: &Pod,
    container: &Container,
    image_user: &(Option<i64>, String),
) -> Result<(), NonRootError> {
    let own = container.security_context.as_ref();
    let of_pod = spec::spec(pod).security_context.as_ref();
    let non_root = own.and_then(|c| c.run_as_non_root).or(of_pod.and_then(|c| c.run_as_non_root));
    if non_root != Some(true) {
        return Ok(());
    }
    let describe = || {
        format!(
            "(pod: \"{}_{}({})\", container: {})",
            spec::name(pod),
            spec::namespace(pod),
            spec::uid(pod),
            container.name
        )
    };
    match own.and_then(|c| c.run_as_user).or(of_pod.and_then(|c| c.run_as_user)) {
        Some(0) => return Err(NonRootError::RunAsUser { place: describe() }),
        Some(_) => return Ok(()),
        None => {}
    }
    match image_user {
        (Some(0), _) => Err(NonRootError::RootImage { place: describe() }),
        // A runtime that keeps 32 bits of it could make it 0.
        (Some(uid), _) if !(1..=i64::from(i32::MAX)).contains(uid) => {
            Err(NonRootError::InvalidUid { uid: *uid, place: describe() })
        }
        (None, name) if !name.is_empty() => {
            Err(NonRootError::NamedUser { name: name.clone(), place: describe() })
        }
        _ => Ok(()),
    }
}

const MASKED: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READ_ONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Includes the processors' throttling counters, a side channel between containers.
fn masked_paths() -> Vec<String> {
    static PATHS: std::sync::LazyLock<Vec<String>> = std::sync::LazyLock::new(|| {
        let cpus = mounts::entries("/sys/devices/system/cpu".as_ref()).unwrap_or_default();
        let counters = cpus.iter().map(|cpu| cpu.join("thermal_throttle")).filter(|path| path.exists());
        MASKED.map(str::to_owned).into_iter().chain(counters.map(|path| path.display().to_string())).collect()
    });
    PATHS.clone()
}

fn security(parts: &Parts<'_>, config: &Config) -> Result<LinuxContainerSecurityContext, Error> {
    let own = parts.container.security_context.as_ref();
    let of_pod = spec::spec(parts.pod).security_context.as_ref();
    let user = own.and_then(|c| c.run_as_user).or(of_pod.and_then(|c| c.run_as_user));
    let group = own.and_then(|c| c.run_as_group).or(of_pod.and_then(|c| c.run_as_group));
    let (image_uid, image_name) = &parts.image_user;
    let profile =
        own.and_then(|c| c.seccomp_profile.as_ref()).or(of_pod.and_then(|c| c.seccomp_profile.as_ref()));
    let default = SeccompProfile { type_: "RuntimeDefault".into(), localhost_profile: None };
    let profile = profile.or(config.seccomp_default.then_some(&default));
    let unmasked = own.and_then(|c| c.proc_mount.as_deref()) == Some("Unmasked");
    let capabilities = own.and_then(|c| c.capabilities.as_ref());
    let mut namespaces = sandbox::namespaces(parts.pod, parts.users);
    if let Some(target) = &parts.target_id {
        namespaces.pid = NamespaceMode::Target.into();
        namespaces.target_id.clone_from(target);
    }
    let (apparmor, apparmor_profile) = security_context::apparmor(parts.pod, parts.container);
    Ok(LinuxContainerSecurityContext {
        capabilities: capabilities.map(|c| Capability {
            add_capabilities: c.add.clone().unwrap_or_default(),
            drop_capabilities: c.drop.clone().unwrap_or_default(),
        }),
        privileged: own.and_then(|c| c.privileged).unwrap_or(false),
        namespace_options: Some(namespaces),
        selinux_options: security_context::selinux(parts.pod, Some(parts.container)),
        run_as_user: user.or(*image_uid).map(|value| Int64Value { value }),
        run_as_group: group.map(|value| Int64Value { value }),
        run_as_username: if user.is_none() { image_name.clone() } else { String::new() },
        readonly_rootfs: own.and_then(|c| c.read_only_root_filesystem).unwrap_or(false),
        supplemental_groups: sandbox::supplemental_groups(parts.pod),
        supplemental_groups_policy: sandbox::groups_policy(parts.pod).into(),
        no_new_privs: own.and_then(|c| c.allow_privilege_escalation) == Some(false),
        masked_paths: if unmasked { vec![] } else { masked_paths() },
        readonly_paths: if unmasked { vec![] } else { READ_ONLY.map(str::to_owned).into() },
        seccomp: Some(sandbox::seccomp(profile, &config.root_dir)?),
        apparmor,
        apparmor_profile,
    })
}

pub fn config(parts: Parts<'_>, config: &Config, cgroups: &Cgroups) -> Result<ContainerConfig, Error> {
    let (pod, container) = (parts.pod, parts.container);
    let lookup = |name: &str| parts.edits.variable(&parts.env, name);
    let expand = |list: &Option<Vec<String>>| crate::model::env::expand_all(list.iter().flatten(), lookup);
    let mut labels = sandbox::runtime_labels(pod);
    labels.insert(cri::CONTAINER_NAME_LABEL.into(), container.name.clone());
    let path = container.termination_message_path.clone().unwrap_or_default();
    let policy = container.termination_message_policy.clone().unwrap_or_else(|| "File".into());
    let mut annotations = parts.edits.annotations.clone();
    annotations.extend([
        (cri::HASH_ANNOTATION.to_owned(), spec::container_hash(container)),
        (cri::RESTART_COUNT_ANNOTATION.to_owned(), parts.restarts.to_string()),
        (cri::MESSAGE_PATH_ANNOTATION.to_owned(), path),
        (cri::MESSAGE_POLICY_ANNOTATION.to_owned(), policy),
    ]);
    if let Some(grace) = spec::spec(pod).termination_grace_period_seconds {
        annotations.insert(cri::GRACE_ANNOTATION.into(), grace.to_string());
    }
    if let Some(position) = spec::sidecar_position(pod, &container.name) {
        annotations.insert(cri::SIDECAR_ANNOTATION.into(), position.to_string());
    }
    annotations.insert(cri::PRIORITY_ANNOTATION.into(), spec::spec(pod).priority.unwrap_or(0).to_string());
    if spec::is_critical(pod) {
        annotations.insert(cri::CRITICAL_ANNOTATION.into(), true.to_string());
    }
    if let Some(hook) = container.lifecycle.as_ref().and_then(|l| l.pre_stop.as_ref())
        && let Ok(text) = serde_json::to_string(hook)
    {
        annotations.insert(cri::PRE_STOP_ANNOTATION.into(), text);
    }
    if let Some(ports) = container.ports.as_ref().filter(|p| !p.is_empty())
        && let Ok(text) = serde_json::to_string(ports)
    {
        annotations.insert(cri::PORTS_ANNOTATION.into(), text);
    }
    let resources = [&container.resources, &spec::spec(pod).resources].map(|r| r.clone().unwrap_or_default());
    if let Ok(text) = serde_json::to_string(&resources) {
        annotations.insert(cri::RESOURCES_ANNOTATION.into(), text);
    }
    let image = container.image.clone().unwrap_or_default();
    Ok(ContainerConfig {
        metadata: Some(ContainerMetadata { name: container.name.clone(), attempt: parts.restarts }),
        image: Some(ImageSpec {
            image: parts.image.clone(),
            user_specified_image: image,
            ..ImageSpec::default()
        }),
        command: expand(&container.command)?,
        args: expand(&container.args)?,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        labels,
        annotations,
        log_path: log_name(&container.name, parts.restarts),
        stdin: container.stdin.unwrap_or(false),
        stdin_once: container.stdin_once.unwrap_or(false),
        tty: container.tty.unwrap_or(false),
        linux: Some(LinuxContainerConfig {
            resources: Some(cgroups.container_resources(pod, container)),
            security_context: Some(security(&parts, config)?),
        }),
        stop_signal: container
            .lifecycle
            .as_ref()
            .and_then(|l| l.stop_signal.as_deref())
            .and_then(Signal::from_str_name)
            .unwrap_or_default()
            .into(),
        // The container's own variables win.
        envs: parts
            .edits
            .env
            .into_iter()
            .chain(parts.env)
            .map(|(key, value)| KeyValue { key, value: value.into_bytes() })
            .collect(),
        // Files owned by root on the host are owned by root in the pod.
        mounts: parts
            .edits
            .mounts
            .into_iter()
            .chain(parts.mounts)
            .map(|m| Mount {
                uid_mappings: parts.users.mappings(),
                gid_mappings: parts.users.mappings(),
                ..m
            })
            .collect(),
        devices: parts.edits.devices,
        cdi_devices: parts.edits.cdi_devices.into_iter().map(|name| CdiDevice { name }).collect(),
    })
}

/// The name of a stop signal that the runtime reports.
pub fn stop_signal_name(signal: Signal) -> Option<&'static str> {
    (signal != Signal::RuntimeDefault).then(|| signal.as_str_name())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(context: Value) -> Pod {
        apimachinery::object::typed(
            &json!({"spec": {"containers": [{"name": "c", "securityContext": context}]}}),
        )
        .unwrap()
    }

    fn parts(pod: &Pod, restarts: u32) -> Parts<'_> {
        Parts {
            pod,
            container: &spec::spec(pod).containers[0],
            restarts,
            image: String::new(),
            image_user: (Some(1000), String::new()),
            env: vec![],
            mounts: vec![],
            users: Users::Host,
            target_id: None,
            edits: ContainerEdits::default(),
        }
    }

    fn security_of(
        pod: &Pod,
        restarts: u32,
        config: &Config,
    ) -> Result<LinuxContainerSecurityContext, Error> {
        security(&parts(pod, restarts), config)
    }

    #[test]
    fn a_command_can_refer_to_the_variables_of_devices() {
        let pod = json!({"spec": {"containers": [{"name": "c", "args": ["$(CARD)", "$(MODE)"]}]}});
        let pod = apimachinery::object::typed(&pod).unwrap();
        let mut parts = parts(&pod, 0);
        parts.env = vec![("MODE".into(), "own".into())];
        parts.edits.env = vec![("CARD".into(), "0000:03:02.1".into()), ("MODE".into(), "plugin".into())];
        let directory = tempfile::tempdir().unwrap();
        let cgroups = Cgroups::simulated(directory.path().join("pids"));
        let made = config(parts, &Config::new("n", "/d", "/r"), &cgroups).unwrap();
        assert_eq!(made.args, ["0000:03:02.1", "own"]);
    }

    #[test]
    fn stop_signals_have_the_numbers_of_cri() {
        for (name, number) in [("SIGABRT", 1), ("SIGTERM", 23), ("SIGRTMIN", 35)] {
            let signal = Signal::from_str_name(name).unwrap();
            assert_eq!((signal as i32, stop_signal_name(signal)), (number, Some(name)));
        }
        assert_eq!(stop_signal_name(Signal::default()), None);
    }

    /// CVE-2019-11245.
    #[test]
    fn a_restarted_container_still_runs_as_its_images_user() {
        for restarts in [0, 1] {
            let security = security_of(&pod(json!({})), restarts, &Config::new("n", "/d", "/r")).unwrap();
            assert_eq!(security.run_as_user.map(|user| user.value), Some(1000));
        }
    }

    /// CVE-2024-40635.
    #[test]
    fn run_as_non_root_refuses_every_user_that_may_be_root() {
        let pod = pod(json!({"runAsNonRoot": true}));
        for (uid, name, runs) in [
            (Some(1000), "", true),
            (Some(0), "", false),
            (Some(1 << 32), "", false),
            (Some(-1), "", false),
            (None, "app", false),
        ] {
            let checked = check_non_root(&pod, &spec::spec(&pod).containers[0], &(uid, name.into()));
            assert_eq!(checked.is_ok(), runs, "{uid:?} {name}");
        }
    }

    /// CVE-2023-2431.
    #[test]
    fn a_container_is_unconfined_only_if_nobody_asks_for_seccomp() {
        let local = |name: &str| json!({"type": "Localhost", "localhostProfile": name});
        for (profile, seccomp_default, want) in [
            (json!(null), false, Some(ProfileType::Unconfined)),
            (json!(null), true, Some(ProfileType::RuntimeDefault)),
            (local("mine.json"), false, Some(ProfileType::Localhost)),
            (local(""), false, None),
            (local("../pods/u/open.json"), false, None),
            (json!({"type": "Other"}), false, None),
        ] {
            let config = Config { seccomp_default, ..Config::new("n", "/d", "/r") };
            let security = security_of(&pod(json!({"seccompProfile": profile})), 0, &config);
            assert_eq!(security.ok().and_then(|s| s.seccomp).map(|s| s.profile_type()), want, "{profile}");
        }
    }
}
