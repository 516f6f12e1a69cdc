//! What the node sees at a container's mounts.

use pod_report::{File, Mount};

use super::Support::{Certain, Likely, Logged, Observed, Possible};
use super::files::path_in;
use super::output::{DENIED, MISSING};
use super::{Findings, Subject};
use crate::answer::Step;
use crate::checks::progress;
use crate::facts::Flow;
use crate::inputs::{self, below};
use crate::json::Read;
use crate::words::{says, span};

/// A sleeping disk answers within this time.
const SPIN_UP_SECONDS: u64 = 20;
const GRANT_THE_DEVICE: &str =
    "Mount it as a hostPath with securityContext.privileged: true, or get it from a device plugin.";

pub fn check(subject: &Subject<'_>, found: &mut Findings) -> Flow {
    for seen in subject.report.mounts.iter().flatten() {
        if seen.is_anonymous {
            anonymous(subject, seen, found);
        }
        let Some(mount) = subject.inputs.mounts.iter().find(|mount| mount.path() == seen.path) else {
            continue;
        };
        storage(subject, mount, seen, found);
        if let Some(file) = &seen.file {
            contents(subject, mount, file, found);
        }
    }
    logged_devices(subject, found)
}

fn storage(subject: &Subject<'_>, mount: &inputs::Mount<'_>, seen: &Mount, found: &mut Findings) {
    let place = format!("{} at {}", mount.title(), seen.path);
    let fix = "Check its disk or server, and the mount on the node. Then restart the pod.";

    if let Some(seconds) = seen.silent_seconds {
        let text =
            format!("The file system of {place} has not answered for {}.", span(progress::duration(seconds)));
        let support = if seconds >= SPIN_UP_SECONDS || subject.is_failing() { Observed } else { Likely };
        found.push((support, subject.flaw("volume-hangs", text).fix(fix)));
    } else if let Some(error) = &seen.error {
        found.push((
            Observed,
            subject.flaw("volume-fails", format!("The file system of {place} fails: {error}.")).fix(fix),
        ));
    } else if seen.is_replaced && !mount.is_projected() {
        let text = format!(
            "Container {} still has the old {place}: on the node, it was replaced or mounted after the container started.",
            subject.name()
        );
        let fix = "Restart the pod. To follow such changes, mount the directory above, with mountPropagation: HostToContainer.";
        // Updates replace files such as /etc/localtime, to no ill effect.
        let is_system_file =
            ["/etc/", "/usr/"].iter().any(|top| mount.volume.text("hostPath.path").starts_with(top));
        found.push((
            if is_system_file { Possible } else { Likely },
            subject.flaw("stale-mount", text).fix(fix),
        ));
    }
}

fn contents(subject: &Subject<'_>, mount: &inputs::Mount<'_>, file: &File, found: &mut Findings) {
    let path = file.path.as_str();
    let title = mount.title();
    let output = &subject.output;

    if file.is_refused_device {
        let support = if file.is_directory && !output.names(path) { Likely } else { Observed };
        found.push((support, refused(subject, path)));
    }
    if file.is_full && !file.is_read_only {
        let limit =
            mount.volume.at("emptyDir.sizeLimit").as_str().map(|limit| format!("; its sizeLimit is {limit}"));
        let text = format!("There is no space left in {title}{}.", limit.unwrap_or_default());
        let support = Certain.logged_if(output.says(&["space", "full", "enospc", "write"]));
        found.push((support, subject.flaw("volume-full", text).fix("Enlarge it, or delete files.")));
    }
    if mount.is_projected() {
        return;
    }

    let is_meant_to_be_written = !mount.is_read_only();
    if file.is_read_only && is_meant_to_be_written && !mount.volume.has("image") {
        let text = format!("The file system of {title} is mounted read-only on the node.");
        let step = subject
            .flaw("read-only-volume", text)
            .fix("Check the volume's options, and dmesg for disk errors.");
        found.push((if output.says(&["read-only", "readonly"]) { Observed } else { Possible }, step));
    }
    if let Some(user) = subject.report.user.as_ref().filter(|_| is_meant_to_be_written && file.is_directory)
        && super::permissions::rights(user, file) & 0o2 == 0
    {
        let is_refused =
            output.says(DENIED) || output.says(&["unable to open", "readonly", "cantopen", "writ"]);
        found.push((
            Possible.logged_if(is_refused),
            super::permissions::wrong_owner(subject, user.uid.into(), path, Some(file)),
        ));
    }

    // The node does not count lost+found as content, but some databases do.
    if file.is_empty && output.says(&["not empty", "has files in it"]) {
        let text = format!(
            "{path} is the top of {title}. It has no data, but a lost+found there can count as content."
        );
        let fix = "Mount it with a subPath, or keep the data in a directory below it.";
        let support = Possible.logged_if(output.names(path));
        found.push((support, subject.flaw("data-at-mount-point", text).fix(fix)));
    } else if file.is_empty {
        let is_host_path = mount.volume.has("hostPath");
        let is_web_root =
            says(path, &["www", "html", "htdocs"]) && !says(path, &["upload", "cache", "tmp", "data"]);
        let support = match subject.symptom {
            "application-error" | "readiness-probe" | "liveness-probe" | "startup-probe" if is_web_root => {
                Likely
            }
            _ if is_host_path
                && !is_meant_to_be_written
                && mount.volume.text("hostPath.type") != "Directory" =>
            {
                Likely
            }
            _ if mount.volume.has("emptyDir") && !output.says(MISSING) => return,
            // A container that has succeeded has not missed any files.
            "" if subject.status.text("state.terminated.reason") == "Completed" => return,
            _ => Possible,
        };
        let fix = match is_host_path {
            true => "Check the path on that node: one that is missing is created as an empty directory.",
            false => "Check the mountPath. Unlike in Docker, a new volume is not filled from the image.",
        };
        let text = format!(
            "{path} is an empty directory: {title} is mounted there, and hides whatever the image has."
        );
        found.push((support, subject.flaw("hidden-by-volume", text).fix(fix)));
    }
}

/// Data in a `VOLUME` of the image, which no volume of the pod takes the place of.
fn anonymous(subject: &Subject<'_>, seen: &Mount, found: &mut Findings) {
    if seen.file.as_ref().is_none_or(|file| file.is_empty) {
        return;
    }

    let path = &seen.path;
    let text = format!(
        "Container {} keeps {path} in a VOLUME of its image, which is deleted with the container",
        subject.name()
    );
    let lasting = || {
        subject
            .inputs
            .mounts
            .iter()
            .filter(|mount| mount.volume.has("persistentVolumeClaim") || mount.volume.has("hostPath"))
    };
    let above = lasting().find(|mount| below(path, mount.path()).is_some());
    let unused = lasting().next().filter(|_| {
        lasting().all(|mount| subject.is_empty(mount) == Some(true) && below(mount.path(), path).is_none())
    });

    let flaw = |rest: String| subject.flaw("volume-not-kept", format!("{text}{rest}."));
    found.push(match (above, unused) {
        (Some(mount), _) => (
            Certain,
            flaw(format!(", and not in {}", mount.title()))
                .fix("Restart the pod: the kubelet then moves the files into the volume."),
        ),
        (_, Some(mount)) => (
            Likely,
            flaw(format!(", while {} at {} is empty", mount.title(), mount.path()))
                .fix(format!("Copy the files out first, and then mount the volume at {path}.")),
        ),
        _ => (Possible, flaw(String::new())),
    });
}

fn refused(subject: &Subject<'_>, path: &str) -> Step {
    let text = format!(
        "Container {} sees the device {path}, but may not open it: a hostPath alone grants no access to a device.",
        subject.name()
    );
    subject.flaw("device-refused", text).fix(GRANT_THE_DEVICE)
}

fn logged_devices(subject: &Subject<'_>, found: &mut Findings) -> Flow {
    for line in &subject.output.complaints {
        let is_device = |path: &String| {
            path.starts_with("/dev/") && !says(path, &["/shm", "/std", "/fd/", "/null", "/log", "/tcp/"])
        };
        let Some(path) = path_in(subject, line).filter(is_device) else { continue };

        match subject.file(&path)? {
            Some(file) if file.is_refused_device && file.path == path => {
                found.push((Observed, refused(subject, &path)))
            }
            Some(file) if file.path == path => {}
            _ if says(line, MISSING) && path != "/dev/tty" && subject.inputs.mount_at(&path).is_none() => {
                let text = format!(
                    "Container {} looks for the device {path}, which the pod does not mount.",
                    subject.name()
                );
                found.push((Logged, subject.flaw("device-missing", text).fix(GRANT_THE_DEVICE)));
            }
            _ => {}
        }
    }
    Ok(())
}
