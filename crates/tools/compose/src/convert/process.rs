//! A service's process: its command, environment, resources, health check and end.

use std::time::Duration;

use pod_options::ulimits::Ulimit;
use serde_json::{Map, Value, json};

use super::draft::{Draft, HELPER, literal, push};
use crate::file::{Healthcheck, Scalar, Service, Syntax};
use crate::model::parse_signal;
use crate::names::object_name;

pub fn add(draft: &mut Draft<'_>) {
    let Service { working_dir, tty, stdin_open, .. } = draft.service;
    for (field, value) in
        [("workingDir", json!(working_dir)), ("tty", json!(tty)), ("stdin", json!(stdin_open))]
    {
        if !value.is_null() {
            draft.container[field] = value;
        }
    }

    check_image(draft);
    add_command(draft);
    add_ulimits(draft);
    add_environment(draft);
    add_resources(draft);
    add_probes(draft);
    add_hooks(draft);
    add_stop_signal(draft);
}

fn check_image(draft: &mut Draft<'_>) {
    let platform = &draft.service.platform;
    let mut parts = platform.split('/');
    let is_linux = matches!(parts.next(), Some("" | "linux"));
    let wanted = parts.next().map(|name| name.replace("x86_64", "amd64").replace("aarch64", "arm64"));
    if !is_linux || wanted.as_ref().zip(draft.facts.node_architecture.as_ref()).is_some_and(|(a, b)| a != b) {
        draft.refuse("platform", format!("the node does not run {platform}"));
    }

    match draft.service.pull_policy.as_str() {
        "always" if draft.service.build.is_some() => {
            draft.note("pull_policy", "the image is built, not pulled")
        }
        "" | "always" | "never" | "missing" | "if_not_present" | "build" => {}
        _ => draft.note("pull_policy", "an image is pulled again only with --pull"),
    }
}

fn add_ulimits(draft: &mut Draft<'_>) {
    for (name, limits) in &draft.service.ulimits {
        let number = |limit: Option<&Scalar>| limit.map_or(Some(0), |limit| limit.0.parse().ok());
        let (soft, hard) = match limits {
            Syntax::Short(both) => (Some(both), Some(both)),
            Syntax::Long(pair) => (pair.soft.as_ref(), pair.hard.as_ref()),
        };
        let Some((soft, hard)) = number(soft).zip(number(hard)) else {
            draft.refuse("ulimits", format!("the limits of {name} must be numbers"));
            continue;
        };

        let limit = Ulimit { soft, hard };
        if let Some(problem) = limit.problem(name) {
            draft.refuse("ulimits", problem);
        }
        draft.extras.ulimits.insert(name.clone(), limit);
    }
}

fn add_command(draft: &mut Draft<'_>) {
    let service = draft.service;
    let words = |list: &Option<Vec<String>>| Vec::from_iter(list.iter().flatten().map(|word| literal(word)));
    let mut entrypoint = words(&service.entrypoint);
    let mut command = words(&service.command);
    if service.entrypoint.is_some() && entrypoint.concat().is_empty() {
        entrypoint = std::mem::take(&mut command);
        if entrypoint.is_empty() {
            draft.refuse("entrypoint", "an empty entrypoint needs a command");
        }
    }

    for (field, words) in [("command", entrypoint), ("args", command)] {
        if !words.is_empty() {
            draft.container[field] = json!(words);
        }
    }
}

/// Variables often hold passwords, so all whose names allow it go into a Secret.
fn add_environment(draft: &mut Draft<'_>) {
    let mut data = Map::new();
    for (name, value) in &draft.service.environment {
        let Some(Scalar(value)) = value else { continue };
        if !name.starts_with('.') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
            data.insert(name.clone(), json!(value));
        } else {
            push(&mut draft.container["env"], json!({"name": name, "value": literal(value)}));
        }
    }

    if !data.is_empty() {
        let name = format!("{}.environment", object_name(draft.name));
        draft.container["envFrom"] = json!([{"secretRef": {"name": name}}]);
        draft.secrets.push(draft.object("v1", "Secret", &name, json!({"stringData": data})));
    }
}

/// A service requests nothing, because Docker starts a container however much the others have reserved.
fn add_resources(draft: &mut Draft<'_>) {
    let service = draft.service;
    let limits = &service.deploy.resources.limits;
    let number = |value: &Scalar| value.0.parse::<f64>().ok().filter(|number| *number > 0.0);
    let cores = |cores: f64| format!("{:.0}m", (cores * 1000.0).max(1.0));
    let bytes = |bytes: f64| format!("{bytes:.0}");
    let quota =
        number(&service.cpu_quota).map(|quota| quota / number(&service.cpu_period).unwrap_or(100_000.0));
    draft.extras.pids_limit = number(&limits.pids).or(number(&service.pids_limit)).map(|limit| limit as u32);

    for (resource, limit) in [
        ("cpu", number(&limits.cpus).or(number(&service.cpus)).or(quota).map(cores)),
        ("memory", number(&limits.memory).or(number(&service.mem_limit)).map(bytes)),
    ] {
        if let Some(limit) = limit {
            draft.container["resources"]["limits"][resource] = json!(limit);
            // Kubernetes would otherwise reserve the whole limit.
            draft.container["resources"]["requests"][resource] = json!("0");
        }
    }
}

/// A duration of Compose's, rounded up.
fn seconds(text: Option<&String>) -> Option<u64> {
    Some(apimachinery::duration::parse(text?)?.as_secs_f64().ceil() as u64)
}

/// Each key of the health check is the service's, or else its image's.
fn add_probes(draft: &mut Draft<'_>) {
    let own = &draft.service.healthcheck;
    let stored = draft.image.map_or(&Value::Null, |image| &image.healthcheck);
    let of_image = match <Option<Healthcheck> as serde::Deserialize>::deserialize(stored) {
        Ok(check) => check.unwrap_or_default(),
        Err(error) => return draft.refuse("healthcheck", format!("cannot read the image's check: {error}")),
    };
    let duration = |key: fn(&Healthcheck) -> &Option<String>, default: u64| {
        seconds(key(own).as_ref().or(key(&of_image).as_ref()))
            .filter(|seconds| *seconds > 0)
            .unwrap_or(default)
    };
    let start_period = duration(|check| &check.start_period, 0);
    draft.health_timeout = Duration::from_secs(start_period);

    let mut test = own.test.as_ref().or(of_image.test.as_ref()).into_iter().flatten().map(String::as_str);
    let command: Vec<String> = match test.next() {
        _ if own.disable => return,
        Some("CMD") => test.map(literal).collect(),
        Some("CMD-SHELL") => ["/bin/sh", "-c"].into_iter().chain(test).map(literal).collect(),
        _ => return,
    };

    let interval = duration(|check| &check.interval, 30);
    let timeout = duration(|check| &check.timeout, 30);
    let retries = own.retries.or(of_image.retries).filter(|retries| *retries > 0).unwrap_or(3);
    draft.has_health_check = true;
    draft.health_timeout =
        Duration::from_secs(interval.saturating_mul(retries).saturating_add(start_period + timeout));

    let probe = |period: u64, failures: u64| {
        json!({"exec": {"command": command}, "periodSeconds": period, "timeoutSeconds": timeout,
            "failureThreshold": failures})
    };
    draft.container["readinessProbe"] = probe(interval, retries);

    // This probe only shortens the wait for the first success. It never gives up, which would restart the container.
    let start_interval = duration(|check| &check.start_interval, 5);
    if start_interval < interval {
        draft.container["startupProbe"] = probe(start_interval, i32::MAX as u64);
    }
}

fn add_hooks(draft: &mut Draft<'_>) {
    let Service { post_start, pre_stop, .. } = draft.service;
    for (key, field, hooks) in [("post_start", "postStart", post_start), ("pre_stop", "preStop", pre_stop)] {
        match &hooks[..] {
            [] => {}
            [hook] => draft.container["lifecycle"][field] = json!({"exec": {"command": hook.command}}),
            _ => draft.refuse(key, "a container has one such hook. Join the commands"),
        }
    }
}

fn add_stop_signal(draft: &mut Draft<'_>) {
    let service = draft.service;
    // With 0, a pod's successor could start before the pod has ended.
    draft.pod["terminationGracePeriodSeconds"] =
        json!(seconds(service.stop_grace_period.as_ref()).unwrap_or(10).max(1));

    let Some(name) = &service.stop_signal else { return };
    let Some(signal) = parse_signal(name) else {
        return draft.refuse("stop_signal", format!("{name} cannot be sent"));
    };
    // The runtime sends the image's signal by itself.
    if draft.image.is_some_and(|image| parse_signal(&image.stop_signal) == Some(signal)) {
        return;
    }
    if !service.pre_stop.is_empty() || !service.pid.is_empty() {
        return draft.refuse("stop_signal", "it cannot be combined with pre_stop or pid");
    }

    let lowest_pid = if service.init { "2" } else { "1" };
    let mount = draft.helper_mount();
    push(&mut draft.container["volumeMounts"], mount);
    let command = compose_init::command(HELPER, &["stop", signal.as_str(), lowest_pid]);
    draft.container["lifecycle"]["preStop"] = json!({"exec": {"command": command}});
}
