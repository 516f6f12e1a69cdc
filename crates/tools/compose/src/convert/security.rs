//! A service's user, privileges and kernel namespaces.

use serde_json::json;

use super::draft::{Draft, add_step, push};
use crate::file::Scalar;

pub fn add(draft: &mut Draft<'_>) {
    add_privileges(draft);
    add_accounts(draft);
    add_namespaces(draft);
    add_sysctls(draft);
}

fn add_privileges(draft: &mut Draft<'_>) {
    let service = draft.service;
    // Docker filters system calls by default, and Kubernetes does not.
    let mut context = match service.privileged {
        true => json!({"privileged": true}),
        false => json!({"seccompProfile": {"type": "RuntimeDefault"}}),
    };
    if service.read_only {
        context["readOnlyRootFilesystem"] = json!(true);
    }
    for (names, field) in [(&service.cap_add, "add"), (&service.cap_drop, "drop")] {
        for name in names {
            push(&mut context["capabilities"][field], json!(name.to_uppercase().trim_start_matches("CAP_")));
        }
    }

    for option in &service.security_opt {
        match option.split_once([':', '=']).unwrap_or((option, "true")) {
            // The API refuses its own field for a privileged container.
            ("no-new-privileges", "true") if service.privileged => draft.extras.no_new_privileges = true,
            ("no-new-privileges", "true") => context["allowPrivilegeEscalation"] = json!(false),
            ("no-new-privileges", "false") | ("apparmor", "docker-default") => {}
            ("seccomp", "unconfined") => context["seccompProfile"] = json!({"type": "Unconfined"}),
            ("apparmor", "unconfined") => context["appArmorProfile"] = json!({"type": "Unconfined"}),
            ("apparmor", name) => {
                context["appArmorProfile"] = json!({"type": "Localhost", "localhostProfile": name})
            }
            ("label", "disable") => context["seLinuxOptions"] = json!({"type": "spc_t"}),
            _ => draft.refuse("security_opt", format!("{option} is not supported")),
        }
    }
    draft.container["securityContext"] = context;

    if !matches!(service.runtime.as_str(), "" | "runc") {
        draft.pod["runtimeClassName"] = json!(service.runtime);
    }
}

fn add_accounts(draft: &mut Draft<'_>) {
    let service = draft.service;
    let (user, group) = service.user.split_once(':').unwrap_or((&service.user, ""));
    for (name, field, is_group) in [(user, "runAsUser", false), (group, "runAsGroup", true)] {
        if !name.is_empty() {
            draft.container["securityContext"][field] = json!(account(draft, "user", name, is_group));
        }
    }
    for group in &service.group_add {
        let Some(number) = account(draft, "group_add", &group.0, true) else { continue };
        push(&mut draft.pod["securityContext"]["supplementalGroups"], json!(number));
    }
}

fn account(draft: &mut Draft<'_>, key: &str, name: &str, is_group: bool) -> Option<u32> {
    let table = draft.image.map(|image| if is_group { &image.groups } else { &image.users });
    let number =
        name.parse::<u32>().ok().or((name == "root").then_some(0)).or_else(|| table?.get(name).copied());
    match (number, table) {
        (Some(_), _) => {}
        (None, Some(_)) => draft.refuse(key, format!("{name} was not found in the image")),
        (None, None) => draft.refuse(
            key,
            format!("{name} must be looked up in the image, which the node lacks. Write its number"),
        ),
    }
    number
}

fn add_namespaces(draft: &mut Draft<'_>) {
    let service = draft.service;
    for (key, mode, field) in [("pid", &service.pid, "hostPID"), ("ipc", &service.ipc, "hostIPC")] {
        match mode.as_str() {
            "" | "private" | "shareable" => {}
            "host" => draft.pod[field] = json!(true),
            other => {
                draft.refuse(key, format!("{other} is not supported: each service has a pod of its own"))
            }
        }
    }
    if !matches!(service.userns_mode.as_str(), "" | "host") {
        draft.refuse("userns_mode", "only host is supported");
    }

    // The sandbox is then process 1, and reaps orphans.
    if service.init && service.pid.is_empty() {
        draft.pod["shareProcessNamespace"] = json!(true);
    }
}

/// A kubelet admits only a few parameters, so a privileged init container sets them. Docker's rule applies: a parameter
/// must belong to a namespace of the container's own.
fn add_sysctls(draft: &mut Draft<'_>) {
    for (name, Scalar(value)) in &draft.service.sysctls {
        let is_ipc = ["kernel.msg", "kernel.sem", "kernel.shm", "fs.mqueue."]
            .iter()
            .any(|start| name.starts_with(start));
        if name.starts_with("net.") && draft.extras.network_of.is_some() {
            draft.refuse("sysctls", format!("set {name} on the service that owns the network"));
        } else if is_ipc && draft.service.ipc != "host"
            || name.starts_with("net.") && !draft.uses_host_network()
        {
            draft.setup["securityContext"] = json!({"privileged": true});
            add_step(&mut draft.setup, &["write", &format!("/proc/sys/{}", name.replace('.', "/")), value]);
        } else {
            draft.refuse("sysctls", format!("{name} would change the whole machine. Set it there"));
        }
    }
}
