//! What the pod's security settings and mounts forbid.

use pod_report::{File, User};

use super::Support::{Likely, Logged, Possible};
use super::files::path_in;
use super::output::{DENIED, TOO_OPEN};
use super::{Findings, Subject, Support};
use crate::answer::Step;
use crate::facts::Flow;
use crate::json::{Json, Read};
use crate::words::{list, says};

/// Operations, as errors name them, and the capability that each takes.
const CAPABILITIES: [(&[&str], &str); 8] = [
    (&["chown", "ownership"], "CHOWN"),
    (&["setgid", "setgroups", "set groups"], "SETGID"),
    (&["setuid", "switching to"], "SETUID"),
    (&["rtnetlink", "iptables", "siocs", "siocadd", "tunsetiff"], "NET_ADMIN"),
    (&["ping:", "raw socket"], "NET_RAW"),
    (&["mount:", "sethostname", "unshare"], "SYS_ADMIN"),
    (&["set date", "settime"], "SYS_TIME"),
    (&["bind:", "bind()", "listen "], "NET_BIND_SERVICE"),
];
const NOT_BY_DEFAULT: [&str; 3] = ["NET_ADMIN", "SYS_ADMIN", "SYS_TIME"];

pub fn check(subject: &Subject<'_>, found: &mut Findings) -> Flow {
    for line in subject.output.saying(&["read-only file", "erofs"]) {
        let file = logged_file(subject, line)?;
        let is_seen = file.is_some_and(|file| file.is_read_only);
        found.extend(
            read_only(subject, line)
                .map(|(support, step)| (if is_seen { subject.seen_if(true) } else { support }, step)),
        );
    }
    for line in subject.output.saying(DENIED) {
        let file = logged_file(subject, line)?;
        found.extend(
            file_capability(subject, line)
                .or_else(|| capability(subject, line))
                .or_else(|| denied(subject, line, file.as_ref())),
        );
    }
    for line in subject.output.saying(&[
        "ownership",
        "owned by",
        "invalid permissions",
        "world access",
        "world-writable",
    ]) {
        if let Some((file, user)) = logged_file(subject, line)?.zip(subject.report.user.as_ref()) {
            let text = format!(
                "The program rejects the owner or mode of {}. {} The container starts as user {}.",
                file.path,
                ownership(&file),
                user.uid
            );
            let fix =
                "Let an init container chown and chmod it, or let the program create a directory below it.";
            found.extend(file.is_directory.then(|| (Logged, subject.flaw("file-owner", text).fix(fix))));
        }
    }
    found.extend(too_open(subject));

    if subject.symptom == "crash"
        && subject.output.complaints.is_empty()
        && subject.spec.flag("securityContext.readOnlyRootFilesystem")
    {
        found.push((
            Possible,
            subject.flaw("read-only-root", "With readOnlyRootFilesystem, it can write only to its volumes."),
        ));
    }
    Ok(())
}

fn logged_file(subject: &Subject<'_>, line: &str) -> Flow<Option<File>> {
    path_in(subject, line).map_or(Ok(None), |path| subject.file(&path))
}

/// The bits for reading, writing and executing that a file's mode gives a user.
pub fn rights(user: &User, file: &File) -> u32 {
    let is_in_group = user.gid == file.group || user.additional_gids.contains(&file.group);
    match user.uid {
        0 => 0o7,
        uid if uid == file.owner => (file.mode >> 6) & 0o7,
        _ if is_in_group => (file.mode >> 3) & 0o7,
        _ => file.mode & 0o7,
    }
}

fn ownership(file: &File) -> String {
    format!("{} belongs to {}:{}, with the mode {:04o}.", file.path, file.owner, file.group, file.mode)
}

/// The user that the container runs as, if that is known and not root.
fn user(subject: &Subject<'_>) -> Option<i64> {
    let own = subject.spec.maybe_int("securityContext.runAsUser");
    let set = own.or(subject.pod.maybe_int("spec.securityContext.runAsUser"));
    let seen = subject.report.user.as_ref().map(|user| i64::from(user.uid));
    seen.or(set).or(subject.status.maybe_int("user.linux.uid")).filter(|user| *user != 0)
}

/// A mounted key or password file that the program refuses because others may read it.
fn too_open(subject: &Subject<'_>) -> Option<(Support, Step)> {
    let refusals = subject.output.saying(TOO_OPEN);
    let has_group = subject.pod.has("spec.securityContext.fsGroup");
    let (path, file) = subject.inputs.files().into_iter().find(|(path, file)| {
        (file.mode & 0o077 != 0 || has_group) && refusals.iter().any(|line| line.contains(path.as_str()))
    })?;

    let group = if has_group { ", and fsGroup lets the group read it" } else { "" };
    let text = format!(
        "{path}, from {}, has the mode {:04o}{group}. The program refuses a file that others may read.",
        file.origin, file.mode
    );
    let fix = match has_group || user(subject).is_some() {
        true => "Let an init container copy it to an emptyDir, with the program's user and the mode 0600.",
        false => "Set the volume's defaultMode to 0400.",
    };
    Some((Logged, subject.flaw("file-mode", text).fix(fix)))
}

fn read_only(subject: &Subject<'_>, line: &str) -> Option<(Support, Step)> {
    let name = subject.name();
    if says(line, &["sysctl", "/proc/sys"]) {
        let text = format!(
            "Container {name} sets a kernel parameter, but /proc/sys is read-only unless it is privileged."
        );
        return Some((
            Logged,
            subject.flaw("capability", text).fix("Use securityContext.sysctls, or set it on the node."),
        ));
    }

    let path = path_in(subject, line);
    let support = Likely.logged_if(path.is_some());
    let mount = path.as_deref().and_then(|path| subject.inputs.mount_at(path));
    let failure = format!("Container {name} cannot write {}", path.as_deref().unwrap_or("a file"));
    let step = match mount {
        Some(mount) if mount.is_projected() => subject
            .flaw(
                "read-only-volume",
                format!(
                    "{failure}: {} is mounted at {}, and such volumes are always read-only.",
                    mount.title(),
                    mount.path()
                ),
            )
            .fix("Write elsewhere, or let an init container copy the files to an emptyDir."),
        Some(mount) if mount.is_read_only() => subject
            .flaw("read-only-volume", format!("{failure}: {} has readOnly: true.", mount.title()))
            .fix("Remove readOnly, or write elsewhere."),
        None if subject.spec.flag("securityContext.readOnlyRootFilesystem") => subject
            .flaw("read-only-root", format!("{failure}: it has readOnlyRootFilesystem, and no volume there."))
            .fix("Mount an emptyDir at that directory."),
        _ => return None,
    };
    Some((support, step))
}

/// The kernel refuses to start a program whose file has a capability that the container may not get.
fn file_capability(subject: &Subject<'_>, line: &str) -> Option<(Support, Step)> {
    let dropped = subject.spec.texts("securityContext.capabilities.drop");
    if dropped.is_empty() || !says(line, &["exec /", "exec user process"]) || !says(line, &["not permitted"])
    {
        return None;
    }

    let text = format!(
        "Container {} drops the capabilities {}, and a program whose file has one of them (setcap) cannot start.",
        subject.name(),
        list(&dropped)
    );
    let fix =
        "Add the one that getcap shows, often NET_BIND_SERVICE, under securityContext.capabilities.add.";
    Some((Logged, subject.flaw("capability", text).fix(fix)))
}

fn capability(subject: &Subject<'_>, line: &str) -> Option<(Support, Step)> {
    let (_, needed) = CAPABILITIES.into_iter().find(|(operations, _)| says(line, operations))?;
    let has = |names: Vec<&str>| {
        names.iter().any(|name| name.eq_ignore_ascii_case("all") || name.ends_with(needed))
    };
    let is_added = has(subject.spec.texts("securityContext.capabilities.add"))
        || subject.spec.flag("securityContext.privileged");
    let is_dropped = has(subject.spec.texts("securityContext.capabilities.drop"));
    let add = "Add it under securityContext.capabilities.add.";

    let (why, fix) = match user(subject) {
        Some(user) if needed == "NET_BIND_SERVICE" => {
            (format!("it runs as user {user}, not root"), "Listen on a port above 1023.")
        }
        Some(user) => (
            format!("it runs as user {user}, not root"),
            "Leave that step out, or run it as root, such as in an init container.",
        ),
        None if is_added => return None,
        None if is_dropped => ("its securityContext drops it".to_owned(), add),
        None if NOT_BY_DEFAULT.contains(&needed) => ("containers do not get it by default".to_owned(), add),
        None => return None,
    };
    let text = format!("Container {} needs the capability {needed}, but {why}.", subject.name());
    Some((Logged, subject.flaw("capability", text).fix(fix)))
}

/// `seen` is what the node has at the path in `line`.
fn denied(subject: &Subject<'_>, line: &str, seen: Option<&File>) -> Option<(Support, Step)> {
    let name = subject.name();
    let path = path_in(subject, line)?;
    let has_group = subject.pod.has("spec.securityContext.fsGroup");
    if let Some((_, file)) = subject.inputs.files().into_iter().find(|(own, _)| *own == path) {
        let mode = format!("{path}, from {}, has the mode {:04o}", file.origin, file.mode);
        let step = match user(subject) {
            Some(user) if file.mode & 0o004 == 0 && !has_group => subject
                .flaw(
                    "file-mode",
                    format!("{mode} and belongs to root, but container {name} runs as user {user}."),
                )
                .fix("Set the pod's securityContext.fsGroup, or a defaultMode that lets others read it."),
            _ if file.mode & 0o001 == 0
                && (line.contains("exec: ") || !says(line, &["create", "write", "open"])) =>
            {
                subject
                    .flaw("file-mode", format!("{mode}, so it cannot be executed."))
                    .fix("Set the volume's defaultMode to 0755.")
            }
            _ => return None,
        };
        return Some((subject.seen_if(seen.is_some()), step));
    }
    if line.contains("exec: \"") {
        return None;
    }

    let Some(user) = user(subject) else {
        let dropped = subject.spec.texts("securityContext.capabilities.drop");
        if let Some(file) =
            seen.filter(|file| dropped.is_empty() && file.mode & 0o006 != 0o006 && !file.is_refused_device)
        {
            let text = format!(
                "Container {name} starts as root, but its program may change to a user without access: {}",
                ownership(file)
            );
            let fix = "Set the program's user (often by PUID) to the files' owner, or give it a directory of its own. To be run, a file needs chmod +x.";
            return Some((Logged, subject.flaw("file-owner", text).fix(fix)));
        }

        let text = format!(
            "Container {name} drops the capabilities {}. Without DAC_OVERRIDE, even root may not use other users' files.",
            list(&dropped)
        );
        let support = Possible.logged_if(seen.is_some_and(|file| file.owner != 0));
        return (!dropped.is_empty())
            .then(|| (support, subject.flaw("capability", text).with(seen.map(ownership))));
    };

    // Only the owner may change a mode. Otherwise, a file that admits the user shows that the obstacle is elsewhere.
    let is_admitted = seen.zip(subject.report.user.as_ref()).map(|(file, user)| {
        rights(user, file) & 0o6 == 0o6 && (file.owner == user.uid || !says(line, &["not permitted"]))
    });
    let support = if is_admitted == Some(true) { Possible } else { subject.seen_if(is_admitted.is_some()) };
    Some((support, wrong_owner(subject, user, &path, seen)))
}

pub fn wrong_owner(subject: &Subject<'_>, user: i64, path: &str, seen: Option<&File>) -> Step {
    let (place, fix) = match subject.inputs.mount_at(path) {
        Some(mount) if mount.volume.has("hostPath") || mount.volume.has("nfs") || mount.is_read_only() => {
            (mount.title(), access_to_shared_files(user, seen, mount.is_read_only()))
        }
        Some(mount) => (
            mount.title(),
            format!(
                "Let an init container chown the files to {user}. For most volumes, except host paths, securityContext.fsGroup also does."
            ),
        ),
        None => (
            "the image".to_owned(),
            "Mount a volume there, or set runAsUser to the user that the image is made for.".to_owned(),
        ),
    };
    let text = format!(
        "Container {} runs as user {user}, who lacks full access to {path} in {place}. {}",
        subject.name(),
        seen.map(ownership).unwrap_or_default()
    );
    subject.flaw("file-owner", text).fix(fix)
}

/// Advice that adapts the pod to the files. Other programs, or the system itself, may depend on who owns them.
fn access_to_shared_files(user: i64, seen: Option<&File>, is_read_only: bool) -> String {
    let group_bits = if is_read_only { 0o040 } else { 0o060 };
    let setting = match seen {
        Some(file) if i64::from(file.owner) == user => {
            return "The user owns it already: check its mode, and those of the directories above it."
                .to_owned();
        }
        Some(file) if file.mode & group_bits == group_bits => {
            format!("Add its group, {}, to the pod's securityContext.supplementalGroups.", file.group)
        }
        Some(file) => format!("Set securityContext.runAsUser to its owner, {}.", file.owner),
        None => {
            "Set securityContext.runAsUser to its owner, or add its group to supplementalGroups.".to_owned()
        }
    };

    if is_read_only {
        return setting;
    }
    format!(
        "{setting} Or mount a directory that only this application uses, and that user {user} owns. fsGroup does not apply to this volume."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pod_is_adapted_to_files_that_others_may_use() {
        for (owner, mode, is_read_only, want) in [
            (0, 0o640, true, "Add its group, 4,"),
            (33, 0o640, false, "runAsUser to its owner, 33."),
            (0, 0o600, true, "runAsUser to its owner, 0."),
            (1000, 0o400, false, "check its mode"),
        ] {
            let file = File { owner, group: 4, mode, ..File::default() };
            let advice = access_to_shared_files(1000, Some(&file), is_read_only);
            assert!(advice.contains(want), "{advice}");
        }
    }
}
