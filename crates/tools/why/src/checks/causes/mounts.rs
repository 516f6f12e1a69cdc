//! What the node sees at a container's mounts.

use pod_report::Mount;

use super::Subject;
use super::files::path_in;
use super::output::MISSING;
use crate::answer::Step;
use crate::chain::doubt;
use crate::checks::progress;
use crate::facts::Flow;
use crate::inputs;
use crate::json::Read;
use crate::words::{says, span};

/// A sleeping disk answers within this time.
const SPIN_UP_SECONDS: u64 = 20;
const GRANT_THE_DEVICE: &str = "Pass the device as a hostPath with securityContext.privileged: true. A device plugin can also provide it.";

/// The container's mounts, each with what the node sees there.
fn observed<'s>(subject: &'s Subject<'_>) -> impl Iterator<Item = (&'s inputs::Mount<'s>, &'s Mount)> {
    let seen = subject.report.mounts.iter().flatten();
    seen.filter_map(|seen| {
        Some((subject.inputs.mounts.iter().find(|mount| mount.path() == seen.path)?, seen))
    })
}

pub fn dead_storage(subject: &Subject<'_>) -> Flow {
    for (mount, seen) in observed(subject) {
        let (cause, state) = match (seen.silent_seconds, &seen.error) {
            (Some(seconds @ SPIN_UP_SECONDS..), _) => {
                ("volume-hangs", format!("has not answered for {}", span(progress::duration(seconds))))
            }
            (_, Some(error)) => ("volume-fails", format!("fails: {error}")),
            _ => continue,
        };
        return subject
            .flaw(cause, format!("The file system of {} at {} {state}.", mount.title(), seen.path))
            .fix("Check its disk or server, and the mount on the node. Then restart the pod.")
            .end();
    }
    Ok(())
}

/// A mount whose source has been replaced on the node.
pub fn replaced(subject: &Subject<'_>) -> Flow {
    for (mount, seen) in observed(subject) {
        // Updates replace files such as /etc/localtime, to no ill effect.
        let is_system_file =
            ["/etc/", "/usr/"].iter().any(|top| mount.volume.text("hostPath.path").starts_with(top));
        if seen.is_replaced && !mount.is_projected() && !is_system_file {
            let text = format!(
                "Container {} still has the old {} at {}: on the node, it was replaced or mounted after the container started.",
                subject.name(),
                mount.title(),
                seen.path
            );
            let fix = "Restart the pod. To follow such changes, mount the directory above, with mountPropagation: HostToContainer.";
            return doubt("stale-mount", subject.source.clone(), text).fix(fix).end();
        }
    }
    Ok(())
}

/// A file system that has not answered this report. Its disk may only be asleep.
pub fn slow(subject: &Subject<'_>) -> Flow {
    let Some((mount, _)) = observed(subject).find(|(_, seen)| seen.silent_seconds.is_some()) else {
        return Ok(());
    };
    let text = format!("The file system of {} has not answered in time.", mount.title());
    doubt("volume-hangs", subject.source.clone(), text).end()
}

pub fn full(subject: &Subject<'_>) -> Flow {
    let full = observed(subject)
        .find(|(_, seen)| seen.file.as_ref().is_some_and(|file| file.is_full && !file.is_read_only));
    full.map_or(Ok(()), |(mount, _)| no_space_in(subject, mount).end())
}

pub fn no_space_in(subject: &Subject<'_>, mount: &inputs::Mount<'_>) -> Step {
    let limit =
        mount.volume.at("emptyDir.sizeLimit").as_str().map(|limit| format!("; its sizeLimit is {limit}"));
    let text = format!("There is no space left in {}{}.", mount.title(), limit.unwrap_or_default());
    subject.flaw("volume-full", text).fix("Enlarge it, or delete files.")
}

/// Data in a `VOLUME` of the image, which covers a part of one of the pod's lasting volumes.
pub fn not_kept(subject: &Subject<'_>) -> Flow {
    for seen in subject.report.mounts.iter().flatten().filter(|seen| seen.is_anonymous) {
        if let Some(mount) = subject.inputs.mount_at(&seen.path)
            && (mount.volume.has("persistentVolumeClaim") || mount.volume.has("hostPath"))
            && seen.file.as_ref().is_some_and(|file| !file.is_empty)
        {
            let text = format!(
                "Container {} keeps {} in a VOLUME of its image, which is deleted with the container, and not in {}.",
                subject.name(),
                seen.path,
                mount.title()
            );
            let fix = "Restart the pod: the kubelet then moves the files into the volume.";
            return subject.flaw("volume-not-kept", text).fix(fix).end();
        }
    }
    Ok(())
}

pub fn refused_device(subject: &Subject<'_>) -> Flow {
    let mut files = observed(subject).filter_map(|(_, seen)| seen.file.as_ref());
    let device = files.find(|file| file.is_refused_device && !file.is_directory);
    device.map_or(Ok(()), |device| refused(subject, &device.path).end())
}

fn refused(subject: &Subject<'_>, path: &str) -> Step {
    let text = format!(
        "Container {} sees the device {path}, but may not open it: a mount alone grants no access to a device.",
        subject.name()
    );
    subject.flaw("device-refused", text).fix(GRANT_THE_DEVICE)
}

/// A device that the program fails to open.
pub fn logged_device(subject: &Subject<'_>) -> Flow {
    for line in &subject.output.complaints {
        let is_device = |path: &&str| {
            path.starts_with("/dev/") && !says(path, &["/shm", "/std", "/fd/", "/null", "/log", "/tcp/"])
        };
        let Some(path) = path_in(subject, line).filter(is_device) else { continue };

        match subject.file(path)?.filter(|file| file.path == path) {
            Some(file) if file.is_refused_device => return refused(subject, path).end(),
            None if says(line, MISSING) && path != "/dev/tty" && subject.inputs.mount_at(path).is_none() => {
                let text = format!(
                    "Container {} looks for the device {path}, which the pod does not mount.",
                    subject.name()
                );
                return subject.flaw("device-missing", text).fix(GRANT_THE_DEVICE).end();
            }
            _ => {}
        }
    }
    Ok(())
}
