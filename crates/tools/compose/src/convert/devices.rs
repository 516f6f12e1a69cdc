//! A service's devices and GPUs.

use api::value::Read;
use pod_options::{Device, DeviceRule};
use serde_json::json;

use super::draft::{Draft, push};
use crate::file::{DeviceMapping, GpuRequest, Syntax};

/// The capabilities of NVIDIA's driver.
const NVIDIA_CAPABILITIES: [&str; 7] =
    ["all", "compat32", "compute", "display", "graphics", "utility", "video"];

/// Returns the devices that a privileged service only needs to have mounted.
pub fn add(draft: &mut Draft<'_>) -> Vec<Device> {
    let service = draft.service;
    for text in &service.device_cgroup_rules {
        match parse_rule(text) {
            Some(rule) => draft.extras.device_rules.push(rule),
            None => draft.refuse("device_cgroup_rules", format!("{text} is not a rule such as c 189:* rwm")),
        }
    }

    match &service.gpus {
        Some(Syntax::Long(requests)) => requests.iter().for_each(|request| add_gpus(draft, "gpus", request)),
        Some(Syntax::Short(word)) if word == "all" => add_gpus(draft, "gpus", &GpuRequest::default()),
        Some(Syntax::Short(word)) => draft.refuse("gpus", format!("{word} is neither all nor a list")),
        None => {}
    }
    for request in &service.deploy.resources.reservations.devices {
        add_gpus(draft, "deploy.resources.reservations.devices", request);
    }

    let mut mounted = Vec::new();
    for device in service.devices.iter().map(parse_device) {
        let is_path = device.source.starts_with('/');
        if !is_path && device.source.contains('=') {
            draft.extras.cdi_devices.push(device.source);
        } else if !is_path || !is_access(&device.permissions) {
            draft.refuse(
                "devices",
                format!("{} needs an absolute path, and permissions among rwm", device.source),
            );
        } else if service.privileged {
            mounted.push(device);
        } else {
            draft.extras.devices.push(device);
        }
    }
    mounted
}

fn is_access(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|letter| "rwm".contains(letter))
}

fn parse_device(device: &Syntax<String, DeviceMapping>) -> Device {
    // Older releases of Compose print the short syntax, and newer ones take the `r` of `/dev/a:r` for a target.
    let parts: Vec<&str> = match device {
        Syntax::Short(text) => text.split(':').collect(),
        Syntax::Long(long) => vec![&long.source, &long.target, &long.permissions],
    };
    let mut rest = parts[1..].iter().copied().filter(|part| !part.is_empty()).peekable();
    Device {
        source: parts[0].into(),
        target: rest.next_if(|part| part.starts_with('/')).unwrap_or(parts[0]).into(),
        permissions: rest.next().unwrap_or("rwm").into(),
    }
}

fn parse_rule(text: &str) -> Option<DeviceRule> {
    let words: Vec<&str> = text.split([' ', ':']).collect();
    let [kind @ ("a" | "b" | "c"), major, minor, access] = words[..] else { return None };
    let number = |text: &str| if text == "*" { Some(None) } else { text.parse().ok().map(Some) };
    let rule =
        DeviceRule { kind: kind.into(), major: number(major)?, minor: number(minor)?, access: access.into() };
    is_access(access).then_some(rule)
}

/// As in Docker, services share a GPU; a device plugin would give it to one of them.
fn add_gpus(draft: &mut Draft<'_>, key: &str, request: &GpuRequest) {
    let mut ids: Vec<String> = request.device_ids.iter().map(|id| id.0.clone()).collect();
    let mut capabilities: Vec<&str> = request.capabilities.iter().map(String::as_str).collect();
    capabilities.retain(|name| !matches!(*name, "gpu" | "nvidia"));
    let is_known =
        capabilities.iter().all(|name| NVIDIA_CAPABILITIES.contains(name)) && request.options.is_none();
    match request.driver.as_str() {
        "cdi" if !ids.is_empty() => return draft.extras.cdi_devices.extend(ids),
        "" | "nvidia" if is_known => {}
        _ => {
            return draft.refuse(
                key,
                "only NVIDIA's GPUs and CDI devices can be requested. List others under devices",
            );
        }
    }

    if ids.is_empty() {
        ids = match request.count.0.parse::<u8>() {
            Ok(count) if count > 0 => (0..count).map(|index| index.to_string()).collect(),
            _ => vec!["all".into()],
        };
    }
    if !draft.facts.has_nvidia_runtime {
        draft.note(
            key,
            "no nvidia-container-runtime was found on the node, so the GPU needs a spec in /etc/cdi",
        );
        return draft.extras.cdi_devices.extend(ids.iter().map(|id| format!("nvidia.com/gpu={id}")));
    }

    draft.pod["runtimeClassName"] = json!("nvidia");
    draft.needs_host_access = true;
    for (name, value) in
        [("NVIDIA_VISIBLE_DEVICES", ids.join(",")), ("NVIDIA_DRIVER_CAPABILITIES", capabilities.join(","))]
    {
        if draft.container.list("env").iter().any(|variable| variable["name"] == name) {
            draft.refuse(key, "name all GPUs in one request");
        } else if !value.is_empty() {
            push(&mut draft.container["env"], json!({"name": name, "value": value}));
        }
    }
}
