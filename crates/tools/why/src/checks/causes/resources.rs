//! Memory, processor time, space and ports that a container does not get, and how its last run ended.

use serde_json::Value;

use super::files::path_in;
use super::{Subject, mounts};
use crate::chain::doubt;
use crate::checks::container;
use crate::checks::listening::{self, Listening};
use crate::facts::Flow;
use crate::json::{Json, Read};
use crate::kinds::POD;
use crate::words::{count, list, span};

/// Kubernetes reports only a kill that ends the container, and not that of a worker which is replaced.
pub fn killed_processes(subject: &Subject<'_>) -> Flow {
    let Some(kills @ 1..) = subject.report.oom_kills.filter(|_| subject.symptom != "out-of-memory") else {
        return Ok(());
    };
    let running = subject.chain.facts.since(subject.status, "state.running.startedAt");
    let (limit, fix) = match subject.spec.text("resources.limits.memory") {
        "" => (String::new(), "Request the memory that it needs."),
        limit => (format!("; its limit is {limit}"), "Raise resources.limits.memory, or run fewer workers."),
    };
    let text = format!(
        "In the {} since container {} started, the kernel has killed {} of it for lack of memory{limit}.",
        span(running),
        subject.name(),
        count(kills, "process")
    );

    // The kernel only counts, so a few kills in a long run may be long past.
    let is_recent = running.as_hours().unsigned_abs() < kills;
    if is_recent { subject.flaw("out-of-memory", text).fix(fix).end() } else { Ok(()) }
}

/// A remark on a container that spends most of its time at its CPU limit.
pub fn throttling(subject: &Subject<'_>) -> Option<String> {
    let percent = subject.report.throttled_percent.filter(|percent| *percent >= 50)?;
    let limit = subject.spec.at("resources.limits.cpu").as_str()?;
    Some(format!(
        "It is throttled {percent}% of its busy time at its cpu limit of {limit}, where 1000m is one core."
    ))
}

pub fn no_space(subject: &Subject<'_>) -> Flow {
    for line in subject.output.saying(&["no space left", "disk is full", "quota exceeded"]) {
        // A segment's name looks like a path, but is relative to /dev/shm.
        let path =
            if line.contains("shared memory segment") { Some("/dev/shm") } else { path_in(subject, line) };
        let Some(path) = path else { return mounts::full(subject) };

        if let Some(mount) = subject.inputs.mount_at(path) {
            return mounts::no_space_in(subject, mount).end();
        }
        if path.starts_with("/dev/shm") {
            return subject
                .flaw("volume-full", "/dev/shm is full: a pod gets 64Mi of shared memory.")
                .fix("Enlarge it with an emptyDir of medium: Memory at /dev/shm.")
                .end();
        }
    }
    Ok(())
}

/// A lock that is taken, in a volume that another running pod has too.
pub fn shared_lock(subject: &Subject<'_>) -> Flow {
    let lines = subject.output.saying(&[" lock", "flock", "another process", "another instance"]);
    for mount in lines.into_iter().filter_map(|line| subject.inputs.mount_at(path_in(subject, line)?)) {
        let field =
            if mount.volume.has("hostPath") { "hostPath.path" } else { "persistentVolumeClaim.claimName" };
        let rival = subject.chain.facts.list(POD, subject.pod.namespace())?.iter().find(|other| {
            other.uid() != subject.pod.uid()
                && listening::running_containers(other).next().is_some()
                && (!mount.volume.has("hostPath")
                    || other.at("spec.nodeName") == subject.pod.at("spec.nodeName"))
                && other
                    .list("spec.volumes")
                    .iter()
                    .any(|volume| volume.has(field) && volume.at(field) == mount.volume.at(field))
        });

        if let Some(rival) = rival {
            let text = format!(
                "{} runs with the same {}, and so shares its files and locks.",
                rival.id(),
                mount.title()
            );
            let fix = "Run only one of them at a time. A Deployment needs the strategy Recreate for that.";
            return subject.flaw("volume-in-use", text).fix(fix).end();
        }
    }
    Ok(())
}

/// No Service leads to a host port, so nothing else checks that it is open.
pub fn closed_host_port(subject: &Subject<'_>) -> Flow {
    let is_published = |port: &&Value| port.has("hostPort") && !subject.pod.flag("spec.hostNetwork");
    let mut published = vec![];
    for port in subject.spec.list("ports").iter().filter(is_published) {
        let Some(number) = listening::number(&port["containerPort"]) else { continue };
        let seen = listening::observe(subject.chain.facts, subject.pod, port.text("protocol"), number)?;
        published.push((port.int("hostPort"), number, seen));
    }

    // Many files publish a port for later, such as 443 beside 80.
    let is_reachable = published.iter().any(|(.., seen)| *seen == Listening::Yes);
    for (host_port, number, seen) in published {
        let state = match seen {
            Listening::LoopbackOnly => "is open only for localhost".to_owned(),
            Listening::No(_) if is_reachable || listening::is_starting(subject.chain.facts, subject.pod) => {
                continue;
            }
            Listening::No(others) if !others.is_empty() => {
                format!("is closed; the pod listens on {}", list(others))
            }
            _ => continue,
        };
        let text = format!("The hostPort {host_port} leads to the containerPort {number}, which {state}.");
        return doubt("not-listening", subject.source.clone(), text).end();
    }
    Ok(())
}

pub fn port_in_use(subject: &Subject<'_>) -> Flow {
    if !subject.output.says(&["address already in use", "address in use", "eaddrinuse"]) {
        return Ok(());
    }

    let name = subject.name();
    let others: Vec<&str> =
        listening::running_containers(subject.pod).filter(|other| *other != name).collect();
    let (holder, remark) = match subject.pod.flag("spec.hostNetwork") {
        true => (
            format!("node {}", subject.pod.text("spec.nodeName")),
            "The built-in Ingress holds 80 and 443, even without a site, unless Isopod starts with --disable ingress.",
        ),
        false if others.is_empty() => return Ok(()),
        false => (format!("container {}", list(others)), "Changing containerPort alone does not do that."),
    };

    let text = format!("The port of container {name} is taken: it shares the ports of {holder}.");
    subject.flaw("port-in-use", text).fix(format!("Make the program listen on another port. {remark}")).end()
}

/// A container that runs again, but has not shown yet that it does better than in its last run.
pub fn recent_crash(subject: &Subject<'_>) -> Flow {
    let last = subject.status.at("lastState.terminated");
    let ago = subject.chain.facts.since(last, "finishedAt");
    let (cause, how) = match last.text("reason") {
        _ if subject.is_failing() => return Ok(()),
        "OOMKilled" if ago.as_hours() < 1 => ("out-of-memory", "was killed for lack of memory".to_owned()),
        "Error"
            if container::is_unproven(last, ago)
                && !container::ended_in_earlier_sandbox(subject.pod, last) =>
        {
            ("crash", format!("exited with code {}", last.int("exitCode")))
        }
        _ => return Ok(()),
    };

    let restarts = count(subject.status.int("restartCount"), "restart");
    let text = format!("Container {} {how} {} ago ({restarts}).", subject.name(), span(ago));
    doubt(cause, subject.source.clone(), text).end()
}
