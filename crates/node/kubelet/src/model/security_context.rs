//! AppArmor profiles, SELinux labels and recursively read-only mounts: applied, or the pod does not run.

use cri::api::{ProfileType, SeLinuxOption, SecurityProfile};
use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, SELinuxOptions, VolumeMount};

use super::spec;

const APPARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
const UNCONFINED: &str = "Unconfined";

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum AppArmorError {
    #[error("Cannot enforce AppArmor: AppArmor is not enabled on the host")]
    NotEnabled,
    #[error("Cannot enforce AppArmor: invalid empty AppArmor profile name")]
    EmptyName,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum RecursiveReadOnlyError {
    #[error("volume {0:?} requested recursive read-only mode, but it is not read-only")]
    Writable(String),
    #[error(
        "volume {volume:?} requested recursive read-only mode, but it is not compatible with propagation {propagation:?}"
    )]
    Propagates { volume: String, propagation: String },
    #[error("volume {0:?} requested recursive read-only mode, but it is not supported by the runtime")]
    Unsupported(String),
    #[error("unknown recursive read-only mode {0:?}")]
    UnknownMode(String),
}

/// The AppArmor profile of a container: its own, that of the old annotation, or the pod's.
fn apparmor_profile(pod: &Pod, container: &Container) -> Option<AppArmorProfile> {
    let own = container.security_context.as_ref().and_then(|c| c.app_armor_profile.clone());
    let annotations = pod.metadata.annotations.as_ref();
    let old = || {
        let text = annotations?.get(&format!("{APPARMOR_ANNOTATION}{}", container.name))?;
        let profile = |kind: &str, name: Option<&str>| AppArmorProfile {
            type_: kind.into(),
            localhost_profile: name.map(str::to_owned),
        };
        match text.as_str() {
            "runtime/default" => Some(profile("RuntimeDefault", None)),
            "unconfined" => Some(profile(UNCONFINED, None)),
            other => other.strip_prefix("localhost/").map(|name| profile("Localhost", Some(name))),
        }
    };
    let of_pod = || spec::spec(pod).security_context.as_ref()?.app_armor_profile.clone();
    own.or_else(old).or_else(of_pod)
}

/// The AppArmor profile in CRI form, and the legacy profile name for older runtimes.
pub fn apparmor(pod: &Pod, container: &Container) -> (Option<SecurityProfile>, String) {
    let Some(profile) = apparmor_profile(pod, container) else { return (None, String::new()) };
    let name = profile.localhost_profile.unwrap_or_default();
    let (profile_type, localhost_ref, old) = match profile.type_.as_str() {
        "Localhost" => (ProfileType::Localhost.into(), name.clone(), format!("localhost/{name}")),
        UNCONFINED => (ProfileType::Unconfined.into(), String::new(), "unconfined".to_owned()),
        _ => (ProfileType::RuntimeDefault.into(), String::new(), "runtime/default".to_owned()),
    };
    (Some(SecurityProfile { profile_type, localhost_ref }), old)
}

/// Whether the machine can enforce the AppArmor profiles that a pod asks for.
pub fn check_apparmor(pod: &Pod, enabled: impl Fn() -> bool) -> Result<(), AppArmorError> {
    let s = spec::spec(pod);
    let mut containers: Vec<Container> = spec::init_containers(pod).to_vec();
    containers.extend(s.containers.iter().cloned());
    let profiles: Vec<AppArmorProfile> = containers.iter().filter_map(|c| apparmor_profile(pod, c)).collect();
    if profiles.iter().all(|p| p.type_ == UNCONFINED) {
        return Ok(());
    }
    if !enabled() {
        return Err(AppArmorError::NotEnabled);
    }
    let nameless = |p: &&AppArmorProfile| {
        p.type_ == "Localhost" && p.localhost_profile.as_deref().unwrap_or_default().trim().is_empty()
    };
    match profiles.iter().find(nameless) {
        Some(_) => Err(AppArmorError::EmptyName),
        None => Ok(()),
    }
}

/// The SELinux label of the pod, or that of one of its containers.
pub fn selinux(pod: &Pod, container: Option<&Container>) -> Option<SeLinuxOption> {
    let own = container.and_then(|c| c.security_context.as_ref()?.se_linux_options.clone());
    let of_pod = || spec::spec(pod).security_context.as_ref()?.se_linux_options.clone();
    let SELinuxOptions { user, role, type_, level } = own.or_else(of_pod)?;
    Some(SeLinuxOption {
        user: user.unwrap_or_default(),
        role: role.unwrap_or_default(),
        r#type: type_.unwrap_or_default(),
        level: level.unwrap_or_default(),
    })
}

/// Whether a volume's submounts become read-only as well.
pub fn recursive_read_only(
    mount: &VolumeMount,
    supported: impl FnOnce() -> bool,
) -> Result<bool, RecursiveReadOnlyError> {
    let mode = mount.recursive_read_only.as_deref().unwrap_or("Disabled");
    let volume = mount.name.clone();
    if mode == "Disabled" {
        return Ok(false);
    }
    if mount.read_only != Some(true) {
        return Err(RecursiveReadOnlyError::Writable(volume));
    }
    if let Some(propagation) = mount.mount_propagation.as_deref().filter(|p| *p != "None") {
        return Err(RecursiveReadOnlyError::Propagates { volume, propagation: propagation.to_owned() });
    }
    match (mode, supported()) {
        ("IfPossible", supported) => Ok(supported),
        ("Enabled", true) => Ok(true),
        ("Enabled", false) => Err(RecursiveReadOnlyError::Unsupported(volume)),
        _ => Err(RecursiveReadOnlyError::UnknownMode(mode.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::{Value, json};

    fn pod(pod: Value, container: Value, annotations: Value) -> Pod {
        apimachinery::object::typed(&json!({"metadata": {"name": "p", "annotations": annotations}, "spec": {
            "securityContext": pod, "containers": [{"name": "c", "securityContext": container}]}}))
        .unwrap()
    }

    #[test]
    fn the_nearest_apparmor_profile_counts_and_needs_apparmor() {
        let runtime = json!({"appArmorProfile": {"type": "RuntimeDefault"}});
        let own = json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": "mine"}});
        let open = json!({"appArmorProfile": {"type": "Unconfined"}});
        let old = json!({"container.apparmor.security.beta.kubernetes.io/c": "localhost/old"});
        for (pod, name, needs) in [
            (pod(json!({}), json!({}), json!({})), "", false),
            (pod(runtime.clone(), json!({}), json!({})), "runtime/default", true),
            (pod(runtime.clone(), own, json!({})), "localhost/mine", true),
            (pod(runtime.clone(), json!({}), old), "localhost/old", true),
            (pod(runtime, open, json!({})), "unconfined", false),
        ] {
            let container = &spec::spec(&pod).containers[0];
            assert_eq!(apparmor(&pod, container).1, name);
            assert_eq!(check_apparmor(&pod, || true), Ok(()), "{name}");
            assert_eq!(check_apparmor(&pod, || false).is_err(), needs, "{name}");
        }
    }

    #[test]
    fn recursive_read_only_mounts_need_runtime_support() {
        let mount = |value: Value| -> VolumeMount {
            let mut mount = json!({"name": "v", "mountPath": "/v", "readOnly": true});
            mount.as_object_mut().unwrap().extend(value.as_object().unwrap().clone());
            apimachinery::object::typed(&mount).unwrap()
        };
        for (value, with, without) in [
            (json!({}), Ok(false), Ok(false)),
            (json!({"recursiveReadOnly": "IfPossible"}), Ok(true), Ok(false)),
            (json!({"recursiveReadOnly": "Enabled"}), Ok(true), Err("not supported by the runtime")),
            (
                json!({"recursiveReadOnly": "Enabled", "readOnly": false}),
                Err("not read-only"),
                Err("not read-only"),
            ),
        ] {
            for (supported, expected) in [(true, with), (false, without)] {
                let got = recursive_read_only(&mount(value.clone()), || supported);
                match expected {
                    Ok(on) => assert_eq!(got, Ok(on), "{value}"),
                    Err(end) => assert!(got.unwrap_err().to_string().ends_with(end), "{value}"),
                }
            }
        }
    }
}
